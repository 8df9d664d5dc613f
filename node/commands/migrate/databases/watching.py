"""Notices which rows of a database change, so that the cut-over compares only these.

`LogWatch` reads the source's log on a connection of its own. So a change that the copy has lost is still compared.
`ChecksumWatch` serves the tables that no log covers. It can only tell that a table has changed.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node._data.exact_json import to_json
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import CHANGE, ChangePosition, TableState
from collect_node.plugin import CollectContext, Permanent, Record, Rejected
from node.commands.migrate.databases.record import is_postgresql
from plugins.changes.log import CatalogChange, Change, Commit, LogSource
from plugins.mysql.position import BinlogPosition
from plugins.shared.concurrency import cancel_and_wait
from plugins.sql.database import Database, TableName, group_rows, split_tables
from plugins.sql.reading.small_tables import describe_tables

MAX_KEYS = 200_000
"""A table with more changed rows is compared whole. A key takes about 400 bytes of memory."""
READ_SECONDS = 0.05
"""How long one read waits for the log. `LogWatch.drain` waits for that read."""


class ChangedRow(NamedTuple):
    """A row that has changed in the source.

    `key`: its fields in their JSON form. `exists`: the source had the row after its last known change.
    """

    key: Record
    exists: bool


@dataclasses.dataclass
class ChangedRows:
    """What must be compared again: some `rows` of each table, by `identify_key`, and some `tables` as a whole."""

    rows: dict[str, dict[bytes, ChangedRow]] = dataclasses.field(default_factory=dict)
    tables: set[str] = dataclasses.field(default_factory=set)

    def add_row(self, table: str, row: ChangedRow) -> None:
        if table not in self.tables:
            rows = self.rows.setdefault(table, {})
            rows[identify_key(row.key)] = row
            if len(rows) > MAX_KEYS:
                self.add_table(table)

    def add_table(self, table: str) -> None:
        self.tables.add(table)
        self.rows.pop(table, None)

    def has_row(self, table: str, key: Record) -> bool:
        return table in self.tables or identify_key(key) in self.rows.get(table, ())

    def list_tables(self) -> set[str]:
        return self.tables | self.rows.keys()


def identify_key(key: Record) -> bytes:
    return to_json(dict(sorted(key.items())))


def to_log_order(position: Any) -> Any:
    """Turn the `log` of a `ChangePosition` into a value that can be compared with others of the same server."""
    return position if isinstance(position, int) else msgspec.convert(position, BinlogPosition).offset


class LogWatch:
    """Collects the keys of the changed rows of some tables, from `start` on.

    Attributes:
        changes: What has changed. The caller may replace it between two calls of `drain`.
        logged_tables: All tables of which the log has had a change.
        last_change: A result of `to_log_order`. A copy that has reached it has all changes so far.

    """

    last_change: Any

    def __init__(self, source: LogSource[Any], tables: Collection[str]) -> None:
        self._source = source
        self._tables = frozenset(tables)
        self._position = ChangePosition(log=None)
        self._turn = asyncio.Lock()
        self._reader: asyncio.Task[None] | None = None
        self._has_uncommitted = False
        self._needs_catalog = False
        self._confirms = True
        self.logged_tables = set[str]()
        self.changes = ChangedRows()

    async def start(self, context: CollectContext, position: ChangePosition | None = None) -> None:
        """Keep reading until `close`. All earlier changes are visible afterwards.

        It begins at the end of the log, or at a result of `export_position`. The server then discards nothing.
        """
        self._confirms = position is None
        self._position = await self._source.open_log(context, position)
        self.last_change = to_log_order(self._position.log)
        await self._read_catalog()
        await self._source.wait_until_visible()
        self._reader = asyncio.create_task(self._read_forever())

    def export_position(self, slot: str) -> ChangePosition:
        """Return the place that `drain` has reached, for a later watch on an older replication `slot`."""
        position = msgspec.json.decode(msgspec.json.encode(self._position), type=ChangePosition)
        if "slot" in position.origin:
            position.origin["slot"] = slot
            position.origin.pop("commit", None)
        return position

    async def close(self) -> None:
        if self._reader is not None:
            await cancel_and_wait(self._reader)
        await self._source.shutdown()

    async def drain(self) -> None:
        """Read the log up to its present end. Raises CollectError if any part of it could not be read."""
        async with self._turn:
            if self._reader is not None and self._reader.done():
                self._reader.result()
            end = await self._source.find_log_end()
            while not self._source.has_reached(self._position.log, end):
                await self._read_events()
            await self._read_catalog()
            await self._source.wait_until_visible()

    async def _read_forever(self) -> None:
        while True:
            async with self._turn:
                await self._read_events()
            await asyncio.sleep(0)

    async def _read_events(self) -> None:
        """Note the rows of the next events. A change that names no key marks its whole table."""
        events, _ = await self._source.read_events(READ_SECONDS)
        for event in events:
            if isinstance(event, Commit):
                self._position.log = event.position

                # `_has_uncommitted`: this transaction has changed a watched table.
                if self._has_uncommitted:
                    self.last_change = to_log_order(event.position)
                self._has_uncommitted = False
            elif isinstance(event, CatalogChange):
                self._needs_catalog = True
            elif event.table in self._tables:
                self._has_uncommitted = True
                self.logged_tables.add(event.table)
                row = _identify_changed_row(event) if isinstance(event, Change) else None
                if row:
                    self.changes.add_row(event.table, row)
                else:
                    self.changes.add_table(event.table)

        if events and isinstance(events[-1], Commit):
            if self._confirms:
                await self._source.confirm_position(self._position.log)
            if self._needs_catalog:
                await self._read_catalog()

    async def _read_catalog(self) -> None:
        """Mark the tables whose definitions have changed, which the log does not describe row by row."""
        self._needs_catalog = False
        states = self._position.tables
        known = {name: state.version for name, state in states.items()}
        described = await self._source.list_tables(self._tables.__contains__, known)
        for name in sorted(self._tables):
            info = described.get(name)
            if info is None or info.problem:
                reason = info.problem if info else "the source no longer has it"
                raise Permanent(f"the changes of table {name} cannot be followed: {reason}", code="table")
            if info.reload or info.alter:
                self.changes.add_table(name)
            states[name] = TableState(version=info.version, live=True)


def _identify_changed_row(change: Change) -> ChangedRow | None:
    record = change.record
    key = change.schema.key
    if isinstance(record, Rejected) or not key or not all(name in record for name in key):
        return None
    return ChangedRow({name: to_json_value(record[name]) for name in key}, record[CHANGE] != "delete")


async def read_update_times(db: Database) -> dict[str, str]:
    """Read when each table of MySQL was last written, to the second. That includes writes that the log lacks."""
    if is_postgresql(db):
        return {}
    with contextlib.suppress(Permanent):  # only MySQL 8 caches the times
        await db.execute("SET information_schema_stats_expiry = 0")
    statement = "SELECT table_name, concat(update_time) FROM information_schema.tables WHERE table_schema = database()"
    return dict(map(tuple, await db.fetch_rows(statement)))


class ChecksumWatch:
    """Lets the server compute a checksum of the rows of some `tables`, each of which has a label.

    `checksums`: the last one of each table, by its label.
    """

    def __init__(self, db: Database, tables: Mapping[str, TableName]) -> None:
        self._db = db
        self._tables = tables
        self.checksums: dict[str, str] = {}

    async def take_changed_tables(self) -> set[str]:
        """Return the labels of the tables that have changed since the last call."""
        digests = dict[TableName, str]()
        for schema, rows in group_rows(self._tables.values()).items():
            for names in split_tables([name for (name,) in rows]):
                group = await self._digest_tables(schema, names)
                digests |= {(schema, name): digest for name, digest in group.items()}

        before = self.checksums
        self.checksums = {label: digests.get(place, "") for label, place in self._tables.items()}
        return {label for label, checksum in self.checksums.items() if before.get(label) != checksum}

    async def _digest_tables(self, schema: str | None, names: Sequence[str]) -> Mapping[str, str]:
        """Compute the checksums of those tables that exist."""
        known = await describe_tables(self._db, schema, names)  # it skips a table that is locked or causes an error
        columns = {}
        for name in names:
            if table := known.get(name) or await self._db.catalog.describe_table(schema, name):
                columns[name] = list(table.columns.values())
        return await self._db.reader.digest_tables(schema, columns)
