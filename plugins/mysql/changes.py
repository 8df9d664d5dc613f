"""Change data capture (CDC) for MySQL and MariaDB, from the binary log.

`transactions` finds the committed events, `catalog` knows the columns of their time, and `rows` makes
changes of them. Whatever the log does not describe row by row leads to a load of the tables that it may have touched.
"""

import asyncio
import functools
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, cast

import msgspec
from msgspec.structs import replace

from collect_node._plugin.changes import (
    CHANGE,
    PREVIOUS_KEY,
    UNCHANGED,
    Alteration,
    ChangeContext,
    ChangePosition,
    ChangePreview,
    TableOrigin,
    TableState,
)
from collect_node._plugin.options import InvalidOption, about
from collect_node.plugin import CollectContext, Permanent, PluginContext, Record, Retryable, Schema
from plugins.changes.log import (
    Alter,
    CatalogChange,
    Change,
    Commit,
    Event,
    Reload,
    TableInfo,
    TablePage,
    Truncate,
    build_gap_error,
)
from plugins.mysql import server as mysql_server
from plugins.mysql.binlog_events import Rows, TableMap
from plugins.mysql.binlog_rows import TableMismatch, read_layout
from plugins.mysql.binlog_stream import BinlogStream
from plugins.mysql.catalog import LogCatalog, Redefinition, TableDefinition, read_definition
from plugins.mysql.dialect import DIALECT, Mysql
from plugins.mysql.position import BinlogPosition, LogOffset
from plugins.mysql.rows import ChangeDecoder, RowPair
from plugins.mysql.server import MysqlServer
from plugins.mysql.statements import Cascade, TableName
from plugins.mysql.transactions import Executed, Gap, Step, TransactionReader
from plugins.sql.connection import connect_database
from plugins.sql.database import Database, close_on_error
from plugins.sql.reading.change_source import SqlChangesOptions, SqlChangeSource
from plugins.sql.reading.relation import Relation

EVENTS_PER_READ = 4000
"""`read_events` returns after this many, even within a transaction."""
SNAPSHOT_ATTEMPTS = 200
"""How often MySQL is asked for a snapshot during whose start no transaction is logged."""

_SHOWS_KEYS = "show_gipk_in_create_table_and_information_schema"


class MysqlChangesOptions(SqlChangesOptions):
    url: Annotated[str, about("The database, without the password.", DIALECT.example_url)] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.parsed_url.dialect != DIALECT or not (self.parsed_url.database or self.schema):
            raise InvalidOption("url", "must name a database of MySQL or MariaDB", allowed=DIALECT.example_url)


