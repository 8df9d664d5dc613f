"""`collect copy --follow` and `collect try` on a real PostgreSQL server, judged by psql."""

import contextlib
import json
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import tomllib
import uuid
from pathlib import Path

import pyarrow as pa
import pymongo
import pytest
from deltalake import DeltaTable, write_deltalake

import collect_node
from tests.node.commands.copy.conftest import COMMAND, run_copy
from tests.plugins.databases import ScratchDatabase, query_file
from tests.plugins.files.parquet_runs import query_duckdb
from tests.plugins.lakes.formats import FORMATS
from tests.support.duckdb_locks import open_as_analyst
from tests.support.following import CHANGES, LEFT, LOG, OUTPUT, SHOP, follow_source, is_equal, wait_for
from tests.support.psql import ROWS, create_database, run_psql


def test_a_mirror_follows_until_ctrl_c_and_leaves_nothing(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, SHOP)
    mirror = create_database(postgresql_logical, "CREATE TABLE tags (id int PRIMARY KEY); INSERT INTO tags VALUES (77)")
    refused = run_copy(shop, mirror, "--follow")
    assert (refused.returncode, "--yes" in refused.stderr, run_psql(shop, LEFT)) == (2, True, [])
    with follow_source(shop, mirror, "--yes"):
        assert is_equal(shop, mirror)
        assert run_psql(mirror, "TABLE tags") == ["1"]
        run_psql(shop, CHANGES)
        wait_for(lambda: is_equal(shop, mirror))
    assert "The first load is done: 3,001 rows" in LOG.read_text()
    assert "Followed 2 tables" in LOG.read_text()
    assert run_psql(shop, LEFT) == []
    run_psql(shop, CHANGES)
    with follow_source(shop, mirror, code=-signal.SIGKILL):
        assert is_equal(shop, mirror)
    run_psql(shop, CHANGES)
    with follow_source(shop, mirror, code=3):
        assert is_equal(shop, mirror)
        run_psql(shop, "ALTER TABLE tags DROP CONSTRAINT tags_pkey")
        wait_for(lambda: "Stopped tags" in LOG.read_text())
        assert "REPLICA IDENTITY FULL" in LOG.read_text()
    assert "tags is stopped" in LOG.read_text()
    assert run_psql(shop, LEFT) == []


def test_a_database_without_tables_is_refused(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, "SELECT")
    done = run_copy(shop, "lake/", "--follow")
    assert (bool(done.returncode), "no table" in done.stderr, run_psql(shop, LEFT)) == (True, True, []), done.stderr


def test_a_lake_mirror_asks_before_it_drops_the_rows_of_others(postgresql_logical: str) -> None:
    def add_tag(number: int) -> None:
        write_deltalake("lake/tags", pa.table({"id": pa.array([number], pa.int32())}), mode="append")

    def read_tags() -> list[int]:
        return sorted(FORMATS["delta"].read(Path.cwd(), "lake/tags")["id"].to_pylist())

    shop = create_database(postgresql_logical, "CREATE TABLE tags (id int PRIMARY KEY); INSERT INTO tags VALUES (1)")
    add_tag(77)
    with follow_source(shop, "delta:lake/", "--yes"):
        assert read_tags() == [1]
    with follow_source(shop, "delta:lake/"):
        add_tag(78)
        run_psql(shop, "INSERT INTO tags VALUES (2)")
        wait_for(lambda: read_tags() == [1, 2, 78])
    refused = run_copy(shop, "delta:lake/", "--follow")
    assert (refused.returncode, "somebody else" in refused.stderr, read_tags()) == (2, True, [1, 2, 78])


@pytest.mark.campaign
def test_a_later_call_goes_on_without_a_table_that_has_lost_its_key(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, SHOP)
    mirror = create_database(postgresql_logical)
    arguments = (shop, mirror, "--follow", "--keep-slot", "--set", "source.idle_timeout=0.1")
    first = run_copy(*arguments)
    assert first.returncode == 0, first.stderr
    run_psql(shop, f"{CHANGES}; ALTER TABLE tags DROP CONSTRAINT tags_pkey")
    second = run_copy(*arguments)
    assert (second.returncode, "tags is stopped: " in second.stderr) == (3, True), second.stderr
    assert is_equal(shop, mirror)
    for statement in re.findall(r"in the source: (.*);", second.stderr)[-1].split(";"):
        run_psql(shop, statement)


