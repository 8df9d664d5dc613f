"""Measures or drops the replication slot of a task, or warns that it stays. Also measures a task's backlog."""

import datetime as dt
import uuid
from dataclasses import dataclass
from typing import Any

import msgspec

from collect_node._plugin.changes import SlotSize
from collect_node.plugin import FollowsLog
from collect_node.schema.spec import Seconds, StreamSpec, TaskSpec
from collect_node.schema.tasks import Task
from gossip.identity import NodeId
from node.base.calls import Call, R, handles
from node.base.problems import Refused, build_refusal
from node.config.setting import Setting
from node.core.protocol.jobs import Job, JobKey, JobReport
from node.core.protocol.wire import WireJob, pack_job, unpack_job
from node.core.scheduling.task import LiveTask, derive_requirements
from node.execution.host.change_rules import format_owner
from node.execution.host.job_calls import (
    JobCall,
    LogRetentionJob,
    MeasureReplicationSlotJob,
    ReleaseReplicationSlotJob,
    ReplicationSlotsJob,
    TargetReplicationSlot,
)
from node.execution.jobs.backlog import BacklogJob
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.spec.diff_tasks import is_diff_task_name
from sharding.ownership import NO_TOKEN

RELEASE_TIMEOUT = 12.0
"""Seconds. The answer must come before a client gives up."""
REPLICATION_SLOT_LAG = Setting(
    "alerts.slot_lag",
    Seconds,
    1800.0,
    "How far a task with change data capture may be behind before it raises an alert.",
    title="Allowed replication lag",
)
_DATABASE_KEYS = ("plugin", "url", "connection", "connection_url")


class ReplicationSlotCall(Call[R]):
    """A request about the replication slot of a task."""

    task: str
    tenant: str
    spec: bytes
    owner: str
    slot: str


class ReleaseSource(ReplicationSlotCall[str], name="release-source"):
    """Any node -> a node that could run the source: call `FollowsLog.release` in a worker. Answer: the error, or ""."""


class MeasureReplicationSlot(ReplicationSlotCall[SlotSize | None], name="measure-slot"):
    """A steward -> a node that could run the source: call `FollowsLog.measure_slot` in a worker. Answer: its result."""


class MeasureBacklog(Call[int], name="measure-backlog"):
    """A steward -> a node that could run the source: run the job in a worker. Answer: the sum of all streams."""

    task: str
    tenant: str
    spec: bytes
    job: BacklogJob


class HandleReplicationSlots(Call[list[TargetReplicationSlot]], name="target-slots"):
    """Any node -> a node that could run a task with targets: run the job in a worker. Answer: its result."""

    job: WireJob


def _has_other_database(before: Task, after: Task) -> bool:
    """Check whether an edit may have pointed the source of a task at another database."""
    return any(before.spec["source"].get(key) != after.spec.get("source", {}).get(key) for key in _DATABASE_KEYS)


