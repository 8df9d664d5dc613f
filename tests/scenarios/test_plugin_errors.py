"""What an outside plugin raises or logs reaches its user, with the plugin's name, on a node and in `collect copy`."""

import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.execution.host.notices import MAX_LOGGED_RECORDS
from tests.scenarios.mesh import COMMAND, Mesh, Node, submit_task, wait_for_end
from tests.support.keyed_source import CODE as KEYED_SOURCE
from tests.support.keyed_source import KeyedDatabase, read_rows
from tests.support.outside_plugins import install_plugin

pytestmark = [pytest.mark.processes, pytest.mark.core]

CODE = """
import asyncio, logging, threading, time
from collect_node.plugin import *
from node.execution.host import outside_errors

outside_errors.SHUTDOWN_TIMEOUT = 1
logging.basicConfig()
log = logging.getLogger("acme.driver")

class Options(PluginOptions):
    url: str = ""
    table: str = ""
    password: Secret | None = None
    fault: str = ""
    lines: int = 0

class AcmeSource(RecordSource[Options]):
    def read_records(self):
        if self.options.lines:
            log.info("connecting")
            log.error("login with %s refused", self.options.password, exc_info=KeyError("port"))
            log.warning("%d", "no number")
            thread = threading.Thread(target=log.warning, args=["from a thread: %s", self.options.password])
            thread.start()
            thread.join()
        for number in range(self.options.lines):
            log.warning("row of ada@example.org is slow: %d", number)
        yield {"id": 1, "email": "ada@example.org"}
        if self.options.fault == "read":
            {}["missing"]

    def shutdown(self):
        if self.options.fault == "raise":
            raise ValueError("not connected")
        if self.options.fault == "hang":
            time.sleep(3600)

class AcmeSink(AppendSink[Options]):
    async def write(self, batch):
        pass

    async def shutdown(self):
        if self.options.fault == "raise":
            raise SystemExit("gone")
        if self.options.fault == "hang":
            await asyncio.sleep(3600)

SYSTEM = System(title="Acme", ports={"acme": 1}, source="acme", table_option="table")
"""
PASSWORD = "correct-horse-battery"


def find_line(text: str) -> int:
    return next(number for number, line in enumerate(CODE.splitlines(), 1) if text in line)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    mesh = Mesh(tmp_path, ["a"])
    mesh.nodes[0].tree = install_plugin(tmp_path / "site", CODE)
    async with mesh:
        yield mesh.nodes[0]


async def run_task(node: Node, name: str, **parts: Any) -> tuple[str, list[str], list[str]]:
    """Run a task with one attempt. Returns its state, the warnings of its run, and its log as `level text`."""
    task = {"name": name, "source": {"plugin": "acme"}, "sink": {"plugin": "acme"}, "retry": {"attempts": 1}}
    await submit_task(node, task | parts)
    ended = await wait_for_end(node, name)
    async with node.open_client() as client:
        log = [f"{entry.level} {entry.text}" for entry in reversed(await client.get_task_log(name, full=True))]
    assert ended.run is not None
    return ended.state, list(ended.run.warnings), log


async def test_a_fault_in_shutdown_is_a_warning_that_names_its_plugin(node: Node) -> None:
    assert (await run_task(node, "healthy"))[:2] == ("succeeded", [])

    place = f"{node.tree}/acme.py"
    expected = {
        ("source", "raise"): f"failed in shutdown ({place}:{find_line('not connected')} in shutdown): ValueError: not",
        ("sink", "raise"): f"failed in shutdown ({place}:{find_line('gone')} in shutdown): SystemExit: gone",
        ("sink", "hang"): "did not return from shutdown within 1 s",
        ("source", "hang"): "did not return from shutdown within 1 s",
    }
    for (side, fault), problem in expected.items():
        state, warnings, log = await run_task(node, f"{side}-{fault}", **{side: {"plugin": "acme", "fault": fault}})
        assert (state, len(warnings)) == ("succeeded", 1), warnings
        assert f"the {side} acme {problem}" in warnings[0]
        assert f"warning the {side} acme {problem}" in "\n".join(log)


async def test_warnings_from_logging_reach_the_log_masked_and_bounded(node: Node) -> None:
    async with node.open_client() as client:
        await client.store_secret("login", PASSWORD)
    source = {"plugin": "acme", "password": {"secret": "login"}, "lines": 500}

    state, warnings, log = await run_task(node, "noisy", source=source)
    lines = [line for line in log if "acme.driver" in line]
    assert (state, warnings) == ("succeeded", [])
    assert lines[:4] == [
        "error acme.driver: login with *** refused (KeyError: 'port')",
        "warning acme.driver: (a message that is not valid)",
        "warning acme.driver: from a thread: ***",
        "warning acme.driver: row of ada@example.org is slow: 0",
    ]
    assert len(lines) == MAX_LOGGED_RECORDS + 1
    assert "are left out" in lines[-1]
    assert PASSWORD not in node.log.read_text()

    # A source sees the values that the task masks, so only the place of its messages is kept.
    transform = [{"plugin": "fields", "drop": ["email"]}]
    _, _, log = await run_task(node, "masked", source=source, transform=transform)
    assert f"the message at {node.tree}/acme.py:{find_line('is slow')} is not kept" in "\n".join(log)
    assert "ada@" not in "\n".join(log)


def run_copy(folder: Path, code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    environ = os.environ | {"PYTHONPATH": str(install_plugin(folder / "site", code))}
    command = [str(Path(COMMAND).with_name("collect")), "copy", *arguments]
    return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)


def test_a_copy_shows_the_warnings_of_a_plugin_and_the_line_of_its_exception(tmp_path: Path) -> None:
    settings = ["--set", "source.fault=read", "--set", "source.lines=1", "--set", "retry.attempts=1"]
    result = run_copy(tmp_path, CODE, "acme://localhost/shop", "rows.jsonl", "--table", "items", *settings)
    assert result.returncode == 1
    assert f"KeyError: 'missing' ({tmp_path}/site/acme.py:{find_line('missing')} in read_records)" in result.stderr
    assert "warning: acme.driver: row of ada@example.org is slow: 0" in result.stderr
    assert "Traceback" not in result.stderr


def test_a_copy_upserts_by_the_key_in_the_batches(tmp_path: Path) -> None:
    code = KEYED_SOURCE + 'SYSTEM = System(title="Acme", ports={"acme": 1}, source="acme", table_option="table")'
    database = KeyedDatabase(tmp_path / "source.db")
    for _ in range(3):
        database.change_rows()
        result = run_copy(tmp_path, code, database.url, "copy.db", "--table", "items", "--incremental", "version")
        assert (result.returncode, "warning" in result.stderr) == (0, False), result.stderr
        assert read_rows(tmp_path / "copy.db") == read_rows(database.path)
