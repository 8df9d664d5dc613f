"""Carries out the health checks of a list: finds a target that has worked, and sends its first request again.

A shard may have only bad ids, and so may the retry of a list's dead letters. So each shard tells the others, and later
runs, about a target that has worked. The cache may lose that entry. Such a shard then waits as if it had no check.
"""

import msgspec

from collect_node._plugin.context import NO_CACHE, Cache
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.execution.host.plugin_calls import TenantCache
from node.execution.host.plugins import JobPlugins
from node.features.targets.lists import find_host
from node.features.targets.queues import HostCheck
from node.features.targets.readers import TargetReader
from node.features.targets.waiting import WaitPolicy
from node.spec.targets import Target

REFERENCE_TTL = 14 * 86_400.0
"""Seconds for which the cache keeps a working target, so that a later retry finds it."""
_CACHE_KIND = "working-target"


class ReferenceTargets:
    """The working targets of one shard's list. `task`: the plugins of the shard. `reader`: sends the requests."""

    def __init__(self, task: JobPlugins, reader: TargetReader, waits: WaitPolicy) -> None:
        self._info = task.info
        self._reader = reader
        self._shared: set[str] = set()

        ask = task.process_host.ask
        self._cache: Cache = NO_CACHE
        if ask is not None and waits.has_few_hosts:  # with many hosts, each would cost a call
            self._cache = TenantCache(ask, task.info.job.tenant, "")

    def _build_key(self, target: Target) -> str:
        return f"{self._info.job.key.task} {find_host(self._info.spec.source, target)}"

    async def share_target(self, target: Target) -> None:
        """Store a target that has just worked, if it is the first of its host in this shard."""
        if self._cache is NO_CACHE:
            return
        key = self._build_key(target)
        if key not in self._shared:
            self._shared.add(key)
            await self._cache.put(_CACHE_KIND, {key: msgspec.msgpack.encode(target)}, ttl=REFERENCE_TTL)

    async def run_check(self, check: HostCheck, reference: Target | None, failed: Target) -> CheckVerdict:
        """Repeat the request of `reference`, or else of a target that has worked elsewhere on the host of `failed`."""
        if reference is None:
            key = self._build_key(failed)
            hits = await self._cache.get(_CACHE_KIND, [key])
            if not hits:
                return CheckVerdict.UNKNOWN
            reference = msgspec.msgpack.decode(hits[key], type=Target)
            check.has_worked_elsewhere = True
        return await self._reader.check_health(reference)
