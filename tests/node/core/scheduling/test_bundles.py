"""Small tasks that a steward leases together. Each can still be controlled by itself."""

from typing import Any

import pytest
from msgspec.structs import replace

from gossip.member import State
from node.core.protocol import messages
from node.core.protocol.jobs import Bundle, BundleReport, Counts, JobKey
from tests.node.core.harness import Desk, facts_of, member, run_all, settle, spec


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.join()
    return desk


def leased(desk: Desk, count: int = 5) -> tuple[Bundle, list[JobKey]]:
    desk.submit(*[spec()] * count)
    (bundle,) = desk.bundles
    return bundle, list(bundle.specs)


def succeed(desk: Desk, bundle: Bundle, keys: list[JobKey], seconds: float = 0.0) -> None:
    desk.core.reported([BundleReport(bundle, [(Counts(2, 2), keys)], seconds, True)], desk.now, desk.wall)
    desk.flush()


def test_one_report_ends_all_members_and_frees_their_credit(desk: Desk) -> None:
    bundle, keys = leased(desk)
    assert (desk.core.executor.running, desk.core.executor.credit()) == (5, (59, 8))
    succeed(desk, bundle, keys, seconds=10.0)
    assert {desk.state(key.task) for key in keys} == {"succeeded"}
    assert desk.core.steward.results.counters.records["written"]["t"] == 10
    assert (desk.core.executor.busy, desk.core.executor.credit()) == (0, (8, 8))


@pytest.mark.parametrize(("wish", "state"), [("cancel", "cancelled"), ("pause", "running")])
def test_a_wish_stops_one_member(desk: Desk, wish: str, state: str) -> None:
    bundle, (one, *others) = leased(desk)
    desk.wish(one.task, wish)
    assert desk.stops == [(one, wish == "pause")]
    desk.end(bundle.job(one), "stopped")
    succeed(desk, bundle, others)
    desk.step()
    assert [desk.state(key.task) for key in (one, *others)] == [state] + ["succeeded"] * 4
    assert (len(desk.started), desk.core.executor.busy) == (5, 0)


@pytest.mark.parametrize("wish", ["priority", "pause"])
def test_a_member_may_succeed_in_its_bundle_after_a_wish(desk: Desk, wish: str) -> None:
    bundle, keys = leased(desk)
    desk.wish(keys[2].task, wish, priority=9)
    succeed(desk, bundle, keys)
    assert {desk.state(key.task) for key in keys} == {"succeeded"}
    assert (len(desk.started), desk.core.executor.busy) == (5, 0)


@pytest.mark.parametrize("wish", ["priority", "cancel"])
def test_a_wish_right_after_the_success_of_a_member_changes_nothing(desk: Desk, wish: str) -> None:
    bundle, keys = leased(desk)
    succeed(desk, bundle, keys[:1])
    desk.wish(keys[0].task, wish, priority=9)
    assert (len(desk.started), desk.state(keys[0].task)) == (5, "succeeded")


def test_a_slow_bundle_is_not_taken_for_lost(desk: Desk) -> None:
    bundle, keys = leased(desk)
    desk.step(20.0, pace=1.0)
    succeed(desk, bundle, keys)
    assert {desk.state(key.task) for key in keys} == {"succeeded"}
    assert len(desk.started) == 5


def test_a_bundle_that_is_leased_again_runs_once(desk: Desk) -> None:
    bundle, _ = leased(desk)
    desk.core.executor.lease(desk.name, Bundle(bundle.first, bundle.specs), desk.now)
    desk.flush()
    assert (len(desk.started), desk.core.executor.running) == (5, 5)


def test_a_little_room_starts_no_small_bundle(desk: Desk) -> None:
    desk.core.executor._mean = 0.0
    desk.submit(*[spec()] * 3000)
    desk.step(1.0)
    keys = list(desk.bundles[0].specs)
    for some, bundles in ((keys[:100], 4), (keys[100:], 5)):
        desk.core.reported([BundleReport(desk.bundles[0], [(Counts(), some)], 0.0, False)], desk.now, desk.wall)
        desk.flush()
        assert [len(bundle.specs) for bundle in desk.bundles] == [500] * bundles


def test_a_drain_stops_all_members(desk: Desk) -> None:
    _, keys = leased(desk)
    desk.core.executor.drain()
    desk.flush()
    assert desk.stops == [(key, True) for key in keys]


def test_tasks_with_limits_are_not_bundled(desk: Desk) -> None:
    desk.submit(*[spec(limits={"rate": 3.0})] * 5)
    assert (desk.bundles, [job.rate for job in desk.started]) == ([], [3.0] * 5)


