"""Answers a request when a run has ended, for clients that cannot poll conveniently, such as curl.

The node polls a replica, by the rules of the Python client. So any node can wait, also through a failover.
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
from node.problems import Refused
from node.services.tasks.control_sites import build_site_refusal
from node.services.tasks.replicas import READ_TASK, PathTask, ReadTask, Replicas, TaskRef
from node.spec.endpoints import add_endpoints

MAX_TIMEOUT = 3600
"""Seconds."""
UNKNOWN_RUN_TIMEOUT = 3.0
"""Seconds in which a run that was requested through another node must become known here."""


@dataclass(eq=False, repr=False)
class RunWaits:
    tag = "tasks"

    replicas: Replicas

    @get("/v1/tasks/{id}/wait", answers={200: Task, 202: Task}, **READ_TASK)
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

        async def read_task(task_id: str, run_id: str | None) -> Task:
            return await self._read_with_retries(TaskRef(task_id), run_id, deadline)

        first = await self._read_with_retries(task, run, deadline)
        if "sites" in first.spec:
            raise build_site_refusal("wait for its run", "`collect show TASK` shows how far each site is")
        first.started_run = run or None
        awaited = AwaitedRun(first)

        # A request loses its transport when the client disconnects.
        while not has_run_ended(awaited.view) and time.monotonic() < deadline and request.transport is not None:
            await asyncio.sleep(POLL_INTERVAL)
            await awaited.refresh(read_task)

        add_endpoints(awaited.view)
        return respond_task(awaited.view, status=200 if has_run_ended(awaited.view) else 202)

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
