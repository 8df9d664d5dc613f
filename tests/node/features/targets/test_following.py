"""The changes of several databases in one mirror. Their ids overlap, and plain SELECTs judge."""

import asyncio
import sqlite3
import uuid
from contextlib import closing
from pathlib import Path
from typing import Any

import pymongo
import pytest

from node.core.protocol.jobs import JobReport, TaskPast
from node.execution.host.job_calls import ReplicationSlotsJob
from node.execution.host.loop import StopReason
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.features.targets.replication_slots import handle_slots
from node.job_catalog import handle_job
from node.services.alerts.change_lag import _find_target_lag
from state.facts import BoundNames
from tests.node.commands.copy.conftest import run_copy
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.features.targets.shops import Shops, shops
from tests.plugins.databases import ScratchDatabase
from tests.support.following import LOG, follow_source, wait_for
from tests.support.tenant_databases import Tenants, tenants
from tests.support.waiting import wait_until

__all__ = ["shops", "tenants"]
pytestmark = pytest.mark.slow


@pytest.fixture
def sink(shops: Shops, tenants: Tenants) -> ScratchDatabase:
    sink = ScratchDatabase(tenants.bases["a"].server)
    plugin = "postgresql-changes" if tenants.is_postgresql else "mysql-changes"
    shops.spec |= {
        "mode": "incremental",
        "source": {"plugin": plugin, "url": tenants.url, "idle_timeout": 0.1},
        "sink": [{"plugin": "sql", "url": sink.url, "table": "{stream}"}],
        "retry": {"delay": 0.1},
    }
    shops.write_list(**tenants.list_entries("ab"))
    return sink


@pytest.fixture
def past() -> TaskPast:
    """The names of the slots depend on it."""
    return TaskPast((uuid.uuid4().int % 10**12,), "")


@pytest.mark.parametrize(
    "tenants", [pytest.param("postgresql_logical", marks=pytest.mark.core), "mariadb"], indirect=True
)
async def test_a_change_touches_only_the_rows_of_its_target(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase, past: TaskPast
) -> None:
    await shops.run(past=past)
    tenants.change_tables("a", "DELETE FROM {} WHERE id = 2", "UPDATE {} SET id = 4 WHERE id = 3")
    tenants.change_tables("b", "TRUNCATE {}", "INSERT INTO {} VALUES (2, 'new')")
    shops.write_list(**tenants.list_entries("abc"), down="nowhere")
    assert (await shops.run("down", past=past)).succeeded == 3
    assert tenants.is_mirrored(sink, "abc")
    tenants.change_tables("a", "ALTER TABLE {} DROP COLUMN note")
    tenants.change_tables("b", "ALTER TABLE {} ADD COLUMN extra int DEFAULT 7")
    sink.run("UPDATE orders SET note = 'edited' WHERE _target = 'c'")
    await shops.run("down", past=past, target_resets={"c": 1})
    assert tenants.is_mirrored(sink, "abc")


@pytest.mark.parametrize("tenants", ["mariadb"], indirect=True)
async def test_a_changed_address_stops_its_target(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase, past: TaskPast
) -> None:
    """The databases of MySQL share one log, so the checkpoint would fit."""
    await shops.run(past=past)
    tenants.bases["b"] = tenants.bases["c"]
    shops.write_list(**tenants.list_entries("ab"))
    assert "--target b --full-refresh" in (await shops.run("b", past=past)).errors[0][1]
    await shops.run(past=past, targets=("b",), target_resets={"b": 1})
    assert tenants.is_mirrored(sink, "ab")


async def test_the_collections_of_mongodb_share_a_mirror(shops: Shops, mongodb: str) -> None:
    server, _, options = mongodb.partition("?")
    url = f"{server.rstrip('/')}/{{target.db}}?{options}"
    source = {"plugin": "mongodb-changes", "url": url, "collection": "orders", "idle_timeout": 0.1}
    shops.spec |= {"mode": "incremental", "source": source}
    shops.write_list(**(names := {name: uuid.uuid4().hex for name in "ab"}))
    with pymongo.MongoClient[Any](mongodb) as client:
        for name in names.values():
            client[name].orders.insert_many([{"_id": key, "id": key} for key in (1, 2)])
        await shops.run()
        client[names["a"]].orders.delete_one({"_id": 1})
        await shops.run()
    assert shops.read_copy() == "a2 b1 b2"


async def test_a_mask_holds_in_each_target(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase, past: TaskPast
) -> None:
    shops.spec["transform"] = [{"plugin": "fields", "mask": {"note": "redact"}}]
    names = (await shops.run_job(await shops.plan(past=past))).counts.names or BoundNames()
    tenants.bases["b"].run("ALTER TABLE orders RENAME note TO remark")
    tenants.change_tables("c", "ALTER TABLE {} ADD COLUMN copied text DEFAULT 'same'")
    tenants.change_tables("a", "DELETE FROM {} WHERE id = 2")
    shops.write_list(**tenants.list_entries("abc"))
    await shops.run("b", past=past, names=names)
    rows = sink.read_table("orders") + sink.read_table("events")
    assert (len(rows), "same" in repr(rows)) == (16, False)


async def test_a_list_that_cannot_be_followed_creates_no_slot(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase
) -> None:
    [setting] = sink.fetch_rows("SHOW max_wal_senders")
    for count, error in {65: "at most 64", int(setting["max_wal_senders"]) + 1: "free replication slot"}.items():
        shops.write_list(**{f"t{number}": tenants.bases["a"].name for number in range(count)})
        with pytest.raises(AssertionError, match=error):
            await shops.plan()
    assert tenants.list_slot_holders() == ""


