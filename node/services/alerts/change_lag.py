"""Watches the tasks that capture changes: how far they are behind, and how much log their replication slots keep.

A task that does not run makes no checkpoints, so its steward asks the source itself.
"""

import asyncio
import contextlib
import shlex
from collections.abc import Iterator

from collect_node._plugin.faults import name_host
from collect_node.plugin import Source
from collect_node.plurals import abbreviate_names
from collect_node.schema.alerts import AlertExample
from collect_node.schema.tasks import ChangeStatus
from node.base.clock import read_wall_ms
from node.base.problems import Refused
from node.core.change_view import describe_changes, is_cancelled
from node.core.scheduling.task import LiveTask
from node.core.task_view import TaskReader
from node.execution.host.change_rules import format_owner
from node.execution.host.job_calls import ReplicationSlotsJob, TargetReplicationSlot
from node.replication_slots import REPLICATION_SLOT_LAG, SourceReleases
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from node.spec.diff_tasks import is_diff_task
from node.spec.units import format_duration
from sharding.ids import TaskId

MAX_REPLICATION_SLOT_BYTES = 10 << 30
"""Bytes of log that a replication slot may keep without an alert."""
MEASURE_SECONDS = 10.0
"""The time between two questions to a source."""


class ChangeWatcher:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._sources = SourceReleases(host)
        self._watched: set[TaskId] = set()
        self._replication_slots: dict[TaskId, list[TargetReplicationSlot]] = {}
        """For each task, the replication slots of its targets that are not being read."""

    def watch_task(self, task: LiveTask) -> None:
        """Begin to watch a task that has run, if it captures changes."""
        if task.facts.runs and self._find_source(task).captures_changes and not is_diff_task(task.effective.spec):
            self._watched.add(task.id)

    def _find_source(self, task: LiveTask) -> type[Source]:
        return self._host.registry.find_source(task.effective.spec.source["plugin"]) or Source

    def _list_tasks(self) -> Iterator[LiveTask]:
        """Yield the watched tasks, and forget those that are cancelled, deleted or have another steward."""
        for task_id in list(self._watched):
            task = None
            with contextlib.suppress(Refused):
                task = self.open_task(task_id)
            if (
                task is None
                or task.desired.deleted
                or is_cancelled(task)
                or not self._find_source(task).captures_changes
            ):
                self._watched.discard(task_id)
                self._replication_slots.pop(task_id, None)
                self._core.replication_slot_sizes.pop(task_id, None)
            else:
                yield task

    def open_task(self, task_id: TaskId) -> LiveTask | None:
        """Open a task that this node stewards, even in the archive. Raises Refused if that is damaged."""
        slot, submission, index = task_id
        ledger = self._host.driver.compactor.read_archived(slot, submission) or self._core.replicator.ledgers.get(slot)
        entry = (
            ledger.submissions.get(submission) if ledger and self._core.find_steward(slot) == self._core.me else None
        )
        if entry is None or index not in entry.present:
            return None
        return TaskReader(self._core, task_id, read_wall_ms(), ledger).live_task

    def list_symptoms(self) -> Iterator[Symptom]:
        now_ms = read_wall_ms()
        limit = self._host.settings.get(REPLICATION_SLOT_LAG)
        for task in self._list_tasks():
            if task.effective.spec.targets:
                yield from _find_target_lag(task, self._replication_slots.get(task.id, []), now_ms=now_ms, limit=limit)
                continue
            size = self._core.replication_slot_sizes.get(task.id)
            changes = describe_changes(task, now_ms, size)
            if changes is None:  # it has no checkpoint yet
                began_ms = max([task.submission.created_ms, *(request.at_ms for request in task.desired.requests[:1])])
                changes = ChangeStatus(lag_s=(now_ms - began_ms) / 1000, retained_bytes=size.retained if size else None)
            yield from find_change_lag(task, changes, now_ms=now_ms, limit=limit)
            yield from _find_stopped_tables(task, changes)

    def list_fresh_tasks(self) -> Iterator[LiveTask]:
        """Yield the running tasks whose tables all follow the log, within the allowed lag."""
        limit = self._host.settings.get(REPLICATION_SLOT_LAG)
        for task in self._list_tasks():
            changes = describe_changes(task, read_wall_ms())
            if task.run is None or task.desired.paused or changes is None or changes.tables:
                continue
            if changes.lag_s is not None and changes.lag_s <= limit:
                yield task

    async def run(self) -> None:
        while True:
            await asyncio.sleep(MEASURE_SECONDS)
            for task in self._list_tasks():
                table = task.effective.spec.source
                owner = format_owner(
                    str(task.id), task.desired.adopted_ms or task.submission.created_ms, task.effective.spec.sink
                )
                if table.get("temporary_slot") or not self._host.registry.format_release(table, owner):
                    continue
                slot = (describe_changes(task, read_wall_ms()) or ChangeStatus()).slot or ""
                with contextlib.suppress(NoAnswer, Refused):  # the source is down; the lag in seconds grows anyway
                    if task.effective.spec.targets:
                        await self._measure_targets(task)
                    else:
                        self._core.replication_slot_sizes[task.id] = await self._sources.measure_slot(task, owner, slot)

    async def _measure_targets(self, task: LiveTask) -> None:
        call = ReplicationSlotsJob(task.submission.created_ms, drops=False)
        self._replication_slots[task.id] = await self._sources.handle_replication_slots(
            str(task.id), task.effective.current, call
        )


