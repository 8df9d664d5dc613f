"""/metrics, /metrics/tasks and /metrics/sites, in the format of Prometheus, or in OpenMetrics if `Accept` asks for it.

A new metric goes into `collect_metrics` of the service that knows the number.

The first `MAX_LABEL_VALUES` values of a label have series of their own, until there are `MAX_SERIES` series with
labels. All later values share the series `other`. This assignment is fixed while the node runs, because no counter may
decrease. The metrics of the API are apart from these limits, because the code names all routes.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from aiohttp import web
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.aiohttp import make_aiohttp_handler
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from collect_node.schema.sites import Site
from collect_node.schema.tasks import Task
from collect_node.site_status import CRITICAL
from node.api.context import Caller
from node.api.metrics import RequestMetrics
from node.api.request import TenantFilter
from node.api.route import get
from node.base.calls import ListSortedTasks
from node.base.site_calls import ListSites
from node.service import Metric, Service, ServiceHost

MAX_LABEL_VALUES = 15
"""A tenant has about 20 series."""
MAX_SERIES = 410
"""With the series `other` and those without labels, the services of a node stay below 500."""
FIXED_LABELS = frozenset({"state", "level", "store", "version"})
"""Labels whose few values are named in the code."""
OTHER = "other"
Family = CounterMetricFamily | GaugeMetricFamily
MAX_TASKS = 1000
MEDIA = ("text/plain", "application/openmetrics-text")


class Exposition:
    """Gathers the metrics of all services. `services`: read for each answer."""

    def __init__(self, services: Sequence[Service]) -> None:
        self._services = services
        self._values: dict[str, set[str]] = {}
        self._series: set[tuple[str, ...]] = set()

    async def collect_registry(self, tenant: str | None = None) -> CollectorRegistry:
        """Collect the current metrics. With `tenant`, keep only the series with this tenant label."""
        metrics = [metric for service in self._services for metric in await service.collect_metrics()]
        if tenant is not None:
            return build_registry(metric for metric in metrics if metric.labels.get("tenant") == tenant)
        registry = build_registry(map(self._limit_cardinality, metrics))
        ProcessCollector(registry=registry)
        return registry

    def _limit_cardinality(self, metric: Metric) -> Metric:
        if FIXED_LABELS.issuperset(metric.labels):
            return metric
        labels = {label: self._limit_label_value(label, value) for label, value in metric.labels.items()}
        series = (metric.name, *labels.values())
        if len(self._series) < MAX_SERIES:
            self._series.add(series)
        elif series not in self._series:
            labels = {label: value if label in FIXED_LABELS else OTHER for label, value in labels.items()}
        return metric._replace(labels=labels)

    def _limit_label_value(self, label: str, value: str) -> str:
        known = self._values.setdefault(label, set())
        if len(known) < MAX_LABEL_VALUES:
            known.add(value)
        return value if value in known else OTHER


def build_registry(metrics: Iterable[Metric]) -> CollectorRegistry:
    """Build a registry with one family per name. Metrics of one series are summed; ratios and ages take the maximum."""
    families: dict[str, Family] = {}
    values = defaultdict[tuple[str, tuple[str, ...]], float](float)
    for metric in metrics:
        if metric.name not in families:
            kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            families[metric.name] = kind(metric.name, metric.about, labels=tuple(metric.labels))
        key = metric.name, tuple(metric.labels.values())
        if metric.name.endswith(("_ratio", "_age_seconds")):
            values[key] = max(values[key], metric.value)
        else:
            values[key] += metric.value
    for (name, labels), value in values.items():
        families[name].add_metric(labels, value)
    registry = CollectorRegistry()
    registry.register(_Snapshot(list(families.values())))
    return registry


class _Snapshot(Collector):
    def __init__(self, families: list[Family]) -> None:
        self._families = families

    def collect(self) -> Iterable[Family]:
        return self._families


class MetricsService(Service):
    tag = "probes"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._exposition = Exposition(host.services)
        self._requests = RequestMetrics()
        self.response_hooks = (self._requests.record_request,)

    @get("/metrics", role="viewer", scope="tenant", answer_media=MEDIA)
    async def read_metrics(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Get the metrics of this node, in the text format of Prometheus or in OpenMetrics."""
        registry = await self._exposition.collect_registry(caller.tenant)
        if caller.tenant is None:  # the requests are those of all tenants
            registry.register(self._requests)
        return await make_aiohttp_handler(registry)(request)

    @get("/metrics/tasks", role="viewer", scope="tenant", answer_media=MEDIA)
    async def read_task_metrics(self, request: web.Request, tenant: TenantFilter) -> web.StreamResponse:
        """Get the metrics of up to 1000 named tasks that this node schedules, those with the oldest data first."""
        return await make_aiohttp_handler(build_registry(await self._measure_tasks(tenant)))(request)

    @get("/metrics/sites", role="viewer", scope="tenant", answer_media=MEDIA)
    async def read_site_metrics(self, request: web.Request, tenant: TenantFilter) -> web.StreamResponse:
        """Get the metrics of each site. One live node reports all sites and the others none, so scrape every node."""
        sites = await self.host.rpc.call_local(ListSites(tenant, once=True))
        metrics = (metric for site in sites if site.state != "revoked" for metric in _measure_site(site))
        return await make_aiohttp_handler(await asyncio.to_thread(build_registry, metrics))(request)

    async def _measure_tasks(self, tenant: str | None) -> list[Metric]:
        call = ListSortedTasks(
            slots=list(self.host.core.scheduler.owned_slots),
            tenant=tenant,
            name="?*",
            sort="-lag",
            limit=MAX_TASKS,
        )
        answer = await self.host.rpc.call_local(call)
        tasks = answer.tasks
        more = len(tasks) > MAX_TASKS
        return [
            Metric("collect_task_list_truncated", "gauge", "1 if the node has more tasks than it lists.", more),
            *(metric for task in tasks[:MAX_TASKS] for metric in _measure_task(task)),
        ]


