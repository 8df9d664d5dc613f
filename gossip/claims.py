"""Applies claims about other members: a claim counts if it is newer than what is known, and is then passed on.

One malicious member cannot remove another that answers:

- A reported death only starts a suspicion with the reporter as accuser. Each node's own timer decides, so the
  subject has time to refute.
- A member has left if it says so itself, or if two others do.
- A member has restarted if it says so itself (`gossip.boots`).
- Nobody can start suspicions without limit (`Allowances`).
"""

import msgspec

from gossip.boots import Boots
from gossip.codec import encode
from gossip.contacts import Contacts
from gossip.core import Core
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, MAX_JUMP, Member, State, decode_meta, precedes
from gossip.messages import Alive, Dead, Departed, Record, Suspect
from gossip.suspicion import Suspicion

AT_ONCE = 8
PER_INTERVAL = 4.0
"""New suspicions per probe interval. A correct member starts one of its own; the rest is room for the suspicions that
it relays.
"""


class Allowances:
    """Limits how often a member may accuse others, so that a faulty one cannot disturb the mesh forever.

    Each sender has a token bucket. It holds one suspicion for each live member, because a rack or half the
    mesh may fail at once, and at least 8. It refills by 4 in each probe interval.
    """

    def __init__(self, probe_interval: float) -> None:
        self._rate = PER_INTERVAL / probe_interval
        self._spent: dict[NodeId, tuple[float, float]] = {}  # suspicions used up, and at what time

    def take(self, sender: NodeId, live: int, now: float) -> bool:
        """Returns True if this sender may start one more suspicion now."""
        spent, at = self._spent.get(sender, (0.0, now))
        spent = max(0.0, spent - (now - at) * self._rate) + 1
        if spent > max(AT_ONCE, live):
            return False
        self._spent[sender] = spent, now
        return True

    def drop(self, sender: NodeId) -> None:
        self._spent.pop(sender, None)


