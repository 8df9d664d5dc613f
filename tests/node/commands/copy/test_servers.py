"""Copies between real servers, judged by their own clients."""

import json
import re
import shutil
import subprocess
import uuid
from decimal import Decimal
from pathlib import Path

import duckdb
import pymongo
import pytest
from redis import Redis

from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result, read_tree, run_copy
from tests.support.psql import ORDERS, ROWS, create_database, run_psql


def select_files(pattern: str) -> list[str]:
    return [row for (row,) in duckdb.execute(ROWS.format(f"'{pattern}'")).fetchall()]


def test_numerics_without_a_precision_keep_their_digits_in_parquet(postgresql: str) -> None:
    amount = "CASE id % 3 WHEN 0 THEN (id - 2000) / 7.0 WHEN 1 THEN round(id * 1e9, 40) END"
    table = f"CREATE TABLE t AS SELECT id, {amount} AS amount FROM generate_series(1, 5000) id"
    shop = create_database(postgresql, f"{table}; UPDATE t SET amount = -1e-23 WHERE id = 777")
    assert read_result(shop, "t.parquet", "--table", "t").changed_values == {}
    expected = [Decimal(text) if text else None for text in run_psql(shop, "SELECT amount FROM t ORDER BY id")]
    assert [row for (row,) in duckdb.execute("SELECT amount FROM 't.parquet' ORDER BY id").fetchall()] == expected


def test_a_database_becomes_a_lake(postgresql: str) -> None:
    shop = create_database(postgresql, f"{ORDERS}; CREATE TABLE empty (a int); CREATE SCHEMA hr CREATE TABLE t (a int)")
    result = read_result(shop, "lake/")
    assert [(table.name, table.rows, table.destination) for table in result.tables] == [
        ("empty", 0, "lake/empty"),
        ("orders", 3000, "lake/orders"),
        ("hr.t", 0, "lake/hr%2Et"),
    ]
    run_psql(shop, "DELETE FROM orders WHERE id % 3 = 0; ALTER TABLE orders ALTER id TYPE numeric(9)")
    subprocess.run([COMMAND[0], "connections", "add", "shop", shop, "--local"], check=True, capture_output=True)
    assert read_result("shop", "lake/", "--table", "ord*").rows == 2000
    assert select_files("lake/orders/*.parquet") == run_psql(shop, ROWS.format("orders"))


