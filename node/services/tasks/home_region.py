"""Chooses the home region of a new task. The first rule that applies decides:

1. The task names a region.
2. A task of this name exists in a region.
3. The source names a host, and all files are on shared roots: the region nearest to that host.
4. The region of the node that was asked.

A task with `on_partition = "pause"` goes only to a region with enough replicas for it.

One node of each region measures the time of a TCP connect to the host, and sends nothing. The address must pass the
rules of `plugins.net`. A submit does not wait for the measurement, so rule 4 decides for the first task of a new host.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from yarl import URL

from collect_node.schema.spec import MAX_SINKS
from node.core.machine import Core
from node.problems import Refused
from node.runtime.calls import Routes, Rpc, at_once
from node.spec.check import Checked
from node.spec.rules import PAUSE_NEEDS
from plugins.net import NetworkRules
from sharding.ids import TaskId, batch_name
from sharding.slots import slot_in, slot_of, task_digest

Target = tuple[str, int]
"""Host and port."""

WITHIN = 1.0
"""Seconds; a target that takes longer is not near."""
MEASURED_EVERY = 300.0
"""Seconds after which a target still in use is measured again. Routes seldom change."""
MAX_TARGETS = 512
CLEARLY = 0.8
"""Another region is nearer when it needs less than this share of this region's time,"""
GAIN = 0.005
"""and at least this many seconds less."""


class LatencyProbe:
    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules

    async def operation(self, arguments: dict[str, Any]) -> float | None:
        """For another node: the connect time to `host`, `port`, in seconds."""
        return await self.seconds(str(arguments["host"]), int(arguments["port"]))

    async def seconds(self, host: str, port: int) -> float | None:
        """The duration of one TCP connect; None if it fails, times out or is not allowed."""
        with contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(WITHIN):
                return await self._measure(host, port)
        return None

    async def _measure(self, host: str, port: int) -> float | None:
        """The name is looked up before the clock starts."""
        loop = asyncio.get_running_loop()
        for _, _, _, _, (address, *_) in await loop.getaddrinfo(host, port):
            if self._rules.refusal(str(address)) is None:
                began = time.monotonic()
                _, writer = await asyncio.open_connection(str(address), port)
                found = time.monotonic() - began
                writer.close()
                return found
        return None


class NearestRegions:
    """The region nearest to each target, as last measured. `run` measures the targets that were asked for."""

    def __init__(self, core: Core, rpc: Rpc) -> None:
        self._core, self._rpc = core, rpc
        self._known: dict[Target, tuple[str, float]] = {}
        """The region, and until when it is valid. The oldest entries come first."""
        self._due: asyncio.Queue[Target] = asyncio.Queue()

    def region(self, target: Target) -> str:
        """The nearest region, or this node's if the target is not measured yet. Queues a measurement when due."""
        region, until = self._known.get(target, (self._core.config.region, float("-inf")))
        if until <= self._core.now:
            self._keep(target, region)
            self._due.put_nowait(target)
        return region

    async def run(self) -> None:
        while True:
            target = await self._due.get()
            if target in self._known:  # newer targets may have displaced it
                self._keep(target, await self._measure(target))

    def _keep(self, target: Target, region: str) -> None:
        self._known.pop(target, None)
        self._known[target] = region, self._core.now + MEASURED_EVERY
        if len(self._known) > MAX_TARGETS:
            del self._known[next(iter(self._known))]

    async def _measure(self, target: Target) -> str:
        """One ready node of each region is asked, all at once."""
        ownership, own = self._core.ownership, self._core.config.region
        asked = {own: self._core.me}
        for node in sorted(ownership.live()):
            if ownership.ready(node):
                asked.setdefault(ownership.members[node].meta.region, node)
        arguments = {"host": target[0], "port": target[1]}
        answers = await self._rpc.call_all(asked.values(), "nearness", arguments)
        return nearest(own, {region: answers[node] for region, node in asked.items()})


AskSlot = Callable[[int, str, dict[str, Any]], Awaitable[Any]]
"""(slot, operation, arguments): asks a replica of the slot."""


