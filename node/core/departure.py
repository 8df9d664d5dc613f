"""Decides when a node that may never return has finished its work, and has handed over its data and its vote.

A node cannot know whether SIGTERM means a restart or the end of its host. So it announces `Meta.stopping`, and all
nodes place the slots and choose the voters as they would after its exit. It waits only for what the others could not
repair without it, and not at all if no other node stays.

A stop has two phases. While the node *finishes*, it stays ready, and so remains the steward of each slot until the open
requests of that slot's jobs have ended, here and on other nodes. No other node can lease these tasks meanwhile. Then it
drains what is left, and is no longer ready.
"""

from typing import NamedTuple

from node.core.machine import Core

FINISH_TIMEOUT = 16.0
"""Seconds from the start of a stop for which open requests and function calls may go on."""
REPORT_TIMEOUT = 3.0
"""Seconds for which a node then waits until the stewards have confirmed its last reports."""
HANDOVER_TIMEOUT = 18.0
"""Seconds from the start of a stop for which a node waits at most for its handover.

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


def begin_finishing(core: Core) -> None:
    """Begin the first phase. The caller must gossip the node's new `Meta`."""
    core.copies.stopping = True
    core.executor.finish_jobs()
    core.steward.hand_over_all_slots(grace=FINISH_TIMEOUT)


def has_running_jobs(core: Core) -> bool:
    """Check whether a job still runs here, or runs elsewhere for a slot that this node is about to hand over."""
    return bool(core.executor.running_count) or core.steward.handovers.is_waiting


def find_pending_handover(core: Core) -> PendingHandover | None:
    """Return what a stopping node still waits for; None if it may exit."""
    members = core.ownership.members
    others = [members[node].meta for node in core.ownership.get_live_nodes() - {core.me}]
    if not any(meta.weight and not meta.stopping for meta in others):
        return None
    is_announced = members[core.me].meta.stopping
    pending = PendingHandover(len(core.copies.list_unsafe_slots()), not is_announced or core.leases.is_handing_over)
    return pending if any(pending) else None
