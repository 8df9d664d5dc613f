"""An API gets only the requests of the run, and its first one once more before a run without a cursor."""

import contextlib
import json
import shutil
import sqlite3
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from node.commands.cli.app import run_command
from tests.node.commands.copy.conftest import locate_state, read_error, read_result

pytestmark = pytest.mark.slow

BY_ID = ("--incremental", "id", "--key", "id", "--set", "source.params.since={since}")


class Api(ThreadingHTTPServer):
    """Answers every request with `status` and `document`, and records its query."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/t"
        self.status = 200
        self.document: object = [{"id": 6}, {"id": 7}]
        self.queries: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        self.server.queries.append(self.path.partition("?")[2])
        self.send_response_only(self.server.status)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.document).encode())


@pytest.fixture
def api() -> Iterator[Api]:
    with Api() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(("start", "first"), [((), ""), (("--set", "incremental.start=5"), "since=5")])
def test_no_cursor_is_invented(api: Api, start: tuple[str, ...], first: str) -> None:
    def list_queries(*options: str) -> list[str]:
        api.queries.clear()
        assert read_result(api.url, "out.db", *BY_ID, *start, *options).warnings == []
        return api.queries

    assert list_queries() == [first, first]
    overlap = [first or "since=6"]  # from the start, or from the oldest row
    assert list_queries() == overlap
    shutil.rmtree(locate_state())
    assert list_queries() == overlap
    assert list_queries("--set", "incremental.lag=0") == ["since=7"]
    assert list_queries("--reload") == [first, first]
    assert list_queries("--full-refresh", "--yes") == [first, first]


def test_a_cursor_in_the_state_folder_needs_no_check(api: Api) -> None:
    for _ in range(2):
        read_result(api.url, "out/", "--format", "jsonl", "--incremental", "id", "--set", "source.params.since={since}")
    assert api.queries == ["", "", "since=7"]


def test_a_range_is_tried_and_checked_with_its_first_part(api: Api) -> None:
    task = {
        "mode": "range",
        "range": {"field": "id", "from": 5, "to": 9, "step": 2},
        "source": {"plugin": "http", "url": api.url + "?ids={since}-{until}"},
        "sink": {"plugin": "sqlite", "path": "out.db", "table": "t"},
    }
    Path("task.json").write_text(json.dumps(task))
    assert run_command(["try", "task.json"]) == 0
    assert api.queries == ["ids=5-7", "ids=7-9"]

    api.queries.clear()
    assert read_result("task.json").warnings == []
    assert sorted(api.queries) == ["ids=5-7", "ids=5-7", "ids=7-9"]


def test_a_corrected_command_follows_a_failed_one(api: Api) -> None:
    api.status = 404
    assert read_error(api.url, "out.db", *BY_ID)[0] == "http-404"
    assert not Path("out.db").exists()

    api.status = 200
    api.document = {"rows": api.document}
    assert read_error(api.url, "out.db", *BY_ID, "--set", "source.records=row")[0] == "records"
    assert not Path("out.db").exists()
    result = read_result(api.url, "out.db", *BY_ID, "--set", "source.records=rows")
    assert (result.rows, result.warnings) == (2, [])


@pytest.mark.parametrize("status", [200, 400])
@pytest.mark.parametrize("options", [(), ("--full-refresh", "--yes")])
def test_a_failed_night_keeps_the_rows_and_the_cursor(api: Api, status: int, options: tuple[str, ...]) -> None:
    arguments = (api.url, "out.db", *BY_ID, "--set", "source.records=rows")
    api.document = {"rows": [{"id": 7}]}
    read_result(*arguments)
    api.status = status
    api.document = {"error": "closed"}
    assert "closed" in read_error(*arguments, *options)[1]

    api.status = 200
    api.document = {"rows": [{"id": 8}]}
    api.queries.clear()
    assert read_result(*arguments).warnings == []
    assert set(api.queries) == {"since=7"}
    with contextlib.closing(sqlite3.connect("out.db")) as db:
        assert db.execute("SELECT id FROM t ORDER BY id").fetchall() == [(7,), (8,)]


@pytest.mark.parametrize(("options", "attempts"), [((), range(4, 9)), (("--set", "retry.attempts=5"), range(5, 6))])
def test_a_later_run_soon_reports_that_its_api_is_down(api: Api, options: tuple[str, ...], attempts: range) -> None:
    arguments = (api.url, "out.db", *BY_ID, "--set", "retry.delay=0.2", *options)
    read_result(*arguments)
    api.status = 503
    api.queries.clear()
    assert read_error(*arguments)[0] == "http-503"
    assert len(api.queries) in attempts

    api.status = 200
    assert read_result(*arguments).warnings == []
