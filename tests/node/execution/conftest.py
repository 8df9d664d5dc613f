"""Hosts and jobs for the tests of execution."""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKey
from node.core.protocol.wire import WireJob, WireReport, pack_report, unpack_job
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import Cadence, PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from tests.node.execution.samples import STORES, CountSource, MemoryStore, registry

_store_numbers = itertools.count()


class ManualClock:
    """Seconds that pass when the test says so."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def job(
    source: dict[str, Any] | None = None,
    *sinks: dict[str, Any],
    kind: str = "shard",
    spec: dict[str, Any] | None = None,
    **fields: Any,
) -> Job:
    """A job of the counting source into the given sinks; `spec`: more of the task's spec."""
    task_spec = msgspec.convert(
        {"source": {"plugin": "count", **(source or {})}, "sink": list(sinks), **(spec or {})}, TaskSpec
    )
    key = JobKey("task", "run", kind, {"shard": "part-0", "solo": "0"}.get(kind, ""))
    defaults: dict[str, Any] = {"key": key, "tenant": "default", "token": (1, "node", 1)}
    return unpack_job(WireJob(spec=msgspec.json.encode(task_spec), **(defaults | fields)))


class JobHarness:
    """Runs jobs in this process, and records their logs, and their reports as a steward receives them."""

    def __init__(self, folder: Path) -> None:
        self.clock = ManualClock()
        self.reports: list[WireReport] = []
        self.logs: list[tuple[str, dict[str, Any]]] = []
        self.environment: dict[str, str] = {}
        self.folder = folder
        self.cadence = Cadence()

    def make_host(self) -> PluginHost:
        return PluginHost(
            registry=registry(),
            roots=FolderRoots({"default": self.folder}),
            secrets=Secrets(None, self.environment),
            metrics=PluginCounters().get_metrics,
            clock=self.clock,
            monotonic=self.clock,
            log=lambda event, **fields: self.logs.append((event, fields)),
            turn=TimeSlice(self.clock),
            cadence=self.cadence,
        )

    def make_job_run(self, job: Job) -> JobRun:
        host = self.make_host()
        return JobRun(JobPlugins(job, host), host, lambda report: self.reports.append(pack_report(report)))

    async def run(self, job: Job) -> WireReport:
        await self.make_job_run(job).run(handle_job)
        return self.reports[-1]


@pytest.fixture
def bench(tmp_path: Path) -> JobHarness:
    CountSource.acknowledged.clear()
    CountSource.opened.clear()
    return JobHarness(tmp_path)


@pytest.fixture
def store() -> Callable[[], tuple[dict[str, Any], MemoryStore]]:
    """A sink in memory of its own: its part of the spec, and what it holds."""

    def make() -> tuple[dict[str, Any], MemoryStore]:
        name = f"store-{next(_store_numbers)}"
        STORES[name] = MemoryStore()
        return {"plugin": "memory", "store": name}, STORES[name]

    return make
