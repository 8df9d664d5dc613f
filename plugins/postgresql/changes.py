"""Change data capture (CDC) for PostgreSQL, through logical replication.

A position of the log is an LSN as a number. The server keeps its log from the slot's confirmed position, which follows
the commits of the sink. It starts there without an error if it is asked for an earlier position, so `open_log` compares
the two first.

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
import hashlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, cast

from msgspec.structs import replace

from collect_node._plugin.changes import ChangeContext, ChangePosition, ChangePreview, Renames, SlotSize, TableOrigin
from collect_node._plugin.notices import SCHEMA_CHANGE, Notice
from collect_node._plugin.options import InvalidOption, about
from collect_node.plugin import CollectContext, CollectError, Permanent, PluginContext, Record, Retryable
from plugins.catalog.capabilities import CountsReplicationSlots, FreeReplicationSlots
from plugins.changes.log import Event, TableInfo, build_gap_error
from plugins.postgresql import catalog as postgresql_catalog
from plugins.postgresql.catalog import CatalogTable
from plugins.postgresql.decoders import TableDecoders
from plugins.postgresql.dialect import DIALECT, Postgresql
from plugins.postgresql.followed import KnownTables, add_renames
from plugins.postgresql.replication import ReplicationStream, format_lsn, parse_lsn
from plugins.postgresql.resume import MAX_PAGE_HEADER, ResumeCheck
from plugins.postgresql.slot import ReplicationSlot, count_free_replication_slots
from plugins.postgresql.standby import LOG_END, SERVER_START, explain_held_log
from plugins.postgresql.transactions import EventReader
from plugins.postgresql.visibility import LoadSnapshot, TransactionSnapshot, wait_for_primary, wait_for_writers
from plugins.shared.concurrency import cancel_and_wait
from plugins.shared.reading.row_security import HIDDEN_ROWS
from plugins.shared.tables.definitions import describe_omitted_tables
from plugins.sql.connection import connect_database
from plugins.sql.database import PLACEHOLDER, Database, close_on_error
from plugins.sql.reading import relation
from plugins.sql.reading.change_source import SqlChangesOptions, SqlChangeSource
from plugins.sql.reading.relation import Relation

SLOT_NOTICE_SECONDS = 20.0
"""How long a standby may take to create a slot before the user is told. A busy primary lets it finish within 15 s."""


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

        self._tables = KnownTables(self, self._read_tables)
        self._decoders = TableDecoders(self, self._tables)
        self._reader = EventReader(self, self._tables, self._decoders)

        self._database = ""
        self._origin: dict[str, Any] = {}
        """The `origin` of the change position, which identifies the log that the position belongs to."""
        self._server_start: str | None = None
        """Identifies the server whose log is read."""
        self._published: dict[str, CatalogTable] = {}
        """The tables as they were just before the slot exported its snapshot, until the first look at the catalogue."""
        self._held_log = ""
        """What the user was last told about a server that holds back its log."""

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
            self.context.internal.report_schema_change(Notice(SCHEMA_CHANGE).attach(describe_omitted_tables(omitted)))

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
            else:
                check = ResumeCheck(db, stream, slot, self.context)
                if gap := await check.find_gap(position, origin, parse_lsn(end), exact=context.changes.exact_resume):
                    raise build_gap_error(f"{db.label}: {gap}", self.context.refresh)
                self._tables.reloads |= check.reloads

            # Start at the slot if it is behind, to check that the log is still the same; see `transactions`.
            position.origin.update(origin)
            last = position.origin.get("commit")
            start = min(position.log, await slot.take_over(db) or 0) if last else position.log

        self._origin = position.origin
        self._tables.attach_position(position, context.changes)
        self._reader.attach_position(position, start)

        publication = log.quote_name(slot.publication).replace("'", "''")
        options = f"proto_version '1', publication_names '{publication}'"
        await stream.run_command(f"START_REPLICATION SLOT {slot.name} LOGICAL {format_lsn(start)} ({options})")
        return position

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

    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        assert self._stream is not None
        return await self._reader.read_events(self._stream, timeout)

    async def find_log_end(self) -> int:
        """Return the end of the log, and make the server send it.

        The server sends only what it has flushed. Taking a transaction id makes it flush what is before.
        """
        async with self.borrow_connection() as db:
            [[end, is_standby]] = await db.fetch_rows(f"SELECT {LOG_END} - '0/0', pg_is_in_recovery()")
            if is_standby:
                return int(end)
            is_only_page_header_ahead = end - self._reader.lsn <= MAX_PAGE_HEADER and self._reader.lsn % 1024 == 0
            if end == self._reader.lsn or is_only_page_header_ahead:
                return self._reader.lsn
            await db.execute("SET LOCAL synchronous_commit = local; SELECT pg_current_xact_id()")
        return int(end)

    def has_reached(self, position: int, end: int) -> bool:
        return position >= end

    def measure_distance(self, position: int, end: int) -> int:
        return max(0, end - position)

    async def wait_until_visible(self) -> None:
        await self._reader.wait_until_visible()

    async def confirm_position(self, position: int) -> None:
        if self._stream is not None and not self._reader.is_replaying:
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
            infos = await self._tables.describe_tables(db, tables, known)
            await self._report_held_log(db)

        # A table that has changed since the slot exported its snapshot cannot be loaded from it.
        self.snapshot_tables -= {table.name for table in tables if self._published.pop(table.name, table) != table}
        self._decoders.forget_decoders(self._tables.adopt_tables(tables, infos, known))
        for table in tables:
            if table.membership is None and not infos[table.name].problem:
                infos[table.name] = infos[table.name]._replace(
                    problem=problems.get(table.name, "it is not published"),
                    is_waiting=table.name in problems and self._slot.owns_publication and table.is_owned,
                )

        self._tables.forget_settled_notes(self._reader.lsn)
        self._reader.awaits_catalog = False
        return infos

    def locate_table(self, table: str) -> TableOrigin:
        return self._tables.locate_table(table, self._database)

    async def find_renames(self, known: Mapping[str, Any]) -> dict[str, Renames]:
        async with self.borrow_connection() as db:
            tables = await self._read_tables(db, [name for name in await self.list_table_names(db) if name in known])
        return {table.name: add_renames(table, TableInfo(None), known).renames for table in tables}

    async def _report_held_log(self, db: Database) -> None:
        reason = await explain_held_log(db, self._slot.name)
        if self._held_log and reason != self._held_log:
            await self.context.alert(f"{db.label}: {self._held_log}", resolved=True)
        if reason and reason != self._held_log:
            await self.context.alert(f"{db.label}: {reason}")
        self._held_log = reason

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

        self._reader.loaded.pop(table, None)
        oids = [
            part.oid
            for followed in self._tables.by_id.values()
            if followed.name == table
            for part in followed.partitions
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
        self._reader.loaded[table] = LoadSnapshot(snapshot, await self.find_log_end() + MAX_PAGE_HEADER, replayed)

    async def _find_replayed_position(self) -> int | None:
        """Return how far the standby has replayed its log; None if it has been promoted."""
        async with self.borrow_connection() as db:
            rows = await db.fetch_rows("SELECT pg_last_wal_replay_lsn() - '0/0' WHERE pg_is_in_recovery()")
        return int(rows[0][0]) if rows else None


def _derive_slot_name(owner: str) -> str:
    return f"collect_{hashlib.blake2b(owner.encode(), digest_size=8).hexdigest()}"


_FREE_SENDERS = "SELECT current_setting('max_wal_senders')::int - count(*) FROM pg_stat_replication"
_SLOT_SIZE = f"""
SELECT greatest(0, written - confirmed_flush_lsn), greatest(0, written - restart_lsn)
FROM pg_replication_slots,
     coalesce(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END) AS written
WHERE slot_name = {PLACEHOLDER} AND restart_lsn IS NOT NULL"""
