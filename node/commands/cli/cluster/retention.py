"""The commands that delete data: what is too old, and the records of a person."""

from functools import partial
from typing import Any

from collect_node.schema.tasks import DeletionReport
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh, send_confirmed
from node.commands.terminal.failures import OK, PARTLY, CommandError, UsageError
from node.commands.terminal.output import print_result

SWEEP_TIMEOUT = 6 * 3600.0
"""Seconds to wait. The nodes read every file of the sinks."""


def apply_retention(
    *,
    task: str | None = None,
    tenant: str | None = None,
    plan: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Apply the retention rules now. Nodes also apply them every hour.

    A rule is the setting retention.TENANT or retention.TENANT:TASK. For example:

        collect cluster retention --plan

    Args:
        task: Only this task, by name, id or a pattern such as "shop-*".
        tenant: Only the tasks of this tenant.
        plan: Only count.
    """
    reports = call_mesh(
        endpoint, lambda client: client.apply_retention(task=task, tenant=tenant, plan=plan), timeout=SWEEP_TIMEOUT
    )
    if task and not reports:
        raise CommandError(f"--task {task}: there is no such task with a rule")
    return _print_deletions(reports, output)


def erase_records(
    field: str,
    /,
    *values: str,
    target: str | None = None,
    task: str | None = None,
    tenant: str | None = None,
    plan: Flag = False,
    yes: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Delete rows from the sinks and dead letters of tasks, such as those of a person.

    With --target, name a task in place of the field. All rows of that target are deleted, with its cursors.

    Exit code 1: no row matches. Exit code 3: some may remain. For example:

        collect task erase email ann@example.com --plan
        collect task erase customer_id 17 42 --task orders

    Args:
        field: The field, as the sink has it.
        values: Its values, compared as exact text.
        target: The id of one of the task's `[targets]`.
        task: Only this task, by name, id or a pattern such as "shop-*".
        tenant: Only the tasks of this tenant.
        plan: Only count.
        yes: Do not ask.
    """
    if target is not None:
        if values or task:
            raise UsageError("name only the task and its target, such as: collect task erase orders --target acme")
        report = call_mesh(
            endpoint,
            lambda client: send_confirmed(
                partial(client.erase_target, field, target, tenant=tenant, plan=plan), yes=yes, prints_losses=False
            ),
            timeout=SWEEP_TIMEOUT,
        )
        return _print_deletions([report], output)

    if not values:
        raise UsageError("name a field and its values, such as: collect task erase email ann@example.com")
    reports = call_mesh(
        endpoint,
        lambda client: send_confirmed(
            partial(client.erase_records, field, values, task=task, tenant=tenant, plan=plan),
            yes=yes,
            prints_losses=False,
        ),
        timeout=SWEEP_TIMEOUT,
    )
    if task and not reports:
        raise CommandError(f"--task {task}: there is no such task")

    code = _print_deletions(reports, output)
    if not any(map(_has_findings, reports)):
        raise CommandError(
            f"no row has such a value in the field {field!r}, so nothing is erased; "
            "if you expected some, spell the field and the values exactly as the sink has them"
        )
    return code


def _has_findings(report: DeletionReport) -> bool:
    return bool(report.records or report.dead_letters or report.runs or report.log_lines or report.problem)


def _print_deletions(reports: list[DeletionReport], output: Output) -> int:
    print_result(reports, list(map(_build_deletion_row, reports)), output)
    return PARTLY if any(report.problem for report in reports) else OK


def _build_deletion_row(report: DeletionReport) -> dict[str, Any]:
    outcome = "would be deleted" if report.plan else "deleted"
    return {
        "tenant": report.tenant,
        "task": report.name or report.task,
        "tasks": report.tasks or None,
        "runs": report.runs or None,
        "records": report.records,
        "dead_letters": report.dead_letters,
        "log_lines": report.log_lines or None,
        "audit": report.audit or None,
        "result": report.problem or outcome,
    }
