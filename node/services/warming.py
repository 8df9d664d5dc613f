"""Prepares nodes for scheduled runs that are about to start.

A job of the kind "warm" starts a worker, loads the plugins and lets the source connect. It has no lease and leaves no
fact. If it fails, or is lost, the run does the same work itself.
"""

import asyncio
import itertools
from collections.abc import Iterator

from gossip.identity import NodeId
from node.calls import Call, find_handlers, handles
from node.clock import boottime, wall_ms
from node.core.protocol.jobs import Job, JobKey
from node.core.scheduling.task import LiveTask
from node.service import Host, Service
from sharding.ownership import NO_TOKEN

AHEAD = 8.0
"""Seconds before a run, at most. Many servers soon close a connection that brings no request."""
EVERY = 4.0
"""Seconds between two searches. Each search covers a window of this length."""
MOST = 16
"""Tasks for each search. If more start together, the first ones have loaded the plugins for them."""


class WarmUp(Call[None], name="warm"):
    """Steward -> a node: prepare for a run of this task. Answered at once."""

    task: str
    tenant: str
    spec: bytes


class Warming(Service):
    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.calls = find_handlers(self)

    async def run(self) -> None:
        while True:
            await asyncio.gather(asyncio.sleep(EVERY), *map(self._tell, itertools.islice(self._near(), MOST)))

    def _near(self) -> Iterator[LiveTask]:
        table, latest, now_ms = self.host.core.table, boottime() + AHEAD, wall_ms()
        for work in table.tasks.values():
            waits = work.run is None and work.wake_at <= latest and work.scheduled and not work.desired.paused
            allowed = waits and table.may_run(work) and not self.host.quotas.exhausted(work.tenant)
            if allowed and AHEAD - EVERY < work.until_next(now_ms) <= AHEAD:
                yield work

    async def _tell(self, work: LiveTask) -> None:
        await self.host.rpc.call_all(self._nodes(work), WarmUp(str(work.id), work.tenant, work.effective.raw))

    def _nodes(self, work: LiveTask) -> list[NodeId]:
        """A steward prefers its own node. Shards are placed by a hash, so they mostly run where they ran last."""
        core, runs = self.host.core, work.facts.runs
        likely = {core.me, *(ended.node for ended in (runs[max(runs)].ended.values() if runs else ()))}
        eligible = core.steward.leasing.eligible(work.needs)
        return [node for node in eligible if node in likely] or eligible[:1]

    @handles
    async def _warm_up(self, call: WarmUp) -> None:
        key = JobKey(call.task, "", "warm")
        self.host.driver.start_job(Job(key=key, tenant=call.tenant, spec=call.spec, token=NO_TOKEN))
