"""Reads the batches that `after_batch` names: to refuse an unknown one, and to tell the steward when it has ended.

Invariant (never early): the submit reads the batch, and stores a cutoff that is not before the creation of any
submission in it; see `AwaitedTaskBatch`. So whatever the clocks say, the cutoff includes each task that was
acknowledged before. The steward starts the run when the batch is finished up to the cutoff; see
`node.core.task_batches`. Tasks that join later cannot postpone it. Without a cutoff, it waits for the whole batch.
"""

import asyncio

from collect_node.schema.batches import BatchStatus
from collect_node.schema.tasks import TERMINAL, ProblemItem
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused, build_validation_error
from node.core.scheduling.task import MAX_CLOCK_SKEW_MS, LiveTask, TaskBatchWait
from node.service import ServiceHost
from node.services.tasks.batches.progress import ReadTaskBatch, TaskBatchReading
from node.spec.check import CheckedSpec
from state.facts import AwaitedTaskBatch
from state.merge import RunRequest, build_first_request

POLL_INTERVAL = 0.5
"""Seconds between two readings of the awaited batches."""
SECONDS_PER_READING = 0.05
SECONDS_PER_TASK = 0.001
"""Many readings or many waiting tasks lengthen that interval, so that they take little CPU time."""
OWN_BATCH_REMEDY = "submit the task without a batch, or in another one"


class TaskBatchWatcher:
    def __init__(self, host: ServiceHost) -> None:
        self._rpc = host.rpc
        self._scheduler = host.core.scheduler

    async def read_awaited_batch(self, checked: CheckedSpec, batch: str = "") -> AwaitedTaskBatch | None:
        """Return what a submit stores about the task's `after_batch`. `batch`: its own, if the spec names none.

        Raises Refused 422 if that batch is unknown, is the task's own, or waits for the task's own.
        """
        name = checked.spec.after_batch
        own = checked.spec.batch or batch
        if name is None:
            return None
        if name == own:
            raise build_own_batch_error(name)

        reading = await self._rpc.call_local(ReadTaskBatch(checked.tenant, name))
        if reading.status is None:
            remedy = "submit this task after the tasks of the batch; `collect task batch` lists the batches"
            raise _build_error(name, "is no known batch", remedy)
        if own and own in await self._list_upstream_batches(checked.tenant, reading):
            message = f"waits for the batch {own} of this task, so the two would wait for each other"
            raise _build_error(name, message, OWN_BATCH_REMEDY)

        now_ms = read_wall_ms()
        if not reading.has_enough_answers:  # a missing node may have later tasks, or an earlier cancel
            return AwaitedTaskBatch(name, None, max(reading.cancelled_ms, now_ms - MAX_CLOCK_SKEW_MS))
        # The current time also covers a task whose only disk is in a dead node, in case that node returns.
        return AwaitedTaskBatch(name, max(reading.newest_ms, now_ms), reading.cancelled_ms)

    async def _list_upstream_batches(self, tenant: str, reading: TaskBatchReading) -> list[str]:
        """List the batches that the tasks of a batch wait for, directly or through further batches."""
        names = list(reading.awaited)
        for name in names:
            upstream = await self._rpc.call_local(ReadTaskBatch(tenant, name))
            names += [other for other in upstream.awaited if other not in names]
        return names

    async def watch_batches(self) -> None:
        """Keep `LiveTask.batch_wait` up to date, for the tasks that this node stewards."""
        while True:
            waiting = self._group_waiting_tasks()
            readings = 0
            for (tenant, name), runs in waiting.items():
                readings += await self._update_waits(tenant, name, runs)
            tasks = sum(map(len, waiting.values()))
            await asyncio.sleep(max(POLL_INTERVAL, readings * SECONDS_PER_READING + tasks * SECONDS_PER_TASK))

    def _group_waiting_tasks(self) -> dict[tuple[str, str], list[tuple[LiveTask, RunRequest]]]:
        """Return the runs that wait, by tenant and batch."""
        scheduler = self._scheduler
        scheduler.batch_dependents &= scheduler.tasks.keys()
        waiting: dict[tuple[str, str], list[tuple[LiveTask, RunRequest]]] = {}
        for key in scheduler.batch_dependents:
            task = scheduler.tasks[key]
            name = task.effective.spec.after_batch
            request = task.find_next_request()
            # A restore pauses the task, and may bring it back before its batch.
            if name and request and task.awaits_batch(request) and not task.desired.paused:
                waiting.setdefault((task.tenant, name), []).append((task, request))
        return waiting

    async def _update_waits(self, tenant: str, name: str, runs: list[tuple[LiveTask, RunRequest]]) -> int:
        """Read the batch for these runs. Returns the number of readings."""
        readings: dict[int | None, TaskBatchReading] = {}
        try:
            readings[None] = whole = await self._rpc.call_local(ReadTaskBatch(tenant, name))
            for task, request in runs:
                awaited = _find_awaited_batch(task, request, name)
                cutoff_ms = awaited.cutoff_ms if awaited else None
                if cutoff_ms is not None and whole.newest_ms <= cutoff_ms:  # no task has joined since
                    cutoff_ms = None
                if cutoff_ms not in readings:
                    readings[cutoff_ms] = await self._rpc.call_local(ReadTaskBatch(tenant, name, cutoff_ms))
                self._update_wait(task, TaskBatchWait(name, request.run), awaited, readings[cutoff_ms])
        except Refused as refused:
            for task, request in runs:
                task.batch_wait = TaskBatchWait(name, request.run, f"it cannot be read: {refused.problem.detail}")
        return len(readings)

    def _update_wait(
        self, task: LiveTask, wait: TaskBatchWait, awaited: AwaitedTaskBatch | None, reading: TaskBatchReading
    ) -> None:
        status = reading.status
        cancel_reason = _explain_cancel(awaited, reading) if awaited else ""
        if status is None or status.state == "finished" or cancel_reason:
            task.batch_wait = wait._replace(ended_ms=read_wall_ms(), cancel_reason=cancel_reason)
            self._scheduler.schedule_wakeup(task, read_boottime())
        else:
            task.batch_wait = wait._replace(progress=_describe_progress(status))


