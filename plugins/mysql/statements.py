"""Decides what a statement in the binary log of MySQL or MariaDB means for the copies of tables.

This is no SQL parser. It recognises the statements that are known to be harmless, and assumes the worst of all others.
"""
# ruff: noqa: S105 -- these tokens are no passwords

import itertools
import re
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from plugins.sql.tokens import list_mysql_lexemes

TableName = tuple[str, str]
"""A database and a table."""
Kind = Literal[
    "begin", "commit", "rollback", "savepoint", "rollback to", "xa start", "xa commit", "xa rollback",
    "irrelevant", "truncate", "keeps rows", "changes rows", "changes table", "drops database", "unknown",
]  # fmt: skip
"""The meaning of a statement. DDL "keeps rows" if it at most appends columns that are NULL. It "changes rows" if the
existing columns stay as they are. An "unknown" statement, such as an UPDATE, may change the rows of any table."""

_IRRELEVANT = re.compile(
    r"(GRANT|REVOKE|FLUSH|ANALYZE|OPTIMIZE|INSTALL|UNINSTALL|RELEASE|XA END|RENAME USER|SET (PASSWORD|DEFAULT ROLE))\b"
    r"|(CREATE|ALTER|DROP) (OR REPLACE )?(ALGORITHM|DEFINER|SQL SECURITY|VIEW|TRIGGER|FUNCTION|AGGREGATE|PROCEDURE"
    r"|PACKAGE|EVENT|USER|ROLE|SERVER|SEQUENCE|(UNDO )?TABLESPACE|LOGFILE|INSTANCE|RESOURCE|SPATIAL REFERENCE)\b"
    r"|(CREATE|ALTER) (DATABASE|SCHEMA)\b|DROP TEMPORARY\b|CREATE (OR REPLACE )?TEMPORARY\b(?!.* SELECT\b)|$"
)
_CONTROL: dict[str, Kind] = {
    "BEGIN": "begin",
    "COMMIT": "commit",
    "ROLLBACK TO": "rollback to",
    "ROLLBACK": "rollback",
    "SAVEPOINT": "savepoint",
    "XA START": "xa start",
    "XA COMMIT": "xa commit",
    "XA ROLLBACK": "xa rollback",
}
_KEEPS_ROWS = re.compile(
    r"(ADD|DROP|RENAME|ALTER) (INDEX|KEY|UNIQUE|FULLTEXT|SPATIAL|CONSTRAINT|FOREIGN|CHECK)\b"
    r"|(ALGORITHM|LOCK|COMMENT|AUTO_INCREMENT|ROW_FORMAT|KEY_BLOCK_SIZE|STATS_\w+|FORCE|(EN|DIS)ABLE KEYS)\b"
    r"|REORGANIZE PARTITION .* VALUES LESS THAN\b"
    r"|(ADD|COALESCE|ANALYZE|OPTIMIZE|REBUILD) PARTITION\b|REMOVE PARTITIONING|ENGINE (= )?INNODB$"
    r"|ALTER (COLUMN )?\S+ (SET|DROP) DEFAULT\b|(DEFAULT )?(CHARSET|CHARACTER SET|COLLATE)\b|$"
)
_FILLS_COLUMN = re.compile(r" (DEFAULT (?!NULL\b)|(NOT NULL|AS|AUTO_INCREMENT|SERIAL)\b)")
_CHANGES_ROWS = re.compile(
    r"(DROP|TRUNCATE|EXCHANGE|DISCARD|IMPORT|REPAIR) (PARTITION|TABLESPACE)\b|DROP (FOREIGN|CONSTRAINT)\b"
)
"""A foreign key may have cascaded before it was dropped, and the catalogue no longer shows it."""
_LISTS_PARTITIONS = re.compile(r"(DROP|TRUNCATE|REORGANIZE|ANALYZE|OPTIMIZE|REBUILD|REPAIR) PARTITION$")
"""Such a clause is the last one, and its commas separate the names of partitions."""
_NAME = r"\S+(?: \. \S+)?"
_MOVES_COLUMN = re.compile(r" (FIRST|AFTER|PRIMARY)\b")


