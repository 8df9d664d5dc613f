"""Orders the versions of a plugin, and says which nodes have which."""

import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING

from collect_node.grouping import group_pairs

if TYPE_CHECKING:
    from packaging.version import Version


@functools.lru_cache(maxsize=256)
def rank_version(text: str) -> tuple["Version", str]:
    """Return a sort key that puts newer versions last, by the rules of Python packages (PEP 440).

    A plugin class may state any text as its version. Such texts come before all valid versions, in alphabetical order.
    """
    from packaging.version import InvalidVersion, Version  # a copy starts faster without it

    try:
        return Version(text), text
    except InvalidVersion:
        return Version("0.dev0"), text


def format_node_versions(nodes: Iterable[tuple[str, str]]) -> str:
    """Format pairs of a node's name and its version of a plugin, newest first: "2.0 on a; 1.0 on b, c"."""
    names = group_pairs((version, name) for name, version in sorted(nodes))
    newest_first = sorted(names, key=rank_version, reverse=True)
    return "; ".join(f"{version} on {', '.join(names[version])}" for version in newest_first)
