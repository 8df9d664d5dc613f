"""When a node gives up its slots, refuses new tasks, or stops."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from gossip.effects import Conflict
from gossip.identity import Boot, NodeId
from gossip.member import MemberState, Meta
from node.base.clock import read_boottime
from node.base.data_directory import FORMAT_PROTOCOL, OLDEST_FORMAT
from node.base.problems import Refused
from node.core.protocol.leases import ElectorateState
from node.runtime.health import (
    RECOVERY_DELAY,
    FitnessTracker,
    HealthIssue,
    LoopLagMeter,
    are_others_fit,
    is_work_port_silent,
)
from node.runtime.stop_conditions import StopConditions
from node.security.keys import BOOT_FILE
from node.security.roster import RosterEntry
from node.service import ServiceHost
from sharding.ownership import OwnershipConfig
from tests.node.core.harness import CoreHarness, make_member, make_spec
from tests.node.host import open_host

DISK_FAULT = HealthIssue("disk", "no disk", 0.0, fatal=True)
SLOW_LOOP = HealthIssue("loop", "late", 5.0, fatal=False, is_slowness=True)


def run_checks(fitness: FitnessTracker, *causes: HealthIssue, start: float, end: float, others_fit: bool = True) -> str:
    """The reason after a check every 0.1 s in which these causes hold."""
    at = start
    while at <= end + 1e-9:
        fitness.evaluate_issues(causes, at, others_fit=others_fit, others_better_off=others_fit)
        at += 0.1
    return fitness.reason


@pytest.mark.parametrize("others_fit", [True, False])
def test_a_node_without_a_disk_is_unfit_at_once(others_fit: bool) -> None:
    assert run_checks(FitnessTracker(), DISK_FAULT, start=0.0, end=0.0, others_fit=others_fit) == "no disk"


def test_a_slow_loop_counts_after_a_while() -> None:
    fitness = FitnessTracker()
    assert run_checks(fitness, SLOW_LOOP, start=0.0, end=4.8) == ""
    assert run_checks(fitness, SLOW_LOOP, start=4.9, end=5.1) == "late"


def test_a_short_fault_is_forgotten() -> None:
    fitness = FitnessTracker()
    run_checks(fitness, SLOW_LOOP, start=0.0, end=4.0)
    run_checks(fitness, start=4.1, end=4.2)
    assert run_checks(fitness, SLOW_LOOP, start=4.3, end=9.0) == ""


def test_a_node_is_fit_again_after_a_while_without_faults() -> None:
    fitness = FitnessTracker()
    run_checks(fitness, DISK_FAULT, start=0.0, end=1.0)
    assert run_checks(fitness, start=1.1, end=1.0 + RECOVERY_DELAY - 0.2) == "no disk"
    run_checks(fitness, DISK_FAULT, start=3.0, end=3.0)
    assert run_checks(fitness, start=3.1, end=3.0 + RECOVERY_DELAY - 0.2) == "no disk"
    assert run_checks(fitness, start=4.9, end=3.0 + RECOVERY_DELAY + 0.1) == ""


def test_a_node_that_is_slow_again_and_again_stays_away_longer() -> None:
    fitness = FitnessTracker()

    def measure_absence(start: float) -> float:
        assert run_checks(fitness, SLOW_LOOP, start=start, end=start + 6) == "late"
        return next(
            wait for wait in range(1, 100) if not run_checks(fitness, start=start + 6.1 + wait, end=start + 6.1 + wait)
        )

    assert [measure_absence(start) for start in (0, 100, 200)] == [2, 8, 32]
    assert run_checks(fitness, SLOW_LOOP, start=300, end=320) == "", "stepping back has been no cure"
    assert measure_absence(1000) == RECOVERY_DELAY


def test_a_deaf_node_steps_back_however_busy_the_others_are() -> None:
    fitness = FitnessTracker()
    deaf = HealthIssue("deaf", "deaf", 0.0, fatal=False)
    for now in range(0, 500, 100):
        assert fitness.evaluate_issues([deaf], now, others_fit=True, others_better_off=False) == "deaf"
        assert fitness.evaluate_issues([], now + 50, others_fit=True, others_better_off=False) == ""


def test_a_slow_node_keeps_its_slots_while_most_others_are_slow() -> None:
    fitness = FitnessTracker()
    assert run_checks(fitness, SLOW_LOOP, start=0.0, end=20.0, others_fit=False) == ""
    run_checks(fitness, SLOW_LOOP, start=20.1, end=26.0)
    assert fitness.reason == "late"
    assert run_checks(fitness, SLOW_LOOP, start=26.1, end=26.1, others_fit=False) == "", "the others are worse off now"


@pytest.mark.parametrize(
    ("gossip", "work", "is_deaf"),
    [
        (99.0, 95.0, False),
        (99.0, 80.0, True),
        (99.0, float("-inf"), True),
        (85.0, 80.0, False),
        (float("-inf"), float("-inf"), False),
    ],
    ids=["hears", "port closed", "never open", "cut off", "alone"],
)
def test_a_node_that_hears_only_gossip_is_deaf(gossip: float, work: float, is_deaf: bool) -> None:
    assert is_work_port_silent(100.0, gossip=gossip, work=work) == is_deaf


@pytest.mark.parametrize(
    ("fit", "unfit", "is_fit"),
    [
        ("us us ap ap", "eu", False),
        ("eu", "us us ap ap", True),
        ("eu us", "eu", False),
        ("us us", "ap", True),
        ("us", "ap", False),
        ("", "", False),
    ],
)
def test_a_slow_node_compares_itself_with_its_own_region(fit: str, unfit: str, is_fit: bool) -> None:
    others = [Meta(name="n", region=region, ready=True) for region in fit.split()]
    others += [Meta(name="n", region=region, ready=False) for region in unfit.split()]
    assert are_others_fit(others, "eu") == is_fit


def test_the_worst_lateness_is_kept_for_a_while() -> None:
    lateness = LoopLagMeter(0.1)
    assert lateness.measure_lag(0.0) == 0.0
    assert lateness.measure_lag(1.6) == pytest.approx(1.5)
    assert lateness.measure_lag(1.7) == pytest.approx(1.5)
    assert [round(lateness.measure_lag(at), 3) for at in (3.5, 3.6, 3.7)] == [1.7, 1.7, 1.7]
    for n in range(1, 40):
        last = lateness.measure_lag(3.7 + n / 10)
    assert last == pytest.approx(0.0)


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[ServiceHost]:
    harness = CoreHarness()
    harness.set_members()
    async with open_host(harness, tmp_path) as new_host:
        yield new_host


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (OSError(28, "No space left on device"), "No space left on device"),
        (OSError("archive.sqlite: database or disk is full"), "archive.sqlite: database or disk is full"),
    ],
    ids=["with a number", "of SQLite"],
)
async def test_a_task_is_refused_with_the_reason_why_the_log_cannot_grow(
    host: ServiceHost, error: OSError, reason: str
) -> None:
    assert host.health.explain_disk_problem() is None
    host.driver.storage._writer.stalled = error
    assert host.health.explain_disk_problem() == f"{reason} below {host.data}"
    with pytest.raises(Refused, match=reason) as caught:
        host.health.require_disk_room()
    assert caught.value.problem.status == 507


async def test_a_missing_data_directory_is_an_obstacle(host: ServiceHost) -> None:
    """It ended the checks of the node, and each submit was an internal error."""
    shutil.rmtree(host.data)
    assert host.health.explain_disk_problem() == f"No such file or directory below {host.data}"


LOW, HIGH = "10.0.0.3:8701", "10.0.0.9:8701"


@pytest.fixture
def stopped(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The signals that the node sent itself."""
    signals: list[int] = []
    monkeypatch.setattr("os.kill", lambda _, number: signals.append(number))
    return signals


