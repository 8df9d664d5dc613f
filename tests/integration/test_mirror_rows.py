"""A mirror deletes no row of somebody else unasked, and is loaded again if somebody has emptied it.

Each copy is read and changed with its own client.
"""

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import bson
import pyarrow as pa
import pymongo
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import DeltaError

from collect_node import ProblemError, Unconfirmed
from tests.integration.mirrors import follow_shop, job, mirror_into, node, root
from tests.integration.repeated_runs import Job, build_target, run_duckdb, run_sqlite
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until

__all__ = ["job", "node", "root"]


pytestmark = pytest.mark.slow
RETYPE = "ALTER TABLE orders ALTER n TYPE bigint"


@pytest.fixture
def shop(postgresql_logical: str) -> ScratchDatabase:
    base = ScratchDatabase(postgresql_logical)
    base.run("CREATE TABLE orders (id int PRIMARY KEY, n int)", "INSERT INTO orders VALUES (1, 1), (2, 2), (3, 3)")
    return base


def query_mirror(job: Job, statement: str = "SELECT id FROM orders ORDER BY id") -> list[Any]:
    return run_sqlite(job.root / f"{job.name}.db", statement)


def add_row(sink: dict[str, Any], root: Path) -> None:
    if sink["plugin"] == "mongodb":
        with pymongo.MongoClient[dict[str, Any]](sink["url"]) as client:
            client.get_default_database().orders.insert_one({"id": 99})
    elif sink["plugin"] == "delta":
        schema = pa.schema([pa.field("id", pa.int32(), nullable=False), pa.field("n", pa.int32())])
        write_deltalake(root / sink["path"], pa.Table.from_pylist([{"id": 99}], schema), mode="append")
    elif sink["plugin"] == "sql":
        run_duckdb(root / sink["path"], "INSERT INTO orders VALUES (99, 0)")
    else:
        run_sqlite(root / sink["url"].rpartition("/")[2], "INSERT INTO orders VALUES (99, 0)")


def empty_copy(sink: dict[str, Any], root: Path) -> None:
    if sink["plugin"] == "mongodb":
        with pymongo.MongoClient[dict[str, Any]](sink["url"]) as client:
            client.get_default_database().orders.delete_many({})
    elif sink["plugin"] == "delta":
        DeltaTable(root / sink["path"]).delete()
    elif sink["plugin"] == "sql":
        run_sqlite(root / sink["path"], "DELETE FROM orders")
    else:
        run_sqlite(root / sink["url"].rpartition("/")[2], "DROP TABLE orders")


async def test_a_truncate_spares_added_rows(job: Job, shop: ScratchDatabase) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    query_mirror(job, "INSERT INTO orders VALUES (99, 0)")
    shop.run("INSERT INTO orders VALUES (4, 4)", "TRUNCATE orders", "INSERT INTO orders VALUES (5, 5)")
    assert "TRUNCATE, but that would delete the rows that somebody else" in str((await job.run()).error)
    assert query_mirror(job) == [1, 2, 3, 4, 99]
    query_mirror(job, "DELETE FROM orders WHERE id = 99")
    assert (await job.run()).state == "succeeded"
    assert query_mirror(job) == [5]


async def test_changes_during_a_load_do_not_hide_added_rows(job: Job, shop: ScratchDatabase) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    query_mirror(job, "INSERT INTO orders VALUES (99, 0)")
    shop.run("ALTER TABLE orders ADD share float DEFAULT random()", "UPDATE orders SET n = 0")
    assert "added to its copy, 1 in all" in str((await job.run()).error)
    assert query_mirror(job) == [1, 2, 3, 99]


async def test_a_dropped_column_spares_added_rows(job: Job, shop: ScratchDatabase) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    query_mirror(job, "INSERT INTO orders VALUES (99, 7)")
    shop.run("ALTER TABLE orders DROP n")
    assert "added to its copy, 1 in all" in str((await job.run()).error)
    assert query_mirror(job, "SELECT n FROM orders ORDER BY id") == [1, 2, 3, 7]
    query_mirror(job, "DELETE FROM orders WHERE id = 99")
    assert (await job.run()).state == "succeeded"
    assert query_mirror(job, "SELECT name FROM pragma_table_info('orders')") == ["id"]


@pytest.mark.parametrize("change", ["ADD note text", "ADD note text DEFAULT 'new'", "RENAME n TO note"])
async def test_a_new_column_spares_the_values_of_an_added_one(job: Job, shop: ScratchDatabase, change: str) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    query_mirror(job, "ALTER TABLE orders ADD note TEXT")
    query_mirror(job, "UPDATE orders SET note = 'mine'")
    shop.run(f"ALTER TABLE orders {change}", "UPDATE orders SET note = note WHERE id = 1")
    assert "rename that column there" in str((await job.run()).error)
    query_mirror(job, "ALTER TABLE orders RENAME note TO remark")
    assert (await job.run()).state == "succeeded"
    assert query_mirror(job, "SELECT remark FROM orders") == ["mine"] * 3
    assert query_mirror(job, "SELECT note FROM orders ORDER BY id") == [
        row["note"] for row in sorted(shop.read_table("orders"), key=lambda row: row["id"])
    ]


