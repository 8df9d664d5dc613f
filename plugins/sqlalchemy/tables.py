"""Creates and changes a destination table, and writes its rows.

DDL runs on a second connection, while the first one holds the lock of the state. So it does not matter whether the
database commits DDL by itself. The state records each change before it is made, and any writer completes it.

SQL has no portable way to change the type of a column. So the sink saves the rows as chunks, creates the table again
(the step "create"), and puts the rows back (the step "restore"). It does that only to tables that it has made.
"""

import contextlib
import datetime as dt
import hashlib
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

import sqlalchemy as sa
from msgspec.structs import replace

from collect_node._data.values import build_converter
from collect_node._plugin.copies import BATCH_BYTES
from collect_node._plugin.evolution import build_twin_error
from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import LOST_DEFINITIONS
from collect_node._plugin.tables import (
    merge_fields,
)
from collect_node.plugin import Field, Permanent, PluginContext, Record, Schema
from plugins.shared.tables.defaults import is_constant
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.scopes import (
    build_collation_error,
    build_missing_column_error,
    name_main_task,
    name_shared_owner,
)
from plugins.sqlalchemy.columns import build_loader, declare_column, dump_value, is_text_column, select_records
from plugins.sqlalchemy.connection import describe_error
from plugins.sqlalchemy.definitions import has_triggers_or_grants
from plugins.sqlalchemy.reading import describe_table, reflect_table, split_records
from plugins.sqlalchemy.state import Chunk, CommitFirst, DestinationState, DestinationStore, SinkTableState

_MAX_PARAMETERS = 200
"""Of a statement that looks up keys. Firebird nests a list of conditions, and limits the depth."""


class _Declared(sa.types.UserDefinedType[Any]):
    cache_ok = True

    def __init__(self, declaration: str) -> None:
        self.declaration = declaration

    def get_col_spec(self, **_: Any) -> str:
        return self.declaration


def define_table(dialect: sa.Dialect, schema: str | None, name: str, own: SinkTableState) -> sa.Table:
    declared = {column.name: _Declared(declare_column(column, own.key, dialect)) for column in own.columns}
    names = {name.lower(): name for name in declared}
    key = [sa.PrimaryKeyConstraint(*(names[name.lower()] for name in own.key))] if own.key else []
    columns = [sa.Column(name, kind, autoincrement=False) for name, kind in declared.items()]
    return sa.Table(name, sa.MetaData(), *columns, *key, schema=schema)


def merge_columns(stored: Sequence[Field], new: Sequence[Field]) -> list[Field]:
    """Apply `merge_fields` to names that ignore case. A stored column stays as nullable as it is."""
    nullable = {field.name: field.nullable for field in (*new, *stored)}
    return [replace(field, nullable=nullable[field.name]) for field in merge_fields(stored, new, str.lower)]


def build_chunk(fields: Sequence[Field], columns: Iterable[Iterable[Any]]) -> Chunk:
    texts = [[dump_value(value, field.type) for value in values] for field, values in zip(fields, columns, strict=True)]
    return Chunk(list(fields), list(zip(*texts, strict=True)))


