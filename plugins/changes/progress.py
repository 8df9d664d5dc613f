"""Decides when a checkpoint is committed, and measures how far the task is behind the log."""

import time
from typing import Any

from collect_node._plugin.changes import ChangeContext, ChangePosition
from plugins.changes.log import LogSource

IDLE_COMMIT_SECONDS = 10.0
"""The time between two checkpoints without changes. They let the server discard its log."""


class CommitTimer:
    """Tells when the next commit is due."""

    def __init__(self, task: ChangeContext) -> None:
        self._task = task
        self._committed_at = 0.0
        self._is_urgent = False
        self._is_dirty = False
        """Changes were emitted since the last commit."""

    @property
    def has_committed(self) -> bool:
        return bool(self._committed_at)

    def request_commit(self) -> None:
        """Have the next checkpoint committed at once."""
        self._is_urgent = True

    def decide_commit(self, *, has_changes: bool) -> bool:
        """Return whether the checkpoint of a window must be committed. If so, the timer starts again."""
        self._is_dirty = has_changes or self._is_dirty
        if not self._is_dirty:
            interval = IDLE_COMMIT_SECONDS
        elif self._task.mirrors:
            interval = 0
        else:
            interval = self._task.commit_seconds
        if not self._is_urgent and time.monotonic() - self._committed_at < interval:
            return False

        self._committed_at = time.monotonic()
        self._is_dirty = False
        self._is_urgent = False
        return True


class LagTracker:
    """Keeps the lag in a position: the age of the last commit that was read, or of the last end that was reached.

    `has_caught_up`: this attempt has reached an end of the log. `latest_end`: the last end that is known.
    """

    def __init__(
        self, source: LogSource[Any], task: ChangeContext, position: ChangePosition, commits: CommitTimer
    ) -> None:
        self._source = source
        self._task = task
        self._position = position
        self._commits = commits
        self.has_caught_up = False
        self.latest_end: Any = None
        self._log_end: tuple[Any, float] | None = None
        """An end of the log that is not reached yet, and the time at which it was the end."""
        self._behind_since: float | None = None

    async def refresh_log_end(self) -> None:
        asked_at = self._source.context.clock()
        self.latest_end = await self._source.find_log_end()
        self._log_end = self._log_end or (self.latest_end, asked_at)
        self.check_log_end()

    def record_commit(self, committed_at: float) -> None:
        self._behind_since = committed_at

    def check_log_end(self) -> None:
        """Take note if the position has reached the end that it was heading for."""
        if self._log_end is not None and self._source.has_reached(self._position.log, self._log_end[0]):
            self._behind_since = max(self._behind_since or 0, self._log_end[1])
            self._position.synced_at = round(self._log_end[1], 3)
            self._log_end = None
            if not self.has_caught_up and self._task.mirrors and self._source.options.idle_timeout == "never":
                self._commits.request_commit()  # so that the sink shows at once that the mirror has caught up
            self.has_caught_up = True

    def store_lag(self, *, is_quiet: bool) -> None:
        """Write the lag into the position. `is_quiet`: no change has come for a while."""
        position = self._position
        now = self._source.context.clock()
        is_current = self._log_end is None and is_quiet
        position.at = round(now, 3)
        position.lag = 0 if is_current else round(max(0, now - (self._behind_since or now)), 3)
        position.lag_bytes = self._source.measure_distance(position.log, self.latest_end)
