"""Turns the events of a change stream into changes with the values of their time.

The event of an update has the whole document only if its collection stores post-images. Otherwise the document is read
at the event's cluster time. A mirror needs only the last version before a commit, so it reads many documents at once.

The server keeps such snapshots for five minutes by default. For an older event the present document is read, which may
be ahead of the log. Each change that it contains has an event too. So the mirror is again a state of the source when
the log has passed the time of that reading, the *horizon*, and it is not committed before.
"""

import contextlib
import datetime as dt
import time
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Any, NamedTuple

import bson
from bson.timestamp import Timestamp

from collect_node._data.exact_json import to_text
from collect_node._data.times import NAIVE_EPOCH
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS, CHANGED_AT, SEQUENCE, TABLE
from collect_node._plugin.tables import RESERVED_NAME, rename_reserved_field
from collect_node.plugin import CollectContext, PluginContext, Record, Rejected, Schema
from plugins.changes.log import Change
from plugins.mongodb import server
from plugins.mongodb.connection import Database
from plugins.mongodb.types import TYPED_OPTIONS, remember_original
from plugins.mongodb.values import JSON_OPTIONS, RAW_OPTIONS, decode_documents

KEY = ("_id",)
CHANGE_KINDS = {"insert": "insert", "update": "update", "replace": "update", "delete": "delete"}
"""MongoDB's name of a change -> the name in a record."""
MAX_EVENTS = 2000
MAX_LOOKUP_BYTES = 32 << 20
"""The events that are decoded at once, and the size of the documents that are read for them."""
RECENT_SECONDS = 60
MAX_HOLD_SECONDS = 10
"""If events this recent have had no snapshots for this long, the log may never pass the horizon."""
NO_SNAPSHOT_CODES = {72, 239, 246}
"""InvalidOptions, before version 5.0; SnapshotTooOld; SnapshotUnavailable."""
_SCHEMA = Schema(key=KEY)


class LogEvent(NamedTuple):
    """An event of the stream. `time`: its cluster time as a number. `seconds`: its time since the epoch."""

    operation: str
    collection: str
    token: str
    time: int
    seconds: float
    size: int
    raw: Any


def parse_event(raw: Any) -> LogEvent:
    cluster_time = raw["clusterTime"]
    name = raw.get("ns", {}).get("coll", "")
    has_wall_time = "wallTime" in raw  # since version 6.0
    seconds = (raw["wallTime"] - NAIVE_EPOCH).total_seconds() if has_wall_time else cluster_time.time
    token = encode_token(raw["_id"])
    return LogEvent(
        raw["operationType"], name, token, cluster_time.time << 32 | cluster_time.inc, seconds, len(raw.raw), raw
    )


def encode_token(token: Any) -> str:
    """Return a resume token as text. Without its type bits, the server misreads an `_id` that is a long or a double."""
    return f"{token['_data']}:{token['_typeBits'].hex()}" if "_typeBits" in token else str(token["_data"])


def decode_token(text: str) -> dict[str, Any]:
    data, _, type_bits = text.partition(":")
    return {"_data": data, "_typeBits": bytes.fromhex(type_bits)} if type_bits else {"_data": data}


def to_timestamp(cluster_time: int) -> Timestamp:
    return Timestamp(*divmod(cluster_time, 1 << 32))


def decode_records(data: bytes, context: CollectContext, plugin: PluginContext) -> tuple[list[Record], list[Rejected]]:
    """Decode documents. In a mirror an `_id` that is an object becomes JSON text, which can be a primary key.

    A field that is named like one of a change gets the prefix `_source`.
    """
    records, rejected = decode_documents(data, TYPED_OPTIONS if context.accepts_columns else JSON_OPTIONS)
    reserved = CHANGE_FIELDS if context.changes.mirrors else (*CHANGE_FIELDS, TABLE, SEQUENCE)
    for record in records:
        for name in reserved:
            if name in record:
                new = rename_reserved_field(name, record)
                record[new] = record.pop(name)
                plugin.count_changed_values(name, RESERVED_NAME.format(new), 1)

    if context.changes.mirrors:
        for record in records:
            key = record.get("_id")
            if isinstance(key, dict):
                record["_id"] = remember_original(to_text(to_json_value(key)), key)
    return records, rejected


@contextlib.asynccontextmanager
async def open_session(database: Database, after: int | None) -> AsyncIterator[tuple[Database, Any]]:
    """Yield what reads committed data that includes the cluster time `after`, also from a secondary."""
    from pymongo.read_concern import ReadConcern

    async with database.client.start_session(causal_consistency=True) as session:
        if after:
            session.advance_operation_time(to_timestamp(after))
        yield database.with_options(read_concern=ReadConcern("majority")), session


class _TooLarge(Exception):
    """The documents of the events do not fit into memory together."""


