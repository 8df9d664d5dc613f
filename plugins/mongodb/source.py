"""Reads a MongoDB collection in the order of `_id`.

A run is cut into ranges of `_id`, which are read in parallel. The cuts come from a random sample, so they suit every
kind of `_id`. A position is the `_id` of the last document read.

A run ends at the highest `_id` that existed when it was planned. An incremental run also has an upper bound for its
field; see `plugins.mongodb.incremental`.

`ShardPlan.end` is the last position of the shard and a `Window`, which is None in a full run. Plans of version 1.0.0
have the position of the field's highest value in place of the window.
"""

import functools
import json
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, NamedTuple

import msgspec
from bson import json_util
from bson.min_key import MinKey

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Dropped,
    PluginContext,
    ShardPlan,
    Since,
    Source,
    Stream,
    ordering,
)
from collect_node.plugin.options import about
from plugins.boundary import Note, find_future_limit, plan_boundary
from plugins.mongodb.connection import Mongo, MongoOptions, explained
from plugins.mongodb.incremental import Window, WindowFilter, find_bound, find_boundary_documents
from plugins.mongodb.queries import Filter, after, at_most, near
from plugins.mongodb.values import (
    as_position,
    from_position,
    hidden_types,
    kind_of,
    records,
    size_at,
    typed_document,
)
from plugins.selection import check_field, range_slices, selection_of

if TYPE_CHECKING:
    from plugins.mongodb.connection import Collection

MAX_SHARDS = 1024
SAMPLES = 20
"""Documents sampled for each shard. More make the shards more equal."""
FIRST_REPLY = 100
"""Documents of the first reply. Their size decides how many the next ones have."""
ORDER = [("_id", 1)]
FIRST = "0000"
"""The shard that reports the documents that no shard can select."""
LOOKED_AT = 100
"""Documents of a collection whose fields `discover` lists."""


