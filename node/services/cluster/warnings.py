"""What an operator should know about members and copies.

A node that leaves may come back. Until an operator forgets it, it still counts as a voter for locks and for tasks
that pause during a network partition.
"""

from collections import Counter
from collections.abc import Iterable

from structlog import get_logger

from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.machine import Core
from sharding.slots import make_slot
from state.replication.copies import MissingCopies

log = get_logger(__name__)


def list_absent_nodes(core: Core) -> list[NodeId]:
    """List members that have left, or that gossip has forgotten, and that still count for majorities."""
    maps, members = core.leases.electorates, core.ownership.members
    counted = maps.members - maps.forgotten - {core.me}
    return sorted(node for node in counted if node not in members or members[node].state is MemberState.LEFT)


def list_absence_concerns(core: Core) -> list[Concern]:
    members = core.ownership.members
    return [
        Concern(
            id=f"left {node}",
            what=f"node {f'{members[node].meta.name} ({node})' if node in members else node} has left",
            effect="it still counts for the majorities of locks",
            remedy=f"start it again, or if it is gone for good: `collect drain {format_node_ref(core, node)} --forget`",
        )
        for node in list_absent_nodes(core)
    ]


def format_node_ref(core: Core, node: NodeId) -> str:
    """Return what to call the node in a command: its name, or its id if others have the same name."""
    members = core.ownership.members
    names = [member.meta.name for member in members.values()]
    return members[node].meta.name if node in members and names.count(members[node].meta.name) == 1 else node


CHECKS_BEFORE_WARNING = 2
"""Consecutive checks, a few seconds apart, before a shortage is logged. A new member briefly lacks copies."""


def list_shortage_concerns(core: Core, reports: Iterable[MissingCopies]) -> list[Concern]:
    """Build the concerns about missing copies from the reports of all nodes that answered."""
    slots, dead, copying = 0, Counter[NodeId](), Counter[NodeId]()
    for report in reports:
        slots += report.slots
        dead.update(report.dead)
        copying.update(report.copying)
    if not slots:
        return []
    copies = core.copies.get_target_copies(make_slot(core.config.region, 0))
    what = f"{slots:,} slots with data have fewer than {copies} copies"
    details = [_describe_lost_copies(core, node, count) for node, count in sorted(dead.items())]
    for node, count in sorted(copying.items()):
        details.append(f"{count:,} are being copied to node {_get_node_name(core, node)}")
    return [Concern(id="copies", what=what, effect="; ".join(details))]


class CopyWatch:
    """Logs when slots of this node have too few copies, and when they have them again."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._checks = 0

    def check(self) -> None:
        short = self._core.copies.count_missing_copies()
        if short.slots:
            self._checks += 1
            if self._checks == CHECKS_BEFORE_WARNING:
                names = sorted(_get_node_name(self._core, node) for node in short.dead)
                log.warning("slots have fewer copies than they should", slots=short.slots, dead=", ".join(names))
            return
        if self._checks >= CHECKS_BEFORE_WARNING:
            log.info("all slots have their copies again")
        self._checks = 0


def _describe_lost_copies(core: Core, node: NodeId, count: int) -> str:
    """Say how long the mesh waits for the dead node before it makes other copies."""
    name, left = _get_node_name(core, node), 0.0
    member = core.ownership.members.get(node)
    if member is not None and member.state is MemberState.DEAD:
        left = max(0.0, member.since + core.config.ownership.replace_after - core.now)
    wait = f"other copies are made in {left / 60:.0f} min"
    return f"{count:,} had a copy on dead node {name}: {wait}, or at once with `collect drain {name} --forget`"


def _get_node_name(core: Core, node: NodeId) -> str:
    member = core.ownership.members.get(node)
    return member.meta.name if member is not None else node
