"""Change data capture (CDC) for PostgreSQL, through logical replication.

A position of the log is an LSN as a number. The server keeps its log from the slot's confirmed position, which follows
the commits of the sink. It starts there without an error if it is asked for an earlier position, so `open_log` compares
the two first.

The slot may also be behind the position, after a crash of the server or of a node. So is the slot of a server that was
restored from a copy of its files, whose log has since taken another course. To tell these apart, the log is read from
the slot's position. The last transaction before our position must be the one that `origin` names.

A position's `origin` has these entries:

    slot, system, timeline, standby   the slot, and the server as it was when the log was opened
    commit                            the position and the time of the last commit that was read
    begun                             the position of the commit of the last transaction that was begun
    fetched                           table -> the end of the log when values were last read from the table
    earlier                           table id -> a position, and the oldest form that its changes before it may have
    partitions                        the ids of tables and of their new partitions, until the catalogue has shown them
    labels                            the same for the new labels of enums
"""
# ruff: noqa: S608 -- values are parameters

import asyncio
import contextlib
import functools
import hashlib
import secrets
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, NoReturn, cast

from msgspec.structs import replace

from collect_node.plugin import (
    CollectContext,
    CollectError,
    Permanent,
    PluginContext,
    PositionMoved,
    Record,
    Retryable,
    Schema,
)
from collect_node.plugin.changes import (
    LOG_POSITION,
    Alteration,
    ChangeContext,
    ChangePosition,
    ChangePreview,
    Renames,
    SlotSize,
    TableOrigin,
    TableState,
)
from collect_node.plugin.errors import LogAhead
from collect_node.plugin.notices import SCHEMA_CHANGE, Notice
from collect_node.plugin.options import InvalidOption, about
from plugins.capabilities import CountsReplicationSlots, FreeReplicationSlots
from plugins.changes.log import (
    Alter,
    CatalogChange,
    Change,
    Commit,
    Event,
    Reload,
    TableInfo,
    Truncate,
    build_gap_error,
)
from plugins.changes.packing import pack_definition, unpack_definition
from plugins.postgresql import catalog as postgresql_catalog
from plugins.postgresql import pgoutput
from plugins.postgresql.catalog import CatalogTable
from plugins.postgresql.dialect import DIALECT, Postgresql
from plugins.postgresql.forms import NumberedForm, compare_forms, find_present_names, holds_values, lies_between
from plugins.postgresql.pgoutput import START, EarlierRowDecoder, LogRelation, RowDecoder
from plugins.postgresql.replication import ReplicationStream, format_lsn, parse_lsn
from plugins.postgresql.slot import ReplicationSlot, count_free_replication_slots
from plugins.postgresql.standby import (
    LOG_END,
    SERVER_START,
    build_promotion_error,
    explain_held_log,
    find_fork,
)
from plugins.postgresql.values import choose_output_decoder
from plugins.postgresql.visibility import (
    WAIT_SECONDS,
    LoadSnapshot,
    TransactionSnapshot,
    wait_for_primary,
    wait_for_writers,
)
from plugins.shared.concurrency import cancel_and_wait
from plugins.shared.reading.row_security import HIDDEN_ROWS
from plugins.shared.tables.definitions import describe_omitted_tables
from plugins.shared.tables.names import ALL_SCHEMAS, qualify_name, split_name
from plugins.sql.connection import connect_database
from plugins.sql.database import PLACEHOLDER, Column, Database, close_on_error
from plugins.sql.reading import relation
from plugins.sql.reading.change_source import SqlChangesOptions, SqlChangeSource
from plugins.sql.reading.relation import Relation

EVENTS_PER_READ = 1000
BYTES_PER_READ = 1 << 20
"""`read_events` returns at the first commit after either, or within a transaction at four times as much."""
SLOT_NOTICE_SECONDS = 20.0
"""How long a standby may take to create a slot before the user is told. A busy primary lets it finish within 15 s."""
MAX_PAGE_HEADER = 40
"""Bytes by which the place of the next record of the log may be ahead of the end of the last."""
_UNMATCHED = "some of its changes have another name, other columns or another key than it has now"
_REDEFINED = "its name, its columns or its key have changed"


class PostgresqlChangesOptions(SqlChangesOptions):
    url: Annotated[str, about("The database, without the password.", DIALECT.example_url)] = ""
    publication: Annotated[
        str,
        about(
            "A publication that an administrator has created, if the user may not. By default the task creates its "
            "own, and adds new tables to it.",
            "collect",
        ),
    ] = ""
    slot: Annotated[
        str,
        about(
            "The name of the replication slot, and of the task's own publication. No other task may use it. By "
            "default it is derived from the task.",
            "collect_shop",
            pattern=r"^([a-z_][a-z0-9_]{0,62})?$",
        ),
    ] = ""
    temporary_slot: Annotated[
        bool,
        about(
            "`true`: the server drops the replication slot when the connection ends, so it cannot fill the disk. "
            "Each run, and each interruption, then loads all tables again.",
            True,
        ),
    ] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.parsed_url.dialect != DIALECT:
            raise InvalidOption("url", "must name a database of PostgreSQL", allowed=DIALECT.example_url)
        if self.temporary_slot and not self.initial_snapshot:
            raise InvalidOption(
                "temporary_slot",
                "would lose the changes during each interruption without initial_snapshot",
                remedy="remove one of them",
            )


class _OutdatedCatalog(Exception):
    """A table has other columns than at the last look at the catalogue."""


