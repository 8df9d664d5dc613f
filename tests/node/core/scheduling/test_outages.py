"""A backlog waits while its server fails for all. Here the test plays the servers, in simulated time."""

from typing import Any

import pytest

from node.core.scheduling.circuit_breaker import MIN_STREAK
from node.core.task_rows import SubmissionRows
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.outages import BAD_LOGIN, REFUSED, SINK_DOWN, Answer, World, fail_with

UNAVAILABLE = fail_with("http-503")
NOT_FOUND = fail_with("http-404", retryable=False)


@pytest.mark.parametrize("answer", [UNAVAILABLE, REFUSED, BAD_LOGIN, SINK_DOWN], ids=["503", "refused", "401", "sink"])
@pytest.mark.parametrize("fields", [{}, {"expect": {"deadline": 9999}}], ids=["bulk", "live"])
def test_a_backlog_outlasts_its_attempts(answer: Answer, fields: dict[str, Any]) -> None:
    world = World()
    tasks = world.begin_outage(answer, retry={"attempts": 2}, **fields)
    probes = world.run(600)
    assert 19 <= len(probes) <= 22
    assert world.count_states(tasks).keys() == {"succeeded", "pending"}
    assert "waiting, because the " in str(world.first.get_reader(tasks[-1]).get_state()[1])

    world.answer_all(None)
    world.run(40)
    assert world.count_states(tasks) == {"succeeded": 200}
    assert not world.first.core.steward.outages.closed


def test_a_new_steward_does_not_count_the_waits_as_attempts() -> None:
    world = World()
    tasks = world.begin_outage(UNAVAILABLE, retry={"attempts": 3})
    world.run(1800)
    assert max(request.attempt for request in world.requests) >= 3

    world.restart_first_node()
    world.run(120)
    world.answer_all(None)
    world.run(45)
    assert world.count_states(tasks) == {"succeeded": 200}


def test_one_outage_may_follow_another() -> None:
    world = World()
    tasks = world.begin_outage(UNAVAILABLE)
    for answer, cause in ((BAD_LOGIN, "the source shop refuses the login"), (SINK_DOWN, "the sink s is unavailable")):
        world.answer_all(answer)
        world.run(60)
        assert [outage.cause for outage in world.first.core.steward.outages.closed.values()] == [cause]
    world.answer_all(None)
    world.run(40)
    assert world.count_states(tasks) == {"succeeded": 200}


def test_a_longer_retry_after_holds() -> None:
    world = World()
    world.begin_outage(fail_with("http-503", after=120.0, give_up_after=86_400.0))
    assert not world.run(105)
    assert len(world.run(20)) == 1


def test_a_changed_credential_is_tried_at_once() -> None:
    world = World()
    tasks = world.begin_outage(BAD_LOGIN)
    world.run(60)
    world.answer_all(None)
    outages = world.first.core.steward.outages
    outages.probe_at_once(*outages.closed.values())
    world.run(8)
    assert world.count_states(tasks) == {"succeeded": 200}


def test_a_dead_host_holds_only_its_tasks_and_for_the_time_of_their_retries() -> None:
    world = World()
    world.answer = lambda request: REFUSED if request.host == "dead" else None
    tasks = world.submit(400, "shop", "dead")
    world.run(15)
    assert world.count_states(tasks[::2]) == {"succeeded": 200}
    world.run(150)
    assert "failed" not in world.count_states(tasks)

    world.run(40)
    assert world.count_states(tasks[1::2]) == {"failed": 200}
    assert sum(request.host == "dead" for request in world.requests) < 50
    reason = world.first.get_reader(tasks[-1]).get_state()[1]
    assert "the source dead is unavailable: source: connection" in str(reason)
    assert not world.first.core.steward.outages.closed
    assert not world.first.core.scheduler.bulk


