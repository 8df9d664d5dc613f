"""A mesh that has begun without regions is divided into two, and its tasks go on."""

import asyncio
import signal
from pathlib import Path

import pytest

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import Mesh, Node, fetch_shards, fetch_task, submit_task, wait_for_end, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.core]

REGIONS = {"a": "eu", "b": "us", "c": "us"}
PLAIN = {"source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}}
TASKS_OF_A_KIND = 6
"""Enough for some of them to get a steward in each region."""


async def _run_again(node: Node, task: Task) -> None:
    """Run a task once more, and wait until that run has succeeded."""
    async with node.open_client() as client:
        answer = await wait_until(lambda: client.control_task(task.id, "run"), f"a run of {task.name} is accepted")
    assert not answer.warnings, "no node of the former region is left to miss a command"

    async def has_succeeded() -> bool:
        current = await fetch_task(node, task.id)
        has_new_run = current.run is not None and task.run is not None and current.run.id != task.run.id
        return has_new_run and current.state == "succeeded"

    await wait_until(has_succeeded, f"the second run of {task.name} succeeds", every=0.2)


async def test_tasks_follow_their_files_and_their_placement_when_the_nodes_get_regions(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, list(REGIONS), shared=False)
    for node in mesh.nodes:
        (folder := tmp_path / f"files-{node.name}").mkdir()
        node.config = tmp_path / f"{node.name}.toml"
        node.config.write_text(f'[roots.default]\npath = "{folder}"\n[state]\nregion_takeover = "2s"\n')

    async with mesh:
        first = mesh.nodes[0]
        with_files, without_files = [], []
        for number in range(TASKS_OF_A_KIND):
            spec = {**PLAIN, "name": f"files{number}", "sink": {"plugin": "jsonl", "path": f"out{number}"}}
            with_files.append(await wait_for_end(first, (await submit_task(first, spec)).id))
            spec = {**PLAIN, "name": f"plain{number}"}
            without_files.append(await wait_for_end(first, (await submit_task(first, spec)).id))

        for node in mesh.nodes:
            node.send_signal(signal.SIGTERM)
        await asyncio.gather(*(node.wait_for_exit() for node in mesh.nodes))
        await asyncio.gather(*(node.start("--region", REGIONS[node.name]) for node in mesh.nodes))
        await mesh.wait_until_ready()
        assert "restart it with --region local" in first.log.read_text()

        for task in with_files:
            await _run_again(first, task)

        for task in without_files:
            async with first.open_client() as client:
                await client.replace_task(task.id, {**PLAIN, "name": task.name, "placement": {"region": "eu"}})
            await _run_again(first, task)
            assert {shard.node for shard in await fetch_shards(first, task.id)} == {first.id}

        for flags, warnings in ((["--region", "eu"], 1), ([], 2)):
            first.send_signal(signal.SIGTERM)
            await first.wait_for_exit()
            await first.start(*flags)
            assert first.log.read_text().count("this node has moved") == warnings
