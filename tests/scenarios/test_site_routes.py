"""A task at sites gives the same result as on one node, whatever its source and sink. All tests share two sites."""

import asyncio
import contextlib
import csv
import itertools
import json
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from deltalake.exceptions import TableNotFoundError
from redis import Redis

from collect_node.plugin import Record
from collect_node.schema.tasks import Task
from tests.plugins.lakes.formats import read_delta
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql, start_site_mesh

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}
_ids = itertools.count(1)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mesh(tmp_path_factory: pytest.TempPathFactory, redis: str) -> AsyncIterator[SiteMesh]:
    async with start_site_mesh(tmp_path_factory.mktemp("routes")) as started:
        connections = {"till": "sqlite:default:till.db", "queue": redis}
        for name in ("berlin", "paris"):
            await started.start_site(name, {"city": name}, connections, roots=["default"])
        yield started


async def find_local_task(site: SiteNode, name: str) -> Task | None:
    async with site.open_client() as client:
        return next(iter([task async for task in client.iter_tasks() if task.name == name]), None)


async def wait_for_run(site: SiteNode, name: str, before: Task | None = None) -> Task:
    """Wait until a run that is newer than that of `before` has ended at the site itself."""

    async def fetch_if_ended() -> Task | None:
        task = await find_local_task(site, name)
        is_new = task and task.run and not (before and before.run and before.run.id == task.run.id)
        return task if task and is_new and task.state in ("succeeded", "failed") else None

    return await wait_until(fetch_if_ended, f"a run of {name} at {site.name}", every=0.2)


async def run_at_site(site: SiteNode, name: str) -> Task:
    """Run the task once more. This needs no link."""
    before = await wait_for_run(site, name)
    async with site.open_client() as client:
        await client.control_task(before.id, "run", tenant="upstream")
    return await wait_for_run(site, name, before)


async def wait_for_rows(mesh: SiteMesh, read: Callable[[], Iterable[Record]], rows: Iterable[tuple[str, int]]) -> None:
    """Wait until the copy has exactly these pairs of site and id."""
    expected, seen = Counter(rows), Counter[tuple[str, int]]()

    async def is_equal() -> bool:
        nonlocal seen
        # A run may have just replaced the file, or not yet have created the table.
        with contextlib.suppress(FileNotFoundError, TableNotFoundError):
            seen = Counter((row["_site"], int(row["id"])) for row in await asyncio.to_thread(read))
        return seen == expected

    try:
        await wait_until(is_equal, "the expected rows", every=0.2)
    except AssertionError:
        raise AssertionError(f"{seen} instead of {expected}: {await mesh.client.list_sites()}") from None


def create_table(sites: Iterable[SiteNode], table: str) -> dict[str, Any]:
    """Return the source that reads the new table."""
    for site in sites:
        run_sql(site.root / "till.db", f"CREATE TABLE {table} (id INTEGER PRIMARY KEY)")
    return {"plugin": "sql", "connection": "till", "table": table}


def insert_rows(site: SiteNode, table: str) -> list[tuple[str, int]]:
    rows = [(site.name, next(_ids)) for _ in range(2)]
    run_sql(site.root / "till.db", f"INSERT INTO {table} VALUES (?), (?)", *(number for _, number in rows))
    return rows


def read_sqlite(file: Path) -> list[Record]:
    return [{"_site": site, "id": number} for site, number in run_sql(file, "SELECT _site, id FROM t")]


def read_jsonl(folder: Path) -> list[Record]:
    lines = (line for file in folder.glob("*.jsonl") for line in file.read_text().splitlines())
    return sorted(map(json.loads, lines), key=lambda row: row["id"])


