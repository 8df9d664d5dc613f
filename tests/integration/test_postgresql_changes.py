"""Real nodes follow a real PostgreSQL server. A plain SELECT on both sides is the oracle."""

import asyncio
import contextlib
import json
import random
import sqlite3
import subprocess
import tempfile
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from collect_node import ProblemError, RunFailed
from node.execution.jobs.trial import Sample
from tests.plugins.databases import ScratchDatabase, query_file
from tests.scenarios.mesh import fetch_task, wait_for_records, wait_until
from tests.support.postgresql_replication import (
    ACCOUNTS,
    BANK,
    Replication,
    connect,
    count_rows,
    generate_transaction,
    start_replication,
)
from tests.support.restarts import Server
from tests.support.servers import LOGICAL_SERVERS, run_postgresql

pytestmark = [pytest.mark.processes, pytest.mark.slow]
on_each_version = pytest.mark.parametrize("server_name", LOGICAL_SERVERS)
TYPES = {
    "boolean": ["true"], "smallint": ["-32768"], "real": ["1.1", "NaN"], "double precision": ["1e-300", "-Infinity"],
    "numeric": ["1.10", "NaN"], "numeric(12,2)": ["-0.01"], "numeric(30,10)": ["1e19"], "money": ["-1234.5"],
    "char(4)": ["a"], "varchar(9)": ['é\\\n"'], "bytea": ["\\x00ff"], "date": ["0044-03-15 BC", "infinity"],
    "time": ["24:00", "01:02:03.5"], "timetz": ["01:02+03"], "timestamp": ["2024-01-31 01:02:03.000004"],
    "timestamptz": ["2024-01-31 01:02+05", "-infinity"], "interval": ["1 mon -2 days 00:00:01.5"],
    "uuid": ["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"], "json": ['{"b": 1.50, "a": null}', "null"], "jsonb": ["[1]"],
    "inet": ["10.0.0.1", "::1/64"], "bit(3)": ["101"], "int[]": ["{1,NULL}", "{{1},{2}}"], "text[]": ['{"a,b",""}'],
    "point": ["(1,2)"], "box[]": ["{(1,1),(0,0);(2,2),(1,1)}"], "int4range": ["[1,5)"], "mood": ["sad"],
}  # fmt: skip


@pytest.fixture
def server_name() -> str:
    return "postgresql_logical"


@pytest.fixture
def logical_server(request: pytest.FixtureRequest, server_name: str) -> str:
    return str(request.getfixturevalue(server_name))


