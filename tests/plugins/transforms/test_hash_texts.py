"""One row in each database and file format has the same hashes, from a load as from the log. `hmac` is the oracle."""

import asyncio
import datetime as dt
import hmac
import json
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pymongo
import pytest
from bson import Decimal128

from tests.node.execution.pipeline.real_jobs import RealTask, query_sqlite, use_fields
from tests.plugins.databases import ScratchDatabase

TEXTS = {
    "whole": "17", "price": "12.5", "ratio": "0.000000001", "round": "3", "sold": "2024-01-31T10:00:00.5",
    "day": "2024-01-31", "paid": "true", "code": "007", "name": "é",
}  # fmt: skip
HASHES = {name: hmac.digest(b"key", text.encode(), "sha256").hex() for name, text in TEXTS.items()}
MASK = use_fields(mask=dict.fromkeys(TEXTS, "hash"), mask_key={"secret": "MASK"})
CREATE = """CREATE TABLE t (id int PRIMARY KEY, whole bigint, price decimal(10,{scale}), ratio double precision,
    round double precision, sold {timestamp}, day date, paid boolean, code varchar(9), name varchar(9))"""
INSERT = "INSERT INTO t VALUES ({}, 17, 12.5, 1e-9, 3, '2024-01-31 10:00:00.500', '2024-01-31', true, '007', 'é')"


async def copy_hashes(folder: Path, source: dict[str, Any], mode: str = "full") -> list[dict[str, Any]]:
    """Run one task into a sink that takes typed values and one into a sink that does not. Return the rows of both."""
    sinks = [{"plugin": "sql", "path": "copy.db", "table": "t"}, {"plugin": "jsonl", "path": "out"}]
    tasks = [
        RealTask(folder, name=sink["plugin"], mode=mode, source=source, transform=[MASK], sink=[sink]) for sink in sinks
    ]
    for report in await asyncio.gather(
        *(task.run_shard() if mode == "incremental" else task.run_solo() for task in tasks)
    ):
        assert report.state == "done", report.error
    stored = query_sqlite(folder / "copy.db", f"SELECT {', '.join(TEXTS)} FROM t")
    lines = [json.loads(line) for file in (folder / "out").rglob("*.jsonl") for line in file.read_text().splitlines()]
    return [
        *(dict(zip(TEXTS, row, strict=True)) for row in stored),
        *({name: row[name] for name in TEXTS} for row in lines),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet", "duckdb", "sqlite"])
async def test_files_have_the_same_hashes(tmp_path: Path, kind: str) -> None:
    statements = [CREATE.format(scale=3, timestamp="timestamp"), INSERT.format(1)]
    with duckdb.connect(tmp_path / "shop.duckdb") as db:
        db.execute(";".join(statements))
        for suffix in ("csv", "jsonl", "parquet"):
            db.execute(f"COPY t TO '{tmp_path}/shop.{suffix}'")
    for statement in statements:
        query_sqlite(tmp_path / "shop.sqlite", statement)
    source = {"plugin": "sql", "table": "t"} if kind in ("duckdb", "sqlite") else {"plugin": kind}
    assert await copy_hashes(tmp_path, source | {"path": f"shop.{kind}"}) == [HASHES] * 2


@pytest.mark.parametrize(
    ("server", "plugin", "timestamp"),
    [("postgresql_logical", "postgresql-changes", "timestamptz"), ("mariadb", "mysql-changes", "datetime(3)")],
)
async def test_a_load_and_the_log_have_the_same_hashes(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, plugin: str, timestamp: str
) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    is_postgresql = plugin == "postgresql-changes"
    session = ["SET TIME ZONE 'UTC'"] * is_postgresql
    base.run(
        *session,
        CREATE.format(scale=2, timestamp=timestamp) + " CHARSET utf8mb4" * (not is_postgresql),
        INSERT.format(1),
    )
    source = {"plugin": plugin, "url": base.url, "table": "t", "idle_timeout": 0.05}
    try:
        await copy_hashes(tmp_path, source, "incremental")
        base.run(*session, INSERT.format(2))
        assert await copy_hashes(tmp_path, source, "incremental") == [HASHES] * 4
    finally:
        slots = "pg_replication_slots WHERE database = current_database() AND NOT active"
        base.run(*[f"SELECT pg_drop_replication_slot(slot_name) FROM {slots}"] * is_postgresql)


async def test_documents_have_the_same_hashes(mongodb: str, tmp_path: Path) -> None:
    name = f"test_{uuid.uuid4().hex}"
    document = TEXTS | {
        "whole": 17, "price": Decimal128(Decimal("12.50")), "ratio": 1e-9, "round": 3.0, "paid": True,
        "sold": dt.datetime(2024, 1, 31, 10, 0, 0, 500_000, dt.UTC),
    }  # fmt: skip
    source = {"plugin": "mongodb-changes", "url": f"{mongodb}/{name}", "collection": "t", "idle_timeout": 0.05}
    with pymongo.MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        client[name].t.insert_one({**document})
        await copy_hashes(tmp_path, source, "incremental")
        client[name].t.insert_one({**document})
    assert await copy_hashes(tmp_path, source, "incremental") == [HASHES] * 4
