"""Chooses the task that probes a closed key.

A `rate_key` is closed by a rate limit; see `node.services.resources.rates`. The key of a server is closed by an outage;
see `outages`. In both cases, the tasks wait in a `RateQueue`, and `circuit_breaker` decides when one of them probes.
"""

import math
from collections.abc import Sequence

from collect_node.grouping import group_pairs
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.rate_queues import RateQueue
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask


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
