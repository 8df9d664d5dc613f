"""The mesh in numbers: the slots that each node stewards."""

from pathlib import Path

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.base.calls import find_handlers
from node.core.protocol.jobs import Job, JobCounts, JobKey, ProgressReport
from node.services.cluster import health
from node.services.cluster.overview import ClusterOverview, sum_record_rates
from state.replication.copies import MissingCopies
from tests.node.core.harness import CoreHarness, make_member
from tests.node.host import open_host
from tests.node.wire import FakeRpcNetwork


def no_drain() -> None:
    """The node is not drained."""


async def count_slots(folder: Path, *members: Member) -> dict[str, int]:
    """Node name -> slots, as node a says long after the last change."""
    harness = CoreHarness("a")
    harness.set_members(*members)
    harness.advance(60.0, pace=1.0)
    async with open_host(harness, folder) as host:
        view = ClusterOverview(host, no_drain)
        nodes = (await view.fetch_cluster()).nodes
        assert [view.describe_node(peer.id, None).slots for peer in members] == [node.slots for node in nodes]
        return {node.name: node.slots for node in nodes}


async def test_the_live_nodes_share_all_slots(tmp_path: Path) -> None:
    slots = await count_slots(tmp_path, make_member("a"), make_member("b"), make_member("c"))
    assert sum(slots.values()) == 8
    assert max(slots.values()) < 8


async def test_a_dead_node_and_a_node_that_is_not_ready_have_no_slots(tmp_path: Path) -> None:
    slots = await count_slots(
        tmp_path, make_member("a"), make_member("b", state=MemberState.DEAD), make_member("c", ready=False)
    )
    assert slots == {"a": 8, "b": 0, "c": 0}


async def test_live_nodes_with_one_name_are_a_warning(tmp_path: Path) -> None:
    harness = CoreHarness("a")
    harness.set_members(make_member("a"), make_member("b"))
    async with open_host(harness, tmp_path) as host:
        view = ClusterOverview(host, no_drain)
        assert "names a" not in {concern.id for concern in view.report.assess_health({}).concerns}
        twin = make_member("c")
        twin = msgspec.structs.replace(twin, meta=msgspec.structs.replace(twin.meta, name="a"))
        harness.set_members(make_member("a"), make_member("b"), twin)
        (concern,) = [each for each in view.report.assess_health({}).concerns if each.id == "names a"]
        assert concern.what == "2 nodes are called a (a, c)"


async def test_a_concern_lasts_from_when_it_was_first_seen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness, now = CoreHarness("a"), 1_700_000_000_000
    monkeypatch.setattr(health, "read_wall_ms", lambda: now)
    harness.set_members(make_member("a"), make_member("b", ready=False))
    async with open_host(harness, tmp_path) as host:
        view = ClusterOverview(host, no_drain)
        answers = {NodeId(name): health.NodeStatus(MissingCopies(0, {}, {})) for name in "ab"}

        def since() -> str | None:
            (concern,) = [each for each in view.report.assess_health(answers).concerns if each.id == "unready b"]
            return concern.since

        began = since()
        now += 30_000
        assert since() == began
        now += 2 * health.FORGET_AFTER_MS
        assert since() != began, "nobody saw it meanwhile"

        began = since()
        for is_ready in (True, False):
            now += 1000
            harness.set_members(make_member("a"), make_member("b", ready=is_ready))
            view.report.assess_health(answers)
        assert since() != began, "it was over meanwhile"


async def test_a_node_that_dies_again_is_dead_since_then(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CoreHarness("a")
    monkeypatch.setattr(health, "read_wall_ms", lambda: 60_000)
    monkeypatch.setattr(health, "read_boottime", lambda: 60.0)
    async with open_host(harness, tmp_path) as host:
        view = ClusterOverview(host, no_drain)
        for second in (10, 40):
            harness.set_members(make_member("a"), make_member("b"))
            dead = msgspec.structs.replace(make_member("b", state=MemberState.DEAD), since=float(second))
            harness.set_members(make_member("a"), dead)
            (concern,) = [each for each in view.report.assess_health({}).concerns if each.id == "dead b"]
            assert concern.since == view.describe_node(dead.id, None).since == f"1970-01-01T00:00:{second}.000Z"
            assert concern.remedy.endswith("`collect cluster drain b --forget`")


async def test_slots_without_a_node_are_a_failure(tmp_path: Path) -> None:
    harness = CoreHarness("a")
    harness.core.leases.founded = True
    harness.set_members(make_member("a", ready=False))
    async with open_host(harness, tmp_path) as host:
        mesh_health = ClusterOverview(host, no_drain).report.assess_health({})
    assert mesh_health.state == "failing"
    assert [concern.id for concern in mesh_health.concerns] == ["stewards", "unready a"]


async def test_a_node_shows_the_rows_that_it_copies_for_another_steward(tmp_path: Path) -> None:
    """They are no part of `records_per_s`, which counts the rows of the tasks that it manages."""
    harness = CoreHarness("a")
    harness.set_members(make_member("a"))
    job = Job(key=JobKey("t", "run", "shard", "0"), tenant="t", spec=b"{}", token=(1, "b", 1))
    report = ProgressReport(key=job.key, token=job.token, counts=JobCounts(written=9000))
    async with open_host(harness, tmp_path) as host:
        view = ClusterOverview(host, no_drain)
        view.record_sample()
        host.core.executor.accept_jobs(NodeId("b"), [job], 0.0)
        host.core.executor.handle_report(report, 0.0)
        load = view.measure_load()
    assert load["written_per_s"] > load["records_per_s"] == 0
    assert sum_record_rates([load, {"records_per_s": 7, "written_per_s": 0}]) == load["written_per_s"]


async def test_the_history_of_all_nodes_is_added_up(tmp_path: Path) -> None:
    """A node that started later has no part in what was before."""
    harnesses, wire = [CoreHarness("a"), CoreHarness("b")], FakeRpcNetwork()
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    async with (
        open_host(harnesses[0], tmp_path / "a", wire) as first_node,
        open_host(harnesses[1], tmp_path / "b", wire) as two,
    ):
        views = [ClusterOverview(host, no_drain) for host in (first_node, two)]
        for host, view, past in ((first_node, views[0], [1.0, 2.0, 3.0]), (two, views[1], [10.0])):
            host.rpc.register_operations(find_handlers(view))
            view._rate_history.extend(past)
        assert (await views[0].fetch_overview()).history == [1.0, 2.0, 13.0]
