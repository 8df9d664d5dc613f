"""Selects the records that a run asks for, in case the API sends others too.

The first page shows how the times in a field are written, unless the option `formats` sets the layout. It then stays
fixed, even across retries, because the positions record it.

An API has no snapshot, so a record may change after its page was read. If a record on a later page changes after that,
it would lift the cursor over the first change. So an incremental run of several pages is bounded by the time at which
it began. If every sink has a key, newer records are collected but do not move the cursor. Otherwise they are left to
the next run, which is only safe if their times have a zone and can be compared with a clock.

The same goes for records whose time lies ahead of the API's clock, even in a run of one page.
"""

import functools
import itertools
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from collect_node.plugin import Batch, CollectContext, Dropped, Record, ordering
from collect_node.plugin.faults import CHANGED_LATER
from collect_node.plugin.ordering import get_column
from collect_node.plugin.spelling import spell_like
from plugins.shared.reading import future, selection


class TimeFilter:
    """Keeps the records with a `field` between `since` and `until`. Without a field it keeps all records.

    `is_open_ended`: up to now, so the highest value becomes the next cursor. `server_filters`: the requests name the
    bounds. Then records without the field are kept, because the API has selected them. They are also kept if
    every sink has a key. `layout`: the format of the field; "": not known yet, or the standard form.
    `has_future_records`: some were left out until their time comes.
    """

    def __init__(
        self, context: CollectContext, layouts: Mapping[str, str], *, server_filters: bool, layout: str
    ) -> None:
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
        self.layout = layouts.get(self.field, layout)
        self.has_future_records = False
        self._context = context
        self._server_filters = server_filters
        self._filter: selection.RecordFilter | None = None
        self._highest = ordering.MaxValue()

    @property
    def has_standard_layout(self) -> bool:
        """Whether a page has shown that the field needs no layout."""
        return self._filter is not None and not self.layout

    def get_highest_value(self) -> Any:
        """Return the highest value of the field in all pages so far; None if the API selects the records."""
        return self._highest.to_cursor(text=ordering.is_text_cursor(self.since))

    def respell_start(self, records: Sequence[Record]) -> str | None:
        """Return a start date in the spelling of these records, or None if the API may keep getting it as it is.

        A date in `incremental.start` arrives here as midnight in UTC. An API that writes `2024-01-31 10:00:00` may
        compare that as text or shift it to its local time, and then leaves out rows of the first day.
        """
        is_date = isinstance(self.since, str) and self.since.endswith("T00:00:00Z")
        if not is_date or self.layout:
            return None

        example = next(filter(None, get_column(records, self.field)), None)
        if not isinstance(example, str) or ("T" in example and future.has_zone(example)):
            return None
        start = spell_like(self.since, example)
        return None if start == self.since else start

    def filter_batch(self, batch: Batch) -> None:
        """Leave out the records of a batch that the run did not ask for."""
        if not self.field or not batch.records:
            return
        if self._filter is None:
            self._filter = self._build_filter(list(batch.records))

        batch.max_cursor = self._filter.find_max_cursor(batch.records)
        if self.is_open_ended and not self._server_filters:
            values = get_column(batch.records, self.field) if batch.max_cursor is None else [batch.max_cursor]
            self._highest = self._highest.include_values(values)
        batch.records, batch.dropped = self._filter.filter_records(list(batch.records))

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
            is_after_begin = ordering.build_cursor_filter(began, inclusive=True, read=self._filter.layout.read)
            recent = [is_after_begin(value) or future.is_unix_time_ahead(value, now) for value in values]
        if not any(recent):
            return

        # `keyed`: every sink has a key, so the next run may collect the recent records again without duplicates.
        if not since.keyed:
            self._postpone_records(batch, values, recent, now)
            return

        older = [record for record, is_recent in zip(batch.records, recent, strict=True) if not is_recent]
        highest = self._filter.find_max_cursor(older)
        if not highest:  # prefer the API's own spelling of a time
            highest = ordering.MaxValue().include_values(get_column(older, self.field)).best
        if not highest and since.value is None:  # a first run must leave a cursor
            # With a layout such as `epoch`, the cursor is a timestamp and not a number.
            is_unix_time = not self.layout and any(future.is_unix_time_ahead(value, now) for value in values)
            fallback = future.EARLIEST_UNIX_TIME if is_unix_time else (began or format_timestamp(now))
            highest = spell_like(fallback, values[0])
        # None would let the node take the cursor from the records, including the recent ones.
        batch.max_cursor = highest or ""

    def _postpone_records(self, batch: Batch, values: Sequence[Any], recent: list[bool], now: float) -> None:
        """Leave the `recent` records to a later run, if their times have a zone. `values`: those of the field."""
        assert self._filter is not None
        later = [is_recent and future.has_zone(value) for value, is_recent in zip(values, recent, strict=True)]
        if not any(later):
            return

        batch.records = [record for record, is_later in zip(batch.records, later, strict=True) if not is_later]
        batch.max_cursor = self._filter.find_max_cursor(batch.records)
        batch.dropped = [*batch.dropped, Dropped(CHANGED_LATER, sum(later), expected=True)]
        if any(self._is_ahead(value, now + future.MAX_CLOCK_SKEW) for value in itertools.compress(values, later)):
            self.has_future_records = True

    def _is_ahead(self, value: Any, now: float) -> bool:
        assert self._filter is not None
        return future.is_ahead(value, now, self._filter.layout.read) or future.is_unix_time_ahead(value, now)

    def _build_filter(self, records: list[Record]) -> selection.RecordFilter:
        layouts = {self.field: self.layout} if self.layout else {}
        record_filter = selection.build_record_filter(self._context, lambda field: get_column(records, field), layouts)
        assert record_filter is not None
        self.layout = record_filter.layout.name
        since = self._context.request.since
        if self._server_filters or (since is not None and since.keyed):
            record_filter.keep_missing_values()
        return record_filter


def format_timestamp(seconds: float) -> str:
    return _format_second(int(seconds // 1))


@functools.lru_cache(maxsize=16)  # each task asks for the present time, several times
def _format_second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
