"""The token of the API: where it comes from, and who can read it."""

import asyncio
import logging
from pathlib import Path

import pytest
from aiohttp.test_utils import make_mocked_request

from collect_node.client import tokens
from gossip.identity import NodeId
from node.api.access import TokenClients
from node.api.app import create_app
from node.api.auth import ApiToken, TokenFileError, read_token
from node.api.sessions import SessionClients
from node.base.problems import Refused
from node.runtime.calls import Rpc
from node.security.access_tokens import AccessTokens
from node.security.keys import generate_cluster_key
from tests.support.waiting import HANG_TIMEOUT


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"\n \n",
        b"x\n",
        b"two words that are long\n",
        b"one-token-of-two\nanother-of-two-x\n",
        b"\xff\xfe\n",
        "schl\u00fcssel-schl\u00fcssel".encode(),
    ],
)
def test_a_file_without_one_token_is_refused(tmp_path: Path, text: bytes) -> None:
    """An empty one let in whoever sent `Authorization: Bearer` and nothing more."""
    path = tmp_path / "token"
    path.write_bytes(text)
    with pytest.raises(TokenFileError, match=r"http\.token_file .*token holds no token: it must be one line"):
        read_token(path)


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    with pytest.raises(TokenFileError, match=r"http\.token_file .* cannot be read: Is a directory"):
        read_token(tmp_path)


@pytest.mark.parametrize(("mode", "warned"), [(0o600, False), (0o440, False), (0o644, True)])
def test_a_world_readable_token_file_logs_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int, *, warned: bool
) -> None:
    path = tmp_path / "token"
    path.write_text("secret-of-the-operator\n")
    path.chmod(mode)
    with caplog.at_level(logging.WARNING):
        assert read_token(path) == "secret-of-the-operator"
    assert ("chmod 600" in caplog.text) == warned
    assert "secret" not in caplog.text


def make_session_clients() -> SessionClients:
    return SessionClients(Rpc(NodeId("me"), lambda _to, _message: False), frozenset)


def test_all_nodes_of_a_mesh_have_one_token_which_only_their_user_can_read(tmp_path: Path) -> None:
    key, bearers = generate_cluster_key(), TokenClients(AccessTokens())
    first, two = (ApiToken(tmp_path / name, None, lambda: key, bearers, make_session_clients()) for name in ("a", "b"))
    assert first.path.read_text() == two.path.read_text()
    assert first.path.stat().st_mode & 0o777 == 0o600
    assert key.secret.hex() not in first.path.read_text()


def test_a_client_finds_the_token_of_a_node_on_this_host_only(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("secret-of-the-operator\n")
    forget = tokens.link_token(4711, file)
    assert (
        tokens.find_token("http://127.0.0.1:4711") == tokens.find_token("http://[::1]:4711") == "secret-of-the-operator"
    )
    assert tokens.find_token("http://127.0.0.1:4712") is tokens.find_token("http://example.org:4711") is None
    later = tokens.link_token(4711, tmp_path / "of-a-later-node")
    forget()
    assert tokens.find_token("http://127.0.0.1:4711") is None
    file.rename(tmp_path / "of-a-later-node")
    assert tokens.find_token("http://127.0.0.1:4711"), "a node that has ended leaves the link of a later one"
    later()
    assert tokens.find_token("http://127.0.0.1:4711") is None


async def test_a_replaced_token_is_accepted_and_wrong_tokens_are_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("node.api.auth.REFRESH_INTERVAL", 0.01)
    file = tmp_path / "token"
    file.write_text("the-first-token-1\n")
    token = ApiToken(tmp_path, file, generate_cluster_key, TokenClients(AccessTokens()), make_session_clients())
    app, path = create_app((), node_id="a1", version="1.2.3"), "/v1/tasks"

    async def is_accepted(value: str) -> bool:
        try:
            await token.authorize_request(
                make_mocked_request("GET", path, {"Authorization": f"Bearer {value}"}, app=app)
            )
        except Refused:
            return False
        return True

    assert await is_accepted("the-first-token-1")
    assert not await is_accepted("the-second-token-2")
    assert not await is_accepted("the-second-token-2")
    assert caplog.text.count("sent a wrong token") == 1, "nobody can fill the log"
    assert "the-second" not in caplog.text
    following = asyncio.create_task(token.reload_forever())
    file.write_text("the-second-token-2\n")
    async with asyncio.timeout(HANG_TIMEOUT):
        while not await is_accepted("the-second-token-2"):
            await asyncio.sleep(0.01)
    assert not await is_accepted("the-first-token-1")
    following.cancel()
