"""The event stream of a node: replay after a reconnect, and a reset where events are missing."""

import asyncio

import pytest

from node.runtime.events import MAX_BUFFERED_EVENTS, MAX_LISTENER_BACKLOG, EventStream, StreamEvent
from tests.support.waiting import HANG_TIMEOUT


def make_stream(count: int, tasks: int = MAX_BUFFERED_EVENTS) -> EventStream:
    """Return a stream with `count` events, which cycle through `tasks` task ids."""
    stream = EventStream()
    for number in range(count):
        stream.publish("task", {"task": str(number % tasks)})
    return stream


async def take_events(
    stream: EventStream, count: int, *, after: int | None, task: str | None = None
) -> list[StreamEvent]:
    received: list[StreamEvent] = []
    events = stream.listen(after=after, task=task)
    async with asyncio.timeout(HANG_TIMEOUT):
        async for event in events:
            if event is not None:
                received.append(event)
            if len(received) == count:
                break
    await events.aclose()
    return received


async def test_a_listener_that_reconnects_gets_the_events_after_the_last_one_it_saw() -> None:
    assert [number for number, _, _ in await take_events(make_stream(5), 3, after=2)] == [3, 4, 5]


@pytest.mark.parametrize("after", [3, 10**9], ids=["forgotten", "of an earlier start"])
async def test_missing_events_are_a_reset(after: int) -> None:
    ((_, kind, _),) = await take_events(make_stream(MAX_BUFFERED_EVENTS + 10), 1, after=after)
    assert kind == "reset"


async def test_a_listener_to_one_task_gets_only_its_events() -> None:
    assert [number for number, _, _ in await take_events(make_stream(6, tasks=2), 3, after=0, task="1")] == [2, 4, 6]


async def test_a_listener_that_is_too_slow_gets_a_reset() -> None:
    stream = EventStream()
    events = stream.listen(after=None, task=None)
    assert await anext(events) is None
    for number in range(MAX_LISTENER_BACKLOG + 5):
        stream.publish("task", {"task": str(number)})
    event = await anext(events)
    assert event is not None
    assert event[1] == "reset"
    await events.aclose()
