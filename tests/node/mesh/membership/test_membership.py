"""Real membership drivers on loopback: finding each other, crash, leave, return, revocation."""

import asyncio
import contextlib
import dataclasses
import itertools
import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gossip.codec import decode_packet
from gossip.config import SwimConfig
from gossip.errors import MetaTooLarge
from gossip.member import LIVE, MemberState, Meta
from gossip.messages import Dead, Sync
from node.mesh.membership.join_client import enroll_with_token
from node.mesh.membership.join_server import JoinFailed
from node.mesh.membership.mdns import MdnsAdvert, MdnsDiscovery, discover_nodes
from node.mesh.membership.swim_driver import load_contacts
from node.mesh.transport.base import CannotBind
from node.mesh.transport.plane import ZmqPlane
from node.security.keys import generate_cluster_key, load_cluster_key
from node.security.roster import ROSTER_FILE
from tests.node.mesh.membership.nodes import MembershipMesh, MembershipNode
from tests.node.mesh.transport.kit import open_gated_context
from tests.support.ports import reserve_ports
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[MembershipMesh]:
    mesh = MembershipMesh(tmp_path)
    yield mesh
    await mesh.stop(*mesh.nodes)


@pytest.mark.costly
@pytest.mark.parametrize("count", [3, 5, 10])
async def test_all_find_each_other_through_one_seed(mesh: MembershipMesh, count: int) -> None:
    nodes = await mesh.start_joined_nodes(count)
    for node in nodes:
        assert set(node.roster.keys) == {other.id for other in nodes}
        for other in nodes:
            entry = node.roster.get_entry(other.id)
            assert entry is not None
            assert entry.bulk == "127.0.0.1:1"
            assert node.membership.get_members()[other.id].meta.join == other.membership.join_address
    assert {change for change in nodes[0].changes if change[1] is None} == {
        (node.id, None, MemberState.ALIVE) for node in nodes[1:]
    }


@pytest.mark.costly
async def test_a_chain_of_seeds_is_enough(mesh: MembershipMesh) -> None:
    nodes = [await mesh.start(f"n{number}") for number in range(4)]
    for first, other in itertools.pairwise(nodes):
        first.membership.propose_addresses(other.membership.join_address)
    await mesh.wait_until_connected()


@pytest.mark.costly
async def test_nodes_find_each_other_by_mdns(mesh: MembershipMesh) -> None:
    service = f"_ct-{secrets.token_hex(4)}._tcp.local."
    nodes = [await mesh.start(f"n{number}") for number in range(3)]
    mesh_id = mesh.cluster.mesh_id
    tasks = [
        asyncio.ensure_future(
            MdnsDiscovery(node.id, MdnsAdvert(mesh_id, "eu", node.membership.join_address), service=service).run(
                node.membership.propose_addresses
            )
        )
        for node in nodes
    ]
    try:
        if not await discover_nodes(5.0, service):
            pytest.skip("no multicast on this host")
        await mesh.wait_until_connected()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.costly
async def test_another_clusters_node_stays_out(mesh: MembershipMesh) -> None:
    first, other = await mesh.start_joined_nodes(2)
    stranger = await mesh.start("stranger", cluster=generate_cluster_key())
    stranger.membership.propose_addresses(first.membership.join_address)
    third = await mesh.start("third")
    third.membership.propose_addresses(first.membership.join_address)
    await wait_until(lambda: first.get_peer_state(third) is MemberState.ALIVE)
    address = first.membership.join_address
    await wait_until(lambda: address in stranger.membership.failures)
    assert "refused the key" in stranger.membership.failures[address]
    for node in (first, other, third):
        assert stranger.id not in node.roster.keys
        assert node.get_peer_state(stranger) is None


@pytest.mark.costly
async def test_a_crash_is_seen_as_death(mesh: MembershipMesh) -> None:
    first, other, crashed = await mesh.start_joined_nodes(3)
    await mesh.stop("n2")
    await wait_until(lambda: first.get_peer_state(crashed) is other.get_peer_state(crashed) is MemberState.DEAD)
    await wait_until(
        lambda: (crashed.id, MemberState.SUSPECT, MemberState.DEAD) in first.changes, "the main loop is told"
    )
    assert first.get_peer_state(other) in LIVE


