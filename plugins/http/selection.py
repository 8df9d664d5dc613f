"""Selects the records that a run asks for, in case the API sends others too.

The first page shows how the times in a field are written, unless the option `formats` sets the layout. It then stays
fixed, even across retries, because the positions record it.

An API has no snapshot, so a record may change after its page was read. If a record on a later page changes after that,
it would lift the cursor over the first change. So an incremental run of several pages is bounded by the time at which
it began. If every sink has a key, newer records are collected but do not move the cursor. Otherwise they are left to
the next run, which is only safe if their zone is known, so that their times can be compared with a clock.

The same goes for records whose time lies ahead of the API's clock, even in a run of one page.
"""

import functools
import itertools
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.ordering import get_column
from collect_node._data.spelling import spell_like
from collect_node._data.text_times import find_offset
from collect_node._plugin.faults import CHANGED_LATER
from collect_node.plugin import Batch, CollectContext, Dropped, Record
from plugins.http.options import HttpOptions
from plugins.http.request_times import is_unzoned_time
from plugins.http.template import has_hour
from plugins.http.time_zone import ApiZone
from plugins.http.unix_times import EARLIEST_UNIX_TIME, UnixTimes
from plugins.shared.reading import future, selection

_MAX_SHIFT = 2 * 86_400 * 10**9
"""Nanoseconds. How far another zone and a format with only a date may together move a bound."""
_NO_VALUE = ordering.MaxValue()


