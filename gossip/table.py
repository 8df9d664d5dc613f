"""Keeps the member list, decides which member is probed next, and draws random samples."""

import random
from collections.abc import Callable

from gossip.identity import NodeId
from gossip.member import LIVE, Member


class MemberTable:
    """The member list, and the order in which its members are probed.

    Attributes:
        members: All known members, including this node.
        metas: The metadata of each member, encoded as it is sent.
        live_count: The number of members that are alive or suspect.

    """

    def __init__(self, me: Member, encoded_meta: bytes, rng: random.Random) -> None:
        self.members: dict[NodeId, Member] = {me.id: me}
        self.metas: dict[NodeId, bytes] = {me.id: encoded_meta}
        self.live_count = 1
        self._me = me.id
        self._rng = rng
        self._others: list[NodeId] = []
        self._next = 0

    def put(self, member: Member, encoded_meta: bytes | None = None) -> None:
        """Add or replace a member. A new one is probed at a random point of the current round."""
        known = self.members.get(member.id)
        self.live_count += (member.state in LIVE) - (known is not None and known.state in LIVE)
        self.members[member.id] = member
        if encoded_meta is not None:
            self.metas[member.id] = encoded_meta
        if known is None:
            position = int(self._rng.random() * (len(self._others) + 1))
            self._others.insert(position, member.id)
            if position < self._next:
                self._next += 1

    def remove(self, member: NodeId) -> None:
        known = self.members.pop(member)
        del self.metas[member]
        self.live_count -= known.state in LIVE
        self._others.remove(member)

    def next_probe_target(self) -> Member | None:
        """Return the next live member to probe, or None if there is none.

        The members take turns, in an order that is shuffled after each round.
        """
        for _ in range(len(self._others) + 1):
            if self._next >= len(self._others):
                self._rng.shuffle(self._others)
                self._next = 0
            if not self._others:
                return None
            member = self.members[self._others[self._next]]
            self._next += 1
            if member.state in LIVE:
                return member
        return None

    def sample_members(self, count: int, accept: Callable[[Member], bool]) -> list[Member]:
        """Return up to `count` distinct members that `accept` allows, excluding this node. Tries 3n times (memberlist,
        kRandomNodes).
        """
        others = self._others
        chosen = list[Member]()
        if len(others) <= count:
            return [member for member in map(self.members.__getitem__, others) if accept(member)]
        for _ in range(3 * len(others)):
            member = self.members[others[int(self._rng.random() * len(others))]]
            if member not in chosen and accept(member):
                chosen.append(member)
                if len(chosen) == count:
                    break
        return chosen
