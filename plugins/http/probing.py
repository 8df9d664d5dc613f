"""Finds out by a few requests which way of paging continues a first page.

New rows alone prove little: `page=2` skips a page if the numbers begin at 0, an `offset` may count pages, and some
servers send other rows each time. So each test has a second request, which must bring known rows again:

    page       the number before the new page gives the first page
    offset     the offset before the new page gives the last row of the first page
    last id    the id before the last one gives that row too
    token      the request without it gives rows of the first page

The tasks of a batch would all make the same search, so a process remembers its findings. A finding saves requests, but
is never taken on trust: a server that repeats its last page looks like one without pages, until a list is longer.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import NamedTuple

from cachetools import FIFOCache

from plugins.http.conventions import Convention
from plugins.http.envelope import Envelope
from plugins.http.fetch import HttpResponse
from plugins.http.paging import PageState, build_link_state, identify_rows
from plugins.http.records import PageContent
from plugins.http.selector import Selector

MAX_TRIALS = 8
"""After this many requests with a parameter in one place, such as the query, no further one is tried there."""
MAX_FINDINGS = 256
"""The searches that a process remembers. The oldest one is forgotten first."""


class Sample(NamedTuple):
    """A page that the server has sent."""

    response: HttpResponse
    content: PageContent

    @property
    def rows(self) -> list[bytes]:
        return identify_rows(self.content.entries)


class Proof(NamedTuple):
    """A convention that has passed its test, and the second page, which need not be requested again."""

    convention: Convention
    second: Sample


FetchSample = Callable[[Convention, PageState], Awaitable[Sample | None]]
"""Requests the page with this state. Returns None if the server refuses the request."""


class Finding(NamedTuple):
    """The result of a search: the `convention` that passed, or the parameters that the server `ignored`."""

    convention: Convention | None = None
    ignored: tuple[tuple[str, str], ...] = ()


Findings = FIFOCache[Hashable, Finding]


class Prober:
    """One search for the page after `first`. `has_found_end`: the server knows page numbers, and page 2 is empty."""

    def __init__(self, first: Sample, fetch: FetchSample) -> None:
        self._first = first
        self._rows = first.rows
        self._fetch = fetch
        self._trials = Counter[tuple[str, ...]]()
        self._effective_parameter = ""
        self._sent_numbers: list[tuple[str, str]] = []
        """Each parameter that was tried, with its page number or offset."""
        self._are_all_ignored = True
        self.has_found_end = False

    async def find_convention(self, conventions: Sequence[Convention], findings: Findings) -> Proof | None:
        """Return the first convention that passes its test. Uses and updates the `findings` of earlier searches."""
        key = (_name_endpoint(self._first.response), len(self._rows), tuple(conventions))
        earlier = findings.get(key, Finding())
        if earlier.ignored and await self._confirm_ignored(earlier.ignored):
            return None

        proof = await self._test_conventions(sorted(conventions, key=lambda each: not _is_like(each, earlier)))
        if proof is not None:
            findings[key] = Finding(proof.convention)
        elif self._are_all_ignored:
            findings.setdefault(key, Finding(ignored=tuple(self._sent_numbers)))
        else:  # the server knows one of the parameters, even if it seems to ignore them for another list
            findings[key] = Finding(earlier.convention)
        return proof

    async def _confirm_ignored(self, numbers: Sequence[tuple[str, str]]) -> bool:
        """Ask for the second page with all parameters together, and check that it brings the first again."""
        # The second page has the number 1 or 2, and a server may answer a number past the end with its first page.
        lower = dict(reversed(numbers))
        higher = dict(numbers)
        trials = [lower] if lower == higher else [lower, higher]
        for params in trials:
            sample = await self._fetch(Convention("link"), {"params": params})
            if sample is None or sample.rows != self._rows:
                return False
        return True

    async def _test_conventions(self, conventions: Sequence[Convention]) -> Proof | None:
        tests = {
            "page": self._test_page,
            "offset": self._test_offset,
            "last_id": self._test_last_id,
            "token": self._test_token,
            "link": self._test_token,
        }
        for convention in conventions:
            if self._trials[convention.place] >= MAX_TRIALS and not convention.is_always_tried:
                continue
            if proof := await tests[convention.kind](convention):
                return proof
        return None

    async def find_effective_parameter(self) -> str:
        """After a failed search, name a parameter that has brought other rows nevertheless; "" if none has.

        Its test may have failed because a row was added meanwhile, or because a pinned row is on every page.
        """
        if not self._effective_parameter:
            return ""
        again = await self._fetch(Convention("link"), {})  # live data has other rows without the parameter too
        return self._effective_parameter if again is not None and self._is_mostly_known(again) else ""

    async def _request_page(self, convention: Convention, state: PageState) -> Sample | None:
        self._trials[convention.place] += 1
        sample = await self._fetch(convention, state)
        if sample is not None and not self._effective_parameter and not self._is_mostly_known(sample):
            self._effective_parameter = convention.parameter

        is_number = convention.kind in ("page", "offset")  # a token or an id fits only this response
        if is_number and sample is not None and sample.rows == self._rows:
            self._sent_numbers.append((convention.parameter, str(state[convention.kind])))
        else:
            self._are_all_ignored = False
        return sample

    def _is_mostly_known(self, sample: Sample) -> bool:
        rows = set(sample.rows)
        return not rows or len(rows.intersection(self._rows)) > len(rows) / 2

    def _is_new(self, sample: Sample) -> bool:
        return bool(sample.content.entries) and set(self._rows).isdisjoint(sample.rows)

    async def _test_page(self, convention: Convention) -> Proof | None:
        page_one = await self._request_page(convention, {"page": 1})
        if page_one is None:
            return None

        if self._is_new(page_one):
            page_zero = await self._request_page(convention, {"page": 0})
            if page_zero is not None and page_zero.rows == self._rows:
                return Proof(convention._replace(first=0), page_one)
        elif page_one.rows and self._is_mostly_known(page_one):
            page_two = await self._request_page(convention, {"page": 2})
            if page_two is None or page_one.rows != self._rows:  # no proof, but see `find_effective_parameter`
                return None
            if self._is_new(page_two):
                return Proof(convention._replace(first=1), page_two)
            if not page_two.rows:
                self.has_found_end = True
        return None

    async def _test_offset(self, convention: Convention) -> Proof | None:
        offset = len(self._rows) + convention.first
        second = await self._request_page(convention, {"offset": offset})
        if second is None or not self._is_new(second):
            return None

        before = await self._request_page(convention, {"offset": offset - 1})
        if before is None:
            return None
        # Some servers round an offset down to the beginning of a page.
        leaves_no_gap = before.rows in (self._rows, self._shift_back(second))
        return Proof(convention, second) if leaves_no_gap else None

    async def _test_last_id(self, convention: Convention) -> Proof | None:
        ids = [entry.get("id") for entry in self._first.content.entries[-2:] if isinstance(entry, dict)]
        second = await self._request_page(convention, {"cursor": ids[-1]})
        if second is None or not self._is_new(second):
            return None

        before = await self._request_page(convention, {"cursor": ids[0]} if len(ids) > 1 else {})
        return Proof(convention, second) if before is not None and before.rows == self._shift_back(second) else None

    def _shift_back(self, second: Sample) -> list[bytes]:
        """Return the rows of a page that begins one row before the second page."""
        return [self._rows[-1], *second.rows][: max(len(self._rows), len(second.rows))]

    async def _test_token(self, convention: Convention) -> Proof | None:
        path = Selector(convention.next)
        token = path.extract_value(self._first.response)
        state = build_link_state(token, self._first.response) if convention.kind == "link" else {"cursor": token}
        second = await self._request_page(convention, state)
        if second is None:
            return None

        next_token = path.extract_value(second.response)
        if not second.content.entries:
            # The first page was the last one, or a filter hides the rows of the second. But a parameter that means
            # something else may hide all rows too.
            is_plausible = next_token not in (None, "", token) or (bool(self._rows) and not self._promises_rows())
            return Proof(convention, second) if convention.is_named and is_plausible else None
        if not self._is_new(second) or next_token == token:
            return None

        again = await self._request_page(convention, {})
        return Proof(convention, second) if again is not None and not self._is_new(again) else None

    def _promises_rows(self) -> bool:
        return Envelope(*self._first).find_promise() is not None


def _name_endpoint(response: HttpResponse) -> Hashable:
    """Return what the requests for similar things share. A segment of the path with a digit counts as an id."""
    url = response.request.url
    segments = tuple("" if re.search(r"\d", segment) else segment for segment in url.raw_parts)
    return url.raw_authority, segments, frozenset(url.query)


def _is_like(convention: Convention, finding: Finding) -> bool:
    """Check whether an earlier search has proven this convention. Its test may have corrected the first number."""
    return finding.convention is not None and finding.convention._replace(first=convention.first) == convention
