"""`collect login`, with a real node and a provider on loopback."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from cryptography.hazmat.primitives.asymmetric import rsa

from node.cli.app import run
from node.cli.failures import FAILED, OK
from node.client.login import login_file
from tests.node.provider import Provider, provider_of
from tests.node.running import RunningNode, ready

Capture = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node of their own, because a tenant changes what other commands print."""
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as made:
        made.run(ready(made.app))
        yield made


@pytest.fixture
async def provider(mesh: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Provider]:
    """With a browser that follows the link of the command."""
    loop = asyncio.get_running_loop()
    async with provider_of(mesh) as made, ClientSession() as browser:

        async def visit(url: str) -> None:
            async with browser.get(url) as response:
                await response.read()

        monkeypatch.setattr(
            "node.cli.login.show", lambda url: asyncio.run_coroutine_threadsafe(visit(url), loop)
        )
        yield made
    login_file(mesh.url).unlink(missing_ok=True)


async def collect(line: str) -> int:
    return await asyncio.to_thread(run, line.split())


async def test_later_commands_have_the_role_of_the_rule(
    provider: Provider, mesh: RunningNode, capsys: Capture
) -> None:
    assert [await collect("login --port 0") for _ in range(2)] == [OK, OK]
    assert "signed in as oidc.ada@example.com: viewer" in capsys.readouterr().out
    assert login_file(mesh.url).stat().st_mode & 0o077 == 0
    assert (await collect("config list"), await collect("config history")) == (OK, OK)
    assert "hush" not in capsys.readouterr().out
    assert await collect("access list") == FAILED
    assert (await collect("logout"), await collect("access list")) == (OK, OK)


async def test_a_rule_with_a_tenant_gives_its_role_only_there(provider: Provider, capsys: Capture) -> None:
    provider.claims["groups"] = ["sales"]
    assert await collect("login --port 0") == FAILED
    assert "collect tenant create sales" in capsys.readouterr().err
    assert await collect("tenant create sales") == OK
    assert await collect("access create outsider --role viewer") == OK
    task = "name = 'outside'\nsource.plugin = 'bench'\nsink.plugin = 'discard'"
    await asyncio.to_thread(Path("task.toml").write_text, task)
    assert (await collect("submit task.toml"), await collect("show outside")) == (OK, OK)
    capsys.readouterr()
    assert (await collect("login --port 0"), await collect("access list")) == (OK, OK)
    said = capsys.readouterr().out
    assert "admin of sales" in said
    assert "outsider" not in said
    assert (await collect("show outside"), await collect("config list")) == (FAILED, FAILED)


@pytest.mark.parametrize(
    "claims",
    [
        {"aud": "other"},
        {"azp": "other"},
        {"iss": "https://example.com"},
        {"exp": 1},
        {"nonce": "old"},
        {"groups": "database"},
        {"groups": [], "email": "boss@example.com", "email_verified": False},
    ],
    ids=str,
)
async def test_wrong_claims_are_refused(provider: Provider, claims: dict[str, Any], capsys: Capture) -> None:
    provider.claims |= claims
    assert await collect("login --port 0") == FAILED
    assert "you are not signed in" in capsys.readouterr().err


async def test_forged_signatures_are_refused(provider: Provider, capsys: Capture) -> None:
    for signing in ((None, "none"), ("x" * 32, "HS256"), (rsa.generate_private_key(65537, 2048), "RS256")):
        provider.signing = signing
        assert await collect("login --port 0") == FAILED
        assert "the ID token is not valid" in capsys.readouterr().err
