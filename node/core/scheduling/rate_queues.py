"""Holds the small tasks of each `rate_key` back until the key admits them, so that they wait without a place.

A held item is in no lane of the backlog, and costs nothing while it waits. The steward learns of admissions from
`node.services.resources.admissions`. One admission lets one job be leased. It does not permit a request: the job still
asks for a token, so a wrong admission only costs a place.

The tasks of a server that is down wait in such a queue too. It has no `RateKey`, and `outages` admits its probes.
"""

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Generic, NamedTuple, Protocol, TypeVar

from collect_node.schema.spec import Limits

MAX_DEMAND = 500
"""The most admissions (permissions to lease one job) that a steward asks for at once for a `rate_key`."""
YIELDING_PRIORITY = -1
"""The priority of an item that lets all others of its key go first; see `KeyedItem.is_yielding`."""


class RateKey(NamedTuple):
    tenant: str
    name: str


class Demand(NamedTuple):
    """The jobs that wait next for a `rate_key`: their priority, their number, and the `limits.rate` of the first."""

    priority: int
    jobs: int
    rate: float | None


class KeyedItem(Protocol):
    """What a rate queue knows of a `BacklogItem`.

    Attributes:
        admission_limits: Its limits if its next job needs an admission of their `rate_key`, and otherwise None.
        pending_count: How many of its jobs wait to be leased.
        recurring: Whether a schedule or another task starts its runs.
        is_yielding: Whether it goes after all others, because its requests keep hitting the server's rate limit.

    """

    @property
    def tenant(self) -> str: ...
    @property
    def priority(self) -> int: ...
    @property
    def admission_limits(self) -> Limits | None: ...
    @property
    def pending_count(self) -> int: ...
    @property
    def recurring(self) -> bool: ...
    @property
    def is_yielding(self) -> bool: ...


Item = TypeVar("Item", bound=KeyedItem)


class _Line(NamedTuple):
    """Identifies one waiting line within a rate queue.

    The lines of one priority take turns, so that a backfill does not keep scheduled tasks waiting for days.
    """

    priority: int
    recurring: bool


def _choose_line(item: KeyedItem) -> _Line:
    return _Line(YIELDING_PRIORITY if item.is_yielding else item.priority, item.recurring)


class RateQueue(Generic[Item]):
    """The backlog items that wait for one `rate_key`, or for one server that is down.

    An item is *held* until it gets *admissions*, each of which allows one of its jobs to be leased.

    Attributes:
        admitted: Item -> its unspent admissions. These items are queued in the backlog.
        spare: Admissions that no item has needed yet.
        reason: What its tasks wait for, for users. Empty in an outage; see `node.core.outage_view`.
        probed_at: Maps a task batch to the time at which one of its tasks last probed the closed key.

    """

    def __init__(self, key: RateKey | None = None) -> None:
        self.key = key
        self.admitted: dict[Item, int] = {}
        self.spare = 0
        self.reason = _explain_wait(key) if key else ""
        self.probed_at: dict[str, float] = {}
        self._lines: dict[_Line, OrderedDict[Item, None]] = {}
        self._line_of: dict[Item, _Line] = {}

    @property
    def is_empty(self) -> bool:
        return not (self._line_of or self.admitted)

    def count_waiting_jobs(self) -> int:
        return sum(item.pending_count for item in itertools.chain(self._line_of, self.admitted))

    def find_task_rate(self) -> float | None:
        """Return the `limits.rate` of the next job, which applies unless the key has a setting."""
        held = self._lines[self._pick_line()] if self._lines else ()
        item = next(itertools.chain(self.admitted, held), None)
        return item.admission_limits.rate if item is not None and item.admission_limits else None

    def list_held_items(self) -> list[Item]:
        return list(itertools.chain.from_iterable(self._lines.values()))

    def is_in_wrong_line(self, item: Item) -> bool:
        return item in self._line_of and self._line_of[item] != _choose_line(item)

    def find_demand(self) -> Demand | None:
        """Return the jobs for which to ask the node that coordinates the `rate_key`.

        Returns None if no item is held, or while admitted jobs of at least the same priority still wait for a node.
        """
        if not self._lines:
            return None
        line = self._pick_line()
        if any(item.priority >= line.priority for item in self.admitted):
            return None

        jobs = 0
        for item in self._lines[line]:
            jobs += max(1, item.pending_count)
            if jobs >= MAX_DEMAND:
                break
        limits = next(iter(self._lines[line])).admission_limits
        return Demand(line.priority, min(jobs, MAX_DEMAND), limits.rate if limits else None)

    def hold_item(self, item: Item, *, first: bool = False) -> None:
        line = self._line_of[item] = _choose_line(item)
        items = self._lines.setdefault(line, OrderedDict())
        items[item] = None
        items.move_to_end(item, last=not first)

    def remove_item(self, item: Item) -> None:
        """Remove a held or admitted item. The admissions that it has not used go to `spare`, for other items."""
        self.spare += self.admitted.pop(item, 0)
        line = self._line_of.pop(item, None)
        if line is None:
            return
        del self._lines[line][item]
        if not self._lines[line]:
            del self._lines[line]

    def admit_items(self) -> list[Item]:
        """Give the spare admissions to the first held items, and return the items that got some."""
        items = []
        while self.spare and self._lines:
            line = self._pick_line()
            self._lines[line] = self._lines.pop(line)  # the other line of this priority is next
            item = next(iter(self._lines[line]))
            self.remove_item(item)

            # An item whose tasks were all paused gets one too. Leasing then removes it, and the admission moves on.
            self.admitted[item] = min(self.spare, max(1, item.pending_count))
            self.spare -= self.admitted[item]
            items.append(item)
        return items

    def _pick_line(self) -> _Line:
        return max(self._lines, key=lambda line: line.priority)


