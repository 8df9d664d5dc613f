"""Runs the table suite on every built-in sink that writes tables."""

from collections.abc import Callable
from typing import Any

import pytest

from collect_node.plugin.table_suite import CASES, TableTarget, check_table_sink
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
