"""Knows the columns that the tables of MySQL or MariaDB have at the current place of the binary log.

By default the log names no columns, and the catalogue only has the present ones. So the checkpoint keeps the form of
each table, and `forms` applies each ALTER TABLE to it. The log has a statement before the events that need it.

The catalogue checks that work: once the log has reached it, the two must agree. If they do not, or if a statement is
not understood, the table is loaded again. It gets the form of the catalogue, and its events are skipped up to the place
at which that was read.
"""

import re
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node._plugin.changes import ChangePosition, Renames
from collect_node.plugin import Permanent
from plugins.changes.log import Reload, TableInfo
from plugins.changes.packing import pack_definition, unpack_definition
from plugins.mysql.binlog_members import parse_members
from plugins.mysql.binlog_rows import DeclaredColumn, TableLayout, build_layout, read_layout
from plugins.mysql.columns import FormColumn, ServerRules, UnknownSyntax, normalize_declaration
from plugins.mysql.dialect import Mysql
from plugins.mysql.forms import FormChange, TableForm, apply_clauses, is_column_clause
from plugins.mysql.position import LogOffset
from plugins.mysql.server import MysqlServer, explain_grant
from plugins.mysql.statements import Cascade, Statement, TableName, parse_cascades
from plugins.mysql.transactions import Executed
from plugins.sql.database import Row
from plugins.sql.reading import relation
from plugins.sql.reading.relation import Relation

REFRESH_SECONDS = 30.0
"""How often all definitions are read, for the DDL that the log lacks and for privileges."""
CASCADE_PAUSE = 5
"""A continuous task waits this many times as long as the last load took before it follows a cascade with the next."""


class TableDefinition(NamedTuple):
    """A table as the server defines it.

    `text`: the result of SHOW CREATE TABLE. Without `form`, `described` and `layout` it has a problem.
    `key_defaults`: see `TableOrigin`.
    """

    text: str
    form: TableForm | None = None
    described: Relation | None = None
    layout: TableLayout | None = None
    cascades: Sequence[Cascade] = ()
    problem: str = ""
    key_defaults: tuple[tuple[str, str], ...] = ()

    @property
    def columns(self) -> Sequence[FormColumn]:
        """The declared columns, including the invisible ones."""
        return self.form.columns[: len(self.form.columns) - self.form.hidden] if self.form else ()

    @property
    def version(self) -> int:
        columns = [(column.name, column.storage) for column in self.columns]
        return zlib.crc32(msgspec.json.encode([self.form and self.form.key, columns]))

    @property
    def generated(self) -> set[str]:
        return {column.name for column in self.columns if column.is_generated}

    @property
    def warning(self) -> str:
        """Say in which ways the copy may differ from the table."""
        parents = sorted({cascade.parent[1] for cascade in self.cascades})
        if not parents:
            return ""
        return (
            f"its foreign key to {', '.join(parents)} has CASCADE or SET NULL, and the binary log lacks the rows "
            "that this changes. The table is therefore loaded again whenever such a key may have acted, and is "
            "behind until then; to avoid that, let the application change these rows itself"
        )


async def read_definition(db: Mysql, name: TableName, known: TableDefinition | None = None) -> TableDefinition | None:
    """Describe a table; None if there is none. `known` is returned if it is still right."""
    try:
        while True:
            text = await _read_create_table(db, name)
            if known is not None and text == known.text:
                return known
            known = await _describe_table(db, name, text)  # then look again, because DDL may have come in between
    except Permanent as error:
        if error.code == "source-missing":
            return None
        if error.code not in ("permission", "query"):
            raise
        grant = await explain_grant(db, "SELECT", db.quote_name(*name))
        return TableDefinition("", problem=grant if error.code == "permission" else str(error))


async def _read_create_table(db: Mysql, name: TableName) -> str:
    _, text, *_ = (await db.catalog.fetch_definition("TABLE", db.quote_name(*name))).values()
    return re.sub(r" AUTO_INCREMENT=\d+", "", text)


