"""Many machines on a bad network: what they come to believe, and what they must never believe.

Every event in every run is checked against I14 (`BeliefOrder` in tests.sim.membership); I13 is
`GossipMesh.has_converged`.
"""

from functools import partial

import pytest

from gossip.config import SwimConfig
from gossip.effects import Retire, SetAddress, SetMeta
from gossip.identity import NodeId
from gossip.member import MemberState, Meta
from tests.sim.membership import GossipMesh
from tests.sim.membership_figures import Figures, build_settled_mesh, measure_crash
from tests.sim.network import Link

LOCAL = SwimConfig.local()
LOSSY_LINK = Link(delay=(0.0005, 0.01), loss=0.02, duplication=0.05, reorder=0.1)


def make_mesh(
    n: int, seed: int, *, config: SwimConfig = LOCAL, link: Link | None = None, logged: bool = False
) -> GossipMesh:
    print(f"n={n} seed={seed}")
    mesh = GossipMesh(seed, config=config, link=link, logged=logged)
    mesh.add_nodes(n)
    mesh.run_until_converged(60 * config.probe_interval)
    return mesh


def split_addresses(mesh: GossipMesh) -> tuple[list[str], list[str]]:
    addresses = [mesh.addresses[node] for node in sorted(mesh.live)]
    return addresses[::2], addresses[1::2]


@pytest.mark.parametrize("seed", range(10))
def test_all_nodes_come_to_know_each_other_through_one(seed: int) -> None:
    mesh = make_mesh(12, seed, link=LOSSY_LINK)
    assert mesh.buried == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_halves_that_buried_each_other_meet_again(seed: int) -> None:
    n = 2 + seed % 8
    mesh = make_mesh(n, seed)
    left, right = split_addresses(mesh)
    mesh.network.split(left, right)
    mesh.clock.run_for(20)
    for node in mesh.live:
        assert len(mesh.get_live_states(node)) in (len(left), len(right)), "each half has buried the other"
    mesh.network.heal()
    mesh.run_until_converged(60)


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(10))
def test_one_cut_off_from_all_others_comes_back(seed: int) -> None:
    mesh = make_mesh(7, seed, link=LOSSY_LINK)
    lone = mesh.addresses[NodeId("n3")]
    mesh.network.isolate(lone, mesh.network.names)
    mesh.clock.run_for(20)
    assert list(mesh.get_live_states(NodeId("n3"))) == ["n3"]
    mesh.network.heal()
    mesh.run_until_converged(60)


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(10))
def test_a_one_way_cut_between_two_buries_nobody(seed: int) -> None:
    mesh = make_mesh(6, seed)
    mesh.network.cut(mesh.addresses[NodeId("n1")], mesh.addresses[NodeId("n2")])
    mesh.clock.run_for(30)
    assert mesh.buried == []
    assert mesh.has_converged(), "the others ask for them, and answer for them"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_bridge_node_keeps_both_sides_together(seed: int) -> None:
    mesh = make_mesh(7, seed)
    names = mesh.network.names
    mesh.network.bridge(names[:3], names[3], names[4:])
    mesh.clock.run_for(30)
    mesh.network.heal()
    mesh.run_until_converged(60)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_flapping_ends_in_agreement(seed: int) -> None:
    mesh = make_mesh(6, seed, link=LOSSY_LINK)
    mesh.network.flap(split_addresses(mesh), period=3.0, until=mesh.clock.now + 20)
    mesh.clock.run_for(25)
    mesh.run_until_converged(60)


@pytest.mark.parametrize("seed", range(20))
def test_a_restart_before_its_death_was_known_is_a_new_boot_everywhere_at_once(seed: int) -> None:
    mesh = make_mesh(5, seed)
    node = NodeId("n2")
    mesh.restart_node(node, address="moved:9" if seed % 2 else None)

    def old() -> bool:
        members = [mesh.get_member(observer, node) for observer in mesh.live]
        return any(member is None or member.boot != 2 or member.address != mesh.addresses[node] for member in members)

    mesh.clock.run_while(old, limit=3)
    assert not old()
    mesh.run_until_converged(10)
    assert mesh.conflicts == []
    assert not [seen for seen in mesh.changes if seen.changed.member.state is MemberState.DEAD]


