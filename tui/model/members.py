"""Decides the state and the colour of each node, and who has the slots of a region. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from collect_node.plurals import format_count
from collect_node.region_status import choose_node_state
from collect_node.schema.cluster import NODE_COLOURS, Cluster, Node, NodePlacement, Region
from tui.model.snapshot import Snapshot

LOW_DISK_SHARE = 0.1
HIGH_CPU_SHARE = 0.9
ANSWERING_STATES = ("alive", "draining", "paused", "not ready")
"""The states of `choose_state` in which the load of a node is current."""


def choose_state(node: Node, cluster: Cluster) -> str:
    """Return the word for a node. It is "silent" if it does not answer, but gossip has not declared it dead yet."""
    state = choose_node_state(node, cluster)
    if state not in ("alive", "suspect"):
        return state
    if not node.load:
        return "silent"
    if node.draining:
        return "draining"
    if node.paused:
        return "paused"
    return "alive" if node.ready else "not ready"


def is_answering(node: Node, cluster: Cluster) -> bool:
    return choose_state(node, cluster) in ANSWERING_STATES


def may_work_unseen(node: Node, cluster: Cluster) -> bool:
    """Check whether a node does not answer, but may still be working."""
    return choose_state(node, cluster) in ("silent", "unreachable")


def is_disk_low(node: Node) -> bool:
    return node.load.get("disk_free", 0) < LOW_DISK_SHARE * node.load.get("disk_total", 0)


def is_large_mesh(cluster: Cluster) -> bool:
    """Check whether there are more nodes than colours. The colours then stand for regions."""
    return len(cluster.nodes) > NODE_COLOURS


def list_regions(cluster: Cluster) -> list[Region]:
    """List the regions, beginning with that of the answering node."""
    regions = {region.name: region for region in cluster.regions}
    # The mesh does not describe a region whose nodes have all left, but it still lists these nodes.
    for name in {node.region for node in cluster.nodes} - regions.keys():
        nodes = [node for node in cluster.nodes if node.region == name]
        live = sum(node.state == "alive" for node in nodes)
        regions[name] = Region(name=name, state="reachable", nodes=len(nodes), live_nodes=live)

    own = find_own_region(cluster)
    return sorted(regions.values(), key=lambda region: (region.name != own, region.name))


def find_own_region(cluster: Cluster) -> str:
    return next((node.region for node in cluster.nodes if node.id == cluster.node), "")


def assign_region_colours(cluster: Cluster) -> dict[str, int]:
    names = sorted(region.name for region in list_regions(cluster))
    return {name: number % NODE_COLOURS for number, name in enumerate(names)}


def assign_node_colours(cluster: Cluster) -> dict[str, int]:
    """Return the number of the colour of each node, by its id."""
    if is_large_mesh(cluster):
        by_region = assign_region_colours(cluster)
        return {node.id: by_region[node.region] for node in cluster.nodes}
    # A node that has not picked a colour yet goes by its position, as on the web page.
    return {node.id: position if node.colour is None else node.colour for position, node in enumerate(cluster.nodes)}


def list_members(snapshot: Snapshot) -> list[Node]:
    """List the nodes by region and name. In a large mesh, the unusual ones come first."""
    cluster = snapshot.cluster
    if cluster is None:
        return []

    regions = [region.name for region in list_regions(cluster)]
    nodes = sorted(cluster.nodes, key=lambda node: (regions.index(node.region), node.name, node.id))
    if is_large_mesh(cluster):
        nodes.sort(key=lambda node: rank_node(node, cluster))
    return nodes


def rank_node(node: Node, cluster: Cluster) -> int:
    """Return a number that is the lower, the more attention a node needs."""
    state = choose_state(node, cluster)
    findings = (
        state in ("dead", "silent"),
        state == "not ready" or is_disk_low(node),
        state in ("draining", "paused"),
        state == "unreachable",  # its region is reported as a whole
        node.load.get("cpu", 0) >= HIGH_CPU_SHARE,
    )
    return next((rank for rank, is_found in enumerate(findings) if is_found), len(findings))


def describe_remarks(node: Node) -> str:
    """Say how far a node is drained, and why it is not ready."""
    remarks = [node.reason]
    if node.draining and node.drain is not None:
        left = node.drain
        counts = format_count(left.copies, "copy", "copies"), format_count(left.slots, "slot")
        remarks.append("drained" if left.done else f"{', '.join(counts)}, {format_count(left.running, 'job')} left")
    return "; ".join(filter(None, remarks))


class SlotShare(NamedTuple):
    """Some slots of a region.

    Attributes:
        owner: The id of the node that has them when all nodes are alive. It is "" if that is unknown.
        holder: The id of the node that has them now. It is "" if no node that answers does.

    """

    owner: str
    holder: str
    slots: int


def find_heirs(placements: Sequence[NodePlacement], dead: str) -> dict[str, int]:
    """Return how many slots of a dead node each other node has taken over, by its id."""
    return {each.node: each.taken_from[dead].slots for each in placements if dead in each.taken_from}


def divide_slots(snapshot: Snapshot, region: str, *, without: str = "") -> list[SlotShare]:
    """Divide the slots of a region by their usual owners.

    Args:
        snapshot: The mesh, which must have answered.
        region: The name of the region.
        without: The id of a live node, to show where its slots would go if it died.

    """
    cluster = snapshot.cluster
    assert cluster is not None
    placements = {placement.node: placement for placement in snapshot.placements}

    shares: list[SlotShare] = []
    for node in sorted((node for node in cluster.nodes if node.region == region), key=lambda node: node.name):
        placement = placements.get(node.id)
        heirs = find_heirs(snapshot.placements, node.id)
        own = node.slots
        if placement is not None:
            own = placement.work.slots - sum(share.slots for share in placement.taken_from.values())

        if heirs and not is_answering(node, cluster):
            shares += _list_heir_shares(node.id, heirs, snapshot)
        elif node.id == without and placement is not None and placement.moves_to:
            # The node may also hold slots of dead nodes, which are drawn in their places.
            scale = own / max(1, placement.work.slots)
            moves = {heir: round(share.slots * scale) for heir, share in placement.moves_to.items()}
            shares += _list_heir_shares(node.id, moves, snapshot)
        elif own:
            shares.append(SlotShare(node.id, node.id if is_answering(node, cluster) else "", own))

    if (rest := cluster.slots - sum(share.slots for share in shares)) > len(shares):  # less is a rounding error
        shares.append(SlotShare("", "", rest))
    return shares


def _list_heir_shares(owner: str, heirs: dict[str, int], snapshot: Snapshot) -> list[SlotShare]:
    names = snapshot.node_names
    return [SlotShare(owner, heir, heirs[heir]) for heir in sorted(heirs, key=lambda heir: names.get(heir, heir))]
