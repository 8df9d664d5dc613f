"""The endpoints of an API are ordinary tables, in a command and on a node. The data of the server is the oracle."""

import itertools
import json
import random
import shutil
import sqlite3
import threading
import tomllib
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from node.commands.cli.app import run_command
from tests.node.commands.copy.conftest import locate_state, read_result, read_tree, run_copy
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.plugins.databases import query_sqlite

pytestmark = pytest.mark.costly
TOKEN = "opensesame"
PAGE_SIZE = 4


class Tracker(ThreadingHTTPServer):
    """An issue tracker with the projects a and b. Each change of a row gives it a higher `version`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), TrackerHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, dict[str, str], dict[str, str]]] = []
        self.sign_ins = 0
        self.rows: dict[str, list[dict[str, Any]]] = {}
        self._numbers = itertools.count(1)
        self._random = random.Random(76)
        for project in "ab":
            self.rows[f"/{project}/labels"] = [{"id": number, "text": f"{project}{number}"} for number in range(7)]
            for _ in range(9):
                self.add_issue(project)

    def add_row(self, path: str) -> int:
        number = next(self._numbers)
        self.rows.setdefault(path, []).append({"id": number, "version": number, "text": f"t{self._random.random()}"})
        return number

    def add_issue(self, project: str) -> None:
        path = f"/{project}/issues/{self.add_row(f'/{project}/issues')}/comments"
        self.rows[path] = []
        for _ in range(self._random.randrange(7)):
            self.add_row(path)

    def change_rows(self, project: str = "a") -> None:
        """Add an issue, edit another, and comment on a third without changing it. Forget the requests so far."""
        oldest, edited, *_ = self.rows[f"/{project}/issues"]
        edited.update(version=next(self._numbers), text="edited")
        self.add_row(f"/{project}/issues/{oldest['id']}/comments")
        self.add_issue(project)
        self.rows[f"/{project}/labels"].pop()
        self.requests.clear()

    def assert_copied(self, sink: Path, *tables: str, project: str = "a", where: str = "true") -> None:
        for table in tables:
            paths = [path for path in self.rows if path.startswith(f"/{project}/") and path.endswith(table)]
            expected = sorted((row["id"], row["text"]) for path in paths for row in self.rows[path])
            assert query_sqlite(sink, f"SELECT id, text FROM {table} WHERE {where} ORDER BY id") == expected

    def has_got_cursor(self, table: str) -> bool:
        return any(path.endswith(table) and "since" in query for path, query, _ in self.requests)


class TrackerHandler(BaseHTTPRequestHandler):
    server: Tracker

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.sign_ins += 1
        self.send_json(200, {"access_token": TOKEN, "expires_in": 3600})

    def do_GET(self) -> None:
        path, _, text = self.path.partition("?")
        query = dict(parse_qsl(text))
        self.server.requests.append((path, query, dict(self.headers)))
        if path not in self.server.rows:
            self.send_json(403, {"error": f"not for {self.headers.get('X-Team', '').rpartition(' ')[2]}"})
            return

        since = int(query.get("since", 0))
        rows = [row for row in self.server.rows[path] if row.get("version", since) >= since]
        end = int(query.get("at", 0)) + PAGE_SIZE
        link = f'<{path}?{urlencode(query | {"at": end})}>; rel="next"' if end < len(rows) else ""
        self.send_json(200, rows[end - PAGE_SIZE : end], link)

    def send_json(self, status: int, body: object, link: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        if link:
            self.send_header("Link", link)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def api() -> Iterator[Tracker]:
    with Tracker() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    (tmp_path / "node").mkdir()
    with closing(RunningNode(tmp_path / "node", settings={"network.allow": "127.0.0.1/32"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


def build_task(source: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    comments = {"url": prefix + "/issues/{parent.id}/comments", "parent": "issues", "add_fields": {"of": "{parent.id}"}}
    return {
        "name": "tracker",
        "mode": "incremental",
        "source": source | {"params": {"since": "{since}"}},
        "streams": {
            "issues": {"source": {"url": f"{prefix}/issues"}, "cursor": "version", "key": ["id"]},
            "comments": {"source": comments, "cursor": "version", "key": ["id"]},
            "labels": {
                "source": {"url": f"{prefix}/labels"},
                "transform": [{"plugin": "fields", "compute": {"n": "1"}}],
            },
        },
        "sink": {"plugin": "sql", "path": "o.db", "table": "{stream}"},
    }


async def run_task(client: AsyncClient) -> None:
    await client.control_task("tracker", "run", {})
    task = await wait_for_task(client, "tracker")
    assert task.state == "succeeded", task


def test_a_command_keeps_a_cursor_for_each_endpoint(api: Tracker) -> None:
    command = (
        api.url + "/a/{stream}", "o.db", "-t", "issues", "-t", "labels", "--incremental", "version",
        "--set", 'source.params.since="{since}"', "--set", 'streams.issues.key=["id"]',
    )  # fmt: skip
    assert "no field 'version'" in run_copy(*command).stderr
    for loses_state in (False, True):
        api.assert_copied(Path("o.db"), "issues", "labels")
        api.change_rows()
        if loses_state:
            shutil.rmtree(locate_state())
        read_result(*command)
        assert api.has_got_cursor("issues")
    api.assert_copied(Path("o.db"), "issues", "labels")


@pytest.mark.slow
def test_a_later_call_requests_each_page_once(api: Tracker) -> None:
    command = (api.url + "/a/{stream}?since={since}", "o.db", "-t", "issues", "-t", "labels", "--incremental=version")
    read_result(*command, "--key=id")
    api.change_rows()
    read_result(*command, "--key=id")
    assert sorted(path for path, query, _ in api.requests if "at" not in query) == ["/a/issues", "/a/labels"]


def test_an_edited_copy_of_an_api_is_not_replaced_unasked(api: Tracker) -> None:
    command = (f"{api.url}/a/labels", "o.db")
    read_result(*command)
    read_result(*command)
    with closing(sqlite3.connect("o.db")) as database, database:
        database.execute("UPDATE labels SET text = 'mine' WHERE id = 1")
    assert run_copy(*command).returncode
    assert query_sqlite(Path("o.db"), "SELECT id FROM labels WHERE text = 'mine'") == [(1,)]


@pytest.mark.slow
def test_an_endpoint_can_be_added_or_printed(api: Tracker) -> None:
    url = api.url + "/a/{stream}"
    read_result(url, "o.db", "-t", "issues")
    api.change_rows()
    assert not read_result(url, "o.db", "-t", "issues", "-t", "labels").warnings
    api.assert_copied(Path("o.db"), "issues", "labels")
    assert list(map(json.loads, run_copy(url, "-", "-t", "labels").stdout.splitlines())) == api.rows["/a/labels"]


def test_an_endpoint_fails_alone_and_no_header_is_kept(api: Tracker, tmp_path: Path) -> None:
    command = (api.url + "/a/{stream}", "o.db", "-t", "admin", "-t", "issues", "-H", f"X-Team: token {TOKEN}")
    done = run_copy(*command, "-H", "accept: application/x+json")
    assert done.returncode
    assert "not for ***" in done.stderr
    api.assert_copied(Path("o.db"), "issues")
    sent = {(headers["X-Team"], headers["Accept"]) for _, _, headers in api.requests}
    assert sent == {(f"token {TOKEN}", "application/x+json")}

    saved = run_copy(*command, "--save", "task.toml")
    task = tomllib.loads(Path("task.toml").read_text())
    assert list(task["streams"]) == ["admin", "issues"]
    assert f"collect secrets set {task['source']['headers']['X-Team']['secret']} --host" in saved.stderr
    assert TOKEN not in f"{done.stdout}{done.stderr}{saved.stderr}{read_tree(tmp_path)}"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], "--table issues"),
        (["-t", "i*"], "without wildcards"),
        (["-t", "issues", "--set", 'streams.isues.key=["id"]'], "did you mean issues?"),
        (["-t", "issues", "-H", TOKEN], "has no colon"),
        (["-t", "issues", "-H", "X-Key: "], "has no value"),
        (["-t", "issues", "-H", f"X-Key: {TOKEN}\nHost: other"], "HTTP forbids"),
    ],
)
def test_wrong_arguments_are_explained(options: list[str], expected: str) -> None:
    done = run_copy("http://127.0.0.1:1/{stream}", "o.db", *options)
    assert done.returncode == 2
    assert expected in done.stderr
    assert TOKEN not in done.stderr


def test_an_endpoint_is_tried(api: Tracker, capsys: pytest.CaptureFixture[str]) -> None:
    Path("task.json").write_text(json.dumps(build_task({"plugin": "http", "url": f"{api.url}/a"})))
    assert run_command(["try", "task.json", "--stream", "comments", "-o", "json"]) == 0
    sample = json.loads(capsys.readouterr().out)
    assert {stream["name"] for stream in sample["streams"]} == {"issues", "comments", "labels"}
    for record in sample["records"]:
        path = f"/a/issues/{record.pop('of')}/comments"
        assert record in api.rows[path]


async def test_a_node_signs_in_once_and_restarts_only_an_edited_table(api: Tracker, node: RunningNode) -> None:
    task = build_task({"connection": "tracker"})
    auth = {"type": "oauth2", "token_url": f"{api.url}/token", "client_id": "me", "client_secret": "hush-hush"}
    async with AsyncClient(node.url) as client:
        await client.add_connection("tracker", ConnectionSpec(url=f"{api.url}/a", options={"auth": auth}))
        await client.submit(task)
        await wait_for_task(client, "tracker")
        for _ in range(2):
            api.change_rows()
            await run_task(client)
            api.assert_copied(node.root / "o.db", *task["streams"])
        assert api.has_got_cursor("comments")
        assert {headers["Authorization"] for _, _, headers in api.requests} == {f"Bearer {TOKEN}"}
        assert api.sign_ins == 1
        assert (await client.diff("tracker")).state == "equal"

        task["streams"]["issues"]["source"]["timeout"] = 99
        task["streams"]["comments"]["source"]["params"] = {"state": "all"}
        with pytest.raises(ProblemError, match="comments"):
            await client.apply(task)
        await client.apply(task, yes=True)
        api.change_rows()
        await run_task(client)
    assert api.has_got_cursor("issues")
    assert not api.has_got_cursor("comments")
    api.assert_copied(node.root / "o.db", *task["streams"])


async def test_a_skipped_endpoint_keeps_its_rows_without_a_question(api: Tracker, node: RunningNode) -> None:
    task = build_task({"plugin": "http", "url": f"{api.url}/a"})
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        await wait_for_task(client, "tracker")
        task["streams"]["comments"]["skip"] = True
        await client.apply(task)
        await run_task(client)
        api.assert_copied(node.root / "o.db", "comments")
        copied = query_sqlite(node.root / "o.db", "SELECT id FROM comments ORDER BY id")
        next(rows for path, rows in api.rows.items() if path.endswith("/comments") and rows).clear()

        del task["streams"]["comments"]["skip"]
        await client.apply(task)
        await run_task(client)
    assert query_sqlite(node.root / "o.db", "SELECT id FROM comments ORDER BY id") == copied


@pytest.mark.slow
async def test_a_removed_endpoint_is_not_reported_as_missing(api: Tracker, node: RunningNode) -> None:
    task = build_task({"plugin": "http", "url": f"{api.url}/a"})
    fewer = {name: rule for name, rule in task["streams"].items() if name != "comments"}
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        await wait_for_task(client, "tracker")
        assert "replaces its copy" not in str(await client.apply(task | {"streams": fewer}))
        await run_task(client)
        assert {stream.name for stream in (await wait_for_task(client, "tracker")).streams} == set(fewer)
        api.assert_copied(node.root / "o.db", *task["streams"])

        api.change_rows()
        await client.apply(task)
        await run_task(client)
    api.assert_copied(node.root / "o.db", *task["streams"])


@pytest.mark.parametrize("case", ["at once", "after a run", "after a refresh", "full copy", "targets"])
async def test_a_restored_endpoint_asks_before_it_starts_over(api: Tracker, node: RunningNode, case: str) -> None:
    task = build_task({"plugin": "http", "url": api.url + ("/{target.id}" if case == "targets" else "/a")})
    if case == "targets":
        task["targets"] = {"values": [{"id": "a"}]}
    table = "labels" if case == "full copy" else "comments"
    fewer = task | {"streams": {name: rule for name, rule in task["streams"].items() if name != table}}
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        await wait_for_task(client, "tracker")
        await client.apply(fewer)
        if case == "at once":
            await client.apply(task)  # the same request needs no question
            await client.apply(fewer)
        elif case == "after a refresh":
            await client.control_task("tracker", "run", {"full_refresh": True}, yes=True)
            await wait_for_task(client, "tracker")
        else:
            await run_task(client)

        if case != "after a refresh":
            task["streams"][table]["source"]["params"] = {"state": "open"}
        with pytest.raises(ProblemError, match=f"(?s)start over.*{table}"):
            await client.apply(task)
        api.assert_copied(node.root / "o.db", table)

        next(rows for path, rows in api.rows.items() if path.endswith(table) and rows).pop()
        await client.apply(task, yes=True)
        await run_task(client)
    api.assert_copied(node.root / "o.db", table)


async def test_a_refresh_by_pattern_spares_a_removed_endpoint(api: Tracker, node: RunningNode) -> None:
    task = build_task({"plugin": "http", "url": f"{api.url}/a"})
    fewer = task | {"streams": {name: rule for name, rule in task["streams"].items() if name != "comments"}}
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        await wait_for_task(client, "tracker")
        copied = query_sqlite(node.root / "o.db", "SELECT id FROM comments ORDER BY id")
        next(rows for path, rows in api.rows.items() if path.endswith("/comments") and rows).clear()
        api.rows["/a/issues"].pop()

        await client.apply(fewer)
        await client.control_task("tracker", "run", {"full_refresh": True, "streams": ["*s"]}, yes=True)
        await wait_for_task(client, "tracker")
        api.assert_copied(node.root / "o.db", "issues")
        await client.apply(task)
        await run_task(client)
        assert query_sqlite(node.root / "o.db", "SELECT id FROM comments ORDER BY id") == copied

        refresh = {"full_refresh": True, "streams": ["comm*"]}
        await client.apply(fewer)
        await run_task(client)
        with pytest.raises(ProblemError, match="has no table"):
            await client.control_task("tracker", "run", refresh)
        await client.apply(task)
        with pytest.raises(ProblemError, match=r"(?s)start over.*comments"):  # the last run does not list it
            await client.control_task("tracker", "run", refresh)


async def test_a_saved_task_continues_the_command(
    api: Tracker, node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(node.root)
    command = (
        api.url + "/a/{stream}", "o.db", "-t", "issues", "-t", "labels", "--incremental", "version",
        "--set", 'source.params.since="{since}"', "--set", 'streams.issues.key=["id"]',
    )  # fmt: skip
    read_result(*command)
    assert run_copy(*command, "--save", "task.toml").returncode == 0
    task = tomllib.loads((node.root / "task.toml").read_text())

    api.change_rows()
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        assert (await wait_for_task(client, task["name"])).state == "succeeded"
    assert api.has_got_cursor("issues")
    api.assert_copied(node.root / "o.db", "issues", "labels")


@pytest.mark.slow
def test_a_command_reads_the_endpoints_of_each_target(api: Tracker) -> None:
    task = build_task({"plugin": "http", "url": api.url + "/{target.id}"})
    Path("task.json").write_text(json.dumps(task | {"targets": {"values": [{"id": "a"}, {"id": "b"}]}}))
    for _ in range(2):
        api.change_rows("b")
        read_result("task.json")
        for project in "ab":
            api.assert_copied(Path("o.db"), *task["streams"], project=project, where=f"_target = '{project}'")
    assert api.has_got_cursor("issues")


async def test_another_value_in_the_list_drops_no_rows(api: Tracker, node: RunningNode) -> None:
    task = build_task({"plugin": "http", "url": api.url}, "/{target.project}")
    task |= {"targets": {"source": {"plugin": "csv", "path": "list.csv"}}}
    (node.root / "list.csv").write_text("id,project\nours,b\n")
    async with AsyncClient(node.url) as client:
        await client.submit(task)
        await wait_for_task(client, "tracker")
        api.assert_copied(node.root / "o.db", *task["streams"], project="b")

        (node.root / "list.csv").write_text("id,project\nours,a\n")
        await client.control_task("tracker", "run", {})
        assert "its address has changed" in str(await wait_for_task(client, "tracker"))
    api.assert_copied(node.root / "o.db", "issues", "comments", project="b")
