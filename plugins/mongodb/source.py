"""Reads a MongoDB collection in the order of `_id`.

A run is cut into ranges of `_id`, which are read in parallel. The cuts come from a random sample, so they suit
every kind of `_id`. A position is the `_id` of the last document read.

A full run reads one `snapshot`. Other runs end at the highest `_id` that existed when they were planned. An
incremental run also has an upper bound for its field; see `plugins.mongodb.incremental`.

`ShardPlan.end` is the last position of the shard and a `CursorWindow`, which is None in a full run. If the source may
read from secondaries, the cluster time that the shard must see follows; see `plugins.mongodb.secondaries`.
"""

import contextlib
import functools
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any, NamedTuple, cast

import msgspec
from bson import json_util
from bson.min_key import MinKey

from collect_node._data import ordering
from collect_node._plugin.options import OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.remedies import THE_URL
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Dropped,
    Permanent,
    PluginContext,
    Record,
    Schema,
    ShardPlan,
    Since,
    Source,
    Stream,
)
from plugins.catalog.capabilities import HandlesFutureTimes, ListsKeys, ServerIdentity
from plugins.mongodb.connection import Collection, MongoConnection, MongoOptions, translate_mongo_errors
from plugins.mongodb.incremental import (
    CursorWindow,
    WindowFilter,
    find_boundary_documents,
    find_highest_value,
    find_present_maximum,
    read_ties,
    read_window,
)
from plugins.mongodb.mixed_ids import describe_twin_ids, has_mixed_ids, has_twin_id, list_ids, may_key_by_id_text
from plugins.mongodb.queries import MongoFilter, match_id_range, match_range_superset
from plugins.mongodb.secondaries import CURRENT, Reader, choose_start_time, may_read_secondary, open_reader
from plugins.mongodb.snapshot import open_session, plan_snapshot, read_cluster_time, read_version
from plugins.mongodb.types import TYPED_OPTIONS, infer_schema, mark_native_fields
from plugins.mongodb.values import (
    JSON_OPTIONS,
    decode_documents,
    decode_native_document,
    find_non_json_fields,
    from_position,
    read_document_size,
    to_position,
)
from plugins.shared.options.kinds import LOGIN
from plugins.shared.reading.boundary import (
    BoundaryRows,
    BoundaryState,
    find_future_limit,
    find_restore_doubt,
    plan_boundary,
)
from plugins.shared.reading.future import HighestValue
from plugins.shared.reading.overlap import move_cursor_to, run_async_search, search_late_rows
from plugins.shared.reading.selection import RecordFilter, build_record_filter, check_field_exists, slice_range
from plugins.shared.reading.snapshots import ShardSnapshot, SnapshotOption, assign_snapshot, read_shard, wants_snapshot
from plugins.shared.reading.ties import TieCheck

MAX_SHARDS = 1024
SAMPLES_PER_SHARD = 20
"""Documents sampled for each shard. More make the shards more equal."""
FIRST_BATCH_SIZE = 100
"""Documents of the first reply. Their size decides how many the next ones have."""
ID_ORDER = [("_id", 1)]
FIRST_SHARD = "0000"
"""The shard that reports the documents that no shard can select."""
NO_VALUE_SUFFIX = "\nno value"
"""After the name of a collection, in the source state: what the first run has copied without a cursor value."""
READ_AT_SUFFIX = "\nread at"
"""The same for the cluster time of the last incremental plan that may have read from a secondary."""
SAMPLE_DOCUMENTS = 1000
SAMPLE_BYTES = 4 << 20
"""The types of a collection are inferred from a random sample of at most this size."""


class MongoSourceOptions(MongoOptions, kw_only=True):
    collection: Annotated[
        str, about("The collection. Without it, each collection of the database is collected as a table.", "orders")
    ] = ""
    filter: Annotated[
        dict[str, Any],
        about(
            "Collect only documents that match this MongoDB query. Dates and ids are extended JSON.",
            {"status": "paid", "at": {"$gte": {"$date": "2024-01-01T00:00:00Z"}}},
        ),
    ] = msgspec.field(default_factory=dict)
    stream: Annotated[str, about("A label for the rows.", "orders")] = ""
    snapshot: SnapshotOption = "try"

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.stream and not self.collection:
            yield report_ignored("stream", "without collection, because each table is named after its collection")


