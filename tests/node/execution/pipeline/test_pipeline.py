"""One shard from source to sinks: counts, letters, commits, moved positions, several sinks, interruption."""

import asyncio
import random
from collections import Counter
from typing import Any

import msgspec
import pytest

from collect_node.plugin import Permanent, Retryable, WriterFenced
from node.execution.host.loop import StopReason
from node.execution.host.plugin_host import Cadence
from node.execution.jobs.job import COMMIT_GRACE_SECONDS, JobRun
from node.job_catalog import handle_job
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import COMMIT_EVERY_BATCH, StoreFactory
from tests.node.execution.samples import CountSource, QueueSource
from tests.support.waiting import HANG_TIMEOUT


async def test_a_shard_arrives_whole_and_is_acknowledged_last(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    stored.before = lambda step, value: stored.events.append(f"{step} {CountSource.acknowledged}")
    report = await bench.run(job({"total": 10, "size": 4}, sink))
    assert (report.state, report.position, report.initial_records) == ("done", 10, 0)
    assert (report.counts.read, report.counts.written, report.counts.bytes) == (10, 10, 100)
    assert stored.all_records() == list(range(1, 11))
    assert stored.commits == [(None, 10)]
    assert stored.events[-1] == "committed []"
    assert CountSource.acknowledged == [10]


async def test_time_counts_for_the_stage_that_spent_it(
    bench: JobHarness, store: StoreFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(step: str, _: object) -> None:
        bench.clock.now += 7 * (step == "committed")

    async def read(*_: object) -> None:
        bench.clock.now += 2

    sink, stored = store()
    stored.before = commit
    monkeypatch.setattr(CountSource, "_trouble", read)
    assert (await bench.run(job({"total": 8, "size": 4}, sink))).spent == (4000, 0, 0, 7000)


async def test_an_empty_source_commits_nothing(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    report = await bench.run(job({"total": 0}, sink))
    assert (report.state, report.position, stored.commits) == ("done", None, [])


async def test_a_shard_continues_at_the_position_of_the_sink_not_of_the_ledger(
    bench: JobHarness, store: StoreFactory
) -> None:
    sink, stored = store()
    key = ("run", "part-0")
    stored.positions[key], stored.records[key] = 6, [1, 2, 3, 4, 5, 6]
    report = await bench.run(job({"total": 10}, sink, resume=2))
    assert stored.all_records() == list(range(1, 11))
    assert (report.initial_records, report.counts.written) == (6, 4)


async def test_commits_are_triggered_by_size_and_by_time(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    bench.cadence = Cadence(commit_bytes=50)
    await bench.run(job({"total": 10, "size": 2}, sink))
    assert stored.commits == [(None, 6), (6, 10)]

    sink, stored = store()
    bench.cadence = Cadence()

    def later(step: str, _value: Any) -> None:
        bench.clock.now += 6 if step == "write" else 0

    stored.before = later
    await bench.run(job({"total": 10, "size": 2}, sink))
    assert stored.commits == [(None, 4), (4, 8), (8, 10)]


async def test_reports_between_commits_say_how_far_the_source_was_read(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()

    def later(_step: str, _value: Any) -> None:
        bench.clock.now += 1

    stored.before = later
    await bench.run(job({"total": 6, "size": 2}, sink))
    assert [(report.position, report.reached) for report in bench.reports][1:4] == [
        (None, 2),
        (None, 4),
        (None, 6),
    ]


async def test_a_full_sink_gets_a_commit(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    await bench.run(job({"total": 10, "size": 2}, {**sink, "room": 3}))
    assert stored.commits == [(None, 4), (4, 8), (8, 10)]


async def test_a_fenced_writer_does_not_open_the_sink_again(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()

    def fence(step: str, _value: Any) -> None:
        if step == "commit":
            stored.before = lambda _step, _value: None
            stored.positions["run", "part-0"] = 2
            raise WriterFenced(2)

    stored.before = fence
    report = await bench.run(job({"total": 10, "size": 2}, sink))
    assert (report.state, report.code, report.retryable, stored.commits) == ("failed", "conflict", True, [])


async def test_a_queue_is_acknowledged_after_all_sinks(bench: JobHarness, store: StoreFactory) -> None:
    """A crash between the two commits left the sinks at different positions. Nothing is lost."""
    (first_sink, first), (two, second) = store(), store()
    QueueSource.waiting[:] = range(1, 10)
    first.positions["run", "0"], second.positions["run", "0"] = "newer", "older"

    def broken(step: str, _value: Any) -> None:
        if step == "commit" and len(second.commits) == 1:
            second.before = lambda _step, _value: None
            raise Retryable("down")

    second.before = broken
    queue = job({"plugin": "queue", "window": 4}, first_sink, two, kind="solo", resume="oldest")
    assert (await bench.run(queue)).state == "failed"
    assert (second.all_records(), QueueSource.waiting) == ([1, 2, 3, 4], [5, 6, 7, 8, 9])
    assert (await bench.run(queue)).state == "done"
    assert (second.all_records(), QueueSource.waiting) == (list(range(1, 10)), [])
    assert first.all_records() == [1, 2, 3, 4, 5, 6, 7, 8, 5, 6, 7, 8, 9]


async def test_solo_publishes_with_what_the_sink_held_before(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    stored.positions["run", "0"], stored.records["run", "0"] = 3, [1, 2, 3]
    report = await bench.run(job({"total": 5}, sink, kind="solo", replaces=True, generation=2))
    assert report.state == "done"
    (published,) = stored.published
    assert (published.records, published.shards, published.replaces, published.generation) == (
        5,
        ("0",),
        True,
        2,
    )


async def test_plan_and_publish_jobs_report_their_results(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    report = await bench.run(job({}, sink, kind="plan", hints={"shards": 3}))
    assert (report.state, [plan.key for plan in report.plans]) == ("planned", ["part-0", "part-1", "part-2"])
    report = await bench.run(job({}, sink, kind="publish", shards=("a", "b"), records=7))
    assert (report.state, stored.published[0].shards, stored.published[0].records) == ("done", ("a", "b"), 7)


async def test_source_transform_and_sink_can_each_produce_dead_letters(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    spec = {"transform": [{"plugin": "picky", "refuse": [3], "drop": 5}]}
    report = await bench.run(job({"total": 10, "bad": [2]}, {**sink, "refuse": [7, 8]}, spec=spec))
    assert report.state == "done"
    assert stored.all_records() == [1, 4, 6, 9]
    counts = report.counts
    assert (counts.read, counts.written, counts.skipped, counts.dead) == (10, 4, 2, 4)
    summaries = [(letter.step, letter.code, letter.position) for letter in get_dead_letters(bench)]
    assert summaries == [
        ("source count", "malformed", [10, 0, 9]),
        ("transform picky", "picky", [10, 1, 1]),
        ("sink memory", "refused", [10, 2, 3]),
        ("sink memory", "refused", [10, 2, 4]),
    ]


async def test_a_transform_refuses_many_records_at_once(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    spec = {
        "transform": [
            {"plugin": "picky", "refuse": [2]},
            {"plugin": "fields", "where": "n > 3"},
            {"plugin": "fields", "types": {"n": "date"}, "formats": {"n": "epoch"}},
        ]
    }
    report = await bench.run(job({"total": 6}, sink, spec=spec))
    assert (report.state, stored.all_records()) == ("done", [])
    assert (report.counts.read, report.counts.skipped, report.counts.dead) == (6, 2, 4)
    summaries = [(letter.step, letter.position, letter.record, letter.reason) for letter in get_dead_letters(bench)]
    assert summaries[0] == ("transform picky", [6, 1, 1], {"n": 2}, "picky")
    assert summaries[1:] == [
        ("transform fields", [6, 3, 3 + at], {"n": 4 + at, "seen": True}, f"n: '{4 + at}' is not a date")
        for at in range(3)
    ]


async def test_a_replayed_record_is_not_transformed_twice(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    spec = {"transform": [{"plugin": "fields", "rename": {"m": "n"}}, {"plugin": "picky", "drop": 3}]}
    records = ({"m": 1}, {"n": 2}, None, {"n": 3}, {"n": 6})
    report = await bench.run(job({}, sink, spec=spec, letters=records, passed=(0, 1, 0, 2, 1)))
    assert (report.state, stored.all_records(), report.counts.skipped) == ("done", [1, 2, 3], 1)


async def test_dead_letters_keep_their_ids_over_a_retry(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    failing = {"total": 12, "size": 4, "bad": [2, 6], "fail_at": 8, "error": "bug"}
    assert (await bench.run(job(failing, sink))).state == "failed"
    assert get_dead_letters(bench) == []
    await bench.run(job({**failing, "fail_at": None}, sink))
    assert [letter.position for letter in get_dead_letters(bench)] == [[4, 0, 3], [8, 0, 3]]
    assert stored.all_records() == [n for n in range(1, 13) if n not in (2, 6)]


async def test_too_many_letters_fail_the_shard_and_are_shown(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    report = await bench.run(job({"total": 10, "bad": [2, 4, 6]}, sink, dead_budget=2))
    assert (report.state, report.code, report.retryable) == ("failed", "dead-letters", False)
    assert (len(get_dead_letters(bench)), "errors.max" in report.error) == (3, True)


async def test_without_dead_letters_a_bad_record_fails_the_shard(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    report = await bench.run(job({"bad": [2]}, sink, spec={"errors": {"dead_letters": False}}))
    outcome = (report.state, report.code, report.retryable, report.error[:18])
    assert outcome == ("failed", "malformed", False, "source count: row ")


async def test_many_dead_letters_are_reported_in_chunks(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    bench.cadence = Cadence(commit_letters=10)
    await bench.run(job({"total": 60, "size": 25, "bad": list(range(1, 41))}, sink))
    assert max(len(report.letters) for report in bench.reports) == 10
    assert [letter.position[0] for letter in get_dead_letters(bench)] == [25] * 25 + [50] * 15


async def test_replay_runs_letters_in_place_of_the_source(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    report = await bench.run(job({"total": 99}, {**sink, "refuse": [7]}, letters=({"n": 5}, None, {"n": 7}, {"n": 6})))
    assert (report.state, report.position, report.counts.read, stored.all_records()) == ("done", 4, 3, [5, 6])
    assert [letter.position for letter in get_dead_letters(bench)] == [[3, 1, 0]]


async def test_the_last_report_of_a_replay_names_all_that_failed_again(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    bench.cadence = Cadence(commit_letters=2, commit_bytes=1)
    bad = list(range(1, 20, 3))
    report = await bench.run(job({}, {**sink, "refuse": bad}, letters=tuple({"n": n} for n in range(1, 31))))
    assert [letter.position[0] for letter in report.letters] == bad
    assert len(stored.commits) == 1


@pytest.mark.parametrize(
    ("error", "code", "retryable", "after"),
    [
        ("retryable", "retryable", True, 7),
        ("permanent", "gone", False, None),
        ("bug", "error", True, None),
        ("exit", "error", True, None),
    ],
)
async def test_failures_have_a_code_and_no_secret(
    bench: JobHarness, store: StoreFactory, error: str, code: str, retryable: bool, after: float | None
) -> None:
    sink, stored = store()
    bench.environment["COLLECT_SECRET_PASS"] = "canary-77"
    bench.cadence = COMMIT_EVERY_BATCH
    source = {"total": 9, "size": 3, "fail_at": 6, "error": error, "bad": [1], "password": {"secret": "PASS"}}
    report = await bench.run(job(source, sink))
    assert (report.state, report.code, report.retryable, report.after) == ("failed", code, retryable, after)
    assert (report.position, report.counts.read) == (6, 6)
    assert report.error.startswith("source count: ")
    assert stored.all_records() == [2, 3, 4, 5, 6]
    assert get_dead_letters(bench)[0].record == "bad 1 ***"
    assert "canary-77" not in repr(bench.reports) + repr(bench.logs)


async def test_any_dead_letter_can_be_stored(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    records = ({"n": 1, "wide": 1 << 70, "half": "\ud800", "deep": [{"raw": b"\xff"}]},)
    await bench.run(job({}, {**sink, "refuse": [1]}, letters=records))
    (letter,) = get_dead_letters(bench)
    assert letter.record == {"n": 1, "wide": str(1 << 70), "half": "?", "deep": [{"raw": "/w=="}]}
    assert msgspec.msgpack.encode(letter)


async def test_a_plugin_without_a_host_gets_no_bound_secret(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    bench.environment |= {"COLLECT_SECRET_PASS": "canary-77", "COLLECT_SECRET_PASS__HOSTS": "api.example.com"}
    report = await bench.run(job({"password": {"secret": "PASS"}}, sink))
    assert (report.state, report.code, report.retryable, stored.all_records()) == ("failed", "secret", False, [])
    assert "may go only to api.example.com, and this plugin names no host" in report.error
    assert "canary-77" not in repr(bench.reports) + repr(bench.logs)


async def test_a_missing_secret_is_named_with_its_remedy(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    report = await bench.run(job({"password": {"secret": "PASS"}}, sink))
    assert (report.state, report.code, report.retryable) == ("failed", "secret", True)
    assert "COLLECT_SECRET_PASS" in report.error


async def test_a_fault_of_a_plugin_has_its_own_code(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    report = await bench.run(job({"total": 9, "size": 3, "skip_to": 5}, sink))
    assert (report.code, report.retryable) == ("plugin", False)
    assert "starts at 5, but the batch before it ended at 3" in report.error


@pytest.mark.parametrize("step", ["write", "commit", "committed"])
@pytest.mark.parametrize("nth", range(1, 5))
async def test_a_crash_at_any_point_leaves_no_gap_and_no_duplicate(
    bench: JobHarness, store: StoreFactory, step: str, nth: int
) -> None:
    first_sink, first = store()
    two, second = store()
    bench.cadence = COMMIT_EVERY_BATCH
    left = {"crash": nth}

    def crash(at: str, _value: Any) -> None:
        if at == step:
            left["crash"] -= 1
            if left["crash"] == 0:
                raise RuntimeError("crash")

    first.before = second.before = crash
    source = {"total": 12, "size": 3}
    report = await bench.run(job(source, first_sink, two))
    assert report.state == "failed"
    assert (report.position or 0) <= min(len(first.all_records()), len(second.all_records()))
    for total in (3, 2, 5):
        await bench.run(job({**source, "size": total}, first_sink, two))
    assert first.all_records() == second.all_records() == list(range(1, 13))
    assert bench.reports[-1].state == "done"


async def test_a_sink_that_is_ahead_waits_for_the_other_at_the_end_of_a_batch(
    bench: JobHarness, store: StoreFactory
) -> None:
    for ahead, readings in ((6, [None]), (7, [None, 7])):
        first_sink, first = store()
        two, second = store()
        key = ("run", "part-0")
        first.positions[key], first.records[key] = ahead, list(range(1, ahead + 1))
        CountSource.opened.clear()
        report = await bench.run(job({"total": 12, "size": 3, "bad": [2, 11]}, first_sink, two))
        assert report.state == "done"
        assert CountSource.opened == readings
        assert second.all_records() == [n for n in range(1, 13) if n not in (2, 11)]
        assert first.all_records() == [*range(1, ahead + 1), *(n for n in range(ahead + 1, 13) if n != 11)]
        assert (report.counts.read, report.counts.written, report.counts.dead) == (12, 10, 2)
        assert len(get_dead_letters(bench)) == 2
        bench.reports.clear()


@pytest.mark.costly
async def test_two_executors_of_one_shard_write_every_record_once(bench: JobHarness, store: StoreFactory) -> None:
    for seed in range(20):
        print("seed", seed)
        rng = random.Random(seed)
        first_sink, first = store()
        two, second = store()
        bench.cadence = COMMIT_EVERY_BATCH
        jobs = [job({"total": 60, "size": rng.randint(1, 9), "pause": 1e-9}, first_sink, two) for _ in range(3)]
        await asyncio.gather(*(bench.make_job_run(job_).run(handle_job) for job_ in jobs))
        ends = [report for report in bench.reports if report.state != "progress"]
        assert {report.state for report in ends} == {"done"}
        assert Counter(first.all_records()) == Counter(second.all_records()) == Counter(range(1, 61))
        assert {
            report.initial_records + report.counts.written for report in ends if report.initial_records is not None
        } == {60}
        bench.reports.clear()


async def test_a_sink_that_lies_about_its_position_ends_the_shard(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()

    def lie(step: str, _value: Any) -> None:
        if step == "commit":
            stored.positions["run", "part-0"] = object()
        elif step == "write":
            stored.positions.pop(("run", "part-0"), None)

    stored.before = lie
    original = stored.positions
    report = await asyncio.wait_for(bench.run(job({"total": 3}, sink)), HANG_TIMEOUT)
    assert (report.state, report.retryable) == ("failed", True)
    assert original is stored.positions


async def test_a_drain_commits_what_is_written(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_run = bench.make_job_run(job({"total": 9, "size": 3, "hang_at": 6}, sink))
    running = await start_job(job_run)
    job_run.control.request_stop(StopReason.DRAIN)
    await running
    report = bench.reports[-1]
    assert (report.state, report.position, stored.all_records()) == ("stopped", 6, [1, 2, 3, 4, 5, 6])


async def test_a_stop_discards_uncommitted_records(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_run = bench.make_job_run(job({"total": 9, "size": 3, "hang_at": 6}, sink))
    running = await start_job(job_run)
    job_run.control.request_stop(StopReason.STOP)
    await running
    assert (bench.reports[-1].state, bench.reports[-1].position, stored.all_records()) == ("stopped", None, [])


async def test_a_time_limit_commits_then_fails(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_run = bench.make_job_run(job({"total": 9, "size": 3, "hang_at": 3}, sink, spec={"limits": {"timeout": 5}}))
    running = await start_job(job_run)
    job_run.on_tick(bench.clock.now + 4)
    assert not running.done()
    job_run.on_tick(bench.clock.now + 6)
    await running
    report = bench.reports[-1]
    assert (report.state, report.code, report.retryable, report.position) == ("failed", "timeout", True, 3)
    assert stored.all_records() == [1, 2, 3]


async def test_a_sink_that_hangs_is_cut_off_after_the_time_limit(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_ = job({"total": 9}, sink, spec={"limits": {"timeout": 5}})
    job_run = bench.make_job_run(job_)

    async def hang(_batch: Any) -> None:
        await asyncio.Event().wait()

    opened = job_run.plugins.create_sink

    async def hanging(index: int) -> Any:
        instance = await opened(index)
        instance.write = hang  # type: ignore[method-assign,assignment]
        return instance

    job_run.plugins.create_sink = hanging  # type: ignore[method-assign]
    running = await start_job(job_run)
    for late in (6, 6 + COMMIT_GRACE_SECONDS):
        job_run.on_tick(bench.clock.now + late)
    await running
    assert (bench.reports[-1].code, stored.all_records()) == ("timeout", [])


async def test_records_are_committed_while_a_slow_source_waits(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_run = bench.make_job_run(job({"total": 9, "size": 3, "hang_at": 6}, sink))
    running = await start_job(job_run)
    job_run.on_tick(bench.clock.now + 2)
    assert (bench.reports[-1].position, bench.reports[-1].counts.read) == (None, 6)
    job_run.on_tick(bench.clock.now + 11)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert (stored.commits, bench.reports[-1].position) == ([(None, 6)], 6)

    job_run.control.request_stop(StopReason.DRAIN)
    await running
    assert stored.commits == [(None, 6)]


async def test_a_failed_background_commit_ends_the_job(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()

    def full(step: str, _value: Any) -> None:
        if step == "commit":
            raise Permanent("no room", code="disk-full")

    stored.before = full
    job_run = bench.make_job_run(job({"total": 9, "size": 3, "hang_at": 6}, sink))
    running = await start_job(job_run)
    job_run.on_tick(bench.clock.now + 11)
    await asyncio.wait_for(running, HANG_TIMEOUT)
    assert (bench.reports[-1].state, bench.reports[-1].code) == ("failed", "disk-full")


async def test_progress_counts_only_committed_letters(bench: JobHarness, store: StoreFactory) -> None:
    """If the node dies, the next attempt adds its own letters to this count."""
    sink, _ = store()
    bench.cadence = Cadence(commit_seconds=600, report_seconds=0)
    await bench.make_job_run(job({"total": 4, "size": 2, "bad": [1]}, sink)).run(handle_job)
    assert {report.counts.dead for report in bench.reports if report.position is None} == {0}
    assert bench.reports[-1].counts.dead == 1


async def test_a_foreign_cancellation_is_not_swallowed(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    job_run = bench.make_job_run(job({"total": 9, "hang_at": 0}, sink))
    running = await start_job(job_run)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert ([report.state for report in bench.reports], stored.all_records()) == (
        ["progress"],
        [],
    )  # said when it began


@pytest.mark.parametrize("step", ["write", "commit"])
async def test_a_cancellation_that_a_plugin_raises_is_its_error(
    bench: JobHarness, store: StoreFactory, step: str
) -> None:
    def cancel(name: str, _batch: object) -> None:
        if name == step:
            raise asyncio.CancelledError

    sink, stored = store()
    stored.before = cancel
    await bench.run(job({"total": 9}, sink))
    assert bench.reports[-1].state == "failed"
    assert "sink" in bench.reports[-1].error
    assert "although the task was not stopped" in bench.reports[-1].error


async def start_job(job_run: JobRun) -> asyncio.Task[None]:
    running = asyncio.create_task(job_run.run(handle_job))
    for _ in range(5):
        await asyncio.sleep(0)
    return running


def get_dead_letters(bench: JobHarness) -> list[Any]:
    return [letter for report in bench.reports for letter in report.letters]


async def test_a_full_run_replaces_unless_the_sink_appends(bench: JobHarness, store: StoreFactory) -> None:
    for mode, replaces in ((None, True), ("append", False)):
        sink, stored = store()
        chosen = sink if mode is None else {**sink, "mode": mode}
        await bench.run(job({}, chosen, kind="publish", replaces=True))
        assert [summary.replaces for summary in stored.published] == [replaces]


@pytest.mark.parametrize(("limits", "sizes"), [({}, [3, 3, 3, 1]), ({"batch_records": 8}, [8, 2])])
async def test_the_batch_size_of_the_task_wins_over_the_default_of_the_source(
    bench: JobHarness, store: StoreFactory, monkeypatch: pytest.MonkeyPatch, limits: dict[str, int], sizes: list[int]
) -> None:
    monkeypatch.setattr(CountSource, "default_batch_records", 3)
    sink, stored = store()
    written: list[int] = []
    stored.before = lambda step, batch: written.append(len(batch.records)) if step == "write" else None
    await bench.run(job({"total": 10}, sink, spec={"limits": limits}))
    assert written == sizes


async def test_a_source_that_ignores_where_to_resume_fails_instead_of_duplicating(
    bench: JobHarness, store: StoreFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    collect = CountSource.collect
    monkeypatch.setattr(
        CountSource,
        "collect",
        lambda self, context: collect(self, msgspec.structs.replace(context, resume=None)),
    )
    sink, stored = store()
    stored.positions["run", "part-0"], stored.records["run", "part-0"] = 2, [1, 2]
    report = await bench.run(job({"total": 4}, sink, resume=2))
    assert (report.state, report.code, stored.all_records()) == ("failed", "plugin", [1, 2])
