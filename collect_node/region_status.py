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
    return "its tasks were taken over, but may still run there"


def format_conflict(conflict: Conflict) -> list[str]:
    """Format a conflict as a heading and indented lines. They contain names and values as users wrote them."""
    lines = [f"{name_conflict(conflict)}  (id {conflict.id})"]
    for label, change in _label_changes(conflict):
        lines += [f"  {label:<8}{_describe_action(change)}", f"  {'':<8}{_describe_author(change)}"]
    if conflict.remedy:
        lines.append(f"  remedy  {conflict.remedy}")
    return lines


def summarize_conflict(conflict: Conflict) -> str:
    """Say in one paragraph what `format_conflict` shows below its heading."""
    sentences = [
        f"{label.capitalize()}: {_describe_action(change)} {_describe_author(change)}."
        for label, change in _label_changes(conflict)
    ]
    if conflict.remedy:
        sentences.append(f"Remedy: {conflict.remedy}")
    return f"{' '.join(sentences)} (id {conflict.id})"


def name_conflict(conflict: Conflict) -> str:
    """Return the kind and the name of the object that both sides have changed, such as "setting rates.api"."""
    title = f"{conflict.kind} {conflict.name}"
    if conflict.kind != "tenant" and conflict.tenant not in (None, "default"):
        title += f" of tenant {conflict.tenant}"
    return title


def _label_changes(conflict: Conflict) -> list[tuple[str, ConflictChange]]:
    # A token that a revoked token has created stays valid, so it must not be called lost.
    second_label = "valid" if conflict.kind == "token" else "lost"
    return [("kept", conflict.kept), (second_label, conflict.lost)]


def _describe_action(change: ConflictChange) -> str:
    if change.value is None:
        return change.action
    value = msgspec.json.encode(change.value).decode()
    if len(value) > MAX_VALUE_LENGTH:
        value = f"{value[:MAX_VALUE_LENGTH]}…"
    return f"{change.action}: {value}"


def _describe_author(change: ConflictChange) -> str:
    origin = {"by": change.who, "on": change.node, "in region": change.region}
    parts = [f"{word} {name}" for word, name in origin.items() if name]
    parts.append(f"at {datetime.fromisoformat(change.at):%Y-%m-%dT%H:%M:%SZ}")
    return " ".join(parts)
