"""Gives each node a colour, by which dashboards tell the nodes apart.

A node picks its colour once it has met the members, keeps it in its data directory, and announces it by gossip.
If two nodes have the same colour while another is free, the node that picked later picks again.
"""

import contextlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import msgspec

from collect_node.schema.cluster import NODE_COLOURS
from gossip.identity import NodeId
from gossip.member import ColourClaim, Member, MemberState
from node.base.clock import read_wall_ms
from state.storage.durable import replace_file

COLOUR_FILE = "colour"


def assign_colours(members: Mapping[NodeId, Member], *, newcomer: NodeId | None = None) -> dict[NodeId, int]:
    """Return the colour of each member that has not left.

    Members that announce no colour get the least used ones, in the order of their ids.

    Args:
        members: All known members. The colours of those that have left are given away last, because they may return.
        newcomer: A member that gets its colour after all others, whatever it announces.

    """
    colours: dict[NodeId, int] = {}
    reserved = set()
    without_colour = []
    for node, member in sorted(members.items()):
        claim = member.meta.colour
        if member.state is MemberState.LEFT:
            if claim:
                reserved.add(claim.number)
        elif claim and node != newcomer:
            colours[node] = claim.number % NODE_COLOURS
        else:
            without_colour.append(node)

    uses = Counter(colours.values())
    for node in sorted(without_colour, key=lambda node: node == newcomer):
        colours[node] = min(range(NODE_COLOURS), key=lambda colour: (uses[colour], colour in reserved))
        uses[colours[node]] += 1
    return colours


class OwnColour:
    """Picks and stores the colour of this node.

    Attributes:
        claim: The colour to announce. Unset until the node has picked one.

    """

    def __init__(self, me: NodeId, data_dir: Path, *, is_new_node: bool) -> None:
        self._me = me
        self._path = data_dir / COLOUR_FILE
        self._is_new_node = is_new_node
        self.claim: ColourClaim | msgspec.UnsetType = msgspec.UNSET
        with contextlib.suppress(OSError, ValueError):  # the node picks a colour again
            self.claim = msgspec.json.decode(self._path.read_bytes(), type=ColourClaim)

    def update_claim(self, members: Mapping[NodeId, Member]) -> None:
        """Pick a colour if this node has none, or if another member had it first and a free one is left."""
        if not self.claim:
            # An upgraded node keeps the colour in which the others have shown it so far.
            colours = assign_colours(members, newcomer=self._me if self._is_new_node else None)
            if self._me in colours:
                self._store_claim(colours[self._me])
        elif any(self._must_yield_to(member, self.claim) for member in members.values()):
            colours = assign_colours(members, newcomer=self._me)
            colour = colours.pop(self._me, None)
            if colour is not None and colour not in colours.values():
                self._store_claim(colour)

    def _must_yield_to(self, member: Member, own: ColourClaim) -> bool:
        """Check whether another member has picked the same colour earlier. In the same second, the lower id wins."""
        other = member.meta.colour
        if not other or member.id == self._me or member.state is MemberState.LEFT:
            return False
        return other.number == own.number and (other.picked_at, member.id) < (own.picked_at, self._me)

    def _store_claim(self, colour: int) -> None:
        self.claim = ColourClaim(colour, read_wall_ms() // 1000)
        with contextlib.suppress(OSError):  # the node's health check reports disk problems
            replace_file(self._path, msgspec.json.encode(self.claim))
