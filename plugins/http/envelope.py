"""Reads the envelope of a page: what the response says beside its records about further pages.

Hints are recognised by their conventional names, at any depth and in headers. Names are compared in lower case and
without punctuation, so `next_page`, `nextPage` and `X-Next-Page` are the same.

A hint is *certain* if its name can only be about paging and it stands near the records. Other hints, such as `count` or
`cursor`, are uncertain, and a certain hint overrules them.

These are never hints: the fields of the records, the total of a business object such as an order, what belongs to
another list in the same response, and tokens for the next synchronisation.
"""

import contextlib
import functools
import re
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from plugins.http.fetch import HttpResponse
from plugins.http.records import PageContent
from plugins.http.selector import Selector, is_truthy

MAX_CERTAIN_DISTANCE = 2
"""The most objects between a certain hint and the path to the records. Objects such as `meta` do not count."""
MAX_HEADER_NAME_LENGTH = 100
"""Characters of a header's name that are classified."""


class Kind(Enum):
    """What a field says."""

    TOKEN = auto()  # the URL, cursor or number of the next page
    MORE = auto()  # whether another page follows
    LAST = auto()  # whether this page is the last
    TOTAL = auto()  # the number of records in all pages
    PAGES = auto()  # the number of pages
    TRUNCATED = auto()  # the answer was cut off; some APIs also set it on each page but the last
    INCOMPLETE = auto()  # this page lacks records, whatever pages follow


_ROWS = "(results?|records?|items?|rows?|hits?|entries|elements|objects|matches|docs|documents|data)"
_CERTAIN_NAMES = {
    Kind.TOKEN: rf"(hydra)?next(page(number|params)?|(page|{_ROWS})?(link|url|uri|href|token|cursor|marker))?"
    "|.*odatanextlink|(query)?continue|(next)?continuation(token)?|resumptiontoken|lastevaluatedkey",
    Kind.MORE: rf"has(more|next)(pages?|{_ROWS})?|more(pages|{_ROWS})(available|incollection)?|moreavailable",
    Kind.LAST: "islast(page)?|lastpage|endof(stream|results|records|list)",
    Kind.TOTAL: "(hydra)?total(count|results|records|items|elements|entries|hits)?|odatacount|numfound|numbermatched",
    Kind.TRUNCATED: "(is|was|results)?truncated|exceededtransferlimit",
    Kind.INCOMPLETE: "incomplete(results|search)|partialresults|timedout",
}
_UNCERTAIN_NAMES = {
    Kind.TOKEN: "(?!.*(sync|delta|change|poll|prev|before|first|startcursor|current|nextjs))"
    "(next.*(token|cursor|mark|marker|key|id|offset|start|startat|from|index|position|batch|page|after)"
    "|.*(cursor|continue|continuation|scrollid)|(page|paging|pagination|scroll)(token|key|state)"
    "|bookmark|marker|(start|starting|search)?after(key)?|lastkey|offset)",
    Kind.MORE: "more|(is|has|have)(more|next).*|.*hasmore",
    Kind.LAST: "last",
    Kind.TOTAL: rf"count|found|hits|total(size|found|available|num|number)|(estimated)?total(numberof|num)?{_ROWS}"
    rf"(count|size|available)?|(nb|num|numberof){_ROWS}|{_ROWS}(count|total)|(full|filtered|overall)count",
    Kind.PAGES: "(total|nb|num|numberof|max)?pages|(total)?pages?count|(last|total|max)page",
}
PAGING_OBJECT = re.compile(
    r".*(meta|metadata|pagination|paging|pager|links|cursors?)|(page|results?|search|query|list|response)?info"
    r"|pages?|hydraview"
)
PAGING_FIELD = re.compile(
    r"(current|per|total)?pages?(size|number|num|no)?|limit|offset|skip|start(at|index)|maxresults|has(more|next).*"
    r"|pageable|numberofelements"
)
"""Fields which show that their object describes a page."""
UNRELATED_OBJECT = re.compile(
    r"shards|clusters|aggregations|aggs|.*facet.*|ratelimits?|quota|usage|credits|timings?|profile|debug|cost|price"
    r"|amounts?|params|parameters|request|filters?"
)
"""Objects that count something other than records, or that repeat the request."""
BUSINESS_FIELD = re.compile(r"number|currency(code)?|subtotal|tax|customer|(order|invoice|cart|receipt)(id|no|number)?")
"""Fields which show that their object is a thing such as an order, whose `total` is a price."""
_POSSIBLE_TOKEN = re.compile(r".*offset|token|end")
"""Names that mostly mean something else, but may be the token if more rows are promised and nothing else leads on."""
_OPAQUE_OFFSET = re.compile(r"(?!([A-Z]{3,5}([-+][\d:]+)?|[-+\d.:]+([a-z]{0,3}|T[-+\d.:]+Z?))$)\S{4,}")
"""Any word but a time zone such as `UTC+2`, a quantity such as `30min`, or a time."""
_INTEGER_TEXT = re.compile(r"[0-9]{1,18}")
_ID_FIELD = re.compile(r"id|uuid|guid")
_AMOUNT_FIELD = re.compile(r".*(amount|price|total|cost|sum|quantity|qty)")
RESULT_LISTS = frozenset({"results", "data", "records", "rows", "hits", "nodes", "edges", "entry", "entries", "value"})
"""Names for the list in an envelope. `items` is not among them, because orders have items too."""
_HEADER_PREFIX = re.compile(r"^(x-)?(wp-|ms-)?(pagination-)?", re.IGNORECASE)
_CONTENT_RANGE = re.compile(r"(?!bytes)(?:\w+[ =])?(?:\d+-\d+|\*)/(\d+)")


