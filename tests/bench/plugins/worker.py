"""Runs tasks in this process with the code of a worker process: the plan, its shards, the publish."""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from collect_node.plugin import Batch, CollectContext, PluginContext, PluginOptions, Record, Source
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKey, JobReport, ShardResults
from node.core.protocol.wire import WireReport, pack_report
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.bench import DiscardSink
from plugins.catalog.registry import Registry
from plugins.files.reading.source import BATCH_RECORDS
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules


class PreloadedOptions(PluginOptions, kw_only=True):
    """`total`: how many records; 0: all once. `fresh`: they take memory of their own, as those of a real source."""

    total: int = 0
    fresh: bool = False


class PreloadedSource(Source[PreloadedOptions]):
    """A source whose records are in memory already, so that only the sink takes time."""

    records: ClassVar[list[Record]] = []

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        position, count = context.resume, len(self.records)
        total = self.options.total or count
        for start in range(position or 0, total, BATCH_RECORDS):
            end = min(start + BATCH_RECORDS, total)
            records = self.records[start:end]
            if self.options.fresh:
                records = [{**self.records[number % count], "id": number} for number in range(start, end)]
                records = msgspec.json.decode(msgspec.json.encode(records))
            yield Batch("ready", records, position, end, 250 * len(records))
            position = end


class SlowOptions(PluginOptions, kw_only=True):
    """`pause`: seconds for each batch."""

    pause: float = 0.0


class SlowSink(DiscardSink):
    """A sink that takes its time."""

    Options = SlowOptions

    async def initialize(self, context: PluginContext) -> None:
        self._pause = context.options.pause

    async def write(self, batch: Batch) -> None:
        await asyncio.sleep(self._pause)


class InProcessWorker:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        rules = NetworkRules(allow=["127.0.0.0/8"])
        registry = Registry.from_entry_points()
        registry.add("source", "ready", PreloadedSource)
        registry.add("sink", "slow", SlowSink)
        self._web = SessionPool(rules)
        self._host = PluginHost(
            registry=registry,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None),
            metrics=PluginCounters().get_metrics,
            clock=time.time,
            monotonic=time.monotonic,
            log=print,
            turn=TimeSlice(time.monotonic),
            http=self._web.get_session,
            network=rules,
        )

    async def check(self, source: dict[str, Any], sink: dict[str, Any]) -> None:
        """Load the source with its driver, and let it look at the first records."""
        collector: Any = await self._load_plugins(TaskRun(source, sink), "plan").create_source()
        await collector.check_connection()
        await collector.shutdown()

    async def run(self, source: dict[str, Any], sink: dict[str, Any], **job: Any) -> int:
        """Run a task once. `job`: more fields of its jobs. Returns how many records it has written."""
        run = TaskRun(source, sink)
        plans = (await self._run_job(run, "plan", **job)).plans
        done = [await self._run_job(run, "shard", plan.key, plan=plan, **job) for plan in plans]
        written = sum(report.counts.written for report in done)
        results = ShardResults(shards=tuple(plan.key for plan in plans), records=written)
        await self._run_job(run, "publish", results=results)
        return written

    def _load_plugins(self, run: "TaskRun", kind: str, shard: str = "", **fields: Any) -> JobPlugins:
        key = JobKey(run.task, "2026-01-01T00:00:00Z", kind, shard)
        return JobPlugins(Job(key=key, tenant="default", spec=run.spec, token=(1, "node", 1), **fields), self._host)

    async def _run_job(self, run: "TaskRun", kind: str, shard: str = "", **fields: Any) -> WireReport:
        reports: list[JobReport] = []
        await JobRun(self._load_plugins(run, kind, shard, **fields), self._host, reports.append).run(handle_job)
        assert reports[-1].state in ("planned", "done"), reports[-1].error
        return pack_report(reports[-1])

    async def close(self) -> None:
        await self._web.close()


class TaskRun:
    """One run of a new task."""

    def __init__(self, source: dict[str, Any], sink: dict[str, Any]) -> None:
        self.task = f"speed-{secrets.token_hex(4)}"
        self.spec = msgspec.json.encode(msgspec.convert({"source": source, "sink": [sink]}, TaskSpec))
