"""Runs the membership state machine: takes events, returns effects."""

import random
from collections.abc import Iterable, Mapping
from typing import assert_never

import msgspec

from gossip.boots import BootVerifier
from gossip.claims import ClaimHandler
from gossip.codec import MAX_PACKET, Packet, decode_packet, encode
from gossip.config import SwimConfig
from gossip.contacts import Contacts
from gossip.core import SwimContext
from gossip.effects import (
    Contact,
    Effect,
    Event,
    Forget,
    Lagged,
    Leave,
    Left,
    Readmit,
    Received,
    Retire,
    SetAddress,
    SetMeta,
    Tick,
)
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.local_member import LocalMember
from gossip.member import LIVE, MAX_BOOT, Member, MemberState, Meta, encode_meta, first_incarnation
from gossip.messages import Ack, Alive, Dead, Departed, MemberRecord, Message, Nack, Ping, PingRequest, Suspect, Sync
from gossip.probe import Prober
from gossip.timers import Timer

MIN_LATE_SECONDS = 0.05
LATE_SHARE = 0.1
"""A timer that judges others is late if it is overdue by more than 50 ms or a tenth of its span, whichever is larger.
It is then postponed once, because the answer may have arrived while this process was frozen. (Measured: 25 of 30
timeouts were false without this rule, none with it.)
"""

FAILURE_TIMERS = frozenset({"indirect", "verdict", "suspicion"})
PART_BYTES = MAX_PACKET - 4096
RECORD_BYTES = 420
"""The largest size of a `MemberRecord` without its metadata: an id of 64 bytes, an address of 262, and numbers."""


