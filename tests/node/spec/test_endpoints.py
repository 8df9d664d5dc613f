"""A source or sink in a few words."""

from typing import Any

import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.endpoints import build_label, describe_endpoint, describe_sink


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


@pytest.mark.parametrize(
    ("source", "label"),
    [
        ({"url": "https://me:hidden@api.example.org/items/7#top"}, "api.example.org/items/7"),
        ({"url": "https://a.org/items?id=7&token=hidden&key=hidden&x=" + "hidden" * 3}, "a.org/items?id=7"),
        ({"url": "https://a.org/", "params": {"day": "2027-01-02", "q": {"secret": "Q"}}}, "a.org?day=2027-01-02"),
        ({"connection": "shop", "url": "/orders?page=2&sig=hidden"}, "shop /orders?page=2"),
        ({"url": {"secret": "HOOK"}}, "http"),
        ({"url": "https://a.org/\x1b[2J"}, "a.org/[2J"),
        ({"plugin": "sql", "url": "mysql://me:hidden@db/shop?ssl=1", "table": "orders"}, "db/shop orders"),
        ({"plugin": "csv", "path": "in/sales-?.csv"}, "in/sales-?.csv"),
    ],
)
def test_a_label_says_what_a_task_fetches(source: dict[str, Any], label: str) -> None:
    assert build_label(TaskSpec(source={"plugin": "http", **source})) == label


def test_a_label_has_no_value_that_the_task_may_mask() -> None:
    mask = [{"plugin": "fields", "mask": {"user": "hash"}}]
    direct = TaskSpec(source={"plugin": "http", "url": "https://a.org/users/ada?user=ada"}, transform=mask)
    relative = TaskSpec(source={"plugin": "http", "connection": "shop", "url": "ada"}, transform=mask)
    assert (build_label(direct), build_label(relative)) == ("a.org", "shop")
