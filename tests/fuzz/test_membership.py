"""Compare the membership state machine with a reference model: after each claim, it holds the larger belief.

I14: a member's (incarnation, state) never moves backwards, unless the member itself speaks from an earlier boot than
others reported. Only the member itself raises its incarnation.
"""

import contextlib
import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from gossip.codec import decode_packet
from gossip.effects import Contact, Effect, Forget, Lagged, Leave, Received, SetAddress, SetMeta, Tick
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import MAX_INCARNATION_JUMP, RANK, MemberState, encode_meta, first_incarnation
from gossip.messages import Ack, Alive, Dead, Departed, MemberRecord, Nack, Ping, PingRequest, Suspect, Sync
from tests.fuzz.damage import mutate_bytes
from tests.gossip.peers import ME, Peer, make_meta, make_swim

NAMES = st.sampled_from(["a", "b", "c", "d"])
BOOTS = st.integers(1, 3)
STEPS = st.sampled_from([0, 1, 2, 5, MAX_INCARNATION_JUMP, MAX_INCARNATION_JUMP + 7])
ANY = st.one_of(NAMES, st.just(str(ME)))
Belief = tuple[int, int, int]
"""Boot, incarnation, rank."""


def expected_belief(
    known: Belief | None, boot: int, incarnation: int, state: MemberState, *, itself: bool = False
) -> Belief | None:
    """Return what the reference model believes after one claim. `itself`: the claim comes from its subject."""
    claim = (boot, incarnation, RANK[state])
    lives_differ = known is None or known[0] != boot
    if not lives_differ and known is not None and incarnation - known[1] > MAX_INCARNATION_JUMP:
        return known
    if state is MemberState.ALIVE:
        if incarnation >> 32 != boot:
            return known
        if known is not None and known[2] <= RANK[MemberState.SUSPECT] and boot > known[0] and not itself:
            return known  # a later life of who lives here
        return claim if known is None or incarnation > known[1] else known
    if lives_differ or known is None:
        return known
    return max(known, claim)


