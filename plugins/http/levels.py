"""Walks through the pages of a source, for each record of its parents.

The endpoints of a task are levels: the outermost parent is level 0, the source itself is the last one. Positions nest
in the same way. A position of level 0 is the state of a page. On every other level it also has `parent`, the values
of the parent record that its URL needs, and `then`, the position of the next parent on the level above (None: there
is none). A parent may be read for several periods. `periods` in `then` lists those that are still to come.
"""

import asyncio
import functools
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from typing import Any, NamedTuple

from collect_node._plugin.notices import NoticeText
from collect_node.plugin import CollectError, Dropped, Permanent
from plugins.http.endpoint import ApiPage, EndpointReader
from plugins.http.fetch import HttpResponse
from plugins.http.paging import PageState, RepeatGuard
from plugins.http.plans import is_of_grandparent
from plugins.http.row_counts import COUNT_KEYS
from plugins.http.selector import Selector
from plugins.http.session import MAX_CONNECTIONS
from plugins.http.shifts import TRAIL_KEY, PageJoiner
from plugins.http.template import TemplateValues
from plugins.shared.concurrency import cancel_and_wait

NOT_FOUND_CODES = frozenset({"http-404", "http-410"})
DEFAULT_CONCURRENCY = 5
"""Parents of a level that are read at once, unless the task sets `limits.concurrency`. More would strain small APIs."""

_GROWING_KEYS = (*COUNT_KEYS, "number", "status", TRAIL_KEY)
"""The parts of a state that go on changing if the pages form a circle."""
_NO_LIMIT: AbstractAsyncContextManager[None] = nullcontext()

Parent = tuple[dict[str, Any] | None, PageState | None, PageState]
"""The values of a parent, the position of the next one, and the page at which to start."""
ListPeriods = Callable[[Sequence[dict[str, Any]], TemplateValues], list[list[dict[str, Any]]]]
"""Takes the parents of a page and the values of the run. Returns the periods of each parent, as values to add."""


class PageStep(NamedTuple):
    """A page, the values of its parents, its position, and the position after it (None: the end)."""

    page: ApiPage
    values: TemplateValues
    at: PageState
    after: PageState | None


