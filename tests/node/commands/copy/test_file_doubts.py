"""Files that would leave a copy with missing or repeated rows stop it, and their harmless twins do not."""

import contextlib
import json
import os
import re
import shlex
import shutil
import sqlite3
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import locate_state, read_error, read_result

pytestmark = pytest.mark.costly
TABLE = ("c.db", "--sink-table", "t", "--set", "source.min_age=0")
TWO_SINKS = """
source = { plugin = "csv", path = "*.csv", min_age = 0 }
sink = [{ plugin = "sql", path = "c.db", table = "t" }, { plugin = "jsonl", path = "out" }]
"""


def select_ids() -> list[int]:
    with contextlib.closing(sqlite3.connect("c.db")) as database:
        return [number for (number,) in database.execute("SELECT id FROM t ORDER BY id")]


def write_ids(name: str, *ids: int) -> None:
    Path(name).write_text("id,town\n" + "".join(f"{number},Ulm\n" for number in ids))


def read_dismissal(evidence: str, *arguments: str) -> list[str]:
    """Run a copy that stops, and return the options that it prints to accept the doubt."""
    _, message = read_error(*arguments)
    assert evidence in message
    [options] = re.findall(r"--set \S*expect\.dismiss[^\s`]+", message)
    return shlex.split(options)


def test_an_export_that_repeats_rows_is_not_appended() -> None:
    copy = ("a.csv", *TABLE, "--set", "mode=incremental", "--write-mode", "append")
    for ids in ((1, 2), (3, 4)):
        write_ids("a.csv", *ids)
        assert not read_result(*copy).warnings

    write_ids("a.csv", 5, 3, 4)
    read_dismissal("a.csv has rows that equal", *copy)
    dismissal = read_dismissal("a.csv has rows that equal", *copy)
    assert select_ids() == [1, 2, 3, 4]
    assert not read_result(*copy, *dismissal).warnings
    assert select_ids() == [1, 2, 3, 3, 4, 4, 5]


@pytest.mark.parametrize("content", ["", "id,town\n"])
def test_a_file_that_has_become_empty_replaces_nothing(content: str) -> None:
    copy = ("*.csv", *TABLE)
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    Path("always-empty.csv").write_text(content)
    read_result(*copy)
    assert not read_result(*copy).warnings

    Path("b.csv").write_text(content)
    read_dismissal("b.csv: no rows", *copy)
    dismissal = read_dismissal("b.csv: no rows", *copy)
    assert select_ids() == [1, 2]
    read_result(*copy, *dismissal)
    assert select_ids() == [1]
    assert not read_result(*copy).warnings


@pytest.mark.parametrize("has_two_sinks", [False, True])
def test_an_empty_file_replaces_no_copy_without_a_bookmark(*, has_two_sinks: bool) -> None:
    Path("task.toml").write_text(TWO_SINKS)
    copy = ("task.toml",) if has_two_sinks else ("*.csv", "all.jsonl", "--set", "source.min_age=0")
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    for name in ("always-empty.csv", "always-empty.csv", "new-and-empty.csv"):
        write_ids(name)
        assert not read_result(*copy).warnings

    write_ids("b.csv")
    for _ in range(2):
        assert "b.csv: no rows" in read_error(*copy)[1]
    assert (len(select_ids()) if has_two_sinks else len(Path("all.jsonl").read_text().splitlines())) == 2
    read_result(*copy, "--set", "expect.dismiss=empty-file")
    assert not read_result(*copy).warnings


def forget_files_of_last_result() -> None:
    """Leave the state as a version does that saves no list of files."""
    if Path("c.db").exists():
        with contextlib.closing(sqlite3.connect("c.db")) as database:
            script = "\n".join(database.iterdump())
        assert "last_result" in script
        Path("c.db").unlink()
        with contextlib.closing(sqlite3.connect("c.db")) as database:
            database.executescript(script.replace("last_result", "unknown_key"))
    for record in (locate_state() / "files").glob("*"):
        if record.read_text().startswith("{"):
            record.unlink()


@pytest.mark.parametrize("sink", [TABLE, ("all.jsonl", "--set", "source.min_age=0")])
def test_without_a_list_of_files_only_an_old_file_may_be_empty(sink: tuple[str, ...]) -> None:
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    write_ids("always-empty.csv")
    os.utime("always-empty.csv", (1e9, 1e9))
    read_result("*.csv", *sink)
    forget_files_of_last_result()
    assert not read_result("*.csv", *sink).warnings

    forget_files_of_last_result()
    write_ids("b.csv")
    dismissal = read_dismissal("b.csv: no rows, and written since the last result", "*.csv", *sink)
    read_result("*.csv", *sink, *dismissal)
    write_ids("b.csv")
    assert not read_result("*.csv", *sink).warnings


def test_an_empty_file_does_not_replace_a_first_result_without_a_list() -> None:
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    read_result("*.csv", *TABLE)
    forget_files_of_last_result()
    write_ids("b.csv")
    read_dismissal("b.csv: no rows, and written since the last result", "*.csv", *TABLE)
    assert select_ids() == [1, 2]


def test_an_old_modification_time_does_not_excuse_an_emptied_file() -> None:
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    read_result("*.csv", *TABLE)
    forget_files_of_last_result()
    write_ids("b.csv")
    os.utime("b.csv", (1e9, 1e9))  # as `rsync --times` does
    read_dismissal("b.csv: no rows, and written since the last result", "*.csv", *TABLE)
    assert select_ids() == [1, 2]


@pytest.mark.parametrize("sink", [TABLE, ("out/", "--set", "source.min_age=0")])
def test_an_emptied_file_is_noticed_without_a_state_folder(sink: tuple[str, ...]) -> None:
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    for _ in range(2):
        write_ids("always-empty.csv")
        assert not read_result("*.csv", *sink).warnings
        shutil.rmtree(locate_state())

    write_ids("b.csv")
    read_dismissal("b.csv: no rows, although", "*.csv", *sink)


def test_a_folder_of_an_incomplete_run_is_a_gap() -> None:
    write_ids("a.csv", 1)
    read_result("a.csv", "out/")
    copy = ("out/a/_manifest.json", "all.jsonl", "--source-format", "parquet")
    assert not read_result(*copy).warnings
    manifest = Path("out/a/_manifest.json")
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"complete": False}))
    assert "expect.dismiss=incomplete-folder" in read_error(*copy, code=3)[1]


def test_an_empty_file_replaces_no_folder() -> None:
    copy = ("*.csv", "out/", "--set", "limits.shards=2", "--set", "source.min_age=0")
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    read_result(*copy)
    write_ids("b.csv")
    read_dismissal("b.csv: no rows", *copy)
    assert duckdb.connect().execute("SELECT count(*) FROM 'out/**/*.parquet'").fetchall() == [(2,)]


def test_an_empty_file_does_not_stop_an_upsert() -> None:
    copy = ("*.csv", *TABLE, "--key", "id", "--write-mode", "upsert")
    write_ids("a.csv", 1)
    write_ids("b.csv", 2)
    read_result(*copy)
    Path("b.csv").write_text("")
    assert not read_result(*copy).warnings
    assert select_ids() == [1, 2]
