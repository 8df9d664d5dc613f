"""Change data capture (CDC) for a MongoDB database, through one change stream.

A position of the log has the resume `token`, the cluster `time` up to which all events are delivered, and the cluster
time of the last `event`. Until the stream has moved, it has no token. The events of a transaction share one cluster
time, so a transaction has ended when a later event arrives, or when the stream is idle.

A range of a load is `[low, high, is_continued]`: the `_id` values from `low` up to, but not including, `high`. A
continued range begins after `low`. The bounds are those of the index, so they hold across the types of `_id`.
"""

import asyncio
import contextlib
import itertools
import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any

from collect_node._data.types import TEXT
from collect_node._plugin.changes import ChangeContext, ChangePosition, ChangePreview
from collect_node._plugin.options import Idle, InvalidOption, about
from collect_node._plugin.outcomes import KEY_COLLISION
from collect_node._plugin.remedies import THE_URL
from collect_node.plugin import CollectContext, Field, Permanent, PluginContext, Schema, Stream
from plugins.changes.loads import MAX_READERS
from plugins.changes.log import CatalogChange, Commit, Event, Reload, TableInfo, TablePage
from plugins.changes.source import ChangeSource
from plugins.mongodb import server
from plugins.mongodb.connection import Collection, Database, MongoConnection, MongoOptions, translate_mongo_errors
from plugins.mongodb.events import (
    CHANGE_KINDS,
    KEY,
    EventDecoder,
    LogEvent,
    decode_records,
    decode_token,
    encode_token,
    open_session,
    parse_event,
    to_timestamp,
)
from plugins.mongodb.mixed_ids import describe_twin_ids, has_twin_id, list_ids
from plugins.mongodb.queries import get_comparison_type
from plugins.mongodb.secondaries import Reader
from plugins.mongodb.source import FIRST_BATCH_SIZE, describe_collection, find_max_id, find_split_points
from plugins.mongodb.values import (
    RAW_OPTIONS,
    decode_native_document,
    find_non_json_fields,
    from_position,
    split_page,
    to_position,
)
from plugins.shared.options.kinds import LOGIN

EVENTS_PER_READ = 2000
BYTES_PER_READ = 4 << 20
SECONDS_PER_READ = 0.05
"""`read_events` stops asking for more events at any of these."""
AWAIT_MS = 10
PAUSE_SECONDS = 0.1
"""How long the server waits for an event, and the time between two such requests while the stream is idle."""
_INTERNAL_NAME = re.compile(r"system\.|tmp\.agg_out\.|tmp\w{5}\.(renameCollection|convertToCapped)")
_IS_TOO_LARGE = {"$gt": [{"$add": [
    {"$ifNull": [{"$bsonSize": f"${name}"}, 0]}
    for name in ("fullDocument", "fullDocumentBeforeChange", "updateDescription")
]}, 16 << 20]}  # fmt: skip
_LIMIT_PRE_IMAGE = {
    "$set": {"fullDocumentBeforeChange": {"$cond": [_IS_TOO_LARGE, "$$REMOVE", "$fullDocumentBeforeChange"]}}
}
"""Leaves the old document out of an event that would exceed the server's limit with it."""