def _find_target_lag(
    task: LiveTask, slots: list[TargetReplicationSlot], *, now_ms: int, limit: float
) -> Iterator[Symptom]:
    """Report the replication slots of the targets that have left the list, and the lag of the stalest one in it."""
    name = task.submission.name or str(task.id)
    if missing := sorted(slot.target for slot in slots if slot.is_missing and slot.size):
        cause = "a target has left the list, but its replication slot keeps the log, which can fill its disk"
        erase = f"collect task erase {name} --target {shlex.quote(missing[0])}"
        text = f"{abbreviate_names(missing)}: put it back, or delete its slot and its rows with `{erase}`"
        yield Symptom(
            task.tenant, "replication_slot", cause, AlertExample(name, text[:MAX_TEXT_LENGTH], str(task.id)), "critical"
        )

    if problem := next((slot.problem for slot in slots if slot.is_missing and slot.problem), ""):
        cause = "a target has left the list, and its replication slot cannot be checked"
        yield Symptom(
            task.tenant, "replication_slot", cause, AlertExample(name, problem[:MAX_TEXT_LENGTH], str(task.id))
        )

    totals = task.find_target_totals()
    oldest_success_ms = (totals and totals.oldest_success_ms) or now_ms
    changes = ChangeStatus(lag_s=(now_ms - oldest_success_ms) / 1000)
    sizes = [
        (slot.size.retained, f"of the target {slot.target}") for slot in slots if slot.size and not slot.is_missing
    ]
    if sizes:
        changes.retained_bytes, changes.slot = max(sizes)
    yield from find_change_lag(task, changes, now_ms=now_ms, limit=limit)


def _find_stopped_tables(task: LiveTask, changes: ChangeStatus) -> Iterator[Symptom]:
    """Report stopped tables for the overview. The source raises the alert about them."""
    stopped = [table for table in changes.tables if table.state == "stopped"]
    if stopped:
        text = "; ".join(name_host(f"{table.name}: {table.reason}", table.fault) for table in stopped)
        example = AlertExample(task.submission.name or str(task.id), text[:MAX_TEXT_LENGTH], str(task.id))
        yield Symptom(task.tenant, "stopped", "tables have stopped", example, "critical", alerts=False)


def find_change_lag(task: LiveTask, changes: ChangeStatus, *, now_ms: int, limit: float) -> Iterator[Symptom]:
    """Report a task that is far behind, even if it is paused. If it has ended, only its replication slot counts.

    `limit`: the seconds of lag that are allowed. With a schedule, they count from the run that should have caught up.
    """
    lag = changes.lag_s or 0
    size = max(changes.lag_bytes or 0, changes.retained_bytes or 0)
    since_ms = now_ms - int(lag * 1000)
    due_ms = task.find_next_start_time(since_ms) if task.scheduled else since_ms
    is_late = now_ms - due_ms > limit * 1000
    # Before its first checkpoint, a task knows the size of its replication slot, but not the name.
    has_replication_slot = changes.slot or changes.retained_bytes is not None

    if has_replication_slot and (is_late or size > MAX_REPLICATION_SLOT_BYTES):
        rule = "replication_slot"
        cause = "a replication slot keeps the log of the source, which can fill its disk"
        text = (
            f"the slot {changes.slot or 'of the task'} is {format_duration(lag)} behind, and keeps {size >> 20:,} MiB "
            "of log; let the task catch up, or delete it to drop the slot"
        )
    elif is_late and (task.recurring or task.find_next_request()):
        rule = "change_lag"
        cause = "a copy is far behind the log of its source"
        text = f"it is {format_duration(lag)} behind; let it catch up before the source discards its log"
    else:
        return
    example = AlertExample(task.submission.name or str(task.id), text[:MAX_TEXT_LENGTH], str(task.id))
    yield Symptom(task.tenant, rule, cause, example, "critical", lag)
