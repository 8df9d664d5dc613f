"""`make demo`: three nodes on this host collect real input, one is killed, the result is compared.

Three nodes find free ports, keep their data in a temporary folder, and share the folder they work in. First they
collect a batch of small tasks; see demo_batch.py. Then two collections of a year of weather are throttled so that there
is something to see. The node that is killed holds a running shard at that moment. Every published row is compared with
its source.
"""

import asyncio
import csv
import json
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from rich.console import Console

from collect_node import AsyncClient
from collect_node.schema.tasks import TERMINAL, Shard, Task
from examples.bars import Bars
from examples.demo_batch import DATABASE, collect_prices
from examples.nodes import COMMAND, STEP_TIMEOUT, DemoError, Mesh, Node

HERE = Path(__file__).parent
OUT = Path("out/demo")
SINCE, BEFORE = "2013-03-01", "2013-04-01"
KILL_AT = 0.3
"""part of the full collection that is written when a node is killed"""
TIMEOUT = 360.0
"""seconds, after which the demo has failed"""

SPECS: dict[str, dict[str, Any]] = {
    "weather-full": {
        "name": "weather-full",
        "source": {"plugin": "csv", "path": "data/weather.csv"},
        "sink": {"plugin": "jsonl", "path": "published/weather-full"},
        "limits": {"rate": 1000, "shards": 6, "batch_records": 100},
    },
    "weather-march": {
        "name": "weather-march",
        "mode": "range",
        "range": {"field": "time_hour", "from": SINCE, "to": BEFORE, "step": "week"},
        "source": {"plugin": "csv", "path": "data/weather.csv"},
        "sink": {"plugin": "jsonl", "path": "published/weather-march"},
        "limits": {"rate": 80, "batch_records": 20},
    },
}


class Demo:
    """The steps, in order. `work`: the folder that all three nodes share as their root."""

    def __init__(self, console: Console, mesh: Mesh, work: Path) -> None:
        self.console = console
        self.mesh = mesh
        self.work = work
        self.wanted = read_expected_rows(self.work / "data" / "weather.csv")

    async def run(self) -> None:
        self.print_heading("Starting three nodes")
        await self.mesh.start()
        for node in self.mesh.nodes:
            self.console.print(f"  node {node.name}  {node.url}  pid {node.pid}")
        self.console.print(f"  To watch them, run in another terminal: {self.build_top_command()}", markup=False)
        async with AsyncClient([node.url for node in self.mesh.nodes]) as client:
            await self.mesh.ready(client)
            self.print_heading("Collecting a batch: one task for each product of a sample API")
            await collect_prices(self.console, client, self.work)

            self.print_heading("Submitting two collections of a year of weather, throttled")
            tasks = {name: await client.submit_task(spec) for name, spec in SPECS.items()}
            for name, task in tasks.items():
                rows = sum(self.wanted[name].values())
                self.console.print(f"  {name:14} {task.mode:6} {rows:6,} rows  task {task.id}")
            began = time.monotonic()
            await self.follow_tasks(client, tasks)
            self.console.print(f"  both succeeded after {time.monotonic() - began:.0f} s")
        self.compare_rows()
        self.save_output()

    def build_top_command(self) -> str:
        """Build the command that watches the mesh. It names all nodes, because one of them will be killed."""
        urls = [f"--url={node.url}" for node in self.mesh.nodes]
        return shlex.join([str(COMMAND.with_name("collect")), "top", *urls])

    def print_heading(self, text: str) -> None:
        self.console.print(f"\n[bold]{text}[/bold]")

    async def follow_tasks(self, client: AsyncClient, tasks: dict[str, Task]) -> None:
        """Show the progress until both tasks have ended. Kill one node on the way."""
        self.print_heading("Collecting")
        killed = False
        with Bars(self.console, {name: rows.total() for name, rows in self.wanted.items()}) as bars:
            while True:
                now = {name: await client.get_task(task.id) for name, task in tasks.items()}
                written = {name: task.run.records.written if task.run else 0 for name, task in now.items()}
                ended = all(task.state == "succeeded" for task in now.values())
                bars.show(written, last=ended)
                if lost := [f"{task.name} {task.state}: {task.reason}" for task in now.values() if has_failed(task)]:
                    raise DemoError("; ".join(lost))
                if ended:
                    break
                if not killed and written["weather-full"] >= KILL_AT * self.wanted["weather-full"].total():
                    await self.kill_busy_node(client, tasks)
                    killed = True
                await asyncio.sleep(0.3)
        if not killed:
            raise DemoError("both collections ended before a node was killed")

    async def kill_busy_node(self, client: AsyncClient, tasks: dict[str, Task]) -> None:
        """Kill a node that runs a shard, then show which nodes continue its shards."""
        shards = await list_running_shards(client, tasks)
        victim = max(self.mesh.nodes, key=lambda node: sum(s.node in (node.id, node.name) for _, s in shards))
        orphans = [(name, shard) for name, shard in shards if shard.node in (victim.id, victim.name)]
        if not orphans:
            raise DemoError("no node holds a running shard, so there is nobody to kill")
        victim.send(signal.SIGKILL)
        self.console.print(
            f"[bold red]  SIGKILL to node {victim.name}[/bold red] (pid {victim.pid}), which holds "
            f"{len(orphans)} running shard(s)"
        )
        began = time.monotonic()
        for name, orphan in orphans:
            successor = await self.wait_for_takeover(client, tasks[name], orphan, victim)
            self.console.print(
                f"  [green]taken over[/green]: {name} shard {orphan.id}  {victim.name} -> {successor}  "
                f"{describe_resume_point(orphan)}, seen after {time.monotonic() - began:.1f} s"
            )

    async def wait_for_takeover(self, client: AsyncClient, task: Task, orphan: Shard, victim: Node) -> str:
        """Wait until another node has the shard, and return that node's name."""
        end = time.monotonic() + STEP_TIMEOUT
        while time.monotonic() < end:
            for shard in await client.list_shards(task.id):
                if shard.id == orphan.id and shard.node and shard.node not in (victim.id, victim.name):
                    return self.mesh.name_of(shard.node)
            await asyncio.sleep(0.1)
        raise DemoError(f"nobody took shard {orphan.id} of task {task.id} over within {STEP_TIMEOUT} s")

    def compare_rows(self) -> None:
        """Compare the published rows with the source, counting duplicates."""
        self.print_heading("Comparing the published rows with the source")
        for name, wanted in self.wanted.items():
            got = read_published_rows(self.work / "published" / name)
            missing, extra = (wanted - got).total(), (got - wanted).total()
            if missing or extra:
                raise DemoError(f"{name}: {missing:,} rows are missing, {extra:,} are too many")
            self.console.print(f"  [green]equal[/green]: {name:14} {got.total():6,} rows, none lost, none twice")

    def save_output(self) -> None:
        shutil.rmtree(OUT, ignore_errors=True)
        OUT.parent.mkdir(exist_ok=True)
        shutil.copytree(self.work / "published", OUT)
        self.console.print("\nThe published rows are in:")
        self.console.print(f"  {OUT / Path(DATABASE).name}")
        for name in SPECS:
            self.console.print(f"  {OUT / name}/")


