"""Removes the logs of deleted tasks and of runs that are no longer kept.

A log is on the node that did the work, which need not hold the task. So each node regularly asks the replicas which of
its logs have expired. A node that was away thus needs no special treatment. A deletion only makes all nodes ask now.
"""

import asyncio
import contextlib

import msgspec

from collect_node.grouping import group_pairs
from node.base.calls import Call, ExpireMeshLogs, FindTaskOwner, TaskOwner, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused
from node.core.task_view import TaskReader
from node.runtime.task_log_file import FUNCTION, LoggedRun
from node.service import ServiceHost
from node.services.tasks.storage.replicas import Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.spec.diff_tasks import parse_diff_task_name
from node.spec.masks import hides_values
from sharding.ids import parse_task_id
from state.commands import Delete
from state.storage.archive import CorruptData
from state.summaries import is_run_pruned

CHECK_INTERVAL = 600.0
RETRY_INTERVAL = 5.0
"""Seconds before the first check, and before the first retry."""
CHECK_SHARE = 0.02
"""The regular checks take at most this share of the time."""
RUNS_PER_CALL = 200


class ExpireLogs(Call[None], name="expire-logs"):
    """Any node -> all nodes: remove the expired logs of this task, or of all tasks."""

    task: str | None


class ExpiredLogs(msgspec.Struct):
    """`masking_tasks`: they hide a field now, so what their functions have printed before that edit must go."""

    runs: list[LoggedRun] = []
    masking_tasks: list[str] = []


class FindExpiredLogs(Call[ExpiredLogs], name="expired-logs"):
    """Any node -> a replica: which of these runs of one slot may no longer have a log."""

    runs: list[LoggedRun]


class ReadTaskOwner(Call[TaskOwner], name="task-owner"):
    """Any node -> a replica: answer `FindTaskOwner`."""

    id: str


def find_deletion_time(reader: TaskReader) -> int:
    """Return when the task was last deleted, in Unix milliseconds, or 0. A new task of that name has the same id."""
    return max((command.at_ms for command in reader.facts.commands if command.kind == Delete.kind), default=0)


class LogExpiry:
    def __init__(self, host: ServiceHost, replicas: Replicas, store: TaskStore) -> None:
        self._host = host
        self._replicas = replicas
        self._store = store
        self.is_due = asyncio.Event()
        """Set it to have all logs checked soon."""

    async def run(self) -> None:
        retry_interval = RETRY_INTERVAL
        while True:
            await asyncio.sleep(RETRY_INTERVAL)  # the replicas learn of the deletion meanwhile
            self.is_due.clear()
            began = read_boottime()
            if await self._expire_logs(None):
                interval = CHECK_INTERVAL
                retry_interval = RETRY_INTERVAL
            else:
                interval = retry_interval
                retry_interval = min(2 * retry_interval, CHECK_INTERVAL)

            await asyncio.sleep(min(CHECK_INTERVAL, (read_boottime() - began) / CHECK_SHARE))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval):
                    await self.is_due.wait()

    @handles
    async def _expire_on_all_nodes(self, call: ExpireMeshLogs) -> None:
        await self._host.ask_live_nodes(ExpireLogs(call.task))

    @handles
    async def _expire_now(self, call: ExpireLogs) -> None:
        self.is_due.set()  # a replica may lag behind, and a job that is being stopped may still print
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):  # the user waits
                await self._expire_logs(call.task)

    async def _expire_logs(self, task: str | None) -> bool:
        """Remove the expired logs of one task, or of all. Returns whether every log could be checked."""
        try:
            runs = await self._host.task_logs.list_runs(task)
        except Refused:
            return False

        is_complete = True
        for slot, group in (await asyncio.to_thread(_group_by_slot, runs)).items():
            try:
                for start in range(0, len(group), RUNS_PER_CALL):
                    call = FindExpiredLogs(group[start : start + RUNS_PER_CALL])
                    await self._delete_logs(await self._replicas.read(slot, call, home_only=True))
            except Refused:
                is_complete = False
        return is_complete

    async def _delete_logs(self, expired: ExpiredLogs) -> None:
        if expired.runs:
            await self._host.task_logs.delete_runs(expired.runs)
        for task in expired.masking_tasks:
            await self._host.task_logs.delete_lines(task, lambda line: line.kind == FUNCTION)

    @handles
    async def _find_owner(self, call: FindTaskOwner) -> TaskOwner:
        owner = await self._replicas.read_about(TaskRef(call.task), ReadTaskOwner)
        if compared := parse_diff_task_name(owner.name):
            return await self._replicas.read(compared.slot, ReadTaskOwner(str(compared)))
        return owner

    # ---- on a replica of the slot

    @handles
    async def _answer_owner(self, call: ReadTaskOwner) -> TaskOwner:
        submission = self._store.open_possibly_deleted_task(call.id).submission
        return TaskOwner(call.id, submission.tenant, submission.name, submission.created_ms)

    @handles
    async def _find_expired_logs(self, call: FindExpiredLogs) -> ExpiredLogs:
        self._replicas.require_node_caught_up()
        expired = ExpiredLogs()
        for task, runs in group_pairs((run.task, run) for run in call.runs).items():
            await asyncio.sleep(0)
            try:
                reader = self._store.open_possibly_deleted_task(task)
            except (Refused, CorruptData, OSError):
                expired.runs += filter(self._is_beyond_retention, runs)
                continue
            expired.runs += [run for run in runs if self._has_expired(run, reader)]
            if hides_values(reader.effective.spec):
                expired.masking_tasks.append(task)
        return expired

    def _has_expired(self, run: LoggedRun, reader: TaskReader) -> bool:
        is_deleted = reader.desired.deleted or self._store.is_of_deleted_tenant(reader.submission)
        if is_deleted or run.first_ms < find_deletion_time(reader):
            return True
        if reader.has_run(run.run):
            return False
        is_pruned = bool(run.run) and is_run_pruned(reader.facts.summaries, run.run)
        return is_pruned or self._is_beyond_retention(run)

    def _is_beyond_retention(self, run: LoggedRun) -> bool:
        """An unknown task or run may be too new for this replica, so only its age tells that it was forgotten."""
        return read_wall_ms() - run.first_ms > self._host.config.state.retention * 1000


def _group_by_slot(runs: list[LoggedRun]) -> dict[int, list[LoggedRun]]:
    tasks = (parse_task_id(run.task) for run in runs)
    return group_pairs((task.slot, run) for task, run in zip(tasks, runs, strict=True) if task)
