"""Runs a million real tasks on three real nodes with a short retention, and fails unless each row is stored once.

    python -m tests.bench.history.soak FOLDER

The tasks come in batches of 4,900, three at a time, and 2 % are submitted singly. 2 % of the URLs answer 404, and 0.5 %
answer 503 once. The table has no key, so a `SELECT` would find a row that was stored twice.

Memory and the archive should level off. The receipts in the sink, the audit log and the output of the nodes keep
growing despite the retention.

FOLDER gets samples.jsonl and history.svg, which are current during the run, and at the end the output of the nodes.
Create the file FOLDER/stop to end the run early: the submitted tasks still finish, and their rows are checked.
"""

import argparse
import asyncio
import shutil
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import asyncpg
import msgspec
import psutil
import uvloop

from collect_node import AsyncClient, ProblemError, Unreachable
from tests.bench import rates
from tests.bench.history import tasks, usage
from tests.bench.history.plot import Sample, render_plot
from tests.bench.small_tasks.api import DEAD_URL_STEP
from tests.bench.small_tasks.lab import Lab, run_api, run_database
from tests.scenarios.mesh import Mesh, Node

CONFIG = '[state]\nretention = "2m"\n'
ROUND_TASKS = 5000
SINGLE_TASKS = 100
"""The tasks of a round that are submitted singly. The others are one batch."""
SINGLE_INTERVAL = 0.1
POLL_INTERVAL = 2.0
LAST_ROWS_TIMEOUT = 120.0
_COUNT_FAULTS = """
WITH stored AS (SELECT id, count(*) AS copies FROM items GROUP BY id),
    expected AS (SELECT number || '-0' AS id FROM generate_series(0, $1 - 1) AS number WHERE number % $2 <> 0)
SELECT count(*) FILTER (WHERE stored.id IS NULL) AS missing,
    count(*) FILTER (WHERE copies > 1) AS duplicated,
    count(*) FILTER (WHERE expected.id IS NULL) AS unexpected
FROM stored FULL JOIN expected ON stored.id = expected.id
"""


