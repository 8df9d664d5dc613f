"""The event loop, and the signals that stop a program."""

import asyncio
import signal
import socket
import sys
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def _create_loop() -> asyncio.AbstractEventLoop:
    if sys.platform == "win32":
        return asyncio.SelectorEventLoop()  # the default loop there has no `add_reader`, which drivers use
    import uvloop

    return uvloop.new_event_loop()


def preload_loop() -> None:
    """Import the loop of `run_loop` now, so that forks share it."""
    if sys.platform != "win32":
        import uvloop  # noqa: F401


def run_loop(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine as `asyncio.run` does, on the fastest loop of this system. On Windows it has no subprocesses."""
    with asyncio.Runner(loop_factory=_create_loop) as runner:
        return runner.run(main)


def run_standard_loop(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine as `asyncio.run` does, on a loop of the standard library on which all database drivers work.

    On Windows it uses the loop of `run_loop`, because MySQL's driver cannot start TLS on the default one. That loop
    cannot start subprocesses.
    """
    return run_loop(main) if sys.platform == "win32" else asyncio.run(main)


async def connect_socket(protocol: Callable[[], asyncio.Protocol], end: socket.socket) -> None:
    """Attach a protocol to one end of a `socket.socketpair`."""
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        await loop.create_connection(protocol, sock=end)
    else:
        await loop.create_unix_connection(protocol, sock=end)


def list_stop_signals() -> list[signal.Signals]:
    """Return the signals that stop a program. They include SIGHUP (the terminal closes) unless `nohup` ignores it."""
    if sys.platform == "win32":
        return [signal.SIGTERM, signal.SIGINT, signal.SIGBREAK]
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGTERM, signal.SIGINT, *hangup]


def handle_signal(number: signal.Signals, handler: Callable[[], object]) -> None:
    """Call the handler in the running loop whenever the signal arrives, until the current task or the loop ends."""
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        task = asyncio.current_task()
        assert task is not None
        previous = signal.signal(number, lambda *_: loop.call_soon_threadsafe(handler))
        task.add_done_callback(lambda _: signal.signal(number, previous))
        _wake_regularly(loop)
    else:
        loop.add_signal_handler(number, handler)


def _wake_regularly(loop: asyncio.AbstractEventLoop) -> None:
    """On Windows a signal does not interrupt the wait of a loop."""
    loop.call_later(0.2, _wake_regularly, loop)
