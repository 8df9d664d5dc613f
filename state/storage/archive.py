"""Stores what compaction took out of memory and log: slot snapshots and finished batches.

The archive is one SQLite file per node. `stage` and `stage_base` collect writes, and `commit` makes them
durable. `commit` runs on the log's thread, in order with the log. So no envelope that builds on a snapshot is
acknowledged before the snapshot is durable. Reads include staged writes. A row is deleted when its retention
ends; rows of named tasks stay.

SQLite does not notice a flipped bit, so each snapshot and each row has a checksum.
"""

import contextlib
import sqlite3
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
from xxhash import xxh3_64_digest

from state.snapshot import Kept
from state.storage.cipher import PLAIN, Cipher, Undecryptable
from state.storage.log import Unreadable

VERSION = 1
ENCRYPTED = 2
"""The version of an encrypted archive. Programs that cannot decrypt refuse it."""
REMEDY = "stop this node and start it with --salvage: it keeps the intact data and fetches the rest from other nodes"
SCHEMA = """
create table if not exists base (slot integer primary key, data blob not null, sum blob not null);
create table if not exists archived (
    slot integer not null, batch text not null, ended_ms integer not null, lasting integer not null,
    tenant text not null, name text, states blob not null, data blob not null, sum blob not null,
    primary key (slot, batch)
);
create index if not exists archived_age on archived (lasting, ended_ms);
"""


BASE_COLUMNS = "slot, data, sum from base"
ROW_COLUMNS = "batch, ended_ms, lasting, tenant, name, states, data, sum from archived"


class Row(msgspec.Struct, frozen=True, array_like=True):
    """A finished batch.

    states: number of its tasks in each state.
    lasting: the row never expires.
    data: the facts, see `packed`.
    """

    batch: str
    ended_ms: int
    lasting: bool
    tenant: str
    name: str | None
    states: dict[str, int]
    data: bytes


class Rotten(ValueError):
    """The stored data is not what was written."""


_kept = msgspec.msgpack.Decoder(list[Kept])
_states = msgspec.msgpack.Decoder(dict[str, int])


def packed(facts: Sequence[Kept]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(list(facts)), 1)


def unpacked(data: bytes) -> list[Kept]:
    """Raises Rotten if `packed` did not produce the data."""
    try:
        return _kept.decode(zlib.decompress(data))
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Rotten(f"not an archived batch: {error}") from None


def readable(text: bytes) -> str:
    """Decodes damaged UTF-8 as well. The checksum then reveals the damage."""
    return text.decode("utf-8", "replace")


def base_sum(slot: int, data: bytes) -> bytes:
    return xxh3_64_digest(msgspec.msgpack.encode((slot, data)))


def row_sum(slot: int, row: Row) -> bytes:
    return xxh3_64_digest(msgspec.msgpack.encode((slot, row)))


def sound(sum_: bytes, computed: bytes) -> None:
    """Raises Rotten if the checksum is wrong."""
    if sum_ != computed:
        raise Rotten("the checksum is wrong")


def merged(mine: Row, theirs: Row) -> Row:
    """Combines the facts of two rows. If both have a key, the newer value wins; on a tie, the shorter one.

    Values of the same age differ only by what was erased.
    """
    facts = {fact.key: fact for fact in unpacked(mine.data)}
    for fact in unpacked(theirs.data):
        known = facts.get(fact.key)
        if known is None or (known.seq, len(fact.value)) < (fact.seq, len(known.value)):
            facts[fact.key] = fact
    later = max(mine, theirs, key=lambda row: row.ended_ms)
    return msgspec.structs.replace(later, data=packed([facts[key] for key in sorted(facts)]))


