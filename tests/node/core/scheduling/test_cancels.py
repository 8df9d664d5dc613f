"""What a cancel ends at once, and when it waits for an executor that may be publishing."""

import pytest
from msgspec import structs

from collect_node.plugin import Since
from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol import messages
from node.core.scheduling.run import CANCEL_PUBLISH_TIMEOUT
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_node_facts, make_spec

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id", "start": 0}}


@pytest.fixture
def desk() -> CoreHarness:
    desk = CoreHarness()
    desk.set_members()
    return desk


def run_until_publish(desk: CoreHarness, **fields: object) -> str:
    """A task whose only shard is done. It only has to be published."""
    (task,) = desk.submit(make_spec("many", **fields))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"), max_cursor=50, written=1)
    return task


def lease_to_remote_executor(plugin: str) -> tuple[CoreHarness, CoreHarness, str]:
    """A steward that has no plugin, an executor, and an incremental task whose first job has been leased."""
    bare = structs.replace(make_node_facts("a"), plugins={})
    desks = [steward, executor] = [CoreHarness("a"), CoreHarness("b")]
    for desk in desks:
        desk.set_members(make_member("a"), make_member("b"))
        desk.core.handle_message(NodeId("a"), bare, desk.now, desk.wall)
        desk.flush()
    deliver_messages(*desks)
    advance_all(desks, 3.0)
    for number in range(20):
        (task,) = steward.submit(make_spec(plugin, **INCREMENTAL), key=f"k{number}")
        advance_all(desks, 1.0)
        if executor.jobs and steward.core.scheduler.tasks:
            return steward, executor, task
        executor.jobs.clear()
    raise AssertionError("no task of twenty has its steward there")


def test_a_run_that_is_being_published_is_not_cancelled(desk: CoreHarness) -> None:
    """Its rows may be there already: the next run would collect them again."""
    task = run_until_publish(desk, **INCREMENTAL)
    desk.advance()
    job = desk.only_job("publish")
    desk.send_command(task, "cancel")
    desk.advance()
    assert (desk.run_state(task), desk.stops) == ("running", [])
    desk.end_job(job)
    desk.advance()
    assert desk.run_state(task) == "succeeded"


def test_a_publish_that_failed_can_be_cancelled(desk: CoreHarness) -> None:
    task = run_until_publish(desk, retry={"attempts": 9, "delay": 60})
    desk.advance()
    desk.end_job(desk.only_job("publish"), "failed", code="disk-full", error="full")
    desk.send_command(task, "cancel")
    desk.advance()
    assert desk.run_state(task) == "cancelled"


@pytest.mark.parametrize(("message", "state"), [("done", "succeeded"), ("stopped", "cancelled")])
def test_a_job_that_publishes_by_itself_reports_whether_it_was_cancelled(
    desk: CoreHarness, message: str, state: str
) -> None:
    (task,) = desk.submit(make_spec("solo", **INCREMENTAL))
    job = desk.only_job("solo")
    desk.send_command(task, "cancel")
    desk.advance()
    assert desk.stops == [(job.key, False)]
    assert desk.run_state(task) != "cancelled"
    desk.end_job(job, message, max_cursor=50, written=1)
    desk.advance()
    assert desk.run_state(task) == state


def test_a_publish_that_has_not_begun_is_cancelled_at_once(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.send_command(task, "pause")
    desk.end_job(desk.only_job("shard"), written=1)
    desk.advance()
    desk.send_command(task, "cancel")
    desk.advance()
    assert (desk.run_state(task), desk.find_jobs("publish")) == ("cancelled", [])


def test_a_publish_that_was_stopped_is_cancelled_although_the_task_is_paused(desk: CoreHarness) -> None:
    task = run_until_publish(desk)
    desk.advance()
    job = desk.only_job("publish")
    desk.send_command(task, "pause")
    desk.advance()
    desk.end_job(job, "stopped")
    desk.send_command(task, "cancel")
    desk.advance()
    assert desk.run_state(task) == "cancelled"


def test_a_cancel_times_out_waiting_for_a_publish_that_may_have_begun() -> None:
    """The node that had it is gone, and no other can."""
    steward, executor, task = lease_to_remote_executor("many")
    executor.end_plan(executor.only_job("plan"), "x")
    advance_all([steward, executor], 1.0)
    executor.end_job(executor.only_job("shard"), written=1)
    advance_all([steward, executor], 1.0)
    executor.only_job("publish", task)
    steward.send_command(task, "cancel")
    steward.core.update_members(
        {peer.id: peer for peer in (make_member("a"), make_member("b", state=MemberState.DEAD, since=steward.now))},
        steward.now,
        steward.wall,
    )
    steward.advance(CANCEL_PUBLISH_TIMEOUT / 2, pace=1.0)
    assert steward.run_state(task) == "running"
    steward.advance(CANCEL_PUBLISH_TIMEOUT, pace=1.0)
    assert steward.run_state(task) == "cancelled"


def test_the_next_steward_learns_the_result_of_a_cancelled_publish() -> None:
    steward, executor, task = lease_to_remote_executor("many")
    executor.end_plan(executor.only_job("plan"), "x")
    advance_all([steward, executor], 1.0)
    executor.end_job(executor.only_job("shard"), max_cursor=50, written=1)
    advance_all([steward, executor], 1.0)
    job = executor.only_job("publish", task)
    steward.send_command(task, "cancel")
    advance_all([steward, executor], 2.0)
    executor.core.update_members(
        {peer.id: peer for peer in (make_member("a", state=MemberState.DEAD, since=executor.now), make_member("b"))},
        executor.now,
        executor.wall,
    )
    executor.advance(10.0)
    executor.end_job(job)
    executor.advance(3.0)
    assert executor.run_state(task) == "succeeded"
    executor.send_command(task, "run", run="second")
    executor.advance(1.0)
    assert executor.only_job("plan").since == Since("id", 50, inclusive=True)


def test_a_lost_stop_is_sent_again() -> None:
    steward, executor, task = lease_to_remote_executor("solo")
    job = executor.only_job("solo")
    steward.send_command(task, "cancel")
    deliver_messages(steward, executor, lose=messages.RevokeJobs)
    advance_all([steward, executor], 3.0)
    assert (job.key, False) in executor.stops
    executor.end_job(job, "stopped")
    advance_all([steward, executor], 3.0)
    assert steward.run_state(task) == "cancelled"


def test_a_cancelled_job_is_not_leased_again_when_its_executor_dies() -> None:
    steward, _, task = lease_to_remote_executor("solo")
    steward.send_command(task, "cancel")
    steward.outbox.clear()
    again = CoreHarness("b", boot=2, now=steward.now)
    again.set_members(make_member("a"), make_member("b", boot=2))
    steward.core.update_members(
        {peer.id: peer for peer in (make_member("a"), make_member("b", boot=2))}, steward.now, steward.wall
    )
    advance_all([steward, again], 5.0)
    assert (steward.run_state(task), again.find_jobs("solo")) == ("cancelled", [])


def test_a_paused_task_is_cancelled_after_its_steward_was_restarted(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance(1.5)
    desk.send_command(task, "pause")
    desk.end_job(desk.only_job("shard"), "stopped")
    desk.advance(1.5)
    again = CoreHarness(boot=2, now=desk.now)
    for data in desk.log.values():
        again.core.load_envelope(data)
    again.set_members()
    again.advance()
    assert (again.run_state(task), again.jobs) == ("running", {})
    again.send_command(task, "cancel")
    again.advance()
    assert again.run_state(task) == "cancelled"
