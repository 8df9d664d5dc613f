"""Adds sales to the database of a site, builds the task that copies them, and waits for the copy."""

from typing import Any

from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql


def build_task(name: str, source: dict[str, Any] | None = None, **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "sites": {},
        "source": {"plugin": "sql", "connection": "till", **(source or {"table": "sales"})},
        "sink": {"plugin": "sqlite", "path": "warehouse.db", "table": name},
        **more,
    }


def add_sale(site: SiteNode, number: int) -> None:
    run_sql(site.root / "till.db", "CREATE TABLE IF NOT EXISTS sales (id INTEGER PRIMARY KEY, card TEXT)")
    run_sql(site.root / "till.db", "INSERT INTO sales VALUES (?, ?)", number, f"card-of-customer-{number}")


async def wait_for_copy(mesh: SiteMesh, site: SiteNode, table: str, columns: str = "id, card") -> None:
    async def is_equal() -> bool:
        copy = run_sql(mesh.main.root / "warehouse.db", f"SELECT * FROM {table} ORDER BY id")
        return copy == run_sql(site.root / "till.db", f"SELECT {columns}, ? FROM sales ORDER BY id", site.name)

    await wait_until(is_equal, f"the table {table} equals the source")
