"""The types that CSV and JSON files get in a typed sink. DuckDB is the oracle for real files."""

import datetime as dt
import gzip
import json
import shutil
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import bson
import duckdb
import pytest

from collect_node.plugin import Batch, CollectContext, InvalidOption, Schema, build_schema
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats import csv as csv_format
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.reading.casts import build_declared_cast
from plugins.files.reading.inference import NULL_TEXTS, infer_text_type
from plugins.mongodb.types import DocumentEncoder
from plugins.shared.records.formats import STANDARD
from tests.plugins.files.typed_copy import Copy, copy_to_parquet
from tests.plugins.sample_data import make_request
from tests.support.outside_data import NYCFLIGHTS, needs_flights

NA_WARNING = 'the text NA was stored as null; if it marks a missing value, set null = ["NA"] in the source'


async def copy_csv(folder: Path, text: str, sink_types: dict[str, str] | None = None, **options: Any) -> Copy:
    (folder / "x.csv").write_text(text)
    return await copy_to_parquet(CsvSource, CsvSource.Options(path="x.csv", **options), folder, types=sink_types or {})


async def collect_batches(folder: Path, **options: Any) -> list[Batch]:
    source = CsvSource()
    context = make_context(CsvSource.Options(path="x.csv", **options), roots=FolderRoots(folder))
    await source.initialize(context)
    [plan] = await source.plan(make_request())
    shard = CollectContext(request=make_request(schema=source.schema), shard=plan)
    return [batch async for batch in source.collect(shard)]


def describe_types(schema: Schema) -> dict[str, str]:
    return {field.name: str(field.type) for field in schema.fields}


@pytest.mark.costly
@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ("1|-20||NA", "int64"), ("10115|01067", "text"), ("+49 30", "text"), ("+4930", "text"), ("12E3|7", "text"),
        ("4111111111111111", "text"), ("1| 2", "text"), ("1,5", "text"), ("NA|", "text"), ("nan", "text"),
        ("1.50|-22.25", "decimal(18,2)"), ("0|12.50", "decimal(18,2)"), ("1.5|2.25", "float64"), ("1|NaN", "float64"),
        ("1e3|1012.3", "float64"), ("1e+05|3", "float64"), ("0.5|0.10000000000000001", "float64"), ("1.1|1.10", "text"),
        ("0.5|0.12345678901234567891", "decimal(38,20)"), ("0.5|1e999", "text"), ("true|FALSE", "boolean"),
        ("Y|N", "text"), ("2024-01-31", "date"), ("2024-02-30", "text"), ("01/02/2024", "text"), ("10:00:00", "time"),
        ("2024-01-31|2024-01-31 10:00", "datetime"), ("2024-01-31T10:00:00.5Z|2024-01-31 10:00:00+02", "timestamp"),
        ("2024-01-31T10:00:00Z|2024-01-31T10:00:00", "text"), ("2024-01-31T10:00:00.1234567Z", "text"),
        ("2024-01-31 24:00", "text"),
    ],
)  # fmt: skip
async def test_inference_is_conservative(tmp_path: Path, texts: str, expected: str) -> None:
    assert str(infer_text_type(texts.split("|"), NULL_TEXTS)) == expected
    copy = await copy_csv(tmp_path, "a;b\n" + "".join(f"{text};x\n" for text in texts.split("|")))
    assert (len(copy.rows), copy.letters) == (texts.count("|") + 1, {})


@pytest.mark.slow
@needs_flights
@pytest.mark.parametrize("name", ["airports.csv", "planes.csv", "weather.csv"])
async def test_real_files_arrive_as_duckdb_reads_them(tmp_path: Path, name: str) -> None:
    shutil.copy(NYCFLIGHTS / name, tmp_path)
    copy = await copy_to_parquet(CsvSource, CsvSource.Options(path=name), tmp_path)
    source, stored = (
        f"FROM read_csv('{NYCFLIGHTS / name}', nullstr = 'NA', sample_size = -1)",
        f"FROM '{copy.folder}/*.parquet'",
    )
    with duckdb.connect() as db:
        columns = [row[:2] for row in db.execute(f"DESCRIBE {source}").fetchall()]
        assert [row[:2] for row in db.execute(f"DESCRIBE {stored}").fetchall()] == columns
        values = ", ".join(f"nullif({column}, 'NA')" if kind == "VARCHAR" else column for column, kind in columns)
        assert db.execute(f"SELECT count(*) FROM ({source} EXCEPT ALL SELECT {values} {stored})").fetchall() == [(0,)]
    assert not copy.letters