class Claims:
    """Claims about members other than this node. sender: the member that passed the claim on. Methods that take
    a claim raise Malformed if no correct node could have made it.
    """

    def __init__(self, core: Core, contacts: Contacts, boots: Boots) -> None:
        self._core = core
        self._contacts = contacts
        self._boots = boots
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._allowances = Allowances(core.config.probe_interval)
        self._departing: dict[NodeId, tuple[int, NodeId]] = {}  # incarnation, first reporter

    def alive(self, claim: Alive, sender: NodeId, now: float) -> None:
        """Applies an Alive claim if its incarnation is larger than the known one. A later boot has larger
        incarnations, but is only accepted if `Boots.accept` agrees.
        """
        known = self._core.table.members.get(claim.id)
        if known is not None:
            if claim.incarnation <= known.incarnation:
                if claim.incarnation == known.incarnation:
                    self.located(known, claim.address, now)
                return
            _plausible_rise(claim.boot, claim.incarnation, known)
        _plausible_life(claim)
        meta = decode_meta(claim.meta)
        if not self._boots.accept(claim, sender, now):
            return
        since = known.since if known is not None and known.state is State.ALIVE else now
        member = Member(claim.id, claim.boot, claim.incarnation, State.ALIVE, claim.address, meta, since)
        self._settle(member, claim.meta)
        self._core.tell(claim.id, claim, now)
        if known is not None and known.state is State.DEAD:
            self._contacts.member_returned(now)
        if known is None or not _looks_same(known, member):
            self._core.changed(member, None if known is None else known.state)

    def suspect(self, claim: Suspect, sender: NodeId, now: float) -> None:
        """Applies a suspicion: it beats an Alive of the same incarnation, and anything of a smaller one.

        A repeated suspicion is passed on while its accuser still counts. Raises Malformed also if the sender
        has used up its allowance.
        """
        known = self._this_life(claim.id, claim.boot, claim.incarnation)
        if known is None:
            return
        if known.state is State.SUSPECT and known.incarnation == claim.incarnation:
            self._confirm(claim, now)
        elif precedes(claim.incarnation, State.SUSPECT, known):
            core = self._core
            if sender != core.me and not self._allowances.take(sender, core.table.live, now):
                raise Malformed(f"{sender} accuses too often")
            self._become(known, claim.incarnation, State.SUSPECT, now)
            suspicion = Suspicion.start(core.config, n=core.table.live, accuser=claim.accuser, now=now)
            self._suspicions[claim.id] = suspicion
            core.timers.set(("suspicion", claim.id), suspicion.due, span=suspicion.duration)
            core.tell(claim.id, claim, now)

    def dead(self, claim: Dead, sender: NodeId, now: float) -> None:
        """Another member has declared the subject dead. This counts as a suspicion, or as one more accuser."""
        known = self._this_life(claim.id, claim.boot, claim.incarnation)
        if known is None or not precedes(claim.incarnation, State.DEAD, known):
            return
        self.suspect(Suspect(claim.id, claim.boot, claim.incarnation, sender), sender, now)
        self._suspicions[claim.id].reported_dead = True

    def departed(self, claim: Departed, sender: NodeId, now: float) -> None:
        """Applies a leave. It beats everything else of its incarnation.

        One of these must hold: the member itself says so, two others say so, or the member is dead here
        already.
        """
        known = self._this_life(claim.id, claim.boot, claim.incarnation)
        if known is None or not precedes(claim.incarnation, State.LEFT, known):
            return
        first = self._departing.setdefault(claim.id, (claim.incarnation, sender))
        if first[0] != claim.incarnation:
            first = self._departing[claim.id] = (claim.incarnation, sender)
        if sender == first[1] and sender != claim.id and known.state is not State.DEAD:
            return
        self._become(known, claim.incarnation, State.LEFT, now)
        self._core.tell(claim.id, claim, now)

    def expired(self, about: NodeId, now: float) -> None:
        """The suspicion was not refuted in time, so the member is dead. The suspicion continues if this node's
        own timers are late and no other member has declared the subject dead.
        """
        core, known = self._core, self._core.table.members[about]
        if core.health.accusing(now) or self._suspicions[about].reported_dead:
            self._become(known, known.incarnation, State.DEAD, now)
            self._contacts.member_died(now)
            core.tell(about, Dead(about, known.boot, known.incarnation), now)
        else:
            core.timers.set(("suspicion", about), now + core.config.probe_interval, span=core.config.probe_interval)

    def record(self, record: Record, sender: NodeId, now: float) -> None:
        """Applies one record of a push-pull.

        The death of a live member counts as a suspicion, so that one sick node cannot remove others. A member
        that is unknown or no longer live here is stored as reported.
        """
        known = self._core.table.members.get(record.id)
        if known is not None and not precedes(record.incarnation, record.state, known):
            if record.incarnation == known.incarnation:
                self.located(known, record.address, now)
            return
        gone = record.state in (State.DEAD, State.LEFT)
        if gone and (known is None or known.state not in LIVE):
            self._remember(record, known, sender, now)
            return
        claim = Alive(record.id, record.boot, record.incarnation, record.address, record.meta)
        self.alive(claim, sender, now)
        if record.state is State.LEFT:
            self.departed(Departed(record.id, record.boot, record.incarnation), sender, now)
        elif record.state is State.DEAD:
            self.dead(Dead(record.id, record.boot, record.incarnation), sender, now)
        elif record.state is State.SUSPECT:
            self.suspect(Suspect(record.id, record.boot, record.incarnation, sender), sender, now)

    def located(self, known: Member, address: str, now: float) -> None:
        """Compares the reported address with the known one of the same incarnation.

        If they differ, two nodes run with one key. The known node is told about the duplicate, because the two would
        otherwise never meet.
        """
        core = self._core
        if address != known.address and core.conflict(known.id, (known.address, address), known.boot, now):
            double = Alive(known.id, known.boot, known.incarnation, address, core.table.metas[known.id])
            core.send(known.id, known.address, encode(double))

    def forget(self, about: NodeId, now: float) -> None:
        """Marks the member as left on this node only. Each node forgets on its own, so nothing is gossiped."""
        known = self._core.table.members.get(about)
        if known is not None and known.state is not State.LEFT:
            self._become(known, known.incarnation, State.LEFT, now)
        self._core.broadcasts.drop(about)

    def reap(self, about: NodeId) -> None:
        """Removes a member whose retention has ended."""
        self._allowances.drop(about)
        self._boots.drop(about)
        self._core.table.remove(about)

    def _this_life(self, about: NodeId, boot: Boot, incarnation: int) -> Member | None:
        known = self._core.table.members.get(about)
        if known is None or known.boot != boot:
            return None
        _plausible_rise(boot, incarnation, known)
        return known

    def _confirm(self, claim: Suspect, now: float) -> None:
        suspicion = self._suspicions[claim.id]
        if suspicion.confirm(claim.accuser):
            due = max(now, suspicion.due)
            self._core.timers.set(("suspicion", claim.id), due, span=suspicion.duration)
            self._core.tell(claim.id, claim, now)

    def correct(self, member: Member) -> None:
        """Replaces the entry of a member that was known by the wrong boot."""
        before = self._core.table.members[member.id].state
        self._settle(member, None)
        self._core.changed(member, before)

    def _remember(self, record: Record, known: Member | None, sender: NodeId, now: float) -> None:
        _plausible_life(record)
        age = min(record.age, self._core.config.retention)
        meta = decode_meta(record.meta)
        member = Member(record.id, record.boot, record.incarnation, record.state, record.address, meta, now - age)
        self._boots.note_boot(record.id, record.boot, sender)
        self._settle(member, record.meta)
        if known is None or not _looks_same(known, member):
            self._core.changed(member, None if known is None else known.state)

    def _become(self, known: Member, incarnation: int, state: State, now: float) -> None:
        member = msgspec.structs.replace(known, incarnation=incarnation, state=state, since=now)
        self._settle(member, None)
        if state is not known.state:
            self._core.changed(member, known.state)

    def _settle(self, member: Member, encoded_meta: bytes | None) -> None:
        """Stores the member and sets the timers that belong to its state."""
        core = self._core
        core.table.put(member, encoded_meta)
        self._departing.pop(member.id, None)
        if self._suspicions.pop(member.id, None) is not None:
            core.timers.cancel(("suspicion", member.id))
        if member.state in LIVE:
            core.timers.cancel(("reap", member.id))
        else:
            core.timers.set(("reap", member.id), member.since + core.config.retention)


def _plausible_life(claim: Alive | Record) -> None:
    if claim.incarnation >> 32 != claim.boot:
        raise Malformed(f"incarnation {claim.incarnation} of {claim.id} is not one of boot {claim.boot}")


def _plausible_rise(boot: Boot, incarnation: int, known: Member) -> None:
    if boot == known.boot and incarnation - known.incarnation > MAX_JUMP:
        raise Malformed(f"incarnation {incarnation} of {known.id}, known with {known.incarnation}")


def _looks_same(known: Member, member: Member) -> bool:
    return (
        known.state is member.state
        and known.boot == member.boot
        and known.address == member.address
        and known.meta == member.meta
    )
