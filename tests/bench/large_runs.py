"""Very large runs on three real nodes, through the commands. The steward is killed in the middle of each."""

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import COMMAND, Mesh, Node, NodeSetup, fetch_task, wait_until

TIMEOUT = 3600.0
SIZES = {"files": 20_000, "slices": 10_000, "shards": 100_000}


def prepare_task(root: Path, kind: str, count: int) -> dict[str, Any]:
    """Writes `count` rows, and returns a task that has one of them in each file, slice or shard."""
    kinds: dict[str, tuple[int, dict[str, Any]]] = {
        "files": (1, {"mode": "incremental", "incremental": {"field": "n"}, "limits": {"rate": count // 10}}),
        "slices": (count, {"mode": "range", "range": {"field": "n", "from": 0, "to": count, "step": 1}}),
        "shards": (500, {"limits": {"shards": count}}),
    }
    step, fields = kinds[kind]
    for start in range(0, count, step):
        rows = (f'{{"n":{number:>100}}}\n' for number in range(start, start + step))
        (root / f"{start}.jsonl").write_text("".join(rows))
    ends = {"source": {"plugin": "jsonl", "path": "*.jsonl"}, "sink": {"plugin": "jsonl", "path": "out"}}
    return {"name": kind, **ends, **fields}


async def run_collect(node: Node, *words: str) -> bytes:
    command = await asyncio.create_subprocess_exec(
        COMMAND.with_name("collect"), *words, "--url", node.url, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await command.communicate()
    assert command.returncode == 0, output
    return output


async def wait_for_records(node: Node, name: str, records: float) -> Task:
    """The task, when it has written so many records or has ended."""

    async def enough() -> Task | None:
        task = await fetch_task(node, name)
        return task if task.run and (task.run.finished_at or task.run.records.written >= records) else None

    return await wait_until(enough, f"{records} records", TIMEOUT, every=1.0)


def read_cpu_seconds(node: Node) -> float:
    process = psutil.Process(node.pid)
    return sum(sum(member.cpu_times()[:4]) for member in (process, *process.children(recursive=True)))


async def measure_run(folder: Path, kind: str, count: int) -> None:
    async with Mesh(folder, place=lambda _: NodeSetup(flags=())) as mesh:
        (folder / "task.json").write_text(json.dumps(prepare_task(mesh.root, kind, count)))
        began, cpu = time.monotonic(), -sum(map(read_cpu_seconds, mesh.nodes))
        await run_collect(mesh.nodes[0], "submit", str(folder / "task.json"))
        task = await wait_for_records(mesh.nodes[0], kind, count / 3)
        assert task.state == "running", task
        steward = mesh.get_node(task.steward or "")
        others = [node for node in mesh.nodes if node is not steward]
        cpu += read_cpu_seconds(steward)
        await steward.kill()
        task = await wait_for_records(others[0], kind, float("inf"))
        assert task.state == "succeeded", task
        seconds, cpu = time.monotonic() - began, cpu + sum(map(read_cpu_seconds, others))
        shards = json.loads(await run_collect(others[1], "show", kind, "--shards", "-o", "json"))
        print(f"{count:,} {kind}: {len(shards):,} shards, {seconds:.0f} s, {cpu * 1000 / count:.1f} ms of CPU each")
        assert sum(shard["records"]["written"] for shard in shards) == count
        rows = (line for part in mesh.root.glob("out/*.jsonl") for line in part.read_text().splitlines())
        assert sorted(int(json.loads(row)["n"]) for row in rows) == list(range(count))
        await steward.start()
        await mesh.wait_until_ready(within=TIMEOUT)
        assert (await wait_for_records(steward, kind, float("inf"))).state == "succeeded"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.large_runs", description=__doc__)
    parser.add_argument("--only", choices=SIZES)
    parser.add_argument("--count", type=int, help="a multiple of 500")
    flags = parser.parse_args()
    for kind in [flags.only] if flags.only else SIZES:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            asyncio.run(measure_run(Path(folder), kind, flags.count or SIZES[kind]))


if __name__ == "__main__":
    main()
