"""Loads tables while the log is being read.

A load needs no snapshot. Its pages are read at any time, and the changes of the table are applied between them, by key.
Once the log has passed the time of the last page, the result equals the table. That is the idea of DBLog (Andreakis and
Papapanagiotou, 2020), without its watermarks, which would need a table in the source. It rests on three rules:

1. A page contains all changes of its table that were delivered before it. So a page is only started when these changes
   are visible, and later changes wait for the pages that are on their way.
2. The first page is read when the log has reached the time at which the load began. Earlier changes are in the pages
   anyway, and may have other columns.
3. A load starts again if the definition of its table changes.

A page may be newer than the changes that follow it. The hidden table then goes back in time for a moment, which is why
it is swapped in only at the end.

A reader of events has no hidden table, and would count such a change twice. So a source may offer it a snapshot of the
position at which its log begins; see `LogSource.snapshot_tables`. The log waits until these tables are read. One that
loses the snapshot continues by the rules above, and the user is told if it changes meanwhile.
"""

import asyncio
import dataclasses
from collections.abc import Collection, Coroutine, Iterator
from typing import Any

from collect_node._plugin.changes import TableState
from collect_node._plugin.errors import CONNECTION_CODES
from collect_node.plugin import CollectContext, Permanent
from plugins.changes.log import LogSource, TablePage

MAX_READERS = 4
"""Connections that read tables at the same time."""
_OVERLAP = (
    "changed during its load, so a change may be both in a loaded row and in an event. The last event of each key is "
    "right; let consumers that add up events deduplicate them by key (Flink: table.exec.source.cdc-events-duplicate)"
)


@dataclasses.dataclass(eq=False)
class TableLoad:
    """What is known of a load besides its `TableState`. After a restart it is found out again.

    `planned`: the ranges, and the position of the log at which their reading may begin. `horizon`: the position at
    which the copy is right. `reads`: index of a range -> its next page; None -> the preparation.
    """

    state: TableState
    keyless: bool
    planned: tuple[list[Any], Any] | None = None
    horizon: Any = None
    has_overlap: bool = False
    reads: dict[int | None, asyncio.Task[Any]] = dataclasses.field(default_factory=dict)