@pytest.mark.campaign
def test_a_lake_table_is_refused_stopped_and_loaded_alone(postgresql_logical: str) -> None:
    def read_ids(table: str) -> list[int]:
        return sorted(FORMATS["delta"].read(Path.cwd(), f"lake/{table}")["id"].to_pylist())

    tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY); CREATE TABLE keyless (id int)"
    insert = "INSERT INTO a VALUES ({0}); INSERT INTO b VALUES ({0})"
    shop = create_database(postgresql_logical, f"{tables}; {insert.format(1)}")
    arguments = [shop, "delta:lake/", "--follow", "--keep-slot", "--set", "source.idle_timeout=0.1"]
    arguments += shlex.split(run_copy(*arguments).stderr.partition("To follow only the other tables, add")[2])
    assert "The first load is done" in run_copy(*arguments).stderr

    shutil.rmtree("lake/b")
    write_deltalake("lake/b", pa.table({"id": pa.array([1], pa.int32())}))
    run_psql(shop, insert.format(2))
    stopped = run_copy(*arguments)
    assert (stopped.returncode, read_ids("a"), read_ids("b")) == (3, [1, 2], [1]), stopped.stderr
    assert "first load" not in stopped.stderr
    assert re.search(r"b is stopped: .*repeat the command with --full-refresh --stream b\n", stopped.stderr)
    assert not re.search(r"--full-refresh(?! --stream)", stopped.stderr), stopped.stderr

    version = DeltaTable("lake/a").version()
    assert "did you mean" in run_copy(*arguments, "--full-refresh", "--stream", "B").stderr
    loaded = run_copy(*arguments, "--full-refresh", "--stream", "b", "--yes")
    assert (loaded.returncode, read_ids("b"), DeltaTable("lake/a").version()) == (0, [1, 2], version), loaded.stderr
    for statement in re.findall(r"in the source: (.*);", loaded.stderr)[-1].split(";"):
        run_psql(shop, statement)


@pytest.mark.costly
def test_options_that_cannot_work_are_named() -> None:
    Path("task.toml").touch()
    assert "leave out --sink-table, --follow;" in run_copy("task.toml", "--follow", "--sink-table", "t").stderr
    command = [COMMAND[0], "diff", "postgresql://me@localhost:1/shop", "m.db", "--set=source.plugin=postgresql-changes"]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (refused.returncode, "leave out --set source.plugin" in refused.stderr) == (2, True), refused.stderr


@pytest.mark.campaign
def test_a_kept_slot_lets_the_next_call_continue(postgresql_logical: str) -> None:
    shop, mirror = create_database(postgresql_logical, SHOP), create_database(postgresql_logical)
    subprocess.run([COMMAND[0], "connections", "add", "shop", shop, "--local"], check=True, capture_output=True)
    tested = subprocess.run([COMMAND[0], "connections", "test", "shop", "--local"], check=True, capture_output=True)
    assert b"can be followed with postgresql-changes" in tested.stdout
    arguments = ("shop", mirror, "--table", "ord*", "--keep-slot")
    with follow_source(*arguments):
        assert run_psql(mirror, "SELECT to_regclass('tags')") == [""]
    run_psql(shop, "DELETE FROM orders WHERE id <= 7")
    operational = ("source.timeout=77", "sink.timeout=78", "limits.batch_records=400")
    with follow_source(*arguments, *(f"--set={setting}" for setting in operational)):
        wait_for(lambda: is_equal(shop, mirror))
    assert "wrote 3,007 rows and changes" in LOG.read_text()
    assert len(run_psql(shop, LEFT)) == 2
    for statement in re.findall(r"in the source: (.*);", LOG.read_text())[-1].split(";"):
        run_psql(shop, statement)
    assert run_psql(shop, LEFT) == []
    lost = run_copy(*arguments, "--follow")
    assert (lost.returncode, "--full-refresh" in lost.stderr) == (1, True), lost.stderr
    run_psql(shop, CHANGES)
    run_psql(mirror, "INSERT INTO orders (id) VALUES (-1)")
    refused = run_copy(*arguments, "--follow", "--full-refresh")
    assert (refused.returncode, "somebody else" in refused.stderr) == (2, True), refused.stderr
    run_psql(mirror, "DELETE FROM orders WHERE id = -1")
    with follow_source(*arguments, "--full-refresh"):
        assert is_equal(shop, mirror)


