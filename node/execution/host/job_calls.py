"""Declares the arguments and the results of the jobs that belong to no run, as `node.calls` declares calls.

The caller builds the job with `to_job`, and reads its last report with `read_result`. The worker reads the arguments
with `from_job`. The key of the job has the `kind` of its call.
"""

from typing import Any, ClassVar, Generic, Self, cast, get_args

import msgspec

from collect_node.plugin import Erasure
from collect_node.plugin.changes import SlotSize
from node.calls import R_co
from node.core.protocol.jobs import DoneReport, Job, JobKind


class JobCall(msgspec.Struct, Generic[R_co]):
    """The arguments of a job whose result has the type in brackets."""

    kind: ClassVar[str]
    __orig_bases__: ClassVar[tuple[Any, ...]]

    def to_job(self, job: Job) -> Job:
        """Return the job with these arguments."""
        return msgspec.structs.replace(job, arguments=msgspec.to_builtins(self))

    @classmethod
    def from_job(cls, job: Job) -> Self:
        return msgspec.convert(job.arguments, cls)

    @classmethod
    def read_result(cls, report: DoneReport) -> R_co:
        """Decode the result of the job."""
        (result_type,) = get_args(cls.__orig_bases__[0])
        return cast("R_co", msgspec.convert(report.result, result_type))


class EraseResult(msgspec.Struct):
    """The result of erasing records from a sink.

    `records`: how many were deleted. `remains`: the places in which the sink's own state still has a value.
    """

    records: int
    remains: list[str]


class EraseJob(JobCall[EraseResult]):
    """Delete records from the sink with this index."""

    kind: ClassVar[str] = JobKind.ERASE

    sink: int
    erasure: Erasure


class DiscardRunJob(JobCall[None]):
    """Remove what a run has staged in the sink with this index. `created_ms`: see `TaskPast`."""

    kind: ClassVar[str] = JobKind.DISCARD_RUN

    sink: int
    run: str
    generation: int
    created_ms: tuple[int, ...]


class ReleaseReplicationSlotJob(JobCall[None]):
    """See `FollowsLog.release`."""

    kind: ClassVar[str] = JobKind.RELEASE_SLOT

    owner: str
    slot: str


class MeasureReplicationSlotJob(JobCall[SlotSize | None]):
    """See `FollowsLog.measure_slot`."""

    kind: ClassVar[str] = JobKind.MEASURE_SLOT

    owner: str
    slot: str


class TargetReplicationSlot(msgspec.Struct, kw_only=True):
    """The replication slot of a target. `size`: None if it has none. `problem`: its source was not reached."""

    target: str
    is_missing: bool
    size: SlotSize | None = None
    problem: str = ""


class ReplicationSlotsJob(JobCall[list[TargetReplicationSlot]]):
    """Drop the replication slots of all targets, or measure those that are not being read."""

    kind: ClassVar[str] = JobKind.TARGET_SLOTS

    created_ms: int
    drops: bool


class LogRetentionJob(JobCall[float | None]):
    """See `FollowsLog.measure_retention`."""

    kind: ClassVar[str] = JobKind.LOG_RETENTION


class ReceiveJob(JobCall[None]):
    """Receive records. `earlier_specs`: the specs, as JSON, under which the site may have collected them."""

    kind: ClassVar[str] = JobKind.RECEIVE

    earlier_specs: list[str] = []
