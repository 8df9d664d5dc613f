"""Stores positions and staged rows in the destination database, and lets one writer of a table work at a time.

`_collect_writers` has one row for each value of the option `table`. Each transaction of the sink first updates this
row, which locks it, and then reads the state in it. So positions and records are committed together, and a writer
that wakes up late sees that its position has moved. A scope keeps its own task in a second row, so that the cost of a
commit does not grow with the number of scopes.

Rows that must stay hidden wait in `_collect_chunks`, as compressed chunks of text. They need no table of their own, so
staging takes no DDL, which some databases commit at once and others cannot use before it is committed.
"""

import contextlib
import hashlib
import itertools
import zlib
from collections.abc import Callable, Iterator
from typing import Literal, TypeVar

import msgspec
import sqlalchemy as sa

from collect_node._plugin.journal import Journal, TableChange
from collect_node._plugin.state_format import STATE_FORMAT, require_state_format
from collect_node.plugin import Field

T = TypeVar("T")
_MAX_CONFLICTS = 100


class Chunk(msgspec.Struct):
    """Rows for a table. Values are from `dump_value`. `deleted`: the numbers of the rows whose key is to be deleted."""

    fields: list[Field]
    rows: list[tuple[str | None, ...]]
    deleted: list[int] = []


class Task(Journal[int], omit_defaults=True):
    """Hidden rows are the numbers of chunks. `loads`: table of a mirror -> the id and the rows of its load.

    `filled`: table -> the user's columns that upserts of the task have written, in lower case.
    """

    loads: dict[str, tuple[str, TableChange[int]]] = {}
    filled: dict[str, list[str]] = {}


class SinkTableState(msgspec.Struct):
    """What the sink remembers about one table.

    `columns`: the columns that the sink has made, with their own types. `owner`: the task that has written all rows.
    `step`: what is next while the table is being created; see `tables`. `saved`: the chunks with its rows meanwhile.
    """

    columns: list[Field] = []
    key: list[str] = []
    is_made: bool = False
    owner: str = ""
    step: Literal["", "create", "restore"] = ""
    saved: list[int] = []


class DestinationState(msgspec.Struct):
    tasks: dict[str, Task] = {}
    tables: dict[str, SinkTableState] = {}
    last_chunk: int = 0
    format: int = STATE_FORMAT

    def get_task(self, task: str) -> Task:
        return self.tasks.setdefault(task, Task())

    def list_chunks(self) -> set[int]:
        staged = [task.list_staged_rows() for task in self.tasks.values()]
        loaded = [load.rows for task in self.tasks.values() for _, load in task.loads.values()]
        return set(itertools.chain(*staged, *loaded, *(table.saved for table in self.tables.values())))


class _Header(msgspec.Struct):
    format: int = 0


class CommitFirst(Exception):
    """Commit what the transaction has done so far, and call its function again."""


def define_tables(schema: str | None) -> tuple[sa.Table, sa.Table]:
    metadata = sa.MetaData(schema=schema)
    positions = sa.Table(
        "_collect_writers",
        metadata,
        sa.Column("target", sa.String(32), primary_key=True),
        sa.Column("commits", sa.BigInteger, nullable=False),
        sa.Column("content", sa.LargeBinary, nullable=False),
    )
    chunks = sa.Table(
        "_collect_chunks",
        metadata,
        sa.Column("target", sa.String(32), primary_key=True),
        sa.Column("chunk", sa.BigInteger, primary_key=True, autoincrement=False),
        sa.Column("content", sa.LargeBinary, nullable=False),
    )
    return positions, chunks


