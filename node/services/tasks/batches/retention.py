"""Keeps the ended tasks of a batch beyond `state.retention`, so that the batch ends with all its counts and failures.

A batch keeps its tasks while it is open, and for a short time afterwards. It also keeps them if it was open one
retention ago, so that the tasks of a long batch expire together. A name that is used each night still loses its old
nights. A batch that never rests keeps everything.

Its tasks are in the slots of all nodes. So each node asks the others, and deletes none without their answers.
"""

import asyncio
from collections.abc import Iterator

from node.base.calls import Call, handles
from node.core.counts import find_submission_end
from node.core.task_batches import TaskBatchKey
from node.runtime.compaction import TaskBatchExpiry, refuse_unreadable_archive
from node.runtime.task_index import run_paced
from node.service import ServiceHost
from node.services.tasks.batches.progress import TaskBatchReads

MIN_REST_MS = 300_000
"""For so long after its end, or else for the retention, a batch counts as open. Its submitter may still go on."""


class FindActiveTaskBatches(Call[list[TaskBatchKey]], name="active-batches"):
    """Any node -> all nodes: which batches of your slots were open at `at_ms`, or at any time after `since_ms`?"""

    at_ms: int
    since_ms: int


class TaskBatchRetention:
    def __init__(self, host: ServiceHost, batches: TaskBatchReads) -> None:
        self._core = host.core
        self._compactor = host.driver.compactor
        self._batches = batches

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._compactor.expiry_interval)
            await self.update_expiry()

    async def update_expiry(self) -> None:
        """Tell the compactor which tasks of batches it may delete."""
        now_ms = self._core.scheduler.wall_ms
        retention_ms = self._compactor.retention_ms
        call = FindActiveTaskBatches(now_ms - retention_ms, now_ms - min(retention_ms, MIN_REST_MS))
        answers, has_enough_answers = await self._batches.ask_all_nodes(call)
        if has_enough_answers:
            active = frozenset(key for keys in answers.values() for key in keys)
            self._compactor.batch_expiry = TaskBatchExpiry(call.at_ms, active)

    @handles
    async def _find_active_batches(self, call: FindActiveTaskBatches) -> list[TaskBatchKey]:
        active: set[TaskBatchKey] = set()
        await run_paced(self._search_memory(call, active))  # first, because submissions move on to the archive
        with refuse_unreadable_archive():
            active |= self._compactor.submissions.archive.find_active_batches(call.at_ms, call.since_ms)
        return sorted(active)

    def _search_memory(self, call: FindActiveTaskBatches, active: set[TaskBatchKey]) -> Iterator[None]:
        for slot, ledger in list(self._core.replicator.ledgers.items()):
            # A former replica gets no news, so its copy of a submission would never end.
            if not self._core.copies.should_fetch_slot(slot):
                continue
            for name, submission in ledger.submissions.items():
                key = submission.tenant, submission.batch
                if submission.batch and key not in active:
                    end = find_submission_end(self._core, slot, name)
                    if (
                        end is None
                        or end.ended_ms > call.since_ms
                        or submission.created_ms <= call.at_ms <= end.ended_ms
                    ):
                        active.add(key)
            yield
