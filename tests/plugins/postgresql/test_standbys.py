"""Tasks follow a primary and its standby through a promotion. A plain SELECT on the new primary is the oracle."""

import asyncio
import contextlib
import copy
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node import RunFailed
from collect_node._plugin.changes import ChangeContext, ChangePosition, TableState
from collect_node.plugin import CollectContext, CollectRequest, Permanent, Retryable, ShardPlan
from plugins.postgresql.visibility import LoadSnapshot, TransactionSnapshot, wait_for_primary
from tests.plugins.databases import ScratchDatabase
from tests.plugins.postgresql.sources import open_source
from tests.scenarios.mesh import wait_until
from tests.support.postgresql_replication import Replication, connect, start_replication
from tests.support.servers import run_postgresql18

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHOP = """
CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t SELECT i, i FROM generate_series(1, 100) AS i;
CREATE TABLE keyless (n int); ALTER TABLE keyless REPLICA IDENTITY FULL; INSERT INTO keyless VALUES (1), (1);
CREATE PUBLICATION p FOR TABLE t, keyless"""
CHANGES = """
UPDATE t SET n = n + 1 WHERE id < 10; DELETE FROM t WHERE id = (SELECT min(id) FROM t);
INSERT INTO t SELECT max(id) + 1, 0 FROM t; INSERT INTO keyless SELECT count(*) FROM keyless"""
UNTOUCHED_ROW = "SELECT tableoid::int8, xmin::text FROM t WHERE id = 50"
"""A load would give it another version."""
CONTEXT = CollectContext(
    request=CollectRequest(task="", run=""), shard=ShardPlan(key="0"), changes=ChangeContext(owner="loading")
)


class Cluster:
    """A database on a primary and on its standby."""

    def __init__(self, primary: ScratchDatabase, standby: str) -> None:
        self.primary = primary
        self.standby = copy.copy(primary)
        self.standby.url = f"{standby}/{primary.name}"
        self.url = f"{primary.server},{self.standby.url.partition('@')[2]}"

    async def wait_for_standby(self) -> None:
        self.primary.run("SELECT pg_current_xact_id()")
        [row] = self.primary.fetch_rows("SELECT pg_log_standby_snapshot()::text AS lsn")
        replayed = f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{row['lsn']}'"
        await wait_until(lambda: asyncio.to_thread(self.standby.fetch_rows, replayed), "the standby")

    async def hold_catalog(self) -> None:
        """A standby refuses the copy of a slot that is older than all that it keeps. So give it an older slot."""
        await self.wait_for_standby()
        statement = "SELECT pg_create_logical_replication_slot('oldest', 'pgoutput')"
        await self._log_snapshots_during(asyncio.to_thread(self.standby.run, statement))
        # A new slot of the primary is as old as the standby's last feedback.
        [oldest] = self.standby.fetch_rows("SELECT catalog_xmin::text AS xid FROM pg_replication_slots")
        has_feedback = (
            "SELECT 1 FROM pg_replication_slots WHERE slot_name = 's' AND catalog_xmin IS NOT NULL "
            f"AND least(xmin::text::int8, catalog_xmin::text::int8) >= {oldest['xid']}"
        )
        await wait_until(lambda: asyncio.to_thread(self.primary.fetch_rows, has_feedback), "the feedback")

    async def sync_slots(self, *tasks: Replication) -> None:
        """Copy the slots of the tasks, and one more.

        The primary logs its open transactions every 15 seconds. If a slot begins at such a record, and one was open,
        the standby refuses the copy until the slot has moved on.
        """

        async def try_sync() -> bool:
            await self.wait_for_standby()
            self.standby.run("SELECT pg_sync_replication_slots()")
            if len(self.standby.fetch_rows("SELECT 1 FROM pg_replication_slots WHERE synced")) == len(tasks) + 1:
                return True
            for task in tasks:
                await task.run_task(CHANGES)
            return False

        await wait_until(try_sync, "the copies of the slots", 120)

    async def run_on_standby(self, task: Replication) -> None:
        url = f"{self.url}?target_session_attrs=prefer-standby"
        await self._log_snapshots_during(task.run_task(source={"url": url, "publication": "p"}))

    async def _log_snapshots_during(self, work: Coroutine[Any, Any, None]) -> None:
        """To create a slot, a standby needs such a record from its primary."""
        run = asyncio.create_task(work)
        while not (await asyncio.wait([run], timeout=0.3))[0]:
            await self.wait_for_standby()
        await run


def add_task(first: Replication, name: str) -> Replication:
    task = Replication(first.mesh, first.client, first.source, ScratchDatabase(first.sink.server))
    task.name = name
    return task


