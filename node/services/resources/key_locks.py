"""Decides which locks of a key a node asks for, and which share it has with them. Pure; `shares` has the theory."""

import dataclasses
import math
from collections.abc import Mapping
from typing import NamedTuple

from node.services.resources.shares import MESH_LOCK, LockPlan, Share

LOCK_TTL = 4.0
"""A lock's lifetime in seconds. After its holder dies, no request is sent for about this long."""
GRANT_AHEAD = 1.0
"""Seconds for which tokens are granted in advance. A new rate takes effect after this long."""


class LockAnswer(NamedTuple):
    """The result of one request for a lock.

    Attributes:
        sent_at: When the request was sent.
        expires_in: Seconds for which the lock is held from then on; 0 if it was refused.
        epoch: The fencing token of the lock, if it was granted.
        trouble: Why it was refused.
        holder: The node that holds it, if the refusal names one.
        is_holder_live: Whether that is another node which answers this one, so that callers can be sent there.

    """

    sent_at: float
    expires_in: float = 0.0
    epoch: int = 0
    trouble: str = ""
    holder: str = ""
    is_holder_live: bool = False


@dataclasses.dataclass
class _Lock:
    """One lock. `epoch`: its fencing token when this node last got it. `is_silent`: it last had no majority."""

    epoch: int
    until: float = 0.0
    is_silent: bool = False


@dataclasses.dataclass
class KeyLocks:
    """What one node knows of the locks of one key. It asks for them in rounds.

    Attributes:
        plan: The locks to ask for.
        share: The part of the key that this node may grant.
        until: When the first lock of that share ends.
        trouble: Why this node last lacked a lock.
        other_holder: The node that was last seen to hold a lock; "" once this node has a share.
        taken_over_at: When this node last got a share that it had seen another node use.
        enlarged_at: When this node last added a share that another node may have used meanwhile.
        divided_at: When this node last failed to renew the lock of a region. It is reset when it has all locks again.
        unknown_until: Until when an unreachable node may have granted this node's share. It is reset likewise.

    """

    plan: LockPlan = dataclasses.field(default_factory=LockPlan)
    share: Share = dataclasses.field(default_factory=Share)
    until: float = 0.0
    trouble: str = "its lock is not held yet"
    other_holder: str = ""
    taken_over_at: float = -math.inf
    enlarged_at: float = -math.inf
    divided_at: float = -math.inf
    unknown_until: float = -math.inf
    _locks: dict[str, _Lock] = dataclasses.field(default_factory=dict)
    _has_moved: bool = False
    """Whether `may_have_moved` was true of a round since the last one that gave this node a share."""

    def follow_plan(self, plan: LockPlan) -> None:
        """If the plan has changed, grant nothing until a round has followed the new one."""
        if plan != self.plan:
            self.plan = plan
            self.until = 0.0

    def list_steps(self) -> list[list[str]]:
        """List the steps of a round, each with the locks to ask for at once.

        The first lock that answers decides between two nodes, so it has its own step. The others share one, because
        each unreachable region takes a second to fail.
        """
        steps = [[MESH_LOCK]] if self.plan.needs_mesh_lock else []
        if regions := self.plan.regions:
            first = next((region for region in regions if not self._ensure_lock(region).is_silent), regions[0])
            steps += [[first], [region for region in regions if region != first]]
        return steps

    def should_end_round(self, answers: Mapping[str, LockAnswer], now: float) -> bool:
        """Check whether the answers so far leave this node without a share."""
        lacks_mesh_lock = MESH_LOCK in answers and not answers[MESH_LOCK].expires_in
        return lacks_mesh_lock or self._must_yield(answers, now)

    def _must_yield(self, answers: Mapping[str, LockAnswer], now: float) -> bool:
        """Check whether another live node holds the lock of a region that comes before all those of this node."""
        for region in self.plan.regions:
            answer = answers.get(region, LockAnswer(now))
            if answer.expires_in or self._ensure_lock(region).until > now:
                return False
            if answer.is_holder_live:
                return True
        return False

    def may_have_moved(self, answers: Mapping[str, LockAnswer]) -> bool:
        """Check whether another node may have held one of the granted locks since this node last did."""
        for name, answer in answers.items():
            lock = self._ensure_lock(name)
            if answer.expires_in and lock.until <= answer.sent_at and answer.epoch != lock.epoch + 1:
                return True
        return False

    def record_round(self, answers: Mapping[str, LockAnswer], now: float, lost_at: Mapping[str, float]) -> None:
        """Apply the answers of a round. `lost_at`: since when gossip has missed each unreachable region."""
        self._has_moved = self._has_moved or self.may_have_moved(answers)
        has_ended_early = self.should_end_round(answers, now)
        if self._must_yield(answers, now):
            self.until = 0.0
        has_seen_holder = bool(self.other_holder)
        for name, answer in reversed(list(answers.items())):  # the first refusal is the one to report
            self._record_answer(name, answer, now)
        if has_ended_early:
            return

        # A lock that could not be renewed counts for a while, so that one late answer does not divide the key.
        held = frozenset(region for region in self.plan.regions if self._locks[region].until > now + GRANT_AHEAD)
        if self.plan.regions and not held:
            return

        # The former holder cannot be asked for its last token while gossip still misses its region.
        is_enlarged = self._has_moved and (self.until > now or bool(lost_at))
        if is_enlarged:
            self.enlarged_at = now
        if is_enlarged or has_seen_holder:
            self.taken_over_at = now
        self.other_holder = ""
        self.share = Share(self.plan.regions, held)
        self.until = min(self._locks[name].until for name in answers if name in held or name == MESH_LOCK)

        if all(answer.expires_in for answer in answers.values()):
            self.divided_at = self.unknown_until = -math.inf
        elif self._has_moved and not self.share.is_whole:
            last_contact = max(lost_at.get(region, now) for region in self.plan.regions if region not in held)
            self.unknown_until = min(now, last_contact + LOCK_TTL)
        self._has_moved = False

    def _record_answer(self, name: str, answer: LockAnswer, now: float) -> None:
        lock = self._ensure_lock(name)
        lock.is_silent = not (answer.expires_in or answer.holder)
        if answer.expires_in:
            lock.epoch = answer.epoch
            lock.until = answer.sent_at + answer.expires_in
            return

        self.trouble = answer.trouble
        self.other_holder = answer.holder or self.other_holder
        if name != MESH_LOCK and lock.until > answer.sent_at:
            self.divided_at = now

    def _ensure_lock(self, name: str) -> _Lock:
        if name not in self._locks:
            # The first epoch proves that a key is new only for the mesh lock: a key is older than its regions' locks.
            self._locks[name] = _Lock(epoch=0 if name == MESH_LOCK else -1)
        return self._locks[name]
