"""Rates of real nodes in temporary folders. Nodes and clients share the cores of this machine."""

import asyncio
import os
import platform
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import psutil
from aiohttp import ClientSession

from collect_node import AsyncClient
from examples.nodes import FACTS, join_token
from node.runtime.health import GIVES_UP_SLOTS_MESSAGE
from sharding.slots import SLOTS
from tests.bench.load import build_task_line, count_ended_tasks

COLLECT = Path(sys.executable).with_name("collect")
START_TIMEOUT = 120.0
"""seconds for a node to start or a mesh to be complete"""
SETTLE_SECONDS = 5.0
"""seconds after the start that do not count as idle: nodes meet and compare what they have"""
LINE = re.compile(r"^(?P<name>\S.*?) {2,}(?P<value>.+)$", re.MULTILINE)
TURNS = str(Path(__file__).with_name("turns"))
TURN = re.compile(rb"turn of (\S+) s, (\S+) s of work, until (\S+)\n")
MAX_FOREIGN_CORES = 0.3
"""Cores that other programs may use during a measurement."""
CONNECTIONS = 4
MAX_TASK_RATE = 200_000
"""Tasks a second that no mesh here reaches. Asking for the end any sooner would only slow the nodes down."""


@contextmanager
def run_nodes(count: int, profile: str, *, code: str = "") -> Iterator[tuple[list[str], list[psutil.Process]]]:
    """URLs and processes of a mesh of `count` nodes; the default root is the folder `work` of each.

    `code`: a folder in which the nodes look for their modules first.
    """
    with tempfile.TemporaryDirectory(prefix="bench-") as folder_name:
        folder = Path(folder_name)
        (folder / "work").mkdir()
        processes: list[psutil.Popen] = []
        try:
            urls: list[str] = []
            for number in range(count):
                more = ["--join", asyncio.run(join_token(urls[0], 1))] if urls else []
                process, url = _start_node(folder, f"n{number}", profile, more, code)
                processes.append(process)
                urls.append(url)
            asyncio.run(_wait_until_ready(urls[0], count))
            yield urls, [psutil.Process(process.pid) for process in processes]
        finally:
            _stop_nodes(processes)


def _start_node(folder: Path, name: str, profile: str, more: Sequence[str], code: str = "") -> tuple[psutil.Popen, str]:
    log = folder / f"{name}.log"
    flags = ["--name", name, "--data-dir", str(folder / name), "--profile", profile, "--no-mdns"]
    ports = ["--http", "127.0.0.1:0", "--mesh", "127.0.0.1:0"]
    with log.open("wb") as out:
        process = psutil.Popen(
            [sys.executable, "-m", "node", *flags, *ports, *more],  # the launcher would ignore `code`
            cwd=folder / "work",
            stdout=out,
            stderr=out,
            env={**os.environ, "PYTHONPATH": code},
        )
    end = time.monotonic() + START_TIMEOUT
    while not (banner := FACTS.search(log.read_text(errors="replace"))):
        if process.poll() is not None or time.monotonic() > end:
            _stop_nodes([process])
            sys.exit(f"node {name} did not start:\n{log.read_text(errors='replace')}")
        time.sleep(0.05)
    return process, banner["url"]


