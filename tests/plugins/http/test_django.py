"""The plugin works with Django REST framework and Strawberry, over two days. Their database is the oracle."""

from pathlib import Path

import pytest

from tests.plugins.http.warehouse import INSTANT, SINK, Warehouse
from tests.support.django_api import TOKEN, Shop, check_graphql_recipe, django, shop

__all__ = ["django", "shop"]


pytestmark = pytest.mark.slow

SIGN_IN = ("-H", f"Authorization: Token {TOKEN}")
PAGINATIONS = ("page", "offset", "cursor")
FIRST_DAY = {
    "id": ("BIGINT", "id"),
    "status": ("VARCHAR", "status"),
    "paid": ("BOOLEAN", "paid"),
    "total": ("VARCHAR", "printf('%.2f', total)"),  # the API sends decimals as text
    "weight": ("DOUBLE", "weight"),
    "address": ("JSON", "address"),
    "day": ("DATE", "day"),
    "updated_at": (INSTANT, "updated_at"),
}
SECOND_DAY = FIRST_DAY | {"shipped_at": (INSTANT, "shipped_at")}


@pytest.mark.parametrize("pagination", PAGINATIONS)
@pytest.mark.core("cursor")
def test_an_address_is_enough(shop: Shop, tmp_path: Path, pagination: str) -> None:
    warehouse = Warehouse(tmp_path, shop.run_sql)
    command = (f"{shop.url}/{pagination}/", SINK, *SIGN_IN)
    warehouse.copy(*command)
    warehouse.assert_equal(pagination, FIRST_DAY, "orders")

    shop.change_orders()
    shop.run_sql("DELETE FROM orders WHERE id % 7 = 0")
    warehouse.copy(*command)
    warehouse.assert_equal(pagination, SECOND_DAY, "orders")


def test_several_endpoints_follow_their_changes(shop: Shop, tmp_path: Path) -> None:
    warehouse = Warehouse(tmp_path, shop.run_sql)
    command = [shop.url + "/{stream}/", SINK, *SIGN_IN, "--incremental=updated_at", "--key=id"]
    command += ["--set=source.params.since={since}", *(f"--table={name}" for name in PAGINATIONS)]
    warehouse.copy(*command)
    for table in PAGINATIONS:
        warehouse.assert_equal(table, FIRST_DAY, "orders")

    changed = shop.change_orders()
    assert warehouse.copy(*command) <= (changed + 1) * len(PAGINATIONS)  # the row at the cursor may come again
    for table in PAGINATIONS:
        warehouse.assert_equal(table, SECOND_DAY, "orders")


def test_the_recipe_for_graphql_works(shop: Shop, tmp_path: Path) -> None:
    check_graphql_recipe(shop, tmp_path)


def test_the_sink_posts_a_copy_back(shop: Shop, tmp_path: Path) -> None:
    warehouse = Warehouse(tmp_path, shop.run_sql)
    shop.change_orders()
    warehouse.copy(f"{shop.url}/page/", SINK, *SIGN_IN)
    without_id = f"SELECT {', '.join(SECOND_DAY.keys() - {'id'})} FROM orders ORDER BY updated_at, shipped_at"
    originals = shop.run_sql(without_id)
    shop.run_sql("DELETE FROM orders")

    settings = ("--set=sink.batch_size=100", f"--set=sink.headers.Authorization=Token {TOKEN}")
    warehouse.copy(SINK, f"{shop.url}/page/", "--table=page", *settings)
    assert shop.run_sql(without_id) == originals
