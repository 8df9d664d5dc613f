"""Lists the usual ways to ask for the page after a given one, the most likely first. Pure.

A response often tells the name of its parameter: `nextPageToken` goes into `pageToken`, and an envelope that repeats
`startAt` takes `startAt`. Such names come first, and then the few that most APIs use.
"""

import re
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from plugins.http.envelope import Envelope, Hint, Kind, is_link, normalize_name
from plugins.http.fetch import HttpResponse
from plugins.http.records import PageContent
from plugins.http.selector import Selector

USUAL_PAGE_SIZES = frozenset(
    {10, 12, 15, 20, 24, 25, 30, 40, 50, 60, 100, 150, 200, 250, 300, 500, 1000, 2000, 5000, 10_000}
)

_PAGE_NAME = re.compile(r"(current)?page(number|num|no|index)?")
_OFFSET_NAME = re.compile(r"(page|result)?offset|skip|start(at|index|position|row)?")
_PAGE_SIZE_NAME = re.compile(r"(items|results|hits)?perpage|page(size|len|limit)")
_LIMIT_NAME = re.compile(r"limit|top|count|size|rows|take|first|max(results|items|records)?")
_TOKEN_PARAMETERS = ("cursor", "after", "page_token", "pageToken", "pagination_token", "start_cursor", "token", "start")
_LAST_ID_PARAMETERS = ("starting_after", "after", "after_id")
_OFFSET_PARAMETERS = ("offset", "skip", "start", "startAt", "$skip")


class Convention(NamedTuple):
    """One way of paging.

    Attributes:
        kind: What names a page. A "link" is a URL, or an object whose fields are parameters.
        parameter: The name of the parameter that takes it.
        next: Where the response has the token, the id or the link.
        first: The number or offset of the first page.
        is_named: The response itself suggests the name of the parameter.

    """

    kind: Literal["page", "offset", "token", "last_id", "link"]
    parameter: str = ""
    next: str = ""
    first: int = 0
    is_named: bool = False

    @property
    def placeholder(self) -> str:
        if self.kind == "page":
            return "{page}" if self.first else "{page:0}"
        if self.kind == "offset":
            return "{offset:1}" if self.first else "{offset}"
        return "{cursor}"

    @property
    def options(self) -> dict[str, Any]:
        """The options with which a task states this way of paging."""
        options: dict[str, Any] = {}
        if self.next:
            options["next"] = self.next
        if self.parameter:
            options["params"] = {self.parameter: self.placeholder}
        return options


def list_conventions(
    response: HttpResponse, content: PageContent, envelope: Envelope, path: Selector
) -> list[Convention]:
    """List the ways of paging that fit a first page. `path`: that of its records."""
    conventions: list[Convention] = []
    token = envelope.find_token()
    if token is not None:
        conventions += _list_for_token(token, response)
    if content.entries:
        conventions += _list_repeated_numbers(envelope, response)
        conventions += _list_usual_numbers(envelope, _find_last_id(response, path))

    # A token that is a number may be a page or an offset, whose tests also show that no row is left out.
    prefers_numbers = token is not None and str(token.value).isdigit() and len(str(token.value)) < 6
    conventions.sort(key=lambda each: (not each.is_named, prefers_numbers and each.kind == "token"))

    unique: dict[tuple[str, str], Convention] = {}
    for convention in conventions:
        unique.setdefault((convention.kind, convention.parameter), convention)
    return list(unique.values())


def looks_full(response: HttpResponse, content: PageContent, envelope: Envelope) -> bool:
    """Check whether a response that says nothing of further pages has just as many rows as a page would."""
    # `Accept-Ranges` alone does not mark a file: caches and some frameworks add it to every response.
    is_file = response.headers.get("Accept-Ranges") == "bytes" and "Last-Modified" in response.headers
    if is_file or content.count < 2 or response.format != "json" or envelope.is_complete:
        return False

    sizes = {
        str(value)
        for name, value in (*response.request.url.query.items(), *envelope.numbers.items())
        if _PAGE_SIZE_NAME.fullmatch(normalize_name(name)) or _LIMIT_NAME.fullmatch(normalize_name(name))
    }
    if not sizes and any(_list_repeated_numbers(envelope, response)):  # it is a page, but of an unknown size
        return True
    return content.count in USUAL_PAGE_SIZES or str(content.count) in sizes


