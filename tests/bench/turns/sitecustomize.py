"""Prints each long turn of the event loop, from when the node has loaded everything."""

import asyncio
import time

from node.base import tuning

EVERY = 0.005
LONG = 0.02
"""Seconds. A printed turn is up to EVERY too long, and includes the time that other processes had the core."""


def _time_turn(before: float, worked: float) -> None:
    now, work = time.monotonic(), time.thread_time()
    if now - before > LONG:
        print(f"turn of {now - before:.3f} s, {work - worked:.3f} s of work, until {now:.3f}", flush=True)
    asyncio.get_running_loop().call_later(EVERY, _time_turn, now, work)


def _on_loaded() -> None:
    _time_turn(time.monotonic(), time.thread_time())
    _freeze_loaded()


_freeze_loaded, tuning.freeze_loaded_objects = tuning.freeze_loaded_objects, _on_loaded
