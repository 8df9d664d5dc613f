"""Three sites behind firewalls deliver to a mesh of three through cuts and kills. The warehouse equals their union.

SITE_CUT_SECONDS: how long the long cuts last; with it, there are also more rounds. SCENARIO_SEED: the seed.
"""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from yarl import URL

from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Node, wait_until
from tests.scenarios.net import DROP, REJECT, NetMesh
from tests.scenarios.rights import needs_networks
from tests.scenarios.sites import SiteNode
from tests.support.repetitions import choose_seed
from tests.support.servers import run_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.root, needs_networks]
CUT_SECONDS = float(os.environ.get("SITE_CUT_SECONDS", "0"))
SEED = choose_seed()
MAIN, SITES = ("a", "b", "c"), ("berlin", "paris", "rome")
PATIENCE = 300
"""Seconds for which the test waits for anything."""
TABLES = {"sales": "id, item, price, at", "stock": "id, amount, note", "staff": "id, name"}
TILL = """
    CREATE TABLE sales (id bigserial PRIMARY KEY, item text, price numeric(12, 2), at timestamptz DEFAULT now());
    CREATE TABLE stock (id int PRIMARY KEY, amount numeric, note text);
    CREATE TABLE staff AS SELECT n AS id, md5(random()::text) AS name FROM generate_series(1, 200) n
"""
SELL = """
    INSERT INTO sales (item, price)
    SELECT (SELECT string_agg(md5(random()::text || n || w), '') FROM generate_series(1, {words}) w), random() * 1000
    FROM generate_series(1, {rows}) n
"""
RESTOCK = """
    INSERT INTO stock SELECT n, random(), n::text FROM generate_series({low}, 500, {step}) n ON CONFLICT DO NOTHING;
    UPDATE stock SET amount = amount + 1 WHERE id % {step} = 1;
    UPDATE stock SET id = -id WHERE id = {low} AND NOT EXISTS (SELECT FROM stock WHERE id = -{low});
    DELETE FROM stock WHERE id % 31 = {step};
    UPDATE staff SET name = md5(name) WHERE id % {step} = 0;
    DELETE FROM staff WHERE id = {low} * {step}
"""


