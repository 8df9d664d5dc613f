"""Reads the entry points of the installed packages, once for plugins, dialects and systems."""

import functools
import importlib.metadata
import sys
from pathlib import Path

OWN_PACKAGE = "collect-node"


def read_entry_points(group: str) -> list[importlib.metadata.EntryPoint]:
    """Return the entry points of a group, in the order of `rank_entry_point`."""
    return sorted((point for point in read_all_entry_points() if point.group == group), key=rank_entry_point)


def read_all_entry_points() -> tuple[importlib.metadata.EntryPoint, ...]:
    """Return the entry points of all groups whose names begin with `collect_node.`."""
    return _scan_packages(tuple((folder, _read_change_time(folder)) for folder in sys.path))


def _read_change_time(folder: str) -> int:
    """Return a value that changes when a package is installed into the folder."""
    try:
        return Path(folder).stat().st_mtime_ns if folder else 0
    except OSError:
        return 0


@functools.lru_cache(maxsize=1)
def _scan_packages(_path: tuple[tuple[str, int], ...]) -> tuple[importlib.metadata.EntryPoint, ...]:
    """Read the metadata of all packages, which takes tens of milliseconds. `_path` is the key of the cache."""
    points = importlib.metadata.entry_points()
    groups = sorted(group for group in points.groups if group.startswith("collect_node."))
    return tuple(point for group in groups for point in points.select(group=group))


def rank_entry_point(point: importlib.metadata.EntryPoint) -> tuple[bool, str, str, str]:
    """Return the key that decides who gets a contested name: collect-node, else the package that sorts first."""
    package, _ = read_name_and_version(point.dist)
    return (package != OWN_PACKAGE, package or "", point.name, point.value)


@functools.lru_cache(maxsize=32)
def read_name_and_version(distribution: importlib.metadata.Distribution | None) -> tuple[str | None, str | None]:
    """Read the name and version of a package. Cached, because each access parses all its metadata again."""
    return (None, None) if distribution is None else (distribution.name, distribution.version)
