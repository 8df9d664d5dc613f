"""What an operator should know about members and copies.

A node that leaves may come back. Until an operator forgets it, it still counts as a voter for locks and for tasks
that pause during a network partition.
"""

from collections import Counter
from collections.abc import Iterable

from structlog import get_logger

from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from gossip.member import State
from node.core.machine import Core
from sharding.slots import slot_in
from state.replication.copies import MissingCopies

log = get_logger(__name__)


def absent(core: Core) -> list[NodeId]:
    """Members that have left, or that gossip has forgotten, and that still count for majorities."""
    maps, members = core.leases.maps, core.ownership.members
    counted = maps.members - maps.forgotten - {core.me}
    return sorted(node for node in counted if node not in members or members[node].state is State.LEFT)


def absent_concerns(core: Core) -> list[Concern]:
    """One concern for each absent member."""
    members = core.ownership.members
    return [
        Concern(
            id=f"left {node}",
            what=f"node {f'{members[node].meta.name} ({node})' if node in members else node} has left",
            effect="it still counts for the majorities of locks",
            remedy=f"start it again, or if it is gone for good: `collect drain {ref_of(core, node)} --forget`",
        )
        for node in absent(core)
    ]


def ref_of(core: Core, node: NodeId) -> str:
    """What to call the node in a command: its name, or its id if others have the same name."""
    members = core.ownership.members
    names = [member.meta.name for member in members.values()]
    return members[node].meta.name if node in members and names.count(members[node].meta.name) == 1 else node


LASTING = 2
"""Consecutive checks, a few seconds apart, before a shortage is logged. A new member briefly lacks copies."""


def shortage_concerns(core: Core, reports: Iterable[MissingCopies]) -> list[Concern]:
    """Concerns about missing copies, built from the reports of all nodes that answered."""
    slots, dead, copying = 0, Counter[NodeId](), Counter[NodeId]()
    for report in reports:
        slots += report.slots
        dead.update(report.dead)
        copying.update(report.copying)
    if not slots:
        return []
    what = f"{slots:,} slots with data have fewer than {core.copies.wanted(slot_in(core.config.region, 0))} copies"
    said = [_missed(core, node, count) for node, count in sorted(dead.items())]
    said += [f"{count:,} are being copied to node {_name(core, node)}" for node, count in sorted(copying.items())]
    return [Concern(id="copies", what=what, effect="; ".join(said))]


class CopyWatch:
    """Logs when slots of this node have too few copies, and when they have them again."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._checks = 0

    def check(self) -> None:
        short = self._core.copies.short()
        if short.slots:
            self._checks += 1
            if self._checks == LASTING:
                names = sorted(_name(self._core, node) for node in short.dead)
                log.warning("slots have fewer copies than they should", slots=short.slots, dead=", ".join(names))
            return
        if self._checks >= LASTING:
            log.info("all slots have their copies again")
        self._checks = 0


def _missed(core: Core, node: NodeId, count: int) -> str:
    """How long the mesh waits for the dead node before it makes other copies."""
    name, left = _name(core, node), 0.0
    member = core.ownership.members.get(node)
    if member is not None and member.state is State.DEAD:
        left = max(0.0, member.since + core.config.ownership.replace_after - core.now)
    wait = f"other copies are made in {left / 60:.0f} min"
    return f"{count:,} had a copy on dead node {name}: {wait}, or at once with `collect drain {name} --forget`"


def _name(core: Core, node: NodeId) -> str:
    member = core.ownership.members.get(node)
    return member.meta.name if member is not None else node
