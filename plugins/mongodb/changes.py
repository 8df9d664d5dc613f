"""Follows the changes of a MongoDB collection.

The first run begins with the existing documents. It notes its place in the change stream before it reads them, and
continues from there afterwards. So no change is missed. A document that changed meanwhile comes twice, with the newer
version last.

A position has the resume token of the change stream. While documents are read, it also has the `_id` of the last one.
"""

import asyncio
import datetime as dt
import functools
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

from bson.codec_options import CodecOptions
from bson.min_key import MinKey
from bson.raw_bson import RawBSONDocument

from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, Record, Rejected, ShardPlan
from collect_node.plugin.options import Idle, about, formerly
from plugins.mongodb.connection import MongoOptions, explained
from plugins.mongodb.queries import after
from plugins.mongodb.source import MongoSource, highest, pages
from plugins.mongodb.values import as_position, from_position, hidden_types, records

if TYPE_CHECKING:
    from plugins.mongodb.connection import Collection

KINDS = {"insert": "insert", "update": "update", "replace": "update", "delete": "delete"}
"""MongoDB's name of a change -> the name in a record."""
PAUSE = 1.0
"""Seconds for which changes are gathered into one batch."""
KEPT = 60.0
"""Seconds without a change after which the position moves anyway, because MongoDB forgets old tokens."""
_RAW: CodecOptions[RawBSONDocument] = CodecOptions(document_class=RawBSONDocument)


class MongoChangesOptions(MongoOptions, kw_only=True):
    """What to follow."""

    initial_snapshot: Annotated[
        bool,
        about("Whether the first run begins by reading the existing documents.", False),
        formerly("existing"),
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class _Part(NamedTuple):
    """Records, and the place after them: `{"token": ...}`, plus an `_id` in `"after"` during the initial read."""

    end: dict[str, Any]
    records: list[Record]
    rejected: list[Rejected]
    size: int = 0
    fields: Mapping[str, str] = {}


class MongoChanges(MongoSource):
    """Changes of a MongoDB collection. Each record is a document as it is after the change."""

    modes = frozenset({"incremental"})
    sharded = False
    resumes_last_run = True
    operational_options = frozenset({"idle_timeout", "password", "timeout"})
    Options = MongoChangesOptions

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:  # noqa: ARG002 -- the contract's
        await self.check_connection()
        return [ShardPlan(key="0")]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yields the existing documents if nothing was collected before, then the changes until there are no more."""
        options: MongoChangesOptions = self.context.options
        since = context.request.since
        known = context.resume or (None if since is None else since.value)
        position = context.resume
        with explained(options):
            collection = await self._mongo.existing()
            place = (
                await _begin(collection, existing=options.initial_snapshot) if known is None else from_position(known)
            )
            async for part in _parts(collection, place, context, options.idle_timeout):
                end = as_position(part.end)
                yield Batch(
                    stream=options.stream,
                    records=part.records,
                    start=position,
                    end=end,
                    bytes=part.size,
                    rejected=part.rejected,
                    fields={**part.fields, "_changed_at": "timestamp"},
                )
                position = end


async def _begin(collection: "Collection", *, existing: bool) -> dict[str, Any]:
    async with await collection.watch() as stream:
        place = {"token": stream.resume_token}
    return {**place, "after": MinKey()} if existing else place


async def _parts(
    collection: "Collection", place: dict[str, Any], context: CollectContext, idle: float | str
) -> AsyncIterator[_Part]:
    token = place["token"]
    if context.resume is None:
        yield _Part(place, [], [])  # so that another attempt continues from the same token
    if "after" in place and (last := await highest(collection, "_id")) is not None:
        left = functools.partial(after, end=last)
        async for page, document in pages(collection, left, place["after"], context):
            found, rejected = records(page)
            documents = [{**document, "_change": "read"} for document in found]
            place = {"token": token, "after": document["_id"]}
            yield _Part(place, documents, rejected, len(page), hidden_types(document))
    async for part in _changes(collection, token, context, idle):
        yield part


async def _changes(
    collection: "Collection", token: Any, context: CollectContext, idle: float | str
) -> AsyncIterator[_Part]:
    clock = asyncio.get_running_loop().time
    stream = await collection.with_options(codec_options=_RAW).watch(
        resume_after=token, full_document="updateLookup", max_await_time_ms=int(PAUSE * 1000)
    )
    async with stream:
        part, begun, changed = _Part({}, [], []), clock(), clock()
        while True:
            change = await stream.try_next()
            if change is not None:
                changed = clock()
                part = _with(part, change)
            elif idle != "never" and clock() - changed >= float(idle):
                break
            full = len(part.records) >= context.batch_records or part.size >= context.batch_bytes
            if full or clock() - begun >= (PAUSE if part.size else KEPT):
                yield part._replace(end={"token": stream.resume_token})
                part, begun = _Part({}, [], []), clock()
        yield part._replace(end={"token": stream.resume_token})


def _with(part: _Part, change: RawBSONDocument) -> _Part:
    """The part with one more change."""
    events, rejected = records(bytes(change.raw))
    part.rejected.extend(rejected)
    part = part._replace(size=part.size + len(change.raw))
    if not events:
        return part
    event = events[0]
    kind = KINDS.get(event["operationType"])
    if kind is None:
        raise Permanent(
            f"the changes of the collection have ended with the operation {event['operationType']!r}; delete the task "
            "and submit it again",
            code="source-changed",
        )
    document = event["documentKey"] if kind == "delete" else event.get("fullDocument")
    if document is not None:  # otherwise it was deleted since, and that change follows
        part.records.append({**document, "_change": kind, "_changed_at": _time(event)})
    return part


def _time(event: dict[str, Any]) -> str:
    """When the change happened. Servers before 6.0 report only whole seconds."""
    if "wallTime" in event:
        return str(event["wallTime"])
    moment = dt.datetime.fromtimestamp(event["clusterTime"]["$timestamp"]["t"], dt.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.000Z")
