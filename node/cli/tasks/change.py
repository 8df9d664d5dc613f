"""The commands that change what a task does: set, apply."""

import sys
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.schema.losses import Loss
from collect_node.schema.spec import Limits, Retry
from collect_node.schema.tasks import TERMINAL, Task
from collect_node.site_status import format_summary
from node.cli.failures import CommandError, UsageError, build_refusal_error, sanitize_text
from node.cli.inputs import confirm_losses, parse_value
from node.cli.output import format_changes, print_warning
from node.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Ref,
    T,
    Tenant,
    Yes,
    call_mesh,
    report_refusals,
    send_confirmed,
)
from node.cli.spec_files import Specs, read_spec_files
from node.cli.tasks.sites import confirm_unassignment, fetch_site_summaries
from node.problems import build_validation_error
from node.spec.problems import InvalidSpec, diff_specs
from node.spec.sinks import split_sinks

SECTIONS = {
    "priority": None,
    **dict.fromkeys(Limits.__struct_fields__, "limits"),
    **dict.fromkeys(Retry.__struct_fields__, "retry"),
}
"""What `set` can change -> the section of the task file that holds it."""


def set_fields(
    ref: Ref,
    /,
    *changes: Annotated[str, Parameter(name="key=value")],
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Change the priority, the limits or the retry policy of a task, even while it runs.

    For example:

        collect task set weather priority=9 rate=2000/s
        collect task set weather rate=none

    Args:
        changes: `priority`, or a key of the sections `[limits]` and `[retry]` of the task file. The value `none`
            removes a limit.
    """
    wanted = _build_patch(changes)

    async def patch_tasks(client: AsyncClient) -> list[tuple[Task, Task]]:
        tasks = await client.find_tasks(ref, tenant=tenant)
        return [(before, await client.update_task(before.id, wanted)) for before in tasks]

    for before, after in call_mesh(endpoint, patch_tasks):
        _print_task_changes(before, after)


def apply_files(
    *files: Annotated[str, Parameter(name="file", allow_leading_hyphen=True)],
    reload: Flag = False,
    yes: Yes = False,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Make tasks match their files: submit new tasks, and change those that exist.

    A changed task keeps its cursor and what it has collected, unless you change what it collects. It then starts
    over, and you are asked first if that would drop rows which the source may no longer have.
    The changes apply from its next run; `collect run` starts one.
    For example:

        collect task apply weather.toml

    Args:
        files: Task files. Each task needs a name. Use - for standard input.
        reload: Instead of starting over, read all rows again and update them by key. Other rows stay as they are.
    """
    specs = read_spec_files(files, "task apply")
    for label, spec in specs:
        if not isinstance(spec.get("name"), str):
            raise UsageError(f"{label}: the task has no name, so it cannot be found again; add one")
    tasks = [task for label, spec in specs for task in expand_sinks(label, spec)]
    for _, spec in tasks:
        if isinstance(spec.get("sites"), dict) and (lost := call_mesh(endpoint, partial(_list_lost_sites, spec))):
            confirm_unassignment([spec["name"]], lost, yes=yes)
    confirmed: set[str] = set()
    if not (yes or reload):
        losses = call_mesh(endpoint, lambda client: _list_losses(client, tasks))
        confirm_losses([loss for listed in losses.values() for loss in listed], yes=False)
        confirmed = {name for name, listed in losses.items() if listed}

    async def apply_specs(client: AsyncClient) -> list[CommandError]:
        _, refused = await send_each_spec(
            tasks, lambda spec: _apply_spec(client, spec, reload=reload, yes=yes or _identify_task(spec) in confirmed)
        )
        for label, spec in specs:
            for warning in await client.check_removed_sinks(spec, label):
                print_warning(warning)
        return refused

    return report_refusals(call_mesh(endpoint, apply_specs), len(tasks))


def expand_sinks(label: str, spec: dict[str, Any]) -> Specs:
    """Return one task for each of the spec's `sinks`, with a label that names it."""
    try:
        tasks = split_sinks(spec).values()
    except InvalidSpec as error:
        raise build_refusal_error(label, build_validation_error(error.items).problem) from None
    return [(f"{label}: {task['name']}" if "sinks" in spec else label, task) for task in tasks]


async def _list_lost_sites(spec: dict[str, Any], client: AsyncClient) -> list[str]:
    """List the sites that run a task now, but do not match its new `sites`."""
    try:
        (plan,) = await client.plan_task(spec)
        sites = await client.list_sites(task=plan.task, tenant=plan.tenant) if plan.task else []
    except ProblemError as error:
        if error.problem.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise
        return []  # an error in the file is reported when it is applied
    return [site.name for site in sites if not spec["sites"].items() <= site.labels.items()]


def _identify_task(spec: dict[str, Any]) -> str:
    return f"{spec.get('tenant', 'default')}/{spec['name']}"


async def _list_losses(client: AsyncClient, specs: Specs) -> dict[str, list[Loss]]:
    """List what the change of each task would destroy, so that the user is asked before any task is changed."""
    losses = {}
    for _, spec in specs:
        try:
            losses[_identify_task(spec)] = await client.list_edit_losses([spec])
        except ProblemError as error:
            if error.problem.status >= HTTPStatus.INTERNAL_SERVER_ERROR:  # others are reported when it is applied
                raise
    return losses


def _build_patch(changes: tuple[str, ...]) -> dict[str, Any]:
    patch: dict[str, Any] = {}
    for change in changes:
        key, _, value = change.partition("=")
        if key not in SECTIONS or not value:
            raise UsageError(f"{change!r}: write key=value, with one of the keys {', '.join(SECTIONS)}")
        table = patch.setdefault(section, {}) if (section := SECTIONS[key]) else patch
        table[key] = None if value == "none" else parse_value(value)
    if not patch:
        raise UsageError("name at least one change, such as: collect task set weather priority=9")
    return patch


async def send_each_spec(
    specs: Specs, send: Callable[[dict[str, Any]], Awaitable[T]]
) -> tuple[list[T], list[CommandError]]:
    """Call `send` for each task, and return the results and the refusals. A refusal does not stop the others."""
    results = list[T]()
    refused = list[CommandError]()
    for label, spec in specs:
        try:
            results.append(await send(spec))
        except ProblemError as error:
            refused.append(build_refusal_error(label, error.problem))
    return results, refused


async def _apply_spec(client: AsyncClient, spec: dict[str, Any], *, reload: bool, yes: bool) -> None:
    """Replace the task, or submit it if it is new."""
    before, after = await send_confirmed(partial(client.apply_task, spec, reload=reload), yes=yes)
    await fetch_site_summaries(client, [after])
    if before:
        _print_task_changes(before, after)
    else:
        print(f"{sanitize_text(after.name or after.id)}: submitted")
        print_task_warnings(after)
    if after.sites and after.sites.count:
        print(f"{sanitize_text(after.name or after.id)}: runs at {format_summary(after.sites)}")


def _print_task_changes(before: Task, after: Task) -> None:
    name = sanitize_text(after.name or after.id)
    changes = diff_specs(before.spec, after.spec)
    for line in format_changes(changes):
        print(f"{name}: {line}")
    if not changes:
        print(f"{name}: unchanged")
    elif after.state in TERMINAL:
        print(f"{name} is {after.state}; `collect run {name}` runs it again", file=sys.stderr)
    print_task_warnings(after)


def print_task_warnings(task: Task) -> None:
    for warning in task.warnings:
        print_warning(f"{task.name or task.id}: {warning}")