def _stop_nodes(processes: Sequence[psutil.Popen]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.terminate()
    for process in processes:
        try:
            process.wait(10)
        except psutil.TimeoutExpired:
            process.kill()


async def _wait_until_ready(url: str, count: int) -> None:
    """Until the first node sees all of them alive and ready."""
    async with asyncio.timeout(START_TIMEOUT), AsyncClient([url]) as client:
        while sum(n.state == "alive" and n.ready for n in (await client.get_cluster()).nodes) < count:
            await asyncio.sleep(0.1)


def _run_bench_command(urls: Sequence[str], *arguments: str, work: Path) -> dict[str, str]:
    """Run `tests.bench.load`, and return its figures by name. A failing benchmark ends the measurement."""
    reach = [part for url in urls for part in ("--url", url)]
    command = [sys.executable, "-m", "tests.bench.load", *arguments, *reach]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(command, cwd=work, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return {match["name"].strip(): match["value"] for match in LINE.finditer(done.stdout)}


async def _submit_batches(urls: Sequence[str], tasks: int, batch: int) -> float:
    """Returns when the first request was sent."""
    bodies = iter([b"\n".join(map(build_task_line, range(start, start + batch))) for start in range(0, tasks, batch)])

    async def send(number: int) -> None:
        async with AsyncClient([urls[number % len(urls)]]) as client:
            for body in bodies:
                answer = await client.submit_bulk(body, durability=min(2, len(urls)))
                assert answer.accepted == batch

    began = time.monotonic()
    await asyncio.gather(*map(send, range(CONNECTIONS * len(urls))))
    return began


async def _wait_until_ended(client: AsyncClient, tasks: int) -> None:
    async with asyncio.timeout(5 * START_TIMEOUT):
        while count_ended_tasks(cluster := await client.get_cluster()) < tasks:
            await asyncio.sleep(max(0.1, (tasks - count_ended_tasks(cluster)) / MAX_TASK_RATE))
    assert cluster.tasks["succeeded"] == tasks


async def run_tasks(urls: Sequence[str], tasks: int, batch: int = 500) -> float:
    """Tasks a second, from the first request until the mesh says that all have succeeded."""
    async with AsyncClient(urls) as client:
        before = count_ended_tasks(await client.get_cluster())
        began = await _submit_batches(urls, tasks, batch)
        await _wait_until_ended(client, before + tasks)
    return tasks / (time.monotonic() - began)


async def post_tasks(url: str, tasks: int, clients: int) -> float:
    """As `run_tasks`, but each task is a `POST /v1/tasks` without an Idempotency-Key."""
    bodies = map(build_task_line, range(tasks))

    async def send(http: ClientSession) -> None:
        for body in bodies:
            async with http.post("/v1/tasks", data=body, raise_for_status=True) as response:
                await response.read()

    async with AsyncClient([url]) as client, ClientSession(url, headers=client._headers) as http:
        before, began = count_ended_tasks(await client.get_cluster()), time.monotonic()
        await asyncio.gather(*(send(http) for _ in range(clients)))
        await _wait_until_ended(client, before + tasks)
    return tasks / (time.monotonic() - began)


class RestartFigures(NamedTuple):
    """`memory`: bytes for each pending task, on the node that has grown most. `start`: seconds until the killed node
    answers. `rate`: tasks a second from then on. `late`: the seconds of the slowest answer of any node since the kill.
    `turn`: the same for a turn of an event loop. `work`: the most processor time of a turn.
    `gave_up`: how often a node has given up its slots since then.
    """

    memory: float
    start: float
    rate: float
    late: float
    turn: float
    work: float
    gave_up: int


def measure_restart(tasks: int, count: int = 1) -> RestartFigures:
    """Kill one of `count` nodes with so many pending tasks, start it again, and let the mesh run them all."""
    with run_nodes(count, "local", code=TURNS) as (urls, processes), ExitStack() as stack:
        folder, empty = Path(processes[0].cwd()).parent, [process.memory_info().rss for process in processes]
        asyncio.run(_control_nodes(urls, "pause"))
        asyncio.run(_submit_batches(urls, tasks, 500))
        memory = max(process.memory_info().rss - was for process, was in zip(processes, empty, strict=True)) / tasks
        processes[0].kill()
        processes[0].wait()
        (folder / "n0.log").unlink()
        killed, before = time.monotonic(), _count_slot_give_ups(folder)
        waits = [stack.enter_context(_probe_latency(url)) for url in urls[1:]]
        again, urls[0] = _start_node(folder, "n0", "local", (), TURNS)
        stack.callback(_stop_nodes, [again])
        started = time.monotonic()
        waits.append(stack.enter_context(_probe_latency(urls[0])))
        asyncio.run(_run_backlog(urls, tasks))
        rate = tasks / (time.monotonic() - started)
        late, (turn, work) = max(map(max, waits)), _find_longest_turn(folder, killed)
        return RestartFigures(memory, started - killed, rate, late, turn, work, _count_slot_give_ups(folder) - before)


def _find_longest_turn(folder: Path, since: float) -> tuple[float, float]:
    turns = [turn for log in folder.glob("*.log") for turn in TURN.findall(log.read_bytes())]
    recent = [(0.0, 0.0), *((float(took), float(work)) for took, work, end in turns if float(end) > since)]
    return max(took for took, _ in recent), max(work for _, work in recent)


def _count_slot_give_ups(folder: Path) -> int:
    return sum(log.read_bytes().count(GIVES_UP_SLOTS_MESSAGE.encode()) for log in folder.glob("*.log"))


async def _control_nodes(urls: Sequence[str], action: str) -> None:
    for number, url in enumerate(urls):
        async with AsyncClient([url]) as client:
            await client.control_node(f"n{number}", action)


async def _run_backlog(urls: Sequence[str], tasks: int) -> None:
    """The tasks stay pending until the first node has its slots again."""
    if len(urls) > 1:
        await _control_nodes(urls, "pause")
    async with AsyncClient(urls[:1]) as client:
        async with asyncio.timeout(START_TIMEOUT):
            share = SLOTS // (len(urls) + 1)
            while not any(n.name == "n0" and n.slots > share for n in (await client.get_cluster()).nodes):
                await asyncio.sleep(0.2)
        await _control_nodes(urls, "resume")
        await _wait_until_ended(client, tasks)


@contextmanager
def _probe_latency(url: str) -> Iterator[list[float]]:
    """The waits for the simplest answer of a node. An answer takes several turns of its event loop."""
    waits, over = [0.0], threading.Event()

    def probe() -> None:
        with closing(HTTPConnection(url.removeprefix("http://"), timeout=START_TIMEOUT)) as connection:
            while not over.wait(0.02):
                asked = time.monotonic()
                connection.request("GET", "/healthz")
                connection.getresponse().read()
                waits.append(time.monotonic() - asked)

    with ThreadPoolExecutor(1) as threads:
        probing = threads.submit(probe)
        try:
            yield waits
        finally:
            over.set()
        probing.result()


def _report_task_rate(count: int) -> str:
    with run_nodes(count, "local") as (urls, _):
        seen = _run_bench_command(
            urls, "tasks", "--tasks", "200000", "--durability", str(min(2, count)), work=Path.cwd()
        )
    return f"{seen['complete']}; control {seen['control']}"


def _report_record_rate() -> str:
    with run_nodes(1, "local") as (urls, processes):
        seen = _run_bench_command(urls, "records", work=Path(processes[0].cwd()))
    return f"{seen['rate']}; control {seen['control']}"


def _report_restart(count: int) -> str:
    figures = measure_restart(1_000_000, count)
    return (
        f"{figures.memory:.0f} bytes a task; back after {figures.start:.1f} s; {figures.rate:,.0f} tasks/s; "
        f"longest turn {figures.turn * 1000:.0f} ms, in processor time {figures.work * 1000:.0f} ms; "
        f"slowest answer {figures.late * 1000:.0f} ms; slots given up {figures.gave_up} times"
    )


def _report_idle_cost(seconds: float = 10.0) -> str:
    """Measure the most expensive of three idle nodes, including its worker processes."""
    with run_nodes(3, "lan") as (_, processes):
        time.sleep(SETTLE_SECONDS)
        before = [read_cpu_seconds(process) for process in processes]
        time.sleep(seconds)
        share = max((read_cpu_seconds(p) - was) / seconds for p, was in zip(processes, before, strict=True))
        resident = max(map(read_resident_bytes, processes))
    return f"{resident / 1e6:.0f} MB, {share * 100:.1f} % of a core"


def _list_process_tree(process: psutil.Process) -> list[psutil.Process]:
    return [process, *process.children(recursive=True)]


def read_cpu_seconds(process: psutil.Process) -> float:
    """Seconds of processor time so far, with that of the child processes, even if they have exited."""
    return sum(sum(member.cpu_times()[:4]) for member in _list_process_tree(process))


def read_resident_bytes(process: psutil.Process) -> int:
    """The memory of the process and its children."""
    return sum(member.memory_info().rss for member in _list_process_tree(process))


def describe_machine() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cores = f"{os.cpu_count()} cores ({model[1] if model else platform.machine()})"
    return f"{cores} with {psutil.virtual_memory().total / 2**30:.0f} GiB and Python {platform.python_version()}"


def is_quiet() -> bool:
    """Whether other programs leave the machine alone. Call it between measurements; it takes a second."""
    return sum(psutil.cpu_percent(1.0, percpu=True)) / 100 <= MAX_FOREIGN_CORES


def print_rates() -> None:
    measures: dict[str, Callable[[], str]] = {
        "tasks, 1 node": partial(_report_task_rate, 1),
        "tasks, 3 nodes": partial(_report_task_rate, 3),
        "CSV to JSONL": _report_record_rate,
        "kill with 1,000,000 pending": partial(_report_restart, 1),
        "the same, 1 of 3 nodes": partial(_report_restart, 3),
        "idle node": _report_idle_cost,
    }
    quiet = is_quiet()
    for name, measure in measures.items():
        result, before, quiet = measure(), quiet, is_quiet()
        print(f"  {name:<30}{result}{'' if before and quiet else '; not quiet, not comparable'}", flush=True)
