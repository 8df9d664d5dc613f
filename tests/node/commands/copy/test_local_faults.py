"""The errors of real plugins that may lie with the host, and those that another host would have too."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node._plugin.local_faults import may_be_local
from collect_node.plugin import Permanent, Retryable
from plugins.catalog.registry import Registry
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.node.commands.copy.conftest import read_result

CLOSED = "127.0.0.1:1"


def assert_verdict(source: dict[str, Any] | None, *, is_local: bool, **more: Any) -> None:
    Path("in.jsonl").write_text('{"id": 1}\n')
    task = {"source": source or {"plugin": "jsonl", "path": "in.jsonl"}, "sink": {"plugin": "jsonl", "path": "out"}}
    Path("task.json").write_text(json.dumps(task | {"retry": {"attempts": 1}} | more))
    error = read_result("task.json", code=1).error
    assert error is not None
    assert error.fault is not None, error
    assert error.fault.may_be_local == is_local, error


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        {"plugin": "sql", "url": f"mysql://ann@{CLOSED}/shop", "table": "t"},
        {"plugin": "sql", "url": "postgresql://ann@nowhere.invalid/shop", "table": "t"},
        {"plugin": "mongodb", "url": f"mongodb://{CLOSED}/shop", "collection": "t"},
        {"plugin": "clickhouse", "url": f"clickhouse://{CLOSED}/shop", "table": "t"},
        {"plugin": "redis-list", "url": f"redis://{CLOSED}", "key": "t"},
        {"plugin": "rabbitmq", "url": f"amqp://{CLOSED}/", "queue": "t"},
        {"plugin": "kafka", "url": f"kafka://{CLOSED}", "topic": "t"},
        {"plugin": "http", "url": f"http://{CLOSED}/"},
        {"plugin": "crawl", "urls": [f"http://{CLOSED}/"]},
        {"plugin": "csv", "path": f"http://{CLOSED}/t.csv"},
        {"plugin": "jsonl", "path": "s3://bucket/*.jsonl", "s3": {"endpoint": f"http://{CLOSED}"}},
    ],
    ids=lambda source: source["plugin"],
)
def test_no_connection(source: dict[str, Any]) -> None:
    is_queue = source["plugin"] in ("redis-list", "rabbitmq", "kafka")
    assert_verdict(source, is_local=True, mode="incremental" if is_queue else "full")


@pytest.mark.parametrize(
    ("status", "body", "is_local"),
    [(403, "Forbidden", True), (403, "Invalid API key", False), (401, "", False), (500, "connection refused", False)],
)
async def test_answers_of_an_api(status: int, body: str, *, is_local: bool) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=body)

    async with RawTestServer(answer) as server:
        await asyncio.to_thread(assert_verdict, {"plugin": "http", "url": str(server.make_url("/"))}, is_local=is_local)


async def test_a_rule_makes_a_403_final() -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(status=403, text="Forbidden")

    rules = [{"status": 403, "action": "fail"}]
    async with RawTestServer(answer) as server:
        source = {"plugin": "http", "url": str(server.make_url("/")), "response_actions": rules}
        await asyncio.to_thread(assert_verdict, source, is_local=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "is_local"),
    [
        ("import absent_library", True),
        (f"import urllib.request; urllib.request.urlopen('http://{CLOSED}')", True),
        ("int('seven')", False),
    ],
)
def test_errors_of_a_function(statement: str, *, is_local: bool) -> None:
    Path("inside.py").write_text(f"def read():\n    {statement}\n    yield {{}}\n")
    assert_verdict({"plugin": "python", "function": "inside.py:read"}, is_local=is_local)
    Path("above.py").write_text(f"{statement}\ndef change(row):\n    return row\n")
    assert_verdict(None, is_local=is_local, transform=[{"plugin": "python", "function": "above.py:change"}])


def test_a_missing_extra_and_a_wrong_option(monkeypatch: pytest.MonkeyPatch) -> None:
    options = Registry.from_entry_points().get_source("feed").Options
    with pytest.raises(OptionErrors) as wrong:
        decode_options(options, {"url": 7})
    assert not may_be_local(wrong.value)

    monkeypatch.setattr("collect_node._plugin.options._is_installed", lambda _: False)
    with pytest.raises(OptionErrors) as missing:
        decode_options(options, {"url": "https://example.org/feed"})
    assert may_be_local(missing.value)


@pytest.mark.parametrize(
    ("error", "is_local"),
    [
        (Retryable("it is down"), True),
        (Retryable("slow down", give_up_after=60), False),
        (Permanent("wrong password", code="credentials"), False),
    ],
)
def test_the_cause_decides_only_if_the_plugin_says_nothing(error: Exception, *, is_local: bool) -> None:
    error.__context__ = ConnectionRefusedError()
    assert may_be_local(error) == is_local