class DestinationTable:
    """One table, as a transaction sees it. `schema` has its columns, with the types of the values in them."""

    def __init__(self, store: DestinationStore, context: PluginContext, state: DestinationState, name: str) -> None:
        self._store = store
        self._db = store.db
        self._context = context
        self._state = state
        self.name = name

        self.own = state.tables.setdefault(name.lower(), SinkTableState())
        self.table = reflect_table(store.db, store.schema, name)
        self.stored = Schema() if self.table is None else describe_table(store.db, self.table)

        made = {field.name.lower(): field for field in self.own.columns}
        self.foreign = {field.name for field in self.stored.fields if field.name.lower() not in made}
        fields = tuple(made.get(field.name.lower(), field) for field in self.stored.fields)
        # While its rows are `saved` as chunks, the table is being created again, so only the state has its columns.
        self.schema = Schema(tuple(self.own.columns) if self.own.saved else fields, self.stored.key)
        self._columns = {} if self.table is None else {column.name.lower(): column for column in self.table.columns}

        self.own_rows: list[sa.ColumnElement[bool]] = []
        """The conditions for the rows that the sink may count and delete."""
        if context.scope and self.table is not None:
            scope_column = self._columns.get(context.scope.column)
            if scope_column is None or not is_text_column(scope_column):
                raise build_missing_column_error(name, context.scope)
            self.own_rows = [scope_column == context.scope.value]

    def count_rows(self, limit: int | None) -> int:
        if self.table is None:
            return 0
        own = self.own_rows
        rows = (
            sa.select(sa.literal_column("1").label("one"))
            .select_from(self.table)
            .where(*own)
            .limit(limit)
            .subquery("counted")
        )
        return self._db.scalar(sa.select(sa.func.count()).select_from(rows)) or 0

    def is_foreign(self, task: str) -> bool:
        return not self._context.scope and self.own.owner != task and self.count_rows(1) > 0

    def admit_scope(self, task: str) -> None:
        """Raise CommitFirst until the scopes of a task own the table, or Permanent if they must not write there."""
        owner = name_shared_owner(task)
        if self.own.owner == owner:
            return

        has_rows = self.table is not None and self._db.scalar(sa.select(sa.func.count()).select_from(self.table))
        has_other_owner = self.own.owner not in ("", name_main_task(task))
        if has_rows or has_other_owner or self.name.lower().startswith(INTERNAL_PREFIX):
            raise Permanent(
                f"table {self.name!r} belongs to another task or has rows from elsewhere, "
                f"so {self._context.scope.noun}s cannot write there; choose another table",
                code="table-taken",
            )
        self.own.owner = owner
        raise CommitFirst  # this transaction has read the table, so DDL on the second connection would wait for it

    def require_exact_scope(self) -> None:
        if self.own_rows:
            stored = self._db.scalar(
                sa.select(self._columns[self._context.scope.column]).where(*self.own_rows).limit(1)
            )
            if stored not in (None, self._context.scope.value):
                raise build_collation_error(self.name, self._context.scope)

    @property
    def has_foreign_rules(self) -> bool:
        """Whether it has columns, indexes or constraints that the sink has not made."""
        table = self.table
        if table is None:
            return False
        indexes = [index for index in table.indexes if str(index.name).lower() != _name_scope_index(self.name)]
        has_index = any(not index.unique or list(index.columns) != list(table.primary_key) for index in indexes)
        return bool(self.foreign or has_index or len(table.constraints) > 1 or not self.own.is_made)

    # ---- the definition

    def prepare_columns(self, fields: Sequence[Field], key: Sequence[str], *, starts_over: bool = False) -> None:
        """Raise CommitFirst until the table has the columns. `starts_over`: its rows and its types need not be kept."""
        own = self.own
        columns = merge_columns((), fields)
        has_no_definition = not own.columns if own.step else self.table is None
        if not columns and has_no_definition:
            return  # also if another writer has begun to create the table: only it knows the columns

        if own.step:
            self._continue_creation(columns, key)
        elif self.table is None:
            self._refuse_case_twin()
            if not self._context.scope:
                own.owner = ""
            own.step = "create"
            own.is_made = True
        elif not self._change_columns(fields, key, starts_over=starts_over):
            return
        raise CommitFirst

    def _change_columns(self, fields: Sequence[Field], key: Sequence[str], *, starts_over: bool) -> bool:
        """Take the next step that brings an existing table to these columns. Returns False if none is left."""
        own = self.own
        starts_over = starts_over and own.is_made and bool(fields) and not self._context.scope
        if starts_over:
            wanted = replace(own, columns=merge_columns((), list(fields)), key=list(key))
        else:
            foreign = {name.lower() for name in self.foreign}
            added = [field for field in fields if field.name.lower() not in foreign]
            wanted = replace(own, columns=merge_columns(own.columns, added))

        if self._needs_new_table(wanted):
            self._save_rows(wanted, starts_over=starts_over)
        elif wanted.columns != own.columns:  # the state records new columns before they are added
            own.columns = wanted.columns
        else:
            return self._add_columns()
        return True

    def _refuse_case_twin(self) -> None:
        for existing in sa.inspect(self._db).get_table_names(self._store.schema):
            if existing.casefold() == self.name.casefold():
                raise build_twin_error("table", self.name, existing)

    def _needs_new_table(self, wanted: SinkTableState) -> bool:
        """Check whether the key or the declaration of an existing column must change."""

        def declare_columns(table: SinkTableState) -> set[tuple[str, str, Any]]:
            """The text of a key must be the same for equal values, so its scale counts too."""
            declared = set[tuple[str, str, Any]]()
            for column in table.columns:
                if column.name.lower() in self._columns:
                    key_scale = column.name in table.key and column.type.scale
                    declared.add((column.name.lower(), declare_column(column, table.key, self._db.dialect), key_scale))
            return declared

        return wanted.key != self.own.key or not declare_columns(self.own) <= declare_columns(wanted)

    def _add_columns(self) -> bool:
        missing = [field for field in self.own.columns if field.name.lower() not in self._columns]
        preparer = self._db.dialect.identifier_preparer
        for field in missing:
            column = f"{preparer.quote(field.name)} {declare_column(field, (), self._db.dialect)}"
            with self._begin_ddl() as other:
                other.exec_driver_sql(f"ALTER TABLE {preparer.format_table(self._require_table())} ADD {column}")
        return bool(missing)

    def _save_rows(self, wanted: SinkTableState, *, starts_over: bool) -> None:
        """Begin to create the table again: try its new definition, and save its rows as chunks."""
        table = self._require_table()
        own = self.own
        if not starts_over and self.has_foreign_rules:
            changed = ", ".join(
                f"{column.name} to {column.type}" for column in wanted.columns if column not in own.columns
            )
            if not own.is_made:  # even a full refresh keeps the user's table
                raise Permanent(
                    f"table {self.name!r} must be created again to change {changed}, but the sink has not made it",
                    remedy="choose a table that does not exist yet, so that the sink creates it",
                    code="schema-changed",
                )
            raise Permanent(
                f"table {self.name!r} must be created again to change {changed}, but it has columns, indexes or "
                "constraints that the sink has not made",
                remedy=("remove them, or ", self._context.refresh),
                code="schema-changed",
            )

        self._report_lost_definitions(table)
        self._create_table(f"{INTERNAL_PREFIX}{self._store.destination}", wanted, is_trial=True)
        records = iter(()) if starts_over else select_records(self._db, sa.select(table), self.schema)
        for rows, _ in split_records(records, 10_000, BATCH_BYTES):
            chunk = build_chunk(self.schema.fields, zip(*map(dict.values, rows), strict=True))
            self._load_columns(chunk, wanted.columns)  # raises if a value would change
            own.saved.append(self._store.add_chunk(self._state, chunk))

        own.columns = wanted.columns
        own.key = wanted.key
        own.step = "create"

    def _report_lost_definitions(self, table: sa.Table) -> None:
        """Raise Doubt if the table has triggers or grants, which would be dropped with it."""
        has_definitions = has_triggers_or_grants(self._db, table)
        if has_definitions is None:
            text = f"table {self.name!r} was created again with new columns; restore its grants and triggers"
            self._context.report(as_warning(text))
        elif has_definitions:
            problem = f"table {self.name!r} must be created again with new columns, which drops its grants and triggers"
            self._context.report(LOST_DEFINITIONS.attach(problem, "remove them, and restore them after the next run"))

    def _continue_creation(self, fields: list[Field], key: Sequence[str]) -> None:
        own = self.own
        if own.step == "restore":
            self.write_chunks(self._store.read_chunks(own.saved), ())
            own.step = ""
            own.saved = []
            return
        if fields and not own.saved:  # the database may have refused the columns of an earlier attempt
            own.columns = fields
            own.key = list(key)
        self._create_table(self.name, own)
        own.step = "restore" if own.saved else ""

    def _create_table(self, name: str, own: SinkTableState, *, is_trial: bool = False) -> None:
        table = define_table(self._db.dialect, self._store.schema, name, own)
        if self._context.scope and not own.key:
            sa.Index(_name_scope_index(name), table.c[self._context.scope.column])

        steps = [table.drop, table.create]
        if is_trial:
            steps.append(table.drop)
        for step in steps:
            with self._begin_ddl() as other:
                step(other, checkfirst=True)

    def _begin_ddl(self) -> contextlib.AbstractContextManager[sa.Connection]:
        """Return the connection for DDL. In SQLite, the lock of the state would block a second one."""
        return contextlib.nullcontext(self._db) if self._db.dialect.name == "sqlite" else self._db.engine.begin()

    def _require_table(self) -> sa.Table:
        assert self.table is not None
        return self.table

    # ---- the rows

    def delete_all(self) -> None:
        if self.table is not None:
            self._db.execute(self.table.delete().where(*self.own_rows))

    def clear_unique_columns(self, names: Collection[str]) -> None:
        """Set each of the columns to NULL that takes it and has a unique index. All rows must then be written again.

        A column that a foreign key refers to stays, because ON UPDATE CASCADE would pass the NULL on.
        """
        table = self._require_table()
        constraints = [rule for rule in table.constraints if isinstance(rule, sa.UniqueConstraint)]
        indexes = [index for index in table.indexes if index.unique]
        unique = {column.name.lower() for rule in constraints for column in rule.columns}
        unique |= {column.name.lower() for index in indexes for column in index.columns}

        for keys in sa.inspect(self._db).get_multi_foreign_keys(self._store.schema).values():
            incoming = [key for key in keys if key["referred_table"].lower() == self.name.lower()]
            unique -= {name.lower() for key in incoming for name in key["referred_columns"]}
        if cleared := [self._columns[name] for name in unique.intersection(names) if self._columns[name].nullable]:
            self._db.execute(table.update().where(*self.own_rows).values(dict.fromkeys(cleared)))

    def delete_absent_rows(self, chunks: Iterable[Chunk], key: Sequence[str]) -> int:
        """Delete the rows whose key is not in the chunks, and return how many remain. The keys are held in memory."""
        names = [name.lower() for name in key]
        present: set[tuple[Any, ...]] = set()
        for chunk in (chunk for chunk in chunks if chunk.rows):
            values = self._load_columns(chunk, self.schema.fields)
            present.update(zip(*(self._encode_values(name, values[name]) for name in names), strict=True))

        columns = [self._columns[name] for name in names]
        stored = list(map(tuple, self._db.execute(sa.select(*columns).where(*self.own_rows))))
        absent = [values for values in stored if values not in present]
        step = _MAX_PARAMETERS // len(key)
        for start in range(0, len(absent), step):
            self._db.execute(self._require_table().delete().where(match_keys(columns, absent[start : start + step])))
        return len(stored) - len(absent)

    def write_chunks(self, chunks: Iterable[Chunk], key: Sequence[str], task: str = "") -> int:
        """Insert rows, or with a key upsert and delete them. Returns by how many rows the table has grown.

        An upsert replaces the whole row, except for the user's columns that `task` has never written.
        """
        grown = 0
        for chunk in (chunk for chunk in chunks if chunk.rows):
            columns = self._load_columns(chunk, self.schema.fields)
            filled = self._track_filled(task, columns)
            if key:
                replaced = [*(column.name.lower() for column in self.own.columns), *filled]
                columns = {name: [None] * len(chunk.rows) for name in replaced} | columns

            columns = {name: self._encode_values(name, values) for name, values in columns.items()}
            names = [self._columns[name].key for name in columns]
            rows = [dict(zip(names, row, strict=True)) for row in zip(*columns.values(), strict=True)]

            if key:
                rows, deleted = self._change_rows(
                    rows, set(chunk.deleted), [self._columns[name.lower()] for name in key]
                )
                grown -= deleted
            if rows:
                self._db.execute(self._require_table().insert().inline(), rows)
            grown += len(rows)
        return grown

    def _track_filled(self, task: str, written: Collection[str]) -> list[str]:
        """Record which of the user's columns the task writes. Return all that it has written and that take NULL."""
        if not (task and self.foreign):
            return []
        filled = self._state.get_task(task).filled
        known = {*filled.get(self.name, ()), *written}
        filled[self.name] = sorted(known & {name.lower() for name in self.foreign})
        return [name for name in filled[self.name] if self._columns[name].nullable]

    def list_user_values(self, task: str, chunks: Iterable[Chunk]) -> list[str]:
        """List the columns that have values, although no default, no earlier run and none of the chunks fills them."""
        own = self._state.get_task(task).filled.get(self.name, ())
        others = [self._columns[name.lower()] for name in sorted(self.foreign) if name.lower() not in own]
        filled = [column.name for column in others if not column.primary_key and self._has_manual_values(column)]
        written = {field.name.lower() for chunk in chunks for field in chunk.fields} if filled else set()
        return [name for name in filled if name.lower() not in written]

    def is_owned_by(self, task: str) -> bool:
        """Tell whether the task has written all rows that it sees."""
        return self.own.owner == (name_shared_owner(task) if self._context.scope else task)

    def list_endangered_columns(self, task: str, fields: Collection[str], *, upserts: bool) -> list[str]:
        """Return the columns for `check_added_values`. `fields`: the names to be written, in lower case."""
        journal = self._state.get_task(task)
        others = {name.lower() for name in self.foreign}.intersection(fields) - set(journal.filled.get(self.name, ()))
        # In a table with rows from elsewhere, only a later upsert is checked. A first one is meant to overwrite them.
        if not self.is_owned_by(task):
            has_written = journal.published is not None and self.name in journal.filled
            if not (upserts and has_written):
                return []
            return [self._columns[name].name for name in others if self._has_values(self._columns[name])]

        for writer in self._state.tasks.values():
            others -= set(writer.filled.get(self.name, ()))
        # In a table of the user that the task has never filled, the values cannot have been added since.
        if not (others and (self.own.is_made or self.name in journal.filled)):
            return []
        columns = [self._columns[name] for name in others]
        return [column.name for column in columns if not column.primary_key and self._has_values(column)]

    def list_defaulted_columns(self) -> list[str]:
        return [column.name for column in self._columns.values() if column.server_default is not None]

    def _has_manual_values(self, column: sa.Column[Any]) -> bool:
        """Check for values that the default of a column has not supplied. Only a constant default shows that."""
        if column.server_default is None:
            return self._has_values(column)
        default = str(getattr(column.server_default, "arg", ""))
        is_comparable = isinstance(column.type, sa.Boolean | sa.Integer) or getattr(column.type, "length", None)
        if not (is_comparable and is_constant(default)):
            return False
        edited = sa.select(sa.func.count(column)).where(column != sa.literal_column(default), *self.own_rows)
        return bool(self._db.scalar(edited))

    def _has_values(self, column: sa.Column[Any]) -> bool:
        return bool(self._db.scalar(sa.select(sa.func.count(column)).where(*self.own_rows)))

    def _encode_values(self, name: str, values: list[Any]) -> list[Any]:
        own = next(field.type for field in self.schema.fields if field.name.lower() == name)
        is_spelled = is_text_column(self._columns[name]) and own.kind != "text"
        return [dump_value(value, own) for value in values] if is_spelled else values

    def find_refusals(self, chunk: Chunk, key: Sequence[str], first: int = 0) -> dict[int, str]:
        """Write the rows that the database accepts. Returns why it refuses the others, by their index plus `first`."""
        kept = [field.name.lower() in self._columns for field in chunk.fields]
        rows = [tuple(itertools.compress(row, kept)) for row in chunk.rows]
        trial_key = key if all(name.lower() in self._columns for name in key) else ()

        try:
            with self._db.begin_nested():
                self.write_chunks([Chunk(list(itertools.compress(chunk.fields, kept)), rows, chunk.deleted)], trial_key)
        except Permanent:  # staged values need a wider column, which the table gets when they are published
            return {}
        except sa.exc.DBAPIError as error:
            if not is_refusal(error):
                raise
            if len(rows) == 1:
                return {first: describe_error(error)}
            front, back = _halve_chunk(chunk)
            return self.find_refusals(front, key, first) | self.find_refusals(back, key, first + len(front.rows))
        return {}

    def write_in_order(self, chunk: Chunk, key: Sequence[str], task: str) -> int:
        """Do what `write_chunks` does, but store earlier versions of rows too if the last ones alone are refused.

        Two rows can then exchange the values of a unique index, by the same steps as in the source.
        """
        try:
            with self._db.begin_nested():
                return self.write_chunks([chunk], key, task)
        except sa.exc.DBAPIError as error:
            if len(chunk.rows) == 1 or not is_refusal(error):
                raise
        return sum(self.write_in_order(half, key, task) for half in _halve_chunk(chunk))

    def select_keys(self, key: Sequence[str], keys: Sequence[Sequence[Any]]) -> list[sa.ColumnElement[bool]]:
        """Return a condition for each statement that looks up these keys, which are in their JSON form."""
        fields = {field.name.lower(): field for field in self.schema.fields}
        rows = list[list[Any]]()
        names = [name.lower() for name in key]
        step = _MAX_PARAMETERS // len(key)
        for values in {repr(values): values for values in keys}.values():
            with contextlib.suppress(KeyError, ValueError):  # no row can have such a key
                loaded = [build_loader(fields[name].type)(value) for name, value in zip(names, values, strict=True)]
                rows.append([self._encode_values(name, [value])[0] for name, value in zip(names, loaded, strict=True)])
        columns = [self._columns[name] for name in names if rows]
        return [match_keys(columns, rows[start : start + step]) for start in range(0, len(rows), step)]

    def delete_keys(self, key: Sequence[str], keys: Sequence[Sequence[Any]]) -> int:
        deletions = (self._require_table().delete().where(where) for where in self.select_keys(key, keys))
        return sum(self._db.execute(deletion).rowcount for deletion in deletions)

    def _load_columns(self, chunk: Chunk, columns: Sequence[Field]) -> dict[str, list[Any]]:
        """Return the values of a chunk in the Python form of the columns, by their names in lower case."""
        wanted = {field.name.lower(): field.type for field in columns}
        loaded = {}
        for field, texts in zip(chunk.fields, zip(*chunk.rows, strict=True), strict=True):
            values = list(map(build_loader(field.type), texts))
            own = wanted[field.name.lower()]
            convert: Callable[[Any], Any] | None = None if own == field.type else build_converter(own)
            try:
                loaded[field.name.lower()] = [
                    value if value is None or convert is None else convert(value) for value in values
                ]
            except ValueError as error:
                cause = "" if self._context.scope else f" ({error})"  # it may quote a value of another scope
                problem = f"column {field.name!r} of {self.name!r} cannot change from {field.type} to {own}{cause}"
                raise Permanent(
                    problem,
                    code="schema-changed",
                    remedy=("name its type in the sink's `types`, and ", self._context.refresh),
                ) from None
        return loaded

    def _change_rows(
        self, rows: list[Record], deleted: set[int], key: list[sa.Column[Any]]
    ) -> tuple[list[Record], int]:
        """Update the rows that differ, and delete rows. Returns the rows to insert, and how many were deleted.

        Keys are compared here. If the database takes two different keys for one, it refuses the second row.
        """
        last = {tuple(row[column.key] for column in key): None if n in deleted else row for n, row in enumerate(rows)}
        others = [name for name in rows[0] if name not in {column.key for column in key}]
        stored = set(map(tuple, self._select_rows(key, list(last), ())))
        updates = {row_key: row for row_key, row in last.items() if row is not None and row_key in stored}
        differing = stored - self._find_equal_rows(key, updates, others)

        changes = {row_key: row for row_key, row in last.items() if row_key in differing}
        deleted_count = self._apply_changes(key, changes, others)
        return [row for row_key, row in last.items() if row is not None and row_key not in stored], deleted_count

    def _apply_changes(
        self, key: Sequence[sa.Column[Any]], changes: Mapping[tuple[Any, ...], Record | None], others: Sequence[str]
    ) -> int:
        """Update the columns `others` of stored rows, or delete those that map to None. Returns the number deleted."""
        table = self._require_table()
        names = [f"collect_key_{n}" for n in range(len(key))]
        where = [column == sa.bindparam(name, type_=column.type) for column, name in zip(key, names, strict=True)]
        existing = [(dict(zip(names, row_key, strict=True)), row) for row_key, row in changes.items()]

        gone = [values for values, row in existing if row is None]
        if gone:
            self._db.execute(table.delete().where(*where), gone)
        changed = [values | {name: row[name] for name in others} for values, row in existing if row is not None]
        if changed and others:
            self._db.execute(table.update().where(*where), changed)
        return len(gone)

    def _find_equal_rows(
        self, key: Sequence[sa.Column[Any]], rows: Mapping[tuple[Any, ...], Record], names: Sequence[str]
    ) -> set[tuple[Any, ...]]:
        """Return the keys whose stored rows all have the values of `rows` in these columns."""
        is_equal: dict[tuple[Any, ...], bool] = {}
        try:
            for stored in self._select_rows(key, list(rows), names):
                row_key = tuple(stored[: len(key)])
                if row := rows.get(row_key):
                    matches = map(_is_same_value, map(row.get, names), stored[len(key) :])
                    is_equal[row_key] = is_equal.get(row_key, True) and all(matches)
        except (ValueError, TypeError, sa.exc.DataError):  # the driver cannot read a value, such as the date `infinity`
            return set()
        return {row_key for row_key in is_equal if is_equal[row_key]}

    def _select_rows(
        self, key: Sequence[sa.Column[Any]], keys: Sequence[tuple[Any, ...]], names: Sequence[str]
    ) -> Iterator[sa.Row[Any]]:
        """Yield the key and further columns of the rows that have these keys."""
        query = sa.select(*key, *(self._require_table().c[name] for name in names))
        step = _MAX_PARAMETERS // len(key)
        for start in range(0, len(keys), step):
            yield from self._db.execute(query.where(match_keys(key, keys[start : start + step]))).all()


