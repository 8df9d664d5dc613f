"""Three nodes send the changes of a table to a topic, and that topic to another table, while nodes and the broker fail.

Each update raises the version of one counter by 1. So a consumer can tell whether a change is missing, repeated or out
of order. `SCENARIO_SEED` chooses the workload, and the order and the moments of the faults.
"""

import asyncio
import contextlib
import functools
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from collect_node import AsyncClient
from collect_node.schema.tasks import TERMINAL
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.plugins.kafka.consumers import decode_values, read_messages
from tests.scenarios.mesh import Mesh, Node, list_executors, set_rate, wait_until
from tests.support.ports import reserve_ports
from tests.support.repetitions import choose_seed
from tests.support.restarts import keep_running
from tests.support.servers import KAFKA_LISTENERS, run_kafka

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SEED = choose_seed()
ROWS = 3000
BUSY_ROWS = 20
"""Only these counters change, so that each has many versions."""
SLOW_RATE = 4
"""Records a second. At this rate, the first run of the reader outlasts all faults."""
TOPIC = "counters"
WRITER = "to-kafka"
READER = "from-kafka"
TIMEOUT = 240
COUNTERS = (
    "CREATE TABLE counters (id int PRIMARY KEY, version int NOT NULL)",
    f"INSERT INTO counters SELECT id, 0 FROM generate_series(1, {ROWS}) id",
)


