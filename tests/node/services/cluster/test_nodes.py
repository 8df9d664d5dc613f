"""Forgetting nodes, draining nodes, and the warning about members that have left and still count as voters."""

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import Member, State
from node.calls import find_handlers
from node.problems import Refused
from node.services.cluster import nodes as nodes_module
from node.services.cluster.nodes import DrainBody, Nodes
from node.services.cluster.overview import ReadNodeStatus
from node.services.cluster.warnings import absent_concerns
from tests.node.core.harness import Desk, member, run_all, settle
from tests.node.host import host_of

B = NodeId("b")


def stopped(name: str, called: str = "", *, weight: float = 1.0) -> Member:
    """A member after SIGTERM."""
    seen = member(name, state=State.LEFT)
    meta = msgspec.structs.replace(seen.meta, name=called or name, weight=weight)
    return msgspec.structs.replace(seen, incarnation=1, meta=meta)


@pytest.fixture
def desk() -> Desk:
    """One of two nodes that have agreed on the voters."""
    desks = [Desk("a"), Desk("b")]
    desks[0].core.leases.founded = True
    for one in desks:
        one.join(member("a"), member("b"))
    settle(*desks)
    run_all(desks, 60.0, pace=0.5)
    assert desks[0].core.leases.maps.members == {"a", "b"}
    return desks[0]


@pytest.fixture
def retired() -> list[NodeId]:
    """The nodes that membership was told to retire."""
    return []


@pytest.fixture
async def nodes(desk: Desk, retired: list[NodeId], tmp_path: Path) -> AsyncIterator[Nodes]:
    async with host_of(desk, tmp_path, retire=retired.append) as host:
        made = Nodes(host)
        host.rpc.serve(find_handlers(made, made.overview))
        yield made


def test_a_member_that_has_left_is_a_warning_until_it_is_forgotten(desk: Desk, nodes: Nodes) -> None:
    assert absent_concerns(desk.core) == []
    desk.join(member("a"), stopped("b"))
    (warning,) = absent_concerns(desk.core)
    assert warning.what == "node b (b) has left"
    assert warning.remedy.endswith("`collect drain b --forget`")
    assert warning.id in {concern.id for concern in nodes.overview.report.health({}).concerns}
    desk.core.leases.forget(frozenset([B]))
    assert absent_concerns(desk.core) == []


def test_a_node_that_was_drained_before_it_left_is_no_warning(desk: Desk) -> None:
    desk.join(member("a"), stopped("b", weight=0.0))
    assert absent_concerns(desk.core) == []


async def test_a_node_that_has_left_is_forgotten_by_name(desk: Desk, nodes: Nodes, retired: list[NodeId]) -> None:
    desk.join(member("a"), stopped("b", "berlin"))
    assert (await nodes.forget_node("berlin")).id == B
    assert retired == [B]
    with pytest.raises(Refused) as caught:
        await nodes.forget_node("berlin")
    assert caught.value.problem.status == 404, "it is forgotten"


async def test_an_ambiguous_name_is_refused_with_both_ids(desk: Desk, nodes: Nodes, retired: list[NodeId]) -> None:
    desk.join(member("a"), stopped("b", "berlin"), stopped("c", "berlin"), member("berlin"))
    with pytest.raises(Refused, match="more than one node is called 'berlin': b, berlin"):
        await nodes.forget_node("berlin")
    assert retired == []
    (warning,) = absent_concerns(desk.core)
    assert warning.remedy.endswith("`collect drain b --forget`")


async def test_a_node_that_gossip_no_longer_knows_is_forgotten_by_its_id(
    desk: Desk, nodes: Nodes, retired: list[NodeId]
) -> None:
    desk.join(member("a"))
    (warning,) = absent_concerns(desk.core)
    assert warning.what == "node b has left"
    assert (await nodes.forget_node("b")).id == B
    assert retired == [B]


async def test_a_name_wins_over_the_beginning_of_an_id(
    desk: Desk, nodes: Nodes, retired: list[NodeId], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the voters still know the id that begins like the name of a member."""
    named = member("c")
    named = msgspec.structs.replace(named, meta=msgspec.structs.replace(named.meta, name="b"))
    desk.join(member("a"), msgspec.structs.replace(named, state=State.DEAD))
    monkeypatch.setattr(nodes_module, "FORGET_WITHIN", 0.0)
    assert B in desk.core.leases.maps.members
    await nodes.forget_node("b")
    assert retired == [NodeId("c")]


async def test_a_drain_that_the_disk_refuses_changes_nothing(
    desk: Desk, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer was an internal error."""

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(nodes_module, "replace_file", full)
    with pytest.raises(Refused, match=r"No space left on device.*nothing was changed\. Free some") as caught:
        await nodes.drain_node("a", DrainBody())
    assert caught.value.problem.status == 507
    assert not desk.core.copies.draining
    assert not desk.core.executor.paused
    assert (await nodes.overview.report_status(ReadNodeStatus())).drain is None
