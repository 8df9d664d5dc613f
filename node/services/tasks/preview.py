"""Previews a task without creating it: says what a submit would do, or has a worker read the first records."""

import datetime as dt
import uuid
from collections import Counter

import msgspec
from aiohttp import web

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Coverage, SubmitPlan, Task
from gossip.identity import NodeId
from node.api.context import Caller, record_change
from node.api.request import decode_task, read_body
from node.api.route import post
from node.calls import Call, handles
from node.core.scheduling.eligibility import refusals
from node.core.scheduling.task import needs_of
from node.execution.trial import WITHIN, Sample, trial_job
from node.problems import refuse
from node.runtime.calls import NoAnswer
from node.service import Host
from node.services.tasks.control import ANEW, identity
from node.services.tasks.read import ReadCoverage
from node.services.tasks.replicas import ReadTask, Replicas, TaskRef
from node.services.tasks.submit import TASK_FILE, Force, TaskSubmits, name_taken, needs_no_run, without_range
from node.spec.check import Checked
from node.spec.effective import lower_bound, wanted_ranges
from node.spec.problems import differences
from node.spec.schedule import first_start
from node.spec.sinks import destinations

AT_ONCE = 2
"""Maximum concurrent trials per tenant on one node."""
STUCK = 2 * WITHIN
"""Seconds after which the worker is killed."""


class SubmitPlans:
    tag = "tasks"

    def __init__(self, host: Host, replicas: Replicas, submits: TaskSubmits) -> None:
        self._host, self._replicas, self._submits = host, replicas, submits

    @post("/v1/tasks/plan", problems=(404, 409, 422, 429, 503), **TASK_FILE)
    async def plan_task(self, request: web.Request, caller: Caller, *, force: Force = False) -> list[SubmitPlan]:
        """Say what a submit would do with this task, or with the task for each of its `sinks`. Nothing is changed.

        It is refused as a submit would be, except for a task that exists with another spec.
        """
        specs = await self._submits.check_task_file(decode_task(request, await read_body(request)), caller.tenant)
        await self._submits.admit_tasks(specs)
        await self._check_name(specs[0])
        return [await self._plan(checked, force=force) for checked in specs]

    async def _check_name(self, checked: Checked) -> None:
        """Raises Refused if a task with `sinks` has the name of a task without, or the reverse."""
        name, several, _ = (checked.name or "").partition(".")
        if name:
            find = self._replicas.find_named if several else self._replicas.find_sink_tasks
            if await find(name, checked.tenant):
                raise name_taken(name, several=bool(several))

    async def _plan(self, checked: Checked, *, force: bool) -> SubmitPlan:
        spec, folders = checked.spec, self._submits.build_checker().plugins_for(checked.spec).context.folders
        plan = SubmitPlan(
            name=checked.name,
            tenant=checked.tenant,
            sinks=destinations(spec, folders),
            warnings=[*self._submits.roots.warnings(spec), *checked.hints],
        )
        known = await self._known(checked)
        collected = None
        if known is not None:
            if not force:
                collected = await self._replicas.read_about(TaskRef(known.id), ReadCoverage)
            self._compare(plan, known, spec, force=force)
        elif spec.schedule is not None:
            plan.runs_at = _text(first_start(spec, dt.datetime.now(dt.UTC)))
        if plan.does in ("create", "run"):
            _add_extent(plan, spec, collected)
        return plan

    async def _known(self, checked: Checked) -> Task | None:
        """The task that has this name."""
        if checked.name is None:
            return None
        task = await self._replicas.find_named(checked.name, checked.tenant)
        return None if task is None else await self._replicas.read(task.slot, ReadTask(str(task)))

    def _compare(self, plan: SubmitPlan, known: Task, spec: TaskSpec, *, force: bool) -> None:
        before = msgspec.convert(known.spec, TaskSpec)
        plan.task = known.id
        plan.changes = differences(known.spec, {**msgspec.to_builtins(spec), "priority": spec.priority})
        if without_range(before) != without_range(spec):
            plan.does = "refuse"
            if identity(before, self._host.registry) != identity(spec, self._host.registry):
                plan.warnings.append(ANEW)
                plan.anew = True
        else:
            plan.does = "nothing" if needs_no_run(spec, known.state, force=force) else "run"


