"""Which waiting work is next: fair shares between tenants, then strict priorities, then deadlines, then arrival.

Tenants come before priorities. Otherwise one tenant could stop all others by giving its tasks the highest priority.

Shares are fair by virtual time (start-time fair queueing; Goyal, Vin and Cheng, 1996). Each tenant has a clock that
advances by the jobs it is given, divided by its weight. The tenant whose clock is furthest behind is next. No clock is
behind the start of the last lease, so idle time earns nothing.

A bulk group is queued as one item. It holds unsharded one-off tasks of one batch and priority that have no facts other
than their spec. Such a task costs four bytes until it is leased, and one bit in a bitmap when it is done. With the
first unusual event (a user's request, a failure, a dead letter) the task leaves the group and becomes a
`task.LiveTask`.
"""

import math
from array import array
from bisect import insort
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from pyroaring import BitMap

from gossip.identity import NodeId
from node.core.protocol.jobs import Counts
from node.core.scheduling.eligibility import Needs
from state.facts import Group, Outcomes

FIRST = 10
"""The level above all priorities."""
UNLIMITED = 1 << 60


class Item(Protocol):
    """Work that waits to be leased. An item is queued once; pushing it again changes nothing. `short`: whether it
    needs a node's credit for short jobs or for long ones. `first`: whether it goes before the others of its tenant,
    even beyond the tenant's limit. `jobs`: how many of its jobs are leased now. `start_by`: the Unix time at which it
    must start to meet its deadline; infinite without a deadline.
    """

    queued: bool

    @property
    def tenant(self) -> str: ...
    @property
    def priority(self) -> int: ...
    @property
    def short(self) -> bool: ...
    @property
    def first(self) -> bool: ...
    @property
    def start_by(self) -> float: ...
    @property
    def jobs(self) -> int: ...


def _level(item: Item) -> int:
    return FIRST if item.first else item.priority


class _Lane:
    """The short items or the long items. They take different places on a node, so each kind is shared out separately.

    `queues`: tenant -> level -> items by deadline and arrival. Empty queues are removed.
    """

    def __init__(self) -> None:
        self.queues: dict[str, dict[int, deque[Item]]] = {}
        self._clocks: dict[str, float] = {}
        self._now = 0.0

    def add(self, item: Item, level: int) -> None:
        queue = self.queues.setdefault(item.tenant, {}).setdefault(level, deque())
        if item.start_by == math.inf:
            queue.append(item)
        else:
            insort(queue, item, key=lambda each: each.start_by)

    def remove(self, item: Item, level: int) -> None:
        levels = self.queues[item.tenant]
        levels[level].remove(item)
        if not levels[level]:
            del levels[level]
        if not levels:
            del self.queues[item.tenant]

    def head(self, room: Callable[[str], int]) -> Item | None:
        """The first item of the tenant that is furthest behind, among the tenants that may start a job."""
        ready = [tenant for tenant, levels in self.queues.items() if FIRST in levels or room(tenant) > 0]
        if not ready:
            return None
        levels = self.queues[min(ready, key=self._clock)]
        return levels[max(levels)][0]

    def advance(self, tenant: str, by: float) -> None:
        self._now = self._clock(tenant)
        self._clocks[tenant] = self._now + by

    def _clock(self, tenant: str) -> float:
        return max(self._now, self._clocks.get(tenant, 0.0))


class Backlog:
    """Items with work that can be leased. Items that no node can take now are parked until `unpark`.

    `weights`: tenant -> its share, by default 1. `limits`: tenant -> how many of its jobs may be leased at once.
    """

    def __init__(self) -> None:
        self.weights: Mapping[str, float] = {}
        self.limits: Mapping[str, int] = {}
        self._lanes = _Lane(), _Lane()
        self._parked: list[Item] = []
        self._where: dict[int, tuple[int, bool]] = {}
        """id of a queued item -> its level and kind when it was pushed"""
        self._served: dict[str, set[Item]] = {}
        """Tenant with a limit -> its items that may have leased jobs."""

    @property
    def waiting(self) -> bool:
        """Whether anything is queued and not parked."""
        return bool(self._where)

    @property
    def parked(self) -> int:
        return len(self._parked)

    def waits(self, tenant: str) -> bool:
        """The same for one tenant."""
        return any(tenant in lane.queues for lane in self._lanes)

    def heads(self) -> dict[str, Item]:
        """Tenant -> one of its next items, for the tenants that may start a job."""
        return {
            tenant: levels[max(levels)][0]
            for lane in self._lanes
            for tenant, levels in lane.queues.items()
            if self.room(tenant) > 0
        }

    @property
    def contended(self) -> bool:
        """Whether short items of several tenants wait."""
        return len(self._lanes[True].queues) > 1

    def limit(self, limits: Mapping[str, int], items: Iterable[Item]) -> None:
        """Replace the limits. `items`: all items that may have leased jobs now."""
        self.limits, self._served = limits, {tenant: set() for tenant in limits}
        for item in items if limits else ():
            self.track(item)

    def track(self, item: Item) -> None:
        """The item may have leased jobs: count them against the limit of its tenant."""
        if item.tenant in self._served:
            self._served[item.tenant].add(item)

    def room(self, tenant: str) -> int:
        """How many more jobs of the tenant may be leased now."""
        if tenant not in self.limits:
            return UNLIMITED
        served = self._served[tenant] = {item for item in self._served[tenant] if item.jobs}
        return self.limits[tenant] - sum(item.jobs for item in served)

    def push(self, item: Item) -> None:
        if not item.queued:
            item.queued = True
            self._lanes[item.short].add(item, _level(item))
            self._where[id(item)] = _level(item), item.short

    def next(self, *, short: bool = True, long: bool = True) -> Item | None:
        """The item to serve next, among the kinds that may be served. It stays at the head of its queue. Items whose
        priority or kind has changed are moved first.
        """
        while (item := self._head(short=short, long=long)) is not None:
            if self._where[id(item)] == (_level(item), item.short):
                return item
            self.done(item)
            self.push(item)
        return None

    def _head(self, *, short: bool, long: bool) -> Item | None:
        """A long item goes before a short one, unless its own tenant has given the short one a higher priority."""
        large = self._lanes[False].head(self.room) if long else None
        small = self._lanes[True].head(self.room) if short else None
        if large is None or small is None:
            return small if large is None else large
        return small if small.tenant == large.tenant and small.priority > large.priority else large

    def remove(self, item: Item) -> None:
        """Remove the item, wherever it waits. Push it again to queue it by its current priority."""
        if id(item) in self._where:
            self._take(item)
        elif item.queued:
            self._parked.remove(item)
        item.queued = False

    def charge(self, item: Item, units: int) -> None:
        """The item was given this many jobs: advance its tenant's clock."""
        tenant = item.tenant
        self._lanes[self._where[id(item)][1]].advance(tenant, units / self.weights.get(tenant, 1.0))
        self.track(item)

    def done(self, item: Item) -> None:
        """Remove the item from the head of its queue: it has no more work to lease now."""
        self._take(item)
        item.queued = False

    def park(self, item: Item) -> None:
        """Move the item from the head of its queue aside until `unpark`: no node can take it now."""
        self._take(item)
        self._parked.append(item)

    def _take(self, item: Item) -> None:
        level, short = self._where.pop(id(item))
        self._lanes[short].remove(item, level)

    def unpark(self) -> None:
        parked, self._parked = self._parked, []
        for item in parked:
            item.queued = False
            self.push(item)


