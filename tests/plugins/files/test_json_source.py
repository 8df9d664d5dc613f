"""JSON documents as they come from APIs and exports."""

import gzip
import json
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent, Since
from plugins.files.formats import json as json_source
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from tests.plugins.sample_data import collect_run, make_request

ROWS = [{"id": 1, "more": {"a": [1, None]}}, {"id": 2, "more": "ü]}"}]


async def read_json(folder: Path, data: bytes, name: str = "x.json", **options: Any) -> tuple[list[Any], list[Any]]:
    (folder / name).write_bytes(data)
    chosen = JsonSource.Options(path=name, **options)
    _, records, rejected = await collect_run(JsonSource, chosen, folder, make_request(hints={"shards": 4}))
    return records, [letter.raw for letter in rejected]


@pytest.mark.parametrize("block", [7, 1 << 20])
@pytest.mark.parametrize(
    ("text", "path"),
    [
        (json.dumps(ROWS), ""),
        (json.dumps(ROWS, indent=2, ensure_ascii=False), ""),
        (json.dumps({"meta": {"items": [9]}, "data": {"count": 2, "items": ROWS}, "end": 1}), "data.items"),
        (json.dumps([{"items": ROWS[:1]}, {"items": ROWS[1:]}]), "items"),
        ("\n".join(json.dumps(row, indent=1) for row in ROWS), ""),
        (json.dumps(ROWS[:1]) + json.dumps(ROWS[1:]), ""),
    ],
    ids=["array", "pretty", "within", "pages", "documents", "arrays"],
)
async def test_records_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, path: str, block: int
) -> None:
    monkeypatch.setattr(json_source, "MIN_READ_BYTES", block)
    assert await read_json(tmp_path, text.encode(), records=path) == (ROWS, [])
    assert await read_json(tmp_path, gzip.compress(text.encode()), "x.json.gz", records=path) == (ROWS, [])
    assert await read_json(tmp_path, text.encode("utf-16"), records=path) == (ROWS, [])


async def test_nested_objects_are_read_at_any_block_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where a block ends says nothing about where a record ends."""
    rows = [{"id": number, "more": [{"a": 1}, {"b": "}, {"}]} for number in range(50)]
    for block in range(20, 90):
        monkeypatch.setattr(json_source, "MIN_READ_BYTES", block)
        assert await read_json(tmp_path, json.dumps(rows, separators=(",", ":")).encode()) == (rows, [])


async def test_numbers_stay_exact(tmp_path: Path) -> None:
    records, _ = await read_json(tmp_path, b'[{"a": 18446744073709551617, "b": 0.1234567890123456789, "c": 0.5}]')
    assert [str(value) for value in records[0].values()] == [
        "18446744073709551617",
        "0.1234567890123456789",
        "0.5",
    ]


async def test_an_element_that_is_no_object_is_set_aside(tmp_path: Path) -> None:
    assert await read_json(tmp_path, b'[{"id": 1}, null, [2], {"id": 3}]') == (
        [{"id": 1}, {"id": 3}],
        [None, [2]],
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b'[{"id": 1}, {"id": 2', "x.json, character"),
        (b'[{"id": 1} {"id": 2}]', "',' is missing"),
        (b"[" * 100_000, "nested too deeply"),
        (b'{"rows": []}', "no 'data'; correct the option records; there is: rows"),
        (b"<html>", "a web page"),
        (b'[{"id": "\xff"}]', "set the option encoding"),
    ],
)
async def test_errors_name_the_problem(tmp_path: Path, text: bytes, message: str) -> None:
    with pytest.raises(Permanent, match=message):
        await read_json(tmp_path, text, records="data" if b"rows" in text else "")


async def test_only_rows_above_the_cursor_are_read(tmp_path: Path) -> None:
    (tmp_path / "x.json").write_bytes(json.dumps([{"at": f"{day}.01.2024"} for day in range(1, 31)]).encode())
    request = make_request(mode="incremental", since=Since("at", "2024-01-28"))
    _, records, _ = await collect_run(JsonSource, JsonSource.Options(path="x.json"), tmp_path, request)
    assert [record["at"] for record in records] == ["29.01.2024", "30.01.2024"]


async def test_the_cursor_may_be_a_nested_field(tmp_path: Path) -> None:
    rows = [{"meta": {"at": f"2024-01-{day}"}} for day in range(10, 31)]
    request = make_request(mode="incremental", since=Since("meta.at", "2024-01-28"))
    for name, text in {"x.json": json.dumps(rows), "x.jsonl": "\n".join(map(json.dumps, rows))}.items():
        (tmp_path / name).write_text(text)
        kind = JsonSource if name == "x.json" else JsonlSource
        _, records, _ = await collect_run(kind, kind.Options(path=name), tmp_path, request)
        assert records == rows[-2:]


@pytest.mark.parametrize("source_class", [JsonSource, JsonlSource])
@pytest.mark.parametrize(("number", "limit"), [("1" * 4301, "4,300 digits"), ("1e7000", "6,144")], ids=["int", "float"])
async def test_a_huge_number_names_the_limit(tmp_path: Path, source_class: Any, number: str, limit: str) -> None:
    (tmp_path / "x.json").write_text(f'{{"a": 1}}\n{{"a": {number}}}\n')
    _, _, (letter,) = await collect_run(source_class, source_class.Options(path="x.json"), tmp_path)
    assert limit in letter.reason


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (json.dumps({"a": "x" * 2_000_000}), "more than 10,000 characters, which is the limit for a row; shorten"),
        (json.dumps({"a": [1] * 1_000_000}), "more than 10,000 characters, which is the limit for a row; split"),
        ('{"a": oops' + " " * 2_000_000, "not JSON"),
    ],
    ids=["string", "list", "damaged"],
)
async def test_a_huge_row_names_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: str, message: str
) -> None:
    monkeypatch.setattr(json_source, "MAX_LINE_BYTES", 10_000)
    with pytest.raises(Permanent, match=message):
        await read_json(tmp_path, f"[{row}]".encode())
