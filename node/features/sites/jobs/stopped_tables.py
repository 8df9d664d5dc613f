"""Stops one table of a site's change stream when the sink in the main mesh has a fault with it.

All tables share one buffer, so the rule of `plugins.changes.stops` takes three steps here:

1. The receiver answers `TableRefused`, and ends the session with the error.
2. The site sends the commit again, and names the table in `Begin.faults`. The receiver leaves out its batches from then
   on, and stores that with the `Head`.
3. `StoppedTables` tells the site to stop reading the table. When the site tries a new load, the receiver takes it.

A load makes up for all that an exact mirror has missed. A history, or a mirror that keeps deleted rows, lacks the
changes of a stopped table for good, as it does without sites. But a buffer may hold weeks of them. So for these sinks,
the site asks the user before step 2 if its backlog is older than `upstream.max_gap`, or if no other table is left.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from collect_node._plugin.data import is_reload_record
from collect_node.plugin import Batch
from node.execution.remote.deliveries import StoppedTable

MAX_REASONS = 5
"""Tables whose errors are kept, because each commit stores them. A report of a site shows no more."""


class TableGate:
    """Decides which batches of a site reach the sink.

    `stored`: the stopped tables of the head. `faults`: the faults in `Begin`. `is_accepted`: whether a table may
    arrive.
    """

    def __init__(
        self, stored: Mapping[str, StoppedTable], faults: Mapping[str, StoppedTable], is_accepted: Callable[[str], bool]
    ) -> None:
        tables = [(name, table) for name, table in {**stored, **faults}.items() if is_accepted(name)]
        self.tables = {
            name: table if index < MAX_REASONS else replace(table, sealed_error="")
            for index, (name, table) in enumerate(tables)
        }
        """The stopped tables after the batches so far."""
        self._committed = set(self.tables)
        self._faults = set(faults)

    def admit_batch(self, batch: Batch) -> bool:
        """Check whether a batch is to be written, and note the loads that it begins or ends."""
        if batch.change is None or (table := self.tables.get(batch.stream)) is None:
            return True
        if batch.stream in self._faults:  # the load that has failed may begin in this very commit
            return False
        if is_reload_record(batch):  # a history shows each row of a load at once
            del self.tables[batch.stream]
            return True
        if batch.change.action == "begin":
            self.tables[batch.stream] = replace(table, is_loading=True)
            return True
        if batch.change.action == "swap" and table.is_loading:
            del self.tables[batch.stream]
        return table.is_loading

    def was_stopped(self, name: str) -> bool:
        """Check whether the copy of a table lacked changes at the last commit."""
        return name in self._committed

    def mark_committed(self) -> None:
        self._committed = set(self.tables)
        self._faults = set()