class Statement(NamedTuple):
    """A statement of the binary log, classified.

    `tables`: the tables that DDL changes. `name`: the name of a savepoint or a dropped database, or the id of XA.
    `summary`: its first words, which contain no values. `clauses`: the tokens of each clause of an ALTER TABLE.
    `only_renames`: it gives the first of two `tables` the name of the second.
    """

    kind: Kind
    tables: Sequence[TableName] = ()
    name: str = ""
    summary: str = ""
    clauses: Sequence[Sequence[str]] = ()
    only_renames: bool = False


def parse_statement(text: str, database: str) -> Statement:
    """Classify a statement. `database`: the default database of its session."""
    tokens = list_mysql_lexemes(text)
    if join_words(tokens[:2]) == "SET STATEMENT":
        tokens = list(itertools.dropwhile(lambda token: token.upper() != "FOR", tokens))[1:] or tokens
    words = join_words(tokens)

    for start, kind in _CONTROL.items():
        if f"{words} ".startswith(f"{start} "):
            name = "".join(tokens[2:]) if kind.startswith("xa") else unquote_name(tokens[-1])
            return Statement(kind, name=name.lower())
    if _IRRELEVANT.match(words):
        return Statement("irrelevant")

    summary = re.sub(r"(\S*( TABLE\b| DATABASE\b)?).*", r"\1", words, count=1)
    if name_index := _count_words(r"(DROP|CREATE OR REPLACE) (DATABASE|SCHEMA)( IF EXISTS)?", words):
        return Statement("drops database", name=unquote_name(tokens[name_index]), summary=summary)
    return _parse_ddl(tokens, words, database)._replace(summary=summary)


def _parse_ddl(tokens: Sequence[str], words: str, database: str) -> Statement:
    """Classify DDL on tables; anything else is "unknown". `words`: the `tokens`, as `join_words` writes them."""

    def read_table(name_index: int) -> list[TableName]:
        return _read_table(tokens, name_index, database)

    if name_index := _count_words(r"TRUNCATE( TABLE)?", words):
        return Statement("truncate", read_table(name_index))
    if match := re.fullmatch(rf"(RENAME TABLES?|ALTER TABLE) {_NAME} (TO|RENAME( TO| AS)?) (?P<new>{_NAME})", words):
        new_index = words.count(" ", 0, match.start("new"))
        return Statement("changes table", read_table(2) + read_table(new_index), only_renames=True)
    if name_index := _count_words(r"(DROP|RENAME|REPAIR( LOCAL| NO_WRITE_TO_BINLOG)?) TABLES?( IF EXISTS)?", words):
        return Statement("changes table", list(_read_tables(tokens[name_index:], database)))
    if name_index := _count_words(
        r"(CREATE|DROP)( OR REPLACE| UNIQUE| FULLTEXT| SPATIAL| VECTOR)* INDEX .*? ON", words
    ):
        return Statement("keeps rows", read_table(name_index))
    if name_index := _count_words(r"CREATE( OR REPLACE)? TABLE( IF NOT EXISTS)?(?!.* SELECT\b)", words):
        # The server also logs a CREATE TABLE IF NOT EXISTS that does nothing.
        return Statement("changes table" if words.startswith("CREATE OR") else "keeps rows", read_table(name_index))
    if name_index := _count_words(r"ALTER( ONLINE| IGNORE)* TABLE( IF EXISTS)?", words):
        return _parse_alter_table(tokens, words, database, name_index)
    return Statement("unknown")


def _parse_alter_table(tokens: Sequence[str], words: str, database: str, name_index: int) -> Statement:
    """Classify an ALTER TABLE by the worst of its clauses. `name_index`: the index of the token after TABLE."""
    tables = _read_table(tokens, name_index, database)
    for other in re.finditer(r" (RENAME( TO| AS)?(?! (COLUMN|INDEX|KEY)\b)|(WITH|TO|CONVERT) TABLE) ", words):
        tables += _read_table(tokens, words.count(" ", 0, other.end()), database)

    is_qualified = tokens[name_index + 1 : name_index + 2] == ["."]
    clauses = list(split_lists(tokens[name_index + (3 if is_qualified else 1) :]))
    kinds = {classify_alteration(join_words(clause)) for clause in clauses}
    if any(token.upper() == "IGNORE" for token in tokens[:name_index]):  # it deletes duplicates
        kinds.add("changes rows")
        clauses.append(["IGNORE"])

    order: Sequence[Kind] = ("changes table", "changes rows", "keeps rows")
    return Statement(next(kind for kind in order if kind in kinds), tables, clauses=clauses)


