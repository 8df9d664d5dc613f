"""Writes records into a MongoDB collection.

`upsert` writes into the collection itself. A commit goes batch by batch, and each batch moves the position to its
end. On a replica set or a sharded cluster a batch and its position are one transaction. A single server has no
transactions: there the position follows the batch, and after a crash the batch is written again, which changes nothing.

`append` and `replace` write into a staging collection until the run is published; see `plugins.mongodb.staging`.

Positions are in the collection `_collect_positions`, one document for each shard.
"""

import contextlib
import datetime as dt
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import bson
import msgspec
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Erasure,
    PluginContext,
    Position,
    PositionMoved,
    Record,
    RecordError,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
)
from collect_node.plugin.options import about
from plugins.mongodb import verify
from plugins.mongodb.connection import Mongo, MongoOptions, explained
from plugins.mongodb.staging import POSITIONS, Staging, publish
from plugins.mongodb.values import ENCODING, Kind, typed
from plugins.positions import Step, Steps, encode_position, is_same_position

if TYPE_CHECKING:
    from pymongo.asynchronous.client_session import AsyncClientSession

    from plugins.mongodb.connection import Collection

DOLLAR = ord("$")
LARGEST = 16_000_000
"""Bytes of a document. MongoDB's limit of 16 MiB includes what the sink adds."""


class MongoSinkOptions(MongoOptions, kw_only=True):
    """`types` are the types that JSON does not have."""

    types: Annotated[
        dict[str, Kind],
        about(
            "Fields to store with a type that JSON lacks. A dot leads into objects and lists.",
            {"_id": "objectid", "paid_at": "date", "items.price": "decimal"},
        ),
    ] = msgspec.field(default_factory=dict)


