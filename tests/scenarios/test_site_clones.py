"""Two computers claim to be one site. Nothing is stored twice, nothing is skipped, and the user is told."""

import asyncio
import contextlib
import shutil
import signal
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from collect_node.schema.sites import Site
from tests.plugins.databases import ScratchDatabase
from tests.relay import Relay
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, start_site_mesh

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
PATIENCE = 120


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mesh(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SiteMesh]:
    async with start_site_mesh(tmp_path_factory.mktemp("clones")) as started:
        yield started


class Shop:
    """One site with one database, whatever computer runs it. Each task copies the table `sales` in another way."""

    def __init__(self, mesh: SiteMesh, server: str, stack: contextlib.AsyncExitStack) -> None:
        self.mesh, self.name, self._stack = mesh, f"shop{len(mesh.sites)}", stack
        self.till, self.warehouse = ScratchDatabase(server), ScratchDatabase(server)
        self.till.run("CREATE TABLE sales (id serial PRIMARY KEY, item text DEFAULT md5(random()::text))")
        self.tables: list[str] = []

    async def open(self, *tables: str) -> SiteNode:
        await self.mesh.client.change_settings({"sites.offline_after": 3600})
        await self.mesh.client.add_connection(self.name, self.warehouse.url)
        site = await self.mesh.start_site(self.name, {"name": self.name}, {"till": self.till.url})
        every = {"source": {"plugin": "sql", "connection": "till", "table": "sales"}, "schedule": "every 1s"}
        changes = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never"}
        tasks: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
            "appended": ({**every, "mode": "incremental", "incremental": {"field": "id"}}, {"mode": "append"}),
            "replaced": (every, {}),
            "mirrored": ({"source": changes, "mode": "incremental"}, {"on_delete": "delete", "table": "m_{stream}"}),
        }
        self.sell()
        for table in tables:
            task, options = tasks[table]
            sink = {"plugin": "sql", "connection": self.name, "table": table, **options}
            await self.mesh.client.submit(
                {"name": f"{self.name}-{table}", "sites": {"name": self.name}, **task, "sink": sink}
            )
        self.tables = [*tables]
        await self.sell_and_compare()
        return site

    async def prepare_computer(self, like: SiteNode) -> SiteNode:
        """Return another computer with a link of its own and an empty disk."""
        other = SiteNode(f"{like.name}-{len(self.mesh.sites)}", self.mesh.main.folder)
        other.link = await self._stack.enter_async_context(Relay(like.link.target))
        other.configure({"urls": [other.link.url.rstrip("/")], "connections": ["till"]})
        self.mesh.sites.append(other)
        return other

    async def clone(self, site: SiteNode) -> SiteNode:
        """Copy the disk of a running computer, as a snapshot of a virtual machine does."""
        clone = await self.prepare_computer(site)
        site.send_signal(signal.SIGSTOP, workers=True)
        await asyncio.sleep(0.2)
        shutil.copytree(
            site.data, clone.data, ignore=lambda folder, names: [at for at in names if at.endswith(".sock")]
        )
        site.send_signal(signal.SIGCONT, workers=True)
        return clone

    def sell(self) -> None:
        self.till.run("INSERT INTO sales SELECT FROM generate_series(1, 40)")

    def find_differences(self) -> dict[str, tuple[int, int]]:
        """Table -> its rows, and those of the till."""
        sold, differences = sorted((row["id"], row["item"]) for row in self.till.read_table("sales")), {}
        for table in self.tables:
            rows = self.warehouse.read_table("m_sales" if table == "mirrored" else table)
            assert len({row["id"] for row in rows}) == len(rows), f"{table} has a row twice"
            if sorted((row["id"], row["item"]) for row in rows) != sold:
                differences[table] = len(rows), len(sold)
        return differences

    async def sell_and_compare(self) -> None:
        """Clones share a replication slot. If one has consumed changes of the other, the user is asked to refresh."""

        async def is_equal() -> bool:
            for task in (await self.mesh.client.get_site(self.name)).tasks:
                if task.state == "failed" and "changes may be lost" in (task.error or ""):
                    await self.mesh.client.control_task(
                        task.name, "run", {"full_refresh": True}, site=self.name, yes=True
                    )
                    await asyncio.sleep(3)
            return not await asyncio.to_thread(self.find_differences)

        self.sell()
        try:
            await wait_until(is_equal, "equal tables", PATIENCE, 0.3)
        except AssertionError as error:
            seen = await self.mesh.client.get_site(self.name)
            raise AssertionError(f"{error}: {self.find_differences()}; {seen}") from None

    async def collect_without_link(self, site: SiteNode) -> None:
        """Sell, and wait until a run has put that into the buffer."""
        site.cut_link()
        self.sell()
        seen = set[str]()
        async with site.open_client() as client:

            async def has_run() -> bool:
                seen.update([at.run.id async for at in client.iter_tasks() if at.run and "appended" in (at.name or "")])
                return len(seen) > 2

            await wait_until(has_run, f"runs at {site.name}", PATIENCE, 0.2)

    async def hand_over(self, to: SiteNode) -> None:
        """Let a computer take over from a silent one. Only meanwhile does a pause of the machine count as offline."""
        connections = to.log.read_text().count("connected to the main mesh")
        await self.mesh.client.change_settings({"sites.offline_after": 1})

        async def is_connected() -> bool:
            return to.log.read_text().count("connected to the main mesh") > connections

        to.restore_link()
        await wait_until(is_connected, f"{to.name} takes over", PATIENCE)
        await self.mesh.client.change_settings({"sites.offline_after": 3600})


