"""Decides which page to request next. Pure: the state of a page and its content in, the state of the next page out.

State. The state names the page to request: `{}` (the first page), `{"page": n}`, `{"offset": n}`, `{"cursor": value}`,
`{"url": path and query}` or `{"params": an object of continuation values}`. It is stored in the shard's position, so a
shard resumes with exactly that page. For error messages, `"number"` counts the pages that have no number.

The end. A page without records ends numbered pages, and so does a page that repeats the one before (`"was"` is its
checksum), because some servers repeat it past the last page. Cursors and URLs end when there is no next one, or
when the next one is the same again. A partial result must not look complete, so it is a doubt if the pages end
although the response says that there is more: with a flag, a token, or a total of which a page is missing.
`plugins.http.envelope` finds these hints.
An empty page may also be an error. `"status"` keeps what `plugins.http.page_status` needs to notice that.

An ignored status ends the pages too, but its response says nothing about them. So the state keeps what the page before
said: `"promised"` if it announced another page, and `"bare"` if its link looked more like a cursor than like a URL.
`"final"` marks a number past the end that the API has announced. A server may refuse it. Others begin again, which
`"began_with"`, the checksum of the first page, shows.

Nested records. For `orders[].lines[]`, the API pages the orders. So offsets, totals and the end go by these *entries*,
not by the records. A few APIs count the records and only group them; then the next page overlaps with this one.
`"overlap"` describes the records and the entry that would come again, and `"unit"` is the result of the test.

Sources that grow. A source may grow between two requests. A numbered page that is not full looks like the last page. If
the next page has records anyway, new records may have filled the short page meanwhile. So the short page `n` is
read again, from the first record that was not taken:

1. `{"page": n + 1, "short": r}`: page `n` had `r` records. Page `n + 1` is only checked for records, none are taken.
2. `{"page": n, "seen": r}`: page `n` again, without its first `r` records.

If the second reading brings nothing new, the pages of this source simply differ in size. `"steady"` records that, and
short pages are not read again. `"full"` is the largest number of records in one page so far.

Totals. If the API gives a total, the state has the counts of `plugins.http.row_counts`. `plugins.http.shifts` deals
with a total that changes. A first page that has the whole total leaves only `"first_count"`, because its total may
describe just that page.
"""

import dataclasses
import functools
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec
from yarl import URL

from collect_node._data.exact_json import to_text
from collect_node._plugin.notices import Notice, NoticeText, as_note
from collect_node._plugin.outcomes import ERROR_PAGE, INCOMPLETE_ANSWER, MISSING_PAGES, NESTED_PAGES
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent
from collect_node.plurals import format_count
from plugins.http.conventions import USUAL_PAGE_SIZES, skips_first_page
from plugins.http.envelope import Envelope, Hint, Kind, find_partial_list, is_link, is_url
from plugins.http.fetch import HttpResponse
from plugins.http.options import Endpoint
from plugins.http.page_status import find_status_change, read_status
from plugins.http.records import PageContent
from plugins.http.row_counts import add_page_counts, count_missing_rows, lacks_page
from plugins.http.selector import Selector, is_truthy
from plugins.http.template import PAGING_PLACEHOLDERS
from plugins.http.urls import resolve_link
from plugins.shared.options.decoding import MASK

PageState = dict[str, Any]

MAX_EMPTY_PAGES = 1000
"""The most empty pages in a row that a cursor may lead to. Some servers send them for records that a filter hides, and
others hand out new cursors for ever. Only the user can tell which it is, so exceeding the limit is an error.
"""
MAX_EMPTY_PROMISED = 10_000
"""The same limit for pages which say that there is more."""
MAX_REPEATED_PAGES = 20
"""Pages in a row with the same rows. A few may be right: some APIs repeat rows to continue the lists inside them."""

CHECKSUM_RECORDS = 20
"""Records at both ends of a page that are compared with the page before. All of them would cost too much."""

