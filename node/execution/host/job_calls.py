"""Declares the arguments and the results of the jobs that belong to no run, as `node.calls` declares calls.

The caller builds the job with `to_job`, and reads its last report with `read_result`. The worker reads the arguments
with `from_job`. The kind in the key of the job says which call it carries.
"""

from typing import Generic, Self, cast, get_args

import msgspec

from collect_node.plugin import Erasure
from collect_node.plugin.changes import SlotSize
from node.calls import R_co
from node.core.protocol.jobs import DoneReport, Job


class JobCall(msgspec.Struct, Generic[R_co]):
    """The arguments of a job whose result has the type in brackets."""

    def to_job(self, job: Job) -> Job:
        """Return the job with these arguments."""
        return msgspec.structs.replace(job, arguments=msgspec.to_builtins(self))

    @classmethod
    def from_job(cls, job: Job) -> Self:
        return msgspec.convert(job.arguments, cls)

    @classmethod
    def read_result(cls, report: DoneReport) -> R_co:
        """Decode the result of the job."""
        (result_type,) = get_args(vars(cls)["__orig_bases__"][0])
        return cast("R_co", msgspec.convert(report.result, result_type))


class EraseResult(msgspec.Struct):
    """The result of erasing records from a sink.

    `records`: how many were deleted. `remains`: the places in which the sink's own state still has a value.
    """

    records: int
    remains: list[str]


class EraseJob(JobCall[EraseResult]):
    """The kind "erase": delete records from the sink with this index."""

    sink: int
    erasure: Erasure


class ReplicationSlotJob(JobCall[SlotSize | None]):
    """The kinds "release" and "measure": see `FollowsLog.release` and `FollowsLog.measure_slot`."""

    owner: str
    slot: str


class TargetReplicationSlot(msgspec.Struct, kw_only=True):
    """The replication slot of a target. `size`: None if it has none. `problem`: its source was not reached."""

    target: str
    is_missing: bool
    size: SlotSize | None = None
    problem: str = ""


class ReplicationSlotsJob(JobCall[list[TargetReplicationSlot]]):
    """The kind "target-slots": drop the replication slots of all targets, or measure those that are not being read."""

    created_ms: int
    drops: bool


class LogRetentionJob(JobCall[float | None]):
    """The kind "log-retention": see `FollowsLog.measure_retention`."""


class ReceiveJob(JobCall[None]):
    """The kind "receive". `earlier_specs`: the specs, as JSON, under which the site may have collected records."""

    earlier_specs: list[str] = []
