"""Hosts that stop with SIGTERM hand over their tasks and their votes."""

import pytest
from msgspec import structs

from node.core.protocol.leases import LOCK_PREFIX, LeaseToken, Promise
from node.core.protocol.messages import ElectorateSync
from node.core.quorum.request import LeaseResult
from node.services.cluster.health import list_vote_concerns
from tests.sim import checkers
from tests.sim.patching import replace_method
from tests.sim.replacement import LOCK_TTL, PLANS, SLOTS, Replacement, run_plan, simulate_replacement

pytestmark = [pytest.mark.slow, pytest.mark.core]


@pytest.mark.parametrize("seed", range(len(PLANS)))
@pytest.mark.core("0", "1", "2")
def test_tasks_and_locks_outlive_all_hosts(seed: int) -> None:
    simulate_replacement(seed)


def test_a_new_node_builds_its_first_electorate_before_it_hears_who_has_resigned() -> None:
    run_plan("stopping first", seed=57, size=3)


def test_health_names_the_nodes_that_wait_for_a_vote_and_a_drain_admits_none() -> None:
    mesh = Replacement(1, size=5)
    world = mesh.world
    dead, drained, *_ = mesh.old
    dead.crash()
    world.members.remove(dead)
    world.clock.run_for(10.0)
    mesh.start_nodes(mesh.new[:2])
    world.clock.run_for(10.0)
    drained.set_weight(0.0)
    world.clock.run_for(10.0)
    mesh.check_all_take_locks()
    waiting = ", ".join(sorted(node.name for node in mesh.new[:2]))
    for node in world.members:
        (concern,) = list_vote_concerns(node.core)
        assert concern.what == f"nodes {waiting} wait for a vote on locks, which {dead.name} must confirm"

    mesh.start_nodes([dead])
    world.wait_until(30.0, checkers.voters_agree)
    assert not any(list_vote_concerns(node.core) for node in world.members)


@pytest.mark.parametrize("older", [0, 1, 3])
def test_locks_stay_safe_beside_a_node_that_admits_members_at_once(older: int) -> None:
    """Nodes of 3.2.0 do that. The lock clients check I3 throughout."""
    mesh = Replacement(older, size=3)
    world = mesh.world
    mesh.locks.always_competes = True
    dead = mesh.old[2]
    dead.crash()
    world.clock.run_for(10.0)
    mesh.start_nodes(mesh.new[:1])
    replace_method(world.members[older].core.leases.electorates, "_find_absent_nodes", lambda *_: frozenset())
    world.clock.run_for(2 * LOCK_TTL)
    mesh.start_nodes([dead])
    mesh.locks.always_competes = False
    mesh.wait_until_settled()


def test_resigning_nodes_that_are_a_majority_must_confirm() -> None:
    """They have started again behind a partition, and go on granting locks there."""
    mesh = Replacement(1, size=5)
    world = mesh.world
    mesh.locks.always_competes = True
    cut_off, rest = mesh.old[:2], mesh.old[2:]
    for node in cut_off:
        replace_method(node.core.leases, "_handle_sync", lambda *_: None)
        mesh.send_sigterm(node)
    world.clock.run_for(1.0)
    world.network.split([node.name for node in cut_off], [node.name for node in rest])
    for node in cut_off:
        node.crash()
    mesh.start_nodes(cut_off)
    world.clock.run_for(2 * LOCK_TTL)
    assert all(len(node.core.leases.electorates.members) == 5 for node in rest)


def test_an_old_resignation_takes_no_vote_from_a_node_that_is_back() -> None:
    mesh = Replacement(1, size=6)
    world = mesh.world
    mesh.locks.always_competes = True
    returned, stale, rest = mesh.old[:2], mesh.old[2:3], mesh.old[3:]
    mesh.stop_nodes(returned)
    mesh.stop_nodes(stale)
    mesh.start_nodes(returned)
    mesh.wait_until_settled()
    world.network.split([node.name for node in returned], [node.name for node in stale + rest])
    mesh.start_nodes(stale)
    world.clock.run_for(2 * LOCK_TTL)
    voters = {node.name for node in returned + rest}  # the stale node is not admitted while they are absent
    assert all(node.core.leases.electorates.newest_members == voters for node in rest)


@pytest.mark.parametrize("obstacle", ["dead member", "older version"])
def test_a_node_keeps_its_vote_if_no_change_could_be_confirmed(obstacle: str) -> None:
    mesh = Replacement(1, size=5)
    stopping, other, *rest = mesh.old
    if obstacle == "dead member":
        other.crash()
    else:
        meta = structs.replace(other._build_meta(), stopping=None)
        replace_method(other, "_build_meta", lambda: meta)
    mesh.world.clock.run_for(10.0)
    mesh.stop_nodes([stopping])
    assert all(stopping.name in node.core.leases.electorates.newest_members for node in rest)


def test_a_rival_grant_is_merged_only_if_it_is_reported_twice() -> None:
    mesh = Replacement(1, size=3)
    node, peer, _ = mesh.old
    rival = Promise(f"{LOCK_PREFIX}0", (99, "rival", 0), (99, "rival", 0), LOCK_TTL)
    reply = ElectorateSync(1, asks=False, maps=[], settled=True, promises=[rival])
    held = node.core.leases.voter.promises[rival.name].grant
    for expected in (held, (99, "", 0)):
        node.core.leases.handle_message(peer.name, reply, node.now)
        assert node.core.leases.voter.promises[rival.name].grant == expected


@pytest.mark.parametrize("end", ["released", "expired"])
def test_a_restart_revives_no_former_holder(end: str) -> None:
    mesh = Replacement(1, size=5)
    world = mesh.world
    asking, first, second, *_ = mesh.old
    ttl = 600.0 if end == "released" else 10.0

    def win_lease(kind: str, slot: int, token: LeaseToken) -> LeaseToken:
        results: list[LeaseResult] = []
        name = f"{LOCK_PREFIX}other/{slot}"
        asking.core.leases.propose_lease(kind, name, slot, token, results.append, ttl=ttl, now=asking.now)
        asking.flush()
        world.clock.run_for(0.1)
        assert results[0].won
        return results[0].token

    tokens = [win_lease("take", slot, (0, "alice", 0)) for slot in range(SLOTS)]
    mesh.stop_nodes([first])
    if end == "released":
        for slot, token in enumerate(tokens):
            win_lease("release", slot, token)
    else:
        world.clock.run_for(1.5 * ttl)
    mesh.start_nodes([first])
    world.wait_until(30.0, checkers.voters_agree)
    mesh.stop_nodes([second])
    for slot in range(SLOTS):
        win_lease("take", slot, (0, "bob", 0))
