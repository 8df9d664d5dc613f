"""Attacks on what a process keeps between jobs. Real jobs ask a real server, whose log is the judge."""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from collect_node.schema.access import TenantPolicy
from collect_node.schema.connections import ConnectionSpec
from node.core.protocol.jobs import JobReport
from node.execution.host import prepared, secrets
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import Sandboxes
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.execution.pipeline.mask_keys import KeyBinding, bind_run_keys, list_bindings
from node.job_catalog import handle_job
from node.spec.connections import bind_table, build_connection
from plugins.catalog.registry import Registry
from plugins.http.session import SessionPool
from plugins.http.source import HttpSource
from plugins.shared.network.net import NetworkRules
from tests.node.execution.conftest import job

pytestmark = pytest.mark.core

POLICY = TenantPolicy(networks=("127.0.0.0/8",), secrets=("KEY",))
TICK = 0.02
"""Seconds; longer than a tick of the file system's clock."""
isolates = pytest.mark.skipif(sys.platform != "linux", reason="only Linux isolates tenants")


@dataclass
class Worker:
    """`tokens`: the header Authorization of each request. `node`: the secrets as another process changes them."""

    host: PluginHost
    node: Secrets
    url: str
    tokens: list[str]

    def connect(self, token: str, tenant: str = "default", path: str = "") -> dict[str, Any]:
        """Store the connection "api", and return a source that uses it."""
        spec = ConnectionSpec(url=self.url + path, password=token)
        connection = build_connection("api", tenant, spec, Registry.from_entry_points(), granted=tenant == "default")
        self.node.put(f"api@{tenant}", msgspec.json.encode(connection).decode(), None)
        return bind_table({"plugin": "http", "connection": "api", "url": "items"}, connection.info, HttpSource)

    def use_secret(self, url: str = "") -> dict[str, Any]:
        return {"plugin": "http", "url": url or f"{self.url}items", "headers": {"Authorization": {"secret": "KEY"}}}

    def load_plugins(self, source: dict[str, Any], *transforms: dict[str, Any], **fields: Any) -> JobPlugins:
        spec = {"isolated": "policy" in fields, "transform": list(transforms)}
        return JobPlugins(job(source, {"plugin": "discard"}, kind="solo", spec=spec, **fields), self.host)

    async def run(self, source: dict[str, Any], *transforms: dict[str, Any], **fields: Any) -> JobReport:
        await asyncio.sleep(TICK)  # a file is cached only once it has settled
        reports: list[JobReport] = []
        await JobRun(self.load_plugins(source, *transforms, **fields), self.host, reports.append).run(handle_job)
        return reports[-1]

    async def fail(self, source: dict[str, Any], *transforms: dict[str, Any], **fields: Any) -> str:
        report = await self.run(source, *transforms, **fields)
        assert report.state == "failed"
        return report.error


@pytest.fixture
async def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Worker]:
    monkeypatch.setattr(secrets, "SETTLE_SECONDS", TICK / 2)
    tokens: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        tokens.append(request.headers["Authorization"])
        if "refuse" in request.query:
            return web.Response(status=400, text=f"not with {tokens[-1].removeprefix('Bearer ')}")
        return web.json_response([{"id": 1, "email": "a@example.org"}])

    app = web.Application()
    app.router.add_get("/{path:.*}", answer)
    roots = FolderRoots({"default": tmp_path / "files"})
    rules = NetworkRules(allow=["127.0.0.0/8"])
    sandboxes = Sandboxes(roots, rules)
    sessions = SessionPool(rules)
    host = PluginHost(
        registry=Registry.from_entry_points(),
        roots=roots,
        secrets=Secrets(tmp_path / "secrets", {}),
        metrics=PluginCounters().get_metrics,
        log=lambda *_, **__: None,
        http=sessions.get_session,
        network=rules,
        sandboxes=sandboxes,
    )
    async with TestServer(app) as server:
        yield Worker(host, Secrets(tmp_path / "secrets", {}), str(server.make_url("/")), tokens)
        await sandboxes.close()
        await sessions.close()


async def test_a_changed_connection_reaches_the_next_job(worker: Worker) -> None:
    source = worker.connect("first-token")
    await worker.run(source)
    await worker.run(source)
    worker.connect("other-token")
    await worker.run(source)

    worker.connect("other-token", path="v2/")
    assert worker.load_plugins(source).prepare_source()[1].options.url == f"{worker.url}v2/items"
    worker.node.delete("api@default")
    assert "does not have the connection" in await worker.fail(source)
    assert worker.tokens == ["Bearer first-token"] * 2 + ["Bearer other-token"]


async def test_each_job_masks_the_token_of_its_connection(worker: Worker) -> None:
    source = worker.connect("first-token") | {"params": {"refuse": 1}}
    for _ in range(2):
        assert "not with ***" in await worker.fail(source)
        plugins = worker.load_plugins(source)
        plugins.prepare_source()
        assert plugins.notices.mask_text("a first-token") == "a ***"


