"""What a real node makes of one small response: a row, an envelope, an error message, a receipt or a file.

SQLite's own client reads the result, and the server counts the requests.
"""

import contextlib
import json
import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import Run
from tests.integration.repeated_runs import Job, run_sqlite
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.http_server import FakeApi, respond_with, serve_api
from tests.support.remote_files import make_file_handler

pytestmark = [pytest.mark.core, pytest.mark.slow]
EXPIRED = {"code": 401, "message": "Session expired"}


class Trial:
    """One task, with the server that it reads and the table that it writes."""

    def __init__(self, job: Job, api: FakeApi) -> None:
        self.job = job
        self.api = api
        self.url = api.build_url("/things")
        self.sink = {"plugin": "sql", "path": f"{job.name}.db", "table": "t"}

    async def store(
        self, document: Any, sink: dict[str, Any], source: dict[str, Any] | None = None, **more: Any
    ) -> Run:
        self.api.handler = respond_with(lambda: web.Response(text=json.dumps(document) + "\n"))
        source = {"plugin": "http"} | (source or {})
        address = {"url" if source["plugin"] == "http" else "path": self.url}
        return await self.job.submit(source | address, self.sink | sink, **more)

    def select(self, column: str = "1") -> list[Any]:
        with contextlib.suppress(sqlite3.OperationalError):  # there is no table
            return run_sqlite(self.job.root / self.sink["path"], f"SELECT {column} FROM t ORDER BY 1")
        return []


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("node")


@pytest.fixture(scope="module")
def node(root: Path) -> Iterator[RunningNode]:
    settings = {"network.allow": "127.0.0.1", "resources.workers": "1"}
    with contextlib.closing(RunningNode(root, settings=settings)) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.fixture
async def trial(node: RunningNode, root: Path) -> AsyncIterator[Trial]:
    async with AsyncClient([node.url]) as client, serve_api() as api:
        yield Trial(Job(client, root, f"t{uuid.uuid4().hex}"), api)


# ---- error messages


@pytest.mark.parametrize(
    ("document", "source"),
    [
        (EXPIRED, {}),
        (EXPIRED, {"records": "@"}),
        (EXPIRED, {"plugin": "json"}),
        (EXPIRED, {"plugin": "csv"}),
        (EXPIRED | {"data": None, "timestamp": 1700000000}, {}),
        ({"ok": False, "error": "invalid_auth"}, {}),
        ({"errcode": 40001, "errmsg": "bad ticket"}, {}),
        ({"error": {"code": 7, "message": "No"}, "request_id": "r1"}, {}),
        ({"ok": False, "error": "missing_scope", "needed": "a", "provided": "b"}, {}),
        ({"Response": "False", "Error": "Invalid API key!"}, {}),
        ({"error": {"code": "badvalue"}, "servedby": "mw1"}, {}),
        ({"jsonrpc": "2.0", "id": 1, "error": {"code": -32601}}, {}),
        ({"title": "Gone", "status": 410}, {}),
        ({"timestamp": "2024-01-01T10:00:00Z", "status": 500, "error": "Internal Server Error", "path": "/"}, {}),
    ],
)
async def test_an_error_message_is_not_appended(trial: Trial, document: Any, source: dict[str, Any]) -> None:
    run = await trial.store(document, {"mode": "append"}, source)
    assert (run.state, trial.select(), len(trial.api.requests)) == ("failed", [], 1)
    assert "the response is an error message" in str(run.error)


@pytest.mark.parametrize(
    ("document", "source"),
    [
        ([EXPIRED], {}),
        ([EXPIRED], {"plugin": "json"}),
        ({"results": [EXPIRED]}, {}),
        ({"entry": EXPIRED}, {"records": "entry"}),
        (EXPIRED, {"plugin": "jsonl"}),
        (EXPIRED, {"response_actions": [{"status": 200, "action": "accept"}]}),
        (EXPIRED | {"level": "warning"}, {}),
        (EXPIRED | {"timestamp": "2024-01-01T10:00:00Z"}, {}),
        ({"job_id": 7, "success": False, "error": "timeout"}, {}),
        ({"status": "unavailable"}, {}),
        ({"status": "ok", "message": "no errors found"}, {}),
        ({"code": "450", "title": "Invalid carriage"}, {}),
        ({"errors": 3, "type": "daily"}, {}),
    ],
)
async def test_a_record_that_looks_like_an_error_is_appended(trial: Trial, document: Any, source: Any) -> None:
    run = await trial.store(document, {"mode": "append"}, source)
    assert (run.state, trial.select(), list(run.warnings)) == ("succeeded", [1], [])