@pytest.mark.slow
async def test_no_old_messages_wait_for_a_dead_member(mesh: MembershipMesh) -> None:
    """They would arrive after the partition, and declare live members dead."""
    here, other, crashed = await mesh.start_joined_nodes(3)
    address = crashed.membership.address
    await mesh.stop("n2")
    await wait_until(lambda: here.get_peer_state(crashed) is MemberState.DEAD, "one dead")
    await mesh.stop("n1")
    await wait_until(
        lambda: here.get_peer_state(other) is MemberState.DEAD, "the other dead, of which the first is told for a while"
    )
    await asyncio.sleep(1.5 * SwimConfig.local().reconnect_interval)  # so that it is sought once
    heard: list[bytes] = []
    with open_gated_context(crashed.roster) as context:
        plane = ZmqPlane(context, bind=address, keys=crashed.keys, roster=crashed.roster)
        with contextlib.closing(plane):
            plane.start(lambda _, payload: heard.append(payload[2:]))
            await wait_until(
                lambda: any(isinstance(message, Sync) for message in _unpack_messages(heard)),
                "it is sought",  # one of the two dead is sought each three seconds, by chance
            )
            await asyncio.sleep(0.5)
    assert not [m for m in _unpack_messages(heard) if isinstance(m, Dead) and m.id == other.id]


def _unpack_messages(packets: list[bytes]) -> list[object]:
    return [message for packet in packets for message in decode_packet(packet).messages]


@pytest.mark.costly
async def test_a_blocked_main_loop_is_no_reason_for_suspicion(mesh: MembershipMesh) -> None:
    """A busy host causes a suspicion now and then. If a blocked loop did, no attempt would be free of one."""
    nodes = await mesh.start_joined_nodes(3)

    async def count_changes_while_blocked() -> int:
        await mesh.wait_until_connected()
        known = sum(len(node.changes) for node in nodes)
        time.sleep(1.5)  # noqa: ASYNC251  blocking the loop is what is tried: longer than a suspicion lasts
        await asyncio.sleep(0.01)  # the threads have posted their changes to this loop
        return sum(len(node.changes) for node in nodes) - known

    async with asyncio.timeout(HANG_TIMEOUT):
        while await count_changes_while_blocked():
            pass


async def test_a_leave_is_seen_as_left(mesh: MembershipMesh) -> None:
    first, other, leaver = await mesh.start_joined_nodes(3)
    assert await leaver.membership.leave_mesh(HANG_TIMEOUT)
    await mesh.stop("n2")
    await wait_until(lambda: first.get_peer_state(leaver) is other.get_peer_state(leaver) is MemberState.LEFT)
    assert MemberState.DEAD not in {state for node, _, state in first.changes if node == leaver.id}


async def test_a_lone_node_leaves_at_once(mesh: MembershipMesh) -> None:
    alone = await mesh.start("alone")
    assert await alone.membership.leave_mesh(HANG_TIMEOUT)


async def test_a_node_that_restarts_on_a_new_port_rejoins(mesh: MembershipMesh) -> None:
    first, other, before = await mesh.start_joined_nodes(3)
    await mesh.stop("n2")
    after = await mesh.start("n2")
    assert after.id == before.id
    assert after.boot > before.boot
    await mesh.wait_until_connected()
    for node in (first, other):
        assert node.membership.get_members()[after.id].address == after.membership.address
    await wait_until(lambda: all(get_roster_boot(node, after) == after.boot for node in (first, other)))
    assert not first.conflicts
    assert not any(node.guard.conflicting_boot or node.guard.has_result for node in (first, after))


def get_roster_boot(node: MembershipNode, other: MembershipNode) -> int | None:
    entry = node.roster.get_entry(other.id)
    return None if entry is None else entry.boot


@pytest.mark.costly
async def test_all_restart_without_seeds(mesh: MembershipMesh) -> None:
    binds = {f"n{number}": f"127.0.0.1:{reserve_ports(3)}" for number in range(3)}
    nodes = [await mesh.start(name, bind) for name, bind in binds.items()]
    for node in nodes[1:]:
        node.membership.propose_addresses(nodes[0].membership.join_address)
    await mesh.wait_until_connected()
    await mesh.stop(*binds)
    for node in nodes:
        others = {other.id for other in nodes if other is not node}
        assert {contact for contact, _ in load_contacts(node.home / "contacts")} == others
    await asyncio.gather(*(mesh.start(name, bind) for name, bind in binds.items()))
    await mesh.wait_until_connected()
    assert all(mesh.nodes[f"n{number}"].boot > nodes[number].boot for number in range(3))