@pytest.mark.parametrize("seed", range(5))
def test_a_crashed_node_is_dead_to_all_and_one_that_left_is_left_to_all(seed: int) -> None:
    mesh = make_mesh(6, seed, link=LOSSY_LINK)
    mesh.crash_node(NodeId("n1"))
    mesh.leave(NodeId("n2"))
    mesh.run_until_converged(30)
    for observer in mesh.live:
        states = {member.id: member.state for member in mesh.live[observer].swim.members.values()}
        assert states[NodeId("n1")] is MemberState.DEAD
        assert states[NodeId("n2")] is MemberState.LEFT
    mesh.clock.run_for(30)
    mesh.start_node(NodeId("n1"), contacts=[(NodeId("n4"), "n4:1")])
    mesh.start_node(NodeId("n2"), contacts=[(NodeId("n5"), "n5:1")])
    mesh.run_until_converged(10)


@pytest.mark.parametrize("seed", range(5))
def test_a_whole_mesh_restarts_from_its_stored_contacts(seed: int) -> None:
    mesh = make_mesh(6, seed)
    stored = {node: mesh.crash_node(node) for node in sorted(mesh.live)}
    mesh.clock.run_for(100)
    for node, contacts in stored.items():
        mesh.start_node(node, contacts=contacts)
        mesh.clock.run_for(5)
    mesh.run_until_converged(30)


@pytest.mark.parametrize("seed", range(5))
def test_a_change_of_facts_reaches_everybody(seed: int) -> None:
    mesh = make_mesh(8, seed, link=LOSSY_LINK, logged=True)
    node = NodeId("n5")
    changed = Meta(name="renamed", ready=False)
    mesh.send_event(node, SetMeta(changed))
    mesh.network.unregister(mesh.addresses[node])
    mesh.addresses[node] = "n5:2"
    mesh._names["n5:2"] = node
    station = mesh.live[node]
    mesh.network.register("n5:2", lambda source, payload: mesh._on_packet(station, source, payload))
    station.address = "n5:2"
    mesh.send_event(node, SetAddress("n5:2"))

    def stale() -> bool:
        beliefs = [mesh.get_member(observer, node) for observer in mesh.live]
        return any(member is None or (member.meta, member.address) != (changed, "n5:2") for member in beliefs)

    mesh.clock.run_while(stale, limit=20)
    assert not stale()
    assert mesh.conflicts == []


@pytest.mark.parametrize("seed", range(3))
def test_two_nodes_with_one_key_are_reported_on_both_sides(seed: int) -> None:
    mesh = make_mesh(5, seed)
    original = mesh.live[NodeId("n1")]
    double = mesh.start_node(NodeId("n1"), address="double:1", boot=1, contacts=[(NodeId("n2"), "n2:1")])
    assert double.swim.members[NodeId("n1")].boot == original.swim.members[NodeId("n1")].boot
    mesh.clock.run_for(30)
    addresses = {conflict.addresses for observer, conflict in mesh.conflicts if observer == "n1"}
    assert ("n1:1", "double:1") in addresses
    assert ("double:1", "n1:1") in addresses
    assert [observer for observer, _ in mesh.conflicts if observer != "n1"]