def _add_extent(plan: SubmitPlan, spec: TaskSpec, collected: Coverage | None) -> None:
    """What the run would collect."""
    if spec.range is not None:
        covered = [] if collected is None else [(low, high) for low, high in collected.covered]
        plan.ranges = wanted_ranges(spec, covered, force=False)
    elif spec.incremental is not None:
        plan.since = lower_bound(spec, None if collected is None else collected.cursor)[0]


def _text(at: dt.datetime) -> str:
    return at.isoformat().replace("+00:00", "Z")


class RunTrial(Call[Sample], name="try"):
    """Any node -> a node that could run the task: read its first records in a worker."""

    spec: bytes


class Trials:
    tag = "tasks"

    def __init__(self, host: Host, submits: TaskSubmits) -> None:
        self._host, self._submits = host, submits
        self._running = Counter[str]()

    @post("/v1/tasks/try", problems=(409, 422, 429, 503), **TASK_FILE)
    async def try_task(self, request: web.Request, caller: Caller) -> Sample:
        """Read the first records of this task, after its transforms. It creates no task, and writes to no sink.

        Returns at most 5 records of up to 100 fields, within 15 seconds. Each value is text of at most 200 characters.
        Queues are not read. It is refused as a submit would be, and with 422 if the source fails.
        """
        specs = await self._submits.check_task_file(decode_task(request, await read_body(request)), caller.tenant)
        first, quotas = specs[0], self._host.quotas
        record_change(request, None, {"source": first.spec.source})
        await self._submits.admit_tasks(specs)
        quotas.reserve(first.tenant, 0)
        quotas.charge_rate(first.tenant, 1)
        try:
            sample = await self._host.rpc.call(self._node_for(first), RunTrial(first.data), timeout=2 * STUCK + 5)
        except NoAnswer as silence:
            raise refuse(503, "unanswered", f"{silence}; try again") from None
        folders = self._submits.build_checker().plugins_for(first.spec).context.folders
        sample.sinks = [line for checked in specs for line in destinations(checked.spec, folders)]
        hints = dict.fromkeys(hint for checked in specs for hint in checked.hints)
        sample.note = "\n".join(filter(None, [sample.note, *hints]))
        return sample

    def _node_for(self, checked: Checked) -> NodeId:
        """This node if it could run the task, or else another."""
        core, reasons = self._host.core, []
        needs = needs_of(checked.spec, self._submits.roots.used_by([checked]), core.me)
        for node in sorted(core.ownership.live(), key=lambda node: (node != core.me, node)):
            if (facts := core.steward.leasing.facts.get(node)) is not None:
                if not (against := refusals(node, facts, needs, core.config.region)):
                    return node
                reasons.append(f"{facts.name} {against[0]}")
        raise refuse(409, "no-node", f"no node can run this task now: {'; '.join(reasons[:5])}")

    @handles
    async def _run_trial(self, call: RunTrial) -> Sample:
        job = trial_job(call.spec, uuid.uuid4().hex)
        if self._running[job.tenant] >= AT_ONCE:
            detail = f"{AT_ONCE} tasks of the tenant {job.tenant} are being tried; wait until they have ended"
            raise refuse(429, "busy", detail, retry_after=5)
        self._running[job.tenant] += 1
        try:
            report = await self._host.run_in_worker(job, STUCK)
        finally:
            self._running -= Counter([job.tenant])
        if report.state == "stopped":
            raise refuse(503, "interrupted", f"{report.error or 'the trial was interrupted'}; try again")
        if report.state != "done":
            raise refuse(422, "source-failed", report.error)
        return msgspec.convert(report.notes, Sample)
