"""`make bench ONLY=plugins`: measures all sources and sinks, and writes docs/performance.md. It takes some
minutes.

`python -m tests.bench.plugins SYSTEM [ROW]` measures one system, such as `files`, and prints the rows of the tables.
"""

import argparse
import asyncio
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop

from node.tuning import tune_interpreter
from tests.bench.plugins.cases import SYSTEMS, Case, make_flights
from tests.bench.plugins.worker import InProcessWorker, PreloadedSource

PAGE = Path(__file__).parents[3] / "docs" / "performance.md"
ROUNDS = 3
HEAD = "| {} | node | plain loop | ratio | memory |\n|---|---|---|---|---|\n"
TITLE = "## Sources and sinks\n"
TEXT = """
`make bench ONLY=plugins` has measured this and written the rest of the page, on {cores} cores with Python {python}.

**Speed** is in records per second of processor time. A record has 16 fields and about 250 bytes. `node` is one shard,
from the source to the sink. `plain loop` is a loop of a few lines that does the same with the same driver, but cannot
resume, retry or tell records apart. Both were measured in turns, and the faster of {rounds} rounds counts. The time in
which a server works is not included.

**Memory** is what one shard adds to a worker process at most. Sources wait for a slow sink here, sinks get records as
fast as they take them.

### Sources

{sources}
### Sinks

{sinks}"""


class Meter:
    """Measures one case."""

    def __init__(self, worker: InProcessWorker, role: str, case: Case, many: int) -> None:
        """`many`: records for the memory of a sink."""
        self._worker, self._role, self._case, self._many = worker, role, case, many
        self._number = 0

    def _build_task(self, ready: dict[str, Any], slow: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Source and sink of one run, with a target of its own."""
        self._number += 1
        own = {
            name: value.replace("{}", str(self._number)) if isinstance(value, str) else value
            for name, value in self._case.task.items()
        }
        return (own, {"plugin": "slow", **slow}) if self._role == "source" else ({"plugin": "ready", **ready}, own)

    async def _measure_memory(self) -> int:
        """Of a shard in a process of its own."""
        await self._fill_source()
        tasks = (
            self._build_task({"total": 1}, {}),
            self._build_task({"total": self._many, "fresh": True}, {"pause": 0.002}),
        )
        given = [str(self._worker.folder), json.dumps(tasks)]
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.bench.plugins.memory", *given, stdout=subprocess.PIPE
        )
        output, _ = await process.communicate()
        return int(output)

    async def _fill_source(self) -> float:
        if self._case.fill:
            await self._case.fill()
        return time.process_time()

    async def measure_row(self) -> str:
        most = await self._measure_memory()
        node, plain = [], []
        for _ in range(ROUNDS):
            begun = await self._fill_source()
            written = await self._worker.run(*self._build_task({}, {}))
            assert written == len(PreloadedSource.records), f"{self._case.name}: {written} records"
            node.append(time.process_time() - begun)
            begun = await self._fill_source()
            await self._case.loop()
            plain.append(time.process_time() - begun)
        count, ours, other = len(PreloadedSource.records), min(node), min(plain)
        rates = f"{count / ours:,.0f} | {count / other:,.0f} | {other / ours:.0%}"
        return f"| {self._case.name} | {rates} | {most / 1e6:.0f} MB |"


async def measure_system(name: str, only: str) -> None:
    """Print the rows of a system, each after its role. `only`: a part of their names."""
    system, count, many = SYSTEMS[name]
    PreloadedSource.records = make_flights(count)
    with tempfile.TemporaryDirectory() as folder_name:
        folder = Path(folder_name)
        worker = InProcessWorker(folder)
        async with system(folder, PreloadedSource.records) as cases:
            for role, role_cases in (("source", cases.sources), ("sink", cases.sinks)):
                for case in (case for case in role_cases if only in case.name):
                    print(role, await Meter(worker, role, case, many).measure_row(), flush=True)
        await worker.close()


def write_page(systems: list[str]) -> None:
    """Measure each system in a process of its own, and write the page."""
    rows: dict[str, list[str]] = {"source": [], "sink": []}
    for name in systems:
        command = [sys.executable, "-m", "tests.bench.plugins", name]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)
        for line in done.stdout.splitlines():
            role, _, row = line.partition(" ")
            rows[role].append(row)
            print(line, flush=True)
    tables = {f"{role}s": HEAD.format(role) + "\n".join([*role_rows, ""]) for role, role_rows in rows.items()}
    PAGE.write_text(
        PAGE.read_text().partition(TITLE)[0]
        + TITLE
        + TEXT.format(cores=os.cpu_count(), python=platform.python_version(), rounds=ROUNDS, **tables)
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.plugins", description=__doc__)
    parser.add_argument("system", nargs="?", choices=list(SYSTEMS))
    parser.add_argument("row", nargs="?", default="", help="a part of the name of the rows to measure")
    args = parser.parse_args()
    if args.system is None:
        write_page(list(SYSTEMS))
        return
    tune_interpreter()
    uvloop.run(measure_system(args.system, args.row))


if __name__ == "__main__":
    main()
