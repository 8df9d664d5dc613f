"""Measures how often a coroutine yields to the event loop."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def count_loop_turns(awaitable: Awaitable[T]) -> tuple[T, int]:
    """The result, and how many turns another task had until then."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    result = await awaitable
    counting.cancel()
    return result, turns