async def check_standby_waits_for_primary(cluster: Cluster) -> None:
    """A standby lists no open transactions, so a load must neither pass nor trust one that is older than others."""
    async with connect(cluster.primary) as writer, open_source(cluster.standby, []) as source:
        with pytest.raises(Permanent, match=r"must come from the primary; run `CREATE PUBLICATION"):
            await source.preview_changes(ChangeContext())
        await writer.execute("BEGIN")
        xid = int(await writer.fetchval("SELECT pg_current_xact_id()::text"))
        await cluster.wait_for_standby()
        async with source.borrow_connection() as db:
            load = LoadSnapshot(await TransactionSnapshot.read(db), end=200, replayed=100)
            assert [load.contains(lsn, xid) for lsn in (50, 150, 250)] == [True, None, False]
            waiting = asyncio.create_task(wait_for_primary(db))
            assert not (await asyncio.wait([waiting], timeout=0.3))[0]
            await writer.execute("COMMIT")
            await waiting


async def begin_load(database: ScratchDatabase) -> ChangePosition:
    """Return the position of a task that is in the middle of its first load."""
    async with open_source(database, []) as source:
        position = await source.open_log(CONTEXT, None)
        version = (await source.list_tables(lambda _: True, {}))["t"].version
    return replace(position, tables={"t": TableState(version=version, load="first", ranges=[[50, None]])})


async def check_load_starts_again(database: ScratchDatabase, position: ChangePosition) -> None:
    """Its pages may have had rows that the new primary never got. This server also waits for an absent standby."""
    database.run("ALTER SYSTEM SET synchronized_standby_slots = 'gone'", "SELECT pg_reload_conf()")
    is_set = "SELECT 1 WHERE current_setting('synchronized_standby_slots') <> ''"
    await wait_until(lambda: asyncio.to_thread(database.fetch_rows, is_set), "the new setting")
    alerts: list[str] = []
    async with open_source(database, alerts) as source:
        await source.open_log(CONTEXT, position)
        info = (await source.list_tables(lambda _: True, {"t": position.tables["t"].version}))["t"]
    assert "failed over while its rows were read" in str(info.reload)
    assert "the standby with the slot gone" in alerts[0]


@pytest.mark.campaign
async def test_tasks_continue_after_a_failover_unless_they_are_past_the_fork(
    postgresql18_logical: str, tmp_path: Path
) -> None:
    with contextlib.ExitStack() as old_primary, contextlib.ExitStack() as servers:
        primary = ScratchDatabase(old_primary.enter_context(run_postgresql18("-c", "autovacuum=off")))
        feedback = ("-c", "hot_standby_feedback=on", "-c", "wal_receiver_status_interval=1")
        standby = servers.enter_context(run_postgresql18(*feedback, primary=primary.server))
        cluster = Cluster(primary, standby)
        async with start_replication(postgresql18_logical, tmp_path) as follower:
            follower.source = primary
            reader, ahead = add_task(follower, "reader"), add_task(follower, "ahead")
            await follower.change_source(SHOP)
            await cluster.hold_catalog()
            await check_standby_waits_for_primary(cluster)
            for task in (follower, ahead):
                await task.run_task(source={"url": cluster.url})
            loading = await begin_load(primary)
            await cluster.sync_slots(follower, ahead)
            async with open_source(cluster.standby, [], publication="p") as source:
                with pytest.raises(Retryable, match="promote this server"):
                    await source.open_log(CONTEXT, loading)
            await cluster.run_on_standby(reader)
            assert cluster.standby.fetch_rows(
                "SELECT 1 FROM pg_replication_slots WHERE NOT synced AND slot_name ~ '^collect'"
            )
            untouched = [task.sink.fetch_rows(UNTOUCHED_ROW) for task in (follower, reader)]

            await follower.run_task(CHANGES)  # the copy of its slot is now behind
            await follower.change_source(CHANGES)
            await cluster.wait_for_standby()
            cluster.standby.run("SELECT pg_promote()")
            await ahead.run_task("INSERT INTO t VALUES (-1, -1)")
            await asyncio.to_thread(old_primary.close)
            for task in (follower, reader, ahead):
                task.source = cluster.standby

            await follower.change_source(CHANGES)
            await asyncio.gather(follower.run_task(), reader.run_task())
            assert follower.list_differences() == reader.list_differences() == []
            assert [task.sink.fetch_rows(UNTOUCHED_ROW) for task in (follower, reader)] == untouched
            with pytest.raises(RunFailed, match=r"had read the old primary up to .*--full-refresh"):
                await ahead.run_task()
            assert ahead.sink.fetch_rows("SELECT 1 FROM t WHERE id = -1")
            await ahead.client.run(ahead.name, full_refresh=True, timeout=120, yes=True)
            assert ahead.list_differences() == []
            await check_load_starts_again(cluster.standby, loading)
