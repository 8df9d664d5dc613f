"""Tracks the requests and function calls that a job has begun, so that a planned stop can let them end.

A job that is interrupted in such a call makes it again on the next node, and its server may then act twice. So a job
that must *finish* begins no further call, and is stopped only when its open calls have ended.

Only sources and steps mark their calls. A sink is never interrupted by a planned stop, and must be able to commit.
"""

import asyncio
import math
import time
from contextvars import ContextVar

import msgspec

SETTLE_SECONDS = 1.0
"""The time in which a source can turn its last response into rows, and end. A stop would discard the response."""


class OpenCalls(msgspec.Struct):
    """The calls of one job. `async with` marks a call of the current asyncio task.

    Attributes:
        callers: An object for each call that has begun and not ended.
        ended_at: The monotonic time at which the last call has ended.
        closed_at: The monotonic time at which the job was told to finish; None if it was not.

    """

    callers: set[object] = set()
    ended_at: float = -math.inf
    closed_at: float | None = None

    async def __aenter__(self) -> None:
        if self.closed_at is not None:
            await self.wait_for_stop()
        self.callers.add(asyncio.current_task())

    async def __aexit__(self, *_: object) -> None:
        self.callers.discard(asyncio.current_task())
        self.ended_at = time.monotonic()

    async def begin_call(self, caller: object) -> None:
        """Mark a call that outlasts one step of an asyncio task. A job that must finish waits here."""
        if self.closed_at is not None:
            await self.wait_for_stop()
        self.callers.add(caller)

    def end_call(self, caller: object) -> None:
        self.callers.discard(caller)
        self.ended_at = time.monotonic()

    async def wait_for_stop(self) -> None:
        """Wait until the job is stopped, which cancels the wait.

        A task that the job has started for all jobs, such as a sign-in, is not cancelled. It goes on after `reopen`.
        """
        while self.closed_at is not None:  # an event for each small task would cost more
            await asyncio.sleep(SETTLE_SECONDS)

    def reopen(self) -> None:
        """Call it when the job has ended."""
        self.closed_at = None

    def close(self) -> None:
        """Let no further call begin."""
        self.closed_at = self.closed_at or time.monotonic()

    @property
    def is_settled(self) -> bool:
        """Whether a stop would now repeat no call."""
        return not self.callers and time.monotonic() - self.ended_at >= SETTLE_SECONDS


UNTRACKED_CALLS = OpenCalls()
"""Takes the calls that no job waits for. It is never closed."""
open_calls = ContextVar("open_calls", default=UNTRACKED_CALLS)
"""The calls of the job to which the current asyncio task belongs."""