@dataclass(eq=False, repr=False)
class SourceReleases:
    """Releases and measures the source of a task, through a node that can connect to it."""

    host: ServiceHost

    def may_hold_slot(self, spec: TaskSpec) -> bool:
        """Check whether `settle_source` can have anything to do for a task with this spec."""
        if spec.has_only_steps:
            return False
        plugin = self.host.registry.find_source(spec.source["plugin"])
        return plugin is not None and issubclass(plugin, FollowsLog)

    async def settle_source(self, action: str, before: Task, after: Task) -> list[str]:
        """Release the source of a task that was cancelled or deleted. Returns the warnings for any action."""
        if before.has_only_steps:
            return []
        table = before.spec["source"]
        slot = (before.changes and before.changes.slot) or ""
        created_ms = round(dt.datetime.fromisoformat(before.created_at).timestamp() * 1000)
        if is_diff_task_name(before.name):  # it only compares
            return []
        if "targets" in before.spec:
            return await self._settle_targets(action, before, after, created_ms)
        if "sites" in before.spec:  # its source is read at the sites
            return []

        # A task that ends is released even if no checkpoint has named its slot.
        ends_task = action in ("cancel", "delete")
        if not (ends_task or slot):
            return []
        owner = format_owner(before.id, created_ms, before.spec["sink"])
        statements = self.host.registry.format_release(table, owner, slot)
        if not statements:  # the source keeps nothing on its server
            return []

        risk = "keeps the log of the source, which can fill its disk"
        if action == "pause":
            return [f"the replication slot {slot} {risk}; resume the task soon, or cancel it to drop the slot"]
        if action == "replace" and _has_other_database(before, after):
            remedy = f"unless the task still follows the same database, run `{statements}` in the earlier one"
            return [f"the source has changed, but the replication slot {slot} {risk}; {remedy}"]
        if not ends_task:
            return []

        if error := await self._request_release(before, owner, slot):
            return [f"the replication slot was not dropped ({error}). It {risk}; to drop it, run `{statements}` there"]
        dropped = f"the replication slot {slot} was dropped; to run the task again, use `collect run --full-refresh`"
        return [dropped] if slot and action == "cancel" else []

    async def _settle_targets(self, action: str, before: Task, after: Task, created_ms: int) -> list[str]:
        """Do what `settle_source` does for a task with `[targets]`, which has a replication slot for each of them."""
        table = before.spec["source"]
        if table.get("temporary_slot") or not before.run:  # no slot outlives its connection, or none was created yet
            return []
        if not self.host.registry.format_release(table):  # the source keeps nothing on its server
            return []

        risk = "the replication slots of the targets keep the logs of their sources, which can fill their disks"
        remedy = "drop the inactive slots in pg_replication_slots whose names begin with collect_"
        if action == "pause":
            return [f"{risk}; resume the task soon, or cancel it to drop the slots"]
        if action == "replace" and _has_other_database(before, after):
            return [f"the source has changed, but {risk}; in databases that the task no longer follows, {remedy}"]
        if action not in ("cancel", "delete"):
            return []

        spec = msgspec.convert(before.spec, TaskSpec)
        try:
            slots = await self.handle_replication_slots(before.id, spec, ReplicationSlotsJob(created_ms, drops=True))
        except (NoAnswer, Refused) as error:
            return [f"{risk}, and were not dropped ({error}); {remedy}"]
        warnings = [slot.problem for slot in slots if slot.problem]
        if action == "cancel":
            warnings.append("to run the task again without its replication slots, use `collect run --full-refresh`")
        return warnings

    async def handle_replication_slots(
        self, task: str, spec: TaskSpec, call: ReplicationSlotsJob
    ) -> list[TargetReplicationSlot]:
        """Run the job on a node that also reaches the sink, which has the list. Raises NoAnswer and Refused."""
        key = JobKey(task, uuid.uuid4().hex, call.kind)
        job = call.to_job(Job(key=key, tenant=spec.tenant, spec=msgspec.json.encode(spec), token=NO_TOKEN))
        return await self.host.rpc.call_node(
            self._find_node(spec), HandleReplicationSlots(pack_job(job)), timeout=RELEASE_TIMEOUT + 2
        )

    async def _request_release(self, task: Task, owner: str, slot: str) -> str:
        """Have a node with the plugin and the secrets of the source release it. Returns the error, or ""."""
        try:
            node, spec = self._choose_node(msgspec.convert(task.spec, TaskSpec))
            call = ReleaseSource(task.id, task.tenant, spec, owner, slot)
            return await self.host.rpc.call_node(node, call, timeout=RELEASE_TIMEOUT + 2)
        except (NoAnswer, Refused) as error:
            return str(error)

    async def measure_slot(self, task: LiveTask, owner: str, slot: str) -> SlotSize | None:
        """Have such a node ask how much log the source keeps. Raises NoAnswer and Refused."""
        node, spec = self._choose_node(task.effective.current)
        call = MeasureReplicationSlot(str(task.id), task.tenant, spec, owner, slot)
        return await self.host.rpc.call_node(node, call, timeout=RELEASE_TIMEOUT + 2)

    async def measure_backlog(self, task: LiveTask) -> int:
        """Have such a node count the unread records of a source that `ReadsOffsets`. Raises NoAnswer and Refused."""
        node, spec = self._choose_node(task.effective.current, selects_streams=True)
        call = MeasureBacklog(str(task.id), task.tenant, spec, BacklogJob.from_task(task))
        return await self.host.rpc.call_node(node, call, timeout=RELEASE_TIMEOUT + 2)

    async def measure_retention(self, task: Task) -> float | None:
        """Ask from this node for how many seconds the source keeps its log; None if it does not say. Raises Refused."""
        _, spec = self._choose_node(msgspec.convert(task.spec, TaskSpec))
        key = JobKey(task.id, uuid.uuid4().hex, LogRetentionJob.kind)
        job = Job(key=key, tenant=task.tenant, spec=spec, token=NO_TOKEN)
        report = await self.host.run_in_worker(job, RELEASE_TIMEOUT)
        return LogRetentionJob.read_result(report) if report.state == "done" else None

    def _choose_node(self, full: TaskSpec, *, selects_streams: bool = False) -> tuple[NodeId, bytes]:
        """Return a node that can run the source of a task, and a spec with only that source. Raises Refused."""
        spec = TaskSpec(
            source=full.source, sink=[], tenant=full.tenant, isolated=full.isolated, placement=full.placement
        )
        if selects_streams:
            spec = msgspec.structs.replace(
                spec,
                streams={name: StreamSpec(skip=rule.skip) for name, rule in full.streams.items()},
                combine_streams=full.combine_streams,
            )
        return self._find_node(spec), msgspec.json.encode(spec)

    def _find_node(self, spec: TaskSpec) -> NodeId:
        core = self.host.core
        objections = core.steward.eligibility.explain_node_eligibility(derive_requirements(spec, {}, core.me))
        if not (eligible := [node for node, reasons in objections.items() if not reasons]):
            raise build_refusal(503, "no-node", "no node can connect to the source now")
        return core.me if core.me in eligible else eligible[0]

    @handles
    async def _handle_replication_slots(self, call: HandleReplicationSlots) -> list[TargetReplicationSlot]:
        if (report := await self.host.run_in_worker(unpack_job(call.job), RELEASE_TIMEOUT)).state != "done":
            raise build_refusal(503, "no-node", report.error)
        return ReplicationSlotsJob.read_result(report)

    @handles
    async def _release_source(self, call: ReleaseSource) -> str:
        report = await self._run_job(call, ReleaseReplicationSlotJob(call.owner, call.slot))
        return "" if report.state == "done" else report.error or "the attempt was interrupted"

    @handles
    async def _measure_slot(self, call: MeasureReplicationSlot) -> SlotSize | None:
        if (report := await self._run_job(call, MeasureReplicationSlotJob(call.owner, call.slot))).state != "done":
            raise build_refusal(503, "no-node", report.error)
        return MeasureReplicationSlotJob.read_result(report)

    @handles
    async def _measure_backlog(self, call: MeasureBacklog) -> int:
        job = Job(
            key=JobKey(call.task, uuid.uuid4().hex, BacklogJob.kind), tenant=call.tenant, spec=call.spec, token=NO_TOKEN
        )
        if (report := await self.host.run_in_worker(call.job.to_job(job), RELEASE_TIMEOUT)).state != "done":
            raise build_refusal(503, "no-node", report.error)
        return sum(BacklogJob.read_result(report).values())

    async def _run_job(self, call: ReplicationSlotCall[Any], job_call: JobCall[object]) -> JobReport:
        key = JobKey(call.task, uuid.uuid4().hex, job_call.kind)
        job = Job(key=key, tenant=call.tenant, spec=call.spec, token=NO_TOKEN)
        return await self.host.run_in_worker(job_call.to_job(job), RELEASE_TIMEOUT)
