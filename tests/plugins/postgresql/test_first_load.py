"""The events of a first load add up to the table, or the user is told that they may not."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._plugin.changes import CHANGE, OLD_ROW, ChangeContext
from collect_node.plugin import CollectContext, CollectRequest, ShardPlan
from collect_node.plugin.testing import make_context
from plugins.postgresql.changes import PostgresqlChanges
from tests.plugins.databases import ScratchDatabase
from tests.support.servers import LOGICAL_SERVERS

pytestmark = [pytest.mark.core, pytest.mark.slow]

TABLES = {"keyed": "PRIMARY KEY", "keyless": "", "keyless2": ""}
END_SNAPSHOT = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
WHERE datname = current_database() AND application_name LIKE 'collect-node snapshot%'"""


class Consumer:
    """A reader of events that adds each new row and subtracts each old one. The tables change during its load."""

    def __init__(self, base: ScratchDatabase) -> None:
        self.base = base
        self.rows = {table: Counter[tuple[int, int]]() for table in TABLES}
        self.latest: dict[int, int] = {}
        self.alerts: list[str] = []

    async def read_events(self, *, resume: Any = None, stops: bool = False, fault: str = "", **task: bool) -> Any:
        """Return the last position. After the first page of `keyed`, it `stops` or runs the statement `fault`."""

        async def note_alert(text: str, **_: object) -> None:
            self.alerts.append(text)

        source = PostgresqlChanges()
        options = PostgresqlChanges.Options(url=self.base.url, idle_timeout=0.1)
        await source.initialize(replace(make_context(options), alert=note_alert))
        changes = replace(ChangeContext(owner=self.base.name, publishes=True, needs_old_rows=True), **task)
        request = CollectRequest(task="", run="")
        context = CollectContext(
            request=request, shard=ShardPlan(key="0"), changes=changes, resume=resume, batch_records=10
        )
        writes = 0
        batches: Any = source.collect(context)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(source.shutdown)
            async for batch in await stack.enter_async_context(contextlib.aclosing(batches)):
                for record in batch.records:
                    self._apply_event(batch.stream, record)
                if not batch.stream and (writes == 0 or (writes == 1 and self.latest)):
                    if writes and stops:
                        break
                    await asyncio.to_thread(self._change_tables, fault if writes else "")
                    writes += 1
        return batch.end

    def _change_tables(self, fault: str) -> None:
        self.base.run(*[fault] * bool(fault))
        for table in TABLES:
            self.base.run(
                f"UPDATE {table} SET n = n + 1",
                f"INSERT INTO {table} SELECT max(id) + 1, 0 FROM {table}",
                f"DELETE FROM {table} WHERE id = (SELECT max(id) - 1 FROM {table})",
            )

    def _apply_event(self, table: str, record: dict[str, Any]) -> None:
        latest = self.latest if table == "keyed" else {}
        if record[CHANGE] == "reload":
            self.rows[table].clear()
            latest.clear()
        if old := record.get(OLD_ROW):
            self.rows[table][old["id"], old["n"]] -= 1
            latest.pop(old["id"], None)
        if record[CHANGE] in ("read", "insert", "update"):
            self.rows[table][record["id"], record["n"]] += 1
            latest[record["id"]] = record["n"]

    def list_wrong_tables(self) -> list[str]:
        stored = {table: Counter((row["id"], row["n"]) for row in self.base.read_table(table)) for table in TABLES}
        assert self.latest == dict(stored["keyed"].keys())
        return [table for table in TABLES if self.rows[table] != stored[table]]


@pytest.fixture
def base(request: pytest.FixtureRequest) -> Iterator[ScratchDatabase]:
    base = ScratchDatabase(request.getfixturevalue(getattr(request, "param", "postgresql_logical")))
    for table, key in TABLES.items():
        base.run(
            f"CREATE TABLE {table} (id int {key}, n int)",
            f"ALTER TABLE {table} REPLICA IDENTITY FULL",
            f"INSERT INTO {table} SELECT generate_series(1, 60), 0",
        )
    yield base
    own = "database = current_database() AND NOT active"
    base.run(f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {own}")


@pytest.mark.parametrize("base", LOGICAL_SERVERS, indirect=True)
async def test_a_change_is_in_the_snapshot_or_is_an_event(base: ScratchDatabase) -> None:
    consumer = Consumer(base)
    for starts_over in (False, True):  # a full refresh keeps its slot
        await consumer.read_events(starts_over=starts_over)
        assert (consumer.list_wrong_tables(), consumer.alerts) == ([], [])
    assert len(base.fetch_rows("SELECT 1 FROM pg_replication_slots WHERE database = current_database()")) == 1


@pytest.mark.parametrize("fault", ["", END_SNAPSHOT], ids=["interrupted", "snapshot lost"])
async def test_an_overlap_is_reported(base: ScratchDatabase, fault: str) -> None:
    consumer = Consumer(base)
    await consumer.read_events(resume=None if fault else await consumer.read_events(stops=True), fault=fault)
    assert consumer.list_wrong_tables() == ["keyed"]
    assert [text.partition(",")[0] for text in consumer.alerts] == ["table keyed changed during its load"]


async def test_a_table_that_is_rewritten_during_the_load_loses_no_row(base: ScratchDatabase) -> None:
    """To the older snapshot, it looks empty."""
    consumer = Consumer(base)
    await consumer.read_events(fault="ALTER TABLE keyed ALTER n TYPE bigint")
    assert not consumer.list_wrong_tables() or consumer.alerts


async def test_a_mirror_gets_no_alert(base: ScratchDatabase) -> None:
    consumer = Consumer(base)
    await consumer.read_events(publishes=False, mirrors=True)
    assert not consumer.alerts
