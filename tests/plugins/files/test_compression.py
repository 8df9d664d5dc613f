"""How compressed files are recognised, and the errors for unsupported compression formats."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.plugin import Permanent
from collect_node.schema.tasks import ProblemItem
from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.formats.jsonl import JsonlSource
from tests.node.fake_plugins import make_spec_context, registry
from tests.plugins.sample_data import collect_run

TEXT = b"a,b\n1,x\n2,y\n"
ROWS = [{"a": "1", "b": "x"}, {"a": "2", "b": "y"}]
LZ4 = b"\x04\x22\x4d\x18" + TEXT
ZIP = b"PK\x03\x04" + TEXT


def compress_lzma_alone(data: bytes) -> bytes:
    return lzma.compress(data, format=lzma.FORMAT_ALONE)


@pytest.mark.parametrize(
    ("name", "pack"),
    [
        ("x.csv", bytes),
        ("x", gzip.compress),
        ("x.csv", bz2.compress),
        ("x.data", lzma.compress),
        ("x.csv.XZ", lzma.compress),
        ("x.csv.lzma", compress_lzma_alone),
    ],
)
async def test_what_the_standard_library_unpacks_is_read(
    tmp_path: Path, name: str, pack: Callable[[bytes], bytes]
) -> None:
    (tmp_path / name).write_bytes(pack(TEXT))
    _, records, rejected = await collect_run(CsvSource, CsvOptions(path=name), tmp_path)
    assert (records, rejected) == (ROWS, [])


@pytest.mark.parametrize("text", [b"BZh9,b\n1,x\n", b"P,b\n1,x\n", b"", b"B"])
async def test_text_that_begins_like_a_compressed_file_is_text(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "x.csv").write_bytes(text)
    _, records, _ = await collect_run(CsvSource, CsvOptions(path="x.csv"), tmp_path)
    assert len(records) == max(0, text.count(b"\n") - 1)


@pytest.mark.parametrize(
    ("path", "name", "content", "message"),
    [
        ("x.csv", "x.csv", LZ4, "LZ4"),
        ("*", "x.csv.lz4", TEXT, "LZ4"),
        ("x", "x", LZ4, "LZ4"),
        ("x.xlsx", "x.xlsx", ZIP, 'set compression = "zip"'),
    ],
)
async def test_a_run_fails_on_unsupported_compression(
    tmp_path: Path, path: str, name: str, content: bytes, message: str
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(Permanent, match=message) as caught:
        await collect_run(CsvSource, CsvOptions(path=path), tmp_path)
    assert caught.value.code == "compression"


async def test_compression_none_overrides_the_file_extension(tmp_path: Path) -> None:
    (tmp_path / "x.lz4").write_bytes(TEXT)
    _, records, _ = await collect_run(CsvSource, CsvOptions(path="x.lz4", compression="none"), tmp_path)
    assert records == ROWS


def make_registry() -> Registry:
    plugins = registry()
    plugins.add("source", "csv", CsvSource)
    plugins.add("source", "jsonl", JsonlSource)
    return plugins


def list_submit_problems(folder: Path, source: dict[str, Any]) -> list[ProblemItem]:
    checker = SpecChecker(make_registry(), make_spec_context(folders={"default": str(folder)}))
    try:
        checker.check_line(msgspec.json.encode({"source": source, "sink": {"plugin": "log"}}))
    except InvalidSpec as error:
        return error.items
    return []


@pytest.mark.parametrize("plugin", ["csv", "jsonl"])
@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("x.csv.lz4", "is packed with LZ4, which is not supported"),
        ("*.lz4", "is packed with LZ4, which is not supported"),
        ("lake:there.LZ4", "is packed with LZ4, which is not supported"),
        ("x.tar.7z", "is packed with 7-Zip, which is not supported"),
        ("hidden", "is packed with LZ4, which is not supported"),
        ("hid*", "hidden is packed with LZ4, which is not supported"),
    ],
)
def test_a_submit_reports_unsupported_compression(tmp_path: Path, plugin: str, path: str, message: str) -> None:
    for name in ("x.csv.lz4", "x.tar.7z", "hidden"):
        (tmp_path / name).write_bytes(LZ4)
    (problem,) = list_submit_problems(tmp_path, {"plugin": plugin, "path": path})
    assert (problem.pointer, problem.value, problem.message) == ("/source/path", path, message)
    assert problem.allowed == "plain text, .gz, .bz2, .xz, .lzma, .zst, .zip, .tar"
    assert problem.remedy is not None
    assert "gzip" in problem.remedy


def test_a_submit_accepts_supported_or_disabled_compression(tmp_path: Path) -> None:
    (tmp_path / "x.gz").write_bytes(gzip.compress(TEXT))
    (tmp_path / "x.lz4").write_bytes(TEXT)
    outside = tmp_path / "outside"
    outside.write_bytes(LZ4)
    inner = tmp_path / "inner"
    inner.mkdir()
    (inner / "link").symlink_to(outside)
    assert list_submit_problems(tmp_path, {"plugin": "csv", "path": "x.gz"}) == []
    assert list_submit_problems(tmp_path, {"plugin": "csv", "path": "x.lz4", "compression": "none"}) == []
    assert list_submit_problems(inner, {"plugin": "csv", "path": "link"}) == []  # nothing is told of files elsewhere
