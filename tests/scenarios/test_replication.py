"""Three nodes mirror a database that is in use, while nodes, connections and both servers fail.

A reader of the mirror must always find the same sum of all accounts. At the end, a plain SELECT must find the rows of
the source. `SCENARIO_SEED` chooses the workload and the order of the faults; `REPLICATION_ROUNDS` repeats the faults.
"""

import asyncio
import functools
import os
import random
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.tasks import TERMINAL
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.scenarios.banks import TOTAL, Bank, MongoBank, SqlBank, count_rows
from tests.scenarios.mesh import Mesh, Node, list_executors, wait_until
from tests.support.relay import Relay
from tests.support.restarts import Server, keep_running
from tests.support.servers import run_mariadb, run_mongodb, run_mysql, run_postgresql

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SEED = int(os.environ.get("SCENARIO_SEED", "1"))
ROUNDS = int(os.environ.get("REPLICATION_ROUNDS", "1"))
SYSTEMS: dict[str, tuple[Any, ...]] = {
    "postgresql": ("postgresql-changes", run_postgresql, "-c", "wal_level=logical"),
    "mysql": ("mysql-changes", run_mysql, "--gtid-mode=ON", "--enforce-gtid-consistency=ON"),
    "mariadb": ("mysql-changes", run_mariadb),
    "mongodb": ("mongodb-changes", run_mongodb),
}
SUM = "SELECT (SELECT sum(balance) FROM accounts) + (SELECT sum(balance) FROM savings)"


def read_sums(sink: ScratchDatabase) -> Generator[int]:
    with connect_session(sink.url) as session:
        while True:
            yield session.run(SUM)[0][0]


class Scenario:
    """The faults. Each begins with a change of the schema, and ends when a new table has reached the mirror."""

    def __init__(self, mesh: Mesh, client: AsyncClient, bank: Bank, sink: ScratchDatabase, seed: int) -> None:
        self._mesh, self._client, self._bank, self._sink = mesh, client, bank, sink
        self._chance, self._step = random.Random(seed), 0

    async def wait_for(self, check: Callable[[], object], what: str) -> None:
        async def ask() -> object:
            if not (answer := await asyncio.to_thread(check)):
                task = await self._client.get_task("follow")
                assert task.state not in TERMINAL, await self._client.list_errors("follow")
            return answer

        await wait_until(ask, what, every=0.5)

    async def wait_for_new_table(self) -> None:
        name = f"table{len(self._bank.tables)}"
        await asyncio.to_thread(self._bank.create_table, name, [{"_id": n, "name": name} for n in range(3)])
        await self.wait_for(lambda: self._sink.read_table(name), name)

    async def change_schema(self) -> None:
        """Return at a random moment of the loads that this causes."""
        await asyncio.to_thread(self._bank.change_schema, self._step)
        self._step += 1
        await asyncio.sleep(self._chance.uniform(0, 1.5))

    async def find_executor(self) -> Node:
        executors = await wait_until(lambda: list_executors(self._mesh.nodes[0], "follow"), "an executor")
        return self._mesh.get_node(executors[0])

    async def kill_node(self) -> None:
        (node := await self.find_executor()).destroy()
        await asyncio.gather(self.wait_for_new_table(), node.start())
        await self._mesh.wait_until_ready()

    async def freeze_node(self) -> None:
        (node := await self.find_executor()).send_signal(signal.SIGSTOP, workers=True)
        async with AsyncClient([other.url for other in self._mesh.nodes if other is not node]) as others:
            everyone, self._client = self._client, others
            await self.wait_for_new_table()
            self._client = everyone
        node.send_signal(signal.SIGCONT, workers=True)
        await self._mesh.wait_until_ready()

    async def cut_connections(self, *relays: Relay) -> None:
        for relay in relays:
            relay.cut()
            relay.open = True
            await asyncio.sleep(self._chance.uniform(0, 1.5))
        await self.wait_for_new_table()

    async def restart_server(self, server: Server) -> None:
        await asyncio.to_thread(server.restart)
        await self.wait_for_new_table()

    def list_differences(self) -> list[str]:
        bank = self._bank
        return [name for name in bank.tables if bank.read_table(name) != count_rows(self._sink.read_table(name))]


@pytest.fixture
def servers(system: str) -> Iterator[tuple[Server, Server]]:
    with (
        tempfile.TemporaryDirectory() as first,
        tempfile.TemporaryDirectory() as second,
        Server(first, *SYSTEMS[system][1:]) as source,
        Server(second, run_postgresql) as sink,
    ):
        yield source, sink


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.campaign("mariadb", "mongodb", "mysql")
async def test_a_mirror_survives_all_faults(system: str, servers: tuple[Server, Server], tmp_path: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    bank = (MongoBank if system == "mongodb" else SqlBank)(servers[0].url, random.Random(SEED))
    bank.create_tables()
    sink, mesh = ScratchDatabase(servers[1].url), Mesh(tmp_path)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([at.url for at in mesh.nodes]) as client, Relay(bank.url) as a, Relay(sink.url) as b:
        scenario = Scenario(mesh, client, bank, sink, SEED)
        faults: list[Callable[[], Awaitable[None]]] = [scenario.kill_node, scenario.freeze_node]
        faults.append(functools.partial(scenario.cut_connections, a, b))
        faults += [functools.partial(scenario.restart_server, server) for server in servers]
        source = {"plugin": SYSTEMS[system][0], "url": a.url, "idle_timeout": "never"}
        mirror = {"plugin": "sql", "url": b.url, "table": "{stream}", "on_delete": "delete"}
        with keep_running(lambda: read_sums(sink)) as sums:
            with keep_running(bank.commit_transactions) as commits:
                await client.submit({"name": "follow", "mode": "incremental", "source": source, "sink": mirror})
                await scenario.find_executor()
                for fault in random.Random(SEED).sample(faults * ROUNDS, len(faults) * ROUNDS):
                    await scenario.change_schema()
                    await fault()
                    print(time.strftime("%X"), "survived", getattr(fault, "func", fault).__name__)
            await scenario.wait_for_new_table()
            await scenario.wait_for(lambda: not scenario.list_differences(), "equal tables")
            assert [error for error in await client.list_errors("follow") if error.code == "error"] == []
    assert sums.keys() == {TOTAL}
    assert commits.total() > 50
