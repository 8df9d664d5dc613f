"""`collect access login`, with a real node and a provider on loopback."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, CookieJar
from cryptography.hazmat.primitives.asymmetric import rsa
from yarl import URL

from collect_node import AsyncClient, ProblemError
from collect_node.client.tokens import get_login_file
from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK
from tests.node.provider import RULES, FakeOidcProvider, run_real_provider, serve_provider
from tests.node.running import RunningNode, wait_until_ready
from tests.support.ports import reserve_ports
from tests.support.waiting import HANG_TIMEOUT

Capture = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node of their own, because a tenant changes what other commands print."""
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def provider(mesh: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeOidcProvider]:
    """With a browser that follows the link of the command."""
    loop = asyncio.get_running_loop()
    async with serve_provider(mesh) as fake_provider, ClientSession() as browser:

        async def visit(url: str) -> None:
            async with browser.get(url) as response:
                await response.read()

        monkeypatch.setattr(
            "node.commands.cli.access.login.open_in_browser",
            lambda url: asyncio.run_coroutine_threadsafe(visit(url), loop),
        )
        yield fake_provider
    get_login_file(mesh.url).unlink(missing_ok=True)


async def run_cli(line: str) -> int:
    return await asyncio.to_thread(run_command, line.split())


@pytest.mark.costly
async def test_later_commands_have_the_role_of_the_rule(
    provider: FakeOidcProvider, mesh: RunningNode, capsys: Capture
) -> None:
    assert [await run_cli("access login --port 0") for _ in range(2)] == [OK, OK]
    assert "signed in as oidc.ada@example.com: viewer" in capsys.readouterr().out
    assert get_login_file(mesh.url).stat().st_mode & 0o077 == 0
    assert (await run_cli("config list"), await run_cli("config history")) == (OK, OK)
    assert "hush" not in capsys.readouterr().out
    assert await run_cli("access list") == FAILED
    assert (await run_cli("access logout"), await run_cli("access list")) == (OK, OK)


@pytest.mark.costly
@pytest.mark.usefixtures("provider")
async def test_an_admin_edits_the_provider_without_seeing_its_secret(mesh: RunningNode) -> None:
    key = "access.oidc"
    async with AsyncClient(mesh.url) as client:
        shown = (await client.get_setting(key)).value
        assert not (await client.change_settings({key: shown})).changes
        with pytest.raises(ProblemError, match="enter the secret"):
            await client.change_settings({key: shown | {"issuer": "https://elsewhere.example.org"}})

        edit = await client.change_settings({key: shown | {"expires": "1h"}})
        removal = await client.change_settings({key: None})
        with pytest.raises(ProblemError, match="enter the secret"):
            await client.change_settings({key: shown})
        rollback = await client.roll_back_settings(edit.revision)
        answers = [shown, edit, removal, rollback, await client.list_settings(), await client.list_setting_revisions()]

    assert "hush" not in str(answers)
    assert await run_cli("access login --port 0") == OK  # the provider checks the secret


@pytest.mark.costly
async def test_a_rule_with_a_tenant_gives_its_role_only_there(provider: FakeOidcProvider, capsys: Capture) -> None:
    provider.claims["groups"] = ["sales"]
    assert await run_cli("access login --port 0") == FAILED
    assert "collect tenant create sales" in capsys.readouterr().err
    assert await run_cli("tenant create sales") == OK
    assert await run_cli("access create outsider --role viewer") == OK
    task = "name = 'outside'\nsource.plugin = 'bench'\nsink.plugin = 'discard'"
    await asyncio.to_thread(Path("task.toml").write_text, task)
    assert (await run_cli("submit task.toml"), await run_cli("show outside")) == (OK, OK)
    capsys.readouterr()
    assert (await run_cli("access login --port 0"), await run_cli("access list")) == (OK, OK)
    output = capsys.readouterr().out
    assert "admin of sales" in output
    assert "outsider" not in output
    assert (await run_cli("show outside"), await run_cli("config list")) == (FAILED, FAILED)


@pytest.mark.costly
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
async def test_wrong_claims_are_refused(provider: FakeOidcProvider, claims: dict[str, Any], capsys: Capture) -> None:
    provider.claims |= claims
    assert await run_cli("access login --port 0") == FAILED
    assert "you are not signed in" in capsys.readouterr().err


@pytest.mark.costly
async def test_forged_signatures_are_refused(provider: FakeOidcProvider, capsys: Capture) -> None:
    for signing in ((None, "none"), ("x" * 32, "HS256"), (rsa.generate_private_key(65537, 2048), "RS256")):
        provider.signing = signing
        assert await run_cli("access login --port 0") == FAILED
        assert "the ID token is not valid" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("user_info", "outcome"),
    [
        ({"sub": "7", "groups": ["data"]}, "signed in as oidc.7: viewer"),
        ({"sub": "8", "groups": ["data"]}, "UserInfo is about another person"),
        ({"groups": ["data"]}, "UserInfo failed"),
        ({"sub": "7", "email": "boss@example.com"}, "no rule gives oidc.7 a role"),
    ],
    ids=str,
)
async def test_user_info_counts_only_for_the_person_of_the_id_token(
    provider: FakeOidcProvider, user_info: dict[str, Any], outcome: str, capsys: Capture
) -> None:
    provider.claims, provider.user_info = {"email_verified": True}, user_info
    await run_cli("access login --port 0")
    assert outcome in "".join(capsys.readouterr())


@pytest.fixture
def real_provider(tmp_path: Path) -> Iterator[tuple[str, int]]:
    """npm's oidc-provider: its URL, and the port to which it sends browsers back."""
    port = reserve_ports(1)
    with run_real_provider(tmp_path, f"http://127.0.0.1:{port}/") as issuer:
        yield issuer, port


async def fill_in_forms(url: str, user: str) -> None:
    """Do what a person does in a browser: sign in, consent, and follow the redirects."""
    async with ClientSession(cookie_jar=CookieJar(unsafe=True)) as browser:
        response = await browser.get(url)
        for prompt in ("login", "consent"):
            action = re.search(r'<form[^>]* action="([^"]+)"', await response.text())
            assert action is not None, await response.text()
            form = {"prompt": prompt, "login": user, "password": "any"}
            response = await browser.post(response.url.join(URL(action[1])), data=form)
        assert "go back to your terminal" in await response.text()


@pytest.mark.slow
async def test_sign_in_at_a_real_provider(
    real_provider: tuple[str, int], mesh: RunningNode, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    """This provider keeps the address and the groups out of the ID token."""
    (issuer, port), links, loop = real_provider, asyncio.Queue[str](), asyncio.get_running_loop()
    monkeypatch.setattr(
        "node.commands.cli.access.login.open_in_browser", lambda url: loop.call_soon_threadsafe(links.put_nowait, url)
    )
    for client, user, outcome in (
        ({"client_id": "confidential", "client_secret": "hush: +%"}, "boss", "oidc.boss@example.com: admin"),
        ({"client_id": "public"}, "ada", "oidc.ada@example.com: viewer"),
        ({"client_id": "public"}, "guest", "no rule gives oidc.guest@example.com a role"),
    ):
        setting = json.dumps({"issuer": issuer, "rules": RULES, **client})
        assert await asyncio.to_thread(run_command, ["config", "set", "access.oidc", setting]) == OK
        login = asyncio.create_task(run_cli(f"access login --port {port}"))
        await fill_in_forms(await asyncio.wait_for(links.get(), HANG_TIMEOUT), user)
        await login
        assert outcome in "".join(capsys.readouterr())
        assert await run_cli("access logout") == OK
