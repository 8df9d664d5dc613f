"""Limits how often one member may accuse others, so that a faulty member cannot disturb the mesh forever."""

from gossip.identity import NodeId

AT_ONCE = 8
PER_INTERVAL = 4.0
"""New suspicions per probe interval. A correct member starts one of its own; the rest is room for the suspicions that
it relays.
"""


class Allowances:
    """A token bucket for each sender. It holds one suspicion for each live member, because a rack or half the
    mesh may fail at once, and at least 8. It refills by 4 in each probe interval.
    """

    def __init__(self, probe_interval: float) -> None:
        self._rate = PER_INTERVAL / probe_interval
        self._spent: dict[NodeId, tuple[float, float]] = {}  # suspicions used up, and at what time

    def take(self, sender: NodeId, live: int, now: float) -> bool:
        """Returns True if this sender may start one more suspicion now."""
        spent, at = self._spent.get(sender, (0.0, now))
        spent = max(0.0, spent - (now - at) * self._rate) + 1
        if spent > max(AT_ONCE, live):
            return False
        self._spent[sender] = spent, now
        return True

    def drop(self, sender: NodeId) -> None:
        self._spent.pop(sender, None)
