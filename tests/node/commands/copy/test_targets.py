"""`collect copy --targets` copies each entry of a list by itself, and trusts none of them."""

import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from collect_node import copy
from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result, run_copy
from tests.node.commands.copy.shop_targets import SHOPS, add_row, read_rows
from tests.plugins.databases import query_sqlite
from tests.support.psql import create_database, run_psql
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow
LIST = ("--table", "t", "--targets", "list.csv")
NO_OVERLAP = ("--set", "incremental.lag=0")
"""With it, a row below the cursor arrives only if the cursor is given up."""


@pytest.fixture(autouse=True)
def _shops(_home: None) -> None:
    add_row("a", 5)
    add_row("b", 1)
    Path("list.csv").write_text("id\na\nb\n")


@pytest.mark.parametrize("sink", [pytest.param("all.db", marks=pytest.mark.core), "lake/"])
def test_each_target_continues_in_a_new_container(sink: str) -> None:
    arguments = (SHOPS, sink, *LIST, "--incremental", "id", "--write-mode", "append")
    assert "Copied 2 rows of 2 targets" in run_copy(*arguments).stderr
    shutil.rmtree(locate_state())
    add_row("b", 2)
    add_row("c", 1)
    Path("list.csv").write_text("id\nb\nc\n../shops/a\n")
    result = read_result(*arguments, code=3)
    assert (result.rows, result.targets, [*result.failed_targets], result.warnings) == (2, 2, ["../shops/a"], [])
    assert read_rows(sink) == ["a5", "b1", "b2", "c1"]


@pytest.mark.parametrize("sink", ["all.db", "lake/"])
def test_rows_are_replaced_only_as_stated(sink: str) -> None:
    arguments = (SHOPS, sink, *LIST)
    read_result(*arguments)
    assert read_result(*arguments).warnings == []
    assert "another filter" in read_error(*arguments, "--where", "id > 1", code=2)[1]
    assert "--write-mode" in read_error("old/{target.id}.db", sink, *LIST, code=2)[1]
    for shop in "ab":
        query_sqlite(Path(f"shops/{shop}.db"), "UPDATE t SET id = 7")
    read_result(*arguments, "--write-mode", "append")
    assert "--write-mode" in read_error(*arguments, code=2)[1]
    assert read_rows(sink) == ["a5", "a7", "b1", "b7"]
    copy(SHOPS, sink, table="t", targets=[{"id": "a"}], write_mode="replace")
    assert read_rows(sink) == ["a7", "b1", "b7"]


def test_another_list_with_the_same_ids_replaces_nothing_unasked() -> None:
    arguments = ("shops/{target.db}.db", "all.db", "-t", "t", "--targets")
    Path("east.csv").write_text("id,db\nx,a\n")
    Path("west.csv").write_text("id,db\nx,b\ny,b\n")
    read_result(*arguments, "east.csv")
    assert "another list" in read_result(*arguments, "west.csv", code=3).failed_targets["x"]
    assert read_rows() == ["x5", "y1"]
    read_result(*arguments, "west.csv", "--write-mode", "replace")
    assert read_rows() == ["x1", "y1"]


@pytest.mark.parametrize("sink", ["all.db", "lake/"])
def test_copies_of_all_tables_answer_only_for_their_own(sink: str) -> None:
    Path("list.csv").write_text("id\na\n")
    add_row("old-a", 9)
    query_sqlite(Path("crm-a.db"), "CREATE TABLE people AS SELECT 1 AS id")
    whole = (sink, "--targets", "list.csv")
    read_result(SHOPS, sink, *LIST)
    assert "--write-mode" in read_result("shops/old-{target.id}.db", *whole, code=1).failed_targets["a"]
    assert read_rows(sink) == ["a5"]
    assert read_result(SHOPS, *whole).destination == sink
    assert read_result("crm-{target.id}.db", *whole).warnings == []
    add_row("a", 6)
    read_result(SHOPS, sink, *LIST)
    assert read_rows(sink) == ["a5", "a6"]


@pytest.mark.parametrize("sink", ["all.db", "lake/"])
def test_a_table_keeps_its_cursors_alone_and_among_others(sink: str) -> None:
    arguments = (SHOPS, sink, "--targets", "list.csv", "--incremental", "id", *NO_OVERLAP)
    for number, tables in enumerate([("-t", "t"), (), ("-t", "t")], 6):
        read_result(*arguments, *tables)
        query_sqlite(Path("shops/a.db"), f"DELETE FROM t; INSERT INTO t VALUES (1), ({number})")
    query_sqlite(Path("shops/a.db"), "ALTER TABLE t RENAME TO u")
    other = read_result(*arguments, "-t", "u", "--sink-table", "t", "--write-mode", "append", "--yes", code=1)
    assert "its cursor belongs" in other.failed_targets["a"]
    assert read_rows(sink) == ["a5", "a6", "a7", "b1"]


