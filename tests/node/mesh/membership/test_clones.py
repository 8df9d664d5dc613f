"""Of two processes with one node key, exactly one stops. Nobody without that key can stop either."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import zmq

from node.mesh.membership.clone_guard import CloneGuard, ProcessReport
from node.mesh.membership.clones import CloneSearch
from node.mesh.membership.join_client import JoinResult
from node.mesh.membership.join_server import VERSION, JoinServer, Welcome, sign_answer
from tests.node.mesh.membership.nodes import MembershipMesh, MembershipNode
from tests.support.waiting import wait_until


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MembershipMesh]:
    monkeypatch.setattr("node.mesh.membership.clones.HELLO_TIMEOUT", 60.0)
    mesh = MembershipMesh(tmp_path)
    yield mesh
    await mesh.stop(*mesh.nodes)


async def challenge_node(sender: MembershipNode, receiver: MembershipNode) -> list[JoinResult]:
    with zmq.Context() as context:
        search = CloneSearch(context, sender.keys, sender.cluster, sender.guard)
        return await search.collect_answers({receiver.membership.join_address})


@pytest.mark.parametrize("original_finds_clone", [False, True])
async def test_the_later_process_stops_whichever_finds_the_other(
    mesh: MembershipMesh, original_finds_clone: bool
) -> None:
    original = await mesh.start("original")
    original.guard.online_since = -1000.0
    (mesh.home / "clone").mkdir()
    for name in ("node.key", "boot"):
        shutil.copy(original.home / name, mesh.home / "clone")
    clone = await mesh.start("clone")
    finder, found = (original, clone) if original_finds_clone else (clone, original)
    finder.membership.propose_untrusted_addresses(found.membership.join_address)
    await wait_until(lambda: clone.guard.original == original.membership.join_address)
    assert not original.guard.has_result
    assert [entry.name for entry in original.roster.list_entries()] == ["original"]


async def test_a_challenge_that_is_led_back_has_no_effect(mesh: MembershipMesh) -> None:
    node = await mesh.start("a")
    (answer,) = await challenge_node(node, node)
    assert answer.report
    assert not node.guard.has_result


async def test_a_challenge_with_another_key_is_not_answered(mesh: MembershipMesh) -> None:
    older = await mesh.start("a")
    node = await mesh.start("b")
    (answer,) = await challenge_node(older, node)
    assert answer.report is None
    assert not node.guard.has_result


@pytest.mark.parametrize("replayed", [False, True])
async def test_a_member_cannot_forge_an_answer(
    mesh: MembershipMesh, monkeypatch: pytest.MonkeyPatch, replayed: bool
) -> None:
    node = await mesh.start("a")
    forger = await mesh.start("b")
    node.guard.online_since = None  # so that the forger can predict the challenge
    report = ProcessReport(nonce=1, uptime=1e9, address="b:1", shared_boot=9, yields=False)
    if replayed:
        signature = sign_answer(node.keys.pair, report, report)
    else:
        signature = sign_answer(forger.keys.pair, node.guard.build_report(0.0), report)
    monkeypatch.setattr(JoinServer, "_admit_node", lambda _, entry: Welcome(VERSION, entry, [], b"", report, signature))
    (answer,) = await challenge_node(node, forger)
    assert answer.server.id == node.id
    assert not node.guard.has_result


@pytest.mark.parametrize("lead", [-5.0, -0.1, 0.0, 0.1, 5.0])
def test_one_process_stops_if_two_challenges_cross(lead: float) -> None:
    a = CloneGuard(nonce=1, boot=7, online_since=0.0, address="a:1")
    b = CloneGuard(nonce=2, boot=7, online_since=lead, address="b:1")
    from_a, from_b = a.build_report(10.0), b.build_report(10.0)
    to_a, to_b = b.answer_challenge(from_a, 11.0), a.answer_challenge(from_b, 11.0)
    a.handle_answer(to_a)
    b.handle_answer(to_b)
    assert a.must_stop != b.must_stop


@pytest.mark.parametrize(("address", "stops"), [("own:1", True), ("origin:1", True), ("other:1", False)])
def test_a_later_boot_that_does_not_answer_is_judged_by_its_address(address: str, stops: bool) -> None:
    guard = CloneGuard(nonce=1, boot=7, online_since=0.0, address="own:1", origins=["origin:1"])
    assert guard.start_round(1.0, ["peer:1"]) == ["origin:1"]
    guard.on_conflict(9)
    assert guard.start_round(1.0, ["peer:1"]) == ["origin:1", "peer:1"]
    guard.resolve_conflict([(7, "own:1"), (9, address)])
    assert (guard.superseded_by, guard.restart_above) == ((9, 0) if stops else (0, 9))
