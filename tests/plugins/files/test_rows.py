"""Rows go from CSV into JSON Lines with any name of a column. Python's own parser is the judge."""

import csv
import json

import pytest

from tests.bench.plugins.worker import InProcessWorker

TEXT = 'ä"\n'


@pytest.mark.parametrize(
    ("column", "source", "sink", "rows"),
    [
        ("größe in m²", {}, {}, [("1", TEXT), ("2", "")]),
        ("c0", {"types": {"n": "integer"}, "null": [""]}, {}, [(1, TEXT), (2, None)]),
        ('a "b"', {}, {}, [("1", TEXT), ("2", "")]),
        ("a\\\tb", {}, {}, [("1", TEXT), ("2", "")]),
        ("a", {"file_field": "file"}, {}, [("1", TEXT, "in.csv"), ("2", "", "in.csv")]),
        ("a", {}, {"partition": ["n"]}, [("1", TEXT), ("2", "")]),
    ],
)
async def test_names_and_values_arrive_unchanged(tmp_path, column, source, sink, rows):
    with (tmp_path / "in.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["n", column], [1, TEXT], [2, ""]])

    task = {"plugin": "csv", "path": "in.csv", **source}, {"plugin": "jsonl", "path": "out", **sink}
    assert await InProcessWorker(tmp_path).run(*task) == 2

    lines = b"".join(part.read_bytes() for part in sorted((tmp_path / "out").rglob("*.jsonl"))).splitlines()
    assert list(map(json.loads, lines)) == [dict(zip(("n", column, "file"), row, strict=False)) for row in rows]
