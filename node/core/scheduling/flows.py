"""Keeps short jobs that wait for one server from holding up all others.

A flow is the work that may wait for the same thing: it has the same plugins, servers and placement. Schedules and
publish jobs form flows of their own. A steward leases a few jobs of each flow even if no node has credit.

Items are sorted into flows only if they are still queued at a tick, so a node that has room pays nothing for it. A bulk
group belongs to the flow of its first task.
"""

import re
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import NamedTuple

from node.core.scheduling.executor import SMALL_LEASE, Executor
from node.core.scheduling.queue import UNLIMITED, BacklogItem, BulkGroup
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, derive_requirements

MAX_SORTED_PER_TICK = 100
"""Queued items that are sorted into flows at once, to keep the tick short. The newest go first."""
FLOWS_PER_PLACE = 4
"""How many `Flows` may have leased jobs at once, per unit of `concurrency`. Others wait until a node has room."""
_SERVER = re.compile(r"[\w+]+://[^/?#]*")


class _QueueKey(NamedTuple):
    flow: Hashable
    tenant: str
    priority: int


class Flows:
    """Groups a steward's queued short jobs into flows, so that a slow server cannot hold up the jobs of other servers.

    A flow is the work that has the same plugins, servers and placement. Each flow gets a few jobs leased even if all
    nodes are full. An item that has ended is dropped when it is next seen.
    """

    def __init__(self, scheduler: SchedulerState, executor: Executor) -> None:
        self._scheduler = scheduler
        self._executor = executor
        self.queues: dict[_QueueKey, OrderedDict[BacklogItem, None]] = {}
        self._queued: set[BacklogItem] = set()
        self._leased: dict[Hashable, set[BacklogItem]] = {}

    def update_index(self) -> None:
        """Add the items that were queued since the last call, and drop the items whose jobs have ended."""
        backlog = self._scheduler.backlog
        arrivals: list[BacklogItem] = []
        while backlog.newly_queued and len(arrivals) < MAX_SORTED_PER_TICK:
            item, _ = backlog.newly_queued.popitem()
            if item.is_short and item not in self._queued:
                arrivals.append(item)

        for item in reversed(arrivals):
            if (flow := self._derive_flow(item)) is not None:
                self.queues.setdefault(_QueueKey(flow, item.tenant, item.priority), OrderedDict())[item] = None
                self._queued.add(item)

        backlog.newly_leased = {item: None for item in backlog.newly_leased if self._count_item_jobs(item)}
        self._leased = {flow: items for flow, items in self._leased.items() if self._count_jobs(flow, UNLIMITED)}

    def iter_starved_items(self) -> Iterator[tuple[BacklogItem, int]]:
        """Yield the next items of the flows that have less than their share of leased jobs, with the number missing."""
        backlog = self._scheduler.backlog
        share = max(1, min(SMALL_LEASE, self._executor.concurrency // len(self.queues)))
        max_flows = FLOWS_PER_PLACE * self._executor.concurrency

        for key in sorted(self.queues, key=lambda key: -key.priority):
            queue = self.queues[key]
            while queue:
                item = next(iter(queue))
                if item.queued and item.is_short:
                    self._index_leases()
                    missing = share - self._count_jobs(key.flow, share)
                    # A job that publishes (`is_urgent`) is exempt from the limit on the number of flows.
                    is_admitted = item.is_urgent or key.flow in self._leased or len(self._leased) < max_flows
                    if missing <= 0 or not is_admitted or not backlog.can_serve_item(item):
                        break
                    yield item, missing
                    if backlog.can_serve_item(item):
                        continue
                del queue[item]  # a parked item comes back when it is queued again
                self._queued.remove(item)
            if not queue:
                del self.queues[key]

    def _index_leases(self) -> None:
        while self._scheduler.backlog.newly_leased:
            item, _ = self._scheduler.backlog.newly_leased.popitem()
            if self._count_item_jobs(item):
                self._leased.setdefault(self._derive_flow(item), set()).add(item)

    def _count_jobs(self, flow: Hashable, limit: int) -> int:
        """Count the leased jobs of the flow, until the limit is reached."""
        total = 0
        for item in list(self._leased.get(flow, ())):
            if not (count := self._count_item_jobs(item)):
                self._leased[flow].remove(item)
            total += count
            if total >= limit:
                break
        return total

    def _count_item_jobs(self, item: BacklogItem) -> int:
        return item.leased_count if item.is_short and self._scheduler.is_stewarded(item) else 0

    def _derive_flow(self, item: BacklogItem) -> Hashable:
        """Return the key of an item's flow: its plugins, servers, placement and the like. None if it has ended."""
        assert isinstance(item, BulkGroup | LiveTask)
        if not self._scheduler.is_stewarded(item):
            return None

        if isinstance(item, BulkGroup) and item.needs is None:  # they are derived on first use
            submission = self._scheduler.replicator.ensure_ledger(item.slot).submissions[item.submission]
            item.needs = derive_requirements(item.spec, submission.roots, submission.origin)

        needs = item.needs
        if needs is None or needs.spec is None:
            return None
        spec = needs.spec
        texts = [value for table in (spec.source, *spec.sink) for value in table.values() if isinstance(value, str)]
        servers = frozenset(match[0] for match in map(_SERVER.match, texts) if match)
        return needs.plugins, needs.secrets, servers, repr(needs.placement), spec.is_periodic, item.is_urgent
