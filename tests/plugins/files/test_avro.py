"""Avro files, as fastavro writes and reads them."""

import datetime as dt
import io
import random
import uuid
import zlib
from decimal import Decimal
from pathlib import Path
from typing import Any

import fastavro
import pyarrow as pa
import pytest

from collect_node.plugin import Permanent
from collect_node.plugin.testing import FolderRoots, check_source
from plugins.files.formats.avro import AvroOptions, AvroSource
from tests.plugins.files.typed_copy import copy_to_parquet
from tests.plugins.sample_data import collect_run, make_request

OPTIONS = AvroOptions(path="x.avro")


def write_avro(folder: Path, fields: dict[str, Any], rows: list[Any], codec: str = "null") -> bytes:
    schema = {
        "type": "record",
        "name": "Row",
        "fields": [{"name": name, "type": kind} for name, kind in fields.items()],
    }
    with (folder / "x.avro").open("wb") as file:
        fastavro.writer(file, schema, rows, codec, sync_interval=100, sync_marker=b"s" * 16)
    return (folder / "x.avro").read_bytes()


def logical(stored: str, name: str, **more: Any) -> dict[str, Any]:
    return {"type": stored, "logicalType": name, **more}


@pytest.mark.costly
async def test_types_reach_parquet(tmp_path: Path) -> None:
    point = {"type": "record", "name": "Point", "fields": [{"name": "day", "type": logical("int", "date")}]}
    fields = {
        "id": "long", "price": logical("bytes", "decimal", precision=38, scale=9), "raw": ["null", "bytes"],
        "at": logical("long", "timestamp-micros"), "local": logical("long", "local-timestamp-millis"),
        "clock": logical("long", "time-micros"), "uuid": logical("string", "uuid"), "point": point,
        "points": {"type": "array", "items": "Point"}, "tags": {"type": "map", "values": "double"},
        "color": {"type": "enum", "name": "Color", "symbols": ["R", "G"]},
    }  # fmt: skip
    rng = random.Random(1)
    moments = [dt.datetime(1, 1, 2, tzinfo=dt.UTC) + dt.timedelta(microseconds=rng.getrandbits(58)) for _ in range(300)]
    rows = [
        {
            "id": rng.getrandbits(64) - 2**63, "price": Decimal(f"{rng.randrange(-(10**38) + 1, 10**38)}e-9"),
            "raw": rng.choice([None, rng.randbytes(3)]), "at": at, "local": at.replace(tzinfo=None, microsecond=5000),
            "clock": at.time(), "uuid": uuid.UUID(int=rng.getrandbits(128)), "point": {"day": at.date()},
            "points": [{"day": at.date()}] * rng.randrange(3), "tags": {"a": rng.random()}, "color": rng.choice("RG"),
        }
        for at in moments
    ]  # fmt: skip
    expected: list[Any] = list(fastavro.reader(io.BytesIO(write_avro(tmp_path, fields, rows))))
    copy = await copy_to_parquet(AvroSource, OPTIONS, tmp_path, request={"hints": {"shards": 3}})
    assert (len(copy.ends), copy.letters) == (3, {})
    assert [row | {"tags": dict(row["tags"])} for row in copy.rows] == expected


async def test_values_beyond_python_stay_exact(tmp_path: Path) -> None:
    fields = {
        "far": logical("long", "timestamp-millis"), "nanos": logical("long", "timestamp-nanos"),
        "either": ["string", logical("int", "date"), "bytes"], "next": ["null", "Row"],
    }  # fmt: skip
    row = {"far": 253402300800000, "nanos": 1, "either": 1, "next": None}
    write_avro(tmp_path, fields, [row | {"either": b"a", "next": row}])
    inner = {
        "far": "10000-01-01T00:00:00Z",
        "nanos": "1970-01-01T00:00:00.000000001Z",
        "either": "1970-01-02",
        "next": None,
    }
    assert (await collect_run(AvroSource, OPTIONS, tmp_path))[1] == [inner | {"either": "YQ==", "next": inner}]


@pytest.mark.parametrize("codec", ["null", "deflate", "bzip2", "xz", "zstandard"])
async def test_a_shard_resumes_inside_a_block(tmp_path: Path, codec: str) -> None:
    rows = [{"id": number, "name": "x" * 20} for number in range(30)]
    write_avro(tmp_path, {"id": "int", "name": "string"}, rows, codec)
    request = make_request(hints={"shards": 2})
    await check_source(AvroSource, OPTIONS, roots=FolderRoots(tmp_path), request=request, expected=rows, sizes=(7, 99))


async def test_snappy_blocks_are_verified(tmp_path: Path) -> None:
    header = write_avro(tmp_path, {"id": "int"}, []).replace(b"\x08null", b"\x0csnappy")
    block = pa.compress(b"\x02\x04\x06", "snappy", asbytes=True) + zlib.crc32(b"\x02\x04\x06").to_bytes(4)
    data = header + bytes([6, 2 * len(block)]) + block + b"s" * 16
    (tmp_path / "x.avro").write_bytes(data)
    assert (await collect_run(AvroSource, OPTIONS, tmp_path))[1] == [{"id": 1}, {"id": 2}, {"id": 3}]
    (tmp_path / "x.avro").write_bytes(data.replace(b"\x02\x04\x06", b"\x02\x04\x08"))
    with pytest.raises(Permanent, match="checksum"):
        await collect_run(AvroSource, OPTIONS, tmp_path)


@pytest.mark.costly
async def test_a_truncated_file_is_an_error(tmp_path: Path) -> None:
    data = write_avro(tmp_path, {"id": "int"}, [{"id": number} for number in range(200)])
    for size in (size for size in range(0, len(data), 7) if not data[:size].endswith(b"s" * 16)):
        (tmp_path / "x.avro").write_bytes(data[:size])
        with pytest.raises(Permanent, match="not a valid Avro file"):
            await collect_run(AvroSource, OPTIONS, tmp_path)


async def test_a_record_that_is_nested_too_deeply_is_an_error(tmp_path: Path) -> None:
    fields = {"day": logical("int", "date"), "next": ["null", "Row"]}
    write_avro(tmp_path, fields, [{"day": 0, "next": {"day": 1, "next": None}}])
    _, records, _ = await collect_run(AvroSource, OPTIONS, tmp_path)
    assert records == [{"day": "1970-01-01", "next": {"day": "1970-01-02", "next": None}}]
    block = io.BytesIO()
    fastavro.schemaless_writer(block, "bytes", b"\0\2" * 500_000 + b"\0\0")
    (tmp_path / "x.avro").write_bytes(write_avro(tmp_path, fields, []) + b"\2" + block.getvalue() + b"s" * 16)
    with pytest.raises(Permanent, match="nested too deeply"):
        await collect_run(AvroSource, OPTIONS, tmp_path)
