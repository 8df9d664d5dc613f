"""The runner: jobs run in real worker processes that may be killed and replaced."""

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from node.core.protocol.jobs import JobKey
from node.execution.workers.worker_pool import IDLE_TIMEOUT, KEEP_WARM_SECONDS
from tests.node.execution.conftest import job
from tests.node.execution.samples import MemoryStore
from tests.node.execution.workers.harness import FILE, SLOW, RunnerHarness, rename_job
from tests.support.waiting import HANG_TIMEOUT, NEVER, block_until, wait_until

StoreFactory = Callable[[], tuple[dict[str, Any], MemoryStore]]


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[RunnerHarness]:
    harness = RunnerHarness(tmp_path)
    await harness.runner.start()
    yield harness
    await harness.runner.close()
    assert harness.runner.list_worker_pids() == []


@pytest.mark.slow
@pytest.mark.processes
async def test_each_of_thousands_of_small_jobs_ends_once(harness: RunnerHarness) -> None:
    for number in range(3000):
        job_ = job({"total": 3}, {"plugin": "memory", "store": str(number)}, kind="solo")
        harness.runner.submit_job(rename_job(job_, f"task-{number}", token=(1, "n", number)))
    await harness.until(lambda: not len(harness.runner))
    ended = [report for report in harness.reports if report.state != "progress"]  # some are told of on a slow machine
    assert {report.state for report in ended} == {"done"}
    assert len(ended) == len({report.key for report in ended}) == 3000


async def test_a_running_job_takes_another_rate(harness: RunnerHarness) -> None:
    """Three thousand records at twenty a second would take longer than the test waits."""
    job_ = job({**SLOW, "total": 3000, "pause": 0.0}, FILE, rate=20.0)
    harness.runner.submit_job(job_)
    await harness.until(lambda: harness.reports)
    assert harness.reports[-1].state == "progress"
    harness.runner.set_job_rate(JobKey("nobody", "run", "shard", "0"), 1.0)
    harness.runner.set_job_rate(job_.key, 1e6)
    assert (await harness.wait_for_end(job_.key)).state == "done"


@pytest.mark.parametrize(("total", "state", "error"), [(2, "done", ""), (1, "failed", "cannot be reported")])
async def test_a_shard_ends_whatever_its_reports_hold(
    harness: RunnerHarness, total: int, state: str, error: str
) -> None:
    job_ = job({"plugin": "latin", "total": total}, FILE)
    harness.runner.submit_job(job_)
    report = await harness.wait_for_end(job_.key)
    assert (report.state, error in report.error, report.retryable) == (state, True, state == "done"), report.error
    if state == "done":
        letters = [letter for sent in harness.reports for letter in sent.letters]  # a slow job reports progress too
        assert [letter.record for letter in letters] == ["K?ln"]


async def test_jobs_that_wait_do_not_hold_up_others(harness: RunnerHarness, store: StoreFactory) -> None:
    sink, _ = store()
    waiting = [rename_job(job({"hang_at": 0}, sink), f"wait-{n}") for n in range(50)]
    harness.runner.submit_jobs(waiting)
    harness.runner.submit_job(rename_job(job({"total": 5}, sink), "quick"))
    assert (await harness.wait_for_end(JobKey("quick", "run", "shard", "part-0"))).state == "done"
    assert len(harness.runner.list_running_jobs()) == 50
    for job_ in waiting:
        harness.runner.stop_job(job_.key, drain=False)
    assert {(await harness.wait_for_end(job_.key)).state for job_ in waiting} == {"stopped"}


async def test_a_job_is_stopped_before_it_starts(harness: RunnerHarness) -> None:
    job_ = job({}, FILE, resume=4)
    harness.runner.submit_job(job_)
    harness.runner.stop_job(job_.key, drain=True)
    report = await harness.wait_for_end(job_.key)
    assert (report.state, report.position, list(harness.folder.iterdir())) == ("stopped", 4, [])


async def test_a_repeated_lease_is_ignored_and_a_newer_one_takes_over(harness: RunnerHarness) -> None:
    first = job({"total": 9, "size": 3, "hang_at": 6}, FILE)
    harness.runner.submit_job(first)
    await harness.until(lambda: harness.reports)
    harness.runner.submit_job(first)
    harness.runner.submit_job(job({"total": 9, "size": 3}, FILE, token=(2, "other", 1)))
    await harness.until(lambda: any(report.state == "done" for report in harness.reports))
    ends = [(report.state, report.token) for report in harness.reports if report.state != "progress"]
    assert ends == [("stopped", (1, "node", 1)), ("done", (2, "other", 1))]
    assert harness.read_written() == list(range(1, 10))


async def test_unknown_plugins_and_damaged_specs_fail_for_good(harness: RunnerHarness, store: StoreFactory) -> None:
    sink, _ = store()
    for number, job_ in enumerate([job({"plugin": "cuont"}, sink), rename_job(job({}, sink), "x", spec=b"{}")]):
        harness.runner.submit_job(rename_job(job_, str(number)))
        report = await harness.wait_for_end(rename_job(job_, str(number)).key)
        assert (report.state, report.retryable) == ("failed", False)
        assert report.code == ("plugin", "spec")[number]