class Archive:
    """Two threads use it: `commit` and `delete` run on the log's thread, everything else on the event loop's.

    counts: slot -> (tenant, state) -> number of tasks. The constructor raises Unreadable if the file cannot be
    opened.
    """

    def __init__(self, path: Path, cipher: Cipher = PLAIN) -> None:
        self.path, self._cipher = path, cipher
        self.counts: dict[int, Counter[tuple[str, str]]] = {}
        self._staged: dict[tuple[int, str], Row] = {}
        self._bases: dict[int, bytes] = {}
        self._lock = threading.Lock()
        try:
            path.touch(mode=0o600)  # before SQLite opens it: its other files get the same mode
            self._reader, self._writer = self._open(), self._open()
            self._begin()
            for slot, tenant, states in self._reader.execute("select slot, tenant, states from archived"):
                self._count(slot, tenant, _states.decode(states), 1)
        except sqlite3.OperationalError as error:
            raise Unreadable(f"{path}: {error}") from None
        except (sqlite3.DatabaseError, msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:
            raise Unreadable(f"{path} is damaged ({error}); {REMEDY}") from None

    def _open(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self.path, check_same_thread=False, isolation_level=None)
        connection.text_factory = readable
        connection.execute("pragma journal_mode=wal")
        connection.execute("pragma synchronous=full")
        connection.execute("pragma secure_delete=on")
        return connection

    def _begin(self) -> None:
        (version,) = self._writer.execute("pragma user_version").fetchone()
        if version > ENCRYPTED:
            raise Unreadable(
                f"{self.path} has version {version}; this program reads up to {ENCRYPTED}. "
                "Start the version that wrote it"
            )
        if version < VERSION:  # a start that is refused for another reason changes nothing
            self._writer.executescript(SCHEMA)
            self._writer.execute(f"pragma user_version={VERSION if self._cipher.plain else ENCRYPTED}")

    # ---- writing

    def stage(self, slot: int, row: Row) -> None:
        """Adds or replaces a row."""
        try:
            before = self.get(slot, row.batch)
        except Rotten:
            before = row  # a damaged row was counted like the row that replaces it
        if before is not None:
            self._count(slot, before.tenant, before.states, -1)
        self._count(slot, row.tenant, row.states, 1)
        with self._lock:
            self._staged[slot, row.batch] = row

    def stage_base(self, slot: int, data: bytes) -> None:
        with self._lock:
            self._bases[slot] = data

    def commit(self) -> None:
        """Makes all staged writes durable. If it raises OSError, they stay staged."""
        with self._lock:
            rows, bases = dict(self._staged), dict(self._bases)
        encrypt = self._cipher.encrypt
        try:
            self._writer.execute("begin immediate")
            for slot, data in bases.items():
                self._put_base(slot, encrypt(data))
            for (slot, _), row in rows.items():
                self._put_row(slot, msgspec.structs.replace(row, data=encrypt(row.data)))
            self._writer.execute("commit")
        except sqlite3.Error as error:
            if self._writer.in_transaction:
                self._writer.execute("rollback")
            busy = isinstance(error, sqlite3.OperationalError)
            raise OSError(f"{self.path}: {error}" if busy else f"{self.path} is damaged ({error}); {REMEDY}") from None
        with self._lock:
            self._staged = {at: row for at, row in self._staged.items() if rows.get(at) is not row}
            self._bases = {slot: data for slot, data in self._bases.items() if bases.get(slot) is not data}

    def _put_base(self, slot: int, data: bytes) -> None:
        self._writer.execute("insert or replace into base values (?, ?, ?)", (slot, data, base_sum(slot, data)))

    def _put_row(self, slot: int, row: Row) -> None:
        values = (slot, *_columns(row), row_sum(slot, row))
        self._writer.execute("insert or replace into archived values (?, ?, ?, ?, ?, ?, ?, ?, ?)", values)

    def rewrite(self) -> None:
        """Writes all intact data again with the cipher, and leaves no old page in the file. Raises OSError."""
        renewed = self._cipher.renewed
        try:
            self._writer.execute("begin immediate")
            for slot, data, sum_ in self._reader.execute(f"select {BASE_COLUMNS}"):
                if sum_ == base_sum(slot, data):
                    self._put_base(slot, renewed(data))
            for slot, *columns, sum_ in self._reader.execute(f"select slot, {ROW_COLUMNS}"):
                with contextlib.suppress(Rotten):
                    sound(sum_, row_sum(slot, row := row_of(columns)))
                    self._put_row(slot, msgspec.structs.replace(row, data=renewed(row.data)))
            self._writer.execute(f"pragma user_version={VERSION if self._cipher.plain else ENCRYPTED}")
            for statement in ("commit", "vacuum", "pragma wal_checkpoint(truncate)"):
                self._writer.execute(statement).fetchall()
        except sqlite3.Error as error:
            raise OSError(f"{self.path} cannot be rewritten: {error}") from None

    @property
    def staged(self) -> bool:
        """Returns True if staged writes are not durable yet."""
        return bool(self._staged or self._bases)

    def expired(self, before_ms: int) -> list[tuple[int, Row]]:
        """`(slot, row without data)` of the rows that ended before this time and are not lasting. Skips damaged
        rows.
        """
        found = self._read(
            "select slot, batch, ended_ms, lasting, tenant, name, states, x'' from archived"
            " where lasting = 0 and ended_ms < ?",
            before_ms,
        )
        rows = list[tuple[int, Row]]()
        for slot, *columns in found:
            with contextlib.suppress(Rotten):
                rows.append((slot, row_of(columns)))
        return rows

    def delete(self, before_ms: int) -> None:
        """Deletes the rows that `expired` returns. Call it on the log's thread. Raises OSError."""
        try:
            self._writer.execute("delete from archived where lasting = 0 and ended_ms < ?", (before_ms,))
        except sqlite3.Error as error:
            raise OSError(f"{self.path}: {error}") from None

    def empty_journal(self) -> None:
        """Empties SQLite's journal, which holds old pages. Call it on the log's thread."""
        with contextlib.suppress(sqlite3.Error):
            self._writer.execute("pragma wal_checkpoint(truncate)").fetchall()

    def discount(self, slot: int, row: Row, sign: int) -> None:
        """Adds (1) or removes (-1) the row's tasks in `counts`. While a batch is back in memory, its tasks are
        counted there.
        """
        self._count(slot, row.tenant, row.states, sign)

    def _count(self, slot: int, tenant: str, states: dict[str, int], sign: int) -> None:
        counts = self.counts.setdefault(slot, Counter())
        for state, number in states.items():
            counts[tenant, state] += sign * number

    # ---- reading

    def bases(self) -> Iterator[bytes]:
        """The stored snapshots, by slot. Raises Rotten, Undecryptable."""
        for (slot,) in self._read("select slot from base order by slot"):
            for _, data, sum_ in self._read(f"select {BASE_COLUMNS} where slot = ?", slot):
                sound(sum_, base_sum(slot, data))
                yield self._cipher.decrypt(data)

    def get(self, slot: int, batch: str) -> Row | None:
        """The row of a batch. Raises Rotten."""
        with self._lock:
            staged = self._staged.get((slot, batch))
        if staged is not None:
            return staged
        found = self._stored(slot, batch)
        if found is None:
            return None
        row, sum_ = row_of(found[:-1]), found[-1]
        sound(sum_, row_sum(slot, row))
        try:
            return msgspec.structs.replace(row, data=self._cipher.decrypt(row.data))
        except Undecryptable as error:
            raise Rotten(str(error)) from None

    def _stored(self, slot: int, batch: str) -> tuple[Any, ...] | None:
        found = self._read(f"select {ROW_COLUMNS} where slot = ? and batch = ?", slot, batch)
        return found[0] if found else None

    def _read(self, query: str, *arguments: int | str) -> list[tuple[Any, ...]]:
        """Raises Rotten if the file is corrupt, and OSError if it cannot be read at the moment."""
        try:
            return self._reader.execute(query, arguments).fetchall()
        except sqlite3.OperationalError as error:
            raise OSError(f"{self.path}: {error}") from None
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            raise Rotten(str(error)) from None

    def outlines(self, slot: int, rotten: Callable[[str], None] = lambda _: None) -> list[Row]:
        """The slot's rows without their data, sorted by name. rotten: called with the name of each damaged row."""
        found = self._read(
            "select batch, ended_ms, lasting, tenant, name, states, x'' from archived where slot = ?", slot
        )
        rows: dict[str, Row] = {}
        for columns in found:
            try:
                rows[columns[0]] = row_of(columns)
            except Rotten:
                rotten(columns[0])
        with self._lock:
            rows |= {batch: row for (at, batch), row in self._staged.items() if at == slot}
        return [rows[batch] for batch in sorted(rows)]

    def names(self, slot: int) -> list[str]:
        found = {batch for (batch,) in self._read("select batch from archived where slot = ?", slot)}
        with self._lock:
            found |= {batch for at, batch in self._staged if at == slot}
        return sorted(found)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def _columns(row: Row) -> Iterable[object]:
    states = msgspec.msgpack.encode(row.states)
    return (row.batch, row.ended_ms, int(row.lasting), row.tenant, row.name, states, row.data)


def row_of(found: Sequence[Any]) -> Row:
    """Builds a row from the columns `batch` to `data`. Raises Rotten."""
    batch, ended_ms, lasting, tenant, name, states, data = found
    try:
        return Row(batch, ended_ms, bool(lasting), tenant, name, _states.decode(states), bytes(data))
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:
        raise Rotten(f"not a row of the archive: {error}") from None
