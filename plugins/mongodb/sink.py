"""Writes records into a MongoDB collection.

`upsert` writes into the collection itself. A commit goes batch by batch, and each batch moves the position to its
end. On a replica set or a sharded cluster a batch and its position are one transaction. A single server has no
transactions: there the position follows the batch, and after a crash the batch is written again, which changes nothing.
See `plugins.mongodb.upserts` for the documents, and `plugins.mongodb.runs` for late runs and `on_delete`.

`append` and `replace` write into a staging collection until the run is published; see `plugins.mongodb.staging`.

The records of a source that captures changes take another way; see `plugins.mongodb.mirror`. For a collection that
scopes share, see `plugins.mongodb.scopes`. Small tasks share their commits; see `plugins.mongodb.group_commit`.

Positions are in the collection `_collect_positions`, one document for each shard.
"""

import contextlib
import datetime as dt
import functools
import uuid
import zlib
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, cast

import bson
import msgspec
from bson.errors import BSONError

from collect_node._data.types import NULL, Type
from collect_node._plugin.bookmarks import occurs_in_bookmarks
from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy
from collect_node._plugin.data import SinkContent
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about
from collect_node._plugin.runs import (
    encode_position,
    is_same_position,
)
from collect_node._plugin.tables import (
    DELETED_AT,
    STREAM_PLACEHOLDER,
    OnDeleteOption,
    build_shared_expiry_error,
    choose_on_delete,
    find_ignored_deletes,
    report_kept_removals,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Erasable,
    Erasure,
    Field,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    Record,
    RecordError,
    RecordsRefused,
    Repairable,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
)
from plugins.catalog.capabilities import (
    CommitsGroups,
    DeletesByKey,
    DiscardsRuns,
    KeepsScopes,
    KeptRows,
    ListsCopies,
    ReopensGenerations,
    RowKeys,
    RunCommit,
    ScopePart,
    TracksNewestRows,
)
from plugins.mongodb import receipts, runs, scope_list, scopes, validation, verify
from plugins.mongodb.connection import Collection, MongoConnection, MongoOptions, has_transactions
from plugins.mongodb.copies import CollectionCopy
from plugins.mongodb.group_commit import CollectionGroup
from plugins.mongodb.incremental import find_present_maximum
from plugins.mongodb.indexes import ensure_key_index
from plugins.mongodb.mirror import ChangeCollections, build_mark, has_own_ids, move_source_id
from plugins.mongodb.newest_rows import CollectionMarks
from plugins.mongodb.secondaries import Reader
from plugins.mongodb.staging import (
    POSITIONS,
    StagingCollection,
    build_position,
    discard_run,
    open_bookmarks,
    publish_run,
)
from plugins.mongodb.types import NATIVE, OBJECT_ID, DocumentEncoder, check_type_name, choose_bson_field
from plugins.mongodb.upserts import Upsert, UpsertCollection, build_upsert, find_existing
from plugins.shared.options.kinds import LOGIN
from plugins.shared.tables.buffer import BufferedBatch, WriteBuffer
from plugins.shared.tables.row_marks import (
    RowCheck,
    RowMark,
    mark_newest_rows,
)

if TYPE_CHECKING:
    from pymongo.asynchronous.client_session import AsyncClientSession

DOLLAR = ord("$")
MAX_DOCUMENT_BYTES = 16_000_000
"""Bytes of a document. MongoDB's limit of 16 MiB includes what the sink adds."""
MAX_MIRRORED_BYTES = 16 << 20
"""The same in a mirror, which must take every document of another MongoDB."""


class MongoSinkOptions(MongoOptions, kw_only=True):
    writes: ClassVar[bool] = True
    types: Annotated[
        dict[str, str],
        about(
            "The [types](../reference/types.md) to store fields with, or `objectid`. "
            "A dot leads into objects and lists.",
            {"_id": "objectid", "paid_at": "date", "items.price": "decimal"},
        ),
    ] = msgspec.field(default_factory=dict)
    on_delete: OnDeleteOption = None

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from find_ignored_deletes(self.on_delete, usage)

    def __post_init__(self) -> None:
        super().__post_init__()
        for field, name in self.types.items():
            try:
                check_type_name(name)
            except ValueError as error:
                raise InvalidOption("types", f"{field}: {error}, {OBJECT_ID}") from None


