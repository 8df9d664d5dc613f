"""A server that a task may reach must not lead it to a server that it may not reach."""

import asyncio
import contextlib
import gc

import pytest
from aiohttp import web
from msgspec.structs import replace

from collect_node.plugin import CollectError, Permanent
from collect_node.plugin.testing import make_context
from plugins.files.stores.bucket import S3, BucketFiles
from plugins.mongodb.source import MongoSource
from tests.plugins.http_server import respond_with, serve_api


async def test_a_bucket_cannot_redirect_to_another_server() -> None:
    async with serve_api() as store, serve_api() as inner:
        inner.handler = respond_with(lambda: web.Response(text="private"))
        store.handler = respond_with(lambda: web.Response(status=307, headers={"Location": inner.build_url()}))
        files = BucketFiles("s3://b/x.csv", S3(endpoint=store.build_url("", "localhost")))
        with contextlib.suppress(CollectError):
            await asyncio.to_thread(files.list_files)
        assert store.requests
        assert not inner.requests


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
async def test_a_task_does_not_get_the_store_of_the_backup(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serve_api() as store, serve_api() as backup:
        store.handler = backup.handler = respond_with(lambda: web.Response(status=403))
        monkeypatch.setenv(variable, backup.build_url(""))
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "node")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "key")
        with pytest.raises(Permanent):
            await asyncio.to_thread(BucketFiles("s3://b/x.csv", S3(endpoint=store.build_url(""))).list_files)
        assert not backup.requests
        assert "Authorization" not in store.requests[0].headers
        assert store.requests[0].headers["Host"] == f"127.0.0.1:{store.server.port}"


class OnlyLocalhost:
    async def check_host(self, host: str, _port: int, /) -> list[str]:
        if host != "localhost":
            raise Permanent(f"{host} is refused", code="network")
        return ["127.0.0.1"]


@pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
async def test_the_members_that_a_replica_set_names_are_checked(mongodb: str) -> None:
    options = MongoSource.Options(url=mongodb.replace("127.0.0.1", "localhost") + "/shop", collection="a")
    source = MongoSource()
    await source.initialize(replace(make_context(options), network=OnlyLocalhost()))
    try:
        with pytest.raises(Permanent, match=r"127\.0\.0\.1 is refused"):
            await source.check_connection()
    finally:
        await source.shutdown()
    gc.collect()  # the driver may forget a socket, which must not fail a later test
