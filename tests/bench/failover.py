"""`make bench ONLY=failover`: how soon others go on, with real nodes on this host.

Three nodes run many slow shards. One is killed (-9), the clock runs until every shard that it ran is running on
another node, as a survivor's API tells; then it starts again and the next is killed. Likewise for an orderly
leave (SIGTERM): until its process has ended, and until its shards run elsewhere. Without options, it writes the table
of docs/internals/benchmarks.md.

With `--rate`, small tasks then come in at that rate, and each node tells how far its replicas are behind. The goal is
a 99th percentile of at most 250 ms at 10,000 tasks a second.
"""

import argparse
import asyncio
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from collect_node import AsyncClient
from collect_node.schema.tasks import BulkSubmitResult, Shard
from tests.bench import rates
from tests.bench.load import build_task_line
from tests.bench.results_page import publish_table
from tests.scenarios.load import write_flights
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_shards, submit_task, wait_until
from tests.tools.references.markdown import render_table

TASKS = 6
RATE, SHARDS = 400, 4
"""records/s of a task, shards of a task: so slow that none ends meanwhile"""
POLL = 0.02
BATCH = 250
SPEC = {
    "source": {"plugin": "csv", "path": "flights.csv"},
    "mode": "full",
    "limits": {"rate": RATE, "shards": SHARDS},
}
GOALS = {"lan": "at most 10 s", "local": "at most 3 s"}
"""For the time from a kill until the shards run elsewhere, by profile."""

ShardRef = tuple[str, str]
"""task, shard"""


class Sample(NamedTuple):
    """Seconds from the signal. `ended`: of the process; `elsewhere`: the last of its shards runs again."""

    ended: float
    elsewhere: float


class FailoverFigures:
    """One mesh, in which one node after another goes down and comes back."""

    def __init__(self, mesh: Mesh, rng: random.Random) -> None:
        self.mesh, self.rng = mesh, rng
        self.tasks: list[str] = []

    async def submit_tasks(self) -> None:
        write_flights(self.mesh.root, 1)
        for number in range(TASKS):
            spec = {**SPEC, "sink": {"plugin": "jsonl", "path": f"out{number}"}}
            self.tasks.append((await submit_task(self.mesh.nodes[number % len(self.mesh.nodes)], spec)).id)

    async def measure_failover(self, number: signal.Signals) -> Sample:
        """Take a node that runs shards down, and start it again."""
        await asyncio.sleep(self.rng.random())  # at any phase of the probes
        node = await wait_until(self._pick_busy_node, "a node runs shards", 30)
        survivor = next(candidate for candidate in self.mesh.nodes if candidate is not node)
        lost = [unit for unit, shard in (await self._list_running_shards(survivor)).items() if shard.node == node.id]
        began = time.monotonic()
        node.send_signal(number)
        await node.wait_for_exit()
        ended = time.monotonic() - began
        await wait_until(lambda: self._have_moved(survivor, node, lost), "its shards run elsewhere", 60, POLL)
        elsewhere = time.monotonic() - began
        await node.start()
        await self.mesh.wait_until_ready()
        return Sample(ended, elsewhere)

    async def _pick_busy_node(self) -> Node | None:
        """One that has shards, chosen at random."""
        running = await self._list_running_shards(self.mesh.nodes[0])
        if len(running) < TASKS * SHARDS:
            return None
        return self.mesh.get_node(str(self.rng.choice(sorted({shard.node or "" for shard in running.values()}))))

    async def _list_running_shards(self, by: Node) -> dict[ShardRef, Shard]:
        answers = await asyncio.gather(*(fetch_shards(by, task) for task in self.tasks))
        return {
            (task, shard.id): shard
            for task, task_shards in zip(self.tasks, answers, strict=True)
            for shard in task_shards
            if shard.state == "running"
        }

    async def _have_moved(self, by: Node, gone: Node, lost: Iterable[ShardRef]) -> bool:
        running = await self._list_running_shards(by)
        return all(unit in running and running[unit].node != gone.id for unit in lost)


async def measure_failovers(profile: str, number: signal.Signals, rounds: int, seed: int) -> list[Sample]:
    with tempfile.TemporaryDirectory(prefix="figures-") as folder:
        async with Mesh(Path(folder), place=lambda _: NodeSetup(flags=("--profile", profile))) as mesh:
            figures = FailoverFigures(mesh, random.Random(seed))
            await figures.submit_tasks()
            samples = []
            for turn in range(rounds):
                samples.append(await figures.measure_failover(number))
                print(f"{profile} {number.name} {turn + 1}: {samples[-1]}", file=sys.stderr, flush=True)
            return samples


async def measure_replica_lag(rate: float, seconds: float) -> tuple[float, float]:
    """Tasks/s that were accepted, on two disks each, and the largest p99 of the lag of a replica, in seconds."""
    with tempfile.TemporaryDirectory(prefix="figures-") as folder:
        async with Mesh(Path(folder)) as mesh:
            bodies = [
                b"\n".join(map(build_task_line, range(n * BATCH, (n + 1) * BATCH)))
                for n in range(int(rate * seconds / BATCH))
            ]
            began = time.monotonic()
            clients = [AsyncClient([node.url], timeout=60) for node in mesh.nodes]
            waiting: set[asyncio.Task[BulkSubmitResult]] = set()
            for number, body in enumerate(bodies):
                await asyncio.sleep(began + number * BATCH / rate - time.monotonic())
                submit_one = clients[number % len(clients)].submit_bulk(body, durability=2)
                waiting.add(asyncio.create_task(submit_one))
            answers = await asyncio.gather(*waiting)
            took = time.monotonic() - began
            nodes = (await clients[0].get_cluster()).nodes
            for client in clients:
                await client.close()
    return sum(answer.accepted for answer in answers) / took, max(n.load["replica_lag_p99"] for n in nodes)


def format_times(seconds: Sequence[float]) -> str:
    return f"median {statistics.median(seconds):.2f} s, slowest of {len(seconds)}: {max(seconds):.2f} s"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover", description=__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--leaves", type=int, default=10)
    parser.add_argument("--profiles", nargs="*", default=["lan", "local"], choices=GOALS)
    parser.add_argument("--rate", type=float, help="also measure the lag of replicas at so many tasks a second")
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()

    was_quiet = rates.is_quiet()
    rows = []
    for profile in args.profiles:
        kills = asyncio.run(measure_failovers(profile, signal.SIGKILL, args.kills, args.seed))
        leaves = asyncio.run(measure_failovers(profile, signal.SIGTERM, args.leaves, args.seed))
        rows += [
            (profile, "kill -9, until running elsewhere", format_times([k.elsewhere for k in kills]), GOALS[profile]),
            (profile, "shutdown, until running elsewhere", format_times([k.elsewhere for k in leaves]), ""),
            (profile, "shutdown, until the process ends", format_times([k.ended for k in leaves]), "at most 2 s"),
        ]
    table = render_table(("profile", "measured", "result", "goal"), rows)
    print(table)

    if args.rate:
        reached, behind = asyncio.run(measure_replica_lag(args.rate, args.seconds))
        print(f"replica lag, 3 nodes, durability 2: p99 {behind * 1000:.0f} ms at {reached:,.0f} tasks/s")
    if not sys.argv[1:]:
        publish_table("failover", table, command="make bench ONLY=failover", was_quiet=was_quiet and rates.is_quiet())


if __name__ == "__main__":
    main()
