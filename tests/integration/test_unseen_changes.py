"""Changes that PostgreSQL has left out of its log, while nobody looked at its catalogue, lead to a load."""

import re

import asyncpg
import pytest

from collect_node._plugin.faults import WAITING, Fault
from tests.integration.mirrors import follow_shop, job, mirror_into, node, root
from tests.integration.repeated_runs import Job, run_sqlite
from tests.node.running import RunningNode
from tests.plugins.databases import ScratchDatabase
from tests.support.servers import LOGICAL_SERVERS

__all__ = ["job", "node", "root"]
pytestmark = pytest.mark.slow
ROOT = "CREATE TABLE {} (id int PRIMARY KEY, v text) PARTITION BY RANGE (id)"


@pytest.fixture
def source(request: pytest.FixtureRequest) -> ScratchDatabase:
    return ScratchDatabase(request.getfixturevalue(getattr(request, "param", "postgresql_logical")))


def create_tables(source: ScratchDatabase, *names: str, value_type: str = "text") -> None:
    for name in names:
        source.run(f"CREATE TABLE {name} (id int PRIMARY KEY, v {value_type})", f"INSERT INTO {name} VALUES (1)")


async def list_loaded_tables(job: Job, source: ScratchDatabase, script: str) -> set[str]:
    """Run each statement in a transaction of its own, run the task, and compare all tables with their copies."""
    source.run(*script.split(";"))
    run = await job.run()
    assert (run.state, run.warnings) == ("succeeded", []), run.error
    path = job.root / f"{job.name}.db"
    for name in run_sqlite(path, "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT GLOB '_collect*'"):
        query = f"SELECT id FROM {name} ORDER BY id"
        assert run_sqlite(path, query) == [row["id"] for row in source.fetch_rows(query)], name
    return {*re.findall(r"table (\w+) is loaded again, because", " ".join(run.schema_changes))}


@pytest.mark.parametrize("source", LOGICAL_SERVERS, indirect=True)
async def test_a_table_that_was_unlogged_is_loaded_again(job: Job, source: ScratchDatabase) -> None:
    create_tables(source, "wide", "vacuumed", "emptied")
    create_tables(source, "narrow", value_type="int")
    source.run("CREATE PUBLICATION p FOR ALL TABLES")
    await job.submit(follow_shop(source) | {"publication": "p"}, mirror_into(job), mode="incremental")
    bulk_load = "ALTER TABLE {0} SET UNLOGGED; INSERT INTO {0} VALUES (2); ALTER TABLE {0} SET LOGGED; VACUUM FULL {0};"
    script = bulk_load.format("wide") + bulk_load.format("narrow") + "VACUUM FULL vacuumed; TRUNCATE emptied"
    script += "; UPDATE wide SET v = 'x'; DELETE FROM narrow WHERE id = 2"  # of rows that the copies lack
    assert await list_loaded_tables(job, source, script) == {"wide", "narrow"}


async def test_a_table_that_has_left_the_publication_is_loaded_again(job: Job, source: ScratchDatabase) -> None:
    create_tables(source, "moved", "stayed")
    source.run(
        "CREATE SCHEMA away", "CREATE SCHEMA other", ROOT.format("away.parent"),
        "CREATE TABLE other.part PARTITION OF away.parent DEFAULT", "ALTER TABLE other.part SET SCHEMA public",
        "CREATE PUBLICATION p FOR TABLES IN SCHEMA public",
    )  # fmt: skip
    options = {"publication": "p", "schema": "public"}
    await job.submit(follow_shop(source) | options, mirror_into(job), mode="incremental")
    script = """ALTER PUBLICATION p ADD TABLES IN SCHEMA other;
        ALTER TABLE moved SET SCHEMA away; INSERT INTO away.moved VALUES (2);
        ALTER TABLE away.moved SET SCHEMA public"""
    assert await list_loaded_tables(job, source, script) == {"moved"}
    script = """ALTER PUBLICATION p DROP TABLES IN SCHEMA public; INSERT INTO stayed VALUES (2);
        ALTER PUBLICATION p ADD TABLES IN SCHEMA public"""
    assert await list_loaded_tables(job, source, script) == {"moved", "stayed", "part"}


async def test_changes_behind_the_own_publication_lead_to_a_load(job: Job, source: ScratchDatabase) -> None:
    create_tables(source, "guest", "other")
    source.run(ROOT.format("host"), "CREATE TABLE part PARTITION OF host FOR VALUES FROM (10) TO (20)")
    await job.submit(follow_shop(source), mirror_into(job), mode="incremental")
    script = "INSERT INTO host VALUES (10); TRUNCATE host, other; INSERT INTO other VALUES (3)"
    assert await list_loaded_tables(job, source, script) == {"host"}
    script = """ALTER TABLE host ATTACH PARTITION guest FOR VALUES FROM (0) TO (10); INSERT INTO guest VALUES (2);
        ALTER TABLE host DETACH PARTITION guest"""
    assert await list_loaded_tables(job, source, script) == {"host", "guest"}
    script = "ALTER TABLE part SET UNLOGGED; INSERT INTO host VALUES (11); ALTER TABLE part SET LOGGED"
    assert await list_loaded_tables(job, source, script) == {"host"}
    [publication] = source.fetch_rows("SELECT pubname FROM pg_publication")
    alter = f"ALTER PUBLICATION {publication['pubname']} SET"
    script = f"{alter} (publish = 'insert'); DELETE FROM other; {alter} (publish = 'insert, update, delete, truncate')"
    assert await list_loaded_tables(job, source, script) == {"host", "guest", "other"}


async def test_a_locked_new_table_is_marked_as_waiting(job: Job, source: ScratchDatabase, node: RunningNode) -> None:
    """A migration waits for such a table, and ends for any other stopped one."""
    create_tables(source, "first")
    await job.submit(follow_shop(source), mirror_into(job), mode="incremental")
    create_tables(source, "locked")
    holder = await asyncpg.connect(source.url)
    try:
        await holder.execute("BEGIN; LOCK TABLE locked IN SHARE MODE")
        await job.run()
    finally:
        await holder.close()
    changes = (await job.client.get_task(job.name)).changes
    assert changes is not None
    assert [table.fault for table in changes.tables] == [Fault(cause=WAITING, host=node.name)]
