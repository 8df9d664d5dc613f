"""Fixes the upper bound of an incremental run, and chooses the documents that belong to the run.

The bound is the highest value of the cursor field at planning time, in the order of `collect_node._data.ordering`.
BSON orders values differently: by type first, and text without regard to what it means. Documents above the bound were
written during the run, and the next run collects them. `plugins.shared.reading.boundary` explains what happens to those
at the bound.

No cursor tells which documents without a value are new. If every sink has a key, each run collects all of them.
Otherwise only the first run does, and later runs report those that have appeared since.
"""

import contextlib
from collections.abc import AsyncGenerator, Callable
from datetime import datetime
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node.plugin import Batch, Record, Rejected, Since
from plugins.mongodb.queries import MongoFilter, match_range_superset, match_up_to
from plugins.mongodb.secondaries import Reader
from plugins.mongodb.values import decode_documents
from plugins.shared.reading import future
from plugins.shared.reading.boundary import BoundaryRows, KeyFilter, KeyGroup, find_future_limit
from plugins.shared.reading.future import HighestValue
from plugins.shared.reading.overlap import CursorRow, Window
from plugins.shared.reading.ties import MAX_TIES, TieCheck

_TEXT_TYPES = ["string", "binData"]
"""BSON types whose highest value the server cannot tell."""


class CursorWindow(msgspec.Struct, omit_defaults=True, rename={"max_time": "latest", "future_apart": "apart"}):
    """The cursor values that a shard collects, besides being above the cursor.

    `bound`: the highest one; None if the plan found no value. `below`: the bound itself belongs to another shard.
    `max_time`: times from this one on cannot become the cursor. `future_apart`: these belong to another shard. `group`:
    collect these documents only. `horizon`: the cursor must not rise above this value. `left_out`: how many
    documents without a value no run has copied; None: the shard counts all that have no value. `start`: the shard
    begins at this value instead of the cursor, to collect late documents. `skips_ties`: it begins above the
    cursor, because the sinks have the documents with that value.
    """

    bound: Any
    max_time: str
    below: bool = False
    future_apart: bool = False
    group: KeyGroup | None = None
    horizon: Any = None
    left_out: int | None = None
    start: Any = None
    skips_ties: bool = False

    def build_filter(self, since: Since) -> MongoFilter:
        """Return a filter for at least the documents of the shard."""
        if self.group is None:
            newer = match_range_superset(since.field, since.value)
            return {"$or": [newer, {since.field: None}]} if since.keyed else newer
        if self.group.value is None:
            return match_range_superset(since.field, self.max_time)
        return match_range_superset(since.field, self.group.first_value, self.group.value)


class WindowFilter:
    """Removes the documents from a batch that lie outside a window."""

    def __init__(self, window: CursorWindow, since: Since) -> None:
        self._window = window
        self._since = since
        self._is_future = ordering.build_cursor_filter(window.max_time, inclusive=True)
        self._is_above = ordering.build_cursor_filter(window.bound, inclusive=window.below)
        self._has_key = None if window.group is None else KeyFilter(window.group).has_row

    def filter_batch(self, batch: Batch) -> None:
        """Keep the documents up to the bound. Those from the future stay only if the sinks have keys."""
        if self._window.group is not None:
            self._keep_group_documents(batch, self._window.group)
            return

        kept = list[Record]()
        distant = list[Record]()
        values = list[Any]()
        for record in batch.records:
            value = ordering.get_field(record, self._since.field)
            if self._is_future(value):
                distant.append(record)
                if self._since.keyed:
                    kept.append(record)
            # A value that has no order (no sort key) is not above the bound, so its document stays.
            elif not (self._is_above(value) and ordering.to_sort_key(value)):
                kept.append(record)
                values.append(value)
        batch.records = kept

        horizon = self._window.horizon
        if self._since.keyed and (distant or horizon is not None):  # rows from the future must not move the cursor
            best = ordering.MaxValue().include_values(values).best
            if horizon is not None and ordering.build_cursor_filter(horizon)(best):
                best = horizon
            batch.max_cursor = "" if best is None else best
        elif not self._window.future_apart:
            # Unless another shard collects the documents from the future (`future_apart`), they are reported as
            # rejected.
            reason = f"the time in {self._since.field!r} lies in the future; give every sink a key to collect it"
            batch.rejected = [*batch.rejected, *(Rejected(record, reason, "no-cursor") for record in distant)]

    def _keep_group_documents(self, batch: Batch, group: KeyGroup) -> None:
        assert self._has_key is not None
        has_value = self._is_future if group.value is None else group.build_value_filter(self._since)
        batch.records = [
            record
            for record, value in zip(batch.records, ordering.get_column(batch.records, self._since.field), strict=True)
            if has_value(value) and self._has_key(group.identify_row(record["_id"], value), value)
        ]
        batch.rejected = ()  # the other shards report them
        batch.max_cursor = "" if group.value is None else None