def test_an_interrupted_copy_continues_with_the_present_list() -> None:
    Path("meters.py").write_text(
        "import time\ndef read(config):\n    if config['id'] == 'b':\n        time.sleep(600)\n    yield {'id': 1}\n"
    )
    arguments = ("meters.py:read", "lake/", *LIST, "--set", "source.config.id={target.id}", "--write-mode", "append")
    with subprocess.Popen([*COMMAND, *arguments]) as process:
        try:
            block_until(lambda: [*Path("lake").glob("t/a/*.parquet")])
        finally:
            process.kill()
    Path("list.csv").write_text("id\na\nc\n")
    read_result(*arguments)
    assert read_rows("lake/") == ["a1", "c1"]


def test_a_refresh_asks_and_applies_once() -> None:
    arguments = (SHOPS, "all.db", "--targets", "list.csv", "--incremental", "id")
    read_result(*arguments)
    query_sqlite(Path("shops/a.db"), "UPDATE t SET id = 6")
    read_error(*arguments, "--full-refresh", code=2)
    read_result(*arguments, "--full-refresh", "--yes")
    query_sqlite(Path("shops/a.db"), "UPDATE t SET id = 7")
    Path("list.csv").write_text("id\n")
    assert "previous list" in read_error(*arguments, code=3)[1]
    assert read_rows() == ["a6", "a7", "b1"]


@pytest.mark.parametrize("tables", [pytest.param(("-t", "t"), marks=pytest.mark.core), ()], ids=["one", "all"])
def test_one_target_is_copied_reloaded_and_refreshed_alone(tables: tuple[str, ...]) -> None:
    Path("list.csv").write_text("id\na\nb\nbroken\n")
    arguments = (SHOPS, "all.db", *tables, "--targets", "list.csv", "--incremental", "id", *NO_OVERLAP)
    read_result(*arguments, code=3)
    for shop in "ab":
        query_sqlite(Path(f"shops/{shop}.db"), "DELETE FROM t; INSERT INTO t VALUES (0), (7)")

    result = read_result(*arguments, "--target", "a")
    assert (result.targets, result.failed_targets, read_rows()) == (1, {}, ["a5", "a7", "b1"])
    read_result(*arguments, "--target", "a", "--reload")
    assert read_rows() == ["a0", "a5", "a7", "b1"]

    question = read_error(*arguments, "--target", "a", "--full-refresh", code=2)[1]
    assert all(part in question for part in ("for 1 target (a)", "3 rows", "--reload")), question
    read_result(*arguments, "--target", "a", "--full-refresh", "--yes")
    read_result(*arguments, code=3)
    assert read_rows() == ["a0", "a7", "b1", "b7"]


def test_a_reload_applies_once_and_doubles_no_row() -> None:
    query_sqlite(Path("shops/a.db"), "CREATE TABLE log AS SELECT 1 AS id")
    arguments = (SHOPS, "all.db", "--targets", "list.csv", "--incremental", "id", "--set", "streams.log*.mode=append")
    arguments += NO_OVERLAP
    read_result(*arguments)
    add_row("a", 2)
    assert "--target a --full-refresh" in run_copy(*arguments, "--reload").stderr
    add_row("a", 3)
    read_result(*arguments)
    assert read_rows() == ["a2", "a5", "b1"]
    assert query_sqlite(Path("all.db"), "SELECT id FROM log") == [(1,)]
    assert "did you mean 'b'?" in read_error(*arguments, "--target", "bb", code=1)[1]


@pytest.mark.parametrize("tables", [("-t", "t"), ()], ids=["one", "all"])
def test_one_target_is_compared_and_repaired_without_a_node(tables: tuple[str, ...]) -> None:
    arguments = (SHOPS, "all.db", *tables, "--targets", "list.csv")
    read_result(*arguments, "--incremental", "id")
    add_row("b", 0)

    def compare(*options: str) -> int:
        return subprocess.run([*COMMAND[:-1], "diff", *arguments, *options], check=False).returncode

    assert [compare(), compare("--target", "a"), compare("--target", "b")] == [2, 0, 1]
    assert compare("--target", "b", "--repair") == 0
    assert read_rows() == ["a5", "b0", "b1"]