def _halve_chunk(chunk: Chunk) -> tuple[Chunk, Chunk]:
    half = len(chunk.rows) // 2
    front = Chunk(chunk.fields, chunk.rows[:half], [index for index in chunk.deleted if index < half])
    back = Chunk(chunk.fields, chunk.rows[half:], [index - half for index in chunk.deleted if index >= half])
    return front, back


def _is_same_value(new: Any, stored: Any) -> bool:
    """Compare here, because a collation may take "a" for "A". `repr` tells 1 from True, and 0.0 from -0.0."""
    return bool(new == stored) if isinstance(stored, dt.datetime | Decimal) else repr(new) == repr(stored)


def _name_scope_index(table: str) -> str:
    return f"collect_{hashlib.blake2b(table.lower().encode(), digest_size=8).hexdigest()}"


def is_refusal(error: sa.exc.DBAPIError) -> bool:
    """Check whether the values of a row have caused the error. Firebird's driver tells it only by the SQLSTATE."""
    state = str(getattr(error.orig, "sqlstate", ""))
    return isinstance(error, sa.exc.IntegrityError | sa.exc.DataError) or state.startswith(("22", "23"))


def match_keys(key: Sequence[sa.Column[Any]], keys: Sequence[Sequence[Any]]) -> sa.ColumnElement[bool]:
    if len(key) == 1 and all(values[0] is not None for values in keys):
        return key[0].in_([values[0] for values in keys])
    return sa.or_(*(sa.and_(*(column == value for column, value in zip(key, values, strict=True))) for values in keys))
