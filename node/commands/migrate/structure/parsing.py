"""Parses CREATE TABLE as MySQL's SHOW CREATE TABLE writes it and as SQLite stores it, and SQLite's CREATE INDEX.

The catalogues do not serve: SQLite has none for checks, and MySQL's changes defaults that are bytes or expressions.
"""

import dataclasses
from collections.abc import Sequence
from dataclasses import field
from typing import Literal, NamedTuple

from plugins.sql.tokens import NotUnderstood, Token, TokenReader, split_commas, split_tokens

IndexKind = Literal["primary", "unique", "plain", "special"]
_SQLITE_CONSTRAINTS = ("CONSTRAINT", "PRIMARY", "UNIQUE", "CHECK", "FOREIGN")
_SPECIAL_KEYS = ("FULLTEXT KEY", "SPATIAL KEY", "VECTOR KEY")
_AFTER_TYPE = {*_SQLITE_CONSTRAINTS, "NOT", "NULL", "DEFAULT", "COLLATE", "REFERENCES", "GENERATED", "AS"}
_HARMLESS = (
    "NOT NULL", "NULL", "UNSIGNED", "ZEROFILL", "VIRTUAL", "STORED", "PERSISTENT", "VISIBLE", "INVISIBLE", "IGNORED",
    "COMPRESSED", "NOT SECONDARY", "WITHOUT SYSTEM VERSIONING", "WITH SYSTEM VERSIONING", "AUTOINCREMENT", "ASC",
    "DESC", "NOT DEFERRABLE", "INITIALLY IMMEDIATE", "ON CONFLICT ABORT", "ON CONFLICT FAIL", "ON CONFLICT ROLLBACK",
)  # fmt: skip
_HARMLESS_WITH_VALUE = ("CHARACTER SET", "SRID", "STORAGE", "COLUMN_FORMAT", "USING", "KEY_BLOCK_SIZE =", "MATCH")
_ACTIONS = ("CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION")


class ExpressionTokens(NamedTuple):
    """An expression that is split into tokens. `text`: as the source has written it."""

    tokens: Sequence[Token]
    text: str


@dataclasses.dataclass
class ParsedField:
    """A column. `is_counter`: it has AUTO_INCREMENT. `collation`: SQLite's, in upper case.

    `arguments`: the arguments of its type in MySQL, such as the members of an ENUM.
    """

    name: str
    arguments: Sequence[Token] = ()
    default: ExpressionTokens | None = None
    generated: ExpressionTokens | None = None
    on_update: ExpressionTokens | None = None
    is_counter: bool = False
    collation: str = ""
    comment: str = ""


class IndexPart(NamedTuple):
    """A column or an expression. `prefix`: the length that MySQL indexes. `collation`: SQLite's, in upper case."""

    tokens: Sequence[Token]
    prefix: int = 0
    collation: str = ""
    is_descending: bool = False


@dataclasses.dataclass
class ParsedIndex:
    """The definition of an index or a key.

    `name`: "" if it has none. A "special" index is one for full text, shapes or vectors.
    """

    name: str
    kind: IndexKind
    parts: Sequence[IndexPart]
    text: str
    where: Sequence[Token] = ()
    comment: str = ""


@dataclasses.dataclass
class ParsedForeignKey:
    """The definition of a foreign key.

    `referenced`: empty for the primary key. `database`: the database of the parent, if it is another one.
    """

    name: str
    columns: list[str]
    parent: str
    referenced: list[str]
    text: str
    database: str = ""
    actions: list[str] = field(default_factory=list)
    timing: str = ""


@dataclasses.dataclass
class ParsedCheck:
    """The definition of a CHECK constraint.

    `name`: "" if it has none. `column`: the one in whose definition it stands.
    """

    name: str
    expression: ExpressionTokens
    column: str = ""
    is_enforced: bool = True


@dataclasses.dataclass
class ParsedTable:
    """A parsed CREATE TABLE statement.

    `items`: the text of each entry of the list in parentheses. `head`, `options`: the text around that list.
    `unknown`: the entries that have a part which is not understood, each with that part.
    """

    head: str = ""
    options: str = ""
    comment: str = ""
    items: list[str] = field(default_factory=list)
    columns: list[ParsedField] = field(default_factory=list)
    indexes: list[ParsedIndex] = field(default_factory=list)
    foreign_keys: list[ParsedForeignKey] = field(default_factory=list)
    checks: list[ParsedCheck] = field(default_factory=list)
    unknown: dict[str, str] = field(default_factory=dict)


