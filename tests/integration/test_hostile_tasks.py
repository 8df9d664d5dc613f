"""The author of a task tries to get at a bound secret, or to fill the disk, with a real node and a web server."""

import asyncio
import base64
import gzip
import html
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import Task
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT

SECRET = 'Zq7/kP+x "w"&<é>~Vb41'
SECRET_REFERENCE = {"secret": "KEY"}
TOKEN = "token-made-with-the-key"
ENCODINGS: dict[str, Callable[[str], str]] = {
    "plain": str,
    "url": lambda text: quote(text, safe=""),
    "url twice": lambda text: quote(quote(text, safe=""), safe=""),
    "json": lambda text: json.dumps(text).replace("/", "\\/").replace("<", "\\u003c"),
    "html": html.escape,
    "base64": lambda text: base64.b64encode(f"key={text}".encode()).decode(),
    "base64 of a url": lambda text: base64.urlsafe_b64encode(f"/?key={quote(text)}".encode()).decode(),
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    settings = {"network.allow": "127.0.0.0/8", "network.max_download": "4MiB"}
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings=settings)) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@dataclass
class AttackHarness:
    client: AsyncClient
    root: Path
    url: str = ""
    hosts: list[str] = field(default_factory=list)
    """The Host header of each request."""
    keys: list[str] = field(default_factory=list)

    async def run(self, source: dict[str, Any], **more: Any) -> tuple[Task, list[Any]]:
        """The task when it has ended, and the records in its sink."""
        folder = f"out{len(list(self.root.glob('out*')))}"
        spec = {"source": source, "sink": {"plugin": "jsonl", "path": folder}, "retry": {"attempts": 1}}
        task = await wait_for_task(self.client, (await self.client.submit_task(spec | more)).id)
        lines = [line for file in (self.root / folder).rglob("*.jsonl") for line in file.read_text().splitlines()]
        return task, list(map(json.loads, lines))

    async def handle_request(self, request: web.Request) -> web.StreamResponse:
        self.hosts.append(request.host)
        query = request.query
        key = query.get("key", request.headers.get("X-Key", ""))
        self.keys.append(key)
        match request.path:
            case "/echo":
                body = json.dumps({name: change(key) for name, change in ENCODINGS.items()})
                data = body.encode(query.get("charset", "utf-8"))
                return web.Response(body=data, status=int(query.get("status", 200)))
            case "/page.html":
                return web.Response(text=f"<h1>{html.escape(key)}</h1>", content_type="text/html")
            case "/token":
                return web.json_response({"access_token": TOKEN})
            case "/pages" if key == SECRET:
                page = int(query.get("page", 0))
                following = str(request.url.update_query(page=page + 1)) if page < 2 else None
                return web.json_response({"items": [{"page": page}], "next": following})
            case "/moved":
                location = f"http://{query['to']}:{request.url.port}/echo?{request.rel_url.raw_query_string}"
                return web.Response(status=302, headers={"Location": location})
            case "/large.jsonl":
                data = gzip.compress((b'{"a":"' + b"x" * 1015 + b'"}\n') * int(query["kib"]))
                return web.Response(body=data, headers={"Content-Encoding": "gzip"})
        raise web.HTTPUnauthorized


@pytest.fixture
async def lab(node: RunningNode) -> AsyncIterator[AttackHarness]:
    async with AsyncClient([node.url]) as client:
        new_lab, app = AttackHarness(client, node.root), web.Application()
        app.router.add_route("*", "/{path:.*}", new_lab.handle_request)
        body = encode({"value": SECRET, "hosts": ["127.0.0.1", "*.example.com"]})
        await client.request("PUT", "/v1/secrets/KEY", dict, body=body)
        async with TestServer(app) as server:
            new_lab.url = f"http://127.0.0.1:{server.port}"
            yield new_lab


async def test_an_invalid_or_foreign_host_is_refused_at_submit(lab: AttackHarness) -> None:
    for source, reason in (
        (
            {"plugin": "redis", "url": "redis://127.0.0.2\0.example.com/0", "password": SECRET_REFERENCE, "keys": "*"},
            "valid host",
        ),
        ({"plugin": "sql", "url": "postgresql://ann@127.0.0.2\0.example.com/a", "table": "t"}, "valid host"),
        (
            {"plugin": "http", "url": lab.url, "headers": {"Host": "example.net", "X-Key": SECRET_REFERENCE}},
            "not to example.net",
        ),
    ):
        with pytest.raises(ProblemError) as refused:
            await lab.run(source)
        assert reason in str(refused.value.problem.errors)


@pytest.mark.costly
@pytest.mark.parametrize("params", [{"status": 400}, {"status": 200}, {"status": 500, "charset": "utf-16"}], ids=str)
async def test_an_expression_never_sees_a_secret_that_the_server_repeats(
    lab: AttackHarness, params: dict[str, Any]
) -> None:
    _, (record,) = await lab.run({
        "plugin": "http", "url": f"{lab.url}/echo", "params": {"key": SECRET_REFERENCE, **params},
        "response_actions": [{"status": params["status"], "action": "accept"}],
        "records": "{reversed: reverse(join('|', values(@)))}",
    })  # fmt: skip
    texts = record["reversed"][::-1].split("|")
    assert len(texts) == len(ENCODINGS)
    assert all("***" in text and len(text) < 16 for text in texts), texts
    assert "kP" not in record["reversed"][::-1]


