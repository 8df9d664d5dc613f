"""The cores and the memory that this process may use: those of the host, within its affinity and its container."""

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path

PROCESS_GROUPS = Path("/proc/self/cgroup")
GROUP_MOUNTS = Path("/sys/fs/cgroup")


def count_cores() -> int:
    """Count the cores that this process may keep busy. A quota of 1.5 cores counts as two."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _iter_control_groups("cpu"):
        match _read_numbers(group / "cpu.max", group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us"):
            case [quota, period]:
                cores = min(cores, math.ceil(quota / period))
    return cores


def limit_memory(host_bytes: int) -> int:
    """Return the part of the host's memory that this process and its children may use."""
    groups = _iter_control_groups("memory")
    limits = (_read_numbers(group / "memory.max", group / "memory.limit_in_bytes") for group in groups)
    return min([host_bytes, *(limit for numbers in limits for limit in numbers)])


def _iter_control_groups(controller: str) -> Iterator[Path]:
    """Yield the folders of the groups that may limit this process, in both versions of cgroups(7). Some may not exist.

    A container sees its own group at the root of the mount, even if the name that it is told lies deeper.
    """
    with contextlib.suppress(OSError):
        for line in PROCESS_GROUPS.read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                group = Path(name.lstrip("/"))
                mount = GROUP_MOUNTS / controller if controllers else GROUP_MOUNTS
                yield from (mount / folder for folder in (group, *group.parents))


def _read_numbers(*files: Path) -> list[int]:
    """Read the positive numbers in the files that exist. The lack of a limit is written as `max` or -1."""
    words = []
    for file in files:
        with contextlib.suppress(OSError):
            words += file.read_text().split()
    return [int(word) for word in words if word.isdigit() and int(word)]
