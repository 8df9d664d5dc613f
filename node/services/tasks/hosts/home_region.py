"""Chooses the home region of a new task. The first rule that applies decides:

1. The task names a region.
2. A task of this name exists in a region.
3. The source names a host, and all files are on shared roots: the region nearest to that host, if it answers.
4. The region of the node that was asked.

A task with `on_partition = "pause"` goes only to a region with enough replicas for it.

One node of each region measures the time of a TCP connect to the host, and sends nothing. The address must pass the
rules of `plugins.shared.network.net`. A submit does not wait for the measurement, so rule 4 decides for the first task
of a new host.
"""

import asyncio
import contextlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cachetools import FIFOCache
from yarl import URL

from node.base.calls import Call, handles
from node.base.problems import Refused
from node.core.machine import Core
from node.runtime.calls import Rpc
from node.services.tasks.storage.replicas import Replicas
from node.spec.check import CheckedSpec
from node.spec.rules import MIN_PAUSE_REPLICAS
from plugins.shared.network.net import NetworkRules

HostPort = tuple[str, int]

CONNECT_TIMEOUT = 1.0
"""Seconds; a server that takes longer is not near."""
MEASURE_INTERVAL = 300.0
"""Seconds after which a server still in use is measured again. Routes seldom change."""
MAX_SERVERS = 512
NEARER_SHARE = 0.8
"""Another region is nearer when it needs less than this share of this region's time,"""
MIN_GAIN = 0.005
"""and at least this many seconds less."""


class MeasureLatency(Call[float | None], name="nearness"):
    """Any node -> one node of each region. Answer: the seconds of a TCP connect, or None if it fails."""

    host: str
    port: int


@dataclass(eq=False, repr=False)
class LatencyProbe:
    rules: NetworkRules

    @handles
    async def measure_latency(self, call: MeasureLatency) -> float | None:
        """Time one TCP connect, without the name look-up. Returns None if it fails, times out or is not allowed."""
        with contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(CONNECT_TIMEOUT):
                for _, _, _, _, (address, *_) in await asyncio.get_running_loop().getaddrinfo(call.host, call.port):
                    if self.rules.find_block_reason(str(address)) is None:
                        began = time.monotonic()
                        _, writer = await asyncio.open_connection(str(address), call.port)
                        elapsed = time.monotonic() - began
                        writer.close()
                        return elapsed
        return None


class NearestRegions:
    """The region nearest to each server, as last measured. `run` measures the servers that were asked for."""

    def __init__(self, core: Core, rpc: Rpc) -> None:
        self._core = core
        self._rpc = rpc
        self._known = FIFOCache[HostPort, tuple[str, float]](MAX_SERVERS)
        """The region, and until when it is valid."""
        self._due: asyncio.Queue[HostPort] = asyncio.Queue()

    def get_region(self, server: HostPort) -> str:
        """Return the nearest region, or this node's if the server is not measured yet. Queue a measurement if due."""
        region, until = self._known.get(server, (self._core.config.region, float("-inf")))
        if until <= self._core.now:
            self._cache_region(server, region)
            self._due.put_nowait(server)
        return region

    async def run(self) -> None:
        while True:
            server = await self._due.get()
            if server in self._known:  # newer servers may have displaced it
                self._cache_region(server, await self._measure_regions(server))

    def _cache_region(self, server: HostPort, region: str) -> None:
        self._known[server] = region, self._core.now + MEASURE_INTERVAL

    async def _measure_regions(self, server: HostPort) -> str:
        """Ask one ready node of each region, all at once."""
        ownership = self._core.ownership
        own = self._core.config.region
        probes = {own: self._core.me}
        for node in sorted(ownership.get_live_nodes()):
            if ownership.is_node_ready(node):
                probes.setdefault(ownership.members[node].meta.region, node)
        answers = await self._rpc.call_all(probes.values(), MeasureLatency(*server))
        return choose_nearest_region(own, {region: answers[node] for region, node in probes.items()})


@dataclass(eq=False, repr=False)
class HomeRegions:
    core: Core
    replicas: Replicas
    nearest: NearestRegions

    async def choose_region(self, specs: Sequence[CheckedSpec], *, tied: bool = False) -> str:
        """Apply the rules of this module. `tied`: the tasks need folders of this machine."""
        own = self.core.config.region
        if pin := get_pinned_region(specs):
            return pin
        if not self.replicas.routes.list_other_regions():
            return own

        name = specs[0].name
        tenant = specs[0].tenant
        if name is not None:
            with contextlib.suppress(Refused):
                if "." in name:
                    for region in (await self.replicas.find_sink_tasks(name.partition(".")[0], tenant)).values():
                        return region
                elif (task := await self.replicas.find_named_task(name, tenant)) is not None:
                    return task.region

        server = None if tied else find_common_server(specs)
        nearest_region = own if server is None else self.nearest.get_region(server)
        # The measurement may be minutes old, and the region may have been cut off since.
        is_answering = nearest_region in self.core.ownership.regions.answering
        return nearest_region if is_answering and self._has_enough_voters(nearest_region, specs) else own

    def _has_enough_voters(self, region: str, specs: Sequence[CheckedSpec]) -> bool:
        """Check whether the region has the replicas that its tasks with `on_partition = "pause"` need."""
        pauses = any(checked.spec.on_partition == "pause" for checked in specs)
        return not pauses or self.core.count_voters(region) >= MIN_PAUSE_REPLICAS


def get_pinned_region(specs: Sequence[CheckedSpec]) -> str | None:
    """Return the region that all specs name; None if they name none, or several."""
    region = specs[0].spec.placement.region
    if region is None or any(checked.spec.placement.region != region for checked in specs):
        return None
    return region


def find_common_server(specs: Sequence[CheckedSpec]) -> HostPort | None:
    """Return the host and port that all specs collect from; None if they name none, or several."""
    servers = {_parse_server(checked.spec.source.get("url")) for checked in specs}
    return servers.pop() if len(servers) == 1 else None


def _parse_server(url: object) -> HostPort | None:
    with contextlib.suppress(ValueError):
        parsed = URL(url) if isinstance(url, str) else URL()
        if parsed.host and parsed.port:
            return parsed.host, parsed.port
    return None


def choose_nearest_region(own_region: str, seconds: Mapping[str, float | None]) -> str:
    """Return the fastest region, if it is clearly faster than `own_region`; otherwise `own_region`."""
    known = sorted((time, region) for region, time in seconds.items() if time is not None)
    if not known:
        return own_region
    best, region = known[0]
    own_seconds = seconds.get(own_region)
    if own_seconds is None or (best < NEARER_SHARE * own_seconds and own_seconds - best >= MIN_GAIN):
        return region
    return own_region
