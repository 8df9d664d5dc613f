"""Plans and carries out the deletions of `collect task apply --prune`."""

from dataclasses import dataclass, field
from typing import Any

from collect_node import AsyncClient, ProblemError
from collect_node.schema.losses import Loss
from collect_node.schema.tasks import Task
from collect_node.site_status import list_backlog_losses
from node.commands.cli.tasks.change import print_task_warnings
from node.commands.cli.tasks.projects import explain_waiting_tasks, list_obsolete_tasks
from node.commands.cli.tasks.renames import Rename, list_renames
from node.commands.terminal.failures import CommandError, build_refusal_error
from node.commands.terminal.spec_files import Specs, get_tenant


@dataclass
class Deletion:
    """A task without a file. `losses`: undelivered rows that go with it. `obstacle`: why it cannot be deleted."""

    task: Task
    losses: list[Loss]
    obstacle: str
    rename: Rename | None = None
    warnings: list[str] = field(default_factory=list)

    def list_questions(self) -> list[Loss]:
        """List what the user must confirm."""
        position = ", and with its position in the source's log" if self.task.changes else ""
        effect = f"{self.task.name} would be deleted with its runs{position}; its published rows stay"
        questions = [Loss(effect=effect, rows=0), *self.losses]
        if self.rename:
            questions.append(self.rename.describe_takeover())
        return questions


async def plan_deletions(
    client: AsyncClient, tasks: Specs, *, project: str, stored: list[Task], restarted: set[tuple[str, str]]
) -> list[Deletion]:
    """Plan what pruning does. `restarted`: the tenants and names of the `tasks` that would drop rows of their own."""
    obsolete = list_obsolete_tasks(tasks, project, stored)
    obsolete_ids = {task.id for task in obsolete}
    kept = [task for task in stored if task.id not in obsolete_ids]
    deletions = [
        Deletion(task, await _list_undelivered_rows(client, task), explain_waiting_tasks(task, tasks, kept))
        for task in obsolete
    ]

    # A task that has never run counts as new, because an interrupted command may have submitted it.
    started = {(task.tenant, task.name) for task in stored if task.run or "sites" in task.spec}
    new_specs = [spec for _, spec in tasks if (get_tenant(spec), spec["name"]) not in started]
    for deletion in deletions:
        await _find_successor(client, deletion, new_specs, restarted)
        if deletion.rename:
            new_specs.remove(deletion.rename.spec)
    return deletions


async def _list_undelivered_rows(client: AsyncClient, task: Task) -> list[Loss]:
    losses = []
    if task.dead_letters:
        losses.append(Loss(effect=f"the dead letters of {task.name} would be deleted", rows=task.dead_letters))
    if "sites" in task.spec:
        losses += list_backlog_losses(await client.list_sites(task=task.id, tenant=task.tenant), {task.id})
    return losses


async def _find_successor(
    client: AsyncClient, deletion: Deletion, new_specs: list[dict[str, Any]], restarted: set[tuple[str, str]]
) -> None:
    old = deletion.task
    for rename in await list_renames(client, old, [spec for spec in new_specs if get_tenant(spec) == old.tenant]):
        name = rename.spec["name"]
        if not rename.is_certain:
            deletion.warnings.append(
                f"{name} has the same sink but another source, so it takes nothing over and reads from the beginning; "
                "to rename a task, change its name and its source in separate steps"
            )
            continue

        if obstacle := rename.explain_obstacle(starts_over=(old.tenant, name) in restarted):
            deletion.obstacle = f"{name} cannot take over its sink: {obstacle}"
        else:
            deletion.rename = rename
        return


async def prune_tasks(client: AsyncClient, deletions: list[Deletion]) -> list[CommandError]:
    """Carry out confirmed deletions, and return the refusals. A refusal does not stop the others."""
    refused = []
    for deletion in deletions:
        try:
            await _prune_task(client, deletion)
        except ProblemError as error:
            refused.append(build_refusal_error(deletion.task.name or "", error.problem))
        except CommandError as error:
            refused.append(error)
    return refused


async def _prune_task(client: AsyncClient, deletion: Deletion) -> None:
    task = await client.get_task(deletion.task.id)
    if task.spec.get("project") != deletion.task.spec["project"]:
        raise CommandError(f"{task.name} was not deleted, because it has just left the project")
    if deletion.rename:
        await deletion.rename.pass_cursor(client)

    deleted = await client.delete_task(task.id, yes=bool(deletion.losses))  # losses that are new are refused
    print(f"{task.name}: deleted")
    print_task_warnings(deleted)

    if deletion.rename:
        await deletion.rename.start_new_task(client)
