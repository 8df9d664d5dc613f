"""Chooses the list that holds the rows, for a task without the option `records`.

The choice goes by names, never by lengths. So a list that is empty on a quiet night is chosen like a full one, and no
earlier choice has to be stored. An object that merely contains a list, such as an order with its lines, is no envelope.
The key of the sink, if there is one, shows which objects are rows; see `find_keyed_row`.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from plugins.http.envelope import (
    BUSINESS_FIELD,
    PAGING_FIELD,
    PAGING_OBJECT,
    RESULT_LISTS,
    UNRELATED_OBJECT,
    Envelope,
    Kind,
    classify_name,
    has_field,
    normalize_name,
)
from plugins.http.fetch import HttpResponse
from plugins.http.records import COLUMN_KEYS, PageContent, is_single_record, reports_error
from plugins.http.selector import Selector, join_path
from plugins.shared.records.status_envelopes import list_status_fields

MAX_DEPTH = 6
"""The most keys on the way to the rows. GraphQL nests deepest, as in `data.organization.team.members.nodes`."""

_USUAL_NAMES = RESULT_LISTS | {
    "items", "result", "values", "content", "docs", "documents", "elements", "objects", "list", "features", "resources",
    "collection", "hydramember",
}  # fmt: skip
_NEVER_ROWS = re.compile(r".*(errors?|warnings?)(messages)?|links?|include[ds]|linked|extensions|schemas?|context")
_RARELY_ROWS = re.compile(r"notices|sort|suggestions|columns|fields|headers?|bbox|pageable")
"""Lists that accompany the rows, unless the URL asks for them."""
_IDENTITY_FIELD = re.compile(r"id|uuid|guid|key|slug|sku|name|title|email|login|username")
_STATUS_FIELD = re.compile(
    r"ok|success|status(code)?|code|message|msg|kind|object|type|etag|url|href|self|(api)?version|(request|trace)id"
    r"|took|time(stamp)?|(generated|servertime).*|query|size|start|prev.*|odata.*|.*complete|done|limits"
    r"|err(code|msg)"
)
"""Fields which describe a response, and not a thing."""


class _Candidate(NamedTuple):
    """A list, with the keys and the objects on the way to it."""

    keys: tuple[str, ...]
    holders: tuple[dict[str, Any], ...]
    rows: list[Any]

    @property
    def name(self) -> str:
        return normalize_name(self.keys[-1])


class KeyedRow(NamedTuple):
    """A document that is one row. `rival`: the path of a list in it that might hold the rows instead."""

    rival: str = ""


def _has_key(value: Any, key: Sequence[str]) -> bool:
    """Check whether a value is an object with a plain value in each field of a key."""
    if not key or not isinstance(value, dict):
        return False
    return not any(isinstance(value.get(name), list | dict | None) for name in key)


def find_keyed_row(response: HttpResponse, key: Sequence[str]) -> KeyedRow | None:
    """Decide whether a document is one row because it has the sink's key. None: it lacks it, or is an envelope.

    An envelope may have that key too, such as the `id` of a request. So may the parts of a row, such as its tags.
    """
    document = response.document
    if not _has_key(document, key):
        return None

    resource = _name_resource(response)
    candidates = list(_find_candidates((), (document,), resource))
    if not candidates:
        return KeyedRow()
    if _announces_pages(document):
        return None

    rivals = [candidate for candidate in candidates if _may_hold_rows(candidate, key, resource)]
    if not rivals:
        # A key such as `code` or `timestamp` proves nothing if a list is all that the response has beside it.
        is_bare = all(_is_about_response(normalize_name(name)) for name in key) and not _has_own_fields(candidates, key)
        return None if is_bare and choose_records(response) else KeyedRow()

    has_result_list = any(rival.name in {*RESULT_LISTS, resource} for rival in rivals)
    is_envelope = has_result_list or not _has_own_fields(rivals, key)
    has_rows = any(rival.rows for rival in rivals)
    if choose_records(response) and (is_envelope or has_rows):
        return None
    if is_envelope and (has_rows or has_result_list) and not is_single_record(document):
        return None  # the task must say where its rows are
    return KeyedRow(join_path(rivals[0].keys))


def _may_hold_rows(candidate: _Candidate, key: Sequence[str], resource: str) -> bool:
    """Check whether the entries of a list have the key. If there are none, its name decides."""
    holder = candidate.holders[-1]
    if not candidate.rows:
        return holder[candidate.keys[-1]] is not None and candidate.name in {*_USUAL_NAMES, resource}
    if isinstance(candidate.rows[0], list):
        return set(key) <= set(find_columns(holder))

    objects = [row for row in candidate.rows if isinstance(row, dict)]
    if candidate.name in RESULT_LISTS:  # each entry may wrap its row, as in `edges[].node` or `entry[].resource`
        objects += [value for row in objects for value in row.values()]
    return any(_has_key(row, key) for row in objects)


def _has_own_fields(lists: Sequence[_Candidate], key: Sequence[str]) -> bool:
    """Check whether a document has any data beside its key and these lists."""
    document = lists[0].holders[0]
    others = document.keys() - set(key) - {candidate.keys[0] for candidate in lists}
    names = map(normalize_name, others)
    return not all(
        _is_about_response(name) or PAGING_FIELD.fullmatch(name) or classify_name(name, "") for name in names
    )


def _announces_pages(holder: dict[str, Any]) -> bool:
    """Check whether an object clearly describes a page. A thing may have `pages` or a `total` too."""
    names = set(map(normalize_name, holder))
    if names & {"paging", "pagination", "pageinfo", "pagesize", "perpage", "totalpages", "numberofelements", "jsonrpc"}:
        return True
    return not _find_certain_kinds(holder).isdisjoint({Kind.TOKEN, Kind.MORE})


def _name_resource(response: HttpResponse) -> str:
    """Return the last name in the URL."""
    return normalize_name(response.request.url.path.rstrip("/").rpartition("/")[2].partition(".")[0])


def choose_records(response: HttpResponse) -> dict[str, Any]:
    """Return the options `records` and `columns` for an envelope; nothing unless one list clearly holds its rows."""
    document = response.document
    if _is_page_and_rows(document):
        return {"records": "1"}
    # In XML, a list of one element looks like an object, so the choice would depend on the number of rows.
    if response.format != "json" or not isinstance(document, dict) or _has_failure_status(document):
        return {}

    resource = _name_resource(response)
    candidates = list(_find_candidates((), (document,), resource))
    preferred = [candidate for candidate in candidates if candidate.name in {*_USUAL_NAMES, resource}]
    if len(preferred or candidates) != 1:
        return {}

    (chosen,) = preferred or candidates
    if any(_is_thing(holder, chosen.name) for holder in chosen.holders):
        return {}
    if any(BUSINESS_FIELD.fullmatch(normalize_name(key)) for key in chosen.keys[:-1]):  # such as `order.items`
        return {}
    if not preferred and (_has_rival(chosen) or not _has_envelope_fields(chosen)):
        return {}
    return _build_options(chosen, document)


def is_empty_envelope(response: HttpResponse) -> bool:
    """Check whether a document only describes a page with a total of 0, as HAL does when it has nothing to embed."""
    document = response.document
    if not isinstance(document, dict) or _has_failure_status(document) or reports_error(document):
        return False
    names = map(normalize_name, document)
    if not all(_is_about_response(name) or PAGING_FIELD.fullmatch(name) or classify_name(name, "") for name in names):
        return False
    total = Envelope(response, PageContent([], [], is_whole_document=True)).find_total(above=-1)
    return total is not None and total.value == 0 and is_single_record(document)


def find_columns(holder: dict[str, Any]) -> list[str]:
    """Return the column names that stand beside the rows in this object, as texts or as objects with a `name`."""
    for key, value in holder.items():
        if key in COLUMN_KEYS and isinstance(value, list):
            names = [column.get("name") if isinstance(column, dict) else column for column in value]
            if all(isinstance(name, str) for name in names) and len(set(names)) == len(names):
                return [str(name) for name in names]
    return []


def _is_page_and_rows(document: Any) -> bool:
    """Check for an envelope in the form of a pair, as in `[{"page": 1, "total": 80}, [...]]`."""
    match document:
        case [dict() as page, list() | None]:
            return has_field(page, PAGING_FIELD) and not has_field(page, _IDENTITY_FIELD)
    return False


def _has_failure_status(document: dict[str, Any]) -> bool:
    return str(document.get("status")).lower() in ("error", "fail", "failed", "failure")


def _find_candidates(keys: tuple[str, ...], holders: tuple[dict[str, Any], ...], resource: str) -> Iterator[_Candidate]:
    """Yield the lists in and below the last of `holders` that may hold rows. `resource`: the last name in the URL."""
    for key, value in holders[-1].items():
        if isinstance(value, (str, int, float)):
            continue
        name = normalize_name(key)
        accompanies_rows = _RARELY_ROWS.fullmatch(name) or UNRELATED_OBJECT.fullmatch(name)
        if _NEVER_ROWS.fullmatch(name) or (accompanies_rows and name != resource):
            continue

        if isinstance(value, list) and (not value or isinstance(value[0], dict | list) or name in _USUAL_NAMES):
            yield _Candidate((*keys, key), holders, value)
        elif value is None and name in {*_USUAL_NAMES, resource}:  # some servers write an empty list as null
            yield _Candidate((*keys, key), holders, [])
        elif isinstance(value, dict) and len(holders) < MAX_DEPTH and not PAGING_OBJECT.fullmatch(name):
            yield from _find_candidates((*keys, key), (*holders, value), resource)


def _is_thing(holder: dict[str, Any], list_name: str) -> bool:
    """Check whether an object has an identity of its own, and does not clearly describe a page."""
    if not has_field(holder, _IDENTITY_FIELD) and not has_field(holder, BUSINESS_FIELD):
        return False

    # A thing may have a `total` too, such as the price of an order.
    is_counted_result = Kind.TOTAL in _find_certain_kinds(holder) and list_name in RESULT_LISTS
    return not is_counted_result and not _announces_pages(holder)


def _has_rival(candidate: _Candidate) -> bool:
    """Check whether a field beside the list may be the data: a single result, or null in place of an empty list."""
    for key, value in candidate.holders[-1].items():
        name = normalize_name(key)
        is_known = _is_about_response(name) or classify_name(name, "")
        if (isinstance(value, dict) and name in _USUAL_NAMES) or (
            value is None and name.endswith("s") and not is_known
        ):
            return True
    return False


def _is_about_response(name: str) -> bool:
    patterns = (_STATUS_FIELD, PAGING_OBJECT, UNRELATED_OBJECT, _NEVER_ROWS, _RARELY_ROWS)
    return any(pattern.fullmatch(name) for pattern in patterns)


def _has_envelope_fields(candidate: _Candidate) -> bool:
    """Check whether the fields around a list are about paging, or else only about the response."""
    names = [
        normalize_name(key)
        for holder, step in zip(candidate.holders, candidate.keys, strict=True)
        for key in holder.keys() - {step} - list_status_fields(holder)
    ]
    if any(PAGING_FIELD.fullmatch(name) or classify_name(name, candidate.name) for name in set(names) - {"total"}):
        return True
    if any(map(_has_paging_object, candidate.holders)):
        return True
    if candidate.name == "messages":  # without pages, these are more likely remarks of the server than a chat
        return False
    return all(name == "total" or _is_about_response(name) for name in names)


def _has_paging_object(holder: dict[str, Any]) -> bool:
    """Check for an object such as `meta` with a field that announces further pages, even if it is empty now."""
    for key, value in holder.items():
        is_paging = isinstance(value, dict) and PAGING_OBJECT.fullmatch(normalize_name(key))
        if is_paging and _find_certain_kinds(value) & {Kind.TOKEN, Kind.MORE}:
            return True
    return False


def _find_certain_kinds(holder: dict[str, Any]) -> set[Kind]:
    """Return what the names in an object say about pages. A bare `next` may name the next thing, such as an order."""
    names = set(map(normalize_name, holder)) - {"next"}
    return {kind for name in names for kind, certain in classify_name(name, "") if certain}


def _build_options(chosen: _Candidate, document: dict[str, Any]) -> dict[str, Any]:
    path = join_path(chosen.keys)
    rows = chosen.rows
    if chosen.name == "edges" and all(isinstance(row, dict) and row.keys() - {"cursor"} == {"node"} for row in rows):
        return {"records": f"{Selector(path).find_origin(document).path}[].node"}  # a connection of GraphQL
    if rows and isinstance(rows[0], dict):
        return {"records": path}

    columns = find_columns(chosen.holders[-1])
    if columns:
        return {"records": path, "columns": columns}
    return {} if rows else {"records": path}
