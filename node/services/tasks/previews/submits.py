"""Previews a task without creating it: says what a submit would do, or has a worker read the first records."""

import datetime as dt
import uuid
from collections import Counter
from typing import Annotated

import msgspec
from aiohttp import web

from collect_node.schema.spec import MANUAL, TaskSpec
from collect_node.schema.tasks import Coverage, SubmitPlan, Task
from gossip.identity import NodeId
from node.api.context import Caller, record_change
from node.api.route import post
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.problems import Refused, build_problem, build_refusal
from node.core.scheduling.eligibility import TaskRequirements
from node.core.scheduling.run_start import SHARDS_PER_NODE
from node.core.scheduling.task import derive_requirements
from node.execution.jobs.trial import STREAM_HINT, TABLES_HINT, TRIAL_TIMEOUT, Sample
from node.execution.jobs.trial_job import build_trial_job
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.tasks.control.edits import explain_start_over, should_start_over
from node.services.tasks.create.submit import (
    TASK_FILE,
    Force,
    TaskSubmits,
    build_name_taken_error,
    is_same_task,
    needs_no_run,
)
from node.services.tasks.queries.read import ReadCoverage
from node.services.tasks.queries.site_summaries import build_site_refusal
from node.services.tasks.storage.replicas import ReadTask, Replicas, TaskRef
from node.spec.check import CheckedSpec
from node.spec.defaults import align_defaults
from node.spec.effective import compute_lower_bound, find_ranges_to_collect
from node.spec.problems import diff_specs
from node.spec.schedule import find_first_start
from node.spec.sinks import describe_destinations
from node.spec.stream_sources import has_endpoints, list_endpoint_names
from plugins.no_source import NO_ROWS
from state.commands import Home
from state.facts import HIDDEN_VALUE

MAX_CONCURRENT_TRIALS = 2
"""Maximum concurrent trials per tenant on one node."""
KILL_TIMEOUT = 2 * TRIAL_TIMEOUT
"""Seconds after which the worker is killed."""


class RunTrial(Call[Sample], name="try"):
    """Any node -> a node that could run the task: read its first records in a worker."""

    spec: bytes
    stream: str = ""
    sink_nodes: tuple[str, ...] = ()
    tables: bool = False


