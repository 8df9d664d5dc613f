"""Tells a submit that the batch which it joins has paused tasks.

A pause is stored with each task, so it cannot hold back later ones. Only a reading of the whole mesh finds it, which
costs more than a small task. So a flood of submits shares readings, and may learn of a pause or a resume late.
"""

import asyncio
import contextlib
import math

from collect_node.plurals import format_count
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.core.task_batches import TaskBatchKey
from node.service import ServiceHost
from node.services.tasks.batches.progress import ReadTaskBatch

READ_TIMEOUT = 1.0
"""Seconds by which a silent node can delay a submit."""
MAX_READ_SHARE = 0.02
"""The share of the time that the readings take in the long run."""
BURST_SECONDS = 0.5
"""Seconds of readings that a quiet node allows in a row."""


class PausedTaskBatches:
    def __init__(self, host: ServiceHost) -> None:
        self._rpc = host.rpc
        self._scheduler = host.core.scheduler
        self._paused: dict[TaskBatchKey, int] = {}
        """The number of paused tasks at the last reading, if there were any."""
        self._next_read = -math.inf
        self._is_reading = False

    async def list_warnings(self, tenant: str, name: str) -> list[str]:
        """Warn that new tasks run although their batch is paused."""
        if tenant in self._scheduler.paused_tenants:  # this pause holds them back too
            return []
        if not self._is_reading and read_boottime() >= self._next_read:
            await self._count_paused_tasks((tenant, name))
        if not (count := self._paused.get((tenant, name))):
            return []

        paused = f"the batch {name} has {format_count(count, 'paused task')}"
        remedy = f"`collect task pause --batch {name} --tenant {tenant}` pauses the new ones too"
        return [f"{paused}, but a pause does not hold back tasks that join later; {remedy}"]

    async def _count_paused_tasks(self, key: TaskBatchKey) -> None:
        began = read_boottime()
        self._is_reading = True
        try:
            with contextlib.suppress(Refused, TimeoutError):  # a warning is no reason to fail the submit
                async with asyncio.timeout(READ_TIMEOUT):
                    status = (await self._rpc.call_local(ReadTaskBatch(*key))).status
                self._paused.pop(key, None)
                if status is not None and "paused" in status.tasks:
                    self._paused[key] = status.tasks["paused"]
        finally:
            self._is_reading = False
            # As in a token bucket, quiet times earn an allowance, up to `BURST_SECONDS`.
            earliest = began - BURST_SECONDS / MAX_READ_SHARE
            self._next_read = max(self._next_read, earliest) + (read_boottime() - began) / MAX_READ_SHARE