def test_a_wrong_password_or_table_changes_nothing(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = create_database(postgresql, ORDERS)
    monkeypatch.setenv("PGPASSWORD", "not-this-one")
    assert read_error(shop.replace("postgres@", "locked@"), "lake/")[0] == "credentials"
    assert "did you mean orders?" in read_error(shop, "lake/", "--table", "ordres")[1]
    assert read_tree() == {}


def test_an_incremental_copy_has_no_gaps_and_no_duplicates(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = create_database(postgresql, ORDERS)
    reports = create_database(postgresql, f"{ORDERS}; UPDATE orders SET id = -id")
    monkeypatch.setenv("PGPASSWORD", "never-on-disk")
    arguments = (shop, reports, "--table", "orders", "--incremental", "id")

    def check_copy(*more: str) -> int:
        rows = read_result(*arguments, *more).rows
        assert run_psql(reports, ROWS.format("orders")) == run_psql(shop, ROWS.format("orders"))
        return rows

    assert read_error(*arguments, code=2)[0] == "unconfirmed"
    assert run_psql(reports, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == ["orders"]
    check_copy("--full-refresh", "--yes")
    run_psql(shop, "INSERT INTO orders VALUES (3001, 1, 'new')")
    assert check_copy() <= 2  # the row at the cursor is written again
    assert "copied again" not in run_copy(*arguments).stderr
    assert not [name for name, data in read_tree(locate_state()).items() if data and b"never-on-disk" in data]
    run_psql(reports, "DROP TABLE orders")
    assert check_copy() == 3001
    shutil.rmtree(locate_state())
    run_psql(shop, "DELETE FROM orders WHERE id = 1")
    continued = read_result(*arguments)  # the sink has the cursor
    assert continued.rows <= 1
    assert continued.warnings == []
    assert run_psql(reports, "SELECT count(*) FROM orders") == ["3001"]


def test_rows_pass_through_sqlite_mongodb_and_redis(mongodb: str, redis: str) -> None:
    rows, name = [{"id": n, "note": f"é{n}"} for n in range(700)], f"t{uuid.uuid4().hex}"
    Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    server, _, options = mongodb.partition("?")
    url = f"{server.rstrip('/')}/{name}?{options}".rstrip("?")
    read_result("*.jsonl", "shop.db", "--table", name)
    with pymongo.MongoClient[dict[str, object]](url) as client:
        client[name][name].insert_one({"from": "elsewhere"})
        read_result("shop.db", url, "--yes")
        assert list(client[name][name].find({}, {"_id": 0}).sort("id")) == rows
    assert run_copy(url, redis, "--key", "id").returncode == 0
    with Redis.from_url(redis) as cache:
        assert cache.hget(f"{name}:699", "note") == "é699".encode()


@pytest.mark.parametrize("has_key", [True, False])
def test_documents_without_a_cursor_value_are_copied_or_reported(mongodb: str, has_key: bool) -> None:
    name = f"t{uuid.uuid4().hex}"
    server, _, options = mongodb.partition("?")
    url = f"{server.rstrip('/')}/{name}?{options}".rstrip("?")
    command = (url, "out.duckdb" if has_key else "lake/", "--table", "rows", "--incremental", "n")

    def read_ids() -> list[int]:
        with duckdb.connect("out.duckdb") as db:
            table = "rows" if has_key else "'lake/rows/**/*.parquet'"
            return [key for (key,) in db.execute(f"SELECT _id FROM {table} ORDER BY 1").fetchall()]

    with pymongo.MongoClient[dict[str, object]](url) as client:
        rows = client[name].rows
        rows.insert_many([{"_id": 1}, {"_id": 2, "n": None}, {"_id": 3, "n": 1}])
        read_result(*command)
        rows.insert_one({"_id": 4, "n": 2})
        assert read_result(*command).warnings == []
        assert read_ids() == [1, 2, 3, 4]

        rows.delete_one({"_id": 1})
        rows.insert_one({"_id": 5})
        warnings = read_result(*command).warnings
    assert warnings == ([] if has_key else ["1 left out: no value in 'n'"])
    assert read_ids() == ([1, 2, 3, 4, 5] if has_key else [1, 2, 3, 4])


def test_sharded_tables_are_merged_after_a_login(postgresql: str) -> None:
    schema = f"s{uuid.uuid4().hex}"
    shard = "CREATE TABLE {0}.order_{1} AS SELECT 1 AS id, {1} AS shard"
    run_psql(postgresql, "; ".join([f"CREATE SCHEMA {schema}", shard.format(schema, 0), shard.format(schema, 1)]))
    merge = ("--table", f"{schema}.order_*", "--sink-table", f"{schema}.merged", "--key", "id")
    assert read_error(re.sub(r"://[^@]*@", "://nobody:wrong@", postgresql), postgresql, *merge)[0] == "credentials"

    read_result(postgresql, postgresql, *merge)
    rows = run_psql(postgresql, f"SELECT _target, id, shard FROM {schema}.merged ORDER BY 1")
    assert rows == [f"{schema}.order_0|1|0", f"{schema}.order_1|1|1"]
    run_psql(postgresql, f"DROP SCHEMA {schema} CASCADE")


def test_another_table_of_the_same_database_is_another_source(postgresql: str) -> None:
    shop = create_database(
        postgresql, f"{ORDERS}; CREATE TABLE t (a int); CREATE SCHEMA hr CREATE TABLE orders (a int)"
    )
    read_result(shop, "lake/")
    assert read_error(shop, "lake/", "--schema", "hr", code=2)[0] == "unconfirmed"
    assert read_error(shop, "lake/", "--table", "t", "--sink-table", "orders", code=2)[0] == "unconfirmed"
    assert select_files("lake/orders/*.parquet") == run_psql(shop, ROWS.format("orders"))
    assert read_result(shop, "lake/", "--table", "orders").rows == 3000
    assert "tables that the source reads" in read_error(shop, shop, "--table", "orders", "--yes", code=2)[1]


def test_a_table_that_took_the_place_of_a_copy_is_not_replaced_unasked(postgresql: str) -> None:
    reports = create_database(postgresql)
    Path("sales.jan.csv").write_text("id\n1\n2\n")
    read_result("sales.jan.csv", reports)
    run_psql(reports, 'ALTER TABLE "sales.jan" ADD note text')
    read_result("sales.jan.csv", reports)
    run_psql(reports, """UPDATE "sales.jan" SET note = 'mine'""")
    assert read_error("sales.jan.csv", reports, code=2)[0] == "unconfirmed"
    run_psql(reports, 'DROP TABLE "sales.jan"; CREATE TABLE "sales.jan" AS SELECT 7 AS id')
    assert read_error("sales.jan.csv", reports, code=2)[0] == "unconfirmed"
    assert run_psql(reports, 'SELECT id FROM "sales.jan"') == ["7"]


def test_rows_that_a_closed_pipe_did_not_take_are_printed_again(postgresql: str) -> None:
    arguments = (create_database(postgresql, ORDERS), "-", "--table", "orders", "--incremental", "id")
    with subprocess.Popen([*COMMAND, *arguments], stdout=subprocess.PIPE) as process:
        assert process.stdout
        process.stdout.close()
    done = run_copy(*arguments)
    assert (len(done.stdout.splitlines()), "the output repeats them" in done.stderr) == (3000, True)


def test_a_short_password_leaves_messages_readable(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = create_database(postgresql, ORDERS)
    monkeypatch.setenv("PGPASSWORD", "s")
    assert "did you mean orders?" in read_error(shop, "lake/", "--table", "ordres")[1]


def test_a_failed_copy_leaves_no_staged_rows_and_no_new_file(postgresql: str) -> None:
    reports, rows = create_database(postgresql), "".join(f"{n}\n" for n in range(25_000))
    strict = ("--set", "errors.dead_letters=false")
    tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1"
    Path("t.csv").write_text("id\n1\n")
    read_result("t.csv", reports, *strict)
    before = run_psql(reports, tables)
    Path("t.csv").write_text(f"id\n{rows}1,2\n")
    for sink in (reports, "new/t.db", "new/t.duckdb"):
        read_result("t.csv", sink, *strict, code=1)
    assert (run_psql(reports, tables), run_psql(reports, "SELECT id FROM t")) == (before, ["1"])
    assert list(read_tree()) == ["t.csv"]
    Path("t.csv").write_text("id\n2\n")
    read_result("t.csv", reports, *strict)
    assert run_psql(reports, "SELECT id FROM t") == ["2"]


@pytest.mark.campaign
def test_the_state_tables_have_their_own_schema_if_the_user_may_create_it(postgresql: str) -> None:
    user = f"loader{uuid.uuid4().hex[:8]}"
    reports = create_database(
        postgresql, f"CREATE ROLE {user} LOGIN; CREATE SCHEMA sales; CREATE SCHEMA limited AUTHORIZATION {user}"
    )
    limited = reports.replace("postgres@", f"{user}@")
    places = "SELECT schemaname || '.' || tablename FROM pg_tables WHERE tablename ~ '^_collect_targets' ORDER BY 1"
    Path("t.csv").write_text("id\n1\n")
    for url, schema in ((reports, "public"), (reports, "sales"), (limited, "limited"), (reports, "limited")):
        read_result("t.csv", url, "--sink-table", f"{schema}.t")
    read_result("t.csv", reports)  # the default schema has the same state under both of its names
    assert run_psql(reports, places) == [
        "_collect._collect_targets",
        "_collect._collect_targets_sales",
        "limited._collect_targets",
    ]
    assert run_psql(reports, "SELECT tablename FROM pg_tables WHERE schemaname IN ('public', 'sales')") == ["t", "t"]

    read_result("t.csv", "t.duckdb")
    with duckdb.connect("t.duckdb", read_only=True) as db:
        assert db.execute("SELECT table_name FROM duckdb_tables() WHERE schema_name = 'main'").fetchall() == [("t",)]


INHERITANCE = """
    CREATE TABLE parent (id int PRIMARY KEY, note text); CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent)
"""
FAMILY = "INSERT INTO parent VALUES (1, 'parent'); INSERT INTO child VALUES (1, 'child'), (2, 'child')"


def test_a_deleted_row_is_not_marked_in_the_tables_that_inherit(postgresql: str) -> None:
    shop = create_database(postgresql, f"{INHERITANCE}; {FAMILY}")
    reports = create_database(postgresql, f"{INHERITANCE}; ALTER TABLE parent ADD _deleted_at timestamptz")
    command = (shop, reports, "--key", "id", "--set", "sink.on_delete=soft_delete")
    read_result(*command)
    run_psql(shop, "DELETE FROM ONLY parent")
    read_result(*command)
    assert run_psql(reports, "SELECT note FROM parent WHERE _deleted_at IS NOT NULL") == ["parent"]


@pytest.mark.parametrize("selection", [(), ("-t", "parent", "-t", "child")], ids=["all", "named"])
@pytest.mark.campaign
def test_prepared_tables_that_inherit_are_filled_again_and_compared(postgresql: str, selection: tuple[str]) -> None:
    shop = create_database(postgresql, f"{INHERITANCE}; {FAMILY}")
    reports = create_database(postgresql, INHERITANCE)
    rows = "SELECT tableoid::regclass, * FROM parent ORDER BY note, id"
    for _ in range(2):
        run_psql(shop, "UPDATE parent SET note = note || '!'")
        assert not read_result(shop, reports, *selection).warnings
        assert run_psql(reports, rows) == run_psql(shop, rows)
    diff = [*COMMAND[:-1], "diff", shop, reports, *selection]
    done = subprocess.run(diff, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_copy_that_has_lost_a_value_of_a_repeated_json_key_is_not_equal(postgresql: str) -> None:
    names = ("binary_copy", "exact_copy", "edited_copy")
    row = """(id int PRIMARY KEY, body json); INSERT INTO {} VALUES (1, '{{"a": 1, "a": 2}}')"""
    shop = create_database(postgresql, ";".join(f"CREATE TABLE {name} {row.format(name)}" for name in names))
    reports = create_database(postgresql, "CREATE TABLE binary_copy (id int PRIMARY KEY, body jsonb)")
    read_result(shop, reports)
    run_psql(reports, """UPDATE edited_copy SET body = '{"a": 3, "a": 2}'""")
    done = subprocess.run([*COMMAND[:-1], "diff", shop, reports, "-o", "json"], capture_output=True, check=False)
    states = {stream["name"]: stream["state"] for stream in json.loads(done.stdout)["streams"]}
    assert states == {"binary_copy": "incomplete", "exact_copy": "equal", "edited_copy": "different"}


def test_a_parent_with_the_rows_of_its_children_does_not_join_their_copies(postgresql: str) -> None:
    tables = f"CREATE SCHEMA sales; SET search_path = sales; {INHERITANCE}"
    shop = create_database(postgresql, f"{tables}; INSERT INTO child VALUES (1, 'child')")
    reports = create_database(postgresql, f"{tables}; INSERT INTO child VALUES (1, 'child')")
    assert read_error(shop, reports, "-t", "sales.parent", code=2)[0] == "unconfirmed"


def test_a_second_user_is_told_how_to_share_the_state(postgresql: str) -> None:
    user = f"loader{uuid.uuid4().hex[:8]}"
    reports = create_database(postgresql, f"CREATE ROLE {user} LOGIN; GRANT CREATE ON SCHEMA public TO {user}")
    Path("t.csv").write_text("id\n1\n")
    read_result("t.csv", reports)
    command = ("t.csv", reports.replace("postgres@", f"{user}@"), "--sink-table", "other")
    _, message = read_error(*command)
    run_psql(reports, "; ".join(f"{grant} {user}" for grant in re.findall(r"`(GRANT .*? TO) user`", message)))
    read_result(*command)
    assert run_psql(reports, "SELECT id FROM other") == ["1"]


def test_only_sqlite_reserves_its_prefix(postgresql: str) -> None:
    shop = create_database(postgresql, "CREATE TABLE sqlite_sequence AS SELECT 1 AS id; CREATE TABLE t (id int)")
    reports = create_database(postgresql)
    read_result(shop, reports)
    assert run_psql(reports, "SELECT id FROM sqlite_sequence") == ["1"]
    assert "'sqlite_sequence' is not a valid table name" in run_copy(shop, "shop.db").stderr