@pytest.fixture
async def task(logical_server: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(logical_server, tmp_path) as replication:
        yield replication


@on_each_version
@pytest.mark.campaign("postgresql_logical")
async def test_values_from_the_log_equal_those_of_the_table(task: Replication) -> None:
    columns = ", ".join(f"c{index} {name}" for index, name in enumerate(TYPES))
    rows = [", ".join(f"'{values[min(n, len(values) - 1)]}'" for values in TYPES.values()) for n in range(2)]
    task.sink.run("CREATE TYPE mood AS ENUM ('sad')")
    await task.run_task(
        f"CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE t (id serial PRIMARY KEY, {columns}); "
        f"CREATE TABLE keyless ({columns}); ALTER TABLE keyless REPLICA IDENTITY FULL; "
        f"INSERT INTO keyless VALUES ({rows[0]}), ({rows[1]}), ({rows[1]}); INSERT INTO t VALUES (-1, {rows[0]})"
    )
    assert task.list_differences() == []
    await task.run_task(
        f"INSERT INTO t VALUES (DEFAULT, {rows[0]}), (DEFAULT, {rows[1]}); INSERT INTO t DEFAULT VALUES; "
        "UPDATE keyless SET c0 = false WHERE ctid <> (SELECT max(ctid) FROM keyless)"
    )
    assert task.list_differences() == []


async def test_duckdb_finds_rows_by_values_of_all_types(task: Replication) -> None:
    held = {name: [at for at in values if (name, at) != ("int[]", "{{1},{2}}")] for name, values in TYPES.items()}
    columns = ", ".join(f"c{index} {name}" for index, name in enumerate(held))
    rows = [", ".join(f"'{values[min(n, len(values) - 1)]}'" for values in held.values()) for n in range(2)]
    await task.run_task(
        f"CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE t ({columns}); ALTER TABLE t REPLICA IDENTITY FULL; "
        f"INSERT INTO t VALUES ({rows[0]}), ({rows[1]}), ({rows[1]})",
        sink={"plugin": "sql", "path": "m.duckdb", "table": "{stream}", "on_delete": "delete"},
    )
    await task.run_task("UPDATE t SET c0 = false WHERE ctid <> (SELECT max(ctid) FROM t)")
    copied = query_file(task.mesh.root / "m.duckdb", "SELECT c0, c16::text, c22 FROM t ORDER BY c0")
    assert copied == [(flag, "1 month -2 days 00:00:01.5", [1, None]) for flag in (False, False, True)]


@pytest.mark.parametrize("system", ["mariadb", "sqlite", "duckdb"])
@pytest.mark.campaign
async def test_other_databases_hold_a_mirror(task: Replication, request: pytest.FixtureRequest, system: str) -> None:
    other = ScratchDatabase(request.getfixturevalue(system)) if system == "mariadb" else None
    sink = {
        "plugin": "sql",
        "url": other.url if other else f"{system}:m.db",
        "table": "{stream}",
        "on_delete": "delete",
    }
    chance = random.Random(system)
    await task.run_task(BANK, sink=sink)
    for last in (
        "UPDATE accounts SET id = id + 1000 WHERE id % 3 = 0; UPDATE accounts SET balance = -balance",
        "ALTER TABLE accounts ADD kind int DEFAULT 7; TRUNCATE notes; INSERT INTO notes VALUES ('', 1)",
        "ALTER TABLE accounts DROP kind; ALTER TABLE visits ADD n int; ALTER TABLE notes ADD n int",
    ):
        await task.run_task("; ".join([*(generate_transaction(chance) for _ in range(150)), last]))
        for table in ("accounts", "notes", "visits"):
            if other:
                copied = count_rows(other, "SELECT * FROM {}", table)
            elif system == "duckdb":
                copied = Counter(query_file(task.mesh.root / "m.db", f"SELECT * FROM {table}"))
            else:
                with contextlib.closing(sqlite3.connect(task.mesh.root / "m.db")) as db:
                    copied = Counter(db.execute(f"SELECT * FROM {table}"))
            assert copied == count_rows(task.source, "SELECT * FROM {}", table), table


@on_each_version
@pytest.mark.campaign("postgresql18_logical")
async def test_changes_that_the_log_lacks_lead_to_a_load(task: Replication) -> None:
    names = ["added", "filled", "rewritten", "renamed", "swapped", "rekeyed", "emptied", "pingpong", "readded"]
    await task.run_task(
        "".join(f"CREATE TABLE {name} (id int PRIMARY KEY, v int);" for name in names)
        + "".join(f"INSERT INTO {name} VALUES (1, 1), (2, 2);" for name in names)
        + "CREATE TABLE split (id int PRIMARY KEY, v int) PARTITION BY RANGE (id);"
        "CREATE TABLE part1 PARTITION OF split FOR VALUES FROM (0) TO (10);"
        "CREATE TABLE part2 PARTITION OF split FOR VALUES FROM (10) TO (20); INSERT INTO split VALUES (1), (11)"
    )  # fmt: skip
    await task.run_task(
        "".join(f"UPDATE {name} SET v = 5 WHERE id = 1;" for name in names)
        + """
        ALTER TABLE added ADD w text; INSERT INTO added VALUES (3, 3, 'w');
        ALTER TABLE filled ADD w int DEFAULT 7;
        ALTER TABLE rewritten ALTER v TYPE int USING v * 10;
        ALTER TABLE renamed RENAME v TO w;
        DROP TABLE swapped; CREATE TABLE swapped (id int PRIMARY KEY, v int); INSERT INTO swapped VALUES (9, 9);
        ALTER TABLE rekeyed DROP CONSTRAINT rekeyed_pkey, ADD PRIMARY KEY (v); INSERT INTO rekeyed VALUES (1, 6);
        TRUNCATE emptied; INSERT INTO emptied VALUES (3, 3);
        ALTER TABLE pingpong RENAME v TO w; UPDATE pingpong SET w = 8; ALTER TABLE pingpong RENAME w TO v;
        ALTER TABLE readded ADD w int; UPDATE readded SET w = 1; ALTER TABLE readded DROP w, ADD w int;
        DROP TABLE part1; CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1)"""
    )
    assert task.list_differences("SELECT jsonb_strip_nulls(to_jsonb(t))::text FROM {} AS t") == []
    assert task.sink.fetch_rows("SELECT 1 FROM _collect._collect_tables WHERE staging <> ''") == []
    await task.run_task("ALTER TABLE later ADD note text")
    assert task.sink.read_table("later") == [{"id": 1, "note": None}]


@on_each_version
@pytest.mark.campaign("postgresql_logical")
async def test_changes_of_partitions_and_types_lead_to_a_load(task: Replication) -> None:
    names = ["filled", "reattached", "brief", "emptied"]
    await task.run_task(
        "".join(
            f"CREATE TABLE {name} (id int PRIMARY KEY, v int) PARTITION BY LIST (id);"
            f"CREATE TABLE part_{name} PARTITION OF {name} FOR VALUES IN (1); INSERT INTO {name} VALUES (1, 1);"
            for name in names
        )
        + """
        CREATE TYPE mood AS ENUM ('sad'); CREATE TYPE pair AS (a int); CREATE TYPE nest AS (moods mood[]);
        CREATE TABLE pairs (id int PRIMARY KEY, v pair); INSERT INTO pairs VALUES (1, '(1)');
        CREATE TABLE nests (id int PRIMARY KEY, v nest)"""
    )
    await task.run_task("""
        ALTER TABLE filled ADD w int DEFAULT 7; ALTER TABLE filled ALTER w DROP DEFAULT;
        ALTER TABLE reattached DETACH PARTITION part_reattached; UPDATE part_reattached SET v = 2;
        ALTER TABLE reattached ATTACH PARTITION part_reattached FOR VALUES IN (1);
        CREATE TABLE part1 PARTITION OF brief DEFAULT; INSERT INTO brief VALUES (2, 2); DROP TABLE part1;
        CREATE TABLE part2 PARTITION OF emptied DEFAULT; INSERT INTO emptied VALUES (2, 2); COMMIT; TRUNCATE part2;
        ALTER TYPE pair ADD ATTRIBUTE b int;
        ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'; INSERT INTO nests VALUES (1, '({blue})');
        ALTER TYPE mood RENAME VALUE 'blue' TO 'sad'""")
    assert task.list_differences() == []


async def test_rows_directly_follow_changes_of_their_table(task: Replication) -> None:
    await task.change_source("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)")
    await task.client.submit(task.build_spec({"idle_timeout": "never"}))
    for script in (
        "CREATE TABLE u (id int PRIMARY KEY, v date); INSERT INTO u VALUES (1, now())",
        "ALTER TABLE t ALTER v TYPE text; UPDATE t SET v = 'x'",
        "ALTER TABLE t RENAME TO w; ALTER TABLE u RENAME TO t; ALTER TABLE w RENAME TO u; UPDATE u SET v = 'y'",
    ):
        await task.change_source(script)
        await wait_until(lambda: asyncio.to_thread(lambda: not task.list_differences()), "equal tables", every=0.3)
    assert await task.client.list_errors("follow") == []


async def test_a_publication_that_has_omitted_changes_leads_to_a_load(task: Replication) -> None:
    script = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE PUBLICATION p FOR TABLE t"
    await task.run_task(script, {"publication": "p"})
    copy = task.sink.fetch_rows("SELECT xmin::text FROM t")
    await task.run_task("CREATE TABLE u (id int PRIMARY KEY); ALTER PUBLICATION p ADD TABLE u")
    assert task.sink.fetch_rows("SELECT xmin::text FROM t") == copy
    await task.run_task(
        "ALTER PUBLICATION p SET (publish = 'insert'); COMMIT; DELETE FROM t; COMMIT;"
        "ALTER PUBLICATION p SET (publish = 'insert, update, delete, truncate')"
    )
    assert task.list_differences() == []


async def test_a_dropped_table_gets_its_last_changes(task: Replication) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (id int PRIMARY KEY)")
    await task.run_task(
        "INSERT INTO t VALUES (1); DROP TABLE t; INSERT INTO u VALUES (2); ALTER TABLE u RENAME TO v; TRUNCATE v;"
        "ALTER TABLE v ALTER id TYPE bigint"  # so its copy cannot simply be renamed
    )
    assert [task.sink.read_table(name) for name in "tuv"] == [[{"id": 1}], [{"id": 2}], []]


async def test_a_dropped_column_leaves_a_copy_that_cannot_be_swapped(task: Replication) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int); INSERT INTO t VALUES (1, 2, 3, 4)")
    task.sink.run("ALTER TABLE t ADD own int", "UPDATE t SET own = 5", "CREATE VIEW v AS SELECT c FROM t")
    await task.run_task("ALTER TABLE t DROP a, DROP c; ALTER TABLE t RENAME b TO d")
    assert task.sink.read_table("t") == [{"id": 1, "c": None, "d": 3, "own": 5}]


