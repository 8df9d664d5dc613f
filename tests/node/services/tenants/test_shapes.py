"""On a real node, a change reaches the next submit, although tasks of the same shape have just passed."""

from typing import Any, Self

import pytest
from aiohttp import test_utils, web
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import BulkSubmitResult, Task
from tests.node.running import RunningNode, wait_for_task
from tests.node.services.tenants.conftest import change_tenant, create_tenant

pytestmark = pytest.mark.costly
DISCARD = {"sink": {"plugin": "discard"}, "retry": {"attempts": 1}}


class Api(test_utils.RawTestServer):
    """Records the path and the token of each request."""

    def __init__(self) -> None:
        super().__init__(self.answer)
        self.seen: list[tuple[str, str]] = []

    async def __aenter__(self) -> Self:
        await self.start_server()
        return self

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.seen.append((request.path, request.headers["Authorization"]))
        return web.json_response([{"id": 1}])

    async def run_tasks(self, client: AsyncClient, source: dict[str, Any]) -> list[tuple[str, str]]:
        """Run three tasks of one shape, and return their requests."""
        self.seen = []
        for number in range(3):
            spec = {"source": source | {"url": f"{source['url']}/{number}"}, "priority": number, **DISCARD}
            task = await wait_for_task(client, (await client.request("POST", "/v1/tasks", Task, json=spec)).id)
            assert (task.state, task.priority) == ("succeeded", number), task
        return self.seen


def list_requests(base: str, token: str) -> list[tuple[str, str]]:
    return [(f"{base}/items/{number}", token) for number in range(3)]


async def test_each_tenant_gets_its_connection_as_it_is_now(node: RunningNode, owner: AsyncClient) -> None:
    source = {"connection": "crm", "url": "items"}
    async with (
        Api() as api,
        AsyncClient([node.url], token=await create_tenant(owner, "twin-a")) as first,
        AsyncClient([node.url], token=await create_tenant(owner, "twin-b")) as second,
    ):
        for tenant, client, base in (("twin-a", first, "/a"), ("twin-b", second, "/b"), ("twin-a", first, "/moved")):
            connection = ConnectionSpec(url=str(api.make_url(base)), password=f"token-of{base}")
            await owner.add_connection("crm", connection, tenant=tenant)
            assert await api.run_tasks(client, source) == list_requests(base, f"Bearer token-of{base}")

        await owner.remove_connection("crm", tenant="twin-a", force=True)
        with pytest.raises(ProblemError, match="has no connection"):
            await api.run_tasks(first, source)
        assert await api.run_tasks(second, source) == list_requests("/b", "Bearer token-of/b")


async def test_a_secret_is_rotated_rebound_withdrawn_and_removed(node: RunningNode, owner: AsyncClient) -> None:
    token = await create_tenant(owner, "borrower", secrets=["LENT"], networks=["127.0.0.1"])
    async with Api() as api, AsyncClient([node.url], token=token) as client:
        source = {
            "plugin": "http",
            "url": str(api.make_url("/items")),
            "headers": {"Authorization": {"secret": "LENT"}},
        }
        for value in ("the first value", "the second value"):
            await owner.store_secret("LENT", value, hosts=["127.0.0.1"])
            assert await api.run_tasks(client, source) == list_requests("", value)

        await owner.store_secret("LENT", "the third value", hosts=["example.org"])
        with pytest.raises(ProblemError, match="may go only to"):
            await api.run_tasks(client, source)
        await owner.store_secret("LENT", "the third value", hosts=["127.0.0.1"])
        for sender in (client, owner):
            await api.run_tasks(sender, source)

        await change_tenant(owner, "borrower", secrets=None)
        with pytest.raises(ProblemError, match="has no secret"):
            await api.run_tasks(client, source)
        await owner.delete_secret("LENT")
        with pytest.raises(ProblemError, match="no live node has the secret"):
            await api.run_tasks(owner, source)


async def test_a_bulk_submit_refuses_only_the_bad_lines_of_a_shape(owner: AsyncClient) -> None:
    async with Api() as api:
        await owner.add_connection("bulk", ConnectionSpec(url=str(api.make_url("/v1")), password="token-of-all"))
        tasks = [("items/0", 0), ("items/1", 9), ("../x", 1), ("items/2", 5), ("items/3", 10), ("//example.org/", 1)]
        lines = [encode({"source": {"connection": "bulk", "url": url}, "priority": n, **DISCARD}) for url, n in tasks]
        result = await owner.request(
            "POST", "/v1/tasks/bulk", BulkSubmitResult, body=b"\n".join(lines), media="application/x-ndjson"
        )
        assert [rejected.line for rejected in result.rejected] == [3, 5, 6]
        assert [(await wait_for_task(owner, task)).priority for task in result.ids if task] == [0, 9, 5]
        assert sorted(api.seen) == list_requests("/v1", "Bearer token-of-all")