class PostgresqlChanges(SqlChangeSource[PostgresqlChangesOptions], CountsReplicationSlots):
    """Changes of the tables of a PostgreSQL database, each with the row as it is afterwards."""

    defining_options = frozenset({
        "table", "tables", "exclude", "schema", "initial_snapshot", "stream", "url", "publication", "temporary_slot",
        "slot", "path", "engine",
    })  # fmt: skip

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._stream: ReplicationStream | None = None
        self._slot = self._name_slot("")

        self._tables: dict[int, CatalogTable] = {}
        """The selected tables by their ids, as the catalogue had them last."""
        self._published: dict[str, CatalogTable] = {}
        """The tables as they were just before the slot exported its snapshot, until the first look at the catalogue."""
        self._dropped: dict[tuple[int, str], list[str]] = {}
        """The id and the name of a table that was dropped or renamed -> its key. The log may still have changes."""
        self._described: list[int] = []
        """The tables that the last messages have described. Before a change of a partition, its root precedes it."""

        self._changes = ChangeContext()
        self._database = ""
        self._states: Mapping[str, TableState] = {}
        self._extended: set[int] = set()
        """The tables whose new columns were passed on since the last look at the catalogue."""

        self._taken: list[bytes] = []
        """The messages of the open transaction after its first, as long as it `_can_rewind`."""
        self._replaced: dict[int, LogRelation] = {}
        """The descriptions that tables had before the open transaction."""
        self._can_rewind = False
        """No event of the open transaction has been returned, and its messages are still at hand."""
        self._awaits_catalog = False

        self._log_relations: dict[int, LogRelation] = {}
        self._decoders: dict[int, RowDecoder | None] = {}
        self._loaded: dict[str, LoadSnapshot] = {}
        """A table without a key -> the snapshot of its load."""
        self._reloads: dict[str, Reload] = {}
        """The loads that the next look at the catalogue will request."""

        self._server_start: str | None = None
        """Identifies the server whose log is read."""
        self._held_log = ""
        """What the user was last told about a server that holds back its log."""
        self._recent = deque[int](maxlen=100_000)
        """The ids of the latest transactions that may not be visible yet."""

        self._lsn = 0
        self._commit_time = 0.0
        self._changed_at = ""
        self._origin: dict[str, Any] = {}
        """That of the position."""
        self._replayed: list[Any] | None = None
        """The last commit in the part of the log that is read again. None: that part has ended."""
        self._begun: tuple[int, int] | None = None
        """The position of the commit and the id of the transaction that is being read."""

    def _name_slot(self, owner: str, name: str = "") -> ReplicationSlot:
        name = name or self.options.slot or _derive_slot_name(owner)
        return ReplicationSlot(name, self.options.publication or name, not self.options.publication)

    async def open_connection(self) -> Database:
        db = await super().open_connection()
        async with close_on_error(db):
            await self._require_same_server(db)
        return db

    async def _require_same_server(self, db: Database) -> None:
        """Raise Retryable if this is not the server whose log is read. An address may lead to several servers."""
        if self._server_start is not None and (await db.fetch_rows(SERVER_START))[0][0] != self._server_start:
            raise Retryable(
                f"{db.label}: the server has restarted, or the URL leads to several servers in turn", code="unreachable"
            )

    async def release(self, owner: str, slot: str) -> None:
        if slot not in ("", self._name_slot(owner).name):  # the task was restored under another name
            raise Permanent("another task has created it, and may still need it", code="source-changed")
        async with self.borrow_connection() as db:
            await self._name_slot(owner).drop(db)

    async def measure_slot(self, owner: str, slot: str) -> SlotSize | None:
        """Measure the slot, and take unsafe tables out of the publication.

        The node also asks while the task does not run, so this is where an idle publication is kept harmless.
        """
        own = self._name_slot(owner, slot)
        async with self.borrow_connection() as db:
            await self._withdraw_unsafe_tables(db, own)
            rows = await db.fetch_rows(_SLOT_SIZE, own.name)
        return next((SlotSize(int(unread), int(kept), self.context.clock()) for unread, kept in rows), None)

    async def count_free_replication_slots(self, owner: str) -> FreeReplicationSlots | None:
        async with self.borrow_connection() as db:
            if await db.fetch_rows(_SLOT_SIZE, self._name_slot(owner).name):
                return None
            [[started]] = await db.fetch_rows(SERVER_START)
            [[senders]] = await db.fetch_rows(_FREE_SENDERS)
            count = min(senders, await count_free_replication_slots(db))
        return FreeReplicationSlots(started, count, "max_replication_slots and max_wal_senders")

    async def _withdraw_unsafe_tables(self, db: Database, slot: ReplicationSlot) -> None:
        for text, fault in await slot.withdraw_unsafe_tables(db):
            await self.context.alert(text, critical=True, fault=fault)

    @staticmethod
    def format_release(table: Mapping[str, Any], owner: str, slot: str) -> str:
        name = slot or table.get("slot") or _derive_slot_name(owner)
        drop_slot = f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'"
        return drop_slot if table.get("publication") else f"{drop_slot}; DROP PUBLICATION IF EXISTS {name}"

    async def check_connection(self) -> None:
        await self.preview_changes(ChangeContext())

    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        """Raise Permanent with each setting, privilege and replica identity that is missing."""
        async with self.borrow_connection() as db:
            await self.require_named_tables(db)
            tables = await self._read_tables(db, await self.list_table_names(db))
            followed = [table for table in tables if not changes.get_rules(table.name).skip]
            is_listed = not self._slot.owns_publication and await self._slot.has_publication(db)
            refused = self._find_refusals(db, followed, is_listed=is_listed) if changes.refuses_tables else {}
            await self._slot.require_settings(db, followed, self.explain_refused_tables(refused))
            risks = await self._slot.list_risks(db, is_temporary=self.options.temporary_slot)
        return ChangePreview(
            keys={table.name: table.key for table in sorted(tables, key=lambda table: table.name)}, warnings=risks
        )

    def _find_refusals(self, db: Database, tables: Sequence[CatalogTable], *, is_listed: bool) -> dict[str, str]:
        """Say why tables cannot be followed. `is_listed`: a publication of the user must list them."""
        refused = {}
        for table in tables:
            reasons = [table.find_problem()]
            if is_listed and table.membership is None and table.is_safe_to_publish:
                reasons.append(self._slot.explain_unpublished(db, table))
            if any(reasons):
                refused[table.name] = ". Also, ".join(filter(None, reasons))
        return refused

    async def _read_tables(self, db: Database, names: Sequence[str]) -> list[CatalogTable]:
        return await postgresql_catalog.read_tables(db, self.options.schema, names, self._slot.publication)

    async def shutdown(self) -> None:
        stream = self._stream
        self._stream = None
        try:
            if stream is not None:
                await stream.close()
                if self.options.temporary_slot:
                    with contextlib.suppress(CollectError):
                        async with self.borrow_connection() as db:
                            await self._slot.drop(db)
        finally:
            await super().shutdown()

    # ---- the log

    async def open_log(self, context: CollectContext, position: ChangePosition | None) -> ChangePosition:
        if self.options.temporary_slot:  # the slot of the position has ended with its connection
            position = None
        omitted = await self.list_extension_tables() if position is None else {}
        if omitted:
            self.context.report_schema_change(Notice(SCHEMA_CHANGE).attach(describe_omitted_tables(omitted)))

        self._slot = slot = self._name_slot(context.changes.owner, position.origin["slot"] if position else "")
        async with self.borrow_connection() as db:
            await self._withdraw_unsafe_tables(db, slot)  # first, because the checks below may end the run
            if position is None:
                await self.require_named_tables(db)
            names = [name for name in await self.list_table_names(db) if not context.changes.get_rules(name).skip]
            await slot.require_settings(db, await self._read_tables(db, names))

            log = cast("Postgresql", await connect_database(self.context, pooled=False, replication=True))
            self._stream = stream = ReplicationStream(log, self.options.timeout)
            system, timeline, end, database = await stream.run_command("IDENTIFY_SYSTEM")
            self._database = str(database)
            [self._server_start] = await stream.run_command(SERVER_START)
            await self._require_same_server(db)
            is_standby = await db.is_standby()
            origin = {"slot": slot.name, "system": system, "timeline": timeline, "standby": is_standby}

            if position is None:
                risks = await slot.list_risks(db, is_temporary=self.options.temporary_slot)
                # A sink that publishes events needs its first load from exactly the position where the log begins.
                needs_snapshot = context.changes.publishes and self.options.initial_snapshot
                start = await self._begin_log(db, stream, names if needs_snapshot else [])
                position = ChangePosition(log=start, origin=origin, warnings=risks)
            elif gap := await self._find_gap(db, position, origin, parse_lsn(end), exact=context.changes.exact_resume):
                raise self._explain_gap(f"{db.label}: {gap}")

            # Start at the slot if it is behind, to check that the log is still the same; see the module's docstring.
            position.origin.update(origin)
            last = position.origin.get("commit")
            start = min(position.log, await slot.take_over(db) or 0) if last else position.log
        if last and start < position.log:
            # If the last commit lies before the slot, the replay will not meet it, so it counts as seen.
            self._replayed = last if last[0] < start else []

        self._lsn = position.log
        self._origin = position.origin
        self._states = position.tables
        self._changes = context.changes

        publication = log.quote_name(slot.publication).replace("'", "''")
        options = f"proto_version '1', publication_names '{publication}'"
        await stream.run_command(f"START_REPLICATION SLOT {slot.name} LOGICAL {format_lsn(start)} ({options})")
        return position

    def _explain_gap(self, gap: str) -> Permanent:
        return build_gap_error(gap, self.context.refresh)

    async def _begin_log(self, db: Database, stream: ReplicationStream, names: Sequence[str]) -> int:
        """Create the publication, which must be older than the slot, and the slot. Returns the position to start at.

        A slot of an earlier attempt or generation is used again, so that a node that was frozen cannot drop it.
        `names`: the tables to load from the snapshot of that position. Only a new slot exports one.
        """
        if not await self._slot.has_publication(db):
            await self._slot.create_publication(db)
        else:
            await self._slot.renew_options(db)  # the server may have been upgraded

        if names:  # the log must have all their changes after the snapshot
            await self._slot.update_publication(db, await self._read_tables(db, names))
            self._published = {table.name: table for table in await self._read_tables(db, names)}

        confirmed = await self._slot.take_over(db)
        if confirmed is None:
            return await self._create_slot(db, stream, self._slot, is_temporary=self.options.temporary_slot)
        if not (names and await count_free_replication_slots(db)):
            return max(confirmed, await self.find_log_end())

        # The slot exists already, so a second one is created only to export a snapshot.
        exporter = self._name_slot("", f"collect_snapshot_{secrets.token_hex(8)}")
        start = await self._create_slot(db, stream, exporter, is_temporary=True)
        await stream.run_command(f"DROP_REPLICATION_SLOT {exporter.name}")
        return start

    async def _create_slot(
        self, db: Database, stream: ReplicationStream, slot: ReplicationSlot, *, is_temporary: bool
    ) -> int:
        command = await slot.format_creation(db, is_temporary=is_temporary, exports=bool(self._published))
        creation = asyncio.create_task(stream.run_command(command))
        try:
            await self._wait_for_primary_snapshot(db, creation)
            _, start, exported, _ = await creation
        finally:
            await cancel_and_wait(creation)
        if exported:  # it ends with the next command of the stream
            await self.hold_snapshot(exported, self._published)
        return parse_lsn(start)

    async def _wait_for_primary_snapshot(self, db: Database, creation: asyncio.Task[Any]) -> None:
        """Alert the user while a standby takes long to create a slot.

        A standby completes a slot when the primary logs its open transactions, which an idle one never does.
        """
        await asyncio.wait([creation], timeout=SLOT_NOTICE_SECONDS)
        if not creation.done() and await db.is_standby():
            text = (
                f"{db.label}: the standby cannot create the replication slot until the open transactions of the "
                "primary have ended; if the primary is idle, run `SELECT pg_log_standby_snapshot()` there"
            )
            await self.context.alert(text)
            await creation
            await self.context.alert(text, resolved=True)

    async def _find_gap(
        self, db: Database, position: ChangePosition, origin: dict[str, Any], end: int, *, exact: bool
    ) -> str:
        """Say why the log cannot be continued at a position; "" if it can. Raises Retryable if it may be later."""
        if origin["system"] != position.origin["system"]:
            return "it is another server than in the last run"

        confirmed = await self._slot.take_over(db)
        has_failed_over = origin["timeline"] != position.origin["timeline"]
        is_standby = origin["standby"]
        if confirmed is None:  # the server lacks the slot
            was_standby = bool(position.origin.get("standby"))
            _refuse_other_role(db, was_standby=was_standby, is_standby=is_standby, has_failed_over=has_failed_over)
        gap = await self._cross_fork(position, origin["timeline"]) if has_failed_over else ""
        if gap:
            return gap
        if confirmed is None:
            return self._explain_lost_slot(has_failed_over=has_failed_over, is_standby=is_standby)

        is_log_behind = end + MAX_PAGE_HEADER < position.log
        if is_log_behind and is_standby:
            raise Retryable(
                f"{db.label}: the standby is behind the position of the task; let it catch up with its primary",
                code="unreachable",
            )
        if is_log_behind:
            return "the server was restored from a backup"

        if not await self._slot.has_publication(db):
            return f"the publication {self._slot.publication} was dropped"
        # Unless the shard resumes exactly where the sink has committed, its position may be behind the slot.
        if exact and confirmed > position.log:
            self._refuse_slot_ahead(db, position)
        return ""

    def _refuse_slot_ahead(self, db: Database, position: ChangePosition) -> NoReturn:
        """Raise PositionMoved, so that the sink's position is read again. If it stays the same, raise LogAhead."""
        shared = self.context.shared
        key = (ReplicationSlot, self._slot.name)
        if shared is not None and shared.get(key) != position.log:
            shared[key] = position.log  # the slot's last reader may have committed since the sink was opened
            raise PositionMoved(None)

        gap = f"the replication slot {self._slot.name} is ahead of the sink, which may have been restored"
        error = self._explain_gap(f"{db.label}: {gap}")
        raise LogAhead(str(error), code=error.code)

    async def _cross_fork(self, position: ChangePosition, timeline: str) -> str:
        """Say why a position does not lie before the server's `timeline`. If it does, note the tables to load again."""
        assert self._stream is not None
        origin = position.origin
        fork = await find_fork(self._stream, origin["timeline"], timeline)
        if fork is None:
            return f"the server is on timeline {timeline}, which does not continue timeline {origin['timeline']}"
        if origin.get("standby"):  # it has sent only what it had replayed, also while it changed its timeline
            return ""

        # `delivered`: a part of the next transaction is stored too, so its commit must also precede the fork.
        reached = origin["begun"] + 1 if position.delivered else position.log
        if reached > fork:
            return (
                f"the server has failed over or was restored at {format_lsn(fork)}, but the task had read the old "
                f"primary up to {format_lsn(reached)}. The copy may be the only place that has its last transactions"
            )

        # The log is intact, but what was read from the tables or the catalogue may come from lost transactions.
        ahead = {name for name, lsn in origin.get("fetched", {}).items() if lsn > fork}
        altered = {int(oid) for oid, (lsn, _) in origin.get("earlier", {}).items() if lsn > fork}
        for name, state in position.tables.items():
            if state.version and postgresql_catalog.parse_oid_and_key(state.version)[0] in altered:
                self._reloads[name] = Reload(name, "the server has failed over just after its definition was read")
        loading = {name for name, state in position.tables.items() if state.load}
        for name in (ahead | loading) - self._reloads.keys():
            self._reloads[name] = Reload(name, "the server has failed over while its rows were read", compatible=True)
        return ""

    def _explain_lost_slot(self, *, has_failed_over: bool, is_standby: bool) -> str:
        slot = f"the replication slot {self._slot.name}"
        if is_standby:
            return f"the standby lacks {slot}; a VACUUM invalidates it unless hot_standby_feedback is on"
        if has_failed_over:
            condition = "a standby has it from PostgreSQL 17 on, with sync_replication_slots = on"
            return f"the server has failed over or was restored, and lacks {slot} ({condition})"
        return f"{slot} was dropped, or has exceeded max_slot_wal_keep_size"

    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        assert self._stream is not None
        if self._awaits_catalog:
            return (), 0

        await self._stream.wait_for_messages(timeout)
        messages = self._stream.messages
        while messages and self._replayed is not None:
            self._replay_message(messages)

        events, size = await self._decode_messages(messages)
        if self._awaits_catalog:  # the open transaction was put back
            return events, size

        returns_open_transaction = events and type(events[-1]) is not Commit
        if returns_open_transaction or sum(map(len, self._taken)) > BYTES_PER_READ:
            self._can_rewind = False
        if not self._can_rewind or self._begun is None:
            self._taken.clear()
        return events, size

    async def _decode_messages(self, messages: deque[bytes]) -> tuple[list[Event], int]:
        """Turn messages into events until one read is full. Also returns the bytes of these messages.

        The loop runs for each changed row, so it handles these itself.
        """
        events = list[Event]()
        size = 0
        taken = self._taken
        while messages:
            scale = 1 if self._begun is None else 4  # see `EVENTS_PER_READ`
            if len(events) >= EVENTS_PER_READ * scale or size >= BYTES_PER_READ * scale:
                break

            data = messages.popleft()
            size += len(data)
            taken.append(data)
            if data[0] == pgoutput.KEEPALIVE:
                self._handle_keepalive(data, events)
            elif data[START] in (pgoutput.INSERT, pgoutput.UPDATE, pgoutput.DELETE):
                oid = int.from_bytes(data[START + 1 : START + 5])
                if self._described:  # a RELATION message came first, which may have named a partition
                    events += self._check_partition(oid)
                try:
                    decoder = self._decoders[oid] if oid in self._decoders else await self._create_decoder(oid, events)
                except _OutdatedCatalog:
                    return self._rewind_transaction(events, messages), size

                if decoder is not None and not (self._loaded and self._is_loaded(decoder.table)):
                    changes = decoder.decode_changes(data, self._changed_at)
                    if self._changes.publishes:
                        self._add_log_position(changes, data)
                    events += changes
            else:
                self._handle_message(data, events)
        return events, size

    def _handle_keepalive(self, data: bytes, events: list[Event]) -> None:
        """Between transactions, advance the position to where the server has read, or answer its urgent request."""
        lsn, urgent = pgoutput.parse_keepalive(data)
        if self._begun is None and (lsn > self._lsn or urgent):
            self._lsn = max(self._lsn, lsn)
            events.append(Commit(self._lsn, urgent=urgent))

    def _add_log_position(self, changes: Sequence[Change], data: bytes) -> None:
        assert self._begun is not None
        position = (self._begun[1], pgoutput.parse_position(data), self._lsn)
        for change in changes:
            change.record[LOG_POSITION] = position  # type: ignore[index]  # the decoder rejects no row

    def _rewind_transaction(self, events: list[Event], messages: deque[bytes]) -> list[Event]:
        """Put the open transaction back until the catalogue has been read. Returns the events that precede it."""
        messages.extendleft(reversed(self._taken))
        self._taken.clear()
        self._log_relations |= self._replaced
        self._decoders = {}
        self._described = []
        self._awaits_catalog = True
        return [*events[: _find_open_transaction(events)], CatalogChange(), Commit(self._lsn)]

    def _replay_message(self, messages: deque[bytes]) -> None:
        """Skip the next message if the sink has it. Otherwise end the replay; raises Permanent if the log differs."""
        data = messages[0]
        lsn = 0
        if data[0] == pgoutput.KEEPALIVE:
            lsn, _ = pgoutput.parse_keepalive(data)
        elif data[START] == pgoutput.BEGIN:
            lsn, committed, _ = pgoutput.parse_begin(data)
            if lsn < self._lsn:
                self._replayed = [lsn, committed.timestamp()]
        elif data[START] == pgoutput.RELATION:
            self._log_relations[int.from_bytes(data[START + 1 : START + 5])] = self._parse_relation(data)

        if lsn < self._lsn:
            messages.popleft()
        elif self._replayed == self._origin["commit"]:
            self._replayed = None
        else:
            raise self._explain_gap("the log differs from what was read before; the server was restored from a backup")

    def _handle_message(self, data: bytes, events: list[Event]) -> None:
        if data[START] == pgoutput.TRUNCATE:
            self._described = []
        match data[START]:
            case pgoutput.BEGIN:
                lsn, committed, xid = pgoutput.parse_begin(data)
                self._commit_time = committed.timestamp()
                self._begun = (lsn, xid)
                self._origin["begun"] = lsn
                self._changed_at = committed.isoformat().replace("+00:00", "Z")
                self._recent.append(xid)
                self._taken.clear()
                self._replaced = {}
                self._can_rewind = True
            case pgoutput.COMMIT:
                assert self._begun is not None
                self._origin["commit"] = [self._begun[0], self._commit_time]
                self._lsn = pgoutput.parse_commit(data)
                self._begun = None
                events.append(Commit(self._lsn, self._commit_time))
            case pgoutput.RELATION:
                oid = int.from_bytes(data[START + 1 : START + 5])
                self._described.append(oid)
                if oid in self._log_relations:
                    self._replaced.setdefault(oid, self._log_relations[oid])
                self._log_relations[oid] = self._parse_relation(data)
                self._decoders.pop(oid, None)  # the same names may stand for other columns now
            case pgoutput.TRUNCATE:
                names = filter(None, map(self._find_table_name, pgoutput.parse_truncate(data)))
                events += [Truncate(name) for name in names if not self._is_loaded(name)]
            case kind if kind not in pgoutput.IRRELEVANT:
                raise Permanent(f"the log has a message of the unknown type {chr(kind)!r}", code="server")

    def _check_partition(self, root: int) -> list[Event]:
        """Take note if the next change of `root` belongs to a table that is not known as its partition.

        That table may have been attached and detached between two looks. Meanwhile, the root has got its changes.
        """
        oid = self._described[-1]
        self._described = []
        if oid == root:
            return []

        events = list[Event]()
        parent = self._tables.get(root)
        if parent and all(part.oid != oid for part in parent.partitions):
            events.append(self._note_partition(parent, oid))
        if table := self._tables.get(oid):
            events.append(Reload(table.name, "it was a partition of another table for a while", compatible=True))
        return events

    def _note_partition(self, parent: CatalogTable, oid: int) -> CatalogChange:
        """Have the next look at the catalogue check that a partition with changes is there. It may be gone again."""
        unseen = self._origin.setdefault("partitions", [])
        if [parent.oid, oid] not in unseen:
            unseen.append([parent.oid, oid])
        return CatalogChange()

    def _parse_relation(self, data: bytes) -> LogRelation:
        if self.options.schema == ALL_SCHEMAS:
            return pgoutput.parse_relation(data, functools.partial(qualify_name, default_schema="public"))
        return pgoutput.parse_relation(data, lambda _, table: table)

    def _find_table_name(self, oid: int) -> str:
        """Return the table that gets the changes with this id; "" if they are not followed."""
        name = self._log_relations[oid].name
        if (oid, name) in self._dropped:
            return name
        return self._tables[oid].name if oid in self._tables else ""

    def _is_loaded(self, table: str) -> bool:
        """Check whether the load of a table without a key contains the current transaction."""
        if table not in self._loaded or self._begun is None:
            return False
        load = self._loaded[table]
        if self._begun[0] > load.end:  # no later transaction can be in the load
            del self._loaded[table]
        is_loaded = load.contains(*self._begun)
        if is_loaded is None:
            self._reloads[table] = Reload(table, "it has no key, and was changed just as its load began")
        return is_loaded is not False

    async def _create_decoder(self, oid: int, events: list[Event]) -> RowDecoder | None:
        """Return the decoder for the columns that a table has at this place of the log. None: it is not followed."""
        name = self._find_table_name(oid)
        decoder = None
        if name:
            if self._is_altered_in_place(oid, name):
                decoder = await self._create_present_decoder(oid)
            if decoder is None:
                decoder = await self._create_logged_decoder(oid, name, events)
        self._decoders[oid] = decoder
        return decoder

    async def _create_logged_decoder(self, oid: int, name: str, events: list[Event]) -> RowDecoder | None:
        """Return a decoder that keeps the columns of the log. Requests a load if they do not fit the table's copy."""
        logged = self._log_relations[oid]
        dimensions = dict[str, int]()
        renames = Renames()
        async with self.borrow_connection() as db:
            key = self._dropped.get((oid, name))
            if key is not None:  # the table was dropped or renamed, so only its key is known
                fits = _has_key(logged, key)
            else:
                if not _is_earlier_form(logged, self._tables[oid]):  # the table has changed since the last look
                    events.append(CatalogChange())
                    renames = await self._note_new_columns(db, oid)
                table = self._tables[oid]
                key = table.key
                fits = _is_earlier_form(logged, table) and not self._is_altered_in_place(oid, name)
                fits = fits or self._can_publish(logged, table)
                dimensions = {column.name: column.dimensions for column in table.columns}
            columns = await db.catalog.describe_types(
                [(*column, dimensions.get(column.name, 0)) for column in logged.columns]
            )

        if not fits:  # before the whole transaction, so that the visible copy does not get a part of it
            events.insert(_find_open_transaction(events), Reload(name, _UNMATCHED))
            if self._changes.explain_unmasking(self.options.stream or name, renames):
                return None  # a history would get the unmasked values at once

        has_old_rows = len(logged.replica_identity) == len(columns)
        if not has_old_rows and set(key) != set(logged.replica_identity):  # the key was another one at that time
            key = list(logged.replica_identity)
        has_key_columns = set(key) <= {column.name for column in columns}
        schema = Schema(tuple(column.field for column in columns), tuple(key) if has_key_columns else ())
        return RowDecoder(name, schema, self._choose_decoders(oid, columns), has_old_rows=has_old_rows)

    def _can_publish(self, logged: LogRelation, table: CatalogTable) -> bool:
        """Check whether changes can become events as the log has them, although columns were dropped."""
        state = self._states.get(table.name)
        if not (self._changes.publishes and state and state.version and logged.name == table.name):
            return False
        base = self._get_earlier_form(table.oid) or postgresql_catalog.parse_form(state.version)
        return _has_key(logged, table.key) and lies_between(logged.columns, base, table.form)

    def _get_earlier_form(self, oid: int) -> NumberedForm | None:
        """Return the columns from before the alterations that the log has not passed yet, if there are any."""
        earlier = self._origin.get("earlier", {}).get(str(oid))
        return unpack_definition(earlier[1], NumberedForm) if earlier else None

    def _may_alter(self, table: str) -> bool:
        """Check whether the copy of a table is up to date, and follows its definition without a load."""
        state = self._states.get(table)
        return state is not None and state.phase == "live" and self._changes.may_alter(table)

    def _is_altered_in_place(self, oid: int, name: str) -> bool:
        return (oid, name) not in self._dropped and self._may_alter(name)

    async def _create_present_decoder(self, oid: int) -> RowDecoder | None:
        """Return a decoder that gives the changes the columns of the last look at the catalogue, which the copy has.

        Returns None if the columns of the log cannot be matched with these. If the table has changed again, its copy
        must be altered before this transaction. So it raises _OutdatedCatalog; or PositionMoved if a part of the
        transaction was passed on already, which makes the task go back to its last commit.
        """
        logged = self._log_relations[oid]
        table = self._tables[oid]
        if logged.columns != table.log_columns:
            await self.wait_until_visible()  # an ALTER TABLE may be in the log before queries see it

        async with self.borrow_connection() as db:
            known = [(column.number, column.name, column.type, column.modifier) for column in table.columns]
            if await postgresql_catalog.read_columns(db, oid) != known:
                if self._can_rewind:
                    raise _OutdatedCatalog
                if self.options.temporary_slot:  # it would not survive
                    return None
                raise PositionMoved(None)
            columns = await _describe_columns(db, table)

        base = self._get_earlier_form(oid) or table.form
        names = find_present_names(logged.columns, base, table.form)
        if names is None:
            return None

        logged_key = {
            name for name, column in zip(names, logged.columns, strict=True) if column.name in logged.replica_identity
        }
        has_old_rows = len(logged.replica_identity) == len(names)
        has_same_key = logged_key >= set(table.key) if has_old_rows else logged_key == set(table.key)
        if not has_same_key:
            return None

        decoders = self._choose_decoders(oid, columns)
        decoder = RowDecoder(table.name, _build_schema(table, columns), decoders, has_old_rows=has_old_rows)
        if list(names) == [column.name for column in columns]:
            return decoder
        lacking = [column for column in columns if column.name not in names]
        return EarlierRowDecoder(
            decoder, names, {column.name: self._decode_default(table, column) for column in lacking}
        )

    def _choose_decoders(self, oid: int, columns: Sequence[Column]) -> list[Callable[[str], Any] | None]:
        """Choose the function that decodes each column.

        Those of enums note new labels. One may be renamed before the catalogue is read, so the next look must find it.
        """
        table = self._tables.get(oid)
        enums = {column.name for column in table.columns if column.is_enum} if table else set()
        known = table.labels if table else set()

        def note_label(label: str) -> str:
            if label not in known:
                unseen = self._origin.setdefault("labels", [])
                if [oid, label] not in unseen:
                    unseen.append([oid, label])
            return label

        count = self.context.count_changed_values
        return [note_label if column.name in enums else choose_output_decoder(column, count) for column in columns]

    def _decode_default(self, table: CatalogTable, column: Column) -> Any:
        """Return the value of a column in the rows that are older than it."""
        text = table.filled.get(column.name)
        decode = choose_output_decoder(column, self.context.count_changed_values)
        return decode(text) if decode and text is not None else text

    async def _note_new_columns(self, db: Database, oid: int) -> Renames:
        """Accept the columns that were added to a table since the last look, if nothing else has changed.

        Events may also lose columns. Returns the renames that the catalogue or the order in the log shows.
        """
        table = self._tables[oid]
        known, logged = ([own.name for own in part] for part in (table.log_columns, self._log_relations[oid].columns))
        renamed = list(zip(known, logged, strict=True)) if set(known) == set(logged) else []

        for current in await self._read_tables(db, [table.name]):
            if current.oid != oid:  # another table has the name now
                continue
            renamed += compare_forms(table.form, current.form).renamed.items()
            if current.keeps_columns(table, may_drop=self._changes.publishes):
                self._tables[oid] = replace(table, columns=current.columns, dropped_columns=current.dropped_columns)
                self._extended.add(oid)
        return Renames(columns=tuple((old, new) for old, new in renamed if old != new))

    async def find_log_end(self) -> int:
        """Return the end of the log, and make the server send it.

        The server sends only what it has flushed. Taking a transaction id makes it flush what is before.
        """
        async with self.borrow_connection() as db:
            [[end, is_standby]] = await db.fetch_rows(f"SELECT {LOG_END} - '0/0', pg_is_in_recovery()")
            if is_standby:
                return int(end)
            is_only_page_header_ahead = end - self._lsn <= MAX_PAGE_HEADER and self._lsn % 1024 == 0
            if end == self._lsn or is_only_page_header_ahead:
                return self._lsn
            await db.execute("SET LOCAL synchronous_commit = local; SELECT pg_current_xact_id()")
        return int(end)

    def has_reached(self, position: int, end: int) -> bool:
        return position >= end

    def measure_distance(self, position: int, end: int) -> int:
        return max(0, end - position)

    async def wait_until_visible(self) -> None:
        """Wait until queries see the `_recent` transactions.

        A commit is in the log, but not visible, while it waits for a synchronous standby.
        """
        while self._recent:
            async with self.borrow_connection() as db:
                snapshot = await TransactionSnapshot.read(db)
            if all(map(snapshot.sees, self._recent)):
                self._recent.clear()
                if self._begun:
                    self._recent.append(self._begun[1])
                return
            await asyncio.sleep(WAIT_SECONDS)

    async def confirm_position(self, position: int) -> None:
        if self._stream is not None and self._replayed is None:
            self._stream.send_status(position)

    # ---- the tables

    async def list_tables(self, selects: Callable[[str], bool], known: Mapping[str, Any]) -> dict[str, TableInfo]:
        async with self.borrow_connection() as db:
            names = list(filter(selects, await self.list_table_names(db)))
            tables = await self._read_tables(db, names)
            await self._slot.require_settings(db, tables)
            problems = await self._slot.update_publication(db, tables)
            if any(table.membership is None and not table.find_problem() for table in tables):
                tables = await self._read_tables(db, names)  # some may have been published just now
            infos = await self._describe_tables(db, tables, known)
            await self._report_held_log(db)

        before = self._tables
        self._adopt_tables(tables, infos, known)
        for table in tables:
            info = self._add_reload(table, before.get(table.oid, table), infos[table.name])
            if table.membership is None and not info.problem:
                info = info._replace(
                    problem=problems.get(table.name, "it is not published"),
                    is_waiting=table.name in problems and self._slot.owns_publication and table.is_owned,
                )
            infos[table.name] = info

        self._forget_settled_notes()
        return infos

    async def _describe_tables(
        self, db: Database, tables: Sequence[CatalogTable], known: Mapping[str, Any]
    ) -> dict[str, TableInfo]:
        """Compare each table with its `known` version, which it may have had under another name."""
        old_names = self._find_old_names(tables, known)
        infos = {}
        for table in tables:
            old_name = old_names.get(table.oid, table.name)
            info = await postgresql_catalog.describe_table(db, table, known.get(old_name))
            info = _add_renames(table, info, known)
            infos[table.name] = await self._add_alteration(db, table, info, old_name, known.get(old_name))
        return infos

    def _adopt_tables(
        self, tables: Sequence[CatalogTable], infos: Mapping[str, TableInfo], known: Mapping[str, Any]
    ) -> None:
        """Decode the log by these descriptions from now on."""
        # A table that has changed since the slot exported its snapshot cannot be loaded from it.
        self.snapshot_tables -= {table.name for table in tables if self._published.pop(table.name, table) != table}

        before = self._tables
        self._tables = {table.oid: table for table in tables}
        self._decoders = {
            oid: decoder for oid, decoder in self._decoders.items() if before.get(oid) == self._tables.get(oid)
        }

        followed = {*infos, *(info.alter.table for info in infos.values() if info.alter)}
        gone = {name: postgresql_catalog.parse_oid_and_key(known[name]) for name in known.keys() - followed}
        self._dropped = {(oid, name): key for name, (oid, key) in gone.items()}

    def _add_reload(self, table: CatalogTable, before: CatalogTable, info: TableInfo) -> TableInfo:
        """Add the load that the reading of the log has made necessary since the last look, if there is one."""
        requested = self._reloads.pop(table.name, None)
        reload = self._find_brief_change(table, before) or requested
        if not reload:
            return info
        return info._replace(reload=(info.reload or reload)._replace(only_adds_or_drops=False))

    def _forget_settled_notes(self) -> None:
        """Forget what had to wait for a look at the catalogue, and the entries of `origin` that the log has passed."""
        self._extended = set()
        self._awaits_catalog = False
        self._origin.pop("labels", None)
        self._origin.pop("partitions", None)

        fetched = {name: lsn for name, lsn in self._origin.pop("fetched", {}).items() if lsn > self._lsn}
        if fetched:
            self._origin["fetched"] = fetched
        earlier = {oid: entry for oid, entry in self._origin.pop("earlier", {}).items() if entry[0] > self._lsn}
        if earlier:
            self._origin["earlier"] = earlier

    def locate_table(self, table: str) -> TableOrigin:
        schema = self.options.schema
        schema, name = split_name(table, "public") if schema == ALL_SCHEMAS else (schema or "public", table)
        known = next((known for known in self._tables.values() if known.name == table), None)
        columns = known.columns if known else []
        key = known.key if known else []
        required = tuple(column.name for column in columns if column.is_required)
        serial = tuple(column.name for column in columns if column.default.startswith("nextval("))

        return TableOrigin(
            system="postgresql",
            database=self._database,
            schema=known.schema if known else schema,
            table=name,
            required=required,
            serial=serial,
            key_defaults=tuple((own.name, own.default) for own in columns if own.default and own.name in key),
        )

    async def find_renames(self, known: Mapping[str, Any]) -> dict[str, Renames]:
        async with self.borrow_connection() as db:
            tables = await self._read_tables(db, [name for name in await self.list_table_names(db) if name in known])
        return {table.name: _add_renames(table, TableInfo(None), known).renames for table in tables}

    async def _report_held_log(self, db: Database) -> None:
        reason = await explain_held_log(db, self._slot.name)
        if self._held_log and reason != self._held_log:
            await self.context.alert(f"{db.label}: {self._held_log}", resolved=True)
        if reason and reason != self._held_log:
            await self.context.alert(f"{db.label}: {reason}")
        self._held_log = reason

    def _find_brief_change(self, table: CatalogTable, before: CatalogTable) -> Reload | None:
        """Request a load if the log has had columns or partitions since the last look that the table lacks again."""
        if table.oid in self._extended and not table.keeps_columns(before, may_drop=self._changes.publishes):
            return Reload(table.name, _REDEFINED)
        if any(oid == table.oid and label not in table.labels for oid, label in self._origin.get("labels", ())):
            return Reload(table.name, "a value of an enum was renamed")
        unseen = {oid for parent, oid in self._origin.get("partitions", ()) if parent == table.oid}
        if unseen - {partition.oid for partition in table.partitions}:
            return Reload(table.name, "its partitions have changed", compatible=True)
        return None

    def _find_old_names(self, tables: Sequence[CatalogTable], known: Mapping[str, Any]) -> dict[int, str]:
        """Map the id of each renamed table whose copy may follow it to its old name, which must be free."""
        gone = known.keys() - {table.name for table in tables}
        names = {postgresql_catalog.parse_oid_and_key(known[name])[0]: name for name in gone if self._may_alter(name)}
        renamed = [table for table in tables if table.oid in names and table.name not in known]
        return {
            table.oid: names[table.oid] for table in renamed if self._changes.may_rename(names[table.oid], table.name)
        }

    async def _add_alteration(
        self, db: Database, table: CatalogTable, info: TableInfo, old_name: str, known: Any
    ) -> TableInfo:
        """Say how the columns and the name have changed since the `known` version, unless that needs a load."""
        # A sink that publishes events needs no load if columns were only added or dropped.
        needs_load = info.reload and not (self._changes.publishes and info.reload.only_adds_or_drops)
        if known is None or needs_load or info.problem:
            return info
        keeps_name = old_name == table.name
        if keeps_name and known == info.version:
            return info
        base = postgresql_catalog.parse_form(known)
        if keeps_name and base == table.form:
            return info

        change = compare_forms(base, table.form)
        columns = await _describe_columns(db, table)
        filled = [column for column in columns if column.name in change.added and column.name in table.filled]
        alteration = Alteration(
            schema=_build_schema(table, columns),
            dropped=change.dropped,
            renamed=change.renamed,
            widened=change.widened,
            filled={column.name: self._decode_default(table, column) for column in filled},
            new_name="" if keeps_name else table.name,
        )

        # Up to its present end, the log may have changes in any form from the oldest unfinished alteration on.
        earlier = self._origin.setdefault("earlier", {})
        _, packed = earlier.get(str(table.oid), (0, pack_definition(base)))
        earlier[str(table.oid)] = [await self.find_log_end(), packed]
        return info._replace(alter=Alter(old_name, alteration))

    async def describe_relation(self, db: Database, table: str) -> Relation:
        """Describe a table with only the columns and the rows that the publication includes."""
        known = next(iter(await self._read_tables(db, [table])), None)
        if known and known.hides_rows:  # the log would not hide them
            raise Permanent(f"table {table}: {known.find_problem()}", code=HIDDEN_ROWS)

        key = known.key if known else []
        described = await relation.describe_table(db, self.options.schema, table, key, children=False)
        unpublished = known.explain_unpublished_columns() if known else {}
        described = replace(
            described,
            columns={name: column for name, column in described.columns.items() if name not in unpublished},
            primary_key=tuple(key),
            keyless=not key,
        )
        return described.filter_rows(known.row_filter) if known and known.row_filter else described

    async def list_unread_columns(self, stream: str) -> dict[str, str]:
        async with self.borrow_connection() as db:
            tables = await self._read_tables(db, [stream])
        return tables[0].explain_unpublished_columns() if tables else {}

    async def fetch_rows(self, table: str, keys: Sequence[Record]) -> Sequence[Record | None]:
        """Read rows by their keys, and note in `origin` how far the log went at that time.

        The values may come from transactions that the log has yet to deliver, and that a failover may lose.
        """
        rows = await super().fetch_rows(table, keys)
        async with self.borrow_connection() as db:
            [[end]] = await db.fetch_rows(f"SELECT {LOG_END} - '0/0'")
        self._origin.setdefault("fetched", {})[table] = int(end)
        return rows

    async def prepare_load(self, table: str) -> list[Any]:
        """Wait for the open transactions that may have changed the table before it was published. Then cut it up."""
        if table in self.snapshot_tables:  # the slot has waited for these
            return await super().prepare_load(table)

        self._loaded.pop(table, None)
        oids = [
            part.oid for followed in self._tables.values() if followed.name == table for part in followed.partitions
        ]
        async with self.borrow_connection() as db:
            if self._origin.get("standby"):
                await wait_for_primary(db)
            if await wait_for_writers(db, oids):
                await self._slot.renew_options(db)
                await wait_for_writers(db, oids)
        return await super().prepare_load(table)

    async def begin_snapshot(self, db: Postgresql, table: str) -> None:
        await db.execute(f"LOCK TABLE {db.quote_table(self.options.schema, table)} IN ACCESS SHARE MODE")
        replayed = await self._find_replayed_position() if self._origin.get("standby") else None
        snapshot = await TransactionSnapshot.read(db)
        self._loaded[table] = LoadSnapshot(snapshot, await self.find_log_end() + MAX_PAGE_HEADER, replayed)

    async def _find_replayed_position(self) -> int | None:
        """Return how far the standby has replayed its log; None if it has been promoted."""
        async with self.borrow_connection() as db:
            rows = await db.fetch_rows("SELECT pg_last_wal_replay_lsn() - '0/0' WHERE pg_is_in_recovery()")
        return int(rows[0][0]) if rows else None


