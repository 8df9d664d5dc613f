"""Parquet files keep types and values. pyarrow and DuckDB judge what the sink has written."""

import asyncio
import datetime as dt
import re
import tempfile
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node._data import arrow
from collect_node._data.types import build_schema
from collect_node.plugin import Columns, Erasure, Field, JsonText, Permanent, Range, Schema, Since, Type
from tests.plugins.files.parquet_runs import ParquetTask, make_batch, query_duckdb, read_batches
from tests.plugins.generated_types import FLAT_TYPES, TYPES, generate_values
from tests.plugins.lakes.all_types import ALL_TYPES, SAMPLES
from tests.support.outside_data import PARQUET_CORPUS

EXCEPTIONS = {
    "large_string_map.brotli.parquet": "it unpacks to more than 2 GB",
    "incorrect_map_schema.parquet": "its map keys are optional, which the format forbids and pyarrow refuses",
    "nested_structs.rust.parquet": "DuckDB reads TIMESTAMP_MICROS without a zone, although the format defines UTC",
}
"""The files of the corpus that DuckDB copies and we do not, besides those with a wrong checksum."""


def describe_file(file: Path) -> list[Any]:
    return [row[:2] for row in query_duckdb(f"DESCRIBE FROM '{file}'")]


def is_same_table(first: Path, second: Path) -> bool:
    differences = f"(FROM '{first}' EXCEPT ALL FROM '{second}') UNION ALL (FROM '{second}' EXCEPT ALL FROM '{first}')"
    return describe_file(first) == describe_file(second) and query_duckdb(f"SELECT count(*) FROM ({differences})") == [
        (0,)
    ]


def to_plain_value(value: Any) -> Any:
    """Return a value as pyarrow gives it, so that `repr` compares it."""
    match value:
        case JsonText():
            return "".join(value)
        case dt.datetime() if value.tzinfo:
            return value.astimezone(dt.UTC)
        case list() | tuple():
            return [to_plain_value(item) for item in value]
        case dict():
            return sorted((name, to_plain_value(item)) for name, item in value.items())
    return value


def generate_column(kinds: st.SearchStrategy[Type]) -> st.SearchStrategy[tuple[Type, list[Any]]]:
    return kinds.flatmap(lambda kind: st.tuples(st.just(kind), st.lists(generate_values(kind), min_size=1, max_size=5)))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(generate_column(TYPES))
def test_generated_values_survive_a_sink_a_source_and_a_sink(column: tuple[Type, list[Any]]) -> None:
    kind, values = column
    schema = Schema((Field("v", kind),))

    async def copy_twice(base: Path) -> None:
        batches = [make_batch([{"v": None}], schema), make_batch([{"v": value} for value in values], schema)]
        await ParquetTask(base, {"path": "first.parquet", "native_types": True}).run(batches)
        await ParquetTask(base, {"path": "texts.parquet"}).run(await read_batches(base / "first.parquet"))
        second = ParquetTask(base, {"path": "second.parquet", "native_types": True})
        await second.run(await read_batches(base / "texts.parquet"))

    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(copy_twice(Path(folder)))
        narrowed = replace(kind, unit="us") if str(kind) in ("datetime(ns)", "timestamp(ns)") else kind
        for name, wanted in (("first", kind), ("second", narrowed)):
            stored = pq.ParquetFile(f"{folder}/{name}.parquet").read()["v"]
            assert arrow.from_arrow_type(stored.type) == wanted
            assert repr(to_plain_value(stored.to_pylist())) == repr(to_plain_value([None, *values]))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(generate_column(FLAT_TYPES), st.none() | FLAT_TYPES, st.booleans())
def test_columns_and_rows_give_the_same_files_and_dead_letters(
    column: tuple[Type, list[Any]], named: Type | None, partitioned: bool
) -> None:
    kind, values = column
    options = {"types": {"v": str(named)} if named else {}, "partition": ["v"] if partitioned else []}
    table = pa.table({"n": range(len(values)), "v": arrow.build_array(values, kind)})
    schema, results = Schema((Field("n", Type("int64")), Field("v", kind))), []
    for records in (Columns(table), [{"n": n, "v": value} for n, value in enumerate(values)]):
        with tempfile.TemporaryDirectory() as folder:
            task = ParquetTask(Path(folder), options)
            asyncio.run(task.run([make_batch(records, schema)]))
            tables = {file.parent.name: pq.ParquetFile(file).read() for file in task.list_files()}
            files = {
                name: (rows.schema, repr(Columns(rows).to_json_records())) for name, rows in tables.items() if rows
            }
            results.append((files, task.refused, task.changed_values))
    assert results[0] == results[1]


