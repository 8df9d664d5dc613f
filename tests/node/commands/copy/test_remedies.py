"""The remedies in the summary of a copy work as printed."""

import re
import shlex
import subprocess
from decimal import Decimal

import duckdb
import pytest

from tests.node.commands.copy.conftest import COMMAND, read_result, run_copy
from tests.support.following import LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow

ORDERS = """CREATE TABLE orders (id int PRIMARY KEY, "net total" numeric); INSERT INTO orders VALUES (1, 2.5);"""
SALES = "CREATE SCHEMA sales; CREATE TABLE sales.offers (id int PRIMARY KEY); CREATE TABLE sales.notes (id int);"


def test_the_remedies_for_other_schemas_numbers_and_keys(postgresql: str) -> None:
    shop = create_database(postgresql, f"{ORDERS} {SALES} CREATE TABLE old AS SELECT 1 AS id, 1 AS version")
    copy = (shop, "copy.duckdb", "--table", "o*", "--incremental", "version")
    summary = run_copy(*copy).stderr
    assert "Left out in other schemas: sales.offers;" in summary
    options = shlex.split(" ".join(re.findall(r"add (--\w+ '.*?')", summary)).replace("COLUMN", "id"))
    assert read_result(*copy, *options, "--full-refresh", "--yes").notes == []
    run_psql(shop, "UPDATE old SET version = 2")
    read_result(*copy, *options)
    with duckdb.connect("copy.duckdb") as db:
        rows = [db.sql(f"FROM {table}").fetchall() for table in ("orders", "old", "sales.offers")]
    assert rows == [[(1, Decimal("2.5"))], [(1, 2)], []]


@pytest.mark.parametrize("options", [("--table", "ord*"), ("--table", "*", "--schema", "public")])
def test_other_schemas_are_not_named_needlessly(postgresql: str, options: tuple[str, ...]) -> None:
    assert "sales" not in str(read_result(create_database(postgresql, ORDERS + SALES), "copy.db", *options).notes)


def test_a_follower_names_what_it_does_not_follow(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, f"{ORDERS} {SALES} CREATE VIEW totals AS SELECT 1 AS one")
    with follow_source(shop, "copy.db", "--table", "o*", "--table", "totals"):
        wait_for(lambda: "Left out" in LOG.read_text() or "unknown" in LOG.read_text())
    assert "copy totals separately, without --follow" in LOG.read_text()
    assert "Left out in other schemas: sales.offers;" in LOG.read_text()


def test_the_list_of_tables_names_the_other_schemas(postgresql: str) -> None:
    def read_warnings(*arguments: str) -> str:
        command = [COMMAND[0], "connections", *arguments, "--local"]
        return subprocess.run(command, input="", capture_output=True, text=True, check=True).stderr

    shop = create_database(postgresql, ORDERS)
    read_warnings("add", "shop", shop)
    assert read_warnings("streams", "shop") == ""
    run_psql(shop, SALES)
    assert "--schema: public, sales" in read_warnings("streams", "shop")
