"""Learns which nodes read the target of a task quickly. `make bench-scheduling` measures the gain.

Only the steward knows the speeds, so a new steward learns them again.
"""

import math

from gossip.identity import NodeId

SLOW = 1.5
"""A node is avoided if a record takes this many times as long there as on the fastest node."""
WORTH_LEARNING = 1.0
"""Seconds. If no shard of a task takes this long, another node would gain too little."""
PROBE_EVERY, MOST_BETWEEN = 4, 40
"""Shards between two tries of another node. A node that was five times slower waits five times as long."""


class Speeds:
    __slots__ = ("_costs", "_since_probe")

    def __init__(self) -> None:
        self._costs: dict[NodeId, float] = {}
        """Seconds per record in the last shard of each node, the oldest first."""
        self._since_probe = 0

    def add(self, node: NodeId, seconds: float, records: int | None) -> None:
        """A shard has ended. `records`: None if it has failed."""
        if self._costs or (records is not None and seconds >= WORTH_LEARNING):
            self._costs.pop(node, None)
            self._costs[node] = math.inf if records is None else max(1e-3, seconds) / max(1, records)

    def preferred(self, nodes: list[NodeId]) -> list[NodeId]:
        """The nodes for the next shard: those that were not slow, or now and then the least known node."""
        costs = {node: cost for node, cost in self._costs.items() if node in nodes}
        if (best := min(costs.values(), default=math.inf)) == math.inf:
            return [node for node in nodes if node not in costs] or list(costs)[:1]
        probed = next((node for node in nodes if node not in costs), next(iter(costs)))
        self._since_probe += 1
        if self._since_probe >= min(MOST_BETWEEN, PROBE_EVERY * costs.get(probed, best) / best):
            self._since_probe = 0
            return [probed]
        return [node for node in nodes if costs.get(node, best) <= SLOW * best]
