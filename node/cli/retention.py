"""The commands that delete data: what is too old, and the records of a person."""

from typing import Any

import msgspec

from collect_node.schema.tasks import DeletionReport
from node.cli.failures import OK, PARTLY, USAGE, Failure
from node.cli.output import emit
from node.cli.session import DEFAULT, Endpoint, Flag, Output, call, confirm

LONGEST = 6 * 3600.0
"""Seconds to wait. The nodes read every file of the sinks."""


def retention(
    *,
    task: str | None = None,
    tenant: str | None = None,
    plan: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Apply the retention rules now. Nodes also apply them every hour.

    A rule is the setting retention.TENANT or retention.TENANT:TASK. For example:

        collect retention --plan

    Args:
        task: Only this task, by name, id or a pattern such as "shop-*".
        tenant: Only the tasks of this tenant.
        plan: Only count.
    """
    return _sweep("/v1/retention", {"task": task, "plan": plan}, tenant, output, endpoint)


def erase(
    field: str,
    /,
    *values: str,
    task: str | None = None,
    tenant: str | None = None,
    plan: Flag = False,
    yes: Flag = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Delete records from the sinks and dead letters of tasks, such as those of a person.

    Exit code 1: no record matches. Exit code 3: some may remain. For example:

        collect erase email ann@example.com --plan
        collect erase customer_id 17 42 --task orders

    Args:
        field: The field, as the sink has it.
        values: Its values, compared as exact text.
        task: Only this task, by name, id or a pattern such as "shop-*".
        tenant: Only the tasks of this tenant.
        plan: Only count.
        yes: Do not ask.
    """
    if not values:
        raise Failure("name a field and its values, such as: collect erase email ann@example.com", USAGE)
    if not (plan or yes):
        confirm(f"erase these records from {task or 'all tasks'} of {tenant or 'all tenants'}, for good?")
    return _sweep(
        "/v1/erasures",
        {"field": field, "values": values, "task": task, "plan": plan},
        tenant,
        output,
        endpoint,
    )


def _sweep(path: str, body: dict[str, Any], tenant: str | None, output: Output, endpoint: Endpoint) -> int:
    data, query = msgspec.json.encode(body), {"tenant": tenant}
    found = call(
        endpoint,
        lambda client: client.request("POST", path, list[DeletionReport], body=data, query=query),
        timeout=LONGEST,
    )
    if body["task"] and not found:
        raise Failure(
            f"--task {body['task']}: there is no such task{'' if 'field' in body else ' with a rule'}"
        )
    rows = [
        {
            "tenant": one.tenant, "task": one.name or one.task, "tasks": one.tasks or None, "runs": one.runs or None,
            "records": one.records, "dead_letters": one.dead_letters, "audit": one.audit or None,
            "result": one.problem or ("would be deleted" if one.plan else "deleted"),
        }
        for one in found
    ]  # fmt: skip
    emit(found, rows, output)
    if "field" in body and not any(one.records or one.dead_letters or one.problem for one in found):
        raise Failure(
            f"no record has such a value in the field {body['field']!r}, so nothing is erased; "
            "if you expected some, spell the field and the values exactly as the sink has them"
        )
    return PARTLY if any(one.problem for one in found) else OK
