"""Waits for the turns and permits of a target that tasks share. `node.services.resources` gives them out."""

import asyncio
import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.context import Budget, Permit
from node.calls import Ask
from node.clock import boottime
from node.execution.plugin_calls import ListResources, ReadTargetLimits, RequestPermit, RequestTurn
from node.execution.plugin_context import Unlimited
from node.problems import Refused

LATE = 0.03
"""Seconds by which a shard may miss its turn. After that it asks again, so that late requests do not bunch up."""
PAUSE = 0.2
RENEWAL = 1.0
"""Seconds between the renewals of a permit."""
PATIENCE = 20.0
"""Seconds to keep trying while no node grants turns. Then the attempt fails, so that the task shows why."""


def rate_name(tenant: str, key: str) -> str:
    """Qualify the key, because each tenant has its own keys."""
    return key if tenant == "default" else f"{tenant}:{key}"


def no_limit(key: str) -> str:
    return f"the key {key!r} has no limit; an admin sets one with `collect config set concurrency.{key} '{{max = 4}}'`"


class SharedRate:
    """A `Budget`. `own`: the shard's own limit, which also applies.

    `rate`: the task's rate. It is shared if the settings have no rate for the key.
    """

    def __init__(self, ask: Ask, key: str, own: Budget, rate: float | None = None) -> None:
        self._ask, self._key, self._own, self._rate = ask, key, own, rate
        self._round_trip = 0.0
        """The shortest round trip so far. A distant node is always late by this much, so its turns stay spaced."""
        self.refusal: Refused | None = None
        """Why the last request for turns was refused."""

    async def take(self, amount: float = 1) -> None:
        await self._own.take(amount)
        await self._until(lambda: self._turn(amount))

    @contextlib.asynccontextmanager
    async def permit(self) -> AsyncIterator[Permit]:
        """Take the turn last, because waiting after it would bunch requests together."""
        await self._own.take(1)
        limited, rated = await self._ask(ReadTargetLimits(self._key))
        if not (limited or rated or self._rate):
            raise Retryable(no_limit(self._key), code="rate")
        async with self._held() if limited else contextlib.nullcontext(Permit()) as permit:
            if rated or self._rate:
                await self._until(lambda: self._turn(1))
            yield permit

    async def claim(self, request: str) -> None:
        """Wait for a permit. The caller must renew and release it."""
        await self._until(lambda: self._ask(RequestPermit(self._key, request, "claim")))

    @contextlib.asynccontextmanager
    async def _held(self) -> AsyncIterator[Permit]:
        request, permit, renewal = uuid.uuid4().hex, Permit(), None
        try:
            await self.claim(request)
            renewal = asyncio.create_task(self._renew(request))
            yield permit
        finally:
            if renewal is not None:
                renewal.cancel()
            await self._tell(RequestPermit(self._key, request, "release", permit.outcome))

    async def _renew(self, request: str) -> None:
        while not _cancelled():  # on Python 3.11 a call can swallow the cancel
            await asyncio.sleep(RENEWAL)
            await self._tell(RequestPermit(self._key, request, "renew"))

    async def _tell(self, call: RequestPermit) -> None:
        """If the message is lost, the permit simply expires."""
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(RENEWAL):
                await self._ask(call)

    async def _until(self, given: Callable[[], Awaitable[bool]]) -> None:
        answered = boottime()
        while True:
            try:
                if await given():
                    return
                answered, self.refusal = boottime(), None
            except Refused as refused:
                self.refusal = refused
                if boottime() > answered + PATIENCE:
                    raise Retryable(f"no turn for the rate_key {self._key}: {refused}", code="rate") from None
                await asyncio.sleep(PAUSE)

    async def _turn(self, amount: float) -> bool:
        asked, usual = boottime(), self._round_trip
        given, wait, interval = await self._ask(RequestTurn(self._key, amount, self._rate))
        took = boottime() - asked
        self._round_trip = min(usual or took, took)
        await asyncio.sleep(wait if given else wait * (0.5 + random.random()))  # so no shard is always first
        return bool(given and boottime() <= asked + usual + wait + max(LATE, interval / 2))


def _cancelled() -> bool:
    """Do not keep the task in its own coroutine: only the garbage collector could free it, which stalls the node."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class TenantResources(msgspec.Struct, frozen=True):
    """See `collect_node.plugin.context.Resources`."""

    ask: Ask
    tenant: str

    def allocate(self, key: str) -> contextlib.AbstractAsyncContextManager[Permit]:
        if ":" in key:  # it would name the key of another tenant
            raise Permanent(f"the key {key!r} has a colon; leave out the tenant", code="rate")
        return SharedRate(self.ask, rate_name(self.tenant, key), Unlimited()).permit()

    async def status(self) -> list[dict[str, Any]]:
        return list(msgspec.to_builtins(await self.ask(ListResources(self.tenant))))
