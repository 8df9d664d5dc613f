"""A mesh of which only the voting is real, so that it can have hundreds of nodes. Messages arrive at once."""

import random
from collections import Counter, deque

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from node.core.protocol import messages
from node.core.protocol.effects import SavePromises
from node.core.protocol.leases import ElectorateState
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from state.replication.messages import Send

STEP = 0.25


def make_member(name: NodeId, *, weight: float = 1.0, stopping: bool = False) -> Member:
    return Member(name, Boot(1), 0, MemberState.ALIVE, name, Meta(name=name, weight=weight, stopping=stopping), 0.0)


class VoterMesh:
    """The voters of a settled mesh, from which a node has gone before.

    `lists`: the messages with lists that each node has sent. `bytes`: the size of all its messages.
    """

    def __init__(self, names: list[NodeId], *, loss: float = 0.0) -> None:
        self.rng, self.now, self.loss = random.Random(1), 0.0, loss
        self.members = {name: make_member(name) for name in names}
        self.lists, self.bytes = Counter[NodeId](), Counter[NodeId]()
        self.news_at: dict[NodeId, float] = {}
        self.nodes: dict[NodeId, QuorumLeases] = {}
        for name in names:
            self.add_node(name, ElectorateState([[(node, 1.0, "") for node in names]], True, forgotten=["gone"]))

    def add_node(self, name: NodeId, state: ElectorateState | None = None) -> None:
        self.members[name] = make_member(name)
        self.nodes[name] = node = QuorumLeases(
            name, Boot(1), LeaseConfig(stable_after=3.0), replicas=3, slots=4, rng=self.rng
        )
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
            self._take_step()

    def run_for(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP)):
            self._take_step()

    def _take_step(self) -> None:
        self.now += STEP
        for name, node in self.nodes.items():
            if name in self.news_at and self.now >= self.news_at[name]:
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
                    self.lists[node.me] += has_lists
                    self.bytes[node.me] += len(messages.encode_message(effect.message))
                    self.nodes[effect.to].handle_message(node.me, effect.message, self.now)
                    busy.append(self.nodes[effect.to])
