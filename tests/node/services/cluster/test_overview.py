"""The mesh in numbers: the slots that each node stewards."""

from pathlib import Path

import msgspec
import pytest

from gossip.member import Member, State
from node.calls import find_handlers
from node.services.cluster import health
from node.services.cluster.overview import Overview
from tests.node.core.harness import Desk, member
from tests.node.host import host_of
from tests.node.wire import Wire


def no_drain() -> None:
    """The node is not drained."""


async def slots_of(folder: Path, *members: Member) -> dict[str, int]:
    """Node name -> slots, as node a says long after the last change."""
    desk = Desk("a")
    desk.join(*members)
    desk.step(60.0, pace=1.0)
    async with host_of(desk, folder) as host:
        view = Overview(host, no_drain)
        nodes = (await view.cluster()).nodes
        assert [view.node(one.id, None).slots for one in members] == [node.slots for node in nodes]
        return {node.name: node.slots for node in nodes}


async def test_the_live_nodes_share_all_slots(tmp_path: Path) -> None:
    slots = await slots_of(tmp_path, member("a"), member("b"), member("c"))
    assert sum(slots.values()) == 8
    assert max(slots.values()) < 8


async def test_a_dead_node_and_a_node_that_is_not_ready_have_no_slots(tmp_path: Path) -> None:
    slots = await slots_of(tmp_path, member("a"), member("b", state=State.DEAD), member("c", ready=False))
    assert slots == {"a": 8, "b": 0, "c": 0}


async def test_live_nodes_with_one_name_are_a_warning(tmp_path: Path) -> None:
    desk = Desk("a")
    desk.join(member("a"), member("b"))
    async with host_of(desk, tmp_path) as host:
        view = Overview(host, no_drain)
        assert "names a" not in {concern.id for concern in view.report.health({}).concerns}
        twin = member("c")
        twin = msgspec.structs.replace(twin, meta=msgspec.structs.replace(twin.meta, name="a"))
        desk.join(member("a"), member("b"), twin)
        (concern,) = [each for each in view.report.health({}).concerns if each.id == "names a"]
        assert concern.what == "2 nodes are called a (a, c)"


async def test_a_concern_lasts_from_when_it_was_first_seen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk, now = Desk("a"), 1_700_000_000_000
    monkeypatch.setattr(health, "wall_ms", lambda: now)
    desk.join(member("a"), member("b", state=State.DEAD))
    async with host_of(desk, tmp_path) as host:
        view = Overview(host, no_drain)

        def since() -> str | None:
            (concern,) = [each for each in view.report.health({}).concerns if each.id == "dead b"]
            assert concern.remedy.endswith("`collect drain b --forget`")
            return concern.since

        began = since()
        now += 30_000
        assert since() == began
        now += 2 * health.FORGET_AFTER_MS
        assert since() != began, "nobody saw it meanwhile"


async def test_slots_without_a_node_are_a_failure(tmp_path: Path) -> None:
    desk = Desk("a")
    desk.join(member("a", ready=False))
    async with host_of(desk, tmp_path) as host:
        found = Overview(host, no_drain).report.health({})
    assert found.state == "failing"
    assert [concern.id for concern in found.concerns] == ["stewards", "unready a"]


async def test_the_history_of_all_nodes_is_added_up(tmp_path: Path) -> None:
    """A node that started later has no part in what was before."""
    desks, wire = [Desk("a"), Desk("b")], Wire()
    for desk in desks:
        desk.join(member("a"), member("b"))
    async with host_of(desks[0], tmp_path / "a", wire) as one, host_of(desks[1], tmp_path / "b", wire) as two:
        views = [Overview(host, no_drain) for host in (one, two)]
        for host, view, past in ((one, views[0], [1.0, 2.0, 3.0]), (two, views[1], [10.0])):
            host.rpc.serve(find_handlers(view))
            view._past.extend(past)
        assert (await views[0].overview()).history == [1.0, 2.0, 13.0]
