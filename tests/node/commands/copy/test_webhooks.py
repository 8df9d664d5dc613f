"""Repeated copies to a webhook, which cannot tell what it holds."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite

pytestmark = [pytest.mark.slow, pytest.mark.core]


class Hook(ThreadingHTTPServer):
    """Notes the id of each row that is posted, and answers with `errcode`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook"
        self.posted: list[int] = []
        self.errcode = 0


class _Handler(BaseHTTPRequestHandler):
    server: Hook

    def do_POST(self) -> None:
        rows = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.posted += [row["id"] for row in rows]
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps({"errcode": self.server.errcode}).encode())


@pytest.fixture
def hook() -> Iterator[Hook]:
    with Hook() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_an_incremental_copy_posts_only_new_and_refused_rows(hook: Hook) -> None:
    def copy(*options: str, code: int = 0) -> list[int]:
        hook.posted.clear()
        done = run_copy("in.db", hook.url, "--table", "t", "--incremental", "id", *options)
        assert done.returncode == code, done.stdout + done.stderr
        return sorted(hook.posted)  # the shards of a table post their rows side by side

    source = Path("in.db")
    query_sqlite(source, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
    query_sqlite(source, "INSERT INTO t VALUES (1), (2)")
    assert copy() == [1, 2]
    assert copy() == []

    query_sqlite(source, "INSERT INTO t VALUES (3)")
    hook.errcode = 45009
    assert copy(code=1) == [3]
    hook.errcode = 0
    assert copy() == [3]
    assert copy("--full-refresh", "--yes") == [1, 2, 3]
