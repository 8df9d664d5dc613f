"""Holds the small tasks that have read their sources, until enough of them can go on together.

They then transform their rows one after the other, and share one commit. That is cheaper than to handle each answer as
it arrives, also because the code of a step stays in the caches of the processor.
"""

import asyncio

MAX_GROUP_TASKS = 400
MAX_GROUP_RECORDS = 20_000
"""The numbers of tasks and of records at which a group is full."""
MAX_WAIT = 0.2
"""Seconds for which a group waits for the tasks that are still reading. Its own tasks occupy the node meanwhile."""
WAIT_PER_READER = 0.0005
"""Seconds that a group of half the tasks waits for each of the others. A fast API answers as quickly as the worker can
read, so they all join it. A slow API keeps its connections busy, because the group does not wait for it."""


class Gathering:
    """The tasks of batches that have one destination. A group goes on soon after it has as many as are still reading.

    Attributes:
        readers: The number of tasks between `add_reader` and `remove_reader`.

    """

    def __init__(self) -> None:
        self.readers = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._records = 0
        self._timers: list[asyncio.TimerHandle] = []
        self._has_half = False

    def add_reader(self) -> None:
        self.readers += 1

    def remove_reader(self) -> None:
        self.readers -= 1
        if self._waiting and not self.readers:
            self._release_group()

    def join_group(self, records: int) -> "asyncio.Future[None]":
        """Add a task that is no longer a reader. It may go on when the result is done."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._waiting.append(turn)
        self._records += records
        if not self.readers or len(self._waiting) >= MAX_GROUP_TASKS or self._records >= MAX_GROUP_RECORDS:
            self._release_group()
        elif len(self._waiting) >= self.readers and not self._has_half:
            self._has_half = True
            self._timers.append(loop.call_later(min(MAX_WAIT, WAIT_PER_READER * self.readers), self._release_group))
        elif not self._timers:
            self._timers.append(loop.call_later(MAX_WAIT, self._release_group))
        return turn

    def _release_group(self) -> None:
        while self._timers:
            self._timers.pop().cancel()
        self._has_half = False
        for turn in self._waiting:
            if not turn.cancelled():
                turn.set_result(None)
        self._waiting.clear()
        self._records = 0
