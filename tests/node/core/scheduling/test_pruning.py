"""Old runs go, and nothing that later runs or users need goes with them."""

import random
from typing import Any

import pytest

from gossip.member import State
from node.core.history import History
from node.core.protocol.jobs import DeadLetter
from node.core.scheduling import pruning
from node.services.verify.findings import of_folder
from node.services.verify.outputs import _written
from state import merge
from state.snapshot import Kept
from tests.bench import counts
from tests.node.core.harness import Desk, member, spec

RANGE = {"mode": "range", "range": {"field": "n", "from": 0, "to": 1000}}
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "n"}}


def scheduled(keep: int = 4, /, **fields: Any) -> tuple[Desk, str]:
    desk = Desk()
    desk.join()
    desk.core.table.keep_runs = keep
    return desk, desk.submit(spec("many", schedule="* * * * *", **fields))[0]


def run(desk: Desk, number: int, *, dead: bool = False, **fields: Any) -> None:
    letter = DeadLetter(shard="0", stream="", position=1, step="", code="", reason="", record=f"record {number}.")
    desk.next_run(number, notes={f"file {number}": number}, letters=(letter,) * dead, **fields)


def stored(desk: Desk, task: str) -> list[Kept]:
    ledger = desk.core.replicator.ledger(desk.reader(task).id.slot)
    ledger.compact()
    return ledger.base().facts


def meaning(desk: Desk, task: str) -> tuple[object, ...]:
    reader = desk.reader(task)
    return reader.coverage(), reader.dead_letters(), merge.notes(reader.facts, reader.effective.generation)


@pytest.mark.parametrize("mode", [RANGE, INCREMENTAL, {}])
def test_a_pruned_task_means_the_same_as_a_whole_one(mode: dict[str, Any]) -> None:
    (pruned, task), (whole, _) = scheduled(**mode), scheduled(1000, **mode)
    for number in range(40):
        for desk in (pruned, whole):
            run(desk, number, dead=number % 3 == 0, fails=number % 7 == 5 or number > 30)
            if number in (10, 20):
                change: dict[str, Any] = {"generation": 1} if number == 10 else {"cursor": 2}
                desk.wish(task, "replace", spec=desk.reader(task).raw, **change)
        assert meaning(pruned, task) == meaning(whole, task)
    assert pruned.started == whole.started
    kept, runs, told = (
        pruned.reader(task).runs(),
        whole.reader(task).runs(),
        pruned.reader(task).task().pruned,
    )
    assert kept == runs[-4:]
    assert told is not None
    assert (sum(told.runs.values()), told.records.written) == (36, sum(one.records.written for one in runs))


def test_verify_checks_a_folder_that_only_pruned_runs_have_filled() -> None:
    desk, task = scheduled(**RANGE)
    for number in range(10):
        run(desk, number, written=int(number == 0))
    told: Any = {"id": task, "mode": "range", "gaps": [], "written": _written(desk.reader(task))}
    report: Any = {"folder": "out", "runs": {}, "problems": [("part", "", "is missing")]}
    assert of_folder(told, "a", report)


def test_size_and_calls_stay_flat() -> None:
    early, late = counts.of_runs(40, 160, keep=8)
    assert late.calls < 1.1 * early.calls
    assert late.bytes < 1.1 * early.bytes


def test_a_new_steward_knows_the_hours_of_pruned_runs() -> None:
    desk, task = scheduled()
    for number in range(30):
        if number == 10:
            morning, desk.ahead = desk.wall, 7200
        run(desk, number, written=1000 if number < 10 else 10)
    at = desk.reader(task).id
    band = History(at.slot, at.batch, stored(desk, task)).task().past.records(morning + 7 * 86_400_000)
    assert band is not None
    assert band.expected == 1000


def test_a_letter_outlives_its_run_until_it_is_replayed() -> None:
    desk, task = scheduled(**INCREMENTAL)
    for number in range(10):
        run(desk, number, dead=number < 2)
    first, second = desk.reader(task).dead_letters()
    name = f"{desk.reader(task).runs()[-1].id}-1-letters-a"
    desk.wish(task, "letters", run=name, letters=[{"id": first.id, "record": first.record}])
    desk.end(desk.one("shard"), written=1)
    desk.step()
    desk.end(desk.one("publish"))
    for number in range(10, 25):
        run(desk, number)
    assert desk.reader(task).dead_letters() == [second]
    assert not any(b"record 0." in fact.value for fact in stored(desk, task))
    assert sum(job.key.run == name for job in desk.started) == 2


@pytest.mark.parametrize("apart", [2, 12])
def test_both_sides_of_a_partition_keep_what_the_other_has_collected(apart: int) -> None:
    """With 12 runs the second side writes summaries too."""
    (a, task), b = scheduled(**RANGE), Desk("b")
    for number in range(3):
        run(a, number)
    assert all(map(b.core.load, a.log.values()))
    b.now, b.log, b.core.table.keep_runs = a.now, dict(a.log), 4
    b.join(member("a", state=State.DEAD), member("b"))
    a.ahead = 60 * apart  # a run of the same instant would have the same plan on both sides
    for desk, numbers in ((a, range(3, 20)), (b, range(100, 100 + apart))):
        for number in numbers:
            run(desk, number, dead=number in (3, 100))
    old = stored(b, task)
    a.core.replicator.adopt(b.core.replicator.ledger(a.reader(task).id.slot).base(), {})
    for number in range(20, 30):
        run(a, number)
    reader, facts = a.reader(task), stored(a, task)
    assert reader.coverage().covered == [[0, 30], [100, 100 + apart]]
    assert sorted(letter.record for letter in reader.dead_letters()) == ["record 100.", "record 3."]
    assert len(merge.notes(reader.facts, 0)) == 30 + apart
    (summary,) = reader.facts.summaries
    assert sum(summary.states.values()) + len(reader.facts.runs) == 30
    b.core.replicator.adopt(a.core.replicator.ledger(reader.id.slot).base(), {})
    assert (meaning(b, task), stored(b, task)) == (meaning(a, task), facts)
    for seed in range(10):
        mixed = random.Random(seed).sample([*old, *facts], len(old) + len(facts))
        found = History(reader.id.slot, reader.id.batch, mixed).task().facts
        assert (found.summaries, found.runs.keys()) == ((summary,), reader.facts.runs.keys())
        assert merge.letters_of(found) == merge.letters_of(reader.facts)


def test_fewer_runs_are_kept_if_they_have_many_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "KEEP_SHARDS", 2)
    desk, task = scheduled(1000)
    for number in range(6):
        run(desk, number)
    assert len(desk.reader(task).runs()) == 2
