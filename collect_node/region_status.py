"""Describes regions and conflicts, in the same way for the command line and `collect top`."""

from datetime import datetime

import msgspec

from collect_node.schema.cluster import Cluster, Conflict, ConflictChange, Node, Region

MAX_VALUE_LENGTH = 200
"""Characters of a value that are shown. The JSON of a conflict has all."""


def list_unreachable_regions(cluster: Cluster) -> list[Region]:
    """List the regions that are down or cut off, as the node that has answered sees them."""
    return [region for region in cluster.regions if region.state == "unreachable"]


def choose_node_state(node: Node, cluster: Cluster) -> str:
    """Return the state to show for a node. In an unreachable region, even a dead node may well be running."""
    is_region_unreachable = any(region.name == node.region for region in list_unreachable_regions(cluster))
    return "unreachable" if is_region_unreachable and node.state != "left" else node.state


def describe_takeover(region: Region) -> str | None:
    """Say when other regions run the tasks of a region. Returns None if it is reachable."""
    if region.state == "reachable":
        return None
    if region.takeover_in_s is None:
        return "too few regions answer here to take over its tasks"
    if region.takeover_in_s > 0 and region.since is None:
        return f"its tasks start elsewhere once no region has reached it for {round(region.takeover_in_s):,} s"
    if region.takeover_in_s > 0:
        return f"its tasks start elsewhere in {max(1, round(region.takeover_in_s)):,} s"
    return "its tasks have been taken over"


def format_conflict(conflict: Conflict) -> list[str]:
    """Format a conflict as a heading and indented lines. They contain names and values as users wrote them."""
    title = f"{conflict.kind} {conflict.name}"
    if conflict.kind != "tenant" and conflict.tenant not in (None, "default"):
        title += f" of tenant {conflict.tenant}"

    # A token that a revoked token has created stays valid, so it must not be called lost.
    second_label = "valid" if conflict.kind == "token" else "lost"
    lines = [
        f"{title}  (id {conflict.id})",
        *_format_change("kept", conflict.kept),
        *_format_change(second_label, conflict.lost),
    ]
    if conflict.remedy:
        lines.append(f"  remedy  {conflict.remedy}")
    return lines


def _format_change(label: str, change: ConflictChange) -> list[str]:
    what = change.action
    if change.value is not None:
        value = msgspec.json.encode(change.value).decode()
        what += f": {value[:MAX_VALUE_LENGTH]}…" if len(value) > MAX_VALUE_LENGTH else f": {value}"

    origin = {"by": change.who, "on": change.node, "in region": change.region}
    parts = [f"{word} {name}" for word, name in origin.items() if name]
    parts.append(f"at {datetime.fromisoformat(change.at):%Y-%m-%dT%H:%M:%SZ}")
    return [f"  {label:<8}{what}", f"  {'':<8}{' '.join(parts)}"]
