"""The clocks of this machine. Only drivers read them; cores get the time as an argument."""

import time


def boottime() -> float:
    """The clock for all durations, in seconds. It keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def wall_ms() -> int:
    """The time of day: milliseconds since the epoch."""
    return time.time_ns() // 1_000_000
