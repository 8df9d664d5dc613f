"""Sends what a user's function prints or logs to the log of its own run.

A worker runs the functions of several tasks at once, in threads and on its event loop. So a context variable names the
current capture, and `sys.stdout` and `sys.stderr` look it up for each write. Python does not pass context variables to
threads, so starting a thread and submitting to a thread pool are patched to pass this one, as tracing libraries do.

A thread or an asyncio task that one function has started may also serve others, as a `logging.QueueListener` does. So
such *background* output is not kept once a function that sees hidden values has run at the same time.

A process is patched when it first runs a function. Child processes and native code write to the file descriptors, which
all tasks share, so their output cannot be masked, and is discarded.
"""

import asyncio
import contextlib
import functools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, TextIO
from weakref import WeakSet

from collect_node.plugin import PluginContext
from plugins.shared.output_lines import FUNCTION_OUTPUT, MAX_LINE_LENGTH, OutputLines

MAX_WAIT_SECONDS = 0.25
"""How long a function waits for the delivery of its lines, in all."""
BACKGROUND_NOT_KEPT = (
    "(the output of its threads and asyncio tasks is not kept from here on, "
    "because they may also serve a task that masks or drops a field)"
)
_STDOUT = 1
_STDERR = 2

is_enabled = threading.Event()
"""Set in the workers of a node. In a command, a function prints to the terminal."""

_open_captures: WeakSet["Capture"] = WeakSet()
_open_captures_lock = threading.Lock()


class Capture:
    """Joins the writes of each thread to whole lines, because a secret can be masked only as a whole."""

    def __init__(self, lines: "FunctionOutput") -> None:
        self._lines = lines
        self._unfinished: dict[int, str] = {}
        self._pid = os.getpid()
        self._is_closed = False
        self._has_withheld_output = False
        self.hides_values = lines.hides_values
        self.keeps_background = True

        with _open_captures_lock:
            _open_captures.add(self)
            if any(capture.hides_values for capture in _open_captures):
                for capture in _open_captures:
                    capture.keeps_background = False

    def write(self, text: str) -> None:
        # A thread that outlives the call may work for another task by now. A fork has no event loop.
        if self._is_closed or os.getpid() != self._pid:
            return
        if not self.keeps_background and _is_in_background():
            if not self._has_withheld_output:
                self._has_withheld_output = True
                self._lines.add_line(BACKGROUND_NOT_KEPT)
            return

        thread = threading.get_ident()
        *lines, rest = (self._unfinished.pop(thread, "") + text).replace("\r", "\n").split("\n")
        if rest:
            self._unfinished[thread] = rest[:MAX_LINE_LENGTH]
        self._add_lines(lines)

    def close(self) -> None:
        self._is_closed = True
        with _open_captures_lock:
            _open_captures.discard(self)
        self._add_lines(list(self._unfinished.values()))

    def _add_lines(self, lines: list[str]) -> None:
        for line in lines:
            if line.strip():
                self._lines.add_line(line)


_current = ContextVar[Capture | None]("capture", default=None)
_foreground = ContextVar[object]("foreground", default=None)
"""The thread or asyncio task that is known to work for the current capture."""


def is_capturing() -> bool:
    """Check whether the calling code runs on behalf of a user's function, whose output is being captured."""
    return _current.get() is not None


def _get_task_or_thread() -> object:
    with contextlib.suppress(RuntimeError):  # this thread has no event loop
        if task := asyncio.current_task():
            return task
    return threading.current_thread()


def _is_in_background() -> bool:
    return _foreground.get() not in (threading.current_thread(), _get_task_or_thread())


class FunctionOutput(OutputLines):
    """The output of one function in one job. `reference`: its option `function`."""

    def __init__(self, context: PluginContext, reference: str) -> None:
        super().__init__(context.log, FUNCTION_OUTPUT, reference.rpartition(":")[2])
        self.hides_values = context.internal.hides_values
        self._loop_thread = threading.get_ident()
        self._wait_left = MAX_WAIT_SECONDS
        if is_enabled.is_set():
            _patch_process()

    def add_line(self, line: str) -> None:
        """Add a line, and wait until it has left the process: the function may be about to crash it."""
        super().add_line(line)
        if self._wait_left <= 0 or threading.get_ident() == self._loop_thread:
            return
        is_sent = threading.Event()
        began = time.monotonic()
        self._call_on_loop(lambda: self._loop.call_soon(is_sent.set))  # uvloop sends at the end of an iteration
        is_sent.wait(self._wait_left)
        self._wait_left -= time.monotonic() - began

    @contextlib.contextmanager
    def capture(self) -> Iterator[None]:
        """Capture the output of the block, and of the threads and asyncio tasks that it starts, until it ends."""
        with contextlib.closing(Capture(self)) as capture, enter_capture(capture):
            yield