async def find_highest_value(
    reader: Reader, user_filter: MongoFilter, since: Since, max_time: str, clock: Callable[[], float]
) -> HighestValue:
    """Find the highest value of the field from `since.value` on. `clock`: the clock of the node."""
    began = clock()
    highest, server_time = await _find_maximum(reader, user_filter, since, max_time)
    now = clock()
    if server_time is not None:  # the search may have seen documents that were written while it ran
        now = server_time + (now - began)

    present = highest
    if future.is_ahead(highest, now):
        present, _ = await _find_maximum(reader, user_filter, since, future.find_present_limit(highest, now))
    return HighestValue(highest, present, now)


async def find_present_maximum(reader: Reader, where: MongoFilter, field: str, now: float) -> Any:
    """Return the highest value among some documents that is not a time in the future; None if there is none."""
    highest = await find_highest_value(reader, where, Since(field), find_future_limit(now), lambda: now)
    return highest.present


async def _find_maximum(
    reader: Reader, user_filter: MongoFilter, since: Since, max_time: str
) -> tuple[Any, float | None]:
    """Return the highest value below `max_time`, and the server's clock when the search began. None: no document."""
    collection, session = reader
    field = since.field
    unusable = {"$nor": [{field: {"$gte": datetime.fromisoformat(max_time)}}, {field: float("inf")}]}
    candidates = [user_filter, match_range_superset(field, since.value), unusable]
    by_type = {"$group": {"_id": {"$type": f"${field}"}, "value": {"$max": f"${field}"}, "now": {"$max": "$$NOW"}}}
    maxima: dict[str, Any] = {}
    server_time = None
    steps: list[MongoFilter] = [{"$match": {"$and": candidates}}, by_type]
    async for page in _decode_batches(await collection.aggregate_raw_batches(steps, session=session)):
        maxima |= {row["_id"]: row["value"] for row in page}
        for row in page:
            server_time = datetime.fromisoformat(row["now"]).timestamp()

    is_new = ordering.build_cursor_filter(since.value, inclusive=True)
    is_future = ordering.build_cursor_filter(max_time, inclusive=True)
    tracker = ordering.MaxValue().include_values(
        value for kind, value in maxima.items() if kind not in _TEXT_TYPES and is_new(value)
    )

    # Texts are compared here, one by one.
    if not maxima.keys().isdisjoint(_TEXT_TYPES):
        texts = {"$and": [*candidates, {field: {"$type": _TEXT_TYPES}}]}
        async for page in _decode_batches(collection.find_raw_batches(texts, {field: 1}, session=session)):
            values = ordering.get_column(page, field)
            tracker = tracker.include_values(value for value in values if is_new(value) and not is_future(value))

    # The cursor is compared as plain text if it was so before, or if all values are ObjectIds.
    return tracker.to_cursor(text=ordering.is_text_cursor(since.value) or maxima.keys() == {"objectId"}), server_time


async def find_boundary_documents(
    reader: Reader, user_filter: MongoFilter, field: str, result: BoundaryRows, max_time: str
) -> None:
    """Fill `result` with the ids of the documents at the cursor, at the upper bound, and far in the future."""
    is_future = ordering.build_cursor_filter(max_time, inclusive=True)
    filters = [match_range_superset(field, group.first_value, group.value) for group in result.groups]
    query = {"$and": [user_filter, {"$or": [match_range_superset(field, max_time), *filters]}]}
    async for page in _decode_batches(reader.collection.find_raw_batches(query, {field: 1}, session=reader.session)):
        for record, value in zip(page, ordering.get_column(page, field), strict=True):
            if is_future(value):
                result.null_cursor.add(record["_id"])
            result.add_row(record["_id"], value)


async def read_window(reader: Reader, user_filter: MongoFilter, field: str, window: Window) -> list[CursorRow]:
    """Answer a window of the search for late documents. The server cannot sort texts by what they mean."""
    collection, session = reader
    in_range = [user_filter, match_range_superset(field, window.low, window.high)]
    texts = collection.find_raw_batches(
        {"$and": [*in_range, {field: {"$type": _TEXT_TYPES}}]}, {field: 1}, session=session
    )
    # The limit counts the documents in the window, so the server must leave out all those above it.
    others = collection.find_raw_batches(
        {"$and": [*in_range, match_up_to(field, window.high, inclusive=window.has_end)]},
        {field: 1},
        sort=[(field, -1)],
        limit=window.limit,
        allow_disk_use=True,
        session=session,
    )

    rows: list[CursorRow] = []
    for cursor in (texts, others):
        async for page in _decode_batches(cursor):
            rows += zip(ordering.get_column(page, field), [record["_id"] for record in page], strict=True)
            if len(rows) > 2 * window.limit:
                rows = window.select_rows(rows)
    return window.select_rows(rows)


async def read_ties(reader: Reader, user_filter: MongoFilter, field: str, check: TieCheck) -> list[Record]:
    """Read the whole documents at the upper bound, until they are too many."""
    query = {"$and": [user_filter, match_range_superset(field, check.high, check.high)]}
    cursor = reader.collection.find_raw_batches(query, session=reader.session)
    ties: list[Record] = []
    async with contextlib.aclosing(_decode_batches(cursor)) as pages:
        async for page in pages:
            ties += check.select_ties(page)
            if len(ties) > MAX_TIES:
                break
    return ties


async def _decode_batches(cursor: Any) -> AsyncGenerator[list[Record], None]:
    async with cursor:
        async for data in cursor:
            yield decode_documents(data)[0]
