"""A stated write mode is carried out without a question. Without one, the copy of another job stays as it is."""

import re
import shlex
import shutil
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import write_deltalake

from collect_node import copy
from tests.node.commands.copy.conftest import locate_state, read_error, read_result, read_tree, run_copy
from tests.node.commands.copy.recurring_copies import CURSOR, create_table, read_ids
from tests.node.commands.copy.sqlite_files import run_sql
from tests.plugins.lakes.formats import FORMATS

pytestmark = pytest.mark.slow
APPEND = ("--write-mode", "append")
REPLACE = ("--write-mode", "replace")


def read_lines(pattern: str) -> list[str]:
    return sorted(line for file in Path().glob(pattern) for line in file.read_text().splitlines()[1:])


@pytest.mark.core
def test_a_table_of_somebody_else_needs_a_mode() -> None:
    create_table("copy.db", 1, 2)
    Path("t.csv").write_text("id,at\n3,3\n")
    before = read_tree()
    message = read_error("t.csv", "copy.db", code=2)[1]
    assert message.endswith("2 rows); to say what you mean, add --write-mode replace|append|upsert.")
    assert read_tree() == before
    copy("t.csv", "copy.db", write_mode="append")
    assert read_ids() == [1, 2, 3]
    read_result("t.csv", "copy.db", *REPLACE)
    assert read_ids() == [3]


@pytest.mark.parametrize("text", ["", "id,at\n", "id,at\n1,2,3\n"])
def test_a_bad_input_replaces_nothing_and_leaves_no_right_to_do_so(text: str) -> None:
    create_table("copy.db", 1, 2)
    Path("t.csv").write_text(text)
    read_result("t.csv", "copy.db", *REPLACE, code=1)
    Path("t.csv").write_text("id,at\n3,3\n")
    read_error("t.csv", "copy.db", code=2)
    read_result("t.csv", "copy.db", *APPEND)
    assert read_ids() == [1, 2, 3]


@pytest.mark.parametrize(("sink", "pattern"), [("lake/", "lake/t/*.csv"), ("t.csv", "t.csv")])
def test_another_filter_deletes_nothing_unasked(sink: str, pattern: str) -> None:
    create_table("shop.db", 1, 2)
    arguments = ("shop.db", sink, "-t", "t", "--format", "csv", "--where")
    read_result(*arguments, "id = 1")
    read_result(*arguments, "id = 1", "--compute", "at = 7")
    assert "another filter" in read_error(*arguments, "id = 2", code=2)[1]
    assert read_lines(pattern) == ["1,7"]
    read_result(*arguments, "id = 2", *REPLACE)
    assert read_lines(pattern) == ["2,2"]


def test_yes_does_not_turn_an_append_into_a_replacement() -> None:
    create_table("shop.db", 1, 2)
    arguments = ("shop.db", "lake/", "--format", "csv", *CURSOR, "--where")
    read_result(*arguments, "id = 1")
    assert "twice" in read_error(*arguments, "id = 2", code=2)[1]
    read_result(*arguments, "id = 2", "--yes")
    assert read_result(*arguments, "id = 2").warnings == []
    assert read_lines("lake/t/*.csv") == ["1,1", "2,2"]


@pytest.mark.parametrize("options", [pytest.param(CURSOR, marks=pytest.mark.core), ("--set", "sink.on_delete=delete")])
def test_upserts_with_two_filters_keep_the_rows_of_each_other(options: tuple[str, ...]) -> None:
    create_table("shop.db", 1, 2)
    for conditions in (("id = 1", "id = 2"), ("id = 2", "id = 1")):
        for condition in conditions:
            read_result("shop.db", "copy.db", "--key", "id", *options, "--where", condition)
        assert read_ids() == [1, 2]
        run_sql("shop.db", "UPDATE t SET at = at + 5")
    assert run_sql("copy.db", "SELECT at FROM t ORDER BY id") == [(6,), (7,)]


@pytest.mark.parametrize("sink", ["copy.db", "delta:t"])
def test_an_edited_filter_has_a_gap_only_for_stored_rows_and_its_remedies_work(sink: str) -> None:
    create_table("shop.db", 1, 3)
    arguments: tuple[str, ...] = ("shop.db", sink, "-t", "t", *CURSOR, "--where")
    read_result(*arguments, '"at" < 5')
    assert "add --write-mode upsert" in read_error(*arguments, '"at" < 6', code=2)[1]
    arguments += ('"at" < 6', "--write-mode", "upsert")
    read_result(*arguments)
    run_sql("shop.db", "INSERT INTO t VALUES (2, 7)")
    assert read_result(*arguments).warnings == []
    run_sql("shop.db", "UPDATE t SET at = 8 WHERE id = 3")
    assert "once with --full-refresh" in str(read_result(*arguments, code=3).error)
    read_result(*arguments, "--full-refresh", "--yes")
    run_sql("shop.db", "UPDATE t SET at = 9 WHERE id = 1")
    assert read_result(*arguments).warnings == []
    assert not (FORMATS["delta"].read(Path.cwd(), "t").num_rows if sink == "delta:t" else read_ids())


