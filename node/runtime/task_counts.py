"""Counts the tasks in this node's slots, by tenant and state. Counting yields to other work."""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping

from node.clock import boottime
from node.core.counts import counting
from node.core.machine import Core
from node.core.task_view import FAILING

COUNT_EVERY = 0.3
"""Seconds for which a count of all tasks is valid. Bulk tasks are counted by bitmap, special ones one by one."""
COUNT_SHARE = 0.2
"""Counting takes at most this share of the time. With very many tasks, a count is kept longer."""
COUNT_WITHIN = 0.4
"""Seconds that a request waits for a new count. After that it gets the previous one."""
TURN = 100
"""Tasks or batches counted in one turn of the loop, which takes a few milliseconds."""


class TaskCounts:
    """`archived`: see `node.core.counts.counting`."""

    def __init__(self, core: Core, archived: Mapping[int, Mapping[tuple[str, str], int]]) -> None:
        self._core, self._archived = core, archived
        self._counts: Counter[tuple[str, str]] | None = None
        self._due = -math.inf
        self._count: asyncio.Task[None] | None = None

    async def read(self) -> Counter[tuple[str, str]]:
        """(tenant, state) -> number of tasks. Concurrent callers wait for the same count."""
        if self._count is None and boottime() >= self._due:
            self._count = asyncio.get_running_loop().create_task(self._count_all())
        if self._count is not None:
            within = COUNT_WITHIN if self._counts is not None else None
            for counted in (await asyncio.wait([self._count], timeout=within))[0]:
                counted.result()
        assert self._counts is not None
        return self._counts

    async def read_for_users(self) -> Counter[tuple[str, str]]:
        """Like `read`, but scheduled tasks whose last run failed count as "failed"."""
        counts = Counter[tuple[str, str]]()
        for (tenant, state), number in (await self.read()).items():
            counts[tenant, "failed" if state == FAILING else state] += number
        return counts

    async def _count_all(self) -> None:
        counts, began, looked = Counter[tuple[str, str]](), boottime(), 0
        try:
            for some in counting(self._core, self._archived, counts):
                looked += 1 + some
                if looked >= TURN:
                    looked = 0
                    await asyncio.sleep(0)
            self._counts = +counts
        finally:
            self._count = None
            took = boottime() - began
            self._due = boottime() + max(COUNT_EVERY, took / COUNT_SHARE)
