"""Projects: which tasks `collect task apply --project` may change, and which of them `--prune` deletes.

The project is a key of the stored task, so the mesh keeps no list of files. Pruning looks only at the tenants that the
files name, because another tenant may use the same project name for another folder.
"""

from typing import Any

from collect_node import AsyncClient
from collect_node.plurals import abbreviate_names
from collect_node.schema.tasks import Task
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text
from node.commands.terminal.spec_files import Specs, get_tenant


async def list_named_tasks(client: AsyncClient, tasks: Specs) -> list[Task]:
    """List all named tasks in the tenants of `tasks`. Raises CommandError if a part of the mesh does not answer."""
    stored: list[Task] = []
    for tenant in sorted({get_tenant(spec) for _, spec in tasks}):
        cursor = None
        while True:
            page = await client.list_tasks(name="?*", tenant=tenant, limit=1000, cursor=cursor)
            if page.partial:
                raise CommandError(f"nothing was changed, because {page.explain_missing()}")
            stored += page.items
            if (cursor := page.next) is None:
                break
    return sorted(stored, key=lambda task: (task.tenant, task.name or ""))


def assign_project(tasks: Specs, project: str, stored: list[Task]) -> None:
    """Write the project into each spec. Raises UsageError for a task of another project, unless its file moves it."""
    owners = {(task.tenant, task.name): task.spec.get("project") for task in stored}
    errors = []
    for label, spec in tasks:
        owner = spec.get("project") or owners.get((get_tenant(spec), spec["name"]))
        if owner not in (None, project):
            text = f"{label}: task {spec['name']} belongs to project {owner}; choose another name"
            errors.append(sanitize_text(f'{text}, or move the task with project = "{project}" in its file'))
        spec["project"] = project
    if errors:
        raise UsageError("\n".join(errors))


def list_obsolete_tasks(tasks: Specs, project: str, stored: list[Task]) -> list[Task]:
    """List the stored tasks of the project that no file defines."""
    defined = {(get_tenant(spec), spec["name"]) for _, spec in tasks}
    return [task for task in stored if task.spec.get("project") == project and (task.tenant, task.name) not in defined]


def explain_waiting_tasks(old: Task, tasks: Specs, kept: list[Task]) -> str:
    """Name the tasks that would wait forever once `old` is deleted; "" if there are none.

    `kept`: the tasks not pruned.
    """
    remaining: dict[str, dict[str, Any]] = {task.name or "": task.spec for task in kept if task.tenant == old.tenant}
    remaining |= {spec["name"]: spec for _, spec in tasks if get_tenant(spec) == old.tenant}

    lost = _list_aliases(old.name or "").difference(*map(_list_aliases, remaining))
    waiting = [name for name, spec in remaining.items() if lost.intersection(spec.get("after") or ())]
    if not waiting:
        return ""
    return f"{abbreviate_names(waiting)} would wait for it forever; change `after` there, or restore the file"


def _list_aliases(name: str) -> set[str]:
    """List the names by which `after` can refer to a task: NAME also stands for NAME.SINK."""
    return {name, name.partition(".")[0]}
