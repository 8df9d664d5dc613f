"""Real worker processes that hang, crash, freeze or ignore a stop, and tenants that compete for them."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from msgspec.structs import replace

from node.core.protocol.jobs import BundleReport, Job, JobKey, JobReport
from node.core.protocol.wire import WireReport
from node.execution.workers import watchdog, worker_pool
from node.execution.workers.watchdog import MemoryScope, Watchdog
from tests.node.execution.conftest import job
from tests.node.execution.workers.harness import RunnerHarness, rename_job
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.core, pytest.mark.processes]

ENDLESS: dict[str, Any] = {"total": 10**9, "size": 1, "pause": 0.02}
MEDIUM: dict[str, Any] = {"total": 60, "size": 1, "pause": 0.02}


class OneWorkerHarness(RunnerHarness):
    """A runner with one worker. Like a steward, it submits a job again if it was stopped without being asked to."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, workers=1)
        self.jobs: dict[str, Job] = {}
        self.max_processes = 0
        self.max_busy = 0
        self.last_pids: list[int] = []

    def on_report(self, report: JobReport | BundleReport) -> None:
        super().on_report(report)
        assert isinstance(report, JobReport)
        pids = self.runner.list_worker_pids()
        if report.state != "progress" or pids != self.last_pids:  # on a busy host, reports come faster than scans
            self.last_pids = pids
            workers = [child for child in psutil.Process().children() if child.pid not in self.other_pids]
            self.max_processes = max(self.max_processes, len(workers))
        self.max_busy = max(self.max_busy, sum(bool(worker.load) for worker in self.runner._pool._workers))
        if report.state == "stopped" and (again := self.jobs.get(report.key.task)):
            asyncio.get_running_loop().call_soon(self.runner.submit_job, replace(again, resume=report.position))

    async def open(self) -> None:
        self.other_pids = {child.pid for child in psutil.Process().children()}
        await self.runner.start()

    def submit(self, task: str, tenant: str = "default", **source: Any) -> None:
        options = {"plugin": "faulty", "pid_file": f"{task}.pid", **source}
        self.jobs[task] = rename_job(job(options, {"plugin": "file", "path": task}), task, tenant=tenant)
        self.runner.submit_job(self.jobs[task])

    def cancel(self, task: str, *, drain: bool = False) -> None:
        self.runner.stop_job(self.jobs.pop(task).key, drain=drain)

    def get_final_reports(self, task: str) -> list[WireReport]:
        return [report for report in self.reports if report.key.task == task and report.state != "progress"]

    async def wait_for_outcome(self, task: str) -> WireReport:
        """The first report that the job is done or has failed."""
        await wait_for_worker(lambda: any(report.state != "stopped" for report in self.get_final_reports(task)))
        return next(report for report in self.get_final_reports(task) if report.state != "stopped")

    async def wait_for_pid(self, task: str) -> int:
        path = self.folder / f"{task}.pid"
        await wait_for_worker(lambda: path.exists() and bool(path.read_text()))
        return int(path.read_text())

    async def assert_complete(self, task: str, total: int) -> None:
        assert (await self.wait_for_outcome(task)).state == "done"
        assert json.loads((self.folder / task).read_text())[1] == list(range(1, total + 1))


async def wait_for_worker(holds: Callable[[], bool]) -> None:
    await wait_until(holds, "the workers have got there", 120.0)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[OneWorkerHarness]:
    monkeypatch.setattr(watchdog, "HANG_CPU", 1.5)
    monkeypatch.setattr(watchdog, "UNRESPONSIVE_AFTER", 0.75)
    monkeypatch.setattr(watchdog, "FIRST_PROBATION", 0.5)
    monkeypatch.setattr(worker_pool, "TIME_SLICE", 0.5)
    monkeypatch.setattr(worker_pool, "DRAIN_AFTER", 0.1)
    harness = OneWorkerHarness(tmp_path)
    await harness.open()
    yield harness
    harness.jobs.clear()
    for pid in harness.runner.list_worker_pids():
        os.kill(pid, signal.SIGKILL)
    await harness.runner.close()


@pytest.mark.parametrize("fault", [{"fault": "backtrack"}, {"fault": "crash"}, {"fault": "crash", "seconds": 0.9}])
@pytest.mark.campaign("fault0")
async def test_only_the_faulty_task_of_a_shared_worker_is_blamed(node: OneWorkerHarness, fault: dict[str, Any]) -> None:
    node.submit("before", **MEDIUM)
    node.submit("faulty", **fault)
    node.submit("after", **MEDIUM)
    report = await node.wait_for_outcome("faulty")
    assert (report.state, report.code, report.blamed) == ("failed", "worker-died", True)
    assert node.get_final_reports("faulty")[0].state == "stopped", "it was not blamed while it shared its worker"
    await node.assert_complete("before", 60)
    await node.assert_complete("after", 60)
    assert node.max_processes == 1


