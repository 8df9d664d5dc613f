"""One database on a real server for each target of a task."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase


class Tenants:
    """A database for each target. `orders` has a key, and in PostgreSQL `events` has none."""

    def __init__(self, server: str, names: str) -> None:
        self.is_postgresql = server.startswith("postgresql")
        self.url = f"{server}/{{target.db}}"
        self.bases = {name: ScratchDatabase(server) for name in names}
        self.tables = ["orders", "events"] if self.is_postgresql else ["orders"]
        for name, base in self.bases.items():
            base.run("CREATE TABLE orders (id int PRIMARY KEY, note text)")
            base.run(f"INSERT INTO orders VALUES (1, '{name}'), (2, 'same'), (3, 'same')")
            if self.is_postgresql:
                base.run("CREATE TABLE events AS TABLE orders", "ALTER TABLE events REPLICA IDENTITY FULL")

    def list_entries(self, names: str) -> dict[str, str]:
        return {name: self.bases[name].name for name in names}

    def change_tables(self, name: str, *statements: str) -> None:
        self.bases[name].run(*(statement.format(table) for statement in statements for table in self.tables))

    def is_mirrored(self, sink: ScratchDatabase, names: str) -> bool:
        def sort_rows(rows: list[dict[str, Any]]) -> list[list[tuple[str, Any]]]:
            return sorted(sorted(item for item in row.items() if item[1] is not None) for row in rows)

        return all(
            sort_rows([row for row in sink.read_table(table) if row["_target"] in names])
            == sort_rows([row | {"_target": name} for name in names for row in self.bases[name].read_table(table)])
            for table in self.tables
        )

    def list_slot_holders(self) -> str:
        slots = "SELECT 1 FROM pg_replication_slots WHERE database = current_database()"
        return "".join(name * len(base.fetch_rows(slots)) for name, base in self.bases.items())

    def close(self) -> None:
        own = "database = current_database() AND NOT active"
        for base in self.bases.values() if self.is_postgresql else ():
            base.run(f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {own}")


@pytest.fixture
def tenants(request: pytest.FixtureRequest) -> Iterator[Tenants]:
    with closing(Tenants(request.getfixturevalue(getattr(request, "param", "postgresql_logical")), "abc")) as tenants:
        yield tenants