def parse_table(sql: str, *, is_mysql: bool) -> ParsedTable:
    """Parse a CREATE TABLE statement."""
    tokens = split_tokens(sql, is_mysql=is_mysql)
    place, body = next((place, token) for place, token in enumerate(tokens) if token.kind == "group")
    table = ParsedTable(head=sql[: body.start], options=sql[body.end :])

    options = TokenReader(tokens[place + 1 :])
    while options and not table.comment:
        is_comment = options.accept("COMMENT =")
        value = options.take().value
        table.comment = value if is_comment else ""

    commas = [token.start for token in body.items if token.keyword == ","]
    starts = [body.start, *commas]
    ends = [*commas, body.end - 1]
    for start, end, item in zip(starts, ends, split_commas(body.items), strict=True):
        text = sql[start + 1 : end].strip()
        table.items.append(text)
        _ItemParser(table, sql, text, item, is_mysql=is_mysql).parse()
    return table


def parse_index(name: str, sql: str) -> ParsedIndex:
    """Parse a CREATE INDEX statement of SQLite."""
    reader = TokenReader(split_tokens(sql, is_mysql=False))
    kind: IndexKind = "unique" if reader.accept("CREATE UNIQUE") else "plain"
    while reader.peek().kind != "group":
        reader.take()
    parts = _parse_index_parts(reader.take_group(), is_mysql=False)
    return ParsedIndex(name, kind, parts, sql, reader.take_rest() if reader.accept("WHERE") else ())


def _parse_index_parts(tokens: Sequence[Token], *, is_mysql: bool) -> list[IndexPart]:
    """Parse the columns and expressions of an index. Each is read from its end, where its modifiers are."""
    parts = []
    for part in split_commas(tokens):
        endings = set[str]()
        while len(part) > 1 and part[-1].keyword in ("ASC", "DESC", "AUTOINCREMENT"):
            endings.add(part.pop().keyword)
        collation = ""
        if len(part) > 2 and part[-2].keyword == "COLLATE":
            collation = part.pop().value.upper()
            part.pop()

        # In MySQL, `name(10)` indexes only the first 10 characters.
        prefix = int(part.pop().items[0].value) if is_mysql and len(part) == 2 and part[1].kind == "group" else 0
        if len(part) == 1 and part[0].kind != "group":  # SQLite also takes a text for the name of a column
            part[0] = part[0]._replace(kind="name")
        parts.append(IndexPart(part, prefix, collation, "DESC" in endings))
    return parts