class Company:
    """The main mesh, the sites and their databases. One PostgreSQL server on the host has all databases."""

    def __init__(self, mesh: NetMesh, server: str) -> None:
        self.mesh, self.net, self.chance = mesh, mesh.net, random.Random(SEED)
        self.warehouse, self.tills = ScratchDatabase(server), {name: ScratchDatabase(server) for name in SITES}
        self.main, self.sites = [*mesh.nodes], dict[str, SiteNode]()
        self.is_closing = False

    def locate(self, database: ScratchDatabase) -> str:
        return str(URL(database.url).with_host(self.net.hub))

    async def open_site(self, name: str) -> None:
        self.tills[name].run(*TILL.split(";"))
        site = self.sites[name] = SiteNode(name, self.mesh.folder)
        self.mesh.nodes.append(site)
        site.use_setup(self.mesh.make_setup(name))
        site.configure({"connections": ["till"]}, "[http]\ninsecure = true")
        async with self.main[0].open_client() as client:
            await site.start("--upstream", (await client.add_site(name)).token)
        await site.add_connection("till", self.locate(self.tills[name]))
        assert await self.can_dial(site)
        self.net.run_iptables(name, "-N", "link")
        for rule in (("-i", "lo", "-j", "ACCEPT"), ("-j", "link"), ("-p", "tcp", "!", "--syn", "-j", "ACCEPT"), DROP):
            self.net.run_iptables(name, "-A", "INPUT", *rule)
        self.net.run_iptables(name, "-A", "OUTPUT", "-j", "link")
        assert not await self.can_dial(site, seconds=1)

    async def can_dial(self, site: SiteNode, seconds: int = 60) -> bool:
        """Check whether a node of the main mesh can connect to the site."""
        address = URL(site.url).host, URL(site.url).port
        script = f"import socket; socket.create_connection({address}, {seconds})"
        command = [*self.net.build_nsenter(MAIN[0]), sys.executable, "-I", "-S", "-c", script]
        return not (await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False)).returncode

    async def submit_tasks(self) -> None:
        def read(table: str) -> dict[str, Any]:
            return {"plugin": "sql", "connection": "till", "table": table}

        sink, every = {"plugin": "sql", "connection": "warehouse"}, {"schedule": "every 2s"}
        changes = {"plugin": "postgresql-changes", "connection": "till", "tables": ["stock"], "idle_timeout": "never"}
        tasks: dict[str, dict[str, Any]] = {
            "sales": {"source": read("sales"), "mode": "incremental", "incremental": {"field": "id"}, **every},
            "stock": {"source": changes, "mode": "incremental"},
            "staff": {"source": read("staff"), **every},
        }
        options = {"sales": {"mode": "append"}, "stock": {"on_delete": "delete", "table": "{stream}"}, "staff": {}}
        async with self.main[0].open_client() as client:
            await client.add_connection("warehouse", self.locate(self.warehouse))
            for name, task in tasks.items():
                await client.submit(
                    {"name": name, "sites": {}, **task, "sink": {**sink, "table": name, **options[name]}}
                )

    async def use_till(self, name: str) -> None:
        chance = random.Random(f"{SEED}{name}")
        async with connect(self.tills[name]) as till:
            while not self.is_closing:
                is_busy = chance.random() < 0.02
                await till.execute(SELL.format(rows=1000 if is_busy else chance.randrange(1, 30), words=1))
                await till.execute(RESTOCK.format(low=chance.randrange(1, 60), step=chance.randrange(2, 30)))
                await asyncio.sleep(0.4)

    # ---- the link

    def cut_link(self, site: str, *, ways: Sequence[str] = ("-s", "-d"), how: Sequence[str] = DROP) -> None:
        """`ways`: "-s" for the replies of the main mesh, "-d" for the requests."""
        for node in MAIN:
            for way in ways:
                self.net.run_iptables(site, "-I", "link", way, self.net.get_address(node), *how)

    def restore_link(self, site: str) -> None:
        self.net.run_iptables(site, "-F", "link")

    def count_sent_bytes(self, site: str) -> int:
        lines = Path(f"/proc/{self.sites[site].pid}/net/dev").read_text().splitlines()
        return next(int(line.split()[9]) for line in lines if "eth0" in line)

    @contextlib.asynccontextmanager
    async def hold_commit(self, table: str) -> AsyncIterator[Node]:
        """Yield a node that is in the middle of a transaction which writes to the table. It continues afterwards."""
        query = (
            "SELECT host(client_addr) FROM pg_locks JOIN pg_stat_activity USING (pid) "
            f"WHERE NOT granted AND client_addr IS NOT NULL AND relation = '{table}'::regclass"
        )
        async with connect(self.warehouse) as holder, connect(self.warehouse) as watcher, holder.transaction():
            await holder.execute(f"LOCK TABLE {table} IN SHARE MODE")
            address = await wait_until(lambda: watcher.fetchval(query), f"a write to {table}", PATIENCE)
            yield next(node for node in self.main if node.place.host == address)

    # ---- faults

    async def lose_replies(self, table: str) -> None:
        """The sink commits, and no site hears of it. Then the connections break, so the replies are lost for good."""
        async with self.hold_commit(table):
            for site in SITES:
                self.cut_link(site, ways=["-s"])
        await asyncio.sleep(2)
        for site in SITES:
            self.cut_link(site, ways=["-d"], how=REJECT)
        await asyncio.sleep(2)
        for site in SITES:
            self.restore_link(site)

    async def kill_receiver(self, table: str) -> None:
        async with self.hold_commit(table) as node:
            node.send_signal(signal.SIGKILL, workers=self.chance.random() < 0.5)
            await node.wait_for_exit()
        await node.start()

    async def kill_site(self, table: str) -> None:
        """It starts again without a link."""
        site = self.sites[self.chance.choice(SITES)]
        async with self.hold_commit(table):
            self.cut_link(site.name)
            await site.kill()
        await site.start()
        await asyncio.sleep(2)
        self.restore_link(site.name)

    async def cut_large_delivery(self, site: str, seconds: float, ways: Sequence[str]) -> None:
        """Cut the link when a part of about 4 MB has left the site."""
        async with connect(self.tills[site]) as till, till.transaction():
            await till.execute("LOCK TABLE sales IN EXCLUSIVE MODE")  # ids must become visible in their order
            await till.execute(SELL.format(rows=2500, words=100))
            before = self.count_sent_bytes(site)

        async def is_under_way() -> bool:
            return self.count_sent_bytes(site) > before + 700_000

        await wait_until(is_under_way, f"a large delivery of {site}", PATIENCE, 0.005)
        self.cut_link(site, ways=ways)
        await asyncio.sleep(seconds)
        self.restore_link(site)

    async def silence_node(self, seconds: float) -> None:
        """One receiving node still hears the sites, but they do not hear it."""
        async with self.hold_commit("stock") as node:
            for site in SITES:
                self.net.run_iptables(site, "-I", "link", "-s", node.place.host, *DROP)
        await asyncio.sleep(seconds)
        for site in SITES:
            self.restore_link(site)

    # ---- the result

    async def find_differences(self) -> dict[str, tuple[int, int]]:
        """Table -> the number of missing rows, and of rows too many."""
        differences = {}
        for table, columns in TABLES.items():
            union = Counter[tuple[Any, ...]]()
            for name, till in self.tills.items():
                union += await count_rows(till, f"SELECT '{name}', {columns} FROM {table}")
            if (copy := await count_rows(self.warehouse, f"SELECT _site, {columns} FROM {table}")) != union:
                differences[table] = (union - copy).total(), (copy - union).total()
        return differences

    async def wait_for_all_sites(self) -> None:
        async def has_all() -> bool:
            found = [await count_rows(self.warehouse, f"SELECT DISTINCT _site FROM {table}") for table in TABLES]
            return all(len(sites) == len(SITES) for sites in found)

        await wait_until(has_all, "each table has rows of each site", PATIENCE, 0.3)

    async def wait_until_equal(self) -> None:
        async def is_equal() -> bool:
            twice = await count_rows(self.warehouse, "SELECT _site, id FROM sales GROUP BY 1, 2 HAVING count(*) > 1")
            assert not twice
            return not await self.find_differences()

        async with self.main[0].open_client() as client:

            async def is_quiet() -> bool:
                tasks = [task for name in SITES for task in (await client.get_site(name)).tasks]
                return len(tasks) == len(SITES) * len(TABLES) and not any(task.error for task in tasks)

            try:
                await wait_until(is_equal, "the warehouse equals the union of the sites", PATIENCE, 1)
                await wait_until(is_quiet, "no site reports an error", PATIENCE, 0.3)
            except AssertionError as error:
                raise AssertionError(f"{error}: {await self.find_differences()}; {await client.list_sites()}") from None


