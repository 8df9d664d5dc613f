"""A cancellation ends a wait, whenever it arrives."""

import asyncio

import pytest

from plugins.shared.concurrency import wait_for_event


@pytest.mark.parametrize("rounds", range(4))
async def test_a_cancellation_that_arrives_with_a_change_is_not_lost(rounds: int) -> None:
    changed = asyncio.Event()
    waiting = asyncio.create_task(wait_for_event(changed, 60))
    for _ in range(3):
        await asyncio.sleep(0)
    changed.set()
    for _ in range(rounds):
        await asyncio.sleep(0)
    was_waiting = waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled() == was_waiting
