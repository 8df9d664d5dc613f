"""Recognizes the tasks of a batch, or the targets of a list, that differ only in their page or offset. Pure.

Their author expects each to read one page. But the source follows the API's links to the last page, so they would
overlap. A target therefore ends where the next one begins. Tasks know nothing of each other, so such a submit is
refused.
"""

import functools
import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import msgspec

from collect_node._plugin.notices import NoticeText
from collect_node.grouping import group_pairs
from plugins.http.conventions import is_offset, is_page_or_offset
from plugins.http.fetch import HttpResponse
from plugins.http.paging import Advance, PageState
from plugins.http.template import PAGING_PLACEHOLDERS, find_placeholders

_NAMED_NUMBER = re.compile(
    r"""(?: (?<=[?&"(,\s]) (?P<name>[\w$%.\[\]-]{1,40}+) "?[=:]\ ?"?  # in a query, in JSON, or in GraphQL
          | (?<=s/) page/                                            # /posts/page/2, whereas /wiki/page/2 is an id
        ) (?P<number>\d{1,7}) (?![\w.:%-])                           # not a date or a time
    """,
    re.VERBOSE,
)
ONE_PAGE_REMEDY = 'to read one page in each task, set next = "" in the source'
_REQUEST_OPTIONS = ("url", "params", "body", "method", "headers", "connection", "auth", "parent")
_YEARS = range(1900, 2100)
_encode = msgspec.json.Encoder(order="sorted").encode


class PageTaskDetector:
    """Compares the sources of one submit.

    Attributes:
        problem: None until two sources differ only in their page or offset.

    """

    def __init__(self) -> None:
        self.problem: str | None = None
        self._first_numbers: dict[int, list[tuple[str, int]]] = {}
        """The hash of a request without its page and offset -> their names and values in the first such request."""
        self._paged_requests: set[int] = set()

    def add_source(self, source: Mapping[str, Any]) -> None:
        request, numbers = read_page_numbers(source)
        if not numbers:
            return
        first = self._first_numbers.setdefault(request, numbers)
        differing = [name for name, number in numbers if (name, number) not in first]
        if differing:
            self._paged_requests.add(request)
            self.problem = self.problem or (
                f"several tasks send the same request except for {differing[0]!r}. Each would also read all later "
                "pages that the API links to, and store their rows again"
            )

    def is_page_task(self, source: Mapping[str, Any]) -> bool:
        """Check whether an added source differs from another one only in its page or offset."""
        return read_page_numbers(source)[0] in self._paged_requests


def find_page_ends(requests: Sequence[tuple[int, list[tuple[str, int]]]]) -> list[str]:
    """Return the `InternalContext.page_end` of each source of a list, given its `read_page_numbers`.

    It is "" for a source that is no page of another, and has no number for the last page.
    """
    pages = group_pairs((request, index) for index, (request, numbers) in enumerate(requests) if numbers)
    ends = [""] * len(requests)
    for indexes in pages.values():
        columns = zip(*(requests[index][1] for index in indexes), strict=True)
        varying = next((column for column in columns if len(set(column)) > 1), ())
        following = dict(itertools.pairwise(sorted({number for _, number in varying})))
        for index, (name, number) in zip(indexes, varying, strict=False):
            ends[index] = f"{name}={following.get(number, '')}"
    return ends


def trim_to_page_end(advance: Advance, state: PageState, response: HttpResponse, page_end: str) -> Advance:
    """End the pages of a target where the next target begins. What the API has beyond that is then no doubt."""
    name, _, end = page_end.rpartition("=")
    advance = advance._replace(total=None, cutoff=None, notices=_select_doubts(advance))
    if advance.following is None or not end:
        return advance

    own = dict(_split_page_numbers(f'"{response.request.url}" {_encode(response.request.body).decode()}')[1])
    linked = dict(_split_page_numbers(_encode(advance.following.get("url", "")).decode())[1])
    # A link with a token has no number, so count from the target's own.
    step = len(advance.taken) if is_offset(name) else 1
    start = own.get(name, int(state.get("next_number", 0)))
    reached = linked.get(name, start + step)
    if reached < int(end):
        return advance._replace(following={**advance.following, "next_number": reached})

    is_exact_offset = is_offset(name) and reached - start == len(advance.taken)
    taken = advance.taken[: int(end) - start] if is_exact_offset else advance.taken
    return advance._replace(taken=taken, following=None)


def _select_doubts(advance: Advance) -> list[NoticeText]:
    return [text for text in advance.notices if text.notice.effect == "doubt"]


def read_page_numbers(source: Mapping[str, Any]) -> tuple[int, list[tuple[str, int]]]:
    """Return a hash of the request without its page and offset, and those. It has none if it states its paging."""
    if not detects_next_page(source):
        return 0, []
    request = [source.get(option) for option in _REQUEST_OPTIONS]
    rest, numbers = _split_page_numbers(_encode(request).decode())
    if not numbers or not find_placeholders(request).keys().isdisjoint(PAGING_PLACEHOLDERS):
        return 0, []
    return hash(rest), numbers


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
