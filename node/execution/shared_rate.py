"""Waits for the turns and permits of a target that tasks share. `node.services.resources` gives them out."""

import asyncio
import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from node.clock import boottime
from node.execution.plugin_context import Ask
from node.problems import Refused
from plugins.api import Budget, Permit, Retryable

LATE = 0.03
"""Seconds by which a shard may miss its turn. Later it asks for another, or late requests would arrive together."""
PAUSE = 0.2
RENEWAL = 1.0
"""Seconds between the renewals of a permit."""
PATIENCE = 20.0
"""Seconds for which no node may give turns. Then the attempt fails, so that the task shows why."""


def rate_name(tenant: str, key: str) -> str:
    """Each tenant has keys of its own."""
    return key if tenant == "default" else f"{tenant}:{key}"


class SharedRate:
    """A `Budget`. `own`: the limit of the shard itself, which holds too.

    `rate`: that of the task. It is shared if the settings have no rate for the key.
    """

    def __init__(self, ask: Ask, key: str, own: Budget, rate: float | None = None) -> None:
        self._ask, self._key, self._own, self._rate = ask, key, own, rate
        self._round_trip = 0.0
        """The shortest so far. A distant node is always late by so much, which keeps the turns apart."""

    async def take(self, amount: float = 1) -> None:
        await self._own.take(amount)
        await self._until(lambda: self._turn(amount))

    @contextlib.asynccontextmanager
    async def permit(self) -> AsyncIterator[Permit]:
        """The turn comes last, because a wait after it would bring requests together."""
        await self._own.take(1)
        limited, rated = await self._ask("permit.limits", {"key": self._key})
        async with self._held() if limited else contextlib.nullcontext(Permit()) as permit:
            if rated or self._rate or not limited:  # a key without any limit is refused there
                await self._until(lambda: self._turn(1))
            yield permit

    @contextlib.asynccontextmanager
    async def _held(self) -> AsyncIterator[Permit]:
        names, permit, renewal = {"key": self._key, "request": uuid.uuid4().hex}, Permit(), None
        try:
            await self._until(lambda: self._ask("permit.ask", {**names, "action": "claim"}))
            renewal = asyncio.create_task(self._renew(names))
            yield permit
        finally:
            if renewal is not None:
                renewal.cancel()
            await self._tell({**names, "action": "release", "outcome": permit.outcome})

    async def _renew(self, names: dict[str, str]) -> None:
        task = asyncio.current_task()
        while task and not task.cancelling():  # on Python 3.11 a call can swallow the cancel
            await asyncio.sleep(RENEWAL)
            await self._tell({**names, "action": "renew"})

    async def _tell(self, arguments: dict[str, Any]) -> None:
        """If it is lost, the permit ends by itself."""
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(RENEWAL):
                await self._ask("permit.ask", arguments)

    async def _until(self, given: Callable[[], Awaitable[bool]]) -> None:
        answered = boottime()
        while True:
            try:
                if await given():
                    return
                answered = boottime()
            except Refused as refused:
                if boottime() > answered + PATIENCE:
                    raise Retryable(f"no turn for the rate_key {self._key}: {refused}", code="rate") from None
                await asyncio.sleep(PAUSE)

    async def _turn(self, amount: float) -> bool:
        asked, usual = boottime(), self._round_trip
        question = {"key": self._key, "amount": amount, "rate": self._rate}
        given, wait, interval = await self._ask("rate.ask", question)
        took = boottime() - asked
        self._round_trip = min(usual or took, took)
        await asyncio.sleep(wait if given else wait * (0.5 + random.random()))  # so no shard is always first
        return bool(given and boottime() <= asked + usual + wait + max(LATE, interval / 2))