class MongoSink(Sink[MongoSinkOptions]):
    """Documents of a MongoDB collection: upsert by key, append or replace."""

    modes = frozenset({"upsert", "append", "replace"})

    def __init__(self) -> None:
        self._steps = Steps()
        self._staging: Staging | None = None

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._mongo = Mongo(context.options, context.network)

    @property
    def needs_commit(self) -> bool:
        """Whether the sink asks for a commit."""
        return self._steps.full

    async def open(self, context: SinkContext) -> Checkpoint:
        self._context = context
        with explained(self.options):
            self._target = await self._mongo.collection()
            self._positions: Collection = self._target.database[POSITIONS]
            if context.mode == "upsert":
                await verify.restart_emptied_upsert(self._target, context)
                await self._prepare_upsert()
            else:
                self._staging = Staging(self._target, context)
                await self._staging.open()
            return await self._restore()

    async def write(self, batch: Batch) -> None:
        documents = [self._encoded(record, batch.fields) for record in batch.records]
        if self._staging is not None:
            with explained(self.options):
                await self._staging.write(documents)
            return
        from pymongo import ReplaceOne

        writes: list[Any] = [ReplaceOne(self._key(data), RawBSONDocument(data), upsert=True) for data in documents]
        self._steps.add(batch.end, writes, sum(map(len, documents)))

    async def check_batch(self, batch: Batch) -> None:
        for record in batch.records:
            self._encoded(record, batch.fields)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        steps, self._max_cursor = self._steps.take(), to.max_cursor
        with explained(self.options):
            if self._staging is not None:
                await self._move(expected, to.position, *self._staging.seal())
                return
            for step in steps:
                await self._store(expected, step)
                expected = step.end
            if not is_same_position(expected, to.position):
                await self._move(expected, to.position)

    async def publish(self, run: RunSummary) -> None:
        with explained(self.options):
            target = await self._mongo.collection()
            await publish(target, run)
            await verify.record_published(target, run)

    async def read_history(self, task: str) -> SinkHistory:
        with explained(self.options):
            return await verify.read_history(await self._mongo.collection(), task)

    async def write_identity(self, task: str, identity: str) -> None:
        with explained(self.options):
            await verify.write_identity(await self._mongo.collection(), task, identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        with explained(self.options):
            return await verify.verify_published(await self._mongo.collection(), task, accept=accept)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        with explained(self.options):
            return await verify.verify_shards(await self._mongo.collection(), context, shards, discard=discard)

    async def erase_records(self, erasure: Erasure) -> int:
        """Erases published records only."""
        if erasure.field.startswith("$"):  # an operator, which may match every document
            return 0
        wanted = {"$or": [{erasure.field: condition} for condition in _conditions(erasure)]}
        with explained(self.options):
            target = await self._mongo.collection()
            count = await target.count_documents(wanted)
            if erasure.plan:
                return count
            await verify.note_deleted(target, count)
            deleted = (await target.delete_many(wanted)).deleted_count
            await verify.note_deleted(target, deleted)  # again, because a publish may have counted them meanwhile
            return deleted

    async def find_remains(self, erasure: Erasure) -> list[str]:
        with explained(self.options):
            target = await self._mongo.collection()
            async for shard in target.database[POSITIONS].find({"task": erasure.task, "collection": target.name}):
                stored = (msgspec.json.decode(shard.get(name) or "null") for name in ("position", "high"))
                if erasure.occurs_in_checkpoint(*stored):
                    return [f"the collection {POSITIONS}"]
        return []

    async def shutdown(self) -> None:
        self._steps.take()
        await self._mongo.close()

    async def _prepare_upsert(self) -> None:
        hello = await (await self._mongo.client()).admin.command("hello")
        self._transactions = "setName" in hello or hello.get("msg") == "isdbgrid"
        if list(self._context.key) != ["_id"]:
            await self._target.create_index([(field, 1) for field in self._context.key], unique=True)

    async def _restore(self) -> Checkpoint:
        """The shard's position. It is created if it is missing."""
        from pymongo import ReturnDocument

        context = self._context
        place = {
            "task": context.task,
            "collection": self._target.name,
            "run": context.run,
            "shard": context.shard,
        }
        self._place = {"_id": " ".join(place.values())}
        found: Any = await self._positions.find_one_and_update(
            self._place,
            {
                "$setOnInsert": {
                    **place,
                    "position": encode_position(None),
                    "high": encode_position(None),
                    "records": 0,
                    "marks": [],
                }
            },
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )
        return Checkpoint(msgspec.json.decode(found["position"]), found["records"], msgspec.json.decode(found["high"]))

    def _encoded(self, record: Record, hidden: Mapping[str, str]) -> bytes:
        """The record as BSON. Raises RecordError if MongoDB cannot hold it."""
        for field in self._context.key:
            if record.get(field) is None:
                raise RecordError(record, f"the key field {field!r} is missing or null", code="key")
        try:
            types = self.options.types
            data = bson.encode(typed(record, types, hidden) if types or hidden else record, codec_options=ENCODING)
        except (BSONError, ValueError, OverflowError, TypeError) as error:
            raise RecordError(record, str(error), code="value") from None
        if len(data) > LARGEST:
            raise RecordError(record, f"the record has more than {LARGEST} bytes", code="value")
        if DOLLAR in data and any(name.startswith("$") for name in record):
            raise RecordError(record, "a field name starts with $", code="column")
        return data

    def _key(self, data: bytes) -> dict[str, Any]:
        """`$eq`: an object in a record is a value, never an operator."""
        document = RawBSONDocument(data)
        return {field: {"$eq": document[field]} for field in self._context.key}

    async def _store(self, expected: Position, step: Step) -> None:
        if not self._transactions:
            await self._write(None, expected, step)
            return
        async with (await self._mongo.client()).start_session() as session:
            await session.with_transaction(lambda session: self._write(session, expected, step))

    async def _write(self, session: "AsyncClientSession | None", expected: Position, step: Step) -> None:
        if session is None and (found := await self._position()) != encode_position(expected):
            raise PositionMoved(msgspec.json.decode(found))
        if step.writes:
            await self._target.bulk_write(step.writes, session=session)
        await self._move(expected, step.end, len(step.writes), session=session)

    async def _move(
        self,
        expected: Position,
        to: Position,
        count: int = 0,
        mark: Any = None,
        *,
        session: "AsyncClientSession | None" = None,
    ) -> None:
        """Move the position and count the records. `mark`: identifies the staged records of this step."""
        change: dict[str, Any] = {
            "$set": {"position": encode_position(to), "high": encode_position(self._max_cursor)},
            "$inc": {"records": count},
        }
        if mark is not None:
            change["$push"] = {"marks": mark}
        place = {**self._place, "position": encode_position(expected)}
        if not (await self._positions.update_one(place, change, session=session)).matched_count:
            raise PositionMoved(msgspec.json.decode(await self._position()))

    async def _position(self) -> str:
        found = await self._positions.find_one(self._place)
        return encode_position(None) if found is None else str(found["position"])


def _conditions(erasure: Erasure) -> list[dict[str, Any]]:
    """A value may be stored as text, or with a type of its own."""
    if erasure.before:
        return [
            {"$lt": dt.datetime.fromisoformat(erasure.before)},
            {"$lt": erasure.cutoff_day, "$regex": r"^\d{4}-\d\d-\d\d"},
        ]
    values: list[Any] = list(erasure.values)
    for text in erasure.values:
        with contextlib.suppress(ValueError):
            values += [int(text)] if str(int(text)) == text and int(text).bit_length() < 64 else []
        for kind in ("objectid", "uuid"):
            with contextlib.suppress(ValueError):
                values += typed({"value": text}, {"value": kind}, {}).values()
    return [{"$in": values}]