DUCKDB_VALUES = {
    "BOOLEAN": ["true"],
    "TINYINT": ["-128"],
    "UBIGINT": ["18446744073709551615"],
    "FLOAT": ["nan", "0.1", "-inf"],
    "DOUBLE": ["nan", "-0.0", "5e-324"],
    "DECIMAL(4,1)": ["-999.9"],
    "DECIMAL(38,10)": ["9999999999999999999999999999.9999999999"],
    "VARCHAR": ["", "007"],
    "BLOB": ["\\x00\\xFF"],
    "DATE": ["infinity", "-infinity", "0044-03-15 (BC)", "123456-01-01"],
    "TIME": ["23:59:59.999999"],
    "TIMESTAMP": ["infinity", "-infinity", "0001-01-01", "294246-01-01 00:00:00.000001"],
    "TIMESTAMP_NS": ["2262-04-11 00:00:00.000000001", "infinity", "-infinity"],
    "TIMESTAMPTZ": ["infinity", "2024-01-31 10:00:00.5+02"],
    "UUID": ["ffffffff-0000-4000-8000-000000000001"],
    "JSON": ['{"a": 1.10, "b": 1e400}', "null"],
    "DATE[]": ["[infinity, NULL]", "[]"],
    "STRUCT(a UUID, b DECIMAL(5,2)[])": ["{a: NULL, b: [1.50]}"],
    "MAP(INTEGER, TIMESTAMP)": ["{1=2024-01-31, 2=NULL, 3=-infinity}"],
}


@pytest.mark.costly
@pytest.mark.parametrize("kind", DUCKDB_VALUES)
async def test_duckdb_reads_its_own_types_and_extremes_from_a_copy(tmp_path: Path, kind: str) -> None:
    rows = ", ".join(["(NULL)", *(f"('{text}')" for text in DUCKDB_VALUES[kind])])
    query_duckdb(f"COPY (SELECT v::{kind} AS v FROM (VALUES {rows}) t(v)) TO '{tmp_path}/x.parquet'")
    await ParquetTask(tmp_path, {"path": "texts.parquet"}).run(await read_batches(tmp_path / "x.parquet"))
    task = ParquetTask(tmp_path, {"native_types": True})
    await task.run(await read_batches(tmp_path / "texts.parquet"))
    (copy,) = task.list_files()
    assert is_same_table(tmp_path / "x.parquet", copy)


@pytest.mark.costly
async def test_types_that_spark_refuses_are_text(tmp_path: Path) -> None:
    pq.write_table(ALL_TYPES, tmp_path / "x.parquet")
    await ParquetTask(tmp_path, {"path": "y.parquet"}).run(await read_batches(tmp_path / "x.parquet"))
    file = pq.ParquetFile(tmp_path / "y.parquet")
    assert not re.search(r"UUID|Time\(|nanoseconds|precision=50", str(file.schema))
    for name in ("uuid", "uuids", "time", "time_ns", "timestamp_ns", "decimal50", "struct"):
        assert file.read()[name].to_pylist() == SAMPLES[name].list_seen_values(is_lake=False)
    for columns in (True, False):
        [ours], [theirs] = [await read_batches(tmp_path / f"{name}.parquet", columns=columns) for name in "yx"]
        assert (ours.schema, [*ours.records]) == (theirs.schema, [*theirs.records])


@pytest.mark.parametrize("columnar", [False, True])
async def test_nanoseconds_become_text_only_if_a_value_has_them(tmp_path: Path, columnar: bool) -> None:
    tables = [Columns(pa.table({"v": pa.array([ticks], pa.timestamp("ns"))})) for ticks in (1000, 1)]
    coarse, fine = (make_batch(rows if columnar else [*rows], build_schema(v="datetime(ns)")) for rows in tables)
    await (task := ParquetTask(tmp_path)).run([coarse])
    assert task.select("typeof(v)") == [("TIMESTAMP",)]
    await task.run([coarse, fine, coarse], generation=1)
    assert sorted(task.select("v")) == [(f"1970-01-01T00:00:00.00000{digits}",) for digits in ("0001", "1000", "1000")]


