"""By default, a task that loads days makes up the periods of an outage or a slow run, and none of a pause."""

from typing import Any

import pytest

from node.core.scheduling import task as live_tasks
from node.core.scheduling.due_times import list_paused_times
from node.core.scheduling.suspensions import list_ended_pauses
from node.core.user_facts import derive_run_id
from tests.node.core.harness import CoreHarness, make_spec

MINUTE_MS = 60_000
MAKES_UP = {"overlap": "queue", "catch_up": "all"}


def make_days_spec(form: str = "%F %R", **fields: Any) -> bytes:
    source = {"plugin": "solo", "params": {"at": f"{{due:{form}}}"}}
    return make_spec(name="n", schedule="every 1m", source=source, **{"defaults": MAKES_UP} | fields)


class Schedule:
    """A task that is due each minute. It is submitted five seconds into the minute 0, which begins an hour."""

    def __init__(self, spec: bytes) -> None:
        self.harness = CoreHarness()
        self.harness.now += 3605 - self.harness.wall / 1000 % 3600
        self.harness.set_members()
        self.start_ms = self.harness.wall - 5000
        (self.task,) = self.harness.submit(spec, name="n")

    def wait(self, minutes: int) -> None:
        self.harness.advance(60 * minutes, pace=5)

    def restart(self, *, minutes: int = 0) -> None:
        self.harness = self.harness.restart(after=60 * minutes)
        self.harness.set_members()

    def send(self, kind: str, **arguments: Any) -> None:
        self.harness.send_command(self.task, kind, **arguments)
        self.harness.advance()

    def request_run(self) -> None:
        revision = self.harness.get_reader(self.task).desired.revision + 1
        self.send("run", run=derive_run_id("run", "t", str(revision), now_ms=self.harness.wall, revision=revision))

    def finish_runs(self, limit: int = 60) -> list[int]:
        """End the runs that are due, and return the minutes of the scheduled ones."""
        times: list[int] = []
        for _ in range(limit):
            self.harness.advance(0.2)
            if not self.harness.jobs:
                break
            job = self.harness.only_job("solo")
            times.append(job.due_ms - self.start_ms)
            self.harness.end_job(job, written=1)
        self.harness.advance(0.2, pace=0.2)
        return [ms // MINUTE_MS for ms in times if ms % MINUTE_MS == 0]


@pytest.mark.parametrize(
    ("fields", "minutes"),
    [({}, [1, 2, 3, 4]), ({"defaults": {}}, [4]), ({"catch_up": "last"}, [4]), ({"overlap": "skip"}, [1, 2, 3, 4])],
)
def test_an_outage(fields: dict[str, Any], minutes: list[int]) -> None:
    schedule = Schedule(make_days_spec(**fields))
    schedule.restart(minutes=4)
    assert schedule.finish_runs() == minutes


@pytest.mark.parametrize(("fields", "minutes"), [({}, [1, 2, 3]), ({"defaults": {}}, [1]), ({"overlap": "skip"}, [1])])
def test_a_slow_run(fields: dict[str, Any], minutes: list[int]) -> None:
    schedule = Schedule(make_days_spec(**fields))
    schedule.wait(3)
    assert schedule.finish_runs() == minutes


@pytest.mark.parametrize("restarts", [False, True])
def test_a_pause_is_not_made_up_but_the_outage_before_it_is(restarts: bool) -> None:
    schedule = Schedule(make_days_spec())
    schedule.restart(minutes=3)
    schedule.send("pause")
    for job in list(schedule.harness.jobs.values()):
        schedule.harness.end_job(job, "stopped")
    schedule.wait(3)
    schedule.send("resume")
    if restarts:
        schedule.restart()

    assert schedule.finish_runs() == [1, 2, 3]
    paused = list_paused_times(schedule.harness.get_reader(schedule.task).live_task)
    assert paused == [schedule.start_ms + minute * MINUTE_MS for minute in (4, 5, 6)]
    schedule.wait(1)
    assert schedule.finish_runs() == [7]


@pytest.mark.parametrize(("fields", "pause"), [({"catch_up": "all"}, {}), ({}, {"quarantine": "it crashes"})])
def test_a_pause_is_made_up_if_that_is_stated_or_nobody_has_asked_for_it(
    fields: dict[str, Any], pause: dict[str, Any]
) -> None:
    schedule = Schedule(make_days_spec(**fields))
    schedule.send("pause", **pause)
    schedule.wait(3)
    schedule.send("resume")
    assert schedule.finish_runs() == [1, 2, 3]


def test_the_pause_of_a_tenant_is_not_made_up() -> None:
    schedule = Schedule(make_days_spec())
    harness = schedule.harness
    for tenants in ({"t": "ada"}, {}):
        harness.core.set_paused_tenants(tenants, harness.now, harness.wall)
        schedule.wait(2)
    assert schedule.finish_runs() == [3, 4]


@pytest.mark.parametrize("restarts_during_pause", [False, True])
def test_a_later_steward_skips_the_pause_of_a_tenant_but_not_the_outages_around_it(restarts_during_pause: bool) -> None:
    schedule = Schedule(make_days_spec())
    changes: list[tuple[int, bool]] = []

    def restart(minutes: int, *, is_paused: bool) -> None:
        harness = schedule.harness = schedule.harness.restart(after=60 * minutes)
        harness.core.scheduler.list_tenant_pauses = lambda _: list_ended_pauses(changes)
        harness.core.set_paused_tenants({"t": "ada"} if is_paused else {}, harness.now, harness.wall)
        harness.set_members()

    changes.append((schedule.harness.wall + 2 * MINUTE_MS, True))
    restart(4, is_paused=True)
    harness = schedule.harness
    changes.append((harness.wall, False))
    if restarts_during_pause:
        harness.core.set_paused_tenants({}, harness.now, harness.wall)
        schedule.wait(1)
    else:
        restart(1, is_paused=False)
    assert schedule.finish_runs() == [1, 2, 5]


def test_the_time_of_a_cancel_is_not_made_up() -> None:
    schedule = Schedule(make_days_spec())
    schedule.send("cancel")
    schedule.wait(3)
    schedule.request_run()
    schedule.wait(1)
    assert schedule.finish_runs() == [4]


def test_what_was_skipped_before_the_task_got_its_default_is_not_made_up() -> None:
    schedule = Schedule(make_days_spec(defaults={}))
    schedule.wait(3)
    schedule.send("replace", spec=make_days_spec(), edited=True)
    schedule.restart(minutes=2)
    assert schedule.finish_runs() == [1, 4, 5]


def test_a_run_by_hand_takes_the_place_of_no_period_even_for_the_next_steward() -> None:
    schedule = Schedule(make_days_spec())
    schedule.harness.core.scheduler.keep_runs = 1
    schedule.restart(minutes=5)
    schedule.request_run()
    minutes = schedule.finish_runs(limit=3)
    schedule.restart()
    assert [*minutes, *schedule.finish_runs()] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("portion", [1000, 70])
def test_missed_runs_with_equal_values_run_once(monkeypatch: pytest.MonkeyPatch, portion: int) -> None:
    monkeypatch.setattr(live_tasks, "MAX_CATCH_UP", portion)
    schedule = Schedule(make_days_spec("%F %H"))
    schedule.restart(minutes=150)
    assert schedule.finish_runs() == [59, 119, 150]


def test_a_backlog_beyond_one_portion_is_made_up_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_tasks, "MAX_CATCH_UP", 3)
    schedule = Schedule(make_days_spec())
    schedule.restart(minutes=10)
    assert schedule.finish_runs() == list(range(1, 11))
