"""Turns the numbers that the binary log has for ENUM and SET values into their members.

Unless `binlog_row_metadata` is FULL, the members come from the catalogue. It shows an emoji or a stray byte as "?", so
such members are asked for separately.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any

from collect_node.plugin import Permanent
from plugins.mysql.dialect import Mysql

Member = str | bytes | None
"""None: it is unknown."""

SEARCH_MILLISECONDS = 5000
"""How long MySQL may search a table for a row that has a member."""
WIDE_CHARSETS = ("utf8mb4", "utf16", "utf16le", "utf32", "gb18030")
_MEMBER = re.compile(r"'((?:[^'\\]|''|\\.)*)'", re.DOTALL)
_ESCAPES = {"''": "'", r"\0": "\0", r"\n": "\n", r"\r": "\r", r"\Z": "\x1a", "\\\\": "\\"}


def parse_members(declaration: str, charset: str) -> list[Member]:
    """Return the empty value, followed by the members of a column as far as its declaration shows them."""
    members: list[Member] = ["" if charset else b""]
    for escaped in _MEMBER.findall(declaration):
        text = re.sub(r"''|\\.", lambda escape: _ESCAPES.get(escape[0], escape[0]), escaped)
        members.append(None if not charset or ("?" in text and charset in WIDE_CHARSETS) else text)
    return members


async def read_members(db: Mysql, table: str, column: str, declaration: str, charset: str) -> list[Member]:
    """Return the empty value, followed by the members of a column. `table` is quoted."""
    members = parse_members(declaration, charset)
    quoted = db.quote_name(column)
    is_set = declaration.startswith("set")
    while unknown := [index for index, member in enumerate(members) if member is None]:
        # Member n of a SET is the bit n - 1. Member n of an ENUM is the number n.
        numbers = [1 << index - 1 for index in unknown] if is_set else unknown
        row = await _find_value(db, table, quoted, numbers, is_set=is_set)
        if row is None:
            break

        number, value = row
        if is_set:
            indexes = [index + 1 for index in range(number.bit_length()) if number >> index & 1]
            for index, member in zip(indexes, value.split("," if charset else b","), strict=False):
                members[index] = member
        else:
            members[number] = value
        if all(members[index] is None for index in unknown):  # no progress, so another search would find the same row
            break
    return members


async def _find_value(db: Mysql, table: str, column: str, numbers: Sequence[int], *, is_set: bool) -> Any:
    """Return a number and its value that has one of these members, or None. Only MariaDB can do without a row."""
    if "MariaDB" in db.connection.server_version:
        first = f"SELECT 0, {column} FROM (SELECT 1) d LEFT JOIN {table} ON FALSE"
        series = f"WITH RECURSIVE x (n, v) AS ({first} UNION ALL SELECT 1, {numbers[0]} FROM x WHERE n = 0)"
        [[value]] = await db.fetch_rows(f"{series} SELECT v FROM x WHERE n = 1")
        return numbers[0], value

    condition = f"& {sum(numbers)}" if is_set else f"+ 0 IN ({', '.join(map(str, numbers))})"
    select = f"SELECT /*+ MAX_EXECUTION_TIME({SEARCH_MILLISECONDS}) */ CAST({column} AS UNSIGNED), {column}"
    with contextlib.suppress(Permanent):  # the time is up
        where = f"@@binlog_row_metadata <> 'FULL' AND {column} {condition}"
        return next(iter(await db.fetch_rows(f"{select} FROM {table} WHERE {where} LIMIT 1")), None)
    return None


def build_member_converter(column: str, members: Sequence[Any], *, is_set: bool) -> Callable[[int], Any]:
    """Return the converter of numbers. `members`: as from `read_members`. It raises ValueError for an unknown one."""
    comma: Any = "," if isinstance(members[0], str) else b","

    def get_member(index: int) -> Any:
        if index >= len(members) or members[index] is None:
            remedy = "run `SET GLOBAL binlog_row_metadata = 'FULL'`"
            raise ValueError(f"the catalogue does not show member {index} of the column {column}; {remedy}")
        return members[index]

    if not is_set:
        return get_member
    return lambda bits: comma.join([get_member(index + 1) for index in range(bits.bit_length()) if bits >> index & 1])
