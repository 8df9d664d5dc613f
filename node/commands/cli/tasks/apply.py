"""`collect task apply`: makes the tasks of a mesh match task files.

All tasks are checked, and the user is asked about all losses, before the first task is changed.

A deployment applies a folder as a project. Its --yes stands in a script, and was written before anybody knew of today's
losses. So it confirms deleted and renamed tasks, but no loss of rows.
"""

import asyncio
import contextlib
import itertools
import re
import shlex
import sys
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient, ProblemError
from collect_node.client.task_files import keep_project, list_project_losses
from collect_node.plurals import abbreviate_names
from collect_node.schema.losses import Loss, describe_losses
from collect_node.schema.tasks import Task, explain_ended_schedule
from collect_node.site_status import format_summary
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    Yes,
    call_mesh,
    fetch_token_tenant,
    report_refusals,
    send_confirmed,
)
from node.commands.cli.tasks.change import (
    expand_sinks,
    print_task_changes,
    print_task_warnings,
    refuse_page_tasks,
    send_each_spec,
)
from node.commands.cli.tasks.code import Bundles, list_unsent_functions, pin_code, send_bundles
from node.commands.cli.tasks.projects import assign_project, list_named_tasks
from node.commands.cli.tasks.pruning import Deletion, plan_deletions, prune_tasks
from node.commands.cli.tasks.sites import confirm_unassignment, fetch_site_summaries
from node.commands.terminal.failures import (
    FAILED,
    OK,
    PARTLY,
    CommandError,
    UsageError,
    build_refusal_error,
    sanitize_text,
)
from node.commands.terminal.inputs import confirm_losses, has_terminal
from node.commands.terminal.output import format_changes, print_items, print_progress, print_warning, print_warnings
from node.commands.terminal.spec_files import Specs, assign_tenant, get_tenant, is_folder, read_spec_files

MIN_TASKS_FOR_LISTING = 8
"""Fewer tasks are looked up by name, because the mesh may have very many others."""
PARALLEL_CHECKS = 16


class TaskPlan(msgspec.Struct, kw_only=True):
    """What applying one task would do. `lost_sites`: the sites that run it now, but do not match its new `sites`.

    `cancelled`: its file says that it runs by itself, but a cancel has ended that. Applying the file does not undo it.
    """

    name: str
    tenant: str
    action: Literal["create", "change", "delete", "none"]
    changes: dict[str, tuple[Any, Any]] = {}
    effects: list[str] = []
    warnings: list[str] = []
    losses: list[Loss] = []
    lost_sites: list[str] = []
    cancelled: bool = False


