"""Sources with the option `proxy`, through real proxies. The web server records where each request has come from."""

import contextlib
import json
import ssl
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import duckdb
import msgspec
import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import Task
from node.commands.terminal.failures import FAILED
from tests.node.certificates import issue_certificate
from tests.node.commands.cli.connections.commands import collect
from tests.node.running import RunningNode
from tests.node.services.tenants.conftest import create_tenant
from tests.scenarios.mesh import wait_until
from tests.support.connections import DISCARD, describe, node, owner, run_once
from tests.support.ports import reserve_ports
from tests.support.servers import PROXY_EXIT, PROXY_PASSWORD, find_program, run_proxy

__all__ = ["node", "owner"]

pytestmark = pytest.mark.slow
ITEMS = [{"id": number, "name": f"商品 {number}"} for number in range(5)]
PAGES = {
    "/robots.txt": ("text/plain", "User-agent: *\nAllow: /\n"),
    "/items": ("application/json", json.dumps(ITEMS)),
    "/token": ("application/json", '{"access_token": "token-of-the-shop"}'),
    "/rows.csv": ("text/csv", "id\n1\n2\n"),
    "/feed": ("text/xml", '<rss version="2.0"><channel><item><guid>a</guid><title>A</title></item></channel></rss>'),
    "/": ("text/html", '<h1>Home</h1><a href="/next">next</a>'),
    "/next": ("text/html", '<h1>Next</h1><a class="file" href="/rows.csv">file</a><script src="/app.js"></script>'),
    "/app.js": ("text/javascript", "document.querySelector('h1').textContent = 'Rendered'"),
}


