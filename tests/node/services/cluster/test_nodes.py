"""Forgetting nodes, draining nodes, and the warning about members that have left and still count as voters."""

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.base.calls import find_handlers
from node.base.problems import Refused
from node.services.cluster import nodes as nodes_module
from node.services.cluster.health import list_absence_concerns, list_shortage_concerns
from node.services.cluster.nodes import DrainBody, NodeControl
from node.services.cluster.overview import ReadNodeStatus
from state.replication.copies import MissingCopies
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member
from tests.node.host import open_host

B = NodeId("b")


def make_left_member(name: str, called: str = "", *, weight: float = 1.0) -> Member:
    """A member after SIGTERM."""
    seen = make_member(name, state=MemberState.LEFT)
    meta = msgspec.structs.replace(seen.meta, name=called or name, weight=weight)
    return msgspec.structs.replace(seen, incarnation=1, meta=meta)


@pytest.fixture
def harness() -> CoreHarness:
    """One of two nodes that have agreed on the voters."""
    harnesses = [CoreHarness("a"), CoreHarness("b")]
    harnesses[0].core.leases.founded = True
    for peer in harnesses:
        peer.set_members(make_member("a"), make_member("b"))
    deliver_messages(*harnesses)
    advance_all(harnesses, 60.0, pace=0.5)
    assert harnesses[0].core.leases.electorates.members == {"a", "b"}
    return harnesses[0]


@pytest.fixture
def retired() -> list[NodeId]:
    """The nodes that membership was told to retire."""
    return []


@pytest.fixture
async def nodes(harness: CoreHarness, retired: list[NodeId], tmp_path: Path) -> AsyncIterator[NodeControl]:
    async with open_host(harness, tmp_path, retire=retired.append) as host:
        service = NodeControl(host)
        host.rpc.register_operations(find_handlers(service, service.overview))
        yield service


def test_a_member_that_has_left_is_a_warning_until_it_is_forgotten(harness: CoreHarness, nodes: NodeControl) -> None:
    assert list_absence_concerns(harness.core) == []
    harness.set_members(make_member("a"), make_left_member("b"))
    (warning,) = list_absence_concerns(harness.core)
    assert warning.what == "node b (b) has left"
    assert warning.remedy.endswith("`collect cluster drain b --forget`")
    assert warning.id in {concern.id for concern in nodes.overview.report.assess_health({}).concerns}
    harness.core.leases.forget_nodes(frozenset([B]))
    assert list_absence_concerns(harness.core) == []


def test_the_remedy_for_lost_copies_tells_namesakes_apart(harness: CoreHarness) -> None:
    harness.set_members(make_member("a"), make_left_member("b", "a"))
    (warning,) = list_shortage_concerns(harness.core, [MissingCopies(1, {B: 1}, {})])
    assert warning.effect.endswith("`collect cluster drain b --forget`")


def test_a_node_that_was_drained_before_it_left_is_no_warning(harness: CoreHarness) -> None:
    harness.set_members(make_member("a"), make_left_member("b", weight=0.0))
    assert list_absence_concerns(harness.core) == []


async def test_a_node_that_has_left_is_forgotten_by_name(
    harness: CoreHarness, nodes: NodeControl, retired: list[NodeId]
) -> None:
    harness.set_members(make_member("a"), make_left_member("b", "berlin"))
    assert (await nodes.forget_node("berlin")).id == B
    assert retired == [B]
    with pytest.raises(Refused) as caught:
        await nodes.forget_node("berlin")
    assert caught.value.problem.status == 404, "it is forgotten"


async def test_an_ambiguous_name_is_refused_with_both_ids(
    harness: CoreHarness, nodes: NodeControl, retired: list[NodeId]
) -> None:
    harness.set_members(
        make_member("a"), make_left_member("b", "berlin"), make_left_member("c", "berlin"), make_member("berlin")
    )
    with pytest.raises(Refused, match="more than one node is called 'berlin': b, berlin"):
        await nodes.forget_node("berlin")
    assert retired == []
    (warning,) = list_absence_concerns(harness.core)
    assert warning.remedy.endswith("`collect cluster drain b --forget`")


async def test_a_node_that_gossip_no_longer_knows_is_forgotten_by_its_id(
    harness: CoreHarness, nodes: NodeControl, retired: list[NodeId]
) -> None:
    harness.set_members(make_member("a"))
    (warning,) = list_absence_concerns(harness.core)
    assert warning.what == "node b has left"
    assert (await nodes.forget_node("b")).id == B
    assert retired == [B]


async def test_a_name_wins_over_the_beginning_of_an_id(
    harness: CoreHarness, nodes: NodeControl, retired: list[NodeId], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the voters still know the id that begins like the name of a member."""
    named = make_member("c")
    named = msgspec.structs.replace(named, meta=msgspec.structs.replace(named.meta, name="b"))
    harness.set_members(make_member("a"), msgspec.structs.replace(named, state=MemberState.DEAD))
    monkeypatch.setattr(nodes_module, "FORGET_TIMEOUT", 0.0)
    assert B in harness.core.leases.electorates.members
    await nodes.forget_node("b")
    assert retired == [NodeId("c")]


async def test_a_drain_that_the_disk_refuses_changes_nothing(
    harness: CoreHarness, nodes: NodeControl, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer was an internal error."""

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(nodes_module, "replace_file", full)
    with pytest.raises(Refused, match=r"No space left on device.*nothing was changed\. Free some") as caught:
        await nodes.drain_node("a", DrainBody())
    assert caught.value.problem.status == 507
    assert not harness.core.copies.draining
    assert not harness.core.executor.paused
    assert (await nodes.overview.report_status(ReadNodeStatus())).drain is None
