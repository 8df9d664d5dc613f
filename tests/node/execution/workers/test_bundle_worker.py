"""Bundles in a real worker process. Whatever happens to a job, each record is stored once."""

import json
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node import plugin
from collect_node.plugin import Batch, Checkpoint, RecordError, SinkContext
from node.core.protocol.jobs import BundleReport, JobBundle, JobKey, JobReport
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.runner import Runner
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules
from tests.node.execution.conftest import job
from tests.node.execution.samples import CountSource, FileSink
from tests.support.waiting import wait_until

pytestmark = pytest.mark.costly

TIMEOUT = 120.0


class UnacknowledgedSource(CountSource):
    acknowledge = plugin.Source.acknowledge
    acknowledges = False


class BlockingFileSink(FileSink):
    """A file for each task. While TASK.hold exists, the task blocks its process after its commit."""

    async def open(self, context: SinkContext) -> Checkpoint:
        self.path = self.path.with_name(context.task)
        self.path.with_suffix(".pid").write_text(str(os.getpid()))
        return await super().open(context)

    async def write(self, batch: Batch) -> None:
        if {"n": 4} in batch.records:
            raise RecordError(batch.records[-1], "4 is refused")
        await super().write(batch)

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        await super().commit(expected, to)
        while self.path.with_suffix(".hold").exists():
            time.sleep(0.01)  # noqa: ASYNC251 -- it must block the other jobs too


def registry() -> Registry:
    plugins = Registry()
    plugins.add("source", "count", UnacknowledgedSource)
    plugins.add("sink", "file", BlockingFileSink)
    return plugins


def make_job_key(task: str) -> JobKey:
    return JobKey(task, "run", "solo", "0")


class WorkerBundleHarness:
    """`ends`: task -> its last state, or "together" if it has succeeded in its bundle."""

    def __init__(self, folder: Path, workers: int) -> None:
        self.folder = folder
        self.ends: dict[str, str] = {}
        self.has_progressed: set[str] = set()
        self.runner = Runner(
            registry=registry(),
            worker_registry=f"{__name__}:registry",
            workers=workers,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None),
            network=NetworkRules(),
            on_report=self._on_report,
            log=lambda *_, **__: None,
        )

    def _on_report(self, report: JobReport | BundleReport) -> None:
        if isinstance(report, BundleReport):
            ends = {key.task: "together" for alike in report.done for key in alike.keys}
        elif report.state == "progress":
            self.has_progressed.add(report.key.task)
            return
        else:
            ends = {report.key.task: report.state}
        self.ends |= {task: "twice" if task in self.ends else end for task, end in ends.items()}

    def start(self, name: str, count: int = 3, sink: str = "file", **overrides: Any) -> None:
        """A bundle of the tasks `name`0, `name`1 and so on. `overrides`: options of the second."""
        jobs = [
            job(
                {"total": 3, **(overrides if n == 1 else {})},
                {"plugin": sink, "path": "x"},
                key=make_job_key(f"{name}{n}"),
            )
            for n in range(count)
        ]
        self.runner.submit_jobs(JobBundle(jobs[0], {job.key: job.spec for job in jobs}))

    async def wait_for_results(self) -> list[str]:
        await wait_for_worker(lambda: not self.runner.list_running_jobs())
        ends, self.ends = self.ends, {}
        for task, end in ends.items():
            path = self.folder / task
            stored = json.loads(path.read_text())[1] if path.exists() else []
            if end == "stopped":  # it may have committed, and its next attempt continues from there
                assert stored in ([], [1, 2, 3])
            else:
                assert stored == ([] if end == "failed" else [1, 2, 3])
        return [ends[task] for task in sorted(ends)]

    async def run(self, name: str, count: int = 3, sink: str = "file", **overrides: Any) -> list[str]:
        self.start(name, count, sink, **overrides)
        return await self.wait_for_results()

    async def block_worker(self, name: str) -> Path:
        """Start a bundle, and wait until its second job blocks the worker. Delete the file to let it go on."""
        hold = self.folder / f"{name}1.hold"
        hold.touch()
        self.start(name)
        await wait_for_worker((self.folder / f"{name}1").exists)
        return hold

    def read_pid(self, task: str) -> int:
        return int((self.folder / f"{task}.pid").read_text())


async def wait_for_worker(holds: Callable[[], bool]) -> None:
    await wait_until(holds, "the worker has got there", TIMEOUT)


@pytest.fixture
async def trial(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[WorkerBundleHarness]:
    trial = WorkerBundleHarness(tmp_path, getattr(request, "param", 1))
    yield trial
    await trial.runner.close()


async def test_only_a_job_without_a_plain_success_leaves_its_bundle(trial: WorkerBundleHarness) -> None:
    assert await trial.run("plain") == ["together"] * 3
    assert [trial.read_pid("plain0")] == trial.runner.list_worker_pids()
    assert await trial.run("fails", fail_at=0) == ["together", "failed", "together"]
    assert await trial.run("refused", total=4) == ["together", "done", "together"]
    assert await trial.run("waits", pause=0.01, size=1) == ["together"] * 3


async def test_a_long_job_holds_up_no_other_and_goes_on_alone(trial: WorkerBundleHarness) -> None:
    trial.start("a", pause=TIMEOUT)
    await wait_for_worker(lambda: "a1" in trial.has_progressed and len(trial.ends) == 2)
    assert trial.runner.list_running_jobs() == (make_job_key("a1"),)
    trial.runner.stop_job(make_job_key("a1"), drain=True)
    assert await trial.wait_for_results() == ["together", "stopped", "together"]


async def test_a_job_is_stopped_by_itself(trial: WorkerBundleHarness) -> None:
    trial.start("a", pause=TIMEOUT)
    trial.runner.stop_job(make_job_key("a1"), drain=False)
    assert await trial.wait_for_results() == ["together", "stopped", "together"]


async def test_the_jobs_of_a_dead_worker_are_stopped_and_suspected(trial: WorkerBundleHarness) -> None:
    hold = await trial.block_worker("a")
    trial.start("b")
    os.kill(trial.read_pid("a1"), signal.SIGKILL)
    hold.unlink()
    first, *others = await trial.wait_for_results()
    assert first in ("together", "stopped")  # its success may not have been sent
    assert others == ["stopped"] * 5
    assert await trial.run("a") == ["done"] * 3


@pytest.mark.parametrize("trial", [2], indirect=True)
async def test_the_jobs_are_divided_among_the_workers(trial: WorkerBundleHarness) -> None:
    assert await trial.run("a", 4) == ["together"] * 4
    assert sorted(trial.read_pid(f"a{n}") for n in range(4)) == sorted(trial.runner.list_worker_pids() * 2)


async def test_closing_stops_the_jobs(trial: WorkerBundleHarness) -> None:
    trial.start("a", pause=TIMEOUT)
    await wait_for_worker(lambda: len(trial.ends) == 2)
    await trial.runner.close()
    assert await trial.wait_for_results() == ["together", "stopped", "together"]