async def _describe_table(db: Mysql, name: TableName, text: str) -> TableDefinition:
    """Describe a table, or say why it cannot be followed. `text`: the result of SHOW CREATE TABLE."""
    quoted = db.quote_name(*name)
    engine = "".join(re.findall(r"^\) ENGINE=(\w+)", text, re.MULTILINE)[:1])
    if not text.startswith("CREATE TABLE") or engine.upper() in ("FEDERATED", "MRG_MYISAM", "CONNECT", "SPIDER"):
        return TableDefinition(text, problem="its rows are those of other tables; follow these, and exclude it")

    shown = await db.fetch_rows(f"SHOW FULL COLUMNS FROM {quoted}")
    described = await relation.describe_table(db, *name, ())
    if described.keyless and engine != "InnoDB":
        return TableDefinition(text, problem=f"it has no key; run `ALTER TABLE {quoted} ADD PRIMARY KEY (...)`")

    layout = await read_layout(db, *name)
    cascades = list(parse_cascades(text, name[0]))
    columns = _list_form_columns(shown, described, layout)
    options = re.search(r"^\).* DEFAULT CHARSET=(\w+)(?: COLLATE=(\w+))?", text, re.MULTILINE)
    collation = (options[2] or options[1]) if options else ""
    form = TableForm(columns, layout.hidden, described.primary_key, collation, bool(cascades))
    return TableDefinition(text, form, described, layout, cascades, key_defaults=_list_key_defaults(shown, form.key))