class HomeRegions:
    def __init__(self, core: Core, routes: Routes, nearest: NearestRegions) -> None:
        self.core, self.routes, self._nearest = core, routes, nearest

    async def home(self, specs: Sequence[Checked], ask: AskSlot, *, tied: bool = False) -> str:
        """`tied`: the tasks need folders of this machine."""
        own = self.core.config.region
        if pin := pinned(specs):
            return pin
        elsewhere = self.routes.elsewhere()
        if not elsewhere:
            return own
        name, tenant = specs[0].name, specs[0].tenant
        if name is not None:
            with contextlib.suppress(Refused):
                if "." in name:
                    for region in (await self.sinks(name.partition(".")[0], tenant, ask)).values():
                        return region
                elif (task := await self.named(name, tenant, ask)) is not None:
                    return task.region
        target = None if tied else target_of(specs)
        found = own if target is None else self._nearest.region(target)
        return found if self._may_vote(found, specs) else own

    def _may_vote(self, region: str, specs: Sequence[Checked]) -> bool:
        """Whether the region has the replicas that its tasks with `on_partition = "pause"` need."""
        pauses = any(checked.spec.on_partition == "pause" for checked in specs)
        return not pauses or self.core.voters_in(region) >= PAUSE_NEEDS

    async def named(self, name: str, tenant: str, ask: AskSlot) -> TaskId | None:
        """The task with this name. All regions are asked at once, because each is far away. This node's region takes
        precedence. Raises Refused if no region has the task and at least one could not answer.
        """
        digest = task_digest(tenant, name)
        slot = slot_of(digest, self.core.config.slots)
        regions = (self.core.config.region, *self.routes.elsewhere())
        tasks = [TaskId(slot_in(region, slot), batch_name(digest), 0) for region in regions]
        unsaid: Refused | None = None
        async with at_once(*(_has(ask, task) for task in tasks)) as answers:
            for task, answer in zip(tasks, answers, strict=True):
                try:
                    if await answer:
                        return task
                except Refused as refused:
                    unsaid = refused
        if unsaid is not None:
            raise unsaid
        return None

    async def sinks(self, name: str, tenant: str, ask: AskSlot) -> dict[str, str]:
        """The tasks that were made for the `sinks` of this one: name -> region. They share its slot. Raises Refused."""
        slot = slot_of(task_digest(tenant, name), self.core.config.slots)
        slots = [slot_in(region, slot) for region in (self.core.config.region, *self.routes.elsewhere())]
        wanted = {"tenant": tenant, "name": name, "limit": MAX_SINKS}
        answers = await asyncio.gather(*(ask(one, "query", {**wanted, "slots": [one]}) for one in slots))
        found = sorted((task["name"], task["region"]) for answer in answers for task in answer)
        return {sink: region for sink, region in found if sink.startswith(f"{name}.")}


async def _has(ask: AskSlot, task: TaskId) -> bool:
    """Whether the task exists. Raises Refused if that is unknown."""
    try:
        await ask(task.slot, "task", {"id": str(task)})
    except Refused as refused:
        if refused.problem.status != 404:
            raise
        return False
    return True


def pinned(specs: Sequence[Checked]) -> str | None:
    """The region that all specs name; None if they name none, or several."""
    named = {checked.spec.placement.region for checked in specs}
    return named.pop() if len(named) == 1 else None


def target_of(specs: Sequence[Checked]) -> Target | None:
    """The host and port that all specs collect from; None if they name none, or several."""
    found = {_target(checked.spec.source.get("url")) for checked in specs}
    return found.pop() if len(found) == 1 else None


def _target(url: object) -> Target | None:
    with contextlib.suppress(ValueError):
        parsed = URL(url) if isinstance(url, str) else URL()
        if parsed.host and parsed.port:
            return parsed.host, parsed.port
    return None


def nearest(own: str, seconds: Mapping[str, float | None]) -> str:
    """The fastest region, if it is clearly faster than `own`; otherwise `own`."""
    known = sorted((time, region) for region, time in seconds.items() if time is not None)
    if not known:
        return own
    best, region = known[0]
    mine = seconds.get(own)
    if mine is None or (best < CLEARLY * mine and mine - best >= GAIN):
        return region
    return own