class MongoSourceOptions(MongoOptions, kw_only=True):
    filter: Annotated[
        dict[str, Any],
        about(
            "Collect only documents that match this MongoDB query. Dates and ids are extended JSON.",
            {"status": "paid", "at": {"$gte": {"$date": "2024-01-01T00:00:00Z"}}},
        ),
    ] = msgspec.field(default_factory=dict)
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class MongoSource(Source):
    """Documents of a MongoDB collection."""

    modes = frozenset({"full", "incremental", "range"})
    operational_options = frozenset({"password", "timeout"})
    Options: ClassVar[type[Any]] = MongoSourceOptions

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._mongo = Mongo(context.options, context.network)
        self.source_state: dict[str, Any] = {}

    async def check_connection(self) -> None:
        """Connect, and look for the collection."""
        with explained(self.options):
            await self._mongo.existing()

    async def discover(self) -> list[Stream]:
        with explained(self.options):
            return [await _described(collection) for collection in await self._mongo.collections()]

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        with explained(self.options):
            collection = await self._mongo.existing()
            selects = request.range or request.since
            if selects is not None:
                await _check_field(collection, selects.field)
            if request.range is not None:
                slices = enumerate(range_slices(request))
                return [ShardPlan(key=f"{index:04d}", covers=covers) for index, covers in slices]
            windows = [None] if request.since is None else await self._plan_windows(collection, request, request.since)
            last = await highest(collection, "_id")  # after the bound, or documents below it could lie beyond the end
            shards = min(int(request.hints.get("shards") or 1), MAX_SHARDS)
            cuts = await _cuts(collection, shards, last)
        ends = [*cuts, None if last is None else as_position(last)]
        spans = [(start, [end, windows[0]]) for start, end in zip([None, *cuts], ends, strict=True)]
        spans += [(None, [None, window]) for window in windows[1:]]
        return [
            ShardPlan(key=f"{index:04d}", start=start, end=msgspec.to_builtins(end))
            for index, (start, end) in enumerate(spans)
        ]

    async def _plan_windows(
        self, collection: "Collection", request: CollectRequest, since: Since
    ) -> Sequence[Window | None]:
        """Return the window of the ordinary shards, followed by one for each group at the boundary."""
        latest = find_future_limit(self.context.clock())
        window = Window(await find_bound(collection, self._user_filter, since, latest), latest)
        if since.keyed:
            return [window]
        last = msgspec.convert(request.source_state.get(collection.name, ()), Note)
        documents = await find_boundary_documents(collection, self._user_filter, since, window)
        boundary = plan_boundary(since, window.bound, documents, last)
        if boundary.note != last:
            self.source_state[collection.name] = msgspec.to_builtins(boundary.note)
        if boundary.unidentified:
            await self.context.alert(boundary.describe_loss(collection.name, since.field), critical=True)
        ordinary = msgspec.structs.replace(window, below=boundary.covers_bound, apart=boundary.note.odd is not None)
        return [ordinary, *(msgspec.structs.replace(window, group=group) for group in boundary.groups)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """If the shard selects documents, a batch may have no records and only move the position."""
        window, since = _window_of(context.shard), context.request.since
        within = None if window is None or since is None else WindowFilter(window, since)
        grouped = window is not None and window.group is not None
        selection = None if grouped else selection_of(context, reports=context.shard.key == FIRST)
        position, stream = context.resume, self.options.stream
        with explained(self.options):
            collection = await self._mongo.collection()
            if selection is not None and selection.keep and position is None and context.shard.key == FIRST:
                position = as_position(MinKey())
                missing = await _missing(collection, selection.field, expected=context.request.range is None)
                yield Batch(stream=stream, records=[], start=None, end=position, dropped=missing)
            low = context.shard.start if position is None else position
            left = functools.partial(self._filter, context)
            async for page, last in pages(collection, left, None if low is None else from_position(low), context):
                end = as_position(last["_id"])
                found, rejected = records(page)
                kept, dropped = (found, ()) if selection is None else selection.kept(found)
                batch = Batch(stream, kept, position, end, len(page), rejected, dropped, fields=hidden_types(last))
                if within is not None:
                    within.apply(batch)
                yield batch
                position = end

    async def shutdown(self) -> None:
        await self._mongo.close()

    def _filter(self, context: CollectContext, low: Any) -> Filter:
        """What is left of the shard after this `_id`."""
        request, shard = context.request, context.shard
        end, limit = shard.end or (None, None)
        parts = [after(low, None if end is None else from_position(end)), self._user_filter]
        if request.range is not None and shard.covers is not None:
            parts.append(near(request.range.field, *shard.covers))
        if (since := request.since) is not None:
            window = _window_of(shard)
            parts.append(near(since.field, since.value) if window is None else window.narrow(since))
            if isinstance(limit, str) and (until := from_position(limit)) is not None:
                parts.append(at_most(since.field, until))
        return {"$and": parts}

    @property
    def _user_filter(self) -> Filter:
        parsed: Filter = json_util.loads(json.dumps(self.options.filter))
        return parsed


def _window_of(shard: ShardPlan) -> Window | None:
    return msgspec.convert(shard.end[1], Window) if shard.end and isinstance(shard.end[1], dict) else None


async def pages(
    collection: "Collection", left: Callable[[Any], Filter], low: Any, context: CollectContext
) -> AsyncIterator[tuple[bytes, dict[str, Any]]]:
    """The documents as BSON, page by page, each page with its last document, as the driver returns it.

    `left(low)`: the filter for the documents after this `_id`. The server sends up to 16 MB at once. So the query asks
    for few documents first, and restarts if a different count would fill a page better.

    Where a page ends depends only on the documents, so a second reading from the same position gives the same pages.
    """
    most, size = context.batch_records, context.batch_bytes
    count, wanted, rest = 0, min(most, FIRST_REPLY), b""
    while count != wanted:
        count, rest = wanted, b""
        cursor: Any = collection.find_raw_batches(left(low), sort=ORDER, batch_size=count, allow_disk_use=True)
        async with cursor:
            async for data in cursor:
                rest, at = rest + data, 0
                while (page := _page(rest, at, most, size)).full:
                    last = typed_document(rest[page.last : page.end])
                    yield rest[at : page.end], last
                    low = last["_id"]
                    at = page.end
                rest = rest[at:]
                fitting = max(1, min(most, size * count // len(data)))
                if cursor.alive and not count // 2 <= fitting <= count * 2:
                    wanted = fitting
                    break
    if rest:
        yield rest, typed_document(rest[_page(rest, 0, most, size).last :])


class _Page(NamedTuple):
    """A page of concatenated documents. `last`, `end`: where its last document begins and ends."""

    last: int
    end: int
    full: bool


def _page(data: bytes, start: int, most: int, size: int) -> _Page:
    """The page that begins at `start`. It is full with `most` documents or `size` bytes."""
    count, last, at = 0, start, start
    end = min(len(data), start + size)
    while at < end and count < most:
        last, at, count = at, at + size_at(data, at)[0], count + 1
    return _Page(last, at, full=count == most or at - start >= size)


async def highest(collection: "Collection", field: str) -> Any:
    """The highest value of a field, in the order of BSON. None: there is no value."""
    found = await collection.find_one({}, {field: 1}, sort=[(field, -1)])
    return None if found is None else ordering.get_field(found, field)


async def _cuts(collection: "Collection", shards: int, last: Any) -> list[str]:
    """The values of `_id` that cut the collection into about this many equal parts."""
    if last is None or shards < 2:
        return []
    steps = [{"$sample": {"size": shards * SAMPLES}}, {"$project": {"_id": 1}}, {"$sort": {"_id": 1}}]
    async with await collection.aggregate(steps) as found:
        ids = [as_position(sample["_id"]) async for sample in found]
    wanted = (ids[len(ids) * part // shards] for part in range(1, shards) if ids)
    return [cut for cut in dict.fromkeys(wanted) if cut != as_position(last)]


async def _check_field(collection: "Collection", field: str) -> None:
    """Raises Permanent if there are documents, but none has the field."""
    sample = await collection.find_one()
    if sample and await collection.find_one({field: {"$exists": True}}, {"_id": 1}) is None:
        check_field(field, list(sample), collection.name)


async def _missing(collection: "Collection", field: str, *, expected: bool) -> list[Dropped]:
    """The documents that no range and no cursor can select, because the field has no value."""
    count = await collection.count_documents({field: None})
    return [Dropped(f"no value in {field!r}", count, expected=expected)] if count else []


async def _described(collection: "Collection") -> Stream:
    fields: dict[str, str] = {}
    async for document in collection.find(limit=LOOKED_AT):
        for name, value in document.items():
            if value is not None:
                fields.setdefault(name, kind_of(value))
    return Stream(
        name=collection.name, fields=fields, key=("_id",), records=await collection.estimated_document_count()
    )
