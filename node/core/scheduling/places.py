"""Counts the places that the short jobs of a node occupy. A node has `concurrency` places.

A job takes one place, because nothing else limits the load on its server. But jobs with a `rate_key` share a place:
their key protects the server, and a slow API reaches its stated rate only with many open requests. Only memory limits
them, so fewer share a place if they have recently read much. A job that never ends takes no place.

Requests to an API also share a place while they end quickly, if the connections of the workers limit the load on its
server anyway. Many small tasks together are cheaper than a few, and a node holds only as many as it runs in a moment.
"""

import math

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKind
from node.spec.effective import decode_spec
from plugins.catalog.traits import get_traits

SHORT_KINDS = (JobKind.SOLO, JobKind.PUBLISH)
"""The kinds of jobs that count as short. A node limits them separately from all others; see `Places`."""
MAX_JOBS_PER_PLACE = 8
PLACE_BYTES = 512 << 10
"""The bytes that the jobs which share one of a node's `Places` may read together.

Their rows take about ten times as much memory.
"""
SIZE_DECAY = 0.95
"""The factor by which the remembered size of a large job shrinks with each later job."""
MAX_REQUESTS_PER_PLACE = 4
BACKLOG_SECONDS = 0.3
"""The time in which a node should end all the requests that it holds, if they share places. They cannot move."""


class Places:
    """Counts the short jobs (solo and publishing jobs) of one executor, and the places that they occupy.

    A place is one unit of the node's `concurrency`. A job takes one, but several jobs with a `rate_key` may share it,
    and a job that never ends takes none. `jobs` is the number of jobs.

    Args:
        size: The number of places.
        has_few_connections: Whether the workers open no more connections to one host than there are places.

    """

    def __init__(self, size: int, *, has_few_connections: bool = False) -> None:
        self._size = size
        self._has_few_connections = has_few_connections
        self.jobs = 0
        self._plain_jobs = 0
        self._requests = 0
        self._requests_per_place = 1
        self._keyed_jobs = 0
        self._job_bytes = float(PLACE_BYTES)
        """The most bytes that a job with a `rate_key` has recently read. Until one has ended, jobs count as large."""

    def count_jobs_per_place(self, spec: TaskSpec) -> int:
        """Return how many solo jobs like this one may share a place now."""
        if spec.limits.rate_key:
            return self._keyed_jobs_per_place
        return self._requests_per_place if _is_request(spec) else 1

    @property
    def _keyed_jobs_per_place(self) -> int:
        return max(1, int(PLACE_BYTES / self._job_bytes))

    @property
    def taken(self) -> int:
        shared = self._keyed_jobs / self._keyed_jobs_per_place + self._requests / self._requests_per_place
        return self._plain_jobs + math.ceil(shared)

    def add_jobs(self, job: Job, count: int = 1) -> None:
        """Count jobs of the same shape as this one. A negative `count` removes them."""
        if job.key.kind not in SHORT_KINDS:
            return
        self.jobs += count
        if _is_endless(job):
            return
        if _has_rate_key(job):
            self._keyed_jobs += count
        elif job.key.kind == JobKind.SOLO and _is_request(decode_spec(job.spec)):
            self._requests += count
        else:
            self._plain_jobs += count

    def record_size(self, job: Job, size: int, count: int = 1) -> None:
        """Record that jobs like this one have read `size` bytes each, which decides how many may share a place.

        Only jobs with a `rate_key` count.
        """
        if _has_rate_key(job):
            self._job_bytes = max(size, self._job_bytes * SIZE_DECAY**count, PLACE_BYTES / MAX_JOBS_PER_PLACE)

    def record_speed(self, job: Job, size: int, seconds: float) -> None:
        """Record that jobs of a bundle have ended `seconds` after their lease, and have read at most `size` bytes.

        Call it before they are removed. Only requests without a `rate_key` count.
        """
        spec = decode_spec(job.spec)
        if self._has_few_connections and _is_request(spec) and not spec.limits.rate_key:
            in_time = self._requests * BACKLOG_SECONDS / max(seconds, 1e-6) / self._size
            self._requests_per_place = max(1, int(min(in_time, PLACE_BYTES / max(size, 1), MAX_REQUESTS_PER_PLACE)))

    def forget_sizes(self) -> None:
        """Forget the measured size and speed of a kind of job if none is running. Call it periodically.

        The sizes in a backlog that has ended say nothing about the next backlog.
        """
        if not self._keyed_jobs:
            self._job_bytes = PLACE_BYTES
        if not self._requests:
            self._requests_per_place = 1


def _is_request(spec: TaskSpec) -> bool:
    """Check whether a task reads an API through the connections that all tasks of a worker share."""
    return get_traits(spec.source).is_api and not spec.limits.concurrency


def _has_rate_key(job: Job) -> bool:
    return job.key.kind == JobKind.SOLO and bool(decode_spec(job.spec).limits.rate_key)


def _is_endless(job: Job) -> bool:
    return job.key.kind == JobKind.SOLO and decode_spec(job.spec).source.get("idle_timeout") == "never"
