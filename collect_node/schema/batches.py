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
    """The `tasks` of a batch that have failed for one `cause`, which the filter `error` takes.

    `example` is the id of one of them, and `summary` is its error.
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
    """How far a batch is.

    - `state`: "finished" only if all its tasks have ended and the counts are complete. "paused" if all others are.
      "pending" if no task runs, and none has ended in the last 30 seconds.
    - `tasks`: the number of its tasks in each state, and `total` their sum. Deleted tasks are not counted.
    - `complete`: false if a part of the mesh has not answered, so that the batch may have more tasks.
    - `records`: the rows that its ended tasks have written.
    - `rate`: the tasks that have recently ended per second, and `eta_s` the seconds that the rest needs at that rate.
      There is no `eta_s` during an outage.
    - `records_per_s`: the rows that those tasks have written per second.
    - `hosts`: the names of the nodes that run its tasks now, or have recently done so. Empty once it has finished.
    - `cancelled_at`: when the whole batch was last cancelled or deleted. Cancelling some of its tasks does not count.
    - `outages`, `failures`, `rejections`, `warnings`: the most common causes first.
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


class BatchList(msgspec.Struct, kw_only=True):
    """Batches, the unfinished ones first, and then the newest. `complete`: as in each batch."""

    items: list[BatchStatus]
    complete: bool = True
