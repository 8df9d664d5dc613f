"""Writers that add random records to replicas of a ledger, and a description by which replicas are compared."""

import itertools
import random

from pyroaring import BitMap

from state import facts as model
from state import merge
from state.envelope import Envelope, Writer, decode_envelope, encode_envelope
from state.facts import (
    ClearedLetters,
    CommandFact,
    EndedShard,
    Fact,
    FinishedShards,
    LetterFact,
    LetterList,
    OutcomeGroup,
    Outcomes,
    PlannedShard,
    RunFact,
    RunPlan,
    RunProgress,
    ShardProgress,
    StewardClaim,
    SubmitPart,
)
from state.ledger import Ledger

AUTHORS = [Writer("a.1"), Writer("b.1"), Writer("b.2"), Writer("c.7")]
SUBMISSIONS = ["p", "q"]
FactOf = tuple[str | None, str, Fact]


class RandomWriters:
    """Some writers with a ledger each, and all envelopes that any of them wrote."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.ids = itertools.count(1)
        self.ledgers = {author: self.new_ledger() for author in AUTHORS}
        self.envelopes: dict[Writer, list[Envelope]] = {author: [] for author in AUTHORS}
        self.serial = itertools.count(1)

    def new_ledger(self) -> Ledger:
        return Ledger(3, lambda: next(self.ids))

    def write_random_facts(self) -> None:
        author = self.rng.choice(AUTHORS)
        facts = [self.draw_fact(author) for _ in range(self.rng.randint(1, 4))]
        produced, changes = self.ledgers[author].write(author, facts)
        assert [key for key, _ in changes] == [key for _, key, _ in facts]
        self.envelopes[author] += [decode_envelope(encode_envelope(item)) for item in produced]
        other = self.rng.choice(AUTHORS)  # now and then somebody hears what he lacks
        self.send_missing(self.ledgers[other], author)

    def send_missing(self, replica: Ledger, author: Writer) -> None:
        for envelope in self.envelopes[author][replica.heads.get(author, 0) :]:
            replica.apply_envelope(envelope)

    def draw_fact(self, author: Writer) -> FactOf:
        rng = self.rng
        submission, index, run = rng.choice(SUBMISSIONS), rng.randrange(3), rng.choice(["submit", "again"])
        token = (rng.randint(1, 3), author.partition(".")[0], int(author.partition(".")[2]))
        n, at = next(self.serial), rng.randint(1, 5)
        state = rng.choice(["running", "failed", "succeeded"])
        name = (submission, index, run, author)
        match rng.choice("bowrpqdlxe"):
            case "b":
                start = rng.choice([0, 2])
                specs = [f'{{"n":{i}}}'.encode() for i in range(start, start + 2)]
                at = 1 + (sum(author.encode()) * 3 + start) % 5  # a part is immutable: the same whenever it is written
                part = SubmitPart("t", "key", at, start, 4, specs, author, "c", "name")
                return submission, model.make_fact_key("b", submission, start, author), part
            case "o":
                group = OutcomeGroup(state, BitMap([index]).serialize(), read=n)
                return submission, model.make_fact_key("o", submission, author, n), Outcomes(n, [group])
            case "w":
                kind = rng.choice(["pause", "resume", "cancel", "run"])
                return (
                    submission,
                    model.make_fact_key("w", submission, n, author),
                    CommandFact(at, kind, at, [index], author, {"n": n}, f"r{n}"),
                )
            case "r":
                return submission, model.make_fact_key("r", *name), RunFact(token, state, 1, 1, finished_ms=n)
            case "p":
                return submission, model.make_fact_key("p", *name), RunPlan(token, [PlannedShard(str(n))])
            case "q":
                return (
                    submission,
                    model.make_fact_key("q", *name),
                    RunProgress({"0": ShardProgress(token, "running", at_ms=n)}),
                )
            case "d":
                return (
                    submission,
                    model.make_fact_key("d", *name, n),
                    FinishedShards([EndedShard("0", token, state, at_ms=n)]),
                )
            case "l":
                letter = LetterFact(str(at), "0", "s", 1, "sink", "code", f"reason {n}", at, None)
                return submission, model.make_fact_key("l", *name, n), LetterList([letter])
            case "x":
                return submission, model.make_fact_key("x", *name, n), ClearedLetters([str(at)])
            case _:
                return None, model.make_fact_key("e", author), StewardClaim(n)


def describe_ledger(of: Ledger) -> list[object]:
    """Return the merged answers to every query on the ledger."""
    result: list[object] = [of.get_claim(), of.hash, of.hash_content()]
    for name, submission in sorted(of.submissions.items()):
        result += [
            name,
            sorted(submission.present),
            sorted(submission.done),
            submission.count,
            sorted(submission.parts),
        ]
        if submission.parts:
            result += [
                (submission.tenant, submission.name, submission.created_ms, submission.origin, submission.content)
            ]
        result += [of.get_spec(name, index) for index in submission.present]
        for index in submission.done:
            outcome = submission.find_outcome(index)
            assert outcome is not None
            result.append((index, outcome.group.state, outcome.at_ms))
        for index, task in sorted(submission.tasks.items()):
            result += [index, merge.merge_commands(task.commands), merge.list_dead_letters(task)]
            for run_name, run in sorted(task.runs.items()):
                result += [run_name, merge.pick_run_fact(run.facts), merge.pick_plan(run), merge.merge_live_shards(run)]
                result += [sorted(run.ended.items()), merge.sum_totals(run)]
    return result


class CompactingWriters(RandomWriters):
    """Now and then a replica is compacted, or replaced by one that was read from its snapshot."""

    def write_random_facts(self) -> None:
        super().write_random_facts()
        author = self.rng.choice(AUTHORS)
        if self.rng.random() < 0.3:
            self.ledgers[author].compact()

    def catch_up(self) -> None:
        for writer in self.ledgers.values():
            for other in AUTHORS:
                self.send_missing(writer, other)