class MongoSink(
    Sink[MongoSinkOptions],
    Verifiable,
    ReopensGenerations,
    Repairable,
    Erasable,
    ListsCopies,
    TracksNewestRows,
    DeletesByKey,
    CommitsGroups,
    DiscardsRuns,
    KeepsScopes,
):
    """Documents of a MongoDB collection: upsert by key, append or replace."""

    operational_options = LOGIN | {"timeout"}
    defining_options = frozenset({"url", "collection", "types", "on_delete"})
    modes = frozenset({"upsert", "append", "replace"})
    typed = stages_runs = mirrors_changes = removes_rows = separates_sites = keeps_bookmarks = True
    keeps_mixed_types = True
    commits_plans = False

    @staticmethod
    def choose_column(options: MongoSinkOptions, field: Field) -> Field:
        """MongoDB has no columns; this names the type that the values of a field get."""
        return choose_bson_field(field, options.types.get(field.name))

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._mongo = MongoConnection(self.options, context.network, shared=context.shared)
        self._buffer = WriteBuffer()
        self._staging: StagingCollection | None = None
        self._changes: ChangeCollections | None = None
        self._validator: Mapping[str, Any] = {}
        self._types = self.options.types
        self._candidates: list[RowMark] = []
        """The newest documents that this shard has written."""

    @property
    def needs_commit(self) -> bool:
        return self._buffer.full

    async def open(self, context: SinkContext) -> Checkpoint:
        scope = self.context.scope
        self._context = context
        with self._mongo.translate_errors():
            self._collection = await self._mongo.get_collection()
            self._positions: Collection = self._collection.database[POSITIONS]
            self._upserts = UpsertCollection(self._collection, context.task, self.context)

            await receipts.fence_groups(self._collection, context.task)
            await verify.refuse_case_twin(self._collection)
            if not context.replaces:
                await open_bookmarks(self._collection, context.task, self.context).finish_pending_run()
            if not context.changes:
                self._validator = validation.get_validator(await self._collection.options())
                self._types = validation.list_declared_types(self._validator) | self.options.types
            if not (scope or context.changes or context.consumed):
                await runs.forget_lost_writers(self._collection, context.task)
            if scope and not context.changes:
                await scopes.open_collection(self._collection, context.task, self.context.scope)

            if context.changes:
                await self._open_changes()
            elif context.mode == "upsert":
                await verify.restart_emptied_upsert(self._collection, context, scope)
                return await self._open_upsert()
            else:
                self._staging = StagingCollection(self._collection, context)
                await self._staging.open(is_shared=bool(scope))
            return await self._load_checkpoint()

    async def _open_changes(self) -> None:
        if STREAM_PLACEHOLDER in self.options.url:
            raise Permanent("the changes of all tables go into one database; remove {stream} from url", code="options")
        self._changes = ChangeCollections(
            self._collection,
            self._context,
            self.context,
            choose_on_delete(self.options.on_delete, changes=self._context.mode == "upsert"),
            await self._has_transactions(),
        )
        await self._changes.open()

    async def write(self, batch: Batch) -> None:
        documents = self._encode_batch(batch)
        if self._changes is not None:
            if batch.change is None or batch.change.continues:  # otherwise it is a checkpoint
                with self._mongo.translate_errors():
                    await self._changes.add_batch(batch, documents)
            return

        if batch.removes:
            await self._add_removals(batch, documents)
            return
        await self._refuse_invalid(batch, documents)

        if self._staging is not None:
            with self._mongo.translate_errors():
                await self._refuse_taken_ids(batch, documents)
                replaces = self._context.replaces
                await self._upserts.claim_fields(batch.records, replaces=replaces, appends=not replaces)
                await self._staging.write(documents)
            self._candidates = mark_newest_rows(self._context, [batch], self._candidates)
            return

        upserts = [build_upsert(data, self._list_key_fields(self._context.key)) for data in documents]
        with self._mongo.translate_errors():
            await self._refuse_outdated(batch, upserts)
            await self._upserts.claim_fields(batch.records)
        self._buffer.add(batch.end, upserts, sum(map(len, documents)))
        self._candidates = mark_newest_rows(self._context, [batch], self._candidates)

    async def _add_removals(self, batch: Batch, documents: Sequence[bytes]) -> None:
        is_soft = self.options.on_delete == "soft_delete"
        with self._mongo.translate_errors():
            upserts = [build_upsert(data, self._list_key_fields(self._context.key)) for data in documents]
            is_shared = not self.context.scope and (
                self._has_joined or await verify.has_other_writer(self._collection, self._context.task)
            )
            if is_shared:  # the documents may be another writer's, so they stay
                is_stored = await self._upserts.may_have_keys(upserts)
                report_kept_removals(
                    self.context, f"the collection {self._collection.name!r}", batch, is_stored=is_stored
                )
                return
            removals = await self._upserts.build_removals([upsert.key for upsert in upserts], is_soft=is_soft)
            await verify.record_deletions(self._collection, 0 if is_soft else len(removals))
        self._buffer.add(batch.end, removals, sum(map(len, documents)))

    def _list_key_fields(self, key: Sequence[str]) -> Sequence[str]:
        return ["_id"] if self.context.scope else key

    async def _refuse_outdated(self, batch: Batch, upserts: Sequence[Upsert]) -> None:
        field = self._context.version_field
        if field and (outdated := await self._upserts.find_outdated(upserts, field)):
            reason = f"the collection has a newer version of this row, by {field}"
            raise RecordsRefused([RecordError(batch.records[index], reason, code="outdated") for index in outdated])

    async def _refuse_invalid(self, batch: Batch, documents: Sequence[bytes]) -> None:
        if not (self._validator and documents):
            return
        with self._mongo.translate_errors():
            invalid = await validation.find_invalid(self._collection, self._validator, documents)
        if invalid:
            reason = f"the validator of {self._collection.name!r} refuses it; correct the row, or change the validator"
            raise RecordsRefused([RecordError(batch.records[index], reason, code="refused") for index in invalid])

    async def _refuse_taken_ids(self, batch: Batch, documents: Sequence[bytes]) -> None:
        """Publishing replaces a document with the same `_id`, which must not happen to a document from elsewhere."""
        context = self._context
        if context.replaces or self.context.scope:
            return
        ids = {
            index: build_upsert(documents[index], ["_id"]) for index, row in enumerate(batch.records) if "_id" in row
        }
        if ids and (
            await verify.has_joined_collection(self._collection, context.task)
            or await verify.has_other_writer(self._collection, context.task)
        ):
            reason = 'the collection has a document with this _id; to replace it, give the sink key = ["_id"]'
            if taken := await find_existing(self._collection, ids):
                raise RecordsRefused([RecordError(batch.records[index], reason, code="key") for index in taken])

    async def check_batch(self, batch: Batch) -> None:
        await self._refuse_invalid(batch, self._encode_batch(batch))

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        steps = self._buffer.take_batches()
        self._max_cursor = to.max_cursor
        with self._mongo.translate_errors():
            if (changes := self._changes) is not None:
                await changes.commit(
                    lambda session: self._advance_checkpoint(expected, to.position, changes.count, session=session)
                )
                return

            marks = await self._open_marks(self._context.task)
            if self._candidates:
                await marks.write_candidates(self._context.shard, self._candidates)
            if self._staging is not None:
                await self._advance_checkpoint(expected, to.position, *self._staging.seal_commit())
                return

            has_removals = not all(isinstance(write, Upsert) for step in steps for write in step.writes)
            async with marks.track_marked_rows(may_delete=has_removals):
                for step in steps:
                    await self._commit_batch(expected, step)
                    expected = step.end
            if not is_same_position(expected, to.position):
                await self._advance_checkpoint(expected, to.position)

    async def publish(self, run: RunSummary) -> None:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            bookmarks = open_bookmarks(collection, run.task, self.context)
            await publish_run(collection, run, self.context, bookmarks)
            await bookmarks.finish_pending_run()
            marks = await self._open_marks(run.task)
            if run.key:
                seen_keys = runs.SeenKeys(collection, run.task, self._list_key_fields(run.key))
                on_delete = choose_on_delete(self.options.on_delete, changes=False)
                async with marks.track_marked_rows(may_delete=on_delete != "keep"):
                    await seen_keys.apply_on_delete(run, on_delete, self.context)
                if await seen_keys.ends_refresh(run):
                    async with marks.track_marked_rows(may_delete=True):
                        await seen_keys.finish_refresh(run, on_delete, self.context)
            await verify.record_published_count(collection, run, self.context.scope)
            await marks.publish_marks(run)

    async def commit_many(self, commits: Sequence[RunCommit]) -> set[RunCommit]:
        try:
            with self._mongo.translate_errors():
                group = CollectionGroup(await self._mongo.get_collection(), self.options.types, self._encode_record)
                return await group.store_runs([commit for commit in commits if commit.plugin.options == self.options])
        finally:
            await self._mongo.close()  # each group borrows its client anew, so that an old login expires under load too

    async def _open_marks(self, task: str) -> CollectionMarks:
        return CollectionMarks(await self._mongo.get_collection(), task)

    async def check_rows(self, task: str, generation: int) -> RowCheck:
        with self._mongo.translate_errors():
            return await (await self._open_marks(task)).check_rows(generation)

    @staticmethod
    def is_case_sensitive(options: MongoSinkOptions) -> bool:
        return STREAM_PLACEHOLDER not in options.url  # the names of databases are not

    async def list_copies(self, task: str) -> Sequence[str]:
        if STREAM_PLACEHOLDER in self.options.url:  # each stream has another database
            return []
        with self._mongo.translate_errors():
            return await (await self._mongo.get_database())[scopes.TASKS].distinct("collection", {"task": task})

    async def read_content(self, task: str) -> SinkContent:
        with self._mongo.translate_errors():
            content = await verify.read_content(await self._mongo.get_collection(), task, self.context.scope)
        if content.history.identity or not content.has_records:
            return content
        return msgspec.structs.replace(content, history=await self.read_history(task))  # with the other writers

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        with self._mongo.translate_errors():
            collection = await self._open_copy(copy)
            seeks = await collection.has_key_index()
            is_shared = not self.context.scope and await verify.is_collection_shared(collection.destination, copy.task)

        named = []
        for path, name in self.options.types.items():
            if "." not in path:
                field = choose_bson_field(Field(path, NULL), name)
                named.append(Field(field.name, Type("timestamp")) if field.type.kind == "date" else field)
        keeps_old_rows = stored.keeps_old_rows
        if keeps_old_rows and copy.mode != "append":
            keeps_old_rows = choose_on_delete(self.options.on_delete, changes=False) == "keep"

        return msgspec.structs.replace(
            stored,
            schema=Schema(tuple(named)),
            system=NATIVE[0],
            seeks=seeks,
            keeps_old_rows=keeps_old_rows,
            added_fields=("_id", scopes.SOURCE_ID) if collection.has_own_ids else ("_id",),
            is_shared=is_shared,
            time_unit="ms",
        )

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        with self._mongo.translate_errors():
            async with contextlib.aclosing((await self._open_copy(copy)).read_documents(selection)) as batches:
                async for batch in batches:
                    yield batch

    async def count_copy(self, copy: CopyContext) -> int:
        with self._mongo.translate_errors():
            collection = await self._open_copy(copy)
            limit: dict[str, Any] = {"limit": copy.count_limit} if copy.count_limit else {}
            return await collection.destination.count_documents(collection.live, **limit)

    async def find_highest_value(self, copy: CopyContext, field: str, now: float) -> Any:  # noqa: ARG002 -- the contract's
        with self._mongo.translate_errors():
            reader = Reader(await self._mongo.get_collection())
            return await find_present_maximum(reader, scopes.match_scope(self.context.scope), field, now)

    async def was_erased(self, copy: CopyContext) -> bool:
        with self._mongo.translate_errors():
            return await verify.was_erased((await self._open_copy(copy)).destination, copy.task)

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        self._context = SinkContext(task=copy.task, run="", shard="", key=copy.key, mode=copy.mode)
        dropped = CHANGE_FIELDS if copy.changes else ()
        records = [{name: value for name, value in row.items() if name not in dropped} for row in repair.rows.records]
        try:
            # If the key does not include `_id`, the mirror stores the `_id` of the source under another name.
            if copy.changes and has_own_ids(copy.key):
                records = list(map(move_source_id, records))
            encoded = self._encode_batch(msgspec.structs.replace(repair.rows, records=records))
        except (RecordError, ValueError) as error:
            reason = error.reason if isinstance(error, RecordError) else error
            raise Permanent(f"a document of the repair is refused: {reason}", code="not-repairable") from None

        with self._mongo.translate_errors():
            on_delete = choose_on_delete(self.options.on_delete, changes=copy.changes)

            # Only a mirror has the fields that describe a change. Other copies mark a deletion by its time alone.
            mark = {name: value for name, value in build_mark(on_delete).items() if copy.changes or name == DELETED_AT}
            collection = await self._open_copy(copy)

            if self.context.scope:
                await scopes.claim_collection(collection.destination, copy.task, self.context.scope)

            # `written` is None if the task has never written to this collection.
            if collection.written is not None:
                await UpsertCollection(collection.destination, copy.task, self.context).claim_fields(records)
            tracks_keys = copy.mode == "upsert" and not copy.changes and on_delete != "keep"  # see `runs`
            if encoded and tracks_keys:
                key = self._list_key_fields(copy.key)
                seen_keys = runs.SeenKeys(collection.destination, copy.task, key)
                await seen_keys.adopt_keys([build_upsert(data, key) for data in encoded])

            write = functools.partial(collection.repair_documents, repair, encoded, mark)
            async with CollectionMarks(collection.destination, copy.task).track_marked_rows():
                if not await self._has_transactions():
                    return await write(None)
                async with (await self._mongo.get_client()).start_session() as session:
                    return await session.with_transaction(write)

    async def track_keys(self, copy: CopyContext, *, has_untracked_rows: bool) -> None:
        with self._mongo.translate_errors():
            seen_keys = runs.SeenKeys(await self._mongo.get_collection(), copy.task, self._list_key_fields(copy.key))
            await seen_keys.track_all_runs(self.context, has_untracked_rows=has_untracked_rows)

    async def adopt_rows(self, copy: CopyContext) -> None:
        with self._mongo.translate_errors():
            seen_keys = runs.SeenKeys(await self._mongo.get_collection(), copy.task, self._list_key_fields(copy.key))
            await seen_keys.adopt_documents(self.context.scope)

    async def read_keys(self, copy: CopyContext, among: RowKeys | None = None) -> AsyncGenerator[Batch, None]:
        with self._mongo.translate_errors():
            collection = await self._open_copy(copy)
            selected = {} if among is None else collection.match_keys(among)
            async with contextlib.aclosing(collection.read_keys(selected)) as batches:
                async for batch in batches:
                    yield batch

    async def read_own_keys(self, copy: CopyContext, *, unseen_by: str = "") -> AsyncGenerator[Batch, None]:
        with self._mongo.translate_errors():
            collection = await self._open_copy(copy)
            seen_keys = runs.SeenKeys(collection.destination, copy.task, self._list_key_fields(copy.key))
            async with contextlib.aclosing(seen_keys.build_own_filters(unseen_by)) as filters:
                async for selected in filters:
                    for batch in [batch async for batch in collection.read_keys(selected)]:
                        yield batch

    async def delete_keys(self, copy: CopyContext, run: SinkContext, keys: RowKeys) -> KeptRows:
        with self._mongo.translate_errors():
            collection = await self._open_copy(copy)
            documents = list(filter(None, [await collection.find_document(key) for key in keys]))
            seen_keys = runs.SeenKeys(collection.destination, copy.task, self._list_key_fields(copy.key))
            async with (await self._open_marks(copy.task)).track_marked_rows():
                deleted = await seen_keys.delete_documents(
                    run, documents, is_soft=self.options.on_delete == "soft_delete"
                )
        return KeptRows(foreign=len(keys) - deleted)

    async def _open_copy(self, copy: CopyContext) -> CollectionCopy:
        live: dict[str, Any] = {}
        if copy.changes:
            live = {CHANGE: {"$ne": "delete"}}
        elif self.options.on_delete == "soft_delete":
            live = {DELETED_AT: None}
        name = self.options.collection.replace(STREAM_PLACEHOLDER, copy.stream) if copy.changes else ""
        collection = await self._mongo.get_collection(name)
        written = await UpsertCollection(collection, copy.task, self.context).read_written_fields()
        own_ids = copy.changes and has_own_ids(copy.key)
        scope = self.context.scope
        return CollectionCopy(collection, copy.key, live | scopes.match_scope(scope), written, own_ids, scope)

    async def compute_fingerprint(self, task: str, previous: str) -> str:  # noqa: ARG002 -- the contract's
        checksum = 0
        with self._mongo.translate_errors():
            async for documents in (await self._mongo.get_collection()).find_raw_batches(sort=[("_id", 1)]):
                checksum = zlib.crc32(cast("bytes", documents), checksum)
        return str(checksum)

    async def reopen_generation(self, task: str) -> None:
        with self._mongo.translate_errors():
            await runs.lower_fence(await self._mongo.get_collection(), task)

    async def take_over(self, task: str) -> None:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            await collection.database[runs.KEYS].delete_many({"collection": collection.name, "task": {"$ne": task}})
            await verify.take_over_collection(collection, task)

    async def discard_staged_run(self, run: SinkContext) -> None:
        with self._mongo.translate_errors():
            await discard_run(await self._mongo.get_collection(), run.task, run.run)

    async def read_history(self, task: str) -> SinkHistory:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            await receipts.expand_receipt(collection, task)
            history = await verify.read_history(collection, task)
            if history.identity or self.context.scope:
                return history
            return msgspec.structs.replace(history, others=await verify.list_other_writers(collection, task))

    async def write_identity(self, task: str, identity: str) -> None:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            if self.context.scope:
                await scopes.claim_collection(collection, task, self.context.scope)
            await verify.write_identity(collection, task, identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            return await verify.verify_published(collection, task, self.context.scope, accept=accept)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            await verify.restart_emptied_upsert(collection, context, self.context.scope)
            return await verify.verify_shards(collection, context, shards, discard=discard)

    async def erase_records(self, erasure: Erasure) -> int:
        """Erase published records only."""
        if erasure.field.startswith("$"):  # an operator, which may match every document
            return 0
        wanted = {"$or": [{erasure.field: condition} for condition in _build_erase_conditions(erasure)]}
        wanted |= scopes.match_scope(self.context.scope)
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            count = await collection.count_documents(wanted)
            if count and erasure.spares_shared and await verify.list_other_writers(collection, erasure.task):
                raise build_shared_expiry_error(f"collection {collection.name!r}")
            if erasure.plan:
                return count

            await verify.record_deletions(collection, count)
            async with CollectionMarks(collection, erasure.task).track_marked_rows():
                deleted = (await collection.delete_many(wanted)).deleted_count
            await verify.record_deletions(
                collection, deleted
            )  # again, because a publish may have counted them meanwhile
            await verify.record_erasure(collection, erasure.task, self.context.scope, deleted)
            await runs.erase_keys(collection, erasure.field, _build_erase_conditions(erasure), erasure.task)
            return deleted

    async def find_remains(self, erasure: Erasure) -> list[str]:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            await receipts.expand_receipt(collection, erasure.task)
            async for shard in collection.database[POSITIONS].find(
                {"task": erasure.task, "collection": collection.name}
            ):
                stored = (msgspec.json.decode(shard.get(name) or "null") for name in ("position", "high"))
                if erasure.occurs_in_checkpoint(*stored):
                    return [f"the collection {POSITIONS}"]
            history = await verify.read_history(collection, erasure.task)
        return [f"the collection {scopes.TASKS}"] if occurs_in_bookmarks(erasure, history.bookmarks) else []

    async def read_scopes(self, task: str, digests: range) -> Sequence[tuple[str, str]]:
        with self._mongo.translate_errors():
            return await scope_list.read_scope_documents(await self._mongo.get_collection(), task, digests)

    async def write_scopes(self, task: str, part: ScopePart, texts: Mapping[int, str]) -> None:
        with self._mongo.translate_errors():
            await scope_list.write_scope_documents(await self._mongo.get_collection(), task, part, texts)

    async def erase_scope(self, task: str, *, plan: bool) -> Mapping[str, int]:
        with self._mongo.translate_errors():
            collection = await self._mongo.get_collection()
            return await scope_list.erase_scope_documents(collection, task, self.context.scope, plan=plan)

    async def shutdown(self) -> None:
        self._buffer.take_batches()
        await self._mongo.close()

    async def _has_transactions(self) -> bool:
        return await has_transactions(await self._mongo.get_database())

    async def _open_upsert(self) -> Checkpoint:
        context = self._context
        checkpoint = await self._load_checkpoint()
        await runs.fence_older_runs(self._collection, context)
        self._transactions = await self._has_transactions()
        self._has_joined = not self.context.scope and await verify.has_joined_collection(self._collection, context.task)
        self._seen_keys: runs.SeenKeys | None = None
        is_refresh = await runs.track_refresh(self._collection, context)
        seen_keys = runs.SeenKeys(self._collection, context.task, self._list_key_fields(context.key))
        deletes = choose_on_delete(self.options.on_delete, changes=False) != "keep"
        if is_refresh or deletes or await seen_keys.is_always_tracked():
            self._seen_keys = seen_keys
            await self._seen_keys.create_index()
        if not self.context.scope and list(context.key) != ["_id"]:
            await self._upserts.refuse_case_twin_fields(context.key)
            await ensure_key_index(self._collection, context.key)
        return checkpoint

    async def _load_checkpoint(self) -> Checkpoint:
        """Return the shard's position. Its checkpoint is created if it is missing."""
        from pymongo import ReturnDocument

        initial = build_position(self._collection, self._context, Checkpoint(), 0)
        self._checkpoint_filter = {"_id": initial.pop("_id")}
        stored: Any = await self._positions.find_one_and_update(
            self._checkpoint_filter, {"$setOnInsert": initial}, upsert=True, return_document=ReturnDocument.AFTER
        )
        position, max_cursor = (msgspec.json.decode(stored[name]) for name in ("position", "high"))
        return Checkpoint(position, stored["records"], max_cursor)

    def _encode_batch(self, batch: Batch) -> list[bytes]:
        """Encode the records as BSON. Raises RecordError if MongoDB cannot hold one."""
        encoder = DocumentEncoder(batch.schema, batch.records, self._types)
        key = self._context.key if self._changes is None else batch.schema.key
        documents = [self._encode_record(record, encoder, key) for record in batch.records]

        if self._changes is not None and has_own_ids(key):
            moved = sum("_id" in row for row in batch.records)
            if moved:
                reason = f"it is not the key, so it was stored as {scopes.SOURCE_ID}"
                self.context.count_changed_values("_id", reason, moved)
        for (field, reason), count in encoder.changed.items():
            self.context.count_changed_values(field, reason, count)
        return documents

    def _encode_record(self, record: Record, encoder: DocumentEncoder, key: Sequence[str]) -> bytes:
        changes = self._changes
        for field in key:
            if record.get(field) is None:
                raise RecordError(record, f"the key field {field!r} is missing or null", code="key")
        try:
            encoder.check_key(record, key)
            finish = functools.partial(self._qualify_id, key) if self.context.scope else None
            data = encoder.encode_record(record if changes is None else changes.convert_record(record, key), finish)
        except ValueError as error:
            raise RecordError(record, str(error), code="value") from None

        limit = MAX_DOCUMENT_BYTES if changes is None else MAX_MIRRORED_BYTES
        if len(data) > limit:
            raise RecordError(record, f"the row has more than {limit} bytes", code="value")

        # The search for the byte is only a shortcut that spares most records the look at their names.
        if DOLLAR in data and any(name.startswith("$") for name in record):
            raise RecordError(record, "a field name starts with $", code="column")
        return data

    def _qualify_id(self, key: Sequence[str], document: Record) -> Record:
        document = scopes.qualify_id(document, self.context.scope, key if self._context.mode == "upsert" else ())
        return document if self._staging is None else {"_id": bson.ObjectId(), **document}  # publishing looks it up

    async def _commit_batch(self, expected: Position, step: BufferedBatch) -> None:
        if not self._transactions:
            await self._write_batch(None, expected, step)
            return
        async with (await self._mongo.get_client()).start_session() as session:
            await session.with_transaction(lambda session: self._write_batch(session, expected, step))

    async def _write_batch(self, session: "AsyncClientSession | None", expected: Position, step: BufferedBatch) -> None:
        if session is None:  # no transaction would take the documents back, so the position is checked first
            await runs.require_newest_run(self._collection, self._context)
            if (stored := await self._read_position()) != encode_position(expected):
                raise PositionMoved(msgspec.json.decode(stored))

        upserts = [write for write in step.writes if isinstance(write, Upsert)]
        if step.writes:
            if self._seen_keys is not None and upserts:
                await self._seen_keys.record_keys(upserts, self._context.run, session)
            if upserts and not self.context.scope:
                await runs.mark_overwritten_keys(self._collection, self._context, upserts, session)
            await self._collection.bulk_write(
                await self._upserts.build_operations(step.writes, session), session=session
            )
        await self._advance_checkpoint(expected, step.end, len(upserts), session=session)

    async def _advance_checkpoint(
        self,
        expected: Position,
        to: Position,
        count: int = 0,
        commit_id: Any = None,
        *,
        session: "AsyncClientSession | None" = None,
    ) -> None:
        """Move the position and count the records. `commit_id`: identifies the staged records of this commit."""
        change: dict[str, Any] = {
            "$set": {"position": encode_position(to), "high": encode_position(self._max_cursor)},
            "$inc": {"records": count},
        }
        if commit_id is not None:
            change["$push"] = {"marks": commit_id}
        query = {**self._checkpoint_filter, "position": encode_position(expected), "superseded": None}
        if not (await self._positions.update_one(query, change, session=session)).matched_count:
            await runs.require_newest_run(self._collection, self._context)
            raise PositionMoved(msgspec.json.decode(await self._read_position()))

    async def _read_position(self) -> str:
        checkpoint = await self._positions.find_one(self._checkpoint_filter)
        return encode_position(None) if checkpoint is None else str(checkpoint["position"])


def _build_erase_conditions(erasure: Erasure) -> list[dict[str, Any]]:
    """Build the conditions on the field. A value may be stored as text, or with a type of its own."""
    if erasure.before:
        return [
            {"$lt": dt.datetime.fromisoformat(erasure.before)},
            {"$lt": erasure.cutoff_day, "$regex": r"^\d{4}-\d\d-\d\d"},
        ]
    values: list[Any] = list(erasure.values)
    for text in erasure.values:
        with contextlib.suppress(ValueError):
            number = int(text)
            if str(number) == text and number.bit_length() < 64:
                values.append(number)
        with contextlib.suppress(BSONError):
            values.append(bson.ObjectId(text))
        with contextlib.suppress(ValueError):
            values.append(bson.Binary.from_uuid(uuid.UUID(text)))
    return [{"$in": values}]
