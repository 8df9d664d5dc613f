"""Checks whether the next member answers: pings it, pings again directly and through helpers, then accuses it."""

import itertools
from dataclasses import dataclass, field

from gossip.claims import ClaimHandler
from gossip.codec import encode
from gossip.core import SwimContext
from gossip.identity import NodeId
from gossip.member import Member, MemberState
from gossip.messages import Ack, Dead, Nack, Ping, PingRequest, Suspect

MAX_PING_RETRIES = 4
"""How many more pings a probe sends after its first one has timed out.

A single ping may be lost, and every false suspicion is gossip for the whole mesh. With one ping, a thousand members
that lose a quarter of their messages raise more suspicions than gossip can carry. To simulate such a mesh, run
`python -m tests.sim.membership --n 1000 --loss 25`.
"""
MAX_RELAYS = 1024
"""How many probes this node runs at once on behalf of others. The number is from memberlist's handler queue."""


@dataclass(slots=True)
class Probe:
    """The state of the probe that this node is running.

    Attributes:
        pause: The seconds between two pings, once the probe timeout has passed.
        repeats: How many pings were sent after the first.
        helpers: The members that were asked to ping the target too.
        nacks: The helpers that have reported that the target does not answer them.

    """

    sequence: int
    target: NodeId
    started: float
    pause: float
    repeats: int = 0
    helpers: list[NodeId] = field(default_factory=list)
    nacks: list[NodeId] = field(default_factory=list)


@dataclass(slots=True)
class Relay:
    """A ping that this node has sent as a helper for another member's probe.

    Attributes:
        requester: The member that runs the probe.
        address: The address of that member.
        sequence: The sequence number under which that member expects the answer.
        nacked: Whether that member has been sent a Nack already.

    """

    requester: NodeId
    address: str
    sequence: int
    target: NodeId
    nacked: bool = False