@pytest.mark.parametrize(
    ("document", "key"),
    [
        ({"jsonrpc": "2.0", "id": 1, "error": {"code": -32601}}, "id"),
        ({"ok": False, "error": "invalid_auth", "timestamp": 1700000000}, "timestamp"),
        (EXPIRED, "code"),
    ],
)
async def test_an_error_message_that_has_the_key_is_no_row(trial: Trial, document: Any, key: str) -> None:
    run = await trial.store(document, {"key": [key]})
    assert (run.state, trial.select()) == ("failed", [])
    assert "the response is an error message" in str(run.error)


async def test_a_record_of_a_failure_is_stored_by_its_key(trial: Trial) -> None:
    run = await trial.store({"id": 7, "success": False, "error": "timeout"}, {"key": ["id"]})
    assert (run.state, trial.select("id")) == ("succeeded", [7])


@pytest.mark.parametrize("plugin", ["http", "json"])
async def test_the_remedy_stores_an_error_message(trial: Trial, plugin: str) -> None:
    run = await trial.store(EXPIRED, {"mode": "append"}, {"plugin": plugin}, expect={"records": 1})
    assert (run.state, trial.select("code")) == ("succeeded", [401])


@pytest.mark.parametrize(("status", "fails"), [("REQUEST_DENIED", True), ("ZERO_RESULTS", False), ("OK", False)])
async def test_an_error_beside_an_empty_list_fails_the_run(trial: Trial, status: str, fails: bool) -> None:
    run = await trial.store({"results": [], "status": status}, {"mode": "append"})
    assert (run.state == "failed", status in str(run.error), run.warnings) == (fails, fails, [])


# ---- rows and envelopes


@pytest.mark.parametrize(
    ("document", "key", "expected"),
    [
        ({"id": 1, "tags": []}, "id", [1]),
        ({"id": 1, "name": "cup", "tags": [{"label": "new"}], "content": None}, "id", [1]),
        ({"id": 1, "pages": 320, "total": 9, "authors": [{"name": "Ada"}], "shop": {"offers": []}}, "id", [1]),
        ({"isbn": 1, "items": [{"shelf": 7}]}, "isbn", [1]),
        ({"id": 1, "has_more": False, "results": [{"id": 2}, {"id": 3}]}, "id", [2, 3]),
        ({"code": 0, "data": [{"code": 2}, {"code": 3}]}, "code", [2, 3]),
        ({"code": 0, "data": []}, "code", []),
        ({"code": 0, "countries": []}, "code", []),
        ({"day": 1, "items": []}, "day", []),
    ],
)
async def test_the_key_shows_what_a_row_is(trial: Trial, document: Any, key: str, expected: list[int]) -> None:
    run = await trial.store(document, {"key": [key]}, expect={"records": 0})
    assert (run.state, trial.select(key), list(run.warnings)) == ("succeeded", expected, [])


async def test_a_key_is_traced_through_added_and_renamed_fields(trial: Trial) -> None:
    rename = [{"plugin": "fields", "rename": {"id": "product"}}]
    source = {"add_fields": {"shop": "north"}}
    run = await trial.store({"id": 1, "tags": []}, {"key": ["shop", "product"]}, source, transform=rename)
    assert (run.state, trial.select("product")) == ("succeeded", [1])


@pytest.mark.parametrize(
    "document",
    [
        {"id": 1, "items": [{"id": 2}]},
        {"id": 1, "status": "ok", "orders": [{"id": 2}]},
        {"id": 1, "name": "March", "results": [{"id": 2}]},
        {"id": 1, "things": []},
        {"id": 1, "entry": [{"resource": {"id": 2}}]},
        {"id": 1, "columns": ["id"], "rows": [[2]]},
    ],
)
async def test_an_envelope_with_the_key_is_no_row(trial: Trial, document: Any) -> None:
    run = await trial.store(document, {"key": ["id"]})
    assert (run.state, trial.select()) == ("failed", [])
    assert "set records" in str(run.error)


