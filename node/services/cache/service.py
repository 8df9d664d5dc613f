"""Answers the plugins of this node from the levels of the cache, and counts hits."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable

from node.base.calls import handles
from node.base.problems import build_refusal
from node.execution.host.plugin_calls import ReadCache, WriteCache
from node.service import Metric, Service, ServiceHost
from node.services.cache.entry import CacheKey, CacheLevel
from node.services.cache.memory import MemoryLevel
from node.services.cache.mesh import AccessDisk, AccessDurableDisk, MeshLevel
from node.services.cache.redis import RedisLevel
from node.spec.tenant_grants import qualify_tenant

MEMORY_BYTES = 16 << 20
"""Size of the first level, in bytes."""


class CacheService(Service):
    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._mesh = MeshLevel(host, durable=False)
        self._durable = MeshLevel(host, durable=True)
        self._levels: dict[str, CacheLevel] = {"memory": MemoryLevel(MEMORY_BYTES)}
        self._redis: RedisLevel | None = None
        if store := host.config.stores.get("redis"):
            self._levels["redis"] = self._redis = RedisLevel(store)
        self._levels["mesh"] = self._mesh
        self._lookups: Counter[tuple[str, str, str]] = Counter()

    @handles
    async def _access_disk(self, call: AccessDisk | AccessDurableDisk) -> dict[str, bytes]:
        disk = self._durable.disk if isinstance(call, AccessDurableDisk) else self._mesh.disk
        try:
            if call.read is not None:
                return await asyncio.to_thread(disk.read, call.read)
            await asyncio.to_thread(disk.write, call.write or {})
        except OSError as error:
            raise build_refusal(503, "cache", str(error)) from None
        return {}

    @handles
    async def _read_entries(self, call: ReadCache) -> dict[str, bytes]:
        """Look up the keys level by level, and copy each hit into the levels that were asked before."""
        missing = {entry.name: entry for entry in self._build_entries(call, call.keys)}
        values: dict[str, bytes] = {}
        earlier: list[CacheLevel] = []
        for label, level in [("mesh", self._durable)] if call.durable else self._levels.items():
            if not missing:
                break
            hits = {}
            for name, sealed in (await level.get(list(missing))).items():
                if (value := missing[name].decrypt(sealed, time.time())) is not None:
                    values[missing.pop(name).key] = value
                    hits[name] = sealed
            self._lookups[call.tenant, call.kind, label] += len(hits)
            if hits:
                await asyncio.gather(*(other.put(hits) for other in earlier))
            earlier.append(level)
        self._lookups[call.tenant, call.kind, "miss"] += len(missing)
        return values

    @handles
    async def _write_entries(self, call: WriteCache) -> None:
        until = time.time() + call.ttl
        entries = self._build_entries(call, call.entries)
        sealed = {entry.name: entry.encrypt(call.entries[entry.key], until) for entry in entries}
        if not call.durable:
            await asyncio.gather(*(level.put(sealed) for level in self._levels.values()))
        elif not await self._durable.put(sealed):
            raise build_refusal(503, "cache", f"no node can store the {call.kind}; check their disks")

    def _build_entries(self, call: ReadCache | WriteCache, keys: Iterable[str]) -> list[CacheKey]:
        """Name the entries. Durable ones do not use the mesh key: they never leave the mesh, and must survive a key
        rotation.
        """
        secret = b"" if call.durable else self.host.ring.current.secret
        tenant = qualify_tenant(call.tenant, self.host.settings.get_tenant_epoch(call.tenant))
        return [CacheKey(secret, tenant, call.kind, key) for key in keys]

    async def collect_metrics(self) -> Iterable[Metric]:
        about = "Look-ups in the cache, by the level that had the entry: memory, redis, mesh, or miss."
        return [
            Metric("collect_cache_lookups_total", "counter", about, n, {"tenant": tenant, "kind": kind, "level": level})
            for (tenant, kind, level), n in self._lookups.items()
        ]

    def forget_tenant(self, tenant: str) -> None:
        self._lookups = Counter({key: count for key, count in self._lookups.items() if key[0] != tenant})

    def list_warnings(self) -> Iterable[str]:
        if self._redis and self._redis.failure:
            yield f"the cache works without Redis: {self._redis.failure.rstrip('.')}; check [stores.redis]"

    async def run(self) -> None:
        try:
            if self._redis:
                await self._redis.monitor_connection()
            else:
                await asyncio.Event().wait()
        finally:
            self._mesh.disk.close()
            self._durable.disk.close()
