"""Alerts: every node scans its tasks, and one of them sends the messages."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping

from collect_node.schema.alerts import AlertGroup
from collect_node.schema.cluster import Concern, TaskLag
from node.base.calls import ListLaggingTasks, ReadTaskScan, TaskScan, handles
from node.base.logs import get_logger
from node.service import Metric, Service, ServiceHost
from node.services.alerts.lifecycle import limit_causes
from node.services.alerts.messages import to_concern
from node.services.alerts.routes import AlertRoutes
from node.services.alerts.scan import SymptomScanner
from node.services.alerts.settings import SETTINGS, WAIT
from node.services.alerts.steward import AlertSteward, ListAlertGroups
from node.services.alerts.store import AlertLog, AlertStore
from plugins.shared.concurrency import cancel_and_wait, wait_for_event

log = get_logger(__name__)

MIN_ROUND_INTERVAL = 0.25
MAX_ROUND_INTERVAL = 5.0
"""Seconds between two rounds. Within these bounds, six rounds fit into `alerts.wait`."""


class AlertService(Service):
    shared_records = (AlertLog,)
    settings = SETTINGS

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._store = AlertStore(host)
        self._scan = SymptomScanner(host)
        self._steward = AlertSteward(host, self._store)
        self.parts = (
            AlertRoutes(self._store, host.health.build_spec_context),
            self._steward,
            self._scan.raised,
            self._scan.stalls,
            self._scan.hosts,
            self._scan.recent,
        )

    def list_warnings(self) -> Iterable[str]:
        return self._steward.list_warnings()

    def forget_tenant(self, tenant: str) -> None:
        self._scan.raised.forget_tenant(tenant)

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        await self._store.purge_tenants(epochs)

    def list_concerns(self, tenant: str | None) -> Iterable[Concern]:
        """List the open alerts about tasks and sites. A silence only holds back messages, so it does not count."""
        for alert in self._store.alerts.get_all_values().values():
            if alert.rule == "failed" and alert.severity != "critical":
                continue  # a few of many one-off tasks have failed, which says nothing about the mesh
            about_tasks = any(example.task or example.site for example in alert.examples)
            if about_tasks and alert.state != "resolved" and not alert.resolving and tenant in (None, alert.tenant):
                yield to_concern(alert, name_tenant=tenant is None)

    async def collect_metrics(self) -> Iterable[Metric]:
        alerts = [alert for alert in self._store.alerts.get_all_values().values() if alert.state != "resolved"]
        counts = Counter((alert.tenant, alert.rule) for alert in alerts)
        about = "Open alerts of the whole mesh, by rule. Every node reports the same numbers."
        return [
            Metric("collect_alerts", "gauge", about, count, {"tenant": tenant or "", "rule": rule})
            for (tenant, rule), count in counts.items()
        ]

    @handles
    async def _list_groups(self, _: ListAlertGroups) -> list[AlertGroup] | None:
        groups = self._scan.groups
        return None if groups is None else list(limit_causes(groups, self._store.list_open_ids()).values())

    @handles
    async def _list_lagging_tasks(self, call: ListLaggingTasks) -> list[TaskLag]:
        return self._scan.list_lagging_tasks(call.tenant)

    @handles
    async def _report_task_scan(self, call: ReadTaskScan) -> TaskScan | None:
        if self._scan.groups is None:
            return None
        groups = [group for group in (*self._scan.groups, *self._scan.notices) if call.tenant in (None, group.tenant)]
        problems = limit_causes((group for group in groups if group.examples[0].task), ())
        return self._scan.checked.build_scan(list(problems.values()), call.tenant)

    async def run(self) -> None:
        try:
            await asyncio.gather(
                self._repeat_step(lambda: self._scan.scan_symptoms(self._store.list_active_silences())),
                self._repeat_step(self._steward.run_round),
                self._repeat_step(self._scan.hosts.test_routes),
                self._scan.changes.run(),
                self._scan.backlogs.run(),
            )
        finally:
            await cancel_and_wait(*self._steward.sending.values())

    async def _repeat_step(self, step: Callable[[], Awaitable[float | None]]) -> None:
        """Call `step` for ever. It may return the minimum pause until its next call; a new `alerts.wait` ends that."""
        changed = asyncio.Event()
        min_pause = 0.0
        self.host.settings.add_listener(WAIT.key, changed.set)
        while True:
            changed.clear()
            pause = max(min_pause, MIN_ROUND_INTERVAL, min(MAX_ROUND_INTERVAL, self.host.settings.get(WAIT) / 6))
            await wait_for_event(changed, pause)
            try:
                min_pause = await step() or 0.0
            except Exception:  # alerts are needed most when something else is broken
                log.exception("a round of alerts failed")