class Membership(RuleBasedStateMachine):
    @initialize(seed=st.integers(0, 2**32))
    def begin(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.swim = make_swim(seed=seed, boot=2)
        self.now = 0.0
        self.raised = dict.fromkeys("abcd", -1)
        self.forgotten: set[str] = set()
        self.parted: set[str] = set()
        """Of whom somebody else has said that they left"""
        self.own = self.swim.members[ME].incarnation
        self.gone = False

    def get_belief(self, name: str) -> Belief | None:
        member = self.swim.members.get(NodeId(name))
        return None if member is None else (member.boot, member.incarnation, RANK[member.state])

    def handle_event(self, event: object, *, speaker: str = "") -> list[Effect]:
        """Nothing raises; each belief stays or grows, but that in the life of the `speaker`; only our own events raise
        our incarnation.
        """
        before = {name: self.get_belief(name) for name in "abcd" if name != speaker}
        self.now += self.rng.random() * 0.3
        effects = self.swim.handle(event, self.now)  # type: ignore[arg-type]  # the rules make events only
        for name, old in before.items():
            new = self.get_belief(name)
            if old is not None and new is not None:
                assert new[1:] >= old[1:], f"I14: {name} from {old} to {new}"
        for name in "abcd":
            if (new := self.get_belief(name)) is not None:
                assert new[1] <= self.raised[name], f"I14: {name} at {new[1]}, said was {self.raised[name]}"
        own = self.swim.members[ME].incarnation
        assert own >= self.own
        self.own = own
        return effects

    def send_messages(self, sender: str, *messages: object) -> list[Effect]:
        # The sender speaks under an incarnation that nobody holds, so that its packet head says nothing.
        packet = Peer(sender, boot=9).make_packet(*messages)  # type: ignore[arg-type]
        return self.handle_event(Received(NodeId(sender), packet))

    @rule(sender=NAMES, name=NAMES, boot=BOOTS, step=STEPS, state=st.sampled_from(MemberState), odd=st.booleans())
    def claim(self, sender: str, name: str, boot: int, step: int, state: MemberState, odd: bool) -> None:
        incarnation = first_incarnation(Boot(boot)) + step + ((1 << 32) if odd and step == 5 else 0)
        self.raised[name] = max(self.raised[name], incarnation)
        before = self.get_belief(name)
        match state:
            case MemberState.ALIVE:
                message: object = Alive(
                    NodeId(name), Boot(boot), incarnation, f"{name}:1", encode_meta(make_meta(name))
                )
            case MemberState.SUSPECT:
                message = Suspect(NodeId(name), Boot(boot), incarnation, NodeId(sender))
            case MemberState.DEAD:
                message = Dead(NodeId(name), Boot(boot), incarnation)
            case _:
                message = Departed(NodeId(name), Boot(boot), incarnation)
        self.send_messages(sender, message)
        heard = not (self.gone or {sender, name} & self.forgotten)
        after = self.get_belief(name)
        if heard and state is MemberState.DEAD:  # one member's word alone buries nobody: taken as a suspicion at first
            suspected = expected_belief(before, boot, incarnation, MemberState.SUSPECT)
            assert after in (before, suspected, expected_belief(before, boot, incarnation, state))
        elif heard and state is MemberState.LEFT and sender != name:  # nor does it send anyone away
            again = name in self.parted
            self.parted.add(name)
            assert after == before or (
                (again or (before is not None and before[2] == RANK[MemberState.DEAD]))
                and after == expected_belief(before, boot, incarnation, state)
            )
        else:
            expected = expected_belief(before, boot, incarnation, state, itself=sender == name)
            assert after == (expected if heard else before)

    @rule(sender=NAMES, about=st.lists(st.tuples(ANY, BOOTS, STEPS, st.sampled_from(MemberState)), max_size=4))
    def sync(self, sender: str, about: list[tuple[str, int, int, MemberState]]) -> None:
        records = []
        for name, boot, step, state in about:
            records.append(Peer(name, boot=boot, step=step).make_record(state, self.rng.randrange(100)))
            if name in self.raised:
                self.raised[name] = max(self.raised[name], records[-1].incarnation)
        self.send_messages(sender, Sync(self.rng.random() < 0.5, records))

    @rule(sender=NAMES, boot=BOOTS, step=STEPS, kind=st.sampled_from([Suspect, Dead, Departed, Alive, MemberRecord]))
    def accuse(self, sender: str, boot: int, step: int, kind: type) -> None:
        """Claims about the machine itself; only it answers by raising, and not beyond reason."""
        incarnation, before = first_incarnation(Boot(boot)) + step, self.own
        if kind is Suspect:
            self.send_messages(sender, Suspect(ME, Boot(boot), incarnation, NodeId(sender)))
        elif kind in (Alive, MemberRecord):
            self.send_messages(sender, Peer("me", boot=boot, step=step, address="elsewhere:1").make_alive())
        else:
            self.send_messages(sender, kind(ME, Boot(boot), incarnation))
        assert self.own - before <= MAX_INCARNATION_JUMP + 1
        assert self.own >> 32 == 2, "another's claim took us out of our own life"

    @rule(sender=NAMES, whom=ANY, sequence=st.integers(0, 5))
    def probe(self, sender: str, whom: str, sequence: int) -> None:
        self.send_messages(
            sender,
            Ping(sequence, NodeId(whom)),
            Ack(sequence),
            Nack(sequence),
            PingRequest(sequence, NodeId(whom), f"{whom}:1"),
        )

    @rule(sender=st.sampled_from(["a", "b", "stranger", "me"]))
    def junk(self, sender: str) -> None:
        sound = Peer("zz", boot=1).make_packet(Peer("zz").make_alive(), Peer("zz").make_suspect(), Ack(1))
        damaged = mutate_bytes(self.rng, sound)
        with contextlib.suppress(Malformed):
            self.raised[sender] = max(self.raised.get(sender, -1), decode_packet(damaged).incarnation)
        self.handle_event(Received(NodeId(sender), damaged), speaker=sender)

    @rule(seconds=st.sampled_from([0.05, 0.5, 1.0, 10.0, 100.0, 90_000.0]))
    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        for _ in range(30):
            due = self.swim.next_deadline()
            if due is None or due > end:
                break
            self.now = max(self.now, due)
            self.handle_event(Tick())
        self.now = end

    @rule(seconds=st.floats(0, 20))
    def lag(self, seconds: float) -> None:
        self.handle_event(Lagged(seconds))

    @rule(weight=st.integers(1, 3), address=st.sampled_from(["me:1", "me:2"]))
    def change(self, weight: int, address: str) -> None:
        self.handle_event(SetMeta(make_meta("me", weight=float(weight))))
        self.handle_event(SetAddress(address))

    @rule(name=st.sampled_from(["a", "e", "me"]))
    def contact(self, name: str) -> None:
        self.handle_event(Contact(NodeId(name), f"{name}:1"))

    @rule(name=st.sampled_from(["d", "me", "unknown"]), really=st.integers(0, 9))
    def forget(self, name: str, really: int) -> None:
        if really == 0:
            self.handle_event(Forget(NodeId(name)))
            if name != "me" and not self.gone:
                self.forgotten.add(name)

    @rule(really=st.integers(0, 19))
    def leave(self, really: int) -> None:
        if really == 0:
            self.handle_event(Leave())
            self.gone = self.swim._left

    @invariant()
    def the_live_are_counted(self) -> None:
        if hasattr(self, "swim"):
            self.gone = self.gone or self.swim._left
            table = self.swim._core.table
            assert table.live_count == sum(
                member.state in (MemberState.ALIVE, MemberState.SUSPECT) for member in table.members.values()
            )


@pytest.mark.slow
def test_the_machine_follows_the_reference_order() -> None:
    run_state_machine_as_test(
        Membership,
        settings=settings(max_examples=60, stateful_step_count=40),
    )