def _read_table(tokens: Sequence[str], name_index: int, database: str) -> list[TableName]:
    """Return the table whose name begins at this token, in a list. It is empty if there is none."""
    return list(itertools.islice(_read_tables(tokens[name_index : name_index + 3], database), 1))


def classify_alteration(clause: str) -> Kind:
    """Classify a clause of ALTER TABLE, as `join_words` writes it.

    Without ranges, REORGANIZE PARTITION silently discards the rows that fit into no new partition.
    """
    if _CHANGES_ROWS.match(clause) or (clause.startswith("REORGANIZE PARTITION") and not _KEEPS_ROWS.match(clause)):
        return "changes rows"
    if _KEEPS_ROWS.match(clause) and not re.search(r" ENGINE (?!(= )?INNODB\b)", clause):
        return "keeps rows"
    if clause.startswith("ADD ") and not _MOVES_COLUMN.search(clause):
        return "changes rows" if _FILLS_COLUMN.search(clause) else "keeps rows"
    return "changes table"


def mentions_name(text: str, name: str) -> bool:
    """Check whether an SQL text may contain an identifier."""
    return re.search(rf"(?<![\w$]){re.escape(name).replace('`', '`+')}(?![\w$])", text, re.IGNORECASE) is not None


def join_words(tokens: Sequence[str]) -> str:
    """Return one word for each token: keywords in upper case, and a question mark for anything in quotes."""
    return " ".join("?" if token[0] in "`\"'" else token.upper() for token in tokens)


def _count_words(pattern: str, words: str) -> int:
    """Return how many words at the start match a pattern."""
    match = re.match(rf"(?:{pattern})(?= )", words)
    return match[0].count(" ") + 1 if match else 0


def split_lists(tokens: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split tokens at the commas outside of parentheses."""
    depth = start = 0
    for index, token in enumerate(tokens):
        depth += (token == "(") - (token == ")")
        if token == "," and not depth and not _LISTS_PARTITIONS.match(join_words(tokens[start : start + 2])):
            yield tokens[start:index]
            start = index + 1
    yield tokens[start:]


def _read_tables(tokens: Sequence[str], database: str) -> Iterator[TableName]:
    """Take each token for the name of a table, unless it is that of a database."""
    for index, token in enumerate(tokens):
        if token not in ".," and tokens[index + 1 : index + 2] != ["."]:
            is_qualified = index > 1 and tokens[index - 1] == "."
            yield unquote_name(tokens[index - 2]) if is_qualified else database, unquote_name(token)


def unquote_name(token: str) -> str:
    """Return the name that a token stands for."""
    return token[1:-1].replace(token[0] * 2, token[0]) if token[0] in '`"' else token


class Cascade(NamedTuple):
    """A foreign key that changes the rows of its table when these `columns` of the `parent` are deleted or updated."""

    parent: TableName
    columns: Sequence[str]
    on_delete: bool
    on_update: bool


def parse_cascades(definition: str, database: str) -> Iterator[Cascade]:
    """Find the cascading foreign keys in the result of SHOW CREATE TABLE."""
    tokens = list_mysql_lexemes(definition)
    words = join_words(tokens)
    for match in re.finditer(r" REFERENCES (\S+(?: \. \S+)?) \( ([^)]*) \)([^,)]*)", words):
        table, columns = (
            tokens[words.count(" ", 0, match.start(group)) : words.count(" ", 0, match.end(group)) + 1]
            for group in (1, 2)
        )
        delete, update = (bool(re.search(rf"ON {on} (CASCADE|SET)", match[3])) for on in ("DELETE", "UPDATE"))
        if delete or update:
            yield Cascade(next(_read_tables(table, database)), list(map(unquote_name, columns[::2])), delete, update)
