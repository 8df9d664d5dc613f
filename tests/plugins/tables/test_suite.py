"""Runs the table suite on every built-in sink that writes tables."""

from collections.abc import Callable
from typing import Any

import pytest

from collect_node.plugin import Permanent, build_schema
from collect_node.plugin.table_suite import CASES, SinkDriver, TableTarget, check_table_sink
from tests.plugins.tables import targets

pytestmark = pytest.mark.slow
TARGETS: dict[str, Callable[[Callable[[str], Any]], TableTarget]] = {
    "postgresql": lambda fixture: targets.ServerTarget(fixture("postgresql")),
    "mysql": lambda fixture: targets.ServerTarget(fixture("mysql8")),
    "sqlite": lambda fixture: targets.SqliteTarget(fixture("tmp_path")),
    "duckdb": lambda fixture: targets.DuckDbTarget(fixture("tmp_path")),
    "sqlalchemy": lambda fixture: targets.SqlAlchemyTarget(fixture("tmp_path")),
    "clickhouse": lambda fixture: targets.ClickHouseTarget(fixture("clickhouse")),
    "mongodb": lambda fixture: targets.MongoTarget(fixture("mongodb")),
    "delta": lambda fixture: targets.LakeTarget("delta", fixture("tmp_path")),
    "iceberg": lambda fixture: targets.LakeTarget("iceberg", fixture("tmp_path")),
}
KNOWN_FAILURES = {
    "postgresql": "mirror_default",
    "mysql": "mirror_default",
    "sqlite": "mirror_default",
    "duckdb": "mirror_default",
    "sqlalchemy": "late_run outdated_replay foreign_rows distinct_keys",
    "clickhouse": "late_run outdated_replay",
    "mongodb": "mirror_default",
    "delta": "mirror_default",
    "iceberg": "mirror_default",
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("system", TARGETS)
async def test_sink(system: str, case: str, request: pytest.FixtureRequest) -> None:
    if case in KNOWN_FAILURES[system].split():
        request.applymarker(pytest.mark.xfail(strict=True, reason="the sink does not give this answer yet"))
    await check_table_sink(TARGETS[system](request.getfixturevalue), case)


@pytest.mark.parametrize("system", ["postgresql", "sqlite"])
async def test_an_equal_row_is_not_updated(system: str, request: pytest.FixtureRequest) -> None:
    target = TARGETS[system](request.getfixturevalue)
    assert isinstance(target, targets.SqlTarget)
    target.fetch_rows("CREATE TABLE items (id bigint PRIMARY KEY, v bigint, touched bigint)")
    target.fetch_rows("INSERT INTO items VALUES (1, 1, 0), (2, 1, 0)")
    if system == "sqlite":
        action = "BEGIN UPDATE items SET touched = 1 WHERE id = NEW.id; END"
        target.fetch_rows(f"CREATE TRIGGER touch AFTER UPDATE OF v ON items {action}")
    else:
        body = "BEGIN NEW.touched = 1; RETURN NEW; END"
        target.fetch_rows(f"CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
        target.fetch_rows("CREATE TRIGGER touch BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION touch()")
    await SinkDriver(target).load([{"id": 1, "v": 1}, {"id": 2, "v": 2}])
    assert target.fetch_rows("SELECT * FROM items ORDER BY id") == [(1, 1, 0), (2, 2, 1)]


@pytest.mark.parametrize("system", ["postgresql", "mysql"])
async def test_a_table_gets_no_twin(system: str, request: pytest.FixtureRequest) -> None:
    target = TARGETS[system](request.getfixturevalue)
    target.create_table("users", build_schema(("id",), id="int64"), [])
    driver = SinkDriver(target)
    driver.options = {"table": "Users"}
    with pytest.raises(Permanent, match="beside the existing table 'users'"):
        await driver.load([{"id": 1, "v": 1}], "replace")
