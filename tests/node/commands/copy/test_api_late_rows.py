"""The rows that an incremental run of an API has noted reach the next run, wherever the task keeps its state."""

import contextlib
import functools
import itertools
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node import Client
from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import locate_state, read_result
from tests.node.commands.copy.sqlite_files import query_sqlite
from tests.node.commands.copy.timed_api import SHAPES, Api, api, build_task, read_ids
from tests.node.running import RunningNode, wait_until_ready

__all__ = ["api"]
pytestmark = [pytest.mark.slow, pytest.mark.core]
MASK = {"plugin": "fields", "mask": {"pin": "redact"}}


def check_runs(api: Api, mode: str, run: Callable[[], int], path: str = "out.db") -> None:
    """`run` returns the number of rows that it has written."""
    api.rows = [{"id": 1, "at": "2024-06-01T10:00:00Z"}, {"id": 2, "at": "2024-06-01T11:00:00Z"}]
    assert [run(), run(), run()] == [2, 0, 0]
    api.rows += [{"id": 3, "at": "2024-06-01T11:00:00Z"}, {"id": 4, "at": "2024-06-01T10:56:00Z"}]
    assert [run(), run()] == [2 if mode == "upsert" else 1, 0]
    ids = [number for (number,) in query_sqlite(Path(path), "SELECT id FROM t ORDER BY id")]
    assert ids == ([1, 2, 3, 4] if mode == "upsert" else [1, 2, 3])


@pytest.mark.parametrize(("mode", "keeps_state"), [("upsert", False), ("append", False), ("append", True)])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_command_gets_late_rows_and_then_writes_nothing(api: Api, shape: str, mode: str, keeps_state: bool) -> None:
    Path("task.toml").write_text(format_task_file(build_task(api, shape, mode)))

    def run() -> int:
        if not keeps_state:
            shutil.rmtree(locate_state(), ignore_errors=True)
        result = read_result("task.toml")
        assert result.warnings == []
        return result.rows

    check_runs(api, mode, run)


def test_tasks_on_a_node_get_late_rows_and_then_write_nothing(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "node").mkdir()
    monkeypatch.chdir(tmp_path / "node")
    with contextlib.closing(RunningNode(tmp_path / "node", settings={"network.allow": "127.0.0.1/32"})) as node:
        node.run(wait_until_ready(node.app))
        token = (node.app.config.node.data_dir / "api.token").read_text().strip()
        with Client(node.url, token=token) as client:

            def run(task: dict[str, Any]) -> int:
                last = client.run(task).tasks[0].run
                assert last is not None
                return last.records.written

            for shape, mode in itertools.product(SHAPES, ["upsert", "append"]):
                task = build_task(api, shape, mode) | {"name": f"{shape}-{mode}"}
                task["sink"]["path"] = f"{task['name']}.db"
                check_runs(api, mode, functools.partial(run, task), task["sink"]["path"])


def test_a_digest_does_not_depend_on_a_masked_value(api: Api) -> None:
    Path("task.toml").write_text(format_task_file(build_task(api, "plain", "append") | {"transform": [MASK]}))
    states = []
    for pin in (1, 2):
        api.rows = [{"id": 1, "at": "2024-06-01T10:00:00Z", "pin": pin}]
        Path("out.db").unlink(missing_ok=True)
        shutil.rmtree(locate_state(), ignore_errors=True)
        read_result("task.toml")
        states.append(set(re.findall(rb'digests[\\":]+([\w+/=]+)', Path("out.db").read_bytes())))
    assert states[0]
    assert states[0] == states[1]


def test_a_restored_table_gets_its_noted_rows_again(api: Api) -> None:
    Path("task.toml").write_text(format_task_file(build_task(api, "plain", "upsert")))
    api.rows = [{"id": number, "at": f"2024-06-01T10:0{number}:00Z"} for number in (1, 2, 3)]
    read_result("task.toml")
    query_sqlite(Path("out.db"), "DELETE FROM t")
    read_result("task.toml")
    assert read_ids() == [1, 2, 3]
