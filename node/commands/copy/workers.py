"""Starts the first workers of a copy before its node is imported, so that they get ready in the meantime."""

import contextlib
import functools
import importlib
import selectors
import socket
from collections.abc import Iterator

from collect_node.platform.capacity import count_cores
from collect_node.platform.loops import preload_loop
from node.base.tuning import freeze_loaded_objects, reserve_fork
from node.commands.copy.job import CopyJob
from node.execution.workers.spawning import start_spare_worker, stop_spare_workers
from node.spec.addresses import get_scheme
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits

MAX_FORKED_WORKERS = 4
"""The default number of shards. Each fork takes a few milliseconds, also if its worker is never used."""
PRELOAD_DELAY = 0.15
"""Seconds for which the further workers leave the cores to the node and the first worker, until those have loaded."""


@contextlib.contextmanager
def start_workers(job: CopyJob, registry: Registry) -> Iterator[None]:
    """Fork the workers if that is safe, or else spawn one. Unused ones end with the block. Raises OSError.

    A plugin of another package may have opened files or connections on import, which a fork would lose.
    """
    try:
        if reserve_fork() and registry.has_loaded_only_own_plugins():
            _fork_workers(min(job.task.spec.limits.shards or MAX_FORKED_WORKERS, count_cores()), _list_modules(job))
        else:
            start_spare_worker()
        yield
    finally:
        stop_spare_workers()


def _list_modules(job: CopyJob) -> list[str]:
    """List the slow imports that the job's workers will need. All need pyarrow, unless their rows pass undecoded."""
    spec = job.task.spec
    is_postgresql = [get_scheme(str(end.get("url"))) in ("postgresql", "postgres") for end in (spec.source, *spec.sink)]
    modules = ["asyncpg"] if any(is_postgresql) else []
    if spec.transform or not all(is_postgresql):
        modules.append("collect_node._data.arrow")
    return modules + [module for sink in spec.sink for module in get_traits(sink).slow_imports]


def _fork_workers(count: int, modules: list[str]) -> None:
    from node.execution.workers.worker import run_worker

    preload_loop()
    freeze_loaded_objects()  # a garbage collection in a worker would copy every page that holds one
    for number in range(min(count, MAX_FORKED_WORKERS)):
        prepare = functools.partial(_preload_modules, modules=modules, delay=PRELOAD_DELAY if number else 0)
        start_spare_worker(functools.partial(run_worker, prepare=prepare))


def _preload_modules(connection: socket.socket, *, modules: list[str], delay: float) -> None:
    """Import the modules after `delay` seconds, or as soon as the node speaks."""
    with selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        selector.select(delay)
    with contextlib.suppress(ImportError):  # a job that needs it reports the error
        for module in modules:
            importlib.import_module(module)
