"""The days of a period. A position is the last day that was given, as YYYY-MM-DD."""

import datetime as dt
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    InvalidOption,
    Permanent,
    PluginOptions,
    ShardPlan,
    Source,
    about,
    ordering,
)

DAY = dt.timedelta(days=1)


class DatesOptions(PluginOptions, kw_only=True):
    """The period."""

    first: Annotated[dt.date, about("The first day.", "2024-01-01")]
    last: Annotated[dt.date, about("The last day, which is included.", "2024-12-31")]

    def __post_init__(self) -> None:
        if self.last < self.first:
            raise InvalidOption("last", "is before first", allowed=f"{self.first} or later")


class DatesSource(Source[DatesOptions]):
    """A row for each day: date, weekday, day of the year."""

    modes = frozenset({"full", "range"})

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Plan one shard for each year, or for each slice of a range."""
        if request.range is None:
            years = range(self.options.first.year, self.options.last.year + 1)
            return [ShardPlan(key=str(year), start=f"{year - 1}-12-31", end=f"{year}-12-31") for year in years]
        if request.range.field != "date":
            raise Permanent(f"there is no field {request.range.field!r}; a range is one of date", code="field")
        gaps = request.ranges or [(request.range.from_, request.range.to)]
        slices = [piece for gap in gaps for piece in ordering.split_range(*gap, request.range.step)]
        return [ShardPlan(key=f"{index:04d}", covers=covers) for index, covers in enumerate(slices)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the days after `resume`, or after the shard's start, up to the shard's end."""
        shard, position = context.shard, context.resume
        wanted = ordering.build_range_filter(*shard.covers) if shard.covers else lambda _: True
        after = position or shard.start
        day = max(self.options.first, dt.date.fromisoformat(after) + DAY) if after else self.options.first
        last = min(self.options.last, dt.date.fromisoformat(shard.end)) if shard.end else self.options.last
        while day <= last:
            end = min(last, day + DAY * (context.batch_records - 1))
            days = [day + DAY * number for number in range((end - day).days + 1)]
            records = [_make_record(date) for date in days if wanted(date.isoformat())]
            yield Batch(stream="", records=records, start=position, end=end.isoformat(), bytes=len(days) * 50)
            position, day = end.isoformat(), end + DAY


def _make_record(day: dt.date) -> dict[str, object]:
    return {"date": day.isoformat(), "weekday": day.strftime("%A"), "day_of_year": day.timetuple().tm_yday}
