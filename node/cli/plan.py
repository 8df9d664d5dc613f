"""`collect submit --plan`: shows what a submit would do."""

import sys
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.schema.tasks import SubmitPlan
from node.cli.failures import Failure, clean, refusal
from node.cli.output import emit, facts
from node.cli.session import Endpoint, Output, call, exit_code

if TYPE_CHECKING:
    from collect_node import Client

Specs = list[tuple[str, dict[str, Any]]]

DOES = {
    "create": "would be a new task",
    "run": "exists, and would run again",
    "nothing": "exists, and collects new records automatically: nothing would change",
    "refuse": "exists with other values: `collect submit` refuses the file, `collect apply` changes the task",
}


def show_plans(specs: Specs, output: Output, endpoint: Endpoint, *, force: bool) -> int:
    """Returns the exit code that the submit would have."""
    files, refused = call(endpoint, lambda client: _plans(client, specs, force=force))
    plans = [plan for file in files for plan in file]
    if output != "table":
        emit(plans, [_row(plan) for plan in plans], output)
    for plan in plans:
        if output == "table":
            print(_text(plan))
        for warning in plan.warnings:
            print(f"warning: {plan.name or 'the task'}: {clean(warning)}", file=sys.stderr)
    for text in refused:
        print(text, file=sys.stderr)
    return exit_code(
        [*refused, *(file for file in files if any(one.does == "refuse" for one in file))], len(specs)
    )


async def _plans(
    client: "Client", specs: Specs, *, force: bool
) -> tuple[list[list[SubmitPlan]], list[Failure]]:
    """For each file the plans of its tasks, and the refusals."""
    from collect_node import ProblemError

    plans, refused = list[list[SubmitPlan]](), list[Failure]()
    for label, spec in specs:
        try:
            plans.append(await client.plan_task(spec, force=force))
        except ProblemError as error:
            refused.append(refusal(label, error.problem))
    return plans, refused


def _text(plan: SubmitPlan) -> str:
    lines = [f"{plan.name or 'the task'} {DOES[plan.does]}", *change_lines(plan.changes)]
    runs = plan.runs_at or "at once" if plan.does in ("create", "run") else None
    about = {"runs": runs, "collects": _extent(plan), "writes to": ", ".join(plan.sinks)}
    return "\n  ".join([*lines, *facts(about).splitlines()])


def change_lines(changes: dict[str, tuple[Any, Any]]) -> list[str]:
    """`key: before -> after` for each field that differs."""
    return [
        clean(f"{pointer[1:].replace('/', '.')}: {_value(old)} -> {_value(new)}")
        for pointer, (old, new) in changes.items()
    ]


def _value(value: Any) -> str:
    return "(default)" if value is None else msgspec.json.encode(value).decode()


def _extent(plan: SubmitPlan) -> str | None:
    """Which part of the data the run would collect; None: all."""
    if plan.ranges is not None:
        return ", ".join(f"{low} to {high}" for low, high in plan.ranges) or "nothing: all of it is there"
    return None if plan.since is None else f"records from {plan.since}"


def _row(plan: SubmitPlan) -> dict[str, Any]:
    keys = ("name", "tenant", "does", "task", "runs_at")
    return {key: getattr(plan, key) for key in keys} | {"sinks": " ".join(plan.sinks)}
