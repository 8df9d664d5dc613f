"""Binds values to the placeholders in a user's query.

The source wraps a query in other statements, and PostgreSQL's COPY takes no parameters. So the client binds them, as
psycopg2 and the drivers of MySQL do: each becomes one literal, at a place where the query has neither a string nor a
comment open. In PostgreSQL and MySQL, settings of the server change where a string ends. Their literals therefore
spell all ASCII characters as numbers, and are harmless wherever they stand.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from plugins.sql.tokens import NAME_CHARACTER

Scalar = str | int | float | bool
_PART_OF_NAME = re.compile(rf"{NAME_CHARACTER}|[.@]")
_COMMENT_MARK = re.compile(r"/\*|\*/")


class _Syntax(NamedTuple):
    """How a dialect quotes. `token`: matches a string, a name or a comment, or the start of a comment that nests."""

    token: str
    quote_text: Callable[[str], str]


def _quote_standard_text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _quote_postgresql_text(text: str) -> str:
    return "E'" + "".join(f"\\x{ord(letter):02x}" if letter.isascii() else letter for letter in text) + "'"


def _quote_mysql_text(text: str) -> str:
    return f"_utf8mb4 X'{text.encode().hex()}'"


_STANDARD_QUOTES = r"""'(?:[^']|'')*'?|"[^"]*"?"""
_POSTGRESQL_LEXEME = (
    rf"[eE]'(?:[^'\\]|''|\\.|'(?>\s|--[^\n\r]*+)++')*'?|{_STANDARD_QUOTES}|--[^\n\r]*|(?P<nests>/\*)"
    rf"|(?P<tag>\$(?:(?![0-9])[\w\x80-\U0010ffff]+)?\$).*?(?:(?P=tag)|\Z)|(?![0-9$]){NAME_CHARACTER}+"
)
_SYNTAXES = {
    "postgresql": _Syntax(_POSTGRESQL_LEXEME, _quote_postgresql_text),
    "duckdb": _Syntax(_POSTGRESQL_LEXEME, _quote_standard_text),
    "sqlite": _Syntax(rf"{_STANDARD_QUOTES}|`[^`]*`?|\[[^\]]*\]?|--[^\n]*|/\*.*?(?:\*/|\Z)", _quote_standard_text),
    "mysql": _Syntax(
        r"""'(?:[^'\\]|''|\\.)*'?|"(?:[^"\\]|\\.)*"?|`[^`]*`?|(?:\#|--(?=\s))[^\n]*|/\*.*?(?:\*/|\Z)""",
        _quote_mysql_text,
    ),
}


def bind_query(
    query: str, scheme: str, placeholder: re.Pattern[str], get_value: Callable[[str], Scalar], *, is_plain: bool = False
) -> str:
    """Return the query with a literal for each placeholder. Raises ValueError if one does not stand for a value.

    Args:
        query: A placeholder that is a whole string in it, with single quotes, is bound as text.
        scheme: The first scheme of the dialect.
        placeholder: Matches a placeholder.
        get_value: Returns the value for the text of a placeholder. It must not contain NUL.
        is_plain: The values have no quote and no backslash. Their literals then stay readable, and may follow a word
            such as DATE.

    """
    syntax = _SYNTAXES.get(scheme)
    if syntax is None:
        raise ValueError(f"a query of {scheme} cannot have placeholders")

    tokens = re.compile(f"{placeholder.pattern}|{syntax.token}", re.DOTALL)
    parts = []
    offset = 0
    while match := tokens.search(query, offset):
        start = match.start()
        end = _find_comment_end(query, start) if match.lastgroup == "nests" else match.end()
        token = query[start:end]

        if inner := placeholder.search(token):
            is_whole_token = token in (inner[0], f"'{inner[0]}'")
            neighbours = query[max(start - 1, 0) : start] + query[end : end + 1]
            if not is_whole_token or _PART_OF_NAME.search(neighbours):
                raise ValueError(
                    f"{inner[0]} is a parameter, so it cannot be a part of a string, a name or a comment; "
                    f"write it as a value, such as WHERE customer = {inner[0]}"
                )
            value = get_value(inner[0])
            if token != inner[0]:  # it stands in quotes
                value = str(value)
            is_plain_text = is_plain and isinstance(value, str)
            token = _quote_standard_text(str(value)) if is_plain_text else _format_literal(value, syntax)

        parts += [query[offset:start], token]
        offset = end
    return "".join([*parts, query[offset:]])


def _find_comment_end(query: str, start: int) -> int:
    depth = 0
    for mark in _COMMENT_MARK.finditer(query, start):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return len(query)


def _format_literal(value: Scalar, syntax: _Syntax) -> str:
    """Return the SQL for a value. A text gets parentheses, or SQLite and DuckDB would read it after FROM as a table."""
    if isinstance(value, str):
        return f"({syntax.quote_text(value)})"
    return f"({value})" if str(value).startswith("-") else f" {value} "