@pytest.mark.campaign
async def test_sinks_continue_after_runs_without_records(mesh: SiteMesh, redis: str) -> None:
    root, key, source = mesh.main.root, uuid.uuid4().hex, create_table(mesh.sites, "sales")

    def read_csv() -> list[Record]:
        return [row for file in root.glob("csv/*/*.csv") for row in csv.DictReader(file.read_text().splitlines())]

    def read_list() -> list[Record]:
        with Redis.from_url(redis) as client:
            elements: Any = client.lrange(key, 0, -1)
            return [*map(json.loads, elements)]

    await mesh.client.add_connection("lists", redis)
    sinks: dict[str, tuple[dict[str, Any], Callable[[], list[Record]]]] = {
        "csv": ({"plugin": "csv", "path": "csv"}, read_csv),
        "delta": (
            {"plugin": "delta", "path": "delta", "mode": "append"},
            lambda: read_delta(root, "delta").to_pylist(),
        ),
        "redis": ({"plugin": "redis", "connection": "lists", "list": key}, read_list),
    }
    tables = {name: table for name, (table, _) in sinks.items()}
    await mesh.client.submit({"name": "sales", "sites": {}, "source": source, "sinks": tables, **INCREMENTAL})
    rows = list[tuple[str, int]]()
    for busy in (mesh.sites[:1], mesh.sites[1:], mesh.sites):
        for site, name in itertools.product(mesh.sites, sinks):
            await wait_for_run(site, f"sales.{name}")
        rows += [row for site in busy for row in insert_rows(site, "sales")]
        await asyncio.gather(*(run_at_site(site, f"sales.{name}") for site in mesh.sites for name in sinks))
        for _, read in sinks.values():
            await wait_for_rows(mesh, read, rows)
        with Redis.from_url(redis) as client:  # as if 30 days had passed
            states: Any = client.keys(f"_collect:*:{key}")
            client.delete("none", *(state for state in states if client.ttl(state) != -1))


async def test_an_empty_table_of_a_site_gets_a_table_in_the_sink(mesh: SiteMesh) -> None:
    site = mesh.sites[0]
    file = mesh.main.root / "unused.db"
    sink = {"plugin": "sqlite", "path": file.name, "table": "t"}
    source = create_table([site], "unused")
    await mesh.client.submit({"name": "unused", "sites": {"city": site.name}, "source": source, "sink": sink})

    async def has_table() -> bool:
        return bool(run_sql(file, "SELECT name FROM sqlite_master WHERE name = 't'"))

    await wait_until(has_table, "the table of an empty stream", every=0.2)
    assert read_sqlite(file) == []


@pytest.mark.core
async def test_a_restored_till_overwrites_no_sale(mesh: SiteMesh) -> None:
    site = mesh.sites[0]
    file = mesh.main.root / "restored.db"
    till = site.root / "till.db"
    source = create_table([site], "restored")
    run_sql(till, "ALTER TABLE restored ADD note TEXT DEFAULT 'old'")
    run_sql(till, "INSERT INTO restored (id) VALUES (1), (2), (3)")
    sink = {"plugin": "sqlite", "path": file.name, "table": "t", "mode": "upsert", "key": ["id"]}
    spec = {"name": "restored", "sites": {"city": site.name}, "source": source, "sink": sink}
    await mesh.client.submit(spec | INCREMENTAL)
    await wait_for_run(site, "restored")

    # To delete the newest row stops nothing.
    run_sql(till, "DELETE FROM restored WHERE id = 3")
    assert "went back" in str((await run_at_site(site, "restored")).run)
    run_sql(till, "INSERT INTO restored (id) VALUES (4)")
    task = await run_at_site(site, "restored")
    assert (task.state, task.run and task.run.warnings) == ("succeeded", [])
    await wait_for_rows(mesh, lambda: read_sqlite(file), [(site.name, number) for number in (1, 2, 3, 4)])

    run_sql(till, "DELETE FROM restored WHERE id > 1")
    assert (await run_at_site(site, "restored")).state == "succeeded"
    for number in (2, 5):
        run_sql(till, "INSERT INTO restored VALUES (?, 'new')", number)
        assert "seems to be restored" in str((await run_at_site(site, "restored")).last_error)
    await mesh.wait_for_report(site.name, "restored", lambda at: "seems to be restored" in (at.error or ""))
    assert run_sql(file, "SELECT DISTINCT note FROM t") == [("old",)]