@pytest.mark.costly
@pytest.mark.parametrize("repeats", [1, 10_000])
async def test_markers_become_null_except_in_text_columns(tmp_path: Path, repeats: int) -> None:
    copy = await copy_csv(tmp_path, "n,price,land\n" + "1,1.50,DE\nNA,NA,NA\n,,x\n2,,\n" * repeats, {"price": "text"})
    expected = [[1, "1.50", "DE"], [None, "NA", "NA"], [None, "", "x"], [2, "", ""]]
    assert [list(row.values()) for row in copy.rows] == expected * repeats
    assert copy.changed == {f"columns that are not text: {NA_WARNING}": repeats}


async def test_markers_become_null_in_documents(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("n,land\n1,DE\nNA,NA\n,x\n2,\n")
    [batch] = await collect_batches(tmp_path)
    encoder = DocumentEncoder(batch.schema, batch.records, {})
    documents = [bson.decode(encoder.encode_record(record)) for record in batch.records]
    assert documents == [
        {"n": 1, "land": "DE"},
        {"n": None, "land": "NA"},
        {"n": None, "land": "x"},
        {"n": 2, "land": ""},
    ]
    assert encoder.changed == {("columns that are not text", NA_WARNING): 1}


@pytest.mark.slow
@pytest.mark.parametrize("code", ["01067", "+4930", "12E3"])
async def test_a_code_outside_the_sample_does_not_become_a_number(tmp_path: Path, code: str) -> None:
    rows = f"1,{'x' * 200}\n" * 1000
    text = f"n,other\n{rows}{code},x\n1e+05,x\n{rows * 20}"
    copy = await copy_csv(tmp_path, text)
    assert ({row["n"] for row in copy.rows}, [kind for kind, _ in copy.letters]) == ({1, 100_000}, ["type"])
    encoder = DocumentEncoder((await collect_batches(tmp_path))[0].schema, [{"n": code}], {})
    assert bson.decode(encoder.encode_record({"n": code})) == {"n": code}


async def test_options_override_the_inference(tmp_path: Path) -> None:
    text = "n;price;data;day;other\n007;1.234,5;aGk=;31.01.2024 10:00;1\n1;0,125;;;2\n"
    types = {"n": "int16", "price": "decimal(12,2)", "data": "binary", "day": "datetime"}
    copy = await copy_csv(tmp_path, text, types=types, infer=False)
    day = dt.datetime.fromisoformat("2024-01-31T10:00")
    assert copy.rows == [{"n": 7, "price": Decimal("1234.50"), "data": b"hi", "day": day, "other": "1"}]
    assert [code for code, _ in copy.letters] == ["type"]
    assert describe_types((await copy_csv(tmp_path, "a,b\n1,1\nNA,-\n", null=["-"])).schema) == {
        "a": "text",
        "b": "int64",
    }
    with pytest.raises(InvalidOption, match="'money' is not a type"):
        CsvSource.Options(path="x.csv", types={"a": "money"})


@pytest.mark.parametrize(
    ("kind", "text", "reason"),
    [
        ("integer", "1.5", "is not a whole number"),
        ("integer", "99999999999999999999", "does not fit into integer: it is out of range"),
        ("number", "9007199254740993", "does not fit into number: it would be rounded"),
        ("timestamp", "2024-01-02T03:04:05.123456789Z", "does not fit into timestamp: it would be rounded"),
    ],
)
def test_a_value_beyond_its_declared_type_gets_the_true_reason(kind: str, text: str, reason: str) -> None:
    (error,), _ = build_declared_cast(kind, STANDARD).convert_column([text])
    assert str(error) == f"{text!r} {reason}"


@pytest.mark.parametrize("kind", ["integer", "number"])
def test_a_column_of_numbers_is_parsed_as_its_single_values_are(kind: str) -> None:
    cast = build_declared_cast(kind, STANDARD)
    assert cast.parse_all is not None
    for text in ("7", "007", "-0", "-1.50", "00.1", "1\n2", "1_0", "\N{FULLWIDTH DIGIT ONE}", "", "9" * 15, "9" * 19):
        assert repr(cast.convert_column([text])) == repr(cast._replace(parse_all=None).convert_column([text]))


@pytest.mark.costly
async def test_the_sample_reaches_the_ends_of_files(tmp_path: Path) -> None:
    rows = "".join(f'{n},{n},"{n}\nx,y,z"\n' for n in range(50_000))
    assert describe_types((await copy_csv(tmp_path, f"a,b,c\n{rows}1,A1,\n")).schema)["b"] == "text"
    for number in range(40):
        (tmp_path / f"{number:02}.gz").write_bytes(gzip.compress(b"a,b\n1,%b\n" % (b"x" if number == 39 else b"2")))
    copy = await copy_to_parquet(CsvSource, CsvSource.Options(path="*.gz"), tmp_path)
    assert describe_types(copy.schema) == {"a": "int64", "b": "text"}


@pytest.mark.costly
async def test_large_files_are_split_between_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_format, "MIN_SCAN_BYTES", 0)
    rows = [f'{n},"{n}\n1,""y""\n2,z"\n' if n != 7777 else f'{n},5" pipe\n' for n in range(30_000)]
    (tmp_path / "x.csv").write_text("a,b\n" + "".join(rows))
    copy = await copy_to_parquet(CsvSource, CsvSource.Options(path="x.csv"), tmp_path, request={"hints": {"shards": 7}})
    assert ([row["a"] for row in copy.rows], len(copy.ends), copy.letters) == (list(range(30_000)), 7, {})


