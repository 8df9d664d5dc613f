"""Sources without a schema, and sources with a single shard, notice wrong and changed names too."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from collect_node import AsyncClient, RunFailed
from collect_node.plugin import CollectContext, InvalidOption, Permanent
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.http.options import HttpOptions
from plugins.http.sink import WebhookOptions
from plugins.sqlalchemy.source import SqlAlchemySource, SqlAlchemySourceOptions
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.sample_data import make_request


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with contextlib.closing(RunningNode(tmp_path, settings={"network.allow": "127.0.0.1"})) as started:
        started.run(wait_until_ready(started.app))
        yield started


def test_only_a_sink_has_the_stream_in_its_url() -> None:
    WebhookOptions(url="https://example.org/{stream}")
    with pytest.raises(InvalidOption, match="is not a placeholder"):
        HttpOptions(url="https://example.org/{stream}")


@pytest.mark.costly
async def test_a_misspelt_cursor_of_an_api_gets_the_nearest_name(node: RunningNode) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response([{"id": 1, "updated": 5}])

    async with test_utils.RawTestServer(answer) as server, AsyncClient(node.url) as client:
        source = {"plugin": "http", "url": str(server.make_url("/")), "params": {"since": "{since}"}}
        task = {"mode": "incremental", "incremental": {"field": "updatd"}, "retry": {"attempts": 1}}
        with pytest.raises(RunFailed, match="did you mean 'updated'"):
            await client.run({"name": "api", "source": source, "sink": {"plugin": "discard"}, **task})


async def test_sqlalchemy_notices_a_column_that_is_renamed_during_a_run(tmp_path: Path) -> None:
    source = SqlAlchemySource()
    options = SqlAlchemySourceOptions(url="sqlite+pysqlite:///shop.db", table="t")
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        db.execute("CREATE TABLE t (id integer PRIMARY KEY, email text)")
        await source.initialize(make_context(options, roots=FolderRoots(tmp_path)))
        (shard,) = await source.plan(request := make_request())
        db.execute("ALTER TABLE t RENAME email TO mail")
    with pytest.raises(Permanent, match="a column was renamed"):
        await anext(source.collect(CollectContext(request=request, shard=shard)))
    await source.shutdown()
