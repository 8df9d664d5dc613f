"""Has the sinks of a task delete records, in a worker of a node that could run the task."""

import asyncio
import uuid
from contextlib import nullcontext

import msgspec

from collect_node.plugin import CollectError, Erasure
from gossip.identity import NodeId
from node.calls import Call, R, handles
from node.core.protocol.jobs import Job, JobKey, JobReport
from node.core.scheduling.task import LiveTask
from node.execution.plugin_context import TaskLocks
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.retention.remains import describe_remains
from node.spec.effective import decode_spec
from sharding.ownership import NO_TOKEN

ERASURE_TIMEOUT = 6 * 3600.0
"""Seconds for one call. An erasure reads every file of a sink."""
LOCK_WAIT = 60.0


class EraseRecords(Call[tuple[int, str | None]], name="erase"):
    """Steward -> a node that could run the task. Answer: the number of erased records, and why some may be left."""

    tenant: str
    spec: bytes
    erasure: Erasure


class SinkErasures:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host

    async def erase_records(self, task: LiveTask, erasure: Erasure) -> tuple[int, str | None]:
        """Return the number of erased records, and why some may be left."""
        core = self._host.core
        eligible = [node for node, reasons in core.steward.leasing.explain_nodes(task.needs).items() if not reasons]
        if not eligible:
            return 0, "no node has the roots, secrets and plugins of the task"
        call = EraseRecords(task.tenant, task.effective.raw, erasure)
        try:
            return await call_while_alive(self._host, core.me if core.me in eligible else eligible[0], call)
        except (NoAnswer, Refused) as error:
            return 0, str(error)

    @handles
    async def _erase_records(self, call: EraseRecords) -> tuple[int, str | None]:
        erasure, tenant = call.erasure, call.tenant
        locks = TaskLocks(self._host.rpc.call_local, tenant, lambda: "an erasure")
        count, problems = 0, []
        for index, table in enumerate(decode_spec(call.spec).sink):
            job = Job(
                key=JobKey(erasure.task, uuid.uuid4().hex, "erase"),
                tenant=tenant,
                spec=call.spec,
                token=NO_TOKEN,
                notes={"sink": index, "erasure": msgspec.to_builtins(erasure)},
            )
            try:
                # If two erasures rewrote one file at once, the later would restore what the earlier erased.
                async with nullcontext() if erasure.plan else locks.hold(f"erase-{erasure.task}", wait=LOCK_WAIT):
                    report = await self._run_until_finished(job)
            except CollectError as error:
                problems.append(f"sink {table['plugin']}: {error}")
                continue
            if report.state != "done":
                problems.append(report.error)
                continue
            count += report.notes["records"]
            if remains := report.notes["remains"]:
                problems.append(describe_remains(remains))
        return count, "; ".join(problems) or None

    async def _run_until_finished(self, job: Job) -> JobReport:
        """Run the job in a worker, again if it was interrupted through no fault of its own."""
        while (report := await self._host.run_in_worker(job, ERASURE_TIMEOUT)).state == "stopped":
            pass
        return report


async def call_while_alive(host: ServiceHost, node: NodeId, call: Call[R]) -> R:
    """Call the node, and wait as long as it is alive. Raises NoAnswer, Refused."""
    ownership = host.core.ownership
    member = ownership.members[node]
    answer = asyncio.create_task(host.rpc.call_node(node, call, timeout=ERASURE_TIMEOUT))
    try:
        while not (await asyncio.wait([answer], timeout=1.0))[0]:
            if node not in ownership.get_live_nodes() or ownership.members[node].boot != member.boot:
                raise NoAnswer(f"node {member.meta.name} stopped meanwhile; repeat the command")
        return answer.result()
    finally:
        answer.cancel()
