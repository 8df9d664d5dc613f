"""Parquet values, compared with what DuckDB and pyarrow read from files that we did not write."""

import base64
import math
import random
import re
import struct
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from collect_node.plugin import Permanent
from plugins.files.formats.parquet_source import ParquetSource
from tests.plugins.files.parquet_runs import read_batches
from tests.plugins.sample_data import collect_run, make_request
from tests.support.outside_data import PARQUET_CORPUS

pa = pytest.importorskip("pyarrow")
import duckdb  # noqa: E402 -- pyarrow may be missing
import pyarrow.parquet as pq  # noqa: E402 -- the same

TOO_LARGE = "large_string_map.brotli.parquet"
"""Unpacks to more than 2 GB."""
SPARK = "int96_from_spark.parquet"


async def read_parquet(file: Path, shards: int = 1) -> list[Any]:
    options = ParquetSource.Options(path=file.name)
    _, records, rejected = await collect_run(
        ParquetSource, options, file.parent, make_request(hints={"shards": shards})
    )
    assert not rejected
    return records


def format_with_duckdb(microseconds: int) -> str:
    row = duckdb.execute("SELECT make_timestamp(?::BIGINT)::VARCHAR", [microseconds]).fetchone()
    assert row is not None
    return str(row[0]).replace(" ", "T")


def expect_value(scalar: Any) -> Any:
    """What the documentation promises for one Arrow scalar."""
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.MapScalar):
        return [[expect_value(part) for part in entry.values()] for entry in scalar.values]
    if isinstance(scalar, pa.ListScalar):
        return [expect_value(item) for item in scalar.values]
    if isinstance(scalar, pa.StructScalar):
        return {name: expect_value(item) for name, item in scalar.items()}
    if isinstance(scalar, pa.TimestampScalar):
        nanoseconds = scalar.value * {"ms": 10**6, "us": 10**3, "ns": 1}[scalar.type.unit]
        seconds, fraction = divmod(nanoseconds, 10**9)
        try:
            text = (datetime.fromisoformat("1970-01-01") + timedelta(seconds=seconds)).isoformat()
        except OverflowError:
            text = format_with_duckdb(seconds * 10**6)
        return text + f".{fraction:09}".rstrip("0").rstrip(".") + ("Z" if scalar.type.tz else "")
    match value := scalar.as_py():
        case bytes():
            return base64.b64encode(value).decode()
        case float() if not math.isfinite(value):
            return str(value)
        case date() | UUID() | timedelta():
            return str(value)
    return value


def expect_records(table: Any) -> list[Any]:
    columns = [list(map(expect_value, column)) for column in table.columns]
    return [dict(zip(table.column_names, row, strict=True)) for row in zip(*columns, strict=True)]


@pytest.mark.costly
@pytest.mark.parquet_corpus
@pytest.mark.parametrize(
    "file",
    [file for file in sorted(PARQUET_CORPUS.rglob("*.parquet")) if file.name not in (TOO_LARGE, SPARK)],
    ids=lambda file: file.name,
)
async def test_files_of_other_writers_are_read_as_pyarrow_reads_them(file: Path) -> None:
    try:
        table = pq.read_table(file, page_checksum_verification=True)
    except (OSError, pa.ArrowException):
        with pytest.raises(Permanent, match=re.escape(file.name)):
            await read_parquet(file)
    else:
        assert "corrupt" not in file.name
        assert await read_parquet(file) == expect_records(table)


@pytest.mark.parquet_corpus
async def test_int96_from_spark_has_the_values_that_spark_wrote() -> None:
    """pyarrow and DuckDB cannot read the last value. The numbers are those in the description of the file."""
    written = [
        1704141296123456, 1704070800000000, 253402225200000000, 1735599600000000, None, 9089380393200000000,
    ]  # fmt: skip
    expected = [{"a": value and format_with_duckdb(value)} for value in written]
    assert await read_parquet(PARQUET_CORPUS / "data" / SPARK) == expected


def generate_column(chance: random.Random, depth: int) -> tuple[Any, Any]:
    """A random Arrow type, and a function that makes a value of it."""
    build: Any
    if depth and (shape := chance.randrange(4)):
        kind, make = generate_column(chance, depth - 1)
        kind, build = [
            (pa.list_(kind), lambda: [make() for _ in range(chance.randrange(3))]),
            (pa.struct({"a": kind, "n": pa.int8()}), lambda: {"a": make(), "n": 1}),
            (pa.map_(pa.string(), kind), lambda: [(key, make()) for key in "xy"[: chance.randrange(3)]]),
        ][shape - 1]
    else:
        kind, build = chance.choice(
            [
                (pa.timestamp("ns"), lambda: chance.randrange(-(2**63) + 10**15, 2**63)),
                (pa.timestamp("us"), lambda: chance.randrange(-62 * 10**15, 253 * 10**15)),
                (pa.timestamp("ms"), lambda: chance.randrange(10**12) * chance.choice([1, 1000])),
                (pa.date32(), lambda: chance.randrange(-700_000, 2_900_000)),
                (pa.binary(), lambda: chance.randbytes(3)),
                (pa.uint64(), lambda: chance.randrange(2**64)),
                (pa.float32(), lambda: chance.choice([0.1, math.inf, math.nan])),
                (pa.duration("us"), lambda: chance.randrange(-(10**12), 10**12)),
            ]
        )
    return kind, lambda: None if chance.random() < 0.15 else build()