@pytest.mark.parametrize(("fault", "drain"), [("backtrack", False), ("ignore-cancel", False), ("ignore-cancel", True)])
async def test_a_worker_that_ignores_a_stop_is_killed(
    node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch, fault: str, *, drain: bool
) -> None:
    monkeypatch.setattr(watchdog, "HANG_CPU", 1e9)
    monkeypatch.setattr(watchdog, "COMMIT_GRACE", 1e9)
    monkeypatch.setattr(watchdog, "STOP_GRACE", 0.5)
    node.submit("innocent", **MEDIUM)
    node.submit("deaf", fault=fault)
    pid = await node.wait_for_pid("deaf")
    node.cancel("deaf", drain=drain)
    await wait_for_worker(lambda: bool(node.get_final_reports("deaf")))
    assert [(report.state, report.blamed) for report in node.get_final_reports("deaf")] == [("stopped", False)]
    assert not psutil.pid_exists(pid)
    await node.assert_complete("innocent", 60)


async def test_the_worker_of_an_abandoned_trial_is_killed(
    node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "HANG_CPU", 1e9)
    monkeypatch.setattr(watchdog, "STOP_GRACE", 0.5)
    source = {"plugin": "faulty", "fault": "backtrack", "pid_file": "try.pid"}
    trial = asyncio.create_task(node.runner.run_in_worker(job(source, kind="try"), 1e9))
    pid = await node.wait_for_pid("try")
    trial.cancel()
    await wait_for_worker(lambda: not psutil.pid_exists(pid))


async def test_a_thread_that_outlives_its_job_loses_its_worker(node: OneWorkerHarness) -> None:
    node.submit("leaky", fault="compute", seconds=1e9)
    pid = await node.wait_for_pid("leaky")
    node.runner._pool.keep_warm_worker("default")
    node.cancel("leaky")
    await wait_for_worker(lambda: not psutil.pid_exists(pid))


@pytest.mark.parametrize("call", ["compute", "block"])
@pytest.mark.core("block")
async def test_a_long_call_is_not_a_hang(node: OneWorkerHarness, call: str) -> None:
    node.submit("slow", fault=call, seconds=1.5 * watchdog.HANG_CPU)
    await node.assert_complete("slow", 10)
    assert len(node.get_final_reports("slow")) == 1


async def test_a_frozen_worker_is_replaced_without_blame(
    node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "HANG_BLOCKED", 1.5)
    monkeypatch.setattr(watchdog, "MAX_FROZEN", 2.5)
    node.submit("frozen", **MEDIUM)
    os.kill(await node.wait_for_pid("frozen"), signal.SIGSTOP)
    await node.assert_complete("frozen", 60)
    assert [report.state for report in node.get_final_reports("frozen")] == ["stopped", "done"]


async def test_the_time_in_which_the_node_was_frozen_does_not_count(node: OneWorkerHarness) -> None:
    node.runner.submit_job(
        job(
            {"plugin": "faulty", **MEDIUM},
            {"plugin": "file", "path": "task"},
            spec={"limits": {"timeout": 600}},
        )
    )
    await node.until(lambda: node.reports)
    node.runner._pool.on_tick(asyncio.get_running_loop().time() + 86_400)
    await node.assert_complete("task", 60)
    assert len(node.get_final_reports("task")) == 1


def test_a_worker_that_gets_no_cpu_does_not_hang() -> None:
    starved, deadlocked = Watchdog(), Watchdog()
    starved.limit_job(JobKey("task", "run", "plan"), 30)
    assert not any(starved.check(1.0, 0.001, "running") for _ in range(3600))
    verdict = next(filter(None, (deadlocked.check(1.0, 0.0, "sleeping") for _ in range(3600))))
    assert verdict.fault == "hang"


def test_a_worker_stays_strained_for_a_while_after_a_long_computation() -> None:
    watchdog = Watchdog()
    watchdog.check(1.0, 0.1, "running")
    assert not watchdog.is_strained
    watchdog.check(1.0, 1.0, "running")
    watchdog.check(1.0, 0.0, "sleeping")
    assert watchdog.is_strained
    for _ in range(60):
        watchdog.check(1.0, 0.0, "sleeping")
    assert not watchdog.is_strained


async def test_tenants_never_share_a_process_and_the_number_of_workers_is_capped(node: OneWorkerHarness) -> None:
    for tenant in "abcd":
        for number in range(2):
            node.submit(f"{tenant}{number}", tenant)
    pids = {}
    for task in node.jobs:
        await node.assert_complete(task, 10)
        pids[await node.wait_for_pid(task), task[0]] = task
    assert len({pid for pid, _ in pids}) == len(pids)
    assert node.max_busy == 1
    assert node.max_processes <= 1 + worker_pool.MAX_PARKED_WORKERS


