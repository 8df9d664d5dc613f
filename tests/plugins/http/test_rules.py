"""Which addresses plugins may connect to: the table, the spellings, names that resolve to something else,
redirects.
"""

from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.abc import ResolveResult
from aiohttp.test_utils import TestServer

from collect_node.plugin import Permanent, Retryable
from plugins.http.connector import FilteringResolver
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules

REFUSED = [
    "0.0.0.0",
    "0.1.2.3",
    "10.0.0.1",
    "10.255.255.255",
    "100.64.0.1",
    "100.100.100.200",
    "100.127.255.255",
    "127.0.0.1",
    "127.1.2.3",
    "127.255.255.254",
    "168.63.129.16",
    "169.254.0.1",
    "169.254.169.254",
    "172.16.0.1",
    "172.31.255.255",
    "192.0.0.8",
    "192.0.2.1",
    "192.88.99.1",
    "192.168.0.1",
    "192.168.255.255",
    "198.18.0.1",
    "198.19.255.255",
    "198.51.100.7",
    "203.0.113.9",
    "224.0.0.1",
    "239.255.255.255",
    "240.0.0.1",
    "255.255.255.255",
    "::",
    "::1",
    "::127.0.0.1",
    "::8.8.8.8",
    "::ffff:127.0.0.1",
    "::ffff:10.0.0.1",
    "::ffff:8.8.8.8",
    "::ffff:169.254.169.254",
    "64:ff9b::a9fe:a9fe",
    "64:ff9b::808:808",
    "64:ff9b:1::1",
    "100::1",
    "2001::1",
    "2001:0:4136:e378:8000:63bf:3fff:fdd2",
    "2001:db8::1",
    "2001:10::1",
    "2002:7f00:1::",
    "2002:808:808::",
    "3fff::1",
    "5f00::1",
    "fc00::1",
    "fd00:ec2::254",
    "fdff::1",
    "fe80::1",
    "fe80::1%eth0",
    "fec0::1",
    "ff02::1",
    "4000::1",
]
PUBLIC = ["1.1.1.1", "8.8.8.8", "100.128.0.1", "172.32.0.1", "192.0.1.1", "2606:4700::1111", "2a00:1450::5"]


@pytest.mark.parametrize("address", REFUSED)
def test_what_is_not_public_is_refused(address: str) -> None:
    with pytest.raises(Permanent) as caught:
        NetworkRules().check_address("host.example", address)
    assert caught.value.code == "network"
    assert "host.example" in str(caught.value)
    assert address in str(caught.value)
    assert "[network] allow" in str(caught.value)


def test_a_refused_literal_address_has_the_whole_remedy() -> None:
    with pytest.raises(Permanent, match=r"^cannot use the address 10\.0\.0\.5, .* on every node, and restart them$"):
        NetworkRules(connection_grants=False).check_address("10.0.0.5", "10.0.0.5")


@pytest.mark.parametrize(
    ("address", "helps"), [("10.0.0.5", True), ("127.0.0.1", True), ("10.9.0.1", False), ("169.254.169.254", False)]
)
def test_a_connection_is_advised_where_it_allows_the_address(address: str, helps: bool) -> None:
    with pytest.raises(Permanent) as caught:
        NetworkRules(deny=["10.9.0.0/16"]).check_address(address, address)
    assert ("collect connections add" in str(caught.value)) == helps


@pytest.mark.parametrize("address", PUBLIC)
def test_what_is_public_is_allowed(address: str) -> None:
    assert NetworkRules().find_block_reason(address) is None


def test_the_order_is_deny_allow_default() -> None:
    rules = NetworkRules(allow=["10.0.0.0/8", "::1/128"], deny=["10.0.0.5/32", "8.8.8.0/24"])
    assert rules.find_block_reason("10.0.0.4") is None
    assert rules.find_block_reason("::ffff:10.0.0.4") is None
    assert rules.find_block_reason("::1") is None
    assert rules.find_block_reason("10.0.0.5") == "denied"
    assert rules.find_block_reason("::ffff:10.0.0.5") == "denied"
    assert rules.find_block_reason("8.8.8.8") == "denied"
    assert rules.find_block_reason("192.168.0.1") == "private"
    with pytest.raises(Permanent, match=r"\[network\] deny"):
        rules.check_address("x", "8.8.8.8")


