"""Applies claims about other members: a claim counts if it is newer than what is known, and is then passed on.

One malicious member cannot remove another that answers:

- A reported death only starts a suspicion with the reporter as accuser. Each node's own timer decides, so the
  subject has time to refute.
- A member has left if it says so itself, or if two others do.
- A member has restarted if it says so itself (`gossip.boots`).
- Nobody can start suspicions without limit (`SuspicionLimiter`).
"""

from operator import attrgetter

import msgspec

from gossip.boots import BootVerifier
from gossip.codec import encode
from gossip.contacts import Contacts
from gossip.core import SwimContext
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, MAX_INCARNATION_JUMP, Member, MemberState, decode_meta, is_newer_claim
from gossip.messages import Alive, Dead, Departed, MemberRecord, Suspect
from gossip.suspicion import Suspicion

_visible_fields = attrgetter("state", "boot", "address", "meta")

MIN_BURST = 8
REFILL_PER_INTERVAL = 4.0
"""How many new suspicions a member may start in each probe interval.

A correct member starts one of its own. The rest is room for the suspicions that it relays.
"""


class SuspicionLimiter:
    """Limits how often a member may accuse others, so that a faulty one cannot disturb the mesh forever.

    Each sender has a token bucket. It holds one suspicion for each live member, because a rack or half the
    mesh may fail at once, and at least 8. It refills by 4 in each probe interval.
    """

    def __init__(self, probe_interval: float) -> None:
        self._rate = REFILL_PER_INTERVAL / probe_interval
        self._spent: dict[NodeId, tuple[float, float]] = {}  # suspicions used up, and at what time

    def try_take_token(self, sender: NodeId, live: int, now: float) -> bool:
        """Take a token, and return True if this sender may start one more suspicion now."""
        spent, spent_at = self._spent.get(sender, (0.0, now))
        spent = max(0.0, spent - (now - spent_at) * self._rate) + 1
        if spent > max(MIN_BURST, live):
            return False
        self._spent[sender] = spent, now
        return True

    def forget_sender(self, sender: NodeId) -> None:
        self._spent.pop(sender, None)


