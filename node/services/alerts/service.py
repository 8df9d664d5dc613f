"""Alerts: every node scans its tasks, and one of them sends the messages."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec
from structlog import get_logger

from collect_node.schema.cluster import Concern
from node.service import Host, Metric, Service
from node.services.alerts import routes
from node.services.alerts.lifecycle import limited
from node.services.alerts.log import AlertLog
from node.services.alerts.messages import to_concern
from node.services.alerts.scan import Scan
from node.services.alerts.settings import SETTINGS, WAIT
from node.services.alerts.steward import AlertSteward
from node.services.alerts.store import AlertStore

log = get_logger(__name__)

SHORTEST, LONGEST = 0.25, 5.0
"""Seconds between two rounds. Within these bounds, six rounds fit into `alerts.wait`."""


class Alerts(Service):
    routes = routes.ROUTES
    commons = (AlertLog,)
    settings = SETTINGS

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._store, self._scan = AlertStore(host), Scan(host)
        self._steward = AlertSteward(host, self._store)
        self.parts = (self._store, self._steward)
        self.calls = {
            "alert-findings": self._findings,
            "alert-raise": self._scan.raised.raise_alert,
            "alert-keep": self._scan.raised.keep,
            "alert-test": self._steward.tested,
            "alert-idle-time": self._scan.stalls.report_idle_time,
            "behind": self._behind,
        }

    def warnings(self) -> Iterable[str]:
        return self._steward.warnings()

    def concerns(self, tenant: str | None) -> Iterable[Concern]:
        """List the open alerts about tasks. A silence only holds back messages, so silenced alerts count too."""
        for alert in self._store.alerts.all().values():
            about_tasks = any(example.task for example in alert.examples)
            if about_tasks and alert.state != "resolved" and tenant in (None, alert.tenant):
                yield to_concern(alert, name_tenant=tenant is None)

    async def metrics(self) -> Iterable[Metric]:
        alerts = [alert for alert in self._store.alerts.all().values() if alert.state != "resolved"]
        counts = Counter((alert.tenant, alert.rule) for alert in alerts)
        about = "Open alerts of the whole mesh, by rule. Every node reports the same numbers."
        return [
            Metric("collect_alerts", "gauge", about, count, {"tenant": tenant or "", "rule": rule})
            for (tenant, rule), count in counts.items()
        ]

    async def _findings(self, _: dict[str, Any]) -> Any:
        """For the steward: the groups of this node. None before its first scan."""
        if self._scan.groups is None:
            return None
        return msgspec.to_builtins(list(limited(self._scan.groups, self._store.open_ids()).values()))

    async def _behind(self, arguments: dict[str, Any]) -> Any:
        return msgspec.to_builtins(self._scan.behind(arguments["tenant"]))

    async def run(self) -> None:
        try:
            await asyncio.gather(
                self._repeat(lambda: self._scan.run(self._store.silences_in_force())),
                self._repeat(self._steward.round),
            )
        finally:
            for task in self._steward.sending.values():
                task.cancel()
            await asyncio.gather(*self._steward.sending.values(), return_exceptions=True)

    async def _repeat(self, step: Callable[[], Awaitable[float | None]]) -> None:
        """`step` may return the minimum pause before its next call. A new `alerts.wait` ends the pause."""
        changed, least = asyncio.Event(), 0.0
        self.host.settings.listen(WAIT.key, changed.set)
        while True:
            changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(
                    max(least, SHORTEST, min(LONGEST, self.host.settings.get(WAIT) / 6))
                ):
                    await changed.wait()
            try:
                least = await step() or 0.0
            except Exception:  # alerts are needed most when something else is broken
                log.exception("a round of alerts failed")
