"""An edit names another source only if it changes where the rows are, and not how we connect or read."""

from typing import Any

import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.own_tables import fills_from_other_source
from plugins.catalog.registry import Registry

URL = "postgresql://ann@db/shop"
SQL = {"plugin": "sql", "url": URL, "table": "t"}
BOUND = SQL | {"connection": "shop", "connection_url": f"{URL}#1"}
STANDBY = {"url": "postgresql://standby/shop", "connection_url": "postgresql://standby/shop#1"}
MONGODB = {"plugin": "mongodb", "url": "mongodb://db/shop", "collection": "t"}
CSV = {"plugin": "csv", "path": "s3://files/a.csv"}
API = {"plugin": "http", "url": "https://example.org/a"}
SITE = {"plugin": "sql", "connection": "till", "table": "t"}


@pytest.mark.parametrize(
    ("source", "change", "is_other"),
    [
        (SQL, {"url": "postgres://bob@db:5432/shop?sslmode=require", "schema": "public"}, False),
        (SQL, {"plugin": "postgresql-changes"}, False),
        (SQL, BOUND, False),
        (BOUND, {"connection": "renamed"}, False),
        (BOUND, STANDBY, False),
        (BOUND, {"connection_url": f"{URL}#2"}, True),
        (SQL, {"url": "postgresql://ann@db/test"}, True),
        (SQL, {"schema": "archive"}, True),
        (SITE, {"connection": "scales"}, True),
        (MONGODB, {"url": "mongodb://bob@db/shop?tls=true"}, False),
        (MONGODB, {"collection": "u"}, True),
        (CSV, {"delimiter": ";", "stream": "sales", "s3": {"region": "eu"}}, False),
        (CSV, {"path": "s3://files/b.csv"}, True),
        (CSV, {"s3": {"endpoint": "https://other.example.org"}}, True),
        (API, {"timeout": 5, "headers": {"Accept": "*/*"}}, False),
        (API, {"params": {"shop": "2"}}, True),
    ],
)
def test_only_the_place_of_the_rows_identifies_a_source(
    source: dict[str, Any], change: dict[str, Any], *, is_other: bool
) -> None:
    sinks = [{"plugin": "parquet", "path": "out"}]
    before = TaskSpec(source=source, sink=sinks)
    after = TaskSpec(source=source | change, sink=sinks)
    assert fills_from_other_source(before, after, "", Registry.from_entry_points()) is is_other
