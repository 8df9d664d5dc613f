"""`collect access audit`: who did what through the API."""

import sys
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.schema.access import AuditEntry, AuditPage
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh
from node.commands.terminal.failures import OK, PARTLY, choose_exit_code
from node.commands.terminal.output import format_changes, print_result, print_warning

PAGE_SIZE = 1000


def show_audit_log(
    action: Annotated[
        Literal["verify"] | None,
        Parameter(name="verify", help="Check that nobody has changed the logs.", show_choices=False),
    ] = None,
    /,
    *,
    who: Annotated[str | None, Parameter(help="Only by the token with this name.")] = None,
    operation: Annotated[str | None, Parameter(help='Only this operation, such as "delete_task".')] = None,
    on: Annotated[str | None, Parameter(help="Only if the path has this part, such as the id of a task.")] = None,
    refused: Annotated[Flag, Parameter(help="Only requests refused because of their token or role.")] = False,
    tenant: Annotated[str | None, Parameter(help="Only by the tokens of this tenant.")] = None,
    since: Annotated[str | None, Parameter(help='Not older than this, such as "1d".')] = None,
    limit: Annotated[int, Parameter(help="How many of the newest entries to show; 0 for all.")] = 100,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Show who did what on all nodes. Requests that only read are not recorded.

    For example:

        collect access audit --since 1d --who deploy
        collect access audit --limit 0 -o jsonl > audit.jsonl
        collect access audit verify
    """
    if action == "verify":
        return _verify_audit_logs(output, endpoint)
    filters = {"who": who, "operation": operation, "on": on, "refused": refused, "since": since, "tenant": tenant}
    result = call_mesh(endpoint, lambda client: _fetch_audit_entries(client, filters, limit or sys.maxsize))
    rows = [_build_audit_row(entry) for entry in result.entries]
    print_result(result if output == "json" else result.entries, rows, output)
    for node, reason in result.missing.items():
        print_warning(f"the entries of {node} are missing: {reason}")
    return PARTLY if result.missing else OK


async def _fetch_audit_entries(client: AsyncClient, filters: dict[str, Any], limit: int) -> AuditPage:
    """Page back in time. A page may end within a millisecond, so the next page replaces the entries of that instant."""
    result = page = await client.read_audit_log(**filters, limit=min(limit, PAGE_SIZE))
    while len(page.entries) == PAGE_SIZE and len(result.entries) < limit and page.entries[0].at != page.entries[-1].at:
        until = page.entries[0].at
        page = await client.read_audit_log(**filters, until=until, limit=PAGE_SIZE)
        later = [entry for entry in result.entries if entry.at > until]
        result = AuditPage(entries=[*page.entries, *later][-limit:], missing=result.missing | page.missing)
    return result


def _build_audit_row(entry: AuditEntry) -> dict[str, Any]:
    return {
        "at": entry.at,
        "who": entry.who or "-",
        "address": entry.address,
        "operation": entry.operation,
        "on": entry.on,
        "status": entry.status,
        "node": entry.node,
        "skipped": entry.skipped or None,
        "tenant": entry.tenant,
        "changes": "; ".join(format_changes(entry.changes)) or None,
    }


def _verify_audit_logs(output: Output, endpoint: Endpoint) -> int:
    """Check the logs of all nodes. The exit code is 1 if a log was changed, and 3 if a node did not answer."""
    checks = call_mesh(endpoint, AsyncClient.check_audit_logs)
    rows = [
        {"node": check.node, "entries": check.entries, "result": "sound" if check.sound else check.reason}
        for check in checks
    ]
    print_result(checks, rows, output)
    states = {check.sound for check in checks}
    return choose_exit_code(failed=False in states, partly=None in states)