OutcomeKey = tuple[str, int, int, int, int]


class BulkGroup:
    """Simple tasks that are queued as one `Item`. `pending`: indices to lease. `leased`: index -> (node, since)."""

    short = True
    first = False
    start_by = math.inf

    __slots__ = ("batch", "leased", "needs", "outcomes", "pending", "priority", "queued", "slot", "tenant")

    def __init__(self, slot: int, batch: str, tenant: str, priority: int, indices: Iterable[int]) -> None:
        self.slot, self.batch, self.tenant, self.priority = slot, batch, tenant, priority
        self.pending = array("I", indices)
        self.leased: dict[int, tuple[NodeId, float]] = {}
        self.needs: Needs | None = None
        """Known after the first attempt to lease."""
        self.outcomes: dict[OutcomeKey, BitMap] = {}
        self.queued = False

    @property
    def jobs(self) -> int:
        return len(self.leased)

    def __len__(self) -> int:
        return len(self.pending) + len(self.leased)

    def take(self, count: int, node: NodeId, now: float) -> list[int]:
        taken = self.pending[: max(0, count)].tolist()
        del self.pending[: len(taken)]
        self.leased.update(dict.fromkeys(taken, (node, now)))
        return taken

    def remove(self, index: int) -> NodeId | None:
        """Remove a task from the group. Returns the node to which it is leased, if any."""
        held = self.leased.pop(index, None)
        if held is not None:
            return held[0]
        if index in self.pending:
            self.pending.remove(index)
        return None

    def settle(self, indices: list[int], counts: Counts) -> None:
        """The runs of these leased tasks have succeeded, with nothing unusual to record."""
        for index in indices:
            del self.leased[index]
        key = ("succeeded", counts.read, counts.written, counts.skipped, counts.bytes)
        bits = self.outcomes.get(key)
        if bits is None:
            bits = self.outcomes[key] = BitMap()
        bits.update(indices)

    def give_up(self, node: NodeId) -> int:
        """The node is gone: its tasks must be leased again. Returns their number."""
        lost = [index for index, (holder, _) in self.leased.items() if holder == node]
        for index in lost:
            del self.leased[index]
        self.pending[:0] = array("I", lost)
        return len(lost)

    def overdue(self, node: NodeId, before: float, held: set[int]) -> list[int]:
        """Tasks that were leased to the node before `before`, and that it does not have."""
        return [i for i, (holder, at) in self.leased.items() if holder == node and at < before and i not in held]

    def give_back(self, indices: list[int]) -> None:
        for index in indices:
            if self.leased.pop(index, None) is not None:
                self.pending.insert(0, index)

    def drop_done(self, done: BitMap) -> None:
        """Another steward has recorded that these tasks are done."""
        self.pending = array("I", [index for index in self.pending if index not in done])
        self.leased = {index: lease for index, lease in self.leased.items() if index not in done}

    def ended(self) -> BitMap:
        """Indices whose outcome has not been written yet."""
        return BitMap.union(BitMap(), *self.outcomes.values())

    def take_outcomes(self, at_ms: int) -> Outcomes | None:
        if not self.outcomes:
            return None
        groups = [
            Group(state, bits.serialize(), read, written, skipped, size)
            for (state, read, written, skipped, size), bits in self.outcomes.items()
        ]
        self.outcomes = {}
        return Outcomes(at_ms, groups)
