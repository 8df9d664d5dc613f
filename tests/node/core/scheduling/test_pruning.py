"""Pruning removes old runs, but keeps everything that later runs or users need."""

import random
from typing import Any

import pytest

from gossip.member import MemberState
from node.core.history import SubmissionHistory
from node.core.protocol.jobs import DeadLetter
from node.core.scheduling import pruning
from node.services.tasks.queries.read import list_abandoned_runs
from node.services.verify.findings import report_folder_problems
from node.services.verify.outputs import _count_written_records
from plugins.catalog.registry import Registry
from state import merge
from tests.bench import counts
from tests.node.core.harness import CoreHarness, make_member
from tests.node.core.scheduling.pruning import INCREMENTAL, RANGE, get_stored_facts, submit_scheduled


def complete_run(harness: CoreHarness, number: int, *, dead: bool = False, **fields: Any) -> None:
    letter = DeadLetter(shard="0", stream="", position=1, step="", code="", reason="", record=f"record {number}.")
    harness.complete_next_run(number, notes={f"file {number}": number}, letters=(letter,) * dead, **fields)


def get_visible_state(harness: CoreHarness, task: str) -> tuple[object, ...]:
    reader = harness.get_reader(task)
    return (
        reader.compute_coverage(),
        reader.list_dead_letters(),
        merge.merge_source_state(reader.facts, reader.effective.generation),
    )


@pytest.mark.costly
@pytest.mark.parametrize("mode", [RANGE, INCREMENTAL, {}])
def test_pruning_keeps_coverage_dead_letters_and_source_state(mode: dict[str, Any]) -> None:
    (pruned, task), (whole, _) = submit_scheduled(**mode), submit_scheduled(1000, **mode)
    for number in range(40):
        for harness in (pruned, whole):
            complete_run(harness, number, dead=number % 3 == 0, fails=number % 7 == 5 or number > 30)
            if number in (10, 20):
                change: dict[str, Any] = {"generation": 1} if number == 10 else {"cursor": 2}
                harness.send_command(task, "replace", spec=harness.get_reader(task).raw_spec, **change)
        assert get_visible_state(pruned, task) == get_visible_state(whole, task)
    assert pruned.started == whole.started
    kept, runs, pruned_summary = (
        pruned.get_reader(task).list_runs(),
        whole.get_reader(task).list_runs(),
        pruned.get_reader(task).describe_task().pruned,
    )
    assert kept == runs[-4:]
    assert pruned_summary is not None
    assert (sum(pruned_summary.runs.values()), pruned_summary.records.written) == (
        36,
        sum(past_run.records.written for past_run in runs),
    )


def test_verify_checks_a_folder_that_only_pruned_runs_have_filled() -> None:
    harness, task = submit_scheduled(**RANGE)
    for number in range(10):
        complete_run(harness, number, written=int(number == 0))
    task_info: Any = {
        "id": task,
        "mode": "range",
        "gaps": [],
        "written": _count_written_records(harness.get_reader(task)),
    }
    report: Any = {"folder": "out", "runs": {}, "problems": [("part", "", "is missing")]}
    assert report_folder_problems(task_info, "a", report)


def test_restoring_facts_of_pruned_runs_reports_no_change() -> None:
    """The archive of a replica that was cut off may still have them."""
    harness, task = submit_scheduled()
    complete_run(harness, 0)
    old_facts = [fact for fact in get_stored_facts(harness, task) if fact.key[0] == "r"]
    assert old_facts
    for number in range(1, 10):
        complete_run(harness, number)
    stored, runs = get_stored_facts(harness, task), harness.get_reader(task).list_runs()
    reported: list[object] = []
    harness.core.listeners.append(lambda _slot, changes, _author: reported.extend(changes))
    assert harness.core.replicator.restore_submission(harness.get_reader(task).id.slot, old_facts)
    assert reported == []
    assert harness.get_reader(task).list_runs() == runs
    assert get_stored_facts(harness, task) == stored


@pytest.mark.costly
def test_size_and_calls_stay_flat() -> None:
    early, late = counts.measure_run_costs(40, 160, keep=8)
    assert late.calls < 1.1 * early.calls
    assert late.bytes < 1.1 * early.bytes


def test_a_new_steward_knows_the_hours_of_pruned_runs() -> None:
    harness, task = submit_scheduled()
    for number in range(30):
        if number == 10:
            morning, harness.clock_offset = harness.wall, 7200
        complete_run(harness, number, written=1000 if number < 10 else 10)
    at = harness.get_reader(task).id
    band = (
        SubmissionHistory(at.slot, at.submission, get_stored_facts(harness, task))
        .build_task()
        .past_runs.predict_records(morning + 7 * 86_400_000)
    )
    assert band is not None
    assert band.expected == 1000


