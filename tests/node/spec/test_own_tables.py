"""Which addresses lead to the tables of the source."""

from typing import Any

import pytest

from collect_node.schema.connections import ConnectionInfo
from node.spec.check import SpecChecker
from node.spec.own_tables import list_namesakes, writes_into_source
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context

POSTGRESQL = {"url": "postgresql://reader@localhost/shop", "schema": "public"}
MYSQL = {"url": "mysql://reader@db/shop", "table": "orders"}
FILE = {"path": "data/shop.db", "table": "orders"}


def find_connection(table: dict[str, Any]) -> ConnectionInfo | None:
    ssh = "me@bastion:22" if table.get("connection") == "tunnel" else None
    return ConnectionInfo(name="a", url=POSTGRESQL["url"], plugin="sql", ssh=ssh) if "connection" in table else None


@pytest.mark.parametrize(
    ("source", "sink", "expected"),
    [
        (POSTGRESQL, {"url": "postgres://writer@127.0.0.1:5432/shop?sslmode=require"}, True),
        (POSTGRESQL, {"connection": "direct"}, True),
        (POSTGRESQL, {"connection": "tunnel"}, False),
        (POSTGRESQL, {**POSTGRESQL, "schema": "copy"}, False),
        (POSTGRESQL, {**POSTGRESQL, "table": "copy_{stream}"}, False),
        (POSTGRESQL, {"url": "postgresql://reader@localhost:5433/shop"}, False),
        (MYSQL, {"url": "mariadb://writer@db/other", "schema": "shop"}, True),
        (MYSQL, {"url": "mysql://reader@db/other"}, False),
        ({**MYSQL, "stream": "sales"}, {"url": MYSQL["url"]}, False),
        (FILE, {"url": "sqlite:./data/shop.db", "table": "ORDERS"}, True),
        (FILE, {"path": "data/copy.db"}, False),
        ({"path": "data/shop.db", "query": "SELECT 1"}, {"path": "data/shop.db"}, False),
    ],
)
def test_addresses_are_compared(source: dict[str, Any], sink: dict[str, Any], *, expected: bool) -> None:
    assert writes_into_source(source, {"table": "{stream}", **sink}, find_connection) == expected


@pytest.mark.parametrize(
    ("query", "reads_sink"),
    [
        ("SELECT * FROM (SELECT lower(v) FROM t) AS s", True),
        ("WITH s AS (SELECT * FROM (SELECT * FROM t) x) SELECT * FROM s", True),
        ("SELECT * FROM u JOIN (SELECT id FROM t) s USING (id)", True),
        ("SELECT * FROM u, (SELECT id FROM t) s", True),
        ("(SELECT id FROM u) UNION ALL (SELECT id FROM t)", True),
        ("SELECT * FROM u WHERE id > (SELECT max(id) FROM (SELECT id FROM t) s)", False),
        ("SELECT * FROM u WHERE id NOT IN (SELECT id FROM t) AND id > ALL (SELECT id FROM t)", False),
        ("SELECT extract(year FROM t) FROM u", False),
    ],
)
def test_subqueries_count_if_they_give_the_rows(query: str, *, reads_sink: bool) -> None:
    assert bool(list_namesakes({"query": query}, {"table": "t"})) is reads_sink


@pytest.mark.parametrize("sink", ["sql", "sqlite"])
def test_the_sql_sink_spares_its_source_under_each_of_its_names(sink: str) -> None:
    checker = SpecChecker(Registry.from_entry_points(), make_spec_context())
    with pytest.raises(InvalidSpec) as refused:
        checker.check_task_object({"source": {"plugin": "sql", **FILE}, "sink": {"plugin": sink, **FILE}})
    assert any("would write into the tables" in item.message for item in refused.value.items)
