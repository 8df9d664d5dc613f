"""The conflicts in `collect cluster`: shows the changes that lost against concurrent ones, and dismisses them."""

from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node import AsyncClient, ProblemError
from collect_node.plurals import format_count
from collect_node.region_status import format_conflict
from collect_node.schema.cluster import Cluster, Conflict
from node.commands.terminal.failures import sanitize_text
from node.commands.terminal.output import OutputFormat, print_items, print_warning

MAX_SUMMARY_CONFLICTS = 3
"""More would push the nodes off the screen."""


def print_conflicts(conflicts: list[Conflict], output: OutputFormat, *, total: int) -> None:
    """Print conflicts with the commands that apply to them. `total` also counts those that were left out."""
    if output != "table":
        print_items(conflicts, _build_conflict_row, output)
        return
    if not conflicts:
        print("no conflicts")
        return

    print(f"{format_count(total, 'conflict')} between concurrent changes, decided by the mesh:")
    for conflict in conflicts:
        print("\n".join(map(sanitize_text, format_conflict(conflict))))
    if total > len(conflicts):
        print(f"and {total - len(conflicts):,} more; `collect cluster --conflicts` lists all")
    if any(conflict.may_dismiss for conflict in conflicts):
        print("to remove a conflict from this list: `collect cluster --dismiss ID`, or `--dismiss all`")


def print_newest_conflicts(cluster: Cluster) -> None:
    """Print the first few conflicts of a mesh. Tokens that are still valid come first, as they may need an admin."""
    conflicts = sorted(cluster.conflicts, key=lambda conflict: conflict.kind != "token")
    print_conflicts(conflicts[:MAX_SUMMARY_CONFLICTS], "table", total=cluster.conflict_count)


def print_dismissed(conflicts: list[Conflict], output: OutputFormat) -> None:
    """Print the conflicts that were dismissed, or in a table only their number."""
    if output == "table":
        print(f"dismissed {format_count(len(conflicts), 'conflict')}")
    else:
        print_items(conflicts, _build_conflict_row, output)

    # `--dismiss all` also removes entries that the user has not seen.
    for conflict in conflicts:
        if conflict.kind == "token" and conflict.remedy:
            print_warning(f"the token {conflict.name} is still valid; to revoke it: {conflict.remedy}")


async def dismiss_conflicts(client: AsyncClient, ids: Sequence[str]) -> list[Conflict]:
    """Dismiss the conflicts with these ids, and return them. The id "all" stands for all that the token may dismiss."""
    if "all" not in ids:
        return [await client.dismiss_conflict(conflict_id) for conflict_id in dict.fromkeys(ids)]

    conflicts = await client.list_conflicts()
    allowed = [conflict for conflict in conflicts if conflict.may_dismiss]
    for conflict in allowed:
        try:
            await client.dismiss_conflict(conflict.id)
        except ProblemError as error:
            if error.problem.status != 404:  # somebody else may have dismissed it meanwhile
                raise

    if len(allowed) < len(conflicts):
        left = format_count(len(conflicts) - len(allowed), "conflict")
        print_warning(f"your token may not dismiss {left}; use a token that may change what they are about")
    return allowed


def _build_conflict_row(conflict: Conflict) -> dict[str, Any]:
    row: dict[str, Any] = {"id": conflict.id, "kind": conflict.kind, "name": conflict.name, "tenant": conflict.tenant}
    for side, change in (("kept", conflict.kept), ("lost", conflict.lost)):
        row |= {f"{side}_{field}": value for field, value in msgspec.structs.asdict(change).items()}
    return row | {"remedy": conflict.remedy, "found_at": conflict.found_at}
