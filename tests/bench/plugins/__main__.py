"""`make bench ONLY=plugins`: measures all sources and sinks in some minutes.

Speed is in records for a second of CPU time, without that of the servers. A record has 16 fields and about 250 bytes.
The node runs one shard. The plain loop does the same with the same driver, but cannot resume, retry or handle errors in
single records. The two take turns, and the fastest round of each counts.

Memory is the most that one shard adds to a worker process. To provoke the worst case, sources are measured with a slow
sink, and sinks are fed records as fast as they accept them.

`python -m tests.bench.plugins SYSTEM [ROW]` measures one system, such as `files`, and prints the rows of the tables.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop

from node.base.tuning import tune_interpreter
from tests.bench.plugins.cases import SYSTEMS, Case, make_flights
from tests.bench.plugins.worker import InProcessWorker, PreloadedSource

ROUNDS = 3
HEAD = "| role | plugin | node | plain loop | ratio | memory |\n|---|---|---|---|---|---|"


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
                    print("|", role, await Meter(worker, role, case, many).measure_row(), flush=True)
        await worker.close()


def measure_all_systems() -> None:
    """Measure each system in a process of its own."""
    print(HEAD, flush=True)
    for name in SYSTEMS:
        subprocess.run([sys.executable, "-m", "tests.bench.plugins", name], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.plugins", description=__doc__)
    parser.add_argument("system", nargs="?", choices=list(SYSTEMS))
    parser.add_argument("row", nargs="?", default="", help="a part of the name of the rows to measure")
    args = parser.parse_args()
    if args.system is None:
        measure_all_systems()
        return
    tune_interpreter()
    uvloop.run(measure_system(args.system, args.row))


if __name__ == "__main__":
    main()
