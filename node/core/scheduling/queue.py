"""Which waiting work is next: fair shares between tenants, then strict priorities, then deadlines, then arrival.

Tenants come before priorities. Otherwise one tenant could stop all others by giving its tasks the highest priority.

Shares are fair by virtual time (start-time fair queueing; Goyal, Vin and Cheng, 1996). Each tenant has a clock that
advances by the jobs it is given, divided by its weight. The tenant whose clock is furthest behind is next. No clock is
behind the start of the last lease, so idle time earns nothing.

A bulk group is queued as one item. It holds unsharded one-off tasks of one submission, shape and priority that have
no facts other than their spec. Such a task costs four bytes until it is leased, and one bit in a bitmap when it is
done. With the first unusual event (a user's request, a failure, a dead letter) the task leaves the group and becomes a
`task.LiveTask`.
"""

import heapq
import itertools
import math
from array import array
from bisect import insort
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, Protocol

import msgspec
from pyroaring import BitMap

from collect_node.grouping import group_pairs
from collect_node.schema.spec import Limits, TaskSpec
from gossip.identity import NodeId
from node.core.protocol.jobs import JobCounts
from node.core.scheduling.eligibility import TaskRequirements
from node.core.scheduling.rate_queues import KeyedItem, RateQueue, RateQueues
from node.core.scheduling.server_keys import ServerKey, derive_server_keys
from node.spec.schedule import find_start_ms
from state.facts import BoundNames, Fields, FindingGroup, OutcomeGroup, Outcomes

URGENT_LEVEL = 10
"""The queue level of urgent items, which is above all priorities of tasks."""
UNLIMITED = 1 << 60


class BacklogItem(KeyedItem, Protocol):
    """Work that waits to be leased. An item is queued once; pushing it again changes nothing.

    Attributes:
        is_short: Whether its next job is a solo job or publishes a run. Nodes limit such jobs separately; see `Credit`.
        is_urgent: Whether it goes before the others of its tenant, even beyond the tenant's limit.
        is_unplaceable: Whether no node could run it at the last attempt.
        leased_count: How many of its jobs are leased now.
        start_by: The Unix time at which it must start to meet its deadline; infinite without a deadline.
        held_until_ms: The Unix time in milliseconds before which it is not queued, or 0.

    """

    queued: bool
    is_unplaceable: bool

    @property
    def is_short(self) -> bool: ...
    @property
    def is_urgent(self) -> bool: ...
    @property
    def start_by(self) -> float: ...
    @property
    def held_until_ms(self) -> int: ...
    @property
    def leased_count(self) -> int: ...


def _get_priority_level(item: BacklogItem) -> int:
    return URGENT_LEVEL if item.is_urgent else item.priority


class _Lane:
    """A fair queue for either the short items or the long items of the backlog.

    A node limits the two kinds separately (see `Credit`), so each is shared out by itself. `queues` maps tenant and
    priority level to items, ordered by deadline and arrival. Empty queues are removed.
    """

    def __init__(self) -> None:
        self.queues: dict[str, dict[int, deque[BacklogItem]]] = {}
        self._clocks: dict[str, float] = {}
        self._virtual_time = 0.0

    def add(self, item: BacklogItem, level: int) -> None:
        queue = self.queues.setdefault(item.tenant, {}).setdefault(level, deque())
        if item.start_by == math.inf:
            queue.append(item)
        else:
            insort(queue, item, key=lambda other: other.start_by)

    def remove(self, item: BacklogItem, level: int) -> None:
        levels = self.queues[item.tenant]
        levels[level].remove(item)
        if not levels[level]:
            del levels[level]
        if not levels:
            del self.queues[item.tenant]

    def peek_next_item(self, get_capacity: Callable[[str], int]) -> BacklogItem | None:
        """Return the first item of the tenant furthest behind its fair share, among those that may start a job."""
        ready = [tenant for tenant, levels in self.queues.items() if URGENT_LEVEL in levels or get_capacity(tenant) > 0]
        if not ready:
            return None
        levels = self.queues[min(ready, key=self._get_clock) if ready[1:] else ready[0]]
        return levels[max(levels)][0]

    def advance_clock(self, tenant: str, by: float) -> None:
        self._virtual_time = self._get_clock(tenant)
        self._clocks[tenant] = self._virtual_time + by

    def _get_clock(self, tenant: str) -> float:
        return max(self._virtual_time, self._clocks.get(tenant, 0.0))


