"""The circuit breaker of a key: when a closed key is probed, and by which task.

A `rate_key` is closed by a rate limit, and its coordinator keeps the `KeyClosure`; see `node.services.resources.rates`.
The key of a server is closed by an outage, and each steward keeps its own; see `outages`. In both cases, the tasks wait
in a `RateQueue`. As in the API, a *closed* key admits nothing, although an electrician would call that circuit open.
"""

import math
from collections.abc import Sequence

from collect_node.grouping import group_pairs
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.rate_queues import RateQueue
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask

MAX_CLOSED_TIME = 900.0
"""The most seconds for which one response closes a key, which stops all requests under a `rate_key` or to a server."""
MIN_BACKOFF = 1.0
MAX_BACKOFF = 30.0
"""A response that names no time closes a key for `MIN_BACKOFF` seconds. Each failed probe doubles that, up to this."""
PROBE_TIMEOUT = 30.0
"""Seconds after which a probe that was not reported counts as lost."""
PROBE_POLL_INTERVAL = 0.25
"""Seconds after which other requests ask again while a probe is under way."""


class KeyClosure:
    """The circuit breaker of one key, which is a `rate_key` or a `ServerKey`.

    A closed key allows no request until its period ends. Then it allows one, the probe, whose id is in `probe`. The key
    opens unless the probe fails too. It also opens if the probe is not reported in time, unless another one is started.
    """

    def __init__(self) -> None:
        self.probe: str | None = None
        self._period_end = -math.inf
        self._opens_at = -math.inf
        """When the key opens: infinity until a probe starts, and then the time at which the probe counts as lost."""
        self._backoff = MIN_BACKOFF

    def is_closed(self, now: float) -> bool:
        return now < self._opens_at

    def compute_wait(self, now: float) -> float:
        """Return the seconds after which a request should ask again. 0 if the key is open, or ready for a probe."""
        if not self.is_closed(now):
            return 0.0
        if now < self._period_end:
            return self._period_end - now
        return 0.0 if self.probe is None else PROBE_POLL_INTERVAL

    def start_probe(self, now: float) -> str:
        """Start a probe (one trial request), and return its id. If it is not reported in time, the key opens."""
        self.probe = repr(now)
        self._opens_at = now + PROBE_TIMEOUT
        return self.probe

    def close(self, probe: str, retry_after: float | None, now: float, *, max_backoff: float = math.inf) -> None:
        """Close the key after a failed request. A period that is already running is never shortened."""
        if not self.is_closed(now):
            self._backoff = MIN_BACKOFF
        elif probe == self.probe:
            self._backoff = min(2 * self._backoff, MAX_BACKOFF, max_backoff)

        period = self._backoff if retry_after is None else min(retry_after, MAX_CLOSED_TIME)
        self._period_end = max(self._period_end, now + period)
        self._opens_at = math.inf
        self.probe = None

    def end_probe(self, probe: str, now: float) -> None:
        """Open the key, unless another response has closed it again since this probe started."""
        if probe == self.probe:
            self._opens_at = now


def list_probe_candidates(queue: RateQueue[BacklogItem], now: float) -> tuple[list[BacklogItem], list[BacklogItem]]:
    """Return the queue's items that could test its closed key now: those that have not failed yet, and the others."""
    untried: list[BacklogItem] = []
    failed: list[BacklogItem] = []
    for item in queue.list_held_items():
        if not isinstance(item, LiveTask):
            if item.pending_count:
                untried.append(item)
        elif item.find_leasable_shard(now) is None:
            continue
        elif item.failed_keys or item.limited_attempts:
            failed.append(item)
        else:
            untried.append(item)
    return untried, failed


def admit_probe(scheduler: SchedulerState, queue: RateQueue[BacklogItem], candidates: Sequence[BacklogItem]) -> None:
    """Let one task of these waiting items be leased, whatever its priority, to test whether their server works again.

    Tasks that fail by their own fault are often neighbours. So the task batches take turns, and the task is drawn at
    random from its task batch.
    """
    by_batch = group_pairs((get_batch(scheduler, item), item) for item in candidates)
    batch = min(by_batch, key=lambda name: queue.probed_at.get(name, -math.inf))
    queue.probed_at[batch] = scheduler.now

    item = scheduler.rng.choice(by_batch[batch])
    if isinstance(item, BulkGroup):
        item.pending.insert(0, item.pending.pop(scheduler.rng.randrange(len(item.pending))))
    scheduler.backlog.rate_queues.admit_one_job(item)


def get_batch(scheduler: SchedulerState, item: BacklogItem) -> str:
    """Return the name of the task batch to which the item belongs, or ""."""
    if isinstance(item, LiveTask):
        return item.submission.batch
    assert isinstance(item, BulkGroup)
    return scheduler.replicator.ensure_ledger(item.slot).submissions[item.submission].batch
