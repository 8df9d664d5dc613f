"""Answers the plugins of this node from the levels of the cache, and counts hits."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec

from node.problems import refuse
from node.service import Host, Metric, Service
from node.services.cache.entry import Entry, Level
from node.services.cache.memory import MemoryLevel
from node.services.cache.mesh import MeshLevel
from node.services.cache.redis import RedisLevel

MEMORY = 16 << 20
"""Size of the first level, in bytes."""


class Question(msgspec.Struct):
    """A plugin -> its node: the arguments of `collect_node.plugin.Cache`."""

    tenant: str
    kind: str
    durable: bool
    keys: list[str] = []
    entries: dict[str, bytes] = {}
    ttl: float = 0.0


class CacheService(Service):
    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._mesh, self._durable = MeshLevel(host, durable=False), MeshLevel(host, durable=True)
        self._levels: dict[str, Level] = {"memory": MemoryLevel(MEMORY)}
        self._redis: RedisLevel | None = None
        if store := host.config.stores.get("redis"):
            self._levels["redis"] = self._redis = RedisLevel(store)
        self._levels["mesh"] = self._mesh
        self._lookups: Counter[tuple[str, str, str]] = Counter()
        self.calls = {
            "cache.get": self._get,
            "cache.put": self._put,
            **self._mesh.operations(),
            **self._durable.operations(),
        }

    async def _get(self, arguments: dict[str, Any]) -> dict[str, bytes]:
        asked, entry_of = self._understand(arguments)
        missing = {entry.name: entry for entry in map(entry_of, asked.keys)}
        found: dict[str, bytes] = {}
        earlier: list[Level] = []
        for label, level in [("mesh", self._durable)] if asked.durable else self._levels.items():
            if not missing:
                break
            hits = {}
            for name, sealed in (await level.get(list(missing))).items():
                if (value := missing[name].open(sealed, time.time())) is not None:
                    found[missing.pop(name).key], hits[name] = value, sealed
            self._lookups[asked.tenant, asked.kind, label] += len(hits)
            if hits:
                await asyncio.gather(*(other.put(hits) for other in earlier))
            earlier.append(level)
        self._lookups[asked.tenant, asked.kind, "miss"] += len(missing)
        return found

    async def _put(self, arguments: dict[str, Any]) -> None:
        asked, entry_of = self._understand(arguments)
        until = time.time() + asked.ttl
        entries = map(entry_of, asked.entries)
        sealed = {entry.name: entry.seal(asked.entries[entry.key], until) for entry in entries}
        if not asked.durable:
            await asyncio.gather(*(level.put(sealed) for level in self._levels.values()))
        elif not await self._durable.put(sealed):
            raise refuse(503, "cache", f"no node can store the {asked.kind}; check their disks")

    def _understand(self, arguments: dict[str, Any]) -> tuple[Question, Callable[[str], Entry]]:
        """Durable entries do not use the mesh key: they never leave the mesh, and must survive a key rotation."""
        try:
            asked = msgspec.convert(arguments, Question)
        except msgspec.ValidationError as error:
            raise refuse(422, "cache", f"faulty plugin: {error}") from None
        secret = b"" if asked.durable else self.host.ring.current.secret
        return asked, partial(Entry, secret, asked.tenant, asked.kind)

    async def metrics(self) -> Iterable[Metric]:
        about = "Look-ups in the cache, by the level that had the entry: memory, redis, mesh, or miss."
        return [
            Metric(
                "collect_cache_lookups_total",
                "counter",
                about,
                count,
                {"tenant": tenant, "kind": kind, "level": level},
            )
            for (tenant, kind, level), count in self._lookups.items()
        ]

    def warnings(self) -> Iterable[str]:
        if self._redis and self._redis.failure:
            yield f"the cache works without Redis: {self._redis.failure.rstrip('.')}; check [stores.redis]"

    async def run(self) -> None:
        try:
            await (self._redis.watch() if self._redis else asyncio.Event().wait())
        finally:
            self._mesh.disk.close()
            self._durable.disk.close()
