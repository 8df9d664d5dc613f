"""The rule for faults in a change stream: the fault of one table stops that table, and the others continue.

A fault is a `TableError`. If a transform or a sink raises one, the node discards what it has not committed, and reads
the log again from the last checkpoint. The follower then marks the table as stopped, and leaves out its changes. So the
copy of the table stays as it was at a commit of the source, and the source can discard its log.

Only a new load shows whether the cause is gone. It is tried by each new job, when the definition of the table changes,
and after a delay that doubles. A copy whose error asks for a full refresh waits for that; see `TableState.waits`.

Two kinds of faults stop no table, but fail the task, which keeps its place in the log:

- The fault of the last table that is left. It may be a fault of the whole sink, and no other table is waiting.
- A fault that also fails the next commit, which has no rows. That commit would have stored the stop.
"""

import dataclasses
import math
import time
from collections.abc import Callable, Iterable, Mapping

from collect_node._plugin.changes import TableState
from collect_node._plugin.faults import FULL_REFRESH, Fault
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import TableError

FIRST_DELAY = 15.0
MAX_DELAY = 300.0
"""Seconds until a stopped table is tried again."""
RETRY_SHARE = 0.1
"""The delay is longer if the loads that fail would otherwise take more than this share of the time."""
MAX_REASON_LENGTH = 600
"""Characters of an error that are kept, because each checkpoint has them."""
DELIVERY_CODE = "not-delivered"
UNMASKED_CODE = "unmasked"
MASK_KEY_CODE = "mask-key"
"""This fault also ends when the key is restored, so its table does not wait for a full refresh."""
_NOT_DELIVERED = "the main mesh cannot store it"
_RETRIES = "the task then loads the table again within minutes, or in its next run"
_NEXT_RUN = "the next run then loads the table again; pause and resume a task that is running"


@dataclasses.dataclass(frozen=True)
class TableFault:
    """Why a table is stopped; see `TableState`. `retry_at`: when it is tried again, in monotonic seconds."""

    reason: str
    fault: Fault
    waits: bool
    retry_at: float

    @property
    def is_retry_due(self) -> bool:
        return self.retry_at <= time.monotonic()


class TableStops:
    """The faults of one job. They outlast its attempts, because a stop may be rolled back before it is committed.

    `retries`: a table is also tried again after a delay. `swaps_singly`: each load gets a commit of its own, because a
    commit of several has failed without naming the table.
    """

    def __init__(self, *, retries: bool) -> None:
        self._retries = retries
        self._tables: Mapping[str, TableState] = {}
        self._faults: dict[str, TableFault] = {}
        self._delays: dict[str, float] = {}
        self._loaded_at: dict[str, float] = {}
        """Table -> when its current load began."""
        self._has_committed = False
        self.swaps_singly = False

    def watch_tables(self, tables: Mapping[str, TableState]) -> None:
        """Get the states of the tables from an attempt, which keeps them up to date."""
        self._tables = tables

    def may_stop(self, table: str) -> bool:
        """Check that a table is being followed, and that it is not the last one."""
        running = {name for name, state in self._tables.items() if not (state.status or name in self._faults)}
        return table in self._tables and table not in self._faults and bool(running - {table})

    def add_fault(self, error: TableError, *, is_old: bool = False, mask: Callable[[str], str] = str) -> None:
        """Stop a table at the next look at the catalogue.

        `is_old`: an earlier job caused it, so try again at once. `mask` removes the secrets from a text.
        """
        name = error.table
        now = time.monotonic()

        # The delay doubles with each fault, and is longer after a long load that has failed.
        self._delays[name] = min(MAX_DELAY, 2 * self._delays.get(name, FIRST_DELAY / 2))
        is_loading = name in self._loaded_at
        delay = max(self._delays[name], (now - self._loaded_at.pop(name, now)) / RETRY_SHARE)

        reason = mask(str(error.narrow())).rstrip(".")
        fault = error.to_fault().mask(mask)
        refreshes = FULL_REFRESH in fault.remedies
        waits = refreshes and not is_loading and error.code != MASK_KEY_CODE

        if len(reason) > MAX_REASON_LENGTH:  # the remedy is at its end
            reason = f"{reason[: MAX_REASON_LENGTH // 2]} … {reason[-MAX_REASON_LENGTH // 2 :]}"
        if not refreshes:
            reason += str(Phrase("table-retry", f"; {_RETRIES if self._retries else _NEXT_RUN}"))

        retry_at = now + delay if self._retries and not waits else math.inf
        self._faults[name] = TableFault(reason, fault, waits, now if is_old else retry_at)
        self.swaps_singly = False

    def add_delivery_faults(self, tables: Iterable[str]) -> None:
        """Stop the tables whose changes the main mesh leaves out. A site calls it after each commit."""
        for name in tables:
            if name in self._tables and not (self._tables[name].status or name in self._faults):
                error = TableError(
                    name,
                    _NOT_DELIVERED,
                    code=DELIVERY_CODE,
                    remedy=f"solve the problem that {Phrase('show')} names there",
                )
                self.add_fault(error, is_old=not self._has_committed)
        self._has_committed = True

    def get_fault(self, table: str) -> TableFault | None:
        return self._faults.get(table)

    def record_load(self, table: str) -> None:
        """Note that a load of the table begins or continues."""
        self._faults.pop(table, None)
        self._loaded_at[table] = time.monotonic()

    def record_swaps(self) -> None:
        """Forget the earlier faults of the tables whose loads have succeeded. Call it after the commit."""
        for name in [name for name in self._loaded_at if name not in self._tables or not self._tables[name].load]:
            del self._loaded_at[name]
            self._delays.pop(name, None)


class StopsTables:
    """A source that can continue without a table. The node sets `stops` before it calls `collect`."""

    stops: TableStops | None = None
