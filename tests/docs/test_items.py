"""The tasks of docs/guides/items.md request only what has changed."""

import re
import tomllib

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from tests.docs.blocks import DOCS, read_blocks
from tests.node.running import module_node
from tests.plugins.databases import postgres
from tests.scenarios.mesh import wait_until

__all__ = ["module_node", "postgres"]

pytestmark = [pytest.mark.slow, pytest.mark.core]


async def test_the_tasks_of_the_guide(node, postgres):
    issues = {1: "2026-01-01T00:00:00Z", 2: "2026-01-02T00:00:00Z"}
    requested = []

    async def answer(request):
        if request.path == "/issues":
            return web.json_response([{"number": number, "updated_at": at} for number, at in issues.items()])
        requested.append(request.path)
        return web.json_response([{"id": 1, "path": request.path}])

    async def run(name):
        requested.clear()
        await client.wait(await client.start_run(name))
        return sorted(requested)

    async def count_followed_rows():
        follower = await client.get_task("issue-comments")
        return follower.last_run == "succeeded" and len(postgres.read_table("issue_comments"))

    postgres.run("CREATE TABLE accounts AS SELECT 'acme' AS id, 2000000000 AS interval_seconds")
    async with RawTestServer(answer) as server, AsyncClient(node.url) as client:
        await client.add_connection("tracker", str(server.make_url("/")))
        await client.add_connection("dwh", postgres.url)
        for text in read_blocks(DOCS / "guides/items.md", "toml"):
            await client.submit_task(tomllib.loads(re.sub(r"every \d+m", "manual", text)))

        assert await run("comments") == ["/issues/1/comments", "/issues/2/comments"]
        issues[1] = "2026-01-03T00:00:00Z"
        assert await run("comments") == ["/issues/1/comments"]
        assert [await run("accounts"), await run("accounts")] == [["/accounts/acme/usage"], []]
        await run("issues")
        assert await wait_until(count_followed_rows, "the follower has run") == 2