@pytest.mark.campaign
async def test_a_range_without_gaps_is_published(mesh: SiteMesh) -> None:
    site, file = mesh.sites[0], mesh.main.root / "range.db"
    source, rows = create_table([site], "ranges"), insert_rows(site, "ranges")
    sink = {"plugin": "sqlite", "path": file.name, "table": "t"}
    spec = {"name": "range", "sites": {"city": site.name}, "source": source, "sink": sink, "mode": "range"}
    await mesh.client.submit(spec | {"range": {"field": "id", "from": 0, "to": 1000, "step": 500}})
    assert (await run_at_site(site, "range")).state == "succeeded"
    await wait_for_rows(mesh, lambda: read_sqlite(file), rows)


@pytest.mark.parametrize("plugin", ["sqlite", "delta"])
async def test_an_empty_file_deletes_nothing(mesh: SiteMesh, plugin: str) -> None:
    site, name = mesh.sites[0], f"sweep{plugin}"
    export = site.root / f"{name}.csv"
    export.write_text("id,total\n1,10\n2,20\n")
    source = {"plugin": "csv", "path": export.name, "min_age": 0}
    sink = {"plugin": plugin, "path": f"{name}.db", "mode": "upsert", "key": ["id"], "on_delete": "delete"}
    sink |= {"table": "t"} if plugin == "sqlite" else {}
    await mesh.client.submit({"name": name, "sites": {"city": site.name}, "source": source, "sink": sink})
    assert (await wait_for_run(site, name)).state == "succeeded"
    export.write_text("id,total\n")
    assert "the input is empty" in ((await run_at_site(site, name)).last_error or "")
    await mesh.wait_for_report(site.name, name, lambda at: "the input is empty" in (at.error or ""))


async def test_a_sink_without_types_gets_the_same_text_as_on_one_node(mesh: SiteMesh) -> None:
    site, root = mesh.sites[0], mesh.main.root
    for folder in (root, site.root):
        (folder / "text.csv").write_text("id,price,at,paid\n1,1.50,2024-01-31 10:00:00+02:00,TRUE\n2,2,,false\n")
    source = {"plugin": "csv", "path": "text.csv", "min_age": 0}
    sink = {"plugin": "jsonl", "path": "remote"}
    await mesh.client.submit({"name": "text", "sites": {"city": site.name}, "source": source, "sink": sink})
    await mesh.client.wait(await mesh.client.submit({"source": source, "sink": sink | {"path": "local"}}))
    await wait_for_rows(mesh, lambda: read_jsonl(root / "remote" / site.name), [(site.name, 1), (site.name, 2)])
    assert read_jsonl(root / "remote" / site.name) == [row | {"_site": site.name} for row in read_jsonl(root / "local")]


@pytest.mark.core
async def test_sources_that_forget_lose_nothing_in_an_outage(mesh: SiteMesh, redis: str) -> None:
    site, key, rows = mesh.sites[1], uuid.uuid4().hex, list[tuple[str, int]]()
    sources = {
        "queue": {"plugin": "redis-list", "connection": "queue", "key": key, "idle_timeout": 0.1},
        "logs": {"plugin": "jsonl", "path": "*.jsonl", "min_age": 0},
    }

    def produce_record() -> None:
        rows.append((site.name, number := next(_ids)))
        for file in site.root.glob("*.jsonl"):
            file.unlink()
        (site.root / f"{number}.jsonl").write_text(line := f'{{"id": {number}}}\n')
        with Redis.from_url(redis) as client:
            client.rpush(key, line)

    produce_record()
    for name, source in sources.items():
        sink = {"plugin": "sqlite", "path": f"{name}.db", "table": "t", "mode": "append"}
        spec = {"name": name, "sites": {"city": site.name}, "mode": "incremental", "source": source, "sink": sink}
        await mesh.client.submit(spec)
        await wait_for_run(site, name)
    site.cut_link()
    for is_killed in (False, True):
        produce_record()
        await asyncio.gather(*(run_at_site(site, name) for name in sources))
        if is_killed:
            await site.kill()
            await site.start()
    site.restore_link()
    for name in sources:
        await wait_for_rows(mesh, lambda name=name: read_sqlite(mesh.main.root / f"{name}.db"), rows)  # type: ignore[misc]


