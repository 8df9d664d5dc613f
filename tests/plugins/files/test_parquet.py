"""Parquet files: types, one file from many parts, and memory."""

import random
import tracemalloc
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from collect_node._data.types import build_schema
from collect_node.plugin import Batch, Checkpoint, CollectContext, Permanent, RecordsRefused, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.formats.parquet_source import ParquetSource
from plugins.files.writing import parts
from tests.plugins.files.published_runs import write_runs
from tests.plugins.sample_data import collect_run, make_request
from tests.support.file_sinks import R1, make_batch, make_sink

pa = pytest.importorskip("pyarrow")
import pyarrow.parquet as pq  # noqa: E402 -- it may be missing


async def read_parquet(folder: Path, path: str) -> list[Any]:
    _, records, rejected = await collect_run(ParquetSource, ParquetSource.Options(path=path), folder)
    assert not rejected
    return records


async def test_values_of_all_types_become_json(tmp_path: Path) -> None:
    moment = datetime.fromisoformat("2024-01-31T10:00:00.120000")
    table = pa.table(
        {
            "time": pa.array([moment, None], pa.timestamp("us")),
            "utc": pa.array([moment.replace(microsecond=0), None], pa.timestamp("ns", "Europe/Berlin")),
            "day": [date(2024, 1, 31), None],
            "price": [Decimal("1.50"), None],
            "data": [b"\x00\xff", None],
            "half": [float("nan"), 0.5],
            "more": [{"at": moment.replace(tzinfo=UTC), "list": [b"a"]}, None],
            "kind": pa.array(["a", "b"]).dictionary_encode(),
        }
    )
    pq.write_table(table, tmp_path / "x.parquet")
    first, second = await read_parquet(tmp_path, "x.parquet")
    assert first == {
        "time": "2024-01-31T10:00:00.12",
        "utc": "2024-01-31T10:00:00Z",
        "day": "2024-01-31",
        "price": Decimal("1.50"),
        "data": "AP8=",
        "half": "nan",
        "more": {"at": "2024-01-31T10:00:00.12Z", "list": ["YQ=="]},
        "kind": "a",
    }
    assert second == {name: {"half": 0.5, "kind": "b"}.get(name) for name in first}


async def test_a_copy_has_typed_columns(tmp_path: Path) -> None:
    rows: list[Any] = [
        {"id": 1, "price": 1, "day": "2024-01-31", "at": "2024-01-31 10:00+02:00", "more": [1], "void": None},
        {"id": 2, "price": 2.5, "day": None, "at": None, "more": {"a": 1}, "void": None},
    ]
    types = {"day": "date", "at": "timestamp"}
    await write_runs(tmp_path, ParquetSink, rows * 2, path="out/x.parquet", types=types)
    column_types = {field.name: str(field.type) for field in pq.read_schema(tmp_path / "out/x.parquet")}
    assert list(column_types) == ["id", "price", "day", "at", "more", "void"]
    assert list(column_types.values()) == [
        "int64",
        "double",
        "date32[day]",
        "timestamp[us, tz=UTC]",
        "extension<arrow.json>",
        "null",
    ]
    copy = await read_parquet(tmp_path, "out/x.parquet")
    assert copy[0] == {**rows[0], "at": "2024-01-31T08:00:00Z"}
    assert [row["id"] for row in copy] == [1, 1, 2, 2]


async def test_the_types_of_the_source_apply_to_text_and_nulls(tmp_path: Path) -> None:
    day, time, zero = "2024-01-31", "2024-01-31T10:00:00.5", "0000-00-00"
    rows = [{"id": None, "day": day, "at": time, "utc": f"{time}Z", "zero": zero, "text": day}]
    source_types = {
        "id": "integer",
        "day": "date",
        "at": "datetime",
        "utc": "timestamp",
        "zero": "date",
        "text": "text",
    }
    sink = await make_sink(tmp_path, ParquetSink, path="x.parquet")
    await sink.open(SinkContext(task="t", run=R1, shard="0"))
    await sink.write(Batch("", rows, None, 1, schema=build_schema(**source_types)))
    late = [{**rows[0], "at": "2024-01-31 10:00"}]
    await sink.write(Batch("", late, 1, 2, schema=build_schema(**source_types)))
    await sink.commit(None, Checkpoint(2))
    await sink.publish(RunSummary(task="t", run=R1, shards=("0",), records=2))
    await sink.shutdown()
    types = [str(field.type) for field in pq.read_schema(tmp_path / "x.parquet")]
    assert types == ["int64", "date32[day]", "timestamp[us]", "timestamp[us, tz=UTC]", "date32[day]", "string"]
    first = {**rows[0], "zero": None}
    assert await read_parquet(tmp_path, "x.parquet") == [first, {**first, "at": "2024-01-31T10:00:00"}]


