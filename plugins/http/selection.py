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
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from collect_node.plugin import Batch, CollectContext, Dropped, Record, ordering
from collect_node.plugin.faults import CHANGED_LATER
from collect_node.plugin.ordering import get_column
from collect_node.plugin.spelling import spell_like
from plugins.reading import future, selection


class TimeFilter:
    """Keeps the records with a `field` between `since` and `until`. Without a field it keeps all records.

    `is_open_ended`: up to now, so the highest value becomes the next cursor. `server_filters`: the requests name the
    bounds. Then records without the field are kept, because the API has selected them. `layout`: the format of the
    field; "": not known yet, or the standard form. `has_future_records`: some were left out until their time comes.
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

    def get_highest_value(self) -> Any:
        """Return the highest value of the field in all pages so far; None if the API selects the records."""
        return self._highest.to_cursor(text=ordering.is_text_cursor(self.since))

    def filter_batch(self, batch: Batch) -> None:
        """Leave out the records of a batch that the run did not ask for."""
        if not self.field or not batch.records:
            return
        self._filter = self._filter or self._build_filter(list(batch.records))
        batch.max_cursor = self._filter.find_max_cursor(batch.records)
        if self.is_open_ended and not self._server_filters:
            values = get_column(batch.records, self.field) if batch.max_cursor is None else [batch.max_cursor]
            self._highest = self._highest.include_values(values)
        batch.records, batch.dropped = self._filter.filter_records(list(batch.records))

    def cap_cursor(self, batch: Batch, began: str | None, now: float) -> None:
        """Keep the records that changed since the run `began` from moving the cursor. Call it after `filter_batch`.

        `began`: None if the run has only one page. Then only the records ahead of `now`, the API's clock, count.
        """
        if self._filter is None or (since := self._context.request.since) is None:
            return
        read = self._filter.layout.read
        is_recent: Callable[[Any], bool] = functools.partial(future.is_ahead, now=now, read=read)
        if began is not None:
            is_recent = ordering.build_cursor_filter(began, inclusive=True, read=read)
        values = get_column(batch.records, self.field)

        if since.keyed:
            older = [record for record, value in zip(batch.records, values, strict=True) if not is_recent(value)]
            if len(older) < len(values):  # prefer the API's own spelling of a time
                highest = self._filter.find_max_cursor(older)
                highest = highest or ordering.MaxValue().include_values(get_column(older, self.field)).best
                if not highest and since.value is None:  # a first run must leave a cursor
                    highest = spell_like(began or format_timestamp(now), values[0])
                batch.max_cursor = highest or ""
            return

        later = [is_recent(value) and future.has_zone(value) for value in values]
        if any(later):
            batch.records = [record for record, is_later in zip(batch.records, later, strict=True) if not is_later]
            batch.max_cursor = self._filter.find_max_cursor(batch.records)
            batch.dropped = [*batch.dropped, Dropped(CHANGED_LATER, sum(later), expected=True)]
            left_out = itertools.compress(values, later)
            self.has_future_records |= any(future.is_ahead(at, now + future.MAX_CLOCK_SKEW, read) for at in left_out)

    def _build_filter(self, records: list[Record]) -> selection.RecordFilter:
        layouts = {self.field: self.layout} if self.layout else {}
        record_filter = selection.build_record_filter(self._context, lambda field: get_column(records, field), layouts)
        assert record_filter is not None
        self.layout = record_filter.layout.name
        if self._server_filters and (keep := record_filter.keep) is not None:
            record_filter.keep = lambda value: value is None or keep(value)
        return record_filter


def format_timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