async def test_a_run_without_an_end_follows_its_list(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase, past: TaskPast, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.targets.following.LIST_INTERVAL", 0.5)
    shops.spec["source"]["idle_timeout"] = "never"
    reports = list[JobReport]()
    job = JobRun(JobPlugins(await shops.plan(past=past, targets=("misspelt",)), shops.host), shops.host, reports.append)
    running = asyncio.create_task(job.run(handle_job))

    async def wait_for_mirror(names: str) -> None:
        async with asyncio.timeout(300):
            while not await asyncio.to_thread(tenants.is_mirrored, sink, names):
                await asyncio.sleep(0.5)

    try:
        await wait_for_mirror("ab")
        shops.write_list(**tenants.list_entries("ac"))
        await wait_for_mirror("abc")
        await wait_until(lambda: (totals := reports[-1].counts.targets) and totals.missing)
        tenants.change_tables("b", "DELETE FROM {} WHERE id = 2")
        shops.write_list(**tenants.list_entries("abc"))
        await wait_for_mirror("abc")
    finally:
        job.control.request_stop(StopReason.DRAIN)
        await running
    assert reports[-1].state == "stopped"


def test_a_command_follows_its_targets(tenants: Tenants, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_rows() -> dict[str, int]:
        with closing(sqlite3.connect("all.db", timeout=60)) as db:
            return dict(db.execute("SELECT _target, count(*) FROM orders GROUP BY 1"))

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    Path("list.csv").write_text(
        "id,db\n" + "".join(f"{name},{db}\n" for name, db in tenants.list_entries("ab").items())
    )
    arguments = (tenants.url, "all.db", "--targets", "list.csv")
    with follow_source(*arguments):
        tenants.change_tables("a", "DELETE FROM {} WHERE id = 2")
        wait_for(lambda: count_rows() == {"a": 2, "b": 3})
    assert "warning" not in LOG.read_text()
    wait_for(lambda: not tenants.list_slot_holders())
    tenants.change_tables("b", "DELETE FROM {} WHERE id = 1")
    with follow_source(*arguments, "--keep-slot", code=-9):
        assert count_rows() == {"a": 2, "b": 2}
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other host"))
    tenants.change_tables("b", "DELETE FROM {} WHERE id = 2")
    done = run_copy(*arguments, "--follow", "--keep-slot", "--set", "source.idle_timeout=0.1")
    assert (done.returncode, " 2 rows" in done.stdout + done.stderr) == (0, True), done.stderr
    assert (count_rows(), tenants.list_slot_holders()) == ({"a": 2, "b": 1}, "ab")


def test_a_new_container_accepts_what_was_held_back(
    tenants: Tenants, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy_changes(*options: str) -> str:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / uuid.uuid4().hex))
        follow = ("--targets=list.csv", "--follow", "--keep-slot", "--set=source.idle_timeout=0.1")
        mask = '--set=transform=[{"plugin": "fields", "mask": {"note": "redact"}}]'
        done = run_copy(tenants.url, "all.db", *follow, mask, *options)
        assert done.returncode == 0, done.stderr
        return done.stderr

    monkeypatch.chdir(tmp_path)
    base = tenants.bases["a"]
    Path("list.csv").write_text(f"id,db\na,{base.name}\n")
    copy_changes()
    base.run("ALTER TABLE orders ADD extra int DEFAULT 7", "INSERT INTO orders VALUES (4)")
    base.run("CREATE TABLE added (id int PRIMARY KEY)", "INSERT INTO added VALUES (1)")
    assert "held back" in copy_changes()
    base.run("INSERT INTO orders VALUES (5)")
    assert "earlier rows lack" in copy_changes("--accept-new")
    base.run("INSERT INTO orders VALUES (6)")
    assert "held back" not in copy_changes()
    with closing(sqlite3.connect("all.db")) as db:
        assert db.execute("SELECT extra FROM orders WHERE id > 4").fetchall() == [(7,), (7,)]
        assert db.execute("SELECT id FROM added").fetchall() == [(1,)]


@pytest.mark.usefixtures("sink")
async def test_a_missing_target_whose_slot_cannot_be_checked_raises_an_alert(shops: Shops, tenants: Tenants) -> None:
    shops.write_list(**tenants.list_entries("a"), down="nowhere")
    await shops.plan()
    shops.write_list(**tenants.list_entries("a"))
    slots = await handle_slots(JobPlugins(ReplicationSlotsJob(1, drops=False).to_job(await shops.plan()), shops.host))
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec(), name="orders")
    (symptom,) = _find_target_lag(harness.get_reader(task).live_task, slots, now_ms=harness.wall, limit=60)
    assert "the target down may still have a replication slot" in symptom.example.text


async def test_only_a_refresh_replaces_the_mirror_of_another_task(
    shops: Shops, tenants: Tenants, sink: ScratchDatabase, past: TaskPast
) -> None:
    shops.write_list(**tenants.list_entries("a"))
    await shops.run(past=past, generation=1)
    tenants.change_tables("a", "DELETE FROM {} WHERE id = 2")

    other = TaskPast((past.created_ms[0] + 1,), "other")
    assert "from another task" in (await shops.run("a", past=other)).errors[0][1]
    assert "from a later version" in (await shops.run("a", past=past)).errors[0][1]
    assert len(sink.read_table("orders")) == 3

    await shops.run(past=other, generation=1, replaces=True)
    assert tenants.is_mirrored(sink, "a")
