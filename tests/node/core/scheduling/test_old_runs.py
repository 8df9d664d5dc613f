"""A task's old runs stay readable, but neither a new run nor a list of tasks reads them."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from node.core.forecast.past_runs import MIN_SHARED_RUNS
from node.core.scheduling.pruning import build_summary_facts
from node.core.scheduling.task import LiveTask
from node.core.stream_view import describe_with_streams
from node.runtime.compaction import MIN_PACKABLE_RUNS, CompactionPolicy, Compactor
from node.services.alerts.symptoms import find_symptoms
from state.envelope import Writer
from state.facts import make_fact_key
from state.snapshot import StoredFact, unpack_facts
from tests.node.core.harness import CoreHarness
from tests.node.core.scheduling.pruning import INCREMENTAL, RANGE, submit_scheduled
from tests.node.runtime.alone import LoneNode


def read_history(harness: CoreHarness, task: str) -> list[tuple[str, int, list[str]]]:
    reader = harness.get_reader(task)
    return [
        (run.state, run.records.written, [shard.state for shard in reader.list_shards(run.id, slice(0, 9))])
        for run in reader.list_runs()
    ]


def test_the_history_is_the_same_after_compactions_and_restarts() -> None:
    harness, task = submit_scheduled(200, **INCREMENTAL)
    expected = []
    cursor = None
    for number in range(24):
        fails = number % 5 == 3
        harness.started.clear()
        harness.complete_next_run(number, notes={}, fails=fails, written=number + 1)
        assert harness.started[0].cursor == cursor
        expected.append(("failed", 0, ["failed"]) if fails else ("succeeded", number + 1, ["succeeded"]))
        cursor = cursor if fails else number

        described = harness.get_reader(task).list_runs()
        if number % 7 == 6:
            harness = harness.restart()
            harness.set_members()
        elif number % 2:
            harness.compact()
        assert harness.get_reader(task).list_runs() == described
        assert read_history(harness, task) == expected
    assert len(harness.get_reader(task).facts.runs.list_packed_data()) == 23


def test_a_late_success_of_an_old_run_counts() -> None:
    harness, task = submit_scheduled(200, **INCREMENTAL)
    for number in range(12):
        harness.complete_next_run(number, notes={}, fails=number == 2)
    harness.compact()
    reader = harness.get_reader(task)
    failed = list(reader.facts.runs)[2]
    assert reader.live_task.past_runs.recent[failed].state == "failed"

    fact = harness.get_run_fact(task, failed)
    assert fact is not None
    key = make_fact_key("r", reader.id.submission, 0, failed, "b.1")
    late = replace(fact, token=(1, "b", 1), state="succeeded", error="", published=True, cursor=1000)
    harness.core.replicator.ensure_ledger(reader.id.slot).write(Writer("b.1"), [(reader.id.submission, key, late)])

    for _ in range(2):
        reader = harness.get_reader(task)
        assert reader.list_runs()[2].state == reader.live_task.past_runs.recent[failed].state == "succeeded"
        assert reader.compute_coverage().cursor == 1000
        harness.compact()


@pytest.mark.parametrize("fields", [INCREMENTAL, RANGE, {}, {"transform": [{"plugin": "t"}], **INCREMENTAL}])
@pytest.mark.parametrize("fails", [False, True])
def test_a_run_and_its_views_decode_no_old_run(
    monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], *, fails: bool
) -> None:
    harness, task = submit_scheduled(200, **fields)

    def complete_watched_run(number: int) -> None:
        harness.complete_next_run(number, notes={}, fails=fails)
        reader = harness.get_reader(task)
        describe_with_streams(reader)
        list(find_symptoms(reader.live_task, {}, now_ms=harness.wall, linger=0))
        harness.count_tasks()
        # A replica that is not the steward has no live task, and makes a new one for each request.
        assert LiveTask(reader.id, reader.submission, reader.effective, reader.desired).past_runs.recent
        harness.compact()

    for number in range(15):
        complete_watched_run(number)
    old = harness.get_reader(task).facts.runs.list_packed_data()[:-2]
    assert len(old) == 12

    decoded: list[bytes] = []

    def unpack(data: bytes) -> list[StoredFact]:
        decoded.append(data)
        return unpack_facts(data)

    monkeypatch.setattr("state.index.unpack_facts", unpack)
    monkeypatch.setattr("state.ledger.unpack_facts", unpack)
    complete_watched_run(15)
    assert not set(old) & set(decoded)


async def test_the_runs_of_a_task_that_is_never_quiet_are_packed(tmp_path: Path) -> None:
    node = LoneNode(tmp_path)
    node.start()
    harness, task = submit_scheduled(200)
    policy = CompactionPolicy(quiet=120.0)
    compactor = Compactor(harness.core, node.storage, policy, flush_soon=harness.flush, clock=lambda: harness.now)
    compactor.start()
    for number in range(30):
        harness.complete_next_run(number, notes={})
        list(compactor.run_round())
    await node.driver.close()
    assert len(harness.get_reader(task).facts.runs.list_packed_data()) >= 30 - MIN_PACKABLE_RUNS - 4


def test_nothing_that_was_learned_from_erased_runs_remains() -> None:
    harness, task = submit_scheduled(200)
    for number in range(MIN_SHARED_RUNS):
        harness.complete_next_run(number, notes={})
    reader = harness.get_reader(task)

    def list_recent_runs() -> list[str]:
        return list(LiveTask(reader.id, reader.submission, reader.effective, reader.desired).past_runs.recent)

    names = list_recent_runs()
    assert names == list(reader.facts.runs)
    summary = build_summary_facts(reader.live_task, names, harness.core.writer)
    harness.core.replicator.ensure_ledger(reader.id.slot).write(harness.core.writer, summary)
    assert list_recent_runs() == []
