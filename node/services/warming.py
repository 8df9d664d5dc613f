"""Prepares nodes for scheduled runs that are about to start.

A job of the kind "warm" starts a worker, loads the plugins and lets the source connect. It has no lease and leaves no
fact. If it fails, or is lost, the run does the same work itself.
"""

import asyncio
import itertools
from collections.abc import Iterator

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.core.protocol.jobs import Job, JobKey, JobKind
from node.core.scheduling.task import LiveTask
from node.service import Service
from sharding.ownership import NO_TOKEN

LEAD_SECONDS = 8.0
"""Seconds before a run, at most. Many servers soon close a connection that brings no request."""
SEARCH_INTERVAL = 4.0
"""Seconds between two searches. Each search covers a window of this length."""
MAX_TASKS_PER_SEARCH = 16
"""Tasks for each search. If more start together, the first ones have loaded the plugins for them."""


class WarmUp(Call[None], name="warm"):
    """Steward -> a node: prepare for a run of this task. Answered at once."""

    task: str
    tenant: str
    spec: bytes


class WarmingService(Service):
    async def run(self) -> None:
        while True:
            requests = (
                self.host.rpc.call_all(self._predict_nodes(task), WarmUp(str(task.id), task.tenant, task.effective.raw))
                for task in itertools.islice(self._find_upcoming_runs(), MAX_TASKS_PER_SEARCH)
            )
            await asyncio.gather(asyncio.sleep(SEARCH_INTERVAL), *requests)

    def _find_upcoming_runs(self) -> Iterator[LiveTask]:
        """Yield the scheduled tasks whose next run is due in the window of this search, and is allowed to start."""
        scheduler = self.host.core.scheduler
        latest = read_boottime() + LEAD_SECONDS
        now_ms = read_wall_ms()
        for task in scheduler.tasks.values():
            if task.effective.spec.has_only_steps:  # there is nothing to prepare
                continue
            waits = task.run is None and task.wake_at <= latest and task.scheduled and not task.desired.paused
            allowed = (
                waits and scheduler.can_run_in_region(task) and not self.host.quotas.find_exhausted_quota(task.tenant)
            )
            if allowed and LEAD_SECONDS - SEARCH_INTERVAL < task.seconds_until_check(now_ms) <= LEAD_SECONDS:
                yield task

    def _predict_nodes(self, task: LiveTask) -> list[NodeId]:
        """Guess where the run begins. A steward prefers its own node, and a hash puts shards where they ran last."""
        core = self.host.core
        runs = task.facts.runs
        likely = {core.me, *(ended.node for ended in (runs[runs.newest].ended.values() if runs else ()))}
        eligible = core.steward.eligibility.list_eligible_nodes(task.needs)
        return [node for node in eligible if node in likely] or eligible[:1]

    @handles
    async def _warm_up(self, call: WarmUp) -> None:
        key = JobKey(call.task, "", JobKind.WARM)
        self.host.driver.start_job(Job(key=key, tenant=call.tenant, spec=call.spec, token=NO_TOKEN))
