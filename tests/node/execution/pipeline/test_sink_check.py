"""The decision whether a run may write to a sink, and runs whose sink loses commits."""

import shutil
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from collect_node._plugin.bookmarks import CURSOR_MOVED
from collect_node._plugin.data import Bookmark
from collect_node.plugin import ShardPlan, SinkHistory
from node.core.protocol.jobs import BookmarkDraft, Job, JobKey, TaskPast, hash_position
from node.core.protocol.wire import WireReport
from node.core.starts.answers import StartAction
from node.core.starts.decide import decide_start
from node.execution.host.job_info import read_job_info
from node.execution.pipeline.sink_conflicts import build_sink_conflict
from node.execution.pipeline.sink_inputs import SinkFindings, SinkState, compare_with_sink
from node.execution.pipeline.task_identity import RESUBMIT_WINDOW_MS, TaskIdentity
from plugins.files.formats.jsonl import JsonlSink
from tests.node.execution import conftest, samples
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.samples import QueueSource
from tests.plugins.sample_data import read_published_jsonl

PAST = TaskPast((1000,), "request", last_run="r2", last_run_with_records="r2")
OWN_IDENTITY = TaskIdentity(created_ms=1000, request="request", generation=0, run="r2", after="r1")


def get_conflict_code(
    run: str,
    identity: TaskIdentity | None = OWN_IDENTITY,
    *,
    past: TaskPast = PAST,
    kind: str = "plan",
    mode: str = "incremental",
    has_leftovers: bool = False,
    bookmarked_run: str = "",
) -> str:
    """Return the code of the conflict for the run "r3" and a sink whose last run is `run`."""
    key = JobKey("task", "r3", kind)
    new_job = job({}, {"plugin": "jsonl", "path": "out"}, spec={"name": "orders"}, key=key, mode=mode, past=past)
    history = SinkHistory(run=run)
    if bookmarked_run:
        new_job = replace(new_job, is_command=True, bookmarks={"": BookmarkDraft(source="shop")})
        bookmark = Bookmark(source="shop", run=bookmarked_run, generation=0, after="", state="")
        history = replace(history, bookmarks=msgspec.json.encode([bookmark]).decode())

    info = read_job_info(new_job, samples.registry())
    state = SinkState(history=history, identity=identity, has_leftovers=has_leftovers, missing="", doubt=None)
    compared = compare_with_sink(info, 0, state, owners=None, rows=None)

    start = decide_start(compared)
    if start.action is not StartAction.REFUSE:
        return ""
    findings = SinkFindings(inputs=compared, state=state, owners=None, review=None)
    return build_sink_conflict(info, 0, findings, start).code


def test_a_run_that_the_sink_has_already_counts_only_if_it_began_from_the_same_run() -> None:
    """After a restore, a schedule repeats the id of a run that the lost mesh has published."""
    assert get_conflict_code("r3", replace(OWN_IDENTITY, run="r3", after="r2")) == ""
    assert get_conflict_code("r3", replace(OWN_IDENTITY, run="r3", after="r2b")) == "sink-ahead"


def test_a_failed_run_that_reached_the_sink_does_not_stop_the_task() -> None:
    assert get_conflict_code("r2b") == "sink-ahead"
    assert get_conflict_code("r2b", past=replace(PAST, later_runs=("r2b",))) == ""


def test_a_submit_that_was_repeated_after_a_crash_is_the_same_task() -> None:
    assert get_conflict_code("r2", replace(OWN_IDENTITY, created_ms=900)) == ""
    assert get_conflict_code("r2", replace(OWN_IDENTITY, created_ms=900, request="other")) == "sink-foreign"
    assert get_conflict_code("r2", replace(OWN_IDENTITY, created_ms=1000 + RESUBMIT_WINDOW_MS)) == "sink-foreign"


def test_a_full_run_needs_no_earlier_run() -> None:
    assert [get_conflict_code(run, mode="full") for run in ("", "r1", "r4")] == [""] * 3
    assert get_conflict_code("r2", replace(OWN_IDENTITY, generation=1), mode="full") == "sink-ahead"


def test_a_sink_without_an_identity_is_adopted_if_the_mesh_knows_its_run() -> None:
    assert get_conflict_code("r2", None) == ""
    assert get_conflict_code("r1", None) == "sink-behind"
    assert get_conflict_code("r3", None) == "sink-foreign"
    assert get_conflict_code("r3", None, kind="publish") == ""
    assert get_conflict_code("", None, past=TaskPast((1000,), ""), has_leftovers=True) == "sink-foreign"


def test_a_sink_without_runs_has_lost_them() -> None:
    assert get_conflict_code("", None) == "sink-behind"


def test_a_command_continues_only_the_bookmark_that_it_has_read() -> None:
    other_call = replace(OWN_IDENTITY, created_ms=5, request="other", is_command=True)
    assert get_conflict_code("r2", other_call, bookmarked_run="r2") == ""
    assert get_conflict_code("r2b", other_call, bookmarked_run="r2b") == CURSOR_MOVED


@pytest.fixture(autouse=True)
def _with_real_sink(monkeypatch: pytest.MonkeyPatch) -> None:
    registry = samples.registry()
    registry.add("sink", "jsonl", JsonlSink)
    monkeypatch.setattr(conftest, "registry", lambda: registry)


def make_solo_job(source: dict[str, Any], **fields: Any) -> Job:
    return job(source, {"plugin": "jsonl", "path": "out"}, kind="solo", past=TaskPast((1,), ""), **fields)