async def test_a_secret_that_is_overwritten_in_place_is_read_again(worker: Worker, tmp_path: Path) -> None:
    path = tmp_path / "secrets/KEY"
    worker.node.put("KEY", "value-1", None)
    await worker.run(worker.use_secret())

    before = path.stat()
    path.write_text("value-2")
    if sys.platform != "win32":  # there, only this time tells of a change
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    await worker.run(worker.use_secret())
    assert worker.tokens == ["value-1", "value-2"]


def test_a_file_is_not_cached_while_its_timestamp_may_repeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Secrets(tmp_path, {})
    store.put("KEY", "value-1", None)
    status = (tmp_path / "KEY").stat()
    with monkeypatch.context() as patch:  # a file system whose clock stands still
        patch.setattr(os, "stat", lambda *_, **__: status)
        patch.setattr(time, "time", lambda: status.st_mtime + 1)
        assert store.get("KEY") == "value-1"
        (tmp_path / "KEY").write_text("value-2")
        assert store.get("KEY") == "value-2"


async def test_the_hosts_of_a_secret_bind_each_job(worker: Worker, tmp_path: Path) -> None:
    worker.node.put("KEY", "value-1", ["127.0.0.1"])
    assert (await worker.run(worker.use_secret())).state == "done"
    assert "not to localhost" in await worker.fail(worker.use_secret(worker.url.replace("127.0.0.1", "localhost")))

    (tmp_path / "secrets/KEY.hosts").write_text("example.org")
    assert "not to 127.0.0.1" in await worker.fail(worker.use_secret())
    assert worker.tokens == ["value-1"]


@isolates
async def test_a_withdrawn_right_stops_the_next_job(worker: Worker) -> None:
    worker.node.put("KEY", "value-1", None)
    connected = worker.connect("first-token", "acme")
    for source in (worker.use_secret(), connected):
        assert (await worker.run(source, tenant="acme", policy=POLICY)).state == "done"
        assert "loopback" in await worker.fail(source, tenant="acme", policy=TenantPolicy(secrets=POLICY.secrets))

    without_secret = TenantPolicy(networks=POLICY.networks)
    assert "may not use the secret" in await worker.fail(worker.use_secret(), tenant="acme", policy=without_secret)
    assert len(worker.tokens) == 2


@isolates
async def test_tenants_with_equal_tasks_have_their_own_connections(worker: Worker) -> None:
    source = worker.connect("token-of-a", "a")
    assert worker.connect("token-of-b", "b") == source
    for tenant in "abab":
        await worker.run(source, tenant=tenant, policy=POLICY)
    assert "does not have the connection" in await worker.fail(source, tenant="c", policy=POLICY)
    assert worker.tokens == ["Bearer token-of-a", "Bearer token-of-b"] * 2


async def test_each_job_binds_the_names_of_its_own_transforms(worker: Worker) -> None:
    source = worker.connect("first-token")
    for _ in range(2):
        report = await worker.run(source, {"plugin": "fields", "drop": ["email"]})
        assert report.counts.names
        assert report.counts.names.bound == {"": ["email"]}
        assert "did you mean 'email'" in await worker.fail(source, {"plugin": "fields", "drop": ["emial"]})


async def test_each_job_has_its_own_clock(worker: Worker) -> None:
    source = worker.connect("first-token")
    recent = {"plugin": "fields", "where": "id = 1 AND year(now()) > 2000"}
    reports = [await worker.run(source, recent, load_ms=load_ms) for load_ms in (2 * 10**12, 1000)]
    assert [report.counts.written for report in reports] == [1, 0]


async def test_a_plugin_cannot_change_the_options_of_the_next_job(worker: Worker) -> None:
    source = worker.connect("first-token")
    context = worker.load_plugins(source).prepare_source()[1]
    context.options.headers["Authorization"] = "changed"
    await worker.run(source)
    assert worker.tokens == ["Bearer first-token"]


async def test_the_least_recently_used_part_is_dropped(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prepared, "MAX_PARTS", 2)
    spec = worker.load_plugins(worker.use_secret()).info.spec
    parts = prepared.PreparedParts()
    a, b, second_a, _, third_a, second_b = (
        parts.ensure_names(tenant, spec, worker.host.registry) for tenant in "abacab"
    )
    assert a is second_a is third_a
    assert len({a, b, second_b}) == 3


async def test_the_small_tasks_of_a_tenant_share_the_check_value_of_a_mask_key(worker: Worker) -> None:
    def bind_key(task: str, tenant: str, secret: str) -> KeyBinding:
        mask = {"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": secret}}
        job = worker.load_plugins(worker.use_secret(), mask, tenant=tenant).info.job
        plugins = JobPlugins(replace(job, key=replace(job.key, task=task)), worker.host)
        bind_run_keys(plugins)
        [binding] = list_bindings(plugins, "")
        return binding

    for secret in ("KEY", "OTHER"):
        worker.node.put(secret, "first-key", None)
    first = bind_key("first", "a", "KEY")
    assert bind_key("second", "a", "KEY") == first
    assert len({first.salt, bind_key("third", "b", "KEY").salt, bind_key("fourth", "a", "OTHER").salt}) == 3

    worker.node.put("KEY", "rotated-key", None)
    rotated = bind_key("fifth", "a", "KEY")
    assert rotated.has_key("rotated-key")
    assert not first.has_key("rotated-key")
