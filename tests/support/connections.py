"""A node, a database that requires a password, and tasks that reach it through a stored connection."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import asyncpg
import msgspec
import pytest

from collect_node import AsyncClient
from collect_node.schema.tasks import Task
from tests.node.running import RunningNode, wait_for_task, wait_until_ready

PASSWORD = "p@ss/w0rd:of the shop"
DISCARD = {"plugin": "discard"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.deny": "127.0.0.9/32"})) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def owner(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as client:
        yield client


async def execute_sql(url: str, *statements: str) -> None:
    connection = await asyncpg.connect(url)
    for statement in statements:
        await connection.execute(statement)
    await connection.close()


async def create_shop(postgresql: str, name: str, first: int) -> str:
    """Create a database with five orders. Returns its URL for the user who needs a password."""
    role = "DO $$BEGIN CREATE ROLE locked LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END$$"
    await execute_sql(postgresql, role, f"ALTER ROLE locked PASSWORD '{PASSWORD}'", f"CREATE DATABASE {name}")
    await execute_sql(
        f"{postgresql}/{name}",
        "CREATE TABLE orders (id int PRIMARY KEY)",
        f"INSERT INTO orders SELECT generate_series({first}, {first + 4})",
        "GRANT SELECT ON orders TO locked",
    )
    return f"{postgresql.replace('postgres@', 'locked@')}/{name}"


async def run_once(client: AsyncClient, source: dict[str, Any], sink: dict[str, Any] = DISCARD, **more: Any) -> Task:
    spec = {"source": source, "sink": sink, "retry": {"attempts": 1}, **more}
    return await wait_for_task(client, (await client.request("POST", "/v1/tasks", Task, json=spec)).id)


def describe(task: Task) -> str:
    return msgspec.json.encode(task).decode()