@pytest.mark.costly
@pytest.mark.processes
async def test_a_heavy_job_runs_in_a_worker_from_plan_to_publish(harness: RunnerHarness) -> None:
    (harness.folder / "PASS").write_text("canary-9\n")
    (harness.folder / "PASS").chmod(0o600)
    source = {"plugin": "heavy", "total": 5000, "size": 100, "bad": [1], "password": {"secret": "PASS"}}
    for kind in ("plan", "shard", "publish"):
        harness.runner.submit_job(job(source, FILE, kind=kind, records=4999))
    planned = await harness.wait_for_end(JobKey("task", "run", "plan"))
    assert [plan.key for plan in planned.plans] == ["part-0", "part-1"]
    done = await harness.wait_for_end(JobKey("task", "run", "shard", "part-0"))
    assert (done.state, done.position, done.counts.written, done.counts.dead) == ("done", 5000, 4999, 1)
    assert harness.read_written() == list(range(2, 5001))
    assert (await harness.wait_for_end(JobKey("task", "run", "publish"))).state == "done"
    assert (harness.folder / "out.published").read_text() == "4999"
    assert [letter.record for report in harness.reports for letter in report.letters] == ["bad 1 ***"]
    async with asyncio.timeout(HANG_TIMEOUT):
        while harness.runner.get_plugin_counts() != {"file": {"records": 4999}}:
            await asyncio.sleep(0.05)
    assert os.getpid() not in harness.runner.list_worker_pids()
    await wait_until(lambda: harness.runner.measure_cpu_seconds() > time.process_time())


@pytest.mark.costly
@pytest.mark.processes
async def test_a_killed_worker_fails_its_jobs_retryably_and_is_replaced(harness: RunnerHarness) -> None:
    job_ = job(SLOW, FILE)
    harness.runner.submit_job(job_)
    await harness.until(lambda: any(report.position for report in harness.reports))
    (pid,) = harness.runner.list_worker_pids()
    os.kill(pid, signal.SIGKILL)
    report = await harness.wait_for_end(job_.key)
    assert (report.state, report.code, report.retryable) == ("failed", "worker-died", True)
    assert "SIGKILL" in report.error
    assert harness.read_written()[-1] >= report.position > 0
    assert report.counts.read == report.counts.written == report.position

    harness.reports.clear()
    harness.runner.submit_job(job({**SLOW, "total": 1000, "pause": 0}, FILE))
    assert (await harness.wait_for_end(job_.key)).state == "done"
    assert harness.read_written() == list(range(1, 1001))
    assert pid not in harness.runner.list_worker_pids()


@pytest.mark.processes
async def test_a_worker_that_takes_too_much_memory_is_ended(harness: RunnerHarness) -> None:
    job_ = job(SLOW, FILE)
    harness.runner.submit_job(job_)
    await harness.until(lambda: any(report.position for report in harness.reports))
    harness.runner.memory.worker_limit = 1 << 20
    report = await harness.wait_for_end(job_.key)
    assert (report.state, report.code, report.retryable) == ("failed", "worker-died", True)
    assert "resources.worker_memory = 1 MiB" in report.error


async def test_a_worker_that_cannot_start_fails_the_job_retryably(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(harness.folder / "absent"))
    job_ = job(SLOW, FILE)
    harness.runner.submit_job(job_)
    report = await harness.wait_for_end(job_.key)
    assert (report.state, report.code, report.retryable) == ("failed", "io", True)
    assert harness.runner.list_running_jobs() == ()


