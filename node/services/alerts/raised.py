"""Keeps the alerts that plugins raise. Each goes to the steward of its task, so that the task counts once."""

import math
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.faults import TABLE_STOPPED, Fault
from collect_node.schema.alerts import AlertExample
from node.base.calls import AlertTenant, NoteAssignedAlert, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.error_summary import normalize_error
from node.base.problems import Refused
from node.core.change_view import CHECKPOINT_SECONDS, find_change_position, is_cancelled
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.task import LiveTask
from node.execution.host.plugin_calls import AlertEnd, RaiseAlert
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.alerts.settings import WAIT
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from node.spec.tenant_grants import UPSTREAM
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.entries import RunFacts

ALERT_TTL = 3600.0
"""Seconds for which an alert fires after the last call."""
MAX_SYMPTOMS = 1000
"""Maximum symptoms per tenant on one node. The oldest is dropped first."""


class KeepAlert(RaiseAlert, name="alert-keep"):
    """The node of a plugin -> the steward of its task: keep the alert that the plugin has raised."""


class RaisedAlert(NamedTuple):
    """An alert that a plugin has raised.

    `table`: the table that has stopped, if the alert says so.
    """

    symptom: Symptom
    table: str | None
    boottime: float
    wall_ms: int
    end: AlertEnd = "timeout"


class PluginAlerts:
    """Keeps the alerts that plugins have raised.

    `find_task` opens a task if this node is its steward.
    """

    def __init__(self, host: ServiceHost, find_task: Callable[[TaskId], LiveTask | None]) -> None:
        self._host = host
        self._find_task = find_task
        self._by_tenant: dict[str, FIFOCache[tuple[str, str], RaisedAlert]] = {}
        """Tenant -> (task, cause) -> the alert."""

    @handles
    async def _forward_alert(self, call: RaiseAlert) -> None:
        """Pass a plugin's alert to the steward, or else keep it here. A trial is not a task, so it raises no alert."""
        if (task := parse_task_id(call.task)) is None:
            return
        if call.tenant == UPSTREAM and call.end != "now":
            await self._host.rpc.call_local(NoteAssignedAlert(call.task))
        fault = replace(call.fault, host=self._host.config.node.name)
        alert = KeepAlert(
            call.tenant, call.task, call.name, call.text[:MAX_TEXT_LENGTH], call.critical, call.end, fault
        )
        steward = self._host.core.find_steward(task.slot) or self._host.core.me
        try:
            await self._host.rpc.call_node(steward, alert, timeout=1.0)
        except (NoAnswer, Refused):
            await self._keep_alert(alert)

    @handles
    async def _alert_tenant(self, call: AlertTenant) -> None:
        end: AlertEnd = "now" if call.resolved else "timeout"
        text = call.text[:MAX_TEXT_LENGTH]
        await self._keep_alert(KeepAlert(call.tenant, "", call.subject, text, critical=False, end=end))

    @handles
    async def _keep_alert(self, call: KeepAlert) -> None:
        entries = self._by_tenant.setdefault(call.tenant, FIFOCache(MAX_SYMPTOMS))
        task = call.task
        cause = normalize_error(call.text)
        example = AlertExample(call.name or task, call.text, task, fault=Fault(host=call.fault.host))
        symptom = Symptom(call.tenant, "plugin", cause, example, "critical" if call.critical else "warning")
        table = call.fault.table if call.fault.cause == TABLE_STOPPED else None
        key = (task, cause if table is None else f"table {table}")  # the cause omits the digits in a name
        entries.pop(key, None)
        if call.end != "now":
            entries[key] = RaisedAlert(symptom, table, read_boottime(), read_wall_ms(), call.end)

    def forget_tenant(self, tenant: str) -> None:
        self._by_tenant.pop(tenant, None)

    def list_symptoms(self) -> Iterator[Symptom]:
        """Yield the alerts that still hold, and forget the others. A stopped table's alert outlasts ALERT_TTL."""
        oldest = read_boottime() - ALERT_TTL - self._host.settings.get(WAIT)
        open_task = cache(self._open_task)
        read_checkpoint = cache(lambda task_id: _read_checkpoint(open_task(task_id)))
        for entries in self._by_tenant.values():
            symptoms = {}
            for key, alert in list(entries.items()):
                if alert.table is None and alert.boottime <= oldest:
                    del entries[key]
                    continue
                task = open_task(key[0])
                is_stopped = None if alert.table is None else is_table_stopped(alert, read_checkpoint(key[0]))
                if is_stopped is False or (task is not None and _is_cause_gone(alert, task)):
                    del entries[key]
                # If no checkpoint tells whether the table is still stopped, its alert is hidden after the TTL, but
                # kept.
                elif is_stopped or alert.boottime > oldest:
                    symptoms[key[0], alert.symptom.cause] = alert.symptom
            yield from symptoms.values()

    def _open_task(self, task_id: str) -> LiveTask | None:
        parsed = parse_task_id(task_id)
        return None if parsed is None else self._find_task(parsed)


def _read_checkpoint(task: LiveTask | None) -> ChangePosition | None:
    """Return the last checkpoint of a task, unless it is paused. A cancelled task has no tables."""
    if task is None:
        return None
    if is_cancelled(task):
        return ChangePosition(log=None, at=math.inf)
    return None if task.desired.paused else find_change_position(task)


def _is_cause_gone(alert: RaisedAlert, task: LiveTask) -> bool:
    """Check whether the task was deleted, or has met the condition of `alert.end`."""
    if task.desired.deleted:
        return True
    if alert.end == "next-run":
        last = task.find_last_load()
        return last is not None and last.state == "succeeded" and last.started_ms > alert.wall_ms
    if alert.end == "acceptance":  # until its run has reported, the steward does not know what that holds back
        has_run_since = bool(merge.find_last_run(task.facts, _has_started_after, alert.wall_ms))
        return has_run_since and not collect_bound_names(task).held_back
    return False


def _has_started_after(_name: str, run: RunFacts, wall_ms: int) -> bool:
    return any(fact.started_ms > wall_ms for fact in run.facts.values())


def is_table_stopped(alert: RaisedAlert, checkpoint: ChangePosition | None) -> bool | None:
    """Check whether the table of an alert is still stopped. None if the checkpoint cannot tell.

    A checkpoint from shortly after the alert may not know of the stop yet.
    """
    if checkpoint is None or alert.table is None or "***" in alert.table:  # a secret was masked in the name
        return None
    state = checkpoint.tables.get(alert.table)
    if state is not None and state.shown_status:
        return True if state.shown_status == "stopped" else None
    return False if checkpoint.at > alert.wall_ms / 1000 + CHECKPOINT_SECONDS else None
