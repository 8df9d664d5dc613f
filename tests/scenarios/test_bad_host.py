"""Three hosts copy from PostgreSQL with the default settings. The host "c" is alive, but something is wrong with it."""

import asyncio
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import list_executors, submit_task, wait_until
from tests.scenarios.net import NetMesh
from tests.scenarios.rights import needs_networks
from tests.support.psql import run_psql
from tests.support.servers import run_postgresql

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.slow, pytest.mark.real_start, needs_networks]

ROWS = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders SELECT generate_series(1, 50)"
PATIENCE = 180


class Shop:
    """The mesh and its server, which has the databases "shop", "other" and "copies"."""

    def __init__(self, mesh: NetMesh, server: str) -> None:
        self.mesh = mesh
        self.node = mesh.nodes[0]
        self.port = URL(server).port or 0
        self.url = str(URL(server).with_host(mesh.net.hub))
        self._server = server
        self.reject_hosts("")
        for database in ("shop", "other", "copies"):
            self.query("postgres", f"CREATE DATABASE {database}")
        self.query("shop", ROWS)
        self.query("other", ROWS)

    def query(self, database: str, statement: str) -> str:
        return "".join(run_psql(f"{self._server}/{database}", statement))

    def reject_hosts(self, shop: str, other: str = "") -> None:
        """Make pg_hba.conf refuse these hosts for each database. The user "locked" needs a password."""
        rules = [f"host shop all {self.mesh.net.get_address(name)}/32 reject" for name in shop]
        rules += [f"host other all {self.mesh.net.get_address(name)}/32 reject" for name in other]
        rules += ["host all locked all scram-sha-256", "host all all all trust"]
        Path(self.query("postgres", "SHOW hba_file")).write_text("\n".join(rules))
        self.query("postgres", "SELECT pg_reload_conf()")

    def build_task(self, name: str, database: str = "shop", **more: Any) -> dict[str, Any]:
        return {
            "name": name,
            "schedule": "0 3 1 6 *",
            "source": {"plugin": "sql", "url": f"{self.url}/{database}", "table": "orders"},
            "sink": {"plugin": "sql", "url": f"{self.url}/copies", "table": name},
            **more,
        }

    def build_follower(self, name: str, database: str = "shop", **more: Any) -> dict[str, Any]:
        source = {"plugin": "postgresql-changes", "url": f"{self.url}/{database}", "idle_timeout": "never"}
        sink = {"plugin": "sql", "url": f"{self.url}/copies", "table": name + "_{stream}"}
        return {"name": name, "mode": "incremental", "source": source, "sink": sink, **more}

    async def run_task(self, spec: dict[str, Any], state: str = "succeeded") -> Task:
        async def fetch_if_ended() -> Task | None:
            task = await client.get_task(spec["name"])
            return task if task.run and task.run.id == started and task.run.finished_at else None

        async with self.node.open_client() as client:
            await client.apply(spec)
            started = (await client.start_run(spec["name"]))[0].started_run
            task = await wait_until(fetch_if_ended, f"the end of {spec['name']}", PATIENCE, every=1)
        assert task.run is not None
        assert task.run.state == state, task.run
        return task

    async def run_tasks(self, specs: list[dict[str, Any]]) -> set[str]:
        """Return the hosts that any of them avoids afterwards."""
        tasks = await asyncio.gather(*map(self.run_task, specs))
        return {avoided.host for task in tasks for avoided in task.avoided_hosts}

    def count_rows(self, table: str) -> int:
        exists = self.query("copies", f"SELECT to_regclass('{table}')")
        return int(self.query("copies", f"SELECT count(*) FROM {table}")) if exists else 0

    async def wait_for_rows(self, table: str, count: int) -> None:
        await wait_until(lambda: asyncio.to_thread(lambda: self.count_rows(table) == count), table, PATIENCE, every=1)

    def count_blocked_packets(self) -> int:
        command = [*self.mesh.net.build_nsenter("c"), "iptables", "-w", "-nvxL", "OUTPUT", "1"]
        return int(subprocess.run(command, capture_output=True, check=True).stdout.split()[0])


