"""Send hostile updates through a ledger's acceptance path.

A trial has one ledger, one honest author and two hostile ones. After each envelope, a refusal must have changed
nothing, and accepted facts must be readable. At the end the ledger is rebuilt as a node does at startup, from its last
fold and the envelopes accepted since. It is then written to, encoded and synced.
"""

import random
import re
from collections import Counter
from dataclasses import dataclass, field

from pycrdt import Doc, Map

from state import envelope as envelopes
from state import facts as model
from state import merge
from state.document import ROOT
from state.envelope import BadEnvelope, Envelope, SegmentId, Writer
from state.ledger import Ledger, SequenceGap
from state.snapshot import Snapshot
from tests.fuzz import facts
from tests.fuzz.damage import mutate_bytes
from tests.fuzz.updates import Block, HostileUpdates, KnownClocks, encode_entry, encode_update

HONEST, ONE, TWO = Writer("a.1"), Writer("b.1"), Writer("b.2")


@dataclass
class HostileAuthor:
    """A hostile author: its client id, and the clock up to which the ledger has accepted its updates."""

    name: Writer
    client: int
    clock: int = 0


@dataclass
class LedgerTrial:
    """counts: accepted, and refused by reason. Raises what the ledger should not have raised."""

    rng: random.Random
    counts: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.ledger = self._new_ledger()
        self.base: Snapshot | None = None
        self.accepted: list[Envelope] = []
        """Since the last fold"""
        self.segment = SegmentId(3, HONEST, 1)
        self.authors = [
            HostileAuthor(ONE, self.rng.getrandbits(52) + 1),
            HostileAuthor(TWO, self.rng.getrandbits(30) + 1),
        ]
        self._hostile = HostileUpdates(self.rng)
        self._recorded = [self._write_honest_update(b"first"), self._write_honest_update(b"second")]

    def _new_ledger(self) -> Ledger:
        return Ledger(3, lambda: self.rng.getrandbits(53))

    def _write_honest_update(self, note: bytes) -> bytes:
        """Write a fact as the honest author. Return the update, which the hostile authors will corrupt."""
        part = model.SubmitPart("t", "k", 1, 0, 2, [note, b"{}"], "a")
        (item,), _ = self.ledger.write(HONEST, [("p", "b|p|0|a.1", part), (None, "e|a.1", model.StewardClaim(1))])
        self.accepted.append(item)
        return item.update

    def run(self, updates: int, *, thorough: bool = True) -> None:
        for _ in range(updates):
            self.apply_next_update(thorough=thorough)
        self.finish()

    def apply_next_update(self, *, thorough: bool) -> None:
        author = self.rng.choice(self.authors)
        item = self._draw_envelope(author, self._draw_update(author))
        before = self.ledger.hash_content() if thorough else b""
        heads = dict(self.ledger.heads)
        try:
            changes = self.ledger.apply_envelope(envelopes.decode_envelope(envelopes.encode_envelope(item)))
        except (BadEnvelope, SequenceGap) as error:
            self.counts["refused: " + _describe_refusal(error)] += 1
            assert self.ledger.heads == heads, "a refused envelope moved the author's head"
            assert not thorough or self.ledger.hash_content() == before, "a refused envelope changed the content"
            return
        if changes is None:
            self.counts["here already"] += 1
            return
        self.counts["accepted"] += 1
        self.accepted.append(item)
        holder = self.ledger._segments.get(item.segment)
        known = holder.document._clients.get(author.name) if holder else None
        author.client, author.clock = known or (author.client, author.clock)
        if self.rng.random() < 0.01:
            self._fold_ledger()

    def _fold_ledger(self) -> None:
        """Compact the ledger. Later updates go to the next segment."""
        self.ledger.compact()
        self.base, self.accepted = self.ledger.build_snapshot(), []
        self.counts["folds, not updates"] += 1
        self.segment = SegmentId(3, HONEST, self.segment.number + 1)
        for author in self.authors:
            author.clock = 0

    def _draw_update(self, author: HostileAuthor) -> bytes:
        rng, other = self.rng, next(candidate for candidate in self.authors if candidate is not author)
        match rng.randrange(5):
            case 0:
                content = [facts.draw_fact(rng, author.name) for _ in range(rng.randint(1, 3))]
                structs = tuple(encode_entry(key.encode(), value) for key, value in content)
                return encode_update((Block(author.client, author.clock, structs),))
            case 1:
                return mutate_bytes(rng, rng.choice(self._recorded))
            case _:
                key, data = facts.draw_fact(rng, author.name)
                aim = KnownClocks(author.client, author.clock, other.client, other.clock)
                hostile_update = self._hostile.draw_update(aim, key.encode(), data)
                return mutate_bytes(rng, hostile_update) if rng.random() < 0.2 else hostile_update

    def _draw_envelope(self, author: HostileAuthor, data: bytes) -> Envelope:
        rng, segment = self.rng, self.segment
        seq = self.ledger.heads.get(author.name, 0) + 1
        if rng.random() < 0.02:
            seq += rng.choice((-1, 1, 2**40))
        if rng.random() < 0.02:
            segment = SegmentId(
                3, rng.choice((author.name, Writer("x"), Writer(""))), rng.choice((0, segment.number, 2**60))
            )
        return Envelope(envelopes.VERSION, segment, author.name, max(1, seq), data)

    def finish(self) -> None:
        """Check that the log rebuilds the same ledger (I11), and that both can be written, encoded and synced."""
        rebuilt = self._new_ledger()
        if self.base is not None:
            rebuilt.merge_snapshot(self.base)
        for item in self.accepted:
            rebuilt.apply_envelope(item)
        assert rebuilt.hash_content() == self.ledger.hash_content(), "the log gives another content"
        assert rebuilt.heads == self.ledger.heads
        for ledger in (self.ledger, rebuilt):
            (item,), _ = ledger.write(Writer("c.1"), [(None, "e|c.1", model.StewardClaim(1 << 40))])
            assert ledger.get_claim()[0] >= 1 << 40, "the ledger cannot be written to"
            for holder in ledger._segments.values():
                _check_resync(holder.document._doc)
        self._read_all_tasks()

    def _read_all_tasks(self) -> None:
        """Run every query that a steward makes about a task."""
        for submission in self.ledger.submissions.values():
            for index in submission.done & submission.present:
                submission.find_outcome(index)
            for task in submission.tasks.values():
                merge.merge_commands(task.commands)
                merge.list_dead_letters(task)
                merge.list_covered_ranges(task, 0)
                for run in task.runs.values():
                    merge.pick_run_fact(run.facts)
                    merge.pick_plan(run)
                    merge.merge_live_shards(run)
                    merge.sum_totals(run)


def _check_resync(doc: Doc[Map[bytes]]) -> None:
    """Check that a new client loads the same content from the document, and that its write is accepted."""
    stranger: Doc[Map[bytes]] = Doc(client_id=77)
    stranger.apply_update(doc.get_update())
    theirs, ours = stranger.get(ROOT, type=Map), doc.get(ROOT, type=Map)
    assert theirs.to_py() == ours.to_py()
    theirs["new"] = b"new"
    doc.apply_update(stranger.get_update(doc.get_state()))
    assert bytes(ours["new"]) == b"new", "a new client's write is not taken"


def _describe_refusal(error: Exception) -> str:
    if isinstance(error, SequenceGap):
        return "not the author's next"
    return re.sub(r"[0-9]+", "N", str(error)).partition(":")[0].partition(";")[0][:60]