class MongoSource(Source[MongoSourceOptions], HandlesFutureTimes, ListsKeys):
    """Documents of a MongoDB collection, or of all collections of a database."""

    modes = frozenset({"full", "incremental", "range"})
    operational_options = LOGIN | {"timeout", "snapshot"}
    defining_options = frozenset({"url", "collection", "filter", "stream"})
    deduplicates_overlap = True
    reads_tables = True
    stream_options = ("stream", "collection")
    _cluster_time: str | None = None
    """The cluster time that is shared by all collections that this instance plans."""

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._mongo = MongoConnection(self.options, context.network)
        self.source_state: dict[str, Any] = {}

    async def discover(self) -> list[Stream]:
        with translate_mongo_errors(self.options):
            return [await describe_collection(collection) for collection in await self._mongo.list_collections()]

    async def describe_stream(self, name: str) -> Stream:
        return Stream(name=name or self.options.stream, schema=Schema(key=("_id",)))

    async def shutdown(self) -> None:
        await self._mongo.close()

    @staticmethod
    def has_streams(options: MongoSourceOptions) -> bool:
        return not options.collection

    async def check_connection(self) -> None:
        with translate_mongo_errors(self.options):
            if self.options.collection:
                await self._mongo.require_collection()
            else:
                await self.list_streams()

    async def list_streams(self) -> list[str]:
        with translate_mongo_errors(self.options):
            if collections := await self._mongo.list_collections(views=self.context.internal.named_streams):
                return [collection.name for collection in collections]
        raise Permanent(f"the database has no collections; check its name in {THE_URL}", code="source-missing")

    async def has_field(self, stream: Stream, field: str) -> bool:
        """Tell whether any document has the field. An empty collection may still get such documents."""
        with translate_mongo_errors(self.options):
            collection = await self._mongo.get_collection(stream.name)
            return (
                bool(await collection.find_one({field: {"$exists": True}}, {"_id": 1}))
                or not await collection.find_one()
            )

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        if not (request.stream or self.options.collection):
            raise Permanent(
                "several collections cannot be read as one table; "
                "set collection, or remove combine_streams and [range]",
                code="options",
            )

        with translate_mongo_errors(self.options):
            collection = await self._mongo.require_collection(request.stream)
            if (selector := request.range or request.since) is not None:
                await _check_field_exists(collection, selector.field)
            self.schema = await _sample_schema(collection, self._user_filter)
            if request.range is not None:
                return await _plan_ranges(collection, request)

            snapshot = await self._plan_snapshot(collection) if wants_snapshot(self.context, request) else None
            after = await _choose_plan_time(collection, request)
            async with open_reader(collection, after) as reader:
                windows = [None] if request.since is None else await self._plan_windows(reader, request, request.since)
                last = await find_max_id(reader)  # after the bound, or documents below it could lie beyond the end
                read_at = CURRENT if after == CURRENT else reader.cluster_time
            shards = await _choose_shard_count(collection, request)
            cuts = await find_split_points(collection, shards, last)

        ends = [*cuts, None if last is None else to_position(last)]

        # The ranges of `_id` share the first window. Each further window is a group of documents at the boundary of the
        # cursor, and gets a shard of its own.
        spans: list[tuple[Any, list[Any]]]
        spans = [(start, [end, windows[0]]) for start, end in zip([None, *cuts], ends, strict=True)]
        spans += [(None, [None, window]) for window in windows[1:]]
        if read_at and request.since is not None:
            self.source_state[collection.name + READ_AT_SUFFIX] = read_at
        if read_at:
            spans = [(start, [*end, read_at]) for start, end in spans]
        plans = [
            ShardPlan(key=f"{index:04d}", start=start, end=msgspec.to_builtins(end))
            for index, (start, end) in enumerate(spans)
        ]
        return plans if snapshot is None else assign_snapshot(self.context, plans, snapshot)

    async def _plan_snapshot(self, collection: Collection) -> ShardSnapshot:
        if self._cluster_time is None:
            self._cluster_time = await read_cluster_time(collection)
        return await plan_snapshot(collection, self._cluster_time)

    async def _plan_windows(
        self, reader: Reader, request: CollectRequest, since: Since
    ) -> Sequence[CursorWindow | None]:
        """Return the window of the ordinary shards, followed by one for each group at the boundary."""
        collection = reader.collection
        max_time = find_future_limit(self.context.clock())
        last = msgspec.convert(request.source_state.get(collection.name, ()), BoundaryState)
        highest = await self._find_highest_value(reader, since, max_time, BoundaryState() if since.keyed else last)
        top = highest.value
        is_new = top is not None and ordering.build_cursor_filter(since.value)(ordering.unwrap_cursor(top))
        window = CursorWindow(top if is_new else since.value, max_time)
        horizon = highest.find_cursor_limit(since)
        high = horizon or highest.present
        search = search_late_rows(
            self.context, request, self.source_state, table=collection.name, key=["_id"], high=high
        )
        start = await run_async_search(search, functools.partial(read_window, reader, self._user_filter, since.field))
        check = TieCheck(self.context, request, self.source_state, table=collection.name, high=high)
        if check.is_useful:
            window.skips_ties = check.compare_ties(
                await read_ties(reader, self._user_filter, since.field, check), start
            )
        if since.keyed:
            return [msgspec.structs.replace(window, horizon=horizon, left_out=0, start=start)]

        if doubt := find_restore_doubt(since, top, last, collection.name, self.context.refresh):
            self.context.report(doubt)
        window.left_out = await self._count_left_out(reader, request, since)
        documents = BoundaryRows(
            since, window.bound, last, highest=top, future_start=highest.find_future_start(since), late_start=start
        )
        await find_boundary_documents(reader, self._user_filter, since.field, documents, max_time)
        boundary = plan_boundary(since, documents, last)
        if boundary.state != last:
            self.source_state[collection.name] = msgspec.to_builtins(boundary.state)
        if loss := boundary.describe_loss(collection.name, since.field, self.context.refresh):
            self.context.report(loss)
        ordinary = msgspec.structs.replace(
            window, bound=boundary.end, below=boundary.covers_bound, future_apart=boundary.state.null_cursor is not None
        )
        return [ordinary, *(msgspec.structs.replace(window, group=group) for group in boundary.groups)]

    async def _count_left_out(self, reader: Reader, request: CollectRequest, since: Since) -> int:
        """Count the documents without a cursor value that the first run has not copied. That run notes its own."""
        collection, session = reader
        key = collection.name + NO_VALUE_SUFFIX
        query = self._match_missing_values(since.field)
        count = await collection.count_documents(query, session)
        if since.value is None:
            last = await collection.find_one(query, {"_id": 1}, sort=[("_id", -1)], session=session) if count else None
            if last is not None or key in request.source_state:
                self.source_state[key] = last and [count, to_position(last["_id"])]
            return 0

        if not (count and request.source_state.get(key)):
            return count
        # The count alone would miss a new document if another one was deleted.
        copied, last_id = request.source_state[key]
        newer = await collection.count_documents(
            {"$and": [query, match_id_range(from_position(last_id), None)]}, session
        )
        return max(newer, count - int(copied))

    def _match_missing_values(self, field: str) -> MongoFilter:
        return {"$and": [self._user_filter, {field: None}]}

    async def _find_highest_value(
        self, reader: Reader, since: Since, max_time: str, last: BoundaryState
    ) -> HighestValue:
        """Search from the cursor on, and among all documents only if there are none. Sets `highest_cursor`."""
        search = functools.partial(
            find_highest_value, reader, self._user_filter, max_time=max_time, clock=self.context.clock
        )
        start = since.value
        if start is not None and last.low is not None and ordering.build_cursor_filter(last.low)(start):
            start = last.low  # the present value may lie in the overlap, below the cursor
        highest = await search(Since(since.field, start))
        if start is not None and highest.present is None:
            highest = await search(Since(since.field))
        self.highest_cursor = highest.report_to_node(since)
        return highest

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        with translate_mongo_errors(self.options):
            collection = await self._mongo.get_collection(context.request.stream)
            read = functools.partial(self._read_batches, collection)
            batches = read_shard(self.context, context, read, functools.partial(read_version, collection))
            async with contextlib.aclosing(batches):
                async for batch in batches:
                    yield batch

    async def read_fields(
        self, stream: str, fields: Iterable[str] | None, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        names = None if fields is None else {"_id", *(name.partition(".")[0] for name in fields)}
        declared = [field for field in context.request.schema.fields if names is None or field.name in names]
        request = msgspec.structs.replace(context.request, schema=Schema(tuple(declared)))
        context = msgspec.structs.replace(context, request=request)
        decoder = _PageDecoder(context, stream or self.options.stream, None, None)

        with translate_mongo_errors(self.options):
            async with open_reader(await self._mongo.require_collection(stream), CURRENT) as reader:
                pages = read_pages(reader, lambda low: match_id_range(low, None), None, context, fields=names)
                async for page, last in pages:
                    yield decoder.build_batch(page, last, None, None)

    async def find_highest_cursor(self, stream: str, field: str) -> Any:
        with translate_mongo_errors(self.options):
            async with open_reader(await self._mongo.require_collection(stream), CURRENT) as reader:
                return await find_present_maximum(reader, {}, field, self.context.clock())

    async def identify_origin(self, stream: str) -> ServerIdentity:
        """Use the UUID of the collection, which mongorestore does not keep. A view has none."""
        with contextlib.suppress(Permanent), translate_mongo_errors(self.options):  # the user may lack the privilege
            collection = await self._mongo.get_collection(stream)
            async with await collection.database.list_collections(filter={"name": collection.name}) as cursor:
                async for described in cursor:
                    collection_id = str(described.get("info", {}).get("uuid", ""))
                    hello = await collection.database.command("hello")
                    process = hello.get("topologyVersion", {}).get("processId")
                    instance = f"{process} {collection.database.name}" if process else ""
                    return ServerIdentity(collection_id, instance=instance)
        return ServerIdentity()

    async def _read_batches(
        self, collection: Collection, context: CollectContext, snapshot: ShardSnapshot | None
    ) -> AsyncGenerator[Batch, None]:
        """Yield the batches. If the shard selects documents, a batch may have no records and only move the position."""
        window = _parse_window(context.shard)
        if window is not None:
            request = move_cursor_to(context.request, window.start, skips_ties=window.skips_ties)
            context = msgspec.structs.replace(context, request=request)
        since = context.request.since
        within = None if window is None or since is None else WindowFilter(window, since)

        # The shard of a group collects exactly its documents at the boundary, so the cursor does not filter them.
        is_group = window is not None and window.group is not None
        is_first_shard = context.shard.key == FIRST_SHARD
        selection = None if is_group else build_record_filter(context, reports=is_first_shard)
        if selection is not None and since is not None and since.keyed:
            selection.keep_missing_values()
        position = context.resume
        stream = context.request.stream or self.options.stream
        opening = _open_shard_reader(collection, context.shard, snapshot)
        if snapshot is not None and snapshot.last:  # the last shard of a snapshot has no upper end
            context = msgspec.structs.replace(context, shard=msgspec.structs.replace(context.shard, end=None))
        decoder = _PageDecoder(context, stream, selection, within)

        async with opening as reader:
            # The first shard begins by reporting the documents that no shard selects. That batch needs a position.
            if selection is not None and selection.keep and position is None and is_first_shard:
                position = to_position(MinKey())
                count = window.left_out if window else None
                if count is None:
                    count = await reader.collection.count_documents(self._match_missing_values(selection.field))
                reason = f"no value in {selection.field!r}"
                missing = [Dropped(reason, count, expected=context.request.range is None)] if count else []
                yield Batch(stream=stream, records=[], start=None, end=position, dropped=missing)

            start = context.shard.start if position is None else position
            low = None if start is None else from_position(start)
            build_filter = functools.partial(self._build_filter, context)
            may_share_rows = may_key_by_id_text(context.request) and await has_mixed_ids(collection)
            async for page, last in read_pages(reader, build_filter, low, context):
                if may_share_rows and await has_twin_id(collection, list_ids(page)):
                    self.context.report(describe_twin_ids(collection.name))
                    may_share_rows = False  # the doubt is dismissed
                end = to_position(last["_id"])
                yield decoder.build_batch(page, last, position, end)
                position = end

    def _build_filter(self, context: CollectContext, low: Any) -> MongoFilter:
        """Build the filter for the rest of the shard after this `_id`."""
        shard = context.shard
        end = shard.end[0] if shard.end else None
        parts = [match_id_range(low, None if end is None else from_position(end)), self._user_filter]
        if context.request.range is not None and shard.covers is not None:
            parts.append(match_range_superset(context.request.range.field, *shard.covers))
        if (since := context.request.since) is not None:
            window = _parse_window(shard)
            parts.append(
                match_range_superset(since.field, since.value) if window is None else window.build_filter(since)
            )
        return {"$and": parts}

    @property
    def _user_filter(self) -> MongoFilter:
        parsed: MongoFilter = json_util.loads(json.dumps(self.options.filter))
        return parsed


class _PageDecoder:
    """Turns the pages of a shard into batches of the documents that it selects."""

    def __init__(
        self, context: CollectContext, stream: str, selection: RecordFilter | None, within: WindowFilter | None
    ) -> None:
        self._stream = stream
        self._selection = selection
        self._within = within
        self._is_typed = context.accepts_columns
        self._schema = mark_native_fields(context.request.schema) if self._is_typed else context.request.schema
        self._selects = within is not None or (selection is not None and selection.keep is not None)

    def build_batch(self, page: bytes, last: dict[str, Any], start: Any, end: Any) -> Batch:
        # Documents are selected by their JSON forms, whichever form the sinks get.
        options = TYPED_OPTIONS if self._is_typed and not self._selects else JSON_OPTIONS
        decoded, rejected = decode_documents(page, options)
        kept, dropped = (decoded, ()) if self._selection is None else self._selection.filter_records(decoded)
        schema = self._schema if self._schema.fields else find_non_json_fields(last)
        batch = Batch(self._stream, kept, start, end, len(page), rejected, dropped, schema=schema)
        if self._within is not None:
            self._within.filter_batch(batch)

        if self._is_typed and self._selects and batch.records:
            batch.records = _decode_typed_documents(page, decoded, batch.records)
        return batch


def _parse_window(shard: ShardPlan) -> CursorWindow | None:
    return msgspec.convert(shard.end[1], CursorWindow) if shard.end and shard.end[1] is not None else None


async def _plan_ranges(collection: Collection, request: CollectRequest) -> list[ShardPlan]:
    """Plan a shard for each slice. A range is not collected again, so a secondary must have all writes so far."""
    now = await choose_start_time(collection, None)
    end = [None, None, now] if now else None
    return [ShardPlan(key=f"{index:04d}", end=end, covers=covers) for index, covers in enumerate(slice_range(request))]


async def _choose_plan_time(collection: Collection, request: CollectRequest) -> str:
    """Return the state that a plan must see at least; see `open_reader`."""
    is_comparison = request.mode == "full" and "full_streams" not in request.hints  # or a preview
    if is_comparison and may_read_secondary(collection):
        return CURRENT
    if request.since is None or request.since.value is None:
        return ""
    # A member that is behind the cursor would look like a source that was restored from a backup.
    return await choose_start_time(collection, request.source_state.get(collection.name + READ_AT_SUFFIX))


@contextlib.asynccontextmanager
async def _open_shard_reader(
    collection: Collection, shard: ShardPlan, snapshot: ShardSnapshot | None
) -> AsyncIterator[Reader]:
    if snapshot is not None and snapshot.id:
        async with open_session(collection, snapshot.id) as session:
            yield Reader(collection, session)
    else:
        async with open_reader(collection, shard.end[2] if shard.end and len(shard.end) > 2 else "") as reader:
            yield reader


async def read_pages(
    reader: Reader,
    build_filter: Callable[[Any], MongoFilter],
    low: Any,
    context: CollectContext,
    *,
    fields: Iterable[str] | None = None,
) -> AsyncIterator[tuple[bytes, dict[str, Any]]]:
    """Yield the documents as BSON, page by page, each page with its last document, as the driver returns it.

    `build_filter(low)`: selects the documents after this `_id`. The server sends up to 16 MB at once. So the query asks
    for few documents first, and restarts if a different count would fill a page better.

    Where a page ends depends only on the documents, so a second reading from the same position gives the same pages.
    """
    collection, session = reader
    max_records = context.batch_records
    size = context.batch_bytes
    count = 0
    wanted = min(max_records, FIRST_BATCH_SIZE)
    rest = b""

    while count != wanted:
        count = wanted
        rest = b""
        cursor: Any = collection.find_raw_batches(
            build_filter(low), fields, sort=ID_ORDER, batch_size=count, allow_disk_use=True, session=session
        )
        async with cursor:
            async for data in cursor:
                rest = rest + data
                offset = 0
                while (page := _find_page_bounds(rest, offset, max_records, size)).full:
                    last = decode_native_document(rest[page.last : page.end])
                    yield rest[offset : page.end], last
                    low = last["_id"]
                    offset = page.end
                rest = rest[offset:]

                fitting = max(1, min(max_records, size * count // len(data)))
                is_close = count // 2 <= fitting <= count * 2
                if cursor.alive and not is_close:
                    wanted = fitting
                    break

    if rest:
        yield rest, decode_native_document(rest[_find_page_bounds(rest, 0, max_records, size).last :])


class _PageBounds(NamedTuple):
    """A page of concatenated documents. `last`, `end`: where its last document begins and ends."""

    last: int
    end: int
    full: bool


def _find_page_bounds(data: bytes, start: int, max_records: int, size: int) -> _PageBounds:
    """Find the end of the page that begins at `start`. It is full with `max_records` documents or `size` bytes."""
    count = 0
    last = start
    offset = start
    end = min(len(data), start + size)
    while offset < end and count < max_records:
        last = offset
        offset = offset + read_document_size(data, offset)[0]
        count = count + 1
    return _PageBounds(last, offset, full=count == max_records or offset - start >= size)


async def find_max_id(reader: Reader) -> Any:
    """Return the highest `_id` in BSON order, or None if there are no documents."""
    document = await reader.collection.find_one({}, {"_id": 1}, sort=[("_id", -1)], session=reader.session)
    return None if document is None else document.get("_id")


async def _choose_shard_count(collection: Collection, request: CollectRequest) -> int:
    """Return the number of shards that the size of the collection is worth. See `CollectRequest.hints`."""
    from pymongo.errors import OperationFailure

    offered = min(int(request.hints.get("shards") or 1), MAX_SHARDS)
    shard_bytes = int(request.hints.get("shard_bytes", 0))
    if offered == 1 or not shard_bytes:
        return offered

    steps: list[dict[str, Any]] = [{"$collStats": {"storageStats": {}}}, {"$project": {"size": "$storageStats.size"}}]
    try:
        async with await collection.aggregate(steps) as cursor:
            size = sum([int(part.get("size", 0)) async for part in cursor])
    except OperationFailure:  # a view has no size, and a user may lack the privilege
        return offered
    return max(1, min(offered, size // shard_bytes))


async def find_split_points(collection: Collection, shards: int, last: Any) -> list[str]:
    """Find the values of `_id` that cut the collection into about this many equal parts."""
    if last is None or shards < 2:
        return []
    steps = [{"$sample": {"size": shards * SAMPLES_PER_SHARD}}, {"$project": {"_id": 1}}, {"$sort": {"_id": 1}}]
    async with await collection.aggregate(steps) as cursor:
        ids = [to_position(sample["_id"]) async for sample in cursor]
    wanted = (ids[len(ids) * part // shards] for part in range(1, shards) if ids)
    return [cut for cut in dict.fromkeys(wanted) if cut != to_position(last)]


async def _check_field_exists(collection: Collection, field: str) -> None:
    """Raise Permanent if there are documents, but none has the field."""
    sample = await collection.find_one()
    if sample and await collection.find_one({field: {"$exists": True}}, {"_id": 1}) is None:
        check_field_exists(field, list(sample), collection.name)


def _decode_typed_documents(page: bytes, decoded: Sequence[Record], kept: Sequence[Record]) -> list[Record]:
    """Return the Python forms of the `kept` ones among the `decoded` documents of a page."""
    typed = dict(zip(map(id, decoded), decode_documents(page, TYPED_OPTIONS)[0], strict=True))
    return [typed[id(document)] for document in kept]


async def _sample_schema(collection: Collection, user_filter: MongoFilter) -> Schema:
    """Infer the schema from random documents. With a filter these are the first ones, which needs no full scan."""
    sample = b""
    cursor = cast("Any", collection.find_raw_batches(user_filter, limit=SAMPLE_DOCUMENTS))
    if not user_filter:
        steps = [{"$sample": {"size": SAMPLE_DOCUMENTS}}]
        cursor = await collection.aggregate_raw_batches(steps, batchSize=FIRST_BATCH_SIZE, allowDiskUse=True)
    async with cursor:
        async for data in cursor:
            sample += data
            if len(sample) > SAMPLE_BYTES:
                break
    return infer_schema(decode_documents(sample, TYPED_OPTIONS)[0], ("_id",))


async def describe_collection(collection: Collection) -> Stream:
    schema = await _sample_schema(collection, {})
    records = await collection.estimated_document_count()
    return Stream(name=collection.name, schema=schema, records=records)
