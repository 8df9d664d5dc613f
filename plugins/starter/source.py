"""A working source to start from. To read your own system, change `SourceOptions` and `_read_records_after`.

If your system cannot continue after a position, subclass `RecordSource` instead, which needs only `read_records`.

The methods may block, because the node calls them in a thread. All methods of one instance share that thread.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo, available_timezones

from collect_node.plugin import Batch, CollectContext, PluginContext, PluginOptions, Record, Source, about


class SourceOptions(PluginOptions, kw_only=True):
    """The keys of `[source]` next to `plugin`."""

    area: Annotated[str, about("Only time zones that begin with this text.", "Europe/")] = ""


class StarterSource(Source[SourceOptions]):
    """Time zones and their offsets from UTC."""

    def initialize(self, context: PluginContext) -> None:
        """Open connections here. `context` has the options and what the node provides."""
        super().initialize(context)
        self._names = sorted(name for name in available_timezones() if name.startswith(self.options.area))

    def collect(self, context: CollectContext) -> Iterator[Batch]:
        """Continue after `context.resume`. The position of a batch is the name of its last time zone."""
        position = context.resume
        while records := self._read_records_after(position or "", context.batch_records):
            end = records[-1]["name"]
            yield Batch(stream="", records=records, start=position, end=end)
            position = end

    def _read_records_after(self, position: str, limit: int) -> list[Record]:
        """Return the next rows after a position, always in the same order."""
        names = [name for name in self._names if name > position][:limit]
        return [{"name": name, "hours": _get_utc_offset(name)} for name in names]


def _get_utc_offset(zone_name: str) -> float:
    offset = datetime(2024, 1, 1, tzinfo=ZoneInfo(zone_name)).utcoffset()
    return offset.total_seconds() / 3600 if offset else 0.0