@pytest.mark.costly
async def test_a_node_that_lost_its_roster_is_met_again(mesh: MembershipMesh) -> None:
    first, other, third = await mesh.start_joined_nodes(3)
    await mesh.stop("n2")
    (third.home / ROSTER_FILE).unlink()
    await wait_until(lambda: first.get_peer_state(third) is other.get_peer_state(third) is MemberState.DEAD)
    back = await mesh.start("n2")
    back.membership.propose_addresses(first.membership.join_address)
    await mesh.wait_until_connected()


async def revoke_node(by: MembershipNode, node: MembershipNode) -> None:
    await by.membership.run_enrollment(lambda enrollment: enrollment.set_node_revoked(node.id, revoked=True))


@pytest.mark.costly
async def test_a_revoked_node_is_out_at_once_everywhere(mesh: MembershipMesh) -> None:
    first, other, evil = await mesh.start_joined_nodes(3)
    await revoke_node(first, evil)
    await wait_until(lambda: evil.id not in first.roster.keys and evil.id not in other.roster.keys)
    await wait_until(lambda: first.get_peer_state(evil) not in (MemberState.ALIVE, MemberState.SUSPECT))
    await wait_until(lambda: other.get_peer_state(evil) not in (MemberState.ALIVE, MemberState.SUSPECT))
    assert first.get_peer_state(other) in LIVE


@pytest.mark.costly
async def test_a_revoked_node_comes_back_only_when_it_is_admitted_again(mesh: MembershipMesh) -> None:
    first, other, evil = await mesh.start_joined_nodes(3)
    await revoke_node(first, evil)
    await wait_until(lambda: other.get_peer_state(evil) is MemberState.LEFT)
    evil.membership.propose_addresses(first.membership.join_address)
    evil.membership.propose_addresses(other.membership.join_address)
    await wait_until(lambda: "was revoked" in str(evil.membership.failures.values()))
    await mesh.stop("n2")
    again = await mesh.start("n2")
    again.membership.propose_addresses(other.membership.join_address)
    await wait_until(lambda: "was revoked" in str(again.membership.failures.values()))
    assert again.id not in first.roster.keys
    await other.membership.run_enrollment(lambda enrollment: enrollment.set_node_revoked(evil.id, revoked=False))
    again.membership.propose_addresses(other.membership.join_address)
    await mesh.wait_until_connected()


@pytest.mark.costly
async def test_a_returning_node_learns_of_a_revocation_before_it_admits_the_revoked_node(mesh: MembershipMesh) -> None:
    first, away, evil = await mesh.start_joined_nodes(3)
    await mesh.stop("n1")
    await revoke_node(first, evil)
    await wait_until(lambda: first.get_peer_state(evil) is MemberState.LEFT)
    back = await mesh.start("n1")
    await wait_until(back.roster.list_revoked_entries)
    assert [entry.id for entry in back.roster.list_revoked_entries()] == [evil.id]
    await wait_until(lambda: back.get_peer_state(evil) not in (MemberState.ALIVE, MemberState.SUSPECT))
    assert away.id == back.id


@pytest.mark.costly
async def test_a_rotation_reaches_all_members_and_interrupts_none(mesh: MembershipMesh) -> None:
    first, other, away = await mesh.start_joined_nodes(3)
    await mesh.stop("n2")
    await wait_until(lambda: first.get_peer_state(away) is other.get_peer_state(away) is MemberState.DEAD)
    seen = len(first.changes)
    key = await first.membership.run_enrollment(lambda enrollment: enrollment.rotate_key())
    await wait_until(lambda: other.ring.current == key)
    newcomer = await mesh.start("new", cluster=key)
    stranger = await mesh.start("old key")

    def is_newcomer_alive() -> bool:
        """Proposed again and again, as discovery does: the join port of `other` is bound anew for the new key."""
        newcomer.membership.propose_addresses(other.membership.join_address)
        return first.get_peer_state(newcomer) is MemberState.ALIVE

    def is_stranger_refused() -> bool:
        stranger.membership.propose_addresses(other.membership.join_address)
        return "was rotated" in str(stranger.membership.failures.values())

    await wait_until(is_newcomer_alive)
    await wait_until(is_stranger_refused)
    assert stranger.id not in first.roster.keys
    await mesh.stop("old key")
    assert load_cluster_key(away.home) in (None, mesh.cluster), "who is away has not heard of it"
    back = await mesh.start("n2")
    await wait_until(lambda: back.ring.current == key, "who was away has the new key")
    await mesh.wait_until_connected()
    await wait_until(lambda: load_cluster_key(back.home) == load_cluster_key(other.home) == key, "kept on disk")
    assert {id_ for id_, _, _ in first.changes[seen:]} <= {back.id, newcomer.id}


