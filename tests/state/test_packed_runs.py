"""Compaction packs old runs, and folds cache what they add up to. Neither changes what a replica reads."""

import msgspec
import pytest

from state import facts as model
from state import merge, snapshot
from state.entries import RunFacts, TaskFacts
from state.envelope import Writer
from state.facts import EndedShard, FinishedShards, PrunedRunsSummary, RunFact, RunPlan, SubmitPart
from state.ledger import Ledger
from tests.support.ledger_writers import AUTHORS, CompactingWriters, FactOf

RUNS = [f"2026010{day}" for day in range(1, 8)]
A, B = AUTHORS[:2]


class HistoryWriters(CompactingWriters):
    """They write about the runs of one task in any order. `latest`: each key with its last fact."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.latest: dict[str, model.Fact] = {}
        self.summary: PrunedRunsSummary | None = None

    def draw_fact(self, author: Writer) -> FactOf:
        rng = self.rng
        number = next(self.serial)
        token = (number, author, 1)
        name = ("p", 0, rng.choice(RUNS), author)
        fact: model.Fact
        if self.summary is None and rng.random() < 0.02:  # it does not know all authors
            self.summary = PrunedRunsSummary(1, author, through={A: RUNS[2], B: RUNS[1]}, last=RUNS[2])
            ((key, fact),) = model.split_into_fragments(f"s|p|0|{self.summary.name}|{author}", self.summary)
        elif rng.random() < 0.6:
            state = rng.choice(["running", "failed", "succeeded", "succeeded"])
            key = model.make_fact_key("r", *name)
            fact = RunFact(token, state, 1, 1, published=state == "succeeded")
        else:
            key = model.make_fact_key("p", *name)
            fact = RunPlan(token, [], notes={str(number % 3): number})
        self.latest[key] = fact
        return "p", key, fact

    def list_counting_facts(self) -> dict[str, model.Fact]:
        through = self.summary.through if self.summary else {}
        return {
            key: fact
            for key, fact in self.latest.items()
            if key[0] != "s" and key.split("|")[3] > through.get(key.split("|")[4], "")
        }

    def compute_source_state(self) -> dict[str, int]:
        notes: dict[str, int] = {}
        for run in RUNS:
            facts = [fact for key, fact in self.list_counting_facts().items() if f"|{run}|" in key]
            plans = [fact for fact in facts if isinstance(fact, RunPlan)]
            if plans and any(isinstance(fact, RunFact) and fact.published for fact in facts):
                notes |= min(plans, key=lambda plan: plan.token).notes
        return notes


def get_task(ledger: Ledger) -> TaskFacts:
    return ledger.submissions["p"].tasks[0] if "p" in ledger.submissions else TaskFacts()


def list_indexed_facts(ledger: Ledger) -> dict[str, model.Fact]:
    found: dict[str, model.Fact] = {}
    for name, run in get_task(ledger).runs.items():
        found |= {f"r|p|0|{name}|{author}": fact for author, fact in run.facts.items()}
        found |= {f"p|p|0|{name}|{author}": plan for author, plan in run.plans.items()}
    return found


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.core), *range(1, 12)])
def test_late_facts_and_summaries_merge_into_packed_runs(seed: int) -> None:
    world = HistoryWriters(seed)
    reader = world.new_ledger()  # it gets only snapshots
    packed = 0
    for _ in range(12):
        for _ in range(4):
            world.write_random_facts()
        world.catch_up()
        sender = world.ledgers[world.rng.choice(AUTHORS)]
        sender.compact()
        reader.merge_snapshot(snapshot.decode_snapshot(sender.encode_snapshot()))

        for ledger in (*world.ledgers.values(), reader):
            task = get_task(ledger)
            packed += len(task.runs.list_packed_data())
            expected = world.list_counting_facts()
            assert list_indexed_facts(ledger) == expected
            stored = {fact.key: fact.value for fact in ledger.iter_facts() if fact.key[0] != "s"}
            assert stored == {key: model.encode_fact(fact) for key, fact in expected.items()}
            assert merge.merge_source_state(task, 0) == world.compute_source_state()
            assert list(task.runs) == sorted(task.runs)
            unsettled = dict(task.runs.list_unsettled())
            states = {name: fact.state for name in task.runs if (fact := merge.find_run_fact(task, name))}
            assert all(name in unsettled for name, state in states.items() if state == "running")
    assert packed > 20


def write_ended_runs(ledger: Ledger) -> None:
    ledger.write(A, [("p", f"b|p|0|{A}", SubmitPart("t", "key", 1, 0, 1, [b"{}"], "a"))])
    for run in RUNS:
        shards = FinishedShards([EndedShard("0", (1, "a", 1), "succeeded")])
        fact = RunFact((1, "a", 1), "succeeded", 1, 1)
        ledger.write(A, [("p", f"d|p|0|{run}|{A}|1", shards), ("p", f"r|p|0|{run}|{A}", fact)])


def test_packed_runs_reach_snapshots_and_the_archive_in_the_stored_format() -> None:
    ledger = Ledger(3, lambda: 1)
    write_ended_runs(ledger)
    before = sorted(ledger.iter_facts(), key=lambda fact: fact.key)
    ledger.compact()
    assert len(get_task(ledger).runs.list_packed_data()) == len(RUNS) - 1

    assert ledger.build_snapshot().facts == before
    decoded = msgspec.msgpack.decode(ledger.encode_snapshot(), type=snapshot.Snapshot)
    decoded.facts.sort(key=lambda fact: fact.key)
    assert decoded == ledger.build_snapshot()
    assert sorted(ledger.compact(finished=["p"])["p"], key=lambda fact: fact.key) == before
    assert not list(ledger.iter_facts())


def test_a_run_with_an_unreadable_fact_stays_readable() -> None:
    ledger = Ledger(3, lambda: 1)
    write_ended_runs(ledger)
    (envelope,), _ = Ledger(3, lambda: 2).write(B, [(None, f"r|p|0|{RUNS[0]}|{B}", RunPlan((1, "b", 1), []))])
    assert ledger.apply_envelope(envelope) == []
    ledger.compact()
    assert list(get_task(ledger).runs[RUNS[0]].facts) == [A]


def append_name(names: list[str], name: str, _run: RunFacts) -> list[str]:
    return [*names, name]


@pytest.mark.parametrize("skips_first", [True, False])
def test_a_retry_that_sorts_before_its_origin_is_skipped_only_on_request(*, skips_first: bool) -> None:
    """A retry gets such an id if it is requested in the second of a scheduled run that has started again."""
    first, retry, origin = "20260101T000000Z", "20260101T000000Z-000002-retry-ab", "20260101T000000Z-again1-ab"
    ledger = Ledger(3, lambda: 1)
    for name, retried in ((first, ""), (origin, ""), (retry, origin)):
        ledger.write(A, [("p", f"r|p|0|{name}|{A}", RunFact((1, "a", 1), "failed", 1, 1, origin=retried))])

    expected = {origin: [first], "": [first, retry, origin]}
    for without in sorted(expected, reverse=skips_first):
        names: list[str] = merge.fold_runs(get_task(ledger), append_name, [], without=without)
        assert names == expected[without]
