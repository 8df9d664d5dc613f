"""The sink changes a table that others use: views depend on it, and readers hold it."""

import asyncio
import datetime as dt
from decimal import Decimal
from typing import Any

import pytest

from collect_node.plugin import Permanent, build_schema
from tests.plugins.databases import connect_session
from tests.plugins.sql.writing.loader import Loader, db, pg, to_columns
from tests.scenarios.mesh import wait_until

__all__ = ["db", "pg"]

NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)
GROWTH = [
    pytest.param("text(3)", "text(9)", "abc", "abc ", marks=pytest.mark.core),
    ("int32", "int64", 7, 2**31),
    ("decimal(5,2)", "decimal(9,4)", Decimal("1.25"), Decimal("1.255")),
    ("float32", "float64", 0.5, 0.1234567890123),
    ("timestamp(ms)", "timestamp", NOON, NOON.replace(microsecond=1)),
]


@pytest.mark.parametrize("columnar", [False, True])
@pytest.mark.parametrize("mode", ["upsert", "append", "replace", "refresh"])
@pytest.mark.parametrize(("old", "new", "fitting", "large"), GROWTH)
async def test_a_column_under_a_view_grows_only_for_a_value(
    pg: Loader, *, mode: str, columnar: bool, old: str, new: str, fitting: Any, large: Any
) -> None:
    async def load(key: int, value: Any, kind: str) -> None:
        if mode == "refresh":
            pg.generation += 1
        schema = build_schema(("id",), id="int32", v=kind)
        rows = [{"id": key, "v": value}]
        records = to_columns(rows, schema) if columnar else rows
        assert await pg.load(records, schema, "upsert" if mode == "refresh" else mode) == []
        assert pg.run_sql(f"SELECT v FROM t WHERE id = {key}") == [(value,)]

    await load(1, fitting, old)
    pg.run_sql("CREATE VIEW report AS SELECT * FROM t")
    await load(2, fitting, new)
    assert pg.told == []

    with pytest.raises(Permanent, match=r"view report.*drop the view"):
        await load(3, large, new)
    assert pg.run_sql("SELECT max(id) FROM report") == [(2,)]

    pg.run_sql("DROP VIEW report")
    await load(3, large, new)


@pytest.mark.parametrize("db", ["postgresql", "mariadb", "mysql8"], indirect=True)
@pytest.mark.parametrize("change", [pytest.param("add", marks=pytest.mark.core), "widen", "refresh"])
async def test_readers_get_through_while_a_change_waits(
    db: Loader, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plugins.sql.server.MAX_LOCK_WAIT", 600)
    await db.load([{"id": 1}], build_schema(("id",), id="int32"), "upsert")
    schema = build_schema(("id",), id="int32", v="text") if change == "add" else build_schema(("id",), id="int64")
    if change == "refresh":
        db.generation += 1

    async def is_waiting() -> bool:
        if db.server == "postgresql":
            return bool(db.run_sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        return bool(db.run_sql("SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'"))

    with connect_session(db.warehouse.url) as report:
        report.run("BEGIN")
        report.run("SELECT * FROM t")
        load = asyncio.create_task(db.load([{"id": 2}], schema, "upsert"))
        await wait_until(is_waiting, "the sink waits for the report")
        assert await asyncio.to_thread(db.run_sql, "SELECT id FROM t") == [(1,)]
    assert await load == []
    assert db.run_sql("SELECT max(id) FROM t") == [(2,)]
