"""Texts that a spreadsheet would run: the rule, and the files that it applies to."""

import csv
import gzip
import io
import itertools
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node._data.formulas import escape_formula, is_formula, unescape_formula
from collect_node.plugin import Erasure
from collect_node.plugin.testing import FolderRoots
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.outputs import is_compressed_output
from plugins.files.writing.escaping import FormulaEscaper
from tests.plugins.files.folder_tasks import Task

FORMULAS = [
    "=1+1", "=A1", '=HYPERLINK("http://example.org","x")', " =A1", "\t=A1", "\r\n=A1", "\xa0=A1", "\ufeff=A1",
    "\uff1dA1", "+SUM(A1:A9)", "@SUM(1,2)", "-sum(1)", "-1,5+LOG10(2)", "-1\n+NOW()", "+ЛИ(1)", "\uff0bSUM(1)",
    "-cmd|' /C calc'!A0", "-2+3+cmd|' /C calc'!A0", "@cmd|calc", "+SUM (1, 2)", '- hyperlink ("http://example.org")',
    "+webservice (A1)", "+'file:///etc/passwd'#$passwd.A1", "+[book.xlsx]Sheet1!A1",
]  # fmt: skip
HARMLESS = [
    "", "-", "+", "@", "=", "=)", "-5", "-1.5e3", "-1,5", "-inf", "+49 (30) 123", "+1(555)123-4567", "+49-30-123",
    "+49 30 123 (home)", "@ada", "@ada (Ada Lovelace)", "@ada | dev", "@ada thanks!", "- see above", "--verbose",
    "- see above (page 3)", "- milk (2 bottles)", "- 价格(含税)", "a=b", "SUM(A1)", "x,=A1", "x\n=A1", '"=A1"', "'=A1",
]  # fmt: skip


@pytest.mark.parametrize("text", FORMULAS)
def test_a_formula_gets_one_apostrophe(text: str) -> None:
    assert escape_formula(text) == escape_formula(f"'{text}") == f"'{text}"
    assert unescape_formula(f"'{text}") == text


@pytest.mark.parametrize("text", HARMLESS)
def test_other_text_stays(text: str) -> None:
    assert escape_formula(text) == text
    assert unescape_formula(f"'{text}") == f"'{text}"


@pytest.mark.parametrize("unit", [" ", "a", "a1", "|", "'", "+ ", "+a ", "a."])
def test_a_long_text_is_judged_in_linear_time(unit: str) -> None:
    """In quadratic time, this would take hours."""
    assert not is_formula("-1 " + unit * 300_000)


def encode_rows(rows: list[list[str]], delimiter: str) -> bytes:
    sink = CsvSink()
    sink.options = CsvSink.Options(path="out", delimiter=delimiter)
    return sink._encode_rows(rows)


def parse_rows(data: bytes, delimiter: str = ",") -> list[list[str]]:
    return list(csv.reader(io.StringIO(data.decode(), newline=""), delimiter=delimiter))


CELLS = st.sampled_from(FORMULAS + HARMLESS) | st.text("=+-@ \t\r\n\"',;|!(.a1§", max_size=8)


@given(
    st.lists(st.lists(CELLS, min_size=1, max_size=3), max_size=4),
    st.sampled_from(",;\t| '§-=.a"),
    st.integers(1, 60),
)
def test_escaping_a_stream_equals_escaping_each_cell(rows: list[list[str]], delimiter: str, step: int) -> None:
    data = encode_rows(rows, delimiter)
    escaper = FormulaEscaper(delimiter)
    escaped = b"".join(escaper.feed(data[start : start + step]) for start in range(0, len(data), step))
    assert escaper.finish() == b""
    assert set(escaper.find_formulas(data).values()) == set(filter(is_formula, itertools.chain.from_iterable(rows)))
    assert parse_rows(escaped, delimiter) == [list(map(escape_formula, row)) for row in rows]
    if not any(map(is_formula, itertools.chain.from_iterable(rows))):
        assert escaped == data


async def append_rows(task: Task, number: int, *rows: dict[str, Any]) -> None:
    await task.write_shard(number, "0", list(rows))
    await task.publish(number)


async def test_later_runs_and_erasures_work_on_the_exact_text(tmp_path: Path) -> None:
    task = Task(tmp_path, CsvSink, path="out.csv")
    await append_rows(task, 1, {"=key": "=A1"}, {"=key": "'=A1"}, {"=key": "=A2"})
    await append_rows(task, 2, {"=key": "-5", "new": "@SUM(1)"})
    assert task.path.read_text() == "'=key,new\n'=A1,\n'=A1,\n'=A2,\n-5,'@SUM(1)\n"

    assert await task.call("erase_records", Erasure(task="t", field="=key", values=("=A1",))) == 1
    assert task.path.read_text() == "'=key,new\n'=A1,\n'=A2,\n-5,'@SUM(1)\n"
    assert CsvSink.verify(FolderRoots(tmp_path), ".out.csv", "t", deep=True, repair=False)["problems"] == []

    await append_rows(Task(tmp_path, CsvSink, path="out.csv", exact=True), 3, {"=key": "=A3"})
    assert task.path.read_text() == "=key,new\n'=A1,\n=A2,\n-5,@SUM(1)\n=A3,\n"


@pytest.mark.parametrize("options", [{"path": "out"}, {"path": "out.csv.gz"}, {"path": "out.csv", "exact": True}])
async def test_files_for_programs_are_exact(tmp_path: Path, options: dict[str, Any]) -> None:
    task = Task(tmp_path, CsvSink, **options)
    await append_rows(task, 1, {"=key": "=A1"})
    (name,) = task.list_visible_files()
    data = (tmp_path / name).read_bytes()
    assert (gzip.decompress(data) if name.endswith(".gz") else data) == b"=key\n=A1\n"


@pytest.mark.parametrize("folder", ["host:", "host:data/"])
def test_a_work_file_is_compressed_if_its_destination_is(folder: str) -> None:
    assert is_compressed_output(f"{folder}.out.csv.GZ.collect/data.csv")
    assert not is_compressed_output(f"{folder}.out.csv.collect/data.csv")
