"""Counts the tasks in this node's slots, by tenant and state. Counting yields to other work."""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping

from collect_node.grouping import sum_pairs
from node.clock import read_boottime
from node.core.counts import count_tasks
from node.core.machine import Core
from node.core.task_view import FAILING

COUNT_TTL = 0.3
"""Seconds for which a count of all tasks is valid. Bulk tasks are counted by bitmap, special ones one by one."""
MAX_COUNT_TIME_SHARE = 0.2
"""Counting takes at most this share of the time. With very many tasks, a count is kept longer."""
COUNT_TIMEOUT = 0.4
"""Seconds that a request waits for a new count. After that it gets the previous one."""
ITEMS_PER_YIELD = 100
"""Tasks or submissions counted in one turn of the loop, which takes a few milliseconds."""


class TaskCounts:
    """Counts the tasks in this node's slots. `archived`: see `node.core.counts.count_tasks`."""

    def __init__(self, core: Core, archived: Mapping[int, Mapping[tuple[str, str], int]]) -> None:
        self._core = core
        self._archived = archived
        self._counts: Counter[tuple[str, str]] | None = None
        self._expires_at = -math.inf
        self._count_task: asyncio.Task[None] | None = None

    async def read(self) -> Counter[tuple[str, str]]:
        """Return the number of tasks by (tenant, state). Concurrent callers wait for the same count."""
        if self._count_task is None and read_boottime() >= self._expires_at:
            self._count_task = asyncio.get_running_loop().create_task(self._count_all_tasks())
        if self._count_task is not None:
            timeout = COUNT_TIMEOUT if self._counts is not None else None
            for counted in (await asyncio.wait([self._count_task], timeout=timeout))[0]:
                counted.result()
        assert self._counts is not None
        return self._counts

    async def read_user_counts(self) -> Counter[tuple[str, str]]:
        """Count as `read` does, but scheduled tasks whose last run failed count as "failed"."""
        return sum_pairs(
            ((tenant, "failed" if state == FAILING else state), number)
            for (tenant, state), number in (await self.read()).items()
        )

    async def _count_all_tasks(self) -> None:
        counts = Counter[tuple[str, str]]()
        began = read_boottime()
        since_yield = 0
        try:
            for tasks_read in count_tasks(self._core, self._archived, counts):
                since_yield += 1 + tasks_read
                if since_yield >= ITEMS_PER_YIELD:
                    since_yield = 0
                    await asyncio.sleep(0)
            self._counts = +counts
        finally:
            self._count_task = None
            took = read_boottime() - began
            self._expires_at = read_boottime() + max(COUNT_TTL, took / MAX_COUNT_TIME_SHARE)