async def test_all_schemas_are_followed(task: Replication) -> None:
    names = ("t", "sales.t", '"sales.t"', "late.t")
    create = "CREATE TABLE {0} (id int PRIMARY KEY, note text); INSERT INTO {0} VALUES (1, '{0}'), (2, '');"
    await task.run_task("CREATE SCHEMA sales;" + "".join(map(create.format, names[:3])))
    await task.run_task(
        f"CREATE SCHEMA late; {create.format('late.t')} UPDATE sales.t SET id = 3 WHERE id = 2; DELETE FROM t;"
        """ALTER TABLE sales.t ADD n int; INSERT INTO sales.t VALUES (4, '', 4); UPDATE "sales.t" SET note = 'x'"""
    )
    await task.run_task("INSERT INTO late.t VALUES (5); TRUNCATE sales.t; INSERT INTO sales.t VALUES (6)")
    for name in names:
        query = f"SELECT r::text FROM {name} AS r"
        assert count_rows(task.sink, query) == count_rows(task.source, query)
    inside = {**task.build_spec()["sink"], "url": task.source.url, "schema": "sales", "table": "copy_{stream}"}
    with pytest.raises(ProblemError, match="would write into the tables that the source follows"):
        await task.client.submit(task.build_spec(name="inside", sink=inside))


