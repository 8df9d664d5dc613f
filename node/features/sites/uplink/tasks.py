"""Makes the local tasks of a site match its assignments.

Each command has an idempotency key that follows from the assignment, and is noted in the state afterwards. So a command
takes effect once, even if the site stops in between. The key then changes, because the numbers in an assignment can
repeat after the main mesh was restored from a backup.
"""

import asyncio
import datetime as dt
import hashlib
import math
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Source
from collect_node.schema.sites import Assignment, TaskReport
from collect_node.schema.spec import PlacementSpec
from collect_node.schema.tasks import ONLY_REJECTED_ROWS, ErrorEntry, Task
from node.base.calls import ChangeAssignedTask, CreateAssignedTask, ListAssignedTasks
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused
from node.core.user_facts import split_submit
from node.features.sites.protocol.traits import build_buffer_table
from node.features.sites.uplink.assignments import check_assignment, derive_local_name
from node.features.sites.uplink.reports import describe_task, list_rewinds
from node.features.sites.uplink.state import LocalTask, SiteState
from node.replication_slots import SourceReleases
from node.service import ServiceHost
from node.spec.check import CheckedSpec
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec

log = get_logger(__name__)

RELEASE_INTERVAL = 30.0
RELEASE_PATIENCE = 30 * 86_400.0
"""Seconds between two attempts to drop a replication slot, and until the last one."""
_NOTHING_TO_DO = ("over", "not-failed", ONLY_REJECTED_ROWS, "no-letters", "no-stream")
"""The refusals of a command that does not apply to this site."""
_ALERTED = (
    "the task has raised an alert, for example about rows or tables that its source no longer has; the message may "
    "quote rows, so it stays at the site: see `collect alert list` there, or the log of the node"
)
_WITHDRAWN = (
    "the task ran here before, but the setup of the site has changed, for example by a start without "
    "--allow-connection. The task is paused, keeps its position and its buffer, and continues once this is corrected"
)


def _hash_definition(assignment: Assignment) -> str:
    parts = (assignment.name, assignment.spec, build_buffer_table(assignment))
    return hashlib.blake2b(msgspec.json.encode(parts, order="deterministic"), digest_size=12).hexdigest()


