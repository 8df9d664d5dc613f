"""Reads the tables of MySQL or SQLite for a translation, and chooses the type of each column in PostgreSQL.

The types are those that a copy would choose, also by looking at the values. They differ only where an application
needs more than a reader: an identity must be an integer, and both ends of a foreign key must have the same type.
"""
# ruff: noqa: S608 -- identifiers are quoted

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import ZERO_DATE
from collect_node.plugin import Field, Type
from node.commands.migrate.structure.inventory import Inventory
from node.commands.migrate.structure.parsing import (
    ParsedField,
    ParsedForeignKey,
    ParsedIndex,
    ParsedTable,
    parse_index,
    parse_table,
)
from node.commands.migrate.structure.plan import Finding
from node.commands.migrate.structure.row_checks import Reference
from node.commands.migrate.structure.value_trial import ColumnTrial, describe_values, try_columns
from plugins.mysql.dialect import Mysql
from plugins.postgresql import types as postgresql_types
from plugins.sql.database import TIME_KINDS, Column, Database, TableSchema
from plugins.sql.reading.relation import Relation, has_null_key
from plugins.sql.tokens import walk_tokens
from plugins.sqlite.virtual_tables import parse_virtual_table

MAX_INDEX_BYTES = 2600
"""What an entry of a B-tree in PostgreSQL is certain to hold."""
_BIGINT = Type("int64")


@dataclasses.dataclass
class SourceColumn:
    """A column of the source, with its translation.

    `target`: the column in PostgreSQL. `stored_members`: the values in an ENUM column, if some are not declared.
    """

    described: Column
    parsed: ParsedField
    target: Field
    stored_members: Sequence[str] = ()
    max_bytes: int = 0
    """Of its longest value, if it is indexed and may be too long for that."""

    @property
    def name(self) -> str:
        return self.described.name

    @property
    def declaration(self) -> str:
        """Its type in PostgreSQL."""
        return self.target.native[1] if self.target.native else ""

    @property
    def is_retyped(self) -> bool:
        """Whether its type is of another kind than its declaration suggests."""
        declared = postgresql_types.choose_column(self.described.field)
        return declared.type.kind not in ("null", self.target.type.kind) and self.described.value_type.kind != "uint64"

    @property
    def has_zero_default(self) -> bool:
        tokens = walk_tokens(self.parsed.default.tokens) if self.parsed.default else ()
        return self.target.type.kind in TIME_KINDS and any(ZERO_DATE.fullmatch(token.value) for token in tokens)

    def change_type(self, new: Type) -> None:
        self.target = postgresql_types.choose_column(Field(self.name, new, self.target.nullable))


@dataclasses.dataclass
class TranslatedTable:
    """A table of the source that is translated.

    `columns`: by their names in lower case, as both engines find them. `key`: the columns of the primary key.
    """

    name: str
    parsed: ParsedTable
    columns: dict[str, SourceColumn]
    key: tuple[str, ...]
    relation: Relation

    def list_whole_columns(self, index: ParsedIndex) -> list[SourceColumn]:
        """List the columns whose whole values an index holds."""
        names = (part.tokens[0].value.lower() for part in index.parts if len(part.tokens) == 1 and not part.prefix)
        return [self.columns[name] for name in names if name in self.columns]


