"""Waits for the turns of a rate that tasks share. `node.services.resources.rates` gives them out."""

import asyncio
import random

from node.clock import boottime
from node.execution.plugin_context import Ask
from node.problems import Refused
from plugins.api import Budget, Retryable

LATE = 0.03
"""Seconds by which a shard may miss its turn. Later it asks for another, or late requests would arrive together."""
PAUSE = 0.2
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
        answered = boottime()
        while True:
            try:
                if await self._turn(amount):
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
