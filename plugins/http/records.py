"""Finds the records in a document: a list of objects, one object, a table of rows, or a list for each column."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from collect_node.plugin import Permanent, Record, Rejected
from collect_node.plurals import format_count
from plugins.http.answer import RATE_LIMIT_PATTERN, build_rate_limit_error, build_response_error
from plugins.http.body import USE_CRAWL, WEB_PAGE
from plugins.http.fetch import HttpResponse
from plugins.http.graphql import build_graphql_error, find_graphql_errors
from plugins.http.selector import Selector
from plugins.shared.records.error_messages import is_error_message

_MESSAGE_KEYS = frozenset({"error", "errors", "message", "Message", "msg", "detail", "errorMessage", "error_message"})
_STATUS_KEYS = frozenset({"code", "errorCode", "error_code", "ok", "status", "statusCode", "success", "title", "type"})
"""The keys of an object that is only a message, such as `{"code": 401, "message": "Session expired"}`."""
COLUMN_KEYS = frozenset({"columns", "fields", "header", "headers"})
_POSITION_KEYS = frozenset({"page", "offset", "limit", "start", "skip"})
"""The keys of an envelope that an API wraps in a list, as in `[{"page": 1, "rows": […]}]`."""


@dataclass(slots=True)
class PageContent:
    """What the option `records` finds in a page.

    Attributes:
        items: The records, rows or plain values.
        entries: The list that the API divides into pages. For `orders[].lines[]`, the orders are the entries and
            their lines are the items. For a plain path, both are the same.
        header: The row with the names of the columns, if each page begins with one.
        source: The part of the document that holds the items. Everything else is the envelope.
        name: The key of `source`.
        ancestors: The objects and lists on the way to `source`.
        is_whole_document: The document itself is the only item.
        is_nested: The entries are not the items.
        count: What the page contributes to the API's total. A single entry may be a mere wrapper around the items.

    """

    items: list[Any]
    entries: list[Any]
    header: list[Any] = field(default_factory=list)
    source: Any = None
    name: str = ""
    ancestors: list[Any] = field(default_factory=list)
    is_whole_document: bool = False
    is_nested: bool = field(init=False)
    count: int = field(init=False)

    def __post_init__(self) -> None:
        self.is_nested = self.entries is not self.items
        self.count = max(len(self.items), 1) if len(self.entries) == 1 else len(self.entries)


def extract_content(
    response: HttpResponse, path: Selector, columns: list[str], *, first: bool, accepted: bool
) -> PageContent:
    """Extract the content of a page. `first`: no earlier page had any. `accepted`: a rule accepts the response.

    Raises Permanent if there is no list where it is expected, or if the API reports an error in place of records.
    """
    document = response.document
    if not path.path and isinstance(document, list) and not _is_table(document) and response.request.body is None:
        return PageContent(document, document, source=document)  # a bare list has no place for an error

    selected = path.search_document(document)
    origin = path.find_origin(document)
    if origin.keys[:1] != ["errors"]:  # unless the errors are what the task collects
        _check_errors(response, selected, first=first, whole=not path.path, accepted=accepted)
    items = _list_items(response, path, selected, first=first)

    header = []
    # In a table of lists, the first row names the columns. With the option `columns`, only a CSV header that repeats
    # those names is skipped.
    has_header = not columns or (response.format == "csv" and items[:1] == [columns])
    if has_header and _is_table(items):
        header = items[:1]
        items = items[1:]

    ancestors = origin.ancestors
    entries = items
    if origin.members and not header and not isinstance(selected, dict):  # the path iterates, as in `orders[].lines[]`
        entries = origin.members
    if entries is not items and _is_wrapped_envelope(entries, items):
        ancestors = [*ancestors, origin.value, entries[0]]
        entries = items
    elif isinstance(origin.value, dict) and origin.members is None and isinstance(selected, list):
        ancestors = [*ancestors, origin.value]  # the path joins several of its lists

    return PageContent(
        items,
        entries,
        header,
        source=origin.value,
        name=str(origin.keys[-1]) if origin.keys else "",
        ancestors=ancestors,
        is_whole_document=isinstance(selected, dict) and origin.value is document,
    )


def _is_table(items: list[Any]) -> bool:
    return bool(items) and isinstance(items[0], list) and all(isinstance(item, list) for item in items)


def _is_wrapped_envelope(entries: list[Any], items: list[Any]) -> bool:
    """Check whether the only entry is an envelope, as in `[{"page": 1, "rows": […]}]`."""
    if len(entries) != 1 or not isinstance(entries[0], dict) or "id" in entries[0]:
        return False
    is_record = bool(items) and items[0] is entries[0]
    has_list = any(isinstance(value, list) for value in entries[0].values())
    return has_list and not is_record and any(type(entries[0].get(key)) is int for key in _POSITION_KEYS)


def _check_errors(response: HttpResponse, selected: Any, *, first: bool, whole: bool, accepted: bool) -> None:
    """Raise the error that a response with a success status reports."""
    if errors := find_graphql_errors(response):
        # A rule accepts missing fields. It cannot make an empty page of a list that failed as a whole.
        if not accepted or selected is None:
            raise build_graphql_error(response, errors, has_rows=bool(selected) and not whole)
    elif _is_error_body(response.document, selected, first=first, whole=whole):
        if RATE_LIMIT_PATTERN.search(response.excerpt):
            raise build_rate_limit_error(response)
        raise build_response_error(response, "fail")


def _list_items(response: HttpResponse, path: Selector, selected: Any, *, first: bool) -> list[Any]:
    """Return the items in the value that the path has selected."""
    document = response.document
    if isinstance(selected, list):
        return selected
    if selected is None:
        if first and document is not None:
            _check_path_exists(response, path)
        return []
    if not isinstance(selected, dict):
        place = f"records = {path.path!r} leads" if path.path else "the response amounts"
        raise Permanent(f"{response.request}: {place} to {str(selected)[:80]!r}, not to rows", code="records")
    if _is_columnar(selected):
        return [dict(zip(selected, row, strict=True)) for row in zip(*selected.values(), strict=True)]
    if not path.path and not is_single_record(selected):
        if response.format == "xml" and selected.keys() == {"html"}:  # XHTML
            raise Permanent(f"{response.request}: the response is {WEB_PAGE}; {USE_CRAWL}", code="records")
        raise _build_list_error(response, selected)
    return [selected]


def is_single_record(document: dict[str, Any]) -> bool:
    """Check that no list in a document may hold the records.

    Lists of lists are rows only beside a list of their columns, or beside other lists of records. A record may have
    such a value too, for example the coordinates of a line.
    """
    has_columns = _find_header(document) is not None
    return all(items and isinstance(items[0], list) and not has_columns for _, items in _find_lists(document))


def _find_header(document: dict[str, Any]) -> list[str] | None:
    return next((value for key, value in document.items() if key in COLUMN_KEYS and _is_header(value)), None)


def _build_list_error(response: HttpResponse, document: dict[str, Any]) -> Permanent:
    """Build the error for a document in which no list was chosen. It suggests the longest."""
    lists = dict(_find_lists(document))
    columns = _find_header(document)
    best = max(lists, key=lambda name: len(lists[name]))
    setting = f'records = "{best}"'
    if columns is not None and lists[best] and isinstance(lists[best][0], list):
        setting += f" and columns = {json.dumps(columns, ensure_ascii=False)}"

    single = 'records = "@" if the whole object is one row'
    wrapper, is_nested, _ = best.partition(".")
    if is_nested:
        single = f'records = "{wrapper}" if that object is one row, or {single}'
    return Permanent(
        f"{response.request}: the response is an object with a list in {', '.join(lists)[:200]}; set {setting}, "
        f"or {single}",
        code="records",
    )


def _is_header(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(name, str) for name in value)


def split_items(items: list[Any], columns: list[str], *, text: bool) -> tuple[list[Record], list[Rejected]]:
    """Return the records, and the items that are not. `text`: the table is CSV, where a short row is damaged."""
    if _is_table(items):
        return _rows_to_records(items, columns, text=text)
    records = [item for item in items if isinstance(item, dict)]
    if len(records) == len(items):
        return records, []
    return records, [reject_plain_value(item) for item in items if not isinstance(item, dict)]


def reject_plain_value(item: Any) -> Rejected:
    return Rejected(item, "is not an object", "not-an-object")


def _rows_to_records(rows: list[list[Any]], columns: list[str], *, text: bool) -> tuple[list[Record], list[Rejected]]:
    names = columns or _parse_header(rows[0])
    if rows[0] == names or not columns:
        rows = rows[1:]

    min_width = len(names) if text else 0  # in JSON, the last cells of a row are left out if they are empty
    records = []
    rejected = []
    for row in rows:
        if min_width <= len(row) <= len(names):
            records.append(dict(zip(names, row + [None] * (len(names) - len(row)), strict=True)))
        else:
            rejected.append(
                Rejected(row, f"has {format_count(len(row), 'value')}, but there are {len(names)} columns", "ragged")
            )
    return records, rejected


def _parse_header(header: list[Any]) -> list[str]:
    """Return the columns that a first row names. A repeated name gets a number."""
    if not all(isinstance(name, str) for name in header):
        raise Permanent(
            f"the rows are lists, and the first one, {str(header)[:100]}, does not name the columns; name them in the "
            "option columns",
            code="columns",
        )
    names: dict[str, None] = {}
    for index, name in enumerate(header, 1):
        names[f"{name}_{index}" if name in names or not name else name] = None
    return list(names)


def reports_error(document: dict[str, Any]) -> bool:
    denies_success = document.get("success") is False or document.get("ok") is False
    has_error_code = document.get("errcode") not in (None, 0, "0", 200)
    return denies_success or has_error_code or bool(document.get("error") or document.get("errors"))


def may_be_error(document: Any) -> bool:
    """Check whether a document has any of the forms in which APIs report an error with a success status."""
    if not isinstance(document, dict):
        return False
    return reports_error(document) or _has_only_message(document) or is_error_message(document)


def _has_only_message(document: dict[str, Any]) -> bool:
    return document.keys() <= _MESSAGE_KEYS | _STATUS_KEYS and any(map(document.get, _MESSAGE_KEYS))


def _is_error_body(document: Any, records: Any, *, first: bool, whole: bool) -> bool:
    """Check whether a response with a success status is an error message in place of a page.

    `whole`: the task names no path, so the whole document would be taken for a record.
    """
    if not isinstance(document, dict):
        return False

    if not whole and not records and reports_error(document):
        return True

    # On the first page, `_list_items` reports a missing path, and a whole document may be the wanted record.
    # `refuse_error_message` then asks for clearer signs.
    return not first and _has_only_message(document) and (whole or records is None)


def _check_path_exists(response: HttpResponse, path: Selector) -> None:
    """Raise Permanent if the document does not have the path. Null or an empty object on the way means: no records."""
    stop = path.find_dead_end(response.document)
    if path.is_plain and not stop:
        return

    if isinstance(stop, dict):
        inside = f"has {', '.join(sorted(stop))[:200]}"
    else:
        inside = f"begins with {response.excerpt[:100]}"
    raise Permanent(
        f"{response.request}: the response has no {path.path!r} (it {inside}); correct records. If the API leaves an "
        f'empty list out, set records = "{path.path} || `[]`"',
        code="records",
    )


def _is_columnar(document: dict[str, Any]) -> bool:
    """Check whether an object has a list for each column, all of them equally long."""
    values = list(document.values())
    if len(values) < 2 or not all(isinstance(value, list) for value in values):
        return False
    plain = not any(isinstance(item, dict | list) for value in values for item in value[:1])
    return plain and len(set(map(len, values))) == 1


def _find_lists(document: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, list[Any]]]:
    """Yield the lists that may hold records or rows, with their paths. This includes empty lists."""
    for key, value in document.items():
        if isinstance(value, list) and (not value or isinstance(value[0], dict | list)):
            yield prefix + key, value
        elif isinstance(value, dict) and prefix.count(".") < 2:
            yield from _find_lists(value, f"{prefix}{key}.")