def describe_resume_point(orphan: Shard) -> str:
    return "from its start or later" if orphan.position is None else f"from byte {orphan.position:,} or later"


def has_failed(task: Task) -> bool:
    return task.state in TERMINAL and task.state != "succeeded"


async def list_running_shards(client: AsyncClient, tasks: dict[str, Task]) -> list[tuple[str, Shard]]:
    shards = [(name, shard) for name, task in tasks.items() for shard in await client.list_shards(task.id)]
    return [(name, shard) for name, shard in shards if shard.state == "running" and shard.node]


def read_expected_rows(source: Path) -> dict[str, Counter[str]]:
    """Return the rows that each collection has to publish."""
    with source.open(newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    return {
        "weather-full": Counter(map(serialize_row, rows)),
        "weather-march": Counter(serialize_row(row) for row in rows if SINCE <= row["time_hour"] < BEFORE),
    }


def read_published_rows(folder: Path) -> Counter[str]:
    """Return the rows in the visible parts of a file sink."""
    parts = sorted(path for path in folder.glob("*.jsonl") if not path.name.startswith("."))
    return Counter(
        serialize_row(json.loads(line)) for path in parts for line in path.read_text(encoding="utf-8").splitlines()
    )


def serialize_row(row: dict[str, Any]) -> str:
    return json.dumps(row, sort_keys=True)


async def run_demo(console: Console) -> None:
    with tempfile.TemporaryDirectory(prefix="collect-demo-") as name:
        folder = Path(name)
        work = folder / "work"
        work.mkdir()
        shutil.copytree(HERE / "data", work / "data")
        with Mesh(folder, work) as mesh:
            await Demo(console, mesh, work).run()


def run_to_end(demo: Callable[[Console], Awaitable[None]], timeout: float) -> int:
    """Run a demo, say how it has ended, and return the exit code."""
    console = Console(highlight=False, soft_wrap=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the nodes end with us
    began = time.monotonic()
    try:
        asyncio.run(asyncio.wait_for(demo(console), timeout))
    except TimeoutError:
        console.print(f"[bold red]demo failed[/bold red]: not done after {timeout:.0f} s")
        return 1
    except KeyboardInterrupt:
        console.print("demo stopped; its nodes and temporary files are gone")
        return 130
    except Exception as error:  # noqa: BLE001 -- whatever it was, the demo says so in a line and fails
        console.print(f"[bold red]demo failed[/bold red]: {type(error).__name__}: {error}")
        return 1
    console.print(f"[bold green]demo passed[/bold green] in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(run_to_end(run_demo, TIMEOUT))
