"""The company's network: a proxy, and certificates of an authority of its own."""

import asyncio
import contextlib
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node.plugin import Permanent
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from tests.plugins.http_server import ITEMS, FakeApi, respond_with, serve_api


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


@contextlib.asynccontextmanager
async def serve_https(folder: Path) -> AsyncIterator[str]:
    """An API with a certificate that no public authority has signed. It is in cert.pem."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=a"
    files = ["-addext", "subjectAltName=DNS:localhost", "-keyout", "key.pem", "-out", "cert.pem"]
    await asyncio.to_thread(subprocess.run, [*command.split(), *files], cwd=folder, check=True, capture_output=True)

    async def items(_request: web.Request) -> web.Response:
        return web.json_response(ITEMS)

    app = web.Application()
    app.router.add_get("/items", items)
    server = TestServer(app, host="127.0.0.1")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    await server.start_server(ssl=context)
    yield f"https://localhost:{server.port}/items"
    await server.close()


@contextlib.asynccontextmanager
async def run_connect_proxy(seen: list[bytes]) -> AsyncIterator[int]:
    """A proxy that understands CONNECT only. `seen`: the first lines of the requests."""

    async def pump(source: asyncio.StreamReader, to: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await source.read(1 << 16):
                to.write(data)
        to.close()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        seen.append(head.partition(b"\r\n")[0])
        host, port = head.split()[1].decode().split(":")
        inner_reader, inner_writer = await asyncio.open_connection(host, int(port))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(pump(reader, inner_writer), pump(inner_reader, writer))

    server = await asyncio.start_server(connected, "127.0.0.1", 0)
    yield server.sockets[0].getsockname()[1]
    server.close()


def use_proxy(api: FakeApi, proxy: str, **more: object) -> None:
    api.pool = SessionPool(NetworkRules(allow=["127.0.0.0/8", "::1"], proxy=proxy, **more))  # type: ignore[arg-type]


async def test_requests_go_through_the_proxy_but_not_those_to_excepted_domains(api: FakeApi) -> None:
    async with serve_api() as proxy:
        proxy.handler = respond_with(lambda: web.json_response(ITEMS[:3]))
        use_proxy(api, f"http://me:canary@127.0.0.1:{proxy.server.port}", no_proxy=["corp.example", "127.0.0.1"])
        assert await api.collect_ids(url="http://api.example.org/items") == [1, 2, 3]
        (asked,) = proxy.requests
        assert (asked.host, asked.headers["Proxy-Authorization"]) == ("api.example.org", "Basic bWU6Y2FuYXJ5")
        api.handler = respond_with(lambda: web.json_response(ITEMS))
        assert len(await api.collect_ids()) == 10
        await api.pool.close()


@pytest.mark.parametrize(
    ("host", "direct"),
    [("corp.example", True), ("api.corp.example", True), ("notcorp.example", False), ("example", False)],
)
def test_no_proxy_domains_are_reached_directly(host: str, direct: bool) -> None:
    rules = NetworkRules(proxy="http://p:1", no_proxy=[".corp.example"])
    assert (rules.find_proxy(host) is None) is direct
    assert NetworkRules(**rules.arguments).find_proxy(host) == rules.find_proxy(host)


def test_a_refused_address_is_not_reached_through_the_proxy_either() -> None:
    with pytest.raises(Permanent, match="a cloud metadata address"):
        NetworkRules(proxy="http://p:1").find_proxy("169.254.169.254")


@pytest.mark.skipif(shutil.which("openssl") is None, reason="makes its certificate with openssl")
async def test_an_authority_of_the_company_is_trusted_if_it_is_named(api: FakeApi, tmp_path: Path) -> None:
    seen: list[bytes] = []
    async with serve_https(tmp_path) as url, run_connect_proxy(seen) as port:
        with pytest.raises(Permanent, match=r"certificate is not trusted .* \[network\] ca_file") as caught:
            await api.collect_batches(url=url)
        assert caught.value.code == "tls"
        await api.pool.close()
        use_proxy(api, f"http://127.0.0.1:{port}", ca_file=tmp_path / "cert.pem")
        assert len(await api.collect_ids(url=url)) == 10
        assert seen == [f"CONNECT {url.split('/')[2]} HTTP/1.1".encode()]
        await api.pool.close()
