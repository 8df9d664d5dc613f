"""Every reader of JSON keeps a number exactly, or sets its record aside. Python's Decimal is the judge."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Rejected
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.http import body
from plugins.shared.records import messages
from tests.plugins.sample_data import collect_run

KEPT = ["1e400", "-1.5E+309", "1e-400", "1.2345678e-320", "9007199254740993e0", "0e999", "1e22", "9" * 30]
OUT_OF_RANGE = ["1e999999999", "1e-" + "9" * 30, "9" * 5000]


async def read_files(folder: Path, number: str) -> list[tuple[list[Any], int]]:
    """For each file format: the values that it reads from 1, the number and 2, and the count of dead letters."""
    objects = [f'{{"v": {value}}}' for value in (1, number, 2)]
    sources: list[tuple[Any, str, dict[str, Any]]] = [
        (JsonSource, f"[{','.join(objects)}]", {}),
        (JsonSource, "\n".join(objects), {}),
        (JsonlSource, "\n".join(objects), {}),
        (CsvSource, f"v\n1\n{number}\n2\n", {"types": {"v": "json"}}),
    ]
    results = []
    for source, text, options in sources:
        (folder / "x").write_text(text)
        _, records, rejected = await collect_run(source, source.Options(path="x", **options), folder)
        results.append(([Decimal(str(record["v"])) for record in records], len(rejected)))
    return results


@pytest.mark.parametrize("number", KEPT)
async def test_a_number_beyond_float_is_kept(tmp_path: Path, number: str) -> None:
    assert await read_files(tmp_path, number) == [([1, Decimal(number), 2], 0)] * 4
    data = f'{{"v": {number}}}'.encode()
    for record in (messages.decode_message(data, "json"), body.parse_body(data, "json")):
        assert isinstance(record, dict)
        assert Decimal(str(record["v"])) == Decimal(number)


@pytest.mark.parametrize("number", OUT_OF_RANGE, ids=lambda number: number[:12])
async def test_a_number_out_of_range_becomes_a_dead_letter(tmp_path: Path, number: str) -> None:
    assert await read_files(tmp_path, number) == [([1, 2], 1)] * 4
    assert isinstance(messages.decode_message(f'{{"v": {number}}}'.encode(), "json"), Rejected)


@pytest.mark.parametrize("kind", ["number", "integer"])
async def test_a_csv_column_with_a_type_is_not_rounded(tmp_path: Path, kind: Any) -> None:
    for number in ("1e400", "1e-400", "9007199254740993.0"):
        (tmp_path / "x").write_text(f"v\n{number}\n")
        options = CsvSource.Options(path="x", types={"v": kind})
        _, records, rejected = await collect_run(CsvSource, options, tmp_path)
        assert rejected or records == [{"v": Decimal(number)}]