class Swim:
    """The SWIM state machine, which keeps one node's view of the members of the mesh.

    The same random seed and the same events give the same effects. After the effect `Left`, all events are ignored.

    Attributes:
        members: All known members, including this node. Dead and departed members stay for 24 hours.
        rejected: The number of packets and messages that were dropped because no correct node sends them.

    """

    def __init__(
        self,
        *,
        me: NodeId,
        boot: Boot,
        address: str,
        meta: Meta,
        config: SwimConfig,
        rng: random.Random,
        contacts: Iterable[tuple[NodeId, str]] = (),
    ) -> None:
        """Create the state machine. It starts with the first event.

        Args:
            contacts: The ids and addresses of the seeds, and of the members that were known before the restart.

        Raises:
            MetaTooLarge: The metadata does not fit into a gossip message.
            ValueError: The boot is out of range.

        """
        if not 0 <= boot <= MAX_BOOT:
            raise ValueError(f"boot is {boot}; it must be from 0 to {MAX_BOOT}")
        own = Member(me, boot, first_incarnation(boot), MemberState.ALIVE, address, meta, 0.0)
        self._core = SwimContext(own, encode_meta(meta), config, rng)
        self._boots = BootVerifier(self._core)
        self._local = LocalMember(self._core, self._boots)
        self._contacts = Contacts(self._core)
        self._claims = ClaimHandler(self._core, self._contacts, self._boots)
        self._prober = Prober(self._core, self._claims)
        self._first_contacts = list(contacts)
        self._started = False
        self._left = False
        self.members: Mapping[NodeId, Member] = self._core.table.members
        self.rejected = 0

    @property
    def health(self) -> int:
        """Local health: 0 is healthy, 7 is the worst."""
        return self._core.health.score

    def next_deadline(self) -> float | None:
        """Return when the next Tick is needed. 0.0 before the first event, which starts the machine."""
        return self._core.timers.next_deadline() if self._started else 0.0

    def list_contacts(self) -> list[tuple[NodeId, str]]:
        """Return the addresses to save for the next start, sorted by id: all members known in the last 24 h, dead ones
        included, and contacts that were not reached yet.
        """
        return self._contacts.list_addresses() if self._started else sorted(self._first_contacts)

    def handle(self, event: Event, now: float) -> list[Effect]:  # noqa: C901 -- one case for each event
        """Process an event and return its effects. `now` is the monotonic time in seconds.

        The only error that it raises is MetaTooLarge, for the event `SetMeta`.
        """
        core = self._core
        core.effects = []
        if self._left:
            return core.effects
        if not self._started:
            self._start_timers(now)

        match event:
            case Received(sender, payload):
                self._handle_packet(sender, payload, now)
            case Tick():
                self._fire_due_timers(now)
            case Lagged(seconds):
                core.health.record_lag(seconds, now)
            case Contact(contact, address):
                self._contacts.add([(contact, address)], now)
            case SetMeta(meta):
                self._local.set_meta(meta, now)
            case SetAddress(address):
                self._local.set_address(address, now)
            case Leave():
                self._begin_leave(now)
            case Forget(member):
                self._forget_member(member, now)
            case Retire(member):
                self._retire_member(member, now)
            case Readmit(member):
                self._core.forgotten.discard(member)
            case _:
                assert_never(event)

        # A leave is complete when its announcement has left the gossip queue.
        if self._local.leaving and core.me not in core.broadcasts:
            self._finish_leave()
        return core.effects

    def _start_timers(self, now: float) -> None:
        core = self._core
        config = self._core.config
        self._started = True
        core.table.put(msgspec.structs.replace(core.own, since=now))
        for kind, interval in (
            ("probe", config.probe_interval),
            ("sync", config.sync_interval),
            ("reconnect", self._contacts.get_reconnect_delay()),
        ):
            core.timers.set((kind, ""), now + core.rng.random() * interval)
        self._contacts.add(self._first_contacts, now)

    def _handle_packet(self, sender: NodeId, payload: bytes, now: float) -> None:
        """Apply the messages of a packet. If one of them accuses this node, refute it to the sender at once."""
        core = self._core
        if sender in core.forgotten:
            return
        try:
            packet = decode_packet(payload)
        except Malformed:
            self.rejected += 1
            return
        if sender == core.me:  # another node runs with this node's key
            core.report_conflict(core.me, (core.own.address, packet.address), packet.boot, now)
            return

        self._update_boot(sender, packet, now)
        known = core.table.members.get(sender)
        if known is not None and known.incarnation == packet.incarnation:
            self._claims.check_address(known, packet.address, now)

        stale = known is not None and packet.boot < known.boot
        accused = False
        for message in packet.messages:
            try:
                if stale:
                    message = _strip_claims(message)  # noqa: PLW2901 -- the packet is from an earlier boot
                accused |= self._handle_message(sender, packet.address, message, now)
            except Malformed:
                self.rejected += 1
        if accused:
            core.send(sender, packet.address, encode(self._local.build_alive_claim()))

    def _update_boot(self, sender: NodeId, packet: Packet, now: float) -> None:
        """Update the sender's boot from the packet header, before its messages are read."""
        if (corrected := self._boots.find_correction(sender, packet, now)) is not None:
            self._claims.correct_boot(corrected)
        if (rumour := self._boots.pop_confirmed_rumour(sender, packet)) is not None:
            self._claims.apply_alive(rumour, sender, now)

    def _handle_message(self, sender: NodeId, address: str, message: Message, now: float) -> bool:
        """Pass one message to its handler.

        Returns True if the sender considers this node suspect, dead or departed, and should get its current Alive at
        once.
        """
        match message:
            case Ping():
                self._prober.handle_ping(sender, address, message)
            case Ack():
                self._prober.handle_ack(sender, message, now)
            case Nack():
                self._prober.handle_nack(sender, message)
            case PingRequest():
                self._prober.handle_ping_request(sender, address, message, now)
            case Sync(answer, records):
                accused = self._handle_records(sender, records, now)
                if not answer:
                    return accused
                # The member list includes this node's current entry, so no separate Alive is needed.
                _send_member_list(self._core, sender, address, answer=False, now=now)
            case Alive() | Suspect() | Dead() | Departed():
                return self._handle_claim(message, sender, now)
            case _:
                assert_never(message)
        return False

    def _handle_claim(self, claim: Alive | Suspect | Dead | Departed, sender: NodeId, now: float) -> bool:
        if claim.id in self._core.forgotten:
            return False
        about_me = claim.id == self._core.me
        match claim:
            case Alive() if about_me:
                self._local.handle_alive_claim(claim, sender, now)
            case Alive():
                self._claims.apply_alive(claim, sender, now)
            case Suspect() | Dead() | Departed() if about_me:
                return self._local.handle_accusation(claim.boot, claim.incarnation, sender, now)
            case Suspect():
                self._claims.apply_suspect_claim(claim, sender, now)
            case Dead():
                self._claims.apply_dead_claim(claim, sender, now)
            case Departed():
                self._claims.apply_departed_claim(claim, sender, now)
            case _:
                assert_never(claim)
        return False

    def _handle_records(self, sender: NodeId, records: list[MemberRecord], now: float) -> bool:
        accused = False
        for record in records:
            try:
                if record.id == self._core.me:
                    accused = self._handle_own_record(record, sender, now)
                elif record.id not in self._core.forgotten:
                    self._claims.apply_record(record, sender, now)
            except Malformed:
                self.rejected += 1
        return accused

    def _handle_own_record(self, record: MemberRecord, sender: NodeId, now: float) -> bool:
        """Read the sender's record of this node. Returns True if the record accuses it."""
        not_alive = record.state is not MemberState.ALIVE
        accused = not_alive and self._local.handle_accusation(record.boot, record.incarnation, sender, now)
        claim = Alive(record.id, record.boot, record.incarnation, record.address, record.meta)
        self._local.handle_alive_claim(claim, sender, now)
        return accused

    def _fire_due_timers(self, now: float) -> None:
        while (timer := self._core.timers.pop(now)) is not None:
            late = now - timer.due
            tolerated = max(MIN_LATE_SECONDS, LATE_SHARE * timer.span)
            if timer.key[0] in FAILURE_TIMERS and late > tolerated and not timer.postponed:
                self._postpone_timer(timer, late, now)
            else:
                self._fire_timer(timer, now)

    def _postpone_timer(self, timer: Timer, late: float, now: float) -> None:
        """Postpone a timeout that has fired late, and worsen the local health.

        The awaited answer may have arrived while this process was frozen, so it gets time to be read.
        """
        core = self._core
        config = self._core.config
        core.health.record_lag(late, now)
        pause = config.probe_timeout if timer.key[0] == "indirect" else config.probe_interval
        core.timers.set(timer.key, now + pause, span=pause, postponed=True)

    def _fire_timer(self, timer: Timer, now: float) -> None:  # noqa: C901 -- one case for each timer
        match timer.key:
            case ("probe", _):
                self._prober.start(now)
            case ("indirect", _):
                self._prober.probe_indirectly(now)
            case ("repeat", _):
                self._prober.retry_ping(now)
            case ("verdict", _):
                self._prober.fail_probe(now)
            case ("relay", int(sequence)):
                self._prober.on_relay_timeout(sequence, now)
            case ("gossip", _):
                self._run_gossip_round(now)
            case ("sync", _):
                self._run_push_pull(now)
            case ("reconnect", _):
                self._reconnect_dead_member(now)
            case ("heal", _):
                self._heal_partition(now)
            case ("suspicion", str(member)):
                self._claims.on_suspicion_expired(NodeId(member), now)
            case ("seek", str(contact)):
                self._try_contact(NodeId(contact), now)
            case ("reap", str(member)):
                self._claims.reap_member(NodeId(member))
            case ("own boot", _):
                self._boots.check_own_boot(now)
            case ("leave", _):  # stop announcing the leave, so that `handle` finishes it
                self._core.broadcasts.discard(self._core.me)

    def _run_gossip_round(self, now: float) -> None:
        """Send queued gossip to a few live or recently dead members."""
        core = self._core
        config = self._core.config
        targets = core.table.sample_members(
            config.gossip_fanout,
            lambda peer: (
                peer.state in LIVE or (peer.state is MemberState.DEAD and now - peer.since < config.gossip_to_dead)
            ),
        )
        if not targets:
            core.broadcasts.clear()
        for target in targets:
            if core.broadcasts:
                core.send(target.id, target.address)
        if core.broadcasts:
            core.timers.set(("gossip", ""), now + config.gossip_interval)

    def _run_push_pull(self, now: float) -> None:
        core = self._core
        config = self._core.config
        core.timers.set(("sync", ""), now + config.scale_sync_interval(core.table.live_count))
        for other in core.table.sample_members(1, lambda peer: peer.state is MemberState.ALIVE):
            _send_member_list(core, other.id, other.address, answer=True, now=now)

    def _reconnect_dead_member(self, now: float) -> None:
        core = self._core
        pause = self._contacts.get_reconnect_delay()
        core.timers.set(("reconnect", ""), now + pause * (0.75 + 0.5 * core.rng.random()))
        if (target := self._contacts.pick_dead()) is not None:
            _send_member_list(core, *target, answer=True, now=now)

    def _heal_partition(self, now: float) -> None:
        core = self._core
        dead = self._contacts.sample_dead_members()
        for peer in dead:
            core.send(peer.id, peer.address, *self._prober.encode_accusation(peer))
        if dead and self._contacts.is_partition_healing(now):
            core.timers.set(("heal", ""), now + core.config.probe_interval)

    def _try_contact(self, contact: NodeId, now: float) -> None:
        if (address := self._contacts.start_attempt(contact, now)) is not None:
            _send_member_list(self._core, contact, address, answer=True, now=now)

    def _begin_leave(self, now: float) -> None:
        core = self._core
        if self._local.leaving:
            return
        core.timers.clear()
        self._prober.stop()
        core.broadcasts.clear()
        self._local.leave(now)
        core.timers.set(("leave", ""), now + core.config.leave_timeout)
        self._run_gossip_round(now)

    def _finish_leave(self) -> None:
        self._left = True
        self._core.timers.clear()
        self._core.broadcasts.clear()
        self._core.effects.append(Left())

    def _forget_member(self, member: NodeId, now: float) -> None:
        if member == self._core.me or member in self._core.forgotten:
            return
        self._core.forgotten.add(member)
        self._contacts.discard(member)
        self._claims.forget_member(member, now)

    def _retire_member(self, member: NodeId, now: float) -> None:
        known = self._core.table.members.get(member)
        if known is not None and known.state is MemberState.DEAD:
            self._claims.apply_departed_claim(Departed(known.id, known.boot, known.incarnation), known.id, now)


