"""Declares the arguments and the results of the jobs that belong to no run, as `node.base.calls` declares calls.

The caller builds the job with `to_job`, and reads its last report with `read_result`. The worker reads the arguments
with `from_job`. The key of the job has the `kind` of its call.
"""

from typing import Any, ClassVar, Generic, Self, cast, get_args

import msgspec

from collect_node._plugin.changes import SlotSize
from collect_node.plugin import Erasure
from node.base.calls import R_co
from node.core.protocol.jobs import DoneReport, Job, JobKind


class JobCall(msgspec.Struct, Generic[R_co]):
    """The base class for the arguments of a job that belongs to no run. Its type parameter is the job's result."""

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

    Attributes:
        records: The number of deleted records.
        remains: The places in which the sink's own state still holds a value of the erased records.

    """

    records: int
    remains: list[str]


class EraseJob(JobCall[EraseResult]):
    """Delete records from the sink with this index."""

    kind: ClassVar[str] = JobKind.ERASE

    sink: int
    erasure: Erasure


class DiscardRunJob(JobCall[None]):
    """Remove what a run has staged in a sink.

    Attributes:
        sink: The index of the sink in the task.
        created_ms: The submission times that identify the task; see `TaskPast`.

    """

    kind: ClassVar[str] = JobKind.DISCARD_RUN

    sink: int
    run: str
    generation: int
    created_ms: tuple[int, ...]


class ReleaseReplicationSlotJob(JobCall[None]):
    """Drop the replication slot of a change stream; see `FollowsLog.release`."""

    kind: ClassVar[str] = JobKind.RELEASE_SLOT

    owner: str
    slot: str


class MeasureReplicationSlotJob(JobCall[SlotSize | None]):
    """Read the size of a replication slot; see `FollowsLog.measure_slot`."""

    kind: ClassVar[str] = JobKind.MEASURE_SLOT

    owner: str
    slot: str


class TargetReplicationSlot(msgspec.Struct, kw_only=True):
    """The state of one target's replication slot.

    Attributes:
        size: The size of the slot; None if the target has none.
        problem: The error, if the target's source could not be reached.

    """

    target: str
    is_missing: bool
    size: SlotSize | None = None
    problem: str = ""


class ReplicationSlotsJob(JobCall[list[TargetReplicationSlot]]):
    """Drop the replication slots of all targets if `drops` is set. Otherwise measure those that are not being read."""

    kind: ClassVar[str] = JobKind.TARGET_SLOTS

    created_ms: int
    drops: bool


class LogRetentionJob(JobCall[float | None]):
    """Ask a database how long it keeps its log of changes; see `FollowsLog.measure_retention`."""

    kind: ClassVar[str] = JobKind.LOG_RETENTION


class ReceiveJob(JobCall[None]):
    """Receive the records that a site delivers.

    Attributes:
        earlier_specs: The earlier specs, as JSON, under which the site may have collected the records.

    """

    kind: ClassVar[str] = JobKind.RECEIVE

    earlier_specs: list[str] = []
