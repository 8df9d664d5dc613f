"""Keeps the alerts that plugins raise. Each goes to the steward of its task, so that the task counts once."""

import contextlib
from collections.abc import Iterator
from typing import Any

from collect_node.schema.alerts import AlertExample
from node.clock import boottime
from node.error_summary import common_part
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


class RaisedAlerts:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._kept: dict[str, dict[tuple[str, str], tuple[float, Symptom]]] = {}
        """Tenant -> (task, cause) -> when it was raised, and the symptom."""

    async def raise_alert(self, arguments: dict[str, Any]) -> None:
        """Called by a plugin on this node. A trial is not a task, so it raises no alert."""
        if (task := parse(arguments["task"])) is None:
            return
        arguments["text"] = arguments["text"][:LONGEST]
        with contextlib.suppress(NoAnswer, Refused):
            steward = self._host.core.steward_of(task.slot) or self._host.core.me
            await self._host.rpc.call(steward, "alert-keep", arguments, timeout=1.0)
            return
        await self.keep(arguments)

    async def keep(self, arguments: dict[str, Any]) -> None:
        tenant, task, text = arguments["tenant"], arguments["task"], arguments["text"]
        kept, cause = self._kept.setdefault(tenant, {}), common_part(text)
        example = AlertExample(arguments["name"] or task, text, task)
        symptom = Symptom(
            tenant, "plugin", cause, example, "critical" if arguments["critical"] else "warning"
        )
        kept.pop((task, cause), None)
        kept[task, cause] = boottime(), symptom
        if len(kept) > MOST:
            del kept[next(iter(kept))]

    def symptoms(self) -> Iterator[Symptom]:
        oldest = boottime() - LASTS - self._host.settings.get(WAIT)
        return (symptom for kept in self._kept.values() for at, symptom in kept.values() if at > oldest)