@pytest_asyncio.fixture(loop_scope="module")
async def shop(mesh: SiteMesh, postgresql_logical: str) -> AsyncIterator[Shop]:
    async with contextlib.AsyncExitStack() as stack:
        yield (shop := Shop(mesh, postgresql_logical, stack))
        for site in mesh.sites:
            site.destroy()
    for table in shop.tables:
        await mesh.client.delete_task(f"{shop.name}-{table}", yes=True)


def is_clone_reported(site: Site) -> bool:
    return any("clone" in warning for warning in site.warnings)


async def test_of_two_running_clones_one_is_refused(shop: Shop) -> None:
    original = await shop.open("appended", "replaced", "mirrored")
    clone = await shop.clone(original)
    await shop.sell_and_compare()  # so the clone is behind
    await clone.start()
    await shop.sell_and_compare()
    await original.wait_for_log("the main mesh refuses this site")
    await shop.mesh.wait_for_site(shop.name, is_clone_reported)
    await shop.sell_and_compare()


async def test_the_original_returns_with_a_buffer_after_its_clone_has_delivered(shop: Shop) -> None:
    original = await shop.open("appended", "replaced", "mirrored")
    await shop.collect_without_link(original)
    clone = await shop.clone(original)  # their buffers begin with the same commits
    await shop.collect_without_link(original)
    await clone.start()
    await clone.wait_for_log("connected to the main mesh")
    await shop.collect_without_link(original)

    original.restore_link()
    await original.wait_for_log("the main mesh refuses this site")
    await shop.mesh.wait_for_site(shop.name, is_clone_reported)
    await shop.sell_and_compare()

    original.cut_link()
    await shop.collect_without_link(clone)
    await clone.kill()
    await shop.hand_over(original)
    await shop.sell_and_compare()
    await shop.mesh.wait_for_report(shop.name, f"{shop.name}-appended", lambda at: "cloned" in str(at.warnings))


async def test_a_new_computer_replaces_the_records_only_when_asked(shop: Shop) -> None:
    old, client = await shop.open("appended", "replaced", "mirrored"), shop.mesh.client
    await shop.collect_without_link(old)
    new, stored = await shop.prepare_computer(old), shop.warehouse.read_table("appended")
    await client.revoke_site(shop.name, yes=True)
    await new.start("--upstream", (await client.add_site(shop.name, labels={"name": shop.name})).token)
    await new.add_connection("till", shop.till.url)
    old.restore_link()
    await old.wait_for_log("the main mesh refuses this site")
    for table in ("appended", "mirrored"):
        report = await shop.mesh.wait_for_report(shop.name, task := f"{shop.name}-{table}", lambda at: at.blocked)
        assert "another installation" in (report.error or "")
        assert "--full-refresh" in (report.error or "")
        assert table != "appended" or len(shop.warehouse.read_table(table)) == len(stored)
        await client.control_task(task, "run", {"full_refresh": True}, site=shop.name, yes=True)
    await shop.sell_and_compare()
    await shop.mesh.wait_for_site(shop.name, lambda site: not any(task.error for task in site.tasks))
