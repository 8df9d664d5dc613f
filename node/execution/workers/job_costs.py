"""Measures the CPU time of the jobs in bundles, so that cheap ones fill one worker before the next.

The jobs in one worker share their commits, their messages and the caches of the processor. So 256 small tasks cost much
less in one worker than in eight. Jobs that are expensive, or not measured yet, are spread evenly instead.
"""

from collections import Counter

import msgspec
from cachetools import LRUCache

from collect_node.schema.spec import DEFAULT_PRIORITY, TaskSpec
from node.spec.shape_keys import derive_shapes
from plugins.http.session import CONNECTIONS_PER_HOST

FULL_WORKER_SECONDS = 0.1
"""The CPU time that the open jobs of a worker may need together, before another worker gets some."""
CPU_RESOLUTION = 0.01
"""The steps in which the system counts the CPU seconds of a process."""
MAX_KEYED_LOAD = 256
"""A worker's share of the jobs with a `rate_key` on a full node. Other jobs would wait for its connections instead."""
MAX_KINDS = 256


def describe_kind(tenant: str, spec: TaskSpec) -> bytes:
    """Return what the tasks of about the same cost have in common: their tenant and shape, whatever their priority."""
    [shape] = derive_shapes([msgspec.json.encode(msgspec.structs.replace(spec, priority=DEFAULT_PRIORITY))])
    return tenant.encode() + shape


class JobCosts:
    """The recent CPU time of one job of each kind.

    Only the time of all workers together is known. So a kind is measured only while most of the jobs that end are its
    own, and it is then charged for all the others that run.
    """

    def __init__(self) -> None:
        self._seconds = LRUCache[bytes, float](MAX_KINDS)
        self._ended = Counter[bytes]()
        self._measured_cpu = 0.0

    def count_ended_jobs(self, kind: bytes, count: int) -> None:
        self._ended[kind] += count

    def measure_jobs(self, cpu_seconds: float) -> None:
        """Charge the jobs that have ended since the last call. `cpu_seconds`: the time of all workers so far."""
        total = self._ended.total()
        if not total:
            return
        for kind, count in self._ended.items():
            if 2 * count > total:
                self._seconds[kind] = max(cpu_seconds - self._measured_cpu, CPU_RESOLUTION) / count
            else:
                self._seconds.pop(kind, None)
        self._ended.clear()
        self._measured_cpu = cpu_seconds

    def count_full_load(self, kind: bytes, *, has_rate_key: bool) -> int:
        """Return the number of such jobs that one worker takes before the next; 0 if their cost is unknown."""
        if kind not in self._seconds:
            return 0
        most = MAX_KEYED_LOAD if has_rate_key else CONNECTIONS_PER_HOST
        return min(most, int(FULL_WORKER_SECONDS / self._seconds[kind]))
