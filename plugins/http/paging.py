"""Decides which page to request next. Pure: the state of a page and its content in, the state of the next page out.

State. The state names the page to request: `{}` (the first page), `{"page": n}`, `{"offset": n}`, `{"cursor": value}`
or `{"url": path and query}`. It is stored in the shard's position, so a shard resumes with exactly that page.

The end. A page without records ends numbered pages, and so does a page that repeats the one before (`"was"` is its
checksum), because some servers repeat it past the last page. Cursors and URLs end when there is no next one, or
when the next one is the same again. A partial result must not look complete, so it is an error if the pages end
although the response says that there is more: with a flag, or with a total that the records so far cannot have reached.

Sources that grow. A source may grow between two requests. A numbered page that is not full looks like the last page. If
the next page has records anyway, new records may have filled the short page meanwhile. So the short page `n` is
read again, from the first record that was not taken:

1. `{"page": n + 1, "short": r}`: page `n` had `r` records. Page `n + 1` is only checked for records, none are taken.
2. `{"page": n, "seen": r}`: page `n` again, without its first `r` records.

If the second reading brings nothing new, the pages of this source simply differ in size. `"steady"` records that, and
short pages are not read again. `"full"` is the largest number of records in one page so far.

Sources that shrink. If the API gives a total, `"total"` keeps it, and `"read"` counts the records behind a cursor. A
total that falls between numbered pages, or that a cursor does not reach, is a warning: totals may be estimates.
"""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from yarl import URL

from collect_node.plugin import Permanent
from plugins.http.fetch import HttpResponse
from plugins.http.options import Endpoint
from plugins.http.selector import Selector, is_truthy
from plugins.http.template import PAGING_PLACEHOLDERS

PageState = dict[str, Any]

MAX_EMPTY_PAGES = 1000
"""The most empty pages in a row that a cursor may lead to. Some servers send them for records that a filter hides, and
others hand out new cursors for ever. Only the user can tell which it is, so exceeding the limit is an error.
"""
MAX_EMPTY_PROMISED = 10_000
"""The same limit for pages which say that there is more."""

CHECKSUM_RECORDS = 20
"""Records at both ends of a page that are compared with the page before. All of them would cost too much."""

_PAGINATION_KEYS = frozenset(
    {"meta", "metadata", "pagination", "paging", "pageinfo", "page", "links", "info", "responsemetadata"}
)
_NEXT_KEYS = frozenset(
    {"next", "nextlink", "nextpage", "nextpagelink", "nextpagetoken", "nexttoken", "nextcursor", "nexturl"}
    | {"nextpageurl", "nextpageuri", "@odata.nextlink"}
)
_HAS_MORE_KEYS = frozenset({"hasmore", "hasnext", "hasnextpage", "hasmoreitems", "moreresults"})
_TOTAL_KEYS = frozenset({"total", "totalcount", "totalresults", "totalrecords", "totalitems", "@odata.count"})
"""Field names that APIs use for paging, in lower case and without `_` and `-`."""
_TRUNCATED_KEYS = frozenset({"truncated", "istruncated", "wastruncated", "resultstruncated", "exceededtransferlimit"})
"""Flags for an answer that was cut off. Some APIs also set them on each page but the last."""
_INCOMPLETE_KEYS = frozenset({"incompleteresults", "incompletesearch", "partialresults", "timedout"})
"""Flags for a page that lacks records, whatever pages follow."""
_TOTAL_HEADERS = frozenset({"X-Total-Count", "X-Total", "X-WP-Total"})