class TableLoads:
    """The loads in progress, by table. `failures`: table -> why it could not be read; the caller removes them."""

    def __init__(self, source: LogSource[Any], context: CollectContext) -> None:
        self._source = source
        self._context = context
        self._cancelled: set[asyncio.Task[Any]] = set()
        self.by_table: dict[str, TableLoad] = {}
        self.failures: dict[str, Permanent] = {}

    @property
    def holds_log(self) -> bool:
        """Whether a table is being read from a snapshot. Its changes cannot be applied before all its rows."""
        states = (self.by_table[table].state for table in self._source.snapshot_tables)
        return self._reads_keyless_table or any(state.ranges != [] for state in states)

    @property
    def _reads_keyless_table(self) -> bool:
        return any(load.keyless and load.state.ranges for load in self.by_table.values())

    def add_load(self, table: str, state: TableState, *, keyless: bool) -> None:
        self.cancel_load(table)
        self.by_table[table] = TableLoad(state, keyless)

    def cancel_load(self, table: str) -> None:
        if (load := self.by_table.pop(table, None)) is not None:
            self._source.snapshot_tables -= {table}
            for read in load.reads.values():
                read.cancel()
                self._cancelled.add(read)
                read.add_done_callback(self._forget_read)

    def _forget_read(self, read: asyncio.Task[Any]) -> None:
        self._cancelled.discard(read)
        if not read.cancelled():
            read.exception()

    async def close(self) -> None:
        for table in list(self.by_table):
            self.cancel_load(table)
        await asyncio.gather(*self._cancelled, return_exceptions=True)

    async def report_overlap(self, changed: Collection[str]) -> None:
        """Tell a reader of events about those of the `changed` tables whose pages may contain the same changes."""
        for table in sorted((self.by_table.keys() & changed) - self._source.snapshot_tables):
            load = self.by_table[table]
            if not (load.keyless or load.has_overlap):
                load.has_overlap = True
                await self._source.context.alert(f"table {table} {_OVERLAP}")

    def list_reads(self) -> list[asyncio.Task[Any]]:
        return [read for load in self.by_table.values() for read in load.reads.values()]

    def record_failure(self, table: str, error: Permanent) -> None:
        """Note that a table cannot be read. A refused connection is raised, because it is no fault of one table."""
        if error.code in CONNECTION_CODES:
            raise error
        self.failures[table] = error

    async def take_pages(self, changed: Collection[str]) -> list[tuple[str, TablePage]]:
        """Return the pages that have arrived. Wait for those of the `changed` tables, which must
        precede the changes.
        """
        pages = []
        for table, load in self.by_table.items():
            # The part None is the preparation of the load. It has no rows, so the changes need not wait for it.
            waiting = [read for part, read in load.reads.items() if part is not None]
            if waiting and table in changed:
                await asyncio.wait(waiting)

            for part in [part for part, read in load.reads.items() if read.done()]:
                try:
                    result = load.reads.pop(part).result()
                except Permanent as error:
                    self.record_failure(table, error)
                    continue
                if part is None:
                    load.planned = result
                else:
                    assert load.state.ranges is not None
                    load.state.ranges[part] = result.rest
                    pages.append((table, result))

            # An empty list of ranges says that the whole table was read.
            if load.state.ranges and all(part is None for part in load.state.ranges):
                load.state.ranges = []
        return pages

    def start_reads(self, log: Any) -> None:
        """Start as many reads as are allowed. `log`: the position up to which changes were delivered
        and are visible.
        """
        for table, load in self.by_table.items():
            # `planned` holds the ranges, and the position of the log from which they may be read (rule 2 of the
            # module).
            if load.state.ranges is None and load.planned and self._has_reached(table, log, load.planned[1]):
                if load.keyless and self._reads_keyless_table:  # each holds a connection until its last page
                    continue
                load.state.ranges = load.planned[0]

        free = MAX_READERS - len(self.list_reads())
        for load, part, table in self._list_due_reads():
            is_keyless_page = load.keyless and part is not None  # its table holds a connection already
            if free <= 0 and not is_keyless_page:
                continue
            load.reads[part] = asyncio.create_task(self._read_part(table, load, part))
            free = free - 1

    def _has_reached(self, table: str, log: Any, end: Any) -> bool:
        """Check whether the log has the changes that a page read at `end` has. One from the snapshot has none."""
        return table in self._source.snapshot_tables or self._source.has_reached(log, end)

    def _list_due_reads(self) -> Iterator[tuple[TableLoad, int | None, str]]:
        for table, load in self.by_table.items():
            if load.state.ranges is None:
                parts: list[int | None] = [] if load.planned else [None]
            else:
                parts = [index for index, rest in enumerate(load.state.ranges) if rest is not None]
            yield from ((load, part, table) for part in parts if part not in load.reads and table not in self.failures)

    def _read_part(self, table: str, load: TableLoad, part: int | None) -> Coroutine[Any, Any, Any]:
        if part is None or load.state.ranges is None:
            return self._plan_load(table)
        return self._source.read_page(table, load.state.ranges[part], self._context)

    async def _plan_load(self, table: str) -> tuple[list[Any], Any]:
        return await self._source.prepare_load(table), await self._source.find_log_end()

    async def list_finished_tables(self, log: Any) -> list[str]:
        """Return the tables whose copies are right at this position of the log.

        Tables that began together finish together, so that a first load appears at once, and foreign keys hold.
        """
        groups: dict[str, dict[str, TableLoad]] = {}
        for table, load in self.by_table.items():
            groups.setdefault(load.state.load, {})[table] = load

        finished = list[str]()
        for group in groups.values():
            # Once all rows are read, the log must still pass the time of the last page: the `horizon`.
            if all(load.state.ranges == [] for load in group.values()):
                if lacking := [load for load in group.values() if load.horizon is None]:
                    end = await self._source.find_log_end()
                    for load in lacking:
                        load.horizon = end
                if all(self._has_reached(table, log, load.horizon) for table, load in group.items()):
                    finished += group
        return finished
