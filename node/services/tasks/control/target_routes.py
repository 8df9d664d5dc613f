"""Lists the targets of a task, and erases one. Only the sink knows them, so a worker that can reach it does that."""

import asyncio
import contextlib
import uuid
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from aiohttp import web

from collect_node._plugin.context import TARGET
from collect_node.schema.losses import Loss
from collect_node.schema.targets import TargetPage, TargetState
from collect_node.schema.tasks import DeletionReport
from gossip.identity import NodeId
from node.api.context import record_change
from node.api.request import Confirmed, PageSize, TargetId
from node.api.route import get, post
from node.base.calls import Call, R, handles
from node.base.problems import Refused, build_refusal, require_confirmation
from node.core.failed_targets import describe_failed_targets
from node.core.protocol.jobs import Job, JobKey, JobReport
from node.core.protocol.wire import WireJob, WireReport, pack_job, pack_report, unpack_job, unpack_report
from node.execution.host.job_calls import JobCall
from node.features.targets.calls import EraseTargetJob, ListTargetsJob
from node.runtime.calls import NoAnswer
from node.runtime.task_logs import format_target_prefix
from node.service import ServiceHost
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.targets import CheckTargets
from node.services.tasks.queries.listing import PageCursor, parse_offset
from node.services.tasks.queries.read import TaskCall
from node.services.tasks.storage.replicas import READ_TASK, PathTask, Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.spec.effective import decode_spec
from node.spec.model import RequestBody
from sharding.ownership import NO_TOKEN
from state import merge

TIMEOUTS = {"list-targets": 12.0, "erase-target": 3600.0}
"""Seconds for each kind of job. A list must come before a client gives up."""
CHECK_TIMEOUT = 10.0
"""Seconds for which the start of a run waits for the check of its targets."""


class TargetErasureBody(RequestBody):
    """The id of the `target` to erase. `plan`: only count."""

    target: TargetId
    plan: bool = False


class TargetSink(msgspec.Struct, kw_only=True):
    """A task with targets, and a `node` that can reach its sink. `letters`: the ids of one target's dead letters."""

    task: str
    name: str | None
    tenant: str
    spec: bytes
    node: NodeId
    is_running: bool
    letters: list[str]


class FindTargetSink(TaskCall[TargetSink], name="target-sink"):
    target: str | None = None


class ListFailedTargets(TaskCall[TargetPage], name="failed-targets", kw_only=True):
    page: ListTargetsJob


class RunTargetJob(Call[WireReport], name="target-job"):
    """Any node -> a node that can reach the sink: run a job of `node.features.targets.requests`."""

    job: WireJob


class EraseTargetLines(Call[int], name="erase-target-lines"):
    """Any node -> all nodes: delete the log lines about one target. Answer: their number."""

    task: str
    target: str


