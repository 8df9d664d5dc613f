"""Many small tasks whose source is a Python function, from `collect submit --bulk` into PostgreSQL."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from collect_node import AsyncClient, Client, ProblemError
from node.commands.terminal.failures import FAILED, PARTLY
from node.services.resources.service import ResourceService
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.new_features import BUCKET, PATH_STYLE
from tests.support.command_line import Capture, run_cli

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CODE = """
import os, time
def read(config, state):
    if config.get("crash"):
        os._exit(1)
    for part in range(state.get("next", 0), 3):
        yield {"n": config["n"], "part": part}
        state["next"] = part + 1
        yield state
        if config.get("fail") == part:
            time.sleep(1.5)
            raise ConnectionError
"""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("host")
    (root / "node.toml").write_text("[exec]\naccept_code = true")
    with closing(RunningNode(root, settings={"network.allow": "127.0.0.1"})) as node:
        node.run(wait_until_ready(node.app))
        yield node


class Project:
    """A folder with the function, and a table to which its tasks append."""

    def __init__(self, folder: Path, url: str, capsys: Capture) -> None:
        self._file = folder / "tasks.jsonl"
        self._url = url
        self._capsys = capsys
        (folder / "work.py").write_text(f"{CODE}# {folder}")

    def build_task(self, n: int, function: str = "work.py:read", **config: Any) -> dict[str, Any]:
        return {
            "source": {"plugin": "python", "function": function, "config": {"n": n, **config}},
            "sink": {"plugin": "sql", "url": self._url, "table": "parts", "mode": "append"},
        }

    def submit_tasks(self, tasks: list[Any], *flags: str, code: int = 0) -> str:
        self._file.write_text("\n".join(map(json.dumps, tasks)))
        arguments = ["submit", "--bulk", str(self._file), "--wait", "--timeout=200s", *flags]
        return "".join(run_cli(self._capsys, *arguments, code=code))

    def check_rows(self, tasks: int) -> int:
        """Require each row once. Returns the number of transactions that have written them."""
        with psycopg.connect(self._url) as db:
            rows = db.execute("SELECT n, part, xmin::text FROM parts ORDER BY n, part").fetchall()
        assert [row[:2] for row in rows] == [(n, part) for n in range(tasks) for part in range(3)]
        return len({row[2] for row in rows})


@pytest.fixture
def project(
    host: RunningNode, tmp_path: Path, postgresql: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> Project:
    monkeypatch.setenv("COLLECT_URL", host.url)
    return Project(tmp_path, ScratchDatabase(postgresql).url, capsys)


@pytest.mark.core
def test_the_code_is_sent_once_and_its_tasks_share_commits(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.commands.cli.tasks.submit.MAX_BULK_LINES", 50)
    tasks = [project.build_task(n) for n in range(150)]
    assert project.submit_tasks(tasks, "--idempotency-key=once").count("sent the code") == 1
    assert "sent the code" not in project.submit_tasks(tasks, "--idempotency-key=once")
    assert project.check_rows(len(tasks)) < len(tasks)


def test_a_faulty_line_blocks_no_other(project: Project) -> None:
    missing = project.build_task(9, "absent.py:read")
    output = project.submit_tasks([missing, missing, ["function"], project.build_task(0)], code=PARTLY)
    assert "1 accepted, 3 refused" in output
    assert output.count("neither beside the task file") == 1
    project.check_rows(1)


@pytest.mark.core
def test_a_function_that_crashes_its_worker_fails_alone(project: Project, host: RunningNode) -> None:
    tasks = [project.build_task(n) for n in range(20)]
    tasks.insert(10, project.build_task(-1, crash=True))
    project.submit_tasks([task | {"retry": {"attempts": 1}} for task in tasks], "--batch=crash", code=FAILED)
    with Client(host.url) as client:
        assert client.get_batch("crash").tasks == {"succeeded": 20, "failed": 1}
    project.check_rows(20)


@pytest.mark.core
def test_a_small_task_resumes_at_its_checkpoint(project: Project) -> None:
    project.submit_tasks([project.build_task(n, fail=n) for n in range(10)])
    project.check_rows(10)


@pytest.mark.core
def test_each_call_takes_one_turn(project: Project, host: RunningNode) -> None:
    project.submit_tasks([project.build_task(n) | {"limits": {"rate": 20, "rate_key": "calls"}} for n in range(10)])
    project.check_rows(10)
    (service,) = (service for service in host.app.host.services if isinstance(service, ResourceService))
    # On a busy host, a turn may come too late and be replaced. One turn for each row would make 30.
    assert 10 <= service._rates.schedules["calls"].granted < 30


async def test_a_new_option_cannot_be_added_beside_an_outdated_node(
    project: Project, host: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host.app.health, "_list_outdated_nodes", lambda _: ["old"])
    monkeypatch.setattr(host.app.health, "outdated_nodes", ["old"])
    spec = project.build_task(0) | {"source": BUCKET, "schedule": "0 0 1 1 *"}
    async with AsyncClient(host.url) as client:
        task = await client.submit_task(spec)
        await client.request("PATCH", f"/v1/tasks/{task.id}", dict, json={"limits": {"rate": 5}})
        with pytest.raises(ProblemError, match="upgrade old"):
            await client.replace_task(task.id, spec | {"source": PATH_STYLE})
