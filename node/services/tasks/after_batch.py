"""Reads the batches that `after_batch` names: to refuse an unknown one, and to tell the steward when it has ended.

Invariant (never early): the steward begins a reading only after it knows the request for the run. A task that was
acknowledged before that request was thus acknowledged before the reading, so "finished" includes it; see
`node.core.batches`. The task also waits for tasks that join the batch meanwhile, because only a comparison of clocks
could tell them apart.
"""

import asyncio
import datetime as dt
from collections.abc import Iterable

from collect_node.schema.batches import BatchStatus
from collect_node.schema.tasks import TERMINAL, ProblemItem
from node.clock import read_boottime, read_wall_ms
from node.core.scheduling.task import MAX_CLOCK_SKEW_MS, BatchWait, LiveTask
from node.problems import Refused, build_validation_error
from node.service import ServiceHost
from node.services.tasks.batches import ReadBatch
from node.spec.check import CheckedSpec
from state.merge import RunRequest

POLL_INTERVAL = 0.5
"""Seconds between two readings of the awaited batches."""
SECONDS_PER_BATCH = 0.05
SECONDS_PER_TASK = 0.001
"""Many batches or many waiting tasks lengthen that interval, so that the readings take little CPU time."""
OWN_BATCH_REMEDY = "submit the task without a batch, or in another one"


class BatchWatcher:
    def __init__(self, host: ServiceHost) -> None:
        self._rpc = host.rpc
        self._scheduler = host.core.scheduler

    async def check_awaited_batches(self, specs: Iterable[CheckedSpec], batch: str = "") -> None:
        """Raise Refused 422 if a task waits for an unknown batch or for its own. `batch`: for specs that name none."""
        known = set[str]()
        for checked in specs:
            name = checked.spec.after_batch
            if name is None:
                continue
            if name == (checked.spec.batch or batch):
                raise build_own_batch_error(name)
            if name not in known and await self._rpc.call_local(ReadBatch(checked.tenant, name)) is None:
                remedy = "submit this task after the tasks of the batch; `collect task batch` lists the batches"
                error = ProblemItem(pointer="/after_batch", message="is no known batch", value=name, remedy=remedy)
                raise build_validation_error([error])
            known.add(name)

    async def watch_batches(self) -> None:
        """Keep `LiveTask.batch_wait` up to date, for the tasks that this node stewards."""
        while True:
            waiting = self._group_waiting_tasks()
            for (tenant, name), runs in waiting.items():
                await self._update_waits(tenant, name, runs)
            tasks = sum(map(len, waiting.values()))
            await asyncio.sleep(max(POLL_INTERVAL, len(waiting) * SECONDS_PER_BATCH + tasks * SECONDS_PER_TASK))

    def _group_waiting_tasks(self) -> dict[tuple[str, str], list[tuple[LiveTask, RunRequest]]]:
        """Return the runs that wait, by tenant and batch."""
        scheduler = self._scheduler
        scheduler.batch_dependents &= scheduler.tasks.keys()
        waiting: dict[tuple[str, str], list[tuple[LiveTask, RunRequest]]] = {}
        for key in scheduler.batch_dependents:
            task = scheduler.tasks[key]
            name = task.effective.spec.after_batch
            request = task.find_next_request()
            if name and request and task.awaits_batch(request):
                waiting.setdefault((task.tenant, name), []).append((task, request))
        return waiting

    async def _update_waits(self, tenant: str, name: str, runs: list[tuple[LiveTask, RunRequest]]) -> None:
        try:
            status = await self._rpc.call_local(ReadBatch(tenant, name))
        except Refused as refused:
            for task, request in runs:
                task.batch_wait = BatchWait(name, request.run, f"it cannot be read: {refused.problem.detail}")
            return

        for task, request in runs:
            cancel_reason = _explain_cancel(task, request, name, status)
            if status is None or status.state == "finished" or cancel_reason:
                task.batch_wait = BatchWait(name, request.run, ended_ms=read_wall_ms(), cancel_reason=cancel_reason)
                self._scheduler.schedule_wakeup(task, read_boottime())
            else:
                task.batch_wait = BatchWait(name, request.run, _describe_progress(status))


def build_own_batch_error(name: str) -> Refused:
    message = "is the batch of the task itself, which would wait forever"
    error = ProblemItem(pointer="/after_batch", message=message, value=name, remedy=OWN_BATCH_REMEDY)
    return build_validation_error([error])


def _explain_cancel(task: LiveTask, request: RunRequest, name: str, status: BatchStatus | None) -> str:
    """Say why the run is cancelled together with its batch; "" if it is not. `status`: None without any task."""
    if not request.is_from_submit:  # a user has asked for the run by `collect run`, or by a retry
        return ""
    remedy = "`collect run TASK` runs the task anyway"
    if status is None:
        return f"the batch {name} was deleted or has expired; {remedy}"
    if status.cancelled_at is None:
        return ""

    # A cancel from before the submit concerns an earlier use of the name. Two clocks have given these times, so a
    # cancel shortly before it counts too, unless its tasks were retried or deleted.
    cancelled_ms = dt.datetime.fromisoformat(status.cancelled_at).timestamp() * 1000
    tolerance_ms = MAX_CLOCK_SKEW_MS if "cancelled" in status.tasks else 0
    submits = [other.at_ms for other in task.desired.requests if other.is_from_submit and other.run <= request.run]
    submitted_ms = max(submits, default=task.submission.created_ms)
    if cancelled_ms + tolerance_ms < submitted_ms:
        return ""
    if cancelled_ms < submitted_ms:
        return f"the batch {name} was cancelled just before this submit; use a new batch for new work. {remedy}"
    return f"the batch {name} was cancelled; {remedy}"


def _describe_progress(status: BatchStatus) -> str:
    parts = []
    if open_tasks := sum(count for state, count in status.tasks.items() if state not in TERMINAL):
        parts.append(f"{status.total - open_tasks} of {status.total} tasks have ended")
    if status.state == "paused":
        parts.append("it is paused")
    if not status.complete:
        parts.append("a part of the mesh has not answered")
    return ", and ".join(parts)
