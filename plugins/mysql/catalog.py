"""Knows the columns that the tables of MySQL or MariaDB have at the current place of the binary log.

By default the log names no columns, and the catalogue only has the present ones. They fit an earlier event if nothing
but new columns at the end came in between. Otherwise the table is loaded again, and its events are skipped up to the
place at which the catalogue was read. Each DDL statement is in the log before the events that need it, so a change that
was undone in the meantime is noticed too.
"""

import re
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node.plugin import Permanent
from collect_node.plugin.changes import ChangePosition
from plugins.changes.log import Reload, TableInfo
from plugins.mysql.binlog_rows import TableLayout, read_layout
from plugins.mysql.dialect import Mysql
from plugins.mysql.position import LogOffset
from plugins.mysql.server import MysqlServer, explain_grant
from plugins.mysql.statements import Cascade, Statement, TableName, parse_cascades
from plugins.sql.reading import relation
from plugins.sql.reading.relation import Relation

REFRESH_SECONDS = 30.0
"""How often all definitions are read, for the DDL that the log lacks and for privileges."""
CASCADE_PAUSE = 5
"""A continuous task waits this many times as long as the last load took before it follows a cascade with the next."""


class ShownColumn(NamedTuple):
    """A column as SHOW FULL COLUMNS has it. `is_filled`: old rows have a value if it is added."""

    name: str
    declaration: str
    collation: str | None
    is_generated: bool
    is_filled: bool


class TableDefinition(NamedTuple):
    """`text`: that of SHOW CREATE TABLE. `columns` include the invisible ones. Without `described` it has a problem."""

    text: str
    columns: Sequence[ShownColumn] = ()
    described: Relation | None = None
    layout: TableLayout | None = None
    cascades: Sequence[Cascade] = ()
    problem: str = ""

    @property
    def version(self) -> list[Any]:
        return self._build_version(len(self.columns))

    @property
    def generated(self) -> set[str]:
        return {column.name for column in self.columns if column.is_generated}

    def _build_version(self, count: int) -> list[Any]:
        key = self.described and self.described.primary_key
        visible = self.described.columns if self.described else {}
        columns = [(*column[:4], column.name in visible) for column in self.columns[:count]]
        return [count, zlib.crc32(msgspec.json.encode([key, columns]))]

    def extends(self, version: Sequence[Any]) -> bool:
        """Check whether the table has at most got new columns at its end since an earlier version."""
        return self._build_version(version[0]) == version

    @property
    def warning(self) -> str:
        """Say in which ways the copy may differ from the table."""
        warnings = []
        if parents := sorted({cascade.parent[1] for cascade in self.cascades}):
            warnings.append(
                f"its foreign key to {', '.join(parents)} has CASCADE or SET NULL, and the binary log lacks the rows "
                "that this changes. The table is therefore loaded again whenever such a key may have acted, and is "
                "behind until then; to avoid that, let the application change these rows itself"
            )
        if self.described and (
            hidden := [column.name for column in self.columns if column.name not in self.described.columns]
        ):
            warnings.append(f"the copy lacks the invisible columns {', '.join(hidden)}, as SELECT * does")
        return ". Also, ".join(warnings)


async def read_definition(db: Mysql, name: TableName, known: TableDefinition | None = None) -> TableDefinition | None:
    """Describe a table; None if there is none. `known` is returned if it is still right."""
    try:
        while (text := await _read_create_table(db, name)) != (known and known.text):
            known = await _describe_table(db, name, text)  # then look again, because DDL may have come in between
    except Permanent as error:
        if error.code == "source-missing":
            return None
        if error.code not in ("permission", "query"):
            raise
        grant = await explain_grant(db, "SELECT", db.quote_name(*name))
        return TableDefinition("", problem=grant if error.code == "permission" else str(error))
    return known


async def _read_create_table(db: Mysql, name: TableName) -> str:
    [[_, text, *_]] = await db.fetch_rows(f"SHOW CREATE TABLE {db.quote_name(*name)}")
    return re.sub(r" AUTO_INCREMENT=\d+", "", text)


async def _describe_table(db: Mysql, name: TableName, text: str) -> TableDefinition:
    quoted = db.quote_name(*name)
    engine = "".join(re.findall(r"^\) ENGINE=(\w+)", text, re.MULTILINE)[:1])
    if not text.startswith("CREATE TABLE") or engine.upper() in ("FEDERATED", "MRG_MYISAM", "CONNECT", "SPIDER"):
        return TableDefinition(text, problem="its rows are those of other tables; follow these, and exclude it")
    columns = []
    for column, declared, collation, null, _, default, extra, *_ in await db.fetch_rows(
        f"SHOW FULL COLUMNS FROM {quoted}"
    ):
        is_generated = re.search(r"(VIRTUAL|STORED) GENERATED", extra) is not None
        is_filled = is_generated or null == "NO" or default is not None
        columns.append(ShownColumn(column, declared, collation, is_generated, is_filled))
    try:
        described = await relation.describe_table(db, *name, ())
    except Permanent as error:
        if error.code != "field":
            raise
        remedy = f"run `ALTER TABLE {quoted} ALTER COLUMN ... SET VISIBLE`"
        return TableDefinition(text, problem=f"a column of its key is invisible; {remedy}")
    if described.keyless and engine != "InnoDB":
        return TableDefinition(text, problem=f"it has no key; run `ALTER TABLE {quoted} ADD PRIMARY KEY (...)`")
    return TableDefinition(text, columns, described, await read_layout(db, *name), [*parse_cascades(text, name[0])])


