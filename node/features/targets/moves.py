"""Decides when a shard moves to another host, because one of its targets may fail only on this one.

A failure of a target never fails its shard. The shard stops instead, with that fault in its report, and the steward
leases it elsewhere. The status of each target counts the moves that it has caused, so a target that is down for every
host ends within its attempts.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from node.core.protocol.jobs import ReportT
from node.execution.host.job_info import JobInfo
from node.features.targets.model import TargetStatus

DEFAULT_ATTEMPTS = 3
MOVE_MEMORY = 900.0
"""Seconds after which a followed target may move its shard again. Each move interrupts the other targets."""


def count_allowed_moves(info: JobInfo) -> int:
    hosts: int = info.job.hints.get("nodes", 1)  # the eligible ones
    return min(hosts, info.spec.retry.attempts or DEFAULT_ATTEMPTS) - 1


def should_move(info: JobInfo, status: TargetStatus) -> bool:
    """Check whether the next attempt at a target that has just failed belongs on another host."""
    return status.fault is not None and status.fault.may_be_local and status.moves < count_allowed_moves(info)


def forget_earlier_run(info: JobInfo, status: TargetStatus) -> TargetStatus:
    """Give a target all its attempts again, unless its status is from the current run."""
    if (status.run, status.attempt_ms) == (info.job.key.run, info.job.load_ms):
        return status
    return replace(status, moves=0, has_given_up=False)


def add_local_failure(report: ReportT, statuses: Iterable[TargetStatus]) -> ReportT:
    """Give the report the first failure that may lie with the host, if there is one."""
    for status in statuses:
        if status.fault is not None and status.fault.may_be_local:
            return replace(report, error=status.error, fault=status.fault)
    return report