def _strip_claims(message: Message) -> Message:
    """Return a message from an earlier boot of its sender without its outdated claims about members.

    A `Sync` loses its records but is still answered, so that a node that was restored from a backup learns that a later
    boot existed. Raises Malformed if the whole message is a claim.
    """
    match message:
        case Alive() | Suspect() | Dead() | Departed():
            raise Malformed("a claim from an earlier boot of its sender")
        case Sync(answer, _):
            return Sync(answer, [])
        case _:
            return message


def _send_member_list(core: SwimContext, to: NodeId, address: str, *, answer: bool, now: float) -> None:
    """Send the member list to one node (push-pull), in parts that fit a packet.

    Only the last part asks for the other node's list, so that node merges ours before it answers.
    """
    parts = _split_member_list(core, now)
    for number, records in enumerate(parts, 1):
        core.send(to, address, encode(Sync(answer and number == len(parts), records)))


def _split_member_list(core: SwimContext, now: float) -> list[list[MemberRecord]]:
    parts: list[list[MemberRecord]] = [[]]
    room = PART_BYTES
    for member in core.table.members.values():
        if member.id in core.forgotten:
            continue
        meta = core.table.metas[member.id]
        age = 0 if member.state in LIVE else max(0, int(now - member.since))
        size = len(meta) + RECORD_BYTES
        if size > room:
            parts.append([])
            room = PART_BYTES
        room -= size
        parts[-1].append(
            MemberRecord(member.id, member.boot, member.incarnation, member.state, member.address, meta, age)
        )
    return parts