class AssignedTasks:
    """Keeps the local tasks of a site equal to its assignments.

    `save`: writes the state to disk. `announce`: passes it to the forwarder. `tasks`: the local tasks by id.
    """

    def __init__(
        self, host: ServiceHost, state: SiteState, save: Callable[[], None], announce: Callable[[], None]
    ) -> None:
        self._host = host
        self._state = state
        self._save = save
        self._announce = announce
        self._lock = asyncio.Lock()
        self.tasks: dict[str, Task] = {}
        self.refusals: dict[str, str] = {}
        """Id in the main mesh -> why this site does not run the task."""
        self.leftovers: dict[str, str] = {}
        """Removed task -> what it has left at its source."""
        self._released_at: dict[str, float] = {}
        self._errors: dict[str, ErrorEntry] = {}
        self._rewinds: dict[str, Sequence[str]] = {}
        self._context: SpecContext | None = None
        self._checked: dict[str, CheckedSpec | str] = {}

    async def apply_assignments(self) -> None:
        """Create, change and remove tasks. Raises Refused and OSError."""
        async with self._lock:
            await self._read_tasks()
            assignments = {assignment.task: assignment for assignment in self._state.assignments}
            await self._remove_tasks(assignments)
            checked = self._check_assignments(assignments)
            refusals = {task: result for task, result in checked.items() if isinstance(result, str)}
            self._announce()

            for task, assignment in assignments.items():
                try:
                    await self._apply_assignment(assignment, checked[task])
                except Refused as refused:
                    refusals[task] = str(refused)

            # A spec that has run here and is refused now means that the setup of the site has changed.
            for task in refusals.keys() & self._state.tasks.keys():
                if isinstance(checked[task], str) and assignments[task].spec == self._state.tasks[task].applied.spec:
                    refusals[task] = f"{_WITHDRAWN}: {refusals[task]}"
            self.refusals = refusals

    async def _read_tasks(self) -> None:
        listed = await self._host.rpc.call_local(ListAssignedTasks())
        self.tasks = {task.id: task for task, _ in listed}
        self._rewinds = {task.id: list_rewinds(task, self._rewinds.get(task.id, ())) for task, _ in listed}
        # While the next run of a failed task has not failed too, the earlier error still applies.
        kept = {task.id: self._errors.get(task.id) for task, _ in listed if task.last_error}
        self._errors = {task.id: known for task, error in listed if (known := error or kept.get(task.id))}

    def _check_assignments(self, assignments: dict[str, Assignment]) -> dict[str, CheckedSpec | str]:
        """Return the local spec of each assignment, or why it is refused."""
        context = self._host.health.build_spec_context()
        earlier = self._checked if context == self._context else {}
        self._checked = {}
        self._context = context
        results = dict[str, CheckedSpec | str]()
        names = set[str]()
        for task, assignment in assignments.items():
            digest = task + _hash_definition(assignment)
            name = derive_local_name(assignment)
            self._checked[digest] = earlier.get(digest) or self._check_assignment(assignment, context)
            results[task] = f"the site has another task named {name}" if name in names else self._checked[digest]
            names.add(name)
        return results

    def _check_assignment(self, assignment: Assignment, context: SpecContext) -> CheckedSpec | str:
        host = self._host
        assert host.quotas.assignments is not None
        try:
            return check_assignment(
                assignment,
                build_buffer_table(assignment),
                placement=PlacementSpec(region=host.config.node.region, nodes=[host.core.me]),
                policy=host.quotas.assignments,
                registry=host.registry,
                context=context,
            )
        except InvalidSpec as error:
            items = error.items[:3]
            text = ". ".join(
                "; ".join(filter(None, (f"{item.pointer}: {item.message}", item.remedy))) for item in items
            )
            log.warning("a task of the main mesh is refused", task=assignment.name, reason=text)
            return text
        except Exception as error:  # a plugin's check may raise anything, and the other tasks must go on
            log.exception("a task of the main mesh cannot be checked", task=assignment.name)
            return f"the site cannot check the task ({type(error).__name__}); its log has the details"

    async def _remove_tasks(self, assignments: dict[str, Assignment]) -> None:
        """Delete the tasks that are no longer assigned. A task that was created again in the main mesh is a new one."""

        def is_assigned(applied: Assignment) -> bool:
            now = assignments.get(applied.task)
            return now is not None and (now.name, now.created_ms) == (applied.name, applied.created_ms)

        kept = {task: local for task, local in self._state.tasks.items() if is_assigned(local.applied)}
        names = {derive_local_name(local.applied) for local in kept.values()}
        for task in [task for task in self.tasks.values() if task.name not in names]:
            self._state.removed[task.id] = task
            self._save()
            await self._host.rpc.call_local(ChangeAssignedTask(task.id, "delete", secrets.token_hex(8)))
            del self.tasks[task.id]
            log.info("a task is no longer assigned", task=task.name)
        if len(kept) != len(self._state.tasks):
            self._state.tasks = kept
            self._save()

    async def release_sources(self) -> None:
        """Drop the replication slots of removed tasks. While a source is down, this is tried again for some days."""
        for task in list(self._state.removed.values()):
            if read_boottime() < self._released_at.get(task.id, -math.inf) + RELEASE_INTERVAL:
                continue
            async with self._lock:  # a task that is assigned again has the same slot
                if task.id in self.tasks or task.id not in self._state.removed:
                    continue
                warnings = await SourceReleases(self._host).settle_source("delete", task, task)
                self._released_at[task.id] = read_boottime()
                self.leftovers[task.id] = f"the task {task.name} was removed, but {'; '.join(warnings)}"
                if not warnings or time.time() - dt.datetime.fromisoformat(task.as_of).timestamp() > RELEASE_PATIENCE:
                    self._forget_removed_task(task.id)
                    self._save()

    def _forget_removed_task(self, task: str) -> None:
        for known in (self._state.removed, self.leftovers, self._released_at):
            known.pop(task, None)

    async def _apply_assignment(self, assignment: Assignment, checked: CheckedSpec | str) -> None:
        """Pause, create or update the local task. `checked`: its spec, or why the site refuses it."""
        local = self._state.tasks.get(assignment.task)
        exists = local is not None and local.id in self.tasks
        if isinstance(checked, str) or assignment.paused or self._state.halted:
            if local is not None and exists:  # everything else waits until it may run again
                await self._set_paused(local, paused=True)
        elif local is None or not exists:
            await self._create_task(assignment, checked)
        else:
            await self._update_definition(local, assignment, checked)
            await self._set_paused(local, paused=False)
            await self._apply_commands(local, assignment)

    async def _create_task(self, assignment: Assignment, checked: CheckedSpec) -> None:
        """Create the task, also if the site's owner has deleted it. Earlier commands do not apply to it.

        The forwarder must know its id before its first run begins.
        """
        config = self._host.core.config
        (submission,) = split_submit(
            [checked.data], tenant=checked.tenant, key="", region=config.region, name=checked.name, slots=config.slots
        )
        local = LocalTask(id=submission.ids[0], nonce=secrets.token_hex(8), applied=assignment)
        self._state.tasks[assignment.task] = local
        self._forget_removed_task(local.id)
        self._save()
        self._announce()
        self.tasks[local.id] = await self._host.rpc.call_local(CreateAssignedTask(checked.data, local.nonce))
        log.info("a task was assigned", task=checked.name, id=local.id)

    async def _update_definition(self, local: LocalTask, assignment: Assignment, checked: CheckedSpec) -> None:
        applied = local.applied
        digest = _hash_definition(assignment)
        if digest == _hash_definition(applied) and assignment.generation == applied.generation:
            return

        if assignment.generation == applied.generation:
            await self._change_task(local, "replace", secrets.token_hex(8), spec=checked.data)
        else:
            await self._change_task(local, "restart", f"{assignment.generation}/{digest}", spec=checked.data)
            applied = replace(applied, stream_refreshes=assignment.stream_refreshes, runs=assignment.runs)

        # The counters of commands keep their applied values, so that `_apply_commands` still sees the new ones.
        self._note_applied(
            local,
            assignment,
            stream_refreshes=applied.stream_refreshes,
            runs=applied.runs,
            retries=applied.retries,
            replays=applied.replays,
            admissions=applied.admissions,
        )

    def _note_applied(self, local: LocalTask, assignment: Assignment, **changes: Any) -> None:
        local.applied = replace(assignment, **changes)
        local.nonce = secrets.token_hex(8)
        self._save()

    async def _set_paused(self, local: LocalTask, *, paused: bool) -> None:
        if local.paused != paused:
            if paused:  # noted first, so that the task is resumed even after a crash
                local.paused = True
                self._save()
            else:
                await self._change_task(local, "resume", secrets.token_hex(8))
                local.paused = False
                self._save()
        if paused and self.tasks[local.id].state in ("pending", "scheduled", "running"):
            await self._change_task(local, "pause", secrets.token_hex(8))

    async def _apply_commands(self, local: LocalTask, assignment: Assignment) -> None:
        """Carry out each command whose counter in the assignment has risen, and note the new counters."""
        for stream, number in assignment.stream_refreshes.items():
            known = local.applied.stream_refreshes
            if number != known.get(stream):
                await self._run_command(local, "restart", f"{stream}/{number}", streams=[stream])
                self._note_applied(local, local.applied, stream_refreshes=known | {stream: number})

        is_following = self.find_source(local.id).captures_changes and self.tasks[local.id].state == "running"
        commands: dict[str, tuple[str, dict[str, Any]]] = {
            "retries": ("retry", {}),
            "runs": ("run", {"queue": True}),
            "admissions": ("run", {"queue": True, "accept_new": True}),
            "replays": ("retry", {"dead_letters": True}),
        }
        for counter, (action, options) in commands.items():
            number = getattr(assignment, counter)
            applied = getattr(local.applied, counter)
            if number == applied:
                continue
            is_needless = counter == "runs" and is_following  # a change stream that is running needs no other run
            if number > applied and not is_needless:  # a counter falls if the main mesh was restored
                await self._run_command(local, action, f"{counter}/{number}", **options)
            self._note_applied(local, local.applied, **{counter: number})

    async def _run_command(self, local: LocalTask, action: str, key: str, **options: Any) -> None:
        """Carry out a command, or note why it can never be carried out."""
        try:
            local.notice = ""
            await self._change_task(local, action, key, **options)
        except Refused as refused:
            if refused.problem.status not in (409, 413):
                raise
            local.notice = f"the site has not carried out the last command: {refused}"

    async def _change_task(self, local: LocalTask, action: str, key: str, **options: Any) -> None:
        try:
            call = ChangeAssignedTask(local.id, action, f"{local.nonce}/{key}", options)
            task = self.tasks[local.id] = await self._host.rpc.call_local(call)
            local.notice = "; ".join(task.warnings) or local.notice
        except Refused as refused:
            if refused.problem.type.rpartition(":")[2] not in _NOTHING_TO_DO:
                raise

    async def refresh_stream(self, task: str, stream: str) -> None:
        """End the run of a local task, and collect one stream again; "" for all. Raises Refused."""
        async with self._lock:
            call = ChangeAssignedTask(task, "restart", secrets.token_hex(8), {"streams": [stream] if stream else []})
            spec = (await self._host.rpc.call_local(call)).spec
            if spec.get("mode") == "incremental" and not self.find_source(task).captures_changes:
                # That run only completes the plan that the sink has, which lacks whatever is newer.
                await self._host.rpc.call_local(ChangeAssignedTask(task, "run", secrets.token_hex(8), {"queue": True}))

    def find_local_task(self, task: str) -> Task | None:
        """Return the local task for an id in the main mesh, unless the site refuses to run it."""
        local = self._state.tasks.get(task)
        return self.tasks.get(local.id) if local and task not in self.refusals else None

    def find_source(self, task: str) -> type[Source]:
        return self._host.registry.find_source(self.tasks[task].spec["source"]["plugin"]) or Source

    def describe_assignment(self, assignment: Assignment) -> TaskReport:
        """Build the report of an assignment, without its backlog."""
        local = self._state.tasks.get(assignment.task)
        if local is None or local.id not in self.tasks:
            report = TaskReport(task=assignment.task, state="paused" if assignment.paused else "pending")
        else:
            report = describe_task(assignment.task, self.tasks[local.id], self._errors.get(local.id))
            report.warnings[:0] = self._rewinds.get(local.id, ())
            if local.has_new_alert or local.alert_until > time.time():
                report.warnings.insert(0, _ALERTED)
            if local.notice:
                report.warnings.append(local.notice)
            if assignment.paused and local.paused:  # also a task that has ended
                report.state = "paused"

        if refusal := self.refusals.get(assignment.task):
            report.state = "refused"
            report.code = "refused"
            report.error = refusal
        return report
