"""Keeps the alerts that plugins raise. Each goes to the steward of its task, so that the task counts once."""

from collections.abc import Iterator

from collect_node.schema.alerts import AlertExample
from node.calls import NoteAssignedAlert, handles
from node.clock import read_boottime
from node.error_summary import normalize_error
from node.execution.host.plugin_calls import RaiseAlert
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.alerts.settings import WAIT
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from node.spec.tenant_grants import UPSTREAM
from sharding.ids import parse_task_id

ALERT_TTL = 3600.0
"""Seconds for which an alert fires after the last call."""
MAX_SYMPTOMS = 1000
"""Maximum symptoms per tenant on one node. The oldest is dropped first."""


class KeepAlert(RaiseAlert, name="alert-keep"):
    """The node of a plugin -> the steward of its task: keep the alert that the plugin has raised."""


class PluginAlerts:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._by_tenant: dict[str, dict[tuple[str, str], tuple[float, Symptom]]] = {}
        """Tenant -> (task, cause) -> when it was raised, and the symptom."""

    @handles
    async def _forward_alert(self, call: RaiseAlert) -> None:
        """Pass a plugin's alert to the steward, or else keep it here. A trial is not a task, so it raises no alert."""
        if (task := parse_task_id(call.task)) is None:
            return
        if call.tenant == UPSTREAM:
            await self._host.rpc.call_local(NoteAssignedAlert(call.task))
        alert = KeepAlert(call.tenant, call.task, call.name, call.text[:MAX_TEXT_LENGTH], call.critical)
        steward = self._host.core.find_steward(task.slot) or self._host.core.me
        try:
            await self._host.rpc.call_node(steward, alert, timeout=1.0)
        except (NoAnswer, Refused):
            await self._keep_alert(alert)

    @handles
    async def _keep_alert(self, call: KeepAlert) -> None:
        entries = self._by_tenant.setdefault(call.tenant, {})
        task = call.task
        cause = normalize_error(call.text)
        example = AlertExample(call.name or task, call.text, task)
        symptom = Symptom(call.tenant, "plugin", cause, example, "critical" if call.critical else "warning")
        entries.pop((task, cause), None)
        entries[task, cause] = read_boottime(), symptom
        if len(entries) > MAX_SYMPTOMS:
            del entries[next(iter(entries))]

    def forget_tenant(self, tenant: str) -> None:
        self._by_tenant.pop(tenant, None)

    def list_symptoms(self) -> Iterator[Symptom]:
        oldest = read_boottime() - ALERT_TTL - self._host.settings.get(WAIT)
        for entries in self._by_tenant.values():
            yield from (symptom for raised_at, symptom in entries.values() if raised_at > oldest)
