from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent, Range
from plugins.files.formats.jsonl import JsonlOptions, JsonlSink, JsonlSource
from tests.plugins.sample_data import collect_run, make_request


async def read_jsonl(folder: Path, data: bytes, shards: int = 1) -> tuple[list[Any], list[Any]]:
    (folder / "x.jsonl").write_bytes(data)
    _, records, rejected = await collect_run(
        JsonlSource, JsonlOptions(path="x.jsonl"), folder, make_request(hints={"shards": shards})
    )
    return records, [letter.raw for letter in rejected]


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("more", [b"", b"no record\n"])
@pytest.mark.parametrize(
    ("lines", "broken"),
    [
        (b'{"a":1}{"a":2}\n', ['{"a":1}{"a":2}']),
        (b'{"a":\n1}\n', ['{"a":', "1}"]),
        (b'{"a":1}\n\n \n', []),
    ],
)
async def test_a_line_is_a_record_whatever_else_is_in_its_batch(
    tmp_path: Path, lines: bytes, broken: list[str], more: bytes, shards: int
) -> None:
    records, rejected = await read_jsonl(tmp_path, lines + b'{"a":3}\n' + more, shards)
    assert records == [{"a": 3}] if broken else [{"a": 1}, {"a": 3}]
    assert rejected == [*broken, *([more.decode().strip()] if more else [])]


async def test_a_line_that_is_nested_too_deeply_is_set_aside(tmp_path: Path) -> None:
    deep = '{"a":' * 5000 + "1" + "}" * 5000
    records, rejected = await read_jsonl(tmp_path, f'{{"a":0}}\n{deep}\n{{"a":2}}\n'.encode())
    assert records == [{"a": 0}, {"a": 2}]
    assert rejected == [deep[:4096]]


async def test_a_file_with_fewer_bytes_than_shards_is_read(tmp_path: Path) -> None:
    assert await read_jsonl(tmp_path, b"{}\n", shards=16) == ([{}], [])


async def test_numbers_stay_exact(tmp_path: Path) -> None:
    numbers = [
        "9007199254740993",
        "18446744073709551617",
        "0.1234567890123456789",
        "12345678901234567.89",
        "0.5",
    ]
    lines = "".join(f'{{"v":{number}}}\n' for number in numbers).encode()
    records, _ = await read_jsonl(tmp_path, lines)
    sink = JsonlSink()
    assert sink._encode_records(records) == lines
    assert isinstance(records[-1]["v"], float)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b'[{"id": 1},\n {"id": 2}]', 'a JSON array; use plugin = "json"'),
        (b'{\n  "id": 1\n}\n', 'several lines; use plugin = "json"'),
        (b"<html></html>", "a web page"),
    ],
)
async def test_other_json_is_refused_with_the_remedy(tmp_path: Path, data: bytes, message: str) -> None:
    with pytest.raises(Permanent, match=message):
        await read_jsonl(tmp_path, data)


async def test_a_range_filters_timestamps_in_milliseconds(tmp_path: Path) -> None:
    (tmp_path / "x.jsonl").write_bytes(
        b"".join(b'{"at":%d}\n' % (1704067200000 + day * 86_400_000) for day in range(60))
    )
    request = make_request(mode="range", range=Range(field="at", from_="2024-02-01", to="2024-03-01", step="month"))
    _, records, _ = await collect_run(JsonlSource, JsonlOptions(path="x.jsonl"), tmp_path, request)
    assert len(records) == 29