@pytest.mark.campaign
def test_a_large_table_does_not_restart_the_load_of_the_others(postgresql_logical: str) -> None:
    big = "CREATE TABLE big AS SELECT generate_series(1, 700000) AS id; ALTER TABLE big ADD PRIMARY KEY (id)"
    shop, mirror = create_database(postgresql_logical, f"{SHOP}; {big}"), create_database(postgresql_logical)
    with follow_source(shop, mirror):
        assert "The first load is done: 703,001 rows" in LOG.read_text()


@pytest.mark.campaign
def test_one_table_is_followed_into_sqlite(postgresql_logical: str) -> None:
    def read_tags() -> list[str]:
        with contextlib.closing(sqlite3.connect("m.db")) as db:
            return [str(row[0]) for row in db.execute("SELECT id FROM labels ORDER BY id")]

    shop = create_database(postgresql_logical, SHOP)
    for _ in range(2):
        with follow_source(shop, "m.db", "--table", "tags", "--sink-table", "labels"):
            run_psql(shop, CHANGES)
            wait_for(lambda: read_tags() == run_psql(shop, "TABLE tags ORDER BY id"))
    assert "the copies would be followed" in run_copy(shop, shop, "--follow", "--sink-table", "raw_{stream}").stderr
    assert run_psql(shop, LEFT) == []


@pytest.mark.campaign
def test_a_folder_gets_a_history_while_the_command_runs(postgresql_logical: str) -> None:
    def read_tags() -> list[str]:
        last = f"SELECT coalesce(max(_sequence), 0) FROM {files} WHERE _change = 'reload'"
        query = f"SELECT id FROM {files} WHERE _sequence > ({last}) ORDER BY _sequence"
        return [str(row[0]) for row in query_duckdb(query)]

    files = "read_parquet('lake/tags/*.parquet', union_by_name = true)"
    shop = create_database(postgresql_logical, SHOP)
    assert run_copy(shop, "lake/").returncode == 0
    for arguments in (["--yes"], [], ["--keep-slot", "--yes"], ["--keep-slot"]):
        with follow_source(shop, "lake/", *arguments):
            run_psql(shop, CHANGES)
            wait_for(lambda: read_tags() == run_psql(shop, "TABLE tags ORDER BY id"))
    assert "Continuing where the last call ended" in LOG.read_text()
    assert query_duckdb(f"SELECT count(*) FROM {files} WHERE _change = 'insert'") == [(4,)]  # no call has lost any


def read_ids(table: str) -> list[int]:
    with contextlib.closing(sqlite3.connect("m.db")) as db:
        return [row[0] for row in db.execute(f"SELECT n FROM {table} ORDER BY n")]


@pytest.mark.campaign
def test_mariadb_is_followed_and_continues_after_sigterm(mariadb: str) -> None:
    shop = ScratchDatabase(mariadb)
    shop.run("CREATE TABLE a (n int PRIMARY KEY)", "CREATE TABLE b LIKE a", "INSERT INTO a VALUES (1), (2)")
    with follow_source(shop.url, "m.db", stop=signal.SIGTERM):
        shop.run("DELETE FROM a WHERE n = 1", "INSERT INTO b VALUES (3)")
        wait_for(lambda: (read_ids("a"), read_ids("b")) == ([2], [3]))
    shop.run("UPDATE a SET n = 4")
    with follow_source(shop.url, "m.db"):
        wait_for(lambda: read_ids("a") == [4])
    assert "Continuing" in LOG.read_text()
    shop.run("INSERT INTO a VALUES (5)", "CREATE TABLE merged (n int) ENGINE = MRG_MyISAM")
    with contextlib.closing(sqlite3.connect("m.db")) as db:
        db.executescript("UPDATE a SET n = 9; UPDATE b SET n = 9")
    with follow_source(shop.url, "m.db", "--full-refresh", "--stream", "b", code=3):
        wait_for(lambda: (read_ids("a"), read_ids("b")) == ([5, 9], [3]))
    assert "merged is stopped" in LOG.read_text()
    shop.run("DROP TABLE merged")
    assert "slot" not in LOG.read_text()
    with follow_source(shop.url, "lake/", "--table", "a", "--format", "csv"):
        shop.run("DELETE FROM a")
        wait_for(lambda: ("delete",) in query_duckdb("SELECT _change FROM 'lake/a/*.csv'"))


