"""A key rotation changes the API token while a client is in use."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.client import connection
from tests.node.running import RunningNode

pytestmark = pytest.mark.costly


async def test_a_refused_token_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(RunningNode(tmp_path)) as node:
        current, file = node.app.api_token.path.read_text().strip(), tmp_path / "token"
        file.write_text("the-token-before-the-rotation")
        async with AsyncClient(node.url, token_file=file) as client:
            with pytest.raises(ProblemError, match="needs its token"):
                await client.get_cluster()
            file.write_text(current)
            await client.get_cluster()

        stale: list[Any] = ["the-token-before-the-rotation"]
        monkeypatch.setattr(connection, "find_token", lambda _: stale.pop() if stale else current)
        async with AsyncClient(node.url) as client:
            await client.get_cluster()
        assert not stale
