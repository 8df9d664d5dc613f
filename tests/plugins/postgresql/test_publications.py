"""Our publication never makes the application's statements fail. The server judges that, in each version."""

import re

import asyncpg
import pytest

from collect_node._plugin.changes import ChangeContext
from collect_node.plugin import Permanent
from plugins.postgresql.changes import PostgresqlChanges
from tests.plugins.databases import ScratchDatabase
from tests.plugins.postgresql.sources import open_source
from tests.support.servers import LOGICAL_SERVERS

pytestmark = [pytest.mark.core, pytest.mark.slow, pytest.mark.parametrize("server", LOGICAL_SERVERS)]

FULL = "ALTER TABLE t REPLICA IDENTITY FULL"
FULL_P1 = "ALTER TABLE p1 REPLICA IDENTITY FULL"
STORED = "g int GENERATED ALWAYS AS (id * 2) STORED"
VIRTUAL = STORED.replace("STORED", "VIRTUAL")
SPLIT = "PARTITION BY RANGE (id); CREATE TABLE p1 PARTITION OF t FOR VALUES FROM (0) TO (10)"
BY_INDEX = "CREATE UNIQUE INDEX i ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX i"
TABLES = {
    "plain": ("(id int PRIMARY KEY, n int)", ""),
    "full": (f"(id int, n int); {FULL}", ""),
    "generated beside the key": (f"(id int PRIMARY KEY, n int, {STORED})", ""),
    "partitioned": (f"(id int PRIMARY KEY, n int) {SPLIT}", ""),
    "keyless child": ("(id int PRIMARY KEY, n int); CREATE TABLE c () INHERITS (t); INSERT INTO c VALUES (2)", ""),
    "keyless": ("(id int, n int)", "all"),
    "nothing": ("(id int PRIMARY KEY, n int); ALTER TABLE t REPLICA IDENTITY NOTHING", "all"),
    "dropped index": (f"(id int NOT NULL, n int); {BY_INDEX}; DROP INDEX i", "all"),
    "deferrable": ("(id int PRIMARY KEY DEFERRABLE, n int)", "all"),
    "generated key": (f"(id int, n int, {STORED} PRIMARY KEY)", "older"),
    "keyless, generated": (f"(id int, n int, {STORED})", "all"),
    "full, generated": (f"(id int PRIMARY KEY, n int, {STORED}); {FULL}", ""),
    "full, virtual": (f"(id int, n int, {VIRTUAL}); {FULL}", "18"),
    "partitioned, full": (f"(id int, n int) {SPLIT}; {FULL}; ALTER TABLE p1 REPLICA IDENTITY FULL", "all"),
    "partitioned, index": (f"(id int NOT NULL, n int) {SPLIT}; {BY_INDEX}", "all"),
    "partitioned, deferrable": (f"(id int PRIMARY KEY DEFERRABLE, n int) {SPLIT}", "all"),
    "partition, nothing": (f"(id int PRIMARY KEY, n int) {SPLIT}; ALTER TABLE p1 REPLICA IDENTITY NOTHING", "all"),
    "partition, full": (f"(id int PRIMARY KEY, n int, {STORED}) {SPLIT}; ALTER TABLE p1 REPLICA IDENTITY FULL", ""),
    "partition, virtual": (f"(id int PRIMARY KEY, n int, {VIRTUAL}) {SPLIT}; {FULL_P1}", "18"),
}
"""The rest of `CREATE TABLE t`, and the versions that must refuse it."""
OWNER = "owner"


async def publish_table(source: PostgresqlChanges) -> str:
    """Let the source publish what it wants to follow, as a run does. Returns the problem of the table."""
    source._slot = source._name_slot(OWNER)
    async with source.borrow_connection() as db:
        if not await source._slot.has_publication(db):
            await source._slot.create_publication(db)
    return (await source.list_tables(lambda _: True, {}))["t"].problem


def run_script(base: ScratchDatabase, script: str) -> None:
    base.run(*filter(str.strip, script.split(";")))


