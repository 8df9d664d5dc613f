"""Lists the usual ways to ask for the page after a given one, the most likely first. Pure.

A response often tells the name of its parameter: `nextPageToken` goes into `pageToken`, and an envelope that repeats
`startAt` takes `startAt`. Such names come first, and then the few that most APIs use. A POST may take a token in its
body or in its query, so both are listed.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from plugins.http.envelope import PAGING_OBJECT, Envelope, Hint, Kind, is_link, is_token_name, normalize_name
from plugins.http.fetch import HttpResponse
from plugins.http.graphql import is_graphql_request
from plugins.http.records import PageContent
from plugins.http.request import HttpRequest
from plugins.http.selector import Selector

USUAL_PAGE_SIZES = frozenset(
    {10, 12, 15, 20, 24, 25, 30, 40, 50, 60, 100, 150, 200, 250, 300, 500, 1000, 2000, 5000, 10_000}
)
MAX_AMBIGUOUS_NAMES = 3
"""The parameters to try for a field that may be no token at all. The remaining requests are left to page numbers."""
QUERY = ("params",)
BODY = ("body",)

_PAGE_NAME = re.compile(r"(current)?page(number|num|no|index)?|current")
_OFFSET_NAME = re.compile(r"(page|result)?offset|skip|start(at|index|position|row)?")
_PAGE_SIZE_NAME = re.compile(r"(items|results|hits)?perpage|page(size|len|limit)")
_LIMIT_NAME = re.compile(r"limit|top|count|size|rows|take|first|max(results|items|records)?")
_TOKEN_PARAMETERS = ("cursor", "after", "page_token", "pageToken", "pagination_token", "start_cursor", "token", "start")
_SYNONYMS = {"cursor": ("start cursor",), "token": ("page token", "pagination token", "next token")}
"""By the last word in the name of a token: other names for its parameter, which can mean nothing but paging."""
_FIRST_TOKENS = ("0", "-1", "*")
"""The values with which some APIs expect to be asked for the first page."""
_LAST_ID_PARAMETERS = ("starting_after", "after", "after_id")
_PAGE_PARAMETERS = ("page", "pageNumber", "page_number", "_page")
_JAVA_PAGE_PARAMETERS = ("pageNum", "pageNo", "current")
_JAVA_ENVELOPE_FIELDS = frozenset({"code", "errcode", "msg", "message", "success", "status"})
_JAVA_LIST_NAMES = ("list", "rows", "records")
_OFFSET_PARAMETERS = ("offset", "skip", "start", "startAt", "$skip")


class Convention(NamedTuple):
    """One way of paging.

    Attributes:
        kind: What names a page. A "link" is a URL, or an object whose fields are parameters.
        parameter: The name of the parameter that takes it.
        next: Where the response has the token, the id or the link.
        first: The number or offset of the first page.
        is_named: The response itself suggests the name of the parameter.
        place: The option that holds the parameter, followed by the keys of any nested objects.
        first_token: What the task sends for the first page; "" if it sends nothing.
        is_always_tried: It is tried even after the others have used up the requests of a search.

    """

    kind: Literal["page", "offset", "token", "last_id", "link"]
    parameter: str = ""
    next: str = ""
    first: int = 0
    is_named: bool = False
    place: tuple[str, ...] = QUERY
    first_token: str = ""
    is_always_tried: bool = False

    @property
    def placeholder(self) -> str:
        if self.kind == "page":
            return "{page}" if self.first else "{page:0}"
        if self.kind == "offset":
            return "{offset:1}" if self.first else "{offset}"
        return f"{{cursor:{self.first_token}}}" if self.first_token else "{cursor}"

    @property
    def options(self) -> dict[str, Any]:
        """The options with which a task states this way of paging."""
        options: dict[str, Any] = {}
        if self.next:
            options["next"] = self.next
        if self.parameter:
            setting: dict[str, Any] = {self.parameter: self.placeholder}
            for key in reversed(self.place):
                setting = {key: setting}
            options |= setting
        return options


def list_conventions(
    response: HttpResponse, content: PageContent, envelope: Envelope, path: Selector
) -> list[Convention]:
    """List the ways of paging that fit a first page. `path`: the path of its records."""
    conventions: list[Convention] = []
    token = envelope.find_token()
    if token is not None:
        conventions += _list_for_token(token, response)
    elif possible := envelope.find_possible_token():
        conventions += _list_for_token(possible, response, max_names=MAX_AMBIGUOUS_NAMES)
    if content.entries:
        conventions += _list_sort_values(response, content, envelope, path)
        conventions += _list_repeated_numbers(envelope, response)
        conventions += _list_usual_numbers(envelope, _find_last_id(response, path))
        conventions += _list_java_pages(response, content)

    # A token that is a number may be a page or an offset, whose tests also show that no row is left out.
    prefers_numbers = token is not None and str(token.value).isdigit() and len(str(token.value)) < 6
    conventions.sort(key=lambda each: (not each.is_named, prefers_numbers and each.kind == "token"))

    unique: dict[object, Convention] = {}
    for convention in conventions:
        if _is_parameter_free(convention, response.request):
            unique.setdefault((convention.kind, convention.parameter, convention.place), convention)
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
    names = [name for name, value in query.items() if re.fullmatch(r"\d{1,7}", value)]  # not a time
    return any(map(is_page_or_offset, names))


def skips_first_page(response: HttpResponse) -> bool:
    """Check whether the request names a page or an offset beyond the first row."""
    query = response.request.url.query
    return any(
        is_page_or_offset(name) and re.fullmatch(r"\d{1,7}", value) and int(value) > 1 for name, value in query.items()
    )


def is_offset(parameter: str) -> bool:
    return _OFFSET_NAME.fullmatch(normalize_name(parameter)) is not None


def is_page_or_offset(parameter: str) -> bool:
    name = normalize_name(parameter)
    return bool(_PAGE_NAME.fullmatch(name) or _OFFSET_NAME.fullmatch(name))


def asks_for_count(response: HttpResponse, count: int) -> bool:
    """Check for a request such as `limit=10`, which may mean ten rows in all, or ten in each page."""
    query = response.request.url.query
    return any(_LIMIT_NAME.fullmatch(normalize_name(name)) and value == str(count) for name, value in query.items())


def _get_sent_fields(request: HttpRequest, place: tuple[str, ...]) -> Mapping[str, Any]:
    """Return the parameters that a request has in this place."""
    if place == QUERY:
        return request.url.query
    fields = request.body or {}
    for key in place[1:]:
        fields = fields.get(key) or {}
    return fields if isinstance(fields, dict) else {}


def _is_parameter_free(convention: Convention, request: HttpRequest) -> bool:
    """Check that the task sends no value, or only that of a first page. Its `start` for a date must keep its value."""
    sent = _get_sent_fields(request, convention.place).get(convention.parameter)
    if convention.kind == "token":
        return sent in (None, "") or bool(convention.first_token)
    return sent is None or sent in ("0", "1")


def _list_for_token(token: Hint, response: HttpResponse, *, max_names: int | None = None) -> Iterator[Convention]:
    request = response.request
    path = token.find_selector(response)
    if path is None:
        return
    if request.method != "GET" and is_graphql_request(request):
        yield from _list_graphql_variable(path, request)
        return

    if is_link(token):
        yield Convention("link", next=path, is_named=True)
    elif isinstance(token.value, dict):
        yield from _list_for_object(token.value, path, request)
    else:
        suggested = _suggest_parameters(path, request)
        places = dict.fromkeys([*_list_places(request), *_list_mirrored_places(path, request)])
        for name in list(dict.fromkeys([*suggested, *_TOKEN_PARAMETERS]))[:max_names]:
            for place in places:
                sent = str(_get_sent_fields(request, place).get(name))
                first_token = sent if sent in _FIRST_TOKENS else ""
                yield Convention("token", name, path, is_named=name in suggested, place=place, first_token=first_token)


def _list_for_object(token: dict[str, Any], path: str, request: HttpRequest) -> Iterator[Convention]:
    """Yield the ways to send an object: its fields as the query, or in a body one of its fields or all of it."""
    yield Convention("link", next=path, is_named=True)

    paths = {key: f"{path}.{key}" for key in token if is_token_name(key) and key.isidentifier()}
    for name in _derive_parameters(path):
        paths.setdefault(name, path)
    for place in _list_places(request):
        if place != QUERY:
            yield from (Convention("token", name, paths[name], is_named=True, place=place) for name in paths)


def _list_graphql_variable(path: str, request: HttpRequest) -> Iterator[Convention]:
    """Yield the variable that a query passes as the argument `after`. The query itself is never changed."""
    body = _get_sent_fields(request, BODY)
    variables = re.findall(r"\bafter\s*:\s*\$(\w+)", str(body.get("query")))
    if len(variables) == 1 and isinstance(body.get("variables", {}), dict):
        yield Convention("token", variables[0], path, is_named=True, place=(*BODY, "variables"))


def _list_sort_values(
    response: HttpResponse, content: PageContent, envelope: Envelope, records: Selector
) -> Iterator[Convention]:
    """Yield the convention of search engines, whose rows each have the values by which they are sorted.

    It skips rows with equal values at the end of a page. So it needs an exact total, which would reveal that.
    """
    values = [entry.get("sort") if isinstance(entry, dict) else None for entry in content.entries]
    if BODY not in _list_places(response.request) or not all(isinstance(value, list) for value in values):
        return
    total = envelope.find_total(above=content.count)
    is_total_exact = total is not None and total.find_selector(response) is not None
    if is_total_exact and len(set(map(str, values))) == len(values):
        path = f"{records.find_origin(response.document).path}[-1].sort"
        yield Convention("token", "search_after", path, is_named=True, place=BODY)


def _list_places(request: HttpRequest) -> list[tuple[str, ...]]:
    """List where a request may take a token. In a body, that is an object about paging, or else the top."""
    if request.method == "GET" or not isinstance(request.body, dict | None):
        return [QUERY]
    nested = [
        (*BODY, key)
        for key, value in _get_sent_fields(request, BODY).items()
        if isinstance(value, dict) and PAGING_OBJECT.fullmatch(normalize_name(key))
    ]
    return [*nested[:1], BODY, QUERY]


def _list_mirrored_places(path: str, request: HttpRequest) -> list[tuple[str, ...]]:
    """List the object of a body that is named like the one around the token, as `page` for `meta.page.after`."""
    holder = path.rpartition(".")[0].rpartition(".")[2]
    if holder not in ("page", "paging", "pagination") or BODY not in _list_places(request):
        return []
    return [] if holder in _get_sent_fields(request, BODY) else [(*BODY, holder)]


def _suggest_parameters(path: str, request: HttpRequest) -> list[str]:
    """Return the parameters that the request and the name of a token suggest, in the spelling of that name."""
    names = [
        name
        for place in _list_places(request)
        for name, value in _get_sent_fields(request, place).items()
        if is_token_name(name) and (value in (None, "") or str(value) in _FIRST_TOKENS)
    ]
    derived = _derive_parameters(path)
    names += derived

    own_name = max(derived, key=len)
    for last_word, synonyms in _SYNONYMS.items():
        if own_name.lower().endswith(last_word):
            names += [_spell_like(synonym, own_name) for synonym in synonyms]
    return names


def _spell_like(words: str, example: str) -> str:
    """Join words as `page_token`, `pageToken` or `PageToken`."""
    if example.islower():
        return words.replace(" ", "_")
    name = words.title().replace(" ", "")
    return name if example[0].isupper() else name[0].lower() + name[1:]


def _derive_parameters(path: str) -> list[str]:
    """Return the parameters that the name of a token suggests: `pageToken` and itself for `nextPageToken`."""
    name = path.rpartition(".")[2].lstrip("_@")
    if path.startswith("header:"):
        name = path.removeprefix("header:").lower().removeprefix("x-").replace("-", "_")
    if normalize_name(name) in ("endcursor", "aftercursor"):
        return ["after", "cursor"]
    if normalize_name(name) in ("lastevaluatedkey", "lastkey"):
        return [_spell_like("exclusive start key", name), _spell_like("start key", name), name]
    if name == "end":
        return ["from", "start"]

    stem = re.sub(r"^next[_-]?", "", name, flags=re.IGNORECASE)
    if name[:1].islower():
        stem = stem[:1].lower() + stem[1:]
    # A bare `token` or `key` is more often a credential, which must not be the first guess.
    names = [name, stem or "cursor"] if stem.lower() in ("", "token", "key") else [stem, name]

    if "-" in stem:
        names.append(_spell_like(stem.replace("-", " "), "camelCase"))
    if stem.lower().endswith("offset"):
        names.append("offset")
    return names


def _list_repeated_numbers(envelope: Envelope, response: HttpResponse) -> Iterator[Convention]:
    """Yield a convention for each page number or offset that the response or the request has."""
    body = response.request.body
    sent = {**response.request.url.query, **(body if isinstance(body, dict) else {})}
    for name, value in (sent | envelope.numbers).items():
        if str(value) not in ("0", "1"):
            continue
        if _PAGE_NAME.fullmatch(normalize_name(name)):
            for parameter in _suggest_page_parameters(name):
                yield Convention("page", parameter, first=int(value), is_named=True)
        elif _OFFSET_NAME.fullmatch(normalize_name(name)) or (name == "from" and str(value) == "0"):
            yield Convention("offset", name, first=int(value), is_named=True)


def _suggest_page_parameters(field: str) -> list[str]:
    """List the parameters that may set the page whose number a response has in this field."""
    if normalize_name(field) == "current":  # MyBatis-Plus names the field, and each application its parameter
        return [field, "page", "pageNum", "pageNo"]
    return ["page", field] if normalize_name(field).startswith("current") else [field]


def _list_usual_numbers(envelope: Envelope, last_id: str) -> list[Convention]:
    page, *other_pages = (Convention("page", name, first=1) for name in _PAGE_PARAMETERS)
    offset, *other_offsets = (Convention("offset", name) for name in _OFFSET_PARAMETERS)
    by_id = [Convention("last_id", name, last_id) for name in _LAST_ID_PARAMETERS if last_id]

    if envelope.find_page_count(above=1):
        return [page, offset, *other_pages, *other_offsets]
    if envelope.find_flag(Kind.MORE):
        return [page, offset, *by_id[:2], *other_offsets[:3], *by_id[2:], *other_pages]
    if not envelope.find_promise():
        other_offsets.append(Convention("offset", "$offset"))
    return [page, offset, *other_offsets, *by_id[:1], *other_pages]


def _list_java_pages(response: HttpResponse, content: PageContent) -> list[Convention]:
    """List the page parameters of PageHelper and MyBatis-Plus, if the envelope looks like that of such a server."""
    document = response.document
    has_status = isinstance(document, dict) and not _JAVA_ENVELOPE_FIELDS.isdisjoint(map(normalize_name, document))
    if not has_status and content.name not in _JAVA_LIST_NAMES:
        return []
    return [Convention("page", name, first=1, is_always_tried=True) for name in _JAVA_PAGE_PARAMETERS]


def _find_last_id(response: HttpResponse, records: Selector) -> str:
    """Return the path to the id of the last row; "" if it has none."""
    path = f"{records.find_origin(response.document).path}[-1].id"
    return path if isinstance(Selector(path).extract_value(response), int | str) else ""