@dataclass(eq=False, repr=False)
class TaskTargets:
    tag = "tasks"

    host: ServiceHost
    replicas: Replicas
    store: TaskStore

    @get("/v1/tasks/{id}/targets", **READ_TASK)
    async def list_targets(
        self, task: PathTask, *, search: Annotated[str, msgspec.Meta(max_length=255)] = "",
        state: TargetState | None = None, sort: Literal["state", "id"] = "state", limit: PageSize = 100,
        cursor: PageCursor = None,
    ) -> TargetPage:  # fmt: skip
        """List the targets of a task with their last success, cursors, rows and error. It reads the task's sink.

        If the targets are written as one result, only the failed ones are known.

        Args:
            search: A part of the id.
            state: Only targets in this state.
            sort: state: problems first; id: an order that stays the same during a run.

        """
        call = ListTargetsJob(search=search, state=state, sort=sort, start=parse_offset(cursor or "0"), limit=limit)
        sink = await self.replicas.read_about(task, FindTargetSink, home_only=True)
        if decode_spec(sink.spec).has_one_result:
            task_id = await self.replicas.find_task_id(task)
            return await self.replicas.read(task_id.slot, ListFailedTargets(str(task_id), page=call))
        return await self._ask_sink(sink, call)

    @post("/v1/tasks/{id}/targets/erase", role="admin", scope="tenant", problems=(404, 409, 503, 507), destroys=True)
    async def erase_target(
        self, request: web.Request, task: PathTask, body: TargetErasureBody, *, confirmed: Confirmed = False
    ) -> DeletionReport:
        """Delete the rows, the cursors and the dead letters of one target. The answer comes when that is done."""
        task_id = await self.replicas.find_task_id(task)
        sink = await self.replicas.read(task_id.slot, FindTargetSink(str(task_id), body.target), home_only=True)
        if decode_spec(sink.spec).has_one_result:
            remedy = f"erase its rows by their column {TARGET}, with `collect task erase` and without --target"
            raise build_refusal(409, "targets", f"the targets of this task are written as one result; {remedy}")
        erased = await self._ask_sink(sink, EraseTargetJob(body.target, plan=True))

        if not body.plan:
            if sink.is_running and erased.is_listed:
                remedy = "wait until the run has ended, or pause the task"
                raise build_refusal(
                    409, "running", f"the task is running, and {body.target!r} is in its list; {remedy}"
                )
            loss = Loss(
                effect=f"the target {body.target!r} of {sink.name or sink.task} would be erased for good",
                tables=tuple(erased.rows),
                rows=sum(erased.rows.values()),
                alternative="it is still in the list, so the next run loads it again" if erased.is_listed else None,
            )
            require_confirmation([loss], confirmed=confirmed)

            if sink.letters:
                discard = ControlOptions(ids=sink.letters, confirmed=True)
                await self.replicas.write(task_id.slot, ControlTask(sink.task, "discard", discard, uuid.uuid4().hex))
            erased = await self._ask_sink(sink, EraseTargetJob(body.target, plan=False))

        rows = sum(erased.rows.values())
        record_change(request, None, {"target": body.target, "plan": body.plan, "records": rows})
        report = DeletionReport(
            task=sink.task,
            name=sink.name,
            tenant=sink.tenant,
            records=rows,
            dead_letters=len(sink.letters),
            plan=body.plan,
            problem=erased.problem or None,
        )
        if not body.plan:
            await self._erase_log_lines(EraseTargetLines(sink.task, body.target), report)
        return report

    async def _erase_log_lines(self, call: EraseTargetLines, report: DeletionReport) -> None:
        missed = self.host.list_down_nodes()
        for name, answer in await self.host.collect_outcomes(call, within=CHECK_TIMEOUT):
            if isinstance(answer, Exception):
                missed.append(name)
            else:
                report.log_lines += answer
        if missed:
            problem = f"log lines of the target may remain on {', '.join(missed)}, until their runs are pruned"
            report.problem = "; ".join(filter(None, (report.problem, problem)))

    @handles
    async def _erase_own_lines(self, call: EraseTargetLines) -> int:
        prefix = format_target_prefix(call.target)
        return await self.host.task_logs.delete_lines(call.task, lambda line: line.text.startswith(prefix))

    @handles
    async def _check_targets(self, call: CheckTargets) -> None:
        report = None
        with contextlib.suppress(Refused, TimeoutError):  # the run itself reports any other problem
            async with asyncio.timeout(CHECK_TIMEOUT):
                sink = await self.replicas.read_about(TaskRef(call.task), FindTargetSink, home_only=True)
                report = await self._send_job(sink, ListTargetsJob(limit=0, required=call.targets))
        if report and report.code == "target":
            raise build_refusal(409, "targets", report.error)

    async def _send_job(self, sink: TargetSink, call: JobCall[R]) -> JobReport:
        key = JobKey(sink.task, uuid.uuid4().hex, call.kind)
        job = Job(key=key, tenant=sink.tenant, spec=sink.spec, token=NO_TOKEN)
        try:
            wire = await self.host.rpc.call_node(
                sink.node, RunTargetJob(pack_job(call.to_job(job))), timeout=TIMEOUTS[call.kind] + 2
            )
        except NoAnswer as error:
            raise build_refusal(503, "no-node", f"the sink, which has the targets, was not reached: {error}") from None
        return unpack_report(wire)

    async def _ask_sink(self, sink: TargetSink, call: JobCall[R]) -> R:
        if (report := await self._send_job(sink, call)).state != "done":
            raise build_refusal(409, "sink", report.error or "the request was interrupted; repeat it")
        return call.read_result(report)

    @handles
    async def _run_job(self, call: RunTargetJob) -> WireReport:
        return pack_report(await self.host.run_in_worker(unpack_job(call.job), TIMEOUTS[call.job.key.kind]))

    @handles
    async def _list_failed_targets(self, call: ListFailedTargets) -> TargetPage:
        return call.page.build_page(describe_failed_targets(self.store.open_task(call.id)))

    @handles
    async def _find_sink(self, call: FindTargetSink) -> TargetSink:
        reader = self.store.open_task(call.id)
        if reader.effective.spec.targets is None:
            raise build_refusal(409, "no-targets", "the task has no [targets]")
        core = self.host.core
        if not (nodes := core.steward.eligibility.list_sink_nodes(reader.live_task.needs)[0]):
            raise build_refusal(409, "no-node", "no node can reach the sink of the task; `collect why TASK` says why")

        state, _, reason_code = reader.get_state()
        letters = [letter.id for _, letter in merge.list_dead_letters(reader.facts) if letter.shard == call.target]
        return TargetSink(
            task=call.id,
            name=reader.submission.name,
            tenant=reader.submission.tenant,
            spec=reader.effective.raw,
            node=core.me if core.me in nodes else nodes[0],
            is_running=state in ("running", "pending") or reason_code == "stopping",
            letters=letters,
        )