@pytest.fixture
def parking(node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker is parked and stays, however slow the host is."""
    monkeypatch.setattr(watchdog, "UNRESPONSIVE_AFTER", 1e9)
    monkeypatch.setattr(worker_pool, "IDLE_TIMEOUT", 1e9)


@pytest.mark.usefixtures("parking")
async def test_tenants_that_take_turns_keep_their_processes(node: OneWorkerHarness) -> None:
    """Each turn began with a new process, which took far longer than its jobs."""
    processes = set()
    for number, tenant in enumerate("ababab"):
        node.submit(task := f"{tenant}{number}", tenant)
        await node.assert_complete(task, 10)
        processes.add((tenant, await node.wait_for_pid(task)))
    assert len(processes) == len({pid for _, pid in processes}) == 2
    assert node.max_busy <= 1


@pytest.mark.usefixtures("parking")
async def test_a_parked_worker_gives_way_to_a_memory_limit(node: OneWorkerHarness) -> None:
    node.submit("first", "a")
    await node.assert_complete("first", 10)
    parked = await node.wait_for_pid("first")
    node.submit("running", "b", **ENDLESS)
    running = await node.wait_for_pid("running")
    pool = node.runner._pool
    assert node.runner.list_worker_pids() == [parked, running]
    for worker in pool._workers:
        worker.memory = (400 if worker.parked else 800) << 20
    pool._memory.limits = {MemoryScope("node", ""): 1 << 30}
    pool._enforce_memory_limits()
    await wait_for_worker(lambda: not psutil.pid_exists(parked))
    assert node.runner.list_worker_pids() == [running]


@pytest.mark.usefixtures("parking")
async def test_tenants_take_turns_if_their_jobs_never_end(node: OneWorkerHarness) -> None:
    node.submit("endless", "a", **ENDLESS)
    pid = await node.wait_for_pid("endless")
    node.submit("slow-start", "b", total=1, pause=1.2)  # it needs more than one time slice
    await node.assert_complete("slow-start", 1)
    reached = len(json.loads((node.folder / "endless").read_text())[1])
    await wait_for_worker(lambda: len(json.loads((node.folder / "endless").read_text())[1]) > reached)
    assert {report.state for report in node.get_final_reports("endless")} == {"stopped"}
    assert await node.wait_for_pid("endless") == pid
    assert (node.max_busy, node.max_processes) == (1, 2)


async def test_a_task_that_hangs_is_blamed_although_another_tenant_waits(
    node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy host, the CPU time that proves a hang takes much longer than a turn."""
    monkeypatch.setattr(watchdog, "HANG_CPU", 1e9)
    node.submit("faulty", "a", fault="backtrack")
    await node.wait_for_pid("faulty")
    pool = node.runner._pool
    (worker,) = pool._workers
    await wait_for_worker(lambda: worker.unresponsive)
    node.submit("waiting", "b")
    await wait_for_worker(lambda: bool(pool._queues))
    pool.on_tick(asyncio.get_running_loop().time() + 3600)
    assert not worker.draining
    monkeypatch.setattr(watchdog, "HANG_CPU", 1.5)
    assert (await node.wait_for_outcome("faulty")).blamed
    await node.assert_complete("waiting", 10)


async def test_a_turn_does_not_end_before_the_worker_has_started(node: OneWorkerHarness) -> None:
    node.submit("first", "a")
    node.submit("second", "b")
    pool = node.runner._pool
    await wait_for_worker(lambda: bool(pool._workers))
    (worker,) = pool._workers
    os.kill(worker.pid, signal.SIGSTOP)
    await wait_for_worker(lambda: bool(pool._queues))
    pool.on_tick(asyncio.get_running_loop().time() + 3600)
    assert worker.ready or not worker.draining
    os.kill(worker.pid, signal.SIGCONT)
    await node.assert_complete("first", 10)
    await node.assert_complete("second", 10)


async def test_a_tenant_gives_up_its_second_worker_at_once(
    node: OneWorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_pool, "TIME_SLICE", 1e9)
    node.runner._pool.size = 2
    node.submit("first", "a", **ENDLESS)
    node.submit("second", "a", **ENDLESS)
    assert await node.wait_for_pid("first") != await node.wait_for_pid("second")
    node.submit("other", "b")
    await node.assert_complete("other", 10)
    assert len(node.get_final_reports("first") + node.get_final_reports("second")) == 1
    assert node.max_busy == 2


async def test_a_job_that_waits_for_a_worker_can_be_stopped(node: OneWorkerHarness) -> None:
    node.submit("running", "a", **ENDLESS)
    node.submit("waiting", "b")
    await wait_for_worker(lambda: bool(node.runner._pool._queues))
    node.cancel("waiting")
    assert [report.state for report in node.get_final_reports("waiting")] == ["stopped"]
