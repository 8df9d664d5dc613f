"""Tracks the endpoints that fail on this node, so that the failure of one task spares the others the same timeout.

An *endpoint* is what a source or a sink works with: a plugin and its server, connection or function. It is known by a
digest that includes the tenant, so one tenant's failures never move the work of another. The executor announces its
failing endpoints in `HeldJobs`. They are only hints for `avoidance`, and a restart forgets them.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import NamedTuple

from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import Job, JobKind, JobReport
from node.core.protocol.messages import EndpointFailure
from node.core.scheduling.fault_hosts import find_remote_sink, get_local_fault, has_worked
from node.spec.effective import decode_spec
from node.spec.streams import list_all_transforms

MIN_BACKOFF = 120.0
MAX_BACKOFF = 900.0
"""The range of seconds for which a host is avoided. The time doubles whenever the host fails again afterwards."""
FORGET_AFTER = 8 * 86_400.0
"""Seconds after which a failure at an endpoint is forgotten. This is long enough for a weekly schedule."""
MAX_ENDPOINTS = 32
"""The number of failing endpoints that a node remembers. Each adds about 30 bytes to a message to every peer."""

_ADDRESS_OPTIONS = (
    "plugin",
    "connection",
    "url",
    "host",
    "port",
    "brokers",
    "endpoint",
    "function",
    "program",
    "proxy",
)
_SERVER = re.compile(r"[\w+]+://(?:[^/?#]*@)?([^/?#]*)")


def list_endpoints(tenant: str, spec: TaskSpec, side: str = "") -> list[int]:
    """Return the digests of a task's endpoints. An endpoint is a plugin with its server, connection or function.

    If `side` is "source" or "sink", the list has only the digest of that side. Otherwise it has three: for the source,
    for the sinks, and for all plugins together. The last one stands for errors that belong to neither side.
    """
    if side == "source":
        return [_hash_tables(tenant, [spec.source])]
    if side == "sink":
        return [_hash_tables(tenant, spec.sink)]
    everything = [spec.source, *spec.sink, *list_all_transforms(spec)]
    return [_hash_tables(tenant, tables) for tables in ([spec.source], spec.sink, everything)]


def _hash_tables(tenant: str, tables: Iterable[PluginTable]) -> int:
    parts = [tenant]
    for table in tables:
        for name, value in sorted(table.items()):
            server = _SERVER.match(value) if isinstance(value, str) else None
            if server:
                parts.append(server[1])
            elif name in _ADDRESS_OPTIONS:
                parts.append(repr(value))
    return int.from_bytes(hashlib.blake2b(ascii(parts).encode(), digest_size=7).digest())


class _Failure(NamedTuple):
    at: float
    backoff: float


class FailingEndpoints(dict[int, _Failure]):
    """The endpoints whose last job on this node has failed for a reason that may lie with the host, oldest first.

    An endpoint is a plugin with its server, connection or function. The keys are the digests of `list_endpoints`.
    """

    def record_report(self, job: Job, report: JobReport, *, started: float, now: float) -> None:
        """Add the endpoint at which a job has failed, or remove the endpoints at which it has worked."""
        if job.key.kind == JobKind.STEPS:  # they have programs and servers of their own
            return
        fault = get_local_fault(report)
        if fault is None:
            if self and has_worked(report, job.resume):
                self.record_success(job, started)
            return

        spec = decode_spec(job.spec)
        arose_here = fault.host in ("", job.host) and find_remote_sink(fault, spec, job.sink_nodes) is None
        if arose_here:
            self._add_failure(list_endpoints(job.tenant, spec, fault.side)[-1], now)

    def record_success(self, job: Job, started: float) -> None:
        side = "sink" if job.key.kind == JobKind.PUBLISH else ""
        for endpoint in list_endpoints(job.tenant, decode_spec(job.spec), side):
            # A connection that was open before the failure says nothing about new ones.
            if endpoint in self and self[endpoint].at <= started:
                del self[endpoint]

    def _add_failure(self, endpoint: int, now: float) -> None:
        at, backoff = self.pop(endpoint, (now, MIN_BACKOFF))
        if now >= at + backoff:
            backoff = min(2 * backoff, MAX_BACKOFF)
        self[endpoint] = _Failure(now, backoff)
        if len(self) > MAX_ENDPOINTS:
            del self[next(iter(self))]

    def forget(self, endpoints: Iterable[int]) -> None:
        for endpoint in endpoints:
            self.pop(endpoint, None)

    def announce(self, now: float) -> list[EndpointFailure]:
        """Forget the failures older than `FORGET_AFTER`, and return the others with their age and backoff."""
        self.forget([endpoint for endpoint, failure in self.items() if now - failure.at > FORGET_AFTER])
        return [EndpointFailure(endpoint, now - at, backoff) for endpoint, (at, backoff) in self.items()]
