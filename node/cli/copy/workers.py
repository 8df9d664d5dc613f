"""Starts the first workers of a copy before its node is imported, so that they get ready in the meantime."""

import contextlib
import functools
import importlib
import os
from collections.abc import Iterator

from node.cli.copy.job import CopyJob
from node.execution.workers.spawning import start_spare_worker, stop_spare_workers
from node.tuning import claim_fork, freeze_loaded_objects
from plugins.registry import Registry

MAX_FORKED_WORKERS = 4
"""The default number of shards. Each fork takes a few milliseconds, also if its worker is never used."""
PRELOADED_MODULES = ("pyarrow", "pyarrow.compute")
"""Nearly every job needs these, and the first worker has nothing else to do until the node has started."""


@contextlib.contextmanager
def start_workers(job: CopyJob, registry: Registry) -> Iterator[None]:
    """Fork the workers if that is safe, or else spawn one. Unused ones end with the block. Raises OSError.

    A plugin of another package may have opened files or connections on import, which a fork would lose.
    """
    try:
        if claim_fork() and registry.has_loaded_only_own_plugins():
            _fork_workers(min(job.task.spec.limits.shards or MAX_FORKED_WORKERS, os.cpu_count() or 1))
        else:
            start_spare_worker()
        yield
    finally:
        stop_spare_workers()


def _fork_workers(count: int) -> None:
    from node.execution.workers.worker import run_worker

    freeze_loaded_objects()  # a garbage collection in a worker would copy every page that holds one
    start_spare_worker(functools.partial(run_worker, prepare=_preload_modules))
    for _ in range(1, min(count, MAX_FORKED_WORKERS)):
        start_spare_worker(run_worker)


def _preload_modules() -> None:
    for name in PRELOADED_MODULES:
        with contextlib.suppress(ImportError):  # a job that needs it reports the error
            importlib.import_module(name)
