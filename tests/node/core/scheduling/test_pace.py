"""What the API says of a run in progress: how far it is, how fast, and how long it still takes."""

import pytest

from collect_node.schema.tasks import Run
from node.core.protocol.jobs import Counts, Job
from node.core.task_view import TaskReader
from sharding.ids import parse
from tests.node.core.harness import Desk, spec


def seen(desk: Desk, task: str) -> Run:
    at = parse(task)
    assert at is not None
    run = TaskReader(desk.core, at, desk.wall).current_run()
    assert run is not None
    return run


def read(desk: Desk, job: Job, seconds: int, *, before: int = 0) -> None:
    """Report 100 more records each second. The shard has 10,000."""
    for second in range(seconds + 1):
        records = before + 100 * second
        desk.end(job, "progress", counts=Counts(read=records, bytes=records * 50), reached=records / 1000)
        desk.step(1.0)


def planned() -> tuple[Desk, str, Job]:
    desk = Desk()
    desk.join()
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "x")
    desk.step()
    return desk, task, desk.one("shard")


def test_progress_is_how_far_the_source_was_read_whatever_its_positions_count() -> None:
    desk, task, job = planned()
    read(desk, job, 40)
    assert seen(desk, task).progress == 0.4


def test_a_break_does_not_count_in_rate_and_time_left() -> None:
    desk, task, job = planned()
    read(desk, job, 10)
    assert seen(desk, task).rate == pytest.approx(100, rel=0.02)
    assert seen(desk, task).eta_s == pytest.approx(90, rel=0.02)
    desk.step(60.0)
    assert seen(desk, task).rate is seen(desk, task).eta_s is None, "nothing runs"
    read(desk, job, 10, before=1000)
    assert seen(desk, task).rate == 100
    assert seen(desk, task).eta_s == 80


def test_what_an_earlier_steward_saw_being_read_does_not_count_in_the_rate() -> None:
    desk, task, job = planned()
    read(desk, job, 0)
    desk.end(job, "stopped", position=5, counts=Counts(read=100, written=100))
    desk.step()
    for second in range(1, 11):
        again = desk.one("shard")
        desk.end(again, "progress", held=5000, counts=Counts(read=10 * second), reached=5)
        desk.step(1.0)
    assert seen(desk, task).rate == pytest.approx(10, rel=0.2)
