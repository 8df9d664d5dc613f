"""Stores what compaction took out of memory and log: slot snapshots and finished submissions.

The archive is one SQLite file per node. `stage_row` and `stage_snapshot` collect writes, and `commit` makes them
durable. `commit` runs on the log's thread, in order with the log. So no envelope that builds on a snapshot is
acknowledged before the snapshot is durable. Reads include staged writes. A row is deleted when its retention
ends; rows of named tasks stay. `archive_index` has the tables by which rows are found.

SQLite does not notice a flipped bit, so each snapshot and each row has a checksum.
"""
# ruff: noqa: S608 -- the statements are built from constants

import contextlib
import functools
import heapq
import itertools
import sqlite3
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from xxhash import xxh3_64_digest

from collect_node.platform.files import configure_sqlite
from state.envelope import Writer, chunk_by_size
from state.facts import parse_author
from state.snapshot import BadSnapshot, StoredFact, decode_snapshot
from state.storage.archive_index import ALL_SLOTS, NO_TASKS, RowSearch, ensure_index, index_row
from state.storage.cipher import PLAIN, Cipher, Undecryptable
from state.storage.log import UnreadableStorage
from state.storage.masked_letters import row_has_masked_values, snapshot_has_masked_values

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
_HEADER_COLUMNS = "a.batch, a.ended_ms, a.lasting, a.tenant, a.name, a.states, x''"
MIN_PAGE_ROWS = 32
MAX_PAGE_ROWS = 512
"""The most rows that a search reads at once.

Its pages start at `MIN_PAGE_ROWS` and double, because most callers need only the first rows.
"""
ROWS_PER_INDEXING_STEP = 100_000
_OTHER_ROWS = ""
"""The submission id under which the table `row_heads` stores a slot's default entry, for rows that have none."""

Heads = Mapping[Writer, int]


class ArchiveRow(msgspec.Struct, frozen=True, array_like=True):
    """A finished submission in the archive. Without its `data`, a row is called a header.

    Attributes:
        submission: The id of the submission. The table `archived` stores it in the column `batch`.
        lasting: Whether the row never expires.
        states: The number of its tasks in each state.
        data: Its facts, as `compress_facts` has encoded them.
        batch: The task batch to which its tasks belong, or "".
        created_ms: When it was submitted. This is set only with `batch`.
        records: The number of records that its tasks have written. This is set only with `batch`.
        cancelled_ms: When a user last cancelled or deleted the whole task batch, or 0.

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
    """The content of the column `states` for a row that belongs to a task batch.

    The table is older than task batches, so their fields have no columns of their own.
    """

    states: dict[str, int]
    batch: str
    created_ms: int
    records: int
    cancelled_ms: int = 0


class ArchivedTaskBatch(NamedTuple):
    """A task batch that has archived tasks, with the time at which the first of them was submitted."""

    tenant: str
    name: str
    created_ms: int


class _StagedRow(NamedTuple):
    """A change of an archive row that has not been committed yet. If `row` is None, the row is to be deleted."""

    row: ArchiveRow | None
    heads: Heads | None = None


class CorruptData(ValueError):
    """The stored data is not what was written."""


_facts_decoder = msgspec.msgpack.Decoder(list[StoredFact])
_heads_decoder = msgspec.msgpack.Decoder(dict[Writer, int])
_states_decoder = msgspec.msgpack.Decoder(dict[str, int] | _BatchedStates)


def compress_facts(facts: Sequence[StoredFact]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(list(facts)), 1)


def decompress_facts(data: bytes) -> list[StoredFact]:
    """Decode the facts of an archive row. Raises CorruptData if `compress_facts` did not produce the data."""
    try:
        return _facts_decoder.decode(zlib.decompress(data))
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptData(f"not an archived batch: {error}") from None


def decode_lossy_text(text: bytes) -> str:
    """Decode UTF-8 without failing on damaged bytes. The row's checksum then reveals the damage."""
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
    """Combine two replicas' archive rows of the same submission.

    If both have a fact, the newer value wins. On a tie the shorter one wins, because values of the same age differ only
    by what was erased. The header is taken from the row that ended last, so its counts are right only if that row had
    all the facts.
    """
    facts = {fact.key: fact for fact in decompress_facts(local.data)}
    for fact in decompress_facts(remote.data):
        known = facts.get(fact.key)
        if known is None or (known.seq, len(fact.value)) < (fact.seq, len(known.value)):
            facts[fact.key] = fact
    later = max(local, remote, key=lambda row: row.ended_ms)
    return msgspec.structs.replace(later, data=compress_facts([facts[key] for key in sorted(facts)]))


