"""Turns the messages of the log into events, and knows which transaction is being read.

The slot may be behind the position, after a crash of the server or of a node. So is the slot of a server that was
restored from a copy of its files, whose log has since taken another course. To tell these apart, the log is read from
the slot's position. The last transaction before our position must be the one that `origin` names.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any

from collect_node._plugin.changes import LOG_POSITION, ChangePosition
from collect_node.plugin import Permanent
from plugins.changes.log import CatalogChange, Change, Commit, Event, Reload, Truncate, build_gap_error
from plugins.postgresql import pgoutput
from plugins.postgresql.decoders import OutdatedCatalog, TableDecoders, find_open_transaction
from plugins.postgresql.followed import KnownTables
from plugins.postgresql.pgoutput import START
from plugins.postgresql.replication import ReplicationStream
from plugins.postgresql.visibility import WAIT_SECONDS, LoadSnapshot, TransactionSnapshot
from plugins.sql.reading.change_source import SqlChangeSource

EVENTS_PER_READ = 1000
BYTES_PER_READ = 1 << 20
"""`read_events` returns at the first commit after either, or within a transaction at four times as much."""
_LOG_DIFFERS = "the log differs from what was read before; the server was restored from a backup"


class EventReader:
    """`lsn`: the position after the last commit that was read."""

    def __init__(self, source: SqlChangeSource[Any], tables: KnownTables, decoders: TableDecoders) -> None:
        self._source = source
        self._tables = tables
        self._decoders = decoders
        self.lsn = 0
        self._origin: dict[str, Any] = {}
        self._replayed: list[Any] | None = None
        """The last commit in the part of the log that is read again. None: that part has ended."""

        self._begun: tuple[int, int] | None = None
        """The position of the commit and the id of the transaction that is being read."""
        self._commit_time = 0.0
        self._changed_at = ""
        self._described: list[int] = []
        """The tables that the last messages have described. Before a change of a partition, its root precedes it."""

        self._taken: list[bytes] = []
        """The messages of the open transaction after its first, as long as it `_can_rewind`."""
        self._can_rewind = False
        """No event of the open transaction has been returned, and its messages are still at hand."""
        self.awaits_catalog = False
        """A transaction was put back. Nothing is read until the next look at the catalogue has cleared this."""

        self.loaded: dict[str, LoadSnapshot] = {}
        """A table without a key -> the snapshot of its load."""
        self._recent = deque[int](maxlen=100_000)
        """The ids of the latest transactions that may not be visible yet."""

    @property
    def is_replaying(self) -> bool:
        return self._replayed is not None

    def attach_position(self, position: ChangePosition, start: int) -> None:
        """Continue after this position. The server sends its log from `start`, which may be earlier."""
        self.lsn = position.log
        self._origin = position.origin
        last = position.origin.get("commit")
        if last and start < position.log:
            # If the last commit lies before the slot, the replay will not meet it, so it counts as seen.
            self._replayed = last if last[0] < start else []

    async def read_events(self, stream: ReplicationStream, timeout: float) -> tuple[Sequence[Event], int]:
        """See `LogSource.read_events`."""
        if self.awaits_catalog:
            return (), 0

        await stream.wait_for_messages(timeout)
        messages = stream.messages
        while messages and self._replayed is not None:
            self._replay_message(messages)

        events, size = await self._decode_messages(messages)
        if self.awaits_catalog:  # the open transaction was put back
            return events, size

        returns_open_transaction = events and type(events[-1]) is not Commit
        if returns_open_transaction or sum(map(len, self._taken)) > BYTES_PER_READ:
            self._can_rewind = False
        if not self._can_rewind or self._begun is None:
            self._taken.clear()
        return events, size

    async def _decode_messages(self, messages: deque[bytes]) -> tuple[list[Event], int]:
        """Turn messages into events until one read is full. Also returns the bytes of these messages.

        The loop runs for each changed row, so it handles these itself.
        """
        events = list[Event]()
        size = 0
        taken = self._taken
        decoders = self._decoders.by_id
        while messages:
            scale = 1 if self._begun is None else 4  # see `EVENTS_PER_READ`
            if len(events) >= EVENTS_PER_READ * scale or size >= BYTES_PER_READ * scale:
                break

            data = messages.popleft()
            size += len(data)
            taken.append(data)
            if data[0] == pgoutput.KEEPALIVE:
                self._handle_keepalive(data, events)
            elif data[START] in (pgoutput.INSERT, pgoutput.UPDATE, pgoutput.DELETE):
                oid = int.from_bytes(data[START + 1 : START + 5])
                if self._described:  # a RELATION message came first, which may have named a partition
                    events += self._check_partition(oid)
                if oid not in decoders:
                    try:
                        await self._decoders.create_decoder(oid, events, can_rewind=self._can_rewind)
                    except OutdatedCatalog:
                        return self._rewind_transaction(events, messages), size

                decoder = decoders[oid]
                if decoder is not None and not (self.loaded and self._is_loaded(decoder.table)):
                    changes = decoder.decode_changes(data, self._changed_at)
                    if self._tables.changes.publishes:
                        self._add_log_position(changes, data)
                    events += changes
            else:
                self._handle_message(data, events)
        return events, size

    def _handle_keepalive(self, data: bytes, events: list[Event]) -> None:
        """Between transactions, advance the position to where the server has read, or answer its urgent request."""
        lsn, urgent = pgoutput.parse_keepalive(data)
        if self._begun is None and (lsn > self.lsn or urgent):
            self.lsn = max(self.lsn, lsn)
            events.append(Commit(self.lsn, urgent=urgent))

    def _add_log_position(self, changes: Sequence[Change], data: bytes) -> None:
        assert self._begun is not None
        position = (self._begun[1], pgoutput.parse_position(data), self.lsn)
        for change in changes:
            change.record[LOG_POSITION] = position  # type: ignore[index]  # the decoder rejects no row

    def _rewind_transaction(self, events: list[Event], messages: deque[bytes]) -> list[Event]:
        """Put the open transaction back until the catalogue has been read. Returns the events that precede it."""
        messages.extendleft(reversed(self._taken))
        self._taken.clear()
        self._decoders.rewind_transaction()
        self._described = []
        self.awaits_catalog = True
        return [*events[: find_open_transaction(events)], CatalogChange(), Commit(self.lsn)]

    def _replay_message(self, messages: deque[bytes]) -> None:
        """Skip the next message if the sink has it. Otherwise end the replay; raises Permanent if the log differs."""
        data = messages[0]
        lsn = 0
        if data[0] == pgoutput.KEEPALIVE:
            lsn, _ = pgoutput.parse_keepalive(data)
        elif data[START] == pgoutput.BEGIN:
            lsn, committed, _ = pgoutput.parse_begin(data)
            if lsn < self.lsn:
                self._replayed = [lsn, committed.timestamp()]
        elif data[START] == pgoutput.RELATION:
            self._decoders.add_relation(data)

        if lsn < self.lsn:
            messages.popleft()
        elif self._replayed == self._origin["commit"]:
            self._replayed = None
        else:
            raise build_gap_error(_LOG_DIFFERS, self._source.context.refresh)

    def _handle_message(self, data: bytes, events: list[Event]) -> None:
        if data[START] == pgoutput.TRUNCATE:
            self._described = []
        match data[START]:
            case pgoutput.BEGIN:
                lsn, committed, xid = pgoutput.parse_begin(data)
                self._commit_time = committed.timestamp()
                self._begun = (lsn, xid)
                self._origin["begun"] = lsn
                self._changed_at = committed.isoformat().replace("+00:00", "Z")
                self._recent.append(xid)
                self._taken.clear()
                self._decoders.begin_transaction()
                self._can_rewind = True
            case pgoutput.COMMIT:
                assert self._begun is not None
                self._origin["commit"] = [self._begun[0], self._commit_time]
                self.lsn = pgoutput.parse_commit(data)
                self._begun = None
                events.append(Commit(self.lsn, self._commit_time))
            case pgoutput.RELATION:
                self._described.append(self._decoders.add_relation(data))
            case pgoutput.TRUNCATE:
                names = filter(None, map(self._decoders.find_table_name, pgoutput.parse_truncate(data)))
                events += [Truncate(name) for name in names if not self._is_loaded(name)]
            case kind if kind not in pgoutput.IRRELEVANT:
                raise Permanent(f"the log has a message of the unknown type {chr(kind)!r}", code="server")

    def _check_partition(self, root: int) -> list[Event]:
        """Take note if the next change of `root` belongs to a table that is not known as its partition.

        That table may have been attached and detached between two looks. Meanwhile, the root has got its changes.
        """
        oid = self._described[-1]
        self._described = []
        if oid == root:
            return []

        events = list[Event]()
        parent = self._tables.by_id.get(root)
        if parent and all(part.oid != oid for part in parent.partitions):
            events.append(self._tables.note_partition(parent, oid))
        if table := self._tables.by_id.get(oid):
            events.append(Reload(table.name, "it was a partition of another table for a while", compatible=True))
        return events

    def _is_loaded(self, table: str) -> bool:
        """Check whether the load of a table without a key contains the current transaction."""
        if table not in self.loaded or self._begun is None:
            return False
        load = self.loaded[table]
        if self._begun[0] > load.end:  # no later transaction can be in the load
            del self.loaded[table]
        is_loaded = load.contains(*self._begun)
        if is_loaded is None:
            self._tables.reloads[table] = Reload(table, "it has no key, and was changed just as its load began")
        return is_loaded is not False

    async def wait_until_visible(self) -> None:
        """Wait until queries see the `_recent` transactions.

        A commit is in the log, but not visible, while it waits for a synchronous standby.
        """
        while self._recent:
            async with self._source.borrow_connection() as db:
                snapshot = await TransactionSnapshot.read(db)
            if all(map(snapshot.sees, self._recent)):
                self._recent.clear()
                if self._begun:
                    self._recent.append(self._begun[1])
                return
            await asyncio.sleep(WAIT_SECONDS)