def apply_files(
    *files: Annotated[str, Parameter(name="file", allow_leading_hyphen=True)],
    project: str | None = None,
    prune: Flag = False,
    plan: Flag = False,
    check: Flag = False,
    reload: Flag = False,
    yes: Yes = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Make tasks match their files: submit new tasks, and change those that exist.

    All files are checked first, and one error changes nothing. Only --prune deletes tasks.
    A changed task keeps its cursor and what it has collected, unless you change what it collects. It then starts
    over, and you are asked first if that would drop rows which the source may no longer have.
    The changes apply from its next run; `collect run` starts one.
    For example:

        collect task apply weather.toml
        collect task apply tasks/ --plan
        collect task apply tasks/ --project shop --prune

    Args:
        files: Task files, or folders of them. Each task needs a name. Use - for standard input.
        project: Mark the tasks as part of the project with this name. Tasks of another project are refused.
            Without it, you are asked before a task of a project is changed.
        prune: Ask, then delete the tasks of the project that have no file, in the tenants that the files name.
            Their rows stay. A renamed task takes over the table or folder of the deleted one.
        plan: Show what would change, and change nothing. Exit code 1: a change would need --yes.
        check: As --plan, but with exit code 3 if the mesh differs from the files, or a schedule is cancelled.
        reload: Instead of starting over, read all rows again and update them by key. Other rows stay as they are.
        yes: Do not ask. For a folder with --project, it confirms deleted and renamed tasks, but no loss of rows;
            to confirm that, apply the task's file alone.
    """
    if output != "table" and not (plan or check):
        raise UsageError(f"--output {output} prints a plan; add --plan, or leave it out")
    if prune and not project:
        raise UsageError("--prune deletes only tasks of one project; name it with --project, such as --project shop")
    has_folder = any(map(is_folder, files))
    if prune and not has_folder:
        raise UsageError("--prune deletes the project's tasks that you do not give; name the folder with all its files")

    specs = read_spec_files(files, "task apply", refuse_broken_links=prune)
    _list_named_tasks(specs)  # it refuses faulty files, even if no node answers
    specs = assign_tenant(specs, fetch_token_tenant(endpoint))
    unsent = pin_code(specs, files, endpoint)
    tasks = _list_named_tasks(specs)
    stored: list[Task] = []
    if project is not None:
        stored = call_mesh(endpoint, lambda client: list_named_tasks(client, tasks))
        assign_project(tasks, project, stored)

    plans, refused = call_mesh(
        endpoint, partial(_plan_tasks, tasks, stored if project is not None else None, reload=reload)
    )
    if refused:
        code = report_refusals(refused, len(refused))
        print("nothing was changed", file=sys.stderr)
        return code

    _add_unsent_code(plans, tasks, unsent)
    lossy = {(task.tenant, task.name) for task in plans if task.losses}
    deletions: list[Deletion] = []
    if prune and project:
        planner = partial(plan_deletions, tasks=tasks, project=project, stored=stored, restarted=lossy)
        deletions = call_mesh(endpoint, planner)

    is_deployment = project is not None and has_folder
    obstacles = _list_obstacles(deletions)
    is_unattended = yes or not (plan or check or has_terminal())
    if is_deployment and is_unattended:
        obstacles += _explain_row_losses(plans, tasks, deletions)
    plans += map(_describe_deletion, deletions)

    if plan or check:
        _print_plans(plans, output)
        _refuse_obstacles(obstacles)
        code = _judge_plans(plans, yes=yes, check=check)
    else:
        _refuse_obstacles(obstacles)
        _confirm_plans(plans, yes=yes)
        send_bundles(unsent, endpoint)
        apply = partial(_apply_tasks, tasks=tasks, plans=plans, deletions=deletions, confirmed=lossy, reload=reload)
        refused = call_mesh(endpoint, partial(apply, yes=yes, is_deployment=is_deployment))
        code = report_refusals(refused, len(plans))

    if not prune:
        call_mesh(endpoint, lambda client: _report_other_tasks(client, specs, has_folder=has_folder))
    return code


def _describe_deletion(deletion: Deletion) -> TaskPlan:
    return TaskPlan(
        name=deletion.task.name or "",
        tenant=deletion.task.tenant,
        action="delete",
        warnings=deletion.warnings,
        losses=deletion.list_questions(),
    )


def _list_obstacles(deletions: list[Deletion]) -> list[str]:
    return [f"{deletion.task.name} has no file, but {deletion.obstacle}" for deletion in deletions if deletion.obstacle]


def _explain_row_losses(plans: list[TaskPlan], tasks: Specs, deletions: list[Deletion]) -> list[str]:
    """Describe the rows that a deployment would lose, each time with the command that confirms it.

    `plans`: one for each of the `tasks`.
    """
    commands = [(task.losses, f"apply {_name_file(label)}") for task, (label, _) in zip(plans, tasks, strict=True)]
    for deletion in deletions:
        task = deletion.task
        tenant = "" if task.tenant == "default" else f" --tenant {task.tenant}"
        commands.append((deletion.losses, f"delete {task.name}{tenant}"))

    lines = []
    for losses, command in commands:
        if losses:
            lines += describe_losses(losses).split("\n")
            lines.append(f"  a deployment does not confirm this; to accept it, run `collect task {command} --yes`")
    return lines


def _name_file(label: str) -> str:
    """Return the file of a task for a shell. Its label may add a position in the file, and the name of a sink."""
    return shlex.quote(re.sub(r"(\[\d+\])?(: \S+)?$", "", label))


def _refuse_obstacles(lines: list[str]) -> None:
    if lines:
        raise CommandError("\n".join([*map(sanitize_text, lines), "nothing was changed"]))


def _confirm_plans(plans: list[TaskPlan], *, yes: bool) -> None:
    for task in plans:
        if task.lost_sites:
            confirm_unassignment([task.name], task.lost_sites, yes=yes)
        if task.action == "delete":  # the warnings of other tasks are printed when they are applied
            print_warnings([f"{task.name}: {warning}" for warning in task.warnings])
    confirm_losses([loss for task in plans for loss in task.losses], yes=yes)


def _identify_task(spec: dict[str, Any]) -> tuple[str, str]:
    return get_tenant(spec), spec["name"]


def _list_named_tasks(specs: Specs) -> Specs:
    """Return one task for each sink. Raises UsageError if a name is missing, or is used twice."""
    labels: dict[tuple[str, str], str] = {}
    for label, spec in specs:
        if not isinstance(spec.get("name"), str):
            raise UsageError(
                f"{label}: the task has no name, so it cannot be found again; "
                "add one, or begin the name of a file that is not a task with _"
            )
        first = labels.setdefault(_identify_task(spec), label)
        if first != label:
            raise UsageError(sanitize_text(f"{first} and {label} both define the task {spec['name']}; rename one"))
    return [task for label, spec in specs for task in expand_sinks(label, spec)]


async def _plan_tasks(
    tasks: Specs, stored: list[Task] | None, client: AsyncClient, *, reload: bool
) -> tuple[list[TaskPlan], list[CommandError]]:
    """Return the plans of the valid tasks, and the refusals of the others.

    `tasks`: upstream tasks first. `stored`: the named tasks of the mesh, if they have been listed.
    """
    if stored is None and len(tasks) >= MIN_TASKS_FOR_LISTING:
        with contextlib.suppress(CommandError):  # the part of the mesh that has these names may still answer
            stored = await list_named_tasks(client, tasks)
    by_name = {(task.tenant, task.name): task for task in sorted(stored or (), key=lambda task: not task.superseded_by)}
    plans: list[TaskPlan] = []
    refused = []

    async def plan_task(label: str, spec: dict[str, Any]) -> TaskPlan | CommandError:
        try:
            before = await client.find_task_by_spec(spec) if stored is None else by_name.get(_identify_task(spec))
            return await _plan_task(client, spec, before, plans, reload=reload)
        except ProblemError as error:
            return build_refusal_error(label, error.problem)

    for group in _group_independent_tasks(tasks):
        for result in await asyncio.gather(*itertools.starmap(plan_task, group)):
            if isinstance(result, TaskPlan):
                plans.append(result)
            else:
                refused.append(result)
            print_progress("checked", len(plans) + len(refused), len(tasks))
    return plans, refused


def _group_independent_tasks(tasks: Specs) -> list[Specs]:
    """Cut the tasks into groups that are checked at once. A task with `after` needs the plans of all earlier ones."""
    groups: list[Specs] = []
    for label, spec in tasks:
        if not groups or len(groups[-1]) == PARALLEL_CHECKS or "after" in spec:
            groups.append([])
        groups[-1].append((label, spec))
    return groups


async def _plan_task(
    client: AsyncClient, spec: dict[str, Any], stored: Task | None, earlier: list[TaskPlan], *, reload: bool
) -> TaskPlan:
    """Ask the node what applying this task would do to the `stored` one.

    The node compares `after` with the stored tasks, so it does not know what the `earlier` plans change.
    """
    tenant, name = _identify_task(spec)
    if stored is None:
        (new,) = await client.plan_task(spec)
        # An upstream task that an earlier plan creates is not missing.
        resolved = {new.missing_tasks.get(task.name.partition(".")[0]) for task in earlier}
        return TaskPlan(
            name=name,
            tenant=tenant,
            action="create",
            warnings=[warning for warning in new.warnings if warning not in resolved],
            losses=new.losses,
        )

    written = spec
    spec = keep_project(written, stored.spec)
    if "after" in spec and any(pointer.startswith("/after") for task in earlier for pointer in task.changes):
        # A reversed link would look like a cycle. The files have none, and the change itself is checked again.
        unlinked = {key: value for key, value in spec.items() if key != "after"}
        edit = await client.plan_edit(stored.id, unlinked, reload=reload)
        edit.changes = {pointer: values for pointer, values in edit.changes.items() if not pointer.startswith("/after")}
        if stored.spec.get("after") != spec["after"]:
            edit.changes["/after"] = (stored.spec.get("after"), spec["after"])
    else:
        edit = await client.plan_edit(stored.id, spec, reload=reload)

    sites = await client.list_sites(task=stored.id, tenant=tenant) if "sites" in spec else []
    ended = explain_ended_schedule(stored) if stored.state == "cancelled" else ""
    return TaskPlan(
        name=name,
        tenant=tenant,
        action="change" if edit.changes else "none",
        changes=edit.changes,
        effects=edit.effects,
        warnings=[*edit.warnings, ended] if ended else edit.warnings,
        cancelled=bool(ended),
        losses=[*edit.losses, *list_project_losses(written, stored.spec, edit.changes)],
        lost_sites=[site.name for site in sites if not spec["sites"].items() <= site.labels.items()],
    )


def _add_unsent_code(plans: list[TaskPlan], tasks: Specs, unsent: Bundles) -> None:
    """Add the code that the mesh lacks to the plans. After a restore, that may be the only difference."""
    specs = {_identify_task(spec): spec for _, spec in tasks}
    for plan in plans:
        for function in list_unsent_functions(specs.get((plan.tenant, plan.name), {}), unsent):
            plan.effects.append(f"the code of {function} is sent to the nodes")
            if plan.action == "none":
                plan.action = "change"


def _print_plans(plans: list[TaskPlan], output: Output) -> None:
    if output != "table":
        print_items(plans, lambda task: {"name": task.name, "tenant": task.tenant, "action": task.action}, output)
        return
    verdicts = {"create": "would be submitted", "change": "would change", "delete": "has no file", "none": "unchanged"}
    for task in plans:
        details = [*format_changes(task.changes), *task.effects]
        if task.losses:
            details += describe_losses(task.losses).split("\n")
        if task.lost_sites:
            details.append(f"{abbreviate_names(task.lost_sites)} would no longer run it")
        verdict = verdicts[task.action] + (", but is cancelled" if task.cancelled else "")
        print("\n  ".join(map(sanitize_text, [f"{task.name}: {verdict}", *details])))
        for warning in task.warnings:
            print_warning(f"{task.name}: {warning}")


def _judge_plans(plans: list[TaskPlan], *, yes: bool, check: bool) -> int:
    """Return the exit code of a dry run."""
    # For --check, a task without a file is a difference like any other.
    judged = [task for task in plans if not (check and task.action == "delete")]
    if not yes and any(task.losses for task in judged):
        print("these changes destroy data, so they need --yes, or a confirmation in a terminal", file=sys.stderr)
        return FAILED
    return PARTLY if check and any(task.action != "none" or task.cancelled for task in plans) else OK


async def _apply_tasks(
    client: AsyncClient,
    *,
    tasks: Specs,
    plans: list[TaskPlan],
    deletions: list[Deletion],
    confirmed: set[tuple[str, str]],
    reload: bool,
    yes: bool,
    is_deployment: bool,
) -> list[CommandError]:
    """Apply the tasks, and prune only if the mesh has accepted all of them. Returns the refusals.

    `confirmed`: the tenants and names of the tasks whose losses the user has accepted.

    The tasks are sent one after the other, because the node checks the sink of each against those of the earlier ones.
    """
    waiting = {
        _identify_task(deletion.rename.spec): deletion.rename.build_waiting_spec()
        for deletion in deletions
        if deletion.rename
    }

    plan_of = {(plan.tenant, plan.name): plan for plan in plans if plan.action != "delete"}

    async def send_task(spec: dict[str, Any], *, yes: bool) -> tuple[Task | None, Task]:
        if plan_of[_identify_task(spec)].action == "create":
            return None, await client.submit_task(spec, yes=yes)
        return await client.apply_task(spec, reload=reload, yes=yes)

    async def apply_task(spec: dict[str, Any]) -> None:
        plan = plan_of[_identify_task(spec)]
        if plan.action == "none" and not ("sites" in spec or _identify_task(spec) in waiting):
            print(sanitize_text(f"{plan.name}: unchanged"))
            print_warnings(f"{plan.name}: {warning}" for warning in plan.warnings)
            return

        send = partial(send_task, waiting.get(_identify_task(spec), spec))
        is_confirmed = _identify_task(spec) in confirmed
        if is_confirmed or is_deployment:  # the node refuses a deployment a loss that has arisen since the plan
            before, after = await send(yes=is_confirmed)
        else:
            before, after = await send_confirmed(send, yes=yes)

        await fetch_site_summaries(client, [after])
        name = sanitize_text(after.name or after.id)
        if before:
            print_task_changes(before, after)
        else:
            print(f"{name}: submitted")
            print_task_warnings(after)
        if after.sites and after.sites.count:
            print(f"{name}: runs at {format_summary(after.sites)}")

    refuse_page_tasks(tasks)
    _, refused = await send_each_spec(tasks, apply_task)
    if not refused:
        return await prune_tasks(client, deletions)
    if deletions:
        print("no task was deleted or renamed; correct the following, and apply again with --prune", file=sys.stderr)
    return refused


async def _report_other_tasks(client: AsyncClient, specs: Specs, *, has_folder: bool) -> None:
    """Name the tasks that keep running although they have no file: removed sinks, and for a folder all others."""
    for label, spec in specs:
        print_warnings(await client.check_removed_sinks(spec, label))
    if not has_folder:
        return

    known = {_identify_task(spec) for _, spec in specs}
    for tenant in sorted({tenant for tenant, _ in known}):
        page = await client.list_tasks(name="?*", tenant=tenant, sort="name", limit=1000)
        # A file with `sinks` makes tasks named NAME.SINK.
        names = dict.fromkeys((task.name or "").partition(".")[0] for task in page.items)
        if others := [name for name in names if (tenant, name) not in known]:
            text = (
                f"without a file here, and left alone: {abbreviate_names(others)}; `collect task delete` removes a task"
            )
            print(sanitize_text(text), file=sys.stderr)
