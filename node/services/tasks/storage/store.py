"""Reads and writes the tasks in the slots that this node holds. A write returns once enough disks have it."""

import asyncio
import uuid
from collections import Counter
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from collect_node._plugin.faults import FULL_REFRESH
from collect_node._plugin.remedies import Rerun
from collect_node.schema.tasks import Task
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_not_found, build_problem, build_refusal
from node.core import user_facts
from node.core.scheduling.bound_names import describe_held_names
from node.core.task_view import TaskReader
from node.core.user_facts import FactWrite
from node.service import ServiceHost
from node.spec.schedule import format_instant_after
from sharding.ids import TaskId, parse_task_id
from state.commands import Command, Delete, StartRun
from state.entries import SubmissionFacts
from state.facts import FactKind, PrunedRunsSummary, make_fact_key, split_into_fragments
from state.storage.archive_index import RowSearch


class TaskStore:
    def __init__(self, host: ServiceHost) -> None:
        self.core = host.core
        self.driver = host.driver
        self.health = host.health
        self._settings = host.settings

    def open_task(self, task_id: str) -> TaskReader:
        """Open a task for reading. Raises Refused 404 if it is not here, or was deleted."""
        reader = self.open_possibly_deleted_task(task_id)
        if reader.desired.deleted:
            raise build_not_found(f"task {task_id} was deleted")
        return reader

    def open_possibly_deleted_task(self, task_id: str) -> TaskReader:
        """Open a task for reading. Raises Refused 404 if it is not here."""
        task = parse_task_id(task_id)
        if task is None:
            raise build_not_found(f"{task_id!r} is not a task id")
        archived = self.driver.compactor.read_archived(task.slot, task.submission)
        try:
            return TaskReader(self.core, task, read_wall_ms(), archived)
        except KeyError:
            raise build_not_found(f"there is no task {task_id}") from None

    def read_creation_time(self, tenant: str) -> int:
        """Return now in Unix milliseconds. Even with a slow clock, a new task is not older than its tenant's epoch."""
        return max(read_wall_ms(), self._settings.get_tenant_epoch(tenant))

    def is_of_deleted_tenant(self, submission: SubmissionFacts) -> bool:
        return submission.created_ms < self._settings.get_tenant_epoch(submission.tenant)

    async def delete_orphaned_tasks(self, epochs: Mapping[str, int]) -> None:
        """Delete the tasks on this node that are older than the epoch of their tenant. Raises Refused."""
        compactor = self.driver.compactor
        for slot, ledger in list(self.core.replicator.ledgers.items()):
            tenants = epochs.keys() & {tenant for tenant, _ in compactor.submissions.archive.counts.get(slot, ())}
            submissions = {
                row.submission
                for tenant in tenants
                for row in compactor.submissions.search_slot(slot, RowSearch(tenant=tenant))
            }
            submissions |= {submission for submission, entry in ledger.submissions.items() if entry.tenant in epochs}
            for submission in submissions:
                await self._delete_orphaned_submission(slot, submission, epochs)
                await asyncio.sleep(0)
            await asyncio.sleep(0)

    async def _delete_orphaned_submission(self, slot: int, submission: str, epochs: Mapping[str, int]) -> None:
        ledger = self.core.replicator.ensure_ledger(slot)
        stored = self.driver.compactor.read_archived(slot, submission) or ledger
        entry = stored.submissions.get(submission)
        if entry is None or entry.created_ms >= epochs[entry.tenant]:
            return
        readers = (
            TaskReader(self.core, TaskId(slot, submission, index), read_wall_ms(), stored) for index in entry.present
        )
        if indexes := [reader.id.task_index for reader in readers if not reader.desired.deleted]:
            self.driver.compactor.restore_submission(slot, submission)
            fact = user_facts.build_command_fact(
                ledger,
                submission,
                indexes,
                Delete(with_tenant=True),
                writer=self.core.writer,
                key=uuid.uuid4().hex,
                now_ms=read_wall_ms(),
            )
            await self.write_facts(slot, [fact])

    def build_facts(
        self,
        task: TaskId,
        commands: list[Command],
        key: str,
        restored: PrunedRunsSummary | None = None,
        *,
        after: int = 0,
        who: str = "",
    ) -> list[FactWrite]:
        """Build the facts for the commands of one request.

        `key`: its Idempotency-Key. `restored`: the state that a sink has kept. `after`: an earlier revision.
        `who`: the name of its token.
        """
        ledger = self.core.replicator.ensure_ledger(task.slot)
        writer = self.core.writer
        facts = []
        kinds = Counter[str]()
        for command in commands:
            # A fact is named after its kind and its key, so further commands of one kind need keys of their own.
            own_key = f"{key} {kinds[command.kind]}" if command.kind in kinds else key
            kinds[command.kind] += 1
            fact = user_facts.build_command_fact(
                ledger, task.submission, [task.task_index], command, writer=writer, key=own_key,
                now_ms=read_wall_ms(), after=after, who=who,
            )  # fmt: skip
            facts.append(fact)

        if restored:
            summary = replace(restored, number=1, writer=writer)
            fact_key = make_fact_key(FactKind.SUMMARY_FRAGMENT, task.submission, task.task_index, summary.name, writer)
            facts += [(task.submission, *fragment) for fragment in split_into_fragments(fact_key, summary)]
        return facts

    async def write_facts(self, slot: int, facts: list[FactWrite], *, durability: int | None = None) -> int:
        """Return the number of disks that have the facts. Raises Refused if that is less than `durability`."""
        return require_disks(await self.driver.write_facts(slot, facts, disks=durability or 2), durability)


