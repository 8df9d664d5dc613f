"""Which URLs a crawl knows, and which it visits next.

A position must be small, and a frontier is not. So the frontier is a chain of segments in the durable cache. A segment
holds what was added since the one before, and is named by its hash. A position is the number of visited URLs and the
name of the last segment.

Invariant: a segment is stored before a position names it, and it never changes. So the position that a sink has
committed always leads to exactly the frontier of its records, even if two nodes have crawled at once.
"""

import hashlib
import zlib
from collections import deque

import msgspec

from plugins.api import Cache, Position, Retryable

KEPT = 90 * 86_400.0
"""Seconds for which a segment is kept. A crawl must end within this time."""
SEGMENT = 1400
"""Entries of a segment. This many URLs of maximum length fit into one cache value."""

Entry = tuple[str, int | None]
"""A URL to visit and its depth. A depth of None marks a URL that already has a record."""


class Frontier:
    """`waiting`: the URLs that were not started, with their depths. `visited`: the caller counts finished ones."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self.known: set[str] = set()
        self.waiting: deque[tuple[str, int]] = deque()
        self.visited = 0
        self._recorded: set[str] = set()
        self._unsaved: list[Entry] = []
        self._head = ""

    def add(self, url: str, depth: int) -> None:
        if url not in self.known:
            self.known.add(url)
            self.waiting.append((url, depth))
            self._unsaved.append((url, depth))

    def claim(self, url: str) -> bool:
        """Whether this is the first record with this URL."""
        if url in self._recorded:
            return False
        self._recorded.add(url)
        self._unsaved.append((url, None))
        return True

    async def save(self) -> Position:
        segments = {}
        for first in range(0, len(self._unsaved), SEGMENT):
            data = msgspec.json.encode([self._head, self._unsaved[first : first + SEGMENT]])
            self._head = hashlib.blake2b(data, digest_size=16).hexdigest()
            segments[self._head] = zlib.compress(data, 1)
        self._unsaved = []
        await self._cache.put("frontier", segments, ttl=KEPT, durable=True)
        return [self.visited, self._head]

    async def restore(self, position: Position) -> None:
        self.visited, self._head = position
        name, segments = self._head, []
        while name:
            name, entries = await self._segment(name)
            segments.append(entries)
        for entries in reversed(segments):
            self.waiting.extend((url, depth) for url, depth in entries if depth is not None)
            self._recorded.update(url for url, depth in entries if depth is None)
        self.known = {url for url, _ in self.waiting}
        for _ in range(self.visited):
            self.waiting.popleft()

    async def _segment(self, name: str) -> tuple[str, list[Entry]]:
        found = await self._cache.get("frontier", [name], durable=True)
        if not found:
            raise Retryable(
                "no live node has the frontier of this crawl; start the missing nodes, "
                "or crawl anew with `collect run`",
                code="frontier",
            )
        return msgspec.json.decode(zlib.decompress(found[name]), type=tuple[str, list[Entry]])