def _refuse_other_role(db: Database, *, was_standby: bool, is_standby: bool, has_failed_over: bool) -> None:
    """For a server that lacks the slot, raise Retryable if another server of its cluster probably has it."""
    if is_standby and not was_standby:
        raise build_promotion_error(db)
    if was_standby and not is_standby and not has_failed_over:
        raise Retryable(
            f"{db.label}: the server is the primary, but the task's replication slot is on a standby; "
            "start that standby, or let the URL lead to it",
            code="unreachable",
        )


def _derive_slot_name(owner: str) -> str:
    return f"collect_{hashlib.blake2b(owner.encode(), digest_size=8).hexdigest()}"


def _find_open_transaction(events: Sequence[Event]) -> int:
    """Return the index after the last commit."""
    return max((index + 1 for index, event in enumerate(events) if type(event) is Commit), default=0)


def _is_earlier_form(logged: LogRelation, table: CatalogTable) -> bool:
    """Check whether the table is as the log describes it, apart from columns that were added or widened since."""
    is_same = logged.name == table.name and _has_key(logged, table.key)
    pairs = list(zip(logged.columns, table.log_columns, strict=False))
    are_kept = all(then.name == now.name and holds_values(then, now) for then, now in pairs)
    return is_same and are_kept and len(pairs) == len(logged.columns)


