"""Starts the API of `tests/plugins/http/django_shop.py`, changes its database, and checks a copy of its orders."""

import contextlib
import datetime as dt
import json
import random
import socket
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.plugins.http.warehouse import INSTANT, Warehouse
from tests.support.ports import reserve_ports
from tests.support.servers import ROOT, run_server

TOKEN = "the-token-of-ada"
GRAPHQL_COLUMNS = {
    "split_part(decode(from_base64(id)), ':', 2)::BIGINT": ("BIGINT", "id"),  # Relay encodes `OrderNode:7`
    "status": ("VARCHAR", "status"),
    "updatedAt": (INSTANT, "updated_at"),
}
WINTER_TIME = dt.datetime.fromisoformat("2024-10-27 01:00")
"""In UTC. The server's clock goes back between the two days, so the later changes have the earlier local times."""


class Shop:
    """The address of `django_shop`, and direct access to its database."""

    def __init__(self, url: str, database: Path) -> None:
        self.url = url
        self._database = database

    def run_sql(self, statement: str, *values: object) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self._database, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = OFF")
            return connection.execute(statement, values).fetchall()

    def add_orders(self, count: int, start: dt.datetime) -> None:
        chance = random.Random(count)
        for _ in range(count):
            self.run_sql(
                "INSERT INTO orders (status, paid, total, weight, address, day, updated_at) VALUES (?,?,?,?,?,?,?)",
                chance.choice(["new", "Größe 🦭", 'a\n"b"', "007", "2024-01-31"]),
                chance.random() < 0.5,
                chance.randrange(10**9) / 100,
                chance.choice([1, chance.random()]),
                chance.choice([None, json.dumps({"zip": "01067", "geo": [chance.random(), None]})]),
                str(start.date() - dt.timedelta(days=chance.randrange(30_000))),
                str(start + dt.timedelta(seconds=chance.uniform(0, 600))),
            )

    def change_orders(self) -> int:
        """Update and add more rows than a page has, and return their number."""
        changes = "status = 'shipped', address = NULL, shipped_at = updated_at, updated_at = ?"
        shipped = self.run_sql(f"UPDATE orders SET {changes} WHERE id % 2 RETURNING id", str(WINTER_TIME))
        self.add_orders(20, WINTER_TIME)
        return len(shipped) + 20


@pytest.fixture(scope="module")
def django(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    python = ROOT / ".venv-django/bin/python"
    if not python.exists():
        pytest.skip("Django is not installed: run `make servers`")
    folder = tmp_path_factory.mktemp("django")
    port = reserve_ports(1)
    command = [str(python), str(Path(__file__).parents[1] / "plugins/http/django_shop.py"), str(port), TOKEN]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield Shop(f"http://127.0.0.1:{port}", folder / "shop.db")


@pytest.fixture
def shop(django: Shop) -> Shop:
    django.run_sql("DELETE FROM orders")
    django.add_orders(230, WINTER_TIME - dt.timedelta(minutes=20))
    return django


def check_graphql_recipe(shop: Shop, tmp_path: Path) -> None:
    [recipe] = read_blocks(DOCS / "plugins/http.md", "toml graphql")
    task = recipe.replace("https://api.example.org", shop.url)
    warehouse = Warehouse(tmp_path, shop.run_sql)
    warehouse.copy_task(task)
    warehouse.assert_equal("orders", GRAPHQL_COLUMNS, "orders")

    shop.change_orders()
    warehouse.copy_task(task)
    warehouse.assert_equal("orders", GRAPHQL_COLUMNS, "orders")
