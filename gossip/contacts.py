"""Looks for nodes that are not live members: seeds, discovered nodes, and members that were declared dead."""

import math
from collections.abc import Iterable

from gossip.core import SwimContext
from gossip.identity import NodeId
from gossip.member import LIVE, Member, MemberState

MAX_UNREACHED = 256
"""Limit on stored addresses that have never answered. It is needed because anyone can advertise names on a LAN."""

MIN_RECONNECT_INTERVALS = 5.0
"""Shortest pause between two attempts to reach a dead member, in probe intervals."""
INTERVALS_PER_MEMBER = 0.5
"""The pause between two attempts to reach a dead member, in probe intervals for each live member.

It grows with the mesh, because each attempt sends the whole member list.
"""
HEAL_FANOUT = 8
"""While a partition heals, this many dead members per probe interval are told that they are considered dead."""


class Contacts:
    """Decides when and at which addresses this node tries to reach seeds, discovered nodes and dead members."""

    def __init__(self, core: SwimContext) -> None:
        self._core = core
        self._unreached: dict[NodeId, tuple[str, float, int]] = {}
        """For each contact that has not answered yet: its address, when to give up, and the number of attempts."""
        self._returns = (-math.inf, -math.inf)
        """The last two times at which a member that was declared dead came back."""

    def add(self, contacts: Iterable[tuple[NodeId, str]], now: float) -> None:
        """Start to look for each contact that is not a live member."""
        core = self._core
        for contact, address in contacts:
            if contact in core.forgotten or self._is_live(contact):
                continue
            if contact not in self._unreached and len(self._unreached) >= MAX_UNREACHED:
                continue
            self._unreached[contact] = (address, now + core.config.retention, 0)
            core.timers.set(("seek", contact), now)

    def start_attempt(self, contact: NodeId, now: float) -> str | None:
        """Return the address at which to try a contact now, and schedule the next attempt.

        The pauses double, up to the reconnect interval. If the contact is a live member by now, or has been tried for
        `SwimConfig.retention`, it is dropped and the result is None.
        """
        address, expiry, attempts = self._unreached[contact]
        if now >= expiry or self._is_live(contact):
            self.discard(contact)
            return None
        config = self._core.config
        pause = min(config.reconnect_interval, config.probe_interval * 2 ** min(attempts, 16))
        self._unreached[contact] = (address, expiry, attempts + 1)
        self._core.timers.set(("seek", contact), now + pause * (0.75 + 0.5 * self._core.rng.random()))
        return address

    def _is_live(self, contact: NodeId) -> bool:
        known = self._core.table.members.get(contact)
        return known is not None and (contact == self._core.me or known.state in LIVE)

    def discard(self, contact: NodeId) -> None:
        self._unreached.pop(contact, None)
        self._core.timers.cancel(("seek", contact))

    def get_reconnect_delay(self) -> float:
        """Return the seconds between two attempts to reach a dead member. Smaller meshes try sooner."""
        config = self._core.config
        intervals = max(MIN_RECONNECT_INTERVALS, INTERVALS_PER_MEMBER * self._core.table.live_count)
        return min(config.reconnect_interval, config.probe_interval * intervals)

    def pick_dead(self) -> tuple[NodeId, str] | None:
        """Return the id and the address of a random dead member to try again, or None to skip this attempt.

        The chance of an attempt is the number of dead members divided by that of live ones, as in Serf. The halves of a
        split mesh thus meet again soon, while a single member that is gone for good causes little traffic.
        """
        core = self._core
        dead = self._list_dead_members()
        if not dead or core.rng.random() > len(dead) / core.table.live_count:
            return None
        chosen = dead[int(core.rng.random() * len(dead))]
        return chosen.id, chosen.address

    def on_member_returned(self, now: float) -> None:
        """Record that a member that was declared dead is alive.

        If two come back within a reconnect interval, a partition has healed and the other dead members may be
        alive too. They are told that they are considered dead, so that they can refute. Otherwise they would learn it
        only from their next probe, up to a whole round later: 1000 s in a mesh of a thousand.
        """
        self._returns = (self._returns[1], now)
        self.on_member_died(now)

    def on_member_died(self, now: float) -> None:
        """If a partition is healing, schedule a notice that tells dead members that they are considered dead.

        About half of the members that are declared dead during that time are really alive, and can then refute it.
        """
        if self.is_partition_healing(now) and ("heal", "") not in self._core.timers:
            self._core.timers.set(("heal", ""), now + self._core.config.probe_interval * self._core.rng.random())

    def is_partition_healing(self, now: float) -> bool:
        return now - self._returns[0] < self._core.config.reconnect_interval

    def sample_dead_members(self) -> list[Member]:
        """Pick some dead members to tell that they are considered dead. Any that are alive will refute it."""
        dead = self._list_dead_members()
        return self._core.rng.sample(dead, min(HEAL_FANOUT, len(dead)))

    def _list_dead_members(self) -> list[Member]:
        return [member for member in self._core.table.members.values() if member.state is MemberState.DEAD]

    def list_addresses(self) -> list[tuple[NodeId, str]]:
        """Return the ids and addresses to save for the next start, sorted by id.

        They include the other members and the contacts that never answered, but no node whose key was revoked
        (`Forget`).
        """
        core = self._core
        addresses = {contact: address for contact, (address, _, _) in self._unreached.items()}
        addresses.update((member.id, member.address) for member in core.table.members.values())
        del addresses[core.me]
        return sorted((contact, addresses[contact]) for contact in addresses if contact not in core.forgotten)