def select_heads(heads: Heads, facts: Iterable[StoredFact]) -> dict[Writer, int]:
    """Return the entries of `heads`, the last sequence number by author, for the authors of these facts."""
    authors = {parse_author(fact.key) for fact in facts}
    return {author: heads.get(author, 0) for author in authors if author is not None}


def has_reached_heads(own: Heads, wanted: Heads) -> bool:
    return all(own.get(author, 0) >= head for author, head in wanted.items())


class Archive:
    """The SQLite file with the snapshots and the finished submissions of this node.

    Two threads use it: `commit` runs on the log's thread, and everything else on the event loop's. The constructor
    raises UnreadableStorage if the file cannot be opened.

    Args:
        on_indexing: Called with the number of remaining rows, if the constructor has to index rows.

    Attributes:
        counts: The number of archived tasks, by slot and then by tenant and state. It has a key for each state of each
            row, even if the count is 0.

    """

    def __init__(self, path: Path, cipher: Cipher = PLAIN, on_indexing: Callable[[int], None] = lambda _: None) -> None:
        self.path = path
        self._cipher = cipher
        self.counts: dict[int, Counter[tuple[str, str]]] = {}
        self._staged: dict[tuple[int, str], _StagedRow] = {}
        self._staged_snapshots: dict[int, bytes] = {}
        self._lock = threading.Lock()
        try:
            path.touch(mode=0o600)  # before SQLite opens it: its other files get the same mode
            with contextlib.ExitStack() as on_error:
                self._reader = self._connect(on_error)
                self._writer = self._connect(on_error)
                self._init_schema()
                self._update_index(on_indexing)
                for slot, tenant, state, tasks in self._run_query("select slot, tenant, state, tasks from task_counts"):
                    self._add_counts(slot, tenant, {state: tasks}, 1)
                on_error.pop_all()
        except sqlite3.OperationalError as error:
            raise UnreadableStorage(f"{path}: {error}") from None
        except (sqlite3.DatabaseError, CorruptData, UnicodeDecodeError, TypeError) as error:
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

    def _update_index(self, on_progress: Callable[[int], None]) -> None:
        """Update the index tables for rows that another program has changed, such as an earlier version.

        Months of history take minutes, so it commits in steps, and a start that is interrupted loses little. Raises
        CorruptData.
        """
        db = self._writer
        ensure_index(db)
        sizes: dict[int, int] = dict(db.execute("select slot, count(*) from unindexed group by slot"))
        if not sizes:
            return

        for slots in chunk_by_size(list(sizes), sizes.__getitem__, ROWS_PER_INDEXING_STEP):
            on_progress(sum(sizes.values()))
            db.execute("begin immediate")
            for slot in slots:
                self._index_slot(slot)
                del sizes[slot]
            db.execute("commit")
        self.truncate_wal()

    def _index_slot(self, slot: int) -> None:
        changed = self._writer.execute(
            f"select u.submission, {_HEADER_COLUMNS} from unindexed u"
            " left join archived a on a.slot = u.slot and a.batch = u.submission where u.slot = ?",
            (slot,),
        )
        for submission, *columns in changed.fetchall():
            index_row(self._writer, slot, submission, None if columns[0] is None else columns_to_row(columns))
        self._put_heads(slot, _OTHER_ROWS, self._read_snapshot_heads(slot))

    def _read_snapshot_heads(self, slot: int) -> Heads | None:
        """Return each author's last sequence number in a slot's stored snapshot. None if that is missing or damaged.

        Damage is not reported here, because loading the snapshot does that.
        """
        with contextlib.suppress(BadSnapshot, CorruptData, Undecryptable):
            for data in self._read_snapshots(slot):
                return {Writer(author): head for author, head in decode_snapshot(data).heads.items()}
        return None

    # ---- writing

    def stage_row(self, slot: int, row: ArchiveRow, heads: Heads | None = None) -> None:
        """Add or replace a row. The change becomes durable with the next `commit`.

        Args:
            heads: The sequence numbers, by author, that a replica must have reached to have all facts of the row. None
                if they are unknown.

        """
        try:
            before = self.get(slot, row.submission)
        except CorruptData:
            before = row  # a damaged row was counted like the row that replaces it
        if before is not None:
            self._add_counts(slot, before.tenant, before.states, -1)
        self._add_counts(slot, row.tenant, row.states, 1)
        with self._lock:
            self._staged[slot, row.submission] = _StagedRow(row, heads)

    def stage_deletion(self, slot: int, header: ArchiveRow) -> None:
        self._add_counts(slot, header.tenant, header.states, -1)
        with self._lock:
            self._staged[slot, header.submission] = _StagedRow(None)

    def stage_snapshot(self, slot: int, data: bytes) -> None:
        with self._lock:
            self._staged_snapshots[slot] = data

    def commit(self) -> None:
        """Make all staged writes durable. If it raises OSError, they stay staged."""
        with self._lock:
            rows = dict(self._staged)
            snapshots = dict(self._staged_snapshots)

        try:
            self._writer.execute("begin immediate")
            for slot, data in snapshots.items():
                self._put_snapshot(slot, self._cipher.encrypt(data, snapshot_has_masked_values))
            for (slot, submission), staged in rows.items():
                self._write_staged_row(slot, submission, staged)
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

    def _write_staged_row(self, slot: int, submission: str, staged: _StagedRow) -> None:
        row = staged.row
        if row is None:
            self._writer.execute("delete from archived where slot = ? and batch = ?", (slot, submission))
            index_row(self._writer, slot, submission, None)
        else:
            self._put_row(
                slot, msgspec.structs.replace(row, data=self._cipher.encrypt(row.data, row_has_masked_values))
            )
            index_row(self._writer, slot, submission, row)
            self._put_heads(slot, submission, staged.heads)

    def _put_heads(self, slot: int, submission: str, heads: Heads | None) -> None:
        self._writer.execute(
            "insert or replace into row_heads values (?, ?, ?)", (slot, submission, msgspec.msgpack.encode(heads))
        )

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
                    self._put_snapshot(slot, reencrypt(data, snapshot_has_masked_values))
            for slot, *columns, checksum in self._reader.execute(f"select slot, {ROW_COLUMNS}"):
                with contextlib.suppress(CorruptData):
                    verify_checksum(checksum, checksum_row(slot, row := columns_to_row(columns)))
                    self._put_row(slot, msgspec.structs.replace(row, data=reencrypt(row.data, row_has_masked_values)))
            self._writer.execute("delete from unindexed")  # the headers and facts are the same
            self._writer.execute(f"pragma user_version={VERSION if self._cipher.plain else ENCRYPTED_VERSION}")
            for statement in ("commit", "vacuum", "pragma wal_checkpoint(truncate)"):
                self._writer.execute(statement).fetchall()
        except sqlite3.Error as error:
            raise OSError(f"{self.path} cannot be rewritten: {error}") from None

    @property
    def has_staged_writes(self) -> bool:
        """Whether staged writes are not durable yet."""
        return bool(self._staged or self._staged_snapshots)

    def truncate_wal(self) -> None:
        """Empty SQLite's journal, which holds old pages. Call it on the log's thread."""
        with contextlib.suppress(sqlite3.Error):
            self._writer.execute("pragma wal_checkpoint(truncate)").fetchall()

    def adjust_counts(self, slot: int, row: ArchiveRow, sign: int) -> None:
        """Add a row's tasks to `counts` if `sign` is 1, or subtract them if it is -1.

        While an archived submission is back in memory, its tasks are counted there instead.
        """
        self._add_counts(slot, row.tenant, row.states, sign)

    def _add_counts(self, slot: int, tenant: str, states: dict[str, int], sign: int) -> None:
        counts = self.counts.setdefault(slot, Counter())
        for state, number in (states or {NO_TASKS: 0}).items():
            counts[tenant, state] += sign * number

    # ---- reading

    def iter_snapshots(self) -> Iterator[bytes]:
        """Yield the stored snapshots, by slot. Raises CorruptData, Undecryptable."""
        for (slot,) in self._run_query("select slot from base order by slot"):
            yield from self._read_snapshots(slot)

    def _read_snapshots(self, slot: int) -> Iterator[bytes]:
        """Yield the snapshot of a slot, if it has one."""
        for _, data, checksum in self._run_query(f"select {SNAPSHOT_COLUMNS} where slot = ?", slot):
            verify_checksum(checksum, checksum_snapshot(slot, data))
            yield self._cipher.decrypt(data)

    def get(self, slot: int, submission: str) -> ArchiveRow | None:
        """Return the row of a submission. Raises CorruptData."""
        with self._lock:
            staged = self._staged.get((slot, submission))
        if staged is not None:
            return staged.row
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

    def _copy_staged_rows(self, slots: Container[int]) -> dict[tuple[int, str], _StagedRow]:
        """Return a copy of the uncommitted changes to rows of these slots.

        Call it before querying the file. A row that is committed in between is then found twice instead of never.
        """
        with self._lock:
            return {key: staged for key, staged in self._staged.items() if key[0] in slots}

    def list_row_headers(self, slot: int, on_corrupt: Callable[[str], None] = lambda _: None) -> list[ArchiveRow]:
        """Return all rows of a slot, sorted by id. Stored rows come without their data.

        Args:
            on_corrupt: Called with the id of each damaged row.

        """
        staged = self._copy_staged_rows([slot])
        rows: dict[str, ArchiveRow | None] = {}
        for columns in self._run_query(f"select {_HEADER_COLUMNS} from archived a where slot = ?", slot):
            try:
                rows[columns[0]] = columns_to_row(columns)
            except CorruptData:
                on_corrupt(columns[0])
        rows |= {submission: each.row for (_, submission), each in staged.items()}
        return [row for _, row in sorted(rows.items()) if row is not None]

    def list_submission_ids(self, slot: int) -> list[str]:
        staged = self._copy_staged_rows([slot])
        exists = {name: True for (name,) in self._run_query("select batch from archived where slot = ?", slot)}
        exists |= {name: each.row is not None for (_, name), each in staged.items()}
        return sorted(filter(exists.get, exists))

    def list_missed_rows(self, slot: int, heads: Heads) -> list[str]:
        """Return the ids of the slot's archived submissions of which another replica may lack a fact.

        `heads` has the last sequence number of each author on that replica. It is compared with the numbers that were
        stored with each row. These stay current, because a new fact brings its submission back into memory, and it is
        then archived again.
        """

        @functools.cache
        def is_reached(encoded: bytes) -> bool:
            try:
                return has_reached_heads(heads, _heads_decoder.decode(encoded))
            except (msgspec.DecodeError, UnicodeDecodeError, TypeError):  # the row's heads are unknown or damaged
                return False

        staged = self._copy_staged_rows([slot])
        needed = dict(self._run_query("select submission, heads from row_heads where slot = ?", slot))
        needed |= {name: msgspec.msgpack.encode(each.heads) for (_, name), each in staged.items()}
        default = needed.get(_OTHER_ROWS, b"")
        return [name for name in self.list_submission_ids(slot) if not is_reached(needed.get(name, default))]

    # ---- searching

    def search_rows(
        self, search: RowSearch, on_corrupt: Callable[[int, str], None] = lambda _slot, _id: None
    ) -> Iterator[tuple[int, ArchiveRow]]:
        """Yield the slot and the header of each matching row. Raises CorruptData, OSError.

        Rows are read as they are needed, and the archive may change meanwhile. Every row that exists during the whole
        iteration is found.
        """

        def get_rank(result: tuple[int, ArchiveRow]) -> tuple[int, int, str]:
            slot, row = result
            return row.ended_ms if search.by_end else 0, slot, row.submission

        if search.batch is not None and search.batched is False:  # no row matches both, and no index serves both
            return

        staged = self._copy_staged_rows(search.slots)
        unstored = [(slot, row) for (slot, _), (row, _) in staged.items() if row and search.matches_row(slot, row)]
        runs: list[Iterable[tuple[int, ArchiveRow]]] = [sorted(unstored, key=get_rank, reverse=search.is_descending)]

        tenants = [search.tenant]
        if search.batch is not None and search.tenant is None:
            tenants = [
                row[0] for row in self._run_query("select tenant from task_batches where batch = ?", search.batch)
            ]
        for tenant, state in itertools.product(tenants, search.states):
            stored = self._iter_stored_rows(search._replace(tenant=tenant), state, on_corrupt)
            runs.append((slot, row) for slot, row in stored if (slot, row.submission) not in staged)

        merged = heapq.merge(*runs, key=get_rank, reverse=search.is_descending)
        for _, of_each_state in itertools.groupby(merged, get_rank):
            yield next(of_each_state)

    def _iter_stored_rows(
        self, search: RowSearch, state: str, on_corrupt: Callable[[int, str], None]
    ) -> Iterator[tuple[int, ArchiveRow]]:
        after: tuple[Any, ...] = ()
        limit = MIN_PAGE_ROWS
        while True:
            query, values = search.build_query(state, _HEADER_COLUMNS, after, limit)
            page = self._run_query(query, *values)
            for _, slot, submission, *columns in page:
                try:
                    yield slot, columns_to_row(columns)
                except CorruptData:
                    on_corrupt(slot, submission)
            if len(page) < limit:
                return
            after = page[-1][:3]
            limit = min(2 * limit, MAX_PAGE_ROWS)

    def iter_old_rows(self, before_ms: int) -> Iterator[tuple[int, str]]:
        """Yield the slot and id of each committed row that ended before this time and may expire, oldest first."""
        query = (
            "select ended_ms, rowid, slot, batch from archived where lasting = 0 and ended_ms < ?"
            " and (ended_ms, rowid) > (?, ?) order by ended_ms, rowid limit ?"
        )
        after: tuple[Any, ...] = (-1, 0)
        while page := self._run_query(query, before_ms, *after, MAX_PAGE_ROWS):
            yield from ((slot, submission) for _, _, slot, submission in page)
            after = page[-1][:2]

    # ---- batches

    def _list_staged_batch_rows(self) -> list[tuple[int, ArchiveRow]]:
        return [(slot, row) for (slot, _), (row, _) in self._copy_staged_rows(ALL_SLOTS).items() if row and row.batch]

    def list_batches(self, tenant: str | None, limit: int, also: Iterable[tuple[str, str]]) -> list[ArchivedTaskBatch]:
        """Return the newest task batches that have archived tasks.

        Args:
            tenant: The tenant whose batches are listed, or None for all tenants.
            limit: At least this many of the newest batches are returned, if there are so many.
            also: The tenant and the name of further batches to include, if they have archived tasks.

        """
        staged = [row for _, row in self._list_staged_batch_rows() if tenant in (None, row.tenant) and row.states]
        batches: list[tuple[Any, ...]] = [(row.tenant, row.batch, row.created_ms) for row in staged]

        select = "select tenant, batch, created_ms from task_batches"
        for key in {*also, *((row.tenant, row.batch) for row in staged)}:
            batches += self._run_query(f"{select} where tenant = ? and batch = ?", *key)
        if tenant is None:
            batches += self._run_query(f"{select} order by created_ms desc limit ?", limit)
        else:
            batches += self._run_query(f"{select} where tenant = ? order by created_ms desc limit ?", tenant, limit)

        earliest = {batch[:2]: ArchivedTaskBatch(*batch) for batch in sorted(batches, reverse=True)}
        return list(earliest.values())

    def find_batch_slots(self, tenant: str, batch: str) -> set[int]:
        """Return the slots in which a task batch may have archived submissions."""
        staged = {slot for slot, row in self._list_staged_batch_rows() if (row.tenant, row.batch) == (tenant, batch)}
        query = (
            "select distinct slot from row_states indexed by batch_by_id where batch = ? and tenant = ? and batch <> ''"
        )
        return staged | {slot for (slot,) in self._run_query(query, batch, tenant)}

    def find_active_batches(self, at_ms: int, since_ms: int) -> set[tuple[str, str]]:
        """Return the tenant and the name of each task batch that was recently active.

        Such a batch has an archived submission that was unfinished at `at_ms`, or that ended after `since_ms`.
        """
        staged = {(row.tenant, row.batch) for _, row in self._list_staged_batch_rows() if row.ended_ms >= at_ms}
        query = """
            select tenant, batch from task_batches b
            where ended_ms > ? or (created_ms <= ? and ended_ms >= ? and exists (
                select 1 from row_states s indexed by batch_by_submit
                where s.batch = b.batch and s.tenant = b.tenant and s.batch <> '' and s.tasks > 0
                and s.created_ms <= ? and s.ended_ms >= ?
            ))"""
        return staged.union(self._run_query(query, since_ms, *[at_ms] * 4))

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
