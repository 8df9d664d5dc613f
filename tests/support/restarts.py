"""A database server that a test can restart, and a workload that continues after the restart."""

import contextlib
import functools
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from tests.support.ports import reserve_ports


class Server(contextlib.ExitStack):
    """A server that keeps its data and its port over a restart. PostgreSQL is stopped as by a crash."""

    def __init__(self, folder: str, run: Callable[..., AbstractContextManager[str]], *flags: str) -> None:
        super().__init__()
        self._run = functools.partial(run, Path(folder), *flags, port=reserve_ports(1))
        self._pid_file = Path(folder, "data", "postmaster.pid")
        self.start()

    def start(self) -> None:
        self.url = self.enter_context(self._run())
        if self._pid_file.exists():
            self.callback(os.kill, int(self._pid_file.read_text().split()[0]), signal.SIGQUIT)

    def restart(self) -> None:
        self.close()
        self.start()


@contextlib.contextmanager
def keep_running(steps: Callable[[], Generator[Any]]) -> Iterator[Counter[Any]]:
    """Take steps in a thread, and begin again after an error. Yields the counts of the results."""
    stop, results = threading.Event(), Counter[Any]()

    def run() -> None:
        while not stop.wait(0.1):
            with contextlib.suppress(Exception), contextlib.closing(steps()) as taken:  # the server may be down
                while not stop.wait(0.02):
                    results[next(taken)] += 1

    (thread := threading.Thread(target=run)).start()
    try:
        yield results
    finally:
        stop.set()
        thread.join()
