"""Decides when a worker process must be killed: it hangs, is frozen, or ignores a request to stop a job.

The event loop of a worker sends a heartbeat several times a second. A job that waits for a slow server, or works in a
thread, does not interrupt the heartbeat, however long it takes. Code that blocks the event loop does, and so does C
code that holds the interpreter lock, such as a regular expression that backtracks.

Wall time cannot tell a hang from a host that was suspended or is overloaded. The watchdog therefore counts only the
time that the node has observed itself, and while a worker is silent it counts the CPU time that the worker was given.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from node.core.protocol.jobs import JobKey

MAX_STEP = 1.0
"""Seconds that one check counts at most. After a longer gap between two checks, the node was not running either."""

RESPONSIVE = 2.0
"""Seconds without a heartbeat after which a worker is unresponsive and gets no new jobs."""

HANG_CPU = 60.0
"""Seconds of CPU time without a heartbeat that count as a hang. Parsing the largest allowed response takes about 10."""

HANG_BLOCKED = 300.0
"""Seconds without a heartbeat that count as a hang if the worker sleeps, as in a deadlock or a blocking driver."""

MAX_FROZEN = 30.0
"""Seconds for which a worker may stay stopped by a signal or by its disk while the node runs."""

STOP_GRACE = 10.0
"""Seconds in which a job must end after it was told to stop, not counting the time in which it commits."""

COMMIT_GRACE = 120.0
"""Seconds in which a job must end after it was told to stop, even if it is still committing."""

Activity = Literal["running", "sleeping", "frozen"]


class Verdict(NamedTuple):
    """Why a worker was killed or has died. `fault` says who caused it:

    "crash", "hang"  one of its tasks
    "stop"           a job that had to stop; the other jobs can simply start again
    "host"           the host, which is frozen or cannot start workers
    "memory"         several workers, which have exceeded a memory limit together
    """

    reason: str
    fault: Literal["crash", "hang", "stop", "host", "memory"]


@dataclass(slots=True)
class _StopRequest:
    """Seconds since a job was told to stop, and those among them in which it was not committing."""

    waited: float = 0.0
    ignored: float = 0.0


class Watchdog:
    """Watches one worker. It has no clock of its own: call `check` a few times a second."""

    def __init__(self) -> None:
        self._silent = self._spinning = self._blocked = self._frozen = 0.0
        self._committing: Collection[JobKey] = ()
        self._time_left: dict[JobKey, float] = {}
        self._stops: dict[JobKey, _StopRequest] = {}

    @property
    def responsive(self) -> bool:
        return self._silent < RESPONSIVE

    @property
    def stopping(self) -> set[JobKey]:
        """The jobs that were told to stop and have not ended."""
        return set(self._stops)

    def record_heartbeat(self, committing: Collection[JobKey]) -> None:
        """`committing`: the jobs that must stop, but are still saving their work."""
        self._silent = self._spinning = self._blocked = 0.0
        self._committing = committing

    def limit_job(self, key: JobKey, seconds: float) -> None:
        """Treat it as a hang if the job has not ended after this time."""
        self._time_left[key] = seconds

    def expect_stop(self, key: JobKey) -> None:
        self._stops.setdefault(key, _StopRequest())

    def forget_job(self, key: JobKey) -> None:
        self._time_left.pop(key, None)
        self._stops.pop(key, None)

    def check(self, elapsed: float, cpu: float, activity: Activity) -> Verdict | None:
        """Return why the worker must be killed, or None.

        Args:
            elapsed: Seconds since the last check, at most `MAX_STEP`.
            cpu: Seconds of CPU time that the worker has used since the last check.
            activity: What its main thread does now. "running" includes waiting for a CPU.

        """
        self._silent += elapsed
        self._frozen = self._frozen + elapsed if activity == "frozen" else 0.0
        spinning = min(cpu, elapsed)
        blocked = elapsed - spinning if activity == "sleeping" else 0.0
        self._spinning += spinning
        self._blocked += blocked
        for key in self._time_left:
            self._time_left[key] -= elapsed if self.responsive else spinning + blocked
        for key, stop in self._stops.items():
            stop.waited += elapsed
            stop.ignored += 0.0 if self.responsive and key in self._committing else elapsed
        return self._judge()

    def _judge(self) -> Verdict | None:
        if self._spinning >= HANG_CPU:
            return Verdict(f"it hung: it computed for {HANG_CPU:g} s without responding", "hang")
        if self._blocked >= HANG_BLOCKED:
            return Verdict(f"it hung: it was blocked for {HANG_BLOCKED:g} s", "hang")
        if self._frozen >= MAX_FROZEN:
            return Verdict(f"it was frozen for {MAX_FROZEN:g} s", "host")
        if any(left <= 0 for left in self._time_left.values()):
            return Verdict("it hung: a job did not end at its time limit", "hang")
        if any(stop.ignored >= STOP_GRACE or stop.waited >= COMMIT_GRACE for stop in self._stops.values()):
            return Verdict("it ignored a request to stop a job", "stop")
        return None
