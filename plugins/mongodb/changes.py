"""Change data capture (CDC) for a MongoDB collection, through its change stream.

The first run begins with a snapshot of the existing documents. It saves the resume token before the snapshot, and
continues from there afterwards. So no change is missed. A document that changed meanwhile comes twice, with the newer
version last.

A position has the resume token of the change stream. During the snapshot, it also has the last `_id` read.
"""

import asyncio
import datetime as dt
import functools
from collections.abc import AsyncIterator
from typing import Annotated, Any, NamedTuple

from bson.codec_options import CodecOptions
from bson.min_key import MinKey
from bson.raw_bson import RawBSONDocument

from collect_node.plugin import Batch, CollectContext, Field, Permanent, Record, Rejected, Schema, Type
from collect_node.plugin.options import Idle, about, formerly
from collect_node.plugin.values import to_json_value
from plugins.messages import to_idle_seconds
from plugins.mongodb.connection import Collection, MongoOptions, translate_mongo_errors
from plugins.mongodb.queries import match_id_range
from plugins.mongodb.source import MongoBaseSource, find_max_id, read_pages
from plugins.mongodb.types import TYPED_OPTIONS
from plugins.mongodb.values import JSON_OPTIONS, decode_documents, find_non_json_fields, from_position, to_position

CHANGE_KINDS = {"insert": "insert", "update": "update", "replace": "update", "delete": "delete"}
"""MongoDB's name of a change -> the name in a record."""
FLUSH_INTERVAL = 1.0
"""Seconds for which changes are gathered into one batch."""
IDLE_CHECKPOINT_INTERVAL = 60.0
"""Seconds without a change after which the position moves anyway, because MongoDB forgets old tokens."""
_RAW: CodecOptions[RawBSONDocument] = CodecOptions(document_class=RawBSONDocument)


class MongoChangesOptions(MongoOptions, kw_only=True):
    """What to follow."""

    initial_snapshot: Annotated[
        bool, about("Whether the first run begins by reading the existing documents.", False), formerly("existing")
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class _ChangeChunk(NamedTuple):
    """Records, and the checkpoint after them: `{"token": ...}`, plus an `_id` in `"after"` during the snapshot."""

    end: dict[str, Any]
    records: list[Record]
    rejected: list[Rejected]
    size: int = 0
    fields: tuple[Field, ...] = ()


class MongoChanges(MongoBaseSource[MongoChangesOptions]):
    """Changes of a MongoDB collection. Each record is a document as it is after the change."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    stream_options = ("stream", "collection")
    operational_options = frozenset({"idle_timeout", "password", "timeout"})

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the existing documents if nothing was collected before, then the changes until there are no more."""
        options, position = self.options, context.resume
        known = context.resume or (None if context.request.since is None else context.request.since.value)
        with translate_mongo_errors(options):
            collection = await self._mongo.require_collection()
            checkpoint = await self._open_checkpoint(collection) if known is None else from_position(known)
            async for chunk in _read_chunks(collection, checkpoint, context, to_idle_seconds(options.idle_timeout)):
                end = to_position(chunk.end)
                yield Batch(
                    stream=options.stream,
                    records=chunk.records,
                    start=position,
                    end=end,
                    bytes=chunk.size,
                    rejected=chunk.rejected,
                    schema=Schema((*chunk.fields, Field("_changed_at", Type("timestamp")))),
                )
                position = end

    async def _open_checkpoint(self, collection: Collection) -> dict[str, Any]:
        async with await collection.watch() as stream:
            checkpoint = {"token": stream.resume_token}
        return {**checkpoint, "after": MinKey()} if self.options.initial_snapshot else checkpoint


async def _read_chunks(
    collection: Collection, checkpoint: dict[str, Any], context: CollectContext, idle: float
) -> AsyncIterator[_ChangeChunk]:
    token = checkpoint["token"]
    if context.resume is None:
        yield _ChangeChunk(checkpoint, [], [])  # so that another attempt continues from the same token
    if "after" in checkpoint and (last := await find_max_id(collection)) is not None:
        build_filter = functools.partial(match_id_range, end=last)
        async for page, document in read_pages(collection, build_filter, checkpoint["after"], context):
            decoded, rejected = decode_documents(page, _choose_options(context))
            documents = [{**document, "_change": "read"} for document in decoded]
            checkpoint = {"token": token, "after": document["_id"]}
            fields = () if context.accepts_columns else find_non_json_fields(document).fields
            yield _ChangeChunk(checkpoint, documents, rejected, len(page), fields)
    async for chunk in _stream_changes(collection, token, context, idle):
        yield chunk


async def _stream_changes(
    collection: Collection, token: Any, context: CollectContext, idle: float
) -> AsyncIterator[_ChangeChunk]:
    clock = asyncio.get_running_loop().time
    stream = await collection.with_options(codec_options=_RAW).watch(
        resume_after=token, full_document="updateLookup", max_await_time_ms=int(FLUSH_INTERVAL * 1000)
    )
    async with stream:
        chunk, started_at, last_change_at = _ChangeChunk({}, [], []), clock(), clock()
        while True:
            change = await stream.try_next()
            if change is not None:
                last_change_at = clock()
                chunk = _add_change(chunk, change, _choose_options(context))
            elif clock() - last_change_at >= idle:
                break
            full = len(chunk.records) >= context.batch_records or chunk.size >= context.batch_bytes
            if full or clock() - started_at >= (FLUSH_INTERVAL if chunk.size else IDLE_CHECKPOINT_INTERVAL):
                yield chunk._replace(end={"token": stream.resume_token})
                chunk, started_at = _ChangeChunk({}, [], []), clock()
        yield chunk._replace(end={"token": stream.resume_token})


def _choose_options(context: CollectContext) -> CodecOptions[Record]:
    return TYPED_OPTIONS if context.accepts_columns else JSON_OPTIONS


def _add_change(chunk: _ChangeChunk, change: RawBSONDocument, options: CodecOptions[Record]) -> _ChangeChunk:
    events, rejected = decode_documents(bytes(change.raw), options)
    chunk.rejected.extend(rejected)
    chunk = chunk._replace(size=chunk.size + len(change.raw))
    if not events:
        return chunk
    event = events[0]
    kind = CHANGE_KINDS.get(event["operationType"])
    if kind is None:
        raise Permanent(
            f"the changes of the collection have ended with the operation {event['operationType']!r}; delete the task "
            "and submit it again",
            code="source-changed",
        )
    document = event["documentKey"] if kind == "delete" else event.get("fullDocument")
    if document is not None:  # otherwise it was deleted since, and that change follows
        chunk.records.append({**document, "_change": kind, "_changed_at": _get_change_time(event)})
    return chunk


def _get_change_time(event: dict[str, Any]) -> str:
    """Return when the change happened. Servers before 6.0 report only whole seconds."""
    if "wallTime" in event:
        return str(to_json_value(event["wallTime"]))
    moment = dt.datetime.fromtimestamp(event["clusterTime"]["$timestamp"]["t"], dt.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.000Z")