@pytest.mark.parametrize(("n", "frozen", "running"), [(100, 8.0, 1.0), (40, 5.0, 1.0), (40, 2.0, 0.5), (40, 20.0, 2.0)])
@pytest.mark.slow
@pytest.mark.campaign("100-*", "40-5.0-1.0")
def test_frozen_members_never_bury_healthy_ones(n: int, frozen: float, running: float) -> None:
    mesh = build_settled_mesh(n, 1, SwimConfig.lan(), Link())
    victims = [NodeId(f"n{number}") for number in range(n // 5)]

    def freeze(node: NodeId) -> None:
        mesh.freeze_node(node)
        mesh.clock.call_later(frozen, partial(thaw, node))

    def thaw(node: NodeId) -> None:
        mesh.thaw_node(node)
        mesh.clock.call_later(running, partial(freeze, node))

    for node in victims:
        mesh.clock.call_later(mesh.rng.random() * frozen, partial(freeze, node))
    mesh.clock.run_for(60)
    dead = [seen.changed.member.id for seen in mesh.changes if seen.changed.member.state is MemberState.DEAD]
    assert set(dead) <= set(victims)
    silence_is_death = frozen > mesh.config.suspicion_bounds(n)[0]
    assert bool(dead) is silence_is_death


@pytest.mark.slow
def test_plain_loss_of_a_twentieth_buries_nobody() -> None:
    mesh = build_settled_mesh(20, 3, SwimConfig.lan(), Link(loss=0.05))
    mesh.clock.run_for(600)
    assert mesh.buried == []


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_plain_loss_of_a_quarter_makes_few_suspicions(seed: int) -> None:
    """Each is news for all: where one probe in seven ended so, a thousand members could not carry them."""
    print(f"seed={seed}")
    mesh = build_settled_mesh(20, seed, SwimConfig.lan(), Link(loss=0.25))
    mesh.clock.run_for(60)
    refuted = sum(mesh.live[node].swim.members[node].incarnation & 0xFFFFFFFF for node in mesh.live)
    assert refuted <= 0.02 * 20 * 60
    assert mesh.buried == []


@pytest.mark.slow
@pytest.mark.parametrize(("n", "suspected", "dead", "known"), [(3, 1.8, 5.8, 6.0), (10, 1.9, 5.9, 6.2)])
def test_a_crash_is_detected_within_the_documented_times(n: int, suspected: float, dead: float, known: float) -> None:
    figures = Figures()
    for seed in range(40):
        measure_crash(build_settled_mesh(n, seed, SwimConfig.lan(), Link()), figures)
    means = [sum(values) / len(values) for values in (figures.suspected, figures.dead, figures.known)]
    assert means == pytest.approx([suspected, dead, known], abs=0.35)


@pytest.mark.costly
def test_the_same_seed_gives_the_same_history() -> None:
    def digest(seed: int) -> str:
        mesh = make_mesh(8, seed, link=LOSSY_LINK, logged=True)
        mesh.crash_node(NodeId("n3"))
        mesh.network.split(*split_addresses(mesh))
        mesh.clock.run_for(10)
        mesh.network.heal()
        mesh.restart_node(NodeId("n4"), address="moved:1")
        mesh.clock.run_for(20)
        return mesh.network.hash_log()

    assert digest(1) == digest(1)
    assert digest(1) != digest(2)


def list_believed_states(mesh: GossipMesh, node: NodeId) -> set[MemberState]:
    return {mesh.live[observer].swim.members[node].state for observer in mesh.live if observer != node}


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(10))
def test_a_dead_member_that_is_retired_has_left_for_all_and_may_join_anew(seed: int) -> None:
    mesh = make_mesh(6, seed, link=LOSSY_LINK)
    gone = NodeId("n1")
    mesh.send_event(NodeId("n2"), Retire(gone))
    assert list_believed_states(mesh, gone) == {MemberState.ALIVE}, "who lives is not retired"
    contacts = mesh.crash_node(gone)
    mesh.run_until_converged(30)
    late = NodeId("n5")
    mesh.network.isolate(mesh.addresses[late], mesh.network.names)
    mesh.send_event(NodeId("n2"), Retire(gone))
    mesh.clock.run_for(5)
    mesh.network.heal()
    mesh.run_until_converged(60)
    mesh.clock.run_for(30)
    assert list_believed_states(mesh, gone) == {MemberState.LEFT}
    mesh.start_node(gone, contacts=contacts)
    mesh.run_until_converged(30)
    assert list_believed_states(mesh, gone) == {MemberState.ALIVE}


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(10))
def test_a_retired_member_that_was_only_cut_off_refutes_it(seed: int) -> None:
    mesh = make_mesh(5, seed)
    lone = NodeId("n3")
    mesh.network.isolate(mesh.addresses[lone], mesh.network.names)
    mesh.clock.run_for(20)
    mesh.send_event(NodeId("n1"), Retire(lone))
    mesh.clock.run_for(5)
    assert MemberState.LEFT in list_believed_states(mesh, lone)
    mesh.network.heal()
    mesh.run_until_converged(60)
    assert list_believed_states(mesh, lone) == {MemberState.ALIVE}