READ_ONE_PAGE = SetOption("source.next", "", 'set next = ""')
ASK_FOR_LESS = "ask for less at once, for example with a filter, or by time with window and start"
ID_FIELDS = ("id", "_id", "Id", "ID", "uuid")
_IDENTIFIER_SUFFIXES = ("id", "key", "name", "number", "code")


class Advance(NamedTuple):
    """What follows from a page.

    Attributes:
        taken: The items to take from it.
        following: The state of the next page; None at the end.
        notices: What must be reported before its items are used.
        total: The API's total, if it is above the number of entries in this page.
        cutoff: The doubt, if the pages end here although the API has more.
        missing: How many rows of the total are then missing.

    """

    taken: list[Any]
    following: PageState | None
    notices: list[NoticeText]
    total: int | None = None
    cutoff: NoticeText | None = None
    missing: int = 0


@dataclasses.dataclass
class _Page:
    """A page that was read, and what was found in it; see `Advance`."""

    state: PageState
    response: HttpResponse
    content: PageContent
    envelope: Envelope
    advice: str
    notices: list[NoticeText] = dataclasses.field(default_factory=list)
    cutoff: NoticeText | None = None
    missing: int = 0

    @functools.cached_property
    def total(self) -> int | None:
        hint = self.envelope.find_total(above=self.content.count)  # a lower total may only describe the page
        return None if hint is None else int(hint.value)

    def add_doubt(self, doubt: Notice, problem: str, remedy: str) -> None:
        self.notices.append(doubt.attach(f"{self.response.request}: {problem}", remedy))

    def report_loss(self, problem: str, remedy: str) -> None:
        """Note that the pages end although the API has more. The first sign of that counts."""
        self.cutoff = self.cutoff or MISSING_PAGES.attach(f"{self.response.request}: {problem}", remedy)


class RepeatGuard:
    """Stops pages that bring the same rows again and again, each time with a new link or cursor."""

    def __init__(self) -> None:
        self._checksum: int | None = None
        self._repeats = 0

    def check_rows(self, rows: list[Any]) -> None:
        if len(rows) < 2:  # such a page is never counted as a repeat
            self._checksum = None
            self._repeats = 0
            return

        identities = identify_rows(rows[:CHECKSUM_RECORDS])
        checksum = _compute_checksum(identities)
        # Where the rows of one page are equal, as with a single column, equal pages are no fault.
        are_distinct = len(set(identities)) == len(identities)
        self._repeats = self._repeats + 1 if are_distinct and checksum == self._checksum else 0
        self._checksum = checksum
        if self._repeats >= MAX_REPEATED_PAGES:
            raise Permanent(
                f"{self._repeats} pages in a row have the same rows, and each leads to another page; set the option "
                "next, or say with has_more when the pages end",
                code="paging",
            )