@pytest.mark.parametrize(("answer", "field", "other"), [(BAD_LOGIN, "secret", "OTHER"), (REFUSED, "tenant", "u")])
def test_other_credentials_and_tenants_go_on(answer: Answer, field: str, other: str) -> None:
    world = World()
    world.begin_outage(answer)
    world.run(55)
    world.answer = lambda request: None if getattr(request, field) == other else answer
    tasks = world.submit(50, **{field: other})
    assert len(world.run(5)) == 50
    assert world.count_states(tasks) == {"succeeded": 50}


def test_the_wait_for_a_server_that_had_worked_ends_too() -> None:
    world = World()
    world.first.core.steward.outages.max_wait = 500
    tasks = world.begin_outage(SINK_DOWN)
    world.first.send_command(tasks[-1], "pause")
    world.run(480)
    assert "failed" not in world.count_states(tasks)
    world.run(20)
    assert world.count_states(tasks[:-1]).keys() == {"succeeded", "failed"}
    assert world.count_states(tasks[-1:]) == {"paused": 1}
    assert world.first.locate_task(tasks[0])[0].bulk_commands
    assert world.first.core.steward.results.counters.runs["t", "failed"] == world.count_states(tasks)["failed"]


def test_a_later_tenant_of_the_same_name_inherits_no_successes() -> None:
    world = World()
    for tenant in "tu":
        world.submit(1, tenant=tenant)
    world.run(1)
    world.first.core.steward.outages.history.forget_tenant("t")

    world.answer_all(REFUSED)
    later, other = (world.submit(100, tenant=tenant, retry={"attempts": 3}) for tenant in "tu")
    world.run(20)
    assert world.count_states(later) == {"failed": 100}
    assert "failed" not in world.count_states(other)


def test_a_404_closes_nothing() -> None:
    world = World()
    world.answer_all(NOT_FOUND)
    tasks = world.submit(100)
    assert len(world.run(5)) == 100
    assert world.count_states(tasks) == {"failed": 100}


@pytest.mark.parametrize("bad", [range(0, 300, 10), range(100), range(280, 300)], ids=["spread", "first", "last"])
def test_bad_urls_fail_by_their_own_attempts(bad: range) -> None:
    world = World()
    world.answer = lambda request: UNAVAILABLE if request.number in bad else None
    tasks = world.submit(300, retry={"attempts": 3})
    world.run(70)
    assert world.count_states([tasks[number] for number in bad]) == {"failed": len(bad)}
    assert world.count_states(tasks)["succeeded"] == 300 - len(bad)


def test_a_server_that_fails_each_url_once_is_not_down() -> None:
    world = World()
    world.answer = lambda request: UNAVAILABLE if request.attempt == 1 else None
    tasks = world.submit(300)
    world.run(30)
    assert world.count_states(tasks) == {"succeeded": 300}


def test_a_url_that_alone_refuses_the_login_fails() -> None:
    world = World()
    world.answer = lambda request: None if request.number % 10 else BAD_LOGIN
    tasks = world.submit(200)
    world.run(12)
    assert world.count_states(tasks) == {"succeeded": 180, "failed": 20}


def test_lone_tasks_fail_at_once() -> None:
    world = World()
    world.answer_all(BAD_LOGIN)
    for _ in range(2 * MIN_STREAK):
        tasks = world.submit(1, batch="")
        world.run(0.5)
        assert world.count_states(tasks) == {"failed": 1}


@pytest.mark.parametrize("side", ["source", "sink"])
def test_a_lone_task_waits_for_the_new_password_of_a_login_that_had_worked(side: str) -> None:
    world = World()
    sink = [{"plugin": "s", "password": {"secret": "OTHER"}}]
    world.submit(1, batch="", sink=sink)
    world.run(600)
    world.answer_all(fail_with("credentials", side, retryable=False))
    tasks = world.submit(1, batch="", sink=sink)
    assert len(world.run(900)) < 40
    world.answer_all(None)
    world.run(35)
    assert world.count_states(tasks) == {"succeeded": 1}


