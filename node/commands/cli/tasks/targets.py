"""Prints the targets of a task, for `collect show`."""

import sys
from typing import Any

from collect_node import AsyncClient
from collect_node._plugin.faults import name_host, put_reason_first
from collect_node.schema.targets import TargetItem, TargetPage, TargetState, format_cursors, format_states, rank_target
from collect_node.schema.tasks import TargetSummary
from node.commands.cli.session import Endpoint, Output, call_mesh
from node.commands.terminal.failures import sanitize_text
from node.commands.terminal.output import print_items, print_result

MAX_TERMINAL_ROWS = 40
"""More would push the problems off the screen."""


def format_target_summary(summary: TargetSummary) -> str:
    """Format what the mesh knows of the targets. It needs no sink."""
    head = f"{format_states(summary.states)}; --targets lists them"
    errors = (f"{target}: {name_host(error, summary.faults.get(target))}" for target, error in summary.errors.items())
    return "\n".join([head, *map(sanitize_text, errors)])


def show_targets(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    if output == "table" and sys.stdout.isatty():
        page = call_mesh(endpoint, lambda client: client.list_targets(ref, tenant=tenant, limit=MAX_TERMINAL_ROWS))
    else:
        page = call_mesh(endpoint, lambda client: _fetch_all_targets(client, ref, tenant))
    print_items(page.items, _build_short_row if output == "table" else _build_row, output)
    if output == "table":
        hint = "; to see all, add `| less` or `-o csv`" if page.next else ""
        print(f"\n{format_states(page.states)}{hint}")


def show_failed_targets(ref: str, tenant: str | None, output: Output, endpoint: Endpoint) -> None:
    page = call_mesh(endpoint, lambda client: _fetch_all_targets(client, ref, tenant, "failed"))
    entries = [target.entry for target in page.items]
    print_result(entries, entries, "csv" if output == "table" else output, exact=True)


async def _fetch_all_targets(
    client: AsyncClient, ref: str, tenant: str | None, state: TargetState | None = None
) -> TargetPage:
    page = await client.list_targets(ref, tenant=tenant, state=state, sort="id")
    targets = page.items
    while page.next:
        page = await client.list_targets(ref, tenant=tenant, state=state, sort="id", cursor=page.next)
        targets += page.items
    return TargetPage(items=sorted(targets, key=rank_target), states=page.states)


def _build_row(target: TargetItem) -> dict[str, Any]:
    return {name: getattr(target, name) for name in ("id", "state", "last_success", "cursors", "rows", "error")}


def _build_short_row(target: TargetItem) -> dict[str, Any]:
    return {
        "target": target.id,
        "state": target.state,
        "last success": target.last_success or "never",
        "cursor": format_cursors(target) or None,
        "rows of last run": target.rows,
        "error": target.error and put_reason_first(name_host(target.error, target.fault)),
    }
