"""Tells the other shards and later runs of a list about a target that has worked, for their health checks.

A shard may have only bad ids, and so may the retry of a list's dead letters. The cache may lose an entry. Such a shard
then waits as if it had no check.
"""

import msgspec

from collect_node.plugin.context import Cache
from collect_node.schema.spec import PluginTable
from node.spec.targets import Target
from node.targets.one_result.lists import LIST_TTL, decode_target, find_host

_CACHE_KIND = "working-target"


class SharedReferences:
    """One working target for each host of a list. `task`: the id of its task. `source`: its options."""

    def __init__(self, cache: Cache, task: str, source: PluginTable) -> None:
        self._cache = cache
        self._task = task
        self._source = source
        self._shared: set[str] = set()

    def _build_key(self, target: Target) -> str:
        return f"{self._task} {find_host(self._source, target)}"

    async def share_target(self, target: Target) -> None:
        """Store a target that has just worked, if it is the first of its host in this shard."""
        key = self._build_key(target)
        if key not in self._shared:
            self._shared.add(key)
            await self._cache.put(_CACHE_KIND, {key: msgspec.msgpack.encode(target)}, ttl=LIST_TTL)

    async def find_target(self, failed: Target) -> Target | None:
        """Return a target that has worked on the host of this one, if any is known."""
        key = self._build_key(failed)
        hits = await self._cache.get(_CACHE_KIND, [key])
        return decode_target(hits[key]) if hits else None
