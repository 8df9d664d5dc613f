"""A file has one encoding: its rows are exact, or it is refused as a whole. Only damaged lines become dead letters."""

import gzip
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.formats.text import LinesSource
from tests.plugins.sample_data import collect_run, make_request

NAMES = ["张三", "李四", "谢谢", "王五", "女", "学校", "赵六", "陈明"]
SOURCES: dict[str, Any] = {"csv": CsvSource, "jsonl": JsonlSource, "txt": LinesSource}
pytestmark = pytest.mark.parametrize("name", ["x.csv", "x.jsonl", "x.txt", "x.csv.gz", "x.jsonl.gz"])


async def read_values(folder: Path, name: str, values: list[bytes], **options: Any) -> tuple[list[str], int]:
    """Write a line for each value. Return the values that are read, and the number of dead letters."""
    kind = name.split(".")[1]
    template = b'{"line": "%s"}\n' if kind == "jsonl" else b"%s\n"
    data = (b"line\n" if kind == "csv" else b"") + b"".join(template % value for value in values)
    (folder / name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)

    source = SOURCES[kind]
    request = make_request(hints={"shards": 2})
    _, records, rejected = await collect_run(source, source.Options(path=name, **options), folder, request)
    return [record["line"] for record in records], len(rejected)


@pytest.mark.parametrize(
    ("encoding", "texts"),
    [
        ("gbk", NAMES),
        ("gbk", ["女"] * 20 + ["男"]),
        ("gbk", ["3楼", "北京"]),
        ("gbk", ["plain text of some length"] * 3000 + NAMES),  # beyond the head of the file
        ("cp949", ["서울", "부산", "책", "치킨"]),
        ("big5", ["臺北市", "高雄市", "台中", "新竹", "繞"]),
        ("cp1251", ["Москва", "Київ", "Львів", "Одеса", "Ні"]),  # noqa: RUF001 -- Ukrainian
    ],
)
async def test_a_file_in_another_encoding_is_refused(
    tmp_path: Path, name: str, encoding: str, texts: list[str]
) -> None:
    values = [text.encode(encoding) for text in texts]
    with pytest.raises(Permanent, match=f"{name}: the file is not utf-8 text; set the option encoding"):
        await read_values(tmp_path, name, values)
    assert await read_values(tmp_path, name, values, encoding=encoding) == (texts, 0)


async def test_utf8_is_not_read_in_a_stated_encoding(tmp_path: Path, name: str) -> None:
    with pytest.raises(Permanent, match='not gbk text; set the option encoding, probably to "utf-8"'):
        await read_values(tmp_path, name, [text.encode() for text in NAMES], encoding="gbk")


@pytest.mark.parametrize("texts", [["plain"], NAMES, ["Köln", "café"], ["Москва", "Уфа", "да"], ["20°", "£5"]])
@pytest.mark.parametrize("broken", [[b"M\xfcnchen"], [b"\xff\xfe", b"x\x80", b"20\xb0C"], ["北京".encode()[:-1]] * 5])
async def test_broken_lines_of_utf8_are_dead_letters(
    tmp_path: Path, name: str, texts: list[str], broken: list[bytes]
) -> None:
    assert await read_values(tmp_path, name, [*map(str.encode, texts), *broken]) == (texts, len(broken))


async def test_a_few_lines_of_gbk_in_utf8_are_dead_letters(tmp_path: Path, name: str) -> None:
    assert await read_values(tmp_path, name, [*map(str.encode, NAMES), "北京".encode("gbk")]) == (NAMES, 1)