@pytest.mark.costly
def test_a_letter_outlives_its_run_until_it_is_replayed() -> None:
    harness, task = submit_scheduled(**INCREMENTAL)
    for number in range(10):
        complete_run(harness, number, dead=number < 2)
    first, second = harness.get_reader(task).list_dead_letters()
    name = f"{harness.get_reader(task).list_runs()[-1].id}-1-letters-a"
    harness.send_command(task, "letters", run=name, letters=[{"id": first.id, "record": first.record}])
    harness.end_job(harness.only_job("shard"), written=1)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    for number in range(10, 25):
        complete_run(harness, number)
    assert harness.get_reader(task).list_dead_letters() == [second]
    assert not any(b"record 0." in fact.value for fact in get_stored_facts(harness, task))
    assert sum(job.key.run == name for job in harness.started) == 2


@pytest.mark.costly
@pytest.mark.parametrize("apart", [2, 12])
def test_both_sides_of_a_partition_keep_what_the_other_has_collected(apart: int) -> None:
    """With 12 runs the second side writes summaries too."""
    (a, task), b = submit_scheduled(**RANGE), CoreHarness("b")
    for number in range(3):
        complete_run(a, number)
    assert all(map(b.core.load_envelope, a.log.values()))
    b.now, b.log, b.core.scheduler.keep_runs = a.now, dict(a.log), 4
    b.set_members(make_member("a", state=MemberState.DEAD), make_member("b"))
    a.clock_offset = 60 * apart  # a run of the same instant would have the same plan on both sides
    for harness, numbers in ((a, range(3, 20)), (b, range(100, 100 + apart))):
        for number in numbers:
            complete_run(harness, number, dead=number in (3, 100))
    old = get_stored_facts(b, task)
    a.core.replicator.merge_snapshot(b.core.replicator.ensure_ledger(a.get_reader(task).id.slot).build_snapshot(), {})
    for number in range(20, 30):
        complete_run(a, number)
    reader, facts = a.get_reader(task), get_stored_facts(a, task)
    assert reader.compute_coverage().covered == [[0, 30], [100, 100 + apart]]
    assert sorted(letter.record for letter in reader.list_dead_letters()) == ["record 100.", "record 3."]
    assert len(merge.merge_source_state(reader.facts, 0)) == 30 + apart
    (summary,) = reader.facts.summaries
    assert sum(summary.states.values()) + len(reader.facts.runs) == 30
    b.core.replicator.merge_snapshot(a.core.replicator.ensure_ledger(reader.id.slot).build_snapshot(), {})
    assert (get_visible_state(b, task), get_stored_facts(b, task)) == (get_visible_state(a, task), facts)
    for seed in range(10):
        mixed = random.Random(seed).sample([*old, *facts], len(old) + len(facts))
        merged_facts = SubmissionHistory(reader.id.slot, reader.id.submission, mixed).build_task().facts
        assert (merged_facts.summaries, merged_facts.runs.keys()) == ((summary,), reader.facts.runs.keys())
        assert merge.list_dead_letters(merged_facts) == merge.list_dead_letters(reader.facts)


def test_fewer_runs_are_kept_if_they_have_many_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "MAX_KEPT_SHARDS", 2)
    harness, task = submit_scheduled(1000)
    for number in range(6):
        complete_run(harness, number)
    assert len(harness.get_reader(task).list_runs()) == 2


@pytest.mark.costly
@pytest.mark.parametrize(("plugin", "warnings"), [("redis-list", 1), ("redis-stream", 0)])
def test_a_run_of_a_queue_that_is_too_old_to_resume_is_reported(
    plugin: str, warnings: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    main, task = submit_scheduled(**RANGE)
    absent = CoreHarness("b")
    complete_run(main, 0)
    assert all(map(absent.core.load_envelope, main.log.values()))
    absent.now = main.now
    absent.log = dict(main.log)
    absent.set_members(make_member("a", state=MemberState.DEAD), make_member("b"))
    absent.advance(60 - absent.wall / 1000 % 60 + 1, pace=61)
    absent.end_plan(absent.only_job("plan"), "0")
    absent.advance()
    main.clock_offset = 120
    for number in range(1, 20):
        complete_run(main, number)
    ledger = absent.core.replicator.ensure_ledger(main.get_reader(task).id.slot)
    ledger.compact()
    main.core.replicator.merge_snapshot(ledger.build_snapshot(), {})
    reader = main.get_reader(task)
    monkeypatch.setitem(reader.effective.spec.source, "plugin", plugin)  # the nodes of the harness lack these plugins
    assert len(list_abandoned_runs(reader, Registry.from_entry_points())) == warnings