class DestinationStore:
    """The state and the chunks for one value of the option `table`."""

    def __init__(self, db: sa.Connection, schema: str | None, table: str, scope: str = "") -> None:
        self.db = db
        self.schema = schema
        self.destination = hashlib.blake2b(table.lower().encode(), digest_size=8).hexdigest()
        self._positions, self._chunks = define_tables(schema)
        self._is_own = self._positions.c.target == self.destination
        self._scope_destination = (
            scope and hashlib.blake2b(f"{self.destination} {scope}".encode(), digest_size=16).hexdigest()
        )
        self._is_scope = self._positions.c.target == self._scope_destination
        self._is_ready = False
        self._table = table

    def read_state(self) -> DestinationState:
        """Read the state without creating or locking anything."""
        if not (self._is_ready or sa.inspect(self.db).has_table(self._positions.name, self.schema)):
            return DestinationState()

        content = self.db.scalar(sa.select(self._positions.c.content).where(self._is_own))
        state = DestinationState()
        if content is not None:
            stored_format = msgspec.json.decode(content, type=_Header).format
            own_rows = (
                f"the rows of {self._positions.name} and {self._chunks.name} whose target is '{self.destination}'"
            )
            require_state_format(stored_format, place=f"table {self._table!r}", state=f"that table and {own_rows},")
            state = msgspec.json.decode(content, type=DestinationState)

        if self._scope_destination:
            content = self.db.scalar(sa.select(self._positions.c.content).where(self._is_scope))
            self._other_tasks = state.tasks
            state.tasks = msgspec.json.decode(content or "{}", type=dict[str, Task])
        return state

    def read_all_states(self) -> list[DestinationState]:
        """Read the states for all values of the option `table`, except those of scopes and of other versions."""
        if not sa.inspect(self.db).has_table(self._positions.name, self.schema):
            return []
        contents = self.db.scalars(sa.select(self._positions.c.content)).all()
        return [
            msgspec.json.decode(content, type=DestinationState)
            for content in contents
            if msgspec.json.decode(content, type=_Header).format == STATE_FORMAT
        ]

    def _write_state(self, state: DestinationState) -> None:
        if self._scope_destination:
            content = msgspec.json.encode(state.tasks)
            state.tasks = self._other_tasks
            if not self.db.execute(self._positions.update().where(self._is_scope).values(content=content)).rowcount:
                self.db.execute(
                    self._positions.insert().values(target=self._scope_destination, commits=0, content=content)
                )
        self.db.execute(self._positions.update().where(self._is_own).values(content=msgspec.json.encode(state)))

    def change_state(self, change: Callable[[DestinationState], T]) -> T:
        """Call a function in a transaction that holds the lock. Chunks that the state no longer names are deleted."""
        while True:
            self._lock_state()
            state = self.read_state()
            before = state.list_chunks()
            results = []  # it stays empty if the function must be called again
            with contextlib.suppress(CommitFirst):
                results.append(change(state))

            for number in before - state.list_chunks():
                self.db.execute(self._chunks.delete().where(self._select_chunk(number)))
            self._write_state(state)
            self.db.commit()
            if results:
                return results[0]

    def _lock_state(self) -> None:
        """Begin a transaction that holds the lock, and create the tables and the row of the state if they are missing.

        It tries again after an error: another writer may have created the same table or row, or committed first.
        """
        update = self._positions.update().where(self._is_own).values(commits=self._positions.c.commits + 1)
        for attempt in itertools.count():
            self.db.rollback()
            try:
                if not self._is_ready:
                    self._positions.metadata.create_all(self.db)
                    self.db.commit()
                    self._is_ready = True
                if not self.db.execute(update).rowcount:
                    content = msgspec.json.encode(DestinationState())
                    self.db.execute(
                        self._positions.insert().values(target=self.destination, commits=0, content=content)
                    )
            except sa.exc.DBAPIError as error:
                if error.connection_invalidated or attempt >= (_MAX_CONFLICTS if self._is_ready else 3):
                    raise
            else:
                return

    def _select_chunk(self, number: int) -> sa.ColumnElement[bool]:
        return (self._chunks.c.target == self.destination) & (self._chunks.c.chunk == number)

    def add_chunk(self, state: DestinationState, chunk: Chunk) -> int:
        state.last_chunk += 1
        content = zlib.compress(msgspec.json.encode(chunk), 1)
        self.db.execute(self._chunks.insert().values(target=self.destination, chunk=state.last_chunk, content=content))
        return state.last_chunk

    def read_chunks(self, numbers: list[int]) -> Iterator[Chunk]:
        for number in numbers:
            content = self.db.execute(sa.select(self._chunks.c.content).where(self._select_chunk(number))).scalar_one()
            yield msgspec.json.decode(zlib.decompress(content), type=Chunk)

    def list_stored_chunks(self) -> set[int]:
        if not sa.inspect(self.db).has_table(self._chunks.name, self.schema):
            return set()
        return set(self.db.scalars(sa.select(self._chunks.c.chunk).where(self._chunks.c.target == self.destination)))