class Hint(NamedTuple):
    """One field or header about paging. A flag of the kind LAST is `inverted` to one of the kind MORE."""

    kind: Kind
    path: str
    value: Any
    certain: bool
    inverted: bool = False

    def __str__(self) -> str:
        value = not self.value if self.inverted else self.value
        return f"{self.path} = {str(value)[:80]}"

    def find_selector(self, response: HttpResponse) -> str | None:
        """Return the path as a value for the option `next`; None if it only describes the place."""
        with contextlib.suppress(ValueError):
            if Selector(self.path).extract_value(response) == self.value:
                return self.path
        return None


class _Place(NamedTuple):
    """An object of the envelope.

    `distance`: the number of objects between it and the path to the records. `is_paging`: its name or its fields show
    that it describes a page. `is_business`: it is a thing such as an order, or a part of one.
    """

    prefix: str
    fields: Mapping[str, Any]
    distance: int = 0
    is_paging: bool = False
    is_business: bool = False


_HEADERS = _Place("header:", {}, is_paging=True)


class Envelope:
    """The hints of one response. `cursor_holder`: the object in which the option `next` looks for its value."""

    def __init__(self, response: HttpResponse, content: PageContent, cursor_holder: Any = None) -> None:
        self._count = content.count
        self._has_page_links = not response.links.keys().isdisjoint({"first", "last", "prev"})
        self.numbers: dict[str, int] = {}
        """The integers beside the records, by name. They often repeat the parameters of the request."""
        self._places: list[_Place] = []

        hints = list(_read_headers(response, content.count))
        if content.is_whole_document:
            hints += _read_whole_document(response.document)
        elif content.ancestors or isinstance(response.document, dict) or cursor_holder is not None:
            hints += _read_failed_shards(response.document)
            self._places = list(_walk_envelope(response.document, content, cursor_holder))
            for place in self._places:
                hints += _read_object(place, content.name, content.count)
                self.numbers |= _read_integers(place.fields)

        self._hints = hints
        self.has_hints = bool(hints)
        """If False, the response says nothing about further pages."""
        if not hints:
            return

        # A parameter that the response repeats, such as `count=50` for the page size, says nothing about the data.
        sent = _list_parameters(response)
        hints = [hint for hint in hints if hint.certain or not _is_echo(hint, sent)]
        self._hints = [hint for hint in hints if not _is_sum_of_amounts(hint, content.items)]

    def _select_hints(self, kind: Kind) -> list[Hint]:
        """Return the certain hints of a kind, or the uncertain ones if there are no others."""
        hints = [hint for hint in self._hints if hint.kind is kind]
        return [hint for hint in hints if hint.certain] or hints

    def find_link(self) -> Hint | None:
        """Return the address of the next page, if the response names one."""
        tokens = (hint for hint in self._hints if hint.kind is Kind.TOKEN and hint.certain)
        return next((hint for hint in tokens if is_link(hint) and "next" in hint.path.lower()), None)

    def find_promise(self) -> Hint | None:
        """Return a flag or a count which says that rows follow a first page."""
        if not self._hints:
            return None
        flag = self.find_flag(Kind.MORE) or self.find_flag(Kind.TRUNCATED)
        return flag or self.find_total(above=self._count) or self.find_page_count(above=1)

    @property
    def is_complete(self) -> bool:
        """Whether a first page has the means to announce more, and does not. A `count` may be that of the page."""
        if self.find_promise() or self.find_token():
            return False
        hints = (hint for hint in self._hints if hint.kind is not Kind.INCOMPLETE)
        return self._has_page_links or any(hint.certain or hint.kind is Kind.PAGES or hint.value == 0 for hint in hints)

    @property
    def is_last_page(self) -> bool:
        """Whether the response says for certain that no page follows."""
        return {hint.value for hint in self._select_hints(Kind.MORE) if hint.certain} == {False}

    @property
    def names_no_next_page(self) -> bool:
        """Whether the response has a place for the link or the flag of a next page, and leaves it empty."""
        has_empty_token = any(hint.certain and not hint.value for hint in self._select_hints(Kind.TOKEN))
        return has_empty_token or self.is_last_page or (self._has_page_links and self.find_link() is None)

    def find_flag(self, kind: Kind) -> Hint | None:
        """Return a flag of this kind that is true. It is uncertain if another flag says that no page follows."""
        if not self._hints:
            return None
        flags = self._select_hints(kind)
        flag = next((hint for hint in flags if hint.value), None)
        if flag is not None and kind is Kind.MORE and not all(hint.value for hint in flags):
            return flag._replace(certain=False)
        return flag

    def find_total(self, *, above: int) -> Hint | None:
        """Return a total that is above this number of records."""
        if not self._hints:
            return None
        totals = (hint for hint in self._select_hints(Kind.TOTAL) if hint.certain or not self.is_last_page)
        return next((hint for hint in totals if hint.value > above), None)

    def find_page_count(self, *, above: int) -> Hint | None:
        """Return a page count that is above this number of pages."""
        if not self._hints or self.is_last_page:
            return None
        return next((hint for hint in self._select_hints(Kind.PAGES) if hint.value > above), None)

    def find_token(self) -> Hint | None:
        """Return a token for the next page, unless other hints show that the last page has one too."""
        if not self._hints:
            return None
        flags = {hint.value for hint in self._select_hints(Kind.MORE)}
        token = next((hint for hint in self._select_hints(Kind.TOKEN) if hint.value), None)
        if token is None or flags == {False}:
            return None
        if token.certain:
            return token

        # An uncertain token, such as `cursor`, counts for less than a certain total or an empty page.
        has_total = any(hint.certain for hint in self._select_hints(Kind.TOTAL))
        return None if has_total or not self._count else token

    def find_possible_token(self) -> Hint | None:
        """Return a field that may lead to the promised rows, although it is too ambiguous for `find_token`."""
        if not self.find_promise():
            return None
        tokens = [hint for hint in self._hints if hint.kind is Kind.TOKEN and hint.value]
        for place in self._places:
            for key, value in place.fields.items():
                is_position = type(value) in (int, str) and str(value) not in ("", "-1", "0", "1")
                if is_position and _POSSIBLE_TOKEN.fullmatch(normalize_name(key)):
                    tokens.append(Hint(Kind.TOKEN, place.prefix + key, value, certain=False))
        return next(iter(tokens), None)


