"""Stale rows in a table that several jobs write make a run partial, and the rows of the other jobs do not."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.node.commands.copy.conftest import read_error, read_result
from tests.node.commands.copy.nightly_copies import CURSOR, DELETE, UPSERT, change, create_shop, open_sink

pytestmark = [pytest.mark.slow, pytest.mark.core]
EXACT_CAST = {"types": {"kind": "integer"}}


def name_job(name: str, sink: str) -> tuple[str, ...]:
    return (f"{name}.db", sink, "--table", "t", *UPSERT, "--set", f"name={name}")


@pytest.mark.parametrize("sink", ["copy.db", "mongodb"])
@pytest.mark.parametrize("cursor", [(), CURSOR], ids=["full", "nightly"])
def test_a_late_on_delete_is_a_gap_once(sink: str, cursor: tuple[str, ...], request: pytest.FixtureRequest) -> None:
    url, read_table = open_sink(sink, request)
    create_shop("east.db", range(1, 6))
    create_shop("west.db", range(11, 14))
    read_result(*name_job("east", url), *cursor)
    for _ in range(2):  # it has had on_delete from the start
        read_result(*name_job("west", url), *cursor, *DELETE, "--yes")

    change("DELETE FROM t WHERE id = 1", "east.db")
    assert "before it was set" in read_error(*name_job("east", url), *cursor, *DELETE, code=3)[1]
    read_result(*name_job("east", url), *cursor, *DELETE)
    assert read_table("t") == [1, 2, 3, 4, 5, 11, 12, 13]


def split_by_kind(kind: int, steps: list[dict[str, Any]], source: tuple[str, ...]) -> tuple[str, ...]:
    text = json.dumps([{"plugin": "fields", **step} for step in steps]).replace("KIND", str(kind))
    return (*source, *UPSERT, *CURSOR, "--set", f"name=kind{kind}", "--set", f"transform={text}", "--yes")


@pytest.mark.parametrize(
    ("steps", "can_tell"),
    [
        ([{"where": "kind = KIND", "rename": {"kind": "sort"}, "set": {"shop": "a"}, "drop": ["note"]}], True),
        ([{"compute": {"twice": "kind * 2"}}, {"where": "twice = 2 * KIND"}, {"rename": {"twice": "b"}}], True),
        ([{"where": "id > 0"}, {"where": "kind = KIND", **EXACT_CAST}], True),
        ([{"where": "kind = KIND"}, {"compute": {"kind": "kind + 5"}}], False),
        ([{"where": "kind = KIND", "drop": ["kind"]}], False),
    ],
)
def test_jobs_split_a_source_by_their_filters(steps: list[dict[str, Any]], *, can_tell: bool) -> None:
    change("CREATE TABLE t (id integer PRIMARY KEY, n integer, kind integer, note text)")
    change("INSERT INTO t VALUES (1, 1, 0, 'a'), (2, 2, 1, 'b'), (3, 3, 0, 'c')")
    first, second = (split_by_kind(kind, steps, ("shop.db", "copy.db", "--table", "t")) for kind in (0, 1))
    read_result(*first)
    read_result(*second, code=0 if can_tell else 3)
    change("UPDATE t SET n = n + 10")
    for job in (first, second):
        read_result(*job, code=0 if can_tell else 3)

    change("UPDATE t SET n = 20, kind = 7 WHERE id = 1")
    assert "unapplied-deletes" in read_error(*first, code=3)[1]


def test_jobs_split_files_by_their_filters() -> None:
    source = ("*.csv", "copy.db", "--sink-table", "t", "--key", "id", "--set", "source.min_age=0")
    first, second = (split_by_kind(kind, [{"where": "kind = KIND", **EXACT_CAST}], source) for kind in (0, 1))
    Path("a.csv").write_text("id,n,kind\n1,1,0\n2,2,1\n")
    read_result(*first)
    read_result(*second)
    Path("b.csv").write_text("id,n,kind\n1,3,0\n2,4,1\n5,5,0\n5,6,7\n")
    assert not read_result(*first).warnings
    assert not read_result(*second).warnings

    Path("c.csv").write_text("id,n,kind\n1,7,7\n")
    assert "unapplied-deletes" in read_error(*first, code=3)[1]
