"""Collects the metrics of all services for one answer, and limits the number of series.

The first `MAX_LABEL_VALUES` values of a label have series of their own, until there are `MAX_SERIES` series with
labels. All later values share the series `other`. This assignment is fixed while the node runs, because no counter may
decrease.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from node.service import Metric, Service

MAX_LABEL_VALUES = 15
"""A tenant has about 20 series."""
MAX_SERIES = 410
"""With the series `other` and those without labels, a node stays below 500."""
FIXED_LABELS = frozenset({"state", "level", "store", "version"})
"""Labels whose few values are named in the code."""
OTHER = "other"
Family = CounterMetricFamily | GaugeMetricFamily


class Exposition:
    """`services`: read for each answer."""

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
    """Build a registry with one family per name. Metrics that share a series are summed; ratios take the maximum."""
    families: dict[str, Family] = {}
    values = defaultdict[tuple[str, tuple[str, ...]], float](float)
    for metric in metrics:
        if metric.name not in families:
            kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            families[metric.name] = kind(metric.name, metric.about, labels=tuple(metric.labels))
        key = metric.name, tuple(metric.labels.values())
        values[key] = max(values[key], metric.value) if metric.name.endswith("_ratio") else values[key] + metric.value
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