class NestedEndpoints:
    """The levels of one source. `dropped`: parents without a page of their own; the caller clears it."""

    def __init__(
        self, levels: Sequence[EndpointReader], *, concurrency: int | None, report: Callable[[NoticeText], None]
    ) -> None:
        """Take the endpoints, the outermost parent first.

        `concurrency`: the most requests at once, on all levels together. `report` takes the doubts about the pages.
        """
        self._prefetched_parents = min(concurrency or DEFAULT_CONCURRENCY, MAX_CONNECTIONS) - 1
        self._request_semaphore = asyncio.Semaphore(concurrency) if concurrency else _NO_LIMIT
        self._levels = levels
        self._report = report
        self.dropped: list[Dropped] = []
        self.list_periods: ListPeriods | None = None
        """If set, it decides how the parents of the last level are read. Otherwise each is read once."""

    @property
    def is_read_only(self) -> bool:
        """Whether the first request only reads. A POST with no level below it counts as a read-only search."""
        return self._levels[0].plan.is_repeatable or len(self._levels) == 1

    async def check_first_request(self, values: TemplateValues) -> None:
        """Send the first request, unless it has side effects, such as ordering a report."""
        if self.is_read_only:
            await self._levels[0].check_first_request(values)

    def iter_pages(self, position: PageState, values: TemplateValues) -> AsyncGenerator[PageStep, None]:
        """Yield the pages of the last level from `position` on. An empty page only moves the position.

        The caller must report the `cutoff` of each page.
        """
        return self._iter_level(len(self._levels) - 1, position, values)

    def _iter_level(self, depth: int, position: PageState, values: TemplateValues) -> AsyncGenerator[PageStep, None]:
        return self._follow_parents(depth, position, values) if depth else self._follow_pages(0, position, values)

    async def _follow_parents(
        self, depth: int, position: PageState, values: TemplateValues
    ) -> AsyncGenerator[PageStep, None]:
        async with aclosing(self._prefetch_parents(depth, position, values)) as parents:
            async for (parent_values, then, start), first in parents:
                following = None if then is None else {"then": then}
                if parent_values is None:
                    yield PageStep(ApiPage(), values, {}, following)
                    continue

                parent_state = {"parent": parent_values, "then": then}
                inner = {**values, **parent_values}
                if not self._levels[depth - 1].plan.is_repeatable:
                    # Store the parent's result at once, so that a retry does not order a report again.
                    yield PageStep(ApiPage(), inner, parent_state, {**start, **parent_state})
                async for page, _, state, _ in self._follow_pages(depth, start, inner, first):
                    after = following if page.next is None else {**page.next, **parent_state}
                    yield PageStep(page, inner, {**state, **parent_state}, after)

    async def _prefetch_parents(
        self, depth: int, position: PageState, values: TemplateValues
    ) -> AsyncGenerator[tuple[Parent, asyncio.Task[ApiPage] | None], None]:
        """Yield the parents of a level, each with its first page, which is requested while earlier ones are read.

        If a parent's request is not idempotent, its position must be stored first, so nothing is prefetched.
        """
        ahead = self._prefetched_parents if self._levels[depth - 1].plan.is_repeatable else 0
        waiting: deque[tuple[Parent, asyncio.Task[ApiPage] | None]] = deque()
        fault: CollectError | None = None
        try:
            async with aclosing(self._iter_parents(depth, position, values)) as parents:
                try:
                    async for parent in parents:
                        parent_values, _, start = parent
                        request = None
                        if ahead and parent_values is not None:
                            request = asyncio.create_task(self._read_page(depth, start, {**values, **parent_values}))
                        waiting.append((parent, request))
                        if len(waiting) > ahead:
                            yield waiting.popleft()
                except CollectError as error:  # the parents before it come first
                    fault = error

            while waiting:
                yield waiting.popleft()
            if fault is not None:
                raise fault
        finally:
            rest = [request for _, request in waiting if request is not None]
            await cancel_and_wait(*rest)

    async def _follow_pages(
        self, depth: int, start: PageState, values: TemplateValues, first: asyncio.Task[ApiPage] | None = None
    ) -> AsyncGenerator[PageStep, None]:
        """Yield the pages of one endpoint for these values. `first`: the page at `start`, if it was prefetched."""
        state: PageState | None = start
        earlier = None
        count = 0
        response = None
        repeats = None
        level = self._levels[depth]
        # The only level has no requests at the same time, and no parent without a page.
        read_page = level.read_page if len(self._levels) == 1 else functools.partial(self._read_page, depth)
        joiner = None
        while state is not None:
            address = state and omit_keys(state, *_GROWING_KEYS)
            if address == earlier:
                raise Permanent(
                    "the pages form a circle: one of them leads to an earlier one; check the option next", code="paging"
                )
            count += 1
            if (count + 1).bit_count() == 1:  # Brent's algorithm: replace the earlier state at doubling intervals
                earlier = address

            page = await (first or read_page(state, values, response))
            first = None
            if state or page.next is not None:  # most small tasks have one page
                if level.plan.paging.is_unstated:
                    repeats = repeats or RepeatGuard()
                    repeats.check_rows(page.records)
                reread = functools.partial(self._reread_page, depth, values)
                joiner = joiner or PageJoiner(start, reread, self._report, has_key=bool(level.plan.key))
                await joiner.join_page(page, state)
            if page.cutoff and depth < len(self._levels) - 1:  # the caller decides about the last level
                self._report(page.cutoff)
            yield PageStep(page, values, state, page.next)
            state = page.next
            response = page.next_response

    async def _reread_page(self, depth: int, values: TemplateValues, address: PageState) -> ApiPage:
        async with self._request_semaphore:
            return await self._levels[depth].reread_page(address, values)

    async def _read_page(
        self, depth: int, state: PageState, values: TemplateValues, response: HttpResponse | None = None
    ) -> ApiPage:
        try:
            async with self._request_semaphore:
                return await self._levels[depth].read_page(state, values, response)
        except Permanent as error:
            is_first_page_of_parent = depth > 0 and not state
            if not is_first_page_of_parent or error.code not in NOT_FOUND_CODES:
                raise
            self.dropped.append(Dropped("a parent row has no page of its own", example=str(error)))
            return ApiPage()

    async def _iter_parents(
        self, depth: int, position: PageState, values: TemplateValues
    ) -> AsyncGenerator[Parent, None]:
        """Yield each parent of a level: its values, the position of the next one, and the page at which to start.

        Without values there is no parent at this position, but others may follow.
        """
        # `then` is the position of the next parent: its page, the number of parents to `skip` there, and the values of
        # the `last` one that was read.
        above = position.get("then", {})
        if "parent" in position:  # the run resumes within the pages of this parent
            yield position["parent"], above, omit_keys(position, "parent", "then", "skip", "last")
        if above is None:
            return

        last = above.get("last")
        skip = above.get("skip", 0)
        within = omit_keys(above, "periods")
        for parent in _iter_periods(above.get("periods", ()), within, within):
            yield parent

        async with aclosing(self._iter_level(depth - 1, omit_keys(above, "skip", "last", "periods"), values)) as pages:
            async for page, outer, page_state, after in pages:
                parents = [self._extract_parent_values(depth, record, outer) for record in page.items]
                is_innermost = depth == len(self._levels) - 1
                periods = self.list_periods(parents, values) if self.list_periods and is_innermost else None

                # The page may have changed since the position was stored, so the last parent counts before its index.
                first = parents.index(last) + 1 if last in parents else skip
                last = None
                skip = 0

                for index, parent_values in enumerate(parents[first:], first + 1):
                    then = {**page_state, "skip": index, "last": parent_values}
                    own_periods = periods[index - 1] if periods else [{}]
                    for parent in _iter_periods(own_periods, then, then if index < len(parents) else after):
                        yield parent
                if first >= len(parents):
                    yield None, after, {}

    def _extract_parent_values(self, depth: int, record: Any, values: TemplateValues) -> dict[str, Any]:
        """Return the values that a level takes from one parent record."""
        extracted = {}
        for name in self._levels[depth].plan.parent_values:
            path = name.partition(".")[2]
            if is_of_grandparent(name):
                extracted[name] = values.get(path)
            else:
                extracted[name] = Selector(path).search_document(record)
        return extracted


def _iter_periods(periods: Sequence[dict[str, Any]], within: PageState, then: PageState | None) -> Iterator[Parent]:
    """Yield the `last` parent of the position `within` once for each period. `then`: the position after them."""
    for count, period in enumerate(periods, 1):
        rest = periods[count:]
        yield {**within["last"], **period}, {**within, "periods": rest} if rest else then, {}


def omit_keys(position: PageState, *keys: str) -> PageState:
    return {key: value for key, value in position.items() if key not in keys}
