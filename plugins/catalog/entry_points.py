"""Reads the entry points of the installed packages, once for plugins, dialects and systems."""

import functools
import importlib.metadata
import sys
from pathlib import Path

OWN_PACKAGE = "collect-node"
GROUP_PREFIX = "collect_node."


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
    """Search all packages. `_path` is the key of the cache. Of a package that is installed twice, the first counts.

    Do not use `importlib.metadata.entry_points`: it parses the entry points of every package, which takes 20 ms.
    """
    packages: dict[str | None, importlib.metadata.Distribution] = {}
    for package in importlib.metadata.distributions():
        if GROUP_PREFIX in (package.read_text("entry_points.txt") or ""):
            packages.setdefault(read_name_and_version(package)[0], package)
    points = [point for package in packages.values() for point in package.entry_points]
    return tuple(sorted((point for point in points if point.group.startswith(GROUP_PREFIX)), key=lambda p: p.group))


def read_own_version() -> str:
    """Return the installed version of this program."""
    packages = (read_name_and_version(point.dist) for point in read_all_entry_points())
    known = next((version for name, version in packages if name == OWN_PACKAGE), None)
    return known or importlib.metadata.version(OWN_PACKAGE)


def rank_entry_point(point: importlib.metadata.EntryPoint) -> tuple[bool, str, str, str]:
    """Return the key that decides who gets a contested name: collect-node, else the package that sorts first."""
    package, _ = read_name_and_version(point.dist)
    return (package != OWN_PACKAGE, package or "", point.name, point.value)


@functools.lru_cache(maxsize=32)
def read_name_and_version(distribution: importlib.metadata.Distribution | None) -> tuple[str | None, str | None]:
    """Read the name and version of a package. Cached, because each access parses all its metadata again."""
    if distribution is None:
        return None, None
    metadata = distribution.metadata
    return metadata["Name"], metadata["Version"]