def test_a_target_keeps_its_cursor_only_in_the_same_database(postgresql: str) -> None:
    shop, other = (create_database(postgresql, "CREATE TABLE t (id int PRIMARY KEY)") for _ in range(2))
    port = shop.rpartition(":")[2].partition("/")[0]
    arguments = (
        f"{shop.rpartition('@')[0]}@{{target.host}}:{port}/{{target.db}}",
        "all.db",
        *LIST,
        "--incremental",
        "id",
        *NO_OVERLAP,
    )

    def move(host: str, url: str, rows: str) -> None:
        Path("list.csv").write_text(f"id,host,db\na,{host},{url.rpartition('/')[2]}\n")
        run_psql(url, f"INSERT INTO t VALUES {rows}")

    move("127.0.0.1", shop, "(5)")
    read_result(*arguments)
    move("localhost", shop, "(1), (6)")
    assert (read_result(*arguments).warnings, read_rows()) == ([], ["a5", "a6"])
    move("localhost", other, "(2)")
    assert "--target a --reload" in read_result(*arguments, code=1).failed_targets["a"]
    read_result(*arguments, "--target", "a", "--reload")
    assert (read_result(*arguments).warnings, read_rows()) == ([], ["a2", "a5", "a6"])


def test_other_rules_for_a_table_drop_no_history_unasked() -> None:
    arguments = (SHOPS, "all.db", "--targets", "list.csv", "--incremental", "id")
    read_result(*arguments)
    query_sqlite(Path("shops/a.db"), "UPDATE t SET id = 6")
    edited = (*arguments, "--set", "streams.t.mode=upsert")
    assert "--reload" in read_result(*edited, code=1).failed_targets["a"]
    read_result(*edited, "--reload")
    assert read_rows() == ["a5", "a6", "b1"]


