"""Answers a request when a run has ended. The rules of the Python client decide which run counts.

The node reads the task, and then asks a replica to answer as soon as the task has changed. The replica answers after
`REREAD_INTERVAL` at the latest, and keeps nothing. So any node can wait, also through a failover.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.client.runs import POLL_INTERVAL, AwaitedRun, has_run_ended
from collect_node.schema.tasks import Task
from node.api.response import respond_task
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.problems import Refused
from node.runtime.calls import Rpc
from node.services.tasks.queries.site_summaries import build_site_refusal
from node.services.tasks.storage.replicas import READ_TASK, PathTask, ReadTask, Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.services.tasks.storage.watches import TaskWatches
from node.spec.endpoints import add_endpoints
from plugins.shared.concurrency import wait_for_event
from sharding.ids import TaskId

MAX_TIMEOUT = 3600
"""Seconds."""
UNKNOWN_RUN_TIMEOUT = 3.0
"""Seconds in which a run that was requested through another node must become known here."""
REREAD_INTERVAL = 2.0
"""Seconds after which a task is read again without an event, because its replica may have died or been cut off."""


class WaitForChange(Call[None], name="wait-for-change"):
    """Any node -> a replica: answer when the task may have changed, or else after `seconds`.

    `run`: as in `ReadTask`. `seen`: the `_summarize_state` of the caller's last reading.
    """

    task: TaskId
    run: str | None
    seen: list[str]
    seconds: float


@dataclass(eq=False, repr=False)
class RunWaits:
    tag = "tasks"

    replicas: Replicas
    store: TaskStore
    rpc: Rpc
    watches: TaskWatches

    @get("/v1/tasks/{id}/wait", answers={200: Task, 202: Task}, long_poll=True, **READ_TASK)
    async def wait_for_run(
        self,
        request: web.Request,
        task: PathTask,
        *,
        run: Annotated[str | None, Param("The `started_run` of an answer; by default the current or last run.")] = None,
        timeout: Annotated[int, Meta(ge=0, le=MAX_TIMEOUT), Param("The longest wait, in seconds.")] = 50,
    ) -> web.Response:
        """Wait until a run has ended. The answer is the task, with the `state` of that run.

        200 if the run has ended, whether it has succeeded or not, or the task is quarantined. 202 after the timeout.
        """
        deadline = time.monotonic() + timeout
        latest = await self._read_with_retries(task, run, deadline)
        if "sites" in latest.spec:
            raise build_site_refusal("wait for its run", "`collect show TASK` shows how far each site is")
        latest.started_run = run or None
        awaited = AwaitedRun(latest)

        async def read_after_change(task_id: str, run_id: str | None) -> Task:
            nonlocal latest
            await self._wait_for_change(latest, run_id, deadline)
            latest = await self._read_with_retries(TaskRef(task_id), run_id, deadline)
            return latest

        # A request loses its transport when the client disconnects.
        while not has_run_ended(awaited.view) and time.monotonic() < deadline and request.transport is not None:
            await awaited.refresh(read_after_change)

        add_endpoints(awaited.view)
        return respond_task(awaited.view, status=200 if has_run_ended(awaited.view) else 202)

    async def _wait_for_change(self, seen: Task, run: str | None, deadline: float) -> None:
        """Return when the task should be read again."""
        task = await self.replicas.find_task_id(TaskRef(seen.id))
        seconds = min(REREAD_INTERVAL, deadline - time.monotonic())
        call = WaitForChange(task, run, _summarize_state(seen), seconds)
        if not await self.replicas.wait_at_replica(task.slot, call, seconds):
            # The replica is out of reach, or has deleted the task.
            await asyncio.sleep(min(POLL_INTERVAL, deadline - time.monotonic()))

    async def _read_with_retries(self, task: TaskRef, run: str | None, deadline: float) -> Task:
        """Read a task. Raises Refused; for an outage only after the `deadline`, which is a monotonic time."""
        known_by = time.monotonic() + UNKNOWN_RUN_TIMEOUT
        while True:
            try:
                return await self.replicas.read_about(task, lambda task_id: ReadTask(task_id, run or None))
            except Refused as refused:
                now = time.monotonic()
                may_arrive = refused.problem.type.endswith("no-such-run") and now < known_by
                if now >= deadline or not (may_arrive or refused.problem.status == 503):
                    raise
            await asyncio.sleep(POLL_INTERVAL)

    # ---- on a replica of the slot

    @handles
    async def _answer_on_change(self, call: WaitForChange) -> None:
        with self.watches.watch_task(call.task) as changed:
            try:
                task = await self.rpc.call_local(ReadTask(str(call.task), call.run))
                if _summarize_state(task) != call.seen:
                    return
            except Refused:
                # The caller has read another replica. Unless the task is deleted, it or its run has yet to arrive here.
                if self._is_deleted(call.task):
                    raise
            await wait_for_event(changed, call.seconds)

    def _is_deleted(self, task: TaskId) -> bool:
        try:
            return self.store.open_possibly_deleted_task(str(task)).desired.deleted
        except Refused:
            return False


def _summarize_state(task: Task) -> list[str]:
    """Return the parts of a task that decide which run counts, and whether it has ended."""
    run = [task.run.id, task.run.state] if task.run else []
    return [task.state, task.reason_code or "", *run]
