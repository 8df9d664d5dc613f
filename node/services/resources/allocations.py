"""Gives clients of the API the permits and turns that tasks use.

A client does not renew its permit each second, as a shard does. All nodes do that for it until the permit expires. So
the permit survives the death of any node.
"""

import asyncio
import contextlib
from typing import Any

from node.clock import boottime
from node.execution.plugin_context import Unlimited
from node.execution.shared_rate import SharedRate, no_limit
from node.problems import Refused, problem, refuse
from node.service import Host
from node.services.resources.permits import CLIENT, SharedPermits

WAIT = 3.0
"""Seconds for which a request waits. Its client must not time out meanwhile."""


class Allocations:
    def __init__(self, host: Host, permits: SharedPermits) -> None:
        self._host, self._permits = host, permits
        self._until: dict[tuple[str, str], float] = {}
        """(key, holder) -> when the permit expires."""

    async def allocate(self, key: str, holder: str, ttl: float) -> float:
        """Take a permit and a turn, or renew the permit. Returns its TTL in seconds. Raises Refused 404, 409 or 503."""
        limited, rated = await self._limits(key)
        renews = limited and self._until.get((key, holder), 0) > boottime()
        shared = SharedRate(self._host.rpc.call_here, key, Unlimited())
        try:
            async with asyncio.timeout(WAIT):
                if limited:
                    await shared.claim(CLIENT + holder)
                if rated and not renews:
                    await shared.take()
        except TimeoutError:
            detail = f"{key} is at its limit; ask again, or see its use with `collect resources`"
            raise shared.refusal or Refused(problem(409, "busy", detail), retry_after=1.0) from None
        if not limited:
            return 0.0
        await self._tell_all(key, holder, ttl)
        return ttl

    async def release(self, key: str, holder: str) -> None:
        """Raises Refused 404."""
        await self._limits(key)
        await self._tell_all(key, holder, 0)
        await self._tell_keeper(key, holder, "release")

    async def record(self, arguments: dict[str, Any]) -> None:
        self._until[arguments["key"], arguments["holder"]] = boottime() + arguments["ttl"]

    async def renew(self) -> None:
        self._until = {names: until for names, until in self._until.items() if until > boottime()}
        await asyncio.gather(*(self._tell_keeper(*names, "renew") for names in self._until))

    async def _limits(self, key: str) -> tuple[bool, bool]:
        if not any(limits := await self._permits.limits({"key": key})):
            raise refuse(404, "not-found", no_limit(key))
        return limits

    async def _tell_all(self, key: str, holder: str, ttl: float) -> None:
        nodes = self._host.core.ownership.live()
        await self._host.rpc.call_all(nodes, "permit.record", {"key": key, "holder": holder, "ttl": ttl})

    async def _tell_keeper(self, key: str, holder: str, action: str) -> None:
        with contextlib.suppress(Refused):  # renewals are repeated, and permits expire anyway
            await self._permits.ask(
                {"key": key, "request": CLIENT + holder, "action": action, "outcome": None}
            )
