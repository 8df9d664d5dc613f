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
from node.app import App
from node.cli.bench import line
from node.core.scheduling.state import KEEP_RUNS
from node.execution import loop
from node.runtime.driver import CoreDriver
from sharding.slots import SLOTS, group_digest, slot_of
from state import snapshot
from state.storage.log import Log
from tests.bench.plugins.worker import Worker
from tests.node.core.harness import Desk, spec
from tests.node.running import local_config, ready, token_of
from tests.sim.patching import Change, around, changed

WARM = 12
"""Requests for each node that are not counted. Each node must have run some tasks before it runs bundles."""
PATIENCE = 120.0


@asynccontextmanager
async def _mesh(count: int) -> AsyncIterator[list[App]]:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        apps: list[App] = []
        for number in range(count):
            app = App(local_config(folder, f"n{number}"), join=token_of(apps[0]) if apps else None)
            await app.start()
            stack.push_async_callback(app.stop, leave=False)
            apps.append(app)
        await ready(*apps)
        yield apps


@contextmanager
def _clocks_stopped() -> Iterator[None]:
    monotonic, boot = time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME)
    with changed(
        (time, "monotonic", lambda: monotonic),
        (time, "clock_gettime", lambda _: boot),
        (loop, "TURN", math.inf),  # the runner holds the real clock
    ):
        yield


def _tallied(into: Counter[str], owner: type, method: str, amounts: Callable[..., dict[str, int]]) -> Change:
    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            into.update(amounts(*arguments))
            return real(*arguments)

        return call

    return around(owner, method, wrap)


def _succeeded(apps: Sequence[App]) -> int:
    return sum(app.core.steward.results.counters.runs["default", "succeeded"] for app in apps)


def _keys(slots: int) -> Iterator[str]:
    """Keys whose tasks lie in the first `slots` slots."""
    keys = (f"request-{number}" for number in itertools.count())
    return (key for key in keys if slot_of(group_digest("default", key, 0)) < slots)


class _Clients:
    """Connections to the first node. Their requests all arrive in the same turn of the loop, as at a busy node.

    `keys`: what they send as Idempotency-Key, if anything.
    """

    def __init__(self, apps: Sequence[App], batch: int, count: int, *, keys: Iterator[str] | None) -> None:
        self._keys = keys
        self._apps, self._batch, self._loop, self._sent = apps, batch, asyncio.get_running_loop(), 0
        self._path, media = ("/v1/tasks/batch", "x-ndjson") if batch > 1 else ("/v1/tasks", "json")
        token, address = apps[0].api_token.path.read_text().strip(), apps[0].url.removeprefix("http://")
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": f"application/{media}"}
        self._clients = [http.client.HTTPConnection(address, timeout=PATIENCE) for _ in range(count)]
        for client in self._clients:
            client.connect()

    def submit(self, rounds: int) -> None:
        """Begin each round when the tasks of the one before have succeeded, and that is on disk."""
        for _ in range(rounds):
            with self._loop_held() if len(self._clients) > 1 else nullcontext():
                for client in self._clients:
                    self._send(client)
            for client in self._clients:
                answer = client.getresponse()
                text = answer.read()
                assert answer.status < 300, text
            apps, total, end = self._apps, self._sent * self._batch, time.perf_counter() + PATIENCE
            while _succeeded(apps) < total or any(app.core.replicator.unsettled for app in apps):
                assert time.perf_counter() < end, f"{_succeeded(apps)} of {total} tasks have succeeded"
                time.sleep(0.002)

    def _send(self, client: http.client.HTTPConnection) -> None:
        body = b"\n".join(map(line, range(self._sent * self._batch, (self._sent + 1) * self._batch)))
        key = {"Idempotency-Key": next(self._keys)} if self._keys else {}
        client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # head and body arrive together
        client.request("POST", self._path, body, self._headers | key)
        client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        self._sent += 1

    @contextmanager
    def _loop_held(self) -> Iterator[None]:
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


