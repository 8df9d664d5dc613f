"""I10, I11 as a state machine: ledgers get each other's updates in any order, twice, or very late."""

import itertools
import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from state import envelope as envelopes
from state.envelope import Envelope, Writer
from state.ledger import Ledger, SequenceGap
from state.replication import antientropy
from tests.support.ledger_writers import RandomWriters, describe_ledger

pytestmark = pytest.mark.costly

REPLICA_INDEXES = st.integers(0, 4)


class Replica:
    """A ledger and its log: what is durable of it. boot: of its present life."""

    def __init__(self, name: str, ids: "itertools.count[int]") -> None:
        self.name, self.boot, self.log = name, 1, list[Envelope]()
        self._ids = ids
        self.ledger = self.new_ledger()
        self.inbox: list[bytes] = []

    def new_ledger(self) -> Ledger:
        return Ledger(3, lambda: next(self._ids))

    @property
    def author(self) -> Writer:
        return Writer(f"{self.name}.{self.boot}")

    def receive_envelope(self, item: Envelope) -> None:
        try:
            if self.ledger.apply_envelope(item) is not None:
                self.log.append(item)
        except SequenceGap as gap:
            assert item.seq > gap.expected

    def restart(self) -> None:
        self.boot += 1
        self.inbox.clear()
        self.ledger = self.new_ledger()
        for item in self.log:
            assert self.ledger.apply_envelope(item) is not None, "the log holds an envelope twice"


class Convergence(RuleBasedStateMachine):
    """All replicas take part in all slots here; whoever is cut hears nothing until a resync."""

    @initialize(count=st.integers(3, 5), seed=st.integers(0, 2**32))
    def begin(self, count: int, seed: int) -> None:
        ids = itertools.count(1)
        self.world = RandomWriters(seed)
        self.rng = random.Random(seed)
        self.replicas = [Replica(chr(ord("a") + number), ids) for number in range(count)]

    def pick_replica(self, which: int) -> Replica:
        return self.replicas[which % len(self.replicas)]

    @rule(which=REPLICA_INDEXES, facts=st.integers(1, 4), lost=st.sets(REPLICA_INDEXES, max_size=4))
    def write(self, which: int, facts: int, lost: set[int]) -> None:
        """Durable here, then sent to everybody; some never get it."""
        writer = self.pick_replica(which)
        produced, _ = writer.ledger.write(writer.author, [self.world.draw_fact(writer.author) for _ in range(facts)])
        writer.log += produced
        for number, other in enumerate(self.replicas):
            if other is not writer and number not in lost:
                other.inbox += [envelopes.encode_envelope(item) for item in produced]

    @rule(which=REPLICA_INDEXES, twice=st.booleans())
    def deliver(self, which: int, twice: bool) -> None:
        """One of the envelopes under way, any of them; perhaps it comes again."""
        replica = self.pick_replica(which)
        if replica.inbox:
            at = self.rng.randrange(len(replica.inbox))
            data = replica.inbox[at] if twice else replica.inbox.pop(at)
            replica.receive_envelope(envelopes.decode_envelope(data))

    @rule(which=REPLICA_INDEXES)
    def lose(self, which: int) -> None:
        self.pick_replica(which).inbox.clear()

    @rule(which=REPLICA_INDEXES)
    def restart(self, which: int) -> None:
        replica = self.pick_replica(which)
        before = describe_ledger(replica.ledger)
        replica.restart()
        assert describe_ledger(replica.ledger) == before, "I11: the log gives another content"

    @rule(source=REPLICA_INDEXES, receiver=REPLICA_INDEXES)
    def resync(self, source: int, receiver: int) -> None:
        self.send_missing(self.pick_replica(source), self.pick_replica(receiver))

    @staticmethod
    def send_missing(source: Replica, target: Replica) -> None:
        """What `sync` says is missing, from the log, verbatim, in the author's order."""
        for author, first, last in antientropy.find_missing_ranges(source.ledger.heads, target.ledger.heads):
            by_seq = {item.seq: item for item in source.log if item.author == author}
            for seq in range(first, last + 1):
                target.receive_envelope(envelopes.decode_envelope(envelopes.encode_envelope(by_seq[seq])))

    @rule()
    def heal(self) -> None:
        """Everybody tells everybody, and all are one (I10)."""
        for source, target in itertools.permutations(self.replicas, 2):
            self.send_missing(source, target)
        for source, target in itertools.permutations(self.replicas, 2):
            self.send_missing(source, target)
        first, *others = [describe_ledger(replica.ledger) for replica in self.replicas]
        assert all(replica == first for replica in others), "I10: replicas differ"

    @invariant()
    @precondition(lambda self: hasattr(self, "replicas"))
    def heads_are_what_is_logged(self) -> None:
        for replica in self.replicas:
            heads: dict[Writer, int] = {}
            for item in replica.log:
                heads[item.author] = heads.get(item.author, 0) + 1
                assert heads[item.author] == item.seq, "a gap in the log"
            assert heads == replica.ledger.heads

    def teardown(self) -> None:
        if hasattr(self, "replicas"):
            self.heal()


def test_replicas_converge_whatever_happens() -> None:
    run_state_machine_as_test(
        Convergence,
        settings=settings(max_examples=40, stateful_step_count=40),
    )