class Site(ThreadingHTTPServer):
    """`requests`: the client's address, the path and the headers of each request."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: list[tuple[str, str, str]] = []
        self.url = f"{'https' if context else 'http'}://127.0.0.1:{self.server_port}"
        if context:
            self.socket = context.wrap_socket(self.socket, server_side=True)

    def assert_proxied(self, *paths: str) -> None:
        assert {address for address, _, _ in self.requests} == {PROXY_EXIT}
        assert set(paths) <= {path for _, path, _ in self.requests}
        assert not any("proxy-authorization" in headers.lower() for _, _, headers in self.requests)


class _Handler(BaseHTTPRequestHandler):
    server: Site

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path, _, query = self.path.partition("?")
        self.server.requests.append((self.client_address[0], path, str(self.headers)))
        kind, text = PAGES.get(path, ("text/plain", ""))
        self.send_response(302 if path == "/redirect" else 200)
        if path == "/redirect":
            self.send_header("Location", f"http://{unquote(query)}/")
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_GET  # noqa: N815 -- the name that the base class looks up

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def run_site(context: ssl.SSLContext | None = None) -> Iterator[Site]:
    with Site(context) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def site() -> Iterator[Site]:
    with run_site() as server:
        yield server


@pytest.fixture(params=["tinyproxy", "microsocks"])
def proxy_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


async def add_proxy(client: AsyncClient, url: str, tenant: str | None = None) -> str:
    name = f"p{uuid.uuid4().hex[:8]}"
    await client.add_connection(name, ConnectionSpec(url=url, proxy=True), tenant=tenant)
    return name


def select(query: str) -> list[tuple[Any, ...]]:
    with duckdb.connect() as database:
        return database.sql(query).fetchall()


@pytest.mark.core
def test_a_copy_and_a_crawl_send_no_direct_request(proxy_url: str, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    collect("copy", f"{site.url}/items", "items.jsonl", "--proxy", proxy_url)
    assert select("FROM 'items.jsonl' ORDER BY id") == [tuple(item.values()) for item in ITEMS]

    crawl = ("--source-format=crawl", "--set=source.fields.title=h1", f"--set=source.proxy={proxy_url}")
    collect("copy", f"{site.url}/", "pages.jsonl", *crawl)
    assert select("SELECT title FROM 'pages.jsonl' ORDER BY 1") == [("Home",), ("Next",)]
    site.assert_proxied("/items", "/robots.txt", "/", "/next")

    assert "--proxy" in collect("copy", f"{site.url}/items", "saved.jsonl", "--proxy", proxy_url, "--save=task.toml")
    for file in Path().rglob("*"):
        assert not file.is_file() or PROXY_PASSWORD.encode() not in file.read_bytes(), file


def test_a_command_names_a_broken_proxy(proxy_url: str, site: Site) -> None:
    dead = f"{proxy_url.rpartition(':')[0]}:{reserve_ports(1)}"
    wrong = proxy_url.replace(PROXY_PASSWORD, f"{PROXY_PASSWORD}2")
    for url, cause in ((dead, "cannot be reached"), (wrong, "refuses the login")):
        error = collect("copy", f"{site.url}/items", "items.jsonl", "--proxy", url, code=FAILED)
        assert "the proxy" in error
        assert cause in error
        assert PROXY_PASSWORD not in error
    assert not site.requests


async def test_each_kind_of_request_uses_the_proxy(owner: AsyncClient, proxy_url: str, site: Site) -> None:
    name = await add_proxy(owner, proxy_url)
    await owner.test_connection(name)
    await owner.store_secret("UNBOUND", "secret-of-the-client")
    auth = {
        "type": "oauth2",
        "token_url": f"{site.url}/token",
        "client_id": name,
        "client_secret": {"secret": "UNBOUND"},
    }
    download = {"fields": ["file"], "path": f"files-{name}"}
    sources: list[dict[str, Any]] = [
        {"plugin": "http", "url": f"{site.url}/items", "auth": auth},
        {"plugin": "feed", "url": f"{site.url}/feed"},
        {"plugin": "csv", "path": f"{site.url}/rows.csv"},
        {"plugin": "crawl", "urls": [f"{site.url}/next"], "fields": {"file": "a.file@href"}, "download": download},
    ]
    for source in sources:
        task = await run_once(owner, source | {"proxy": name})
        assert task.state == "succeeded", describe(task)
    site.assert_proxied("/token", "/items", "/feed", "/rows.csv", "/robots.txt")


def test_rendering_uses_the_proxy(microsocks: str, site: Site) -> None:
    find_program("chromium")
    crawl = ("--source-format=crawl", "--set=source.fields.title=h1", "--set=source.render=true")
    collect("copy", f"{site.url}/next", "pages.jsonl", *crawl, "--proxy", microsocks)
    assert select("SELECT title FROM 'pages.jsonl'") == [("Rendered",)]
    site.assert_proxied("/app.js")


@pytest.mark.core
async def test_a_bound_secret_passes_only_inside_tls(owner: AsyncClient, proxy_url: str, site: Site) -> None:
    name = await add_proxy(owner, proxy_url)
    pair = issue_certificate(Path("tls"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pair)
    with run_site(context) as secure:
        spec = {"url": secure.url, "password": "token-of-the-crm", "tls": {"ca": pair.cert.read_text()}}
        await owner.add_connection(f"{name}-tls", msgspec.convert(spec, ConnectionSpec))
        task = await run_once(owner, {"connection": f"{name}-tls", "url": "items", "proxy": name})
    assert task.state == "succeeded", describe(task)
    secure.assert_proxied("/items")

    await owner.add_connection(f"{name}-plain", ConnectionSpec(url=site.url, password="token-of-the-crm"))
    task = await run_once(owner, {"connection": f"{name}-plain", "url": "items", "proxy": name})
    assert "could read the credentials" in describe(task)

    await owner.store_secret("BOUND", "token-of-the-shop", hosts=["127.0.0.1"])
    source = {"plugin": "http", "url": f"{site.url}/items", "headers": {"X-Key": {"secret": "BOUND"}}, "proxy": name}
    with pytest.raises(ProblemError, match="could read the secret"):
        await run_once(owner, source)
    assert not site.requests


@pytest.mark.core
async def test_denied_and_metadata_addresses_are_refused(owner: AsyncClient, proxy_url: str, site: Site) -> None:
    name = await add_proxy(owner, proxy_url)
    refusals = {
        "127.0.0.9": "denied",
        "169.254.169.254": "metadata",
        "[::ffff:a9fe:a9fe]": "metadata",
        "2852039166": "valid host",
        "0xa9.0xfe.0xa9.0xfe": "valid host",
        "169.254.169.254.": "valid host",
    }
    for host, reason in refusals.items():
        task = await run_once(owner, {"plugin": "http", "url": f"{site.url}/redirect?{host}", "proxy": name})
        assert reason in describe(task), host

    for host, reason in (("127.0.0.9", "denied"), ("169.254.169.254", "metadata")):
        with pytest.raises(ProblemError, match=reason):
            await owner.test_connection(await add_proxy(owner, proxy_url.replace("127.0.0.1", host)))


@pytest.mark.core
async def test_a_tenant_can_only_use_its_own_proxy(
    owner: AsyncClient, node: RunningNode, tinyproxy: str, site: Site
) -> None:
    token = await create_tenant(owner, "sales")
    own = await add_proxy(owner, tinyproxy, "sales")
    foreign = await add_proxy(owner, tinyproxy)
    source = {"plugin": "http", "url": f"{site.url}/items"}
    async with AsyncClient([node.url], token=token) as tenant:
        await tenant.add_connection("api", "http://example.org:3128")
        for refused in (
            add_proxy(tenant, tinyproxy),
            tenant.add_connection("other", "socks5://example.org"),
            tenant.add_connection(own, "http://example.org"),
            tenant.request("PATCH", f"/v1/connections/{own}", dict[str, Any], body=b'{"password": "other"}'),
            tenant.remove_connection(own),
        ):
            with pytest.raises(ProblemError, match="admin of the whole mesh"):
                await refused

        for proxy, reason in ((foreign, "has no proxy"), ("api", "is not a proxy"), (tinyproxy, "not an address")):
            with pytest.raises(ProblemError, match=reason) as error:
                await run_once(tenant, source | {"proxy": proxy})
            assert PROXY_PASSWORD.encode() not in msgspec.json.encode(error.value.problem)
        with pytest.raises(ProblemError, match="which is a proxy"):
            await run_once(tenant, {"connection": own})
        with pytest.raises(ProblemError, match="only if path is an http"):
            await run_once(tenant, {"plugin": "csv", "path": "s3://bucket/rows.csv", "proxy": own})

        task = await run_once(tenant, source | {"proxy": own})
        assert task.state == "succeeded", describe(task)
        assert PROXY_PASSWORD.encode() not in msgspec.json.encode([task, await tenant.list_connections()])
    site.assert_proxied("/items")


@pytest.mark.core
async def test_a_dead_proxy_holds_only_its_own_tasks(owner: AsyncClient, microsocks: str, site: Site) -> None:
    port = reserve_ports(1)
    dead = await add_proxy(owner, f"{microsocks.rpartition(':')[0]}:{port}")
    working = await add_proxy(owner, microsocks)
    source = {"plugin": "http", "url": f"{site.url}/items", "proxy": dead}

    async with contextlib.AsyncExitStack() as stack:
        # Each task has a host of its own, so only the proxy can explain their failures.
        sites = [stack.enter_context(run_site()) for _ in range(40)]
        retry = {"attempts": 8}
        tasks = [{"source": source | {"url": f"{each.url}/items"}, "sink": DISCARD, "retry": retry} for each in sites]
        await owner.submit_bulk(b"\n".join(map(msgspec.json.encode, tasks[10:])), batch=dead)
        ids = [(await owner.submit_task(task)).id for task in tasks[:10]]
        hosts = [{"id": str(each.server_port), "url": f"{each.url}/items"} for each in sites]
        listed = {"source": source | {"url": "{target.url}"}, "targets": {"values": hosts, "one_result": True}}
        ids.append((await owner.submit_task(listed | {"sink": DISCARD, "retry": retry})).id)

        async def fetch_tasks() -> list[Task]:
            return [await owner.get_task(task) for task in ids]

        async def is_held() -> bool:
            return any(f"the proxy {dead} is unavailable" in (task.reason or "") for task in await fetch_tasks())

        async def have_ended() -> bool:
            return all(task.state in ("succeeded", "failed", "partial") for task in await fetch_tasks())

        async def is_read_twice() -> bool:
            return all(len(each.requests) >= 2 for each in sites)

        await wait_until(is_held, "the outage of the proxy")
        assert (await run_once(owner, source | {"proxy": working})).state == "succeeded"
        stack.enter_context(run_proxy("microsocks", Path(), port))
        await wait_until(have_ended, "the end of all tasks")
        await wait_until(is_read_twice, "a request from the task and from the list at each host")

    assert {task.state for task in await fetch_tasks()} == {"succeeded"}
    for each in sites:
        each.assert_proxied("/items")