class Backlog:
    """A steward's queue of the items with work that can be leased.

    Items that no node can take now are *parked*: set aside until `unpark_items`.

    Attributes:
        weights: Maps a tenant to its share, which is 1 by default.
        limits: Maps a tenant to the number of its jobs that may be leased at once.
        rate_queues: Where items with a `rate_key` wait first. They do not count as `queued` meanwhile.

    """

    def __init__(self) -> None:
        self.weights: Mapping[str, float] = {}
        self.limits: Mapping[str, int] = {}
        self.rate_queues: RateQueues[BacklogItem] = RateQueues(self._admit_item)
        self._lanes = _Lane(), _Lane()
        self._parked: list[BacklogItem] = []
        self._unplaceable: list[BacklogItem] = []
        """Parked items that no node is eligible for, with or without credit. The longest wait comes first."""
        self._positions: dict[int, tuple[int, bool]] = {}
        """Maps the `id()` of each queued item to the level and the `is_short` that it had when it was pushed."""
        self._served: dict[str, set[BacklogItem]] = {}
        """Tenant with a limit -> its items that may have leased jobs."""
        self.newly_queued: dict[BacklogItem, None] = {}
        """The queued items that `Flows` has not seen yet, oldest first."""
        self.newly_leased: dict[BacklogItem, None] = {}
        """The items that have got a lease since `Flows` last looked."""
        self.held: set[BacklogItem] = set()
        """The items that were pushed before their `held_until_ms`. They do not count as `queued`."""
        self._release_times: list[tuple[int, int, BacklogItem]] = []
        """A heap with an entry for each held item, and for some that were removed."""
        self._serials = itertools.count()
        self._wall_ms = 0
        self.listeners: list[Callable[[BacklogItem], None]] = []
        """The functions that `report_change` calls with an item whose tasks may have changed their state."""

    @property
    def has_waiting(self) -> bool:
        """Whether anything is queued and not parked."""
        return bool(self._positions)

    @property
    def parked_count(self) -> int:
        return len(self._parked) + len(self._unplaceable)

    def is_tenant_waiting(self, tenant: str) -> bool:
        """Check whether the tenant has items that are queued and not parked."""
        return any(tenant in lane.queues for lane in self._lanes)

    def peek_item_per_tenant(self) -> dict[str, BacklogItem]:
        """Return one of the next items of each tenant that may start a job."""
        return {
            tenant: levels[max(levels)][0]
            for lane in self._lanes
            for tenant, levels in lane.queues.items()
            if self.get_capacity(tenant) > 0
        }

    @property
    def contended(self) -> bool:
        """Whether short items of several tenants wait."""
        return len(self._lanes[True].queues) > 1

    def set_limits(self, limits: Mapping[str, int], items: Iterable[BacklogItem]) -> None:
        """Replace the tenants' limits on leased jobs. `items` must include all items that may have leased jobs now."""
        self.limits = limits
        self._served = {tenant: set() for tenant in limits}
        if limits:
            for item in items:
                self.track_leases(item)

    def track_leases(self, item: BacklogItem) -> None:
        """Count the item's leased jobs against the limit of its tenant, and against its share in `Flows`."""
        self.newly_leased[item] = None
        self.report_change(item)
        if item.tenant in self._served:
            self._served[item.tenant].add(item)

    def get_capacity(self, tenant: str) -> int:
        """Return how many more jobs of the tenant may be leased now."""
        if tenant not in self.limits:
            return UNLIMITED
        served = self._served[tenant] = {item for item in self._served[tenant] if item.leased_count}
        return self.limits[tenant] - sum(item.leased_count for item in served)

    def can_serve_item(self, item: BacklogItem) -> bool:
        """Check whether the item is queued and not parked, and the limit of its tenant allows a job."""
        return id(item) in self._positions and (item.is_urgent or self.get_capacity(item.tenant) > 0)

    def release_held_items(self, wall_ms: int) -> None:
        """Queue the items whose start time has come."""
        self._wall_ms = wall_ms
        while self._release_times and self._release_times[0][0] <= wall_ms:
            _, _, item = heapq.heappop(self._release_times)
            if item in self.held:
                self.held.remove(item)
                self.push(item)

    def _hold_item(self, item: BacklogItem) -> None:
        if item not in self.held:
            self.held.add(item)
            heapq.heappush(self._release_times, (item.held_until_ms, next(self._serials), item))

    def push(self, item: BacklogItem) -> None:
        if item.queued:
            return
        if item.held_until_ms > self._wall_ms:
            self._hold_item(item)
        elif self.rate_queues.hold_item(item):
            self.report_change(item)
        else:
            self._add_to_lane(item)

    def move_to_queue(self, item: BacklogItem, queue: RateQueue[BacklogItem]) -> None:
        """Hold the item back in the queue of an outage, wherever it waits now."""
        self.remove(item)
        self.rate_queues.add_to_queue(item, queue)
        self.report_change(item)

    def report_change(self, item: BacklogItem) -> None:
        """Tell the listeners that the item's tasks may be in another state now, although no fact says so."""
        for listener in self.listeners:
            listener(item)

    def _admit_item(self, item: BacklogItem) -> None:
        self._add_to_lane(item)
        self.report_change(item)

    def _add_to_lane(self, item: BacklogItem) -> None:
        item.queued = True
        self.newly_queued[item] = None
        level = _get_priority_level(item)
        self._lanes[item.is_short].add(item, level)
        self._positions[id(item)] = level, item.is_short

    def peek_next_item(self, *, short: bool = True, long: bool = True) -> BacklogItem | None:
        """Return the item to serve next, among the kinds that may be served. It stays at the head of its queue. Items
        whose priority or kind has changed are moved first.
        """
        while (item := self._pick_head_item(short=short, long=long)) is not None:
            if self._positions[id(item)] == (_get_priority_level(item), item.is_short):
                return item
            self.remove(item)
            self.push(item)
        return None

    def _pick_head_item(self, *, short: bool, long: bool) -> BacklogItem | None:
        """Prefer a long item to a short one, unless its own tenant has given the short one a higher priority."""
        long_item = self._lanes[False].peek_next_item(self.get_capacity) if long else None
        short_item = self._lanes[True].peek_next_item(self.get_capacity) if short else None
        if long_item is None or short_item is None:
            return short_item if long_item is None else long_item
        outranks = short_item.tenant == long_item.tenant and short_item.priority > long_item.priority
        return short_item if outranks else long_item

    def remove(self, item: BacklogItem) -> None:
        """Remove the item, wherever it waits. Push it again to queue it by its current priority."""
        self.held.discard(item)
        if id(item) in self._positions:
            self._remove_from_lane(item)
        elif item.queued:
            waiting = self._parked if item in self._parked else self._unplaceable
            waiting.remove(item)
        item.queued = False
        self.rate_queues.remove_item(item)

    def spend_admissions(self, item: BacklogItem, jobs: int) -> None:
        """Deduct these leased jobs from the number that the item's `RateQueue` has admitted, if it has one.

        When none is left, the item is no longer `queued`, and its other jobs wait in that queue again.
        """
        if self.rate_queues.spend_admissions(item, jobs):
            self._remove_from_lane(item)
            item.queued = False

    def charge_tenant(self, item: BacklogItem, units: int) -> None:
        """Count `units` leased jobs of the item against its tenant's fair share, and against its limit."""
        tenant = item.tenant
        self._lanes[self._positions[id(item)][1]].advance_clock(tenant, units / self.weights.get(tenant, 1.0))
        self.track_leases(item)

    def park_item(self, item: BacklogItem, *, is_unplaceable: bool = False) -> None:
        """Move the item from the head of its queue aside until `unpark_items`: no node can take it now."""
        self._remove_from_lane(item)
        self.rate_queues.remove_item(item)
        if is_unplaceable:
            self._unplaceable.append(item)
        else:
            self._parked.append(item)

    def _remove_from_lane(self, item: BacklogItem) -> None:
        level, short = self._positions.pop(id(item))
        self._lanes[short].remove(item, level)
        self.newly_queued.pop(item, None)

    def unpark_items(self, max_unplaceable: int = UNLIMITED) -> None:
        """Queue the parked items again, including at most `max_unplaceable` items that had no eligible node."""
        parked = self._parked + self._unplaceable[:max_unplaceable]
        self._parked = []
        del self._unplaceable[:max_unplaceable]
        for item in parked:
            item.queued = False
            self.push(item)
        self.rate_queues.drop_empty_queues()