@pytest.mark.costly
@pytest.mark.processes
async def test_a_plugin_that_never_awaits_loses_its_worker(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.execution.workers.runner.COMMIT_GRACE_SECONDS", 0.5)
    source = {"plugin": "heavy", "total": 100, "size": 10, "spin_at": 50}
    job_ = job(source, FILE, spec={"limits": {"timeout": 1}})
    harness.runner.submit_job(job_)
    report = await harness.wait_for_end(job_.key)
    assert (report.code, report.blamed) == ("worker-died", True)
    assert "time limit" in report.error


@pytest.mark.costly
@pytest.mark.processes
async def test_an_idle_worker_ends_and_another_is_started(harness: RunnerHarness) -> None:
    job_ = job({"plugin": "heavy", "total": 10}, FILE)
    pids = []
    for _ in range(2):
        harness.reports.clear()
        harness.runner.submit_job(job_)
        assert (await harness.wait_for_end(job_.key)).state == "done"
        pids += harness.runner.list_worker_pids()
        harness.runner._pool.on_tick(asyncio.get_running_loop().time() + IDLE_TIMEOUT + 1)
        assert harness.runner.list_worker_pids() == []
    assert len(set(pids)) == 2


@pytest.mark.processes
async def test_a_worker_stays_for_the_next_run_of_a_schedule(harness: RunnerHarness) -> None:
    job_ = job({"plugin": "heavy", "total": 1}, FILE, spec={"schedule": "every 1h"})
    harness.runner.submit_job(job_)
    await harness.wait_for_end(job_.key)
    for seconds, workers in ((3600, 1), (KEEP_WARM_SECONDS + 1, 0)):
        harness.runner._pool.on_tick(asyncio.get_running_loop().time() + seconds)
        assert len(harness.runner.list_worker_pids()) == workers


@pytest.mark.processes
async def test_a_web_source_is_read_in_a_worker(harness: RunnerHarness) -> None:
    async def numbers(_request: web.Request) -> web.Response:
        return web.json_response([{"n": 1}, {"n": 2}])

    app = web.Application()
    app.router.add_get("/", numbers)
    async with TestServer(app, host="127.0.0.1") as server:
        job_ = job({"plugin": "http", "url": f"http://127.0.0.1:{server.port}/"}, FILE)
        harness.runner.submit_job(job_)
        assert (await harness.wait_for_end(job_.key)).state == "done"
    assert harness.read_written() == [1, 2]

    refused = rename_job(job({"plugin": "http", "url": "http://169.254.169.254/"}, {**FILE, "path": "x"}), "refused")
    harness.runner.submit_job(refused)
    report = await harness.wait_for_end(refused.key)
    assert (report.state, report.code, report.retryable) == ("failed", "network", False)


async def test_a_web_request_is_interrupted_without_a_blocked_loop(harness: RunnerHarness, store: StoreFactory) -> None:
    requested = asyncio.Event()

    async def never(_request: web.Request) -> web.Response:
        requested.set()
        await asyncio.Event().wait()
        return web.Response()

    app = web.Application()
    app.router.add_get("/", never)
    sink, _ = store()
    async with TestServer(app, host="127.0.0.1") as server:
        for drain in (True, False):
            requested.clear()
            job_ = job({"plugin": "http", "url": f"http://127.0.0.1:{server.port}/", "timeout": NEVER}, sink)
            harness.runner.submit_job(job_)
            await asyncio.wait_for(requested.wait(), HANG_TIMEOUT)
            harness.runner.stop_job(job_.key, drain=drain)
            assert (await harness.wait_for_end(job_.key)).state == "stopped"
            harness.runner.submit_job(rename_job(job({"total": 3}, store()[0]), f"after-{drain}"))
            assert (await harness.wait_for_end(JobKey(f"after-{drain}", "run", "shard", "part-0"))).state == "done"
            harness.reports.clear()


@pytest.mark.processes
async def test_a_worker_job_drains_and_stops(harness: RunnerHarness) -> None:
    job_ = job(SLOW, FILE)
    harness.runner.submit_job(job_)
    await harness.until(lambda: any(report.position for report in harness.reports))
    harness.runner.stop_job(job_.key, drain=True)
    report = await harness.wait_for_end(job_.key)
    assert (report.state, report.position) == ("stopped", len(harness.read_written()))
    assert harness.read_written() == list(range(1, report.position + 1))


@pytest.mark.costly
@pytest.mark.processes
async def test_two_workers_racing_on_one_shard_write_every_record_once(harness: RunnerHarness) -> None:
    source = {"plugin": "heavy", "total": 3000, "size": 7, "pause": 0.0001}
    jobs = [rename_job(job(source, FILE), task) for task in ("one", "two")]
    harness.runner.submit_jobs(jobs)
    ends = [await harness.wait_for_end(job_.key) for job_ in jobs]
    assert [report.state for report in ends] == ["done", "done"]
    assert Counter(harness.read_written()) == Counter(range(1, 3001))
    assert {(report.initial_records or 0) + report.counts.written for report in ends} == {3000}
    assert len(harness.runner.list_worker_pids()) == 2


@pytest.mark.processes
async def test_closing_drains_and_ends_the_workers(tmp_path: Path) -> None:
    harness = RunnerHarness(tmp_path)
    await harness.runner.start()
    harness.runner.submit_job(job(SLOW, FILE))
    await harness.until(lambda: any(report.position for report in harness.reports))
    (pid,) = harness.runner.list_worker_pids()
    await harness.runner.close()
    assert harness.reports[-1].state == "stopped"
    assert harness.reports[-1].position == len(harness.read_written())
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


@pytest.mark.costly
@pytest.mark.processes
def test_workers_die_with_their_node(tmp_path: Path) -> None:
    script = tmp_path / "start.py"
    script.write_text(
        textwrap.dedent(f"""
        import asyncio
        from pathlib import Path
        from tests.node.execution.conftest import job
        from tests.node.execution.workers.harness import FILE, SLOW, RunnerHarness

        async def main():
            harness = RunnerHarness(Path({str(tmp_path)!r}))
            await harness.runner.start()
            harness.runner.submit_job(job(dict(SLOW, total=10**7), FILE))
            await harness.until(lambda: any(report.position for report in harness.reports))
            print(harness.runner.list_worker_pids()[0], flush=True)
            await asyncio.Event().wait()

        asyncio.run(main())
        """)
    )
    with subprocess.Popen([sys.executable, str(script)], stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        worker = int(node.stdout.readline())
        node.kill()
        node.wait()
    block_until(lambda: not Path(f"/proc/{worker}").exists() or _read_process_state(worker) == "Z")


def _read_process_state(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "Z"