async def test_a_task_does_not_follow_its_own_tables(task: Replication) -> None:
    sink = {**task.build_spec()["sink"], "url": task.source.url}
    with pytest.raises(ProblemError, match="would write into the tables that the source follows"):
        await task.client.submit(task.build_spec(sink=sink))
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY)", sink={**sink, "table": "copy_{stream}"})
    await task.run_task("INSERT INTO t VALUES (1)")
    assert task.source.read_table("copy_t") == [{"id": 1}]
    assert task.source.fetch_rows("SELECT 1 FROM pg_tables WHERE tablename = 'copy_copy_t'") == []


async def test_a_copy_does_not_replace_its_own_tables(task: Replication) -> None:
    await task.change_source("CREATE TABLE t (id int PRIMARY KEY, name text); INSERT INTO t VALUES (1, 'secret')")
    spec = {
        "name": "copy",
        "source": {"plugin": "sql", "url": task.source.url, "schema": "public"},
        "transform": [{"plugin": "fields", "mask": {"name": "redact"}}],
        "sink": {"connection": "copy", "table": "{stream}", "mode": "upsert"},
    }
    await task.client.add_connection("copy", task.source.url)
    for path in ("/v1/tasks", "/v1/tasks/plan"):
        with pytest.raises(ProblemError, match="would write into the tables that the source reads"):
            await task.client.request("POST", path, dict, json=spec)
    await task.client.add_connection("copy", task.sink.url)
    await task.client.wait(await task.client.submit(spec), timeout=120)
    await task.client.add_connection("copy", task.source.url)
    with pytest.raises(RunFailed, match="would write into the tables that the source reads"):
        await task.client.run("copy", timeout=120)
    assert task.source.read_table("t") == [{"id": 1, "name": "secret"}]


