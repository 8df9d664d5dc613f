"""A source or sink in a few words."""

from typing import Any

import pytest

from node.spec.endpoints import describe_endpoint, describe_sink


@pytest.mark.parametrize(
    ("table", "words"),
    [
        (
            {"plugin": "sql", "url": "mysql://me:hidden@db:3306/shop?token=hidden", "table": "orders"},
            ("MySQL", "db:3306/shop", "orders"),
        ),
        (
            {"plugin": "postgresql-changes", "connection": "shop", "tables": ["a", "b", "c", "d"]},
            ("PostgreSQL", "shop", "4 tables"),
        ),
        ({"plugin": "sql", "url": "postgresql://dwh/reports", "table": "{stream}"}, ("PostgreSQL", "dwh/reports", "")),
        ({"plugin": "parquet", "path": "sftp://me@host/lake"}, ("Parquet", "sftp://host/lake", "")),
        ({"plugin": "http", "url": {"secret": "HOOK"}}, ("HTTP", "", "")),
        ({"plugin": "weather", "url": 5, "table": [None]}, ("Weather", "", "")),
    ],
)
def test_an_endpoint_has_its_place_and_no_credentials(table: dict[str, Any], words: tuple[str, str, str]) -> None:
    endpoint = describe_endpoint(table)
    assert (endpoint.system, endpoint.place, endpoint.objects) == words


@pytest.mark.parametrize(
    ("schema", "table", "objects"),
    [("raw", "orders", "raw.orders"), ("raw", "{stream}", "schema raw"), ("*", "a.b", "a.b"), (None, "b", "b")],
)
def test_a_sink_has_its_schema(schema: str | None, table: str, objects: str) -> None:
    assert describe_sink({"plugin": "sql", "connection": "dwh", "schema": schema, "table": table}).objects == objects
