"""Writes the log on one thread: appends everything that is queued, then syncs once.

A full disk loses nothing. Records that could not be written stay queued in order and are retried. Meanwhile
`stalled` holds the error.
"""

import threading
import time
from collections.abc import Callable, Sequence

from state.storage.log import Log, LogLocation

GROUP_COMMIT_DELAY = 0.002
"""Seconds to wait for more records if the last sync was less than this ago. One fdatasync costs more than the
wait.
"""
RETRY_INTERVAL = 0.5
"""Seconds between attempts while the disk refuses writes."""

DurableCallback = Callable[[list[LogLocation]], None]


class LogWriter:
    """Appends to the log on a thread of its own.

    `submit_records` may be called from any thread. `done(locations)` runs on the writer's thread once the records
    are durable.
    """

    def __init__(self, log: Log, on_stall: Callable[[OSError | None], None] = lambda _: None) -> None:
        self._log = log
        self._on_stall = on_stall
        self._queue: list[_AppendGroup | _Call] = []
        self._wake = threading.Condition()
        self._closing = False
        self.stalled: OSError | None = None
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit_records(self, payloads: Sequence[bytes], done: DurableCallback) -> None:
        with self._wake:
            last = self._queue[-1] if self._queue else None
            if not isinstance(last, _AppendGroup):
                last = _AppendGroup()
                self._queue.append(last)
            last.submissions.append((payloads, done))
            self._wake.notify()

    def submit_call(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Run `work` on the writer's thread, between the records submitted before and after it. Then call
        `done` there.

        The earlier records are durable by then. If `work` raises OSError, the disk is assumed to be full and
        `work` is retried.
        """
        with self._wake:
            self._queue.append(_Call(work, done))
            self._wake.notify()

    def close(self) -> None:
        """Write what is queued, unless the disk refuses writes, then close the log."""
        with self._wake:
            self._closing = True
            self._wake.notify()
        self._thread.join()
        self._log.close()

    def _run(self) -> None:
        last = 0.0
        while True:
            with self._wake:
                while not self._queue and not self._closing:
                    self._wake.wait()
                if not self._queue:
                    return

            wait = GROUP_COMMIT_DELAY - (time.monotonic() - last)
            if wait > 0 and not self._closing:
                time.sleep(wait)

            with self._wake:
                operations = self._queue
                self._queue = []
            if not all(self._execute_with_retry(operation) for operation in operations):
                return
            last = time.monotonic()

    def _execute_with_retry(self, operation: "_AppendGroup | _Call") -> bool:
        """Run an operation, and retry it until the disk accepts it. Returns False if the log is closed before that."""
        while True:
            try:
                operation.execute(self._log)
                break
            except OSError as error:
                if self.stalled is None:
                    self.stalled = error
                    self._on_stall(error)
                with self._wake:
                    if self._closing:
                        return False
                    self._wake.wait(RETRY_INTERVAL)
        if self.stalled is not None:
            self.stalled = None
            self._on_stall(None)
        operation.notify()
        return True


class _AppendGroup:
    """Payloads that were submitted one after the other. They share one write and one sync."""

    def __init__(self) -> None:
        self.submissions: list[tuple[Sequence[bytes], DurableCallback]] = []
        self._locations: list[LogLocation] = []

    def execute(self, log: Log) -> None:
        self._locations = log.append([payload for payloads, _ in self.submissions for payload in payloads])
        log.sync()

    def notify(self) -> None:
        offset = 0
        for payloads, done in self.submissions:
            done(self._locations[offset : offset + len(payloads)])
            offset += len(payloads)


class _Call:
    def __init__(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self._work = work
        self.notify = done

    def execute(self, _log: Log) -> None:
        self._work()
