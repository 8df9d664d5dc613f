"""Decides how long a suspicion lasts: the more members accuse, the shorter (Lifeguard, section IV-B)."""

import math
from dataclasses import dataclass
from typing import Self

from gossip.config import SwimConfig
from gossip.identity import NodeId


@dataclass(slots=True)
class Suspicion:
    """The suspicion of one incarnation of a member.

    shortest, longest: bounds of its duration, in seconds.
    needed: confirmations that bring it down to the shortest duration.
    accusers: the members that count, the first accuser included.
    reported_dead: another member has already declared the subject dead.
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
        """Return True if the accuser is new and still counts. Only then is its accusation passed on."""
        if accuser in self.accusers or len(self.accusers) > self.needed:
            return False
        self.accusers.append(accuser)
        return True

    @property
    def duration(self) -> float:
        """Seconds from the start: longest - (longest - shortest) * ln(C + 1) / ln(K + 1) for C of K confirmations."""
        if self.needed == 0:
            return self.shortest
        share = math.log(len(self.accusers)) / math.log(self.needed + 1)
        return max(self.shortest, self.longest - (self.longest - self.shortest) * share)

    @property
    def due(self) -> float:
        return self.started + self.duration
