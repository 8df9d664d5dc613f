"""Finds the committed transactions in the binary log of MySQL or MariaDB, and the position after each.

The log also has changes that do not count. An XA transaction is logged when it is prepared. And changes stay in the log
although they are rolled back, if their transaction has also changed a table of an engine such as MyISAM. So each
transaction is held until it ends, up to `MAX_HELD_BYTES`.
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.plugin import Permanent
from plugins.changes.log import Commit
from plugins.mysql.binlog_events import BinlogEvent, FileHeader, Gtid, Incident, Query, Rotate, Rows, XaPrepare, Xid
from plugins.mysql.position import BinlogPosition, GtidSet
from plugins.mysql.statements import Statement, TableName, parse_statement

MAX_HELD_BYTES = 16 << 20
"""A larger transaction is passed on, and its tables are loaded if it is rolled back. With XA they always are."""
_EVENT_BYTES = 200
"""What a held event costs besides its rows."""


class Executed(NamedTuple):
    """A statement that may have changed tables."""

    statement: Statement
    query: Query


class Gap(NamedTuple):
    """The log does not tell what has become of these tables; None stands for all."""

    tables: set[TableName] | None
    reason: str


Step = Rows | Executed | Gap | Commit


@dataclasses.dataclass
class _Transaction:
    """The transaction that is being read.

    `held`: the steps that are not certain yet. `savepoints`: a name -> how many of them precede it.
    """

    start: BinlogPosition
    gtid: str = ""
    has_begun: bool = False
    is_xa: bool = False
    is_passed: bool = False
    tables: set[TableName] = dataclasses.field(default_factory=set)
    held: list[Step] = dataclasses.field(default_factory=list)
    size: int = 0
    savepoints: dict[str, int] = dataclasses.field(default_factory=dict)


class TransactionReader:
    """Reads the events that follow `position`, or its `prepared` if it has one.

    `wants`: whether the rows of a table matter. `explain_loss`: makes the error for a log that cannot be continued.
    `position` is the start of the transaction whose steps are being yielded, and `time` is when it was committed.
    """

    def __init__(
        self, position: BinlogPosition, wants: Callable[[Rows], bool], explain_loss: Callable[[str], Permanent]
    ) -> None:
        self.position = position.prepared or position
        self.time = 0.0
        self._wants = wants
        self._explain_loss = explain_loss
        self._resume = position if position.prepared else None
        """Set while the log is read again, only for the XA transactions that are still prepared at this position."""
        self._gtids = None if position.gtids is None else GtidSet(position.gtids)
        self._open: _Transaction | None = None
        self._prepared: dict[str, _Transaction] = {}
        self._rotation = Rotate(self.position.at, self.position.file)

    def read_event(self, event: BinlogEvent) -> Iterator[Step]:
        """Yield the steps that are certain after an event."""
        resume = self._resume
        if resume is None:
            yield from self._read_event(event)
            return
        for _ in self._read_event(event):
            pass
        if self.position.offset >= resume.offset:
            self._resume = None
            self.position = resume

    def _read_event(self, event: BinlogEvent) -> Iterator[Step]:
        if type(event) is Rows:
            yield from self._read_rows(event)
        elif type(event) is Gtid:
            yield from self._abandon_transaction()
            # MariaDB has no BEGIN statement after this event; `begins` tells that it opens a transaction.
            self._open = _Transaction(self.position, event.gtid, event.begins, bool(event.xa) and event.begins)
            self.time = event.time
        elif type(event) is Xid:
            yield from self._commit_transaction(event)
        elif type(event) is Query:
            yield from self._read_query(event)
        elif type(event) is XaPrepare:
            yield from self._prepare_transaction(event)
        elif type(event) is Rotate:
            self._rotation = event
        elif type(event) is FileHeader:
            yield from self._enter_file(event)
        elif type(event) is Incident:
            yield Gap(None, f"the server reports that its log lacks changes ({event.message})")
            yield from self._commit_transaction(event)
        elif self._open is None and self._rotation.file == self.position.file and event.end > self.position.at:
            # Any other event between transactions, such as a heartbeat, only advances the position.
            self.position = replace(self.position, at=event.end)
            yield Commit(self.position)

    def _enter_file(self, header: FileHeader) -> Iterator[Step]:
        entered = replace(self.position, file=self._rotation.file, at=self._rotation.end, created=header.created)
        known = [position for position in (self.position, self._resume) if position and position.created]
        is_other_file = any(own.file == entered.file and own.created != header.created for own in known)
        if is_other_file or entered.offset < self.position.offset:
            raise self._explain_loss("its binary log has begun anew, as after RESET MASTER or a restore")

        yield from self._abandon_transaction()
        self.position = entered
        yield Commit(entered)

    def _get_transaction(self) -> _Transaction:
        """Return the open transaction, and begin one if there is none. MySQL 5.6 has no event before BEGIN."""
        self._open = self._open or _Transaction(self.position)
        return self._open

    def _read_rows(self, event: Rows) -> Iterator[Step]:
        transaction = self._get_transaction()
        transaction.has_begun = True
        if transaction.is_xa or self._wants(event):  # a table may be added before an XA transaction ends
            transaction.tables.add((event.table.database, event.table.table))
            yield from self._pass_step(transaction, event, len(event.data))

    def _pass_step(self, transaction: _Transaction, step: Step, size: int) -> Iterator[Step]:
        """Hold a step until its transaction ends, or pass it on if that has outgrown `MAX_HELD_BYTES`."""
        if transaction.is_passed:
            yield step
            return

        transaction.held.append(step)
        transaction.size += size + _EVENT_BYTES
        if transaction.size > MAX_HELD_BYTES:
            held = transaction.held
            transaction.held = []
            transaction.size = 0
            transaction.savepoints = {}
            if transaction.is_xa:
                transaction.size = MAX_HELD_BYTES
                transaction.held += [step for step in held if type(step) is Executed][:1]
                transaction.held.append(Gap(transaction.tables, "an XA transaction was too large to be held"))
            else:
                transaction.is_passed = True
                yield from held

    def _read_query(self, event: Query) -> Iterator[Step]:
        statement = parse_statement(event.text, event.database)
        transaction = self._get_transaction()
        match statement.kind:
            case "begin" | "xa start":
                transaction.has_begun = True
                transaction.is_xa = transaction.is_xa or statement.kind == "xa start"
            case "savepoint":
                transaction.savepoints[statement.name] = len(transaction.held)
            case "rollback to" | "rollback":
                count = 0 if statement.kind == "rollback" else transaction.savepoints.get(statement.name)
                # Rows cannot be taken back once they were passed on, or discarded for a large XA transaction.
                if count is None or transaction.is_passed or transaction.size >= MAX_HELD_BYTES:
                    transaction.held.append(Gap(set(transaction.tables), "a large transaction was rolled back"))
                else:
                    transaction.held[count:] = [step for step in transaction.held[count:] if type(step) is not Rows]
            case "xa rollback":
                self._prepared.pop(statement.name, None)
            case "xa commit" if statement.name in self._prepared:
                yield from self._prepared.pop(statement.name).held
            case "xa commit":
                yield Gap(None, "an XA transaction was prepared before the task began, and has now committed")
            case kind if kind not in ("commit", "irrelevant"):
                yield from self._pass_step(transaction, Executed(statement, event), len(event.text))
                transaction.has_begun |= event.text.endswith(" START TRANSACTION")  # CREATE TABLE ... SELECT

        # A statement outside of a transaction, such as DDL, commits by itself.
        if statement.kind in ("commit", "rollback", "xa commit", "xa rollback") or not transaction.has_begun:
            yield from self._commit_transaction(event)

    def _prepare_transaction(self, event: XaPrepare) -> Iterator[Step]:
        if not event.one_phase:
            transaction = self._get_transaction()
            transaction.start = BinlogPosition(self.position.file, self.position.at, self.position.created)
            self._open = dataclasses.replace(transaction, held=[])
            self._prepared[event.xid.lower()] = transaction
        yield from self._commit_transaction(event)

    def _abandon_transaction(self) -> Iterator[Step]:
        transaction = self._open
        self._open = None
        if transaction is not None and transaction.is_passed:
            yield Gap(transaction.tables, "the server has crashed while it logged a transaction")

    def _commit_transaction(self, event: BinlogEvent) -> Iterator[Step]:
        transaction = self._get_transaction()
        self._open = None
        yield from transaction.held
        if self._resume is None and self._gtids is not None:
            if transaction.gtid:
                self._gtids.add_gtid(transaction.gtid)
            else:  # the set would be incomplete from now on
                self._gtids = None

        gtids = None if self._gtids is None else str(self._gtids)
        oldest = next(iter(self._prepared.values())).start if self._prepared else None
        self.position = BinlogPosition(self.position.file, event.end, self.position.created, gtids, prepared=oldest)
        yield Commit(self.position, self.time or None)