def list_host_failures(tasks: list[Task]) -> list[tuple[str, str, object]]:
    return [(task.id, avoided.host, avoided.failed_at) for task in tasks for avoided in task.avoided_hosts]


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    """The hosts "a" and "b" have the library `acme`."""
    (tmp_path / "libraries").mkdir()
    (tmp_path / "libraries/acme.py").touch()
    (tmp_path / "feed.py").write_text("import acme\ndef read():\n    yield {'id': 1}\n")
    mesh = NetMesh(tmp_path, "abc", profile="lan")
    for node in mesh.nodes[:2]:
        node.tree = tmp_path / "libraries"
    settings = f'[network]\nallow = ["{mesh.net.hub}/32"]\n[exec]\nfunctions = ["feed.py:read"]\n'
    mesh.config.write_text(mesh.config.read_text() + settings)

    async with mesh:
        flags = ("-h", f"127.0.0.1,{mesh.net.hub}", "-c", "wal_level=logical", "-c", "max_connections=300")
        with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), *flags) as server:
            shop = Shop(mesh, server)
            for name in "abc":  # a node gets no work until its first heartbeat after joining
                await shop.run_task(shop.build_task(f"first{name}", placement={"nodes": [name]}))
            yield shop


async def test_tasks_leave_a_host_that_drops_packets_and_stay_away(shop: Shop) -> None:
    await shop.mesh.get_node("c").kill()  # its pool has open connections
    shop.mesh.net.run_iptables("c", "-A", "OUTPUT", "-p", "tcp", "--dport", str(shop.port), "--syn", "-j", "DROP")
    await shop.mesh.start_node(shop.mesh.get_node("c"))
    await shop.mesh.wait_until_ready()
    specs = [shop.build_task(f"t{number}") for number in range(30)]
    first = await asyncio.gather(*map(shop.run_task, specs))
    assert {host for _, host, _ in list_host_failures(first)} == {"c"}
    assert shop.count_blocked_packets() > 0

    # Any job on "c" would leave a new failure. Packets cannot tell, because its alert keeps testing the connection.
    shop.query("shop", "INSERT INTO orders VALUES (51)")
    second = await asyncio.gather(*map(shop.run_task, specs))
    assert list_host_failures(second) == list_host_failures(first)
    assert {shop.count_rows(spec["name"]) for spec in specs} == {51}


async def test_a_library_and_an_address_move_work_but_a_password_does_not(shop: Shop) -> None:
    source = {"plugin": "python", "function": "feed.py:read"}
    assert await shop.run_tasks([shop.build_task(f"f{number}", source=source) for number in range(20)]) == {"c"}

    shop.reject_hosts("", other="c")
    assert await shop.run_tasks([shop.build_task(f"t{number}", "other") for number in range(20)]) == {"c"}

    locked = shop.build_task("locked")
    locked["source"]["url"] = locked["source"]["url"].replace("postgres@", "locked@")
    task = await shop.run_task(locked, "failed")
    assert task.run is not None
    assert (task.run.error_code, task.avoided_hosts) == ("credentials", [])


async def test_targets_find_a_host_that_is_admitted(shop: Shop) -> None:
    values = [{"id": f"t{number}", "db": "other"} for number in range(24)]
    spec = shop.build_task("many", "{target.db}", targets={"values": [*values, {"id": "open", "db": "shop"}]})
    shop.reject_hosts("", other="abc")
    task = await shop.run_task(spec, "partial")
    assert not any(avoided.succeeded_on for avoided in task.avoided_hosts)  # no host is worse than another

    shop.reject_hosts("", other="bc")
    await shop.run_task(spec)
    assert shop.count_rows("many") == 25 * 50


async def test_followers_leave_a_host_that_goes_bad(shop: Shop) -> None:
    async def find_host(task: str) -> str:
        (executor,) = await wait_until(lambda: list_executors(shop.node, task), "its host")
        return shop.mesh.get_node(executor).name

    targets = {"values": [{"id": "shop"}, {"id": "other"}]}
    await submit_task(shop.node, shop.build_follower("two", "{target.id}", targets=targets, limits={"shards": 1}))
    await submit_task(shop.node, shop.build_follower("one"))
    await shop.wait_for_rows("two_orders", 100)
    await shop.wait_for_rows("one_orders", 50)

    shop.reject_hosts("", other=await find_host("two"))
    shop.query("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'other'")
    shop.query("other", "INSERT INTO orders VALUES (51)")
    await shop.wait_for_rows("two_orders", 101)

    shop.mesh.net.run_iptables(
        await find_host("one"), "-A", "OUTPUT", "-p", "tcp", "--dport", str(shop.port), "-j", "DROP"
    )
    shop.query("shop", "INSERT INTO orders VALUES (51)")
    await shop.wait_for_rows("one_orders", 51)
    await shop.wait_for_rows("two_orders", 102)
