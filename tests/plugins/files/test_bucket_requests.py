"""Where requests name their bucket, and which answers are retried. A mock on loopback is the store or the proxy."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import test_utils, web
from msgspec.structs import replace

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.testing import make_context
from plugins.delta.plugin import DeltaSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.stores.address import open_store, resolve_access
from plugins.files.stores.bucket import build_storage_options, check_network
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, decode_options

OBJECT_HEADERS = {"ETag": "1", "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}


class MockStore:
    """`urls`: the host and the path of each request. `failures`: the status and the code of the next answers."""

    def __init__(self) -> None:
        self.url = ""
        self.urls: list[str] = []
        self.failures: list[tuple[int, str]] = []

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.urls.append(request.headers["Host"] + request.path)
        if self.failures:
            status, code = self.failures.pop(0)
            return web.Response(status=status, text=f"<Error><Code>{code}</Code><Message>no</Message></Error>")
        return web.Response(body=b"data", headers=OBJECT_HEADERS)

    async def read_object(self, *, has_proxy: bool = True, **s3: Any) -> bytes | None:
        """Read `s3://lake-125/in/x`. With the mock as its proxy, no other host is looked up or contacted."""
        options = decode_options(JsonlSource.Options, {"path": "s3://lake-125/in", "s3": s3})
        network = NetworkRules(allow=["127.0.0.0/8", "::1"], proxy=self.url if has_proxy else "")
        store = await open_store(replace(make_context(options), network=network), options.path)
        return await asyncio.to_thread(store.read_file, "x")


@pytest.fixture
async def store() -> AsyncIterator[MockStore]:
    mock = MockStore()
    async with test_utils.RawTestServer(mock.answer) as server:
        mock.url = str(server.make_url("")).rstrip("/")
        yield mock


@pytest.mark.parametrize(
    ("host", "style", "expected"),
    [
        ("oss-cn-hangzhou.aliyuncs.com", "auto", "lake-125.{}"),
        ("s3.oss-cn-hangzhou-internal.aliyuncs.com", "auto", "lake-125.{}"),
        ("cos.ap-beijing.myqcloud.com", "auto", "lake-125.{}"),
        ("lake-125.cos.ap-beijing.myqcloud.com", "auto", "{}"),
        ("cos.ap-beijing.myqcloud.com", "path", "{}/lake-125"),
        ("store.invalid", "auto", "{}/lake-125"),
        ("store.invalid:9000", "virtual", "lake-125.{}"),
    ],
)
async def test_the_bucket_is_named_where_the_store_wants_it(
    store: MockStore, monkeypatch: pytest.MonkeyPatch, host: str, style: str, expected: str
) -> None:
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")  # it is meant for the node's backup
    assert await store.read_object(endpoint=f"http://{host}/", addressing_style=style) == b"data"
    assert store.urls == [f"{expected.format(host)}/in/x"]


async def test_a_store_without_tls_needs_no_dns_record_for_the_bucket(store: MockStore) -> None:
    endpoint = store.url.replace("127.0.0.1", "localhost")
    assert await store.read_object(has_proxy=False, endpoint=endpoint, addressing_style="virtual") == b"data"
    assert store.urls == [f"lake-125.{endpoint.removeprefix('http://')}/in/x"]


async def test_the_network_rules_judge_the_host_of_the_bucket() -> None:
    class RefusingRules:
        async def check_host(self, host: str, _port: int, /) -> list[str]:
            raise Permanent(host, code="network")

    s3 = {"endpoint": "https://store.invalid", "addressing_style": "virtual"}
    options = decode_options(JsonlSource.Options, {"path": "s3://lake/in", "s3": s3})
    with pytest.raises(Permanent, match=r"^lake\.store\.invalid$"):
        await check_network(replace(make_context(options), network=RefusingRules()), resolve_access(options))


@pytest.mark.costly
async def test_a_delta_table_is_read_in_the_same_style(store: MockStore) -> None:
    from deltalake import DeltaTable
    from deltalake.exceptions import DeltaError

    s3 = {"endpoint": "http://store.invalid", "addressing_style": "virtual"}
    access = resolve_access(decode_options(DeltaSource.Options, {"path": "s3://lake/t", "s3": s3}))
    store.failures = [(403, "AccessDenied")] * 10
    with contextlib.suppress(OSError, DeltaError):
        await asyncio.to_thread(DeltaTable, "s3://lake/t", storage_options=build_storage_options(access, store.url))
    assert store.urls[0] == "lake.store.invalid/t/_delta_log/_last_checkpoint"


@pytest.mark.parametrize(
    ("path", "endpoint"), [("s3://tenant:lake/x", "http://store.invalid"), ("s3://lake/x", "http://127.0.0.1:9000")]
)
def test_a_bucket_without_a_host_name_is_refused(path: str, endpoint: str) -> None:
    with pytest.raises(OptionErrors, match=r"cannot (be a part of a host name|name a bucket)"):
        decode_options(JsonlSource.Options, {"path": path, "s3": {"endpoint": endpoint, "addressing_style": "virtual"}})


async def test_a_store_that_refuses_the_path_style_names_the_option(store: MockStore) -> None:
    store.failures = [(403, "SecondLevelDomainForbidden")]
    with pytest.raises(Permanent, match='set addressing_style = "virtual"'):
        await store.read_object(endpoint="http://store.invalid")


@pytest.mark.parametrize("status", [408, 429])
async def test_a_busy_store_is_asked_again(store: MockStore, status: int) -> None:
    store.failures = [(status, "SlowDown")]
    assert await store.read_object(endpoint="http://store.invalid") == b"data"

    store.failures = [(status, "SlowDown")] * 100
    with pytest.raises(Retryable, match=f"answers {status}"):
        await store.read_object(endpoint="http://store.invalid")
