"""A working source to start from. To read your own system, change `SourceOptions` and `_after`."""

from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo, available_timezones

import msgspec

from collect_node.plugin import Batch, CollectContext, CollectRequest, PluginContext, Record, ShardPlan
from collect_node.plugin.options import about


class SourceOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The keys of `[source]` next to `plugin`."""

    area: Annotated[str, about("Only time zones that begin with this text.", "Europe/")] = ""


class Source:
    """Time zones and their offsets from UTC."""

    Options = SourceOptions
    sharded = False

    async def initialize(self, context: PluginContext) -> None:
        """Open connections here. `context` has the options and what the node provides."""
        options: SourceOptions = context.options
        self._names = sorted(name for name in available_timezones() if name.startswith(options.area))

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Plans one shard. With several shards, other nodes can share the work."""
        return [ShardPlan(key="0")]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """The position of a batch is the name of its last time zone. A run that was interrupted continues after it."""
        position = context.resume
        while records := self._after(position or "", context.batch_records):
            end = records[-1]["name"]
            yield Batch(stream="", records=records, start=position, end=end)
            position = end

    async def shutdown(self) -> None:
        """Close connections here. It may be called twice."""

    def _after(self, position: str, most: int) -> list[Record]:
        """The next records after a position, always in the same order."""
        names = [name for name in self._names if name > position][:most]
        return [{"name": name, "hours": _offset(name)} for name in names]


def _offset(name: str) -> float:
    offset = datetime(2024, 1, 1, tzinfo=ZoneInfo(name)).utcoffset()
    return offset.total_seconds() / 3600 if offset else 0.0
