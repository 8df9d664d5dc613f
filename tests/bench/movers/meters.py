"""Runs one job with one tool, and measures its CPU time, the WAL that it causes, and its memory. Needs Linux."""

import asyncio
import contextlib
import os
import re
import resource
import tempfile
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import asyncpg
import duckdb
import psutil

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import TERMINAL
from tests.bench.movers.jobs import COMPUTE, DATABASES, KEY, MASK_KEY, WHERE, Job
from tests.bench.movers.lineitem import Lab
from tests.scenarios.mesh import LAN_SETUP, Mesh
from tests.support.servers import ROOT

POLL_INTERVAL = 0.2
JOB_TIMEOUT = 900.0
NO_TELEMETRY = {
    "RUNTIME__DLTHUB_TELEMETRY": "false",
    "SLING_DISABLE_TELEMETRY": "true",
    "SLING_SEND_ANON_USAGE": "false",
    **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), "http://127.0.0.1:9"),
}


class JobFailed(Exception):
    """The tool has reported an error."""


@dataclass
class Measurement:
    """One job with one tool. If there is an `error`, the figures mean nothing."""

    job: Job
    tool: str
    cpu: float = 0.0
    """Microseconds for a row, in all processes and threads of the tool, without `startup`."""
    startup: float = 0.0
    """Seconds of CPU time to load the program."""
    wal: float = 0.0
    """Bytes for a row."""
    memory: float = 0.0
    """The peak resident size of a peer or of the largest worker, in MB."""
    seconds: float = 0.0
    lost_types: list[str] = field(default_factory=list)
    error: str = ""

    def record_memory(self, pids: Iterable[int]) -> None:
        for pid in pids:
            with contextlib.suppress(OSError):
                if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
                    self.memory = max(self.memory, int(peak[1]) * 1024 / 1e6)


async def measure_job(lab: Lab, job: Job, tool: str, environment: Path) -> Measurement:
    """Run the job, and compare its result with the source."""
    result = Measurement(job, tool)
    await lab.reset_destination(job)
    try:
        async with asyncio.timeout(JOB_TIMEOUT):
            await (_measure_node(lab, result) if tool == "ours" else _measure_peer(lab, result, environment))
        is_equal, result.lost_types = await lab.compare_copy(job)
        if not is_equal:
            result.error = "the copy differs from the source"
    except (JobFailed, ProblemError, TimeoutError, KeyError, duckdb.Error, asyncpg.PostgresError) as error:
        result.error = f"{type(error).__name__}: {error}"
    return result


def build_task(lab: Lab, job: Job, table: str, name: str) -> dict[str, Any]:
    """Build the task as a user would write it, without any option for types or speed."""
    task: dict[str, Any] = {"name": name, "source": {"plugin": job.source, "path": f"{table}.{job.source}"}}
    if job.source in DATABASES:
        task["source"] = {"plugin": "sql", "url": lab.urls[job.source], "table": table}
    if job.sink == "parquet":
        task["sink"] = {"plugin": "parquet", "path": "out/t" if name == "t" else f"scratch/{name}"}
    else:
        task["sink"] = {"plugin": "sql", "url": lab.urls["pg"], "schema": "dst", "table": name}
    if job.sink == "upsert":
        task["sink"]["key"] = KEY
    if job.mask:
        mask = {"mask": {"l_comment": "hash"}, "mask_key": {"secret": "MASK_KEY"}}
        task["transform"] = [{"plugin": "fields", "rename": {"l_shipmode": "mode"}, **mask}]
    if job.compute:
        task["transform"] = [{"plugin": "fields", "where": WHERE, "compute": COMPUTE}]
    return task


async def _measure_node(lab: Lab, result: Measurement) -> None:
    """Start a node with default settings, let its workers load their modules, then measure from submit to end."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        mesh = Mesh(Path(folder), "a", shared=False, root=lab.work, place=lambda _: LAN_SETUP)
        mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
        async with mesh, mesh.nodes[0].open_client() as client:
            node, job = psutil.Process(mesh.nodes[0].pid), result.job
            await client.store_secret("MASK_KEY", MASK_KEY.decode())
            warm_ups = [build_task(lab, job, "warm_up", name) for name in ("w1", "w2")]
            await _run_tasks(client, warm_ups, node, result)
            task, result.startup = build_task(lab, job, "lineitem", "t"), _sum_cpu_time(node)
            wal, began = await lab.read_wal_position(), time.monotonic()
            await _run_tasks(client, [task], node, result)
            result.cpu = (_sum_cpu_time(node) - result.startup) * 1e6 / lab.rows
            result.seconds = time.monotonic() - began
            result.wal = (await lab.read_wal_position() - wal) / lab.rows
            if job.name == "pg-pg":  # the first run found no table; this one replaces a table
                wal = await lab.read_wal_position()
                await _run_tasks(client, [task], node, result)
                result.wal = max(result.wal, (await lab.read_wal_position() - wal) / lab.rows)


async def _run_tasks(
    client: AsyncClient, specs: list[dict[str, Any]], node: psutil.Process, result: Measurement
) -> None:
    for submitted in [await client.submit_task(spec) for spec in specs]:
        task = submitted
        while task is submitted or task.state not in TERMINAL:
            await asyncio.sleep(POLL_INTERVAL)
            task = await client.get_task(task.id)
            result.record_memory(worker.pid for worker in node.children())
        if task.state != "succeeded":
            raise JobFailed(f"{task.state}: {(await client.list_errors(task.id))[:1]}")


def _sum_cpu_time(node: psutil.Process) -> float:
    """Sum the user and system seconds of the node and its workers, including those that have exited."""
    total = 0.0
    for process in (node, *node.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


async def _measure_peer(lab: Lab, result: Measurement, environment: Path) -> None:
    urls = {name.upper(): lab.urls.get(name, "") for name in DATABASES}
    log, wal = lab.work / "scratch" / "peer.log", await lab.read_wal_position()
    before, began = _read_children_cpu_time(), time.monotonic()
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            environment / "bin" / "python",
            *("-m", "tests.bench.movers.peer", result.tool, result.job.name),
            cwd=lab.work,
            env={**os.environ, **NO_TELEMETRY, **urls, "PYTHONPATH": str(ROOT)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        while process.returncode is None:
            result.record_memory([process.pid])
            await asyncio.sleep(POLL_INTERVAL / 4)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise JobFailed(log.read_text()[-900:])
    result.startup, result.seconds = float((lab.work / "scratch" / "startup").read_text()), time.monotonic() - began
    result.cpu = (_read_children_cpu_time() - before - result.startup) * 1e6 / lab.rows
    result.wal = (await lab.read_wal_position() - wal) / lab.rows


def _read_children_cpu_time() -> float:
    """Read the CPU time of all child processes that have exited. The servers still run, so they do not count."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