def _calls(profile: cProfile.Profile) -> int:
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
        _tallied(seen, Log, "sync", lambda _: {"syncs": 1}),
        _tallied(seen, Log, "append", lambda _, some: {"records": len(some), "bytes": sum(map(len, some))}),
        _tallied(seen, CoreDriver, "send", lambda *_: {"messages": 1}),
    )
    async with _mesh(nodes) as apps:
        with (
            _clocks_stopped(),
            closing(_Clients(apps, batch, clients, keys=_keys(slots) if keys else None)) as senders,
        ):
            await asyncio.to_thread(senders.submit, WARM * nodes)
            with changed(*tallies), cProfile.Profile() as profile:
                await asyncio.to_thread(senders.submit, requests)
    return {
        "calls a task": _calls(profile) / tasks,
        "log bytes a task": seen["bytes"] / tasks,
        "log records per 1,000": seen["records"] * 1000 / tasks,
        "syncs per 1,000": seen["syncs"] * 1000 / tasks,
        "messages per 1,000": seen["messages"] * 1000 / tasks,
    }


def of_shards(count: int) -> float:
    """Calls of the core for each shard of a run with so many shards, while time passes and a client watches."""
    desk = Desk()
    desk.join()
    (task,) = desk.submit(spec("many"))
    with cProfile.Profile() as profile:
        desk.plan(desk.one("plan", task), *(f"{number:06}" for number in range(count)))
        for number in range(count):
            desk.end(next(iter(desk.jobs.values())), written=1)
            if number % 50 == 0:
                desk.step()
                desk.reader(task).task()
    return _calls(profile) / count


class RunCost(NamedTuple):
    """`calls`: of the core, for each run. `bytes`: of all facts of the task."""

    calls: float
    bytes: int


def of_runs(*counts: int, keep: int = KEEP_RUNS) -> Iterator[RunCost]:
    """Of a task that runs each minute, after so many runs. Each is measured from one summary to the next."""
    desk, done, cycle = Desk(), 0, keep // 4 + 1
    desk.join()
    desk.core.table.keep_runs = keep
    (task,) = desk.submit(spec("many", schedule="* * * * *", mode="incremental", incremental={"field": "n"}))
    ledger = desk.core.replicator.ledger(desk.reader(task).id.slot)
    for count in counts:
        profile, sizes = cProfile.Profile(), []
        for number in range(done, count - cycle):
            desk.next_run(number, notes={"file": number})
        for number in range(count - cycle, done := count):
            profile.runcall(desk.next_run, number, notes={"file": number})
            ledger.compact()
            sizes.append(len(snapshot.encode(ledger.base())))
        yield RunCost(_calls(profile) / cycle, max(sizes))


def of_files(count: int) -> float:
    """Calls of the plugins for each file of a run over so many small files."""
    return _of_run("csv", {f"{number}.csv": f"n\n{number}\n" for number in range(count)}, count)


def of_slices(count: int) -> float:
    """The same for each slice of a range, with a row of a kilobyte in each."""
    text = "".join(f'{{"n":{number:>1000}}}\n' for number in range(count))
    wanted = Range(field="n", from_=0, to=count, step=1)
    return _of_run("jsonl", {"all.jsonl": text}, count, mode="range", range=wanted, ranges=((0, count),))


def _of_run(plugin: str, files: dict[str, str], records: int, **job: Any) -> float:
    async def here(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)  # the profile sees only this thread

    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        for name, text in files.items():
            Path(folder, name).write_text(text)
        run = Worker(Path(folder)).run(
            {"plugin": plugin, "path": f"*.{plugin}"}, {"plugin": "jsonl", "path": "out"}, **job
        )
        with (
            changed((asyncio, "to_thread", here), (os, "fsync", lambda _: None)),
            cProfile.Profile() as profile,
        ):
            assert asyncio.run(run) == records
    return _calls(profile) / records
