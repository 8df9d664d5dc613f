"""Three nodes copy the orders of 50 databases into one warehouse, under writes and faults. Plain SELECTs judge it."""

import asyncio
import contextlib
import random
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from collect_node.schema.results import RunResult
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, list_executors, submit_task, wait_until
from tests.support.servers import run_postgresql
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHOPS = [f"shop{number}" for number in range(50)]
DOWN, WIDER, LATE = SHOPS[:3]
LOCKED = SHOPS[3::4]
SCHEMA = """
    CREATE SEQUENCE versions;
    CREATE TABLE orders (
        id serial PRIMARY KEY, shop text DEFAULT current_database(), total numeric(8, 2) DEFAULT random() * 100,
        version bigint NOT NULL DEFAULT nextval('versions')
    )
"""


@pytest.fixture
def server() -> Iterator[str]:
    """A server of its own, because the databases take 400 MB."""
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), "-c", "autovacuum=off") as url:
        yield url


class Shops:
    """The databases of the shops. The database `postgres` has their list, and is the warehouse."""

    def __init__(self, server: str, *, has_updates: bool) -> None:
        self._server = server
        self._has_updates = has_updates

    @contextlib.asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator[Any]:
        db = await asyncpg.connect(f"{self._server}/{name}")
        try:
            yield db
        finally:
            await db.close()

    async def execute(self, name: str, *statements: str) -> None:
        async with self.connect(name) as db:
            for statement in statements:
                await db.execute(statement)

    async def create(self) -> None:
        """Their keys overlap, and their cursors differ."""
        await self.execute("template1", SCHEMA)
        await self.execute("postgres", *(f"CREATE DATABASE {shop} STRATEGY file_copy" for shop in SHOPS))
        listed = [shop for shop in SHOPS if shop != LATE]
        await self.execute("postgres", f"CREATE TABLE customers AS SELECT unnest(ARRAY{listed}) AS id")
        await self.execute(WIDER, "ALTER TABLE orders ADD coupon text DEFAULT 'spring'")
        for number, shop in enumerate(SHOPS):
            await self.change_orders(shop, 10 + 5 * number)

    async def change_orders(self, shop: str, count: int = 3) -> None:
        update = "UPDATE orders SET total = DEFAULT, version = DEFAULT WHERE random() < 0.1"
        await self.execute(
            shop, f"INSERT INTO orders SELECT FROM generate_series(1, {count})", *[update] * self._has_updates
        )

    @contextlib.asynccontextmanager
    async def keep_writing(self, shops: list[str]) -> AsyncIterator[None]:
        stopped = asyncio.Event()

        async def write_orders() -> None:
            chance = random.Random(1)
            while not stopped.is_set():
                await self.change_orders(chance.choice(shops))
                await asyncio.sleep(0.1)

        writer = asyncio.create_task(write_orders())
        try:
            yield
        finally:
            stopped.set()
            await writer

    async def read_orders(self, shop: str) -> list[str]:
        async with self.connect(shop) as db:
            return [row[0] for row in await db.fetch("SELECT to_jsonb(o) FROM orders o ORDER BY id")]

    async def read_copies(self) -> dict[str, list[str]]:
        rows = "array_agg(jsonb_strip_nulls(to_jsonb(o) - '_target') ORDER BY id)"
        async with self.connect("postgres") as db:
            return dict(await db.fetch(f"SELECT _target, {rows} FROM orders o GROUP BY 1"))


async def run_task(node: Node, *, starts: bool = True) -> RunResult:
    async with node.open_client() as client:
        if starts:
            await client.start_run("orders")
        return await client.wait("orders", check=False, timeout=2 * HANG_TIMEOUT)


async def kill_node_in_run(mesh: Mesh, shops: Shops) -> Node:
    """Locks keep the run from ending before the kill. Returns a node that has survived."""
    async with contextlib.AsyncExitStack() as stack:
        for shop in LOCKED:
            db = await stack.enter_async_context(shops.connect(shop))
            await db.execute("BEGIN; LOCK orders")
        before = await shops.read_copies()
        async with mesh.nodes[0].open_client() as client:
            await client.start_run("orders")

        async def find_executors() -> list[str]:
            return await list_executors(mesh.nodes[0], "orders") if await shops.read_copies() != before else []

        await mesh.get_node((await wait_until(find_executors, "the first new rows", every=0.3))[0]).kill()
    return next(node for node in mesh.nodes if node.running)


@pytest.mark.parametrize("mode", ["append", "upsert"])
async def test_fifty_databases_equal_their_rows_in_the_warehouse(server: str, tmp_path: Path, mode: str) -> None:
    """An append shows a row that is stored twice. An upsert also follows updates."""
    shops = Shops(server, has_updates=mode == "upsert")
    await shops.create()
    reachable = [shop for shop in SHOPS if shop != DOWN]
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n[resources]\nworkers = 1\n')
    spec = {
        "name": "orders",
        "mode": "incremental",
        "targets": {"source": {"plugin": "sql", "url": f"{server}/postgres", "query": "SELECT id FROM customers"}},
        "source": {"plugin": "sql", "url": f"{server}/{{target.id}}", "table": "orders"},
        "incremental": {"field": "version"},
        "sink": {"plugin": "sql", "url": f"{server}/postgres", "table": "orders", "mode": mode},
    }
    async with mesh:
        async with shops.keep_writing([shop for shop in reachable if shop not in LOCKED]):
            await submit_task(mesh.nodes[0], spec)
            result = await run_task(mesh.nodes[0], starts=False)
            assert result.state == "succeeded", result
            assert (await shops.read_copies()).keys() == {*SHOPS} - {LATE}
            earlier = await shops.read_orders(DOWN)
            for shop in SHOPS:
                await shops.change_orders(shop)
            await shops.execute(
                "postgres",
                f"ALTER DATABASE {DOWN} ALLOW_CONNECTIONS false",
                f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{DOWN}'",
                f"INSERT INTO customers VALUES ('{LATE}')",
            )
            node = await kill_node_in_run(mesh, shops)
            assert (await run_task(node, starts=False)).state == "partial"

        result = await run_task(node)
        assert (result.state, DOWN in str(result.error)) == ("partial", True), result
        orders = {shop: await shops.read_orders(shop) for shop in reachable}
        assert await shops.read_copies() == orders | {DOWN: earlier}

        await shops.execute("postgres", f"ALTER DATABASE {DOWN} ALLOW_CONNECTIONS true")
        result = await run_task(node)
        assert result.state == "succeeded", result
        assert await shops.read_copies() == orders | {DOWN: await shops.read_orders(DOWN)}
        assert result.records < sum(map(len, orders.values())) / 4, "the run is not incremental"
