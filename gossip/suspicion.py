"""Decides how long a suspicion lasts: the more members accuse, the shorter (Lifeguard, section IV-B)."""

import math
from dataclasses import dataclass
from typing import Self

from gossip.config import SwimConfig
from gossip.identity import NodeId


@dataclass(slots=True)
class Suspicion:
    """A running suspicion that a member has failed. When it expires, the member is declared dead.

    Attributes:
        shortest: Its duration in seconds once it is fully confirmed.
        longest: Its duration in seconds while no other member confirms it.
        needed: The number of confirmations that bring it down to the shortest duration.
        accusers: The first accuser, and the members that have confirmed the suspicion.
        reported_dead: Whether another member has already declared the suspected member dead.

    """

    started: float
    shortest: float
    longest: float
    needed: int
    accusers: list[NodeId]
    reported_dead: bool = False

    @classmethod
    def start(cls, config: SwimConfig, *, n: int, accuser: NodeId, now: float) -> Self:
        return cls(now, *config.suspicion_bounds(n), config.count_confirmations(n), [accuser])

    def add_accuser(self, accuser: NodeId) -> bool:
        """Count a confirmation, and return True, unless the accuser is known or there are enough confirmations."""
        if accuser in self.accusers or len(self.accusers) > self.needed:
            return False
        self.accusers.append(accuser)
        return True

    @property
    def duration(self) -> float:
        """How many seconds the suspicion lasts in total.

        With C of the K needed confirmations, that is `longest - (longest - shortest) * ln(C + 1) / ln(K + 1)`.
        """
        if self.needed == 0:
            return self.shortest
        share = math.log(len(self.accusers)) / math.log(self.needed + 1)
        return max(self.shortest, self.longest - (self.longest - self.shortest) * share)

    @property
    def due(self) -> float:
        return self.started + self.duration