class Paginator:
    """How the pages of one endpoint follow each other. `kind`: page, offset, cursor, url, or once for a single page.

    `is_chosen`: the source has chosen the parameter. The task then has no rule for the end of the pages, so a 404 or
    the first page again also counts as the end.
    """

    def __init__(self, endpoint: Endpoint, *, is_chosen: bool = False) -> None:
        self._is_chosen = is_chosen
        used = endpoint.placeholders
        self.kind = next((kind for kind in PAGING_PLACEHOLDERS if kind in used), "url")
        self._first = 0
        """The number or offset of the first page. A format sets it, as in `{page:0}`."""
        if self.kind == "page":
            self._first = int(used["page"] or 1)
        elif self.kind == "offset":
            self._first = int(used["offset"] or 0)

        if endpoint.next == "":
            self.kind = "once"
        self._next = Selector(endpoint.next) if endpoint.next else None
        self._more = Selector(endpoint.has_more) if endpoint.has_more else None
        self._records = Selector(endpoint.records or "@")
        self.is_unstated = self.kind == "url" and self._next is None

    def build_placeholder_values(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the placeholders that request the page with this state."""
        if self.kind in ("page", "offset"):
            return {self.kind: state.get(self.kind, self._first)}
        return {"cursor": state.get("cursor")}

    def advance_page(
        self,
        state: PageState,
        response: HttpResponse,
        content: PageContent,
        envelope: Envelope | None = None,
        *,
        advice: str = "",
        is_accepted: bool = False,
    ) -> Advance:
        """Decide what follows the page that was read.

        Args:
            state: The state with which the page was requested.
            response: The page.
            content: What the option `records` finds in it.
            envelope: Its hints, if they have been read for a task without the option `next`.
            advice: The options to propose if the pages end although there is more.
            is_accepted: Whether a rule of the task accepts the response, even if it says that it is incomplete.

        """
        is_quiet = envelope is not None and not (envelope.has_hints or content.is_nested)
        if is_quiet and not state and self.is_unstated and self._more is None:  # no check would find anything
            return Advance(content.items, None, [])
        return self._check_and_advance(
            self._open_page(state, response, content, advice, envelope), is_accepted=is_accepted
        )

    def _check_and_advance(self, page: _Page, *, is_accepted: bool) -> Advance:
        state = page.state
        response = page.response
        content = page.content
        flag = page.envelope.find_flag(Kind.INCOMPLETE)
        if flag and not is_accepted:
            problem = f"the API says that its answer lacks rows ({flag.path} = {to_text(flag.value)})"
            page.add_doubt(INCOMPLETE_ANSWER, problem, "ask for less at once, or run it again")
        if self.kind == "once":
            return Advance(content.items, None, page.notices)

        self._check_status(page)
        taken = content.items
        following = None
        if self._more is not None and not is_truthy(self._more.extract_value(response)):
            self._check_more_option(page, self._more)
            if self.kind == "offset":  # the last page may overlap with the one before
                taken = self._advance_offset(state, content)[0]
        elif self.kind in ("page", "offset"):
            taken, following = self._advance_by_number(page)
        else:
            following = self._advance_by_link(page)

        if following is None:
            _check_truncation(page)
        else:
            if self._is_page_promised(page):
                following["promised"] = True
            if status := read_status(response.document):
                following["status"] = status
        number = self.find_page_number(state)
        if following is not None and number is not None and self.kind != "page":
            following["number"] = number + 1
        self._compare_totals(page, taken, following)
        if following is not None and self._is_final_page(page, following):
            following["final"] = True
            # Offsets would chase the end of a list that grows with every request.
            if state.get("final") and (page.total or 0) > state.get("total", page.total or 0):
                following = None
        _check_nested_lists(page, is_only_page=not state and following is None)
        return Advance(taken, following, page.notices, page.total, page.cutoff, page.missing)

    def read_total(self, response: HttpResponse, content: PageContent) -> int | None:
        """Return the total of a page that is read again, as `Advance.total` has it."""
        return self._open_page({}, response, content, "").total

    def _open_page(
        self,
        state: PageState,
        response: HttpResponse,
        content: PageContent,
        advice: str,
        envelope: Envelope | None = None,
    ) -> _Page:
        if state.get("unit") == "records":  # the API counts the nested records, not the entries that hold them
            content = dataclasses.replace(content, entries=content.items)
        envelope = envelope or Envelope(response, content, self._find_cursor_holder(response))
        return _Page(state, response, content, envelope, advice)

    def _check_status(self, page: _Page) -> None:
        """Check that a later page without rows is not an error, unless the pages before it were all that there are."""
        state = page.state
        if not state or page.content.entries:
            return
        change = find_status_change(page.response.document, state.get("status", {}))
        # A short page is only a sign of the end, and counts for less than a code such as 429.
        if change and not (state.get("final") if change.is_http_error else self.is_past_end(state, refused=True)):
            problem = f"a page has no rows and {change}, unlike the page before: {page.response.excerpt}"
            page.add_doubt(ERROR_PAGE, problem, change.suggest_rules())

    def _is_final_page(self, page: _Page, following: PageState) -> bool:
        """Check whether the API says that a numbered page is the last one."""
        if self.kind not in ("page", "offset") or "promised" in following or "seen" in following:
            return False
        if "read" in following:
            return bool(following["read"] >= following["total"])
        counts_pages = self.kind == "page" and page.envelope.find_page_count(above=0) is not None
        return counts_pages or page.envelope.is_last_page or (not page.state and page.envelope.is_complete)

    def is_past_end(self, state: PageState, *, refused: bool) -> bool:
        """Check whether an error for the page with this state only means that the pages have ended."""
        if state.get("final"):
            return True
        # Without a word from the API, a refusal after a full page may be a limit on the depth.
        looks_past_end = "short" in state or (self._is_chosen and "was" in state and not refused)
        return looks_past_end and not self.explain_expected_page(state, refused=refused)

    def find_page_number(self, state: PageState) -> int | None:
        """Return the number of a page, counted from 1. None if its position does not tell it."""
        return state.get("number") or self._count_pages(state)

    def explain_expected_page(self, state: PageState, *, refused: bool) -> tuple[str, str] | None:
        """Return why the page with this state should exist, and a remedy. None if the pages may well have ended.

        `refused`: the server objects to the request, and does not merely lack the page.
        """
        if state.get("bare") and self._next is not None:
            return (
                f"the value at {self._next.path!r} was requested as a URL",
                'if it is a cursor, send it with {cursor}, as in params = { cursor = "{cursor}" }',
            )
        remedy = f"check how the pages are requested, or {ASK_FOR_LESS}"
        if "read" in state and lacks_page(state, state["total"]):
            return f"the API reports {state['total']:,} rows, but only {state['read']:,} were read", remedy
        if state.get("promised"):
            return "the page before said that there is more", remedy

        is_named_by_api = not state.keys().isdisjoint({"url", "cursor", "params"})
        if refused and is_named_by_api and "read" not in state:  # for example, the cursor has expired
            remedy = (
                "check how the pages are requested. If the API always ends its pages so, describe that response with "
                "when in a rule of response_actions"
            )
            return "the page before named this one", remedy
        return None

    def _find_cursor_holder(self, response: HttpResponse) -> Any:
        """Return the object in which the option `next` looks for its value, or None."""
        if self._next is None or not self._next.is_plain:
            return None
        ancestors = self._next.find_origin(response.document).ancestors
        return ancestors[-1] if ancestors else None

    def _count_pages(self, state: PageState) -> int | None:
        """Return the number of pages up to and including this one; None if the state does not tell."""
        if self.kind == "page":
            return int(state.get("page", self._first)) - min(self._first, 1) + 1
        return None if state else 1

    def _is_page_promised(self, page: _Page) -> bool:
        """Check whether the API says that another page follows. A link is no promise: last pages may have one too."""
        if "short" in page.state:  # an earlier page follows
            return False
        pages = self._count_pages(page.state)
        if pages is not None and page.envelope.find_page_count(above=pages):
            return True
        return bool(page.envelope.find_flag(Kind.MORE) or self._read_more_flag(page.response))

    def _compare_totals(self, page: _Page, taken: list[Any], following: PageState | None) -> None:
        """Note the total and the counts in `following`. At the end, check that no page of the total is missing."""
        state = page.state
        earlier = state.get("total") if state else page.total
        if not earlier:
            return

        lowest = min(earlier, page.total or earlier)
        if following is not None:
            following["total"] = (page.total or earlier) if self.kind in ("page", "offset") else lowest

        # The count is unknown if the task skips the first pages, or if it resumes from a position without a count.
        if "read" not in state and (state or self._first > 1 or self._skips_pages(page)):
            return
        entries = self._count_new_entries(page, taken, following)
        counts = add_page_counts(state, entries, may_hide_rows=self.kind != "offset")
        if following is not None:
            following |= counts
            return

        page.missing = count_missing_rows(counts, lowest)
        # A plain flag of the API is trusted more than its total. An expression in `has_more` is only a guess.
        is_stated_end = self._more is not None and (self._more.is_plain or not taken)
        if not page.missing or page.cutoff or is_stated_end:
            return
        shortfall = f"the pages ended after {format_count(counts['read'], 'row')}, but the API reports {lowest:,}"
        if not lacks_page(counts, lowest):
            page.notices.append(as_note(f"{shortfall}, which probably counts hidden rows"))
        elif self._more is None:
            page.report_loss(shortfall, f"{ASK_FOR_LESS}. If the total is wrong, say with has_more when the pages end")
        else:  # for example, it expects larger pages than the server sends
            page.report_loss(shortfall, "correct has_more, or let it be true until a page is empty")

    def _skips_pages(self, page: _Page) -> bool:
        """Check whether the task asks for a later page by a fixed number, so that the total counts rows before it."""
        return not page.state and self.kind not in ("page", "offset") and skips_first_page(page.response)

    def _count_new_entries(self, page: _Page, taken: list[Any], following: PageState | None) -> int:
        """Count what a page adds to the entries so far. Numbered pages may be read twice, in whole or in part."""
        if self.kind not in ("page", "offset"):
            return page.content.count

        if following is not None and self.kind == "offset":
            return int(following["offset"] - page.state.get("offset", self._first))
        if following is None or "short" in page.state:
            return page.content.count if taken else 0
        return page.content.count if len(taken) == len(page.content.items) else len(taken)

    def _advance_by_number(self, page: _Page) -> tuple[list[Any], PageState | None]:
        """Advance by page number or offset. The module's docstring explains the steps."""
        state = page.state
        entries = page.content.entries
        checksum = _compute_checksum(identify_rows(entries) if self._is_chosen else entries)
        may_begin_again = self._is_chosen or "final" in state or "short" in state
        begins_again = may_begin_again and checksum == state.get("began_with")
        if begins_again and "final" in state:  # the hints in it are those of the first page
            return [], None
        # New rows at the top of the list may have pushed the whole page before into this one.
        has_grown = (page.total or 0) > state.get("total", page.total or 0)
        if not entries or (not has_grown and (checksum == state.get("was") or begins_again)):
            self._check_last_number(page)
            return [], None

        if self.kind == "offset":
            taken, following = self._advance_offset(state, page.content)
        elif "short" in state:  # records follow a short page, so that page is read again
            return [], {"page": state["page"] - 1, "seen": state["short"], "full": state.get("full", 0)}
        else:
            taken, following = self._advance_page_number(state, page.content)

        following["was"] = checksum
        following["began_with"] = state.get("began_with") if state else checksum
        is_below_total = state.get("read", 0) < state.get("total", 0)
        if not page.content.items and not is_below_total:
            following["empty"] = self._count_empty_pages(page, promised=self._more is not None)
        return taken, following

    def _advance_offset(self, state: PageState, content: PageContent) -> tuple[list[Any], PageState]:
        """Return the items to take and the next state. With nested records, find out what the offset counts."""
        offset = state.get("offset", self._first)
        items = content.items
        step = len(content.entries)
        if "unit" in state:
            return items, {"offset": offset + step, "unit": state["unit"]}

        if "overlap" in state:
            length, checksum, last_entry = state["overlap"]
            repeats_records = _compute_checksum(items[:length]) == checksum
            if repeats_records and last_entry in map(_identify_entry, content.entries):
                return items[length:], {"offset": offset + len(items), "unit": "records"}
            return items, {"offset": offset + step, "unit": "entries"}

        following: PageState = {"offset": offset + step}
        # Where records look alike, the next page may begin with the same ones by chance.
        if len(items) > step and items.count(items[-1]) == 1:
            repeated = items[step:]
            following["overlap"] = [len(repeated), _compute_checksum(repeated), _identify_entry(content.entries[-1])]
        return items, following

    def _advance_page_number(self, state: PageState, content: PageContent) -> tuple[list[Any], PageState]:
        number = state.get("page", self._first) + 1
        full = state.get("full", 0)
        taken = content.items[state.get("seen", 0) :]

        is_reread_unchanged = len(content.items) == state.get("seen")
        if self._more is not None or state.get("steady") or is_reread_unchanged:
            return taken, {"page": number, "steady": True}
        if content.count < full:
            return taken, {"page": number, "short": len(content.items), "full": full}
        return taken, {"page": number, "full": content.count}

    def _check_last_number(self, page: _Page) -> None:
        """Check a page that is empty or repeats the one before: it must not say that there is more.

        Many servers stop at a fixed depth, such as 10,000 records, and still report the true total.
        """
        state = page.state
        count = len(page.content.entries)
        number = state.get(self.kind, self._first)
        is_second_page = number - self._first == (1 if self.kind == "page" else count)
        if len(page.content.items) > 1 and is_second_page and not self._is_chosen:  # a chosen parameter has been tested
            raise Permanent(
                f"{self.kind} {number} has the same rows as the one before; check that the server knows the "
                f"parameter with {{{self.kind}}}",
                code="paging",
            )

        if hint := self._find_hint_of_more(page, number):
            page.report_loss(
                f"the page {'repeats the one before' if count else 'is empty'}, but the response says that there is "
                f"more ({hint})",
                f"{ASK_FOR_LESS}, or say with the option has_more when the pages end",
            )

    def _find_hint_of_more(self, page: _Page, number: int) -> Hint | None:
        """Return a hint that there are more records than the pages before this number or offset can hold."""
        if self._more is not None:
            return self._read_more_flag(page.response)

        passed = number - min(self._first, 1)
        if self.kind == "offset" and self._first > 1:  # the task skips rows; most offsets count from 0
            passed = number
        size = 1 if self.kind == "offset" or not page.state else page.state.get("full")

        hints = [page.envelope.find_flag(Kind.MORE)]
        if "read" in page.state and page.total and not lacks_page(page.state, page.total):
            return hints[0]
        if size is not None:
            hints.append(page.envelope.find_total(above=passed * size))
        if self.kind == "page":  # some APIs count an empty result as one page
            hints.append(page.envelope.find_page_count(above=max(passed, 1)))
        return _choose_hint(hints)

    def _advance_by_link(self, page: _Page) -> PageState | None:
        """Return the state of the page that this one names with a cursor or a URL; None at the end."""
        envelope = page.envelope
        next_value = self._read_next_value(page)
        promised = self._more is not None or envelope.find_flag(Kind.MORE) is not None
        following = {"cursor": next_value}
        if next_value and self.kind != "cursor":
            following = build_link_state(next_value, page.response)

        if not next_value:
            self._check_no_more_pages(page, repeats=False)
            return None
        names_itself = following.items() <= page.state.items()
        if names_itself:
            if page.content.entries:
                self._check_no_more_pages(page, repeats=True)
            return None
        # Some APIs name a next page on the last page too. Their flag decides then, unless the task sets `has_more`.
        if self._more is None and envelope.is_last_page:
            return None
        if not promised and _is_past_total(page):  # some APIs name a next page for ever
            return None

        is_whole_total = page.content.count and _read_certain_total(page) == page.content.count
        if is_whole_total and not page.state:
            following["first_count"] = page.content.count
        if "url" in following and not _looks_like_link(str(next_value)):
            following["bare"] = True
        if not page.content.entries:
            following["empty"] = self._count_empty_pages(page, promised=promised)
        return following

    def _read_next_value(self, page: _Page) -> Any:
        if self._next is None:
            link = page.envelope.find_link()
            return None if link is None else link.value

        value = self._next.extract_value(page.response)
        if self.kind == "url" and isinstance(value, dict):
            return {name: part for name, part in value.items() if part is not None}
        marks_end = value in (-1, "-1") and "next" in self._next.path.lower()
        return None if marks_end else value

    def _count_empty_pages(self, page: _Page, *, promised: bool) -> int:
        """Return the number of empty pages in a row, including this one. Raises Permanent if there are too many."""
        empty: int = page.state.get("empty", 0) + 1
        limit = MAX_EMPTY_PROMISED if promised else MAX_EMPTY_PAGES
        if empty <= limit:
            return empty

        path = self._records.path
        origin = self._records.find_origin(page.response.document)
        if origin.members == []:  # the remedy must not end the pages at entries that have no records
            path = origin.path
        raise Permanent(
            f"{page.response.request}: {limit:,} empty pages in a row each lead to another page; say with "
            "the option has_more when the pages end. If an empty page is the end, "
            f'set has_more = "length({path}) > `0`"',
            code="paging",
        )

    def _read_more_flag(self, response: HttpResponse) -> Hint | None:
        """Return the option `has_more` as a hint, if it names a flag of the API. An expression is only a guess."""
        more = self._more
        if more is not None and more.is_plain and more.extract_value(response) is True:
            return Hint(Kind.MORE, more.path, value=True, certain=True)
        return None

    def _check_more_option(self, page: _Page, more: Selector) -> None:
        """Check a page at which `has_more` is false: a misspelt path would end every copy after its first page."""
        if page.state or more.find_dead_end(page.response.document) is None:
            return
        envelope = page.envelope
        hints = [envelope.find_flag(Kind.MORE), envelope.find_total(above=page.content.count)]
        if hint := _choose_hint([*hints, envelope.find_token(), envelope.find_page_count(above=1)]):
            problem = f"the response says that there is more ({hint}), but it has no {more.path!r}"
            page.report_loss(problem, "correct has_more")

    def _check_no_more_pages(self, page: _Page, *, repeats: bool) -> None:
        """Check a page that names no further page, or `repeats` its own cursor: it must not say that there is more."""
        envelope = page.envelope
        first = not page.state
        # Some APIs report an error with status 200, and with a code of their own in place of the page.
        is_no_page = page.response.document and page.content.source is None and not envelope.is_complete
        if is_no_page and page.state.get("promised"):
            problem = f"the page before said that there is more, but the response is no page: {page.response.excerpt}"
            page.add_doubt(ERROR_PAGE, problem, "run it again")

        token = envelope.find_token()
        hints = [envelope.find_flag(Kind.MORE), self._read_more_flag(page.response)]
        if first:
            hints += [token, *self._list_first_page_counts(page)]
        elif token is not None and token.certain and not repeats and self._is_other_token(page, token):
            hints.append(token)

        hint = _choose_hint(hints)
        if hint is None or (self._skips_pages(page) and not hint.certain):  # that task wants this very page
            return

        path = self._next.path if self._next is not None else ""
        if path:
            problem, remedy = f"it has no {repr(path) if first else f'new {path!r}'}", "correct next"
        elif page.advice:
            problem, remedy = "the task reads one page", f"set {page.advice}"
        else:
            problem, remedy = _explain_unstated_paging(hint, page.response)
        if first:
            remedy += f". If the first page is enough, {READ_ONE_PAGE}"
        page.report_loss(f"the response says that there is more ({hint}), but {problem}", remedy)

    def _list_first_page_counts(self, page: _Page) -> list[Hint | None]:
        """Return the total and the page count of a first page, unless they only count hidden or skipped rows."""
        count = page.content.count
        total = page.envelope.find_total(above=count)
        names_end = page.envelope.names_no_next_page
        if names_end and self._skips_pages(page):
            return []
        # A list that has just a usual page size may be cut off, however few rows are missing.
        may_hide_rows = total is not None and not lacks_page({"read": count, "size": count}, total.value)
        if may_hide_rows and (names_end or count not in USUAL_PAGE_SIZES):
            return []
        return [total, page.envelope.find_page_count(above=1)]

    def _is_other_token(self, page: _Page, token: Hint) -> bool:
        """Check whether a later page continues in another field than `next` names, as `continue` objects may."""
        if self._next is None or not page.content.entries or "total" in page.state:
            return False
        is_missing = self._next.find_dead_end(page.response.document) is not None
        return is_missing and token.value != page.state.get("cursor")


def _explain_unstated_paging(hint: Hint, response: HttpResponse) -> tuple[str, str]:
    """Return what a task without paging lacks, in words that follow "there is more, but", and the remedy."""
    is_cursor = hint.kind is Kind.TOKEN and isinstance(hint.value, int | str) and not is_link(hint)
    if is_cursor and (path := hint.find_selector(response)):
        remedy = f'set next = "{path}", and that parameter to "{{cursor}}" in params or body'
        return "not which parameter takes that token", remedy
    return "not where", "set next, or place {page} or {offset}"


def _read_certain_total(page: _Page) -> int | None:
    total = page.envelope.find_total(above=0)
    return total.value if total is not None and total.certain else None


def _is_past_total(page: _Page) -> bool:
    """Check for an empty page whose total has been read. A total of 0 may count only the rows of that page."""
    total = _read_certain_total(page)
    read = page.state.get("read", page.state.get("first_count", 0))
    return not page.content.entries and total is not None and read == total


def _choose_hint(hints: list[Hint | None]) -> Hint | None:
    """Return the first certain hint, or else the first uncertain one."""
    return max(filter(None, hints), key=lambda hint: hint.certain, default=None)


def _check_truncation(page: _Page) -> None:
    """Check that the last page does not say that it was cut off."""
    if flag := page.envelope.find_flag(Kind.TRUNCATED):
        page.report_loss(
            f"the API has truncated its answer ({flag.path} = true)",
            f"set next, place {{page}} or {{offset}}, or {ASK_FOR_LESS}. If this part is enough, {READ_ONE_PAGE}",
        )


def _check_nested_lists(page: _Page, *, is_only_page: bool) -> None:
    """Check that the records of an entry have no further pages of their own."""
    if len(page.content.entries) == 1 and not is_only_page:  # it may be a wrapper, whose pages the task follows
        return
    if hint := find_partial_list(page.content):
        page.add_doubt(
            NESTED_PAGES,
            f"records selects nested lists, and {hint.path} says that one of them has more rows",
            "ask for longer lists, or request each list by itself with [source.parent]",
        )


def build_link_state(target: Any, response: HttpResponse) -> PageState:
    """Return the state of the page that a URL names, or an object of continuation values."""
    if isinstance(target, dict):
        return {"params": {name: to_text(value) for name, value in target.items() if value not in (None, MASK)}}
    return {"url": _rebase_next_url(str(target), response)}


def find_id_field(rows: list[Any]) -> str:
    """Return the field that tells these rows apart, such as `id`; "" if they have none."""
    for name in ID_FIELDS:
        try:
            ids = [row[name] for row in rows]
        except (KeyError, TypeError):  # a row lacks the field, or is no object
            continue
        is_plain = set(map(type, ids)) <= {int, str}  # other values may be unhashable, or equal as 1 and true are
        if len(set(ids if is_plain else map(msgspec.json.encode, ids))) == len(rows):
            return name
    return ""


def identify_rows(rows: list[Any]) -> list[bytes]:
    """Return what tells each row from others: its id, since other fields may change between requests, or all of it."""
    name = find_id_field(rows)
    return [msgspec.json.encode(row[name] if name else row) for row in rows]


def _compute_checksum(items: list[Any]) -> int:
    return zlib.crc32(msgspec.json.encode([len(items), items[:CHECKSUM_RECORDS], items[-CHECKSUM_RECORDS:]]))


def _identify_entry(entry: Any) -> int:
    """Return a checksum of the fields that tell an entry from others, such as its `id`."""
    fields = entry if isinstance(entry, dict) else {}
    return _compute_checksum([value for key, value in fields.items() if key.lower().endswith(_IDENTIFIER_SUFFIXES)])


def _looks_like_link(target: str) -> bool:
    """Check whether a text is a URL, also a relative one. A cursor in Base64 may contain slashes too."""
    return is_url(target) or "?" in target


def _rebase_next_url(target: str, response: HttpResponse) -> str:
    """Return path and query of the next page. It is requested at this page's origin, whatever the API names.

    Servers behind a proxy name the scheme, host, port and path that they see themselves.
    """
    try:
        url = resolve_link(response.url, target)
    except ValueError:
        raise Permanent(f"the address of the next page, {target[:200]!r}, is not a URL", code="paging") from None
    request_url = response.request.url
    lacks_proxy_prefix = request_url.raw_path.endswith(url.raw_path) and url.raw_path != "/"
    path = request_url.raw_path if lacks_proxy_prefix else url.raw_path
    return str(URL.build(path=path, query_string=url.raw_query_string, encoded=True))
