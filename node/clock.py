"""The clocks of this machine. Only drivers read them; cores get the time as an argument."""

import time


def read_boottime() -> float:
    """Read the clock for all durations, in seconds. It keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read_wall_ms() -> int:
    """Read the time of day, in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000
