"""Nodes have different versions of an outside plugin. Each version stamps its rows, so the files show who read them."""

import json
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.mesh import (
    Mesh,
    Node,
    fetch_cluster,
    fetch_task,
    submit_task,
    wait_for_end,
    wait_until,
)
from tests.support.outside_plugins import install_plugin

pytestmark = pytest.mark.processes

SHARDS = 16
CODE = """
import time
from pathlib import Path
from collect_node.plugin import *

class Options(PluginOptions):
    gate: str = ""
    {option}

class AcmeSource(Source[Options]):
    def plan(self, request):
        return [ShardPlan(key=str(number)) for number in range({shards})]

    def collect(self, context):
        while self.options.gate and int(context.shard.key) % 2 and not Path(self.options.gate).exists():
            time.sleep(0.05)
        if context.resume is None:
            yield Batch("", [{{"shard": context.shard.key, "version": "{version}"}}], None, 1)
"""
OPTIONS = {"1.9": "cents: bool = True", "1.10": "encoding: str = ''"}


def install_version(node: Node, version: str) -> None:
    code = CODE.format(version=version, option=OPTIONS[version], shards=SHARDS)
    node.tree = install_plugin(node.data.with_name(f"site-{node.name}"), code, version=version)


def build_mesh(folder: Path, **versions: str) -> Mesh:
    mesh = Mesh(folder, list(versions))
    for node in mesh.nodes:
        install_version(node, versions[node.name])
    return mesh


async def wait_for_versions(mesh: Mesh) -> None:
    """Wait until every node has heard of the plugins of all."""
    for node in mesh.nodes:

        async def knows_all(node: Node = node) -> bool:
            return all("acme" in str(other.plugins) for other in (await fetch_cluster(node)).nodes)

        await wait_until(knows_all, f"node {node.name} knows the plugins of all nodes")


def build_task(name: str, **options: Any) -> dict[str, Any]:
    return {"name": name, "source": {"plugin": "acme", **options}, "sink": {"plugin": "jsonl", "path": f"{name}/"}}


def count_versions(mesh: Mesh, name: str) -> Counter[str]:
    rows = [
        json.loads(line) for file in (mesh.root / name).glob("[!._]*.jsonl") for line in file.read_text().splitlines()
    ]
    assert sorted(int(row["shard"]) for row in rows) == list(range(SHARDS))
    return Counter(row["version"] for row in rows)


@pytest.mark.core
async def test_a_run_uses_the_newest_version_that_has_its_options(tmp_path: Path) -> None:
    async with build_mesh(tmp_path, a="1.9", b="1.10", c="1.10") as mesh:
        await wait_for_versions(mesh)
        old, new, other = mesh.nodes
        tasks: list[tuple[Node, dict[str, Any], str]]
        tasks = [(old, {}, "1.10"), (new, {"encoding": "latin-1"}, "1.10"), (old, {"cents": False}, "1.9")] * 3
        for number, (node, options, _) in enumerate(tasks):
            await submit_task(node, build_task(f"task{number}", **options))
        for number, (_, _, version) in enumerate(tasks):
            task = await wait_for_end(old, f"task{number}")
            assert (task.state, task.warnings) == ("succeeded", [])
            assert count_versions(mesh, f"task{number}") == {version: SHARDS}

        # Without the version that has its option, a task waits and says why.
        async with new.open_client() as client:
            for node in (new, other):
                await client.control_node(node.id, "pause")
            await submit_task(new, build_task("waiting", encoding="latin-1"))

            async def is_explained() -> bool:
                reasons = (await client.explain_task("waiting")).reasons
                return "has version 1.9 of the source acme, which has no option encoding" in str(reasons)

            await wait_until(is_explained, "the task names the option")
            await client.control_node(new.id, "resume")
        assert (await wait_for_end(old, "waiting")).state == "succeeded"


async def test_a_run_keeps_its_version_while_a_node_has_it_and_then_names_both(tmp_path: Path) -> None:
    async def upgrade(node: Node) -> None:
        await node.kill()
        install_version(node, "1.10")
        await node.start()
        await mesh.wait_until_ready()

    async def has_ended_half(name: str) -> bool:
        run = (await fetch_task(last, name)).run
        return run is not None and run.shards.get("succeeded") == SHARDS // 2

    async with build_mesh(tmp_path, a="1.9", b="1.9", c="1.9") as mesh:
        await wait_for_versions(mesh)
        *others, last = mesh.nodes
        names = [f"kept{number}" for number in range(3)]  # their stewards differ
        for name in [*names, "mixed"]:
            spec = build_task(name, gate=str(tmp_path / name.rstrip("012")))
            await submit_task(last, spec | {"limits": {"concurrency": SHARDS}})
        for name in [*names, "mixed"]:
            await wait_until(partial(has_ended_half, name), f"half of the shards of {name} have ended")

        for node in others:
            await upgrade(node)
        (tmp_path / "kept").touch()
        for name in names:
            task = await wait_for_end(last, name)
            assert (task.state, task.warnings) == ("succeeded", [])
            assert count_versions(mesh, name) == {"1.9": SHARDS}

        await upgrade(last)
        (tmp_path / "mixed").touch()
        task = await wait_for_end(last, "mixed")
        assert task.state == "succeeded"
        assert count_versions(mesh, "mixed") == {"1.9": SHARDS // 2, "1.10": SHARDS // 2}
        [warning] = task.warnings
        assert "began with version 1.9 of the source acme and continued with version 1.10" in warning


async def test_an_upgrade_without_a_restart_is_reported(tmp_path: Path) -> None:
    async with build_mesh(tmp_path, a="1.9") as mesh:
        [node] = mesh.nodes
        install_version(node, "1.10")  # a new worker imports it
        await submit_task(node, build_task("stale"))
        [warning] = (await wait_for_end(node, "stale")).warnings
        assert "restart each node on which you have upgraded it" in warning


SINK_CODE = """
from collect_node.plugin import *

class Options(PluginOptions):
    log: str

class AcmeSink(AppendSink[Options]):
    def write(self, batch):
        with open(self.options.log, "a") as file:
            file.write("{version}\\n" * len(batch.records))
"""


async def test_small_tasks_and_remote_sinks_use_the_newest_version(tmp_path: Path) -> None:
    """The node that reads for a remote sink may have another version of it, because it does not run that sink."""
    mesh = Mesh(tmp_path)
    for node, version in zip(mesh.nodes, ["1.9", "1.9", "1.10"], strict=True):
        node.tree = install_plugin(tmp_path / f"site-{node.name}", SINK_CODE.format(version=version), version=version)
    log = tmp_path / "log"
    source = {"plugin": "bench", "records": 5}
    sink = {"plugin": "acme", "log": str(log)}
    async with mesh:
        await wait_for_versions(mesh)
        first = mesh.nodes[0]
        placed = {"source": source | {"placement": {"nodes": ["a"]}}, "sink": sink}
        tasks = [await submit_task(first, spec) for spec in [placed, {"source": source, "sink": sink}] * 6]
        for task in tasks:
            run = (await wait_for_end(first, task.id)).run
            assert run is not None
            assert (run.state, run.warnings) == ("succeeded", [])
    assert Counter(log.read_text().split()) == {"1.10": 60}