async def test_parts_with_other_types_become_one_file(tmp_path: Path) -> None:
    """The first shard has no value in `a`, and other values in `b` than the second."""
    rows: list[Any] = [{"a": None, "b": 0.5}, {"a": 1, "b": 2}]
    await write_runs(tmp_path, ParquetSink, rows, path="x.parquet")
    assert await read_parquet(tmp_path, "x.parquet") == rows


async def test_a_field_that_comes_late_gets_a_column(tmp_path: Path) -> None:
    rows: list[Any] = [{"a": 1}, {"a": 2, "b": "x"}, {"c": 0.5}, {"a": 3}]
    sink = await make_sink(tmp_path, ParquetSink, path="x.parquet")
    await sink.open(SinkContext(task="t", run=R1, shard="0"))
    for number, row in enumerate(rows):
        await sink.write(make_batch([row], number, number + 1))
    await sink.commit(None, Checkpoint(len(rows)))
    await sink.publish(RunSummary(task="t", run=R1, shards=("0",), records=len(rows)))
    await sink.shutdown()
    nothing = {"a": None, "b": None, "c": None}
    assert await read_parquet(tmp_path, "x.parquet") == [{**nothing, **row} for row in rows]


@pytest.mark.parametrize("value", [1.5, "x", 2**70, [1], Decimal("1e-400")])
async def test_a_value_that_does_not_fit_is_refused(tmp_path: Path, value: Any) -> None:
    with pytest.raises(RecordsRefused, match=r"a: .* does not fit into int64"):
        await write_runs(tmp_path, ParquetSink, [{"a": value}], path="out", types={"a": "integer"})


async def test_numbers_with_many_digits_are_decimals(tmp_path: Path) -> None:
    rows: list[Any] = [{"a": Decimal("0.123456789012345678")}, {"a": 1.5}, {"a": 3}, {"a": Decimal(2)}]
    await write_runs(tmp_path, ParquetSink, rows, path="x.parquet")
    assert sorted(row["a"] for row in await read_parquet(tmp_path, "x.parquet")) == sorted(row["a"] for row in rows)


async def test_what_is_no_parquet_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x.parquet").write_bytes(b"id,town\n1,Ulm\n")
    with pytest.raises(Permanent, match="not a valid Parquet file"):
        await read_parquet(tmp_path, "x.parquet")


async def test_large_files_are_cut_between_their_groups(tmp_path: Path) -> None:
    pq.write_table(pa.table({"id": list(range(1000))}), tmp_path / "x.parquet", row_group_size=100)
    options = ParquetSource.Options(path="x.parquet")
    plans, records, _ = await collect_run(ParquetSource, options, tmp_path, make_request(hints={"shards": 4}))
    assert [plan.start for plan in plans] == [0, 200, 500, 700]
    assert [record["id"] for record in records] == list(range(1000))


@pytest.mark.costly
async def test_many_partitions_do_not_fill_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_BUFFERED_BYTES", 1 << 20)
    rows = [{"part": number % 30, "text": "x" * 5000} for number in range(3000)]
    tracemalloc.start()
    await write_runs(tmp_path, ParquetSink, rows, path="out", partition=["part"])
    assert tracemalloc.get_traced_memory()[1] < 64 << 20
    tracemalloc.stop()
    assert pa.total_allocated_bytes() < 16 << 20
    assert len(list((tmp_path / "out").rglob("*.parquet"))) == 30


@pytest.mark.slow
async def test_a_large_group_of_rows_needs_little_memory(tmp_path: Path) -> None:
    numbers = random.Random(1)
    table = pa.table({name: [numbers.randbytes(50).hex() for _ in range(80_000)] for name in "abc"})
    pq.write_table(table, tmp_path / "x.parquet", row_group_size=80_000)
    del table
    tracemalloc.start()
    source = ParquetSource()
    options = ParquetSource.Options(path="x.parquet")
    await source.initialize(make_context(options, roots=FolderRoots(tmp_path)))
    (plan,) = await source.plan(make_request())
    async for batch in source.collect(CollectContext(request=make_request(), shard=plan)):
        assert batch.records
    assert tracemalloc.get_traced_memory()[1] < 8 << 20
    tracemalloc.stop()