async def test_a_single_shard_is_repeated_if_its_part_is_gone(bench: JobHarness) -> None:
    first = await bench.run(make_solo_job({"size": 2, "fail_at": 4}))
    (part,) = bench.folder.glob("out/**/.*.tmp")
    part.unlink()
    second = await bench.run(make_solo_job({"size": 2}, resume=first.position))
    assert (second.state, second.code, second.retryable) == ("failed", "sink-lost", True)
    third = await bench.run(make_solo_job({"size": 2}, resume=second.position))
    assert third.state == "done"
    assert read_published_jsonl(bench.folder / "out") == [{"n": n} for n in range(1, 11)]


async def test_lost_commits_of_a_queue_fail_the_run(bench: JobHarness) -> None:
    QueueSource.waiting[:] = [1, 2]
    first = await bench.run(make_solo_job({"plugin": "queue"}))
    shutil.rmtree(bench.folder / "out")
    QueueSource.waiting[:] = [3]
    second = await bench.run(make_solo_job({"plugin": "queue"}, resume=first.position, records=2))
    assert (second.state, second.code, second.retryable) == ("failed", "sink-behind", False)
    assert "--full-refresh" not in second.error
    assert QueueSource.waiting == [3]


async def test_a_queue_deletes_older_records_only_if_the_user_accepts_that(bench: JobHarness) -> None:
    """The sink was restored to a backup from before the task has started over."""
    QueueSource.waiting[:] = [1, 2]
    await bench.run(make_solo_job({"plugin": "queue"}, mode="incremental"))
    QueueSource.waiting[:] = [3]
    past = TaskPast((1,), "", last_run="run2", last_run_with_records="run2")
    later = replace(make_solo_job({"plugin": "queue"}, mode="incremental", generation=1, origin="run3"), past=past)

    assert "delete its older records" in (await bench.run(later)).error
    assert read_published_jsonl(bench.folder / "out") == [{"n": 1}, {"n": 2}]
    assert (await bench.run(replace(later, past=replace(past, accept_sink=True)))).state == "done"
    assert read_published_jsonl(bench.folder / "out") == [{"n": 3}]


async def test_the_commits_of_a_failed_task_never_count_for_a_later_one(bench: JobHarness) -> None:
    await bench.run(make_solo_job({"size": 2, "fail_at": 4}))
    later = replace(make_solo_job({"size": 2}), past=TaskPast((2,), "other"))
    assert (await bench.run(later)).code == "sink-foreign"
    assert (await bench.run(replace(later, generation=1))).state == "done"
    assert read_published_jsonl(bench.folder / "out") == [{"n": n} for n in range(1, 11)]


OUT = {"plugin": "jsonl", "path": "out"}
NEW_TASK = TaskPast((1,), "")


async def run_shard(bench: JobHarness, shard: str, source: dict[str, Any], *, run: str = "run") -> WireReport:
    key = JobKey("task", run, "shard", shard)
    report = await bench.run(job(source, OUT, key=key, plan=ShardPlan(key=shard), replaces=True))
    assert report.state == "done", report.error
    return report


async def publish_shards(
    bench: JobHarness, finished: list[WireReport], source: dict[str, Any], past: TaskPast = NEW_TASK
) -> WireReport:
    key = JobKey("task", finished[0].key.run, "publish")
    shards = tuple(report.key.shard for report in finished)
    positions = tuple(hash_position(report.position) for report in finished)
    return await bench.run(job(source, OUT, key=key, past=past, shards=shards, positions=positions, replaces=True))


async def plan_run(bench: JobHarness, source: dict[str, Any]) -> None:
    """The plan stores the task's identity in the sink."""
    planned = await bench.run(job(source, OUT, kind="plan", past=NEW_TASK, replaces=True))
    assert planned.state == "planned", planned.error


async def test_a_run_is_published_only_after_its_lost_shard_has_run_again(bench: JobHarness) -> None:
    await plan_run(bench, {})
    lost = await run_shard(bench, "part-0", {"total": 2})
    (part,) = bench.folder.glob("out/**/.*.tmp")
    part.unlink()
    kept = await run_shard(bench, "part-1", {"total": 3})

    refused = await publish_shards(bench, [lost, kept], {})
    assert (refused.code, refused.retryable, refused.lost_shards) == ("sink-lost", True, ("part-0",))
    assert not list(bench.folder.glob("out/*.jsonl"))

    repeated = await run_shard(bench, "part-0", {"total": 2})
    assert (await publish_shards(bench, [repeated, kept], {})).state == "done"
    assert sorted(row["n"] for row in read_published_jsonl(bench.folder / "out")) == [1, 1, 2, 2, 3]


async def test_a_late_publish_does_not_repeat_the_shards_that_a_newer_run_has_cleaned_up(bench: JobHarness) -> None:
    await plan_run(bench, {})
    older = await run_shard(bench, "part-0", {"total": 2}, run="run1")
    newer = await run_shard(bench, "part-0", {"total": 3}, run="run2")
    assert (await publish_shards(bench, [newer], {})).state == "done"

    late = await publish_shards(bench, [older], {})
    assert not late.lost_shards, late.error
    assert read_published_jsonl(bench.folder / "out") == [{"n": 1}, {"n": 2}, {"n": 3}]


async def test_a_queue_is_published_without_its_lost_rows_only_if_the_user_accepts_that(bench: JobHarness) -> None:
    queue = {"plugin": "queue"}
    await plan_run(bench, queue)
    QueueSource.waiting[:] = [1, 2]
    finished = await run_shard(bench, "part-0", queue)
    shutil.rmtree(bench.folder / "out")

    refused = await publish_shards(bench, [finished], queue)
    assert (refused.code, refused.retryable, refused.lost_shards) == ("sink-behind", False, ())

    accepted = await publish_shards(bench, [finished], queue, replace(NEW_TASK, accept_sink=True))
    assert accepted.state == "done", accepted.error