class MysqlChanges(SqlChangeSource[MysqlChangesOptions]):
    """Changes of the tables of a MySQL or MariaDB database, each with the row as it is afterwards."""

    defining_options = frozenset({
        "table", "tables", "exclude", "schema", "initial_snapshot", "stream", "url", "path", "engine",
    })  # fmt: skip
    _server: MysqlServer
    _catalog: LogCatalog
    _reader: TransactionReader

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._database = self.options.schema or self.options.parsed_url.database
        self._stream: BinlogStream | None = None
        self._steps: deque[Iterator[Step]] = deque()
        """What remains of the events that were received."""
        self._decoders: dict[TableMap, tuple[TableDefinition, ChangeDecoder]] = {}
        self._file_sizes: dict[int, int] = {}
        self._table_warnings: list[str] = []
        """The warnings of the position that come from the last listing of the tables."""
        self._label = ""
        self._mirrors = False

    async def open_connection(self) -> Database:
        """Make the catalogue show generated invisible primary keys. The log has them even if the server hides them."""
        db = await super().open_connection()
        async with close_on_error(db):
            if await db.fetch_rows(f"SHOW VARIABLES WHERE variable_name = '{_SHOWS_KEYS}' AND value = 'OFF'"):
                await db.execute(f"SET {_SHOWS_KEYS} = ON")
        return db

    async def shutdown(self) -> None:
        stream = self._stream
        self._stream = None
        try:
            if stream is not None:
                await stream.close()
        finally:
            await super().shutdown()

    async def check_connection(self) -> None:
        async with self.borrow_connection() as db:
            self._require_nothing(db, await self._list_problems(db, await MysqlServer.read(db)))
            if self.only_table:  # one of several may have been dropped, and the others continue
                await self.require_named_tables(db)

    async def _list_problems(self, db: Mysql, server: MysqlServer) -> list[str]:
        """List the settings and privileges that are missing. Only an attempt shows whether the log may be read."""
        problems = await server.find_missing_settings(db, self._database)
        if server.variables["log_bin"] == "ON" and "privileges" not in problems:
            file, offset, *_ = await server.read_log_status(db)
            log = cast("Mysql", await connect_database(self.context, pooled=False))
            stream = await BinlogStream.open(log, file=file, offset=offset, timeout=self.options.timeout)
            try:
                while not (await stream.read_events(1))[0]:
                    pass
            except Permanent as error:
                if error.code not in ("permission", "credentials"):
                    raise
                problems["privileges"] = await mysql_server.explain_grant(db, "REPLICATION SLAVE", "*.*")
            finally:
                await stream.close()
        return list(problems.values())

    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        """Raise Permanent with each setting and privilege that is missing."""
        async with self.borrow_connection() as db:
            server = await MysqlServer.read(db)
            keys = {}
            warnings = []
            refused = {}
            problems = await self._list_problems(db, server)
            for name in await self.list_table_names(db):
                table = await read_definition(db, (self._database, name))
                if table is None:
                    continue
                keys[name] = list(table.described.primary_key) if table.described else []
                if changes.get_rules(name).skip:
                    continue
                if table.problem and changes.refuses_tables:
                    refused[name] = table.problem
                if table.warning:
                    warnings.append(f"table {name}: {table.warning}")

            self._require_nothing(db, [*problems, *self.explain_refused_tables(refused)])
            await self.require_named_tables(db)
            return ChangePreview(keys=keys, warnings=[*await server.list_risks(db), *warnings])

    def _require_nothing(self, db: Mysql, problems: Sequence[str]) -> None:
        if problems:
            raise Permanent(f"{db.label}: " + ". Also, ".join(problems), code="server")

    # ---- the log

    async def measure_retention(self) -> float | None:
        units = {"binlog_expire_logs_seconds": 1, "expire_logs_days": 86_400}
        async with self.borrow_connection() as db:
            values = dict(map(tuple, await db.fetch_rows(f"SHOW VARIABLES WHERE Variable_name IN {tuple(units)}")))
        return next(filter(None, (float(values.get(name, 0)) * unit for name, unit in units.items())), None)

    async def acknowledge(self, position: Any) -> None:
        """The server keeps its log for a time, whoever reads it."""

    async def open_log(self, context: CollectContext, position: ChangePosition | None) -> ChangePosition:
        async with self.borrow_connection() as db:
            server = await MysqlServer.read(db)
            self._server = server
            self._label = db.label
            self._mirrors = context.changes.mirrors
            self._require_nothing(db, list((await server.find_missing_settings(db, self._database)).values()))

            if position is None:
                await self.require_named_tables(db)
                position = ChangePosition(log=await server.find_start(db), warnings=await server.list_risks(db))
            start = position.log = msgspec.convert(position.log, BinlogPosition)
            self._catalog = LogCatalog(server, self._database, position, pauses=self.options.idle_timeout == "never")

            # The offsets of another server mean nothing here, so the log is continued by GTIDs.
            if position.origin.get("server", server.unique_id) != server.unique_id or start.seeks:
                if not await server.has_executed(db, start.gtids):
                    raise self._explain_loss("it is another server, and GTIDs do not show that it has the same history")
                if position.origin["server"] != server.unique_id:
                    self._catalog.forget_offsets()
                start = position.log = BinlogPosition("", 0, gtids=start.gtids, seeks=True)
            position.origin["server"] = server.unique_id
            self._position = position

        self._reader = TransactionReader(start, self._wants_rows, self._explain_loss)
        await self._open_stream(context.changes.owner.strip())
        if not (start.created or start.seeks):  # the first run: the file's header has now told when it was created
            position.log = self._reader.position
            if position.log.offset.number == 1 and self.context.clock() - position.log.created < 2:
                await asyncio.sleep(1)  # after RESET MASTER, the first file must have another time than this one
        return position

    async def _open_stream(self, owner: str) -> None:
        """Read up to the header of the file, so that a lost position is noticed before anything else happens."""
        first = self._reader.position
        self._stream = await BinlogStream.open(
            cast("Mysql", await connect_database(self.context, pooled=False)),
            file=first.file,
            offset=first.at,
            gtids=first.gtids if first.seeks else None,
            timeout=self.options.timeout,
            server_id=_derive_server_id(owner),
        )
        while self._reader.position is first:
            if self._steps:
                deque(self._steps.popleft(), maxlen=0)  # runs the iterator, and discards its steps
            else:
                await self._receive_events(1)

    def _explain_loss(self, reason: str) -> Permanent:
        return build_gap_error(f"{self._label}: {reason}", self.context.refresh)

    async def _receive_events(self, timeout: float) -> int:
        assert self._stream is not None
        try:
            received, size = await self._stream.read_events(timeout)
        except Permanent as error:
            if error.code != "source-changed":
                raise
            detail = str(error.__cause__.args[-1] if error.__cause__ else error)
            if "same server_uuid/server_id" in detail:
                raise Retryable(f"{self._label}: another attempt has taken over the log", code="conflict") from error
            raise self._explain_loss(
                f"the server no longer has the changes since the last run ({detail.partition(';')[0]})"
            ) from error
        self._steps.extend(map(self._reader.read_event, received))
        return size

    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        events: list[Event] = []
        unknown: dict[str, list[Record]] = {}  # table -> the records whose omitted values must be read from it
        size = 0 if self._steps else await self._receive_events(timeout)

        steps = self._steps
        is_altered = False  # after an `Alter`, the read ends exactly at the next commit
        while steps and (is_altered or len(events) < EVENTS_PER_READ):
            step = next(steps[0], None)
            if step is None:
                steps.popleft()
            elif type(step) is Commit:
                events.append(step)
                if is_altered:
                    break
            elif type(step) is Rows:
                events += await self._read_rows(step, unknown)
            elif type(step) is Executed:
                events += await self._fill_unknown_values(unknown)
                events += await self._read_statement(step)
                is_altered = bool(events) and type(events[-1]) is Alter
            elif type(step) is Gap:
                events += self._request_loads(step.tables, step.reason)

        return events + await self._fill_unknown_values(unknown), size

    async def _fill_unknown_values(self, unknown: dict[str, list[Record]]) -> list[Event]:
        events = list[Event]()
        for table, records in unknown.items():
            if records:
                events += await self._fill_records(table, records)
        unknown.clear()
        return events

    async def _describe_logged(self, table: str) -> TableDefinition | None:
        logged = self._catalog.get_logged(table)
        if logged is not None:
            return logged
        async with self.borrow_connection() as db:
            return await self._catalog.describe_logged(db, table)

    def _wants_rows(self, event: Rows) -> bool:
        key = self._catalog.fold_name((event.table.database, event.table.table))
        return key in self._catalog.followed or key in self._catalog.children

    async def _read_rows(self, event: Rows, unknown: dict[str, list[Record]]) -> Sequence[Event]:
        """Turn a row event of a followed table into changes, and note the cascades that it may have caused.

        The table may also be a mere parent of a followed one. `unknown`: see `read_events`.
        """
        catalog = self._catalog
        events = list[Event]()
        key = catalog.fold_name((event.table.database, event.table.table))
        name = catalog.followed.get(key)
        if name is None:
            definition = catalog.definitions.get(key)
        else:
            definition = await self._describe_logged(name)
            if definition is None and key not in catalog.definitions:  # the table no longer exists
                events.append(Reload(name, "it was dropped or renamed"))
            elif catalog.skips_event(name, self._reader.position.offset):
                definition = None
                if name in catalog.notes.reloads:  # so that the next look begins its load
                    events.append(CatalogChange())

        rows = None
        try:
            if definition is not None and definition.described is not None:
                decoder, rows = await self._decode_rows(event, key, definition)
                if name is not None:
                    lacking = unknown.setdefault(name, [])
                    count = len(lacking)
                    changes = decoder.build_changes(rows, _format_time(self._reader.time or event.time), lacking)
                    events += changes
                    self._note_partial_rows(name, changes, lacking, has_new=len(lacking) > count)
        except TableMismatch as error:
            await self._recover_from_mismatch(key, name, str(error))
            events.append(CatalogChange())

        # With `foreign_key_checks` off, the session's changes do not cascade.
        is_acting_parent = key in catalog.children and event.checks_foreign_keys and event.kind != "insert"
        if is_acting_parent and catalog.note_cascades(key, functools.partial(_may_cascade, event, rows)):
            events.append(CatalogChange())
        return events

    async def _recover_from_mismatch(self, key: TableName, name: str | None, reason: str) -> None:
        """Read the definition of a table again whose rows did not fit. If it is followed as `name`, request a load."""
        catalog = self._catalog
        async with self.borrow_connection() as db:
            await catalog.refresh_table(db, key)
            known = catalog.definitions.get(key)
            if known and known.layout:  # it may find more members of an ENUM now
                catalog.definitions[key] = known._replace(layout=await read_layout(db, *key))
            if name is not None:
                await catalog.discard_events(db, name, reason)

    def _note_partial_rows(
        self, table: str, changes: Sequence[Change], unknown: list[Record], *, has_new: bool
    ) -> None:
        """Note a table with incomplete inserts, and add its records whose keys have changed to `unknown`.

        A row may have had another key by the time its insert was completed. So each new key is read as well.
        """
        partial = self._catalog.notes.partial
        if has_new and table not in partial:
            partial.append(table)
        if table in partial:
            unknown += [record for _, _, record, _ in changes if isinstance(record, dict) and PREVIOUS_KEY in record]

    async def _decode_rows(
        self, event: Rows, key: TableName, definition: TableDefinition
    ) -> tuple[ChangeDecoder, Sequence[RowPair]]:
        if event.table not in self._decoders or self._decoders[event.table][0] is not definition:
            described = await self._describe_values(key, definition)
            decoder = ChangeDecoder(event.table, definition, described, described.schema)
            self._decoders[event.table] = definition, decoder
        decoder = self._decoders[event.table][1]
        rows = decoder.rows.decode_rows(event)

        # A value may need a wider type, such as 2 in a boolean. A mirror or a load has the narrow one already.
        name = self._catalog.followed.get(key)
        wide = decoder.find_outliers(rows) if name else []
        if name and wide:
            self._set_wide_columns(name, [*self._catalog.notes.wide.get(name, ()), *wide])
            if self._mirrors or self._position.tables.get(name, TableState()).load:
                raise TableMismatch(f"its column {wide[0]} needs a wider type")
            return await self._decode_rows(event, key, definition)
        return decoder, rows

    def _set_wide_columns(self, table: str, names: list[str]) -> None:
        if names != self._catalog.notes.wide.get(table, []):
            self._catalog.notes.wide[table] = names
            self._decoders.clear()

    async def _describe_values(self, key: TableName, definition: TableDefinition) -> Relation:
        """Describe a table with the types that its last load has had."""
        assert definition.described is not None
        name = self._catalog.followed.get(key, key[1])
        described = replace(definition.described, name=name)
        wide = self._catalog.notes.wide.get(name, ())
        fields = tuple(
            column.fallback[1] for column in described.columns.values() if column.fallback and column.name in wide
        )
        async with self.borrow_connection() as db:
            return described.read_exactly(db, Schema(fields), self.context.count_changed_values, typed=False)

    async def _fill_records(self, table: str, records: Sequence[Record]) -> Sequence[Event]:
        """Read the values that the log omits from the table. If a row is gone, a later change says so."""
        await self.wait_until_visible()
        try:
            rows = await self.fetch_rows(table, records)
        except (Permanent, KeyError):  # it was dropped or changed since
            rows = ()
        definition = await self._describe_unchanged(table) if rows else None
        if definition is None:
            return self._request_loads({(self._database, table)}, "values that the log omits could not be read")

        generated = definition.generated
        for record, row in zip(records, rows, strict=True):
            if row is None:
                continue
            record.pop(PREVIOUS_KEY, None)
            omitted = record.pop(UNCHANGED, ())
            # An update has left the omitted values as they were, except perhaps those of generated columns.
            record.update({name: row.get(name) for name in omitted if record[CHANGE] == "insert" or name in generated})
            if rest := [name for name in omitted if name not in record]:
                record[UNCHANGED] = rest
        return ()

    async def _describe_unchanged(self, table: str) -> TableDefinition | None:
        """Describe a table as it is in the log. None: it has changed since, other than by new columns at its end."""
        key = self._catalog.fold_name((self._database, table))
        async with self.borrow_connection() as db:
            await self._catalog.refresh_table(db, key)
            logged = await self._catalog.describe_logged(db, table)
        if logged is None or key not in self._catalog.definitions:
            return None
        old, new = (
            [(own.name, own.storage) for own in known.columns] for known in (logged, self._catalog.definitions[key])
        )
        return logged if new[: len(old)] == old else None

    async def _build_alter(self, redefinition: Redefinition) -> Alter:
        name, change, new_name = redefinition
        definition = await self._describe_logged(name)
        assert definition is not None
        described = await self._describe_values(self._catalog.fold_name((self._database, name)), definition)

        converters = {column.name: column.to_json for column in described.columns.values()}
        alteration = Alteration(
            schema=described.schema,
            dropped=tuple(change.dropped),
            renamed=change.renamed,
            widened=tuple(change.widened),
            filled={
                column: convert(value) if (convert := converters[column]) else value
                for column, value in change.filled.items()
            },
            new_name=new_name,
        )
        if new_name:
            del self._catalog.notes.forms[name]
        return Alter(name, alteration)

    async def _read_statement(self, step: Executed) -> Sequence[Event]:
        """Return the events for a TRUNCATE, for DDL, or for a statement that was logged instead of its rows."""
        statement, query = step
        catalog = self._catalog
        offset = self._reader.position.offset
        # A TRUNCATE that has failed, or that may have hit a temporary table of that name, is handled like other DDL.
        if statement.kind == "truncate" and not (query.error_code or query.is_temporary):
            key = catalog.fold_name(statement.tables[0])
            name = catalog.followed.get(key)
            return [CatalogChange()] if name is None or catalog.skips_event(name, offset) else [Truncate(name)]

        async with self.borrow_connection() as db:
            if statement.kind != "unknown":  # an "unknown" one, such as an UPDATE, may change the rows of any table
                results = await catalog.apply_ddl(db, step, offset)
                events = [own if isinstance(own, Reload) else await self._build_alter(own) for own in results]
                return [CatalogChange(), *events]

            is_ours = self._server.fold_name(query.database) == self._server.fold_name(self._database)
            databases = {self._database, *(database for database, _ in catalog.children)}
            if is_ours or await mysql_server.may_reach(db, query, databases):
                # Triggers, functions and views can pass it on to any table, and the user may not see these.
                return self._request_loads(
                    None, f"a session has logged {statement.summary} as a statement; set its binlog_format to ROW"
                )
        return ()

    def _request_loads(self, tables: set[TableName] | None, reason: str) -> Sequence[Event]:
        """Request loads for tables whose changes the log lacks, and for their children. None: all followed tables."""
        catalog = self._catalog
        events = list[Event]()
        for key in catalog.followed if tables is None else set(map(catalog.fold_name, tables)):
            name = catalog.followed.get(key)
            if name is not None and key not in catalog.definitions:
                events.append(Reload(name, reason))
            elif name is not None and not catalog.skips_event(name, self._reader.position.offset):
                catalog.request_load(name, reason)
            if key in catalog.children and tables is not None:
                catalog.note_cascades(key, lambda _: True)
        return [*events, CatalogChange()]

    async def find_log_end(self) -> LogOffset:
        reached = self._reader.position.offset
        async with self.borrow_connection() as db:
            end = await self._server.find_log_end(db)
            if end < reached:
                raise self._explain_loss("its binary log has begun anew, as after RESET MASTER or a restore")
            if end.number > self._position.log.offset.number and end.number not in self._file_sizes:
                self._file_sizes = await self._server.measure_files(db)
        return end

    def has_reached(self, position: BinlogPosition, end: LogOffset) -> bool:
        return position.offset >= end

    def measure_distance(self, position: BinlogPosition, end: LogOffset) -> int:
        start = min(position.offset, end)
        between = sum(size for number, size in self._file_sizes.items() if start.number <= number < end.number)
        return max(0, between + end.at - start.at)

    async def wait_until_visible(self) -> None:
        async with self.borrow_connection() as db:
            await self._server.wait_until_visible(db)

    # ---- the tables

    async def list_tables(self, selects: Callable[[str], bool], known: Mapping[str, Any]) -> dict[str, TableInfo]:
        async with self.borrow_connection() as db:
            names = list(filter(selects, await self.list_table_names(db)))
            tables = await self._catalog.list_tables(db, names, known, self._position.log.offset)
        others = [text for text in self._position.warnings if text not in self._table_warnings]
        self._table_warnings = [f"table {name}: {table.warning}" for name, table in tables.items() if table.warning]
        self._position.warnings = [*others, *self._table_warnings]
        remedy = "" if self._server.logs_whole_rows else "run `SET GLOBAL binlog_row_image = 'FULL'`"
        return {name: table._replace(old_rows_remedy=remedy) for name, table in tables.items()}

    def locate_table(self, table: str) -> TableOrigin:
        known = self._catalog.definitions.get(self._catalog.fold_name((self._database, table)))
        defaults = known.key_defaults if known else ()
        return TableOrigin(system="mysql", database=self._database, schema="", table=table, key_defaults=defaults)

    async def prepare_load(self, table: str) -> list[Any]:
        await self.wait_until_visible()
        return await super().prepare_load(table)

    async def read_page(self, table: str, part: Any, context: CollectContext) -> TablePage:
        page = await super().read_page(table, part, context)
        described = self._relations.get(table)
        if self._stream is not None and described is not None:
            columns = described.columns.values()
            self._set_wide_columns(
                table, [column.name for column in columns if column.fallback and column.field == column.fallback[1]]
            )
        return page

    async def read_schema(self, table: str) -> Schema:
        await super().read_schema(table)  # it checks the names of the columns
        logged = await self._describe_logged(table)
        if logged is None:
            return Schema()
        return (await self._describe_values(self._catalog.fold_name((self._database, table)), logged)).schema

    async def begin_snapshot(self, db: Mysql, table: str) -> None:
        """Take a snapshot, and note its place in the log.

        Only MariaDB tells that place. In MySQL it lies between the ends of the log before and after.
        """
        if self._stream is None:  # a preview
            return

        for _ in range(SNAPSHOT_ATTEMPTS):
            await db.execute("COMMIT")
            before = await self._server.find_log_end(db)
            await self._server.wait_until_visible(db)
            await db.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            await db.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")
            if self._server.is_mariadb:
                before = after = await mysql_server.read_snapshot_offset(db)
            else:
                after = await self._server.find_log_end(db)
            if after == before:
                break
        self._catalog.notes.skips[table] = before, after


def _derive_server_id(owner: str) -> int:
    """Return the id with which a task reads the log; 0 for a random one.

    The server ends an earlier connection with the same id, such as that of a frozen node. The owner of a copy without
    a node has no time of creation, and may not be unique, so it gets a random id.
    """
    return zlib.crc32(owner.encode()) | 1 << 31 if " " in owner else 0


@functools.lru_cache(maxsize=4)
def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


def _may_cascade(event: Rows, rows: Sequence[RowPair] | None, cascade: Cascade) -> bool:
    """Check whether a change of a parent may have made a foreign key act. `rows`: None if they are unknown."""
    if event.kind == "delete":
        return cascade.on_delete
    if rows is None:
        return cascade.on_update

    names = {name.lower() for name in cascade.columns}
    for before, after in rows:
        if before is None:  # an insert
            continue
        if after is None:  # the update of a system-versioned table can be a delete
            if cascade.on_delete:
                return True
        elif cascade.on_update and any(name.lower() in names and after[name] != before.get(name) for name in after):
            return True
    return False
