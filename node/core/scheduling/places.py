"""Counts the places that the short jobs of a node occupy. A node has `concurrency` places.

A job takes one place, because nothing else limits the load on its server. But jobs with a `rate_key` share a place:
their key protects the server, and a slow API reaches its stated rate only with many open requests. Only memory limits
them, so fewer share a place if they have recently read much. A job that never ends takes no place.
"""

import math

from node.core.protocol.jobs import Job, JobKind
from node.spec.effective import decode_spec

SHORT_KINDS = (JobKind.SOLO, JobKind.PUBLISH)
"""The kinds of jobs that count as short. A node limits them separately from all others; see `Places`."""
MAX_JOBS_PER_PLACE = 8
PLACE_BYTES = 512 << 10
"""The bytes that the jobs which share one of a node's `Places` may read together.

Their rows take about ten times as much memory.
"""
SIZE_DECAY = 0.95
"""The factor by which the remembered size of a large job shrinks with each later job."""


class Places:
    """Counts the short jobs (solo and publishing jobs) of one executor, and the places that they occupy.

    A place is one unit of the node's `concurrency`. A job takes one, but several jobs with a `rate_key` may share it,
    and a job that never ends takes none. `jobs` is the number of jobs.
    """

    def __init__(self) -> None:
        self.jobs = 0
        self._plain_jobs = 0
        self._keyed_jobs = 0
        self._job_bytes = float(PLACE_BYTES)
        """The most bytes that a job with a `rate_key` has recently read. Until one has ended, jobs count as large."""

    @property
    def keyed_jobs_per_place(self) -> int:
        return max(1, int(PLACE_BYTES / self._job_bytes))

    @property
    def taken(self) -> int:
        return self._plain_jobs + math.ceil(self._keyed_jobs / self.keyed_jobs_per_place)

    def add_jobs(self, job: Job, count: int = 1) -> None:
        """Count jobs of the same shape as this one. A negative `count` removes them."""
        if job.key.kind not in SHORT_KINDS:
            return
        self.jobs += count
        if _is_endless(job):
            return
        if _has_rate_key(job):
            self._keyed_jobs += count
        else:
            self._plain_jobs += count

    def record_size(self, job: Job, size: int, count: int = 1) -> None:
        """Record that jobs like this one have read `size` bytes each, which decides how many may share a place.

        Only jobs with a `rate_key` count.
        """
        if _has_rate_key(job):
            self._job_bytes = max(size, self._job_bytes * SIZE_DECAY**count, PLACE_BYTES / MAX_JOBS_PER_PLACE)

    def forget_sizes(self) -> None:
        """Forget the measured job size if no job with a `rate_key` is running. Call it periodically.

        The sizes in a backlog that has ended say nothing about the next backlog.
        """
        if not self._keyed_jobs:
            self._job_bytes = PLACE_BYTES


def _has_rate_key(job: Job) -> bool:
    return job.key.kind == JobKind.SOLO and bool(decode_spec(job.spec).limits.rate_key)


def _is_endless(job: Job) -> bool:
    return job.key.kind == JobKind.SOLO and decode_spec(job.spec).source.get("idle_timeout") == "never"
