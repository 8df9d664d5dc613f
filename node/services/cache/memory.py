"""The first level of the cache: the memory of this node."""

import time
from collections.abc import Mapping, Sequence

from cachetools import FIFOCache

MAX_AGE = 60.0
"""Seconds for which an entry is used. During that time this node may miss an update from another node."""
OVERHEAD = 300
"""Bytes that Python needs for an entry besides its value."""


class MemoryLevel:
    """Holds up to `size` bytes. The oldest entries go first."""

    def __init__(self, size: int) -> None:
        self._entries = FIFOCache[str, tuple[float, bytes]](size, getsizeof=lambda entry: len(entry[1]) + OVERHEAD)

    async def get(self, names: Sequence[str]) -> dict[str, bytes]:
        oldest = time.monotonic() - MAX_AGE
        return {name: entry[1] for name in names if (entry := self._entries.get(name)) and entry[0] > oldest}

    async def put(self, entries: Mapping[str, bytes]) -> None:
        now = time.monotonic()
        for name, value in entries.items():
            try:
                self._entries[name] = (now, value)
            except ValueError:  # it is larger than the whole cache
                self._entries.pop(name, None)
