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


class Gathering:
    """The tasks of batches that have one destination. A group goes on once it has as many tasks as are still reading.

    Attributes:
        readers: The number of tasks between `add_reader` and `remove_reader`.

    """

    def __init__(self) -> None:
        self.readers = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._records = 0
        self._timer: asyncio.TimerHandle | None = None

    def add_reader(self) -> None:
        self.readers += 1

    def remove_reader(self) -> None:
        self.readers -= 1
        if len(self._waiting) > self.readers:
            self._release_group()

    def join_group(self, records: int) -> "asyncio.Future[None]":
        """Add a task that is no longer a reader. It may go on when the result is done."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._waiting.append(turn)
        self._records += records
        if len(self._waiting) >= min(self.readers, MAX_GROUP_TASKS) or self._records >= MAX_GROUP_RECORDS:
            self._release_group()
        elif self._timer is None:
            self._timer = loop.call_later(MAX_WAIT, self._release_group)
        return turn

    def _release_group(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for turn in self._waiting:
            if not turn.cancelled():
                turn.set_result(None)
        self._waiting.clear()
        self._records = 0
