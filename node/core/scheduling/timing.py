"""Decides how fast a shard may read and when it is retried, and measures the speed of runs and nodes.

The shards of a task share its rate limit. A job carries its share when it is leased. If the limit is set, changed or
removed, or if a shard ends, a new share reaches each running shard:

1. `Leasing._send_rates` sends the message `Rates` to the node of the shard.
2. There, `Executor.update_rates` checks the lease and returns the effect `SetRate`.
3. The driver calls `Runner.set_job_rate`, which passes the rate on to the worker process of the shard.
4. `RateLimiter.set_rate` in `node.execution.host.plugin_context` changes the interval at which the shard may read.
"""

import math
import random
from collections import deque
from dataclasses import dataclass, field

from collect_node.schema.spec import Limits, Retry
from gossip.identity import NodeId

MAX_CONCURRENT_LIMITED = 8
"""Shards that run at once if a task has a rate limit but no concurrency limit. Each gets an equal share."""
RATE_WINDOW_MS = 15_000
"""Milliseconds over which the rate of a run is averaged."""
RATE_SAMPLE_MS = 1_000
"""The fewest milliseconds between two samples of a run's rate, and the shortest span that gives an average."""
IDLE_AFTER_MS = 5_000
"""After this many milliseconds without a report, a run counts as idle. Executors report every second."""
SLOW_FACTOR = 1.5
"""A node is avoided if a record takes this many times as long there as on the fastest node."""
MIN_SHARD_SECONDS = 1.0
"""Node speeds are ignored until a shard of the task takes this long, because another node would gain too little."""
MIN_PROBE_GAP = 4
MAX_PROBE_GAP = 40
"""The least and the most shards after which a node that was slow, or is not measured yet, gets one as a trial.

Within this range, a node that was five times slower waits five times as long.
"""


def compute_concurrency(limits: Limits, shards: int) -> int:
    """Return how many shards of one run may be leased at once."""
    if limits.concurrency:
        return limits.concurrency
    return min(shards, MAX_CONCURRENT_LIMITED) if limits.rate else shards


def compute_rate_share(limits: Limits, shards: int, running: int = 0) -> float | None:
    """Return the rate limit of one shard, so that all running shards together stay within the task's limit.

    `shards` is the number of shards that have not ended. It only falls, so a share stays valid until the limits change.
    """
    if not limits.rate:
        return None
    return limits.rate / max(1, running, min(compute_concurrency(limits, shards), shards))


def compute_retry_delay(
    retry: Retry, attempt: int, rng: random.Random, *, after: float | None = None, exact: bool = False
) -> float:
    """Return the seconds to wait before the next attempt.

    Exponential delays are spread over their upper half, so that many shards do not retry at the same moment.

    Args:
        attempt: The number of the attempt that has failed, from 1.
        after: The shortest wait that the source has asked for.
        exact: Whether the source is only busy, so that the wait should be no longer than `after`.

    """
    if exact and after is not None:
        return after
    jitter = rng.uniform(0.5, 1.0) if retry.strategy == "exponential" else 1.0
    return max(_compute_backoff(retry, attempt, jitter), after or 0.0)


def sum_retry_delays(retry: Retry, attempts: int) -> float:
    """Return the seconds that a task waits on average, if all its attempts fail."""
    return sum(_compute_backoff(retry, attempt, jitter=0.75) for attempt in range(1, attempts))


def _compute_backoff(retry: Retry, attempt: int, jitter: float) -> float:
    match retry.strategy:
        case "fixed":
            delay = retry.delay
        case "linear":
            delay = retry.delay * attempt
        case "exponential":
            delay = retry.delay * float(2 ** min(attempt - 1, 30)) * jitter
    return min(delay, retry.max_delay)


@dataclass(slots=True, eq=False)
class ThroughputMeter:
    """Counts the records that a run reads. Pauses are left out of the average."""

    _samples: deque[tuple[int, int]] = field(default_factory=deque)
    """Pairs of a time in milliseconds and the number of records that were read until then."""
    _records: int = 0
    _updated_ms: int = 0

    def add_records(self, records: int, now: int) -> None:
        if now - self._updated_ms > IDLE_AFTER_MS:
            self._samples.clear()
        self._records += records
        self._updated_ms = now
        if not self._samples or now - self._samples[-1][0] >= RATE_SAMPLE_MS:
            self._samples.append((now, self._records))
        while now - self._samples[0][0] > RATE_WINDOW_MS:
            self._samples.popleft()

    def compute_rate(self, now: int) -> float | None:
        """Return records per second. None while nothing runs, and during the first second."""
        if not self._samples or now - self._updated_ms > IDLE_AFTER_MS:
            return None
        since, before = self._samples[0]
        if self._updated_ms - since < RATE_SAMPLE_MS:
            return None
        return (self._records - before) * 1000 / (self._updated_ms - since)


@dataclass(slots=True, eq=False)
class NodeSpeeds:
    """Learns which nodes read the source of a task quickly. Only the steward knows this, so a new one learns again."""

    _costs: dict[NodeId, float] = field(default_factory=dict)
    """Seconds per record in the last shard of each node, the oldest first."""
    _since_probe: int = 0

    def record_shard(self, node: NodeId, seconds: float, records: int | None) -> None:
        """Record the speed of a shard that has ended. `records` is None if the shard has failed."""
        if self._costs or (records is not None and seconds >= MIN_SHARD_SECONDS):
            self._costs.pop(node, None)
            self._costs[node] = math.inf if records is None else max(1e-3, seconds) / max(1, records)

    def pick_preferred_nodes(self, nodes: list[NodeId]) -> list[NodeId]:
        """Return the nodes for the next shard: those that were not slow, or now and then the least known node."""
        costs = {node: cost for node, cost in self._costs.items() if node in nodes}
        best = min(costs.values(), default=math.inf)
        if best == math.inf:  # no shard has succeeded yet: try the unknown nodes, or else the one that failed first
            return [node for node in nodes if node not in costs] or list(costs)[:1]

        # Now and then, try an unknown node, or else the one that was measured longest ago.
        probed = next((node for node in nodes if node not in costs), next(iter(costs)))
        self._since_probe += 1
        if self._since_probe >= min(MAX_PROBE_GAP, MIN_PROBE_GAP * costs.get(probed, best) / best):
            self._since_probe = 0
            return [probed]
        return [node for node in nodes if costs.get(node, best) <= SLOW_FACTOR * best]
