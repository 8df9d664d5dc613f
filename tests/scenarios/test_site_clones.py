"""Two computers claim to be one site. Nothing is stored twice, nothing is skipped, and the user is told."""

import asyncio
import contextlib
import shutil
import signal
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from collect_node import Unconfirmed
from collect_node.schema.sites import Site
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, start_site_mesh
from tests.support.relay import Relay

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
        self.till.run("CREATE TABLE refunds (id int PRIMARY KEY)", "INSERT INTO refunds VALUES (1), (2)")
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
            "mirrored": (
                {"source": changes, "mode": "incremental"},
                {"on_delete": "soft_delete", "table": "m_{stream}"},
            ),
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
            rows = [row for row in rows if not row.get("_deleted_at")]
            assert len({row["id"] for row in rows}) == len(rows), f"{table} has a row twice"
            if sorted((row["id"], row["item"]) for row in rows) != sold:
                differences[table] = len(rows), len(sold)
        return differences

    async def sell_and_compare(self) -> None:
        """Clones share a replication slot. If one has consumed changes of the other, that one reloads by itself."""

        async def is_equal() -> bool:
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
        """Let a refused computer take over with its own disk, as the refusal says."""
        await to.kill()
        to.restore_link()
        await to.start("--upstream", (await self.mesh.client.add_site(self.name, replace=True, yes=True)).token)

    async def delete_refund(self) -> None:
        """Give the mirror a row that only it has."""

        async def is_marked() -> bool:
            return any(row.get("_deleted_at") for row in self.warehouse.read_table("m_refunds"))

        async def is_loaded() -> bool:
            return len(self.warehouse.read_table("m_refunds")) == 2

        await wait_until(is_loaded, "the load", PATIENCE)
        self.till.run("DELETE FROM refunds WHERE id = 1")
        await wait_until(is_marked, "the delete", PATIENCE)

    def list_refunds(self) -> list[tuple[int, bool]]:
        return sorted((row["id"], row["_deleted_at"] is None) for row in self.warehouse.read_table("m_refunds"))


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


@pytest.mark.campaign
async def test_of_two_running_clones_one_is_refused(shop: Shop) -> None:
    original = await shop.open("appended", "replaced", "mirrored")
    clone = await shop.clone(original)
    await shop.sell_and_compare()  # so the clone is behind
    await clone.start()
    await clone.wait_for_log("the main mesh refuses this site")
    await shop.mesh.wait_for_site(shop.name, is_clone_reported)
    await shop.sell_and_compare()

    client, task = shop.mesh.client, f"{shop.name}-mirrored"
    shop.warehouse.run("UPDATE m_sales SET item = 'wrong' WHERE id = 1", "UPDATE m_sales SET id = 0 WHERE id = 2")

    async def keep_busy() -> None:
        """An idle stream commits only every few seconds, and a comparison waits for several commits."""
        while not is_compared.is_set():
            await asyncio.to_thread(shop.till.run, "UPDATE refunds SET id = id")
            await asyncio.sleep(0.3)

    is_compared = asyncio.Event()
    writer = asyncio.create_task(keep_busy())
    try:
        with pytest.raises(Unconfirmed, match="would delete rows of the site"):
            await client.diff(task, repair=True)
        result = await client.diff(task, repair=True, yes=True)
    finally:
        is_compared.set()
        await writer
    counts = [(at.name, at.state, at.missing, at.extra, at.changed) for at in result.streams]
    assert counts == [("refunds", "equal", 0, 0, 0), ("sales", "repaired", 1, 1, 1)]
    await shop.sell_and_compare()


@pytest.mark.campaign
async def test_the_original_returns_with_a_buffer_after_its_clone_has_delivered(shop: Shop) -> None:
    original = await shop.open("appended", "replaced", "mirrored")
    await shop.delete_refund()
    await shop.collect_without_link(original)
    clone = await shop.clone(original)  # their buffers begin with the same commits
    await shop.collect_without_link(original)
    await shop.mesh.client.change_settings({"sites.offline_after": 1})
    await shop.mesh.wait_for_site(shop.name, lambda site: site.state == "offline")
    await clone.start()
    await clone.wait_for_log("the main mesh refuses this site")  # the original may only be cut off
    await shop.mesh.client.change_settings({"sites.offline_after": 3600})
    await shop.hand_over(clone)
    await clone.wait_for_log("connected to the main mesh")
    await shop.collect_without_link(original)

    original.restore_link()
    await original.wait_for_log("the main mesh refuses this site")
    await shop.sell_and_compare()

    await shop.collect_without_link(clone)
    await clone.kill()
    await shop.hand_over(original)
    await shop.sell_and_compare()
    await shop.mesh.wait_for_report(shop.name, f"{shop.name}-appended", lambda at: "cloned" in str(at.warnings))
    assert shop.list_refunds() == [(1, False), (2, True)]


@pytest.mark.campaign
async def test_a_new_computer_and_a_lost_buffer_keep_what_only_the_sink_has(shop: Shop) -> None:
    old, client = await shop.open("appended", "replaced", "mirrored"), shop.mesh.client
    await shop.delete_refund()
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
        assert ("--reload" in (report.error or "")) == (table == "mirrored")
        remedy = "reload" if table == "mirrored" else "full_refresh"
        await client.control_task(task, "run", {remedy: True}, site=shop.name, yes=table == "appended")
    await shop.sell_and_compare()
    assert shop.list_refunds() == [(1, False), (2, True)]
    slots = shop.till.fetch_rows("SELECT slot_name FROM pg_replication_slots WHERE database = current_database()")
    assert len(slots) == 1

    def read_slot(condition: str) -> bool:
        query = f"SELECT {condition} AS holds FROM pg_replication_slots WHERE database = current_database()"
        return bool(shop.till.fetch_rows(query)[0]["holds"])

    new.cut_link()
    shop.sell()
    [end] = shop.till.fetch_rows("SELECT pg_current_wal_lsn()::text AS lsn")
    await wait_until(lambda: asyncio.to_thread(read_slot, f"confirmed_flush_lsn >= '{end['lsn']}'"), "a gap", PATIENCE)
    await new.kill()
    for file in new.data.glob("buffer.sqlite*"):
        file.unlink()
    new.restore_link()
    await new.start()
    await shop.sell_and_compare()
    assert shop.list_refunds() == [(1, False), (2, True)]
    await shop.mesh.wait_for_report(shop.name, f"{shop.name}-mirrored", lambda at: "loads all" in str(at.warnings))
    await shop.mesh.wait_for_site(shop.name, lambda site: not any(task.error for task in site.tasks))