@pytest.mark.costly
async def test_a_token_that_was_obtained_with_a_bound_secret_is_masked_too(lab: AttackHarness) -> None:
    auth = {"type": "oauth2", "token_url": f"{lab.url}/token", "client_secret": SECRET_REFERENCE}
    _, (record,) = await lab.run(
        {"plugin": "http", "url": f"{lab.url}/echo?", "params": {"key": "{token}"}, "auth": auth}
    )
    assert record["plain"] == "***"


@pytest.mark.costly
async def test_a_token_cannot_be_cut_out_of_a_quoted_secret(lab: AttackHarness) -> None:
    auth = {
        "type": "login",
        "url": f"{lab.url}/echo",
        "headers": {"X-Key": SECRET_REFERENCE},
        "token_path": "reverse(url)",
    }
    source = {"plugin": "http", "url": f"{lab.url}/echo", "params": {"key": "{token}"}, "auth": auth}
    _, (record,) = await lab.run(source)
    assert record["plain"] == "***"
    assert [key for key in lab.keys if "7qZ" in key] == []


@pytest.mark.costly
async def test_a_secret_is_no_user_name_just_because_auth_says_so(lab: AttackHarness) -> None:
    source = {"plugin": "http", "url": f"{lab.url}/echo", "params": {"key": SECRET_REFERENCE}}
    _, (record,) = await lab.run(source | {"auth": {"type": "basic", "user": SECRET_REFERENCE}})
    assert record["plain"] == "***"


@pytest.mark.costly
async def test_pages_and_files_do_not_repeat_a_secret(lab: AttackHarness) -> None:
    headers = {"X-Key": SECRET_REFERENCE}
    crawl = {"plugin": "crawl", "urls": [f"{lab.url}/page.html"], "fields": {"h": "h1"}, "robots": False}
    _, (record,) = await lab.run(crawl | {"headers": headers})
    assert record["h"] == "***"
    task, records = await lab.run({"plugin": "lines", "path": f"{lab.url}/echo", "headers": headers})
    assert (task.state, records) == ("failed", [])
    assert "contains a secret" in str(task.reason)


@pytest.mark.costly
async def test_links_to_the_next_page_may_repeat_the_secret(lab: AttackHarness) -> None:
    source = {"plugin": "http", "url": f"{lab.url}/pages", "params": {"key": SECRET_REFERENCE}}
    _, records = await lab.run(source | {"records": "items", "next": "next"})
    assert records == [{"page": 0}, {"page": 1}, {"page": 2}]


@pytest.mark.parametrize(("host", "reason"), [("localhost", "may not go there"), ("0x7f.1", "valid host")])
async def test_a_redirect_takes_no_bound_secret_to_another_host(lab: AttackHarness, host: str, reason: str) -> None:
    task, _ = await lab.run(
        {"plugin": "http", "url": f"{lab.url}/moved", "params": {"key": SECRET_REFERENCE, "to": host}}
    )
    assert reason in str(task.reason)
    assert set(lab.hosts) == {lab.url.removeprefix("http://")}


@pytest.mark.costly
async def test_a_download_ends_at_the_limit_of_the_node_or_of_the_tenant(lab: AttackHarness) -> None:
    policy = encode({"storage": "1MiB", "networks": ["127.0.0.1/32"]})
    await lab.client.request("POST", "/v1/tenants/small", dict, body=policy)
    for tenant, kib, limit in (("default", 2048, None), ("default", 4097, 4 << 20), ("small", 2048, 1 << 20)):
        source = {"plugin": "jsonl", "path": f"{lab.url}/large.jsonl?kib={kib}"}
        task, _ = await lab.run(source, tenant=tenant, sink={"plugin": "discard"})
        assert task.state == ("failed" if limit else "succeeded")
        assert limit is None or f"more than {limit:,} bytes" in str(task.reason)


async def test_size_options_have_upper_bounds(lab: AttackHarness) -> None:
    for source in (
        {"plugin": "bench", "records": 1, "record_bytes": 1 << 40},
        {"plugin": "feed", "url": lab.url, "max_bytes": 1 << 40},
        {"plugin": "crawl", "urls": [lab.url], "max_bytes": 1 << 40},
    ):
        with pytest.raises(ProblemError) as refused:
            await lab.run(source)
        assert refused.value.problem.errors[0].pointer.endswith("_bytes")


@pytest.mark.slow
async def test_a_compressed_file_cannot_fill_the_folder_of_a_tenant(lab: AttackHarness) -> None:
    await lab.client.request("POST", "/v1/tenants/bomb", dict, body=encode({"storage": "1MiB"}))
    folder = lab.root / "tenants" / "bomb"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "a.jsonl.gz").write_bytes(gzip.compress((b'{"a":"' + b"x" * 99_991 + b'"}\n') * 100) * 11)
    source, sink = {"plugin": "jsonl", "path": "a.jsonl.gz"}, {"plugin": "jsonl", "path": "out"}
    task = await lab.client.submit_task({"tenant": "bomb", "source": source, "sink": sink, "limits": {"shards": 1}})
    async with asyncio.timeout(HANG_TIMEOUT):
        while "quota" not in str(await lab.client.request("GET", f"/v1/tasks/{task.id}/shards", list)):
            assert (await lab.client.get_task(task.id)).state != "succeeded"
            await asyncio.sleep(0.1)
    assert sum(file.stat().st_size for file in folder.rglob("*")) < 100_000_000