@pytest.mark.costly
@pytest.mark.parametrize("int96", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_generated_files_keep_their_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, int96: bool
) -> None:
    monkeypatch.setattr("plugins.files.formats.parquet_source.BATCH_ROWS", 17)
    chance = random.Random(seed)
    columns = [generate_column(chance, 3) for _ in range(25)]
    table = pa.table({f"c.{n}": pa.array([make() for _ in range(100)], kind) for n, (kind, make) in enumerate(columns)})
    pq.write_table(table, tmp_path / "x.parquet", row_group_size=40, use_deprecated_int96_timestamps=int96)
    assert await read_parquet(tmp_path / "x.parquet", shards=2) == expect_records(table)


async def test_int96_keeps_nanoseconds_in_any_year(tmp_path: Path) -> None:
    """No writer at hand has both, so the nanoseconds are put into the bytes of the file."""
    file = tmp_path / "x.parquet"
    days = [datetime.fromisoformat(f"{day}T00:00:01") for day in ("0001-01-01", "2024-05-01", "9999-12-31")]
    pq.write_table(
        pa.table({"at": days}),
        file,
        use_deprecated_int96_timestamps=True,
        compression="none",
        store_schema=False,
    )
    file.write_bytes(file.read_bytes().replace(struct.pack("<q", 10**9), struct.pack("<q", 10**9 + 1)))
    assert await read_parquet(file) == [{"at": f"{day.isoformat()}.000000001"} for day in days]


async def test_rare_types_are_converted_inside_structs_too(tmp_path: Path) -> None:
    values = {
        "time": (pa.array([1], pa.time64("ns")), "00:00:00.000000001"),
        "clock": (pa.array([time(10)], pa.time32("ms")), "10:00:00.000"),
        "duration": (pa.array([10**9 + 1], pa.duration("ns")), "0:00:01.000000001"),
        "zoned": (pa.array([1], pa.timestamp("ns", "Asia/Tokyo")), "1970-01-01T00:00:00.000000001Z"),
        "far": (pa.array([2**31 - 2], pa.date32()), "5881580-07-10"),
        "uuid": (pa.array([bytes(16)], pa.uuid()), str(UUID(int=0))),
    }
    columns = {name: column for name, (column, _) in values.items()}
    nested = pa.StructArray.from_arrays(list(columns.values()), names=list(columns))
    pq.write_table(pa.table({**columns, "nested": nested}), tmp_path / "x.parquet")
    expected = {name: text for name, (_, text) in values.items()}
    assert await read_parquet(tmp_path / "x.parquet") == [{**expected, "nested": expected}]


def write_with_total(file: Path, total: int) -> None:
    """A file of 3 rows whose footer counts `total`. In Thrift, the list of row groups follows that number."""
    pq.write_table(pa.table({"id": [1, 2, 3]}), file)
    file.write_bytes(file.read_bytes().replace(b"\x16\x06\x19\x1c", bytes([0x16, 2 * total, 0x19, 0x1C]), 1))
    assert pq.read_metadata(file).num_rows == total


async def test_a_footer_without_a_row_count_loses_no_row(tmp_path: Path) -> None:
    write_with_total(tmp_path / "x.parquet", 0)
    assert await read_parquet(tmp_path / "x.parquet") == [{"id": 1}, {"id": 2}, {"id": 3}]


@pytest.mark.parametrize("damage", ["bit", "cut", "rows", "names", "text"])
async def test_a_damaged_file_fails_with_its_name(tmp_path: Path, damage: str) -> None:
    file, checked = tmp_path / "x.parquet", damage == "bit"
    table = pa.table([["hello"], [1]], names=["a", "a" if damage == "names" else "b"])
    pq.write_table(table, file, compression="none", write_page_checksum=checked, write_statistics=False)
    data = file.read_bytes()
    damaged = {
        "bit": data.replace(b"hello", b"hallo"),
        "cut": data[:-9],
        "text": data.replace(b"hello", b"h\xffllo"),
    }
    file.write_bytes(damaged.get(damage, data))
    if damage == "rows":
        write_with_total(file, 4)
    with pytest.raises(Permanent, match=r"x\.parquet: this is not a valid Parquet file"):
        await read_parquet(file)
    with pytest.raises(Permanent, match=r"x\.parquet: this is not a valid Parquet file"):
        await read_batches(file)
