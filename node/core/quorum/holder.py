"""The slot leases that this node holds as the steward of tasks with `on_partition = "pause"`."""

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

from gossip.identity import Boot, NodeId
from node.core.protocol.leases import LeaseToken
from node.core.quorum.request import LeaseResult

MAX_RETRY_DELAY = 0.5
"""Longest pause between attempts to take a lease, in seconds. Shorter: more messages while another node holds it."""


Propose = Callable[[str, int, LeaseToken, Callable[[LeaseResult], None]], None]


@dataclass(slots=True, eq=False)
class _SlotLeaseState:
    """This node's hold on the lease of one slot.

    Attributes:
        until: When the lease ends.
        next_at: When to send the next request.
        busy: Whether a request is under way.
        last: The result of the last request.

    """

    token: LeaseToken | None = None
    until: float = 0.0
    next_at: float = 0.0
    busy: bool = False
    last: LeaseResult | None = None


class SlotLeases:
    """Takes and renews the leases on slots that a majority of voters grants to this steward.

    The steward sets `wanted` to the slots for which it needs a lease. While it holds one, this class grants executors
    time to run the jobs of that slot.

    `propose(kind, slot, token, done)` sends one request to the voters, and calls `done` with the `LeaseResult`.
    """

    def __init__(self, me: NodeId, boot: Boot, ttl: float, rng: random.Random, propose: Propose) -> None:
        self.me = me
        self.boot = boot
        self.ttl = ttl
        self.wanted: Collection[int] = ()
        self._rng = rng
        self._propose = propose
        self._slots: dict[int, _SlotLeaseState] = {}
        self._granted: dict[int, dict[NodeId, float]] = {}
        """Slot -> executor -> until when it was allowed to run the slot's jobs."""
        self._blocked_until: dict[int, float] = {}
        """Slot -> until when an executor that is out of this node's control may still run the slot's jobs."""
        self._now = 0.0

    def get_time_left(self, slot: int, now: float) -> float:
        """Return the seconds for which this node holds the slot's lease for certain; 0 if it does not hold it."""
        state = self._slots.get(slot)
        return max(0.0, state.until - now) if state is not None and state.token is not None else 0.0

    def get_last_result(self, slot: int) -> LeaseResult | None:
        """Return the result of the last request for the slot's lease."""
        return self._slots[slot].last if slot in self._slots else None

    def grant_run_time(self, executor: NodeId, slots: list[int], now: float) -> dict[int, float]:
        """Allow an executor to run jobs of these slots for the rest of their leases, and record that.

        Returns the seconds by slot. A slot is left out if this node does not hold its lease, or no longer wants it.
        """
        time_left = {slot: self.get_time_left(slot, now) for slot in slots if slot in self.wanted}
        granted = {slot: seconds for slot, seconds in time_left.items() if seconds > 0}
        for slot, seconds in granted.items():
            ends = self._granted.setdefault(slot, {})
            ends[executor] = max(now + seconds, ends.get(executor, 0.0))
        return granted

    def have_grants_expired(self, slot: int, live: frozenset[NodeId], now: float) -> bool:
        """Check whether all executors with which contact was lost must have stopped the slot's jobs by now.

        Only then may these jobs be leased again. If this node gave up the slot and got it back, the time that it had
        granted to any executor must have passed too.
        """
        if now < self._blocked_until.get(slot, now):
            return False
        return all(node in live or end <= now for node, end in self._granted.get(slot, {}).items())

    def on_slot_released(self, slot: int, now: float) -> None:
        """Note that another node stewards the slot now, so this node forgets which jobs it has leased. If the slot
        comes back, the time granted for those jobs has to pass first.
        """
        ends = max(self._granted.get(slot, {}).values(), default=now)
        self._blocked_until = {other_slot: end for other_slot, end in self._blocked_until.items() if end > now}
        if ends > now:
            self._blocked_until[slot] = max(ends, self._blocked_until.get(slot, ends))

    def on_executor_lost(self, executor: NodeId, now: float) -> None:
        """Block the executor's slots until the time granted to it has passed, even if it is back earlier. Then its
        jobs can go to other nodes.
        """
        for slot, granted in self._granted.items():
            end = granted.get(executor, now)
            if end > now:
                self._blocked_until[slot] = max(end, self._blocked_until.get(slot, end))

    def tick(self, now: float) -> None:
        self._now = now
        for slot in sorted({*self.wanted, *self._slots}):
            state = self._slots.setdefault(slot, _SlotLeaseState())
            if slot not in self.wanted:
                self._release_lease(slot, state, now)
            elif not state.busy and now >= state.next_at:
                self._take_or_renew_lease(slot, state, now)

    def _release_lease(self, slot: int, state: _SlotLeaseState, now: float) -> None:
        """Release a lease that is no longer needed, as soon as no executor depends on it."""
        if state.busy or any(end > now for end in self._granted.get(slot, {}).values()):
            return
        if state.token is not None and state.until > now:
            self._propose("release", slot, state.token, lambda _: None)
        self._granted.pop(slot, None)
        del self._slots[slot]

    def _take_or_renew_lease(self, slot: int, state: _SlotLeaseState, now: float) -> None:
        state.busy = True
        if state.token is not None and state.until > now:
            self._propose("renew", slot, state.token, lambda result: self._handle_lease_result(state, result))
        else:
            state.token = None
            token = (0, str(self.me), int(self.boot))
            self._propose("take", slot, token, lambda result: self._handle_lease_result(state, result))

    def _handle_lease_result(self, state: _SlotLeaseState, result: LeaseResult) -> None:
        state.busy = False
        state.last = result
        if result.won:
            state.token = result.token
            state.until = max(state.until, result.until)
            state.next_at = self._now + self.ttl / 3
        else:
            state.next_at = self._now + MAX_RETRY_DELAY * self._rng.uniform(0.5, 1.0)
