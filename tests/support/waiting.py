"""How a test waits in real time: for a condition, with one limit that only a hang reaches.

To show that something happens before a timer of the product fires, set that timer to `NEVER` and wait as usual.
"""

import asyncio
import time
from collections.abc import Callable

HANG_TIMEOUT = 180.0
"""Seconds after which a wait counts as a hang. When several meshes start their workers at once on two cores, a run
may write its first record only after 50 s."""
NEVER = 3600
"""Seconds for a timer that must not fire during a test."""


async def wait_until(condition: Callable[[], object], what: str = "", within: float = HANG_TIMEOUT) -> None:
    """Poll `condition` until it is true. Pass `within` only if the test is about that deadline."""
    deadline = time.monotonic() + within
    while not condition():
        assert time.monotonic() < deadline, f"not within {within} s: {what or condition}"
        await asyncio.sleep(0.01)


def block_until(condition: Callable[[], object], explain: Callable[[], str] = str, *, every: float = 0.05) -> None:
    """Poll `condition` without an event loop. After a hang, `explain` gives the message, such as a log."""
    deadline = time.monotonic() + HANG_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(every)
