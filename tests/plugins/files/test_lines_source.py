"""Lines of logs, whole or cut into fields."""

import gzip
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent, Range
from plugins.files.formats.text import LinesSource
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.sample_data import collect_run, make_request

LOG = b'10.0.0.1 - - [31/Jan/2024:23:59:59 +0000] "GET /"\n\n10.0.0.2 - - [01/Feb/2024:00:00:01 +0000] "GET /x"\n'
PATTERN = r"(?P<ip>\S+) \S+ \S+ \[(?P<at>[^]]+)\] .*"


async def read_lines(folder: Path, data: bytes, request: Any = None, **options: Any) -> tuple[list[Any], list[Any]]:
    (folder / "x.log").write_bytes(data)
    chosen = decode_options(LinesSource.Options, {"path": "x.log", **options})
    _, records, rejected = await collect_run(LinesSource, chosen, folder, request or make_request(hints={"shards": 2}))
    return records, [letter.raw for letter in rejected]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
async def test_each_line_is_a_record(tmp_path: Path, end: str, pack: Any) -> None:
    text = end.join(["über", "", " two ", "{}"]).encode()
    records, _ = await read_lines(tmp_path, pack(text), field="message")
    assert [record["message"] for record in records] == ["über", " two ", "{}"]


async def test_a_pattern_names_the_fields(tmp_path: Path) -> None:
    records, rejected = await read_lines(tmp_path, LOG + b"Traceback\n", pattern=PATTERN)
    assert [record["ip"] for record in records] == ["10.0.0.1", "10.0.0.2"]
    assert rejected == ["Traceback"]


async def test_a_range_filters_the_timestamps_of_a_web_log(tmp_path: Path) -> None:
    request = make_request(mode="range", range=Range(field="at", from_="2024-02-01", to="2024-03-01"))
    records, _ = await read_lines(tmp_path, LOG, request, pattern=PATTERN)
    assert [record["ip"] for record in records] == ["10.0.0.2"]


async def test_bytes_that_do_not_decode_cost_one_line(tmp_path: Path) -> None:
    assert await read_lines(tmp_path, b"a\nK\xf6ln\nb\n") == ([{"line": "a"}, {"line": "b"}], ["K\ufffdln"])
    records, _ = await read_lines(tmp_path, b"K\xf6ln\n", encoding="latin-1")
    assert records == [{"line": "Köln"}]


async def test_a_binary_file_is_no_log(tmp_path: Path) -> None:
    with pytest.raises(Permanent, match="a program"):
        await read_lines(tmp_path, b"\x7fELF\x02\x01\x01")


@pytest.mark.parametrize(("pattern", "message"), [("(", "not a regular expression"), (r"(\d+)", "no named group")])
def test_an_invalid_pattern_is_refused(pattern: str, message: str) -> None:
    with pytest.raises(OptionErrors, match=message):
        decode_options(LinesSource.Options, {"path": "x", "pattern": pattern})
