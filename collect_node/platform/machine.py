"""The clock of this host, what identifies it, and the user of this process."""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

_SUSPEND_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))
"""On macOS, CLOCK_MONOTONIC includes sleep. Windows has neither name."""


def read_boottime() -> float:
    """Read the clock for all durations, in seconds. It keeps running while the machine is suspended."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(_SUSPEND_CLOCK)


def find_cpu_clock() -> Callable[[], float]:
    """Return a clock for the CPU seconds of the calling thread. Only Linux has one; elsewhere the process counts."""
    if sys.platform == "linux" and hasattr(time, "pthread_getcpuclockid"):
        import threading

        clock = time.pthread_getcpuclockid(threading.get_ident())
        return lambda: time.clock_gettime(clock)
    return time.process_time


def read_machine_id() -> str:
    """Return the id that systemd has given this host, or "" if it has none."""
    return _read_text(Path("/etc/machine-id"))


def read_boot_id() -> str:
    """Return the random id that Linux chooses at each boot of the host; "" on other systems."""
    return _read_text(Path("/proc/sys/kernel/random/boot_id"))


def list_card_addresses() -> frozenset[str]:
    """Return the permanent addresses of the physical network cards. Only Linux tells them."""
    cards = [device.parent for device in Path("/sys/class/net").glob("*/device")]
    permanent = [card for card in cards if _read_text(card / "addr_assign_type") == "0"]
    return frozenset(filter(None, (_read_text(card / "address") for card in permanent)))


def find_volume(folder: Path) -> str:
    """Return the root of the last mount that holds the folder; "" except on Linux. See proc_pid_mountinfo(5)."""
    mounts = [line.split()[3:5] for line in _read_text(Path("/proc/self/mountinfo")).splitlines()]
    holding = [(root, point) for root, point in reversed(mounts) if folder.is_relative_to(point)]
    return max(holding, key=lambda mount: len(mount[1]), default=("", ""))[0]


def _read_text(path: Path) -> str:
    with contextlib.suppress(OSError, UnicodeError):
        return path.read_text().strip()
    return ""


def is_root_user() -> bool:
    """Check whether this process runs as root. Windows has no such user."""
    if sys.platform == "win32":
        return False
    return os.geteuid() == 0


def find_home_folder() -> Path | None:
    """Return the home of this user's account, whatever HOME says. A container's user may have none."""
    with contextlib.suppress(KeyError, RuntimeError):
        if sys.platform == "win32":
            return Path.home()
        import pwd

        return Path(pwd.getpwuid(os.getuid()).pw_dir)
    return None
