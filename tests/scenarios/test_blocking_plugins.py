"""An outside plugin blocks on a real node: in its event loop, which is a mistake, or in its thread, which is not."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from tests.scenarios.mesh import Mesh, Node, submit_task, wait_for_end, wait_until
from tests.support.outside_plugins import install_plugin

pytestmark = [pytest.mark.processes, pytest.mark.core]

CODE = """
import os, time
from pathlib import Path
from collect_node.plugin import *

class Options(PluginOptions):
    folder: str

def wait_for_gate(plugin):
    folder = Path(plugin.options.folder)
    folder.mkdir(exist_ok=True)
    with (folder / "pids").open("a") as file:
        earlier = [pid for pid in (folder / "pids").read_text().split() if os.path.exists(f"/proc/{pid}")]
        print(os.getpid(), file=file)
    if earlier:
        (folder / "overlap").touch()
    while not (folder / "gate").exists(): time.sleep(0.05)

class AcmeSource(RecordSource[Options]):
    async def read_records(self):
        wait_for_gate(self)
        yield {"id": 1}

class AcmeSink(AppendSink[Options]):
    def write(self, batch):
        wait_for_gate(self)
        self.context.log("stored", rows=len(batch.records))
        self.context.count_changed_values("id", "was rounded", 1)
"""
GATE_LINE = next(number for number, line in enumerate(CODE.splitlines(), 1) if "time.sleep" in line)
ROWS = {"plugin": "bench", "records": 3}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(mesh.config.read_text() + "[resources]\nworkers = 1\n")
    mesh.nodes[0].tree = install_plugin(tmp_path / "site", CODE)
    async with mesh:
        yield mesh.nodes[0]


async def submit_blocked_task(node: Node, folder: Path, side: str, **more: Any) -> int:
    """Submit a task named as the folder, whose source or sink waits for the file `gate`. Returns its worker's pid."""
    task = {"source": ROWS, "sink": {"plugin": "discard"}, side: {"plugin": "acme", "folder": str(folder)}}
    await submit_task(node, {"name": folder.name, **task, **more})

    async def read_pids() -> list[str]:
        return (folder / "pids").read_text().split() if (folder / "pids").exists() else []

    return int((await wait_until(read_pids, "the plugin is called"))[0])


async def read_log(node: Node, name: str) -> list[str]:
    async with node.open_client() as client:
        return [entry.text for entry in await client.get_task_log(name, full=True)]


async def test_a_blocked_event_loop_is_named_and_holds_up_no_other_task(node: Node, tmp_path: Path) -> None:
    await submit_blocked_task(node, tmp_path / "slow", "source")
    await submit_task(node, {"name": "quick", "source": ROWS, "sink": {"plugin": "discard"}})
    assert (await wait_for_end(node, "quick")).state == "succeeded"

    async def find_block() -> str | None:
        async with node.open_client() as client:
            return next((text for text in (await client.explain_task("slow")).reasons if "blocked" in text), None)

    reason = await wait_until(find_block, "`why` names the plugin")
    assert reason.startswith("the source acme has blocked its worker")
    assert f"acme.py:{GATE_LINE} in wait_for_gate" in reason

    (tmp_path / "slow" / "gate").touch()
    task = await wait_for_end(node, "slow")
    assert (task.state, task.run and task.run.warnings) == ("succeeded", [])
    assert (await read_log(node, "slow")).count(reason) == 1
    assert not await find_block()
    assert reason not in await read_log(node, "quick")


async def test_a_plain_method_holds_up_nothing_and_can_report(node: Node, tmp_path: Path) -> None:
    pid = await submit_blocked_task(node, tmp_path / "slow", "sink")
    assert await submit_blocked_task(node, tmp_path / "other", "sink") == pid
    (tmp_path / "other" / "gate").touch()
    task = await wait_for_end(node, "other")
    assert task.state == "succeeded"
    assert "was rounded" in json.dumps(msgspec.to_builtins(task.run))
    assert "acme: stored rows=3" in await read_log(node, "other")

    (tmp_path / "slow" / "gate").touch()
    assert (await wait_for_end(node, "slow")).state == "succeeded"
    assert not [line for line in await read_log(node, "slow") if "blocked" in line]


@pytest.mark.parametrize("cause", ["timeout", "cancel"])
async def test_a_call_that_outlasts_its_job_ends_the_worker_first(node: Node, tmp_path: Path, cause: str) -> None:
    """A task that shares the worker starts again, but is not blamed."""
    slow, innocent = tmp_path / "slow", tmp_path / "innocent"
    limits = {"timeout": "3s"} if cause == "timeout" else {}
    pid = await submit_blocked_task(node, innocent, "sink", retry={"attempts": 1})
    await submit_blocked_task(node, slow, "sink", limits=limits)
    if cause == "cancel":
        async with node.open_client() as client:
            await client.control_task("slow", "cancel")
            await wait_for_end(node, "slow")
            await client.control_task("slow", "retry")

    async def is_called_again() -> bool:
        return len((slow / "pids").read_text().split()) > 1

    await wait_until(is_called_again, "the task is tried again")
    assert not psutil.pid_exists(pid)
    assert not (slow / "overlap").exists()
    message = f"the sink acme did not return from write ({node.tree}/acme.py:{GATE_LINE} in wait_for_gate)"
    assert message in "\n".join(await read_log(node, "slow"))

    for folder in (slow, innocent):
        (folder / "gate").touch()
        assert (await wait_for_end(node, folder.name)).state == "succeeded"
    assert "acme did not return" not in "\n".join(await read_log(node, "innocent"))