class SourceTables:
    """All tables of a source. `findings`: what reading them has found."""

    def __init__(self, source: Database, inventory: Inventory) -> None:
        self._source = source
        self._inventory = inventory
        self.tables = dict[str, TranslatedTable]()
        self.findings = list[Finding]()

    async def read(self, sink: Database) -> None:
        """Read the definitions, and search the rows."""
        parsed = await self._parse_definitions()
        for name, described in self._inventory.tables.items():
            self.tables[name] = await self._read_table(name, described, parsed[name])
        await self._match_key_types()
        for table in self.tables.values():
            await self._check_rows(sink, table)
            await self._measure_indexed_columns(table)
            if isinstance(self._source, Mysql):
                await self._read_stored_members(table)

    def resolve_reference(self, table: TranslatedTable, key: ParsedForeignKey) -> Reference | None:
        """Return a foreign key with the exact names. None: its parent or one of the columns is not migrated."""
        alike = (other for name, other in self.tables.items() if name.lower() == key.parent.lower())
        parent = None if key.database else self.tables.get(key.parent) or next(alike, None)
        if parent is None or key.parent in self._inventory.left_out:
            return None
        columns = _resolve_columns(table, key.columns)
        referenced = _resolve_columns(parent, key.referenced or self._inventory.tables[parent.name].primary_key)
        is_whole = len(columns) == len(referenced) == len(key.columns)
        return Reference(table.name, (*columns,), parent.name, (*referenced,)) if is_whole else None

    async def _parse_definitions(self) -> Mapping[str, ParsedTable]:
        if isinstance(self._source, Mysql):
            return {name: parse_table(sql, is_mysql=True) for name, sql in self._inventory.definitions.items()}
        parsed = dict[str, ParsedTable]()
        for kind, name, table, sql in await self._source.fetch_rows(
            "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL ORDER BY type DESC, rowid"
        ):
            if table not in self._inventory.tables:
                continue
            if kind == "index":
                parsed[table].indexes.append(parse_index(name, sql))
            elif kind == "table" and (virtual := parse_virtual_table(name, sql)):
                parsed[name] = ParsedTable()
                message = f"its rows arrive in an ordinary table, without the index of the module {virtual.module}"
                remedy = "leave the table out, and build the index in PostgreSQL's own way"
                self.findings.append(Finding("loss", "virtual-table", name, message, remedy, sql))
            elif kind == "table":
                parsed[name] = parse_table(sql, is_mysql=False)
        return parsed

    async def _read_table(self, name: str, described: TableSchema, parsed: ParsedTable) -> TranslatedTable:
        """Describe a table for the translation, and choose a first type for each of its columns."""
        source = self._source
        relation = await describe_values(source, name, described)
        definitions = {column.name: column for column in parsed.columns}
        table = TranslatedTable(name, parsed, {}, described.primary_key, relation)
        if await has_null_key(source, relation.source, described.columns, table.key):
            table.key = ()
            message = "its primary key has NULL in some rows, so it becomes a unique index"
            self.findings.append(Finding("note", "primary-key", name, message))

        for own in described.columns.values():
            field = relation.columns[own.name].field
            if own.value_type.kind == "decimal" and field.type.kind in ("int64", "float64"):
                field = replace(field, type=types.DECIMAL)  # the application may write other numbers later
            target = Field(own.name, field.type, own.nullable and own.name not in table.key)
            definition = definitions.get(own.name) or ParsedField(own.name)

            # In SQLite, an INTEGER PRIMARY KEY is the rowid, which counts up even without AUTOINCREMENT.
            definition.is_counter |= bool(source.rowid_column) and own.key_type == source.rowid_column
            column = SourceColumn(own, definition, postgresql_types.choose_column(target))

            if twin := table.columns.get(own.name.lower()):  # SQLite ignores only the case of ASCII letters
                message = f"its name differs only in case from that of the column {twin.name}"
                self.findings.append(Finding("obstacle", "name", f"{name}.{own.name}", message, "rename one of them"))
            table.columns[own.name.lower()] = column

            # A column that looks boolean holds numbers if it counts, or if its default is another number than 0 or 1.
            default = definition.default.text.strip("'") if definition.default else "0"
            is_number = definition.is_counter or (default.lstrip("-").isdigit() and default not in ("0", "1"))
            if field.type.kind == "boolean" and is_number:
                column.change_type(Type("int16"))
        return table

    def _list_linked_columns(self) -> Iterator[tuple[SourceColumn, SourceColumn]]:
        for table in self.tables.values():
            for key in filter(None, (self.resolve_reference(table, key) for key in table.parsed.foreign_keys)):
                for name, referenced in zip(key.columns, key.referenced, strict=True):
                    yield table.columns[name.lower()], self.tables[key.parent].columns[referenced.lower()]

    async def _match_key_types(self) -> None:
        """Make unsigned counters bigint if they fit, and give both ends of each foreign key one type."""
        for table in self.tables.values():
            for column in table.columns.values():
                if column.parsed.is_counter and column.described.value_type.kind == "uint64":
                    quoted = self._source.quote_name(table.name)
                    [[highest]] = await self._source.fetch_rows(f"SELECT max({column.described.quoted}) FROM {quoted}")
                    if (highest or 0) < 2**63 - 1:
                        column.change_type(_BIGINT)

        links = list(self._list_linked_columns())
        while link := next((link for link in links if _choose_common_type(*link)), None):
            common = _choose_common_type(*link)
            assert common is not None
            for column in link:
                column.change_type(common)

        for table in self.tables.values():
            for column in table.columns.values():
                if column.target.type == types.NULL:
                    column.change_type(types.TEXT)

    async def _measure_indexed_columns(self, table: TranslatedTable) -> None:
        """Set `max_bytes` of the columns whose declarations allow values that are too long for an index."""
        measured = dict[str, SourceColumn]()
        for index in table.parsed.indexes:
            columns = [each for each in table.list_whole_columns(index) if each.target.type.kind in ("text", "binary")]

            # A character takes up to 4 bytes in UTF-8, and a column without a length has no limit.
            declared_bytes = sum(4 * (each.target.type.length or 2**32) for each in columns)
            if index.kind != "special" and declared_bytes > MAX_INDEX_BYTES:
                measured |= {column.name: column for column in columns}

        lengths = []
        for column in measured.values():
            value = column.described.quoted
            if not isinstance(self._source, Mysql):
                value = f"CAST({value} AS BLOB)"
            elif column.target.type.kind == "text":
                value = f"CONVERT({value} USING utf8mb4)"
            lengths.append(f"max(length({value}))")
        if lengths:
            [row] = await self._source.fetch_rows(
                f"SELECT {', '.join(lengths)} FROM {self._source.quote_name(table.name)}"
            )
            for column, length in zip(measured.values(), row, strict=True):
                column.max_bytes = length or 0

    async def _read_stored_members(self, table: TranslatedTable) -> None:
        """Set `stored_members` of the ENUM columns.

        SHOW CREATE writes an emoji as "?". An ENUM column has '' where a lenient server was given another value.
        """
        source = self._source
        quoted = source.quote_name(table.name)
        for column in table.columns.values():
            name = column.described.quoted
            declaration = column.described.declaration
            if declaration.startswith("enum("):
                where = "" if "?" in declaration else f"WHERE {name} = 0 LIMIT 1"
                rows = await source.fetch_rows(f"SELECT DISTINCT {name} FROM {quoted} {where}")
                column.stored_members = sorted(value for (value,) in rows if isinstance(value, str))

    async def _check_rows(self, sink: Database, table: TranslatedTable) -> None:
        """Try the values of a table.

        A column with zero dates must allow NULL in their place, unless it is part of the primary key.
        """
        source = self._source
        trials = []
        for column in table.columns.values():
            may_be_zero = column.target.type.kind in TIME_KINDS and column.name not in table.key
            target = replace(column.target, nullable=column.target.nullable or may_be_zero)
            trials.append(ColumnTrial((source, sink), table.name, table.relation.columns[column.name], target))
        findings = await try_columns(source, table.relation, trials)
        self.findings += findings

        with_rows = {finding.subject for finding in findings if finding.kind == "zero-date"}
        for column in table.columns.values():
            subject = f"{table.name}.{column.name}"
            if column.has_zero_default and subject not in with_rows:
                message = "its default is a zero date, which PostgreSQL cannot hold"
                remedy = "change the default in the source, or accept that the column has none and allows NULL"
                self.findings.append(Finding("loss", "zero-date", subject, message, remedy))
            if (column.has_zero_default or subject in with_rows) and column.name not in table.key:
                column.target = replace(column.target, nullable=True)


def _resolve_columns(table: TranslatedTable, names: Iterable[str]) -> list[str]:
    return [table.columns[name.lower()].name for name in names if name.lower() in table.columns]


def _choose_common_type(child: SourceColumn, parent: SourceColumn) -> Type | None:
    """Return the type that both ends of a foreign key need; None if theirs will do, or if none would."""
    own = child.target.type
    other = parent.target.type
    kinds = {own.kind, other.kind}
    if len(kinds) == 1:
        return None
    if types.NULL in (own, other):
        return own if other == types.NULL else other

    # An unsigned reference to a counter that has become bigint holds only that counter's values, so it fits too.
    is_unsigned = child.described.value_type.kind == "uint64" and own.kind == "decimal" and other == _BIGINT
    if is_unsigned or (own.kind == "boolean" and other.kind in types.INTEGER_RANGES):
        return other

    # SQLite (`inferred`) lets a text refer to an integer. Text holds both, but an identity must stay an integer.
    is_counted = child.parsed.is_counter or parent.parsed.is_counter
    return types.TEXT if child.described.inferred and kinds == {"text", "int64"} and not is_counted else None
