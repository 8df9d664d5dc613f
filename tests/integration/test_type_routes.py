"""One real node copies a generated table between every pair of typed systems. Their own clients are the oracle."""

import asyncio
import datetime as dt
import json
import random
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from bson import Binary, Code, Decimal128, Int64, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument

from tests.scenarios.mesh import Mesh, submit_task, wait_for_end
from tests.support.typed_tables import (
    COLUMNS,
    ROWS,
    Declarations,
    Mongo,
    System,
    create_mesh,
    generate_rows,
    open_system,
)

pytestmark = pytest.mark.processes


INSTANT = Declarations(
    "timestamp with time zone", "datetime(6)", "TIMESTAMPTZ", dt.datetime, "TIMESTAMP WITH TIME ZONE"
)
FROM_MONGODB = COLUMNS | {
    "price": Declarations("numeric(21,2)", "decimal(21,2)", "DECIMAL_TEXT(21,2)", Decimal128, "DECIMAL(21,2)"),
    "day": INSTANT,
    "seen": INSTANT,
}
"""MongoDB has one type for times, and the digits of its decimals are inferred."""


def normalize_value(column: str, value: Any) -> Any:
    """Turn what a client returns into the class of the generated value, without changing it."""
    match column, value.to_decimal() if isinstance(value, Decimal128) else value:
        case "price" | "exact", str() | int() | float() | Decimal() as number:
            return Decimal(str(number))
        case "day" | "seen", str() | dt.date() as given:
            moment = dt.datetime.fromisoformat(str(given))
            moment = moment.astimezone(dt.UTC).replace(tzinfo=None) if moment.tzinfo else moment
            return moment.date() if column == "day" and moment.time() == dt.time() else moment
        case "doc", str():
            return json.loads(value)
    return value


async def copy_table(mesh: Mesh, source: System, sink: System, **more: Any) -> None:
    task = await submit_task(
        mesh.nodes[0], {"source": source.plugin, "sink": sink.plugin, "limits": {"shards": 3}} | more
    )
    done = await wait_for_end(mesh.nodes[0], task.id)
    assert done.run is not None
    assert (done.state, done.run.error, done.run.records.changed_values) == ("succeeded", None, {}), sink.plugin


@pytest.mark.usefixtures("postgresql", "mysql8", "mongodb")
@pytest.mark.parametrize("system", Declarations._fields)
@pytest.mark.campaign("sqlite", "parquet", "mongodb")
async def test_a_table_keeps_its_values_and_types(request: pytest.FixtureRequest, tmp_path: Path, system: str) -> None:
    rows = generate_rows(random.Random(system))
    async with create_mesh(tmp_path) as mesh:
        source = open_system(request, system, mesh.root / "source")
        source.load(rows)
        sinks = {name: open_system(request, name, mesh.root / name) for name in Declarations._fields}
        await asyncio.gather(*(copy_table(mesh, source, sink) for sink in sinks.values()))
    declared, key = (FROM_MONGODB, ["_id"]) if system == "mongodb" else (COLUMNS, source.read_key() or [])
    for name, sink in sinks.items():
        types, copied = sink.read()
        assert {column: types[column] for column in COLUMNS} == {c: getattr(declared[c], name) for c in COLUMNS}, name
        copied = [{column: normalize_value(column, row[column]) for column in COLUMNS} for row in copied]
        assert sorted(copied, key=lambda row: row["id"]) == rows, name
        assert sink.read_key() in (None, key), name


@pytest.mark.parametrize("mode", ["full", "incremental"])
@pytest.mark.campaign("full")
async def test_mongodb_to_mongodb_is_exact_at_any_depth(mongodb: str, tmp_path: Path, mode: str) -> None:
    chance = random.Random(mode)
    values = [
        None, True, 1, Int64(1), Int64(-(2**63)), 1.0, -0.0, float("nan"), float("-inf"),
        "", "2024-01-31", "1", b"\xff",
        Decimal128("1.10"), Decimal128("NaN"), Decimal128("-1E+6111"), ObjectId(), str(ObjectId()), MinKey(),
        DatetimeMS(1), DatetimeMS(2**62), Binary(b"a", 128), Binary.from_uuid(uuid.uuid4()), Regex("a", "i"),
        Timestamp(1, 2), Code("f()"), {"$oid": "text"},
    ]  # fmt: skip

    def generate_value(depth: int) -> Any:
        if depth and chance.random() < 0.3:
            return chance.choice([[generate_value(depth - 1) for _ in range(2)], {"inner": generate_value(depth - 1)}])
        return chance.choice(values)

    source, sink = Mongo(mongodb), Mongo(mongodb)
    documents = [
        {"_id": ObjectId(), "n": number, "gone": 1} | {name: generate_value(3) for name in chance.sample("abcd", 2)}
        for number in range(ROWS)
    ]
    source.insert(documents)
    more = {"mode": mode, "transform": [{"plugin": "fields", "drop": ["gone"]}]}
    async with create_mesh(tmp_path) as mesh:
        await copy_table(mesh, source, sink, **more, **({"incremental": {"field": "n"}} if mode != "full" else {}))
    expected = [document.raw[4:].replace(b"\x10gone\0\1\0\0\0", b"") for document in source.find(RawBSONDocument)]
    assert [document.raw[4:] for document in sink.find(RawBSONDocument)] == expected
