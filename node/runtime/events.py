"""A numbered stream of events, with a short memory for listeners that reconnect."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any

from pyroaring import BitMap

from sharding.ids import format_task_ids, parse_task_id

MAX_BUFFERED_EVENTS = 10_000
"""Events kept for listeners that reconnect. Each costs about 300 bytes."""
MAX_LISTENER_BACKLOG = 2_000
"""How many events a slow listener may lag behind. Beyond that it gets a reset, as after a gap."""

StreamEvent = tuple[int, str, dict[str, Any]]
_FIELDS_OF_MANY_TASKS = ("first", "tasks", "indices")


def expand_task_ids(data: dict[str, Any]) -> dict[str, Any]:
    """Return the data of an event as users get it. An event for many tasks has their `ids` in place of a bitmap.

    They belong to one submission, so there are at most `GROUP_LINES`.
    """
    first = parse_task_id(data["first"]) if "indices" in data else None
    if first is None:
        return data
    ids = format_task_ids(first.slot, first.submission, BitMap.deserialize(bytes.fromhex(data["indices"])))
    return {name: value for name, value in data.items() if name != "indices"} | {"ids": ids}


def _select_task_event(event: StreamEvent, task: str) -> StreamEvent | None:
    """Return the event for a listener to one task; None if it concerns only other tasks."""
    number, kind, data = event
    if kind == "reset" or data.get("task") == task:
        return event
    if task not in expand_task_ids(data).get("ids", ()):
        return None
    shared = {name: value for name, value in data.items() if name not in _FIELDS_OF_MANY_TASKS}
    return number, "task", {"task": task, **shared}


class EventStream:
    """Call `publish` on the loop. There may be any number of listeners.

    `last_number`: the number of the newest event.
    """

    def __init__(self) -> None:
        self.last_number = 0
        self._buffer: deque[StreamEvent] = deque(maxlen=MAX_BUFFERED_EVENTS)
        self._listeners: set[asyncio.Queue[StreamEvent]] = set()

    def publish(self, kind: str, data: dict[str, Any]) -> None:
        self.last_number += 1
        event = (self.last_number, kind, data)
        self._buffer.append(event)
        for queue in self._listeners:
            if queue.full():
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait((self.last_number, "reset", {"reason": "too slow"}))
            else:
                queue.put_nowait(event)

    def forget_tenant(self, tenant: str) -> None:
        """Drop the remembered events of a tenant."""
        kept = [event for event in self._buffer if event[2].get("tenant") != tenant]
        self._buffer = deque(kept, maxlen=MAX_BUFFERED_EVENTS)

    async def listen(self, *, after: int | None, task: str | None) -> AsyncGenerator[StreamEvent | None, None]:
        """Yield the events after `after` (None: from now on), starting with a "reset" if some are gone. The very first
        item is None: no event is missed from then on.
        """
        queue: asyncio.Queue[StreamEvent] = asyncio.Queue(MAX_LISTENER_BACKLOG)
        self._listeners.add(queue)
        try:
            missed = deque(self.list_events_after(after))
            yield None
            while True:
                event = missed.popleft() if missed else await queue.get()
                if task is None:
                    yield event
                elif selected := _select_task_event(event, task):
                    yield selected
        finally:
            self._listeners.discard(queue)

    async def wait_for_event(self, number: int) -> None:
        """Wait until there is an event after this one."""
        async with contextlib.aclosing(self.listen(after=number, task=None)) as events:
            async for event in events:
                if event is not None:
                    return

    def list_events_after(self, after: int | None) -> list[StreamEvent]:
        """Return the remembered events after `after`. A "reset" stands for forgotten events."""
        if after is None or after == self.last_number:
            return []
        first = self._buffer[0][0] if self._buffer else self.last_number + 1
        if after + 1 < first or after > self.last_number:
            return [(self.last_number, "reset", {"reason": "events between are gone"})]
        return [event for event in self._buffer if event[0] > after]
