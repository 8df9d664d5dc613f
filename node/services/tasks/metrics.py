"""Prometheus metrics for tasks, runs and records.

Each node reports the tasks that it schedules, so the sum over all nodes is the total for the mesh.
"""

from collections import Counter
from collections.abc import Iterator

from collect_node.schema.tasks import TASK_STATES, TERMINAL
from node.core.scheduling.results import RunCounters
from node.service import Metric

RECORDS = {
    "read": "Records read from sources.",
    "written": "Records written to sinks.",
    "skipped": "Records that a transform dropped.",
    "dropped": "Records that a source left out, and values that a schema left out.",
    "dead": "Records that were rejected and kept as dead letters.",
}


def metrics_of(tasks: Counter[tuple[str, str]], counters: RunCounters) -> Iterator[Metric]:
    """`tasks`: (tenant, state) -> count. Zeros are reported too: an alert would miss a series that starts at 1."""
    for tenant in _tenants(tasks, counters):
        labels = {"tenant": tenant}
        for state in TASK_STATES:
            count = tasks[tenant, state]
            yield Metric("collect_tasks", "gauge", "Tasks by state.", count, {**labels, "state": state})
        for state in sorted(TERMINAL):
            count, about = counters.runs[tenant, state], "Runs that have ended, by final state."
            yield Metric("collect_runs_total", "counter", about, count, {**labels, "state": state})
        for kind, about in RECORDS.items():
            count = counters.records[kind][tenant]
            yield Metric(f"collect_records_{kind}_total", "counter", about, count, labels)
        size = counters.read_bytes[tenant]
        yield Metric("collect_read_bytes_total", "counter", "Bytes read from sources.", size, labels)


def _tenants(tasks: Counter[tuple[str, str]], counters: RunCounters) -> list[str]:
    """The tenants, those with the most tasks first."""
    sizes = Counter(dict.fromkeys(["default", *counters.tenants()], 0))
    for (tenant, _), count in tasks.items():
        sizes[tenant] += count
    return [tenant for tenant, _ in sizes.most_common()]