class Paginator:
    """How the pages of one endpoint follow each other. `kind`: page, offset, cursor, url, or once for a single page."""

    def __init__(self, endpoint: Endpoint) -> None:
        used = endpoint.placeholders
        self.kind = next((kind for kind in PAGING_PLACEHOLDERS if kind in used), "url")
        self._first = int(used.get(self.kind) or self.kind == "page") if self.kind in ("page", "offset") else 0
        if endpoint.next == "":
            self.kind = "once"
        self._next = Selector(endpoint.next) if endpoint.next else None
        self._more = Selector(endpoint.has_more) if endpoint.has_more else None
        self._records = endpoint.records or "@"

    def build_placeholder_values(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the placeholders that request the page with this state."""
        if self.kind in ("page", "offset"):
            return {self.kind: state.get(self.kind, self._first)}
        return {"cursor": state.get("cursor")}

    def advance_page(
        self, state: PageState, response: HttpResponse, items: list[Any]
    ) -> tuple[list[Any], PageState | None]:
        """Return the items to take from the page that was read, and the state of the next page, or None at the end."""
        if self.kind == "once" or (self._more is not None and not is_truthy(self._more.extract_value(response))):
            return items, None
        if self.kind in ("page", "offset"):
            taken, next_state = self._advance_by_number(state, items)
            if next_state is None:
                self._check_last_number(state, response, len(items))
            return taken, next_state
        return items, self._advance_by_link(state, response, len(items))

    def compare_totals(self, state: PageState, following: PageState | None, response: HttpResponse, count: int) -> str:
        """Return a warning if the API's total shows that records were missed, or "". Notes the total in `following`.

        `count`: the records of this page. A total that is not above it may only describe the page.
        """
        hints = _find_paging_hints(response, "", count)
        total = next((value for path, value in hints if _is_total_count(path, value)), None)
        earlier = state.get("total", 0 if state else total)
        if not earlier or self.kind == "once":
            return ""
        lowest = min(earlier, total or earlier)
        if self.kind in ("page", "offset"):
            if following is not None:
                following["total"] = total or earlier
            if lowest == earlier:
                return ""
            return (
                "the API's total fell while its pages were read, so rows may have moved to a page that was already "
                "read; collect them again with a full run, or page by a cursor"
            )
        read = state.get("read", 0) + count
        if following is not None:
            following.update(total=lowest, read=read)
        elif read < lowest and self._more is None:
            return (
                f"the pages ended after {read:,} rows, but the API reports {lowest:,}; ask for less at once, for "
                "example with window. If the total is wrong, say with the option has_more when the pages end"
            )
        return ""

    def require_whole_answer(self, response: HttpResponse, items: list[Any]) -> None:
        """Raise Permanent if the last page says that it was cut off, unless the task wants only one page."""
        if self.kind != "once" and (flag := _find_flag(response, items, _TRUNCATED_KEYS)):
            raise Permanent(
                f"{response.request}: the API has truncated its answer ({flag} = true); set next, place {{page}} or "
                '{offset}, or ask for less at once, for example with window. If this part is enough, set next = ""',
                code="paging",
            )

    def _advance_by_number(self, state: PageState, items: list[Any]) -> tuple[list[Any], PageState | None]:
        """Advance by page number or offset. The module's docstring explains the steps."""
        count = len(items)
        number = state.get(self.kind, self._first)
        if not count:
            return [], None
        checksum = zlib.crc32(msgspec.json.encode([count, items[:CHECKSUM_RECORDS], items[-CHECKSUM_RECORDS:]]))
        if checksum == state.get("was"):
            if count > 1 and number - self._first == (1 if self.kind == "page" else count):
                raise Permanent(
                    f"{self.kind} {number} has the same rows as the one before; check that the server knows the "
                    f"parameter with {{{self.kind}}}",
                    code="paging",
                )
            return [], None
        if self.kind == "offset":
            return items, {"offset": number + count, "was": checksum}
        full = state.get("full", 0)
        if "short" in state:
            return [], {"page": number - 1, "seen": state["short"], "full": full}
        taken = items[state.get("seen", 0) :]
        if self._more is not None or state.get("steady") or count == state.get("seen"):
            return taken, {"page": number + 1, "steady": True, "was": checksum}
        if count < full:
            return taken, {"page": number + 1, "short": count, "full": full, "was": checksum}
        return taken, {"page": number + 1, "full": count, "was": checksum}

    def _check_last_number(self, state: PageState, response: HttpResponse, count: int) -> None:
        """Raise Permanent if a page is empty or repeats the one before, but says that there is more.

        Many servers stop at a fixed depth, such as 10,000 records, and still report the true total.
        """
        size = 1 if self.kind == "offset" or not state else state.get("full")
        passed = state.get(self.kind, self._first) - min(self._first, 1)
        hints = _find_paging_hints(response, "", None if size is None else passed * size)
        claims = (f"{path} = {value}" for path, value in hints if value is True or _is_total_count(path, value))
        hint = next(claims, None) if self._more is None else self._read_more_flag(response)
        if hint is not None:
            raise Permanent(
                f"{response.request}: the page {'repeats the one before' if count else 'is empty'}, but the response "
                f"says that there is more ({hint}); ask for less at once, for example with window, or say with the "
                "option has_more when the pages end",
                code="paging",
            )

    def _advance_by_link(self, state: PageState, response: HttpResponse, count: int) -> PageState | None:
        next_value = (self._next or Selector("link:next")).extract_value(response)
        parent_path = self._next.path.rpartition(".")[0] if self._next is not None and self._next.is_plain else ""
        hints = list(_find_paging_hints(response, parent_path, count))
        if next_value is None and self._next is None:
            next_value = next((value for _, value in hints if _is_url(value)), None)
        flags = {value for _, value in hints if isinstance(value, bool)}
        promised = self._more is not None or flags == {True}
        next_state = {"cursor": next_value}
        if next_value and self.kind != "cursor":
            next_state = {"url": _rebase_next_url(str(next_value), response)}
        if not next_value or next_state.items() <= state.items():
            if not state or (promised and (count or not next_value)):
                self._check_no_more_pages(response, hints, first=not state)
            return None
        if self._more is None and False in flags:
            return None
        empty = 0 if count else state.get("empty", 0) + 1
        if empty > (limit := MAX_EMPTY_PROMISED if promised else MAX_EMPTY_PAGES):
            raise Permanent(
                f"{response.request}: {limit:,} empty pages in a row each lead to another page; say with "
                "the option has_more when the pages end. If an empty page is the end, "
                f'set has_more = "length({self._records}) > `0`"',
                code="paging",
            )
        return {**next_state, "empty": empty} if empty else next_state

    def _read_more_flag(self, response: HttpResponse) -> str | None:
        """Return the option `has_more` as a hint, if it names a flag of the API. An expression is only a guess."""
        more = self._more
        return f"{more.path} = True" if more and more.is_plain and more.extract_value(response) is True else None

    def _check_no_more_pages(self, response: HttpResponse, hints: list[tuple[str, Any]], *, first: bool) -> None:
        """Raise Permanent if a page names no further page, but says that there is more."""
        claims = (f"{path} = {str(value)[:80]}" for path, value in hints if value is True or (first and value))
        hint = next(claims, None) or self._read_more_flag(response)
        if hint is None:
            return
        path = self._next.path if self._next is not None else ""
        lacking = repr(path) if first else f"new {path!r}"
        problem = f"it has no {lacking}; correct next" if path else "not where; set next, or place {page} or {offset}"
        alternative = '. If the first page is enough, set next = ""' if first else ""
        raise Permanent(
            f"{response.request}: the response says that there is more ({hint}), but {problem}{alternative}",
            code="paging",
        )


def explain_incomplete_page(response: HttpResponse, items: list[Any]) -> str:
    """Return a warning if the response says that it lacks records; otherwise ""."""
    flag = _find_flag(response, items, _INCOMPLETE_KEYS)
    return flag and f"the API says that its answer lacks rows ({flag} = true); ask for less at once, or run again"


def _find_flag(response: HttpResponse, items: list[Any], names: frozenset[str]) -> str:
    """Return the path of such a flag that is true, or "". The fields of a record do not count."""
    objects = [("", response.document)]
    for prefix, node in objects:
        if not isinstance(node, dict) or (items and node is items[0]):
            continue
        for key, value in node.items():
            if value is True and key.lower().replace("_", "").replace("-", "") in names:
                return f"{prefix}{key}"
            if prefix.count(".") < 2:
                objects.append((f"{prefix}{key}.", value))
    return ""


def _find_paging_hints(response: HttpResponse, parent_path: str, count: int | None) -> Iterator[tuple[str, Any]]:
    """Yield what a response says about further pages, as (path, value), except totals that `count` reaches.

    `parent_path`: the path of the object that has the next page. `count` None: all totals are left out.
    """
    for name in _TOTAL_HEADERS:
        if count is not None and (text := response.headers.get(name, "")).isdigit() and int(text) > count:
            yield f"header:{name}", int(text)
    objects = [("", response.document)]
    if parent_path:
        objects.append((f"{parent_path}.", Selector(parent_path).search_document(response.document)))
    for prefix, node in objects:
        for key, value in node.items() if isinstance(node, dict) else ():
            name = key.lower().replace("_", "").replace("-", "")
            path = f"{prefix}{key}"
            if name in _NEXT_KEYS and isinstance(value, dict):
                yield f"{path}.href", value.get("href")
            elif name in _NEXT_KEYS or _indicates_more_pages(name, value, count if path.count(".") < 2 else None):
                yield path, value
            elif isinstance(value, dict) and (name in _PAGINATION_KEYS or path.count(".") < 2):
                objects.append((f"{path}.", value))


def _indicates_more_pages(name: str, value: Any, count: int | None) -> bool:
    """Check whether a value is a flag for further pages, or a total above `count`. None: ignore totals."""
    if name in _TOTAL_KEYS:
        return count is not None and type(value) is int and value > count
    return name in _HAS_MORE_KEYS and isinstance(value, bool)


def _is_total_count(path: str, value: Any) -> bool:
    """Check whether a hint is a total. The other hints that are numbers name the next page."""
    return type(value) is int and "next" not in path.lower()


def _is_url(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(("http://", "https://", "/", "?"))


def _rebase_next_url(target: str, response: HttpResponse) -> str:
    """Return path and query of the next page. It is requested at this page's origin, whatever the API names.

    Servers behind a proxy name the scheme, host, port and path that they see themselves.
    """
    try:
        url = response.url.join(URL(target))
    except ValueError:
        raise Permanent(f"the address of the next page, {target[:200]!r}, is not a URL", code="paging") from None
    request_url = response.request.url
    path = request_url.raw_path if request_url.raw_path.endswith(url.raw_path) and url.raw_path != "/" else url.raw_path
    return str(URL.build(path=path, query_string=url.raw_query_string, encoded=True))