@pytest.mark.campaign
async def test_a_running_task_gets_the_new_password(tmp_path: Path) -> None:
    """The source and the sink each open further connections while they run."""

    async def store_password(task: Replication, password: str) -> None:
        for name, base in (("source", task.source), ("sink", task.sink)):
            await task.client.add_connection(name, base.url.replace("postgres@", f"locked:{password}@"))

    async def is_equal(task: Replication) -> bool:
        assert (found := await task.client.get_task("follow")).state != "failed", found.reason
        return not task.list_differences()

    async def is_refused(task: Replication) -> bool:
        found = await task.client.get_task("follow")
        return "password authentication failed" in repr(found)

    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), "-c", "wal_level=logical") as server:
        async with start_replication(server, tmp_path) as task:
            await task.change_source("CREATE ROLE locked LOGIN SUPERUSER PASSWORD 'first-one'")
            await task.change_source("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (-1)")
            await store_password(task, "first-one")
            source = {"plugin": "postgresql-changes", "connection": "source", "idle_timeout": "never"}
            sink = {"connection": "sink", "table": "{stream}", "on_delete": "delete"}
            await task.client.submit({**task.build_spec(), "source": source, "sink": sink})
            await wait_until(lambda: is_equal(task), "the first load")
            for number, base in enumerate((task.sink, task.source)):
                task.source.run(f"ALTER ROLE locked PASSWORD 'password-{number}'")
                if base is task.sink:
                    await store_password(task, f"password-{number}")
                base.run(
                    "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'locked' "
                    "AND datname = current_database() AND backend_type = 'client backend'"
                )
                await task.change_source(
                    f"CREATE TABLE t{number} (id int PRIMARY KEY); INSERT INTO t VALUES ({number})"
                )
                if base is task.source:  # this time the operator is late
                    await wait_until(lambda: is_refused(task), "the refusal")
                    await store_password(task, f"password-{number}")
                await wait_until(lambda: is_equal(task), "the changes")


async def test_a_column_named_like_a_change_field_stops_its_table(task: Replication) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (id int PRIMARY KEY)")
    with pytest.raises(RunFailed, match="table t is stopped: its column _"):
        await task.run_task(
            "ALTER TABLE t ADD _unchanged text; INSERT INTO t VALUES (1, 'x'); INSERT INTO u VALUES (1)"
        )
    assert task.list_differences() == ["t"]


async def test_a_table_without_an_identity_is_refused_and_stays_writable(task: Replication) -> None:
    script = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE log (v int); INSERT INTO t VALUES (1)"
    with pytest.raises(RunFailed, match=r"ALTER TABLE public\.log REPLICA IDENTITY FULL"):
        await task.run_task(script)
    await task.change_source("INSERT INTO log VALUES (1); UPDATE log SET v = 2")
    assert task.list_differences() == ["log"]
    await task.run_task("ALTER TABLE log REPLICA IDENTITY FULL")
    assert task.list_differences() == []


@pytest.mark.parametrize(
    ("harm", "message"),
    [
        ("SELECT pg_drop_replication_slot(slot_name)", "was dropped"),
        ("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn())", "ahead of the sink"),
    ],
)
async def test_lost_changes_stop_the_task_until_a_refresh(task: Replication, harm: str, message: str) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    await task.change_source("DELETE FROM t WHERE id = 1")
    with pytest.raises(RunFailed, match=f"{message}.*--full-refresh"):
        await task.run_task(f"{harm} FROM pg_replication_slots WHERE database = current_database()")
    await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
    assert task.list_differences() == []


async def test_a_trial_creates_nothing_and_only_the_first_run_warns(task: Replication) -> None:
    await task.change_source(BANK)
    spec = task.build_spec({"table": "visits", "idle_timeout": "never"}, sink={"plugin": "jsonl", "path": "out"})
    sample = await task.client.request("POST", "/v1/tasks/try", Sample, body=json.dumps(spec).encode())
    assert len(sample.records) == 5
    assert "max_slot_wal_keep_size" in sample.warnings[0]
    assert "set a schedule" not in sample.note
    slots = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
    assert task.source.fetch_rows(f"{slots} UNION ALL SELECT pubname FROM pg_publication") == []
    for warns in (True, False):
        await task.run_task("", {"table": "visits"})
        assert ("max_slot_wal_keep_size" in str((await fetch_task(task.mesh.nodes[0], "follow")).warnings)) == warns


async def test_a_dropped_mirror_table_is_loaded_again(task: Replication) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    task.sink.run("DROP TABLE t")
    await task.run_task("INSERT INTO t VALUES (3)")
    assert task.list_differences() == []


@pytest.mark.campaign
async def test_a_transaction_larger_than_memory_arrives_whole(task: Replication) -> None:
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (0, 0)")
    await task.run_task(
        "INSERT INTO t SELECT n, n FROM generate_series(1, 130000) AS n; DELETE FROM t WHERE id % 1000 = 0; "
        "ALTER TABLE t ADD w int; UPDATE t SET w = 1 WHERE id < 10"
    )
    assert task.list_differences("SELECT count(*), sum(v), sum(w) FROM {}") == []
    assert len(task.sink.fetch_rows("SELECT DISTINCT age(xmin) / 20 FROM t")) <= 2  # savepoints have ids of their own