@pytest.mark.parametrize("sink", ["m.db", "lake/", "mongodb"])
def test_mongodb_is_followed_and_continues(mongodb: str, sink: str) -> None:
    def read_numbers() -> list[int]:
        if sink == "lake/":
            last = "row_number() OVER (PARTITION BY _id ORDER BY _sequence DESC) = 1 AND _change <> 'delete'"
            query = f"SELECT n FROM read_csv('lake/a/*.csv', union_by_name = true) QUALIFY {last} ORDER BY n"
            return [row[0] for row in query_duckdb(query)]
        return read_ids("a") if sink == "m.db" else sorted(row["n"] for row in client[f"{name}_copy"].a.find())

    name, (server, _, options) = uuid.uuid4().hex, mongodb.partition("?")
    url = f"{server.rstrip('/')}/{name}{{}}?{options}".rstrip("?")
    arguments = (
        url.format(""),
        url.format("_copy") if sink == "mongodb" else sink,
        *["--format", "csv"] * (sink == "lake/"),
    )
    with pymongo.MongoClient[dict[str, int]](mongodb) as client:
        (collection := client[name].a).insert_many([{"n": 1}, {"n": 2}])
        with follow_source(*arguments):
            collection.delete_one({"n": 1})
            wait_for(lambda: read_numbers() == [2])
        collection.update_one({}, {"$set": {"n": 4, "new": 1}})
        with follow_source(*arguments):
            wait_for(lambda: read_numbers() == [4])
    assert "Continuing" in LOG.read_text()


def test_standard_output_gets_the_changes_of_all_tables(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, SHOP)
    for _ in range(2):
        with follow_source(shop, "-"):
            run_psql(
                shop,
                "INSERT INTO tags VALUES (7); UPDATE orders SET note = '' WHERE id = 1; DELETE FROM tags WHERE id = 7",
            )
            wait_for(lambda: '"delete"' in OUTPUT.read_text())
        rows = [(row["_table"], row["_change"]) for row in map(json.loads, OUTPUT.read_text().splitlines())]
        assert rows[-3:] == [("tags", "insert"), ("orders", "update"), ("tags", "delete")]
        assert rows.count(("orders", "read")) == 3000
    assert run_psql(shop, LEFT) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("shop.db m.db --follow", "needs a source with a log of changes (MongoDB, MySQL or MariaDB, PostgreSQL)"),
        ("postgresql://me@db/shop all.csv --follow", "name a folder"),
        ("postgresql://me@db/shop m.db --follow --incremental id", "leave out --incremental"),
        ("postgresql://me@db/shop m.db --keep-slot", "needs --follow"),
    ],
)
def test_what_cannot_be_followed_is_refused(arguments: str, message: str) -> None:
    done = run_copy(*arguments.split())
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def test_a_mirror_is_saved_as_a_task() -> None:
    collect_node.copy("postgresql://me@localhost/shop", "m.db", follow=True, keep_slot=True, save="shop.toml")
    task = tomllib.loads(Path("shop.toml").read_text())
    assert (task["source"]["idle_timeout"], "temporary_slot" in task["source"]) == ("never", False)
    assert (task["mode"], task["sink"].get("on_delete")) == ("incremental", None)


