"""`collect bench tasks`: measures many small tasks, with control requests meanwhile."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from time import perf_counter
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.schema.cluster import Cluster
from collect_node.schema.tasks import TERMINAL
from node.cli.bench_control import ControlLoad
from node.cli.contexts import Target, target
from node.cli.failures import FAILED, OK, USAGE, Failure
from node.cli.output import facts
from node.cli.session import DEFAULT, Endpoint, call

if TYPE_CHECKING:
    from collect_node import Client

POLL = 0.25
SAMPLE = 200
"""Ids that are looked up at the end, to find lost tasks."""


def tasks(
    *,
    tasks: int = 100_000,
    batch: int = 500,
    connections: int = 4,
    durability: int | None = None,
    timeout: float = 600.0,
    seed: int = 1,
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Measure many small tasks, and control requests meanwhile.

    Each task reads one record from the source `bench` into the sink `discard` and has about 200 bytes of
    options. For example:

        collect bench tasks --tasks 100000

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
        raise Failure("--tasks, --batch and --connections must be at least 1", USAGE)
    aim = target(endpoint.url, endpoint.token_file, endpoint.context)
    return call(
        endpoint,
        lambda client: Bench(client, aim, durability, random.Random(seed)).run(
            tasks, batch, connections, timeout
        ),
    )


def line(number: int) -> bytes:
    """One task as JSON, with about 200 bytes of options that no other task has."""
    payload = f"{number:012d}-" + f"{number * 2654435761 % 2**64:016x}" * 11 + "0123456789"
    spec = {"source": {"plugin": "bench", "payload": payload, "records": 1}, "sink": {"plugin": "discard"}}
    return msgspec.json.encode(spec)


class Bench:
    """One measurement of one mesh."""

    def __init__(self, client: "Client", aim: Target, durability: int | None, chance: random.Random) -> None:
        self.client = client
        self.aim = aim
        self.durability = durability
        self.chance = chance
        self.ids: list[str] = []
        self.achieved = 2

    async def run(self, total: int, batch: int, connections: int, timeout: float) -> int:  # noqa: ASYNC109
        before = await self.client.get_cluster()
        bodies = [
            b"\n".join(map(line, range(start, min(start + batch, total)))) for start in range(0, total, batch)
        ]
        control = ControlLoad(self.client, self.ids, self.chance, ending=True)
        try:
            async with running(control), asyncio.timeout(timeout):
                start = perf_counter()
                await self._submit_all(bodies, self.client.urls, connections)
                submitted = perf_counter() - start
                await self._all_ended(ended(before) + len(self.ids))
                completed = perf_counter() - start
        except TimeoutError:
            accepted = f"{len(self.ids):,} tasks were accepted, but some had not ended"
            raise Failure(f"{accepted} after {timeout:g} s; raise --timeout") from None
        lost = await self._lost()
        rates = {
            "nodes": str(sum(node.state == "alive" for node in before.nodes)),
            "tasks": f"{len(self.ids):,} of {total:,} accepted, on {self.achieved} disks",
            "submit": f"{len(self.ids) / submitted:,.0f} tasks/s ({submitted:.1f} s)",
            "complete": f"{len(self.ids) / completed:,.0f} tasks/s ({completed:.1f} s)",
            **control.report(),
            "check": f"{min(SAMPLE, len(self.ids))} ids looked up, {len(lost)} not found or not ended",
        }
        print(facts(rates))
        return OK if len(self.ids) == total and not lost else FAILED

    async def _submit_all(self, bodies: Sequence[bytes], urls: Sequence[str], connections: int) -> None:
        """Send all bodies through `connections` clients. Each client starts with a different node."""
        from collect_node import Client

        waiting = iter(bodies)

        async def work(first: int) -> None:
            order = [*urls[first % len(urls) :], *urls[: first % len(urls)]]
            async with Client(order, self.aim.token) as client:
                for body in waiting:
                    answer = await client.submit_batch(body, durability=self.durability)
                    self.ids += [ref for ref in answer.ids if ref is not None]
                    self.achieved = min(self.achieved, answer.durability)

        await asyncio.gather(*map(work, range(connections)))

    async def _all_ended(self, wanted: int) -> None:
        while ended(await self.client.get_cluster()) < wanted:
            await asyncio.sleep(POLL)

    async def _lost(self) -> list[str]:
        """The ids in a sample that no node knows, or whose tasks have not ended."""
        from collect_node import ProblemError

        lost = []
        for ref in self.chance.sample(self.ids, min(SAMPLE, len(self.ids))):
            try:
                if (await self.client.get_task(ref)).state not in TERMINAL:
                    lost.append(ref)
            except ProblemError:
                lost.append(ref)
        return lost


def ended(cluster: Cluster) -> int:
    return sum(count for state, count in cluster.tasks.items() if state in TERMINAL)


@asynccontextmanager
async def running(control: ControlLoad) -> AsyncIterator[None]:
    """Send control requests inside the block. If they fail, the error is raised when the block ends."""
    task: asyncio.Task[Any] = asyncio.create_task(control.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
