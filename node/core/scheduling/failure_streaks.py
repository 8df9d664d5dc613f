"""Decides when a server fails for all tasks, and not only for some bad ones; and remembers which servers have worked.

A *streak* is the tasks that have failed at one key since its last success. Reports do not arrive in the order of their
requests: an error may come at once, a success waits for its commit, and a timeout comes last. Most rules here keep that
from looking like an outage.
"""

import math
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import NamedTuple

from node.core.scheduling.circuit_breaker import should_trip
from node.core.scheduling.health_checks import Workload
from node.core.scheduling.server_keys import ServerKey
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, TaskKey

SUCCESS_DELAY = 1.0
"""Seconds that a `Streak` of failures must last to count as an outage, as successes may still be being committed."""
CERTAIN_STREAK = 32
"""The number of failed tasks from which a `Streak` counts as an outage without waiting for `SUCCESS_DELAY`."""
STREAK_TIMEOUT = 600.0
"""Seconds without a failure after which a streak is forgotten."""
FALSE_ALARM_FACTOR = 4
FALSE_ALARM_SECONDS = 60.0
"""After a false alarm, the next `Streak` must be `FALSE_ALARM_FACTOR` times as long, for `FALSE_ALARM_SECONDS`.

A false alarm is a supposed outage that ends with one of its first probes. With the higher threshold, many failing tasks
in a row pause the good ones behind them only a few times. This applies only to tasks that can have no health check.
"""
BUSY_MS = 3000
"""A login counts as used by many tasks if another task has succeeded with it within this many milliseconds.

This also recognises tasks that arrive one by one, and so are never queued together.
"""
MAX_WORKED_KEYS = 20_000
WORKED_EXPIRY_MS = 8 * 86_400_000
"""For how long a server counts as having worked. This is long enough for a weekly task batch."""


class _Success(NamedTuple):
    """The last success at a `ServerKey`. `leased_at` is the time of the latest lease that has led to a success."""

    at_ms: int
    leased_at: float = -math.inf


@dataclass(slots=True, eq=False)
class Streak:
    """The tasks that have failed at one server or login (`ServerKey`) since its last success.

    Attributes:
        since: When the first of them failed.
        last_at: When the last of them failed.
        tasks: Maps each of them to its `Workload`.
        answers: The number of other errors with which the server has answered since the last failure.

    """

    since: float
    last_at: float
    tasks: dict[TaskKey, Workload] = field(default_factory=dict)
    answers: int = 0

    def is_ended_by_success(self, key: ServerKey, leased_at: float) -> bool:
        """Check whether the success of a job that was leased at this time ends the streak.

        For a login, the job must be newer than the streak. An older one may have logged in before the token expired.
        """
        return not key.login or leased_at > self.since