async def test_a_mark_that_another_program_has_kept_changes_no_value(tmp_path: Path) -> None:
    def write_marked(values: list[Any]) -> None:
        field = pa.field("v", pa.array(values).type, metadata={"collect.type": "uuid"})
        pq.write_table(pa.table([values], pa.schema([field])), tmp_path / "x.parquet")

    write_marked([7])
    assert [[*batch.records] for batch in await read_batches(tmp_path / "x.parquet")] == [[{"v": 7}]]
    write_marked(["sixteen letters."])
    with pytest.raises(Permanent, match=r"x\.parquet: the column 'v' is marked as uuid"):
        await read_batches(tmp_path / "x.parquet")


async def test_intervals_are_text_and_durations_are_counts(tmp_path: Path) -> None:
    query_duckdb(f"COPY (SELECT INTERVAL '14 months 3 days 1.5 seconds' AS v) TO '{tmp_path}/x.parquet'")
    task = ParquetTask(tmp_path)
    await task.run(await read_batches(tmp_path / "x.parquet"))
    await task.run([make_batch([{"d": "-838:59:59"}], build_schema(d="duration"))])
    assert task.select("v, to_microseconds(d)::VARCHAR", "ORDER BY v") == [("P14M3DT1.5S", None), (None, "-838:59:59")]


@pytest.mark.costly
@pytest.mark.parquet_corpus
@pytest.mark.parametrize(
    "file",
    [file for file in sorted(PARQUET_CORPUS.glob("data/**/*.parquet")) if file.name not in EXCEPTIONS],
    ids=lambda file: file.name,
)
async def test_a_file_that_duckdb_copies_exactly_is_copied_exactly(tmp_path: Path, file: Path) -> None:
    task = ParquetTask(tmp_path, {"path": "ours.parquet", "native_types": True})
    if "corrupt-checksum" in file.name:
        with pytest.raises(Permanent, match="checksum"):
            await read_batches(file)
        return
    await task.run(await read_batches(file))
    assert not task.refused
    try:
        query_duckdb(f"COPY (FROM '{file}') TO '{tmp_path}/duckdb.parquet'")
    except duckdb.Error:
        return
    assert is_same_table(file, tmp_path / "ours.parquet") or not is_same_table(file, tmp_path / "duckdb.parquet")


@pytest.mark.parametrize(("moment", "unit"), [("2024-01-31T00:00:00.000000001", "ns"), ("9999-12-31T00:00:00", "us")])
async def test_int96_gets_the_unit_that_holds_its_values(tmp_path: Path, moment: str, unit: str) -> None:
    column = pa.array(["2024-01-31"] * 300 + [moment]).cast(pa.timestamp(unit))
    table = pa.table({"at": column, "nested": pa.StructArray.from_arrays([column], ["at"])})
    pq.write_table(table, tmp_path / "x.parquet", use_deprecated_int96_timestamps=True, store_schema=False)
    task = ParquetTask(tmp_path, {"native_types": True})
    await task.run(await read_batches(tmp_path / "x.parquet"))
    assert pq.read_table(task.list_files()) == table


@pytest.mark.costly
@pytest.mark.parametrize(
    "wanted",
    [
        {"mode": "range", "range": Range(field="n", from_=100, to=2500, step=700)},
        {"mode": "incremental", "since": Since("n", 100)},
    ],
)
async def test_columns_and_rows_select_the_same_records(tmp_path: Path, wanted: dict[str, Any]) -> None:
    (tmp_path / "year=2024").mkdir()
    file = tmp_path / "year=2024" / "x.parquet"
    pq.write_table(pa.table({"n": [None, *range(3000)]}), file, row_group_size=1000)
    columns, rows = [await read_batches(file, base=tmp_path, columns=choice, **wanted) for choice in (True, False)]
    assert all(isinstance(batch.records, Columns) for batch in columns if batch.records)
    records = [record for batch in columns for record in batch.records]
    assert records == [record for batch in rows for record in batch.records]
    assert records[-1]["year"] == 2024