class Broker(contextlib.ExitStack):
    """A broker that keeps its data and its port when it is killed."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._port = reserve_ports(len(KAFKA_LISTENERS))
        self._start()

    def _start(self) -> None:
        # A new process can register only when the session of the killed one has expired.
        self.url = self.enter_context(run_kafka(self._folder, "broker.session.timeout.ms=4000", port=self._port))

    def kill_and_restart(self) -> None:
        for child in psutil.Process().children():
            with contextlib.suppress(psutil.Error):
                if Path(child.cwd()) == self._folder:
                    child.kill()
        self.close()
        self._start()


def raise_versions(url: str, chance: random.Random) -> Generator[None]:
    with connect_session(url) as session:
        while True:
            session.run(f"UPDATE counters SET version = version + 1 WHERE id = {chance.randint(1, BUSY_ROWS)}")
            yield


def read_events(broker: str) -> dict[int, list[tuple[str, int]]]:
    """Return the operation and the version of each message, by counter. A counter must be in one partition."""
    messages = read_messages(broker, TOPIC)
    events = defaultdict(list)
    places = set()
    for message, value in zip(messages, decode_values(messages), strict=True):
        event = value["payload"]
        events[event["after"]["id"]].append((event["op"], event["after"]["version"]))
        places.add((event["after"]["id"], message.partition()))
    assert len(places) == len(events)
    return events


class Scenario:
    """Each fault ends when the changes that were made during it are in the topic."""

    def __init__(self, mesh: Mesh, broker: Broker, source: ScratchDatabase) -> None:
        self._mesh = mesh
        self._broker = broker
        self._source = source
        self.witness = mesh.nodes[0]
        """A node that is neither dead nor frozen."""

    async def wait_for(self, check: Callable[[], object], what: str) -> None:
        async def ask() -> object:
            if not (answer := await asyncio.to_thread(check)):
                async with self.witness.open_client() as client:
                    for name in (WRITER, READER) if what != "the load" else (WRITER,):
                        assert (await client.get_task(name)).state not in TERMINAL, await client.list_errors(name)
            return answer

        await wait_until(ask, what, TIMEOUT, 0.5)

    def read_versions(self) -> dict[int, int]:
        return {row["id"]: row["version"] for row in self._source.fetch_rows("TABLE counters")}

    async def wait_for_changes(self, what: str = "the changes") -> None:
        wanted = await asyncio.to_thread(self.read_versions)

        def has_versions() -> bool:
            events = read_events(self._broker.url)
            loaded = {key for key, own in events.items() if any(operation == "r" for operation, _ in own)}
            return len(loaded) == ROWS and all(events[key][-1][1] >= version for key, version in wanted.items())

        await self.wait_for(has_versions, what)

    async def choose_victim(self, task: str) -> Node:
        executors = await wait_until(lambda: list_executors(self.witness, task), f"an executor of {task}", TIMEOUT)
        victim = self._mesh.get_node(executors[0])
        self.witness = next(node for node in self._mesh.nodes if node is not victim)
        return victim

    async def wait_for_successor(self, task: str, victim: Node) -> None:
        async def has_moved() -> bool:
            executors = await list_executors(self.witness, task)
            return bool(executors) and victim.id not in executors

        await wait_until(has_moved, f"another node runs {task}", TIMEOUT, 0.2)
        await self.wait_for_changes()

    async def kill_node(self, task: str) -> None:
        victim = await self.choose_victim(task)
        victim.destroy()
        await self.wait_for_successor(task, victim)
        await victim.start()
        await self._mesh.wait_until_ready(within=TIMEOUT)

    async def freeze_node(self, task: str) -> None:
        victim = await self.choose_victim(task)
        victim.send_signal(signal.SIGSTOP, workers=True)
        await self.wait_for_successor(task, victim)
        victim.send_signal(signal.SIGCONT, workers=True)
        await self._mesh.wait_until_ready(within=TIMEOUT)

    async def restart_broker(self) -> None:
        await asyncio.to_thread(self._broker.kill_and_restart)
        await self.wait_for_changes()


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    (tmp_path / "broker").mkdir()
    with Broker(tmp_path / "broker") as started:
        yield started


def build_tasks(source: str, broker: str, sink: str) -> tuple[dict[str, Any], dict[str, Any]]:
    common = {"mode": "incremental", "retry": {"attempts": 100, "max_delay": "2s"}}
    writer = {
        "name": WRITER,
        "source": {"plugin": "postgresql-changes", "url": source, "idle_timeout": "never"},
        "sink": {"plugin": "kafka", "url": broker, "topic": "{stream}", "partitions": 3},
    }
    places = {"partition": "partition", "offset": "offset"}
    reader = {
        "name": READER,
        "schedule": "every 2s",
        "limits": {"rate": SLOW_RATE, "shards": 3},
        "source": {"plugin": "kafka", "url": broker, "topic": TOPIC, "format": "text", "metadata": places},
        "sink": {"plugin": "sql", "url": sink, "table": "messages"},
    }
    return common | writer, common | reader


@pytest.mark.parametrize("rounds", [1, 4], ids=["once", "often"])
@pytest.mark.campaign
async def test_every_record_arrives_once_in_both_directions(
    rounds: int, broker: Broker, postgresql_logical: str, tmp_path: Path
) -> None:
    print(f"SCENARIO_SEED={SEED}")
    chance = random.Random(SEED)
    source = ScratchDatabase(postgresql_logical)
    source.run(*COUNTERS)
    sink = ScratchDatabase(postgresql_logical)
    writer, reader = build_tasks(source.url, broker.url, sink.url)
    mesh = Mesh(tmp_path)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        scenario = Scenario(mesh, broker, source)
        faults: list[Callable[[], Awaitable[None]]] = [scenario.restart_broker]
        for fault in (scenario.kill_node, scenario.freeze_node):
            faults += [functools.partial(fault, task) for task in (WRITER, READER)]
        with keep_running(lambda: raise_versions(source.url, random.Random(SEED))) as updates:
            await client.submit(writer)
            await scenario.wait_for_changes("the load")
            await client.submit(reader)
            for step in chance.sample(faults * rounds, len(faults) * rounds):
                await asyncio.sleep(chance.uniform(0, 1))
                await step()
                print(time.strftime("%X"), "survived", getattr(step, "func", step).__name__, *getattr(step, "args", ()))
        await set_rate(scenario.witness, READER, 100_000)
        await scenario.wait_for_changes()
        messages = await asyncio.to_thread(read_messages, broker.url, TOPIC)
        await scenario.wait_for(lambda: len(sink.read_table("messages")) >= len(messages), "all messages")
        for name in (WRITER, READER):
            assert [error for error in await client.list_errors(name) if error.code == "error"] == []
        await client.delete_task(WRITER, yes=True)
    stored = Counter((row["partition"], row["offset"], row["text"].encode()) for row in sink.read_table("messages"))
    assert stored == Counter((message.partition(), message.offset(), message.value()) for message in messages)
    assert len(read_messages(broker.url, TOPIC)) == len(messages)
    check_events(read_events(broker.url), scenario.read_versions())
    assert updates.total() > 50


def check_events(events: dict[int, list[tuple[str, int]]], versions: dict[int, int]) -> None:
    """Each row is read once. The updates begin no later than the version after that, and none is missing."""
    assert events.keys() == versions.keys()
    for key, own in events.items():
        (loaded,) = (version for operation, version in own if operation == "r")
        updated = [version for operation, version in own if operation != "r"]
        first = min([loaded + 1, *updated[:1]])
        assert (updated, own[-1][1]) == ([*range(first, versions[key] + 1)], versions[key]), key
