"""Join tokens, rotation and revocation over HTTP: what is taken, what is refused, what is answered."""

import datetime as dt
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient, ProblemError
from tests.node.running import RunningNode
from tests.support.waiting import wait_until


@pytest.mark.costly
async def test_the_client_supports_every_enrollment_operation(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path, "first")) as first:
        async with AsyncClient([first.url]) as client:
            token = first.app.api_token.path.read_text()
            issued = await client.create_join_token(expires="10m", uses=3)
            assert (issued.uses, issued.command) == (3, f"collect-node --join {issued.token}")
            with closing(RunningNode(tmp_path, "second", join=issued.token)) as second:
                assert (await client.list_join_tokens())[0].used == [second.app.me]
            assert (await client.withdraw_join_token(issued.id)).state == "withdrawn"
            assert (await client.rotate_key()).generation == 1
            verdict = await client.revoke_node("second")
            assert (verdict.node, verdict.revoked, verdict.generation) == (second.app.me, True, 2)
            assert await client.list_revoked_nodes() == [verdict]
            assert not (await client.readmit_node("second")).revoked
            assert (await client.revoke_node("second", keep_key=True)).generation == 2
            assert not (await client.readmit_node("second")).revoked
            assert await client.list_revoked_nodes() == []
            with pytest.raises(ProblemError, match="there is no join token 'none'") as caught:
                await client.withdraw_join_token("none")
            assert caught.value.problem.status == 404
            changed = lambda: first.app.api_token.path.read_text() != token  # noqa: E731
            await wait_until(changed, "the token of the API follows the key")
            assert (await client.list_join_tokens())[0].state == "withdrawn", "the client follows too"


async def test_a_token_is_made_by_default_for_one_node_and_an_hour(http: ClientSession) -> None:
    async with http.post("/v1/join-tokens", headers={"Content-Type": "application/json"}) as response:
        assert response.status == 201
        assert response.headers["Cache-Control"] == "no-store"
        token = await response.json()
    left = dt.datetime.fromisoformat(token["expires_at"]) - dt.datetime.now(dt.UTC)
    assert token["uses"] == 1
    assert dt.timedelta(minutes=59) < left <= dt.timedelta(hours=1)


@pytest.mark.parametrize(
    ("path", "body", "pointer"),
    [
        ("join-tokens", {"expires": "soon"}, "/expires"),
        ("join-tokens", {"expires": "0s"}, "/expires"),
        ("join-tokens", {"expires": "31d"}, "/expires"),
        ("join-tokens", {"uses": 0}, "/uses"),
        ("join-tokens", {"uses": 101}, "/uses"),
        ("join-tokens", {"use": 1}, "/use"),
        ("join-key/rotate", {"now": True}, "/now"),
        ("nodes/b2/revoke", {"keep_key": "yes"}, "/keep_key"),
    ],
)
async def test_wrong_requests_are_refused_with_the_field(
    node: RunningNode, client: AsyncClient, http: ClientSession, path: str, body: dict[str, Any], pointer: str
) -> None:
    key, tokens = node.root / ".first" / "cluster.key", await client.list_join_tokens()
    before = key.read_bytes()
    async with http.post(f"/v1/{path}", json=body) as response:
        assert response.status == 422
        assert [error["pointer"] for error in (await response.json())["errors"]] == [pointer]
    assert (key.read_bytes(), await client.list_join_tokens()) == (before, tokens)
