"""`collect copy` and `collect try` bind names as a node does, and a masked copy remembers its columns."""

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pytest

from node.commands.cli.app import run_command
from tests.node.commands.copy.conftest import read_error, read_result, run_copy

pytestmark = pytest.mark.slow
TASK = """
source = { plugin = "csv", path = "people.csv" }
sink = { plugin = "jsonl", path = "copy.jsonl" }
transform = [{ plugin = "fields", mask = { email = "redact" } }]
"""


def test_a_masked_copy_holds_back_a_new_column_and_stops_at_a_renamed_one(capsys: pytest.CaptureFixture[str]) -> None:
    Path("task.toml").write_text(TASK)
    Path("people.csv").write_text("id,email\n1,private\n")
    assert read_result("task.toml").warnings == []
    Path("people.csv").write_text("id,email,backup\n1,private,private\n")
    (warning,) = read_result("task.toml").warnings
    assert "held back: backup" in warning
    assert "private" not in Path("copy.jsonl").read_text()
    Path("people.csv").write_text("id,mail,backup\n1,private,private\n")
    assert "did you mean 'mail'?" in read_error("task.toml")[1]
    assert run_command(["try", "task.toml"]) != 0
    assert "did you mean 'mail'?" in capsys.readouterr().err
    Path("people.csv").write_text("id,email,backup\n1,private,public\n")
    read_result("task.toml", "--accept-new")
    assert "public" in Path("copy.jsonl").read_text()


def test_other_options_do_not_lift_the_hold_on_a_new_column() -> None:
    Path("task.toml").write_text(TASK.replace('"jsonl", path = "copy.jsonl"', '"sqlite", path = "c.db", table = "t"'))
    Path("people.csv").write_text("id,email\n1,private\n")
    read_result("task.toml")
    Path("people.csv").write_text("id,email,backup\n1,private,private\n")
    assert "held back: backup" in read_result("task.toml", "--set", "source.encoding=latin-1").warnings[0]
    assert b"private" not in Path("c.db").read_bytes()
    read_result("task.toml", "--set", "source.encoding=latin-1", "--accept-new")
    assert b"private" in Path("c.db").read_bytes()


def test_an_optional_mask_stops_at_another_spelling() -> None:
    Path("task.toml").write_text(TASK.replace("} }]", '}, optional = ["email"] }]'))
    Path("people.csv").write_text("id,Email\n1,private\n")
    assert "the field is spelt 'Email'" in read_error("task.toml")[1]


def test_a_status_line_replaces_nothing_and_an_empty_file_is_named() -> None:
    arguments = ("*.csv", "c.db", "--sink-table", "t")
    Path("a.csv").write_text("id\n1\n")
    read_result(*arguments)
    Path("a.csv").write_text("502 Bad Gateway\nnginx\n")
    assert "the earlier result stays" in read_error(*arguments)[1]
    Path("a.csv").write_text("id\n1\n")
    Path("b.csv").touch()
    assert "b.csv: zero bytes" in " ".join(read_result(*arguments).warnings)


@pytest.mark.parametrize(
    ("options", "code", "expected"),
    [
        (["-t", "zz*", "-t", "t"], 1, "has no table 'zz*'"),
        (["--incremental", "V"], 1, "did you mean 'v'?"),
        (["--sink-table", "r_{steam}"], 2, "did you mean {stream}?"),
        (["--where", "v != None"], 1, "where names 'None'"),
        (["--where", "v != NULL"], 2, "IS NOT NULL"),
        (["--compute", "w = V + 1"], 1, "did you mean 'v'?"),
        (["--compute", "w = v +"], 2, "--compute w"),
        (["--compute", "v + 1"], 2, "NAME = EXPRESSION"),
    ],
)
def test_a_wrong_name_stops_a_copy(options: list[str], code: int, expected: str) -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as db:
        db.executescript("CREATE TABLE t (id integer PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)")
    assert expected in read_error("shop.db", "copy.db", *options, code=code)[1]


def test_a_filter_that_does_not_suit_every_table_names_the_option_that_chooses_them() -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as db:
        db.executescript("CREATE TABLE people (email TEXT); CREATE TABLE tags (tag TEXT)")
    arguments = ("shop.db", "c.db", "--where", "email LIKE 'a%'")
    message = read_error(*arguments, "--table", "tags")[1]
    assert "choose them with --table" in message
    assert "optional" not in message
    assert read_result(*arguments, "--table", "people").warnings == []


def test_a_function_that_masks_holds_back_a_new_column() -> None:
    Path("hide.py").write_text('def hide(row):\n    return row | {"email": "***"}\n')
    step = '"python", function = "hide.py:hide", masks = true'
    Path("task.toml").write_text(TASK.replace('"fields", mask = { email = "redact" }', step))
    Path("people.csv").write_text("id,email\n1,private\n")
    assert read_result("task.toml").warnings == []
    Path("people.csv").write_text("id,email,backup\n1,private,private\n")
    (warning,) = read_result("task.toml").warnings
    assert "held back: backup" in warning
    assert "private" not in Path("copy.jsonl").read_text()


@pytest.mark.parametrize(("path", "connect"), [("c.duckdb", duckdb.connect), ("c.sqlite", sqlite3.connect)])
def test_a_late_file_finds_newer_rows_under_other_spellings_of_their_columns_and_keys(
    path: str, connect: Callable[[str], Any]
) -> None:
    with contextlib.closing(connect(path)) as database:
        database.execute('CREATE TABLE t ("DAY" DATETIME PRIMARY KEY, "NOTE" TEXT, "VERSION" INTEGER)')
    Path("in").mkdir()
    arguments = f"in/*.csv {path} --sink-table t --key day --incremental version --set source.min_age=0".split()
    Path("in/1.csv").write_text("day,note,version\n2024-01-01 10:00:00,new,30\n2024-01-02 10:00:00,old,10\n")
    read_result(*arguments)
    Path("in/2.csv").write_text("day,note,version\n2024-01-01 10:00:00,old,20\n2024-01-02 10:00:00,new,20\n")
    read_result(*arguments)
    with contextlib.closing(connect(path)) as database:
        assert database.execute("SELECT note, version FROM t ORDER BY day").fetchall() == [("new", 30), ("new", 20)]


def test_a_key_in_another_case_stops_its_table() -> None:
    Path("a.csv").write_text("id,note\n1,x\n")
    assert "did you mean 'id'?" in read_error("a.csv", "c.db", "--key", "ID")[1]
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        database.executescript(
            "CREATE TABLE a (ID int); INSERT INTO a VALUES (1); CREATE TABLE b (id int); INSERT INTO b VALUES (2)"
        )
    done = run_copy("shop.db", "c.db", "--key", "ID")
    assert done.returncode
    assert "did you mean 'id'?" in done.stderr
    with contextlib.closing(sqlite3.connect("c.db")) as database:
        assert database.execute("SELECT ID FROM a").fetchall() == [(1,)]
