"""A numbered stream of events, with a short memory for listeners that reconnect."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any

MEMORY = 10_000
"""Events kept for listeners that reconnect. Each costs about 300 bytes."""
QUEUE = 2_000
"""How many events a slow listener may lag behind. Beyond that it gets a reset, as after a gap."""

Event = tuple[int, str, dict[str, Any]]


class EventStream:
    """Call `publish` on the loop. There may be any number of listeners."""

    def __init__(self) -> None:
        self._last = 0
        self._memory: deque[Event] = deque(maxlen=MEMORY)
        self._listeners: set[asyncio.Queue[Event]] = set()

    @property
    def last(self) -> int:
        """The number of the newest event."""
        return self._last

    def publish(self, kind: str, data: dict[str, Any]) -> None:
        self._last += 1
        event = (self._last, kind, data)
        self._memory.append(event)
        for queue in self._listeners:
            if queue.full():
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait((self._last, "reset", {"reason": "too slow"}))
            else:
                queue.put_nowait(event)

    async def listen(self, *, after: int | None, task: str | None) -> AsyncGenerator[Event | None, None]:
        """Yield the events after `after` (None: from now on), starting with a "reset" if some are gone. The very first
        item is None: no event is missed from then on.
        """
        queue: asyncio.Queue[Event] = asyncio.Queue(QUEUE)
        self._listeners.add(queue)
        try:
            missed = self.since(after)
            yield None
            for event in missed:
                if task is None or event[1] == "reset" or event[2].get("task") == task:
                    yield event
            while True:
                event = await queue.get()
                if task is None or event[1] == "reset" or event[2].get("task") == task:
                    yield event
        finally:
            self._listeners.discard(queue)

    async def beyond(self, number: int) -> None:
        """Wait until there is an event after this one."""
        async with contextlib.aclosing(self.listen(after=number, task=None)) as events:
            async for event in events:
                if event is not None:
                    return

    def since(self, after: int | None) -> list[Event]:
        """The remembered events after `after`. A "reset" stands for forgotten events."""
        if after is None or after == self._last:
            return []
        first = self._memory[0][0] if self._memory else self._last + 1
        if after + 1 < first or after > self._last:
            return [(self._last, "reset", {"reason": "events between are gone"})]
        return [event for event in self._memory if event[0] > after]
