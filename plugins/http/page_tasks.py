"""Recognizes the tasks of a batch, or the targets of a list, that differ only in their page or offset. Pure.

Their author expects each to read one page. But the source follows the API's links to the last page, so they overlap.
"""

import functools
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

import msgspec

from collect_node._plugin.remedies import SetOption
from plugins.http.conventions import is_page_or_offset
from plugins.http.template import PAGING_PLACEHOLDERS, find_placeholders

_NAMED_NUMBER = re.compile(
    r"""(?: (?<=[?&"(,\s]) (?P<name>[\w$%.\[\]-]{1,40}+) "?[=:]\ ?"?  # in a query, in JSON, or in GraphQL
          | (?<=s/) page/                                            # /posts/page/2, whereas /wiki/page/2 is an id
        ) (?P<number>\d{1,7}) (?![\w.:%-])                           # not a date or a time
    """,
    re.VERBOSE,
)
_REQUEST_OPTIONS = ("url", "params", "body", "method", "headers", "connection", "auth", "parent")
_YEARS = range(1900, 2100)
_encode = msgspec.json.Encoder(order="sorted").encode


class PageTaskDetector:
    """Compares the sources of one submit or one list.

    Args:
        noun: What the warning calls the owner of a source: "task" or "target".

    Attributes:
        warning: None until two sources differ only in their page or offset.

    """

    def __init__(self, noun: str = "task") -> None:
        self._noun = noun
        self.warning: str | None = None
        self._first_numbers: dict[int, list[tuple[str, int]]] = {}
        """The hash of a request without its page and offset -> their names and values in the first such request."""

    def add_source(self, source: Mapping[str, Any]) -> None:
        if self.warning or not detects_next_page(source):
            return

        request = [source.get(option) for option in _REQUEST_OPTIONS]
        rest, numbers = _split_page_numbers(_encode(request).decode())
        if not numbers:
            return
        first = self._first_numbers.setdefault(hash(rest), numbers)
        differing = [name for name, number in numbers if (name, number) not in first]
        if differing and find_placeholders(request).keys().isdisjoint(PAGING_PLACEHOLDERS):
            self.warning = (
                f"several {self._noun}s send the same request except for {differing[0]!r}. Each also reads all later "
                "pages that the API links to, so rows may be stored many times; to read one page in each "
                f"{self._noun}, {SetOption('source.next', '')}"
            )


def detects_next_page(source: Mapping[str, Any]) -> bool:
    """Check whether a source looks for a next page by itself, because its options do not say how the API pages."""
    return source.get("plugin") == "http" and source.get("next") is None and not source.get("has_more")


def _split_page_numbers(request: str) -> tuple[str, list[tuple[str, int]]]:
    """Return a request in JSON without the numbers of pages and offsets, and each of those with its name."""
    numbers = []

    def take_number(match: re.Match[str]) -> str:
        name = _parse_paging_name(match["name"] or "page")
        number = int(match["number"])
        is_year = name == "start" and number in _YEARS
        if name is None or is_year:
            return match[0]
        numbers.append((name, number))
        return name

    return _NAMED_NUMBER.sub(take_number, request), numbers


@functools.lru_cache(maxsize=256)
def _parse_paging_name(text: str) -> str | None:
    name = unquote(text)
    return name if is_page_or_offset(name) else None
