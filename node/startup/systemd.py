"""Tells systemd the state of the node, if its unit has `Type=notify`. See sd_notify(3)."""

import asyncio
import contextlib
import os
from collections.abc import Iterator

from collect_node.platform.sockets import send_datagram

START_MICROSECONDS = 600_000_000
"""How long a node may be silent while it starts again. It equals `TimeoutStartSec` of the example unit."""
SIGNS_PER_TIMEOUT = 8
"""systemd recommends two. With more, the event loop may be blocked for nearly the whole timeout."""


def notify_systemd(state: str) -> None:
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address.startswith(("/", "@")):
        with contextlib.suppress(OSError):
            send_datagram(address.replace("@", "\0", 1), state.encode())


def _read_watchdog_microseconds() -> int:
    """Return `WatchdogSec` of the unit; 0 if it has none."""
    text = os.environ.get("WATCHDOG_USEC", "")
    return int(text) if text.isdecimal() else 0


def feed_watchdog(loop: asyncio.AbstractEventLoop) -> None:
    """Send signs of life for as long as the event loop turns, if the unit has `WatchdogSec`.

    They depend on nothing else, so a node that is merely overloaded or cut off is not restarted.
    """
    if microseconds := _read_watchdog_microseconds():
        notify_systemd("WATCHDOG=1")
        loop.call_later(microseconds / 1e6 / SIGNS_PER_TIMEOUT, feed_watchdog, loop)


@contextlib.contextmanager
def extend_watchdog() -> Iterator[None]:
    """Allow the time of a start. systemd does so itself only before the first `READY=1`."""
    microseconds = _read_watchdog_microseconds()
    if microseconds:
        notify_systemd(f"WATCHDOG_USEC={max(microseconds, START_MICROSECONDS)}")
    yield
    if microseconds:
        notify_systemd(f"WATCHDOG_USEC={microseconds}")
