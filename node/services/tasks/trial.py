"""Tries a task before it is submitted: a node that could run it reads its first records in a worker."""

import uuid
from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec
from aiohttp import web

from collect_node.schema.spec import TaskFile
from gossip.identity import NodeId
from node.api.context import record_change
from node.api.request import check_parameters, decode_task, read_body
from node.api.response import JSON, TOML, json_answer
from node.api.route import Route, own_tenant, part
from node.core.scheduling.eligibility import refusals
from node.core.scheduling.task import needs_of
from node.execution.trial import WITHIN, Sample, trial_job
from node.problems import Refused, problem, refuse
from node.runtime.calls import NoAnswer
from node.service import Host
from node.services.tasks.router import TaskRouter
from node.services.tasks.routes import refused_if_invalid
from node.spec.check import Checked
from node.spec.sinks import destinations

AT_ONCE = 2
"""Maximum concurrent trials per tenant on one node."""
STUCK = 2 * WITHIN
"""Seconds after which the worker is killed."""


class Trials:
    def __init__(self, host: Host, tasks: TaskRouter) -> None:
        self._host, self._tasks = host, tasks
        self._running = Counter[str]()

    async def sample(self, specs: Sequence[Checked]) -> Sample:
        """Raises Refused as a submit does, and 422 if the source fails."""
        first, quotas = specs[0], self._host.quotas
        await self._tasks.admit(specs)
        quotas.reserve(first.tenant, 0)
        quotas.charge_rate(first.tenant, 1)
        try:
            answer = await self._host.rpc.call(
                self._node_for(first), "try", {"spec": first.data}, timeout=2 * STUCK + 5
            )
        except NoAnswer as silence:
            raise refuse(503, "unanswered", f"{silence}; try again") from None
        found = msgspec.convert(answer, Sample)
        folders = self._tasks.checker().plugins_for(first.spec).context.folders
        found.sinks = [line for checked in specs for line in destinations(checked.spec, folders)]
        hints = dict.fromkeys(hint for checked in specs for hint in checked.hints)
        found.note = "\n".join(filter(None, [found.note, *hints]))
        return found

    def _node_for(self, checked: Checked) -> NodeId:
        """This node if it could run the task, or else another."""
        core, reasons = self._host.core, []
        needs = needs_of(checked.spec, self._tasks.roots.used_by([checked]), core.me)
        for node in sorted(core.ownership.live(), key=lambda node: (node != core.me, node)):
            if (facts := core.steward.leasing.facts.get(node)) is not None:
                if not (against := refusals(node, facts, needs, core.config.region)):
                    return node
                reasons.append(f"{facts.name} {against[0]}")
        raise refuse(409, "no-node", f"no node can run this task now: {'; '.join(reasons[:5])}")

    async def run(self, arguments: dict[str, Any]) -> Any:
        job = trial_job(arguments["spec"], uuid.uuid4().hex)
        if self._running[job.tenant] >= AT_ONCE:
            detail = f"{AT_ONCE} tasks of the tenant {job.tenant} are being tried; wait until they have ended"
            raise Refused(problem(429, "busy", detail), retry_after=5)
        self._running[job.tenant] += 1
        try:
            report = await self._host.run_in_worker(job, STUCK)
        finally:
            self._running -= Counter([job.tenant])
        if report.state == "stopped":
            raise refuse(503, "interrupted", f"{report.error or 'the trial was interrupted'}; try again")
        if report.state != "done":
            raise refuse(422, "source-failed", report.error)
        return report.notes


async def try_task(request: web.Request) -> web.Response:
    """Returns at most 5 records of up to 100 fields, within 15 seconds. Each value is text of at most 200 characters.
    Queues are not read.
    """
    check_parameters(request)
    value = decode_task(request, await read_body(request))
    with refused_if_invalid():
        specs = await part(request, TaskRouter).checker(own_tenant(request)).check_file_in_turns(value)
    record_change(request, None, {"source": specs[0].spec.source})
    return json_answer(await part(request, Trials).sample(specs))


ROUTES = (
    Route(
        method="POST",
        path="/v1/tasks/try",
        handler=try_task,
        name="try_task",
        about="The first records of this task, after its transforms. It creates no task, and writes to no sink.",
        tag="tasks",
        role="operator",
        scope="tenant",
        body=TaskFile,
        media=(JSON, TOML),
        answers={200: Sample},
        problems=(409, 422, 429, 503),
    ),
)