def _add_renames(table: CatalogTable, info: TableInfo, known: Mapping[str, Any]) -> TableInfo:
    """Say which names a table or its columns had in the `known` versions, if its present name is among these."""
    version = known.get(table.name)
    if version in (None, info.version):
        return info
    if postgresql_catalog.parse_oid_and_key(version)[0] == table.oid:
        change = compare_forms(postgresql_catalog.parse_form(version), table.form)
        return info._replace(renames=Renames(columns=tuple(change.renamed.items())))

    # Another table had this name.
    names = (
        name for name, other in known.items() if other and postgresql_catalog.parse_oid_and_key(other)[0] == table.oid
    )
    return info._replace(renames=Renames(is_replaced=True, former_name=next(names, "")))


async def _describe_columns(db: Any, table: CatalogTable) -> list[Column]:
    dimensions = {column.name: column.dimensions for column in table.columns}
    columns: list[Column] = await db.catalog.describe_types([(*own, dimensions[own.name]) for own in table.log_columns])
    return columns


def _build_schema(table: CatalogTable, columns: Sequence[Column]) -> Schema:
    return Schema(tuple(column.field for column in columns), tuple(table.key))


def _has_key(logged: LogRelation, key: Sequence[str]) -> bool:
    has_old_rows = len(logged.replica_identity) == len(logged.columns)
    return set(key) <= set(logged.replica_identity) if has_old_rows else set(key) == set(logged.replica_identity)


_FREE_SENDERS = "SELECT current_setting('max_wal_senders')::int - count(*) FROM pg_stat_replication"
_SLOT_SIZE = f"""
SELECT greatest(0, written - confirmed_flush_lsn), greatest(0, written - restart_lsn)
FROM pg_replication_slots,
     coalesce(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END) AS written
WHERE slot_name = {PLACEHOLDER} AND restart_lsn IS NOT NULL"""
