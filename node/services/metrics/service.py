"""/metrics and /metrics/tasks, in the text format of Prometheus, or in OpenMetrics if `Accept` asks for it."""

from collections.abc import Iterator
from datetime import datetime

from aiohttp import web
from prometheus_client.aiohttp import make_aiohttp_handler

from collect_node.schema.tasks import Task
from node.api.context import Caller
from node.api.request import TenantFilter
from node.api.route import get
from node.calls import ListSortedTasks
from node.service import Metric, Service, ServiceHost
from node.services.metrics.exposition import Exposition, build_registry

MAX_TASKS = 1000
MEDIA = ("text/plain", "application/openmetrics-text")


class MetricsService(Service):
    tag = "probes"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._exposition = Exposition(host.services)

    @get("/metrics", role="viewer", scope="tenant", answer_media=MEDIA)
    async def read_metrics(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Get the metrics of this node, in the text format of Prometheus or in OpenMetrics."""
        return await make_aiohttp_handler(await self._exposition.collect_registry(caller.tenant))(request)

    @get("/metrics/tasks", role="viewer", scope="tenant", answer_media=MEDIA)
    async def read_task_metrics(self, request: web.Request, tenant: TenantFilter) -> web.StreamResponse:
        """Get the metrics of up to 1000 named tasks that this node schedules, those with the oldest data first."""
        return await make_aiohttp_handler(build_registry(await self._measure_tasks(tenant)))(request)

    async def _measure_tasks(self, tenant: str | None) -> list[Metric]:
        slots = list(self.host.core.scheduler.owned_slots)
        call = ListSortedTasks(slots=slots, tenant=tenant, name="?*", sort="-lag", limit=MAX_TASKS)
        answer = await self.host.rpc.call_local(call)
        tasks, more = answer.tasks, answer.more or len(answer.tasks) > MAX_TASKS
        return [
            Metric("collect_task_list_truncated", "gauge", "1 if the node has more tasks than it lists.", more),
            *(metric for task in tasks[:MAX_TASKS] for metric in _measure_task(task)),
        ]


def _measure_task(task: Task) -> Iterator[Metric]:
    labels, run = {"tenant": task.tenant, "task": task.name or task.id}, task.run
    yield Metric("collect_task_state", "gauge", "Always 1.", 1, {**labels, "state": task.state})
    values: dict[str, tuple[str, float | None]] = {
        "lag_seconds": ("Time since the last good run of a scheduled task began.", task.lag_s)
    }
    if run is not None:
        values |= {
            "run_failed": ("1 if the last run that ended has failed.", task.last_run == "failed"),
            "dead_letters": ("Dead letters of all runs that wait to be replayed.", task.dead_letters),
            "run_records": ("Records that the latest run has written.", run.records.written),
            "run_dead_letters": ("Records that the latest run has set aside.", run.records.dead),
        }
        if run.started_at:
            took = datetime.fromisoformat(run.finished_at or task.as_of) - datetime.fromisoformat(run.started_at)
            values["run_duration_seconds"] = "How long the latest run has taken.", took.total_seconds()
    for name, (about, value) in values.items():
        if value is not None:
            yield Metric(f"collect_task_{name}", "gauge", about, value, labels)
