"""A scheduled task on a harness: what its runs predict, which are unusual, and which goes first."""

import pytest

from collect_node.schema.tasks import ForecastRange
from node.core.protocol.jobs import JobCounts
from tests.node.core.forecast.scheduled_task import ScheduledTask
from tests.node.core.harness import make_spec


@pytest.mark.parametrize(
    ("counts", "seconds", "expected"),
    [
        (JobCounts(950, 950), 1, []),
        (JobCounts(400, 400), 2, ["rows below normal: 400 rows instead of about 1,000 rows"]),
        (JobCounts(1000, 1000), 20, []),
        (JobCounts(1000, 1000), 70, ["duration above normal: 70 s instead of about 2 s"]),
        (JobCounts(1000, 1000, bytes=9000), 2, ["bytes above normal: 9,000 bytes instead of about 0 bytes"]),
        (JobCounts(1000, 1000, fields={"orders": ["tax"]}), 2, ["fields changed: orders has new fields: tax"]),
    ],
)
def test_a_run_is_compared_with_those_before(counts: JobCounts, seconds: float, expected: list[str]) -> None:
    assert ScheduledTask().run(counts, seconds) == expected


@pytest.mark.costly
def test_runs_like_a_normal_run_are_normal_until_that_is_undone() -> None:
    feed = ScheduledTask()
    assert feed.run(JobCounts(400, 400))
    run = feed.get_reader().list_runs()[-1].id
    feed.harness.send_command(feed.id, "normal", run=run)
    assert feed.get_reader().live_task.past_runs.recent[run].anomalies == []
    assert [bool(feed.run(JobCounts(n, n))) for n in (420, 1000, 100)] == [False, False, True]
    feed.harness.send_command(feed.id, "unusual", run=run)
    assert feed.run(JobCounts(420, 420))


def test_a_small_stream_without_records_is_an_anomaly() -> None:
    (anomaly,) = ScheduledTask().run(JobCounts(950, 950), orders=950)
    assert anomaly == "rows below normal: refunds: 0 rows instead of about 50 rows"


def test_fixed_bounds_hold_without_comparing() -> None:
    feed = ScheduledTask(expect={"anomalies": False, "max_records": 2000, "deadline": 10})
    assert [text.split(":")[0] for text in feed.run(JobCounts(3000, 3000), 15)] == [
        "too many rows",
        "deadline missed",
    ]


def test_a_run_has_a_predicted_end_and_then_is_late() -> None:
    feed = ScheduledTask()
    feed.start_run(1)
    task = feed.get_reader().describe_task()
    assert task.forecast is not None
    assert (task.forecast.records, task.forecast.ends_in) == (
        ForecastRange(1000, 1000, 1000),
        ForecastRange(1, 1, 1),
    )
    assert (task.run and task.run.eta_s, task.lag_s, task.late_s) == (1, 31, None)
    feed.harness.advance(100, pace=1)
    assert feed.get_reader().describe_task().late_s


def test_the_task_that_must_start_first_goes_first() -> None:
    """The feed has the later deadline, but is known to take 2 seconds."""
    feed = ScheduledTask(expect={"deadline": 21})
    harness = feed.harness
    harness.core.executor.set_paused(paused=True)
    (relaxed,) = harness.submit(make_spec(expect={"records": 0}))
    (urgent,) = harness.submit(make_spec(schedule="every 30s", expect={"deadline": 20}))
    harness.advance(35, pace=1)
    harness.started.clear()
    harness.core.executor.set_paused(paused=False)
    harness.advance(3)
    assert [job.key.task for job in harness.started] == [feed.id, urgent, relaxed]
