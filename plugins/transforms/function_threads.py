"""Runs the functions of users outside the event loop, so that one that waits holds up no other task.

A function need not be thread-safe. One thread imports its module and makes all of its calls, so the module may keep
objects that are bound to a thread, such as an SQLite connection. Jobs with the same function take turns.

This module also tells the worker what functions leave behind; see `node.execution.workers.retirement`.
"""

import functools
import itertools
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")

TURN_SECONDS = 0.05
"""Seconds after which a job lets the next one call the function. Shorter turns cost more thread switches."""
CLOSE_SECONDS = 2.0
"""How long a call may go on after its job has stopped, for example in its `finally` blocks. Then it is abandoned."""

before_function: list[Callable[[], object]] = []
"""What the worker does before a function is loaded."""
abandoned_calls: set[Future[Any]] = set()
"""The calls that go on although their job has ended."""
has_cut_call = threading.Event()
"""Set when a call has failed or was stopped, so that it may not have ended its programs. The worker clears it."""
running_calls: set[int] = set()
"""The serial numbers of the calls in progress. A worker reports them, so that its node notices one that hangs."""
_call_numbers = itertools.count()


def submit_call(thread_key: Hashable, call: Callable[[], T]) -> Future[T]:
    """Queue a call for the thread with this key."""
    return _get_thread(thread_key).submit(_track_call, call)


@functools.cache
def _get_thread(_key: Hashable) -> ThreadPoolExecutor:
    for prepare in before_function:
        prepare()
    return ThreadPoolExecutor(1, "function")


def _track_call(call: Callable[[], T]) -> T:
    number = next(_call_numbers)
    running_calls.add(number)
    try:
        return call()
    finally:
        running_calls.remove(number)


def abandon_call(call: Future[T]) -> None:
    """Count a call as abandoned until it has ended."""
    abandoned_calls.add(call)
    call.add_done_callback(abandoned_calls.discard)


def take_turn(rows: Iterator[T]) -> Iterator[T]:
    """Yield rows for the time of one turn, and at least one."""
    ends_at = time.monotonic() + TURN_SECONDS
    for row in rows:
        yield row
        if time.monotonic() > ends_at:
            return
