"""Prometheus metrics for this node, and for the mesh as this node sees it."""

import contextlib
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

from collect_node.schema.cluster import HealthState
from gossip.member import MemberState
from node.service import Metric, ServiceHost


def collect_node_metrics(host: ServiceHost, health: HealthState) -> Iterator[Metric]:
    yield Metric("collect_build_info", "gauge", "Always 1.", 1, {"version": host.version})
    for word in get_args(HealthState):
        about = "1 for the current health of the mesh and its tasks."
        yield Metric("collect_health", "gauge", about, word == health, {"state": word})
    members = Counter(member.state for member in host.core.ownership.members.values())
    for state in MemberState:
        yield Metric("collect_members", "gauge", "Nodes of the mesh by state.", members[state], {"state": str(state)})
    for name, (about, value) in _read_gauges(host).items():
        yield Metric(name, "gauge", about, value)
    about = "Writes of other nodes that were refused as damaged."
    yield Metric("collect_replication_rejected_writes_total", "counter", about, host.core.replicator.rejected)
    about = "Times that a part of the task list was compacted."
    yield Metric("collect_compactions_total", "counter", about, host.driver.compactor.compactions)
    about = "Ended submits that other nodes have sent, after a join or a return."
    yield Metric("collect_archive_rows_received_total", "counter", about, host.driver.compactor.received_rows)
    for plugin, counts in host.plugin_counts().items():
        for event, count in counts.items():
            labels = {"plugin": plugin, "event": event}
            yield Metric("collect_plugin_events_total", "counter", "What plugins count.", count, labels)


def _read_gauges(host: ServiceHost) -> dict[str, tuple[str, float]]:
    """Map the name of each gauge to its description and its value."""
    core = host.core
    ready = host.health.check_readiness()[0]
    gauges: dict[str, tuple[str, float]] = {
        "collect_ready": ("1 if the node takes work, 0 if not.", ready),
        "collect_jobs_running": ("Jobs that run on the node.", core.executor.running_count),
        "collect_job_places_free": ("Long jobs that the node would take now.", core.executor.compute_credit().long),
        "collect_event_loop_lag_seconds": ("Recent delay of the event loop.", host.health.loop_lag),
        "collect_replication_lag_seconds": (
            "Time until another replica has confirmed a write, 99th percentile.",
            core.replicator.ack_latency.compute_p99(),
        ),
        "collect_replication_missing_writes": (
            "Writes that another replica has and the node lacks.",
            core.replication_lag.count_missing_envelopes(core.now),
        ),
        "collect_slots_without_enough_copies": (
            "Parts of the task list that have fewer copies than they should.",
            core.copies.count_missing_copies().slots,
        ),
    }
    with contextlib.suppress(OSError):  # `collect_ready` is 0 then
        free = shutil.disk_usage(host.data).free
        gauges["collect_disk_free_bytes"] = ("Free space on the disk of the data directory.", free)
    gauges["collect_log_bytes"] = ("Size of the log.", _sum_file_sizes(host.data / "log", "*.log"))
    gauges["collect_archive_bytes"] = ("Size of the archive.", _sum_file_sizes(host.data, "archive.sqlite*"))
    return gauges


def _sum_file_sizes(folder: Path, pattern: str) -> int:
    size = 0
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):  # the node removes a file of its log when nothing needs it any more
            size += path.stat().st_size
    return size