def build_own_batch_error(name: str) -> Refused:
    return _build_error(name, "is the batch of the task itself, which would wait forever", OWN_BATCH_REMEDY)


def _build_error(name: str, message: str, remedy: str) -> Refused:
    return build_validation_error([ProblemItem(pointer="/after_batch", message=message, value=name, remedy=remedy)])


def _find_awaited_batch(task: LiveTask, request: RunRequest, name: str) -> AwaitedTaskBatch | None:
    """Return what the submit of a run has stored. None if a user has asked for the run by `collect run` or a retry."""
    if not request.is_from_submit:
        return None
    submits = [other for other in task.desired.requests if other.is_from_submit and other.run <= request.run]
    submit = submits[-1] if submits else build_first_request(task.submission)
    if submit.awaited is None or submit.awaited.name != name:  # an edit has set `after_batch`
        return AwaitedTaskBatch(name, None, submit.at_ms)
    return submit.awaited


def _explain_cancel(awaited: AwaitedTaskBatch, reading: TaskBatchReading) -> str:
    """Say why the run is cancelled together with its batch; "" if it is not."""
    remedy = "`collect run TASK` runs the task anyway"
    if reading.status is None:
        return f"the batch {awaited.name} was deleted or has expired; {remedy}"
    if reading.cancelled_ms > awaited.cancelled_ms:
        return f"the batch {awaited.name} was cancelled; {remedy}"
    return ""


def _describe_progress(status: BatchStatus) -> str:
    parts = []
    if open_tasks := sum(count for state, count in status.tasks.items() if state not in TERMINAL):
        parts.append(f"{status.total - open_tasks} of {status.total} tasks have ended")
    if status.state == "paused":
        parts.append("it is paused")
    if not status.complete:
        parts.append("a part of the mesh has not answered")
    return ", and ".join(parts)