@pytest.mark.costly
async def test_a_token_that_one_member_issued_is_good_at_another_once(mesh: MembershipMesh) -> None:
    first, other, third = await mesh.start_joined_nodes(3)
    join_token, token = await first.membership.run_enrollment(
        lambda enrollment: enrollment.issue_token(uses=1, ttl=NEVER)
    )
    assert token.addresses[0] == first.membership.join_address
    await wait_until(lambda: other.join_tokens.list_records(0.0) == [join_token])
    elsewhere = dataclasses.replace(token, addresses=(other.membership.join_address,))
    assert await enroll_with_token(mesh.home / "new", "new", elsewhere) == mesh.cluster
    # the bearer of a token asks one member after the other, and one that has not heard of its use lets it in
    await wait_until(lambda: all(node.join_tokens.list_records(0.0)[0].used for node in (first, third)))
    with pytest.raises(JoinFailed, match="has been used"):
        await enroll_with_token(mesh.home / "second", "second", token)
    newcomer = await mesh.start("new")
    newcomer.membership.propose_addresses(first.membership.join_address)
    await mesh.wait_until_connected()


async def test_changed_metadata_reaches_all_members(mesh: MembershipMesh) -> None:
    first, other = await mesh.start_joined_nodes(2)
    first.membership.set_meta(Meta(name="n0", ready=True, http="127.0.0.1:8700"))
    await wait_until(lambda: other.membership.get_members()[first.id].meta.ready)
    assert other.membership.get_members()[first.id].meta.join == first.membership.join_address
    with pytest.raises(MetaTooLarge):
        first.membership.set_meta(Meta(name="n" * 600))


async def test_a_port_in_use_is_an_error_and_nothing_stays_open(mesh: MembershipMesh) -> None:
    first = await mesh.start("one")
    node = MembershipNode(mesh.home / "two", mesh.cluster, first.membership.address)
    with pytest.raises(CannotBind, match="cannot listen on"):
        await node.membership.start()
    await node.stop()


async def test_damaged_contacts_are_ignored(mesh: MembershipMesh) -> None:
    home = mesh.home / "one"
    home.mkdir()
    (home / "contacts").write_bytes(b"\xff\xff")
    node = await mesh.start("one")
    assert list(node.membership.get_members()) == [node.id]


async def test_a_node_whose_main_loop_hangs_is_declared_not_ready(
    mesh: MembershipMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pings are answered, work is not done: the thread that answers says so."""
    monkeypatch.setattr("node.mesh.membership.membership.HEARTBEAT_CHECK_INTERVAL", 0.05)
    first, other = await mesh.start_joined_nodes(2)
    first.membership._heartbeat.HANG_TIMEOUT = 0.5  # seconds; five would be five seconds of test

    def meta() -> Meta:
        return other.membership.get_members()[first.id].meta

    first.membership.set_meta(Meta(name="n0", ready=True))
    await wait_until(lambda: meta().ready)
    assert not first.membership.record_heartbeat()
    await wait_until(lambda: not meta().ready)
    assert meta().reason == "its main loop hangs"
    await wait_until(lambda: other.get_peer_state(first) is MemberState.ALIVE, "it answers pings")
    assert first.membership.record_heartbeat(), "it is to say itself how it is"


@pytest.mark.costly
async def test_a_retired_member_can_join_again(mesh: MembershipMesh) -> None:
    first, two, crashed = await mesh.start_joined_nodes(3)
    await mesh.stop("n2")
    await wait_until(
        lambda: first.get_peer_state(crashed) is MemberState.DEAD and two.get_peer_state(crashed) is MemberState.DEAD
    )
    first.membership.retire_member(crashed.id)
    await wait_until(
        lambda: first.get_peer_state(crashed) is MemberState.LEFT and two.get_peer_state(crashed) is MemberState.LEFT
    )
    again = await mesh.start("n2")
    await wait_until(
        lambda: first.get_peer_state(again) is MemberState.ALIVE and two.get_peer_state(again) is MemberState.ALIVE
    )
