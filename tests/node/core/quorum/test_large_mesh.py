"""A change of voters among many nodes, all of them real: it completes, and no node sends the lists to all others."""

import random
from collections import Counter, deque

import pytest
from msgspec.structs import replace

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL
from node.core.protocol import messages
from node.core.protocol.effects import SavePromises
from node.core.protocol.leases import ElectorateState, Promise
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from state.replication.messages import Send

SIZE = 40
STEP = 0.25
NAMES = [NodeId(f"{number:016x}") for number in range(SIZE + 1)]
*FOUNDERS, NEWCOMER = NAMES


def make_member(name: NodeId, *, weight: float = 1.0, stopping: bool = False) -> Member:
    return Member(name, Boot(1), 0, MemberState.ALIVE, name, Meta(name=name, weight=weight, stopping=stopping), 0.0)


class VoterMesh:
    """The voters of a settled mesh, from which a node has gone before. `lists`: messages with lists, by sender."""

    def __init__(self, names: list[NodeId], *, outdated: frozenset[NodeId] = frozenset(), loss: float = 0.0) -> None:
        self.rng, self.now, self.outdated, self.loss = random.Random(1), 0.0, outdated, loss
        self.members = {name: make_member(name) for name in names}
        self.lists = Counter[NodeId]()
        self.news_at: dict[NodeId, float] = {}
        self.nodes: dict[NodeId, QuorumLeases] = {}
        for name in names:
            self.add_node(name, ElectorateState([[(node, 1.0, "") for node in names]], True, forgotten=["gone"]))

    def add_node(self, name: NodeId, state: ElectorateState | None = None) -> None:
        self.members[name] = make_member(name)
        self.nodes[name] = node = QuorumLeases(
            name, Boot(1), LeaseConfig(stable_after=3.0), replicas=3, slots=4, rng=self.rng,
            get_peer_protocol=lambda peer: OLDEST_PROTOCOL if self.outdated & {name, peer} else PROTOCOL,
        )  # fmt: skip
        if state is not None:
            node.electorates.load_state(state)
        node.update_members(self.members, self.now)

    def spread_members(self, seconds: float) -> None:
        """Let each node learn of the current members at its own time."""
        self.news_at = {name: self.now + self.rng.uniform(0, seconds) for name in self.nodes}

    def run_until_voters_are(self, voters: list[NodeId], seconds: float) -> None:
        deadline = self.now + seconds
        while not all(self._has_voters(node, voters) for node in self.nodes.values()):
            assert self.now < deadline
            self.now += STEP
            for name, node in self.nodes.items():
                if self.now >= self.news_at.get(name, deadline + 1):
                    del self.news_at[name]
                    node.update_members(self.members, self.now)
                node.tick(self.now)
            self._deliver_messages()

    def _has_voters(self, node: QuorumLeases, voters: list[NodeId]) -> bool:
        return not node.electorates.needs_confirmation and node.electorates.members == set(voters)

    def _deliver_messages(self) -> None:
        busy = deque(self.nodes.values())
        while busy:
            node = busy.popleft()
            for effect in node.flush():
                if isinstance(effect, SavePromises):
                    node.on_promises_saved(effect.serial)
                    busy.append(node)
                elif isinstance(effect, Send) and effect.to in self.nodes and self.rng.random() >= self.loss:
                    has_lists = isinstance(effect.message, messages.ElectorateSync)
                    assert has_lists or not self.outdated & {node.me, effect.to}
                    self.lists[node.me] += has_lists
                    self.nodes[effect.to].handle_message(node.me, effect.message, self.now)
                    busy.append(self.nodes[effect.to])


@pytest.mark.parametrize("change", ["join", "drain", "stop"])
def test_no_node_sends_lists_to_more_than_a_few_others(change: str) -> None:
    mesh = VoterMesh(FOUNDERS)
    first, *others = FOUNDERS
    if change == "join":
        mesh.add_node(NEWCOMER)
    else:
        mesh.members[first] = make_member(first, weight=float(change == "stop"), stopping=change == "stop")
    mesh.spread_members(0.5)
    mesh.run_until_voters_are(NAMES if change == "join" else others, seconds=6.0)
    assert max(mesh.lists.values()) <= SIZE / 4


@pytest.mark.parametrize("outdated", [0, 3])
def test_a_join_completes_despite_losses_and_nodes_of_the_previous_version(outdated: int) -> None:
    mesh = VoterMesh(FOUNDERS[:20], outdated=frozenset(FOUNDERS[:outdated]), loss=0.2)
    mesh.nodes[FOUNDERS[5]].voter.merge_promises([Promise("slot/1", (7, "a", 1))], 0.0)
    mesh.add_node(NEWCOMER)
    mesh.spread_members(2.0)
    mesh.run_until_voters_are([*FOUNDERS[:20], NEWCOMER], seconds=15.0)
    assert {node.voter.get_promised_epoch("slot/1") for node in mesh.nodes.values()} == {7}
    assert mesh.nodes[NEWCOMER].electorates.forgotten == {"gone"}


def test_what_only_one_node_knows_reaches_all() -> None:
    """An operator has forgotten a voter that gossip no longer lists."""
    mesh = VoterMesh(FOUNDERS[:20])
    first, *others = FOUNDERS[:20]
    del mesh.nodes[first], mesh.members[first]
    for node in mesh.nodes.values():
        node.update_members(mesh.members, mesh.now)
    mesh.nodes[others[0]].forget_nodes(frozenset([first]))
    mesh.run_until_voters_are(others, seconds=15.0)


@pytest.mark.parametrize("unknown", ["versions", "status_hash", ""])
def test_an_answer_with_an_unknown_hash_confirms_nothing(unknown: str) -> None:
    me, peer = FOUNDERS[:2]
    mesh = VoterMesh([me, peer])
    node = mesh.nodes[me]
    node.update_members(mesh.members | {peer: make_member(peer, weight=2.0)}, 0.0)
    node.tick(5.0)
    node.on_promises_saved(1_000)
    (query,) = [effect.message for effect in node.flush() if isinstance(effect, Send)]
    assert isinstance(query, messages.ElectorateDigest)

    answer = replace(query, asks=False)
    if unknown == "versions":
        answer = replace(answer, versions=[b"unknown!", *answer.versions])
    elif unknown == "status_hash":
        answer = replace(answer, status_hash=b"unknown!")
    node.handle_message(peer, answer, 5.0)
    assert node.electorates.needs_confirmation == bool(unknown)
    sent = [type(effect.message) for effect in node.flush() if isinstance(effect, Send)]
    assert sent == ([messages.ElectorateSync] if unknown else [])