def test_a_host_from_the_list_gets_only_its_own_password(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = create_database(postgresql, "CREATE TABLE t AS SELECT 1 AS id; GRANT SELECT ON t TO PUBLIC")
    run_psql(shop, "CREATE USER listed PASSWORD 'hunter2'")
    port, database = shop.rpartition(":")[2].split("/")
    hosts = {"a": "127.0.0.1", "b": "localhost", "cloud": "169.254.169.254"}
    Path("list.csv").write_text(
        "id,host,port,db\n" + "".join(f"{name},{host},{port},{database}\n" for name, host in hosts.items())
    )
    url = "postgresql://listed@{target.host}:{target.port}/{target.db}"
    arguments = (url, "all.db", *LIST, "--set", "retry.attempts=1")
    monkeypatch.setenv("PGPASSWORD", "hunter2")
    monkeypatch.setenv("PGPASSFILE", "pgpass")
    Path("pgpass").touch(0o600)
    Path("pgpass").write_text("*:*:*:*:hunter2\n")
    result = read_result(*arguments, code=1)
    assert "tied to it" in str(result.error)
    assert "metadata" in result.failed_targets["cloud"]
    Path("pgpass").write_text("*:*:*:*:hunter2\n127.0.0.1:*:*:listed:hunter2\n")
    assert [*read_result(*arguments, code=3).failed_targets] == ["b", "cloud"]
    monkeypatch.setenv("COLLECT_SECRET_DB", "hunter2")
    assert "COLLECT_SECRET_DB__HOSTS" in run_copy(*arguments, "--set", "source.password.secret=DB").stderr
    monkeypatch.setenv("COLLECT_SECRET_DB__HOSTS", "localhost")
    assert [*read_result(*arguments, "--set", "source.password.secret=DB", code=3).failed_targets] == ["a", "cloud"]
    assert read_rows() == ["a1", "b1"]


def test_a_saved_task_takes_its_list_from_a_query() -> None:
    query = "targets.source.query=SELECT 'b' AS id"
    run_copy(SHOPS, "all.db", "-t", "t", "--targets", "shops/a.db", "--set", query, "--save", "shops.toml")
    assert tomllib.loads(Path("shops.toml").read_text())["source"]["path"] == SHOPS
    read_result("shops.toml")
    assert read_rows() == ["b1"]


def test_a_new_container_holds_back_and_accepts_columns_and_warns_once(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("list.csv").write_text("id\na\n")
    query_sqlite(Path("shops/a.db"), "DROP TABLE t; CREATE TABLE t AS SELECT 1 AS id, 'a@b' AS email")
    mask = 'transform=[{"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": "MASK"}}]'
    monkeypatch.setenv("MASK", "a key of more than thirty-two characters")
    arguments = (SHOPS, "all.db", *LIST, "--incremental", "id", "--set", mask)
    assert "no primary key" in str(read_result(*arguments).warnings)
    query_sqlite(Path("shops/a.db"), "ALTER TABLE t ADD note TEXT")
    for number, options in ((2, []), (3, ["--accept-new"]), (4, [])):
        shutil.rmtree(locate_state())
        query_sqlite(Path("shops/a.db"), f"INSERT INTO t VALUES ({number}, 'a@b', 'new')")
        result = read_result(*arguments, *options)
    assert result.warnings == []
    assert query_sqlite(Path("all.db"), "SELECT id FROM t WHERE note = 'new' ORDER BY 1") == [(3,), (4,)]


@pytest.mark.parametrize("tables", [["--table", "t"], []], ids=["one", "all"])
def test_the_folders_of_targets_are_read_back_as_one_table(tables: list[str]) -> None:
    add_row("_C", 2)
    query_sqlite(Path("shops/b.db"), "ALTER TABLE t ADD note TEXT DEFAULT 'only b'")
    Path("list.csv").write_text("id\na\nb\n_C\n")
    read_result(SHOPS, "lake/", *tables, "--targets", "list.csv")
    output = run_copy("lake/t", "-").stdout
    assert (len(output.splitlines()), output.count("only b")) == (3, 1)
    read_result("lake/t" if tables else "lake/", "all.db")
    assert read_rows() == ["_C2", "a5", "b1"]


def test_a_problem_is_printed_once() -> None:
    query_sqlite(Path("shops/a.db"), "ALTER TABLE t ADD email TEXT")
    Path("list.csv").write_text("id\na\n")
    drop = 'transform=[{"plugin": "fields", "drop": ["email"]}]'
    arguments = (SHOPS, "all.db", *LIST, "--incremental", "id", "--set", drop)
    read_result(*arguments)
    query_sqlite(Path("shops/a.db"), "ALTER TABLE t ADD note TEXT; UPDATE t SET id = 6")
    Path("list.csv").write_text("id\n")
    output = run_copy(*arguments).stderr
    assert (output.count("held back"), output.count("previous list")) == (1, 1), output


def test_targets_that_commit_together_each_replace_their_rows_in_a_prepared_table(postgresql: str) -> None:
    copy = create_database(postgresql, "CREATE TABLE t (_target text, id bigserial)")
    shops = "cdefghijklmn"
    for shop in shops:
        add_row(shop, 1)
    Path("list.csv").write_text("\n".join(["id", *shops]))
    for _ in range(2):
        read_result(SHOPS, copy, *LIST, "--set", "limits.shards=1")
        assert run_psql(copy, "SELECT _target FROM t ORDER BY 1") == list(shops)


@pytest.mark.core("*append")
@pytest.mark.parametrize(
    ("file", "full", "empty", "mode"),
    [
        ("list.csv", "id\na\n", "id\n", "append"),
        ("list.csv", "id\na\n", "", "replace"),
        ("list.json", '[{"id": "a"}]', "[]", "upsert"),
        ("list.jsonl", '{"id": "a"}', "", "replace"),
    ],
    ids=["header-append", "csv-replace", "json-upsert", "jsonl-replace"],
)
def test_an_empty_list_is_nothing_to_do(file: str, full: str, empty: str, mode: str) -> None:
    arguments = (SHOPS, "all.db", "-t", "t", "--targets", file, "--write-mode", mode)
    for text in (empty, full):
        Path(file).write_text(text)
        read_result(*arguments)
    add_row("a", 6)
    Path(file).write_text("broken\n{")
    read_error(*arguments, code=1)

    Path(file).write_text(empty)
    result = read_result(*arguments)
    assert (result.rows, result.targets, result.warnings) == (0, 0, [])
    assert copy(SHOPS, "all.db", table="t", targets=[], write_mode="replace").rows == 0
    assert read_rows() == ["a5"]


@pytest.mark.parametrize("text", ["Our shops\nID\na\nb\n", "Our shops\n\nID,Size\na,1\nb,2\n"])
def test_a_list_may_have_a_title(text: str) -> None:
    Path("list.csv").write_text(text)
    assert read_result(SHOPS, "all.db", *LIST).failed_targets == {}
    assert read_rows() == ["a5", "b1"]


def test_a_remedy_for_the_list_names_the_source_of_the_list() -> None:
    Path("list.csv").write_text("Our shops,\nid,size\na,1\nb,2\n")
    assert "--set targets.source.skip_lines=1" in run_copy(SHOPS, "all.db", *LIST).stderr
    read_result(SHOPS, "all.db", *LIST, "--set", "targets.source.skip_lines=1")
    assert read_rows() == ["a5", "b1"]