class TaskPreviews:
    tag = "tasks"

    def __init__(self, host: ServiceHost, replicas: Replicas, submits: TaskSubmits) -> None:
        self._host = host
        self._replicas = replicas
        self._submits = submits
        self._running = Counter[str]()

    @post("/v1/tasks/plan", problems=(404, 409, 422, 429, 503), destroys=False, **TASK_FILE)
    async def plan_task(self, request: web.Request, caller: Caller, *, force: Force = False) -> list[SubmitPlan]:
        """Say what a submit would do with this task, or with the task for each of its `sinks`. Nothing is changed.

        It is refused as a submit would be, except for a task that exists with another spec.
        """
        specs = await self._submits.read_task_file(request, caller.tenant)
        await self._submits.admit_tasks(specs)
        await self._submits.batches.read_awaited_batch(specs[0])
        await self._check_name_conflict(specs[0])
        async with self._submits.upstream.check_dependencies(specs) as warnings:
            plans = [await self._plan_task(checked, force=force) for checked in specs]
        for plan, checked in zip(plans, specs, strict=True):
            if checked.spec.schedule == MANUAL:
                plan.warnings.append("it runs only when asked, with `collect run`")
            if batch := checked.spec.after_batch:
                plan.warnings.append(f"it runs when the batch {batch} has ended")
            if after := checked.spec.after:
                plan.warnings += [f"it runs only when {', '.join(after)} has succeeded", *warnings.values()]
                plan.missing_tasks = warnings
        return plans

    async def _check_name_conflict(self, checked: CheckedSpec) -> None:
        """Raise Refused if a task with `sinks` has the name of a task without, or the reverse."""
        name, several, _ = (checked.name or "").partition(".")
        if name:
            find = self._replicas.find_named_task if several else self._replicas.find_sink_tasks
            if await find(name, checked.tenant):
                raise build_name_taken_error(name, several=bool(several))

    async def _plan_task(self, checked: CheckedSpec, *, force: bool) -> SubmitPlan:
        spec = checked.spec
        plan = SubmitPlan(
            name=checked.name,
            tenant=checked.tenant,
            sinks=self._describe_sinks(spec),
            warnings=[*self._submits.roots.list_warnings(spec), *checked.hints],
        )
        choice = await self._submits.homes.choose_home([checked])
        plan.warnings += self._submits.homes.list_new_warnings(spec, choice)
        plan.warnings += await self._submits.addresses.fetch_warnings(spec)
        self._add_placement(plan, checked, choice.home)

        collected = None
        task = await self._replicas.find_named_task(checked.name, checked.tenant) if checked.name else None
        if task:
            existing = await self._replicas.read(task.slot, ReadTask(str(task)))
            if not force:
                plan.streams = existing.streams
                collected = await self._replicas.read_about(TaskRef(existing.id), ReadCoverage)
            self._compare_with_existing_task(plan, existing, spec, force=force)
        elif spec.schedule not in (None, MANUAL) and spec.sites is None:
            plan.runs_at = find_first_start(spec, dt.datetime.now(dt.UTC)).isoformat().replace("+00:00", "Z")

        if checked.name and plan.does == "create":
            plan.losses = await self._submits.fetch_undelete_losses(checked)
        if plan.does in ("create", "run"):
            _add_run_extent(plan, spec, collected, has_cursors=any(stream.name for stream in plan.streams))
        return plan

    def _add_placement(self, plan: SubmitPlan, checked: CheckedSpec, home: Home) -> None:
        """Add the nodes, the number of shards and the limits. The source is not contacted."""
        spec = checked.spec
        info = self._host.node_info
        eligible, reasons = self._list_eligible_nodes(checked, home)
        plan.nodes = sorted(info[node].name for node in eligible)
        if not eligible:
            plan.warnings.append(_describe_no_node(reasons))
        source = self._host.registry.find_source(spec.source["plugin"])
        if has_endpoints(spec):
            plan.shards = len(list_endpoint_names(spec))
        elif source is not None and not source.sharded:
            plan.shards = 1
        elif spec.range is None or spec.range.step is None:
            plan.shards = spec.limits.shards or SHARDS_PER_NODE * max(1, len(eligible))
        plan.limits = {key: value for key, value in msgspec.to_builtins(spec.limits).items() if value is not None}

    def _describe_sinks(self, spec: TaskSpec) -> list[str]:
        return describe_destinations(
            spec, self._submits.build_checker().get_plugin_checker(spec).context.folders, self._host.registry
        )

    def _compare_with_existing_task(self, plan: SubmitPlan, existing: Task, spec: TaskSpec, *, force: bool) -> None:
        before = msgspec.convert(existing.spec, TaskSpec)
        spec = align_defaults(spec, before)
        plan.task = existing.id
        plan.changes = diff_specs(existing.spec, {**msgspec.to_builtins(spec), "priority": spec.priority})
        if not is_same_task(before, spec):
            plan.does = "refuse"
            if should_start_over(before, spec, self._host.registry):
                plan.warnings.append(explain_start_over(before, spec, self._host.registry))
                plan.anew = True
        else:
            plan.does = "nothing" if needs_no_run(spec, existing.state, self._host.registry, force=force) else "run"

    @post("/v1/tasks/try", problems=(409, 422, 429, 503), destroys=False, **TASK_FILE)
    async def try_task(
        self,
        request: web.Request,
        caller: Caller,
        *,
        stream: Annotated[str, Param("The table to read; by default the first that has rows.")] = "",
        tables: Annotated[bool, Param("Read no rows, but list all tables in the database of the source.")] = False,
    ) -> Sample:
        """Read the first rows of this task, after its transforms. It creates no task, and writes to no sink.

        Returns at most 5 rows of up to 100 fields, within 15 seconds. Each value is text of at most 200 characters.
        Queues are not read. It is refused as a submit would be, and with 422 if the source fails.
        """
        specs = await self._submits.read_task_file(request, caller.tenant)
        first = specs[0]
        if first.spec.has_only_steps:
            raise build_refusal(409, "no-stream", NO_ROWS)
        if first.spec.sites is not None:
            raise build_site_refusal("read its source", "remove `sites` from the file, and try it at one of the sites")

        record_change(request, None, {"source": first.spec.source})
        await self._submits.admit_tasks(specs)
        self._host.quotas.reserve_tasks(first.tenant, 0)
        self._host.quotas.charge_submit_rate(first.tenant, 1)

        home = (await self._submits.homes.choose_home([first])).home
        node = self._choose_node(first, home)
        sink_nodes = self._host.core.steward.eligibility.choose_sink_nodes(self._derive_needs(first, home), node)
        try:
            call = RunTrial(first.data, stream, sink_nodes, tables)
            sample = await self._host.rpc.call_node(node, call, timeout=2 * KILL_TIMEOUT + 5)
        except NoAnswer as silence:
            raise build_refusal(503, "unanswered", f"{silence}; try again") from None

        sample.sinks = [line for checked in specs for line in self._describe_sinks(checked.spec)]
        hints = dict.fromkeys(hint for checked in specs for hint in checked.hints)
        sample.note = "\n".join(filter(None, [sample.note, *hints]))
        return sample

    def _choose_node(self, checked: CheckedSpec, home: Home) -> NodeId:
        """Choose this node if it could run the task, or else another."""
        eligible, reasons = self._list_eligible_nodes(checked, home)
        if not eligible:
            raise build_refusal(409, "no-node", _describe_no_node(reasons))
        return eligible[0]

    def _derive_needs(self, checked: CheckedSpec, home: Home) -> TaskRequirements:
        return derive_requirements(checked.spec, home.roots, home.node)

    def _list_eligible_nodes(self, checked: CheckedSpec, home: Home) -> tuple[list[NodeId], list[str]]:
        """List the nodes that could run the task, this one first, and why each of the others could not."""
        core = self._host.core
        eligible = []
        reasons = []
        explained = core.steward.eligibility.explain_node_eligibility(self._derive_needs(checked, home))
        for node in sorted(core.ownership.get_live_nodes(), key=lambda node: (node != core.me, node)):
            if (info := core.scheduler.node_info.get(node)) is not None:
                if objections := explained[node]:
                    reasons.append(f"{info.name} {objections[0]}")
                else:
                    eligible.append(node)
        return eligible, reasons

    @handles
    async def _run_trial(self, call: RunTrial) -> Sample:
        job = build_trial_job(call.spec, uuid.uuid4().hex)
        job = msgspec.structs.replace(
            job,
            hints={STREAM_HINT: call.stream, TABLES_HINT: call.tables},
            sink_nodes=call.sink_nodes,
        )
        if self._running[job.tenant] >= MAX_CONCURRENT_TRIALS:
            raise build_refusal(
                429,
                "busy",
                f"{MAX_CONCURRENT_TRIALS} tasks of the tenant {job.tenant} are being tried; wait until they have ended",
                retry_after=5,
            )

        self._running[job.tenant] += 1
        try:
            report = await self._host.run_in_worker(job, KILL_TIMEOUT)
        finally:
            self._running -= Counter([job.tenant])

        if report.state == "stopped":
            raise build_refusal(503, "interrupted", f"{report.error or 'the trial was interrupted'}; try again")
        if report.state != "done":
            raise Refused(
                msgspec.structs.replace(build_problem(422, "source-failed", report.error), fault=report.fault)
            )
        return msgspec.convert(report.result, Sample)


def _describe_no_node(reasons: list[str]) -> str:
    return f"no node can run this task now: {'; '.join(reasons[:5])}"


def _add_run_extent(plan: SubmitPlan, spec: TaskSpec, collected: Coverage | None, *, has_cursors: bool) -> None:
    """Add the ranges or the cursor from which the run would collect. `has_cursors`: each stream has its own."""
    if spec.range is not None:
        covered = [] if collected is None else [(low, high) for low, high in collected.covered]
        plan.ranges = find_ranges_to_collect(spec, covered, force=False)
    elif spec.incremental is not None and not has_cursors:
        cursor = None if collected is None else collected.cursor
        plan.since = cursor if cursor == HIDDEN_VALUE else compute_lower_bound(spec, cursor)[0]