class TimeFilter:
    """Keeps the records with a `field` between `since` and `until`. Without a field it keeps all records.

    `is_open_ended`: up to now, so the highest value becomes the next cursor. `server_filters`: the requests name the
    bounds. Then records without the field are kept, because the API has selected them. They are also kept if
    every sink has a key. `layout`: the format of the field; "": not known yet, or the standard form.
    `has_future_records`: some were left out until their time comes.

    Attributes:
        offset: An offset other than UTC with which the API or the task has written a time; "" if none was seen.
        fetched: The number of records that the API has sent for a range.
        outside: How many of these lie outside the range.
        exceeded_bounds: The placeholders, out of "since" and "until", beyond which some of them lie.
        has_distant_rows: Whether some lie further outside than a time zone explains.
        example: The first value of the field; None until a page has had one.
        has_local_times: Whether that value has no zone.

    """

    def __init__(
        self,
        context: CollectContext,
        options: HttpOptions,
        zone: ApiZone,
        *,
        server_filters: bool,
        layout: str,
        local_formats: Sequence[tuple[str, str]],
        now: float,
    ) -> None:
        """`local_formats` are those of `HttpOptions.local_formats`. `now`: the clock, in seconds since 1970."""
        request = context.request
        self.field = ""
        self.since = None
        self.until = None
        self.is_open_ended = request.since is not None
        if request.since is not None:
            self.field = request.since.field
            self.since = request.since.value
        elif request.range is not None:
            self.field = request.range.field
            self.since, self.until = context.shard.covers or (request.range.from_, request.range.to)
        self.layout = options.formats.get(self.field, layout)
        self._options = options
        self._began_at = now
        self._first_since = self.since
        self.has_future_records = False
        self.offset = (find_offset(self.since) or find_offset(self.until)) if self.field else ""
        self.fetched = 0
        self.outside = 0
        self.exceeded_bounds: set[str] = set()
        self.has_distant_rows = False
        self.example: Any = None
        self._context = context
        self._zone = zone
        self._has_local_formats = bool(local_formats)
        self._sends_end_date = self._has_local_formats and any(
            name == "until" and not has_hour(form) for name, form in local_formats
        )
        self.has_local_times = False
        self._server_filters = server_filters
        self._filter: selection.RecordFilter | None = None
        self._highest = _NO_VALUE

    @functools.cached_property
    def unix_times(self) -> UnixTimes:
        """Tells whether a number in the field is a time in the future."""
        is_stated = self.is_open_ended and self._options.sends_unix_time("since")
        return UnixTimes(self.field, self._first_since, is_stated=is_stated, now=self._began_at)

    @property
    def has_standard_layout(self) -> bool:
        """Whether a page has shown that the field needs no layout."""
        return self._filter is not None and not self.layout

    def get_highest_value(self) -> Any:
        """Return the highest value of the field in all pages so far; None if the API selects the records."""
        return self._highest.to_cursor(text=ordering.is_text_cursor(self.since))

    def respell_start(self, records: Sequence[Record]) -> str | None:
        """Return a start date in the spelling of these records, or None if the API may keep getting it as it is.

        A date in `incremental.start` arrives here as midnight with a zone. An API that writes `2024-01-31 10:00:00`
        may compare that as text or shift it to its local time, and then leaves out rows of the first day.
        """
        local_start = self._zone.to_local_time(self.since)
        midnight = "T00:00:00Z" if self._zone.is_utc else "T00:00:00"
        is_date = isinstance(local_start, str) and local_start.endswith(midnight) and future.has_zone(self.since)
        if not is_date or self.layout:
            return None

        example = next(filter(None, get_column(records, self.field)), None)
        if not isinstance(example, str) or ("T" in example and future.has_zone(example)):
            return None
        start = spell_like(self.since if future.has_zone(example) else local_start, example)
        return None if start == self.since else start

    def filter_batch(self, batch: Batch, *, own_start: Sequence[Any] | None = None) -> None:
        """Leave out the records of a batch that the run did not ask for. `own_start`: the `OwnStart` of its parent."""
        if not batch.records or not (self.field or self._has_local_formats):
            return
        times = get_column(batch.records, self.field) if self.field else list(batch.records[0].values())
        self._note_offset(times)
        if not self.field:
            return
        self.learn_layout(batch.records)
        assert self._filter is not None
        if self.is_open_ended and not self.layout and ordering.get_domain(self.example) == ordering.NUMBER:
            self.unix_times.learn_values(times)

        batch.max_cursor = self._find_max_cursor(batch.records)
        if self.is_open_ended and not self._server_filters:
            values = get_column(batch.records, self.field) if batch.max_cursor is None else [batch.max_cursor]
            self._highest = self._highest.include_values(values)
        record_filter = self._filter if own_start is None else self._build_start_filter(*own_start)
        batch.records, batch.dropped = record_filter.filter_records(list(batch.records))
        if self._server_filters and not self.is_open_ended:
            self._count_outside(times, kept=len(batch.records))

    def _build_start_filter(self, start: Any, inclusive: bool) -> selection.RecordFilter:  # noqa: FBT001 -- from JSON
        """Return the filter that a run from `start` has."""
        request = self._context.request
        assert request.since is not None
        since = replace(request.since, value=self.convert_bound(start), inclusive=inclusive)
        context = replace(self._context, request=replace(request, since=since))
        record_filter = selection.build_record_filter(context, None, {self.field: self.layout} if self.layout else {})
        assert record_filter is not None
        if self._server_filters or since.keyed:
            record_filter.keep_missing_values()
        return record_filter

    def learn_layout(self, records: Sequence[Record]) -> None:
        """Find out how the field is written, unless an earlier page has shown that."""
        if self._filter is None and records:
            self._filter = self._build_filter(list(records))

    def read_key(self, value: Any) -> Any:
        """Return the sort key of a value of the field; None if it has none, or if no page has had rows."""
        return None if self._filter is None else self._filter.layout.read(value)

    def read_bound(self, bound: Any) -> Any:
        """Return the sort key by which a cursor compares with the results of `read_key`; None if it has none."""
        key = ordering.to_sort_key(self.convert_bound(bound))
        if self.layout and key is not None and key[0] == ordering.STRING:  # a user has set it in the API's layout
            return self.read_key(bound) or key
        return key

    def is_below_cursor(self, key: Any) -> bool:
        cursor = ordering.to_sort_key(ordering.unwrap_cursor(self.convert_bound(self.since)))
        return cursor is not None and cursor[0] == key[0] and bool(key < cursor)

    def to_cursor(self, value: Any) -> Any:
        """Return a value of the field in the form in which a later run would get it for `{since}`."""
        return ordering.unwrap_cursor(self._find_max_cursor([{self.field: value}]) or value)

    def _note_offset(self, values: Sequence[Any]) -> None:
        if self._has_local_formats and not self.offset:
            self.offset = next(filter(None, map(find_offset, values)), "")

    def _count_outside(self, values: Sequence[Any], *, kept: int) -> None:
        """Count the values of a page that lie outside the range. `kept`: the number of its records that remain."""
        assert self._filter is not None
        self.fetched += kept
        if kept == len(values):
            return

        low, high = ordering.parse_bounds(self.convert_bound(self.since), self.convert_bound(self.until))
        # Many APIs include the last day of a period. Its records belong to the next slice, and are no sign of a fault.
        if self._sends_end_date and high[0] == ordering.INSTANT:
            high = (high[0], high[1] + 86_400 * 10**9)
        keys = [key for key in map(self._filter.layout.read, values) if key is not None and key[0] == low[0]]
        outside = sum(not low <= key < high for key in keys)
        self.fetched += outside
        self.outside += outside

        if keys and low[0] == ordering.INSTANT:
            self.has_distant_rows |= min(keys)[1] < low[1] - _MAX_SHIFT or max(keys)[1] > high[1] + _MAX_SHIFT
            if min(keys) < low:
                self.exceeded_bounds.add("since")
            if max(keys) > high:
                self.exceeded_bounds.add("until")

    def _find_max_cursor(self, records: Sequence[Record]) -> Any:
        """Return the highest value of the field, or None if the node can take it from the records."""
        assert self._filter is not None
        highest = self._filter.find_max_cursor(records)
        return self._zone.mark_as_local(highest) if self.has_local_times else highest

    def convert_bound(self, bound: Any) -> Any:
        """Return a time in the form in which it can be compared with the times of the records: local, or an instant."""
        return self._zone.to_local_time(bound) if self.has_local_times else self._zone.to_instant(bound)

    def cap_cursor(self, batch: Batch, began: str | None, now: float) -> None:
        """Keep the records that changed since the run `began` from moving the cursor. Call it after `filter_batch`.

        `began`: None if the run has only one page. Then only the records ahead of `now`, the API's clock, count.
        """
        since = self._context.request.since
        if self._filter is None or since is None:
            return

        values = get_column(batch.records, self.field)
        if began is None:
            recent = [self._is_ahead(value, now) for value in values]
        else:
            began = self.convert_bound(began)
            is_after_begin = ordering.build_cursor_filter(began, inclusive=True, read=self._filter.layout.read)
            recent = [is_after_begin(value) or self.unix_times.is_ahead(value, now) for value in values]
        if not any(recent):
            return

        # `keyed`: every sink has a key, so the next run may collect the recent records again without duplicates.
        if not since.keyed:
            self._postpone_records(batch, values, recent, now)
            return

        older = [record for record, is_recent in zip(batch.records, recent, strict=True) if not is_recent]
        highest = self._find_max_cursor(older)
        if not highest:  # prefer the API's own spelling of a time
            highest = ordering.MaxValue().include_values(get_column(older, self.field)).best
        if not highest and since.value is None:  # a first run must leave a cursor
            # With a layout such as `epoch`, the cursor is a timestamp and not a number.
            is_unix_time = not self.layout and any(self.unix_times.is_ahead(value, now) for value in values)
            fallback = EARLIEST_UNIX_TIME if is_unix_time else (began or format_timestamp(now))
            highest = spell_like(fallback, values[0])
        # None would let the node take the cursor from the records, including the recent ones.
        batch.max_cursor = highest or ""

    def _postpone_records(self, batch: Batch, values: Sequence[Any], recent: list[bool], now: float) -> None:
        """Leave the `recent` records to a later run, if their time is certain. `values`: the values of the field."""
        assert self._filter is not None
        later = [
            is_recent and (self._zone.is_stated or future.has_zone(value) or self._is_ahead(value, now))
            for value, is_recent in zip(values, recent, strict=True)
        ]
        if not any(later):
            return

        batch.records = [record for record, is_later in zip(batch.records, later, strict=True) if not is_later]
        batch.max_cursor = self._find_max_cursor(batch.records)
        batch.dropped = [*batch.dropped, Dropped(CHANGED_LATER, sum(later), expected=True)]
        if any(self._is_ahead(value, now + future.MAX_CLOCK_SKEW) for value in itertools.compress(values, later)):
            self.has_future_records = True

    def _is_ahead(self, value: Any, now: float) -> bool:
        assert self._filter is not None
        if self.has_local_times and self._zone.is_stated:
            key = self.read_key(value)
            local_now = self.read_bound(format_timestamp(now + 1))  # it has only whole seconds
            return key is not None and key[0] == ordering.INSTANT and bool(key >= local_now)
        return future.is_ahead(value, now, self._filter.layout.read) or self.unix_times.is_ahead(value, now)

    def _build_filter(self, records: list[Record]) -> selection.RecordFilter:
        example = next(filter(None, get_column(records, self.field)), None)
        self.example = example
        self.has_local_times = is_unzoned_time(example, self.layout)

        layouts = {self.field: self.layout} if self.layout else {}
        context = self._convert_context()
        record_filter = selection.build_record_filter(context, lambda field: get_column(records, field), layouts)
        assert record_filter is not None
        self.layout = record_filter.layout.name
        since = self._context.request.since
        if self._server_filters or (since is not None and since.keyed):
            record_filter.keep_missing_values()
        return record_filter

    def _convert_context(self) -> CollectContext:
        """Return the context of the shard with bounds that can be compared with the times of the records."""
        context = self._context
        request = context.request
        if self._zone.is_utc:
            return context
        if request.since is not None:
            since = replace(request.since, value=self.convert_bound(self.since))
            return replace(context, request=replace(request, since=since))

        assert request.range is not None
        whole = replace(
            request.range, from_=self.convert_bound(request.range.from_), to=self.convert_bound(request.range.to)
        )
        covers = (self.convert_bound(self.since), self.convert_bound(self.until))
        return replace(context, request=replace(request, range=whole), shard=replace(context.shard, covers=covers))


def format_timestamp(seconds: float) -> str:
    return _format_second(int(seconds // 1))


@functools.lru_cache(maxsize=16)  # each task asks for the present time, several times
def _format_second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
