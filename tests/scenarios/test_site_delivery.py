"""What sites collect arrives exactly once: through outages, kills, restores and clones. The oracle is a SELECT."""

import asyncio
import contextlib
import random
import re
import shutil
import sqlite3
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import duckdb
import pytest
import pytest_asyncio

from collect_node import ProblemError
from collect_node.schema.sites import SiteTask
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.commands import run_collect
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql, start_site_mesh

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
Rows = list[tuple[Any, ...]]
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}, "schedule": "every 1s"}
SALES = {"plugin": "sql", "connection": "till", "table": "sales"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mesh(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[SiteMesh]:
    async with start_site_mesh(tmp_path_factory.mktemp("sites")) as started:
        await started.client.change_settings({"sites.offline_after": 3})
        yield started


class Shops:
    """Sites with a label of their own, each with a table `sales`."""

    def __init__(self, mesh: SiteMesh, label: str) -> None:
        self.mesh, self.label, self.sites, self.chance = mesh, label, dict[str, SiteNode](), random.Random(label)
        self.warehouse = mesh.main.root / f"{label}.db"
        self.tasks: list[str] = []

    async def open_shop(self, name: str, url: str = "sqlite:default:till.db", **upstream: Any) -> SiteNode:
        site = await self.mesh.start_site(name, {"test": self.label}, {"till": url}, **upstream)
        run_sql(site.root / "till.db", "CREATE TABLE sales (id INTEGER PRIMARY KEY, item TEXT, price REAL)")
        self.sites[name] = site
        return site

    def sell(self, site: SiteNode, count: int, length: int = 6) -> None:
        rows = [(self.chance.randbytes(length).hex(), self.chance.randrange(1, 10**6) / 8) for _ in range(count)]
        statement = f"INSERT INTO sales (item, price) VALUES {', '.join(['(?, ?)'] * count)}"
        run_sql(site.root / "till.db", statement, *(value for row in rows for value in row))

    def read_sales(self) -> Rows:
        query = "SELECT ?, id, item, price FROM sales"
        return sorted(row for name, at in self.sites.items() for row in run_sql(at.root / "till.db", query, name))

    def read_table(self, table: str) -> Rows:
        return sorted(run_sql(self.warehouse, f"SELECT _site, id, item, price FROM {table}"))

    def build_sink(self, table: str, **options: Any) -> dict[str, Any]:
        return {"plugin": "sql", "url": f"sqlite:default:{self.warehouse.name}", "table": table, **options}

    async def submit(self, name: str, sink: dict[str, Any], **more: Any) -> str:
        self.tasks.append(name := f"{self.label}-{name}")
        await self.mesh.client.submit(
            {"name": name, "sites": {"test": self.label}, "source": SALES, "sink": sink, **more}
        )
        return name

    async def wait_until_equal(self, read_copy: Callable[[], Rows], read: Callable[[], Rows] | None = None) -> None:
        async def is_equal() -> bool:
            return await asyncio.to_thread(lambda: read_copy() == (read or self.read_sales)())

        try:
            await wait_until(is_equal, "the copy equals the union of the sites", 120, 0.2)
        except AssertionError as error:
            sites = await self.mesh.client.list_sites(label={"test": self.label})
            raise AssertionError(
                f"{error}: {len(read_copy())} of {len((read or self.read_sales)())}; {sites}"
            ) from None

    async def wait_for_buffer(self, site: SiteNode, task: str, runs: int = 2) -> None:
        """Wait until more runs have ended at the site itself, so that one of them began after this call."""
        seen: set[str] = set()
        async with site.open_client() as client:

            async def has_run() -> bool:
                tasks = [at async for at in client.iter_tasks()]
                seen.update(at.run.id for at in tasks if task in (at.name or "") and at.run)
                return len(seen) > runs

            await wait_until(has_run, f"runs at {site.name}", 120, 0.2)


@pytest_asyncio.fixture(loop_scope="module")
async def shops(mesh: SiteMesh) -> AsyncIterator[Shops]:
    shops = Shops(mesh, f"t{len(mesh.sites)}")
    yield shops
    for task in shops.tasks:
        await mesh.client.delete_task(task, yes=True)
    for site in mesh.sites:
        if site.running:
            await site.kill()


def read_parquet(folder: Path) -> Rows:
    try:
        return sorted(duckdb.connect().sql(f"SELECT _site, id, item, price FROM '{folder}/**/*.parquet'").fetchall())
    except duckdb.IOException:
        return []


@pytest.mark.campaign
async def test_outages_and_kills_lose_nothing_and_repeat_nothing(shops: Shops) -> None:
    first, second = [await shops.open_shop(name) for name in ("berlin", "paris")]
    await shops.submit("upsert", shops.build_sink("upserted"), **INCREMENTAL)
    await shops.submit("full", shops.build_sink("replaced"), schedule="every 2s", expect={"records": 0})
    await shops.submit("files", {"plugin": "parquet", "path": shops.label, "mode": "append"}, **INCREMENTAL)
    appends = await shops.submit("append", shops.build_sink("appended", mode="append"), **INCREMENTAL)
    for step in range(12):
        site = shops.chance.choice([first, second])
        shops.sell(site, shops.chance.randrange(1, 300))
        await asyncio.sleep(shops.chance.random())
        site.restore_link() if step % 3 else site.cut_link()
        if step == 6:  # it has no link
            await shops.wait_for_buffer(site, appends)
            await site.kill()
            await site.start()
    first.restore_link()
    second.restore_link()
    for table in ("upserted", "replaced", "appended"):
        await shops.wait_until_equal(lambda table=table: shops.read_table(table))  # type: ignore[misc]
    await shops.wait_until_equal(lambda: read_parquet(shops.mesh.main.root / shops.label))
    await shops.mesh.wait_for_report("paris", appends, lambda at: not at.backlog_records and not at.warnings)

    run_sql(first.root / "till.db", "DELETE FROM sales WHERE id % 2")
    await shops.wait_until_equal(lambda: shops.read_table("replaced"))
    await shops.mesh.client.control_task(appends, "run", {"full_refresh": True}, site="berlin", yes=True)
    await shops.wait_until_equal(lambda: shops.read_table("appended"))


@pytest.mark.campaign
async def test_a_column_named_site_arrives_and_its_rows_are_repaired(shops: Shops) -> None:
    site, client = await shops.open_shop("rome"), shops.mesh.client
    till, warehouse = site.root / "till.db", shops.warehouse
    run_sql(till, "CREATE TABLE stock (_site TEXT, id INTEGER, note TEXT, PRIMARY KEY (_site, id))")
    run_sql(till, "INSERT INTO stock VALUES ('north', 1, 'a'), ('south', 1, 'b'), ('west', 2, 'c')")
    run_sql(till, "INSERT INTO stock VALUES ('east', 3, hex(randomblob(600000)))")  # it needs several requests
    stock = {"source": SALES | {"table": "stock"}, "mode": "incremental", "incremental": {"field": "id"}}
    both = stock | {"source": {"plugin": "sql", "connection": "till", "schema": "main"}}
    shops.sell(site, 1)
    task = await shops.submit("stock", shops.build_sink("{stream}"), **both, diff={"schedule": "0 3 29 2 *"})
    named = await shops.submit("named", shops.build_sink("named", mode="upsert", key=["_site", "id"]), **stock)
    await shops.submit("sold", shops.build_sink("sold", mode="upsert", key=["_site", "id"]))
    unclear = await shops.submit("unclear", shops.build_sink("unclear", mode="upsert", key=["_site"]), **stock)
    expected = sorted(run_sql(till, "SELECT 'rome', * FROM stock"))

    def read_copy(table: str = "stock") -> Rows:
        return sorted(run_sql(warehouse, f"SELECT _site, _source_site, id, note FROM {table}"))

    await shops.wait_until_equal(read_copy, lambda: expected)
    await shops.wait_until_equal(lambda: read_copy("named"), lambda: expected)
    await shops.wait_until_equal(lambda: shops.read_table("sold"))
    await shops.mesh.wait_for_report("rome", named, lambda report: report.state == "succeeded")
    assert [(result.state, result.rows) for result in (await client.diff(named)).streams] == [("equal", 4)]
    await shops.mesh.wait_for_report("rome", task, lambda report: report.state == "succeeded")
    await shops.mesh.wait_for_report("rome", unclear, lambda report: report.last_run == "failed")
    async with site.open_client() as own:
        assert any(["source_site" in str(task.last_error) async for task in own.iter_tasks()])

    run_sql(till, "DELETE FROM stock WHERE _site = 'west'")  # the sink keeps it
    run_sql(till, "INSERT INTO stock VALUES ('late', 9, 'd')")
    run_sql(warehouse, "INSERT INTO stock (_site, _source_site, id, note) VALUES ('oslo', 'north', 1, 'z')")
    expected = read_copy()
    run_sql(warehouse, "UPDATE stock SET note = 'wrong' WHERE _source_site = 'south'")
    sales, result = (await client.diff(task, repair=True, site="rome")).streams
    assert (sales.state, sales.rows) == ("equal", 1)
    assert (result.site, result.state, result.repaired, result.kept, result.newer) == ("rome", "repaired", 1, 1, 1)
    assert result.differences[0].key == {"_site": "rome", "_source_site": "south", "id": 1}
    assert read_copy() == expected

    run_sql(warehouse, "UPDATE stock SET note = 'wrong' WHERE _source_site = 'south'")
    run_sql(warehouse, "UPDATE sales SET item = 'wrong'")
    await client.control_task(task, "run", {"reload": True})
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await shops.wait_until_equal(read_copy, lambda: sorted([*expected, ("rome", "late", 9, "d")]))

    [result] = (await client.diff(unclear)).streams
    assert (result.state, result.error) == ("incomplete", "no run has copied it yet")


async def test_a_full_buffer_stops_collection_and_drops_nothing(shops: Shops) -> None:
    site = await shops.open_shop("ship", buffer_size="200kB")
    task = await shops.submit(
        "sales", shops.build_sink("sales", mode="append"), **INCREMENTAL, limits={"batch_records": 50}
    )
    shops.sell(site, 1)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    site.cut_link()
    async with site.open_client() as client:

        async def is_full() -> bool:
            shops.sell(site, 100, 500)
            return "is full" in str(await client.list_alerts())

        await wait_until(is_full, "an alert about the buffer", 120, 1)
    shops.sell(site, 2000, 500)
    assert sum(file.stat().st_size for file in site.data.glob("buffer.sqlite")) < 1_500_000
    site.restore_link()
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await shops.mesh.wait_for_report("ship", task, lambda at: not at.backlog_bytes and not at.error)


def is_restore_reported(report: SiteTask) -> bool:
    return any("restored" in warning for warning in report.warnings)


@pytest.mark.parametrize(
    "source", [SALES, {"plugin": "sql", "connection": "till", "schema": "main"}], ids=["one", "all"]
)
@pytest.mark.campaign
async def test_a_restored_site_continues_at_the_sink(shops: Shops, source: dict[str, Any], tmp_path: Path) -> None:
    site = await shops.open_shop(f"{shops.label}-restored")
    task = await shops.submit("sales", shops.build_sink("{stream}", mode="append"), **INCREMENTAL, source=source)
    shops.sell(site, 100)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    site.cut_link()
    shops.sell(site, 50)
    await shops.wait_for_buffer(site, task)
    await site.kill()
    shutil.copytree(site.data, tmp_path / "image")
    site.restore_link()
    await site.start()
    for _ in range(2):
        shops.sell(site, 70)
        await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await site.kill()

    history = shops.read_sales()  # the till forgets old sales, so loading it again would lose them
    run_sql(site.root / "till.db", "DELETE FROM sales WHERE id <= 20")
    shutil.rmtree(site.data)
    shutil.copytree(tmp_path / "image", site.data)
    shops.sell(site, 30)
    await site.start()
    await shops.mesh.wait_for_report(site.name, task, is_restore_reported)
    shops.sell(site, 5)
    await shops.wait_until_equal(lambda: shops.read_table("sales"), lambda: sorted({*history, *shops.read_sales()}))


@pytest.mark.campaign
async def test_a_restored_site_catches_up_without_a_schedule(shops: Shops, tmp_path: Path) -> None:
    site = await shops.open_shop("unscheduled")
    shops.sell(site, 10)
    once = {"mode": "incremental", "incremental": {"field": "id"}}
    task = await shops.submit("sales", shops.build_sink("sales", mode="append"), **once)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await site.kill()
    shutil.copytree(site.data, tmp_path / "image")
    shops.sell(site, 10)
    await shops.mesh.client.control_task(task, "run")
    await site.start()
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await site.kill()

    shutil.rmtree(site.data)
    shutil.copytree(tmp_path / "image", site.data)
    shops.sell(site, 10)
    await site.start()
    await shops.wait_until_equal(lambda: shops.read_table("sales"))


async def test_a_lost_buffer_is_collected_again(shops: Shops) -> None:
    site = await shops.open_shop("careless")
    task = await shops.submit("sales", shops.build_sink("sales", mode="append"), **INCREMENTAL)
    shops.sell(site, 100)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    site.cut_link()
    shops.sell(site, 50)
    await shops.wait_for_buffer(site, task)
    await site.kill()
    for file in site.data.glob("buffer.sqlite*"):
        file.unlink()
    site.restore_link()
    await site.start()
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await shops.mesh.wait_for_report(site.name, task, lambda at: at.warnings)


@pytest.mark.parametrize("remedy", ["full_refresh", "accept_sink"])
async def test_a_restored_warehouse_stops_the_delivery(shops: Shops, remedy: str, tmp_path: Path) -> None:
    site = await shops.open_shop(f"{shops.label}-ahead")
    task = await shops.submit("sales", shops.build_sink("sales", mode="append"), **INCREMENTAL)
    shops.sell(site, 10)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    run_sql(shops.warehouse, "VACUUM INTO ?", str(tmp_path / "backup.db"))
    shops.sell(site, 10)
    await shops.wait_until_equal(lambda: shops.read_table("sales"))
    await shops.mesh.wait_for_report(site.name, task, lambda at: at.delivered_records == 20 and not at.backlog_bytes)
    restore_database(tmp_path / "backup.db", shops.warehouse)
    shops.sell(site, 10)
    report = await shops.mesh.wait_for_report(site.name, task, lambda at: at.blocked)
    assert "--full-refresh" in (report.error or "")
    assert len(shops.read_table("sales")) == 10

    await shops.mesh.client.control_task(task, "run", {remedy: True}, site=site.name, yes=True)
    expected = [row for row in shops.read_sales() if remedy == "full_refresh" or not 10 < row[1] <= 20]
    await shops.wait_until_equal(lambda: shops.read_table("sales"), lambda: expected)
    await shops.mesh.wait_for_report(site.name, task, lambda at: not at.error)


def restore_database(backup: Path, target: Path) -> None:
    with contextlib.closing(sqlite3.connect(backup)) as source, contextlib.closing(sqlite3.connect(target)) as db:
        source.backup(db)


async def test_refused_records_are_dead_letters_at_the_site(shops: Shops, postgresql: str) -> None:
    site, warehouse = await shops.open_shop("picky"), ScratchDatabase(postgresql)
    warehouse.run(
        "CREATE TABLE sales (id bigint, item text, price float8, _site text, PRIMARY KEY (_site, id), "
        "CONSTRAINT lucky CHECK (id % 13 > 0))"
    )

    def read_copy() -> Rows:
        return sorted(tuple(row.values()) for row in warehouse.fetch_rows("SELECT _site, id, item, price FROM sales"))

    shops.sell(site, 100)
    await shops.mesh.client.add_connection("picky", warehouse.url)
    task = await shops.submit("sales", {"plugin": "sql", "connection": "picky", "table": "sales"}, **INCREMENTAL)
    await shops.wait_until_equal(read_copy, lambda: [row for row in shops.read_sales() if row[1] % 13])
    await shops.mesh.wait_for_report(site.name, task, lambda at: at.dead_letters == 7)
    warehouse.run("ALTER TABLE sales DROP CONSTRAINT lucky")
    await shops.mesh.client.control_task(task, "retry", {"dead_letters": True})
    await shops.wait_until_equal(read_copy)
    await shops.mesh.wait_for_report(site.name, task, lambda at: not at.dead_letters)


@pytest.mark.campaign
async def test_a_mirror_follows_through_an_outage_and_a_restore(
    shops: Shops, postgresql_logical: str, tmp_path: Path
) -> None:
    tills = {name: ScratchDatabase(postgresql_logical) for name in ("north", "south")}
    warehouse, query = ScratchDatabase(postgresql_logical), "SELECT {}, id, amount, at FROM stock"
    for name, till in tills.items():
        till.run("CREATE TABLE stock (id int PRIMARY KEY, amount numeric, at timestamptz)")
        await shops.open_shop(name, till.url)

    def change(name: str) -> None:
        step, rest = shops.chance.randrange(2, 9), shops.chance.randrange(2)
        tills[name].run(
            f"INSERT INTO stock SELECT n, random(), now() FROM generate_series(1, 300, {step}) n "
            "ON CONFLICT DO NOTHING",
            f"UPDATE stock SET amount = amount + 1 WHERE id % {step} = {rest}",
            f"DELETE FROM stock WHERE id % 7 = {step}",
        )

    def read_tills() -> Rows:
        return sorted(tuple(row.values()) for at in tills for row in tills[at].fetch_rows(query.format(f"'{at}' site")))

    def read_copy() -> Rows:
        rows = warehouse.read_table("stock")
        return sorted((row["_site"], row["id"], row["amount"], row["at"]) for row in rows)

    change("north")
    change("south")
    source = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never"}
    await shops.mesh.client.add_connection("mirror", warehouse.url)
    sink = {"plugin": "sql", "connection": "mirror", "table": "{stream}", "on_delete": "delete"}
    task, site = await shops.submit("stock", sink, source=source, mode="incremental"), shops.sites["north"]
    await shops.wait_until_equal(read_copy, read_tills)
    site.cut_link()
    tills["north"].run("TRUNCATE stock")
    change("north")
    await site.kill()
    shutil.copytree(site.data, tmp_path / "image")
    await site.start()
    for name in ("north", "south", "north"):
        change(name)
    site.restore_link()
    await shops.wait_until_equal(read_copy, read_tills)

    await site.kill()
    shutil.rmtree(site.data)
    shutil.copytree(tmp_path / "image", site.data)
    change("north")
    await site.start()
    await shops.mesh.wait_for_report("north", task, is_restore_reported)
    change("north")
    await shops.wait_until_equal(read_copy, read_tills)

    tills["north"].run("INSERT INTO stock VALUES (1000, 1, now())")  # it arrives after the count of any load
    await shops.wait_until_equal(read_copy, read_tills)
    warehouse.run("INSERT INTO stock (_site, id) VALUES ('north', -1), ('north', -2)")
    tills["north"].run("TRUNCATE stock")
    await shops.mesh.wait_for_report("north", task, lambda at: "added to its copy, 2 in all" in str(at))
    assert [row[1] for row in read_copy() if row[1] < 0] == [-2, -1]
    warehouse.run("DELETE FROM stock WHERE id < 0")

    warehouse.run("DELETE FROM stock WHERE _site = 'south'")
    tills["south"].run("CREATE TABLE beats (id serial PRIMARY KEY)")

    def read_copy_of_busy_site() -> Rows:
        tills["south"].run("INSERT INTO beats DEFAULT VALUES")  # an idle site delivers only every 30 seconds
        return read_copy()

    await shops.wait_until_equal(read_copy_of_busy_site, read_tills)


async def test_a_table_that_the_main_mesh_refuses_stops_alone(shops: Shops, postgresql_logical: str) -> None:
    till = ScratchDatabase(postgresql_logical)
    warehouse = ScratchDatabase(postgresql_logical)
    names = ("clients", "sales", "tags")
    till.run(*(f"CREATE TABLE {name} (id int PRIMARY KEY, postcode int)" for name in names))
    await shops.open_shop("lyon", till.url, max_gap=0)
    await shops.mesh.client.add_connection("stops", warehouse.url)
    source = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never"}
    sink = {"plugin": "sql", "connection": "stops", "table": "{stream}"}
    task = await shops.submit("stops", sink, source=source, mode="incremental")
    kept_sink = sink | {"table": "kept_{stream}", "on_delete": "keep"}
    kept = await shops.submit("kept", kept_sink, source=source | {"exclude": ["tags"]}, mode="incremental")

    async def wait_for_kept_sales(count: int) -> None:
        def count_rows() -> Rows:
            return [(len(warehouse.read_table(name)),) for name in ("kept_clients", "kept_sales")]

        await shops.wait_until_equal(count_rows, lambda: [(1,), (count,)])

    async def insert_and_compare(number: int, *compared: str) -> None:
        def read_rows(base: ScratchDatabase) -> Rows:
            return sorted((name, row["id"], str(row["postcode"])) for name in compared for row in base.read_table(name))

        till.run(*(f"INSERT INTO {name} VALUES ({number}, '{number}')" for name in names))
        await shops.wait_until_equal(lambda: read_rows(warehouse), lambda: read_rows(till))

    await insert_and_compare(1, *names)
    await wait_for_kept_sales(1)
    till.run(
        "ALTER TABLE clients ALTER postcode TYPE text",
        "INSERT INTO clients VALUES (9, 'A1')",
        "ALTER TABLE tags DROP CONSTRAINT tags_pkey",
    )
    stops = r"(?=.*table clients is stopped: [^;]*postcode)(?=.*table tags is stopped: .*REPLICA IDENTITY)"
    report = await shops.mesh.wait_for_report("lyon", task, lambda at: re.match(stops, at.error or ""))
    await insert_and_compare(2, "sales")
    assert not report.blocked
    assert [row["id"] for row in warehouse.read_table("clients")] == [1]

    report = await shops.mesh.wait_for_report("lyon", kept, lambda at: at.blocked)
    assert re.match(r"table clients: .*postcode.*--site lyon --accept-sink", report.error or "")
    await wait_for_kept_sales(1)
    await shops.mesh.client.control_task(kept, "run", {"accept_sink": True}, site="lyon", yes=True)
    await wait_for_kept_sales(2)

    warehouse.run("ALTER TABLE clients ALTER postcode TYPE text")
    till.run("ALTER TABLE tags ADD PRIMARY KEY (id)")
    await insert_and_compare(3, *names)
    await shops.mesh.wait_for_report("lyon", task, lambda at: not at.error)


@pytest.mark.campaign
async def test_a_table_that_a_history_refuses_stops_alone(shops: Shops, postgresql_logical: str) -> None:
    till = ScratchDatabase(postgresql_logical)
    warehouse = ScratchDatabase(postgresql_logical)
    mesh = shops.mesh
    till.run(*(f"CREATE TABLE {name} (id int PRIMARY KEY, postcode int)" for name in ("clients", "sales")))
    till.run("INSERT INTO clients VALUES (1, 1)", "INSERT INTO sales VALUES (1, 1)")
    await shops.open_shop("nice", till.url)
    await mesh.client.add_connection("history", warehouse.url)
    source = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never"}
    sink = {"plugin": "sql", "connection": "history", "table": "{stream}", "mode": "append"}
    task = await shops.submit("history", sink, source=source, mode="incremental")
    only_sink = sink | {"table": "only_{stream}"}
    only = await shops.submit("only", only_sink, source=source | {"exclude": ["sales"]}, mode="incremental")

    async def wait_for_history(table: str, *changes: tuple[str, int | None]) -> None:
        def read_changes() -> Rows:
            rows = sorted(warehouse.read_table(table), key=lambda row: row["_sequence"])
            return [(row["_change"], row["id"]) for row in rows]

        await shops.wait_until_equal(read_changes, lambda: [*changes])

    for table in ("clients", "sales", "only_clients"):
        await wait_for_history(table, ("read", 1))
    warehouse.run("ALTER TABLE clients RENAME TO away", "CREATE VIEW clients AS SELECT DISTINCT * FROM away")
    warehouse.run("ALTER TABLE only_clients RENAME TO gone", "CREATE VIEW only_clients AS SELECT DISTINCT * FROM gone")
    till.run("INSERT INTO clients VALUES (2, 2)", "INSERT INTO sales VALUES (2, 2)")
    await wait_for_history("sales", ("read", 1), ("insert", 2))
    stop = "table clients is stopped: .*the history lacks its changes.*pause and resume"
    await mesh.wait_for_report("nice", task, lambda at: re.match(stop, at.error or "") and not at.blocked)
    await mesh.wait_for_report("nice", only, lambda at: at.blocked and "no other table" in (at.error or ""))

    warehouse.run("DROP VIEW clients", "ALTER TABLE away RENAME TO clients")
    await mesh.client.control_task(task, "pause")
    await mesh.wait_for_report("nice", task, lambda at: at.state == "paused")
    await mesh.client.control_task(task, "resume")
    await wait_for_history("clients", ("read", 1), ("reload", None), ("read", 1), ("read", 2))
    await mesh.wait_for_report("nice", task, lambda at: not at.error)


@pytest.mark.campaign
async def test_a_reload_fills_a_gap_and_confirms_no_rename(shops: Shops, postgresql_logical: str) -> None:
    till = ScratchDatabase(postgresql_logical)
    mesh = shops.mesh
    names = ("early", "late", "plain")
    till.run(*(f"CREATE TABLE {name} (id int PRIMARY KEY, note text, email text)" for name in names))
    till.run("INSERT INTO plain VALUES (0)")
    await shops.open_shop("metz", till.url)
    source = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never", "initial_snapshot": False}
    masks = {name: {"transform": [{"plugin": "fields", "drop": ["email"]}]} for name in names[:2]}
    task = await shops.submit("masks", shops.build_sink("{stream}"), source=source, mode="incremental", streams=masks)

    def swap_columns(table: str) -> None:
        renames = ("note TO other", "email TO note", "other TO email")
        statements = "".join(f"ALTER TABLE {table} RENAME {rename};" for rename in renames)
        till.run(f"DO $$BEGIN {statements} END$$")

    def read_notes() -> Rows:
        return [(name, note) for name in masks for (note,) in run_sql(shops.warehouse, f"SELECT note FROM {name}")]

    await mesh.wait_for_report("metz", task, lambda at: at.data_age is not None)
    till.run(*(f"INSERT INTO {name} VALUES (1, 'public', 'secret')" for name in names))
    await shops.wait_until_equal(read_notes, lambda: [("early", "public"), ("late", "public")])
    swap_columns("early")
    await mesh.wait_for_report("metz", task, lambda at: "email, which the task hides, was renamed" in (at.error or ""))
    await mesh.client.control_task(task, "pause")
    await mesh.wait_for_report("metz", task, lambda at: at.state == "paused")
    swap_columns("late")
    site = shops.sites["metz"]
    await site.kill()
    for file in site.data.glob("buffer.sqlite*"):
        file.unlink()
    await site.start()
    await mesh.client.control_task(task, "resume")

    await shops.wait_until_equal(lambda: sorted(run_sql(shops.warehouse, "SELECT id FROM plain")), lambda: [(0,), (1,)])
    await mesh.wait_for_report("metz", task, lambda at: (at.error or "").count("hidden values may be exposed") == 2)
    assert read_notes() == [("early", "public"), ("late", "public")]


async def test_a_continuous_task_stops_failing_once_it_reads_again(shops: Shops, postgresql_logical: str) -> None:
    till, mesh = ScratchDatabase(postgresql_logical), shops.mesh
    slots = "FROM pg_replication_slots WHERE database = current_database()"
    till.run("CREATE TABLE sales (id serial PRIMARY KEY, item text, price float8)")
    site = await shops.open_shop("west", till.url)
    source = {"plugin": "postgresql-changes", "connection": "till", "idle_timeout": "never"}
    task = await shops.submit("sales", shops.build_sink("{stream}"), source=source, mode="incremental")

    def read_till() -> Rows:
        return [("west", *row.values()) for row in till.fetch_rows("SELECT * FROM sales ORDER BY id")]

    async def sell_and_recover() -> None:
        till.run("INSERT INTO sales (item, price) VALUES ('tea', 2.5)")
        await shops.wait_until_equal(lambda: shops.read_table("sales"), read_till)
        await mesh.wait_for_report("west", task, lambda at: at.state == "running" and not at.error)

    async def has_no_slot() -> bool:
        return not till.fetch_rows(f"SELECT 1 {slots}")

    await sell_and_recover()
    await mesh.client.relabel_site("west", {"test": "typo"}, yes=True)
    await wait_until(has_no_slot, "the replication slot is dropped", 120, 0.2)
    await mesh.client.relabel_site("west", {"test": shops.label}, yes=True)
    await mesh.wait_for_report("west", task, lambda at: "It loads all tables again" in str(at.warnings))
    await sell_and_recover()

    async with site.open_client() as owner:

        async def has_failed() -> bool:
            till.run(f"SELECT pg_terminate_backend(active_pid) {slots}")
            return bool(await owner.list_errors(task, tenant="upstream"))

        await wait_until(has_failed, "an attempt fails", 120, 1)
        await sell_and_recover()
        await owner.change_settings({"alerts.slot_lag": 1})
    await mesh.client.control_task(task, "pause")
    await mesh.wait_for_report("west", task, lambda at: "log of the source is growing" in str(at.warnings))


async def test_a_first_refresh_and_a_reload_remove_filtered_rows(shops: Shops) -> None:
    till = (await shops.open_shop("bern")).root / "till.db"
    run_sql(till, "INSERT INTO sales (id, price) VALUES (1, 9), (2, 9)")
    options: dict[str, Any] = {
        "mode": "incremental",
        "incremental": {"field": "id"},
        "transform": [{"plugin": "fields", "where": "price > 5"}],
        "expect": {"records": 3},
    }
    task = await shops.submit("filtered", shops.build_sink("sales"), **options)

    async def wait_for_ids(*ids: int) -> None:
        await shops.wait_until_equal(lambda: shops.read_table("sales"), lambda: [("bern", key, None, 9) for key in ids])

    await shops.mesh.wait_for_report("bern", task, lambda report: report.state == "failed")
    await wait_for_ids(1, 2)
    run_sql(till, "REPLACE INTO sales (id, price) VALUES (1, 0), (3, 9), (4, 9), (5, 9), (6, 9)")
    run_sql(till, "DELETE FROM sales WHERE id = 2")
    await shops.mesh.client.control_task(task, "run", {"full_refresh": True}, site="bern", yes=True)
    await wait_for_ids(2, 3, 4, 5, 6)
    report = await shops.mesh.wait_for_report("bern", task, lambda report: "never finished" in str(report.warnings))
    assert "--site bern" in str(report.warnings)
    await shops.mesh.client.control_task(task, "run", {"full_refresh": True}, site="bern", yes=True)
    await wait_for_ids(3, 4, 5, 6)
    run_sql(till, "UPDATE sales SET price = 0 WHERE id = 3")
    await shops.mesh.client.control_task(task, "run", {"reload": True}, site="bern", yes=True)
    await wait_for_ids(4, 5, 6)


async def test_a_gap_in_the_sink_is_shown_with_its_remedy(shops: Shops) -> None:
    site = await shops.open_shop("gap")
    columns = "_site TEXT, id INTEGER, item TEXT, price REAL, PRIMARY KEY (_site, id)"
    run_sql(shops.warehouse, f"CREATE TABLE kept ({columns})")
    skip = "SELECT RAISE(IGNORE) WHERE NEW.id = 2"
    run_sql(shops.warehouse, f"CREATE TRIGGER skip BEFORE INSERT ON kept BEGIN {skip}; END")
    shops.sell(site, 3)
    task = await shops.submit("kept", shops.build_sink("kept", mode="upsert", key=["id"]), **INCREMENTAL)
    await shops.mesh.wait_for_report("gap", task, lambda seen: "changed-by-trigger" in str(seen.warnings))

    # Later deliveries have notices of their own, which must not take the place of the gap.
    run_sql(shops.warehouse, "DROP TRIGGER skip")
    run_sql(shops.warehouse, "CREATE TRIGGER idle BEFORE INSERT ON kept BEGIN SELECT RAISE(IGNORE) WHERE 0; END")
    shops.sell(site, 1)
    await shops.wait_until_equal(lambda: shops.read_table("kept")[-1:], lambda: shops.read_sales()[-1:])
    await shops.wait_for_buffer(site, task)
    for command in ("show", "why"):
        output = (await run_collect(shops.mesh.node, command, task)).stdout
        assert re.search(r"let the trigger raise an error.*expect\.dismiss", output), output

    report = {"source": {"plugin": "jsonl", "path": "a.jsonl"}, "sink": {"plugin": "jsonl", "path": "report"}}
    with pytest.raises(ProblemError, match="runs at sites"):
        await shops.mesh.client.submit({"name": "after-gap", "after": [task], **report})