def _measure_task(task: Task) -> Iterator[Metric]:
    labels = {"tenant": task.tenant, "task": task.name or task.id}
    run = task.run
    yield Metric("collect_task_state", "gauge", "Always 1.", 1, {**labels, "state": task.state})

    values: dict[str, tuple[str, float | None]] = {
        "lag_seconds": ("Time since the last good run of a scheduled task began.", task.lag_s),
        "lag_records": ("Messages of the source that are not in the sinks yet.", task.lag_records),
    }
    if changes := task.changes:
        values |= {
            "change_lag_seconds": ("Time by which change data capture is behind its source.", changes.lag_s),
            "change_lag_bytes": ("Bytes of the source's log that are unread.", changes.lag_bytes),
            "slot_retained_bytes": ("Bytes of log that the source keeps for the task.", changes.retained_bytes),
        }
    if run is not None:
        values |= {
            "run_failed": ("1 if the last run that ended has failed.", task.last_run == "failed"),
            "dead_letters": ("Dead letters of all runs that wait to be replayed.", task.dead_letters),
            "run_records": ("Rows that the latest run has written.", run.records.written),
            "sink_bytes_per_day": ("Bytes written into lake tables in the last 24 hours.", run.sink_bytes_per_day),
            "run_dead_letters": ("Rows that the latest run has set aside.", run.records.dead),
        }
        if run.started_at:
            took = datetime.fromisoformat(run.finished_at or task.as_of) - datetime.fromisoformat(run.started_at)
            values["run_duration_seconds"] = "How long the latest run has taken.", took.total_seconds()

    for name, (about, value) in values.items():
        if value is not None:
            yield Metric(f"collect_task_{name}", "gauge", about, value, labels)


def _measure_site(site: Site) -> Iterator[Metric]:
    labels = {"tenant": site.tenant, "site": site.name}
    statuses = [problem.status for problem in site.problems]
    seen = datetime.fromisoformat(site.last_seen).timestamp() if site.last_seen else None
    failures = sum(status in CRITICAL - {"buffer full"} or status == "not delivering" for status in statuses)
    values: dict[str, tuple[str, float | None]] = {
        "online": ("1 if the site reports, 0 if it is offline.", site.state == "online" if seen else None),
        "last_seen_timestamp_seconds": ("Unix time at which the site was last seen.", seen),
        "backlog_records": ("Rows that the site has collected, but not delivered.", site.backlog_records),
        "backlog_bytes": ("Compressed bytes that the site has collected, but not delivered.", site.backlog_bytes),
        "data_age_seconds": (
            "Age of the site's data in the sink, for its task that is furthest behind.",
            site.data_age,
        ),
        "buffer_used_bytes": ("Bytes in the buffer of the site.", site.buffer_bytes),
        "buffer_limit_bytes": ("Size of the buffer of the site.", site.buffer_limit or None),
        "buffer_full": ("1 if collection waits for room in the buffer.", site.buffer_full),
        "errors": ("Collections and deliveries of the site that fail, are refused or are blocked.", failures),
        "warnings": ("Warnings about the site, such as a refused clone.", statuses.count("warning")),
        "dead_letters": ("Dead letters that wait at the site.", sum(task.dead_letters for task in site.tasks)),
    }

    for name, (about, value) in values.items():
        if value is not None:
            yield Metric(f"collect_site_{name}", "gauge", about, value, labels)
