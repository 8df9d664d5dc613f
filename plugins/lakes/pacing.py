"""Bounds the files that a source of changes replaces, which stay in the bucket for `retention_days`.

Each table has a leaky bucket. A commit adds the bytes of the files that it has replaced, and they drain at the rate
`rewrite_gb_per_day`. While more than `BURST_BYTES` are left, the table's changes wait in staged files. One commit then
applies them all, and rewrites each file at most once.
"""

import datetime as dt
import math
from collections.abc import Mapping

from msgspec.structs import replace

from plugins.lakes.state import TableRecord
from plugins.lakes.table import LakeSinkOptions, TableCommit

BURST_BYTES = 64 << 20
"""Two full files, so that an occasional change does not wait."""
MAX_WAIT_SECONDS = 3600
"""Otherwise scattered changes of a table of 100 GB would wait for weeks."""
_HOUR = 3600


def _compute_rate(options: LakeSinkOptions) -> float:
    """Return the bytes that drain in a second."""
    return math.inf if options.rewrite_gb_per_day == "unlimited" else options.rewrite_gb_per_day * 1e9 / 86400


def compute_wait(record: TableRecord, options: LakeSinkOptions) -> float:
    """Return the seconds after its last commit for which a table takes no other, without `MAX_WAIT_SECONDS`."""
    return max(0, record.replaced_bytes - BURST_BYTES) / _compute_rate(options)


def compute_due_time(record: TableRecord, options: LakeSinkOptions, now: float) -> float:
    """Return when a table takes its next commit, in seconds since the epoch. A clock that was set back ends a wait."""
    wait = min(compute_wait(record, options), MAX_WAIT_SECONDS)
    return record.committed_at + wait if wait and record.committed_at < now + MAX_WAIT_SECONDS else 0


def charge_commit(record: TableRecord, change: TableCommit, options: LakeSinkOptions, now: float) -> TableRecord:
    """Count a commit that a table has taken. The longest wait pays for any number of bytes."""
    left = 0
    if (rate := _compute_rate(options)) < math.inf:
        owed = min(record.replaced_bytes, BURST_BYTES + MAX_WAIT_SECONDS * rate)
        left = max(0, round(owed - max(0, now - record.committed_at) * rate))
    return replace(
        record,
        replaced_bytes=left + sum(file.size for file in change.removed),
        added_bytes=record.added_bytes + sum(file.size for file in change.added),
        committed_at=now,
    )


def add_written_bytes(hourly: Mapping[int, int], size: int, now: float) -> dict[int, int]:
    """Return `TaskState.hourly_bytes` with more bytes in this hour, and without the hours before the last 24."""
    hour = int(now // _HOUR)
    recent = {earlier: count for earlier, count in hourly.items() if earlier > hour - 24}
    return recent | {hour: recent.get(hour, 0) + size}


def explain_wait(label: str, others: int, due_at: float, options: LakeSinkOptions) -> str:
    """Say why a table waits. `others`: the number of further tables that do."""
    until = dt.datetime.fromtimestamp(due_at, dt.UTC)
    if others > 1:
        more = f" ({others:,} more tables wait too)"
    elif others == 1:
        more = " (another table waits too)"
    else:
        more = ""
    return (
        f"the changes of {label} wait until {until:%H:%M:%S} UTC{more}, because its commits would rewrite more than "
        f"{options.rewrite_gb_per_day:g} GB of files a day; for fresher data, raise rewrite_gb_per_day of the sink"
    )
