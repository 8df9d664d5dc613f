"""Looks for nodes that are not live members: seeds, discovered nodes, and members that were declared dead."""

import math
from collections.abc import Iterable

from gossip.core import Core
from gossip.identity import NodeId
from gossip.member import LIVE, Member, State

MAX_UNMET = 256
"""Limit on stored addresses that have never answered. It is needed because anyone can advertise names on a LAN."""

SOONEST = 5.0
"""Shortest pause between two attempts to reach a dead member, in probe intervals."""
SHARE = 0.5
"""The pause grows by this many probe intervals for each live member, because a push-pull is as large as the mesh."""
AT_ONCE = 8
"""While a partition heals, this many dead members per probe interval are told that they are considered dead."""


class Contacts:
    """`_unmet`: address and expiry of contacts that were never reached. The addresses of members are in the table."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._unmet: dict[NodeId, tuple[str, float]] = {}
        self._tries: dict[NodeId, int] = {}
        self._returns = (-math.inf, -math.inf)
        """The last two times at which a member that was declared dead came back."""

    def add(self, contacts: Iterable[tuple[NodeId, str]], now: float) -> None:
        """Starts to look for each contact that is not a live member."""
        core = self._core
        for contact, address in contacts:
            if contact in core.forgotten or self._live(contact):
                continue
            if contact not in self._unmet and len(self._unmet) >= MAX_UNMET:
                continue
            self._unmet[contact] = (address, now + core.config.retention)
            self._tries[contact] = 0
            core.timers.set(("seek", contact), now)

    def seek(self, contact: NodeId, now: float) -> str | None:
        """Returns the address to try now and schedules the next attempt. The pause doubles up to the reconnect
        interval.
        """
        address, expiry = self._unmet[contact]
        if now >= expiry or self._live(contact):
            self.drop(contact)
            return None
        config, tries = self._core.config, self._tries[contact]
        pause = min(config.reconnect_interval, config.probe_interval * 2 ** min(tries, 16))
        self._tries[contact] = tries + 1
        self._core.timers.set(("seek", contact), now + pause * (0.75 + 0.5 * self._core.rng.random()))
        return address

    def _live(self, contact: NodeId) -> bool:
        known = self._core.table.members.get(contact)
        return known is not None and (contact == self._core.me or known.state in LIVE)

    def drop(self, contact: NodeId) -> None:
        self._unmet.pop(contact, None)
        self._tries.pop(contact, None)
        self._core.timers.cancel(("seek", contact))

    def pause(self) -> float:
        """Seconds between two attempts to reach a dead member. Smaller meshes try sooner."""
        config = self._core.config
        return min(
            config.reconnect_interval,
            config.probe_interval * max(SOONEST, SHARE * self._core.table.live),
        )

    def pick_dead(self) -> tuple[NodeId, str] | None:
        """Picks one dead member, with probability dead/alive (Serf, reconnect).

        So the halves of a split mesh meet again soon, while a few members rarely ask for a member that is gone for
        good.
        """
        core, dead = self._core, self._dead()
        if not dead or core.rng.random() > len(dead) / core.table.live:
            return None
        chosen = dead[int(core.rng.random() * len(dead))]
        return chosen.id, chosen.address

    def member_returned(self, now: float) -> None:
        """A member that was declared dead is alive.

        If two come back within a reconnect interval, a partition has healed and the other dead members may be
        alive too. They are told that they are considered dead, so that they can refute. Otherwise they would learn it
        only from their next probe, up to a whole round later: 1000 s in a mesh of a thousand.
        """
        self._returns = (self._returns[1], now)
        self.member_died(now)

    def member_died(self, now: float) -> None:
        """A member was declared dead. While a partition heals, this is wrong about half the time, so the member
        is told.
        """
        if self.healing(now) and ("heal", "") not in self._core.timers:
            self._core.timers.set(("heal", ""), now + self._core.config.probe_interval * self._core.rng.random())

    def healing(self, now: float) -> bool:
        return now - self._returns[0] < self._core.config.reconnect_interval

    def sample_dead(self) -> list[Member]:
        """Picks some dead members to tell that they are considered dead. Any that are alive will refute it."""
        dead = self._dead()
        return self._core.rng.sample(dead, min(AT_ONCE, len(dead)))

    def _dead(self) -> list[Member]:
        return [member for member in self._core.table.members.values() if member.state is State.DEAD]

    def all(self) -> list[tuple[NodeId, str]]:
        """The contacts worth saving for the next start, sorted: all members that are not forgotten, and the
        unmet contacts.
        """
        core = self._core
        found = {contact: address for contact, (address, _) in self._unmet.items()}
        found.update((member.id, member.address) for member in core.table.members.values())
        del found[core.me]
        return sorted((contact, found[contact]) for contact in found if contact not in core.forgotten)
