"""A table of orders, and a copy of it whose constraint rejects some of them."""

from pathlib import Path

from tests.plugins.databases import query_sqlite

REJECTED = "earlier calls have rejected "
ORDERS = ("shop.db", "dwh.db", "--table", "orders", "--incremental", "version")


def add_orders(*quantities: object, table: str = "orders", file: str = "shop.db") -> None:
    """Add rows, and a last one that fits, so that the cursor moves past the others."""
    query_sqlite(Path(file), f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, qty, version INTEGER)")
    for quantity in (*quantities, 1):
        version = f"(SELECT count(*) FROM {table})"
        query_sqlite(Path(file), f"INSERT INTO {table} (qty, version) VALUES ({quantity!r}, {version})")


def create_strict_table(table: str = "orders") -> None:
    query_sqlite(Path("dwh.db"), f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, qty CHECK (qty < 9), version INTEGER)")