def test_a_lone_task_whose_own_login_is_wrong_fails_while_others_work() -> None:
    world = World()
    world.submit(1, batch="")
    world.run(10)
    world.answer = lambda request: fail_with("credentials", retryable=False) if request.number else None
    _, wrong = world.submit(2, batch="")
    for _ in range(5):
        world.run(2)
        world.submit(1, batch="")
    assert world.count_states([wrong]) == {"failed": 1}


@pytest.mark.parametrize(
    ("method", "attempts", "state"), [("POST", 1, "failed"), ("POST", 2, "running"), ("GET", 1, "running")]
)
def test_a_post_with_one_attempt_is_not_sent_again_for_its_sink(
    method: str, attempts: int, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = CoreHarness()
    harness.set_members()
    monkeypatch.setattr("node.core.scheduling.retries.sends_requests", lambda _: True)
    source = {"plugin": "solo", "url": "http://shop/orders", "method": method}
    (task,) = harness.submit(make_spec(source=source, retry={"attempts": attempts}))
    harness.end_job(harness.only_job("solo"), "failed", **fail_with("busy", "sink", after=2.0, give_up_after=300.0))
    assert harness.get_reader(task).get_state()[0] == state


def test_an_earlier_lone_failure_does_not_shorten_the_wait() -> None:
    world = World()
    world.answer_all(BAD_LOGIN)
    world.submit(1, batch="")
    world.run(300)
    tasks = world.submit(50)
    world.run(100)
    assert world.count_states(tasks) == {"pending": 50}


def test_single_submits_are_a_backlog_too() -> None:
    world = World()
    world.answer_all(BAD_LOGIN)
    tasks = [world.submit(1, batch="")[0] for _ in range(50)]
    assert len(world.run(60)) < 25
    world.answer_all(None)
    world.run(35)
    assert world.count_states(tasks) == {"succeeded": 50}


def test_a_schedule_does_not_wait() -> None:
    world = World()
    world.begin_outage(BAD_LOGIN)
    (task,) = world.submit(1, batch="", schedule="* * * * *")
    world.run(65)
    assert world.first.get_reader(task).get_last_run_state() == "failed"


def test_the_key_of_a_paused_backlog_does_not_stay_closed() -> None:
    world = World()
    tasks = world.begin_outage(BAD_LOGIN)
    steward = world.first.core.steward
    steward.set_paused_tenants({"t": "ada"})
    world.run(2)
    assert not steward.outages.closed

    steward.set_paused_tenants({})
    world.run(20)
    world.answer_all(None)
    world.run(40)
    assert world.count_states(tasks) == {"succeeded": 200}


@pytest.mark.parametrize("healthy", "abc")
def test_the_work_moves_to_the_only_node_that_reaches_the_server(healthy: str) -> None:
    world = World("abc")
    world.answer = lambda request: None if request.node == healthy else REFUSED
    tasks = world.submit(150)
    world.run(30)
    assert world.count_states(tasks) == {"succeeded": 150}


def test_a_waiting_task_is_not_sorted_by_its_former_rate() -> None:
    world = World()
    world.answer_all(UNAVAILABLE)
    (task,) = world.submit(1, retry={"strategy": "fixed", "delay": 1})
    world.run(4)
    world.answer_all(fail_with("http-503", after=600.0))
    world.run(2)

    core = world.first.core
    task_id = world.first.get_reader(task).live_task.id
    ledger = core.replicator.ledgers[task_id.slot]
    rows = SubmissionRows(task_id.slot, task_id.submission, ledger.submissions[task_id.submission], live=[0])
    list(rows.refresh(core, ledger))
    for rate in (0.0, None):
        list(rows.rank_tasks(core, ledger, "rate"))
        assert list(rows.rankings["rate"].groups) == [rate]
        world.run(30)
