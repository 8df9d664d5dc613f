"""Locks over real HTTP: what is taken, refused, renewed and freed, and what a request must look like."""

from typing import Any

import pytest
from aiohttp import ClientSession
from yarl import URL

from collect_node import AsyncClient, ProblemError
from tests.node.running import RunningNode
from tests.support.waiting import NEVER


async def test_a_lock_is_acquired_renewed_read_and_released(client: AsyncClient) -> None:
    taken = await client.acquire_lock("import", ttl=NEVER, holder="alice")
    assert (taken.held, taken.holder) == (True, "alice")
    assert taken.token is not None
    with pytest.raises(ProblemError) as caught:
        await client.acquire_lock("import", holder="bob")
    assert caught.value.problem.status == 409
    assert (await client.acquire_lock("import", ttl=NEVER, token=taken.token)).token == taken.token
    assert (await client.get_lock("import")).token == taken.token
    assert not (await client.get_lock("import", tenant="other")).held
    assert not (await client.release_lock("import", taken.token)).held
    assert not (await client.get_lock("import")).held


@pytest.mark.parametrize(
    ("path", "body", "status", "words"),
    [
        ("/v1/locks/x", {"ttl": "0s"}, 422, "/ttl"),
        ("/v1/locks/x", {"ttl": "soon"}, 422, "/ttl"),
        ("/v1/locks/x", {"ttl": "2h"}, 422, "/ttl: is not between 1s and 1h"),
        ("/v1/locks/x", {"tll": 5}, 422, "/tll"),
        ("/v1/locks/x", {"token": 0}, 422, "/token"),
        ("/v1/locks/a%20b", {}, 400, "name"),
        ("/v1/locks/x?tenant=A", {}, 400, "tenant"),
        ("/v1/locks/x?tll=5", {}, 400, "tll"),
    ],
)
async def test_a_wrong_request_says_what_is_wrong(
    node: RunningNode, path: str, body: dict[str, Any], status: int, words: str
) -> None:
    url = URL(node.url + path, encoded=True)
    async with ClientSession(headers=node.headers) as session, session.put(url, json=body) as response:
        assert response.status == status
        assert words in await response.text()


async def test_freeing_needs_the_token(http: ClientSession) -> None:
    async with http.delete("/v1/locks/x", json={}) as response:
        assert response.status == 400
        assert "token" in await response.text()
