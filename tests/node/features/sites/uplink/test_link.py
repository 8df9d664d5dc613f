"""The link of a site, against real TLS servers and a real proxy connection."""

import asyncio
import base64
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from aiohttp.typedefs import Handler
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from collect_node.schema.sites import SyncRequest
from node.base.problems import Refused
from node.features.sites.protocol.site_tokens import begin_certificate, build_client_context
from node.features.sites.uplink import link as link_module
from node.features.sites.uplink.link import HttpsLink

AUTHORITY = Ed25519PrivateKey.generate()


@contextlib.asynccontextmanager
async def serve(folder: Path, handler: Handler, authority: Ed25519PrivateKey = AUTHORITY) -> AsyncIterator[str]:
    key, file = Ed25519PrivateKey.generate(), folder / "server.pem"
    certificate = (
        begin_certificate("node", key.public_key(), authority.public_key())
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(authority, None)
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write_bytes(certificate.public_bytes(Encoding.PEM) + private)
    context, app = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), web.Application(client_max_size=1 << 30)
    context.load_cert_chain(file)
    app.router.add_post("/", handler)
    server = TestServer(app)
    await server.start_server(ssl=context)
    try:
        yield f"https://localhost:{server.port}"
    finally:
        await server.close()


@contextlib.asynccontextmanager
async def open_link(*urls: str) -> AsyncIterator[HttpsLink]:
    link = HttpsLink()
    link.urls, link.headers = urls, {}
    async with link.open_session(build_client_context(AUTHORITY.public_key().public_bytes_raw())):
        yield link


async def echo(request: web.Request) -> web.Response:
    return web.Response(body=await request.read())


@pytest.fixture(autouse=True)
def _remove_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.costly
async def test_fails_over_and_trusts_only_the_authority(tmp_path: Path) -> None:
    async with serve(tmp_path, echo) as good, serve(tmp_path, echo, Ed25519PrivateKey.generate()) as foreign:
        async with open_link("https://localhost:1", foreign, good) as link:
            link.url = foreign
            assert await link.post_bytes("/", b"x" * (3 << 20), {}) == b"x" * (3 << 20)
            assert link.url == good
        async with open_link(foreign, good.replace("https", "http")) as link:
            with pytest.raises(ConnectionError, match="certificate is not trusted"):
                await link.post_bytes("/", b"", {})


async def test_bounds_answers_and_reads_retry_after(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(request: web.Request) -> web.Response:
        return await echo(request) if await request.read() else web.Response(status=429, headers={"Retry-After": "7"})

    monkeypatch.setattr(link_module, "MAX_ANSWER_BYTES", 10)
    async with serve(tmp_path, answer) as url, open_link(url) as link:
        with pytest.raises(ConnectionError, match="larger than"):
            await link.post_bytes("/", b"x" * 11, {})
        with pytest.raises(Refused) as refused:
            await link.post_bytes("/", b"", {})
        assert refused.value.retry_after == 7


async def test_gives_up_a_delivery_to_a_silent_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrived, released = asyncio.Event(), asyncio.Event()

    async def stay_silent(_: web.Request) -> web.Response:
        arrived.set()
        await released.wait()
        return web.Response()

    monkeypatch.setattr(link_module, "ANSWER_TIMEOUT", 0.05)
    async with serve(tmp_path, stay_silent) as url, open_link(url) as link:
        delivery = asyncio.create_task(link.post_bytes("/", b"", {}))
        await arrived.wait()
        for _ in range(2):
            assert not delivery.done()
            with pytest.raises(ConnectionError, match="no answer in time"):
                await link.post_json("/", SyncRequest(), {})
        with pytest.raises(ConnectionError, match="stopped answering"):
            await delivery
        released.set()


async def test_gives_up_a_silent_connection_although_others_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = asyncio.Event()

    async def swallow_rows(request: web.Request) -> web.Response:
        if await request.read() == b"rows":
            await released.wait()
        return web.Response()

    assert link_module.DELIVERY_TIMEOUT + link_module.CONNECT_TIMEOUT < 120
    async with serve(tmp_path, swallow_rows) as url, open_link(url) as link:
        await link.post_json("/", SyncRequest(), {})
        monkeypatch.setattr(link_module, "DELIVERY_TIMEOUT", 0.05)
        with pytest.raises(ConnectionError, match="no answer in time"):
            await link.post_bytes("/", b"rows", {})
        await link.post_json("/", SyncRequest(), {})
        released.set()


async def test_uses_the_proxy_of_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            if base64.b64encode(b"shop:p@ss") not in (head := await reader.readuntil(b"\r\n\r\n")):
                writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
                return
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", int(head.split()[1].split(b":")[1]))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await asyncio.gather(copy_stream(reader, far_writer), copy_stream(far_reader, writer))

    async with await asyncio.start_server(connect, "127.0.0.1", 0) as proxy, serve(tmp_path, echo) as url:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with open_link(url) as link:
            monkeypatch.setenv("HTTPS_PROXY", f"http://shop:wrong@{address}")
            with pytest.raises(ConnectionError, match="the proxy answers HTTP 407") as error:
                await link.post_bytes("/", b"x", {})
            assert "wrong" not in str(error.value)
            monkeypatch.setenv("NO_PROXY", "localhost")
            assert await link.post_bytes("/", b"x", {}) == b"x"
            monkeypatch.delenv("NO_PROXY")
            monkeypatch.setenv("HTTPS_PROXY", f"http://shop:p%40ss@{address}")
            assert await link.post_bytes("/", b"x", {}) == b"x"
