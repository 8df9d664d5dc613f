"""The choices for an API are named and saved, and the saved task continues the command."""

import json
import threading
import tomllib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.sqlite_files import query_sqlite
from tests.support.handover import _enter_root, collect, shared_node

__all__ = ["_enter_root", "shared_node"]
pytestmark = pytest.mark.slow
LINE = "rows: results; pages: page={page}; times: at"


class Api(ThreadingHTTPServer):
    ids = range(7)
    is_log = False
    """Its rows are numbered versions, and it gives no total."""


class _Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        page = int(dict(parse_qsl(urlsplit(self.path).query)).get("page", 1))
        rows = [{"id": key, "at": f"2024-01-31T10:{key:02}:00Z"} for key in self.server.ids]
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        total = {"total": len(rows)}
        if self.server.is_log:
            rows = [row | {"version": number} for number, row in enumerate(rows)]
            total = {}
        self.wfile.write(json.dumps({**total, "results": rows[3 * page - 3 : 3 * page]}).encode())


@pytest.fixture
def api() -> Iterator[Api]:
    with Api(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("name", [pytest.param("mesh", marks=pytest.mark.core), "file", "endpoint"])
def test_a_saved_task_states_the_choices_and_continues_the_cursor(api: Api, name: str) -> None:
    file = f"{name}.toml"
    url = f"http://127.0.0.1:{api.server_port}/{name}"
    command: tuple[str, ...] = (url, f"{name}.db", "--incremental", "at", "--write-mode", "append")
    if name == "endpoint":
        command = (url.replace(name, "{stream}"), *command[1:], "--table", name)
    assert any(note.endswith(LINE) for note in read_result(*command).notes)

    collect("copy", *command, "--save", file)
    task = tomllib.loads(Path(file).read_text())
    source = task["streams"][name]["source"] if name == "endpoint" else task["source"]
    assert (source["records"], source["params"]) == ("results", {"page": "{page}"})

    api.ids = range(1, 9)
    if name != "file":
        collect("submit", file, "--wait")
    else:
        assert read_result(file).rows == 2
        api.ids = range(8, 9)  # one page would not show how to ask for the next
        assert read_result(file).rows == 0
    assert query_sqlite(Path(f"{name}.db"), f"SELECT id FROM {name} ORDER BY id") == [(key,) for key in range(9)]


def test_try_names_the_choices_and_proposes_a_key(api: Api) -> None:
    source = f'source = {{ plugin = "http", url = "http://127.0.0.1:{api.server_port}/t" }}'
    Path("try.toml").write_text(f'{source}\nsink = {{ plugin = "sql", path = "try.db", table = "t" }}')
    shown = collect("try", "try.toml")
    assert LINE in shown
    assert 'key = ["id"]' in shown


def test_a_task_is_saved_although_its_api_is_out_of_reach() -> None:
    assert "each run will choose" in collect("copy", "http://127.0.0.1:1/down", "down.db", "--save", "down.toml")
    assert "records" not in tomllib.loads(Path("down.toml").read_text())["source"]


@pytest.mark.parametrize(("ids", "is_proposed"), [([*range(8)], True), ([*range(7), 1], False)])
def test_a_key_is_proposed_only_if_no_page_repeats_an_id(api: Api, ids: list[int], is_proposed: bool) -> None:
    api.ids = ids
    api.is_log = True
    url = f"http://127.0.0.1:{api.server_port}/t?page={{page}}"
    result = read_result(url, f"keys{is_proposed}.db", "--set", "source.records=results")
    assert (result.rows, any("looks like a key" in note for note in result.notes)) == (8, is_proposed)