class FailureStreaks:
    """Tracks, for one steward, how many tasks in a row have failed at each server or login, in order to find outages.

    `worked` holds the last success at each `ServerKey`, oldest first.
    """

    def __init__(self, scheduler: SchedulerState) -> None:
        self._scheduler = scheduler
        self.streaks: dict[ServerKey, Streak] = {}
        self.worked: OrderedDict[ServerKey, _Success] = OrderedDict()
        self._raised_thresholds: dict[ServerKey, tuple[int, float]] = {}
        """Key -> the length that a streak needs, and until when."""

    def record_success(self, key: ServerKey, leased_at: float) -> None:
        """Record the success of a job at a server or login. This ends its `Streak` if `is_ended_by_success` says so."""
        earlier = self.worked.pop(key, _Success(0))
        self.worked[key] = _Success(self._scheduler.wall_ms, max(leased_at, earlier.leased_at))
        if len(self.worked) > MAX_WORKED_KEYS:
            self.worked.popitem(last=False)

        streak = self.streaks.get(key)
        if streak is not None and streak.is_ended_by_success(key, leased_at):
            del self.streaks[key]

    def record_failure(self, key: ServerKey, task: LiveTask, workload: Workload, leased_at: float) -> bool:
        """Record the failure of a job at a server or login. Returns whether the failures now amount to an outage.

        Call it before the key is added to `task.failed_keys`.
        """
        now = self._scheduler.now
        is_repeated = key in task.failed_keys
        is_overtaken = not key.login and leased_at <= self.worked.get(key, _Success(0)).leased_at
        # Otherwise the bad tasks of a task batch would look like an outage, as soon as only they are left.
        if not (is_repeated or is_overtaken):
            self.streaks.setdefault(key, Streak(now, now)).tasks[task.id] = workload

        streak = self.streaks.get(key)
        if streak is None or task.id not in streak.tasks:
            return False
        streak.last_at = now
        streak.answers = 0
        is_certain = key.login or is_repeated or len(streak.tasks) >= CERTAIN_STREAK
        return bool(is_certain or now >= streak.since + SUCCESS_DELAY) and self._is_long_enough(key, streak)

    def is_in_streak(self, key: ServerKey, task: LiveTask) -> bool:
        """Check that nothing has succeeded at the key since the task has first failed there."""
        return key in self.streaks and task.id in self.streaks[key].tasks

    def _is_long_enough(self, key: ServerKey, streak: Streak) -> bool:
        if not self._should_trip(key, streak):
            return False
        # Lone tasks that have failed one after the other are no backlog.
        live = self._scheduler.tasks
        streak.tasks = {task: workload for task, workload in streak.tasks.items() if workload.batch or task in live}
        return self._should_trip(key, streak)

    def _should_trip(self, key: ServerKey, streak: Streak) -> bool:
        threshold, until = self._raised_thresholds.get(key, (0, -math.inf))
        if self._scheduler.now < until:
            return len(streak.tasks) >= threshold
        return should_trip(len(streak.tasks))

    def record_false_alarm(self, key: ServerKey, tasks: int) -> None:
        """Record that the server has worked right after a streak of `tasks` tasks, so that the next must be longer."""
        self._raised_thresholds[key] = FALSE_ALARM_FACTOR * tasks, self._scheduler.now + FALSE_ALARM_SECONDS

    def get_worked_ms(self, key: ServerKey) -> int:
        """Return when a job has last succeeded at the key; 0 if that is unknown or long ago."""
        at_ms = self.worked.get(key, _Success(0)).at_ms
        return at_ms if self._scheduler.wall_ms - at_ms < WORKED_EXPIRY_MS else 0

    def has_worked_since(self, key: ServerKey, since: float) -> bool:
        """Check whether a job has succeeded at the key that was leased after this time of the scheduler's clock."""
        return self.worked.get(key, _Success(0)).leased_at > since

    def is_busy(self, key: ServerKey, leased_at: float) -> bool:
        """Check whether a job has just succeeded at the key, other than the one that was leased at this time."""
        last = self.worked.get(key, _Success(0))
        return last.leased_at != leased_at and self._scheduler.wall_ms - last.at_ms < BUSY_MS

    def learn_success(self, key: ServerKey, at_ms: int) -> None:
        """Add a success that no job of this steward has reported, unless a recent one is known for the key.

        It may come from a health check, from another node, or from this node before its restart.
        """
        if at_ms and not self.get_worked_ms(key):
            self.worked[key] = _Success(at_ms)

    def forget_tenant(self, tenant: str) -> None:
        """Forget which servers have worked for a deleted tenant. Its streaks and outages end by themselves."""
        for key in [key for key in self.worked if key.belongs_to(tenant)]:
            del self.worked[key]

    def drop_old_streaks(self) -> None:
        now = self._scheduler.now
        self.streaks = {key: streak for key, streak in self.streaks.items() if now < streak.last_at + STREAK_TIMEOUT}
        self._raised_thresholds = {key: raised for key, raised in self._raised_thresholds.items() if now < raised[1]}