def test_an_invalid_network_is_an_error() -> None:
    with pytest.raises(ValueError, match=r"10\.0\.0\.1/8"):
        NetworkRules(allow=["10.0.0.1/8"])


@pytest.fixture
async def server() -> AsyncIterator[TestServer]:
    async def answer(_request: web.Request) -> web.Response:
        return web.Response(text="reached")

    app = web.Application()
    app.router.add_get("/", answer)
    test_server = TestServer(app, host="127.0.0.1")
    await test_server.start_server()
    yield test_server
    await test_server.close()


@pytest.mark.parametrize(
    "host",
    ["127.0.0.1", "localhost", "2130706433", "0x7f000001", "0x7f.1", "0177.0.0.1", "017700000001", "127.1",
     "127.0.1", "[::ffff:127.0.0.1]", "[::ffff:7f00:1]", "127.0.0.1.", "LOCALHOST", "[::1]", "[::]", "0"],
)  # fmt: skip
async def test_no_spelling_of_loopback_is_connected_to(server: TestServer, host: str) -> None:
    pool = SessionPool(NetworkRules())
    try:
        with pytest.raises((Permanent, aiohttp.InvalidURL)) as caught:
            await pool.get_session().get(f"http://{host}:{server.port}/")
        reasons = ("[network] allow", "is not a valid host")
        assert isinstance(caught.value, aiohttp.InvalidURL) or any(text in str(caught.value) for text in reasons)
    finally:
        await pool.close()


async def test_an_allowed_network_is_reached_with_one_shared_session(server: TestServer) -> None:
    pool = SessionPool(NetworkRules(allow=["127.0.0.0/8"]))
    try:
        assert pool.get_session() is pool.get_session()
        for host in ("127.0.0.1", "localhost"):
            async with pool.get_session().get(f"http://{host}:{server.port}/") as response:
                assert await response.text() == "reached"
    finally:
        await pool.close()


async def test_the_environment_sets_no_proxy(server: TestServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_PROXY", "http://203.0.113.1:9")
    monkeypatch.setenv("http_proxy", "http://203.0.113.1:9")
    pool = SessionPool(NetworkRules(allow=["127.0.0.0/8"]))
    try:
        async with pool.get_session().get(f"http://127.0.0.1:{server.port}/") as response:
            assert response.status == 200
    finally:
        await pool.close()


class RebindingResolver:
    """A resolver whose answers change with each question."""

    def __init__(self, *answers: list[str]) -> None:
        self._answers = list(answers)

    async def resolve(self, host: str, port: int = 0, family: Any = 0) -> list[ResolveResult]:
        return [
            ResolveResult(hostname=host, host=address, port=port, family=family, proto=0, flags=0)
            for address in self._answers.pop(0)
        ]

    async def close(self) -> None:
        pass


async def test_each_resolution_is_checked_anew_and_mixed_answers_are_filtered() -> None:
    resolver = FilteringResolver(NetworkRules())
    resolver._system = RebindingResolver(["8.8.8.8", "127.0.0.1"], ["10.0.0.1", "127.0.0.1"])  # type: ignore[assignment]
    assert [result["host"] for result in await resolver.resolve("rebind.example")] == ["8.8.8.8"]
    with pytest.raises(Permanent, match=r"rebind\.example.*10\.0\.0\.1"):
        await resolver.resolve("rebind.example")


async def test_other_connections_ask_the_same_rules() -> None:
    """A driver may connect to any address of a name, so one refused address is enough."""
    await NetworkRules(["127.0.0.0/8", "::1"]).check_host("localhost", 27017)
    with pytest.raises(Permanent, match=r"'localhost' has the address 127\.0\.0\.1, which is loopback"):
        await NetworkRules().check_host("localhost", 27017)
    with pytest.raises(Retryable, match=r"'no-such-host\.invalid' has no address"):
        await NetworkRules().check_host("no-such-host.invalid", 27017)