class CatalogNotes(msgspec.Struct):
    """What a checkpoint must remember about the tables. It is part of `ChangePosition.origin`.

    Attributes:
        skips: Table -> the place before which its events are skipped, and the one before which it is unknown whether
            its load contains them.
        reloads: Table -> why it must be loaded again, and whether later changes fit the visible copy.
        cascaded: The tables that a foreign key may have changed since their last load.
        partial: The tables for which the log has had an insert without all values.
        wide: Table -> the columns that need their `Column.fallback`.

    """

    skips: dict[str, tuple[LogOffset, LogOffset]] = {}
    reloads: dict[str, tuple[str, bool]] = {}
    cascaded: dict[str, str] = {}
    partial: list[str] = []
    wide: dict[str, list[str]] = {}


class LogCatalog:
    """The followed tables of a `database`, and those that their cascading foreign keys refer to, by folded names.

    `followed`: the folded name of a table -> its own. `pauses`: the task is continuous; see `CASCADE_PAUSE`.
    """

    def __init__(self, server: MysqlServer, database: str, position: ChangePosition, *, pauses: bool) -> None:
        self._server = server
        self._database = database
        self._states = position.tables
        self._pauses = pauses
        self.notes = position.origin["notes"] = msgspec.convert(position.origin.get("notes", {}), CatalogNotes)
        self.definitions: dict[TableName, TableDefinition] = {}
        self.followed: dict[TableName, str] = {}
        self.children: dict[TableName, list[tuple[TableName, Cascade]]] = {}
        self._loads: dict[str, tuple[float, float]] = {}
        """Table -> when its last load for a cascade was first and last seen."""
        self._refreshed_at: float | None = None

    def fold_name(self, name: TableName) -> TableName:
        return self._server.fold_name(name[0]), self._server.fold_name(name[1])

    async def list_tables(
        self, db: Mysql, names: Collection[str], known: Mapping[str, Any], reached: LogOffset
    ) -> dict[str, TableInfo]:
        """Follow these tables from now on, and return the loads that are due. See `LogSource.list_tables`."""
        before = self.followed.keys() & self.definitions.keys()
        is_first = self._refreshed_at is None
        self.followed = {self.fold_name((self._database, name)): name for name in names}
        for name, state in self._states.items():  # the log may still have changes of a table that is gone
            if state.live:
                self.followed.setdefault(self.fold_name((self._database, name)), name)
        if is_due := self._refreshed_at is None or time.monotonic() - self._refreshed_at >= REFRESH_SECONDS:
            self._refreshed_at = time.monotonic()
        for name in names:
            if (key := self.fold_name((self._database, name))) not in before:
                self.definitions.pop(key, None)
            if is_due or key not in self.definitions or self.definitions[key].problem:
                await self.refresh_table(db, key)
            if key not in before and key in self.definitions:
                if known.get(name) is not None:
                    await self._compare_versions(db, key, known[name])
                elif name not in known and (known or not is_first):
                    await self._skip_events(db, name)
        await self._find_parents(db, refresh=is_due)
        notes = self.notes
        definitions = self.definitions
        notes.skips = {name: places for name, places in notes.skips.items() if reached < places[1]}
        reloads = {**self._take_cascades(), **notes.reloads}
        notes.reloads = {}
        return {
            name: _build_info(definitions[key], Reload(name, *reloads[name]) if name in reloads else None)
            for name in names
            if (key := self.fold_name((self._database, name))) in definitions
        }

    async def refresh_table(self, db: Mysql, key: TableName) -> None:
        """Read a definition again, and request a load if its changes need one."""
        old = self.definitions.get(key)
        if (new := await read_definition(db, key, old)) is None:
            self.definitions.pop(key, None)
        else:
            self.definitions[key] = new
        if key in self.followed and old is not None and new is not old:
            await self._compare_versions(db, key, old.version)

    async def _compare_versions(self, db: Mysql, key: TableName, version: Sequence[Any]) -> None:
        name = self.followed[key]
        new = self.definitions.get(key)
        if new is None or not new.extends(version):
            await self.discard_events(db, name, "its columns or its key have changed" if new else "it was replaced")
        elif any(column.is_filled for column in new.columns[version[0] :]):
            self.request_load(name, "a column was added with a default")

    async def apply_ddl(self, db: Mysql, statement: Statement, offset: LogOffset) -> None:
        """Take note of DDL at this place of the log."""
        keys = [*map(self.fold_name, statement.tables)]
        if statement.kind == "drops database":
            keys = [key for key in self.definitions if key[0] == self._server.fold_name(statement.name)]
        for key in keys:
            if key in self.definitions or key in self.followed:
                await self.refresh_table(db, key)
            name = self.followed.get(key)
            if name is None or statement.kind == "keeps rows" or self.skips_event(name, offset):
                continue
            if statement.kind == "changes rows":
                self.request_load(name, f"of the statement {statement.summary}")
            else:
                await self.discard_events(db, name, f"of the statement {statement.summary}")
        await self._find_parents(db, refresh=False)
        for key in self.children.keys() & keys if statement.kind != "keeps rows" else ():
            self.note_cascades(key, lambda _: True)  # its earlier changes may have had another name, or other keys

    def skips_event(self, table: str, offset: LogOffset) -> bool:
        """Check whether a load takes the place of a table's changes in the transaction that begins here."""
        if not self.notes.reloads.get(table, ("", True))[1]:  # its visible copy must get nothing after the gap
            return True
        if self.is_waiting(table) and _is_keyless(self.definitions.get(self.fold_name((self._database, table)))):
            return True
        if (places := self.notes.skips.get(table)) is None or offset >= places[1]:
            return False
        if offset >= places[0]:
            self.notes.reloads[table] = "it has no key, and was changed just as its load began", False
        return True

    def forget_offsets(self) -> None:
        """Load the tables again whose `skips` are places in the log of another server."""
        self.notes.reloads |= dict.fromkeys(self.notes.skips, ("the server has failed over during its load", False))
        self.notes.skips = {}

    def is_waiting(self, table: str) -> bool:
        """Check whether a load of the table has yet to read its first page."""
        state = self._states.get(table)
        return state is not None and bool(state.load) and state.ranges is None

    def request_load(self, table: str, reason: str) -> None:
        """Have a table loaded again, while its visible copy keeps getting changes."""
        if not self.is_waiting(table):
            self.notes.reloads.setdefault(table, (reason, True))

    async def discard_events(self, db: Mysql, table: str, reason: str) -> None:
        """Have a table loaded again, and skip its events up to the present end of the log."""
        self.notes.reloads[table] = reason, False
        await self._skip_events(db, table)

    async def _skip_events(self, db: Mysql, table: str) -> None:
        end = await self._server.find_log_end(db)
        self.notes.skips[table] = end, end

    # ---- foreign keys

    async def _find_parents(self, db: Mysql, *, refresh: bool) -> None:
        self.children = {}
        keys = [*self.followed]
        for key in keys:
            if key not in self.followed and (refresh or key not in self.definitions):
                await self.refresh_table(db, key)
            for cascade in self.definitions[key].cascades if key in self.definitions else ():
                if (parent := self.fold_name(cascade.parent)) not in self.children and parent not in self.followed:
                    keys.append(parent)
                self.children.setdefault(parent, []).append((key, cascade))
        self.definitions = {key: self.definitions[key] for key in keys if key in self.definitions}

    def note_cascades(self, parent: TableName, acts: Callable[[Cascade], bool]) -> bool:
        """Note the tables that a change of `parent` may have changed. Returns whether there are new ones."""
        count = len(self.notes.cascaded)
        for key in self._list_descendants([child for child, cascade in self.children[parent] if acts(cascade)]):
            if (name := self.followed.get(key)) is not None and not self.is_waiting(name):
                self.notes.cascaded.setdefault(name, parent[1])
        return len(self.notes.cascaded) > count

    def _list_descendants(self, keys: list[TableName]) -> Iterator[TableName]:
        for key in keys:
            yield key
            keys += [child for child, _ in self.children.get(key, ()) if child not in keys]

    def _take_cascades(self) -> dict[str, tuple[str, bool]]:
        """A load that has begun goes on first. It would otherwise never end on a table that is in use."""
        now = time.monotonic()
        due = {}
        for name, (began, seen) in [*self._loads.items()]:
            is_loading = name in self._states and self._states[name].load
            self._loads[name] = began, now if is_loading else seen
        for name, parent in [*self.notes.cascaded.items()]:
            began, seen = self._loads.get(name, (0, 0))
            is_paused = self._pauses and now < seen + CASCADE_PAUSE * (seen - began)
            if name not in self._states or not (self._states[name].load or is_paused):
                due[name] = (f"a foreign key may have passed on a change of {parent}", True)
                self._loads[name] = (now, now)
                del self.notes.cascaded[name]
        return due


def _is_keyless(definition: TableDefinition | None) -> bool:
    return definition is not None and definition.described is not None and definition.described.keyless


def _build_info(definition: TableDefinition, reload: Reload | None) -> TableInfo:
    return TableInfo(definition.version, reload, definition.problem, definition.warning, _is_keyless(definition))
