"""Takes values from responses: `meta.next_cursor`, `data[-1].id`, `header:X-Next-Page`, `link:next`.

A path leads into the body. Plain paths, keys joined by dots, may hold keys that contain dots and symbols themselves,
such as `@odata.nextLink`. All other paths are JMESPath (jmespath.org), so they can also compare and count.
"""

import re
from typing import Any

import jmespath
from jmespath.exceptions import JMESPathError

from plugins.http.fetch import HttpResponse

_PLAIN_PATH = re.compile(r"[^\s\[\]{}()|&*?\"'`!<>=,]+")
MAX_EXPRESSION_CHARS = 4096
"""Characters of a JMESPath expression. The node compiles it when a task is submitted."""
_FALSE_WORDS = frozenset({"", "0", "false", "no"})


class Selector:
    """One path. Raises ValueError if it is not valid JMESPath."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._prefix, _, self._name = path.partition(":") if path.startswith(("header:", "link:")) else ("", "", "")
        self.is_plain = not self._prefix and (not path or _PLAIN_PATH.fullmatch(path) is not None)
        if not self.is_plain and len(path) > MAX_EXPRESSION_CHARS:
            raise ValueError(f"it is longer than {MAX_EXPRESSION_CHARS} characters")
        try:
            self._search = None if self.is_plain or self._prefix else jmespath.compile(path).search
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
        if self._search is None:
            return _walk_path(document, self.path)[0]
        try:
            return self._search(document)
        except JMESPathError:  # a function that does not take this value, such as length(null)
            return None

    def find_dead_end(self, document: Any) -> Any:
        """Return the value at which a plain path gets stuck; None if the path ends in a value or null."""
        return _walk_path(document, self.path)[1] if self.is_plain else None


def is_truthy(value: Any) -> bool:
    """Check whether a value means yes. Headers express this as text."""
    return value.strip().lower() not in _FALSE_WORDS if isinstance(value, str) else bool(value)


def _walk_path(document: Any, path: str) -> tuple[Any, Any]:
    """Return the value at a plain path, and the value at which the path gets stuck."""
    while path and path != "@" and document is not None:
        key = path if isinstance(document, dict) and path in document else path.partition(".")[0]
        if isinstance(document, dict) and key in document:
            document = document[key]
        elif isinstance(document, list) and re.fullmatch(r"-?\d+", key) and -len(document) <= int(key) < len(document):
            document = document[int(key)]
        else:
            return None, document
        path = path[len(key) + 1 :]
    return document, None
