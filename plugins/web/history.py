"""Stores what a crawl has found, and loads it for the next one.

Each plan puts its own name into `source_state`, and each finished shard stores its last position under that name in the
durable cache. The node passes on only the state of published runs. There is none after the task has changed. The
positions then come from `replaced_positions`, and less can be compared.

An incremental crawl that fails may have changed a sink that upserts. So it logs the keys of its records before it sends
them, and the next crawl treats these items as changed, even if the site has reverted them.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from collect_node._plugin.context import Cache
from collect_node.plugin import CollectContext, Position, Retryable
from plugins.web.frontier import SEGMENT_ENTRIES, SEGMENT_TTL, CrawlResult, Frontier, ItemState
from plugins.web.items import hash_value
from plugins.web.urls import CrawlScope


class CrawlHistory:
    """The last published crawl of a shard.

    Attributes:
        results: What it found at each URL. None: there was such a crawl, but it is no longer stored.
        items: Its items, by key.
        edited: It has left no state, so it may have had other options.

    """

    def __init__(self, cache: Cache, context: CollectContext, other_shards: Sequence[str] = ()) -> None:
        """`other_shards`: the keys of the shards that collect the same stream from other sites."""
        shard = context.shard
        request = context.request
        self._cache = cache
        self._shard = shard.key
        self._other_shards = other_shards
        self._matches_name = f"{request.task} {shard.key.partition('.')[2]} matched"
        self._name: str | None
        self._last: str | list[Position] | None
        self._name, self._last = shard.end or (None, None)
        self.results: dict[str, CrawlResult] | None = {}
        self.items: dict[str, ItemState] = {}
        self.edited = isinstance(self._last, list)
        self._log_name = self._last if isinstance(self._last, str) else f"{request.task} {request.generation}"
        self._log_length = 0

    async def load(self, scope: CrawlScope) -> None:
        """Load the results and the items of the last published crawl, for the sites in `scope`."""
        # `_last` is the name of that crawl, or the positions of its shards. The position None means that it is lost.
        positions: Sequence[Position] = self._last or []
        if isinstance(self._last, str):
            stored = await self._cache.get("frontier", [f"{self._last} {self._shard}"], durable=True)
            positions = list(map(msgspec.json.decode, stored.values())) or [None]

        results: dict[str, CrawlResult] = {}
        for position in positions:
            if (frontier := await self._load_frontier(position)) is None:
                self.results = None
                self.items = {}
                return
            results |= {url: result for url, result in frontier.results.items() if scope.has_site(url)}
            self.items |= {
                key: item
                for key, item in frontier.items.items()
                if item.status != "deleted" and scope.has_site(item.page)
            }
        self.results = results

    async def _load_frontier(self, position: Position) -> Frontier | None:
        """Load the frontier of a crawl. Returns None if it has expired, or if the task is from another mesh."""
        if position is None:
            return None
        frontier = Frontier(self._cache)
        try:
            await frontier.restore_position(position)
        except Retryable as error:
            if error.code != "frontier":
                raise
            return None
        return frontier

    async def load_sent_items(self) -> None:
        """Forget the digests of the items that unpublished crawls have sent since."""
        while hits := await self._cache.get("frontier", [self._log_key], durable=True):
            name, sent = msgspec.json.decode(hits[self._log_key])
            self._log_length += 1
            if name == self._name:  # an earlier attempt of this crawl
                continue
            for key, page in sent.items():
                self.items[key] = msgspec.structs.replace(
                    self.items.get(key, ItemState(page, status="missed")), digest=""
                )

    async def log_sent_items(self, sent: Mapping[str, str]) -> None:
        """Log the items of a batch before it is sent. `sent`: key -> page."""
        pairs = list(sent.items())
        for first in range(0, len(pairs), SEGMENT_ENTRIES):
            entry = {self._log_key: msgspec.json.encode([self._name, dict(pairs[first : first + SEGMENT_ENTRIES])])}
            await self._cache.put("frontier", entry, ttl=SEGMENT_TTL, durable=True)
            self._log_length += 1

    @property
    def _log_key(self) -> str:
        return f"{self._log_name} {self._shard} sent {self._log_length}"

    async def share_matches(self, selectors: Sequence[str], matched: set[str], *, has_pages: bool) -> set[str] | None:
        """Store which selectors have matched on this site, and return those that are known to match anywhere.

        Each shard writes before it reads. So the last one to finish, at least, sees the matches of all the others.

        Returns:
            None if another site is still being read, or if no site has a page.

        """
        keys = {f"{self._matches_name} {hash_value(text)}": text for text in selectors}
        await self._mark_keys([key for key, text in keys.items() if text in matched])
        finished = f"{self._name} {hash_value(selectors)} finished"
        if self._other_shards:
            entry = {f"{finished} {self._shard}": msgspec.json.encode(has_pages)}
            await self._cache.put("frontier", entry, ttl=SEGMENT_TTL, durable=True)
        if matched.issuperset(selectors):
            return matched

        others = await self._read_values([f"{finished} {shard}" for shard in self._other_shards])
        if len(others) < len(self._other_shards) or not (has_pages or any(others.values())):
            return None

        # After a reset or an edit, the matches of earlier runs say nothing about the pages that are read now.
        continues = isinstance(self._last, str)
        crawls = await self._read_values([key for key, text in keys.items() if text not in matched])
        known = [key for key, crawl in crawls.items() if continues or crawl == self._name]
        await self._mark_keys(known)  # so that they do not expire
        return matched | {keys[key] for key in known}

    async def _mark_keys(self, keys: Collection[str]) -> None:
        if keys:
            entries = dict.fromkeys(keys, msgspec.json.encode(self._name))
            await self._cache.put("frontier", entries, ttl=SEGMENT_TTL, durable=True)

    async def _read_values(self, keys: Sequence[str]) -> dict[str, object]:
        stored = await self._cache.get("frontier", keys, durable=True) if keys else {}
        return {key: msgspec.json.decode(value) for key, value in stored.items()}

    async def save_crawl(self, position: Position) -> None:
        entry = {f"{self._name} {self._shard}": msgspec.json.encode(position)}
        await self._cache.put("frontier", entry, ttl=SEGMENT_TTL, durable=True)
