"""Fixes the upper bound of an incremental run, and chooses the documents that belong to the run.

The bound is the highest value of the cursor field at planning time, in the order of `collect_node.plugin.ordering`.
BSON orders
values differently: by type first, and text without regard to what it means. Documents above the bound were written
during the run, and the next run collects them. `plugins.boundary` explains what happens to those at the bound.
"""

from collections.abc import AsyncIterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.plugin import Batch, Record, Rejected, Since, ordering
from plugins.boundary import BoundaryRows, Group, KeyList, equal_to
from plugins.mongodb.queries import Filter, near
from plugins.mongodb.values import records

if TYPE_CHECKING:
    from plugins.mongodb.connection import Collection

_TEXTS = ["string", "binData"]
"""BSON types whose highest value the server cannot tell."""


class Window(msgspec.Struct, omit_defaults=True):
    """The cursor values that a shard collects, besides being above the cursor.

    `bound`: the highest one; None if the plan found no value. `below`: the bound itself belongs to another shard.
    `latest`: times from this one on cannot become the cursor. `apart`: these belong to another shard. `group`: collect
    these documents only.
    """

    bound: Any
    latest: str
    below: bool = False
    apart: bool = False
    group: Group | None = None

    def narrow(self, since: Since) -> Filter:
        """Return a filter for at least the documents of the shard."""
        if self.group is None:
            return near(since.field, since.value)
        value = self.group.value
        return near(since.field, self.latest) if value is None else near(since.field, value, value)


class WindowFilter:
    """Removes the documents from a batch that lie outside a window."""

    def __init__(self, window: Window, since: Since) -> None:
        self._window, self._since = window, since
        self._is_future = ordering.build_cursor_filter(window.latest, inclusive=True)
        self._is_above = ordering.build_cursor_filter(window.bound, inclusive=window.below)
        self._has_key = None if window.group is None else window.group.key_test()

    def apply(self, batch: Batch) -> None:
        if self._window.group is not None:
            self._keep_group(batch, self._window.group.value)
            return
        kept, future, values = list[Record](), list[Record](), list[Any]()
        for record in batch.records:
            value = ordering.get_field(record, self._since.field)
            if self._is_future(value):
                future.append(record)
                kept += [record] * self._since.keyed
            elif not (self._is_above(value) and ordering.to_sort_key(value)):
                kept.append(record)
                values.append(value)
        batch.records = kept
        if future and self._since.keyed:
            best = ordering.MaxValue().include_values(values).best
            batch.max_cursor = "" if best is None else best
        elif not self._window.apart:
            reason = f"the time in {self._since.field!r} lies in the future; give every sink a key to collect it"
            batch.rejected = [*batch.rejected, *(Rejected(record, reason, "no-cursor") for record in future)]

    def _keep_group(self, batch: Batch, value: Any) -> None:
        assert self._has_key is not None
        has_value, field = self._is_future if value is None else equal_to(value), self._since.field
        batch.records = [
            record
            for record in batch.records
            if self._has_key(record["_id"]) and has_value(ordering.get_field(record, field))
        ]
        batch.rejected = ()  # the other shards report them
        batch.max_cursor = "" if value is None else None


async def find_bound(collection: "Collection", wanted: Filter, since: Since, latest: str) -> Any:
    """Return the highest value of the field, but at least the cursor. `wanted`: the user's filter."""
    field = since.field
    unusable = {"$nor": [{field: {"$gte": datetime.fromisoformat(latest)}}, {field: float("inf")}]}
    candidates = [wanted, near(field, since.value), unusable]
    by_type = {"$group": {"_id": {"$type": f"${field}"}, "value": {"$max": f"${field}"}}}
    maxima: dict[str, Any] = {}
    async for page in _decode(await collection.aggregate_raw_batches([{"$match": {"$and": candidates}}, by_type])):
        maxima |= {row["_id"]: row["value"] for row in page}
    is_new, is_future = (
        ordering.build_cursor_filter(since.value),
        ordering.build_cursor_filter(latest, inclusive=True),
    )
    high = ordering.MaxValue().include_values(
        value for kind, value in maxima.items() if kind not in _TEXTS and is_new(value)
    )
    if not maxima.keys().isdisjoint(_TEXTS):
        texts = {"$and": [*candidates, {field: {"$type": _TEXTS}}]}
        async for page in _decode(collection.find_raw_batches(texts, {field: 1})):
            values = ordering.get_column(page, field)
            high = high.include_values(value for value in values if is_new(value) and not is_future(value))
    bound = high.to_cursor(text=ordering.is_text_cursor(since.value) or maxima.keys() == {"objectId"})
    return since.value if bound is None else bound


async def find_boundary_documents(
    collection: "Collection", wanted: Filter, since: Since, window: Window
) -> BoundaryRows:
    """Find the ids of the documents at the cursor and at the upper bound, and of those far in the future."""
    result, field = BoundaryRows(KeyList(), KeyList(), KeyList()), since.field
    ends = [
        (value, keys)
        for value, keys in ((since.value, result.at_cursor), (window.bound, result.at_bound))
        if value is not None
    ]
    tests = [(ordering.build_cursor_filter(window.latest, inclusive=True), result.odd)]
    tests += [(equal_to(value), keys) for value, keys in ends]
    places = [near(field, window.latest), *(near(field, value, value) for value, _ in ends)]
    async for page in _decode(collection.find_raw_batches({"$and": [wanted, {"$or": places}]}, {field: 1})):
        for record in page:
            for has_value, keys in tests:
                if has_value(ordering.get_field(record, field)):
                    keys.add(record["_id"])
    return result


async def _decode(cursor: Any) -> AsyncIterator[list[Record]]:
    async with cursor:
        async for data in cursor:
            yield records(data)[0]
