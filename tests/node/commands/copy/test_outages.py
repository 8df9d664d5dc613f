"""Change streams and queues while a server is out of reach."""

import asyncio
import json
import uuid
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from redis import Redis
from yarl import URL

from node.commands.copy.starter import _has_other_settings
from node.spec.edits import apply_spec_changes
from node.spec.effective import decode_spec
from state.merge import DEFAULT_DESIRED
from tests.node.commands.copy.conftest import read_result
from tests.node.core.harness import make_spec
from tests.node.execution.pipeline.real_jobs import RealTask
from tests.support.following import FAST_RETRIES, LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql
from tests.support.relay import Relay


def interrupt_server(relay: Relay, loop: asyncio.AbstractEventLoop) -> None:
    """Refuse more connections than a copy has attempts."""
    loop.call_soon_threadsafe(relay.cut)
    wait_for(lambda: relay.refused > 25)
    relay.open = True


@pytest.mark.core
async def test_a_follower_outlasts_an_outage_of_each_end_and_names_it(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, "CREATE TABLE tags (name text PRIMARY KEY)")
    mirror = create_database(postgresql_logical)
    loop = asyncio.get_running_loop()

    def follow_through_outages() -> None:
        with follow_source(source.url, sink.url, *FAST_RETRIES):
            for role, relay in (("source", source), ("sink", sink)):
                offset = len(LOG.read_text())
                interrupt_server(relay, loop)
                run_psql(shop, f"INSERT INTO tags VALUES ('{role}')")
                wait_for(lambda: run_psql(mirror, "TABLE tags ORDER BY 1") == run_psql(shop, "TABLE tags ORDER BY 1"))
                assert f"retrying: {role}" in LOG.read_text()[offset:]
            assert f"sink: cannot connect to the server {URL(source.url).host_port_subcomponent}" not in LOG.read_text()
        assert "must load all tables again; to avoid that, add --keep-slot" in LOG.read_text()

    async with Relay(shop) as source, Relay(mirror) as sink:
        await asyncio.to_thread(follow_through_outages)


async def test_attempts_at_a_webhook_that_is_down_add_up(postgresql_logical: str, tmp_path: Path) -> None:
    shop = create_database(postgresql_logical, "CREATE TABLE tags (name text PRIMARY KEY); INSERT INTO tags VALUES (1)")
    source = {"plugin": "postgresql-changes", "url": shop, "temporary_slot": True}

    async def refuse_records(_: web.BaseRequest) -> web.Response:
        return web.Response(status=500)

    async with RawTestServer(refuse_records) as server:
        sink = {"plugin": "http", "url": str(server.make_url("/"))}
        file = tmp_path / "task.json"
        file.write_text(json.dumps({"source": source, "sink": sink, "mode": "incremental"}))
        result = await asyncio.to_thread(read_result, str(file), *FAST_RETRIES, code=1)
    assert result.error is not None
    assert result.error.code == "http-500"


@pytest.mark.core
async def test_an_idle_queue_has_a_checkpoint_when_its_outage_begins(redis: str, tmp_path: Path) -> None:
    key = uuid.uuid4().hex
    async with Relay(redis) as relay:
        source = {"plugin": "redis-list", "url": relay.url, "key": key, "idle_timeout": "never"}
        task = RealTask(tmp_path, source=source, sink=[{"plugin": "jsonl", "path": "out"}], mode="incremental")
        attempt = asyncio.create_task(task.run_shard())
        with Redis.from_url(redis) as client:
            await asyncio.to_thread(wait_for, lambda: "blmove" in str(client.client_list()))
        relay.cut()
        report = await attempt
    assert (report.code, report.retryable) == ("unreachable", True)
    assert report.position is not None


@pytest.mark.parametrize(("attempts", "idle_timeout", "is_edit"), [(5, 1, False), (4, 1, True), (5, "never", True)])
def test_only_a_follower_drops_the_attempts_of_version_3(attempts: int, idle_timeout: object, *, is_edit: bool) -> None:
    source = {"plugin": "solo", "idle_timeout": idle_timeout}
    stored = apply_spec_changes(make_spec(source=source, retry={"attempts": attempts}), DEFAULT_DESIRED)
    assert _has_other_settings(stored, decode_spec(make_spec(source=source))) == is_edit
