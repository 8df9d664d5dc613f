"""Finds the characters that MySQL's SHOW CREATE TABLE writes as "?": all of four bytes in UTF-8, such as emoji.

If the server tells them in another way, they are put back into the definitions. The others are losses.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import itertools
from collections.abc import Iterator, Mapping

from collect_node.plugin import Permanent
from node.commands.migrate.structure.inventory import Inventory
from node.commands.migrate.structure.parsing import ParsedField, parse_table
from node.commands.migrate.structure.plan import Finding
from plugins.mysql.binlog_members import WIDE_CHARSETS, read_members
from plugins.mysql.dialect import Mysql
from plugins.mysql.types import find_type_name
from plugins.sql.database import Column
from plugins.sql.tokens import split_tokens, walk_tokens

_Edits = dict[tuple[int, int], str]
"""The start and the end of a literal in a definition -> its real text."""


async def restore_defaults(source: Mysql, inventory: Inventory) -> list[Finding]:
    """Correct the defaults in `inventory.definitions`. Reports those that stay unknown, and such expressions."""
    findings = []
    for table, sql in inventory.definitions.items():
        edits: _Edits = {}
        for field, column in _list_wide_columns(inventory, table):
            token = field.default.tokens[0] if field.default else None
            if token is None or token.kind != "text" or "?" not in token.value:
                continue
            if (text := await _read_default(source, source.quote_name(table), column.quoted)) is None:
                findings.append(_report_question_mark(f"{table}.{column.name}", "its default"))
            else:
                edits[token.start, token.end] = text
        if "????" in sql and _has_hidden_expression(sql):
            findings.append(_report_question_mark(table, "a check, a default, an index or a generated column"))
        inventory.definitions[table] = _replace_literals(sql, edits)
    return findings


async def restore_members(source: Mysql, inventory: Inventory) -> list[Finding]:
    """Correct the members of each ENUM and SET in `inventory.definitions`. Reports those that stay unknown."""
    findings = []
    for table, sql in inventory.definitions.items():
        edits: _Edits = {}
        for field, column in _list_wide_columns(inventory, table):
            if find_type_name(column.declaration) not in ("enum", "set") or "?" not in column.declaration:
                continue
            quoted = source.quote_name(table)
            _, *members = await read_members(source, quoted, column.name, column.declaration, _get_charset(column))
            tokens = [token for token in field.arguments if token.kind == "text"]
            pairs = zip(tokens, members, strict=True)
            edits |= {(token.start, token.end): text for token, text in pairs if isinstance(text, str)}
            if None in members:
                findings.append(_report_question_mark(f"{table}.{column.name}", "one of its members"))
        inventory.definitions[table] = _replace_literals(sql, edits)
    return findings


def _list_wide_columns(inventory: Inventory, table: str) -> Iterator[tuple[ParsedField, Column]]:
    """List the columns that may have such a character. The default of a TEXT column is an expression."""
    sql = inventory.definitions[table]
    if "?" not in sql:
        return
    for field in parse_table(sql, is_mysql=True).columns:
        column = inventory.tables[table].columns.get(field.name)
        if column is None:
            continue
        is_short = find_type_name(column.declaration) in ("char", "varchar", "enum", "set")
        if is_short and _get_charset(column) in WIDE_CHARSETS:
            yield field, column


def _get_charset(column: Column) -> str:
    return column.declaration.rpartition(" COLLATE ")[2].partition("_")[0]


async def _read_default(source: Mysql, table: str, column: str) -> str | None:
    """Let the server evaluate the default of a column. None: it does not tell.

    For a NOT NULL column of an empty table, the first statement gives NULL. Each server has its own way then.
    """
    single_row = "(SELECT 1) AS _collect"
    statements = [f"SELECT DEFAULT({column}) FROM {single_row} LEFT JOIN {table} ON true LIMIT 1"]
    if source.is_mariadb:
        empty = f"(SELECT {column} FROM {table} LIMIT 0) AS _collect_empty"
        statements.append(f"SELECT DEFAULT({column}) FROM {single_row} LEFT JOIN {empty} ON true")
    else:
        statements.append(f"SELECT ANY_VALUE(DEFAULT({column})), count(*) FROM {table}")
    for statement in statements:
        with contextlib.suppress(Permanent):
            [[value, *_]] = await source.fetch_rows(statement)
            if isinstance(value, str):
                return value
    return None


def _has_hidden_expression(sql: str) -> bool:
    """In an expression, MySQL writes a question mark for each of the four bytes. MariaDB writes the character."""
    pairs = itertools.pairwise(walk_tokens(split_tokens(sql, is_mysql=True)))
    return any(charset.keyword == "_UTF8MB4" and "????" in text.value for charset, text in pairs)


def _replace_literals(sql: str, edits: Mapping[tuple[int, int], str]) -> str:
    for (start, end), text in sorted(edits.items(), reverse=True):
        if max(text, default="") > "\uffff":
            escaped = text.replace("\\", "\\\\").replace("'", "''").replace("\0", "\\0")
            sql = f"{sql[:start]}'{escaped}'{sql[end:]}"
    return sql


def _report_question_mark(subject: str, place: str) -> Finding:
    return Finding(
        "loss",
        "emoji",
        subject,
        f'the source shows "?" in {place}, as it does for an emoji, and the sink would get the question mark',
        "if an emoji is meant, correct it in the sink afterwards",
    )
