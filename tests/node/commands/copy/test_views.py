"""A view is copied together with tables if it is named."""

import contextlib
import sqlite3
import uuid

import pymongo
import pytest

from tests.node.commands.copy.conftest import read_error, read_result
from tests.support.source_databases import create_shop

pytestmark = pytest.mark.slow

SHOP = [
    "CREATE TABLE users (id int PRIMARY KEY, age int)",
    "INSERT INTO users VALUES (1, 9), (2, 30)",
    "CREATE VIEW adults AS SELECT id FROM users WHERE age > 17",
    "CREATE VIEW unnamed AS SELECT id FROM users",
]


def read_ids() -> dict[str, list[int]]:
    with contextlib.closing(sqlite3.connect("copy.db")) as db:
        tables = db.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT GLOB '_collect*'")
        return {name: [row[0] for row in db.execute(f'SELECT id FROM "{name}" ORDER BY 1')] for (name,) in tables}


@pytest.mark.parametrize("system", ["sqlite", "duckdb", "mariadb"])
def test_only_a_named_view_is_copied(system: str, request: pytest.FixtureRequest) -> None:
    result = read_result(create_shop(system, request, SHOP), "copy.db", "-t", "u*", "-t", "adults")
    assert read_ids() == {"users": [1, 2], "adults": [2]}
    assert (result.left_out["view"], result.warnings) == (["unnamed"], [])


@pytest.mark.parametrize("scheme", [pytest.param("postgresql", marks=pytest.mark.core), "postgresql+psycopg"])
@pytest.mark.usefixtures("postgresql")
def test_a_materialized_view_is_copied_with_tables(scheme: str, request: pytest.FixtureRequest) -> None:
    view = "sales.totals" if scheme == "postgresql" else "totals"
    statements = [*SHOP, "CREATE SCHEMA sales", f"CREATE MATERIALIZED VIEW {view} AS SELECT 7 AS id"]
    shop = create_shop("postgresql", request, statements).replace("postgresql", scheme, 1)
    assert read_result(shop, "copy.db", "-t", "users", "-t", "adults", "-t", view).warnings == []
    assert read_ids() == {"users": [1, 2], "adults": [2], view: [7]}


def test_a_view_of_mongodb_is_copied_with_collections(mongodb: str) -> None:
    url = f"{mongodb}/views_{uuid.uuid4().hex}?directConnection=true"
    with pymongo.MongoClient[dict[str, int]](url) as client:
        db = client.get_default_database()
        db.users.insert_many([{"id": 1}, {"id": 2}])
        for view in ("adults", "unnamed"):
            db.create_collection(view, viewOn="users", pipeline=[{"$match": {"id": 2}}])
    read_result(url, "copy.db", "-t", "u*", "-t", "adults")
    assert read_ids() == {"users": [1, 2], "adults": [2]}


def test_a_table_in_another_case_is_not_taken_for_a_view(request: pytest.FixtureRequest) -> None:
    _, message = read_error(create_shop("sqlite", request, SHOP), "copy.db", "-t", "adults", "-t", "Users")
    assert "'Users'" in message
