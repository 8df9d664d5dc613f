"""Batches: named sets of one-off tasks, which an application watches and steers as a whole."""

import hashlib
import re
from datetime import datetime
from typing import Literal

import msgspec

BatchState = Literal["pending", "running", "paused", "finished"]
_GENERATED_NAME = re.compile(r"bulk-[0-9a-f]{12}")


def derive_batch_name(key: str) -> str:
    """Name the batch of a bulk submit that states none. `key`: its Idempotency-Key."""
    return f"bulk-{hashlib.blake2b(key.encode(), digest_size=6).hexdigest()}"


def is_generated_batch(name: str) -> bool:
    """Check whether `derive_batch_name` has made the name. Such a batch refuses no task, but may leave it out."""
    return _GENERATED_NAME.fullmatch(name) is not None


class BatchFailure(msgspec.Struct, kw_only=True):
    """The tasks of a batch that have failed for the same cause.

    Attributes:
        cause: The cause, which the filter `error` of a list of tasks accepts.
        tasks: The number of these tasks.
        example: The id of one of them.
        summary: The error of that task.

    """

    cause: str
    tasks: int
    example: str
    summary: str = ""


class BatchWarning(msgspec.Struct, kw_only=True):
    """The `tasks` of a batch that have ended with a warning of one `cause`.

    `example` is the id of one of them, and `summary` is its warning.
    """

    cause: str
    tasks: int
    example: str
    summary: str


class BatchRejection(msgspec.Struct, kw_only=True):
    """The `rows` that `tasks` of a batch have rejected for one `cause`, and still keep as dead letters.

    `example` is the id of one of these tasks, and `summary` is the reason for one of its rows.
    """

    cause: str
    rows: int
    tasks: int
    example: str
    summary: str


class BatchOutage(msgspec.Struct, kw_only=True):
    """The `tasks` of a batch that wait for one `cause`: a source or a sink is unavailable, or refuses the login.

    They fail at `gives_up_at` at the latest. `summary` has the cause, the time and the last error.
    """

    cause: str
    tasks: int = 0
    since: datetime
    gives_up_at: datetime
    summary: str
    remedy: str


class BatchStatus(msgspec.Struct, kw_only=True):
    """The progress of a batch, which is a named set of tasks that run once.

    Attributes:
        name: The name of the batch.
        tenant: The tenant that owns it.
        state: `"finished"` if all its tasks have ended and the counts are complete, and `"paused"` if all remaining
            tasks are paused. It is `"pending"` if no task runs and none has ended in the last 30 seconds, and otherwise
            `"running"`.
        tasks: The number of its tasks in each state. Deleted tasks are not counted.
        total: The number of all its tasks.
        complete: False if a part of the mesh has not answered, so that the batch may have more tasks.
        records: The number of rows that its ended tasks have written.
        rate: The number of tasks that have recently ended per second.
        eta_s: The seconds that the remaining tasks need at that rate. It is null during an outage.
        created_at: When the batch was created.
        finished_at: When its last task ended, if it has finished.
        cancelled_at: When the whole batch was last cancelled or deleted. Cancelling only some of its tasks does not
            count.
        outages: The unavailable sources and sinks for which tasks wait, the most common cause first.
        failures: The failed tasks by cause, the most common first.
        rejections: The dead letters by cause, the most common first.
        warnings: The warnings of ended tasks by cause, the most common first.
        records_per_s: The rows that the recently ended tasks have written per second.
        hosts: The names of the nodes that run its tasks now, or have recently done so. It is empty once the batch has
            finished.

    """

    name: str
    tenant: str
    state: BatchState
    tasks: dict[str, int]
    total: int
    complete: bool
    records: int = 0
    rate: float | None = None
    eta_s: float | None = None
    created_at: str
    finished_at: str | None = None
    cancelled_at: str | None = None
    outages: list[BatchOutage] = []
    failures: list[BatchFailure] = []
    rejections: list[BatchRejection] = []
    warnings: list[BatchWarning] = []
    records_per_s: float | None = None
    hosts: list[str] = []

    @property
    def outcome(self) -> str:
        """The state as it is shown to people: `"cancelled"` for a batch that has finished because it was cancelled."""
        cancelled = self.tasks.get("cancelled", 0)
        is_cancelled = cancelled > 0 and (self.cancelled_at is not None or cancelled == self.total)
        return "cancelled" if self.state == "finished" and is_cancelled else self.state


class BatchList(msgspec.Struct, kw_only=True):
    """Batches, the unfinished ones first, and then the newest. `complete`: as in each batch."""

    items: list[BatchStatus]
    complete: bool = True