def try_source(url: str, *arguments: str, more: object = None, **options: str) -> subprocess.CompletedProcess[str]:
    Path("node.toml").write_text('[network]\nallow = ["127.0.0.1"]\n')
    source = {"plugin": "postgresql-changes", "url": url, **options}
    sink = {"plugin": "sql", "url": "sqlite:m.db", "table": "{stream}"}
    Path("task.json").write_text(
        json.dumps({"mode": "incremental", "source": source, "sink": sink, "streams": more or {}})
    )
    return subprocess.run([COMMAND[0], "try", "task.json", *arguments], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("publication", ["", "collect"])
def test_a_trial_names_what_a_user_lacks_and_creates_nothing(postgresql_logical: str, publication: str) -> None:
    user = f"user{uuid.uuid4().hex[:8]}"
    shop = create_database(postgresql_logical, f"{SHOP}; CREATE TABLE log (v int); CREATE ROLE {user} LOGIN")
    url = re.sub(r"//[^@]*@", f"//{user}@", shop)
    rules = {"log": {"skip": True}, "orders": {"transform": [{"plugin": "fields", "keep": ["id", "note"]}]}}
    if publication:
        run_psql(shop, "CREATE PUBLICATION collect FOR TABLE tags")
    else:
        run_psql(shop, f"ALTER TABLE orders OWNER TO {user}; ALTER TABLE tags OWNER TO {user}")
        run_psql(shop, f"GRANT CREATE ON DATABASE {shop.rpartition('/')[2]} TO {user}")
    assert "REPLICA IDENTITY FULL" in try_source(url, publication=publication).stderr
    for statement in re.findall("`(.*?)`", try_source(url, more=rules, publication=publication).stderr):
        run_psql(shop, statement)
    done = try_source(url, "-o", "json", more=rules, publication=publication)
    sample = json.loads(done.stdout)
    assert [(at["name"], at["state"]) for at in sample["streams"]] == [
        ("log", "skipped"), ("orders", "pending"), ("tags", "pending"),
    ]  # fmt: skip
    assert [row["note"] for row in sample["records"]] == run_psql(shop, "SELECT note FROM orders ORDER BY id LIMIT 5")
    assert "total" not in sample["fields"]
    assert "max_slot_wal_keep_size" in done.stderr
    assert run_psql(shop, LEFT) == [publication] * bool(publication)
    mirror = create_database(postgresql_logical)
    with follow_source(url, mirror, "-t", "orders", "-t", "tags", "--set", f'source.publication="{publication}"'):
        run_psql(shop, CHANGES)
        wait_for(lambda: is_equal(shop, mirror))
    assert run_psql(shop, LEFT) == [publication] * bool(publication)


def test_a_mirror_in_duckdb_waits_for_an_analyst(postgresql_logical: str) -> None:
    def is_mirrored() -> bool:
        return [row for (row,) in query_file(Path("m.duckdb"), ROWS.format("orders"))] == run_psql(
            shop, ROWS.format("orders")
        )

    shop = create_database(postgresql_logical, SHOP)
    with follow_source(shop, "m.duckdb"):
        assert is_mirrored()
        with open_as_analyst(Path("m.duckdb")) as pid:
            run_psql(shop, CHANGES)
            wait_for(lambda: f"PID {pid}" in LOG.read_text())
        wait_for(is_mirrored)


def test_a_history_gets_no_change_in_which_a_masked_column_has_another_name(postgresql_logical: str) -> None:
    """The log has the changes before the next look at the catalogue, which does not even show the swap in `a`."""
    setup = "CREATE TABLE {0} (id int PRIMARY KEY, card text, note text); INSERT INTO {0} VALUES (1, 'private', '')"
    shop = create_database(postgresql_logical, ";".join(map(setup.format, "ab")))
    swap = "ALTER TABLE a RENAME card TO x; ALTER TABLE a RENAME note TO card; ALTER TABLE a RENAME x TO note"
    move = "ALTER TABLE b RENAME note TO x; ALTER TABLE b RENAME card TO note; ALTER TABLE b ADD card text"
    mask = '--set=transform=[{"plugin": "fields", "mask": {"card": "redact"}}]'
    with follow_source(shop, "history/", "--format=jsonl", mask, code=3):
        run_psql(shop, f"{swap}; UPDATE a SET id = 1; {swap}; {move}; UPDATE b SET id = 1")
        wait_for(lambda: "Stopped b" in LOG.read_text())
    history = "".join(path.read_text() for path in Path("history").rglob("*.jsonl"))
    assert ("***" in history, "private" in history) == (True, False)
