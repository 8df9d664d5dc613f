"""Files that would leave a copy with missing or repeated rows stop it, and their harmless twins do not."""

import contextlib
import re
import shlex
import sqlite3
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import read_error, read_result

pytestmark = pytest.mark.costly
TABLE = ("c.db", "--sink-table", "t", "--set", "source.min_age=0")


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