def require_disks(level: int, durability: int | None) -> int:
    """Return `level`, the number of disks that have a task. Raises Refused if it is 0, or less than `durability`."""
    if level == 0:
        raise build_refusal(507, "disk", "this node could not write its log; nothing was acknowledged", retry_after=5.0)
    if durability and level < durability:
        detail = (
            f"only {level} of {durability} disks have the task yet. It was accepted and runs. Repeat the request with "
            "the same Idempotency-Key to wait for the other disks, or delete the task"
        )
        raise Refused(build_problem(503, "durability", detail, state_changed=True), retry_after=1.0)
    return level


def describe_changed_task(reader: TaskReader, run_key: str) -> Task:
    """Describe a task, and name the run that a request has started, if any. `run_key`: the key for `name_run`."""
    task = reader.describe_task()
    if requests := reader.desired.requests:
        suffix = user_facts.hash_run_key(reader.submission.tenant, run_key)
        runs = [request.run for request in requests if request.run not in reader.desired.abandoned]
        task.started_run = next((run for run in runs if run.endswith(suffix)), None)
        # The runs for the other due times of the request have a number after the suffix.
        if task.started_run and (earlier := [run for run in runs if f"-{suffix}n" in run]):
            task.started_runs = [*earlier, task.started_run]
    return task


def name_run(kind: str, reader: TaskReader, key: str, *, published: Iterable[str] = ()) -> str:
    """Name a new run so that it sorts after all runs of the task that this node knows.

    `published` lists the runs that the sinks have. A run from another state folder may have any revision, or a later
    time.
    """
    known = {*reader.facts.runs, *(request.run for request in reader.desired.requests)}
    known |= {format_instant_after(run) for run in published if run not in known}
    return user_facts.derive_run_id(
        kind,
        reader.submission.tenant,
        key,
        now_ms=read_wall_ms(),
        revision=reader.desired.revision + 1,
        known=known,
    )


def explain_acceptance(start: StartRun, reader: TaskReader, *, can_reload: bool) -> list[str]:
    """Name what a run accepts. Rows that an incremental task has copied meanwhile lack the new columns."""
    if not start.accepted:
        return []
    texts = [f"accepted, and copied as they are from now on: {', '.join(describe_held_names(start.accepted))}"]

    # A stream without columns was held back as a whole, so it has no earlier rows.
    incomplete = [stream for stream, columns in start.accepted.items() if columns]
    copies_all_rows = reader.effective.spec.mode == "full" or start.refreshes is not None
    if incomplete and not copies_all_rows:
        task = reader.submission.name or str(reader.id)
        only = tuple(name for name in incomplete if name and reader.effective.spec.streams)
        remedy = Rerun("reload", task) if can_reload else Rerun(FULL_REFRESH, task, only)
        texts.append(f"unless the run fills the new columns, the earlier rows lack them; to fill them, {remedy}")
    return texts
