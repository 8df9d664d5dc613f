"""A working source to start from. To read your own system, change `SourceOptions` and `_after`."""

from collections.abc import AsyncIterator
from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo, available_timezones

from collect_node.plugin import Batch, CollectContext, PluginContext, PluginOptions, Record, Source
from collect_node.plugin.options import about


class SourceOptions(PluginOptions, kw_only=True):
    """The keys of `[source]` next to `plugin`."""

    area: Annotated[str, about("Only time zones that begin with this text.", "Europe/")] = ""


class StarterSource(Source[SourceOptions]):
    """Time zones and their offsets from UTC."""

    async def initialize(self, context: PluginContext) -> None:
        """Open connections here. `context` has the options and what the node provides."""
        await super().initialize(context)
        options: SourceOptions = context.options
        self._names = sorted(name for name in available_timezones() if name.startswith(options.area))

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """The position of a batch is the name of its last time zone. A run that was interrupted continues after it."""
        position = context.resume
        while records := self._after(position or "", context.batch_records):
            end = records[-1]["name"]
            yield Batch(stream="", records=records, start=position, end=end)
            position = end

    def _after(self, position: str, most: int) -> list[Record]:
        """The next records after a position, always in the same order."""
        names = [name for name in self._names if name > position][:most]
        return [{"name": name, "hours": _offset(name)} for name in names]


def _offset(name: str) -> float:
    offset = datetime(2024, 1, 1, tzinfo=ZoneInfo(name)).utcoffset()
    return offset.total_seconds() / 3600 if offset else 0.0