async def test_records_keep_their_text(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("n,day\n1.50,2024-01-31\nNA,2024-01-31T10:00:00\n")
    [new] = await collect_batches(tmp_path, types={"day": "date"})
    assert new.records == [{"n": "1.50", "day": "2024-01-31"}]
    assert new.schema.fields[1:] == build_schema(day="date").fields
    assert "has a time of day" in new.rejected[0].reason


async def test_a_file_with_only_a_header_announces_its_columns(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("a,b\n")
    [batch] = await collect_batches(tmp_path, types={"b": "date"}, file_field="file")
    assert (batch.records, batch.end) == ([], batch.start)
    assert describe_types(batch.schema) == {"a": "text", "b": "date", "file": "text"}


@pytest.mark.parametrize("source", [JsonSource, JsonlSource])
async def test_json_strings_stay_text_unless_declared(tmp_path: Path, source: Any) -> None:
    records = [{"n": 1, "x": 1, "zip": "10115", "sold": "2024-01-31", "price": "1.5", "tags": ["a"]}] * 200
    records += [records[0] | {"x": 0.5, "price": 2}, records[0] | {"price": 0.125}]
    (tmp_path / "x").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    options = source.Options(path="x", types={"sold": "date", "price": "decimal(9,2)"})
    copy = await copy_to_parquet(source, options, tmp_path)
    types = {"n": "int64", "x": "float64", "zip": "text", "sold": "date", "price": "decimal(9,2)", "tags": "json"}
    assert list(describe_types(copy.schema).items()) == list(types.items())
    assert list(copy.rows[-1].values()) == [1, 0.5, "10115", dt.date(2024, 1, 31), Decimal(2), '["a"]']
    assert [code for code, _ in copy.letters] == ["type"]


@pytest.mark.slow
def test_a_small_file_does_not_import_pyarrow(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("a,b\n" + "1,2\n" * 5000)
    script = """if True:
        import asyncio, pathlib, sys
        from collect_node.plugin import CollectContext, CollectRequest, testing
        from plugins.files.formats.csv import CsvSource
        async def main():
            source, request = CsvSource(), CollectRequest(task="t", run="r")
            roots = testing.FolderRoots(pathlib.Path(sys.argv[1]))
            await source.initialize(testing.make_context(source.Options(path="x.csv"), roots=roots))
            shard = CollectContext(request=request, shard=(await source.plan(request))[0], accepts_columns=True)
            assert sum([len(batch.records) async for batch in source.collect(shard)]) == 5000
        asyncio.run(main())
        assert "pyarrow" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", script, tmp_path], check=True)
