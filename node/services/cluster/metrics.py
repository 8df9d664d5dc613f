"""Prometheus metrics for this node, and for the mesh as this node sees it."""

import contextlib
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

from collect_node.schema.cluster import HealthState
from gossip.member import State
from node.service import Host, Metric


def metrics_of(host: Host, health: HealthState) -> Iterator[Metric]:
    yield Metric("collect_build_info", "gauge", "Always 1.", 1, {"version": host.version})
    for word in get_args(HealthState):
        about = "1 for the current health of the mesh and its tasks."
        yield Metric("collect_health", "gauge", about, word == health, {"state": word})
    members = Counter(member.state for member in host.core.ownership.members.values())
    for state in State:
        labels = {"state": str(state)}
        yield Metric("collect_members", "gauge", "Nodes of the mesh by state.", members[state], labels)
    for name, (about, value) in _gauges(host).items():
        yield Metric(name, "gauge", about, value)
    about = "Writes of other nodes that were refused as damaged."
    yield Metric("collect_replication_rejected_writes_total", "counter", about, host.core.replicator.rejected)
    about = "Times that a part of the task list was compacted."
    yield Metric("collect_compactions_total", "counter", about, host.driver.compactor.compactions)
    for plugin, counts in host.plugin_counts().items():
        for event, count in counts.items():
            labels = {"plugin": plugin, "event": event}
            yield Metric("collect_plugin_events_total", "counter", "What plugins count.", count, labels)


def _gauges(host: Host) -> dict[str, tuple[str, float]]:
    """Name -> what it means, and its value."""
    core, ready = host.core, host.health.readiness()[0]
    found: dict[str, tuple[str, float]] = {
        "collect_ready": ("1 if the node takes work, 0 if not.", ready),
        "collect_jobs_running": ("Jobs that run on the node.", core.executor.running),
        "collect_job_places_free": ("Long jobs that the node would take now.", core.executor.credit().long),
        "collect_event_loop_lag_seconds": ("Recent delay of the event loop.", host.health.loop_lag),
        "collect_replication_lag_seconds": (
            "Time until another replica has confirmed a write, 99th percentile.",
            core.replicator.ack_latency.p99(),
        ),
        "collect_replication_missing_writes": (
            "Writes that another replica has and the node lacks.",
            core.replication_lag.behind(core.now),
        ),
        "collect_slots_without_enough_copies": (
            "Parts of the task list that have fewer copies than they should.",
            core.copies.short().slots,
        ),
    }
    with contextlib.suppress(OSError):  # `collect_ready` is 0 then
        free = shutil.disk_usage(host.data).free
        found["collect_disk_free_bytes"] = ("Free space on the disk of the data directory.", free)
    found["collect_log_bytes"] = ("Size of the log.", _size(host.data / "log", "*.log"))
    found["collect_archive_bytes"] = ("Size of the archive.", _size(host.data, "archive.sqlite*"))
    return found


def _size(folder: Path, pattern: str) -> int:
    size = 0
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):  # the node removes a file of its log when nothing needs it any more
            size += path.stat().st_size
    return size