class EventDecoder:
    """Decodes the events of a change stream.

    `max_events`: how many events the next call should get. `read_bytes`: what the last one has read.
    """

    def __init__(self, database: Database, context: CollectContext, plugin: PluginContext) -> None:
        self._database = database.with_options(codec_options=RAW_OPTIONS)
        self._context = context
        self._plugin = plugin
        self.max_events = MAX_EVENTS
        self.read_bytes = 0
        self._horizon = 0
        self._held_since: float | None = None
        self._warned: set[str] = set()

    def pass_horizon(self, cluster_time: int) -> bool:
        """Check whether the changes so far are a state of the source, now that the log has reached this time."""
        if cluster_time >= self._horizon:
            self._held_since = None
        return cluster_time >= self._horizon

    async def decode_events(self, events: Sequence[LogEvent], followed: Collection[str]) -> list[Change | None] | None:
        """Return the change of each event, if it has one. None: call it again with fewer events."""
        self.read_bytes = 0
        mirrors = self._context.changes.mirrors

        # Updates without a document are grouped, to be read at once: the updates of one transaction, or in a mirror all
        # between two DDL events, and of these only the last of each document.
        ddl_count = 0
        documents: dict[int, Any] = {}
        groups: dict[tuple[str, int], dict[Any, int]] = {}
        for index, event in enumerate(events):
            if event.operation not in CHANGE_KINDS:
                ddl_count += 1
            elif event.collection in followed:
                documents[index] = event.raw.get("documentKey" if event.operation == "delete" else "fullDocument")
                if documents[index] is None:
                    group = groups.setdefault((event.collection, ddl_count if mirrors else event.time), {})
                    group[event.raw["documentKey"].raw if mirrors else index] = index

        try:
            for group in groups.values():
                documents |= await self._read_updated({index: events[index] for index in group.values()})
                if self.read_bytes > MAX_LOOKUP_BYTES and len(events) > 1:
                    raise _TooLarge
        except _TooLarge:
            self.max_events = max(1, len(events) // 4)
            return None
        if groups and self.read_bytes < MAX_LOOKUP_BYTES // 4:
            self.max_events = min(MAX_EVENTS, 2 * self.max_events)

        return [self._build_change(event, documents[n]) if n in documents else None for n, event in enumerate(events)]

    def _build_change(self, event: LogEvent, document: Any) -> Change | None:
        """Build the change of an event. `document`: None if a later change replaces this one, or has deleted it."""
        if (description := event.raw.get("updateDescription")) is not None:
            document = _apply_description(document or event.raw["documentKey"], description)
        if document is None:
            return None

        data = bson.encode(document, codec_options=RAW_OPTIONS) if isinstance(document, dict) else bytes(document.raw)
        records, rejected = decode_records(data, self._context, self._plugin)
        for record in records:
            changed_at = NAIVE_EPOCH + dt.timedelta(seconds=event.seconds)
            record[CHANGE] = CHANGE_KINDS[event.operation]
            record[CHANGED_AT] = f"{changed_at.isoformat('T', 'milliseconds')}Z"
        return Change(event.collection, _SCHEMA, (records or rejected)[0], self._decode_old_row(event))

    def _decode_old_row(self, event: LogEvent) -> Record | None:
        if (document := event.raw.get("fullDocumentBeforeChange")) is None:
            return None
        records, _ = decode_records(bytes(document.raw), self._context, self._plugin)
        return records[0] if records else None

    async def _read_updated(self, updates: dict[int, LogEvent]) -> dict[int, Any]:
        """Read the documents of some updates of one collection, at the time of the last."""
        from pymongo.errors import OperationFailure

        last = updates[max(updates)]
        ids = {index: event.raw["documentKey"]["_id"] for index, event in updates.items()}
        try:
            versions = await self._find_documents(
                last, ids, {"level": "snapshot", "atClusterTime": to_timestamp(last.time)}
            )
        except OperationFailure as error:
            if error.code not in NO_SNAPSHOT_CODES:
                raise
            concern = {"level": "majority", "afterClusterTime": to_timestamp(last.time)}
            versions = await self._find_documents(last, ids, concern)
            await self._note_late_read(last)
            return versions

        for index, event in updates.items():
            if versions[index] is None and event.time < last.time:  # a mirror may keep the last values of a deleted row
                versions |= await self._read_updated({index: event})
        return versions

    async def _find_documents(self, last: LogEvent, ids: dict[int, Any], concern: dict[str, Any]) -> dict[int, Any]:
        query = {"find": last.collection, "filter": {"_id": {"$in": list(ids.values())}}, "batchSize": len(ids) + 1}
        versions = {}
        size = 0
        async with await self._database.cursor_command(
            {**query, "readConcern": concern},
            codec_options=RAW_OPTIONS,
            read_preference=self._database.read_preference,
        ) as cursor:
            async for document in cursor:
                versions[_encode_id(document["_id"])] = document
                size = size + len(document.raw)
                if size > MAX_LOOKUP_BYTES:
                    raise _TooLarge
        documents = {index: versions.get(_encode_id(value)) for index, value in ids.items()}
        self.read_bytes += sum(len(document.raw) for document in documents.values() if document is not None)
        return documents

    async def _note_late_read(self, event: LogEvent) -> None:
        """Move the horizon, or else tell the user that values may be ahead of their change."""
        changes = self._context.changes
        name = event.collection
        if name in self._warned or (changes.mirrors and not changes.whole_transactions):
            return

        effect = "the row of an update may have later values in the fields that this update did not set"
        if changes.mirrors:
            end = await server.read_cluster_time(self._database)
            effect = "the mirror may show parts of transactions"
            is_recent = (end - event.time) >> 32 < RECENT_SECONDS  # the high half of a cluster time has the seconds
            if is_recent and self._held_since is None:
                self._held_since = time.monotonic()
            if self._held_since is None or time.monotonic() - self._held_since < MAX_HOLD_SECONDS:
                self._horizon = end
                return

        self._warned.add(name)
        await self._plugin.alert(
            f"collection {name}: the server no longer has its documents as they were at each update, so {effect}; to "
            f"prevent that, run {server.format_post_images(name)}"
        )


def _encode_id(value: Any) -> bytes:
    return bson.encode({"": value}, codec_options=RAW_OPTIONS)


def _apply_description(document: Any, description: Any) -> dict[str, Any]:
    """Return the document with the top-level fields as the update has left them."""
    updated = {name: value for name, value in description["updatedFields"].items() if "." not in name}
    return {name: value for name, value in {**document, **updated}.items() if name not in description["removedFields"]}
