"""An API that has given out its ids again before any run saw it fall stops its task, wherever that keeps its state."""

import contextlib
import itertools
from collections.abc import Callable
from pathlib import Path

import pytest

from collect_node import Client, RunFailed
from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite
from tests.node.commands.copy.timed_api import SHAPES, Api, api, build_task
from tests.node.running import RunningNode, wait_until_ready

__all__ = ["api"]
pytestmark = [pytest.mark.slow, pytest.mark.core]

FIRST = "abcde"
"""The texts of the rows 1 to 5. A capital is another row with the same id, and a space a deleted row."""


def serve_rows(api: Api, texts: str) -> None:
    api.rows = [{"id": number, "at": number, "text": text} for number, text in enumerate(texts, 1) if text != " "]


def read_texts(path: str = "out.db") -> str:
    return "".join(text for (text,) in query_sqlite(Path(path), "SELECT text FROM t ORDER BY id"))


def check_stop(api: Api, run: Callable[[], str], path: str = "out.db") -> None:
    """`run` returns the error of a run, or "" if it has succeeded."""
    for texts in ("a", FIRST):  # the overlap begins at the cursor of the run before
        serve_rows(api, texts)
        assert not run()

    for texts in ("abC", "abC", "abCDEF"):
        serve_rows(api, texts)
        assert "restored-source" in run(), texts
        assert read_texts(path) == FIRST


def write_task(api: Api, shape: str) -> None:
    Path("task.toml").write_text(format_task_file(build_task(api, shape, "upsert", sends_cursor=False)))


@pytest.mark.parametrize("shape", SHAPES)
def test_a_command_stays_stopped_until_it_is_reloaded(api: Api, shape: str) -> None:
    write_task(api, shape)

    def run() -> str:
        done = run_copy("task.toml")
        return done.stdout + done.stderr if done.returncode else ""

    check_stop(api, run)
    read_result("task.toml", *(["--full-refresh", "--yes"] if shape == "targets" else ["--reload"]))
    serve_rows(api, "abCDEFG")
    read_result("task.toml")
    assert read_texts() == "abCDEFG"


def test_tasks_on_a_node_stay_stopped_unless_the_rows_come_back(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "node").mkdir()
    monkeypatch.chdir(tmp_path / "node")
    with contextlib.closing(RunningNode(tmp_path / "node", settings={"network.allow": "127.0.0.1/32"})) as node:
        node.run(wait_until_ready(node.app))
        token = (node.app.config.node.data_dir / "api.token").read_text().strip()
        with Client(node.url, token=token) as client:

            def run() -> str:
                try:
                    client.run(task)
                except RunFailed as error:
                    return str(error)
                return ""

            for shape in SHAPES:
                task = build_task(api, shape, "upsert", sends_cursor=False) | {"name": shape}
                task["sink"]["path"] = f"{shape}.db"
                check_stop(api, run, f"{shape}.db")
                serve_rows(api, "abcdef")
                assert not run()
                assert read_texts(f"{shape}.db") == "abcdef"


@pytest.mark.parametrize(
    "later",
    [
        pytest.param(["abc", "abc  f"], id="newest rows deleted"),
        pytest.param(["aBc", "aBc  f"], id="and an older one edited"),
        pytest.param(["abcdE", "abcdEf"], id="newest row edited"),
    ],
)
def test_deletes_and_edits_are_no_restore(api: Api, later: list[str]) -> None:
    write_task(api, "plain")
    for texts in ("a", FIRST, *later):
        serve_rows(api, texts)
        read_result("task.toml")
    assert read_texts().lower() == "abcdef"


def test_a_field_that_differs_in_each_response_is_no_restore(api: Api) -> None:
    write_task(api, "plain")
    responses = itertools.count()
    for texts in ("a", FIRST, "abc", "abc  f"):
        serve_rows(api, texts)
        api.rows = [row | {"trace": next(responses)} for row in api.rows]
        read_result("task.toml")
    assert read_texts() == "abcdef"