class Prober:
    """Probes one member at a time, and helps with the probes of others.

    Its timers: `probe` starts a probe, `indirect` asks the helpers, `repeat` pings again, `verdict` judges.
    `relay` belongs to a probe on behalf of another member.
    """

    def __init__(self, core: SwimContext, claims: ClaimHandler) -> None:
        self._core = core
        self._claims = claims
        self._sequences = itertools.count(1)
        self._probe: Probe | None = None
        self._relays: dict[int, Relay] = {}

    def start(self, now: float) -> None:
        core = self._core
        target = self._core.table.next_probe_target()
        if target is None:
            core.timers.set(("probe", ""), now + core.config.probe_interval)
            return
        timeout = core.config.probe_timeout
        allowed_time = core.config.probe_interval * (core.health.score + 1)
        self._probe = Probe(next(self._sequences), target.id, now, (allowed_time - timeout) / MAX_PING_RETRIES)
        core.timers.set(("indirect", ""), now + timeout, span=timeout)
        core.timers.set(("verdict", ""), now + allowed_time, span=allowed_time)
        self._send_ping(self._probe, target)

    def probe_indirectly(self, now: float) -> None:
        """Ask helpers to ping the target, and ping it again. Called when the probe timeout passes without an Ack."""
        core = self._core
        probe = self._probe
        target = None if probe is None else core.table.members.get(probe.target)
        if probe is None or target is None:
            return
        helpers = core.table.sample_members(
            core.config.indirect_probes, lambda member: member.state is MemberState.ALIVE and member.id != target.id
        )
        probe.helpers = [helper.id for helper in helpers]
        request = encode(PingRequest(probe.sequence, target.id, target.address))
        for helper in helpers:
            core.send(helper.id, helper.address, request)
        self.retry_ping(now)

    def retry_ping(self, now: float) -> None:
        """Ping the target of the running probe again, and schedule the next ping unless this is the last.

        The pings are spread evenly over the rest of the probe's time, which is longer while the local health is poor.
        """
        core = self._core
        probe = self._probe
        target = None if probe is None else core.table.members.get(probe.target)
        if probe is None or target is None:
            return
        self._send_ping(probe, target)
        probe.repeats += 1
        if probe.repeats < MAX_PING_RETRIES:
            core.timers.set(("repeat", ""), now + probe.pause)

    def _send_ping(self, probe: Probe, target: Member) -> None:
        ping = encode(Ping(probe.sequence, target.id))
        self._core.send(target.id, target.address, ping, *self.encode_accusation(target))

    def fail_probe(self, now: float) -> None:
        """End a probe that has had no Ack in time: suspect its target, and start the next probe.

        A helper that has not even sent a Nack suggests that the fault is here, and worsens the local health. The target
        is not suspected while this node's own timers are persistently late.
        """
        core = self._core
        probe = self._probe
        if probe is not None:
            core.health.adjust_score(len(probe.helpers) - len(probe.nacks) if probe.helpers else 1)
            target = core.table.members.get(probe.target)
            if target is not None and core.health.can_accuse(now):
                claim = Suspect(target.id, target.boot, target.incarnation, core.me)
                self._claims.apply_suspect_claim(claim, core.me, now)
        self._end_probe()
        self.start(now)

    def stop(self) -> None:
        self._probe = None

    def handle_ping(self, sender: NodeId, address: str, ping: Ping) -> None:
        """Answer a ping that is meant for this node. If this node suspects the sender or considers it dead, the
        answer says so.
        """
        if ping.target == self._core.me:
            known = self._core.table.members.get(sender)
            self._core.send(sender, address, encode(Ack(ping.sequence)), *self.encode_accusation(known))

    def handle_ack(self, sender: NodeId, ack: Ack, now: float) -> None:
        """Accept an Ack from the target or from a helper that was asked. An Ack for an earlier probe changes
        nothing.
        """
        core = self._core
        probe = self._probe
        if probe is not None and ack.sequence == probe.sequence:
            if sender == probe.target or sender in probe.helpers:
                self._end_probe()
                core.health.adjust_score(-1)
                core.timers.set(("probe", ""), max(now, probe.started + core.config.probe_interval))
            return

        # Otherwise it may answer a ping that this node has sent as a helper.
        relay = self._relays.get(ack.sequence)
        if relay is not None and relay.target == sender:
            del self._relays[ack.sequence]
            core.timers.cancel(("relay", ack.sequence))
            core.send(relay.requester, relay.address, encode(Ack(relay.sequence)))

    def handle_nack(self, sender: NodeId, nack: Nack) -> None:
        probe = self._probe
        if (
            probe is not None
            and nack.sequence == probe.sequence
            and sender in probe.helpers
            and sender not in probe.nacks
        ):
            probe.nacks.append(sender)

    def handle_ping_request(self, sender: NodeId, address: str, request: PingRequest, now: float) -> None:
        core = self._core
        if len(self._relays) >= MAX_RELAYS or request.target in core.forgotten or request.target == core.me:
            return
        sequence = next(self._sequences)
        self._relays[sequence] = Relay(sender, address, request.sequence, request.target)
        core.timers.set(("relay", sequence), now + core.config.nack_share * core.config.probe_timeout)
        accusation = self.encode_accusation(core.table.members.get(request.target))
        core.send(request.target, request.address, encode(Ping(sequence, request.target)), *accusation)

    def on_relay_timeout(self, sequence: int, now: float) -> None:
        """Handle the timer of a ping that this node has sent as a helper, and that the target has not answered.

        The first time, send a Nack to the requester. One probe interval later, stop waiting for the Ack.
        """
        core = self._core
        relay = self._relays[sequence]
        if relay.nacked:
            del self._relays[sequence]
            return
        relay.nacked = True
        core.timers.set(("relay", sequence), now + core.config.probe_interval)
        core.send(relay.requester, relay.address, encode(Nack(relay.sequence)))

    def encode_accusation(self, member: Member | None) -> list[bytes]:
        """Encode the claim that a member is suspect or dead. Returns an empty list for any other member.

        The claim is sent along with a ping, so that the member can refute it at once (Lifeguard's buddy system).
        """
        if member is not None and member.state is MemberState.SUSPECT:
            return [encode(Suspect(member.id, member.boot, member.incarnation, self._core.me))]
        if member is not None and member.state is MemberState.DEAD:
            return [encode(Dead(member.id, member.boot, member.incarnation))]
        return []

    def _end_probe(self) -> None:
        self._probe = None
        for kind in ("indirect", "repeat", "verdict"):
            self._core.timers.cancel((kind, ""))