async def test_a_reload_keeps_the_values_of_an_added_column_or_waits(job: Job, shop: ScratchDatabase) -> None:
    copy = ScratchDatabase(shop.url.rpartition("/")[0])
    await job.submit(follow_shop(shop), {"plugin": "sql", "url": copy.url, "table": "{stream}"}, mode="incremental")
    copy.run("ALTER TABLE orders ADD note text", "UPDATE orders SET note = 'mine'")
    shop.run("ALTER TABLE orders ADD share float DEFAULT random()")
    assert (await job.run()).state == "succeeded"
    shop.run("ALTER TABLE orders ALTER id TYPE bigint")
    assert "that somebody has stored in note" in str((await job.run()).error)
    assert [row["note"] for row in copy.read_table("orders")] == ["mine"] * 3
    copy.run("UPDATE orders SET note = NULL")
    assert (await job.run()).state == "succeeded"


async def test_a_fault_at_the_commit_of_sqlalchemy_stops_one_table(job: Job, shop: ScratchDatabase) -> None:
    shop.run("CREATE TABLE tags (id int PRIMARY KEY)", "INSERT INTO tags VALUES (1)")
    query_mirror(job, "VACUUM")
    sink = {"plugin": "sqlalchemy", "url": f"sqlite:///{job.name}.db", "table": "{stream}"}
    await job.submit(follow_shop(shop), sink, mode="incremental")
    query_mirror(job, "CREATE TRIGGER closed BEFORE DELETE ON tags BEGIN SELECT RAISE(ABORT, 'closed'); END")
    shop.run("BEGIN", "INSERT INTO orders VALUES (4, 4)", "TRUNCATE tags", "COMMIT")
    assert "tags is stopped" in str((await job.run()).error)
    assert (query_mirror(job), query_mirror(job, "SELECT id FROM tags")) == ([1, 2, 3, 4], [1])


async def test_several_tables_cannot_share_one_mirror(job: Job, shop: ScratchDatabase) -> None:
    with pytest.raises(ProblemError, match="several tables in one"):
        await job.submit(follow_shop(shop), mirror_into(job) | {"table": "t"}, mode="incremental", combine_streams=True)
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental", combine_streams=True)
    assert query_mirror(job) == [1, 2, 3]


async def test_a_running_task_loads_an_emptied_copy_again(
    job: Job, shop: ScratchDatabase, request: pytest.FixtureRequest
) -> None:
    """The tasks run at the same time, because each checks its copy only every ten seconds."""
    targets = [build_target(kind, job.root, request) for kind in ("sqlite", "sqlalchemy", "mongodb", "delta")]
    targets[0].sink["on_delete"] = "keep"
    names = [job.name, *(f"{job.name}-{index}" for index in range(1, len(targets)))]
    source = follow_shop(shop, 600) | {"table": "orders"}

    async def wait_for_ids(ids: list[int]) -> None:
        async def has_ids() -> bool:
            with contextlib.suppress(sqlite3.OperationalError, DeltaError, OSError):  # the table may be missing
                return all(target.read_ids() == ids for target in targets)
            return False

        await wait_until(has_ids, f"the rows {ids}", within=120, every=0.2)

    async with contextlib.AsyncExitStack() as stack:
        for name, target in zip(names, targets, strict=True):
            await job.client.submit_task({"name": name, "mode": "incremental", "source": source, "sink": target.sink})
            if name != job.name:
                stack.push_async_callback(job.client.delete_task, name, yes=True)
        await wait_for_ids([1, 2, 3])
        shop.run("INSERT INTO orders VALUES (4, 4)")
        await wait_for_ids([1, 2, 3, 4])
        for target in targets:
            empty_copy(target.sink, job.root)
        await wait_for_ids([1, 2, 3, 4])


async def test_a_copy_that_the_task_or_an_erasure_has_emptied_stays_empty(job: Job, shop: ScratchDatabase) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    for statement in ("DELETE FROM orders", "INSERT INTO orders VALUES (7, 7)"):
        shop.run(statement)
        assert not (await job.run()).schema_changes
    await job.client.erase_records("n", ["7"], task=job.name, yes=True)
    run = await job.run()
    assert (run.state, run.schema_changes, query_mirror(job)) == ("succeeded", [], [])


async def test_a_load_that_would_delete_added_rows_needs_a_confirmation(job: Job, shop: ScratchDatabase) -> None:
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental")
    shop.run("TRUNCATE orders", "INSERT INTO orders SELECT i, i FROM generate_series(1, 5) i")
    shop.run("DELETE FROM orders WHERE id = 1", "UPDATE orders SET id = 6 WHERE id = 2", "UPDATE orders SET n = 0")
    await job.run()
    query_mirror(job, "INSERT INTO orders VALUES (99, 0)")
    for request in ({"full_refresh": True}, {"streams": ["orders"], "full_refresh": True}):
        with pytest.raises(Unconfirmed, match="somebody else"):
            await job.run(**request)
    shop.run(RETYPE)
    for _ in range(2):
        assert "added to its copy, 1 in all" in str((await job.run()).error)
    assert query_mirror(job) == [3, 4, 5, 6, 99]
    query_mirror(job, "DELETE FROM orders WHERE id = 99")
    shop.run("DELETE FROM orders WHERE id = 3")
    assert (await job.run()).state == "succeeded"
    query_mirror(job, "INSERT INTO orders VALUES (98, 0)")
    await job.client.control_task(job.name, "run", {"full_refresh": True, "streams": ["orders"]}, yes=True)

    async def is_replaced() -> bool:
        return query_mirror(job) == [4, 5, 6]

    await wait_until(is_replaced, "the confirmed refresh", within=120, every=0.05)


