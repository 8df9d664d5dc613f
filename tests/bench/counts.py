"""Counts what a task costs real nodes: calls, syncs, bytes of the log, messages.

The nodes run in this process, and their clocks stand still meanwhile. So no timer fires, and a busy machine gives the
same counts as a quiet one. A call is what cProfile sees on the event loop, of Python and of C.
"""

import asyncio
import cProfile
import http.client
import itertools
import math
import os
import selectors
import socket
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

from collect_node.plugin import Range
from node.core.scheduling.state import KEEP_RUNS
from node.execution.host import loop
from node.runtime.driver import CoreDriver
from node.startup.app import NodeApp
from sharding.slots import SLOTS, digest_to_slot, hash_submission
from state import snapshot
from state.storage.log import Log
from tests.bench.load import build_task_line
from tests.bench.plugins.worker import InProcessWorker
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.sim.patching import Patch, apply_patches, wrap_attribute

WARMUP_REQUESTS = 12
"""Requests for each node that are not counted. Each node must have run some tasks before it runs bundles."""
TIMEOUT = 120.0


@asynccontextmanager
async def _start_mesh(count: int) -> AsyncIterator[list[NodeApp]]:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        apps: list[NodeApp] = []
        for number in range(count):
            app = NodeApp(make_local_config(folder, f"n{number}"), join=get_join_token(apps[0]) if apps else None)
            await app.start()
            stack.push_async_callback(app.stop, leave=False)
            apps.append(app)
        await wait_until_ready(*apps)
        yield apps


@contextmanager
def _stop_clocks() -> Iterator[None]:
    monotonic, boot = time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME)
    select = selectors.DefaultSelector.select
    with apply_patches(
        (time, "monotonic", lambda: monotonic),
        (time, "clock_gettime", lambda _: boot),
        (loop, "TURN_SECONDS", math.inf),  # the runner holds the real clock
        # A timer that stays almost due would wake the loop again and again, the more often the slower the machine is.
        (selectors.DefaultSelector, "select", lambda selector, timeout=None: select(selector, timeout and TIMEOUT)),
    ):
        yield


def _tally_calls(into: Counter[str], owner: type, method: str, amounts: Callable[..., dict[str, int]]) -> Patch:
    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            into.update(amounts(*arguments))
            return real(*arguments)

        return call

    return wrap_attribute(owner, method, wrap)


def _count_succeeded(apps: Sequence[NodeApp]) -> int:
    return sum(app.core.steward.results.counters.runs["default", "succeeded"] for app in apps)


def _generate_keys(slots: int) -> Iterator[str]:
    """Keys whose tasks lie in the first `slots` slots."""
    keys = (f"request-{number}" for number in itertools.count())
    return (key for key in keys if digest_to_slot(hash_submission("default", key, 0)) < slots)


class _Clients:
    """Connections to the first node. Their requests all arrive in the same turn of the loop, as at a busy node.

    `keys`: what they send as Idempotency-Key, if anything.
    """

    def __init__(self, apps: Sequence[NodeApp], batch: int, count: int, *, keys: Iterator[str] | None) -> None:
        self._keys = keys
        self._apps, self._batch, self._loop, self._sent = apps, batch, asyncio.get_running_loop(), 0
        self._path, media = ("/v1/tasks/bulk", "x-ndjson") if batch > 1 else ("/v1/tasks", "json")
        token, address = apps[0].api_token.path.read_text().strip(), apps[0].url.removeprefix("http://")
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": f"application/{media}"}
        self._clients = [http.client.HTTPConnection(address, timeout=TIMEOUT) for _ in range(count)]
        for client in self._clients:
            client.connect()

    def submit_rounds(self, rounds: int) -> None:
        """Begin each round when the tasks of the one before have succeeded, and that is on disk."""
        for _ in range(rounds):
            with self._block_loop() if len(self._clients) > 1 else nullcontext():
                for client in self._clients:
                    self._send(client)
            for client in self._clients:
                answer = client.getresponse()
                text = answer.read()
                assert answer.status < 300, text
            apps, total, end = self._apps, self._sent * self._batch, time.perf_counter() + TIMEOUT
            while _count_succeeded(apps) < total or any(app.core.replicator.has_pending_writes for app in apps):
                assert time.perf_counter() < end, f"{_count_succeeded(apps)} of {total} tasks have succeeded"
                time.sleep(0.002)

    def _send(self, client: http.client.HTTPConnection) -> None:
        body = b"\n".join(map(build_task_line, range(self._sent * self._batch, (self._sent + 1) * self._batch)))
        key = {"Idempotency-Key": next(self._keys)} if self._keys else {}
        client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # head and body arrive together
        client.request("POST", self._path, body, self._headers | key)
        client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        self._sent += 1

    @contextmanager
    def _block_loop(self) -> Iterator[None]:
        held, free = SimpleQueue[None](), SimpleQueue[None]()

        def hold() -> None:
            held.put(None)
            free.get()

        self._loop.call_soon_threadsafe(hold)
        held.get()
        try:
            yield
        finally:
            free.put(None)

    def close(self) -> None:
        for client in self._clients:
            client.close()


