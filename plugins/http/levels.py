"""Walks through the pages of a source, for each record of its parents.

The endpoints of a task are levels: the outermost parent is level 0, the source itself is the last one. Positions nest
in the same way. A position of level 0 is the state of a page. On every other level it also has `parent`, the values
of the parent record that its URL needs, and `then`, the position of the next parent on the level above (None: there
is none).
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple

from collect_node.plugin import CollectError, Dropped, Permanent
from plugins.http.endpoint import Page, Pages
from plugins.http.paging import State
from plugins.http.selector import Selector
from plugins.http.template import Values

GONE = frozenset({"http-404", "http-410"})
_AROUND = ("parent", "then", "skip", "last")


AHEAD = 4
"""The number of parents whose first page is prefetched. More would strain small APIs."""

Parent = tuple[dict[str, Any] | None, State | None, State]


class Turn(NamedTuple):
    """A page, the values of its parents, its position, and the position after it (None: the end)."""

    page: Page
    values: Values
    at: State
    after: State | None


class Levels:
    """The levels of one source. `dropped`: parents without a page of their own; the caller clears it."""

    def __init__(self, levels: Sequence[Pages], wanted: Sequence[str]) -> None:
        """`wanted`: the placeholders of parents that the caller needs besides those in the requests."""
        self._levels = levels
        self._needs: list[set[str]] = [set() for _ in levels]
        """The placeholders that each level takes from its parent."""
        inner = {name for name in wanted if name.startswith("parent")}
        for depth in range(len(levels) - 1, 0, -1):
            own = {name for name in levels[depth].places if name.startswith("parent")}
            self._needs[depth] = own | inner
            inner = {name[7:] for name in self._needs[depth] if name.startswith("parent.parent")}
        self.dropped: list[Dropped] = []

    @property
    def orders_nothing(self) -> bool:
        """Whether the first request only reads. A POST with no level below it counts as a read-only search."""
        return self._levels[0].repeatable or len(self._levels) == 1

    def pages(self, position: State, values: Values) -> AsyncGenerator[Turn, None]:
        """The pages of the last level from `position` on. An empty page only moves the position."""
        return self._pages(len(self._levels) - 1, position, values)

    async def _pages(self, depth: int, position: State, values: Values) -> AsyncGenerator[Turn, None]:
        if depth == 0:
            async for page, state in self._chain(0, position, values):
                yield Turn(page, values, state, page.next)
            return
        async with aclosing(self._requested(depth, position, values)) as parents:
            async for (chosen, then, start), first in parents:
                following = None if then is None else {"then": then}
                if chosen is None:
                    yield Turn(Page(), values, {}, following)
                    continue
                around, inner = {"parent": chosen, "then": then}, {**values, **chosen}
                if not self._levels[depth - 1].repeatable:
                    yield Turn(Page(), inner, around, {**start, **around})
                async for page, state in self._chain(depth, start, inner, first):
                    after = following if page.next is None else {**page.next, **around}
                    yield Turn(page, inner, {**state, **around}, after)

    async def _requested(
        self, depth: int, position: State, values: Values
    ) -> AsyncGenerator[tuple[Parent, asyncio.Task[Page] | None], None]:
        """The parents of a level, each with its first page, which is requested while earlier ones are read.

        If a parent may not be requested again, its position must be stored first, so nothing is requested ahead.
        """
        ahead = AHEAD if self._levels[depth - 1].repeatable else 0
        waiting: deque[tuple[Parent, asyncio.Task[Page] | None]] = deque()
        fault: CollectError | None = None
        try:
            async with aclosing(self._parents(depth, position, values)) as parents:
                try:
                    async for parent in parents:
                        request = None
                        if ahead and parent[0] is not None:
                            page = self._read(depth, parent[2], {**values, **parent[0]})
                            request = asyncio.get_running_loop().create_task(page)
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
            for request in rest:
                request.cancel()
            await asyncio.gather(*rest, return_exceptions=True)

    async def _chain(
        self, depth: int, start: State, values: Values, first: asyncio.Task[Page] | None = None
    ) -> AsyncGenerator[tuple[Page, State], None]:
        """The pages of one endpoint with the same values. `first`: the page at `start`, if it is requested already."""
        state: State | None = start
        circle = _Circle()
        while state is not None:
            circle.check(state)
            page = await (self._read(depth, state, values) if first is None else first)
            first = None
            yield page, state
            state = page.next

    async def _read(self, depth: int, state: State, values: Values) -> Page:
        try:
            return await self._levels[depth].read(state, values)
        except Permanent as error:
            if depth == 0 or state or error.code not in GONE:
                raise
            self.dropped.append(Dropped("a parent record has no page of its own", example=str(error)))
            return Page()

    async def _parents(self, depth: int, position: State, values: Values) -> AsyncGenerator[Parent, None]:
        """Each parent of a level: its values, the position of the next one, and the page at which to start.

        Without values there is no parent at this position, but others may follow.
        """
        above = position.get("then", {})
        if "parent" in position:
            yield position["parent"], above, _page_of(position)
        if above is None:
            return
        last, skip = above.get("last"), above.get("skip", 0)
        async with aclosing(self._pages(depth - 1, _resumed(above), values)) as pages:
            async for page, outer, at, after in pages:
                found = [self._chosen(depth, record, outer) for record in page.items]
                first = found.index(last) + 1 if last in found else skip
                last, skip = None, 0
                for index, chosen in enumerate(found[first:], first + 1):
                    more = index < len(found)
                    yield chosen, {**at, "skip": index, "last": chosen} if more else after, {}
                if first >= len(found):
                    yield None, after, {}

    def _chosen(self, depth: int, record: Any, values: Values) -> dict[str, Any]:
        """The values that a level takes from one parent record."""
        return {
            name: values.get(name[7:]) if name.startswith("parent.parent") else Selector(name[7:]).search(record)
            for name in self._needs[depth]
        }


class _Circle:
    """Notices pages that form a cycle (Brent's algorithm): keeps one state and replaces it at doubling intervals."""

    def __init__(self) -> None:
        self._kept: State | None = None
        self._steps, self._limit = 0, 1

    def check(self, state: State) -> None:
        if state == self._kept:
            raise Permanent(f"the pages form a circle: {state} was already read; check the option next", code="paging")
        self._steps += 1
        if self._steps == self._limit:
            self._kept, self._steps, self._limit = state, 0, 2 * self._limit


def _page_of(position: Mapping[str, Any]) -> State:
    """The state of the page within a position."""
    return {key: value for key, value in position.items() if key not in _AROUND}


def _resumed(position: Mapping[str, Any]) -> State:
    """The position of a partly processed page."""
    return {key: value for key, value in position.items() if key not in ("skip", "last")}