@pytest.mark.parametrize("source", [{}, {"records": "@"}])
async def test_a_row_whose_list_has_the_key_too_warns_until_it_is_confirmed(trial: Trial, source: Any) -> None:
    run = await trial.store({"id": 1, "name": "cup", "tags": [{"id": 2}]}, {"key": ["id"]}, source)
    assert (run.state, trial.select("id")) == ("succeeded", [1])
    assert ('records = "tags"' in str(run.warnings)) == (not source)


# ---- callbacks


@pytest.mark.parametrize(
    ("status", "body"),
    [(200, "OK"), (200, ""), (201, "true"), (202, "<html>Thanks"), (204, ""), (200, '{"data": [1], "next": "/more"}')],
)
async def test_a_post_into_discard_is_sent_once(trial: Trial, status: int, body: str) -> None:
    trial.api.handler = respond_with(lambda: web.Response(status=status, text=body))
    run = await trial.job.submit({"plugin": "http", "method": "POST", "url": trial.url}, {"plugin": "discard"})
    assert (run.state, list(run.warnings), len(trial.api.requests)) == ("succeeded", [], 1)


async def test_a_stated_rule_still_fails_a_callback(trial: Trial) -> None:
    trial.api.handler = respond_with(lambda: web.json_response({"refused": True}))
    source = {"plugin": "http", "method": "POST", "url": trial.url}
    rules = {"response_actions": [{"when": "refused", "action": "fail"}]}
    assert (await trial.job.submit(source | rules, {"plugin": "discard"})).state == "failed"


# ---- files


def encode_ids(count: int) -> bytes:
    return "".join(["id,name\n", *(f"{number},{'x' * 100}\n" for number in range(count))]).encode()


@pytest.mark.parametrize(
    ("rows", "parts", "requests"), [(50, False, 1), (50, True, 1), (3000, False, 1), (3000, True, 2), (12000, False, 3)]
)
@pytest.mark.parametrize("limits", [{}, {"rate_key": "files", "rate": 100}])
async def test_each_run_requests_a_file_afresh_but_not_often(
    trial: Trial, rows: int, parts: bool, requests: int, limits: dict[str, Any]
) -> None:
    trial.api.handler = make_file_handler(encode_ids(rows), parts=parts, ETag='"1"')
    await trial.job.submit({"plugin": "csv", "path": trial.url}, trial.sink, limits=limits)
    assert (trial.select("id"), len(trial.api.requests)) == (list(range(rows)), requests)

    trial.api.handler = make_file_handler(encode_ids(rows + 1), parts=parts, ETag='"2"')
    await trial.job.run()
    assert (trial.select("id"), len(trial.api.requests)) == (list(range(rows + 1)), 2 * requests)


async def test_a_file_is_awaited_while_it_is_prepared(trial: Trial) -> None:
    notice = web.Response(status=202, text="Your export\nis not ready\n", headers={"Retry-After": "0"})
    trial.api.handler = respond_with(iter([notice, web.Response(body=encode_ids(50))]).__next__)
    run = await trial.job.submit({"plugin": "csv", "path": trial.url}, trial.sink, retry={"attempts": 1})
    assert (run.state, trial.select("id")) == ("succeeded", list(range(50)))


async def test_a_large_file_is_read_under_a_tight_rate_limit(trial: Trial) -> None:
    send_part = make_file_handler(encode_ids(20_000), ETag='"1"')

    async def answer(request: web.Request) -> web.Response:
        if len(trial.api.requests) % 12 == 0:
            return web.Response(status=429, headers={"Retry-After": "0"})
        return await send_part(request)

    trial.api.handler = answer
    run = await trial.job.submit({"plugin": "csv", "path": trial.url}, trial.sink)
    assert (run.state, trial.select("id")) == ("succeeded", list(range(20_000)))


async def test_a_part_of_a_file_is_not_taken_for_all_of_it(trial: Trial) -> None:
    headers = {"Content-Range": "bytes 0-6/100"}
    trial.api.handler = respond_with(lambda: web.Response(status=206, text="id\n1\n2\n", headers=headers))
    run = await trial.job.submit({"plugin": "csv", "path": trial.url}, trial.sink)
    assert (run.state, trial.select()) == ("failed", [])


async def test_a_local_file_has_no_requests_to_limit(trial: Trial) -> None:
    source = {"plugin": "csv", "path": trial.job.write("csv", encode_ids(1))}
    with pytest.raises(ProblemError, match="does not count its requests"):
        await trial.job.submit(source, trial.sink, limits={"rate_key": "files", "rate": 100})
