"""A scheduled task with a history of regular runs."""

from typing import Any

from node.core.protocol.jobs import JobCounts
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from state.facts import StreamProfile
from tests.node.core.harness import CoreHarness, make_spec


class ScheduledTask:
    """Fifteen runs have read 1000 records in 2 seconds each."""

    def __init__(self, **fields: Any) -> None:
        self.harness = CoreHarness()
        self.harness.set_members()
        (self.id,) = self.harness.submit(make_spec(schedule="every 30s", **fields), name="feed")
        for _ in range(15):
            self.run(JobCounts(1000, 1000), orders=950, refunds=50)

    def start_run(self, seconds: float) -> None:
        while not self.harness.jobs:
            self.harness.advance(1, pace=1)
        self.harness.advance(seconds, pace=1)

    def run(self, counts: JobCounts, seconds: float = 2, **streams: int) -> list[str]:
        self.start_run(seconds)
        (job,) = self.harness.jobs.values()
        self.harness.end_job(job, counts=counts, streams={name: StreamProfile(n) for name, n in streams.items()})
        run = self.get_reader().describe_task().run
        assert run is not None
        return [f"{anomaly.cause}: {anomaly.text}" for anomaly in run.anomalies]

    def get_reader(self) -> TaskReader:
        task = parse_task_id(self.id)
        assert task is not None
        return TaskReader(self.harness.core, task, self.harness.wall)
