"""Lets the small batches of several jobs share one query, which costs the same for one row as for a thousand.

While a query runs, the batches that need the same one collect, and the first of them then runs it for all. So a job
that is alone never waits. The result for a row does not depend on its batch, so each job gets what its own query would
give. If the shared query fails or is slow, each job runs its own, and so only has the errors of its own rows.
"""

import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

import pyarrow as pa

MAX_ROWS = 500
MAX_BYTES = 64_000
"""Of a batch that may share a query."""
MAX_WAIT_SECONDS = 1.0
"""For the query of another job."""


@dataclass(eq=False)
class _Group:
    """The batches of one query. `result`: a row for each of theirs, in order; None if the query has given none."""

    tables: list[pa.Table] = field(default_factory=list)
    result: pa.Table | None = None
    has_ended: threading.Event = field(default_factory=threading.Event)


def is_small(table: pa.Table) -> bool:
    return len(table) <= MAX_ROWS and table.get_total_buffer_size() <= MAX_BYTES


class SharedQueries:
    """The queries that the jobs of one tenant run or wait for. It keeps nothing of a query that has ended."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[Hashable, _Group] = {}
        self._running: dict[Hashable, _Group] = {}

    def run_query(
        self, key: Hashable, table: pa.Table, select: Callable[[pa.Table], pa.Table | None]
    ) -> pa.Table | None:
        """Return the result for the rows of a table. None: the caller must run its own query.

        `key`: equal for the calls whose `select` does the same, and whose tables have the same schema.
        `select`: returns a row for each row, or None if it fails.
        """
        with self._lock:
            previous = self._running.get(key)
            group = self._waiting.setdefault(key, _Group())
            is_first = not group.tables
            offset = sum(map(len, group.tables))
            group.tables.append(table)

        if is_first:
            self._run_group(key, group, previous, select)
        else:
            group.has_ended.wait(MAX_WAIT_SECONDS)
        return None if group.result is None else group.result.slice(offset, len(table))

    def _run_group(
        self, key: Hashable, group: _Group, previous: _Group | None, select: Callable[[pa.Table], pa.Table | None]
    ) -> None:
        if previous is not None:
            previous.has_ended.wait(MAX_WAIT_SECONDS)
        with self._lock:
            self._running[key] = self._waiting.pop(key)

        try:
            group.result = select(pa.concat_tables(group.tables).combine_chunks())
        finally:
            with self._lock:
                if self._running.get(key) is group:  # the next group may have stopped waiting
                    del self._running[key]
            group.has_ended.set()
