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


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("system", TARGETS)
async def test_sink(system: str, case: str, request: pytest.FixtureRequest) -> None:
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


@pytest.mark.parametrize("system", ["postgresql", "mysql", "clickhouse"])
async def test_a_table_gets_no_twin(system: str, request: pytest.FixtureRequest) -> None:
    target = TARGETS[system](request.getfixturevalue)
    target.create_table("users", build_schema(("id",), id="int64"), [])
    driver = SinkDriver(target)
    driver.options = {"table": "Users"}
    with pytest.raises(Permanent, match="beside the existing table 'users'"):
        await driver.load([{"id": 1, "v": 1}], "replace")


@pytest.mark.parametrize("system", ["sqlite", "sqlalchemy"])
async def test_a_full_upsert_keeps_the_values_of_other_columns(system: str, request: pytest.FixtureRequest) -> None:
    target = TARGETS[system](request.getfixturevalue)
    assert isinstance(target, targets.SqlTarget)
    target.fetch_rows("CREATE TABLE items (id bigint PRIMARY KEY, v bigint, memo text)")
    driver = SinkDriver(target)
    driver.options = {"on_delete": "delete"}
    await driver.load([{"id": 1, "v": 1}, {"id": 2, "v": 1}], replaces=True)
    target.fetch_rows("UPDATE items SET memo = 'mine'")
    await driver.load([{"id": 2, "v": 2}, {"id": 3, "v": 2}], replaces=True)
    assert target.fetch_rows("SELECT id, v, memo FROM items ORDER BY id") == [(2, 2, "mine"), (3, 2, None)]


@pytest.mark.parametrize(
    ("system", "damage", "query"),
    [
        (
            "sqlalchemy",
            "UPDATE _collect_writers SET content = CAST('{}' AS BLOB)",
            "SELECT * FROM _collect_writers",
        ),
        (
            "clickhouse",
            "INSERT INTO _collect_state SELECT id, label, number + 1, '{}' FROM _collect_state FINAL",
            "SELECT * FROM _collect_state FINAL ORDER BY id",
        ),
    ],
)
async def test_a_journal_without_a_format_is_refused(
    system: str, damage: str, query: str, request: pytest.FixtureRequest
) -> None:
    target = TARGETS[system](request.getfixturevalue)
    assert isinstance(target, targets.SqlTarget)
    driver = SinkDriver(target)
    await driver.load([{"id": 1, "v": 1}])
    target.fetch_rows(damage)
    state = target.fetch_rows(query)
    with pytest.raises(Permanent, match="older version"):
        await driver.load([{"id": 1, "v": 2}])
    assert target.fetch_rows(query) == state
    driver.expect_rows({1: 1}, "an older state is left untouched")
