"""Holds the state that the parts of the machine share: members, timers, queued gossip, pending effects."""

import math
import random

from gossip.broadcast import BroadcastQueue
from gossip.codec import encode, encode_header, encode_packet
from gossip.config import SwimConfig
from gossip.effects import Changed, Conflict, Effect, Send
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState
from gossip.messages import Dead, Message, Suspect
from gossip.table import MemberTable
from gossip.timers import Timers

PACKET_BYTES = 1400
"""The size up to which a packet is filled with gossip. It fits one Ethernet frame, as in HashiCorp's memberlist."""
LAG_LIMIT = 0.5
LAG_PERIOD = 5.0
"""A node whose timers fire more than LAG_LIMIT seconds late for LAG_PERIOD seconds stops accusing others. It
starts again after LAG_PERIOD seconds without such a delay.
"""


class LocalHealth:
    """Tracks how far this node can trust its own failure detector, from its failed probes and its late timers.

    Attributes:
        score: Lifeguard's local health score, where 0 is healthy. Probes get `score + 1` times the normal time.

    """

    def __init__(self, *, limit: int, spacing: float) -> None:
        """Start with a healthy score.

        Args:
            limit: The score always stays below this number.
            spacing: Two late timers within this many seconds count as one stall.

        """
        self.score = 0
        self._limit = limit
        self._spacing = spacing
        self._last_lag = float("-inf")
        self._lag_began = 0.0
        self._lag_ended = float("-inf")

    def adjust_score(self, delta: int) -> None:
        self.score = min(self._limit - 1, max(0, self.score + delta))

    def record_lag(self, seconds: float, now: float) -> None:
        """Record that a timer has fired this many seconds late."""
        if now - self._last_lag > self._spacing:
            self.adjust_score(1)
            self._last_lag = now
        if seconds <= LAG_LIMIT:
            return

        # A delay soon after the last one continues the same period of lag.
        began = now - seconds
        if began - self._lag_ended > LAG_PERIOD:
            self._lag_began = began
        self._lag_ended = now

    def can_accuse(self, now: float) -> bool:
        """Return True if this node may accuse members that do not answer."""
        lagging = self._lag_ended - self._lag_began >= LAG_PERIOD
        return not (lagging and now - self._lag_ended < LAG_PERIOD)


class SwimContext:
    """The state that all parts of the SWIM state machine share. They also send packets and emit effects through it."""

    def __init__(self, me: Member, encoded_meta: bytes, config: SwimConfig, rng: random.Random) -> None:
        self.me = me.id
        self.config = config
        self.rng = rng
        self.table = MemberTable(me, encoded_meta, rng)
        self.timers = Timers()
        self.broadcasts = BroadcastQueue()
        self.health = LocalHealth(limit=config.awareness_max, spacing=config.probe_timeout)
        self.forgotten: set[NodeId] = set()
        self.effects: list[Effect] = []
        self.header = encode_header(me.boot, me.incarnation, me.address)
        self._phase = rng.random() * config.gossip_interval
        self._conflicts: dict[NodeId, float] = {}

    @property
    def own(self) -> Member:
        return self.table.members[self.me]

    def send(self, to: NodeId, address: str, *parts: bytes) -> None:
        """Send one packet with the encoded messages `parts`, and fill the room that is left with queued gossip.

        A receiver that this node considers dead or departed gets no accusations against other members. It may be cut
        off together with healthy members, and would believe what it is told about them.
        """
        content = list(parts)
        if self.broadcasts:
            # The array of messages has a prefix of up to 3 bytes; see `encode_packet`.
            free_bytes = PACKET_BYTES - len(self.header) - 3 - sum(map(len, parts))
            member = self.table.members.get(to)
            dead = to if member is not None and member.state not in LIVE else None
            max_sends = self.config.count_retransmits(self.table.live_count)
            content += self.broadcasts.take_messages(free_bytes, max_sends, dead)
        self.effects.append(Send(to, address, encode_packet(self.header, content)))

    def broadcast(self, subject: NodeId, message: Message, now: float) -> None:
        """Queue a message for all members. The next gossip round starts to spread it."""
        self.broadcasts.put(subject, encode(message), accuses=isinstance(message, Suspect | Dead))
        if ("gossip", "") not in self.timers:
            interval = self.config.gossip_interval
            rounds = math.floor((now - self._phase) / interval) + 1
            self.timers.set(("gossip", ""), self._phase + rounds * interval)

    def emit_change(self, member: Member, before: MemberState | None) -> None:
        self.effects.append(Changed(member, before))

    def report_conflict(self, member: NodeId, addresses: tuple[str, ...], boot: Boot, now: float) -> bool:
        """Report that two nodes run with one key. Returns False if the last report about this member is too
        recent; without that limit, every packet would cause one.
        """
        if now - self._conflicts.get(member, float("-inf")) < self.config.gossip_to_dead:
            return False
        self._conflicts[member] = now
        self.effects.append(Conflict(member, addresses, boot))
        return True