class _ItemParser:
    """Adds a column or a constraint to a table. In SQLite, several constraints may follow each other without commas."""

    def __init__(self, table: ParsedTable, sql: str, text: str, tokens: Sequence[Token], *, is_mysql: bool) -> None:
        self._table = table
        self._sql = sql
        self._text = text
        self._reader = TokenReader(tokens)
        self._is_mysql = is_mysql
        self._column: ParsedField | None = None
        self._constraint_name = ""

    def parse(self) -> None:
        reader = self._reader
        first = reader.peek()
        is_column = first.kind == "name" if self._is_mysql else first.keyword not in _SQLITE_CONSTRAINTS
        if is_column:
            self._column = ParsedField(reader.take().value)
            self._table.columns.append(self._column)
            self._column.arguments = self._take_type()

        while reader:
            try:
                if not (self._parse_constraint() or self._parse_modifier() or self._parse_attribute()):
                    raise NotUnderstood(
                        reader.accept("ON CONFLICT REPLACE", "ON CONFLICT IGNORE") or reader.take().value
                    )
            except NotUnderstood as error:
                self._table.unknown.setdefault(self._text, str(error))

    def _take_type(self) -> Sequence[Token]:
        """Return `ParsedField.arguments`."""
        reader = self._reader
        if self._is_mysql:
            reader.take()
            return reader.take_group() if reader.peek().kind == "group" else ()
        while reader and reader.peek().keyword not in _AFTER_TYPE:
            reader.take()
        return ()

    def _take_name(self) -> str:
        name = self._constraint_name
        self._constraint_name = ""
        return name

    def _take_names(self) -> list[str]:
        return [part[0].value for part in split_commas(self._reader.take_group())]

    def _take_expression(self) -> ExpressionTokens:
        """Take a literal with its sign or character set, a function call, or an expression in parentheses."""
        reader = self._reader
        first = reader.take()
        tokens = [first]
        is_prefix = first.keyword in ("-", "+") or (self._is_mysql and first.keyword.startswith("_"))
        if is_prefix or (first.kind == "word" and reader.peek().kind == "group"):
            tokens.append(reader.take())
        return ExpressionTokens(tokens, self._sql[tokens[0].start : tokens[-1].end])

    def _parse_constraint(self) -> bool:
        """Parse a constraint or an index, if one comes next. Returns whether one did."""
        reader = self._reader

        if reader.accept("CONSTRAINT"):
            self._constraint_name = reader.take().value
        elif reader.accept("PRIMARY KEY"):
            self._parse_key("primary")
        elif reader.accept("UNIQUE KEY" if self._is_mysql else "UNIQUE"):
            self._parse_key("unique")
        elif phrase := reader.accept("KEY", *_SPECIAL_KEYS):
            self._parse_key("plain" if phrase == "KEY" else "special")
        elif reader.accept("CHECK"):
            column = self._column.name if self._column else ""
            self._table.checks.append(ParsedCheck(self._take_name(), self._take_expression(), column))
        elif reader.accept("FOREIGN KEY"):
            columns = self._take_names()
            reader.accept("REFERENCES")
            self._parse_reference(columns)
        elif self._column and reader.accept("REFERENCES"):
            self._parse_reference([self._column.name])
        else:
            return False
        return True

    def _parse_key(self, kind: IndexKind) -> None:
        reader = self._reader
        name = reader.take().value if self._is_mysql and reader.peek().kind == "name" else self._take_name()
        if self._column:
            parts = [IndexPart([Token("name", self._column.name, 0, 0)])]
        else:
            parts = _parse_index_parts(reader.take_group(), is_mysql=self._is_mysql)
        self._table.indexes.append(ParsedIndex(name, kind, parts, self._text))
        if kind == "special":
            reader.take_rest()

    def _parse_reference(self, columns: list[str]) -> None:
        reader = self._reader
        key = ParsedForeignKey(self._take_name(), columns, reader.take().value, [], self._text)
        if reader.accept("."):
            key.database = key.parent
            key.parent = reader.take().value
        if reader.peek().kind == "group":
            key.referenced = self._take_names()
        while event := reader.accept("ON DELETE", "ON UPDATE"):
            key.actions.append(f"{event} {reader.accept(*_ACTIONS)}")
        self._table.foreign_keys.append(key)

    def _parse_modifier(self) -> bool:
        """Parse what belongs to the constraint before it, or changes nothing."""
        reader = self._reader
        table = self._table
        if reader.accept(*_HARMLESS_WITH_VALUE):
            reader.take()
        elif table.foreign_keys and (timing := reader.accept("DEFERRABLE INITIALLY DEFERRED", "DEFERRABLE")):
            table.foreign_keys[-1].timing = timing
        elif reader.accept("NOT ENFORCED"):
            table.checks[-1].is_enforced = False
        elif reader.accept("COMMENT"):
            (self._column or table.indexes[-1]).comment = reader.take().value
        else:
            return bool(reader.accept(*_HARMLESS))
        return True

    def _parse_attribute(self) -> bool:
        reader = self._reader
        if (column := self._column) is None:
            return False
        if reader.accept("DEFAULT"):
            column.default = self._take_expression()
        elif reader.accept("GENERATED ALWAYS AS", "AS"):
            column.generated = self._take_expression()
        elif reader.accept("ON UPDATE"):
            column.on_update = self._take_expression()
        elif reader.accept("COLLATE"):
            column.collation = reader.take().value.upper()
        elif reader.accept("AUTO_INCREMENT"):
            column.is_counter = True
        else:
            return False
        return True