@pytest.mark.campaign
async def test_transforms_apply_to_deletes_and_to_rows_that_leave_a_filter(task: Replication) -> None:
    steps = [{"plugin": "fields", "where": "balance >= 100", "keep": ["id", "photo"], "rename": {"id": "n"}}]
    chance = random.Random(1)
    await task.run_task(BANK, streams={"accounts": {"transform": steps}, "visits": {"skip": True}})
    await task.run_task("; ".join(generate_transaction(chance) for _ in range(200)))
    expected = count_rows(task.source, "SELECT id, photo FROM accounts WHERE balance >= 100")
    assert count_rows(task.sink, "SELECT n, photo FROM accounts") == expected
    assert sorted(task.list_differences()) == ["accounts", "visits"]


@pytest.mark.parametrize(
    ("on_delete", "alive"), [("keep", "_change <> 'delete'"), ("soft_delete", "_deleted_at IS NULL")]
)
@pytest.mark.campaign
async def test_deleted_rows_can_stay(task: Replication, on_delete: str, alive: str) -> None:
    chance, query = random.Random(on_delete), "SELECT id, balance, photo FROM accounts"
    await task.run_task(BANK, {"tables": ["accounts"]}, sink={**task.build_spec()["sink"], "on_delete": on_delete})
    for last in ("", "DELETE FROM accounts WHERE id % 9 = 0; ALTER TABLE accounts ADD kind int DEFAULT 7"):
        await task.run_task("; ".join([*(generate_transaction(chance) for _ in range(150)), last]))
        assert count_rows(task.sink, f"{query} WHERE {alive}") == count_rows(task.source, query)
        assert len(task.sink.fetch_rows("SELECT 1 FROM accounts WHERE photo IS NOT NULL")) > ACCOUNTS


async def test_a_history_has_every_change_in_order(task: Replication) -> None:
    await task.run_task(BANK, {"table": "accounts", "initial_snapshot": False}, sink={"plugin": "jsonl", "path": "out"})
    await task.run_task(
        "UPDATE accounts SET balance = 1 WHERE id = 1; UPDATE accounts SET balance = 2 WHERE id = 1; "
        "UPDATE accounts SET id = 0 WHERE id = 2; TRUNCATE accounts"
    )
    rows = [
        json.loads(line)
        for file in sorted(task.mesh.root.glob("out/*.jsonl"))
        for line in file.read_text().splitlines()
    ]
    assert [(row["_change"], row.get("id"), row.get("balance"), row.get("_unchanged")) for row in rows] == [
        ("update", 1, 1, ["photo"]), ("update", 1, 2, ["photo"]), ("delete", 2, None, None), ("insert", 0, 100, None),
        ("truncate", None, None, None),
    ]  # fmt: skip


@pytest.mark.campaign
async def test_an_sql_history_takes_a_large_transaction(task: Replication) -> None:
    sink = {"plugin": "sql", "url": task.sink.url, "table": "{stream}", "mode": "append"}
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (LIKE t INCLUDING ALL)", sink=sink)
    await task.run_task("INSERT INTO t SELECT generate_series(1, 60000); INSERT INTO u VALUES (1); DELETE FROM u")
    assert task.list_differences("SELECT count(*), sum(id) FROM {}") == ["u"]
    assert task.sink.fetch_rows("SELECT _change FROM u") == [{"_change": "insert"}, {"_change": "delete"}]


async def test_an_sql_history_continues_after_a_change_of_type(task: Replication) -> None:
    sink = {"plugin": "sql", "url": task.sink.url, "table": "{stream}", "mode": "append"}
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)", sink=sink)
    with pytest.raises(RunFailed, match=r"table t: .* Rename that column in the sink"):
        await task.run_task("ALTER TABLE t ALTER v TYPE text USING 'x'")
    task.sink.run("ALTER TABLE t RENAME v TO old")
    await task.run_task()
    assert count_rows(task.sink, "SELECT old, v FROM t WHERE id = 1") == {(1, None): 1, (None, "x"): 1}


