"""What a cancel ends at once, and when it waits for an executor that may be publishing."""

import pytest

from collect_node.plugin import ShardPlan, Since
from gossip.member import MemberState
from node.core.protocol import messages
from node.core.scheduling.run import CANCEL_PUBLISH_TIMEOUT
from node.spec.schedule import format_run_instant
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.core.scheduling.remote_executor import INCREMENTAL, lease_to_remote_executor
from tests.node.core.scheduling.runs import collect_started_runs, end_job, plan_streams


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def run_until_publish(harness: CoreHarness, **fields: object) -> str:
    """A task whose only shard is done. It only has to be published."""
    (task,) = harness.submit(make_spec("many", **fields))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), max_cursor=50, written=1)
    return task


def test_a_run_that_is_being_published_is_not_cancelled(harness: CoreHarness) -> None:
    """Its rows may be there already: the next run would collect them again."""
    task = run_until_publish(harness, **INCREMENTAL)
    harness.advance()
    job = harness.only_job("publish")
    harness.send_command(task, "cancel")
    harness.advance()
    assert (harness.run_state(task), harness.stops) == ("running", [])
    harness.end_job(job)
    harness.advance()
    assert harness.run_state(task) == "succeeded"


def test_a_publish_that_failed_can_be_cancelled(harness: CoreHarness) -> None:
    task = run_until_publish(harness, retry={"attempts": 9, "delay": 60})
    harness.advance()
    harness.end_job(harness.only_job("publish"), "failed", code="disk-full", error="full")
    harness.send_command(task, "cancel")
    harness.advance()
    assert harness.run_state(task) == "cancelled"


@pytest.mark.parametrize(("message", "state"), [("done", "succeeded"), ("stopped", "cancelled")])
def test_a_job_that_publishes_by_itself_reports_whether_it_was_cancelled(
    harness: CoreHarness, message: str, state: str
) -> None:
    (task,) = harness.submit(make_spec("solo", **INCREMENTAL))
    job = harness.only_job("solo")
    harness.send_command(task, "cancel")
    harness.advance()
    assert harness.stops == [(job.key, False)]
    assert harness.run_state(task) != "cancelled"
    harness.end_job(job, message, max_cursor=50, written=1)
    harness.advance()
    assert harness.run_state(task) == state


def test_a_publish_that_has_not_begun_is_cancelled_at_once(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.send_command(task, "pause")
    harness.end_job(harness.only_job("shard"), written=1)
    harness.advance()
    harness.send_command(task, "cancel")
    harness.advance()
    assert (harness.run_state(task), harness.find_jobs("publish")) == ("cancelled", [])


def test_a_publish_that_was_stopped_is_cancelled_although_the_task_is_paused(harness: CoreHarness) -> None:
    task = run_until_publish(harness)
    harness.advance()
    job = harness.only_job("publish")
    harness.send_command(task, "pause")
    harness.advance()
    harness.end_job(job, "stopped")
    harness.send_command(task, "cancel")
    harness.advance()
    assert harness.run_state(task) == "cancelled"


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


def test_a_paused_task_is_cancelled_after_its_steward_was_restarted(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance(1.5)
    harness.send_command(task, "pause")
    harness.end_job(harness.only_job("shard"), "stopped")
    harness.advance(1.5)
    again = CoreHarness(boot=2, now=harness.now)
    for data in harness.log.values():
        again.core.load_envelope(data)
    again.set_members()
    again.advance()
    assert (again.run_state(task), again.jobs) == ("running", {})
    again.send_command(task, "cancel")
    again.advance()
    assert again.run_state(task) == "cancelled"


@pytest.mark.parametrize(("message", "state", "cursor"), [("planned", "succeeded", 50), ("stopped", "cancelled", 0)])
def test_a_job_that_plans_reports_whether_it_has_published(
    harness: CoreHarness, message: str, state: str, cursor: int
) -> None:
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    job = harness.only_job("plan")
    harness.send_command(task, "abandon", run=job.key.run)
    harness.advance()
    harness.end_job(job, message, plans=(ShardPlan(key="x"),), published=message == "planned", max_cursor=50, written=1)
    harness.advance()
    assert harness.run_state(task) == state

    harness.send_command(task, "run", run="second")
    harness.advance()
    assert harness.only_job("plan").since == Since("id", cursor, inclusive=True)


def test_the_cancel_of_a_run_that_the_steward_does_not_know_keeps_the_schedule(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", schedule="every 1m"))
    live = harness.get_reader(task).live_task
    harness.send_command(task, "abandon", run=format_run_instant(live.next_run_ms(harness.wall)))
    assert len(collect_started_runs(harness, 300)) == 4


@pytest.mark.parametrize(("writes_log", "written"), [(True, 1), (True, 0), (False, 1)])
def test_a_failed_stream_holds_up_the_others_only_if_a_log_has_its_rows(
    harness: CoreHarness, written: int, *, writes_log: bool
) -> None:
    harness.core.scheduler.writes_log = lambda _: writes_log
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    plan_streams(harness, "ab")
    end_job([harness], "a/0", written=1, max_cursor=1)
    end_job([harness], "a/(publish)")
    job = end_job([harness], "b/0", "failed", written=written, position=7, retryable=False, error="refused")
    assert harness.run_state(task) == "partial"

    harness.send_command(task, "run", run="second")
    harness.advance()
    if writes_log and written:
        assert harness.only_job("shard").sink_run == job.key.run
    else:
        assert not harness.only_job("plan").origin


def test_a_log_does_not_get_the_rows_of_a_cancelled_run_of_several_streams_again(harness: CoreHarness) -> None:
    harness.core.scheduler.writes_log = lambda _: True
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    plan_streams(harness, "ab")
    end_job([harness], "a/0", written=1, max_cursor=1)
    end_job([harness], "a/(publish)")
    job = end_job([harness], "b/0", "progress", written=1, position=7)
    harness.send_command(task, "abandon", run=job.key.run)
    harness.end_job(job, "stopped")

    harness.send_command(task, "run", run="second")
    harness.advance()
    continued = harness.only_job("shard")
    assert (continued.key.shard, continued.sink_run, continued.resume) == ("b/0", job.key.run, 7)
