"""Batches that fill one table notice a changed mask key before they write. The sink's own client reads the hashes."""

import asyncio
import hmac
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest
from aiohttp import web
from msgspec.json import Encoder

from collect_node import AsyncClient
from tests.combinations.destinations import Destination, destination, node
from tests.node.running import RunningNode, wait_for_task
from tests.plugins.http_server import FakeApi, serve_api

__all__ = ["destination", "node"]
pytestmark = pytest.mark.slow

SECRET = "PEOPLE_KEY"
OLD_KEY = "made-up-key-of-monday-0123456789"
NEW_KEY = "made-up-key-of-tuesday-0123456789"
FIRST = range(10)
SECOND = range(5, 15)
NOBODY = range(100, 108)
"""The API has no rows for these."""
UPSERTS = ("postgresql", "mysql", "sqlite", "duckdb", "mongodb", "delta", "iceberg")
APPENDS = ("postgresql", "sqlite", "mongodb", "delta", "parquet", "csv")


def hash_people(key: str, people: Iterable[int]) -> list[str]:
    return sorted(hmac.digest(key.encode(), f"p{number}@example.org".encode(), "sha256").hex() for number in people)


class People:
    """Submits one task for each person into the same table."""

    def __init__(self, client: AsyncClient, api: FakeApi, destination: Destination) -> None:
        self.client = client
        self.options: dict[str, Any] = {"mode": "append"}
        self._api = api
        self._destination = destination
        api.handler = self._answer

    async def _answer(self, request: web.Request) -> web.Response:
        if int(request.path[1:]) in NOBODY:
            return web.json_response([])
        return web.json_response({"email": f"p{request.path[1:]}@example.org"})

    async def submit_batch(self, people: Iterable[int], key: str, secret: str = SECRET) -> list[str]:
        """Return the ids of the tasks. Without a `key`, they mask nothing."""
        spec: dict[str, Any] = {"sink": self._destination.locate_table("people") | self.options}
        if key:
            await self.client.store_secret(secret, key)
            spec["transform"] = [{"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": secret}}]

        specs = [spec | {"source": {"plugin": "http", "url": self._api.build_url(f"/{number}")}} for number in people]
        result = await self.client.submit_bulk(Encoder().encode_lines(specs))
        assert not result.rejected, result.rejected
        return list(map(str, result.ids))

    async def list_errors(self, ids: list[str]) -> list[str]:
        """Wait for the tasks, and return the errors of those that have not succeeded."""
        tasks = [await wait_for_task(self.client, task) for task in ids]
        return [str(task.last_error) for task in tasks if task.state != "succeeded"]

    async def run_batch(self, people: Iterable[int], key: str, secret: str = SECRET) -> None:
        assert await self.list_errors(await self.submit_batch(people, key, secret)) == []

    async def expect_refusal(self, people: range, key: str) -> list[str]:
        before = await self.read_emails()
        ids = await self.submit_batch(people, key)
        errors = await self.list_errors(ids)
        assert [f"mask_key {SECRET} has changed" in error for error in errors] == [True] * len(people), errors
        assert await self.read_emails() == before
        return ids

    async def retry_tasks(self, ids: list[str]) -> None:
        for task in ids:
            await self.client.control_task(task, "retry")
        assert await self.list_errors(ids) == []

    async def read_emails(self) -> list[str]:
        return sorted(row["email"] for row in await asyncio.to_thread(self._destination.read_rows, "people"))


@pytest.fixture
async def people(node: RunningNode, destination: Destination) -> AsyncIterator[People]:
    async with serve_api() as api, AsyncClient([node.url]) as client:
        yield People(client, api, destination)


@pytest.mark.core("postgresql-upsert", "parquet-append")
@pytest.mark.parametrize(
    ("sink", "mode"), [*((sink, "upsert") for sink in UPSERTS), *((sink, "append") for sink in APPENDS)]
)
async def test_a_changed_key_stops_a_batch_and_both_remedies_work(
    people: People, destination: Destination, mode: str
) -> None:
    if mode == "upsert":
        people.options = {"mode": mode, "key": ["email"]}
    await people.run_batch(FIRST, OLD_KEY)

    refused = await people.expect_refusal(SECOND, NEW_KEY)
    await people.client.store_secret(SECRET, OLD_KEY)
    await people.retry_tasks(refused)
    both = {*FIRST, *SECOND} if mode == "upsert" else [*FIRST, *SECOND]
    assert await people.read_emails() == hash_people(OLD_KEY, both)

    refused = await people.expect_refusal(SECOND, NEW_KEY)
    await asyncio.to_thread(destination.drop_table, "people")
    await people.retry_tasks(refused)
    await people.run_batch(range(5), NEW_KEY)
    assert await people.read_emails() == hash_people(NEW_KEY, range(15))
    await people.expect_refusal(range(2), OLD_KEY)


@pytest.mark.parametrize("sink", ["sqlite", "postgresql", "mongodb"])
async def test_many_writers_of_a_dropped_table_bind_nobody(people: People, destination: Destination) -> None:
    """A sink lists only a few writers, which must not be those of the dropped rows."""
    people.options = {"mode": "upsert", "key": ["email"]}
    for number in (*NOBODY, *FIRST):
        await people.run_batch([number], OLD_KEY)
    await asyncio.to_thread(destination.drop_table, "people")

    await people.run_batch(FIRST, NEW_KEY)
    await people.run_batch(SECOND, NEW_KEY)
    await people.expect_refusal(range(2), f"{NEW_KEY}-changed-again")


@pytest.mark.parametrize("sink", ["sqlite", "postgresql"])
async def test_a_key_is_compared_although_the_first_batch_had_none(people: People) -> None:
    await people.run_batch(range(1), "")
    await people.run_batch(FIRST, OLD_KEY)
    await people.expect_refusal(SECOND, NEW_KEY)


@pytest.mark.parametrize("sink", ["sqlite"])
async def test_another_secret_may_have_another_value(people: People) -> None:
    await people.run_batch(FIRST, OLD_KEY)
    await people.run_batch(SECOND, NEW_KEY, "PARTNER_KEY")
    assert await people.read_emails() == sorted(hash_people(OLD_KEY, FIRST) + hash_people(NEW_KEY, SECOND))
