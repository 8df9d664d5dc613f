"""Stores what compaction took out of memory and log: slot snapshots and finished submissions.

The archive is one SQLite file per node. `stage_row` and `stage_snapshot` collect writes, and `commit` makes them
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
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
from xxhash import xxh3_64_digest

from collect_node.platform.files import configure_sqlite
from state.snapshot import StoredFact
from state.storage.cipher import PLAIN, Cipher, Undecryptable
from state.storage.log import UnreadableStorage

VERSION = 1
ENCRYPTED_VERSION = 2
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


SNAPSHOT_COLUMNS = "slot, data, sum from base"
ROW_COLUMNS = "batch, ended_ms, lasting, tenant, name, states, data, sum from archived"


class ArchiveRow(msgspec.Struct, frozen=True, array_like=True):
    """A finished submission. In the table `archived`, its id is the column `batch`; see also `_BatchedStates`.

    states: number of its tasks in each state.
    lasting: the row never expires.
    data: the facts, see `compress_facts`.
    batch: the batch of its tasks; "" if none.
    created_ms, records: when it was submitted, and the rows that its tasks have written. Set only with `batch`.
    cancelled_ms: see `SubmissionFacts.batch_cancelled_ms`.
    """

    submission: str
    ended_ms: int
    lasting: bool
    tenant: str
    name: str | None
    states: dict[str, int]
    data: bytes
    batch: str = ""
    created_ms: int = 0
    records: int = 0
    cancelled_ms: int = 0


class _BatchedStates(msgspec.Struct, array_like=True):
    """The column `states` of a row with a batch.

    The table has no columns for these fields, so that version 3.2.0 can still write to it. That version never sees
    such a row, because batches begin only when all nodes are upgraded.
    """

    states: dict[str, int]
    batch: str
    created_ms: int
    records: int
    cancelled_ms: int = 0


class CorruptData(ValueError):
    """The stored data is not what was written."""


_facts_decoder = msgspec.msgpack.Decoder(list[StoredFact])
_states_decoder = msgspec.msgpack.Decoder(dict[str, int] | _BatchedStates)


def compress_facts(facts: Sequence[StoredFact]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(list(facts)), 1)


def decompress_facts(data: bytes) -> list[StoredFact]:
    """Reverse `compress_facts`. Raises CorruptData if it did not produce the data."""
    try:
        return _facts_decoder.decode(zlib.decompress(data))
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptData(f"not an archived batch: {error}") from None


def decode_lossy_text(text: bytes) -> str:
    """Decode damaged UTF-8 as well. The checksum then reveals the damage."""
    return text.decode("utf-8", "replace")


def checksum_snapshot(slot: int, data: bytes) -> bytes:
    return xxh3_64_digest(msgspec.msgpack.encode((slot, data)))


def checksum_row(slot: int, row: ArchiveRow) -> bytes:
    if row.batch:
        return xxh3_64_digest(msgspec.msgpack.encode((slot, row)))
    fields_of_3_2 = (row.submission, row.ended_ms, row.lasting, row.tenant, row.name, row.states, row.data)
    return xxh3_64_digest(msgspec.msgpack.encode((slot, fields_of_3_2)))


def verify_checksum(checksum: bytes, computed: bytes) -> None:
    """Raise CorruptData if the checksum is wrong."""
    if checksum != computed:
        raise CorruptData("the checksum is wrong")


def merge_rows(local: ArchiveRow, remote: ArchiveRow) -> ArchiveRow:
    """Combine the facts of two rows. If both have a key, the newer value wins; on a tie, the shorter one.

    Values of the same age differ only by what was erased.
    """
    facts = {fact.key: fact for fact in decompress_facts(local.data)}
    for fact in decompress_facts(remote.data):
        known = facts.get(fact.key)
        if known is None or (known.seq, len(fact.value)) < (fact.seq, len(known.value)):
            facts[fact.key] = fact
    later = max(local, remote, key=lambda row: row.ended_ms)
    return msgspec.structs.replace(later, data=compress_facts([facts[key] for key in sorted(facts)]))


class Archive:
    """The SQLite file with the snapshots and the finished submissions of this node.

    Two threads use it: `commit` and `delete_expired_rows` run on the log's thread, everything else on the event loop's.
    The constructor raises UnreadableStorage if the file cannot be opened.

    counts: slot -> (tenant, state) -> number of tasks.
    """

    def __init__(self, path: Path, cipher: Cipher = PLAIN) -> None:
        self.path = path
        self._cipher = cipher
        self.counts: dict[int, Counter[tuple[str, str]]] = {}
        self._staged: dict[tuple[int, str], ArchiveRow] = {}
        self._staged_snapshots: dict[int, bytes] = {}
        self._lock = threading.Lock()
        try:
            path.touch(mode=0o600)  # before SQLite opens it: its other files get the same mode
            with contextlib.ExitStack() as on_error:
                self._reader = self._connect(on_error)
                self._writer = self._connect(on_error)
                self._init_schema()
                for slot, tenant, states in self._reader.execute("select slot, tenant, states from archived"):
                    self._add_counts(slot, tenant, _decode_states(states).states, 1)
                on_error.pop_all()
        except sqlite3.OperationalError as error:
            raise UnreadableStorage(f"{path}: {error}") from None
        except (sqlite3.DatabaseError, msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:
            raise UnreadableStorage(f"{path} is damaged ({error}); {REMEDY}") from None

    def _connect(self, on_error: contextlib.ExitStack) -> sqlite3.Connection:
        connection = sqlite3.connect(self.path, check_same_thread=False, isolation_level=None)
        on_error.callback(connection.close)
        connection.text_factory = decode_lossy_text
        connection.execute("pragma journal_mode=wal")
        connection.execute("pragma synchronous=full")
        configure_sqlite(connection)
        connection.execute("pragma secure_delete=on")
        return connection

    def _init_schema(self) -> None:
        (version,) = self._writer.execute("pragma user_version").fetchone()
        if version > ENCRYPTED_VERSION:
            raise UnreadableStorage(
                f"{self.path} has version {version}; this program reads up to {ENCRYPTED_VERSION}. "
                "Start the version that wrote it"
            )
        if version < VERSION:  # a start that is refused for another reason changes nothing
            self._writer.executescript(SCHEMA)
            self._writer.execute(f"pragma user_version={VERSION if self._cipher.plain else ENCRYPTED_VERSION}")

    # ---- writing

    def stage_row(self, slot: int, row: ArchiveRow) -> None:
        """Add or replace a row."""
        try:
            before = self.get(slot, row.submission)
        except CorruptData:
            before = row  # a damaged row was counted like the row that replaces it
        if before is not None:
            self._add_counts(slot, before.tenant, before.states, -1)
        self._add_counts(slot, row.tenant, row.states, 1)
        with self._lock:
            self._staged[slot, row.submission] = row

    def stage_snapshot(self, slot: int, data: bytes) -> None:
        with self._lock:
            self._staged_snapshots[slot] = data

    def commit(self) -> None:
        """Make all staged writes durable. If it raises OSError, they stay staged."""
        with self._lock:
            rows = dict(self._staged)
            snapshots = dict(self._staged_snapshots)

        encrypt = self._cipher.encrypt
        try:
            self._writer.execute("begin immediate")
            for slot, data in snapshots.items():
                self._put_snapshot(slot, encrypt(data))
            for (slot, _), row in rows.items():
                self._put_row(slot, msgspec.structs.replace(row, data=encrypt(row.data)))
            self._writer.execute("commit")
        except sqlite3.Error as error:
            if self._writer.in_transaction:
                self._writer.execute("rollback")
            busy = isinstance(error, sqlite3.OperationalError)
            raise OSError(f"{self.path}: {error}" if busy else f"{self.path} is damaged ({error}); {REMEDY}") from None

        # What was staged anew during the commit stays staged.
        with self._lock:
            self._staged = {key: row for key, row in self._staged.items() if rows.get(key) is not row}
            self._staged_snapshots = {
                slot: data for slot, data in self._staged_snapshots.items() if snapshots.get(slot) is not data
            }

    def _put_snapshot(self, slot: int, data: bytes) -> None:
        self._writer.execute(
            "insert or replace into base values (?, ?, ?)", (slot, data, checksum_snapshot(slot, data))
        )

    def _put_row(self, slot: int, row: ArchiveRow) -> None:
        batched = _BatchedStates(row.states, row.batch, row.created_ms, row.records, row.cancelled_ms)
        states = msgspec.msgpack.encode(batched if row.batch else row.states)
        columns = (slot, row.submission, row.ended_ms, int(row.lasting), row.tenant, row.name, states, row.data)
        self._writer.execute(
            "insert or replace into archived values (?, ?, ?, ?, ?, ?, ?, ?, ?)", (*columns, checksum_row(slot, row))
        )

    def reencrypt(self) -> None:
        """Write all intact data again with the cipher, and leave no old page in the file. Raises OSError."""
        reencrypt = self._cipher.reencrypt
        try:
            self._writer.execute("begin immediate")
            for slot, data, checksum in self._reader.execute(f"select {SNAPSHOT_COLUMNS}"):
                if checksum == checksum_snapshot(slot, data):
                    self._put_snapshot(slot, reencrypt(data))
            for slot, *columns, checksum in self._reader.execute(f"select slot, {ROW_COLUMNS}"):
                with contextlib.suppress(CorruptData):
                    verify_checksum(checksum, checksum_row(slot, row := columns_to_row(columns)))
                    self._put_row(slot, msgspec.structs.replace(row, data=reencrypt(row.data)))
            self._writer.execute(f"pragma user_version={VERSION if self._cipher.plain else ENCRYPTED_VERSION}")
            for statement in ("commit", "vacuum", "pragma wal_checkpoint(truncate)"):
                self._writer.execute(statement).fetchall()
        except sqlite3.Error as error:
            raise OSError(f"{self.path} cannot be rewritten: {error}") from None

    @property
    def has_staged_writes(self) -> bool:
        """Whether staged writes are not durable yet."""
        return bool(self._staged or self._staged_snapshots)

    def list_expired(self, before_ms: int) -> list[tuple[int, ArchiveRow]]:
        """Return `(slot, row without data)` of the rows that ended before this time and are not lasting. Skips damaged
        rows.
        """
        results = self._run_query(
            "select slot, batch, ended_ms, lasting, tenant, name, states, x'' from archived"
            " where lasting = 0 and ended_ms < ?",
            before_ms,
        )
        rows = list[tuple[int, ArchiveRow]]()
        for slot, *columns in results:
            with contextlib.suppress(CorruptData):
                rows.append((slot, columns_to_row(columns)))
        return rows

    def delete_expired_rows(self, before_ms: int) -> None:
        """Delete the rows that `list_expired` returns. Call it on the log's thread. Raises OSError."""
        try:
            self._writer.execute("delete from archived where lasting = 0 and ended_ms < ?", (before_ms,))
        except sqlite3.Error as error:
            raise OSError(f"{self.path}: {error}") from None

    def truncate_wal(self) -> None:
        """Empty SQLite's journal, which holds old pages. Call it on the log's thread."""
        with contextlib.suppress(sqlite3.Error):
            self._writer.execute("pragma wal_checkpoint(truncate)").fetchall()

    def adjust_counts(self, slot: int, row: ArchiveRow, sign: int) -> None:
        """Add (1) or remove (-1) the row's tasks in `counts`. While a submission is back in memory, its tasks are
        counted there.
        """
        self._add_counts(slot, row.tenant, row.states, sign)

    def _add_counts(self, slot: int, tenant: str, states: dict[str, int], sign: int) -> None:
        counts = self.counts.setdefault(slot, Counter())
        for state, number in states.items():
            counts[tenant, state] += sign * number

    # ---- reading

    def iter_snapshots(self) -> Iterator[bytes]:
        """Yield the stored snapshots, by slot. Raises CorruptData, Undecryptable."""
        for (slot,) in self._run_query("select slot from base order by slot"):
            for _, data, checksum in self._run_query(f"select {SNAPSHOT_COLUMNS} where slot = ?", slot):
                verify_checksum(checksum, checksum_snapshot(slot, data))
                yield self._cipher.decrypt(data)

    def get(self, slot: int, submission: str) -> ArchiveRow | None:
        """Return the row of a submission. Raises CorruptData."""
        with self._lock:
            staged = self._staged.get((slot, submission))
        if staged is not None:
            return staged
        results = self._run_query(f"select {ROW_COLUMNS} where slot = ? and batch = ?", slot, submission)
        if not results:
            return None
        row = columns_to_row(results[0][:-1])
        checksum = results[0][-1]
        verify_checksum(checksum, checksum_row(slot, row))
        try:
            return msgspec.structs.replace(row, data=self._cipher.decrypt(row.data))
        except Undecryptable as error:
            raise CorruptData(str(error)) from None

    def _run_query(self, query: str, *arguments: int | str) -> list[tuple[Any, ...]]:
        """Return a query's rows. Raises CorruptData for a corrupt file, and OSError if it cannot be read just now."""
        try:
            return self._reader.execute(query, arguments).fetchall()
        except sqlite3.OperationalError as error:
            raise OSError(f"{self.path}: {error}") from None
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            raise CorruptData(str(error)) from None

    def list_row_headers(self, slot: int, on_corrupt: Callable[[str], None] = lambda _: None) -> list[ArchiveRow]:
        """Return the slot's rows without their data, by name. on_corrupt: called with the name of each damaged row."""
        results = self._run_query(
            "select batch, ended_ms, lasting, tenant, name, states, x'' from archived where slot = ?", slot
        )
        rows: dict[str, ArchiveRow] = {}
        for columns in results:
            try:
                rows[columns[0]] = columns_to_row(columns)
            except CorruptData:
                on_corrupt(columns[0])
        with self._lock:
            rows |= {submission: row for (row_slot, submission), row in self._staged.items() if row_slot == slot}
        return [rows[submission] for submission in sorted(rows)]

    def list_submission_ids(self, slot: int) -> list[str]:
        names = {submission for (submission,) in self._run_query("select batch from archived where slot = ?", slot)}
        with self._lock:
            names |= {submission for row_slot, submission in self._staged if row_slot == slot}
        return sorted(names)

    def measure_space(self) -> tuple[int, int]:
        """Return the bytes of the file that are in use, and those that SQLite will reuse. It reads only the header."""
        [(size, pages, free)] = self._run_query(
            "select * from pragma_page_size, pragma_page_count, pragma_freelist_count"
        )
        return (pages - free) * size, free * size

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def _decode_states(column: bytes) -> _BatchedStates:
    decoded: dict[str, int] | _BatchedStates = _states_decoder.decode(column)
    return _BatchedStates(decoded, "", 0, 0) if isinstance(decoded, dict) else decoded


def columns_to_row(columns: Sequence[Any]) -> ArchiveRow:
    """Build a row from the columns `batch` to `data`. Raises CorruptData."""
    submission, ended_ms, lasting, tenant, name, states, data = columns
    try:
        header = _decode_states(states)
        return ArchiveRow(
            submission, ended_ms, bool(lasting), tenant, name, header.states, bytes(data),
            header.batch, header.created_ms, header.records, header.cancelled_ms,
        )  # fmt: skip
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:
        raise CorruptData(f"not a row of the archive: {error}") from None
