"""A batch and a list widen a guessed column alike, on a real node. The sink's own client reads the result."""

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from msgspec.json import Encoder

from collect_node import AsyncClient
from collect_node.plugin import Record
from tests.combinations.destinations import SQL_SINKS, Destination, Spec, destination, node
from tests.node.running import RunningNode, wait_for_task
from tests.plugins.http_server import serve_api

__all__ = ["destination", "node"]
pytestmark = pytest.mark.slow

USUAL: Record = {"seen": "2024-01-01T23:30:00-05:00", "price": 2.0, "sold": True, "size": 40}
SPELLED = ("2024-01-02T04:30:00Z", "2", "true", "40")
ODD: Record = {"seen": "unknown", "price": "1.10", "sold": 1, "size": "007"}
ODD_SPELLED = ("unknown", "1.10", "1", "007")


class Shop:
    """An API that answers `ODD` for the products in `odd`, and `USUAL` for all others."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.odd: set[int] = set()

    async def answer(self, request: web.Request) -> web.Response:
        number = int(request.path.removeprefix("/"))
        return web.json_response({"id": number, **(ODD if number in self.odd else USUAL)})


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with serve_api() as api:
        shop = Shop(api.build_url("/"))
        api.handler = shop.answer
        yield shop


async def count_values(destination: Destination) -> Counter[tuple[str, ...]]:
    rows = await asyncio.to_thread(destination.read_rows, "products")
    return Counter(tuple(row[name] for name in USUAL) for row in rows)


@pytest.mark.core("postgresql-replace", "mariadb-replace", "duckdb-append", "sqlite-upsert")
@pytest.mark.parametrize("mode", ["replace", "append", "upsert"])
@pytest.mark.parametrize("sink", SQL_SINKS)
async def test_one_result_widens_a_guessed_column(
    node: RunningNode, destination: Destination, shop: Shop, mode: str
) -> None:
    options: Spec = {"mode": mode}
    if mode == "upsert":
        options["key"] = ["id"]
    spec = {
        "source": {"plugin": "http", "url": shop.url + "{target.id}"},
        "targets": {"values": [{"id": number} for number in range(12)], "one_result": True},
        "sink": destination.locate_table("products") | options,
        "limits": {"shards": 2},
    }

    async with AsyncClient([node.url]) as client:
        task = await wait_for_task(client, (await client.submit_task(spec)).id)
        shop.odd = {7}
        for runs in (2, 3):  # the third run finds the widened table
            await client.run(task.id)
            expected = {SPELLED: 11, ODD_SPELLED: 1}
            if mode == "append":
                expected = {SPELLED: 11 * runs + 1, ODD_SPELLED: runs - 1}
            assert await count_values(destination) == expected


@pytest.mark.core("duckdb")
@pytest.mark.parametrize("sink", SQL_SINKS)
async def test_a_later_batch_follows_the_spelling(node: RunningNode, destination: Destination, shop: Shop) -> None:
    sink = destination.locate_table("products") | {"key": ["id"]}
    suffix = secrets.token_hex(4)  # the tests share a node
    shop.odd = {7}
    async with AsyncClient([node.url]) as client:
        for batch, numbers in (("first", range(5)), ("first", range(5, 10)), ("later", range(10, 13))):
            specs = [{"source": {"plugin": "http", "url": f"{shop.url}{number}"}, "sink": sink} for number in numbers]
            result = await client.submit_bulk(Encoder().encode_lines(specs), batch=f"{batch}-{suffix}")
            for task_id in result.ids:
                assert (await wait_for_task(client, str(task_id))).state == "succeeded"

    assert await count_values(destination) == {SPELLED: 12, ODD_SPELLED: 1}
