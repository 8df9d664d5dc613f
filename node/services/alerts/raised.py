"""Keeps the alerts that plugins raise. Each goes to the steward of its task, so that the task counts once."""

from collections.abc import Iterator

from collect_node.schema.alerts import AlertExample
from node.calls import handles
from node.clock import boottime
from node.error_summary import common_part
from node.execution.plugin_calls import RaiseAlert
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import Host
from node.services.alerts.settings import WAIT
from node.services.alerts.symptoms import LONGEST, Symptom
from sharding.ids import parse

LASTS = 3600.0
"""Seconds for which an alert fires after the last call."""
MOST = 1000
"""Maximum symptoms per tenant on one node. The oldest is dropped first."""


class KeepAlert(RaiseAlert, name="alert-keep"):
    """The node of a plugin -> the steward of its task: keep the alert that the plugin has raised."""


class RaisedAlerts:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._kept: dict[str, dict[tuple[str, str], tuple[float, Symptom]]] = {}
        """Tenant -> (task, cause) -> when it was raised, and the symptom."""

    @handles
    async def _forward_alert(self, call: RaiseAlert) -> None:
        """Pass a plugin's alert to the steward, or else keep it here. A trial is not a task, so it raises no alert."""
        if (task := parse(call.task)) is None:
            return
        alert = KeepAlert(call.tenant, call.task, call.name, call.text[:LONGEST], call.critical)
        steward = self._host.core.steward_of(task.slot) or self._host.core.me
        try:
            await self._host.rpc.call(steward, alert, timeout=1.0)
        except (NoAnswer, Refused):
            await self._keep_alert(alert)

    @handles
    async def _keep_alert(self, call: KeepAlert) -> None:
        kept, task, cause = self._kept.setdefault(call.tenant, {}), call.task, common_part(call.text)
        example = AlertExample(call.name or task, call.text, task)
        symptom = Symptom(call.tenant, "plugin", cause, example, "critical" if call.critical else "warning")
        kept.pop((task, cause), None)
        kept[task, cause] = boottime(), symptom
        if len(kept) > MOST:
            del kept[next(iter(kept))]

    def symptoms(self) -> Iterator[Symptom]:
        oldest = boottime() - LASTS - self._host.settings.get(WAIT)
        return (symptom for kept in self._kept.values() for at, symptom in kept.values() if at > oldest)
