"""`collect task set`, and what the commands that send task files share."""

import sys
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.schema.spec import Limits, Retry
from collect_node.schema.tasks import TERMINAL, Task, explain_ended_schedule
from node.base.problems import build_validation_error
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Ref,
    T,
    Tenant,
    call_mesh,
)
from node.commands.terminal.failures import CommandError, UsageError, build_refusal_error, sanitize_text
from node.commands.terminal.inputs import parse_value
from node.commands.terminal.output import format_changes, print_warning
from node.commands.terminal.spec_files import Specs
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
        print_task_changes(before, after)


def expand_sinks(label: str, spec: dict[str, Any]) -> Specs:
    """Return one task for each of the spec's `sinks`, with a label that names it."""
    try:
        tasks = split_sinks(spec).values()
    except InvalidSpec as error:
        raise build_refusal_error(label, build_validation_error(error.items).problem) from None
    return [(f"{label}: {task['name']}" if "sinks" in spec else label, task) for task in tasks]


def _build_patch(changes: tuple[str, ...]) -> dict[str, Any]:
    patch: dict[str, Any] = {}
    for change in changes:
        key, _, value = change.partition("=")
        if key not in SECTIONS or not value:
            raise UsageError(f"{change!r}: write key=value, with one of the keys {', '.join(SECTIONS)}")
        section = SECTIONS[key]
        table = patch.setdefault(section, {}) if section else patch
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


def print_task_changes(before: Task, after: Task) -> None:
    name = sanitize_text(after.name or after.id)
    changes = diff_specs(before.spec, after.spec)
    for line in format_changes(changes):
        print(f"{name}: {line}")
    if not changes:
        print(f"{name}: unchanged")

    if after.state == "cancelled" and (ended := explain_ended_schedule(after)):
        print_warning(f"{name}: {ended}")
    elif changes.keys() - {"/project"} and after.state in TERMINAL:
        print(f"{name} is {after.state}; `collect run {name}` runs it again", file=sys.stderr)
    print_task_warnings(after)


def refuse_page_tasks(specs: Specs) -> None:
    """Refuse tasks that differ only in their page. They are sent one by one, so no node sees them together."""
    sources = [source for _, spec in specs if isinstance(source := spec.get("source"), dict) and "url" in source]
    if len(sources) < 2:
        return
    from plugins.http.page_tasks import ONE_PAGE_REMEDY, PageTaskDetector

    detector = PageTaskDetector()
    for source in sources:
        detector.add_source({"plugin": "http"} | source)  # a source with a connection need not name its plugin
    if detector.problem:
        raise CommandError(f"{detector.problem}, so nothing was submitted; {ONE_PAGE_REMEDY}")


def print_task_warnings(task: Task) -> None:
    for warning in task.warnings:
        print_warning(f"{task.name or task.id}: {warning}")
