"""The clocks of this machine. Only drivers read them; cores get the time as an argument."""

import time

from collect_node.platform.machine import read_boottime

__all__ = ["read_boottime", "read_wall_ms"]


def read_wall_ms() -> int:
    """Read the time of day, in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000