class Soak:
    """One run. Each node has one client, which begins its next round when its batch has ended."""

    def __init__(self, mesh: Mesh, database: asyncpg.Pool, folder: Path) -> None:
        self._mesh = mesh
        self._database = database
        self._folder = folder
        self._began = time.monotonic()
        self._submitted = 0
        self._batch_states = Counter[str]()
        self._repeated_requests = 0
        self._samples: list[Sample] = []

    async def run(self, count: int, interval: float) -> bool:
        """Run the tasks, with a sample every `interval` seconds. Returns whether the result is right."""
        feeding = asyncio.gather(*(self._feed_node(node, count) for node in self._mesh.nodes))
        while not feeding.done():
            await asyncio.wait([feeding], timeout=interval)
            try:
                self._record_sample(await self._take_sample())
            except (psutil.Error, asyncpg.PostgresError, OSError) as error:  # a worker has just ended, for example
                print(f"a sample is left out: {error!r}", flush=True)
        await feeding
        return await self._check_result()

    async def _feed_node(self, node: Node, count: int) -> None:
        others = [other.url for other in self._mesh.nodes if other is not node]
        async with AsyncClient([node.url, *others]) as client:
            while self._submitted < count and not (self._folder / "stop").exists():
                numbers = range(self._submitted, self._submitted + ROUND_TASKS)
                self._submitted = numbers.stop
                await asyncio.gather(
                    self._submit_singly(client, numbers[:SINGLE_TASKS]), self._run_batch(client, numbers[SINGLE_TASKS:])
                )

    async def _submit_singly(self, client: AsyncClient, numbers: range) -> None:
        for number in numbers:
            await self._repeat_request(partial(client.submit_task, tasks.build_task(number), key=f"single-{number}"))
            await asyncio.sleep(SINGLE_INTERVAL)

    async def _run_batch(self, client: AsyncClient, numbers: range) -> None:
        name = f"from-{numbers.start}"

        async def wait_for_end() -> None:
            while (status := await client.get_batch(name)).state != "finished":
                await asyncio.sleep(POLL_INTERVAL)
            self._batch_states.update(status.tasks)
            if status.total != len(numbers):
                print(f"batch {name} of {len(numbers)} tasks has finished with {status.tasks}", flush=True)

        await self._repeat_request(partial(tasks.submit_batch, client, name, numbers))
        await self._repeat_request(wait_for_end)

    async def _repeat_request(self, send_request: Callable[[], Awaitable[object]]) -> None:
        """Repeat a request until it succeeds. If it never does, the run goes on, and its result shows the gap."""
        try:
            async with asyncio.timeout(tasks.TIMEOUT):
                while True:
                    try:
                        await send_request()
                    except (Unreachable, ProblemError) as error:
                        self._repeated_requests += 1
                        print(f"a request is repeated: {error}", flush=True)
                        await asyncio.sleep(POLL_INTERVAL)
                    else:
                        return
        except TimeoutError:
            print(f"a request or a batch has not ended in {tasks.TIMEOUT:.0f} s", flush=True)

    async def _count_rows(self) -> int:
        return int(await self._database.fetchval("SELECT count(*) FROM items"))

    async def _take_sample(self) -> Sample:
        nodes = [node for node in self._mesh.nodes if node.running]
        server = psutil.Process(await self._database.fetchval("SELECT pg_backend_pid()")).ppid()
        return Sample(
            seconds=round(time.monotonic() - self._began),
            tasks=await self._count_rows() * DEAD_URL_STEP // (DEAD_URL_STEP - 1),
            cpu={
                "all nodes": sum(rates.read_cpu_seconds(psutil.Process(node.pid)) for node in nodes),
                "their main processes": sum(sum(psutil.Process(node.pid).cpu_times()[:2]) for node in nodes),
                "PostgreSQL": rates.read_cpu_seconds(psutil.Process(server)),
            },
            memory=[usage.measure_memory(node) for node in nodes],
            disk=[usage.measure_disk(node) for node in nodes],
            receipts=await usage.measure_receipts(self._database),
        )

    def _record_sample(self, sample: Sample) -> None:
        self._samples.append(sample)
        with (self._folder / "samples.jsonl").open("ab") as file:
            file.write(msgspec.json.encode(sample) + b"\n")
        (self._folder / "history.svg").write_text(render_plot(self._samples))

        memory = [sum(sizes.values()) // 10**6 for sizes in sample.memory]
        disk = [sum(sizes.values()) // 10**6 for sizes in sample.disk]
        print(f"{sample.seconds} s: {sample.tasks:,} tasks, MB of memory {memory}, MB of disk {disk}", flush=True)

    async def _check_result(self) -> bool:
        # No client waits for the single submits, so the last ones may still run.
        expected_rows = self._submitted - self._submitted // DEAD_URL_STEP
        deadline = time.monotonic() + LAST_ROWS_TIMEOUT
        while await self._count_rows() < expected_rows and time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL)
        faults = dict(await self._database.fetchrow(_COUNT_FAULTS, self._submitted, DEAD_URL_STEP))

        batched = self._submitted // ROUND_TASKS * (ROUND_TASKS - SINGLE_TASKS)
        failed = batched // DEAD_URL_STEP
        expected_states = Counter(succeeded=batched - failed, failed=failed)
        dead_nodes = [node.name for node in self._mesh.nodes if not node.running]

        print(f"{self._submitted:,} tasks have stored {await self._count_rows():,} rows: {faults}")
        print(f"The batches report {dict(self._batch_states)}, and should report {dict(expected_states)}.")
        print(f"Repeated requests: {self._repeated_requests}. Dead nodes: {len(dead_nodes)}.")
        return not any(faults.values()) and self._batch_states == expected_states and not dead_nodes


async def run_soak(lab: Lab, folder: Path, count: int, interval: float) -> bool:
    async with (
        run_database("PostgreSQL") as sink,
        asyncpg.create_pool(sink.url, min_size=1) as database,
        lab.run_mesh(3, sink, config=CONFIG) as mesh,
    ):
        print(f"The nodes are in {mesh.folder}, the first at {mesh.nodes[0].url}. The sink is {sink.url}.", flush=True)
        try:
            return await Soak(mesh, database, folder).run(count, interval)
        finally:
            for node in mesh.nodes:
                shutil.copy(node.log, folder)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.history.soak", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="a new folder for the results")
    parser.add_argument("--tasks", type=int, default=1_000_000, help=f"rounded up to a multiple of {ROUND_TASKS}")
    parser.add_argument("--interval", type=float, default=30.0, help="seconds between two samples")
    flags = parser.parse_args()
    flags.folder.mkdir(parents=True)
    with run_api() as api:
        is_right = uvloop.run(run_soak(Lab(api, 1.0), flags.folder, flags.tasks, flags.interval))
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