def asks_for_one_page(response: HttpResponse) -> bool:
    """Check whether the request names its page or offset."""
    query = response.request.url.query
    names = [normalize_name(name) for name, value in query.items() if re.fullmatch(r"\d{1,7}", value)]  # not a time
    return any(_PAGE_NAME.fullmatch(name) or _OFFSET_NAME.fullmatch(name) for name in names)


def asks_for_count(response: HttpResponse, count: int) -> bool:
    """Check for a request such as `limit=10`, which may mean ten rows in all, or ten in each page."""
    query = response.request.url.query
    return any(_LIMIT_NAME.fullmatch(normalize_name(name)) and value == str(count) for name, value in query.items())


def _list_for_token(token: Hint, response: HttpResponse) -> Iterator[Convention]:
    path = token.find_selector(response)
    if path is None:
        return
    if isinstance(token.value, dict) or is_link(token):
        yield Convention("link", next=path, is_named=True)
        return

    for name in _derive_parameters(path):
        yield Convention("token", name, path, is_named=True)
    for name in _TOKEN_PARAMETERS:
        yield Convention("token", name, path)


def _derive_parameters(path: str) -> list[str]:
    """Return the parameters that the name of a token suggests: `pageToken` and itself for `nextPageToken`."""
    name = path.rpartition(".")[2]
    if path.startswith("header:"):
        name = path.removeprefix("header:").lower().removeprefix("x-").replace("-", "_")
    if normalize_name(name) in ("endcursor", "aftercursor"):
        return ["after", "cursor"]

    stem = re.sub(r"^next[_-]?", "", name, flags=re.IGNORECASE)
    if name[:1].islower():
        stem = stem[:1].lower() + stem[1:]
    # A bare `token` or `key` is more often a credential, which must not be the first guess.
    return [name, stem or "cursor"] if stem.lower() in ("", "token", "key") else [stem, name]


def _list_repeated_numbers(envelope: Envelope, response: HttpResponse) -> Iterator[Convention]:
    """Yield a convention for each page number or offset that the response or the request has."""
    body = response.request.body
    sent = {**response.request.url.query, **(body if isinstance(body, dict) else {})}
    for name, value in (sent | envelope.numbers).items():
        if str(value) not in ("0", "1"):
            continue
        if _PAGE_NAME.fullmatch(normalize_name(name)):
            if normalize_name(name).startswith("current"):
                yield Convention("page", "page", first=int(value), is_named=True)
            yield Convention("page", name, first=int(value), is_named=True)
        elif _OFFSET_NAME.fullmatch(normalize_name(name)) or (name == "from" and str(value) == "0"):
            yield Convention("offset", name, first=int(value), is_named=True)


def _list_usual_numbers(envelope: Envelope, last_id: str) -> list[Convention]:
    page, *other_pages = (Convention("page", name, first=1) for name in ("page", "pageNumber", "page_number", "_page"))
    offset, *other_offsets = (Convention("offset", name) for name in _OFFSET_PARAMETERS)
    by_id = [Convention("last_id", name, last_id) for name in _LAST_ID_PARAMETERS if last_id]

    if envelope.find_page_count(above=1):
        return [page, offset, *other_pages, *other_offsets]
    if envelope.find_flag(Kind.MORE):
        return [page, offset, *by_id[:2], *other_offsets[:3], *by_id[2:], *other_pages]
    if not envelope.find_promise():
        other_offsets.append(Convention("offset", "$offset"))
    return [page, offset, *other_offsets, *by_id[:1], *other_pages]


def _find_last_id(response: HttpResponse, records: Selector) -> str:
    """Return the path to the id of the last row; "" if it has none."""
    path = f"{records.find_origin(response.document).path}[-1].id"
    return path if isinstance(Selector(path).extract_value(response), int | str) else ""