async def test_a_batch_of_long_texts_is_bounded_in_bytes(tmp_path: Path) -> None:
    """The dictionary hides their size."""
    pq.write_table(pa.table({"text": ["x" * 10_000] * 2000}), tmp_path / "x.parquet")
    assert max(batch.bytes for batch in await read_batches(tmp_path / "x.parquet")) < 3 << 20


# ---- decimals without a precision


@pytest.mark.parametrize("columnar", [False, True])
async def test_a_decimal_without_precision_gains_the_digits_that_it_needs(tmp_path: Path, columnar: bool) -> None:
    runs = [["19.99", None, "NaN"], ["0.33333333333333333333", "-123456789012345678"], ["1e80", "2"]]
    task = ParquetTask(tmp_path)
    for texts in runs:
        table = pa.table({"v": texts})
        await task.run([make_batch(Columns(table) if columnar else table.to_pylist(), build_schema(v="decimal"))])
    schema_file, *parts = [describe_file(file)[0][1] for file in task.list_files()]
    assert (schema_file, parts) == ("DECIMAL(38,20)", ["DECIMAL(27,9)", *["DECIMAL(38,20)"] * 2])
    assert task.select("sum(v)") == [(Decimal("-123456789012345655.67666666666666666667"),)]
    assert task.changes == ["column v was widened from decimal(27,9) to decimal(38,20)"]
    assert task.changed_values == {("v", "NaN was stored as null"): 1}
    assert [reason[:22] for reason in task.refused] == ["v: '1e80' does not fit"]


async def test_nested_decimals_without_precision_are_exact(tmp_path: Path) -> None:
    task, numbers = ParquetTask(tmp_path), [Decimal("1e-15"), None, Decimal(10**20)]
    await task.run([make_batch([{"v": {"a": numbers}}], build_schema(v="struct<a: list<decimal>>"))])
    assert task.select("v.a") == [(numbers,)]


# ---- the stored schema


async def test_later_runs_keep_add_and_widen_columns(tmp_path: Path) -> None:
    task = ParquetTask(tmp_path)
    await task.run([make_batch([{"a": 1, "b": 1, "void": None}], build_schema(a="int32", b="int64"))])
    await task.run([make_batch([{"a": 2, "b": 2, "void": [1], "c": "x"}], build_schema(a="int64", b="int8"))])
    await task.run([make_batch([{"void": None}])])
    expected = [("a", "BIGINT"), ("b", "BIGINT"), ("void", "JSON"), ("c", "VARCHAR")]
    assert [describe_file(file) for file in task.list_files()[2:]] == [expected] * 2
    assert describe_file(tmp_path / "out/0-schema.parquet") == expected[:3]
    assert task.select("a, void", "ORDER BY a") == [(1, None), (2, "[1]"), (None, None)]
    assert task.changes == [
        "column a was widened from int32 to int64",
        "column void was added as json",
        "column c was added as text",
    ]


async def test_another_type_stops_until_the_task_starts_over(tmp_path: Path) -> None:
    task, changed = ParquetTask(tmp_path), [make_batch([{"a": "x"}], build_schema(a="text"))]
    await task.run([make_batch([{"a": 1}], build_schema(a="int32"))])
    with pytest.raises(Permanent, match="'a' is now text in the source, but its column is int32"):
        await task.run(changed)
    await task.run(changed, generation=1)
    assert task.select("a") == [("x",)]


@pytest.mark.parametrize("options", [{}, {"partition": ["n"]}, {"path": "out/x.parquet"}])
async def test_all_files_of_a_run_have_one_schema(tmp_path: Path, options: dict[str, Any]) -> None:
    task = ParquetTask(tmp_path, options)
    first = [make_batch([{"n": 0, "v": 1, "void": None}]), make_batch([{"n": 1, "late": True}])]
    await task.run(first, [make_batch([{"n": 2, "v": 0.5, "void": dt.date(2024, 1, 31)}])])
    expected = {"n": "int64", "v": "double", "void": "date32[day]", "late": "bool"}
    for file in task.list_files():
        assert {field.name: str(field.type) for field in pq.read_schema(file)} == expected