def find_partial_list(content: PageContent) -> Hint | None:
    """Return a hint that a list of nested records has further pages of its own, such as the lines of one order."""
    if not content.is_nested:
        return None
    records = {id(item) for item in content.items if isinstance(item, dict)}
    entries = {id(entry) for entry in content.entries}

    nodes = list(content.entries)
    for node in nodes:  # a breadth-first search: the list grows meanwhile
        if isinstance(node, list):
            nodes += node
        if not isinstance(node, dict) or id(node) in records:
            continue
        for name, value in node.items():
            if _holds_records(value, records):
                if hint := _find_continuation(node, name, is_entry=id(node) in entries):
                    return hint
            elif isinstance(value, dict | list):
                nodes.append(value)
    return None


def _holds_records(value: Any, records: set[int]) -> bool:
    """Check whether a value is a list of these records, or of objects that wrap one each, as the edges of GraphQL."""
    if not isinstance(value, list) or not value or not isinstance(value[0], dict):
        return False
    return any(id(node) in records for node in (value[0], *value[0].values()))


def _find_continuation(holder: dict[str, Any], name: str, *, is_entry: bool) -> Hint | None:
    """Return a certain hint that the list `holder[name]` goes on. The totals of an entry count something else."""
    items = holder[name]
    content = PageContent(items, items, source=items, name=name, ancestors=[holder])
    for place in _walk_envelope(holder, content, None):
        if place.distance:
            continue
        # The `total` or `next` of an order itself is its price or the next order, and says nothing about its lines.
        is_own_field = place.fields is holder and (is_entry or place.is_business)
        for hint in _read_object(place, name, len(items)):
            if hint.kind is Kind.TOTAL:
                says_more = hint.value > len(items) and not is_own_field
            elif hint.kind is Kind.TOKEN:
                says_more = is_url(hint.value) and not (is_own_field and hint.path == "next")
            else:
                says_more = hint.kind is Kind.MORE and hint.value
            if says_more and hint.certain:
                return hint
    return None