@pytest.mark.parametrize("dissolved", [True, False])
def test_other_nodes_help_only_when_bundles_turn_out_slow(dissolved: bool) -> None:
    desks = [Desk(name, concurrency=4) for name in "ab"]
    for desk in desks:
        desk.join(member("a"), member("b"))
    run_all(desks, 3.0)
    desks[0].submit(*[spec()] * 300)
    settle(*desks)
    other, steward = sorted(desks, key=lambda desk: len(desk.core.table.bulk))
    succeed(steward, steward.bundles[0], list(steward.bundles[0].specs))
    for job in other.waiting("solo"):
        other.end(job)
    settle(*desks)
    assert not other.jobs
    if dissolved:
        succeed(steward, steward.bundles[1], [])
    run_all(desks, 0.1 if dissolved else 1.1)
    assert other.jobs


def apart(count: int = 4, **facts: Any) -> tuple[Desk, Desk, list[str]]:
    """A steward that cannot run its tasks, the node that it has sent their lease, and the tasks."""
    desks = steward, other = Desk("a"), Desk("b")
    members = member("a"), member("b")
    for desk in desks:
        desk.join(*members)
    run_all([*desks], 3.0)
    steward.core.steward.handover(range(8))
    steward.core.steward.leasing.facts[steward.name] = replace(facts_of(steward.name), **facts or {"collects": False})
    return steward, other, steward.submit(*[spec()] * count)


@pytest.mark.parametrize("lose", [None, messages.Succeeded, messages.Acknowledged])
def test_a_bundle_on_another_node_runs_once(lose: type[messages.Message] | None) -> None:
    steward, other, tasks = apart()
    settle(steward, other)
    succeed(other, other.bundles[0], list(other.jobs))
    settle(steward, other, lose=lose)
    assert other.core.executor.busy == (4 if lose else 0)
    run_all([steward, other], 2.0 if lose else 0.0)
    assert set(map(steward.state, tasks)) == {"succeeded"}
    assert (len(other.started), other.core.executor.busy) == (4, 0)


def test_many_unconfirmed_successes_are_repeated_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.core.scheduling.executor.REPEAT_AT_ONCE", 2)
    steward, other, tasks = apart(5)
    settle(steward, other)
    succeed(other, other.bundles[0], list(other.jobs))
    for seconds in (1.5, 0.05, 0.05):
        other.step(seconds)
    sent = [told.reports for _, told in other.outbox if isinstance(told, messages.Reports) and told.reports]
    assert [[report.key.task for report in some] for some in sent] == [tasks[:2], tasks[2:4], tasks[4:]]


def test_members_that_are_leased_again_after_their_success_do_not_run() -> None:
    steward, other, tasks = apart()
    settle(steward, other)
    succeed(other, other.bundles[0], list(other.jobs))
    other.outbox.clear()
    steward.outbox.append((other.name, messages.LeaseBundle(other.bundles[0])))
    settle(steward, other)
    assert (set(map(steward.state, tasks)), len(other.started)) == ({"succeeded"}, 4)


def test_a_member_on_another_node_is_cancelled_by_itself() -> None:
    steward, other, tasks = apart()
    steward.wish(tasks[0], "cancel")
    settle(steward, other)
    one, *others = other.jobs
    assert other.stops == [(one, False)]
    succeed(other, other.bundles[0], others)
    settle(steward, other)
    assert list(map(steward.state, tasks)) == ["cancelled"] + ["succeeded"] * 3


def test_a_lost_bundle_is_leased_again() -> None:
    steward, other, _ = apart()
    settle(steward, other, lose=messages.LeaseBundle)
    assert not other.started
    run_all([steward, other], 9.0)
    assert len(other.started) == 4


def test_the_bundle_of_a_dead_node_is_leased_again() -> None:
    steward, _, _ = apart()
    assert not steward.started
    steward.join(member("a"), member("b", state=State.DEAD, since=steward.now))
    steward.step(1.0)
    assert len(steward.started) == 4


@pytest.mark.parametrize(("facts", "seconds"), [({"collects": False}, 0.0), ({"plugins": {}}, 0.01)])
def test_the_next_bundle_follows_at_once(facts: dict[str, Any], seconds: float) -> None:
    steward, other, _ = apart(3000, **facts)
    settle(steward, other)
    for number in range(3):
        succeed(other, other.bundles[number], list(other.bundles[number].specs))
        settle(steward, other)
        run_all([steward, other], seconds, pace=0.01)
        assert len(other.bundles) > number + 1


def test_a_malformed_success_ends_no_task() -> None:
    steward, other, (task, *_) = apart()
    for ids in ([], ["x"], [task, "x"], [task, "001"]):
        keys = [JobKey(one, "0-submit", "solo", "0") for one in ids]
        other.outbox.append((steward.name, messages.Succeeded(keys, Counts(), (1, "a", 1))))
    run_all([steward, other], 0.3)
    assert steward.state(task) == ""
