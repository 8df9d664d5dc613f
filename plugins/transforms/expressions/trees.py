"""Converts between SQL text and DuckDB's syntax trees, as `json_serialize_sql` gives them."""

import functools
import re
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from plugins.transforms.expressions.engine import open_cursor, quote_text

Node = dict[str, Any]
"""An expression. Its key "class" tells the kind. Nodes are shared, so never change one."""

INPUT = "INPUT"
CLOCK = "CLOCK"
"""Classes of our own, which binding replaces: the column `name`, and the start of the run as an `sql_type`."""
_PREFIX = "SELECT "
_TOKEN_START = re.compile(rb"[\w$\x80-\xff]+|.", re.DOTALL)
_UNICODE_SPACE = re.compile(r"[\xa0\u2000-\u200f\u202f\u205f\u2060\u3000\ufeff]")
"""DuckDB's parser takes these as spaces, and its tokenizer as letters."""
SEVERAL_EXPRESSIONS = (
    "is more than one expression",
    "remove the rest, such as a second statement, an alias or a clause. Combine conditions with AND",
)


class InvalidExpression(ValueError):
    """The user must change an expression. `remedy` says how."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}; {remedy}")
        self.problem = problem
        self.remedy = remedy


def parse_tree(text: str) -> Node:
    """Parse exactly one expression. Raises InvalidExpression."""
    parsed = _parse_select(text)
    if parsed["error"] and parsed["error_type"] != "parser":  # it has a statement other than SELECT
        raise InvalidExpression(*SEVERAL_EXPRESSIONS)
    if parsed["error"]:
        remedy = "write one SQL expression, with text in single quotes, such as status = 'paid' AND qty > 2"
        raise InvalidExpression(f"is not valid SQL: {parsed['error_message']}", remedy)
    select = parsed["statements"][0]["node"]
    items = select.get("select_list", [])
    has_clauses = select | {"select_list": []} != _get_empty_select()
    if len(parsed["statements"]) > 1 or has_clauses or len(items) != 1 or items[0]["alias"]:
        raise InvalidExpression(*SEVERAL_EXPRESSIONS)
    tree: Node = items[0]
    return tree


def list_tokens(text: str) -> list[str]:
    """List the first word or sign of each token in lower case, without comments. A quoted text gives its quote."""
    import duckdb

    text = _UNICODE_SPACE.sub(" ", text)
    data = text.encode()
    offsets = (offset for offset, _ in duckdb.tokenize(text) if not data.startswith((b"--", b"/*"), offset))
    starts = (_TOKEN_START.match(data, offset) for offset in offsets)
    return [start[0].decode(errors="replace").lower() for start in starts if start]


def _parse_select(text: str) -> Node:
    parsed: Node = msgspec.json.decode(_call_function("json_serialize_sql", _PREFIX + text))
    return parsed


@functools.cache
def _get_empty_select() -> Node:
    select: Node = _parse_select("1")["statements"][0]["node"]
    return select | {"select_list": []}


def format_tree(tree: Node) -> str:
    """Return the SQL text of a tree that has none of our own classes."""
    statement = {"node": _get_empty_select() | {"select_list": [tree]}}
    document = msgspec.json.encode({"error": False, "statements": [statement]}).decode()
    return _call_function("json_deserialize_sql", document).removeprefix(_PREFIX)


def _call_function(name: str, argument: str) -> str:
    with open_cursor() as cursor:
        return str(cursor.execute(f"SELECT {name}({quote_text(argument)})").fetchall()[0][0])


def map_children(node: Node, change: Callable[[Node], Node]) -> Node:
    """Return a copy of a node in which each expression directly below it is changed."""

    def map_value(value: Any) -> Any:
        if isinstance(value, list):
            return list(map(map_value, value))
        if not isinstance(value, dict):
            return value
        return change(value) if "class" in value else map_children(value, change)

    return {key: map_value(value) for key, value in node.items()}


def iter_nodes(value: Any) -> Iterator[Node]:
    """Yield all expressions of a tree, each before those below it."""
    pending = [value]
    while pending:
        value = pending.pop()
        if isinstance(value, dict) and "class" in value:
            yield value
        if isinstance(value, dict | list):
            pending += reversed(value.values() if isinstance(value, dict) else value)


def fill_template(template: str, argument: Node) -> Node:
    """Parse SQL of our own, and put a tree in place of its parameter `$1`."""

    def fill_node(node: Node) -> Node:
        return argument if node["class"] == "PARAMETER" else map_children(node, fill_node)

    return fill_node(parse_own_tree(template))


parse_own_tree = functools.lru_cache(maxsize=1024)(parse_tree)
"""For short texts that recur."""


def list_arguments(call: Node) -> list[Node]:
    return [argument["expression"] for argument in call["arguments"]]


def get_literal_kind(node: Node) -> str:
    """Return "STRING", "INTEGER", "NUMERIC", "NULL_LITERAL" and so on for a constant; otherwise ""."""
    return str(node["literal"]["kind"]) if node["class"] == "CONSTANT" else ""