@contextlib.asynccontextmanager
async def connect(database: ScratchDatabase) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(database.url)
    try:
        yield connection
    finally:
        await connection.close()


async def count_rows(database: ScratchDatabase, query: str) -> Counter[tuple[Any, ...]]:
    with contextlib.suppress(asyncpg.UndefinedTableError):
        async with connect(database) as connection:
            return Counter(map(tuple, await connection.fetch(query)))
    return Counter()


@contextlib.asynccontextmanager
async def start_company(folder: Path) -> AsyncIterator[Company]:
    with tempfile.TemporaryDirectory() as name:
        rules = Path(name) / "hba.conf"
        rules.write_text("host all all all trust\n")
        async with NetMesh(folder, MAIN, profile="lan", outsiders=SITES) as mesh:
            settings = ("wal_level=logical", f"listen_addresses=127.0.0.1,{mesh.net.hub}", f"hba_file={rules}")
            with run_postgresql(Path(name), *(f"--{setting}" for setting in settings)) as server:
                try:
                    yield Company(mesh, server)
                finally:
                    for node in mesh.nodes:  # the server waits for its clients
                        node.destroy()


async def cause_faults(company: Company) -> None:
    first, second, third = company.chance.sample(SITES, 3)
    await company.wait_for_all_sites()
    await company.lose_replies("sales")
    await company.kill_receiver("stock")
    await company.cut_large_delivery(first, 2, ["-s", "-d"])
    await company.kill_site("sales")
    await company.lose_replies("stock")
    await company.kill_receiver("sales")
    if CUT_SECONDS:
        await asyncio.gather(
            company.cut_large_delivery(second, CUT_SECONDS, ["-s", "-d"]),
            company.cut_large_delivery(third, CUT_SECONDS, ["-s"]),
        )
        await company.silence_node(CUT_SECONDS / 2)
        for table in TABLES:
            for fault in (company.lose_replies, company.kill_site, company.kill_receiver):
                await fault(table)


@pytest.mark.campaign
async def test_the_warehouse_equals_the_union_of_the_sites(tmp_path: Path) -> None:
    print(f"SCENARIO_SEED={SEED} SITE_CUT_SECONDS={CUT_SECONDS}")
    async with start_company(tmp_path) as company:
        await asyncio.gather(*map(company.open_site, SITES))
        async with asyncio.TaskGroup() as writers:
            for name in SITES:
                writers.create_task(company.use_till(name))
            await company.submit_tasks()
            await cause_faults(company)
            company.is_closing = True
        await company.wait_until_equal()
