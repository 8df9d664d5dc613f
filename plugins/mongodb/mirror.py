"""Stores the changes of several tables as a mirror or as a history; see `collect_node._plugin.changes`.

A commit is one transaction with the position. If it is too large for that, earlier transactions take its first writes
by key, which can be repeated. Each transaction begins by updating the task's document in `TASKS`, provided that it
still names this `writer`. So a node that was frozen can write nothing after another one has opened the sink.

A load fills a hidden collection, which is then renamed. A transaction cannot rename, so the commit of a swap only lists
it in the task's document. The same writer, or else the next one, carries it out before any other write.
"""

import dataclasses
import datetime as dt
import hashlib
from collections.abc import Awaitable, Callable, Container, Sequence
from typing import Any, NamedTuple

import bson
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument

from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS, CHANGED_AT, ChangeStep
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.tables import (
    DELETED_AT,
    STREAM_PLACEHOLDER,
    OnDelete,
)
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Permanent, PluginContext, PositionMoved, Record, SinkContext
from plugins.mongodb.connection import UNAUTHORIZED, Collection, translate_mongo_errors
from plugins.mongodb.indexes import INDEX_CONFLICTS, ensure_key_index, find_index, ignore_failure, list_directions
from plugins.mongodb.runs import require_newest_run
from plugins.mongodb.scopes import SOURCE_ID, TASKS, find_replaced, match_scope, open_collection, read_collection_id
from plugins.mongodb.staging import RUNS, match_run
from plugins.mongodb.upserts import (
    Upsert,
    UpsertCollection,
    build_operation,
    build_upsert,
    match_key,
    select_fields,
)
from plugins.mongodb.values import RAW_OPTIONS
from plugins.mongodb.verify import has_other_writer, refuse_case_twin
from plugins.shared.tables.names import INTERNAL_PREFIX

KEY_INDEX = "collect_key"
"""The name of the index that the mirror creates. In a load, this index also tells the swap which fields are the key."""
TRANSACTION_WRITES = 10_000
TRANSACTION_BYTES = 8 << 20
"""A transaction must fit into the server's cache, and end within a minute."""
NAMESPACE_NOT_FOUND = 26
INDEX_NOT_FOUND = 27
NAMESPACE_EXISTS = 48


class _Write(NamedTuple):
    """A buffered change of one collection.

    `operation`: for `bulk_write`, or an `Upsert`; None deletes all. `is_repeatable`: twice is the same as once.
    """

    collection: str
    operation: Any
    size: int = 0
    is_repeatable: bool = True


