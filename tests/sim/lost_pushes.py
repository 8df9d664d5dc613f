"""I10: in a quiet mesh, the replicas of a region agree within a second of a write, even if its push is lost."""

from collections.abc import Collection
from typing import TYPE_CHECKING

from gossip.identity import NodeId
from node.core.protocol.messages import ReplicaMessage
from state.facts import CommandFact, make_fact_key
from tests.sim.node import SimNode
from tests.sim.patching import replace_method

if TYPE_CHECKING:
    from tests.sim.world import World

AGREEMENT_SECONDS = 1.0
QUIET_SECONDS = 1.0
"""Seconds in which the replicas confirm the previous write to each other."""


def check_lost_pushes(world: "World") -> None:
    """Lose both pushes of some writes, and one push of others whose author is then silent."""
    for author, slot in list_used_slots(world)[:3]:
        peers = author.core.replicator.list_peers(slot)
        check_agreement(world, author, slot, missed=peers)
        if len(peers) > 1:
            check_agreement(world, author, slot, missed=peers[-1:], is_author_silent=True)


def list_used_slots(world: "World") -> list[tuple[SimNode, int]]:
    """List the slots that have data, each with a replica."""
    return [
        (node, slot)
        for node in world.members
        for slot, ledger in sorted(node.core.replicator.ledgers.items())
        if ledger.heads and node.name in node.core.ownership.placement.get_replicas(slot)
    ]


def _send_only_urgent_digests(node: SimNode) -> None:
    """In a large mesh, routine digests and those that go with strays seldom reach the peer that matters."""
    schedule = node.core.replicator.sync_schedule
    schedule._routine_digests = 0
    schedule._strays_active_until.clear()
    replace_method(schedule, "activate_strays", lambda _peer, _now: None)


def check_agreement(
    world: "World",
    author: SimNode,
    slot: int,
    *,
    missed: Collection[NodeId],
    is_author_silent: bool = False,
    does_author_die: bool = False,
) -> None:
    """Write a command for no task, which causes no further write. The push does not reach the nodes `missed`.

    is_author_silent: nor does any later message of its core.
    """
    for node in world.members:
        _send_only_urgent_digests(node)
    world.clock.run_for(QUIET_SECONDS)

    send = author.send

    def send_to_others(to: NodeId, message: ReplicaMessage) -> None:
        if to not in missed:
            send(to, message)

    replace_method(author, "send", send_to_others)
    writer = author.core.writer
    ledger = author.core.replicator.ledgers[slot]
    key = make_fact_key("w", "nothing", ledger.heads.get(writer, 0), writer)
    author.write(slot, [(None, key, CommandFact(1, "resume", author.wall, []))])
    author.flush()
    written = ledger.heads[writer]
    if does_author_die:
        author.crash()
    if not is_author_silent:
        replace_method(author, "send", send)

    world.clock.run_for(AGREEMENT_SECONDS)
    replace_method(author, "send", send)
    for node in world.members:
        if node.name in missed:
            head = node.core.replicator.ledgers[slot].heads.get(writer, 0)
            assert head >= written, f"I10: a second after a lost push, {node.name} lacks a write in slot {slot}"
