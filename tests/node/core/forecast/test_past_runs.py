"""A scheduled task on a desk: what its runs predict, which are unusual, and which goes first."""

from typing import Any

import pytest

from collect_node.schema.tasks import ForecastRange
from node.core.protocol.jobs import Counts
from node.core.task_view import TaskReader
from sharding.ids import parse
from state.facts import StreamProfile
from tests.node.core.harness import Desk, spec


class Feed:
    """Fifteen runs have read 1000 records in 2 seconds each."""

    def __init__(self, **fields: Any) -> None:
        self.desk = Desk()
        self.desk.join()
        (self.id,) = self.desk.submit(spec(schedule="every 30s", **fields), name="feed")
        for _ in range(15):
            self.run(Counts(1000, 1000), orders=950, refunds=50)

    def begin(self, seconds: float) -> None:
        while not self.desk.jobs:
            self.desk.step(1, pace=1)
        self.desk.step(seconds, pace=1)

    def run(self, counts: Counts, seconds: float = 2, **streams: int) -> list[str]:
        self.begin(seconds)
        (job,) = self.desk.jobs.values()
        self.desk.end(job, counts=counts, streams={name: StreamProfile(n) for name, n in streams.items()})
        run = self.reader().task().run
        assert run is not None
        return [f"{anomaly.cause}: {anomaly.text}" for anomaly in run.anomalies]

    def reader(self) -> TaskReader:
        task = parse(self.id)
        assert task is not None
        return TaskReader(self.desk.core, task, self.desk.wall)


@pytest.mark.parametrize(
    ("counts", "seconds", "found"),
    [
        (Counts(950, 950), 1, []),
        (Counts(400, 400), 2, ["records below normal: 400 records instead of about 1,000 records"]),
        (Counts(1000, 1000), 20, ["duration above normal: 20 s instead of about 2 s"]),
        (Counts(1000, 1000, bytes=9000), 2, ["bytes above normal: 9,000 bytes instead of about 0 bytes"]),
        (Counts(1000, 1000, fields={"orders": ["tax"]}), 2, ["fields changed: orders has new fields: tax"]),
    ],
)
def test_a_run_is_compared_with_those_before(counts: Counts, seconds: float, found: list[str]) -> None:
    assert Feed().run(counts, seconds) == found


def test_runs_like_a_normal_run_are_normal_until_that_is_undone() -> None:
    feed = Feed()
    assert feed.run(Counts(400, 400))
    run = feed.reader().runs()[-1].id
    feed.desk.wish(feed.id, "normal", run=run)
    assert feed.reader().work.past.recent[run].anomalies == []
    assert [bool(feed.run(Counts(n, n))) for n in (420, 1000, 100)] == [False, False, True]
    feed.desk.wish(feed.id, "unusual", run=run)
    assert feed.run(Counts(420, 420))


def test_a_small_stream_that_dries_up_is_found() -> None:
    (found,) = Feed().run(Counts(950, 950), orders=950)
    assert found == "records below normal: refunds: 0 records instead of about 50 records"


def test_fixed_bounds_hold_without_comparing() -> None:
    feed = Feed(expect={"anomalies": False, "max_records": 2000, "deadline": 10})
    assert [text.split(":")[0] for text in feed.run(Counts(3000, 3000), 15)] == [
        "too many records",
        "deadline missed",
    ]


def test_a_run_has_a_predicted_end_and_then_is_late() -> None:
    feed = Feed()
    feed.begin(1)
    task = feed.reader().task()
    assert task.forecast is not None
    assert (task.forecast.records, task.forecast.ends_in) == (
        ForecastRange(1000, 1000, 1000),
        ForecastRange(1, 1, 1),
    )
    assert (task.run and task.run.eta_s, task.lag_s, task.late_s) == (1, 31, None)
    feed.desk.step(100, pace=1)
    assert feed.reader().task().late_s


def test_the_task_that_must_start_first_goes_first() -> None:
    """The feed has the later deadline, but is known to take 2 seconds."""
    feed = Feed(expect={"deadline": 21})
    desk = feed.desk
    desk.core.executor.pause(paused=True)
    (relaxed,) = desk.submit(spec(expect={"records": 0}))
    (urgent,) = desk.submit(spec(schedule="every 30s", expect={"deadline": 20}))
    desk.step(35, pace=1)
    desk.started.clear()
    desk.core.executor.pause(paused=False)
    desk.step(3)
    assert [job.key.task for job in desk.started] == [feed.id, urgent, relaxed]
