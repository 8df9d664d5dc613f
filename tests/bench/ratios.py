"""Measure CPU time relative to a baseline that runs alternately, so that a slow or busy machine cancels out."""

import asyncio
import csv
import itertools
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from tests.bench.load import build_task_line, write_rows
from tests.bench.plugins.worker import InProcessWorker
from tests.bench.rates import read_cpu_seconds, run_nodes, run_tasks

ROUNDS = 7
TASKS = 50_000
ROWS = 100_000

Measure = Callable[[], float]
"""Does the work once. Returns the seconds of processor time for one task or record."""


class Ratio(NamedTuple):
    """Medians of all rounds."""

    ours: float
    other: float
    ratio: float


def compare_alternately(ours: Measure, other: Measure, rounds: int = ROUNDS) -> Ratio:
    _, *pairs = [(ours(), other()) for _ in range(1 + rounds)]  # the first one fills caches
    return Ratio(
        *map(
            statistics.median,
            zip(*((our_time, other_time, our_time / other_time) for our_time, other_time in pairs), strict=True),
        )
    )


def _time_per_item(work: Callable[[], object], count: int) -> float:
    began = time.process_time()
    work()
    return (time.process_time() - began) / count


def measure_calibration() -> float:
    """The least that any task queue in Python does: decode a task, run a coroutine for it, encode the result."""
    lines = list(map(build_task_line, range(TASKS)))

    async def run(text: bytes) -> bytes:
        return msgspec.json.encode({"state": "succeeded", **msgspec.json.decode(text)})

    async def run_all() -> None:
        for text in lines:
            await run(text)

    return _time_per_item(lambda: asyncio.run(run_all()), len(lines))


@contextmanager
def run_revision(revision: str = "", main: list[float] | None = None) -> Iterator[Measure]:
    """Small tasks on a real node, with all its threads and workers. Without a revision: of this working tree.

    `main`: gets the share of the main process, for each round.
    """
    with extract_revision(revision) as code, run_nodes(1, "local", code=code) as (urls, (process,)):

        def measure() -> float:
            before, alone = read_cpu_seconds(process), sum(process.cpu_times()[:2])
            asyncio.run(run_tasks(urls, TASKS))
            whole = read_cpu_seconds(process) - before
            if main is not None:
                main.append((sum(process.cpu_times()[:2]) - alone) / whole)
            return whole / TASKS

        yield measure


@contextmanager
def extract_revision(revision: str) -> Iterator[str]:
    """Yield a folder with the files of a revision. Without a revision it is empty."""
    with tempfile.TemporaryDirectory(prefix="bench-") as code:
        if revision:
            tree = subprocess.run(["git", "archive", revision], check=True, stdout=subprocess.PIPE)
            subprocess.run(["tar", "-x", "-C", code], check=True, input=tree.stdout)
        yield code


def compare_csv_to_jsonl() -> Ratio:
    """A whole run from CSV to JSON Lines, against csv and msgspec alone. Both must write the same bytes."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder_name, asyncio.Runner() as loop:
        folder, numbers = Path(folder_name), itertools.count()
        write_rows(folder / "rows.csv", ROWS)
        worker = InProcessWorker(folder)

        def ours() -> None:
            sink = {"plugin": "jsonl", "path": f"out-{next(numbers)}"}
            loop.run(worker.run({"plugin": "csv", "path": "rows.csv"}, sink))

        ratio = compare_alternately(
            lambda: _time_per_item(ours, ROWS), lambda: _time_per_item(lambda: _run_plain_loop(folder), ROWS)
        )
        written = b"".join(part.read_bytes() for part in sorted(folder.glob("out-0/*.jsonl")))
        assert written == (folder / "plain.jsonl").read_bytes()
    return ratio


def _run_plain_loop(folder: Path) -> None:
    encode = msgspec.json.Encoder().encode_lines
    with (folder / "rows.csv").open(newline="") as source, (folder / "plain.jsonl").open("wb") as sink:
        rows = csv.reader(source)
        columns = next(rows)
        while records := [dict(zip(columns, row)) for row in itertools.islice(rows, 500)]:  # noqa: B905 -- faster
            sink.write(encode(records))
