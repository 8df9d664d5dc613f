"""Shares the event loop of a worker between many short jobs, and interrupts jobs that must stop early.

`JobQueue` keeps a node responsive while it hands thousands of jobs to its workers.

`TimeSlice` limits how long jobs may keep the event loop of their worker busy before other callbacks run.

`JobControl` interrupts one job. Only one place is safe for that: while the job waits for its source or its rate
limit, because everything written so far is whole row batches. A drain, a pause or an expired time limit cancels
only that wait, and the job then commits. A stop may lose uncommitted work, so it cancels the job anywhere.
"""

import asyncio
import enum
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from plugins.shared.open_calls import OpenCalls

T = TypeVar("T")

TURN_SECONDS = 0.004
"""Seconds that jobs may run before the event loop handles other callbacks; several jobs in a row stay under 10 ms."""
MIN_CROWD = 10
"""The number of pipelines in one event loop from which `TimeSlice.keep_in_step` makes them alternate."""


class StopReason(enum.Enum):
    """Why a job must stop before its source ends."""

    DRAIN = "commit what is written, then stop"
    STOP = "stop now"
    TIMEOUT = "the time limit of the attempt has passed: commit what is written, then fail"


class JobControl:
    """Interrupts one job when it must stop early.

    Attributes:
        stop_reason: Why the job must stop, or None. The first reason is kept, unless `StopReason.STOP` (stop now)
            follows.
        shielded: Set by the job while it must not be interrupted. It checks `stop_reason` afterwards.
        waiting: Whether the job is in `wait_interruptibly`.
        calls: The requests and function calls that a planned stop lets end, before it drains the job.

    """

    __slots__ = ("_closing", "_interrupted", "_task", "_woken", "calls", "shielded", "stop_reason", "waiting")

    def __init__(self) -> None:
        self.stop_reason: StopReason | None = None
        self.shielded = False
        self.calls = OpenCalls()
        self._task: asyncio.Task[object] | None = None
        self.waiting = False
        self._woken = False
        self._closing = False
        self._interrupted = False

    def attach_task(self) -> None:
        """Record that the job runs in the current asyncio task."""
        self._task = asyncio.current_task()

    def close(self) -> None:
        """Stop interrupting: the job is releasing its plugins."""
        self._closing = True

    @property
    def committing(self) -> bool:
        """Whether the job must stop, but is still entitled to finish a write or a commit."""
        if self.stop_reason is None:
            return False
        return self.shielded or (self.stop_reason is not StopReason.STOP and not self._interrupted)

    def request_stop(self, reason: StopReason) -> None:
        if self.stop_reason is None or reason is StopReason.STOP:
            self.stop_reason = reason
        self._cancel_task(anywhere=reason is StopReason.STOP)

    def interrupt_wait(self) -> None:
        """End the job's wait for its source, so that the job notices a failed background commit."""
        if self.waiting:
            self._woken = True
            self._cancel_task(anywhere=False)

    def force_cancel(self) -> None:
        """Cancel the job even if it is not waiting, unless it is `shielded` or closing. `stop_reason` must be set."""
        self._cancel_task(anywhere=True)

    async def wait_interruptibly(self, call: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of `call`, or None if the wait was interrupted or the job was asked to stop."""
        if self.stop_reason is not None:
            return None
        self.waiting = True
        try:
            return await call()
        except asyncio.CancelledError:
            if not self.absorb_cancellation():
                raise
            return None
        finally:
            self.waiting = False

    def absorb_cancellation(self) -> bool:
        """Check whether this control caused the current cancellation. If so, clear it from the asyncio task."""
        if self.stop_reason is None and not self._woken:
            return False
        self._woken = False
        while self._task is not None and self._task.uncancel():
            pass
        return True

    def _cancel_task(self, *, anywhere: bool) -> None:
        """Cancel the asyncio task if that is safe now.

        Do not cancel from within the job itself, which happens when its own report leads here. The job checks
        `stop_reason` before it waits; a late cancellation would hit whatever its asyncio task does next.
        """
        task = self._task
        if task is None or self._closing or self.shielded or task is asyncio.current_task():
            return
        if anywhere or self.waiting:
            self._interrupted = self.stop_reason is not None
            task.cancel()


class TimeSlice:
    """Limits how long the jobs of one event loop run before they let other callbacks run. `clock`: monotonic seconds.

    A job calls `yield_turn` once `is_over`. Such jobs continue in order, one per round of the event loop, so a round
    takes no longer with many jobs than with one.
    """

    __slots__ = ("_clock", "_started", "_waiters", "pipelines")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._started = clock()
        self._waiters: deque[asyncio.Future[None]] = deque()
        self.pipelines = 0
        """The number of pipelines that are running or waiting."""

    @property
    def is_crowded(self) -> bool:
        return self.pipelines >= MIN_CROWD

    async def keep_in_step(self) -> None:
        """Yield to the event loop if it has many pipelines, so that they all finish a step before any begins the next.

        A small job runs much code only once. If many jobs run the same part in a row, it stays in the caches of the
        processor, and their commits can be combined.
        """
        if self.is_crowded:
            await asyncio.sleep(0)

    def is_over(self) -> bool:
        return self._clock() - self._started > TURN_SECONDS

    async def yield_turn(self) -> None:
        """Let the event loop and the jobs that waited longer run first."""
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiters.append(waiter)
        if len(self._waiters) == 1:
            loop.call_soon(self._resume_next_waiter)
        await waiter

    def _resume_next_waiter(self) -> None:
        self._started = self._clock()
        while self._waiters:
            first = self._waiters.popleft()
            if not first.done():
                first.set_result(None)
                break
        if self._waiters:
            asyncio.get_running_loop().call_soon(self._resume_next_waiter)


class JobQueue(Generic[T]):
    """Hands queued jobs to the worker pool, for at most `TURN_SECONDS` in each round of the node's event loop.

    Tenants take turns, so one with many jobs delays no other.

    Args:
        start: Starts one job. It is never called from within `add`, and must not raise.
        clock: Returns monotonic seconds.

    """

    def __init__(self, start: Callable[[T], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._start = start
        self._clock = clock
        self._jobs_by_tenant: dict[str, deque[T]] = {}
        self._is_scheduled = False

    def add(self, job: T, tenant: str = "") -> None:
        self._jobs_by_tenant.setdefault(tenant, deque()).append(job)
        self._schedule_turn()

    def clear(self) -> None:
        self._jobs_by_tenant.clear()

    def _schedule_turn(self) -> None:
        if self._jobs_by_tenant and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_jobs)

    def _start_jobs(self) -> None:
        self._is_scheduled = False
        ends_at = self._clock() + TURN_SECONDS
        while self._jobs_by_tenant:
            self._start(self._pop_next_job())
            if self._clock() > ends_at:
                break
        self._schedule_turn()

    def _pop_next_job(self) -> T:
        tenant = next(iter(self._jobs_by_tenant))
        jobs = self._jobs_by_tenant.pop(tenant)
        job = jobs.popleft()
        if jobs:
            self._jobs_by_tenant[tenant] = jobs
        return job
