"""One table's fault stops one table of a change stream. A plain SELECT on both sides is the oracle."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import RunFailed
from tests.scenarios.mesh import wait_until
from tests.support.postgresql_replication import Replication, count_rows, start_replication

pytestmark = [pytest.mark.core, pytest.mark.processes, pytest.mark.slow]
TABLES = ("checked", "healthy", "locked", "named", "viewed", "widened")
CREATE = "CREATE TABLE {0} (id int PRIMARY KEY, note varchar(9), email text); INSERT INTO {0} VALUES (1, 'a', 'b');"
NEEDS_EMAIL = {"named": {"transform": [{"plugin": "fields", "where": "id <> 0 OR email IS NULL"}]}}
STAGING = "SELECT count(*) FROM _collect._collect_tables WHERE staging <> ''"


@pytest.fixture
async def task(postgresql_logical: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(postgresql_logical, tmp_path) as replication:
        yield replication


def insert_rows(number: int) -> str:
    return "".join(f"INSERT INTO {name} VALUES ({number}, 'n'), ({-number}, 'n');" for name in TABLES)


async def read_stops(task: Replication) -> dict[str, str]:
    changes = (await task.client.get_task("follow")).changes
    assert changes is not None
    return {table.name: table.reason or "" for table in changes.tables if table.state == "stopped"}


async def test_each_fault_stops_its_table_until_its_remedy(task: Replication) -> None:
    def read_copies() -> list[object]:
        return [count_rows(task.sink, "SELECT t::text FROM {} AS t", name) for name in ("checked", "named", "viewed")]

    await task.run_task("".join(map(CREATE.format, TABLES)), streams=NEEDS_EMAIL, errors={"max": 1})
    before = read_copies()
    task.sink.run(
        "CREATE VIEW report AS SELECT note FROM viewed",
        "ALTER TABLE checked ADD CHECK (id = 1)",
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE insufficient_privilege; END$$",
        "CREATE TRIGGER refuse BEFORE INSERT ON locked EXECUTE FUNCTION refuse()",
    )
    migration = (
        "ALTER TABLE viewed ALTER note TYPE varchar(80); ALTER TABLE widened ALTER note TYPE varchar(80);"
        "ALTER TABLE named RENAME email TO mail;"
    )
    with pytest.raises(RunFailed, match="is stopped"):
        await task.run_task(migration + insert_rows(2))
    [[written]] = map(dict.values, task.source.fetch_rows("SELECT pg_current_wal_lsn()::text"))
    with pytest.raises(RunFailed, match="is stopped"):
        await task.run_task(insert_rows(3))
    stops = await read_stops(task)
    assert sorted(task.list_differences()) == sorted(stops) == ["checked", "locked", "named", "viewed"]
    assert read_copies() == before
    assert re.search(r"note.*drop the view", stops["viewed"])
    assert re.search(r"'email'.*mail", stops["named"])
    assert "checked_id_check" in stops["checked"]
    assert "ask for the privilege" in stops["locked"]
    assert task.sink.fetch_rows(STAGING)[0]["count"] <= len(stops), "failed loads pile up"

    async def has_released_log() -> bool:
        slots = "SELECT 1 FROM pg_replication_slots WHERE database = current_database()"
        return bool(task.source.fetch_rows(f"{slots} AND confirmed_flush_lsn >= '{written}'"))

    await wait_until(has_released_log, "the slot passes the changes of the stopped tables")

    task.sink.run("DROP VIEW report", "ALTER TABLE checked DROP CONSTRAINT checked_id_check")
    with pytest.raises(RunFailed, match="table locked is stopped"):
        await task.run_task("ALTER TABLE named RENAME mail TO email")
    assert task.list_differences() == [*await read_stops(task)] == ["locked"]
    task.sink.run("DROP FUNCTION refuse CASCADE", "DROP TABLE healthy")
    await task.run_task(insert_rows(4))
    assert (task.list_differences(), await read_stops(task)) == ([], {})
    await task.run_task(insert_rows(5))
    assert task.sink.fetch_rows(STAGING) == [{"count": 0}]


async def test_a_stop_does_not_repeat_what_a_webhook_has_got(task: Replication) -> None:
    received = list[tuple[str, int]]()

    async def receive_records(request: web.Request) -> web.Response:
        received.extend((record["_table"], record["id"]) for record in await request.json() if "id" in record)
        return web.Response()

    async def has_loaded() -> bool:
        changes = (await task.client.get_task("follow")).changes
        return changes is not None and changes.streaming == 2

    async def has_last_row() -> bool:
        return ("healthy", 2) in received and "named" in await read_stops(task)

    app = web.Application()
    app.router.add_post("/", receive_records)
    await task.change_source(CREATE.format("healthy") + CREATE.format("named"))
    async with TestServer(app, host="127.0.0.1") as server:
        sink = {"plugin": "http", "url": f"http://127.0.0.1:{server.port}/"}
        await task.client.submit(task.build_spec({"idle_timeout": "never"}, sink=sink, streams=NEEDS_EMAIL))
        await wait_until(has_loaded, "the first load", 180)
        await task.change_source("ALTER TABLE named RENAME email TO mail; INSERT INTO named VALUES (2)")
        stops = await wait_until(lambda: read_stops(task), "the stop", 180)
        assert f"on a: table named is stopped: {stops['named']}" in (await task.client.explain_task("follow")).reasons
        await task.change_source("INSERT INTO healthy VALUES (2)")
        await wait_until(has_last_row, "the other table", 180)
        await task.client.control_task("follow", "cancel")
    assert sorted(received) == [("healthy", 1), ("healthy", 2), ("named", 1)]


async def test_a_fault_of_the_whole_sink_stops_no_table_but_a_new_type_does(task: Replication) -> None:
    query = "SELECT id, note FROM {}"
    sink = {"plugin": "sql", "url": task.sink.url, "table": "{stream}", "on_delete": "keep"}
    await task.run_task("".join(map(CREATE.format, TABLES)), sink=sink)
    task.sink.run(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'closed'; END$$",
        "CREATE TRIGGER closed BEFORE UPDATE ON _collect._collect_positions EXECUTE FUNCTION refuse()",
    )
    with pytest.raises(RunFailed, match="closed"):
        await task.run_task("INSERT INTO healthy VALUES (7)")
    assert await read_stops(task) == {}
    task.sink.run("DROP FUNCTION refuse CASCADE")
    await task.run_task(insert_rows(2))
    run = (await task.client.get_task("follow")).run
    assert run is not None
    assert (task.list_differences(query), run.records.written) == ([], 1 + 2 * len(TABLES))

    with pytest.raises(RunFailed, match=r"widened is stopped: .*note.*--full-refresh --stream widened`"):
        await task.run_task("ALTER TABLE widened ALTER note TYPE bytea USING 'x'; INSERT INTO healthy VALUES (8)")
    assert task.list_differences(query) == ["widened"]
    await task.client.control_task("follow", "run", {"full_refresh": True, "streams": ["widened"]}, yes=True)
    await task.client.wait("follow", timeout=120)
    assert task.list_differences(query) == []


@pytest.mark.parametrize("loss", ["", "DELETE FROM named WHERE id = 1"])
async def test_a_dropped_copy_is_no_gap_and_hides_none(task: Replication, loss: str) -> None:
    await task.run_task("".join(map(CREATE.format, TABLES)) + insert_rows(2))
    task.sink.run("DROP TABLE checked", *filter(None, [loss]))
    if loss:
        with pytest.raises(RunFailed, match="published rows are missing: table 'named'"):
            await task.run_task(insert_rows(3))
    else:
        await task.run_task("DELETE FROM checked WHERE id <> 1")
        await task.run_task(insert_rows(3))
    assert task.list_differences() == (["named"] if loss else [])
