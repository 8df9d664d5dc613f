"""Which URLs a crawl knows, which it visits next, and what it found at the others.

A position must be small, and a frontier is not. So the frontier is a chain of segments in the durable cache. A segment
holds what was added since the one before, and is named by its hash. A position is the number of visited URLs and the
name of the last segment.

Invariant: a segment is stored before a position names it, and it never changes. So the position that a sink has
committed always leads to exactly the frontier of its records, even if two nodes have crawled at once.
"""

import hashlib
import itertools
import zlib
from collections import deque
from collections.abc import Iterator
from typing import Literal

import msgspec

from collect_node._plugin.context import Cache
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Position, Record, Retryable

SEGMENT_TTL = 90 * 86_400.0
"""Seconds for which a segment is kept. A crawl must end within this time."""
SEGMENT_ENTRIES = 700
"""Entries of a segment. This many pairs of URLs of maximum length fit into one cache value."""
SEGMENT_BYTES = 2 << 20
"""Items can be larger than URLs. A segment with more bytes is split."""
RECORDED_KINDS = ("page", "login")
"""The kinds of results that were read as pages."""


class CrawlResult(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """What a crawl found at a URL. `sitemap`: a sitemap index names the URL. `detail` depends on `kind`:

    page, login       a digest of the title, a colon, and a digest of the other fields. A login has a password field
    moved, redirect   the target of a permanent or a temporary redirect
    duplicate         the canonical URL, which has the record
    gone, failed      the reason
    sitemap, waiting  nothing. Only a URL with `sitemap` has a result while it is waiting

    `unloaded`: the requests of a rendered page that have failed. `filled`: the values that such a page has anyway.
    """

    kind: Literal["page", "login", "moved", "redirect", "duplicate", "gone", "failed", "sitemap", "waiting"]
    detail: str = ""
    sitemap: bool = False
    unloaded: tuple[str, ...] = ()
    filled: tuple[str, ...] = ()


class ItemState(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a crawl knows about an item.

    Attributes:
        page: The URL at which it was found.
        digest: Of its record. Empty if the sink may have another version, or none.
        filled: The names of its fields that have a value, separated by tabs.
        link: The URL of its detail page.
        status: "held": the record waits in `held` for the end of the crawl. "rejected": it became a dead letter.
            "lost": the same, because its detail page could not be read. "missed": an earlier crawl has found it, and
            this one cannot tell whether it still exists. "deleted": it was reported as deleted.
        listed: A digest of the fields that it has without its detail page, if it has one.

    """

    page: str
    digest: str = ""
    filled: str = ""
    link: str = ""
    status: Literal["", "held", "rejected", "lost", "missed", "deleted"] = ""
    held: Record | None = None
    listed: str = ""


FrontierEntry = tuple[str, int | CrawlResult | dict[str, ItemState]]
"""A URL to visit and its depth, a URL and its result, or "" and the state of an item by its key."""


class Frontier:
    """The URLs that a crawl has found, and how far it has come with them.

    `waiting`: the URLs that were not started, with their depths. `visited`: the caller counts finished ones.
    """

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self.known: set[str] = set()
        self.waiting: deque[tuple[str, int]] = deque()
        self.visited = 0
        self.results: dict[str, CrawlResult] = {}
        self.items: dict[str, ItemState] = {}
        self._unsaved: list[FrontierEntry] = []
        self._head = ""

    def add(self, url: str, depth: int) -> None:
        if url not in self.known:
            self.known.add(url)
            self.waiting.append((url, depth))
            self._unsaved.append((url, depth))

    def set_result(self, url: str, result: CrawlResult) -> None:
        if self.is_sitemap(url):
            result = msgspec.structs.replace(result, sitemap=True)
        self.results[url] = result
        self._unsaved.append((url, result))

    def set_item(self, key: str, state: ItemState) -> None:
        self.items[key] = state
        self._unsaved.append(("", {key: state}))

    @property
    def has_unsaved_entries(self) -> bool:
        return bool(self._unsaved)

    def is_sitemap(self, url: str) -> bool:
        return url in self.results and self.results[url].sitemap

    def has_record(self, url: str) -> bool:
        return url in self.results and self.results[url].kind in RECORDED_KINDS

    async def save_position(self) -> Position:
        segments = {}
        for entries in _encode_segments(self._unsaved, SEGMENT_ENTRIES):
            data = msgspec.json.encode([self._head, msgspec.Raw(entries)])
            self._head = hashlib.blake2b(data, digest_size=16).hexdigest()
            segments[self._head] = zlib.compress(data, 1)
        self._unsaved = []
        await self._cache.put("frontier", segments, ttl=SEGMENT_TTL, durable=True)
        return [self.visited, self._head]

    async def restore_position(self, position: Position) -> None:
        self.visited, self._head = position
        name = self._head
        segments = []
        while name:
            name, entries = await self._load_segment(name)
            segments.append(entries)
        for url, entry in itertools.chain.from_iterable(reversed(segments)):
            if isinstance(entry, int):
                self.waiting.append((url, entry))
            elif isinstance(entry, dict):
                self.items |= entry
            else:
                self.results[url] = entry
        self.known = {url for url, _ in self.waiting}
        for _ in range(self.visited):
            self.waiting.popleft()

    async def _load_segment(self, name: str) -> tuple[str, list[FrontierEntry]]:
        if not (hits := await self._cache.get("frontier", [name], durable=True)):
            raise Retryable(
                "no live node has the frontier of this crawl; start the missing nodes, "
                f"or crawl anew {Phrase('new-run')}",
                code="frontier",
            )
        return msgspec.json.decode(zlib.decompress(hits[name]), type=tuple[str, list[FrontierEntry]])


def _encode_segments(entries: list[FrontierEntry], count: int) -> Iterator[bytes]:
    for first in range(0, len(entries), count):
        part = entries[first : first + count]
        data = msgspec.json.encode(part)
        if len(data) > SEGMENT_BYTES and count > 1:
            yield from _encode_segments(part, count // 2)
        else:
            yield data