def write_rows(base: ScratchDatabase, row: int) -> None:
    """Do what the application does: add a partition if the table has some, then insert, update and delete."""
    if base.fetch_rows("SELECT 1 FROM pg_partitioned_table"):
        base.run(f"CREATE TABLE p{row} PARTITION OF t FOR VALUES FROM ({row}) TO ({row + 10})")
    base.run(f"INSERT INTO t (id) VALUES (1), ({row})", "UPDATE t SET n = 1", "DELETE FROM t")


async def test_an_unsafe_table_is_refused_and_the_remedy_works(request: pytest.FixtureRequest, server: str) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    is_18 = "18" in server
    async with open_source(base, []) as source:
        for name, (definition, refused_by) in TABLES.items():
            if "VIRTUAL" in definition and not is_18:
                continue
            run_script(base, f"DROP TABLE IF EXISTS t CASCADE; CREATE TABLE t {definition}")
            problem = await publish_table(source)
            assert bool(problem) == (refused_by in ("all", "18" if is_18 else "older")), (name, problem)
            write_rows(base, 10)
            if problem:
                (remedy,) = re.findall("`(.*?)`", await publish_table(source))
                run_script(base, remedy)
                assert await publish_table(source) == "", (name, remedy)
            assert base.fetch_rows("SELECT tablename FROM pg_publication_tables") == [{"tablename": "t"}], name
            write_rows(base, 20)


async def test_a_late_creation_keeps_the_slot_and_the_publication_of_a_successor(
    request: pytest.FixtureRequest, server: str
) -> None:
    """A node finds no publication, is frozen, and goes on after another node has taken its task."""
    base = ScratchDatabase(request.getfixturevalue(server))
    base.run("CREATE TABLE t (id int PRIMARY KEY)")
    slots = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
    async with open_source(base, []) as source:
        await publish_table(source)
        slot = source._slot
        base.run(f"SELECT pg_create_logical_replication_slot('{slot.name}', 'pgoutput')")
        async with source.borrow_connection() as db:
            await slot.create_publication(db)
            assert base.fetch_rows("SELECT tablename FROM pg_publication_tables") == [{"tablename": "t"}]
            assert base.fetch_rows(slots) == [{"slot_name": slot.name}]
            base.run(f"DROP PUBLICATION {slot.publication}")
            await slot.create_publication(db)
            assert base.fetch_rows(slots) == []


async def test_a_table_that_becomes_unsafe_leaves_an_idle_publication(
    request: pytest.FixtureRequest, server: str
) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    migrations = ["ALTER TABLE t DROP CONSTRAINT t_pkey", "ALTER TABLE t REPLICA IDENTITY NOTHING"]
    if "18" in server:
        migrations.append(f"{FULL}, ADD {VIRTUAL}")
    alerts: list[str] = []
    async with open_source(base, alerts) as source:
        for migration in migrations:
            run_script(base, "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, n int)")
            await publish_table(source)
            await source.measure_slot(OWNER, "")
            assert not alerts
            base.run(migration)
            with pytest.raises(asyncpg.PostgresError, match="cannot update"):
                base.run("UPDATE t SET n = 1")
            await source.measure_slot(OWNER, "")
            write_rows(base, 10)
            assert "table t is no longer followed" in alerts.pop()


async def test_the_publication_of_an_administrator_is_checked(request: pytest.FixtureRequest, server: str) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    base.run(f"CREATE TABLE t (id int PRIMARY KEY, {STORED})")
    async with open_source(base, [], publication="p") as source:
        for scope, warns in (("ALL TABLES", True), ("TABLES IN SCHEMA public", True), ("TABLE t", False)):
            base.run("DROP PUBLICATION IF EXISTS p", f"CREATE PUBLICATION p FOR {scope}")
            assert ("created later" in str((await source.preview_changes(ChangeContext())).warnings)) == warns
        base.run("ALTER TABLE t ADD n int", "ALTER PUBLICATION p SET TABLE t (n)")
        with pytest.raises(Permanent, match="leaves out its key column id"):
            await source.preview_changes(ChangeContext())
