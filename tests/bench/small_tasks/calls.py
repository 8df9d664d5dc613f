"""Counts the calls of Python functions for a task in real nodes. A coroutine counts again each time it resumes.

To see where the calls are: `python -m tests.bench.small_tasks.calls KIND`.
"""

import argparse
import contextlib
import functools
import itertools
import json
import signal
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import psutil
import uvloop

from tests.bench.small_tasks import workloads
from tests.bench.small_tasks.lab import Lab, Sink, Spec, run_api, run_database
from tests.bench.small_tasks.meters import encode_tasks, submit_tasks, wait_for_successes
from tests.scenarios.mesh import Mesh, wait_until

Function = tuple[str, int, str]
"""Its file, line and name."""


class Profiles(NamedTuple):
    """The calls in the main processes and in the workers, for this number of tasks."""

    mains: Counter[Function]
    workers: Counter[Function]
    tasks: int

    @property
    def worker_calls(self) -> float:
        return self.workers.total() / self.tasks

    @property
    def all_calls(self) -> float:
        return self.worker_calls + self.mains.total() / self.tasks


def _count_calls(profiles: Iterable[Path]) -> Counter[Function]:
    calls = Counter[Function]()
    for profile in profiles:
        for file, line, name, count in json.loads(profile.read_text()):
            calls[file, line, name] += count
    return calls


async def profile_tasks(
    lab: Lab, sink: Sink | None, build_task: Callable[[int], Spec], tasks: int, *, nodes: int = 1, is_bulk: bool = True
) -> Profiles:
    """Profile tasks on a fresh mesh, after a first load that has started its workers and created the table."""
    count = lab.scale_count(tasks)
    first_load = min(count, 1000 * nodes)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        async with replace(lab, profiles=Path(folder)).run_mesh(nodes, sink) as mesh:
            async with mesh.nodes[0].open_client() as client:
                await submit_tasks(mesh, encode_tasks(build_task, range(count, count + first_load)))
                await wait_for_successes(client, first_load)
                async with _profile_processes(mesh, Path(folder)):
                    await submit_tasks(mesh, encode_tasks(build_task, range(count)), is_bulk=is_bulk)
                    await wait_for_successes(client, first_load + count)
            mains = {Path(folder, f"{node.pid}.prof") for node in mesh.nodes}

        workers = _list_files(Path(folder), ".prof") - mains
        return Profiles(_count_calls(mains), _count_calls(workers), count)


def _list_files(folder: Path, suffix: str) -> set[Path]:
    return set(folder.glob(f"*{suffix}"))


async def profile_kind(lab: Lab, kind: str, tasks: int, *, nodes: int = 1) -> Profiles:
    """Profile tasks of one of the kinds of `workloads`, which write into PostgreSQL."""
    async with run_database("PostgreSQL") as sink:
        return await profile_tasks(
            lab, sink, functools.partial(workloads.build_task, lab, sink, kind), tasks, nodes=nodes
        )


@contextlib.asynccontextmanager
async def _profile_processes(mesh: Mesh, folder: Path) -> AsyncIterator[None]:
    mains = [psutil.Process(node.pid) for node in mesh.nodes]
    processes = [*mains, *(child for main in mains for child in main.children())]

    async def toggle_profiles(suffix: str) -> None:
        async def have_all_answered() -> bool:
            return len(_list_files(folder, suffix)) == len(processes)

        for process in processes:
            process.send_signal(signal.SIGUSR2)
        await wait_until(have_all_answered, f"a file {suffix} of each process")

    await toggle_profiles(".started")
    yield
    assert len(processes) == sum(1 + len(main.children()) for main in mains), "a worker has not been profiled"
    await toggle_profiles(".prof")


def _print_functions(calls: Counter[Function], tasks: int) -> None:
    """Print a line for each file."""
    print(f"{calls.total() / tasks:.1f} calls for a task")
    for file, group in itertools.groupby(sorted(calls), lambda function: function[0]):
        counts = [(function[2], calls[function] / tasks) for function in group]
        if (total := sum(count for _, count in counts)) >= 1:
            names = " ".join(f"{name}:{count:.2g}" for name, count in counts if count >= 0.2)
            print(f"{total:5.1f} {'/'.join(Path(file).parts[-2:])}  {names}")


async def _print_profiles(flags: argparse.Namespace) -> None:
    with run_api() as api:
        lab = Lab(api, 1.0)
        async with run_database(flags.sink) as sink:
            build_task = functools.partial(workloads.build_task, lab, sink, flags.kind)
            profiles = await profile_tasks(
                lab, sink, build_task, flags.tasks, nodes=flags.nodes, is_bulk=not flags.single
            )
    for name, calls in (("workers", profiles.workers), ("main processes", profiles.mains)):
        print(f"== {name}: ", end="")
        _print_functions(calls, profiles.tasks)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.small_tasks.calls", description=__doc__)
    parser.add_argument("kind", help="see tests.bench.small_tasks.workloads")
    parser.add_argument("--tasks", type=int, default=3000)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--sink", default="PostgreSQL")
    parser.add_argument("--single", action="store_true", help="send one request for each task")
    uvloop.run(_print_profiles(parser.parse_args()))


if __name__ == "__main__":
    main()
