"""What the API says of a run in progress: how far it is, how fast, and how long it still takes."""

import pytest

from collect_node.schema.tasks import Run
from node.core.protocol.jobs import Job, JobCounts
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_spec


def get_current_run(harness: CoreHarness, task: str) -> Run:
    at = parse_task_id(task)
    assert at is not None
    run = TaskReader(harness.core, at, harness.wall).describe_current_run()
    assert run is not None
    return run


def report_progress(harness: CoreHarness, job: Job, seconds: int, *, before: int = 0) -> None:
    """Report 100 more records each second. The shard has 10,000."""
    for second in range(seconds + 1):
        records = before + 100 * second
        harness.end_job(job, "progress", counts=JobCounts(read=records, bytes=records * 50), reached=records / 1000)
        harness.advance(1.0)


def start_shard() -> tuple[CoreHarness, str, Job]:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    return harness, task, harness.only_job("shard")


def test_progress_is_how_far_the_source_was_read_whatever_its_positions_count() -> None:
    harness, task, job = start_shard()
    report_progress(harness, job, 40)
    assert get_current_run(harness, task).progress == 0.4


def test_idle_time_does_not_count_in_rate_and_eta() -> None:
    harness, task, job = start_shard()
    report_progress(harness, job, 10)
    assert get_current_run(harness, task).rate == pytest.approx(100, rel=0.02)
    assert get_current_run(harness, task).eta_s == pytest.approx(90, rel=0.02)
    harness.advance(60.0)
    assert get_current_run(harness, task).rate is get_current_run(harness, task).eta_s is None, "nothing runs"
    report_progress(harness, job, 10, before=1000)
    assert get_current_run(harness, task).rate == 100
    assert get_current_run(harness, task).eta_s == 80


def test_records_read_under_an_earlier_steward_do_not_count_in_the_rate() -> None:
    harness, task, job = start_shard()
    report_progress(harness, job, 0)
    harness.end_job(job, "stopped", position=5, counts=JobCounts(read=100, written=100))
    harness.advance()
    for second in range(1, 11):
        again = harness.only_job("shard")
        harness.end_job(again, "progress", initial_records=5000, counts=JobCounts(read=10 * second), reached=5)
        harness.advance(1.0)
    assert get_current_run(harness, task).rate == pytest.approx(10, rel=0.2)
