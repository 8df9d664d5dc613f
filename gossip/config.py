"""Defines the timing of membership: one frozen set of numbers and three profiles."""

import math
from typing import Self

import msgspec

from gossip.errors import BadConfig


class SwimConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The timing of failure detection and gossip.

    All times are in seconds, and n is the number of live members. The defaults are taken from HashiCorp's memberlist
    (config.go, DefaultLANConfig) where it has the setting.

    Attributes:
        probe_interval: The time between two probes. A probe fails if it has no answer by then. A larger value means
            less traffic and later detection.
        probe_timeout: How long to wait for a direct answer before other members, the helpers, are asked to ping the
            target. It must be below `probe_interval`.
        indirect_probes: The number of helpers. When messages are lost, a larger value means fewer false suspicions and
            more traffic.
        nack_share: A helper that gets no answer sends a Nack after this share of the probe timeout (Lifeguard: 0.8).
        gossip_interval: The time between two rounds of gossip, while there is any to send.
        gossip_fanout: The number of members that get gossip in each round.
        suspicion_mult: A confirmed suspicion lasts `suspicion_mult * max(1, log10 n)` probe intervals.
        suspicion_max_mult: An unconfirmed suspicion lasts this many times longer. A larger value means fewer false
            deaths and later detection.
        retransmit_mult: Each gossip message is sent `retransmit_mult * ceil(log10(n + 1))` times.
        sync_interval: The time between two exchanges of the whole member list (push-pulls) with a random member. It
            grows in a mesh of more than 32 members.
        gossip_to_dead: How long a dead member still gets gossip, so that it can refute its death.
        reconnect_interval: The longest time between two attempts to reach a dead member, or a contact that has never
            answered. Small meshes try sooner.
        leave_timeout: How long a node tries to announce that it is leaving.
        retention: How long contacts, dead members and departed members are remembered.
        awareness_max: The local health score ranges from 0 to `awareness_max - 1`. With a larger value, an unhealthy
            node gives others more time to answer.

    """

    probe_interval: float = 1.0
    probe_timeout: float = 0.5
    indirect_probes: int = 3
    nack_share: float = 0.8
    gossip_interval: float = 0.2
    gossip_fanout: int = 3
    suspicion_mult: int = 4
    suspicion_max_mult: int = 6
    retransmit_mult: int = 4
    sync_interval: float = 30.0
    gossip_to_dead: float = 30.0
    reconnect_interval: float = 30.0
    leave_timeout: float = 2.0
    retention: float = 86_400.0
    awareness_max: int = 8

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            if not getattr(self, name) > 0:
                raise BadConfig(f"gossip.{name} is {getattr(self, name)}; it must be greater than 0")
        if self.probe_timeout >= self.probe_interval:
            raise BadConfig(
                f"gossip.probe_timeout is {self.probe_timeout} s; "
                f"it must be below probe_interval, {self.probe_interval} s"
            )

    @classmethod
    def lan(cls) -> Self:
        """Return the profile for nodes 0.1 to 10 ms apart."""
        return cls()

    @classmethod
    def wan(cls) -> Self:
        """Return the profile for nodes 20 to 200 ms apart (DefaultWANConfig)."""
        return cls(
            probe_interval=5.0,
            probe_timeout=3.0,
            gossip_interval=0.5,
            gossip_fanout=4,
            suspicion_mult=6,
            sync_interval=60.0,
            gossip_to_dead=60.0,
            reconnect_interval=60.0,
            leave_timeout=5.0,
        )

    @classmethod
    def local(cls) -> Self:
        """Return the profile for tests and meshes on one host. A death is known after about a second."""
        return cls(
            probe_interval=0.2,
            probe_timeout=0.1,
            gossip_interval=0.05,
            suspicion_mult=3,
            sync_interval=5.0,
            gossip_to_dead=5.0,
            reconnect_interval=3.0,
            leave_timeout=1.0,
        )

    def suspicion_bounds(self, n: int) -> tuple[float, float]:
        """Return the shortest and the longest duration of a suspicion among n live members, in seconds."""
        shortest = self.suspicion_mult * max(1.0, math.log10(max(1, n))) * self.probe_interval
        return shortest, shortest * self.suspicion_max_mult

    def count_confirmations(self, n: int) -> int:
        """Return the number of further accusers that bring a suspicion down to its shortest duration. 0 if the mesh has
        too few members for that.
        """
        needed = max(0, self.suspicion_mult - 2)
        return 0 if n - 2 < needed else needed

    def count_retransmits(self, n: int) -> int:
        """Return how often one piece of gossip is sent among n live members."""
        return self.retransmit_mult * math.ceil(math.log10(n + 1))

    def scale_sync_interval(self, n: int) -> float:
        """Return the seconds between two push-pulls among n live members (memberlist, pushPullScale)."""
        return self.sync_interval * (math.ceil(math.log2(n) - 5) + 1 if n > 32 else 1)