def _explain_wait(key: RateKey) -> str:
    return f"waiting for the rate_key {key.name}"


class RateQueues(Generic[Item]):
    """The rate queues of all keys of one steward.

    Args:
        enqueue: Queues an item in the backlog, once its rate queue has admitted it.

    Attributes:
        on_demand: Is called when `RateQueue.find_demand` of a key may have changed. While it is None, nothing is held
            back.

    """

    def __init__(self, enqueue: Callable[[Item], None]) -> None:
        self.on_demand: Callable[[RateKey], None] | None = None
        self.queues: dict[RateKey, RateQueue[Item]] = {}
        self._queue_of: dict[Item, RateQueue[Item]] = {}
        self._enqueue = enqueue

    def count_waiting_jobs(self) -> Counter[RateKey]:
        """Count the jobs that wait for each key. A bulk group is counted in one step."""
        return +Counter({key: queue.count_waiting_jobs() for key, queue in self.queues.items()})

    def find_queue(self, item: Item) -> RateQueue[Item] | None:
        """Return the queue that holds the item back, if any."""
        queue = self._queue_of.get(item)
        return None if queue is None or item in queue.admitted else queue

    @property
    def has_items(self) -> bool:
        return bool(self._queue_of)

    def is_in_outage(self, item: Item) -> bool:
        """Check whether the item waits for a server that is down, or was admitted to probe it."""
        return item in self._queue_of and self._queue_of[item].key is None

    def hold_item(self, item: Item) -> bool:
        """Put an item that is not queued in the backlog into the queue of its `rate_key`, if it must wait for that key.

        Returns whether the item is in a rate queue now, which may also be the queue of an outage.
        """
        limits = item.admission_limits if self.on_demand else None
        key = RateKey(item.tenant, limits.rate_key) if limits and limits.rate_key else None
        held_by = self._queue_of.get(item)
        if held_by is not None:
            if self.is_in_outage(item) or (held_by.key == key and not held_by.is_in_wrong_line(item)):
                return True
            self.remove_item(item)  # a user has changed its key, or it has yielded for long enough
        if key is None:
            return False

        if key not in self.queues:
            self.queues[key] = RateQueue(key)
        self.add_to_queue(item, self.queues[key])
        return True

    def add_to_queue(self, item: Item, queue: RateQueue[Item]) -> None:
        """Hold an item back in this queue. It must be neither queued in the backlog nor in another rate queue."""
        self._queue_of[item] = queue
        queue.hold_item(item)
        self._advance_queue(queue)

    def admit_one_job(self, item: Item) -> None:
        """Let one job of a held item be leased, ahead of the other items of its queue."""
        queue = self._queue_of[item]
        queue.remove_item(item)
        queue.admitted[item] = 1
        self._enqueue(item)

    def empty_queue(self, queue: RateQueue[Item]) -> list[Item]:
        """Forget the items of a queue, and return them in their order."""
        items = [*queue.admitted, *queue.list_held_items()]
        for item in items:
            queue.remove_item(item)
            del self._queue_of[item]
        return items

    def remove_item(self, item: Item) -> None:
        """Forget the item, if it is here. The next items get its admissions."""
        queue = self._queue_of.pop(item, None)
        if queue is not None:
            queue.remove_item(item)
            self._advance_queue(queue)

    def add_admissions(self, key: RateKey, count: int, obstacle: str = "") -> None:
        """Let `count` more jobs of a `rate_key` be leased, as the node that coordinates the key has allowed.

        `obstacle` says why that node allows none, and is appended to the reason that users see.
        """
        queue = self.queues.get(key)
        if queue is not None:
            queue.spare += count
            queue.reason = _explain_wait(key) + obstacle
            self._advance_queue(queue)

    def limit_jobs(self, item: Item, count: int) -> int:
        """Return how many of `count` jobs of a queued item may be leased."""
        queue = self._queue_of.get(item)
        return count if queue is None else min(count, queue.admitted[item])

    def spend_admissions(self, item: Item, count: int) -> bool:
        """Record that `count` admitted jobs of the item were leased.

        Returns whether it has no admitted job left. The caller must then take it out of the backlog's queue.
        """
        queue = self._queue_of.get(item)
        if queue is None:
            return False
        queue.admitted[item] -= count
        if queue.admitted[item] > 0:
            return False

        del queue.admitted[item]
        if item.pending_count or self.is_in_outage(item):  # the other shards of a probe are not counted
            queue.hold_item(item, first=True)
        else:
            del self._queue_of[item]
        self._report_demand(queue)
        return True

    def drop_empty_queues(self) -> None:
        """Remove the queues that have no items. Call it at the end of `Backlog.unpark_items`.

        The items that come back there can then still use the `spare` admissions of their queues.
        """
        self.queues = {key: queue for key, queue in self.queues.items() if not queue.is_empty}

    def _advance_queue(self, queue: RateQueue[Item]) -> None:
        for item in queue.admit_items():
            self._enqueue(item)
        self._report_demand(queue)

    def _report_demand(self, queue: RateQueue[Item]) -> None:
        if self.on_demand is not None and queue.key is not None:
            self.on_demand(queue.key)