async def test_a_misspelt_table_in_streams_stops_the_run(task: Replication) -> None:
    with pytest.raises(RunFailed, match="did you mean accounts"):
        await task.run_task(BANK, streams={"acounts": {"skip": True}})
    assert task.sink.read_table("accounts") == []


async def test_a_mirror_with_foreign_keys_and_a_refused_row(task: Replication) -> None:
    tables = (
        "CREATE TABLE z (id int PRIMARY KEY, v int); CREATE TABLE a (id int PRIMARY KEY, z int REFERENCES z, v int);"
    )
    task.sink.run(*tables.split(";")[:-1], "ALTER TABLE a ADD CHECK (v > 0)")
    await task.run_task(f"{tables} INSERT INTO z VALUES (0, 0); INSERT INTO a VALUES (0, 0, 1)")
    await task.run_task(
        "UPDATE a SET v = 2; INSERT INTO z SELECT generate_series(1, 1500); INSERT INTO a SELECT id + 1, id, 1 FROM z"
    )
    await task.run_task("UPDATE a SET z = 1 WHERE z = 0; DELETE FROM a WHERE z > 1; DELETE FROM z WHERE id <> 1")
    await task.run_task("TRUNCATE z, a; INSERT INTO z VALUES (7, 7); INSERT INTO a VALUES (7, 7, 7)")
    assert task.list_differences() == []
    with pytest.raises(RunFailed, match="1 dead letter"):
        await task.run_task("INSERT INTO a VALUES (8, 7, -1), (9, 7, 1)")
    assert count_rows(task.sink, "SELECT id FROM a") == {(7,): 1, (9,): 1}


@pytest.mark.campaign
async def test_a_load_resumes_and_the_server_restarts(tmp_path: Path) -> None:
    chance = random.Random(3)
    with tempfile.TemporaryDirectory() as folder, Server(folder, run_postgresql, "-c", "wal_level=logical") as server:
        async with start_replication(server.url, tmp_path) as task:
            await task.change_source(BANK)
            await task.client.submit(task.build_spec(limits={"rate": 4000}))
            await wait_for_records(task.mesh.nodes[0], "follow", 4000)
            await task.change_source("; ".join(generate_transaction(chance) for _ in range(100)))
            await asyncio.to_thread(server.restart)
            await task.change_source("UPDATE notes SET id = -id WHERE id % 50 = 1")
            await task.client.wait("follow", timeout=180)
            await task.client.run("follow", timeout=120)
            assert task.list_differences() == []


@pytest.mark.campaign
async def test_a_server_that_was_restored_from_its_files_is_noticed(postgresql: str, tmp_path: Path) -> None:
    def restart_after(command: str) -> None:
        server.close()
        subprocess.run(["sh", "-c", command], cwd=folder, check=True)
        server.start()

    with tempfile.TemporaryDirectory() as folder, Server(folder, run_postgresql, "-c", "wal_level=logical") as server:
        async with start_replication(server.url, tmp_path) as task:
            task.sink = ScratchDatabase(postgresql)
            await task.run_task("CREATE TABLE t (id int PRIMARY KEY)")
            await task.run_task("INSERT INTO t VALUES (-1)")
            await asyncio.to_thread(restart_after, "cp -a data backup")
            await task.run_task("INSERT INTO t VALUES (0)")
            await asyncio.to_thread(restart_after, "rm -r data; mv backup data")
            await task.change_source("INSERT INTO t SELECT generate_series(1, 20000)")
            for _ in range(2):
                with pytest.raises(RunFailed, match=r"the log differs.*--full-refresh"):
                    await task.run_task()
            await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
            assert task.list_differences() == []


async def test_a_new_table_waits_for_a_transaction_that_was_open_before(task: Replication) -> None:
    await task.change_source("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (v int PRIMARY KEY)")
    await task.run_task(source={"exclude": ["u"]})
    async with connect(task.source) as writer:
        await writer.execute("BEGIN; INSERT INTO u VALUES (1)")
        await task.client.apply(task.build_spec())
        run = asyncio.create_task(task.run_task("INSERT INTO t VALUES (1)"))
        await wait_until(lambda: asyncio.to_thread(task.sink.read_table, "t"), "the change of the other table")
        await writer.execute("INSERT INTO u VALUES (2); COMMIT")
        await run
    await task.run_task("INSERT INTO u VALUES (3)")
    assert task.list_differences() == []