@dataclasses.dataclass(eq=False)
class ChangeCollections:
    """The collections of one shard. `pattern`: the collection of the options, whose name may have a placeholder."""

    pattern: Collection
    context: SinkContext
    plugin: PluginContext
    on_delete: OnDelete
    has_transactions: bool

    def __post_init__(self) -> None:
        self._tasks = self.pattern.database[TASKS]
        self._database = self.pattern.database
        self._fence = {**self._match_state(self.pattern.name), "writer": ObjectId()}
        self._writes: dict[Any, list[_Write]] = {}
        """A collection and a key -> the writes that lead to its last version. Other writes have a key of their own."""
        self._swaps: dict[str, ChangeStep] = {}
        self._begun = list[tuple[str, str]]()
        """The visible and the hidden collection of each load that the next commit begins."""
        self._names = DestinationNames()
        self._states: dict[str, dict[str, Any]] = {}
        self._indexed: set[tuple[str, tuple[str, ...]]] = set()
        self._expected: dict[str, str] = {}
        """The collections that the next commit needs -> the visible one for which each stands."""
        self._scope = self.plugin.scope
        self._claimed = set[str]()
        self._visible: dict[str, UpsertCollection] = {}
        self.count = 0

    def _match_state(self, name: str) -> dict[str, Any]:
        return {"_id": f"{self.context.task} {name}"}

    async def _update_state(self, name: str, **fields: Any) -> None:
        change = {"$set": {"task": self.context.task, "collection": name, **fields}}
        await self._tasks.update_one(self._match_state(name), change, upsert=True)
        self._states.pop(name, None)

    async def _get_state(self, name: str) -> dict[str, Any]:
        """Read what is known of a collection. `mirrored`: it was swapped in. `shared`: see `_is_shared`."""
        if name not in self._states:
            self._states[name] = await self._tasks.find_one(self._match_state(name)) or {}
        return self._states[name]

    async def open(self) -> None:
        """Shut out earlier writers, and finish their swaps. Raises Permanent if a newer run has opened the sink."""
        name = self.pattern.name
        opened = (self.context.generation, self.context.run)
        if STREAM_PLACEHOLDER not in name:
            await self._claim_for_scopes(name)
        await require_newest_run(self.pattern, self.context)
        await self._update_state(name, writer=self._fence["writer"], opened=opened, min_documents=0)
        await self._finish_swaps((await self._get_state(name)).get("swaps", []))

    async def _claim_for_scopes(self, name: str) -> None:
        if self._scope and name not in self._claimed:
            await open_collection(self._database[name], self.context.task, self._scope)
            self._claimed.add(name)

    async def _open_visible(self, name: str) -> None:
        if name not in self._visible:
            await refuse_case_twin(self._database[name])
            await self._claim_for_scopes(name)
            self._visible[name] = UpsertCollection(self._database[name], self.context.task, self.plugin)

    # ---- the batches

    def convert_record(self, record: Record, key: Sequence[str]) -> Record:
        """Return the record as it is stored. A history has many versions of one `_id`, so it renames that."""
        if self.context.mode != "upsert":
            return move_source_id(record)
        dropped = CHANGE_FIELDS if self.on_delete == "delete" else ()
        record = {name: value for name, value in record.items() if name not in dropped}
        return move_source_id(record) if has_own_ids(key) and not self._scope else record

    async def add_batch(self, batch: Batch, documents: Sequence[bytes]) -> None:
        """Keep a batch for the next commit. `documents`: its records after `convert_record`, encoded."""
        step = batch.change or ChangeStep()
        name = self.pattern.name.replace(STREAM_PLACEHOLDER, batch.stream)
        output = self._name_hidden(name, step.load) if step.load else name
        for known in (name, output):
            self._names.add_table(known, batch.stream)
        await self._open_visible(name)

        if step.action == "begin":
            self._begun.append((name, output))
            await self._begin_load(name, output)
        elif step.load or (await self._get_state(name)).get("mirrored"):
            # The changes add to a load, or to a collection that was swapped in. The commit checks that it still exists.
            self._expected[output] = name
        elif self.context.mode == "upsert" and "shared" not in await self._get_state(name):
            # A mirror without a first load: note before its first write whether the collection has foreign documents.
            await self._update_state(name, shared=await self._is_shared(name))

        if step.action == "swap":
            self._swaps[name] = step
        elif step.action == "truncate":
            await self._add_truncation(name, output, step)
        elif not step.action:
            await self._add_records(name, output, batch, documents, is_load=bool(step.load))

    async def _add_truncation(self, name: str, output: str, step: ChangeStep) -> None:
        if not step.load and await self._is_shared(name):
            raise Permanent(
                f"the source has emptied its table, but the collection {name!r} also has documents from elsewhere",
                remedy=("drop it, and ", self.plugin.refresh),
                code="table-taken",
            )
        self._writes[object()] = [_Write(output, None)]

    async def _add_records(
        self, name: str, output: str, batch: Batch, documents: Sequence[bytes], *, is_load: bool
    ) -> None:
        """Buffer the records for `output`: the visible collection `name`, or the hidden one of its load."""
        key = batch.schema.key if self.context.mode == "upsert" else ()
        if key and self._scope:  # a scope has its key inside `_id`
            key = ("_id",)
        await self._create_key_index(name, output, key)
        await self._visible[name].claim_fields(batch.records, appends=self.context.mode != "upsert" and not is_load)

        for record, data in zip(batch.records, documents, strict=True):
            self._add_record(output, key, data, is_delete=record.get(CHANGE) == "delete")
        self.count += len(documents)

    def _add_record(self, output: str, key: Sequence[str], data: bytes, *, is_delete: bool) -> None:
        """Buffer the write for one record. It replaces the earlier writes of its key, unless it only marks a delete."""
        from pymongo import DeleteOne, InsertOne, UpdateOne

        document = RawBSONDocument(data, RAW_OPTIONS)
        deletes = self.on_delete == "delete"
        if not key and not (is_delete and deletes):
            self._writes[object()] = [_Write(output, InsertOne(document), len(data), is_repeatable=False)]
            return

        # Without a key, a delete matches a document by all its fields.
        query = match_key({field: document[field] for field in key or document})
        row_key = (output, bson.encode(query)) if key else object()
        earlier = self._writes.pop(row_key, [])
        if not is_delete:
            self._writes[row_key] = [_Write(output, build_upsert(data, key), len(data))]
        elif deletes:
            self._writes[row_key] = [_Write(output, DeleteOne(query), len(data), is_repeatable=bool(key))]
        else:
            mark = UpdateOne(query, {"$set": build_mark(self.on_delete, document.get(CHANGED_AT))})
            self._writes[row_key] = [*earlier, _Write(output, mark, len(data))]

    async def _create_key_index(self, name: str, output: str, key: tuple[str, ...]) -> None:
        """Index the key in `output`: the visible collection `name`, or the hidden one of its load."""
        if key in ((), ("_id",)) or (output, key) in self._indexed:
            return
        await self._require_collections()

        # The load will get the user's index too. The server allows both only if they differ in more than their names.
        direction = 1
        existing = await find_index(self._database[name], key, unique=True, other_than=KEY_INDEX)
        if existing is not None:
            direction = -list_directions(existing)[0][1]
        await ensure_key_index(self._database[output], key, name=KEY_INDEX, direction=direction)
        self._indexed.add((output, key))

    # ---- the commit

    async def commit(self, advance: Callable[[Any], Awaitable[None]]) -> None:
        """Store the batches. `advance(session)` moves the position. Raises PositionMoved."""
        writes = [write for writes in self._writes.values() for write in writes]
        loads = self._swaps
        self._writes = {}
        self._swaps = {}
        await self._require_collections()
        swaps = [await self._prepare_swap(name, step) for name, step in loads.items()]

        # Writes that can be repeated go ahead in parts. The others wait for the transaction that moves the position.
        part = list[_Write]()
        last = list[_Write]()
        size = 0
        for write in writes:
            if write.operation is None:  # a truncation
                await self._store_writes(part)
                await self._truncate_collection(write.collection)
                part = []
                last = [kept for kept in last if kept.collection != write.collection]
                size = 0
            elif not write.is_repeatable:
                last.append(write)
            else:
                if part and (len(part) >= TRANSACTION_WRITES or size + write.size > TRANSACTION_BYTES):
                    await self._store_writes(part)
                    part = []
                    size = 0
                part.append(write)
                size += write.size

        await self._store_writes([*part, *last], advance, swaps)
        self.count = 0
        await self._finish_swaps(swaps)
        await self._drop_abandoned_loads()

    async def _drop_abandoned_loads(self) -> None:
        begun = dict(self._begun)
        self._begun = []
        for name, hidden in begun.items():
            for other in await self._list_hidden(name):
                if other != hidden:
                    await self._database.drop_collection(other)

    async def _list_hidden(self, name: str) -> list[str]:
        return await self._database.list_collection_names(
            filter={"name": {"$regex": f"^{self._name_hidden(name, '')}"}}
        )

    async def _store_writes(
        self, writes: Sequence[_Write], advance: Callable[[Any], Awaitable[None]] | None = None, swaps: Any = ()
    ) -> None:
        from pymongo.errors import BulkWriteError

        by_collection = group_pairs((write.collection, write.operation) for write in writes)

        async def store(session: Any) -> None:
            change = {"$inc": {"transactions": 1}, "$set": {"swaps": list(swaps)}}
            if not (await self._tasks.update_one(self._fence, change, session=session)).matched_count:
                raise PositionMoved(None)
            for name, operations in by_collection.items():
                built = await self._build_operations(name, operations, session)
                try:
                    await self._database[name].bulk_write(built, session=session)
                except BulkWriteError:  # the driver must see other errors, to repeat the transaction
                    with self._names.blame(name), translate_mongo_errors(self.plugin.options):
                        raise
            if advance is not None:
                await advance(session)

        if not self.has_transactions:
            await store(None)
            return
        async with self._database.client.start_session() as session:
            await session.with_transaction(store)

    async def _build_operations(self, name: str, writes: Sequence[Any], session: Any) -> list[Any]:
        if name in self._visible:
            return await self._visible[name].build_operations(writes, session)
        return [build_operation(write) if isinstance(write, Upsert) else write for write in writes]

    async def _copy_other_fields(self, name: str, hidden: str, key: Sequence[str]) -> None:
        """Give the documents of a load the values of the fields that the task has never written."""
        keyed = match_scope(self._scope) | {field: {"$ne": None} for field in key}
        if kept := await self._visible[name].find_other_fields(keyed):
            merge = {"into": hidden, "on": list(key), "whenMatched": "merge", "whenNotMatched": "discard"}
            steps: list[dict[str, Any]] = [{"$match": keyed}, {"$replaceWith": select_fields([*key, *kept])}]
            await self._database[name].aggregate([*steps, {"$merge": merge}])

    async def _truncate_collection(self, name: str) -> None:
        from pymongo import DeleteMany, UpdateMany

        deletes = self.on_delete == "delete"
        rest = match_scope(self._scope) | ({} if deletes else {CHANGE: {"$ne": "delete"}})
        cursor = self._database[name].with_options(codec_options=RAW_OPTIONS).find(rest, {"_id": 1})
        async with cursor:
            while documents := await cursor.to_list(TRANSACTION_WRITES // 10):
                query = {"_id": {"$in": [document["_id"] for document in documents]}}
                operation = DeleteMany(query) if deletes else UpdateMany(query, {"$set": build_mark(self.on_delete)})
                await self._store_writes([_Write(name, operation)])

    async def _require_collections(self) -> None:
        """Raise Permanent if a collection is gone. The changes alone would make an incomplete one."""
        expected = self._expected
        self._expected = {}
        if not expected:
            return

        existing = await self._database.list_collection_names(filter={"name": {"$in": list(expected)}})
        if self._scope:
            visible = [name for output, name in expected.items() if output == name and name in existing]
            for name in visible:
                if (await self._get_state(name)).get("uuid") != await read_collection_id(self._database[name]):
                    existing.remove(name)  # another scope has created it again

        for output in expected.keys() - set(existing):
            with self._names.blame(output):
                raise Permanent(
                    f"the collection {output!r} has been dropped, so the copy in {expected[output]!r} is incomplete",
                    remedy=("to load it again, ", self.plugin.refresh),
                    code="sink-behind",
                )

    # ---- loads

    def _name_hidden(self, name: str, load: str) -> str:
        digest = hashlib.blake2b(f"{self.context.task} {name}".encode(), digest_size=8).hexdigest()
        return f"{INTERNAL_PREFIX}{digest}_{load}"

    async def _is_shared(self, name: str) -> bool:
        """Check whether a collection has documents that this task has not written as a mirror."""
        visible = self._database[name]
        task = self.context.task
        if self._scope or not await visible.find_one({}, {"_id": 1}):
            return False
        if await has_other_writer(visible, task):
            return True
        if await self._database[RUNS].find_one(match_run(visible, task, "0")):  # the user has let the task take it over
            return False
        return bool((await self._get_state(name)).get("shared", True))

    async def _begin_load(self, name: str, hidden: str) -> None:
        options = await self._database[name].options()
        with ignore_failure(NAMESPACE_EXISTS):
            await self._database.create_collection(hidden, check_exists=False, **options)

    async def _prepare_swap(self, name: str, step: ChangeStep) -> dict[str, Any]:
        """Give the hidden collection what must stay of the visible one. Return the swap for `_finish_swaps`."""
        visible = self._database[name]
        hidden = self._database[self._name_hidden(name, step.load)]
        indexes = {index["name"]: index async for index in await hidden.list_indexes()}
        key = list(indexes[KEY_INDEX]["key"]) if KEY_INDEX in indexes else ["_id"]
        await self._copy_other_fields(name, hidden.name, key)

        is_shared = await self._is_shared(name)
        if is_shared:  # the load will be merged into it
            await self._create_key_index(name, name, tuple(key))
            await self.plugin.alert(
                f"the collection {name} also has documents from elsewhere, so its load has deleted none. A later "
                "delete in the source applies to the document with that key, whoever wrote it last. To get an "
                f"exact copy, drop it and {self.plugin.refresh}"
            )
        else:
            if not self._scope:  # the collection of a scope stays, with its indexes
                await self._copy_indexes(visible, hidden, indexes)
            has_key = KEY_INDEX in indexes or KEY_INDEX not in await visible.index_information()
            if self.on_delete != "delete" and not step.refreshes and has_key:
                await self._copy_deleted_documents(visible, hidden, key)

        leftovers = await self._list_hidden(name)
        return {"name": name, "hidden": hidden.name, "key": key, "shared": is_shared, "drop": leftovers}

    async def _copy_indexes(self, visible: Collection, hidden: Collection, existing: Container[str]) -> None:
        """Give a load the user's indexes. `existing`: the names of those that it has."""
        for index in await (await visible.list_indexes()).to_list():
            if index["name"] != KEY_INDEX and index["name"] not in existing:
                with ignore_failure(*INDEX_CONFLICTS):  # the index of the key stands for it
                    await self._database.command("createIndexes", hidden.name, indexes=[index])

    async def _drop_spare_key_index(self, name: str, key: Sequence[str]) -> None:
        """Drop the index that a load has brought along, if an index of the user serves the key."""
        visible = self._database[name]
        if await find_index(visible, key, unique=True, other_than=KEY_INDEX):
            with ignore_failure(INDEX_NOT_FOUND, UNAUTHORIZED):
                await visible.drop_index(KEY_INDEX)

    async def _copy_deleted_documents(self, visible: Collection, hidden: Collection, key: list[str]) -> None:
        """Add to a load the visible documents that it lacks, marked as deleted."""
        mark: dict[str, Any] = {field: {"$literal": value} for field, value in build_mark(self.on_delete).items()}
        if DELETED_AT in mark:
            mark[DELETED_AT] = {"$ifNull": [f"${DELETED_AT}", "$$NOW"]}

        keyed: dict[str, Any]
        if self._scope:
            keyed = {self._scope.column: self._scope.value, f"_id.{self._scope.column}": self._scope.value}
        else:
            keyed = {name: {"$ne": None} for name in key}
        own_id = [] if key == ["_id"] else [{"$unset": "_id"}]
        merge = {"$merge": {"into": hidden.name, "on": key, "whenMatched": "keepExisting"}}
        await visible.aggregate([{"$match": keyed}, {"$set": mark}, *own_id, merge])

    async def _finish_swaps(self, swaps: Sequence[dict[str, Any]]) -> None:
        """Make loads visible. Repeating this changes nothing, because the hidden collections are gone."""
        for swap in swaps:
            name = swap["name"]
            hidden = self._database[swap["hidden"]]
            await self._update_state(name, mirrored=True, shared=swap["shared"])
            if self._scope:
                await self._replace_scope(name, hidden, swaps)
            elif swap["shared"]:
                own_id = [] if swap["key"] == ["_id"] else [{"$unset": "_id"}]
                await hidden.aggregate(
                    [*own_id, {"$merge": {"into": name, "on": swap["key"], "whenMatched": "replace"}}]
                )
            else:
                with ignore_failure(NAMESPACE_NOT_FOUND):
                    await hidden.rename(name, dropTarget=True)
                await self._drop_spare_key_index(name, swap["key"])
            for leftover in swap["drop"]:
                await self._database.drop_collection(leftover)
            self._indexed = {entry for entry in self._indexed if entry[0] != name}

        if swaps:
            await self._store_writes([])  # it clears the list of swaps in the task's document

    async def _replace_scope(self, name: str, hidden: Collection, swaps: Sequence[dict[str, Any]]) -> None:
        """Make the scope's documents those of a load. If that is gone, an earlier writer has done so."""
        from pymongo import DeleteMany

        if await read_collection_id(hidden) is not None:
            visible = self._database[name]
            await open_collection(visible, self.context.task, self._scope)
            await self._update_state(name, uuid=await read_collection_id(visible))
            await hidden.aggregate([{"$merge": {"into": name, "whenMatched": "replace"}}])
            async for query in find_replaced(visible, self._scope, hidden, "_id", {"found": []}):
                await self._store_writes([_Write(name, DeleteMany(query))], swaps=swaps)


def has_own_ids(key: Sequence[str]) -> bool:
    """Check whether the documents of a mirror with this key cannot have the `_id` of their source.

    A key may pass from one document of the source to another, but MongoDB never changes the `_id` of a document.
    """
    return bool(key) and "_id" not in key


def move_source_id(record: Record) -> Record:
    """Return the record with its `_id` under the name `SOURCE_ID`. Raises ValueError if it has that field too."""
    if "_id" in record and SOURCE_ID in record:
        raise ValueError(f"_id is to be stored as {SOURCE_ID}, which the row has too; rename one of these fields")
    return {SOURCE_ID if name == "_id" else name: value for name, value in record.items()}


def build_mark(on_delete: OnDelete, changed_at: Any = None) -> dict[str, Any]:
    """Return the fields that a document gets when the source deletes it; none if it is deleted too."""
    if on_delete == "delete":
        return {}
    mark = {CHANGE: "delete", CHANGED_AT: changed_at} if changed_at else {CHANGE: "delete"}
    return {**mark, DELETED_AT: dt.datetime.now(dt.UTC)} if on_delete == "soft_delete" else mark
