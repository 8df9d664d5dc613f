"""File sources read the columns that Hive partitioning keeps in the names of folders."""

from operator import itemgetter
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node.plugin import Permanent, Range, Since
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.formats.parquet_source import ParquetSource
from tests.plugins.sample_data import collect_drops, collect_run, make_request

SOURCES: dict[str, Any] = {"csv": CsvSource, "json": JsonlSource, "parquet": ParquetSource}
ROWS = """SELECT n AS id, 2020 + n % 4 AS year, ['007', '12'][n % 2 + 1] AS code,
    ['a/b', 'x=y z', '50%+', 'Köln', NULL][n % 5 + 1] AS town FROM range(40) AS numbers(n)"""


def write_partitions(folder: Path, form: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Let DuckDB write the rows. Returns the options that read them, and the rows."""
    duckdb.execute(f"COPY ({ROWS}) TO '{folder}/sales' (FORMAT {form}, PARTITION_BY (year, code, town))")
    types = {"types": {"id": "integer", "year": "integer"}} if form == "csv" else {}
    rows = [dict(zip(("id", "year", "code", "town"), row, strict=True)) for row in duckdb.execute(ROWS).fetchall()]
    return {"path": f"sales/**/*.{form}", **types}, rows


async def read_sorted(form: str, folder: Path, request: Any = None, **options: Any) -> list[Any]:
    _, records, _ = await collect_run(SOURCES[form], SOURCES[form].Options(**options), folder, request)
    return sorted(records, key=itemgetter("id"))


@pytest.mark.costly
@pytest.mark.parametrize("form", SOURCES)
async def test_folders_become_fields(tmp_path: Path, form: str) -> None:
    options, rows = write_partitions(tmp_path, form)
    assert await read_sorted(form, tmp_path, make_request(hints={"shards": 5}), **options) == rows
    options["path"] = f"sales/year=2021/**/*.{form}"
    assert [row["year"] for row in await read_sorted(form, tmp_path, **options)] == [2021] * 10
    assert (await read_sorted(form, tmp_path, path=options["path"], hive_partitioning=False))[0].keys() == {"id"}


@pytest.mark.costly
@pytest.mark.parametrize("form", SOURCES)
@pytest.mark.parametrize(("field", "low", "high"), [("year", 2021, 2024), ("id", 5, 8)])
async def test_ranges_and_cursors_work_on_any_column(
    tmp_path: Path, form: str, field: str, low: int, high: int
) -> None:
    options, rows = write_partitions(tmp_path, form)
    request = make_request(mode="range", range=Range(field=field, from_=low, to=high, step=1))
    assert await read_sorted(form, tmp_path, request, **options) == [row for row in rows if low <= row[field] < high]
    request = make_request(mode="incremental", since=Since(field))
    assert await read_sorted(form, tmp_path, request, **options) == rows


async def test_a_value_in_the_file_has_priority_and_a_difference_is_counted(tmp_path: Path) -> None:
    (tmp_path / "month=01").mkdir()
    (tmp_path / "month=01/x.json").write_text('{"id": 1, "month": 1}\n{"id": 2, "month": 2}\n{"id": 3}\n')
    assert [row["month"] for row in await read_sorted("json", tmp_path, path="*/x.json")] == [1, 2, "01"]
    (drop,) = await collect_drops(JsonlSource, JsonlSource.Options(path="*/x.json"), tmp_path)
    assert (drop.count, drop.example) == (1, "month=01")


@pytest.mark.parametrize(("field", "says"), [("day", "'soon' is not a date"), ("dya", "has no field 'dya'")])
async def test_a_type_that_does_not_apply_fails(tmp_path: Path, field: str, says: str) -> None:
    (tmp_path / "day=soon").mkdir()
    (tmp_path / "day=soon/x.csv").write_text("id\n1\n")
    with pytest.raises(Permanent, match=f"day=soon/x.csv: .*{says}"):
        await read_sorted("csv", tmp_path, path="*/x.csv", types={field: "date"})