class BulkLease(NamedTuple):
    """The lease of a task in a bulk group.

    Attributes:
        at: When it was leased, in seconds on the boot-time clock.
        load_ms: The same time in Unix milliseconds, which the job gets as `Job.load_ms`.

    """

    node: NodeId
    at: float
    load_ms: int


class OutcomeKey(NamedTuple):
    """What the tasks of an `OutcomeGroup` have in common."""

    read: int
    written: int
    skipped: int
    node: NodeId
    load_ms: int


class BulkGroup:
    """Simple one-off tasks of one submission, shape and priority, queued as one `BacklogItem` to keep them cheap.

    These *bulk tasks* have no facts of their own, and their successes are stored together as `Outcomes`. A task that
    needs more, for example after a failure, leaves the group and becomes a `LiveTask`.

    Attributes:
        spec: The spec of one of the tasks. The others differ only in the plain options of their source.
        pending: The indices of the tasks that wait for a lease.
        leased: Maps the index of each leased task to its lease.
        is_paused: Whether none of the tasks may be leased.

    """

    is_short = True
    is_urgent = False
    recurring = False
    is_yielding = False
    start_by = math.inf

    __slots__ = (
        "_findings", "_keys", "is_paused", "is_unplaceable", "leased", "needs", "outcomes", "pending", "priority",
        "queued", "servers", "slot", "spec", "submission", "tenant",
    )  # fmt: skip

    def __init__(self, slot: int, submission: str, tenant: str, spec: TaskSpec, indices: Iterable[int]) -> None:
        self.slot = slot
        self.submission = submission
        self.tenant = tenant
        self.spec = spec
        self.priority = spec.priority
        self.is_paused = False
        self.is_unplaceable = False
        self.pending = array("I", indices)
        self.leased: dict[int, BulkLease] = {}
        self.needs: TaskRequirements | None = None
        """What a node must have to run these tasks. None until the first attempt to lease them."""
        self.outcomes: dict[OutcomeKey, dict[int, int]] = {}
        """The successes that are not written yet: the index of each task, and the bytes that it has read."""
        self._findings: dict[bytes, tuple[BitMap, Fields, BoundNames | None]] = {}
        """The fields and names that the tasks in `outcomes` have found, with these tasks. The key is their encoding."""
        self.servers: array[int] | None = None
        """The `ServerKey.server` of each task's source, by the task's index. None if all read from the same host."""
        self._keys: list[ServerKey] = []
        self.queued = False

    @property
    def held_until_ms(self) -> int:
        return find_start_ms(self.spec)

    @property
    def leased_count(self) -> int:
        return len(self.leased)

    @property
    def pending_count(self) -> int:
        return 0 if self.is_paused else len(self.pending)

    @property
    def admission_limits(self) -> Limits | None:
        return self.spec.limits if self.spec.limits.rate_key else None

    def __len__(self) -> int:
        return len(self.pending) + len(self.leased)

    def list_server_keys(self, indices: Iterable[int]) -> list[ServerKey]:
        """Return the keys of all servers and logins that the tasks with these indices use."""
        self._keys = self._keys or derive_server_keys(self.tenant, self.spec)
        if self.servers is None:
            return self._keys

        servers = dict.fromkeys(map(self.servers.__getitem__, indices))
        sources = [key._replace(server=server) for server in servers for key in self._keys if key.side == "source"]
        return sources + [key for key in self._keys if key.side != "source"]

    def take_server_tasks(self, servers: set[int]) -> list[list[int]]:
        """Remove the pending tasks that read from these servers. Returns a list of their indices for each server."""
        server_of = self.servers
        if not servers or server_of is None:
            return []
        taken = group_pairs((server_of[index], index) for index in self.pending if server_of[index] in servers)
        self.pending = array("I", [index for index in self.pending if server_of[index] not in servers])
        return list(taken.values())

    def lease_tasks(self, count: int, lease: BulkLease) -> list[int]:
        taken = self.pending[: max(0, count)].tolist()
        del self.pending[: len(taken)]
        self.leased.update(dict.fromkeys(taken, lease))
        return taken

    def remove(self, index: int) -> BulkLease | None:
        """Remove a task from the group. Returns its lease, if it has one."""
        lease = self.leased.pop(index, None)
        if lease is None and index in self.pending:
            self.pending.remove(index)
        return lease

    def mark_tasks_succeeded(self, sizes: dict[int, int], counts: JobCounts) -> None:
        """Record that tasks have succeeded, each with these counts. `sizes` maps each index to the bytes read."""
        for lease, indices in itertools.groupby(sizes, self.leased.pop):
            key = OutcomeKey(counts.read, counts.written, counts.skipped, lease.node, lease.load_ms)
            self.outcomes.setdefault(key, {}).update({index: sizes[index] for index in indices})

        if counts.fields or counts.names:
            findings = counts.fields, counts.names
            bits, _, _ = self._findings.setdefault(msgspec.msgpack.encode(findings), (BitMap(), *findings))
            bits.update(sizes)

    def requeue_node_tasks(self, node: NodeId) -> int:
        """Queue the tasks again that were leased to a node which has died, left or restarted. Returns their number."""
        lost = [index for index, lease in self.leased.items() if lease.node == node]
        for index in lost:
            del self.leased[index]
        self.pending[:0] = array("I", lost)
        return len(lost)

    def find_lost_leases(self, node: NodeId, before: float, reported: set[int]) -> list[int]:
        """Return the tasks that were leased to the node before `before`, but that it has not `reported` as running."""
        return [
            index
            for index, lease in self.leased.items()
            if lease.node == node and lease.at < before and index not in reported
        ]

    def requeue_tasks(self, indices: list[int]) -> None:
        for index in indices:
            if self.leased.pop(index, None) is not None:
                self.pending.insert(0, index)

    def drop_done_tasks(self, done: BitMap) -> None:
        """Drop the tasks that another steward has recorded as done."""
        self.pending = array("I", [index for index in self.pending if index not in done])
        self.leased = {index: lease for index, lease in self.leased.items() if index not in done}

    def collect_unrecorded_indices(self) -> BitMap:
        """Return the indices whose outcome has not been written yet."""
        return BitMap(itertools.chain.from_iterable(self.outcomes.values()))

    def take_outcomes(self, at_ms: int) -> Outcomes | None:
        """Return the fact for the successes since the last call, and forget them. None if there are none."""
        if not self.outcomes:
            return None
        groups = [_build_outcome_group(key, sizes, at_ms) for key, sizes in self.outcomes.items()]
        findings = [FindingGroup(bits.serialize(), fields, names) for bits, fields, names in self._findings.values()]
        self.outcomes = {}
        self._findings = {}
        return Outcomes(at_ms, groups, findings)


def _build_outcome_group(key: OutcomeKey, sizes: dict[int, int], at_ms: int) -> OutcomeGroup:
    bits = BitMap(sizes)
    ordered = tuple(sizes[index] for index in bits)
    return OutcomeGroup(
        state="succeeded",
        bits=bits.serialize(),
        read=key.read,
        written=key.written,
        skipped=key.skipped,
        bytes=ordered[0],
        node=key.node,
        elapsed_ms=at_ms - key.load_ms,
        sizes=ordered if len(set(ordered)) > 1 else (),
    )