@pytest.mark.parametrize("values", [(2**53 + 1, 0.5), (1, "x"), (0.1, Decimal("0.12345678901234567890"))])
async def test_shards_without_a_common_type_are_not_published(tmp_path: Path, values: tuple[Any, Any]) -> None:
    task, shards = ParquetTask(tmp_path), [[make_batch([{"v": value}])] for value in values]
    with pytest.raises(Permanent, match=r"all values of the field 'v' exactly.*types = "):
        await task.run(*shards)
    assert not task.list_files()
    task.options["types"] = {"v": "text"}
    await task.run(*shards, generation=1)
    assert sorted(task.select("v")) == sorted((str(value),) for value in values)


async def test_large_integers_never_become_floats(tmp_path: Path) -> None:
    task = ParquetTask(tmp_path)
    await task.run([make_batch([{"id": 2**53 + 1, "price": 1}])])
    await task.run([make_batch([{"id": 0.5, "price": 1}, {"id": 1, "price": 0.5}])])
    assert task.select("id, price", "ORDER BY id") == [(1, 0.5), (2**53 + 1, 1.0)]
    assert len(task.refused) == 1


@pytest.mark.parametrize(
    ("kind", "fitting", "refused"),
    [("datetime(ns)", "2024-01-31", "9999-12-31"), ("time", "10:00", "24:00"), ("duration", "1:00", f"{10**10}:00")],
)
async def test_a_time_out_of_range_is_a_dead_letter(tmp_path: Path, kind: str, fitting: str, refused: str) -> None:
    task = ParquetTask(tmp_path)
    await task.run([make_batch([{"v": fitting}, {"v": refused}], build_schema(v=kind))])
    assert (len(task.refused), task.select("count(v)")) == (1, [(1,)])


async def test_infinity_survives_when_its_column_is_widened(tmp_path: Path) -> None:
    task, kinds = ParquetTask(tmp_path), ["date", "datetime(ms)", "datetime(ns)"]
    await task.run(*([make_batch([{"v": "-infinity"}], build_schema(v=kind))] for kind in kinds))
    assert task.select("v::VARCHAR") == [("-infinity",)] * 3


async def test_an_empty_table_is_a_readable_file(tmp_path: Path) -> None:
    task = ParquetTask(tmp_path)
    await task.run([make_batch([], build_schema(id="int32", price="decimal(10,2)"))])
    assert [describe_file(file) for file in task.list_files()] == [[("id", "INTEGER"), ("price", "DECIMAL(10,2)")]]


@pytest.mark.parametrize(
    ("kind", "erased", "kept", "named"),
    [
        ("uuid", "00000000-0000-0000-0000-00000000000a", None, "00000000-0000-0000-0000-00000000000a"),
        ("decimal", "700", "7", "700"),
        ("decimal(5,2)", "7.50", "7", "7.50"),
        ("float64", 7, "nan", "7"),
        ("binary", "AP8=", "AA==", "AP8="),
        ("date", "2024-01-31", "infinity", "2024-01-31"),
        ("timestamp(ns)", "2024-01-31T10:00:00Z", "2024-01-31T10:00:00.000000001Z", "2024-01-31T10:00:00Z"),
        ("json", "ann", {"a": 1}, "ann"),
    ],
)
async def test_records_are_erased_by_a_field_of_any_type(
    tmp_path: Path, kind: str, erased: Any, kept: Any, named: str
) -> None:
    task = ParquetTask(tmp_path)
    records = [{"n": n, "v": value, "more": [{"id": None}]} for n, value in enumerate((erased, kept))]
    await task.run([make_batch(records, build_schema(v=kind, more="list<struct<id: uuid>>"))])
    before = task.select("typeof(v), v::VARCHAR, more", "WHERE n = 1")
    async with task.open_sink() as sink:
        assert await sink.erase_records(Erasure(task="t", field="v", values=(named,))) == 1
    assert task.select("typeof(v), v::VARCHAR, more") == before


async def test_wildcards_skip_the_work_folders_of_spark(tmp_path: Path) -> None:
    for number, folder in enumerate(["day=1", "_temporary/0/day=1", ".staging", "_delta_log", "_2023"]):
        (tmp_path / folder).mkdir(parents=True)
        pq.write_table(pa.table({"n": [number]}), tmp_path / folder / "x.parquet")
    batches = await read_batches(tmp_path / "**" / "*.parquet", base=tmp_path)
    assert sorted(record["n"] for batch in batches for record in batch.records) == [0, 4]