def is_url(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(("http://", "https://", "/", "?"))


def is_link(token: Hint) -> bool:
    """Check whether a token is a URL, also a relative one such as `Books?$skiptoken=20`."""
    if not isinstance(token.value, str):
        return False
    name = normalize_name(token.path.rpartition(".")[2])
    if re.search(r"^https?://|\?[^=]+=", token.value) or name.endswith(("link", "url", "uri", "href")):
        return True
    return is_url(token.value) and not name.endswith(("token", "cursor", "marker"))  # Base64 may begin with a slash


def _walk_envelope(document: Any, content: PageContent, cursor_holder: Any) -> Iterator[_Place]:
    """Yield the objects of a document that may describe the page, the outer ones first."""
    on_path = {id(node) for node in (*content.ancestors, cursor_holder)}
    queue: list[tuple[str, str, Any, _Place]] = [("", "", document, _Place("", {}))]
    for prefix, name, node, outer in queue:
        if id(node) not in on_path and node is content.source:  # the records are not part of the envelope
            continue
        if isinstance(node, list) and id(node) in on_path:
            queue += [(f"{prefix}{index}.", "", item, outer) for index, item in enumerate(node)]
        if not isinstance(node, dict):
            continue

        is_paging = bool(PAGING_OBJECT.fullmatch(name)) or has_field(node, PAGING_FIELD)
        is_business = not is_paging and _is_business_object(node, name, content)
        if id(node) in on_path or node is document:
            place = _Place(prefix, node, 0, is_paging, is_business)
        elif UNRELATED_OBJECT.fullmatch(name) or _is_other_collection(node, name, content.name):
            continue
        elif is_paging:
            place = _Place(prefix, node, outer.distance, is_paging)
        else:
            place = _Place(prefix, node, outer.distance + 1, is_paging, is_business or outer.is_business)

        yield place
        for key, value in node.items():
            if isinstance(value, (dict, list)):
                queue.append((f"{prefix}{key}.", normalize_name(key), value, place))


def has_field(node: Mapping[str, Any], pattern: re.Pattern[str]) -> bool:
    return any(map(pattern.fullmatch, map(normalize_name, node)))


def _is_business_object(node: dict[str, Any], name: str, content: PageContent) -> bool:
    """Check whether an object is a thing such as an order, and not an envelope."""
    if any(isinstance(node.get(key), list) for key in RESULT_LISTS):
        return False
    if BUSINESS_FIELD.fullmatch(name) or has_field(node, BUSINESS_FIELD):
        return True

    # An envelope may have an `id` too, that of the request or of a playlist. The lines of an order have amounts.
    holds_records = bool(content.items) and node.get(content.name) is content.source
    records = (item for item in content.items if isinstance(item, dict))
    if holds_records and not any(has_field(record, _AMOUNT_FIELD) for record in records):
        return False
    return has_field(node, _ID_FIELD)


def _is_other_collection(node: dict[str, Any], name: str, list_name: str) -> bool:
    """Check whether an object beside the records is the envelope of another list."""
    if PAGING_OBJECT.fullmatch(name):
        return False
    return any(isinstance(node.get(key), list) for key in (*RESULT_LISTS, "items", list_name))


def _read_integers(fields: Mapping[str, Any]) -> dict[str, int]:
    """Return the integers among the fields. XML and many Java servers write them as text."""
    return {
        key: int(value)
        for key, value in fields.items()
        if type(value) is int or (isinstance(value, str) and _INTEGER_TEXT.fullmatch(value))
    }


def _read_object(place: _Place, list_name: str, count: int) -> Iterator[Hint]:
    """Yield the hints among the fields of one object. `list_name`, `count`: the name and length of the page's list."""
    is_near = place.distance <= MAX_CERTAIN_DISTANCE
    list_name = normalize_name(list_name)
    for key, value in place.fields.items():
        name = normalize_name(key)
        path = place.prefix + key
        if name in ("link", "links") and isinstance(value, list) and not place.is_business:
            yield from _read_link_list(path, value, certain=is_near)
            continue

        for kind, certain in classify_name(name, list_name):
            hint = _read_value(Hint(kind, path, value, certain and is_near))
            if hint is None or _means_something_else(hint, name, place, count):
                continue
            # Outside a paging object, a `total` may be a sum of money if it is nested, or is written as text beside a
            # list that may belong to a thing, such as the `items` of an order.
            may_be_price = isinstance(value, str) and list_name not in (*RESULT_LISTS, "list")
            may_be_amount = name == "total" and not place.is_paging and (place.distance or may_be_price)
            if may_be_amount:  # such as `summary.total`
                hint = hint._replace(certain=False)
            yield hint


def _means_something_else(hint: Hint, name: str, place: _Place, count: int) -> bool:
    """Check whether the surroundings of a field show that it is not about the pages of the records."""
    is_ambiguous = not hint.certain or name in ("total", "totalitems", "next")
    if place.is_business and is_ambiguous and not is_url(hint.value):
        return True
    if name == "count" and place.distance and not place.is_paging:  # such as `likes.count`
        return True
    if name == "offset":  # only an opaque offset names the next page; a number or a time zone describes this one
        return not (isinstance(hint.value, str) and _OPAQUE_OFFSET.fullmatch(hint.value))
    if name == "after":  # together with `before`, it marks the bounds of this page
        return bool(place.fields.get("before"))
    if hint.kind is Kind.PAGES:  # `pageCount` may also be the number of records in the page
        return name == "pagecount" and hint.value == count
    if hint.kind is Kind.TOTAL and hint.value != count:  # it may count another list of the same object
        return any(isinstance(other, list) and len(other) == hint.value for other in place.fields.values())
    return False


def _read_value(hint: Hint) -> Hint | None:
    """Convert the value of a hint to the type of its kind. Return None if it is of another type."""
    if hint.kind is Kind.TOKEN:
        return _read_token(hint)
    if hint.kind in (Kind.TOTAL, Kind.PAGES):
        return _read_count(hint)
    return _read_flag(hint)


def _read_token(hint: Hint) -> Hint:
    value = hint.value
    if isinstance(value, bool):  # such as `next = true`
        return hint._replace(kind=Kind.MORE)
    if isinstance(value, dict) and "href" in value:  # a link of HAL
        return hint._replace(path=f"{hint.path}.href", value=value["href"])
    for key in ("url", "uri", "link"):
        if isinstance(value, dict) and is_url(value.get(key)):
            return hint._replace(path=f"{hint.path}.{key}", value=value[key])

    parts = value.values() if isinstance(value, dict) else [value]
    is_set = any(is_truthy(part) and part not in (-1, "-1") for part in parts)
    return hint if is_set else hint._replace(value=None)


def _read_count(hint: Hint) -> Hint | None:
    value = hint.value
    if isinstance(value, dict) and "value" in value and value.keys() <= {"value", "relation"}:  # as in Elasticsearch
        if value.get("relation") == "gte" and type(value["value"]) is int:  # the server stopped counting beyond it
            return hint._replace(path=f"{hint.path} (at least)", value=value["value"] + 1)
        return _read_count(hint._replace(path=f"{hint.path}.value", value=value["value"]))

    is_count = type(value) in (int, str) and re.fullmatch(r"[0-9]{1,18}", str(value))
    return hint._replace(value=int(value)) if is_count else None


def _read_flag(hint: Hint) -> Hint | None:
    value = hint.value
    # XML and headers have flags as text. `last = 1` is the number of a page.
    words = ("true", "false", "0", "1") if hint.kind is Kind.MORE else ("true", "false")
    if not isinstance(value, int | str) or str(value).lower() not in words:
        return None
    if hint.kind is Kind.LAST:
        return hint._replace(kind=Kind.MORE, value=not is_truthy(value), inverted=True)
    return hint._replace(value=is_truthy(value))


def _read_link_list(path: str, links: list[Any], *, certain: bool) -> Iterator[Hint]:
    """Yield the next page from a list such as `[{"rel": "next", "href": "…"}]`."""
    for link in links:
        if isinstance(link, dict) and "next" in (link.get("rel"), link.get("relation"), link.get("@rel")):
            yield Hint(Kind.TOKEN, f"{path}[next]", link.get("href") or link.get("url") or link.get("@href"), certain)


def _read_whole_document(document: dict[str, Any]) -> Iterator[Hint]:
    """Yield the hints of a document that is stored as one record. Its ordinary fields, such as `total`, are none."""
    for place in _walk_envelope(document, PageContent([], []), None):
        for hint in _read_object(place._replace(is_business=not place.is_paging), "", 1):
            is_about_pages = hint.kind in (Kind.TOKEN, Kind.MORE) or (hint.kind is Kind.TOTAL and place.is_paging)
            if hint.certain and is_about_pages:
                yield hint


def _read_failed_shards(document: Any) -> Iterator[Hint]:
    """Yield a hint if Elasticsearch has answered without some of its shards. Its total then lacks their records too."""
    shards = document.get("_shards") if isinstance(document, dict) else None
    if isinstance(shards, dict) and shards.get("failed"):
        yield Hint(Kind.INCOMPLETE, "_shards.failed", shards["failed"], certain=True)


def _read_headers(response: HttpResponse, count: int) -> Iterator[Hint]:
    if "next" in response.links:
        yield Hint(Kind.TOKEN, "link:next", str(response.links["next"]), certain=True)
    if match := _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", "")):
        yield Hint(Kind.TOTAL, "header:Content-Range", int(match[1]), certain=True)

    for header, text in response.headers.items():
        name, kinds = _classify_header(header[:MAX_HEADER_NAME_LENGTH])
        for kind, certain in kinds:
            hint = _read_value(Hint(kind, _HEADERS.prefix + header, text, certain))
            if hint is not None and not _means_something_else(hint, name, _HEADERS, count):
                yield hint


@functools.lru_cache(maxsize=1024)
def _classify_header(header: str) -> tuple[str, tuple[tuple[Kind, bool], ...]]:
    """Return the normalized name of a header, and what `classify_name` says of it."""
    name = normalize_name(_HEADER_PREFIX.sub("", header))
    return name, classify_name(name, "")


def _list_parameters(response: HttpResponse) -> set[tuple[str, str]]:
    """Return the names and values that the request has in its query, or at the top of its body."""
    request = response.request
    pairs = list(request.url.query.items())
    if isinstance(request.body, dict):
        pairs += [(name, str(value)) for name, value in request.body.items()]
    return {(normalize_name(name), value) for name, value in pairs}


def _is_echo(hint: Hint, parameters: set[tuple[str, str]]) -> bool:
    return (normalize_name(hint.path.rpartition(".")[2]), str(hint.value)) in parameters


def _is_sum_of_amounts(hint: Hint, items: list[Any]) -> bool:
    """Check whether a field `total` is the sum of an amount in the records, as below a report."""
    if hint.kind is not Kind.TOTAL or hint.path.rpartition(".")[2].lower() != "total" or hint.value <= len(items):
        return False
    if not items or not all(isinstance(item, dict) for item in items):
        return False

    columns = ([item.get(key) for item in items] for key in items[0] if _AMOUNT_FIELD.fullmatch(normalize_name(key)))
    return any(all(type(value) is int for value in column) and sum(column) == hint.value for column in columns)


@functools.lru_cache(maxsize=1024)
def classify_name(name: str, list_name: str) -> tuple[tuple[Kind, bool], ...]:
    """Return what a field of this name may say, and whether for certain. `lastpage` may be a flag or a number."""
    if list_name and name in (f"total{list_name}", f"{list_name}total", f"{list_name}count", f"{list_name[:-1]}count"):
        return ((Kind.TOTAL, bool(re.fullmatch(_CERTAIN_NAMES[Kind.TOTAL], name))),)
    kinds = {kind: False for kind, pattern in _UNCERTAIN_NAMES.items() if re.fullmatch(pattern, name)}
    kinds |= {kind: True for kind, pattern in _CERTAIN_NAMES.items() if re.fullmatch(pattern, name)}
    return tuple(kinds.items())


def is_token_name(key: str) -> bool:
    """Check whether a field or a parameter of this name may hold the token of a page."""
    name = normalize_name(key)
    return name == "startcursor" or any(kind is Kind.TOKEN for kind, _ in classify_name(name, ""))


def normalize_name(key: str) -> str:
    """Return a name in lower case and without punctuation. A very long key is data, and not worth matching."""
    return _normalize_short_name(key[:80])


@functools.lru_cache(maxsize=4096)  # the responses of an API repeat their names
def _normalize_short_name(key: str) -> str:
    return re.sub(r"[\W_]", "", key).lower()
