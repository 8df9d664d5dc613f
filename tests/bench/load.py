"""`python -m tests.bench.load`: measures many small tasks or one large one, and the latency of requests."""

import asyncio
import random
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec
from cyclopts import App

from collect_node import AsyncClient, ProblemError
from collect_node.plurals import format_count
from collect_node.schema.cluster import Cluster
from collect_node.schema.tasks import TERMINAL
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, call_mesh, resolve_endpoint
from node.commands.terminal.failures import FAILED, OK, CommandError, UsageError
from node.commands.terminal.output import format_pairs
from node.services.tasks.queries.report import measure_seconds

POLL_INTERVAL = 0.25
SAMPLE_SIZE = 200
"""Ids that are looked up at the end, to find lost tasks."""
RUN_POLL_INTERVAL = 0.1
COLUMNS = (
    "year,month,day,dep_time,sched_dep_time,dep_delay,arr_time,sched_arr_time,arr_delay,"
    "carrier,flight,tailnum,origin,dest,air_time,distance,hour,minute,time_hour"
)
REQUEST_INTERVAL = 0.01
"""Seconds between two requests, so that they measure the load instead of adding to it."""


MAX_RECENT_IDS = 5000
"""Requests go to the newest ids; most older tasks have ended."""


def measure_tasks(
    *,
    tasks: int = 100_000,
    batch: int = 500,
    connections: int = 4,
    durability: int | None = None,
    timeout: float = 600.0,
    seed: int = 1,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Measure many small tasks, and control requests meanwhile.

    Each task reads one record from the source `bench` into the sink `discard` and has about 200 bytes of
    options. For example:

        python -m tests.bench.load tasks --tasks 100000

    Args:
        tasks: Number of tasks.
        batch: Tasks per request.
        connections: Requests at the same time, spread over the nodes.
        durability: Disks that must hold a task before the node answers, 1 or 2. Without it, the node waits
            as its setting says, and accepts one disk after a second.
        timeout: Seconds after which the measurement gives up.
        seed: Seed for the choice of control requests.
    """
    if min(tasks, batch, connections) < 1:
        raise UsageError("--tasks, --batch and --connections must be at least 1")
    token = resolve_endpoint(endpoint).token
    rng = random.Random(seed)
    return call_mesh(
        endpoint, lambda client: TaskBenchmark(client, token, durability, rng).run(tasks, batch, connections, timeout)
    )


def build_task_line(number: int) -> bytes:
    """Encode one task as JSON, with about 200 bytes of options that no other task has."""
    payload = f"{number:012d}-" + f"{number * 2654435761 % 2**64:016x}" * 11 + "0123456789"
    spec = {"source": {"plugin": "bench", "payload": payload, "records": 1}, "sink": {"plugin": "discard"}}
    return msgspec.json.encode(spec)


@dataclass
class TaskBenchmark:
    """One measurement of one mesh."""

    client: AsyncClient
    token: str | None
    durability: int | None
    rng: random.Random
    ids: list[str] = field(default_factory=list)
    achieved_durability: int = 2

    async def run(self, total: int, batch: int, connections: int, timeout: float) -> int:
        before = await self.client.get_cluster()
        bodies = [
            b"\n".join(map(build_task_line, range(start, min(start + batch, total))))
            for start in range(0, total, batch)
        ]
        control = ControlLoad(self.client, self.ids, self.rng, may_end_tasks=True)
        try:
            async with run_control_load(control), asyncio.timeout(timeout):
                start = perf_counter()
                await self._submit_all_bodies(bodies, self.client.urls, connections)
                submitted = perf_counter() - start
                while count_ended_tasks(await self.client.get_cluster()) < count_ended_tasks(before) + len(self.ids):
                    await asyncio.sleep(POLL_INTERVAL)
                completed = perf_counter() - start
        except TimeoutError:
            accepted = f"{len(self.ids):,} tasks were accepted, but some had not ended"
            raise CommandError(f"{accepted} after {timeout:g} s; raise --timeout") from None
        sample = self.rng.sample(self.ids, min(SAMPLE_SIZE, len(self.ids)))
        lost = [ref for ref in sample if await self._is_task_lost(ref)]
        rates = {
            "nodes": str(sum(node.state == "alive" for node in before.nodes)),
            "tasks": f"{len(self.ids):,} of {total:,} accepted, on {format_count(self.achieved_durability, 'disk')}",
            "submit": f"{len(self.ids) / submitted:,.0f} tasks/s ({submitted:.1f} s)",
            "complete": f"{len(self.ids) / completed:,.0f} tasks/s ({completed:.1f} s)",
            **control.summarize_latency(),
            "check": f"{format_count(len(sample), 'id')} looked up, {len(lost)} not found or not ended",
        }
        print(format_pairs(rates))
        return OK if len(self.ids) == total and not lost else FAILED

    async def _submit_all_bodies(self, bodies: Sequence[bytes], urls: Sequence[str], connections: int) -> None:
        """Send all bodies through `connections` clients. Each client starts with a different node."""
        waiting = iter(bodies)

        async def submit_bodies(first: int) -> None:
            order = [*urls[first % len(urls) :], *urls[: first % len(urls)]]
            async with AsyncClient(order, self.token or "") as client:
                for body in waiting:
                    answer = await client.submit_bulk(body, durability=self.durability)
                    self.ids += [ref for ref in answer.ids if ref is not None]
                    self.achieved_durability = min(self.achieved_durability, answer.durability)

        await asyncio.gather(*map(submit_bodies, range(connections)))

    async def _is_task_lost(self, ref: str) -> bool:
        """Check whether no node knows the task, or it has not ended."""
        try:
            return (await self.client.get_task(ref)).state not in TERMINAL
        except ProblemError:
            return True


def count_ended_tasks(cluster: Cluster) -> int:
    return sum(count for state, count in cluster.tasks.items() if state in TERMINAL)


@asynccontextmanager
async def run_control_load(control: "ControlLoad") -> AsyncIterator[None]:
    """Send control requests inside the block. If they fail, the error is raised when the block ends."""
    task = asyncio.create_task(control.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def measure_records(
    *, rows: int = 1_000_000, folder: Path = Path(), seed: int = 1, endpoint: Endpoint = DEFAULT_ENDPOINT
) -> int:
    """Measure one large collection from CSV to JSONL, and control requests meanwhile.

    The file has 19 columns and about 92 bytes per row. For example:

        python -m tests.bench.load records --rows 1000000

    Args:
        rows: Rows of the file.
        folder: The folder that is the node's root "default". The test files go into a temporary folder in it.
        seed: Seed for the choice of control requests.
    """
    if rows < 1:
        raise UsageError("--rows must be at least 1")
    try:
        with tempfile.TemporaryDirectory(prefix="collect-bench-", dir=folder) as temporary:
            size = write_rows(Path(temporary, "rows.csv"), rows)
            name = Path(temporary).name
            print(f"{format_count(rows, 'row')}, {size / rows:.1f} bytes each", flush=True)
            return call_mesh(endpoint, lambda client: _measure_collection(client, name, rows, random.Random(seed)))
    except OSError as error:
        raise UsageError(f"{folder}: {error.strerror}") from None


def write_rows(path: Path, rows: int) -> int:
    """Write the file. Returns its size in bytes."""
    with path.open("w", encoding="ascii", newline="") as file:
        file.write(COLUMNS + "\n")
        for number in range(rows):
            file.write(
                f"2013,{number % 12 + 1},{number % 28 + 1},517,515,{number % 90},830,819,{number % 70},"
                f"UA,{number % 9000},N{number % 99999:05d},EWR,IAH,227,1400,5,15,"
                f"2013-{number % 12 + 1:02d}-{number % 28 + 1:02d}T{number % 24:02d}:00:00Z\n"
            )
        return file.tell()


async def _measure_collection(client: AsyncClient, folder: str, rows: int, rng: random.Random) -> int:
    spec = {
        "source": {"plugin": "csv", "path": f"{folder}/rows.csv"},
        "sink": {"plugin": "jsonl", "path": f"{folder}/out"},
    }
    task = await client.submit_task(spec)
    control = ControlLoad(client, [task.id], rng, may_end_tasks=False)
    async with run_control_load(control):
        while task.state not in TERMINAL:
            await asyncio.sleep(RUN_POLL_INTERVAL)
            task = await client.get_task(task.id)
    await client.delete_task(task.id)  # its files are removed, and `collect cluster verify` would miss them
    written = task.run.records.written if task.run else 0
    summary = {"state": task.state, "reason": task.reason, "records": f"{written:,}"}
    seconds = task.run and measure_seconds(task.run.started_at, task.run.finished_at)
    if seconds:
        summary["rate"] = f"{written / seconds:,.0f} records/s ({seconds:.2f} s)"
    print(format_pairs({**summary, **control.summarize_latency()}))
    return OK if task.state == "succeeded" and written == rows else FAILED


@dataclass
class ControlLoad:
    """Sends control requests to random tasks. `live`: their ids, a list that grows. `may_end_tasks`: whether they may
    also be paused and cancelled. `times`: the seconds of each call, by its name.
    """

    client: AsyncClient
    live: Sequence[str]
    rng: random.Random
    may_end_tasks: bool
    times: dict[str, list[float]] = field(default_factory=dict)

    async def run(self) -> None:
        """Send requests until cancelled."""
        while True:
            if self.live:
                await self._send_random_request(self.rng.choice(self.live[-MAX_RECENT_IDS:]))
            await asyncio.sleep(REQUEST_INTERVAL)

    async def _send_random_request(self, ref: str) -> None:
        client = self.client
        match self.rng.randrange(8 if self.may_end_tasks else 6):
            case 0 | 1 | 2:
                await self._time_call("get", client.get_task(ref))
            case 3 | 4:
                await self._time_call("priority", client.update_task(ref, {"priority": self.rng.randrange(10)}))
            case 5:
                await self._time_call("list", client.list_tasks(limit=100))
            case 6:
                await self._time_call("pause", client.control_task(ref, "pause"))
                await self._time_call("resume", client.control_task(ref, "resume"))
            case _:
                await self._time_call("cancel", client.control_task(ref, "cancel"))

    async def _time_call(self, name: str, call: Awaitable[Any]) -> None:
        """Time one call. A refusal counts as an answer: the task may have ended already."""
        start = perf_counter()
        with suppress(ProblemError):
            await call
        self.times.setdefault(name, []).append(perf_counter() - start)

    def summarize_latency(self) -> dict[str, str]:
        """Return p50 and p99 of all calls, and of each kind of call."""
        all_times = [seconds for times in self.times.values() for seconds in times]
        kinds = {f"  {name}": times for name, times in sorted(self.times.items())}
        return {name: _format_percentiles(times) for name, times in {"control": all_times, **kinds}.items()}


def _format_percentiles(times: Sequence[float]) -> str:
    if not times:
        return "none"
    ordered = sorted(times)
    p50, p99 = (ordered[min(len(ordered) - 1, int(len(ordered) * share))] * 1000 for share in (0.5, 0.99))
    return f"p50 {p50:.1f} ms, p99 {p99:.1f} ms, max {ordered[-1] * 1000:.1f} ms ({format_count(len(ordered), 'call')})"


def run_benchmark(argv: Sequence[str]) -> int:
    """Run `tasks` or `records` against a running mesh, and return the exit code."""
    app = App(name="python -m tests.bench.load")
    app.command(measure_tasks, name="tasks")
    app.command(measure_records, name="records")
    try:
        return int(app(argv, result_action="return_value") or OK)
    except CommandError as failure:
        print(failure, file=sys.stderr)
        return failure.code


if __name__ == "__main__":
    sys.exit(run_benchmark(sys.argv[1:]))
