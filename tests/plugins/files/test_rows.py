"""Rows that go straight into JSON Lines need no dicts. The result is the same."""

import csv
from pathlib import Path
from typing import Any

import pytest

from plugins.files.formats.jsonl import JsonlSink
from tests.bench.plugins.worker import InProcessWorker


@pytest.mark.parametrize(
    ("column", "source", "sink", "structs"),
    [
        ("größe in m²", {}, {}, True),
        ("c0", {"types": {"n": "integer"}, "null": [""]}, {}, True),
        ('a "b"', {}, {}, False),
        ("a\\\tb", {}, {}, False),
        ("a", {"file_field": "file"}, {}, False),
        ("a", {}, {"partition": ["n"]}, False),
    ],
)
async def test_structs_give_the_bytes_of_dicts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, column: str, source: Any, sink: Any, structs: bool
) -> None:
    with (tmp_path / "in.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["n", column], [1, 'ä"\n'], [2, ""]])
    seen, encode = set[type](), JsonlSink._encode_records

    def noting(self: JsonlSink, records: Any) -> bytes:
        seen.update(map(type, records))
        return encode(self, records)

    async def written(out: str) -> list[bytes]:
        task = {"plugin": "csv", "path": "in.csv", **source}, {"plugin": "jsonl", "path": out, **sink}
        assert await InProcessWorker(tmp_path).run(*task) == 2
        return [part.read_bytes() for part in sorted((tmp_path / out).rglob("*.jsonl"))]

    monkeypatch.setattr(JsonlSink, "_encode_records", noting)
    first = await written("first")
    assert (dict not in seen) == structs
    monkeypatch.setattr(JsonlSink, "accepts_structs", False)
    assert await written("second") == first