def _list_key_defaults(shown: Sequence[Row], key: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Pair the columns of the key that have a default with its SQL. `shown`: the rows of SHOW FULL COLUMNS."""
    defaults = []
    for column, _, _, _, _, default, extra, *_ in shown:
        if column in key and isinstance(default, str):
            is_expression = "DEFAULT_GENERATED" in extra or default.endswith(")")
            defaults.append((column, default if is_expression else f"'{default}'"))
    return tuple(defaults)


def _list_form_columns(shown: Sequence[Row], described: Relation, layout: TableLayout) -> list[FormColumn]:
    """List the declared columns, and then MariaDB's hidden ones. `shown`: the rows of SHOW FULL COLUMNS."""
    ends = {column.name for column in layout.columns if column.is_row_end}
    columns = []
    for name, declared, collation, null, _, _, extra, *_ in shown:
        is_copied = name in described.columns
        column = FormColumn(
            name,
            normalize_declaration(declared),
            collation or "",
            is_json=bool(collation) and is_copied and described.columns[name].declaration == "json",
            is_generated=re.search(r"(VIRTUAL|STORED) GENERATED", extra) is not None,
            is_copied=is_copied,
            is_row_end=name in ends,
            is_nullable=null != "NO",
            is_counter="auto_increment" in extra,
        )
        columns.append(column)

    hidden = layout.columns[len(layout.columns) - layout.hidden :]
    return columns + [
        FormColumn(own.name, own.declaration, is_copied=False, is_row_end=own.is_row_end) for own in hidden
    ]


async def _build_definition(db: Mysql, name: str, form: TableForm) -> TableDefinition:
    """Describe a table in a form that the catalogue no longer has."""
    declared = [
        DeclaredColumn(own.name, own.declaration, "" if own.charset == "binary" else own.charset, own.is_row_end)
        for own in form.columns
    ]
    members = {
        own.name: parse_members(own.declaration, own.charset)
        for own in declared
        if own.declaration.startswith(("enum", "set"))
    }
    columns = {
        own.name: db.catalog.build_column(own.name, own.declaration, own.collation, is_json=own.is_json)
        for own in form.columns
        if own.is_copied
    }
    described = Relation(name=name, source="", columns=columns, primary_key=form.key, keyless=not form.key)
    return TableDefinition("", form, described, await build_layout(db, declared, form.hidden, members))


class CatalogNotes(msgspec.Struct):
    """What a checkpoint must remember about the tables. It is part of `ChangePosition.origin`.

    Attributes:
        skips: Table -> the place before which its events are skipped, and the one before which it is unknown whether
            its load contains them.
        reloads: Table -> why it must be loaded again, and whether later changes fit the visible copy.
        cascaded: The tables that a foreign key may have changed since their last load.
        partial: The tables for which the log has had an insert without all values.
        wide: Table -> the columns that need their `Column.fallback`.
        adopted: Table -> the place at which its form was taken from the catalogue, until the log is there.
        forms: Table -> its packed `TableForm` at this place of the log.
        first_look: The end of the log when the first forms had been read. They may or may not show earlier DDL.

    """

    skips: dict[str, tuple[LogOffset, LogOffset]] = {}
    reloads: dict[str, tuple[str, bool]] = {}
    cascaded: dict[str, str] = {}
    partial: list[str] = []
    wide: dict[str, list[str]] = {}
    adopted: dict[str, LogOffset] = {}
    forms: dict[str, str] = {}
    first_look: LogOffset | None = None


class Redefinition(NamedTuple):
    """A table has got other columns or a `new_name`, and its values are known."""

    table: str
    change: FormChange
    new_name: str = ""

    @property
    def changes_names(self) -> bool:
        return bool(self.new_name or self.change.renamed or self.change.dropped)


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
        self._rules: ServerRules | None = None
        self._new_names: set[str] = set()
        """The tables that have got their forms by a RENAME since the last look."""
        self._logged: dict[str, tuple[str, TableDefinition | None, TableDefinition]] = {}
        """Table -> a packed form, the catalogue's definition at that time, and the definition for that form."""
        self._checks: dict[str, tuple[TableDefinition, LogOffset]] = {}
        """Table -> a definition that differs from its form, and the place at which the two must agree."""

    def fold_name(self, name: TableName) -> TableName:
        return self._server.fold_name(name[0]), self._server.fold_name(name[1])

    async def list_tables(
        self, db: Mysql, names: Collection[str], known: Mapping[str, Any], reached: LogOffset
    ) -> dict[str, TableInfo]:
        """Follow these tables from now on, and return the loads that are due. See `LogSource.list_tables`."""
        before = self.followed.keys() & self.definitions.keys()
        is_first_look = self._refreshed_at is None and not known
        self._follow_tables(names)
        is_due = self._refreshed_at is None or time.monotonic() - self._refreshed_at >= REFRESH_SECONDS
        if is_due:
            self._refreshed_at = time.monotonic()

        for name in names:
            key = self.fold_name((self._database, name))
            if key not in before:
                self.definitions.pop(key, None)
            if is_due or key not in self.definitions or self.definitions[key].problem:  # a problem may be fixed by now
                await self.refresh_table(db, key)
            if is_first_look:
                self._adopt_form(name)
            else:
                await self._update_form(db, name, reached, is_known=name in known)
        if is_first_look:
            self.notes.first_look = await self._server.find_log_end(db)

        self._forget_other_forms()
        await self._find_parents(db, refresh=is_due)
        self._forget_passed_places(reached)
        return self._take_infos(names)

    def _follow_tables(self, names: Collection[str]) -> None:
        self.followed = {self.fold_name((self._database, name)): name for name in names}
        for name, state in self._states.items():  # the log may still have changes of a table that is gone
            if state.live:
                self.followed.setdefault(self.fold_name((self._database, name)), name)

    async def _update_form(self, db: Mysql, name: str, reached: LogOffset, *, is_known: bool) -> None:
        """Check the form of a table, or take it from the catalogue. `is_known`: an earlier look has had this name."""
        has_form = name in self.notes.forms
        if has_form and (is_known or name in self._new_names):
            await self._check_form(db, name, reached)
        elif is_known and self._get_present_form(name):
            await self.discard_events(db, name, "it was replaced")
        else:
            await self._skip_events(db, name)

    def _forget_other_forms(self) -> None:
        """Keep only the forms of the followed tables."""
        self._new_names = set()
        kept = set(self.followed.values())
        self.notes.forms = {name: form for name, form in self.notes.forms.items() if name in kept}
        self._logged = {name: logged for name, logged in self._logged.items() if name in kept}

    def _forget_passed_places(self, reached: LogOffset) -> None:
        notes = self.notes
        notes.adopted = {name: place for name, place in notes.adopted.items() if reached < place}
        notes.skips = {name: places for name, places in notes.skips.items() if reached < places[1]}

    def _take_infos(self, names: Collection[str]) -> dict[str, TableInfo]:
        """Describe each of the tables that exists, with the loads that are due. These then count as requested."""
        reloads = {**self._take_cascades(), **self.notes.reloads}
        self.notes.reloads = {}

        infos = {}
        for name in names:
            definition = self._get_present(name)
            if definition is not None:
                infos[name] = _build_info(definition, Reload(name, *reloads[name]) if name in reloads else None)
        return infos

    async def refresh_table(self, db: Mysql, key: TableName) -> None:
        """Read the definition that a table has now."""
        new = await read_definition(db, key, self.definitions.get(key))
        if new is None:
            self.definitions.pop(key, None)
        else:
            self.definitions[key] = new

    # ---- forms

    def _get_present(self, table: str) -> TableDefinition | None:
        return self.definitions.get(self.fold_name((self._database, table)))

    def _get_present_form(self, table: str) -> TableForm | None:
        present = self._get_present(table)
        return present.form if present else None

    def _adopt_form(self, table: str) -> None:
        self._checks.pop(table, None)
        form = self._get_present_form(table)
        if form is None:
            self.notes.forms.pop(table, None)
        else:
            self.notes.forms[table] = pack_definition(form)

    def get_logged(self, table: str) -> TableDefinition | None:
        """Return the result of `describe_logged` if it is at hand, which needs no connection."""
        packed, present, logged = self._logged.get(table, ("", None, None))
        return logged if packed == self.notes.forms.get(table) and present is self._get_present(table) else None

    async def describe_logged(self, db: Mysql, table: str) -> TableDefinition | None:
        """Describe a followed table as it is at this place of the log; None if that is unknown."""
        logged = self.get_logged(table)
        if logged is not None or table not in self.notes.forms:
            return logged

        form = unpack_definition(self.notes.forms[table], TableForm)
        logged = present = self._get_present(table)
        if logged is None or logged.form is None or not logged.form.matches(form):
            logged = await _build_definition(db, table, form)
        self._logged[table] = self.notes.forms[table], present, logged
        return logged

    async def _check_form(self, db: Mysql, table: str, reached: LogOffset) -> None:
        """Request a load if the log has reached a definition of the catalogue, and has not led to its form."""
        present = self._get_present(table)
        if present is None or present.form is None or await self.describe_logged(db, table) is present:
            self._checks.pop(table, None)
            return
        if table not in self._checks or self._checks[table][0] is not present:
            self._checks[table] = present, await self._server.find_log_end(db)
        if reached >= self._checks[table][1]:
            await self.discard_events(db, table, "its columns or its key differ from what the log says")

    async def apply_ddl(self, db: Mysql, step: Executed, offset: LogOffset) -> Sequence[Reload | Redefinition]:
        """Take note of DDL at this place of the log, and return what it means for the followed tables."""
        statement = step.statement
        keys = list(map(self.fold_name, statement.tables))
        if statement.kind == "drops database":
            keys = [
                key for key in {*self.definitions, *self.followed} if key[0] == self._server.fold_name(statement.name)
            ]
        for key in keys:
            if key in self.definitions or key in self.followed:
                await self.refresh_table(db, key)

        results = await self._follow_statement(db, step, keys, offset)
        if results is None:
            for name in filter(None, map(self.followed.get, keys)):
                await self._give_up_form(db, name, statement, offset)

        await self._find_parents(db, refresh=False)
        is_harmless = results is not None and not any(isinstance(own, Reload) or own.changes_names for own in results)
        # DDL that "keeps rows", such as CREATE INDEX, at most appends columns that are NULL.
        if not is_harmless and statement.kind != "keeps rows":
            for key in self.children.keys() & keys:
                self.note_cascades(key, lambda _: True)  # its earlier changes may have had another name, or other keys
        return results or ()

    async def _follow_statement(
        self, db: Mysql, step: Executed, keys: Sequence[TableName], offset: LogOffset
    ) -> list[Reload | Redefinition] | None:
        """Apply a statement to the form of its table. Returns None if that is not possible."""
        statement, query = step
        name = self.followed.get(keys[0], "") if keys else ""
        is_known = name in self.notes.forms and offset >= (self.notes.first_look or offset)
        # A statement with an `error_code` has failed, and may be partly done.
        if not is_known or query.error_code or self._is_before_form(name, offset):
            return None

        form = unpack_definition(self.notes.forms[name], TableForm)
        if statement.only_renames:
            return self._rename_table(name, form, statement.tables[1])
        if not statement.clauses or len(keys) > 1:  # it is no ALTER TABLE, or involves a second table
            return None
        try:
            change = apply_clauses(form, statement.clauses, await self._read_rules(db), query.sql_mode)
        except UnknownSyntax:
            return None
        return self._record_change(name, form, change)

    def _record_change(self, name: str, old: TableForm, change: FormChange) -> list[Reload | Redefinition]:
        """Store the new form of a table, and return what the change means for its copy."""
        self.notes.forms[name] = pack_definition(change.form)
        if wide := self.notes.wide.get(name):
            self.notes.wide[name] = [change.renamed.get(own, own) for own in wide if own not in change.dropped]

        if change.reason:
            is_compatible = change.is_compatible and not (change.dropped or change.renamed or change.widened)
            only_adds_or_drops = change.keeps_old_values and not change.renamed
            return [Reload(name, change.reason, is_compatible, only_adds_or_drops=only_adds_or_drops)]
        is_same = change.form.matches(old) and not (change.dropped or change.renamed)
        return [] if is_same else [Redefinition(name, change)]

    def _rename_table(self, name: str, form: TableForm, new: TableName) -> list[Reload | Redefinition] | None:
        """Pass the form of a table on to its new name. None: it must be loaded instead.

        That is so for a table that takes the place of another, or whose place is taken.
        """
        key = self.fold_name(new)
        new_name = self.followed.get(key, key[1])
        is_moved = key[0] != self._server.fold_name(self._database)
        if is_moved or form.may_cascade or new_name in self._states or self._get_present(name):
            return None
        notes = self.notes
        if name in notes.reloads or name in notes.skips:
            return None

        notes.forms[new_name] = notes.forms[name]
        notes.skips.pop(new_name, None)
        notes.adopted.pop(new_name, None)
        notes.wide[new_name] = notes.wide.get(name, [])
        if name in notes.partial:
            notes.partial.append(new_name)
        self._new_names.add(new_name)
        return [Redefinition(name, FormChange(form), new_name)]

    async def _give_up_form(self, db: Mysql, name: str, statement: Statement, offset: LogOffset) -> None:
        """Request a load for a statement that was not followed, unless it is harmless or a load takes its place."""
        reason = f"of the statement {statement.summary}"
        if self._is_before_form(name, offset):
            return
        if statement.kind in ("changes table", "drops database") or any(map(is_column_clause, statement.clauses)):
            await self.discard_events(db, name, reason)
        elif statement.kind == "changes rows":
            self.request_load(name, reason)

    def _is_before_form(self, table: str, offset: LogOffset) -> bool:
        """Check whether the form of a table was read from the catalogue after the statement at this place."""
        return table in self.notes.adopted and offset < self.notes.adopted[table]

    async def _read_rules(self, db: Mysql) -> ServerRules:
        if self._rules is None:
            defaults = {charset: collation for charset, _, collation, *_ in await db.fetch_rows("SHOW CHARACTER SET")}
            self._rules = ServerRules(self._server.is_mariadb, defaults)
        return self._rules

    # ---- loads

    def skips_event(self, table: str, offset: LogOffset) -> bool:
        """Check whether a load takes the place of a table's changes in the transaction that begins here."""
        _, is_compatible = self.notes.reloads.get(table, ("", True))
        if not is_compatible:  # its visible copy must get nothing after the gap
            return True
        if self.is_waiting(table) and _is_keyless(self.definitions.get(self.fold_name((self._database, table)))):
            return True

        places = self.notes.skips.get(table)
        if places is None or offset >= places[1]:
            return False
        if offset >= places[0]:
            self.notes.reloads[table] = "it has no key, and was changed just as its load began", False
        return True

    def forget_offsets(self) -> None:
        """Load the tables again whose `skips` are places in the log of another server."""
        self.notes.reloads |= dict.fromkeys(self.notes.skips, ("the server has failed over during its load", False))
        for name in {*self.notes.skips, *self.notes.adopted}:
            self.notes.forms.pop(name, None)
        self.notes.skips = {}
        self.notes.adopted = {}
        self.notes.first_look = None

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
        """Give a table the form that it has at the end of the log, and skip its events up to there."""
        while True:
            present = self._get_present(table)
            end = await self._server.find_log_end(db)
            await self.refresh_table(db, self.fold_name((self._database, table)))
            if self._get_present(table) == present:
                break
        self._adopt_form(table)
        self.notes.skips[table] = end, end
        self.notes.adopted[table] = end

    # ---- foreign keys

    async def _find_parents(self, db: Mysql, *, refresh: bool) -> None:
        """Find the tables from which a foreign key can cascade to a followed one, and keep only their definitions."""
        self.children = {}
        keys = list(self.followed)
        for key in keys:  # it grows by the parents that are found
            if key not in self.followed and (refresh or key not in self.definitions):
                await self.refresh_table(db, key)
            if key not in self.definitions:
                continue

            for cascade in self.definitions[key].cascades:
                parent = self.fold_name(cascade.parent)
                if parent not in self.children and parent not in self.followed:
                    keys.append(parent)
                self.children.setdefault(parent, []).append((key, cascade))

        self.definitions = {key: self.definitions[key] for key in keys if key in self.definitions}

    def note_cascades(self, parent: TableName, acts: Callable[[Cascade], bool]) -> bool:
        """Note the tables that a change of `parent` may have changed. Returns whether there are new ones."""
        count = len(self.notes.cascaded)
        for key in self._list_descendants([child for child, cascade in self.children[parent] if acts(cascade)]):
            name = self.followed.get(key)
            if name is not None and not self.is_waiting(name):
                self.notes.cascaded.setdefault(name, parent[1])
        return len(self.notes.cascaded) > count

    def _list_descendants(self, keys: list[TableName]) -> Iterator[TableName]:
        for key in keys:
            yield key
            keys += [child for child, _ in self.children.get(key, ()) if child not in keys]

    def _take_cascades(self) -> dict[str, tuple[str, bool]]:
        """Return the loads that are due because of cascades.

        A load that has begun goes on first. It would otherwise never end on a table that is in use.
        """
        now = time.monotonic()
        due = {}
        for name, (began, seen) in list(self._loads.items()):
            is_loading = name in self._states and self._states[name].load
            self._loads[name] = began, now if is_loading else seen

        for name, parent in list(self.notes.cascaded.items()):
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
    """Describe a table for the follower.

    A table of MySQL has no id. After a statement that was not followed, it may be any other one.
    """
    info = TableInfo(definition.version, reload, definition.problem, definition.warning, _is_keyless(definition))
    return info._replace(renames=Renames(is_replaced=reload is not None and not reload.compatible))