def _count_calls(profile: cProfile.Profile) -> int:
    return sum(entry.callcount for entry in profile.getstats())


async def of_tasks(
    *, nodes: int, batch: int, requests: int, clients: int = 1, keys: bool = True, slots: int = SLOTS
) -> dict[str, float]:
    """The sums of all nodes. `batch`: tasks in a request. `requests`: of each client.

    `slots`: how many the keys use. The first task of a slot also pays for the steward's claim. With few slots, the
    claims are made before the count begins, as on a node that has run some thousand tasks.
    """
    seen, tasks = Counter[str](), batch * requests * clients
    tallies = (
        _tally_calls(seen, Log, "sync", lambda _: {"syncs": 1}),
        _tally_calls(
            seen, Log, "append", lambda _, records: {"records": len(records), "bytes": sum(map(len, records))}
        ),
        _tally_calls(seen, CoreDriver, "send", lambda *_: {"messages": 1}),
    )
    async with _start_mesh(nodes) as apps:
        with (
            _stop_clocks(),
            closing(_Clients(apps, batch, clients, keys=_generate_keys(slots) if keys else None)) as senders,
        ):
            await asyncio.to_thread(senders.submit_rounds, WARMUP_REQUESTS * nodes)
            with apply_patches(*tallies), cProfile.Profile() as profile:
                await asyncio.to_thread(senders.submit_rounds, requests)
    return {
        "calls a task": _count_calls(profile) / tasks,
        "log bytes a task": seen["bytes"] / tasks,
        "log records per 1,000": seen["records"] * 1000 / tasks,
        "syncs per 1,000": seen["syncs"] * 1000 / tasks,
        "messages per 1,000": seen["messages"] * 1000 / tasks,
    }


def count_shard_calls(count: int) -> float:
    """Calls of the core for each shard of a run with so many shards, while time passes and a client watches."""
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many"))
    with cProfile.Profile() as profile:
        harness.end_plan(harness.only_job("plan", task), *(f"{number:06}" for number in range(count)))
        for number in range(count):
            harness.end_job(next(iter(harness.jobs.values())), written=1)
            if number % 50 == 0:
                harness.advance()
                harness.get_reader(task).describe_task()
    return _count_calls(profile) / count


class RunCost(NamedTuple):
    """`calls`: of the core, for each run. `bytes`: of all facts of the task."""

    calls: float
    bytes: int


def measure_run_costs(*counts: int, keep: int = KEEP_RUNS) -> Iterator[RunCost]:
    """Of a task that runs each minute, after so many runs. Each is measured from one summary to the next."""
    harness, done, cycle = CoreHarness(), 0, keep // 4 + 1
    harness.set_members()
    harness.core.scheduler.keep_runs = keep
    (task,) = harness.submit(make_spec("many", schedule="* * * * *", mode="incremental", incremental={"field": "n"}))
    ledger = harness.core.replicator.ensure_ledger(harness.get_reader(task).id.slot)
    for count in counts:
        profile, sizes = cProfile.Profile(), []
        for number in range(done, count - cycle):
            harness.complete_next_run(number, notes={"file": number})
        for number in range(count - cycle, done := count):
            profile.runcall(harness.complete_next_run, number, notes={"file": number})
            ledger.compact()
            sizes.append(len(snapshot.encode_snapshot(ledger.build_snapshot())))
        yield RunCost(_count_calls(profile) / cycle, max(sizes))


def count_file_calls(count: int) -> float:
    """Calls of the plugins for each file of a run over so many small files."""
    return _count_calls_per_record("csv", {f"{number}.csv": f"n\n{number}\n" for number in range(count)}, count)


def count_slice_calls(count: int) -> float:
    """The same for each slice of a range, with a row of a kilobyte in each."""
    text = "".join(f'{{"n":{number:>1000}}}\n' for number in range(count))
    wanted = Range(field="n", from_=0, to=count, step=1)
    return _count_calls_per_record(
        "jsonl", {"all.jsonl": text}, count, mode="range", range=wanted, ranges=((0, count),)
    )


def _count_calls_per_record(plugin: str, files: dict[str, str], records: int, **job: Any) -> float:
    async def run_inline(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)  # the profile sees only this thread

    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        for name, text in files.items():
            Path(folder, name).write_text(text)
        run = InProcessWorker(Path(folder)).run(
            {"plugin": plugin, "path": f"*.{plugin}"}, {"plugin": "jsonl", "path": "out"}, **job
        )
        with (
            apply_patches((asyncio, "to_thread", run_inline), (os, "fsync", lambda _: None)),
            cProfile.Profile() as profile,
        ):
            assert asyncio.run(run) == records
    return _count_calls(profile) / records