@contextlib.contextmanager
def enter_capture(capture: Capture | None, *, in_background: bool = False) -> Iterator[None]:
    token = _current.set(capture)
    foreground_token = _foreground.set(None if in_background else _get_task_or_thread())
    try:
        yield
    finally:
        _foreground.reset(foreground_token)
        _current.reset(token)


class _RoutedStream:
    """Stands for a standard stream, or for its binary `buffer`. `descriptor`: what a child process gets."""

    def __init__(self, stream: Any, descriptor: int) -> None:
        self._stream = stream
        self._descriptor = descriptor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    @property
    def buffer(self) -> "_RoutedStream":
        return _RoutedStream(self._stream.buffer, self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: str | bytes) -> int:
        capture = _current.get()
        if capture is None:
            self._stream.write(data)
        else:
            capture.write(data if isinstance(data, str) else str(data, "utf-8", "replace"))
        return len(data)

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        for line in lines:
            self.write(line)


class _LastResort(logging.Handler):
    """Takes the records that no other handler takes. A handler on the root logger would disable `basicConfig`."""

    def __init__(self, original: logging.Handler | None) -> None:
        super().__init__()
        self._original = original
        self.setFormatter(logging.Formatter("%(levelname)s %(message)s"))

    def emit(self, record: logging.LogRecord) -> None:
        if capture := _current.get():
            try:
                capture.write(self.format(record) + "\n")
            except Exception:  # noqa: BLE001 -- as in any handler, a faulty message must not fail its caller
                self.handleError(record)
        elif self._original and record.levelno >= self._original.level:
            self._original.handle(record)


@functools.cache
def _patch_process() -> None:
    sys.stdout = _RoutedStream(sys.stdout, _STDOUT)
    sys.stderr = _RoutedStream(_detach_stderr(), _STDERR)
    logging.lastResort = _LastResort(logging.lastResort)
    _enable_info_records()
    _pass_capture_to_threads()


def _detach_stderr() -> TextIO:
    """Point standard error to the null device, and return a stream to the node's log that no program inherits."""
    sys.stderr.flush()
    log = os.fdopen(os.dup(_STDERR), "w", buffering=1, encoding=sys.stderr.encoding, errors="backslashreplace")
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, _STDERR)
    os.close(null)
    return log


def _enable_info_records() -> None:
    """Make INFO the default level during a capture. The level of the root logger would also affect other jobs."""
    is_enabled_for = logging.Logger.isEnabledFor

    def check_level(logger: logging.Logger, level: int) -> bool:
        if level == logging.INFO and _current.get() and _has_default_level(logger):
            level = logging.WARNING
        return is_enabled_for(logger, level)

    logging.Logger.isEnabledFor = check_level  # type: ignore[method-assign,assignment]  # there is no hook


def _has_default_level(logger: logging.Logger) -> bool:
    return logger.parent is None or (logger.level == logging.NOTSET and _has_default_level(logger.parent))


def _pass_capture_to_threads() -> None:
    start = threading.Thread.start
    submit = ThreadPoolExecutor.submit

    def start_thread(thread: threading.Thread) -> None:
        if capture := _current.get():
            vars(thread)["run"] = functools.partial(_call_in_capture, capture, thread.run, in_background=True)
        start(thread)

    def submit_to_pool(pool: ThreadPoolExecutor, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        bound = functools.partial(call, *args, **kwargs)
        return submit(pool, _call_in_capture, _current.get(), bound, in_background=_is_in_background())

    threading.Thread.start = start_thread  # type: ignore[method-assign,assignment]  # there is no hook
    ThreadPoolExecutor.submit = submit_to_pool  # type: ignore[method-assign,assignment]  # there is no hook


def _call_in_capture(capture: Capture | None, call: Callable[[], Any], *, in_background: bool) -> Any:
    with enter_capture(capture, in_background=in_background):
        return call()
