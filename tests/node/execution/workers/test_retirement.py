"""Workers with leftovers of functions retire one at a time, and within a limit."""

from dataclasses import dataclass, field

from node.execution.workers.retirement import FINISH_AFTER, KILL_AFTER, retire_workers


@dataclass
class FakeWorker:
    has_leftovers: bool
    load: int = 1
    holds_snapshot: bool = False
    retired_at: float | None = None
    events: list[str] = field(default_factory=list)

    def list_job_keys(self):
        return ["job"] * self.load

    def finish_job(self, _key):
        self.events.append("finish")

    def kill(self, _reason):
        self.events.append("kill")


def test_one_worker_retires_at_a_time_and_its_jobs_get_a_limited_time():
    workers = clean, first, second = FakeWorker(False), FakeWorker(True), FakeWorker(True, load=0)
    for now, events in ((0, []), (FINISH_AFTER - 1, []), (FINISH_AFTER, ["finish"]), (KILL_AFTER, ["finish", "kill"])):
        retire_workers(workers, now)
        assert (first.events, second.retired_at) == (events, None)

    retire_workers([clean, second], KILL_AFTER)
    assert (second.events, clean.events, clean.retired_at) == (["kill"], [], None)


def test_a_worker_without_jobs_stays_for_the_snapshot_of_a_run():
    worker = FakeWorker(True, load=0, holds_snapshot=True)
    retire_workers([worker], 0)
    assert (worker.retired_at, worker.events) == (0, [])
