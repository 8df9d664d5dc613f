"""The first level of the cache: the memory of this node."""

import time
from collections import OrderedDict
from collections.abc import Mapping, Sequence

MAX_AGE = 60.0
"""Seconds for which an entry is used. During that time this node may miss an update from another node."""
OVERHEAD = 300
"""Bytes that Python needs for an entry besides its value."""


class MemoryLevel:
    """Holds up to `size` bytes. The oldest entries go first."""

    def __init__(self, size: int) -> None:
        self._free = size
        self._entries: OrderedDict[str, tuple[float, bytes]] = OrderedDict()

    async def get(self, names: Sequence[str]) -> dict[str, bytes]:
        oldest = time.monotonic() - MAX_AGE
        return {name: entry[1] for name in names if (entry := self._entries.get(name)) and entry[0] > oldest}

    async def put(self, entries: Mapping[str, bytes]) -> None:
        now = time.monotonic()
        for name, value in entries.items():
            if name in self._entries:
                self._remove_entry(name)
            self._entries[name] = (now, value)
            self._free -= len(value) + OVERHEAD
        while self._free < 0:
            self._remove_entry(next(iter(self._entries)))

    def _remove_entry(self, name: str) -> None:
        self._free += len(self._entries.pop(name)[1]) + OVERHEAD
