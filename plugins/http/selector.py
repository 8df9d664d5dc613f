"""Takes values from responses: `meta.next_cursor`, `data[-1].id`, `header:X-Next-Page`, `link:next`.

A path leads into the body. Plain paths, keys joined by dots, may hold keys that contain dots and symbols themselves,
such as `@odata.nextLink`. All other paths are JMESPath (jmespath.org), so they can also compare and count.
"""

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import jmespath
from jmespath.exceptions import JMESPathError

from plugins.http.fetch import HttpResponse

_PLAIN_PATH = re.compile(r"[^\s\[\]{}()|&*?\"'`!<>=,]+")
MAX_EXPRESSION_CHARS = 4096
"""Characters of a JMESPath expression. The node compiles it when a task is submitted."""
_FALSE_WORDS = frozenset({"", "0", "false", "no"})


class Origin(NamedTuple):
    """The part of a document from which a path takes its result: `orders` for `orders[].lines[]`.

    `keys`: the way to it. `ancestors`: the objects and lists on that way. `members`: the elements over which the path
    iterates; None if it does not iterate.
    """

    value: Any
    keys: list[str | int]
    ancestors: list[Any]
    members: list[Any] | None = None

    @property
    def path(self) -> str:
        """The way to it as a JMESPath expression."""
        steps = (f"[{key}]" if isinstance(key, int) else f".{_quote_key(key)}" for key in self.keys)
        return "".join(steps).removeprefix(".") or "@"


class Selector:
    """One path. Raises ValueError if it is not valid JMESPath."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._prefix = ""
        self._name = ""
        if path.startswith(("header:", "link:")):
            self._prefix, _, self._name = path.partition(":")

        self.is_plain = not self._prefix and (not path or _PLAIN_PATH.fullmatch(path) is not None)
        if not self.is_plain and len(path) > MAX_EXPRESSION_CHARS:
            raise ValueError(f"it is longer than {MAX_EXPRESSION_CHARS} characters")
        try:
            self._expression = None if self.is_plain or self._prefix else jmespath.compile(path)
        except JMESPathError as error:
            raise ValueError(" ".join(str(error).split())) from None
        except RecursionError:
            raise ValueError("it is nested too deeply") from None

    def extract_value(self, response: HttpResponse) -> Any:
        """Return the value from the headers, links or body, or None if the response has none."""
        if self._prefix == "header":
            return response.headers.get(self._name)
        if self._prefix == "link":
            link = response.links.get(self._name.lower())
            return None if link is None else str(link)
        return self.search_document(response.document)

    def search_document(self, document: Any) -> Any:
        if self._expression is None:
            return _walk_path(document, self.path)[0]
        try:
            return self._expression.search(document)
        except JMESPathError:  # a function that does not take this value, such as length(null)
            return None

    def find_dead_end(self, document: Any) -> Any:
        """Return the value at which a plain path gets stuck; None if the path ends in a value or null."""
        return _walk_path(document, self.path)[1] if self.is_plain else None

    def find_origin(self, document: Any) -> Origin:
        """Return the part of the document from which the path takes its result."""
        if self._expression is None:
            steps: list[tuple[Any, str]] = []
            value = _walk_path(document, self.path, steps)[0]
            return Origin(value, [key for _, key in steps], [node for node, _ in steps])

        keys, operation = _split_expression(self._expression.parsed)
        ancestors = []
        value = document
        for key in keys:
            ancestors.append(value)
            if isinstance(key, str):
                value = value.get(key) if isinstance(value, dict) else None
            else:
                value = value[key] if isinstance(value, list) and -len(value) <= key < len(value) else None

        # The path iterates over the values of an object, as `*` and `values()` do, or over the items of a list.
        if isinstance(value, dict) and operation in ("value_projection", "values"):
            return Origin(value, keys, ancestors, list(value.values()))
        if isinstance(value, list) and operation not in ("", "slice"):
            return Origin(value, keys, ancestors, value)
        return Origin(value, keys, ancestors)


def join_path(keys: Sequence[str]) -> str:
    """Return the path along these keys: a plain one if their spelling allows it."""
    plain = ".".join(keys)
    is_plain = _PLAIN_PATH.fullmatch(plain) and not any("." in key for key in keys[:-1])
    return plain if is_plain else format_keys(keys)


def format_keys(keys: Sequence[str]) -> str:
    """Return the path along these keys in JMESPath, so that it can be part of an expression."""
    return ".".join(map(_quote_key, keys))


def _quote_key(key: str) -> str:
    return key if key.isascii() and key.isidentifier() else json.dumps(key, ensure_ascii=False)


def _split_expression(node: Any) -> tuple[list[str | int], str]:
    """Return the keys with which a parsed JMESPath expression begins, and the first operation after them, or ""."""
    match node["type"]:
        case "field" | "index":
            return [node["value"]], ""
        case "identity" | "current":
            return [], ""

        case "subexpression" | "index_expression" | "pipe":
            keys: list[str | int] = []
            for child in node["children"]:
                more, operation = _split_expression(child)
                keys += more
                if operation:
                    return keys, operation
            return keys, ""

        case "or_expression":  # the right side is a default, as in items || `[]`
            return _split_expression(node["children"][0])
        case "projection" | "filter_projection" | "value_projection" | "flatten" | "function_expression":
            # An "expref" is an argument such as `&price` in `sort_by`. It is not the data that the function reads.
            operands = [child for child in node["children"] if child["type"] != "expref"]
            keys, operation = _split_expression(operands[0]) if operands else ([], "")
            return keys, operation or node.get("value", node["type"])
        case other:
            return [], other


def is_truthy(value: Any) -> bool:
    """Check whether a value means yes. Headers express this as text."""
    return value.strip().lower() not in _FALSE_WORDS if isinstance(value, str) else bool(value)


def _walk_path(document: Any, path: str, steps: list[tuple[Any, str]] | None = None) -> tuple[Any, Any]:
    """Return the value at a plain path, and the value at which the path gets stuck.

    `steps`: receives each object or list on the way, with the key that the path takes from it.
    """
    while path and path != "@" and document is not None:
        is_single_key = isinstance(document, dict) and path in document  # it may have dots, as `@odata.nextLink`
        key = path if is_single_key else path.partition(".")[0]
        if steps is not None:
            steps.append((document, key))

        if isinstance(document, dict) and key in document:
            document = document[key]
        elif isinstance(document, list) and re.fullmatch(r"-?\d+", key) and -len(document) <= int(key) < len(document):
            document = document[int(key)]
        else:
            return None, document
        path = path[len(key) + 1 :]
    return document, None
