"""Decides when a node that may never return has handed over its data and its vote.

A node cannot know whether SIGTERM means a restart or the end of its host. So it announces `Meta.stopping`, and all
nodes place the slots and choose the voters as they would after its exit. It waits only for what the others could not
repair without it, and not at all if no other node stays.
"""

from typing import NamedTuple

from node.core.machine import Core

HANDOVER_TIMEOUT = 18.0
"""Seconds that a stopping node waits at most for its handover.

With the other steps of a stop, this fits into the 30 s that the files in `examples/deploy` allow.
"""


class PendingHandover(NamedTuple):
    """What a stopping node still has to hand over.

    Attributes:
        slots: The number of slots that lack copies on the nodes that stay.
        vote: Whether a change of voters still needs this node.

    """

    slots: int
    vote: bool


def find_pending_handover(core: Core) -> PendingHandover | None:
    """Return what a stopping node still waits for; None if it may exit."""
    members = core.ownership.members
    others = [members[node].meta for node in core.ownership.get_live_nodes() - {core.me}]
    if not any(meta.weight and not meta.stopping for meta in others):
        return None
    is_announced = members[core.me].meta.stopping
    pending = PendingHandover(len(core.copies.list_unsafe_slots()), not is_announced or core.leases.is_handing_over)
    return pending if any(pending) else None
