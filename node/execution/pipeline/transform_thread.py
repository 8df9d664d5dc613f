"""Keeps the event loop free while a transform waits or computes, so that the other jobs of a worker go on."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

T = TypeVar("T")

MAX_IDLE_THREADS = 64
"""The most idle threads that a worker keeps for later row batches."""
_POLL_SECONDS = 0.25


class TransformThread:
    """Runs the transforms of one row batch in their own thread, which can hand single steps back to the event loop.

    A job that is cancelled does not wait for its thread. The thread then ends after its current step.
    If `shared` is given, idle threads are kept in it for later row batches; see `PluginContext`.
    """

    def __init__(self, shared: dict[Hashable, Any] | None) -> None:
        self._idle: list[concurrent.futures.ThreadPoolExecutor] | None = (
            None if shared is None else shared.setdefault(TransformThread, [])
        )
        self._loop = asyncio.get_running_loop()
        self._is_abandoned = threading.Event()
        self._loop_thread = threading.get_ident()

    @property
    def is_current(self) -> bool:
        """Whether the caller is the thread, and not the event loop."""
        return threading.get_ident() != self._loop_thread

    async def run(self, work: Callable[[], T]) -> T:
        # Each batch has an executor to itself, because costly ones would fill a pool.
        executor = self._idle.pop() if self._idle else concurrent.futures.ThreadPoolExecutor(1, "transforms")
        future = executor.submit(work)
        try:
            return await asyncio.wrap_future(future)
        finally:
            self._is_abandoned.set()
            if future.done() and self._idle is not None and len(self._idle) < MAX_IDLE_THREADS:
                self._idle.append(executor)
            else:
                executor.shutdown(wait=False)

    def call_here(self, step: Callable[[], T]) -> T:
        """Call a step in the thread. Raises CancelledError if the job has ended meanwhile."""
        result = step()
        self._require_job()
        return result

    def call_on_loop(self, step: Callable[[], T]) -> T:
        """From the thread, run `step` in the event loop and wait for its result.

        This is for code that may not be thread-safe, such as a transform of another package.
        """

        async def call() -> T:
            self._require_job()
            return step()

        self._require_job()
        future = asyncio.run_coroutine_threadsafe(call(), self._loop)
        while concurrent.futures.wait([future], _POLL_SECONDS).not_done:  # the loop may be closed before the call
            self._require_job()
        return future.result()

    def _require_job(self) -> None:
        if self._is_abandoned.is_set():
            raise concurrent.futures.CancelledError