class ClaimHandler:
    """Applies claims that another member is alive, suspect, dead or has left to this node's member list.

    In all methods, `sender` is the member that passed the claim on, which need not be the one that made it. A method
    that takes a claim raises Malformed if no correct node could have made it.
    """

    def __init__(self, core: SwimContext, contacts: Contacts, boots: BootVerifier) -> None:
        self._core = core
        self._contacts = contacts
        self._boots = boots
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._limiter = SuspicionLimiter(core.config.probe_interval)
        self._departing: dict[NodeId, tuple[int, NodeId]] = {}  # incarnation, first reporter

    def apply_alive(self, claim: Alive, sender: NodeId, now: float) -> None:
        """Apply an Alive claim if its incarnation is larger than the known one. A later boot has larger
        incarnations, but is only accepted if `BootVerifier.accept_claim` agrees.
        """
        if (known := self._core.table.members.get(claim.id)) is not None:
            if claim.incarnation <= known.incarnation:
                # The claim is nothing new, but another address in it would reveal two nodes with one key.
                if claim.incarnation == known.incarnation:
                    self.check_address(known, claim.address, now)
                return
            _validate_incarnation_jump(claim.boot, claim.incarnation, known)

        _validate_boot(claim)
        meta = decode_meta(claim.meta)
        if not self._boots.accept_claim(claim, sender, now):
            return

        since = known.since if known is not None and known.state is MemberState.ALIVE else now
        member = Member(claim.id, claim.boot, claim.incarnation, MemberState.ALIVE, claim.address, meta, since)
        self._store_member(member, claim.meta)
        self._core.broadcast(claim.id, claim, now)
        # A partition may have healed, so the other dead members are worth trying.
        if known is not None and known.state is MemberState.DEAD:
            self._contacts.on_member_returned(now)
        if known is None or not _is_unchanged(known, member):
            self._core.emit_change(member, None if known is None else known.state)

    def apply_suspect_claim(self, claim: Suspect, sender: NodeId, now: float) -> None:
        """Apply a claim that a member is suspect. It overrides an Alive of the same incarnation, and all older claims.

        A repeated suspicion is passed on if its accuser is new and shortens the timeout. Raises Malformed if the sender
        has exceeded its rate limit for new suspicions.
        """
        if (known := self._find_member_with_boot(claim.id, claim.boot, claim.incarnation)) is None:
            return
        if known.state is MemberState.SUSPECT and known.incarnation == claim.incarnation:
            self._confirm_suspicion(claim, now)
        elif is_newer_claim(claim.incarnation, MemberState.SUSPECT, known):
            core = self._core
            if sender != core.me and not self._limiter.try_take_token(sender, core.table.live_count, now):
                raise Malformed(f"{sender} accuses too often")
            self._change_state(known, claim.incarnation, MemberState.SUSPECT, now)
            suspicion = Suspicion.start(core.config, n=core.table.live_count, accuser=claim.accuser, now=now)
            self._suspicions[claim.id] = suspicion
            core.timers.set(("suspicion", claim.id), suspicion.due, span=suspicion.duration)
            core.broadcast(claim.id, claim, now)

    def apply_dead_claim(self, claim: Dead, sender: NodeId, now: float) -> None:
        """Apply another member's report of a death. It counts as a suspicion, or as one more accuser."""
        known = self._find_member_with_boot(claim.id, claim.boot, claim.incarnation)
        if known is None or not is_newer_claim(claim.incarnation, MemberState.DEAD, known):
            return
        self.apply_suspect_claim(Suspect(claim.id, claim.boot, claim.incarnation, sender), sender, now)
        self._suspicions[claim.id].reported_dead = True

    def apply_departed_claim(self, claim: Departed, sender: NodeId, now: float) -> None:
        """Apply a claim that a member has left the mesh. It overrides all other claims of the same incarnation.

        The claim is believed only if the member itself makes it, if two other members do, or if this node already
        considers the member dead.
        """
        known = self._find_member_with_boot(claim.id, claim.boot, claim.incarnation)
        if known is None or not is_newer_claim(claim.incarnation, MemberState.LEFT, known):
            return

        # Remember who has first reported the leave of this incarnation.
        first = self._departing.setdefault(claim.id, (claim.incarnation, sender))
        if first[0] != claim.incarnation:
            first = self._departing[claim.id] = (claim.incarnation, sender)
        if sender == first[1] and sender != claim.id and known.state is not MemberState.DEAD:
            return  # wait for a second reporter

        self._change_state(known, claim.incarnation, MemberState.LEFT, now)
        self._core.broadcast(claim.id, claim, now)

    def on_suspicion_expired(self, subject: NodeId, now: float) -> None:
        """Declare the member dead, since it did not refute in time. The suspicion continues instead if this node's
        own timers are late and no other member has declared the subject dead.
        """
        core = self._core
        known = self._core.table.members[subject]
        if core.health.can_accuse(now) or self._suspicions[subject].reported_dead:
            self._change_state(known, known.incarnation, MemberState.DEAD, now)
            self._contacts.on_member_died(now)
            core.broadcast(subject, Dead(subject, known.boot, known.incarnation), now)
        else:
            core.timers.set(("suspicion", subject), now + core.config.probe_interval, span=core.config.probe_interval)

    def apply_record(self, record: MemberRecord, sender: NodeId, now: float) -> None:
        """Apply one entry of another node's member list, which has arrived in a push-pull exchange.

        The death of a live member counts only as a suspicion, so that one faulty node cannot remove others. If the
        member is unknown or no longer live here, its death or leave is stored as reported.
        """
        known = self._core.table.members.get(record.id)
        if known is not None and not is_newer_claim(record.incarnation, record.state, known):
            if record.incarnation == known.incarnation:
                self.check_address(known, record.address, now)
            return

        dead_or_left = record.state in (MemberState.DEAD, MemberState.LEFT)
        if dead_or_left and (known is None or known.state not in LIVE):
            self._store_inactive_member(record, known, sender, now)
            return

        # Apply the record as the claims that gossip would have brought: first Alive, then its state.
        self.apply_alive(Alive(record.id, record.boot, record.incarnation, record.address, record.meta), sender, now)
        if record.state is MemberState.LEFT:
            self.apply_departed_claim(Departed(record.id, record.boot, record.incarnation), sender, now)
        elif record.state is MemberState.DEAD:
            self.apply_dead_claim(Dead(record.id, record.boot, record.incarnation), sender, now)
        elif record.state is MemberState.SUSPECT:
            self.apply_suspect_claim(Suspect(record.id, record.boot, record.incarnation, sender), sender, now)

    def check_address(self, known: Member, address: str, now: float) -> None:
        """Emit a `Conflict` if a member is reported at another address than the known one, with the same incarnation.

        Two nodes then run with one key. The known node is sent the address of its duplicate, because the two would
        otherwise never meet.
        """
        core = self._core
        if address != known.address and core.report_conflict(known.id, (known.address, address), known.boot, now):
            duplicate = Alive(known.id, known.boot, known.incarnation, address, core.table.metas[known.id])
            core.send(known.id, known.address, encode(duplicate))

    def forget_member(self, subject: NodeId, now: float) -> None:
        """Mark the member as left on this node only. Each node forgets on its own, so nothing is gossiped."""
        known = self._core.table.members.get(subject)
        if known is not None and known.state is not MemberState.LEFT:
            self._change_state(known, known.incarnation, MemberState.LEFT, now)
        self._core.broadcasts.discard(subject)

    def reap_member(self, subject: NodeId) -> None:
        """Remove a dead or departed member from the list, after it has been remembered for `SwimConfig.retention`."""
        self._limiter.forget_sender(subject)
        self._boots.forget_member(subject)
        self._core.table.remove(subject)

    def _find_member_with_boot(self, subject: NodeId, boot: Boot, incarnation: int) -> Member | None:
        known = self._core.table.members.get(subject)
        if known is None or known.boot != boot:
            return None
        _validate_incarnation_jump(boot, incarnation, known)
        return known

    def _confirm_suspicion(self, claim: Suspect, now: float) -> None:
        suspicion = self._suspicions[claim.id]
        if suspicion.add_accuser(claim.accuser):
            self._core.timers.set(("suspicion", claim.id), max(now, suspicion.due), span=suspicion.duration)
            self._core.broadcast(claim.id, claim, now)

    def correct_boot(self, member: Member) -> None:
        """Replace the entry of a member that was known by the wrong boot."""
        before = self._core.table.members[member.id].state
        self._store_member(member, None)
        self._core.emit_change(member, before)

    def _store_inactive_member(self, record: MemberRecord, known: Member | None, sender: NodeId, now: float) -> None:
        _validate_boot(record)
        age = min(record.age, self._core.config.retention)
        meta = decode_meta(record.meta)
        member = Member(record.id, record.boot, record.incarnation, record.state, record.address, meta, now - age)
        self._boots.record_boot(record.id, record.boot, sender)
        self._store_member(member, record.meta)
        if known is None or not _is_unchanged(known, member):
            self._core.emit_change(member, None if known is None else known.state)

    def _change_state(self, known: Member, incarnation: int, state: MemberState, now: float) -> None:
        member = msgspec.structs.replace(known, incarnation=incarnation, state=state, since=now)
        self._store_member(member, None)
        if state is not known.state:
            self._core.emit_change(member, known.state)

    def _store_member(self, member: Member, encoded_meta: bytes | None) -> None:
        """Store the member and set the timers that belong to its state."""
        core = self._core
        core.table.put(member, encoded_meta)
        self._departing.pop(member.id, None)
        if self._suspicions.pop(member.id, None) is not None:
            core.timers.cancel(("suspicion", member.id))
        if member.state in LIVE:
            core.timers.cancel(("reap", member.id))
        else:
            core.timers.set(("reap", member.id), member.since + core.config.retention)


def _validate_boot(claim: Alive | MemberRecord) -> None:
    if claim.incarnation >> 32 != claim.boot:
        raise Malformed(f"incarnation {claim.incarnation} of {claim.id} is not one of boot {claim.boot}")


def _validate_incarnation_jump(boot: Boot, incarnation: int, known: Member) -> None:
    if boot == known.boot and incarnation - known.incarnation > MAX_INCARNATION_JUMP:
        raise Malformed(f"incarnation {incarnation} of {known.id}, known with {known.incarnation}")


def _is_unchanged(known: Member, member: Member) -> bool:
    return _visible_fields(known) == _visible_fields(member)