async def test_a_filtered_mirror_stops_before_it_deletes_added_rows(job: Job, shop: ScratchDatabase) -> None:
    steps = [{"plugin": "fields", "where": "n > 1"}]
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental", transform=steps)
    query_mirror(job, "INSERT INTO orders VALUES (99, 0)")
    with pytest.raises(Unconfirmed, match="somebody else"):
        await job.run(full_refresh=True)
    shop.run(RETYPE)
    for _ in range(2):
        assert "added to its copy, at least 1" in str((await job.run()).error)
    assert 99 in query_mirror(job)

    spec = (await job.client.get_task(job.name)).spec
    await job.client.replace_task(job.name, {**spec, "expect": {"dismiss": "foreign-rows"}})
    assert (await job.run()).state == "succeeded"
    assert 99 not in query_mirror(job)


async def test_a_row_that_has_entered_the_filter_is_no_added_row(job: Job, shop: ScratchDatabase) -> None:
    steps = [{"plugin": "fields", "where": "n > 1"}]
    await job.submit(follow_shop(shop), mirror_into(job), mode="incremental", transform=steps)
    shop.run("UPDATE orders SET n = 5")
    await job.run()
    shop.run("TRUNCATE orders")
    assert ((await job.run()).state, query_mirror(job)) == ("succeeded", [])


async def test_rows_that_a_running_task_has_just_written_are_its_own(job: Job, shop: ScratchDatabase) -> None:
    spec = {"name": job.name, "mode": "incremental", "source": follow_shop(shop, 600), "sink": mirror_into(job)}
    await job.client.submit_task(spec)

    async def has_streamed() -> bool:
        shop.run("INSERT INTO orders SELECT max(id) + 1, 0 FROM orders")
        changes = (await job.client.get_task(job.name)).changes
        return bool(changes and changes.streaming and len(query_mirror(job)) > 20)

    await wait_until(has_streamed, "streamed rows", within=120, every=0.05)
    shop.run("INSERT INTO orders SELECT max(id) + 1, 0 FROM orders")
    await job.client.control_task(job.name, "run", {"full_refresh": True})


@pytest.mark.parametrize("kind", ["duckdb", "sqlalchemy", "mongodb", "delta"])
async def test_each_kind_of_sink_counts_its_mirror(
    job: Job, shop: ScratchDatabase, kind: str, request: pytest.FixtureRequest
) -> None:
    target = build_target(kind, job.root, request)
    await job.submit(follow_shop(shop) | {"table": "orders"}, target.sink, mode="incremental")
    shop.run("INSERT INTO orders VALUES (4, 4), (5, 5)", "DELETE FROM orders WHERE id = 1")
    await job.run()
    assert not (await job.run(full_refresh=True)).warnings
    add_row(target.sink, job.root)
    shop.run(RETYPE)
    assert "added to its copy, 1 in all" in str((await job.run()).error)
    assert target.read_ids() == [2, 3, 4, 5, 99]


@pytest.mark.parametrize("on_delete", ["delete", "keep"])
@pytest.mark.campaign("keep")
async def test_a_key_may_pass_from_one_document_to_another(job: Job, mongodb: str, on_delete: str) -> None:
    with pymongo.MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        orders = client[job.name].create_collection("orders", changeStreamPreAndPostImages={"enabled": True})
        copy = client[f"{job.name}_copy"].orders
        orders.insert_many([{"code": code} for code in "abc"])
        source = {"plugin": "mongodb-changes", "url": f"{mongodb}/{job.name}", "idle_timeout": 0.05}
        sink = {"plugin": "mongodb", "url": f"{mongodb}/{job.name}_copy", "collection": "{stream}"}
        await job.submit(source, sink | {"key": ["code"], "on_delete": on_delete}, mode="incremental")
        orders.update_one({"code": "a"}, {"$set": {"code": "d"}})
        orders.delete_one({"code": "b"})
        orders.insert_many([{"code": code} for code in "ab"])
        run = await job.run()
        assert run.state == "succeeded", run.error

        def read_copy() -> dict[str, bson.ObjectId]:
            return {document["code"]: document["_source_id"] for document in copy.find()}

        expected = {document["code"]: document["_id"] for document in orders.find()}
        assert read_copy() == expected
        assert (await job.client.diff(job.name)).state == "equal"
        copy.update_one({"code": "c"}, {"$set": {"_source_id": 0}})
        await job.client.diff(job.name, repair=True, yes=True)
        assert read_copy() == expected