@pytest.mark.parametrize("sink", ["copy.db", "delta:t"])
def test_on_delete_keeps_a_row_that_somebody_has_added(sink: str) -> None:
    Path("t.csv").write_text("id\n1\n")
    arguments = ("t.csv", sink, "--key", "id", "--set", "sink.on_delete=delete")
    read_result(*arguments)
    if sink == "copy.db":
        run_sql(sink, "INSERT INTO t VALUES (9)")
    else:
        write_deltalake("t", pa.table({"id": [9]}), mode="append")
    read_result(*arguments, code=0 if sink == "copy.db" else 2)
    assert 9 in (read_ids() if sink == "copy.db" else FORMATS["delta"].read(Path.cwd(), "t")["id"].to_pylist())


def test_an_append_never_replaces_a_single_file() -> None:
    create_table("shop.db", 1)
    arguments = ("shop.db", "t.csv", "-t", "t", *APPEND)
    read_result(*arguments)
    shutil.rmtree(locate_state())
    run_sql("shop.db", "UPDATE t SET id = 2")
    read_result(*arguments)
    assert read_lines("t.csv") == ["1,1", "2,1"]
    Path("t.csv").write_text("id,at\n9,9\n")
    assert "copy into a folder" in read_error(*arguments, "--yes", code=2)[1]
    assert read_lines("t.csv") == ["9,9"]


def test_a_part_cannot_replace_the_whole() -> None:
    create_table("shop.db", 1)
    assert "--full-refresh" in read_error("shop.db", "copy.db", *CURSOR, *REPLACE, code=2)[1]


@pytest.mark.parametrize(
    ("columns", "options"),
    [
        ("id integer, at integer", (*CURSOR, "--write-mode", "upsert")),
        ("id integer PRIMARY KEY, n integer", (*CURSOR, *APPEND)),
        ("id integer, at integer", ("--write-mode", "upsert")),
    ],
    ids=["no key", "no cursor", "full"],
)
def test_a_table_that_cannot_have_the_stated_mode_stops(columns: str, options: tuple[str, ...]) -> None:
    create_table("shop.db", 1)
    for file, key in (("shop.db", 1), ("copy.db", 9)):
        run_sql(file, f"CREATE TABLE odd ({columns})")
        run_sql(file, f"INSERT INTO odd VALUES ({key}, {key})")
    arguments = ("shop.db", "copy.db", *options)
    done = run_copy(*arguments, "--yes")
    assert (done.returncode, read_ids(), read_ids("odd")) == (3, [1], [9])
    remedy = shlex.split(re.findall(r"--set [^;]+", done.stderr)[0].replace("COLUMN", "id"))
    read_result(*arguments, *remedy, "--yes")
    run_sql("shop.db", "DELETE FROM odd")
    run_sql("shop.db", "INSERT INTO odd VALUES (2, 2)")
    shutil.rmtree(locate_state())
    read_result(*arguments, *remedy)
    assert (read_ids(), read_ids("odd")) == ([1], [1, 2, 9])


def test_a_stated_append_replaces_no_folder() -> None:
    create_table("shop.db", 1)
    run_sql("shop.db", "CREATE TABLE odd AS SELECT 1 AS id")
    arguments = ("shop.db", "lake/", "--format", "csv", *CURSOR)
    read_result(*arguments)
    run_sql("shop.db", "UPDATE odd SET id = 2")
    read_result(*arguments, *APPEND, code=3)
    assert read_lines("lake/odd/*.csv") == ["1"]
    read_result(*arguments, *APPEND, "--set", "streams.odd.mode=replace")
    assert (read_lines("lake/t/*.csv"), read_lines("lake/odd/*.csv")) == (["1,1"], ["2"])
    assert "no table has 'att'" in read_error("shop.db", "new/", "--incremental", "att", *APPEND)[1]


def test_a_keyless_table_is_appended_with_a_table_more_or_less() -> None:
    create_table("shop.db", 1)
    run_sql("shop.db", "CREATE TABLE odd AS SELECT * FROM t")
    for more in (("-t", "t"), (), ("-t", "t")):
        read_result("shop.db", "copy.db", *CURSOR, "-t", "odd", *more)
        run_sql("shop.db", "UPDATE odd SET id = id + 1, at = at + 1")
    assert read_ids("odd") == [1, 2, 3]