@pytest.fixture
def conditions(tmp_path: Path) -> StopConditions:
    """Of node a under boot 7."""
    return StopConditions(CoreHarness("a", boot=7).core, tmp_path)


def test_a_node_stops_when_its_key_is_used_under_a_later_boot(
    conditions: StopConditions, tmp_path: Path, stopped: list[int]
) -> None:
    conditions.handle_conflict(Conflict(NodeId("a"), (LOW, HIGH), Boot(9)))
    assert "a later life of this node (boot 9)" in (conditions.failure or "")
    assert len(stopped) == 1
    assert int((tmp_path / BOOT_FILE).read_text()) == 10


def test_a_node_that_cannot_write_its_boot_stops_as_well(
    conditions: StopConditions, stopped: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("node.runtime.stop_conditions.increment_boot", full)
    conditions._core.replicator.boot_reused = True
    assert conditions.should_stop(joining=False)
    assert "a later life of this node" in (conditions.failure or "")
    assert len(stopped) == 1


def test_other_key_conflicts_are_logged_and_no_more(conditions: StopConditions, stopped: list[int]) -> None:
    """A single member can make up the second one."""
    with capture_logs() as logged:
        conditions.handle_conflict(Conflict(NodeId("b"), (HIGH, LOW), Boot(7)))
        conditions.handle_conflict(Conflict(NodeId("a"), (HIGH, LOW), Boot(7)))
    assert [entry["log_level"] for entry in logged] == ["error", "error"]
    assert conditions.failure is None
    assert stopped == []


@pytest.mark.parametrize(("version", "protocol"), [("3.0.0", 4), ("3.1.0", 5), ("3.2.0", 6)])
def test_a_node_before_version_3_3_and_this_one_do_not_share_a_mesh(
    tmp_path: Path, stopped: list[int], version: str, protocol: int
) -> None:
    harness = CoreHarness()
    old = Meta(name="b", version=version, protocol=protocol, oldest=protocol, ready=True)
    harness.set_members(make_member("a"), replace(make_member("b"), meta=old))
    conditions = StopConditions(harness.core, tmp_path)

    assert not conditions.should_stop(joining=False), "only the newcomer stops"
    assert conditions.should_stop(joining=True)
    assert f"b (collect-node {version}) speaks protocols {protocol} to {protocol}" in (conditions.failure or "")
    assert len(stopped) == 1


@pytest.mark.parametrize(("version", "protocol"), [("3.0.0", 4), ("3.1.0", 5), ("3.2.0", 6)])
async def test_an_old_directory_does_not_let_its_version_join(tmp_path: Path, version: str, protocol: int) -> None:
    """That version stops when it joins a member whose oldest protocol is above its own, which is also its format."""
    (tmp_path / ".a").mkdir()
    (tmp_path / ".a/format").write_text(f"format = {protocol}\nversion = {version}\n")
    async with open_host(CoreHarness(), tmp_path) as host:
        assert host.health.build_gossip_meta().oldest > protocol


@pytest.fixture
def new_protocol(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a release that has brought `FORMAT_PROTOCOL`, and still speaks the protocol before it."""
    monkeypatch.setattr("node.runtime.health.OLDEST_PROTOCOL", FORMAT_PROTOCOL - 1)


def check_upgrade(host: ServiceHost) -> tuple[list[str], bool]:
    """Return the nodes that hold back new features, and whether this node keeps the previous version out."""
    host.health.synced = True
    meta = host.health.run_checks(read_boottime())
    is_final = meta.oldest == FORMAT_PROTOCOL
    return list(host.health.build_spec_context().outdated_nodes), is_final


@pytest.mark.usefixtures("new_protocol")
@pytest.mark.parametrize("state", MemberState)
async def test_an_older_node_is_kept_out_only_when_none_may_return(tmp_path: Path, state: MemberState) -> None:
    harness = CoreHarness()
    older = FORMAT_PROTOCOL - 1
    now = read_boottime()
    harness.set_members(make_member("a"), make_member("b", protocol=older, state=state, since=now))
    async with open_host(harness, tmp_path) as host:
        assert check_upgrade(host) == (["b"], False)
        harness.set_members(make_member("a"), make_member("b", protocol=older, state=MemberState.LEFT, since=now - 601))
        assert check_upgrade(host) == ([], True)
        harness.set_members(make_member("a"), make_member("late", protocol=older, ready=False))
        assert check_upgrade(host) == ([], True)


@pytest.mark.usefixtures("new_protocol")
async def test_a_restarted_node_waits_for_the_versions_of_absent_members(tmp_path: Path) -> None:
    (tmp_path / ".a").mkdir()
    (tmp_path / ".a/format").write_text(f"format = {OLDEST_FORMAT}\nversion = 3.0.0\n")
    harness = CoreHarness()
    harness.set_members()
    absent = RosterEntry(public_key=b"0" * 40, name="b")
    async with open_host(harness, tmp_path) as host:
        assert check_upgrade(host) == ([], False), "an unused node can still join an older mesh"
        harness.submit(make_spec())
        host.roster.merge_entries([absent])
        assert check_upgrade(host) == (["b"], False)
        host.roster.merge_entries([absent.with_verdicts(1)])
        assert check_upgrade(host) == ([], True)


@pytest.mark.usefixtures("new_protocol")
@pytest.mark.parametrize(("zone", "holds_back"), [("eu/", True), ("", False)])
async def test_a_restarted_node_waits_for_an_unreachable_region_without_limit(
    tmp_path: Path, zone: str, *, holds_back: bool
) -> None:
    (tmp_path / ".a").mkdir()
    (tmp_path / ".a/format").write_text(f"format = {OLDEST_FORMAT}\nversion = 3.0.0\n")
    absent = RosterEntry(public_key=b"0" * 40, name="b")
    harness = CoreHarness(ownership=OwnershipConfig(replace_after=0.0))
    electorate = [("a", 1.0, ""), (str(absent.id), 1.0, zone)]
    harness.core.leases.electorates.load_state(ElectorateState([electorate], True, [], {}))
    harness.set_members()
    async with open_host(harness, tmp_path) as host:
        harness.submit(make_spec())
        host.roster.merge_entries([absent])
        assert check_upgrade(host) == ((["b"], False) if holds_back else ([], True))
        harness.core.forget_node(absent.id)
        assert check_upgrade(host) == ([], True)


@pytest.mark.parametrize("has_peer", [False, True])
async def test_the_first_task_of_a_single_node_may_use_new_forms(tmp_path: Path, *, has_peer: bool) -> None:
    """No health check has run yet. A node that is still joining may not know of the older members."""
    harness = CoreHarness()
    harness.set_members(*map(make_member, "ab" if has_peer else "a"))
    async with open_host(harness, tmp_path) as host:
        host.health.synced = False
        host.health.prepare_for_tasks()
        assert (host.health.build_gossip_meta().oldest == FORMAT_PROTOCOL) != has_peer