class MongoChangesOptions(MongoOptions, kw_only=True):
    """What to follow."""

    collection: Annotated[str, about("A single collection. By default all collections.", "orders")] = ""
    tables: Annotated[
        list[str], about("Only these collections. Wildcards are allowed.", ["orders", "customers", "sales_*"])
    ] = []
    exclude: Annotated[list[str], about("Collections to leave out. Wildcards are allowed.", ["audit_*"])] = []
    initial_snapshot: Annotated[
        bool, about("Whether the first run begins by reading the existing documents.", False)
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the rows of `collection`. By default its name.", "orders")] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        for option in ("tables", "exclude"):
            if self.collection and getattr(self, option):
                raise InvalidOption(option, "cannot be used with collection", remedy="remove one of them")
        if self.stream and not self.collection:
            raise InvalidOption("stream", "would give all collections one name", remedy="remove it, or set collection")


class MongoChanges(ChangeSource[MongoChangesOptions]):
    """Changes of the collections of a MongoDB database. Each row is a document as it is after the change."""

    stream_options = ("stream", "collection")
    operational_options = LOGIN | {"idle_timeout", "timeout"}
    defining_options = frozenset({"url", "collection", "tables", "exclude", "initial_snapshot", "stream"})
    whole_table = (None, None, False)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._mongo = MongoConnection(self.options, context.network)
        self._stream: Any = None
        self._log: dict[str, Any] = {}
        self._pending: list[LogEvent] = []
        self._is_open = False
        """Whether events were returned after the last `Commit`."""
        self._followed: set[str] = set()
        self._page_sizes: dict[str, int] = {}
        self._stores_text_ids = False
        self._id_types: dict[str, list[str]] = {}
        """A loaded collection -> up to two types that its `_id` has had. It is part of `ChangePosition.origin`."""

    async def shutdown(self) -> None:
        if self._stream is not None:
            with contextlib.suppress(Exception):
                await self._stream.close()
        await self._mongo.close()

    @property
    def only_table(self) -> str:
        return self.options.collection

    def selects_table(self, name: str) -> bool:
        return super().selects_table(name) and not _INTERNAL_NAME.match(name)

    async def check_connection(self) -> None:
        """Raise Permanent if the server has no change streams, or if a collection that the options name is missing."""
        with translate_mongo_errors(self.options):
            await server.describe_server(await self._mongo.get_database())
            plain = [name for name in self.options.tables if not any(character in name for character in "*?[")]
            for name in [self.only_table] if self.only_table else plain:
                await self._mongo.require_collection(name)

    async def list_all_streams(self) -> list[str]:
        with translate_mongo_errors(self.options):
            return [collection.name for collection in await self._mongo.list_collections()]

    async def measure_retention(self) -> float | None:
        """Return the time that the oplog covers now. The user needs the right to read it."""
        with translate_mongo_errors(self.options):
            first = await (await self._mongo.get_database()).client.local["oplog.rs"].find_one({}, {"ts": 1})
        return None if first is None else float(self.context.clock() - first["ts"].time)

    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        await self.check_connection()
        with translate_mongo_errors(self.options):
            database = await self._mongo.get_database()
            async with await self._choose_watched(database).watch():
                entries = await self._list_entries(self.selects_table)
            followed = {name: entry for name, entry in entries.items() if not changes.get_rules(name).skip}
            problems = {name: server.explain_unfollowed(entry) for name, entry in followed.items()}
            refused = {name: problem for name, problem in problems.items() if problem}

            # `refuses_tables` is off once the task has begun. It then only stops such a collection.
            if refused and changes.refuses_tables:
                raise Permanent("; ".join(self.explain_refused_tables(refused, "collection")), code="table")
            if not entries:
                raise Permanent(
                    f"no collection is selected; check the database in {THE_URL}, and tables", code="source-missing"
                )
            warnings = await server.list_warnings(database, followed, changes)
        return ChangePreview(keys={name: list(KEY) for name in entries}, warnings=warnings)

    async def discover(self) -> list[Stream]:
        with translate_mongo_errors(self.options):
            return [await describe_collection(name) for name in await self._mongo.list_collections(views=())]

    # ---- the log

    async def open_log(self, context: CollectContext, position: ChangePosition | None) -> ChangePosition:
        with translate_mongo_errors(self.options):
            self._database = database = await self._mongo.get_database()
            self._server = await server.describe_server(database)
            if position is None:
                position = ChangePosition(log={"token": None, "time": await self.find_log_end(), "event": 0})
                entries = await self._list_entries(
                    lambda name: self.selects_table(name) and not context.changes.get_rules(name).skip
                )
                position.warnings = await server.list_warnings(database, entries, context.changes)
            await server.require_same_history(database, self._server, position, self.context.refresh)
            position.origin = position.origin | self._server.replica_set
            self._log = position.log
            self._id_types = position.origin.setdefault("id_types", {})
            has_column_types = context.accepts_columns and not context.request.keeps_mixed_types
            self._stores_text_ids = context.changes.mirrors and has_column_types
            self._decoder = EventDecoder(database, context, self.context)
            self._changes = context.changes
            await self._open_stream(self._log["token"])
        return position

    def _choose_watched(self, database: Database) -> "Database | Collection":
        """Return the collection or the database to watch. A change stream refuses most values of `readConcernLevel`."""
        from pymongo.read_concern import ReadConcern

        database = database.with_options(codec_options=RAW_OPTIONS, read_concern=ReadConcern())
        return database[self.only_table] if self.only_table else database

    async def _open_stream(self, token: str | None) -> None:
        """Open the change stream after a resume token, or else at the time of the position."""
        start_after = None if token is None else decode_token(token)
        start_at = to_timestamp(self._log["time"]) if token is None else None

        # An event with both a large document and its description would exceed the server's limit of 16 MiB.
        described = {"$cond": [{"$eq": [{"$type": "$fullDocument"}, "object"]}, "$$REMOVE", "$updateDescription"]}
        stages: list[dict[str, Any]] = [
            {"$unset": "updateDescription"} if self._changes.mirrors else {"$set": {"updateDescription": described}}
        ]
        reads_old_rows = self._changes.needs_old_rows and self._server.has_post_images
        if reads_old_rows:
            stages.append(_LIMIT_PRE_IMAGE)

        self._stream = await self._choose_watched(self._database).watch(
            stages,
            full_document_before_change="whenAvailable" if reads_old_rows else None,
            full_document="whenAvailable" if self._server.has_post_images else None,
            start_after=start_after,
            start_at_operation_time=start_at,
            max_await_time_ms=AWAIT_MS,
            batch_size=EVENTS_PER_READ,
        )

    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        deadline = time.monotonic() + timeout
        with translate_mongo_errors(self.options):
            while True:
                is_idle = await self._fetch_events()
                events, size = await self._take_events(is_idle=is_idle)
                if events or (is_idle and time.monotonic() >= deadline):
                    return events, size
                if is_idle:
                    await asyncio.sleep(min(PAUSE_SECONDS, deadline - time.monotonic()))

    async def _fetch_events(self) -> bool:
        """Add to the pending events. Return whether the stream has no more."""
        pending = self._pending
        began = time.monotonic()
        size = sum(event.size for event in pending)

        # `_take_events` holds back the last event, so it needs at least two to make progress.
        while len(pending) < 2 or (len(pending) < EVENTS_PER_READ and size < BYTES_PER_READ):
            # The driver also returns None when it has resumed, so ask twice within a transaction.
            raw = await self._stream.try_next()
            if raw is None and (pending or self._is_open):
                raw = await self._stream.try_next()
            if raw is None:
                return True

            event = parse_event(raw)
            if event.operation == "invalidate":
                # A drop or a rename ends a change stream with this event. A new stream continues after it.
                await self._open_stream(event.token)
            # A stream that was opened at a time also has the events of that very time, which precede the position.
            if self._log["token"] is not None or event.time > self._log["time"]:
                pending.append(event)
                size += event.size

            # A different time means that at least one transaction is complete, so the events can be handed over.
            if pending and pending[0].time != event.time and time.monotonic() - began >= SECONDS_PER_READ:
                break
        return False

    async def _take_events(self, *, is_idle: bool) -> tuple[list[Event], int]:
        """Convert pending events, if possible up to the end of a transaction. The last may have more to come."""
        pending = self._pending
        available = len(pending) if is_idle else len(pending) - 1
        count = min(available, self._decoder.max_events)
        end = _find_transaction_end(pending, count)
        taken = pending[: end or count]
        changes = await self._decoder.decode_events(taken, self._followed)
        if changes is None:  # the decoder has lowered `max_events`
            return await self._take_events(is_idle=is_idle)
        del pending[: len(taken)]

        events = await self._check_inserted_ids(taken)
        for event, change in zip(taken, changes, strict=True):
            if change is not None:
                events += [*self._check_new_id(event), change]
            elif event.operation not in CHANGE_KINDS:
                events += await self._convert_ddl(event)

        if commit := self._advance_log(taken, ends_transaction=bool(end), is_drained=is_idle and not pending):
            events.append(commit)
        return events, sum(event.size for event in taken) + self._decoder.read_bytes

    def _advance_log(self, taken: Sequence[LogEvent], *, ends_transaction: bool, is_drained: bool) -> Commit | None:
        """Move the position past these events. Return a `Commit` if it is new, and if the sink may commit there."""
        log = self._log
        if taken:
            last = taken[-1]
            delivered = last.time if ends_transaction else last.time - 1
            log = {"token": last.token, "time": delivered, "event": last.time}

        # The token of an idle stream moves on without events.
        token = self._stream.resume_token if is_drained else None
        if token:
            reached = _read_token_time(token["_data"])
            if reached > log["time"]:
                log = {**log, "token": encode_token(token), "time": reached}

        is_new = log is not self._log or self._is_open
        is_within_transaction = bool(taken) and not ends_transaction
        self._log = log

        # A sink that takes `whole_transactions` must not commit within one, nor while it has documents that were read
        # ahead of the log; see `plugins.mongodb.events`.
        self._is_open = self._changes.whole_transactions and (
            is_within_transaction or not self._decoder.pass_horizon(log["time"])
        )
        if self._is_open or not is_new:
            return None
        return Commit(log, taken[-1].seconds if taken else None)

    def _needs_twin_check(self, table: str) -> bool:
        """Check whether a mirror stores the `_id` of a collection as text, and must not let two share a row."""
        is_mixed = len(self._id_types.get(table, ())) > 1
        is_dismissed = self.context.internal.notice_rules.accepts(KEY_COLLISION)
        return is_mixed and self._stores_text_ids and not is_dismissed

    async def _check_inserted_ids(self, events: Sequence[LogEvent]) -> list[Event]:
        """Return a `Reload` if an insert would overwrite the row of another document. That load stops the table."""
        inserted: dict[str, list[Any]] = {}
        for event in events:
            if event.operation == "insert" and self._needs_twin_check(event.collection):
                inserted.setdefault(event.collection, []).append(event.raw["documentKey"]["_id"])
        return [
            Reload(name, "two of its _id values have the same text")
            for name, ids in inserted.items()
            if await has_twin_id(self._database[name], ids)
        ]

    async def _report_twin_ids(self, table: str, documents: Sequence[bytes]) -> None:
        """Raise Doubt if a document of a page would share its row with another document."""
        ids = [value for value in list_ids(b"".join(documents)) if not isinstance(value, str)]
        with translate_mongo_errors(self.options):
            has_twin = await has_twin_id(self._database[table], ids)
        if has_twin:
            self.context.report(describe_twin_ids(table))

    def _check_new_id(self, event: LogEvent) -> list[Event]:
        """Return a `Reload` if an insert gives the key of an SQL mirror another type.

        The mirror would otherwise take `"1"` for `1`, or refuse it.
        """
        known = self._id_types.get(event.collection)
        if event.operation != "insert" or known is None or len(known) > 1 or not self._changes.whole_transactions:
            return []
        if (name := _name_id_type(event.raw["documentKey"])) in known:
            return []
        known.append(name)
        if known in (["ObjectId"], ["str"]):  # the table of an empty collection has a key of the type text
            return []
        return [Reload(event.collection, "its _id needs another type", refreshes=len(known) == 1)]

    async def _convert_ddl(self, event: LogEvent) -> list[Event]:
        """A collection that has gone and is back is loaded again. The catalogue shows all other effects."""
        if event.operation not in ("drop", "rename", "dropDatabase", "invalidate"):
            raise Permanent(
                f"the change stream has the unknown event {event.operation!r}",
                remedy=("to load all collections again, ", self.context.refresh),
                code="source-changed",
            )
        target = event.raw.get("to", {})
        names = {event.collection, target.get("coll") if target.get("db") == self._database.name else ""}
        back = await self._list_entries((names & self._followed).__contains__) if names & self._followed else {}
        return [*(Reload(name, "it was replaced") for name in back), CatalogChange()]

    async def find_log_end(self) -> int:
        with translate_mongo_errors(self.options):
            return await server.read_cluster_time(self._database)

    def has_reached(self, position: Any, end: Any) -> bool:
        return bool(position["time"] >= end)

    # ---- the collections

    async def _list_entries(self, selects: Callable[[str], bool]) -> dict[str, dict[str, Any]]:
        """Describe the selected collections. A view counts only if the options name it."""
        entries = await server.list_collections(await self._mongo.get_database())
        named = (self.only_table, *self.options.tables)
        selected = {entry["name"]: entry for entry in entries if selects(entry["name"])}
        return {name: entry for name, entry in selected.items() if entry.get("type") != "view" or name in named}

    async def list_tables(self, selects: Callable[[str], bool], known: Mapping[str, Any]) -> dict[str, TableInfo]:
        """The version of a collection is its UUID."""
        with translate_mongo_errors(self.options):
            entries = await self._list_entries(selects)
        tables = {}
        self._followed = {*entries, *known}
        for name, entry in entries.items():
            version = bytes(entry.get("info", {}).get("uuid", b"")).hex() or None
            is_replaced = version and known.get(name) not in (None, version)
            reload = Reload(name, "it was replaced") if is_replaced else None
            remedy = "" if server.stores_images(entry) else f"run {server.format_post_images(name)}"
            tables[name] = TableInfo(version, reload, server.explain_unfollowed(entry), old_rows_remedy=remedy)
        return tables

    async def prepare_load(self, table: str) -> list[Any]:
        with translate_mongo_errors(self.options):
            collection = await self._mongo.get_collection(table)
            parts = min(MAX_READERS, await collection.estimated_document_count() // FIRST_BATCH_SIZE)
            cuts = await find_split_points(collection, parts, await find_max_id(Reader(collection)))
            raw = collection.with_options(RAW_OPTIONS)  # the index sorts by type first, so its ends show a mixture
            ends = [await raw.find_one({}, {"_id": 1}, sort=[("_id", order)]) for order in (1, -1)]
        known = self._id_types.setdefault(table, [])
        known[:] = list(dict.fromkeys([*known, *(_name_id_type(end) for end in ends if end)]))[:2]
        return [[low, high, False] for low, high in itertools.pairwise([None, *cuts, None])]

    async def read_page(self, table: str, part: Any, context: CollectContext) -> TablePage:
        (low, high, is_continued) = part
        data = b""
        count = min(context.batch_records, self._page_sizes.get(table, FIRST_BATCH_SIZE))
        bounds = {
            name: {"_id": from_position(bound)} for name, bound in (("min", low), ("max", high)) if bound is not None
        }

        with translate_mongo_errors(self.options):
            async with open_session(await self._mongo.get_database(), self._log.get("time")) as (database, session):
                cursor: Any = database[table].find_raw_batches(
                    {"_id": {"$ne": from_position(low)}} if is_continued else {},
                    sort=[("_id", 1)],
                    hint=[("_id", 1)] if bounds else None,
                    limit=count,
                    batch_size=count,
                    session=session,
                    **bounds,
                )
                async with cursor:
                    data = await anext(cursor, b"")
                    has_more = cursor.alive

        id_types = self._id_types.get(table, ())
        documents = split_page(data)
        if not documents:
            is_unused = context.changes.whole_transactions and not id_types
            # The mirror of a collection that has never had a document still needs a column for its key.
            return TablePage([], Schema((Field("_id", TEXT, inferred=True),) if is_unused else (), KEY))

        if self._needs_twin_check(table):
            await self._report_twin_ids(table, documents)

        self._page_sizes[table] = max(1, context.batch_bytes * len(documents) // len(data))
        last = decode_native_document(documents[-1])
        records, rejected = decode_records(data, context, self.context)
        rest = [to_position(last["_id"]), high, True] if has_more or len(documents) == count else None
        fields = () if context.accepts_columns else find_non_json_fields(last).fields
        if len(id_types) > 1 and context.accepts_columns:  # only a text column can hold them all
            fields = (Field("_id", TEXT),)
        return TablePage(records, Schema(fields, KEY), rest, len(data), rejected)


def _find_transaction_end(events: Sequence[LogEvent], limit: int) -> int:
    """Return the most events, up to `limit`, after which a transaction ends; 0 if none does."""
    for index in range(limit, 0, -1):
        if index == len(events) or events[index].time != events[index - 1].time:
            return index
    return 0


def _name_id_type(document: Any) -> str:
    return get_comparison_type(document["_id"]).__name__


def _read_token_time(token: str) -> int:
    """A resume token begins with the byte 0x82 and the cluster time, in hexadecimal digits."""
    return int(token[2:18], 16)
