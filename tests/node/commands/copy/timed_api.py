"""An API that filters its rows by time, for tests of copies with a time as their cursor."""

import json
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.node.commands.copy.sqlite_files import query_sqlite

SHAPES = ["plain", "endpoints", "targets"]
"""The kinds of task for `build_task`. Each keeps its state in another place."""


class Api(ThreadingHTTPServer):
    """Serves `rows`. It compares `since` and `until` as text, so it needs its own spelling. `skew`: of its clock."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/t"
        self.rows: list[dict[str, Any]] = []
        self.queries: list[dict[str, str]] = []
        self.skew = timedelta()


class _Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        query = dict(parse_qsl(urlsplit(self.path).query))
        self.server.queries.append(query)
        rows = [row for row in self.server.rows if query.get("since", "") <= str(row["at"]) < query.get("until", "z")]
        self.send_response_only(200)
        self.send_header("Date", format_datetime(datetime.now(UTC) + self.server.skew, usegmt=True))
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(rows).encode())


@pytest.fixture
def api() -> Iterator[Api]:
    with Api() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def build_task(api: Api, shape: str, mode: str, *, sends_cursor: bool = True) -> dict[str, Any]:
    key = {"key": ["id"]} if mode == "upsert" else {}
    request = {"url": api.url, "params": {"since": "{since}"} if sends_cursor else {}}
    task: dict[str, Any] = {
        "mode": "incremental",
        "incremental": {"field": "at"},
        "source": {"plugin": "http", **request},
        "sink": {"plugin": "sqlite", "path": "out.db", "table": "t", "mode": mode, **key},
    }
    if shape == "endpoints":
        task["source"] = {"plugin": "http", "url": api.url}
        task["streams"] = {"t": {"source": request, "cursor": "at", "mode": mode, **key}}
        task["sink"] = {"plugin": "sqlite", "path": "out.db", "table": "{stream}"}
    if shape == "targets":
        task["source"]["url"] = api.url + "/{target.id}"
        Path("list.csv").write_text("id\na\n")
        task["targets"] = {"source": {"plugin": "csv", "path": "list.csv"}}
    return task


def read_ids() -> list[int]:
    return [number for (number,) in query_sqlite(Path("out.db"), "SELECT id FROM t ORDER BY id")]
