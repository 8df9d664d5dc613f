"""Real CSV files into real JSON Lines folders: crashes at every step, racing executors, killed processes.

The published rows must be the source's rows, each once (a multiset), whatever happened on the way.
"""

import asyncio
import csv
import json
import os
import random
import signal
from collections import Counter
from pathlib import Path
from typing import Any, ClassVar, cast

import msgspec
import pytest

from collect_node.plugin import Batch, Checkpoint, ShardPlan
from collect_node.schema.spec import Limits, TaskSpec
from node.core.protocol.jobs import Job, JobKey, JobReport
from node.core.protocol.wire import WireJob, WireReport, pack_report, unpack_job
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import Cadence, PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.execution.workers.runner import Runner
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.stores.store import NewLocalFile
from plugins.shared.network.net import NetworkRules
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.costly, pytest.mark.core]

ROW_COUNT = 3000


class Crash(BaseException):
    """The process is gone: nothing after this runs, above all no shutdown."""


class CrashingSink(JsonlSink):
    """The sink, in a process that dies when the countdown is over, before or after a step."""

    step: ClassVar[str] = ""
    left: ClassVar[int] = 0
    _dead = False

    async def write(self, batch: Batch) -> None:
        self._crash_if_due("before write")
        await super().write(batch)
        self._crash_if_due("after write")

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        self._crash_if_due("before commit")
        await super().commit(expected, to)
        self._crash_if_due("after commit")

    async def shutdown(self) -> None:
        if not self._dead:
            await super().shutdown()
        for part in self._parts.values():
            cast("NewLocalFile", part._file).close()

    def _crash_if_due(self, step: str) -> None:
        if step == CrashingSink.step:
            CrashingSink.left -= 1
            if CrashingSink.left == 0:
                self._dead = True
                raise Crash