async def test_an_edit_during_an_outage_discards_no_records_silently(mesh: SiteMesh, redis: str) -> None:
    site, key, root = mesh.sites[1], uuid.uuid4().hex, mesh.main.root
    queue = {"plugin": "redis-list", "connection": "queue", "key": key, "idle_timeout": 0.1}
    table = create_table([site], "edited")
    sources: dict[str, dict[str, Any]] = {"table": {"source": table, **INCREMENTAL}, "list": {"source": queue}}

    def produce_records() -> list[tuple[str, int]]:
        rows = insert_rows(site, "edited")
        with Redis.from_url(redis) as client:
            client.rpush(key, *(json.dumps({"id": number}) for _, number in rows))
        return rows

    def build_spec(name: str, **options: Any) -> dict[str, Any]:
        sink = {"plugin": "sqlite", "path": f"{name}.db", "table": "t", **options}
        return {"name": name, "sites": {"city": site.name}, "mode": "incremental", "sink": sink, **sources[name]}

    rows = produce_records()
    for name in sources:
        await mesh.client.submit(build_spec(name, mode="append"))
        await wait_for_rows(mesh, lambda name=name: read_sqlite(root / f"{name}.db"), rows)  # type: ignore[misc]
        await wait_for_run(site, name)
    site.cut_link()
    rows += produce_records()
    for name in sources:
        await run_at_site(site, name)
        await mesh.client.replace_task(name, build_spec(name, mode="upsert", key=["id"]), yes=True)
    newer = produce_records()
    await mesh.client.get_site(site.name)  # the node that answers has applied the edits
    site.restore_link()
    await mesh.wait_for_report(site.name, "table", lambda at: "keeps the undelivered rows" in (at.error or ""))
    await mesh.client.control_task("table", "run", {"full_refresh": True}, yes=True)
    await wait_for_rows(mesh, lambda: read_sqlite(root / "table.db"), rows + newer)
    await mesh.wait_for_report(site.name, "list", lambda at: "--accept-sink" in (at.error or ""))
    await mesh.client.control_task("list", "run", {"accept_sink": True}, yes=True)
    await wait_for_rows(mesh, lambda: read_sqlite(root / "list.db"), newer)
    for name in sources:
        await mesh.wait_for_report(site.name, name, lambda at: "discarded it (rows: " in " ".join(at.warnings))


async def test_only_records_that_no_run_collects_cause_a_warning(mesh: SiteMesh) -> None:
    site, lines = mesh.sites[0], {"outside": '{"id": 1}\n{"id": 50}\n', "unusable": '{"id": 1}\n{"id": "x"}\n'}
    spec = {"sites": {"city": site.name}, "mode": "range", "range": {"field": "id", "from": 0, "to": 10}}
    for name, text in lines.items():
        (site.root / f"{name}.txt").write_text(text)
        source, sink = {"plugin": "jsonl", "path": f"{name}.txt", "min_age": 0}, {"plugin": "jsonl", "path": name}
        await mesh.client.submit(spec | {"name": name, "source": source, "sink": sink})
        run = (await wait_for_run(site, name)).run
        assert run is not None
        assert run.records.dropped
        report = await mesh.wait_for_report(site.name, name, lambda at: at.state == "succeeded")
        assert any("left out" in warning for warning in report.warnings) == (name == "unusable")


async def test_an_alert_during_an_outage_reaches_the_main_mesh(mesh: SiteMesh) -> None:
    site, source = mesh.sites[1], {"plugin": "sql", "connection": "till", "schema": "main"}
    for table in ("kept", "vanishing"):
        create_table([site], table)
        insert_rows(site, table)
    sink = {"plugin": "sqlite", "path": "all.db", "table": "{stream}"}
    await mesh.client.submit({"name": "all", "sites": {"city": site.name}, "source": source, "sink": sink})
    assert not (await mesh.wait_for_report(site.name, "all", lambda at: at.state == "succeeded")).warnings
    site.cut_link()
    run_sql(site.root / "till.db", "DROP TABLE vanishing")
    await run_at_site(site, "all")
    await site.kill()
    await site.start()
    site.restore_link()
    await mesh.wait_for_report(site.name, "all", lambda at: "raised an alert" in " ".join(at.warnings))