class CsvCopyHarness:
    """A folder with a source; runs jobs on it and reads what was published."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.rows = [
            {"n": str(n), "text": f'line {n}, "quoted"\nand broken' if n % 7 == 0 else f"t{n}"}
            for n in range(ROW_COUNT)
        ]
        with (folder / "rows.csv").open("w", newline="") as file:
            writer = csv.DictWriter(file, ["n", "text"])
            writer.writeheader()
            writer.writerows(self.rows)
        self.reports: list[JobReport] = []

    def make_job(self, kind: str, plan: ShardPlan | None = None, *, batch: int = 100, **fields: Any) -> Job:
        spec = TaskSpec(
            source={"plugin": "csv", "path": "rows.csv"},
            sink=[{"plugin": "jsonl", "path": "out"}],
            limits=Limits(batch_records=batch),
        )
        key = JobKey("task", "run", kind, plan.key if plan else "")
        return unpack_job(
            WireJob(key=key, tenant="default", token=(1, "n", 1), plan=plan, spec=msgspec.json.encode(spec), **fields)
        )

    async def run(self, job: Job) -> WireReport:
        registry = Registry()
        registry.add("source", "csv", CsvSource)
        registry.add("sink", "jsonl", CrashingSink)
        loop = asyncio.get_running_loop()
        host = PluginHost(
            registry=registry,
            roots=FolderRoots({"default": self.folder}),
            secrets=Secrets(None, {}),
            metrics=PluginCounters().get_metrics,
            clock=loop.time,
            monotonic=loop.time,
            log=lambda event, **fields: None,
            turn=TimeSlice(loop.time),
            cadence=Cadence(commit_bytes=1),
        )
        reports: list[JobReport] = []
        await JobRun(JobPlugins(job, host), host, reports.append).run(handle_job)
        self.reports += reports
        return pack_report(reports[-1])

    async def plan_shards(self, shards: int) -> tuple[ShardPlan, ...]:
        return (await self.run(self.make_job("plan", hints={"shards": shards}))).plans

    async def publish(self, plans: tuple[ShardPlan, ...]) -> None:
        shards = tuple(plan.key for plan in plans)
        report = await self.run(self.make_job("publish", shards=shards, records=ROW_COUNT))
        assert report.state == "done", report.error

    def count_published_rows(self) -> Counter[str]:
        manifest = json.loads((self.folder / "out" / "_manifest.json").read_bytes())
        visible = {path.name for path in (self.folder / "out").glob("[!._]*")}
        assert visible == {part["file"] for part in manifest["parts"]}
        lines = [line for name in visible for line in (self.folder / "out" / name).read_text().splitlines()]
        return Counter(json.dumps(json.loads(line)) for line in lines)

    def count_source_rows(self) -> Counter[str]:
        return Counter(json.dumps(row) for row in self.rows)


@pytest.fixture
def place(tmp_path: Path) -> CsvCopyHarness:
    CrashingSink.step = ""
    return CsvCopyHarness(tmp_path)


@pytest.mark.parametrize("step", ["before write", "after write", "before commit", "after commit"])
async def test_a_crash_at_any_step_changes_nothing(place: CsvCopyHarness, step: str) -> None:
    plans = await place.plan_shards(2)
    rng = random.Random(step)
    for plan in plans:
        CrashingSink.step = step
        for _ in range(4):
            CrashingSink.left = rng.randint(1, 4)
            report = await place.run(place.make_job("shard", plan, batch=rng.randint(20, 80)))
            assert report.state == "failed"
        CrashingSink.step = ""
        report = await place.run(place.make_job("shard", plan))
        assert report.state == "done", report.error
    await place.publish(plans)
    assert place.count_published_rows() == place.count_source_rows()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_racing_executors_change_nothing(place: CsvCopyHarness, seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    plans = await place.plan_shards(2)
    jobs = [place.make_job("shard", plan, batch=rng.randint(20, 200)) for plan in plans for _ in range(3)]
    rng.shuffle(jobs)
    reports = await asyncio.gather(*(place.run(job) for job in jobs))
    assert {report.state for report in reports} == {"done"}, reports
    totals = {report.key.shard: (report.initial_records or 0) + report.counts.written for report in reports}
    assert sum(totals.values()) == ROW_COUNT
    await place.publish(plans)
    assert place.count_published_rows() == place.count_source_rows()


@pytest.mark.slow
@pytest.mark.processes
async def test_two_nodes_whose_workers_are_killed_change_nothing(place: CsvCopyHarness) -> None:
    """Both run the same shards in worker processes; workers die again and again."""
    rng = random.Random(1)
    (plan,) = await place.plan_shards(1)
    job = place.make_job("shard", plan, batch=10, rate=20_000.0)
    reports: list[Any] = []
    nodes = [
        Runner(
            registry=Registry.from_entry_points(),
            roots=FolderRoots({"default": place.folder}),
            secrets=Secrets(None, {}),
            network=NetworkRules(),
            on_report=reports.append,
            log=lambda event, **fields: None,
            workers=1,
            cadence=Cadence(commit_bytes=1, report_seconds=0.01),
        )
        for _ in range(2)
    ]
    for node in nodes:
        node.submit_job(job)
    kills = 0
    async with asyncio.timeout(HANG_TIMEOUT):
        while not any(report.state == "done" for report in reports):
            await asyncio.sleep(rng.uniform(0.2, 0.5))
            for pid in rng.choice(nodes).list_worker_pids() if kills < 4 else ():
                os.kill(pid, signal.SIGKILL)
                kills += 1
            for node in nodes:
                if not len(node):
                    node.submit_job(job)
    for node in nodes:
        await node.close()
    assert kills
    assert any(report.code == "worker-died" for report in reports)
    await place.publish((plan,))
    assert place.count_published_rows() == place.count_source_rows()


async def test_two_stewards_that_plan_one_run_get_the_same_plan(place: CsvCopyHarness) -> None:
    """On both sides of a cut a steward plans the run, for another number of nodes, and publishes it."""
    ours, theirs = await place.plan_shards(3), await place.plan_shards(5)
    assert ours == theirs
    for plans in (ours, theirs):
        for plan in plans:
            await place.run(place.make_job("shard", plan))
        await place.publish(plans)
    assert place.count_published_rows() == place.count_source_rows()
