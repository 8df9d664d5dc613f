"""Finds damage in the log and the archive, and repairs a damaged archive.

`audit_archive` reads the archive again row by row, and `scrub_log_file` reads a log file while the node writes to the
log. `salvage_archive` runs before a start with `--salvage` and keeps the intact parts of the archive.
"""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from collect_node.platform.files import path_exists
from state.snapshot import BadSnapshot, decode_snapshot
from state.storage.archive import (
    ROW_COLUMNS,
    SNAPSHOT_COLUMNS,
    CorruptData,
    checksum_row,
    checksum_snapshot,
    columns_to_row,
    decode_lossy_text,
    decompress_facts,
    verify_checksum,
)
from state.storage.archive_index import drop_index
from state.storage.cipher import is_encrypted
from state.storage.log import EMPTY_FILE_BYTES, HEADER_SIZE, Log
from state.storage.log_files import find_missing_files

SNAPSHOT_NAME = ""
"""Used in place of a submission name for the snapshot of a slot."""


class ArchiveDamage(NamedTuple):
    """Describes one damaged part of the archive.

    Attributes:
        slot: The slot of the damaged part, or -1 if the whole file is damaged.
        submission: The id of the damaged submission, or `SNAPSHOT_NAME` for a snapshot.

    """

    slot: int
    submission: str
    reason: str


class AuditResult(NamedTuple):
    """The result of checking one page of the archive's rows with `audit_archive`.

    Attributes:
        next: The slot and submission id after which the next call continues, or None at the end.
        rows: The number of rows that were read.
        size: The bytes of data in these rows.

    """

    next: tuple[int, str] | None
    rows: int
    size: int
    damaged: list[ArchiveDamage]


def audit_archive(path: Path, after: tuple[int, str], limit: int) -> AuditResult:
    """Check the next `limit` rows of the archive for damage, starting after the slot and submission id `after`.

    The first call passes `(-1, "")`, and also checks all snapshots and the structure of the file. A `limit` of -1
    checks all rows. Raises OSError if the file cannot be read just now.
    """
    rows = 0
    size = 0
    damaged = list[ArchiveDamage]()
    last = after

    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as db:
            db.text_factory = decode_lossy_text
            if after < (0, ""):  # the first call
                damaged += _check_sqlite_pages(db)
                damaged += find_corrupt_snapshots(db)
            for slot, columns in _iter_rows(db, after, limit):
                last = (slot, columns[0])
                rows += 1
                size += len(columns[6])
                if reason := _check_row(slot, columns):
                    damaged.append(ArchiveDamage(slot, columns[0], reason))
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from None
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        return AuditResult(None, rows, size, [*damaged, ArchiveDamage(-1, SNAPSHOT_NAME, str(error))])
    return AuditResult(last if rows == limit else None, rows, size, damaged)


def find_corrupt_snapshots(db: sqlite3.Connection) -> Iterator[ArchiveDamage]:
    for slot, data, checksum in db.execute(f"select {SNAPSHOT_COLUMNS}"):
        try:
            if not is_encrypted(data):
                decode_snapshot(data)
            verify_checksum(checksum, checksum_snapshot(slot, data))
        except (BadSnapshot, CorruptData, TypeError) as error:
            yield ArchiveDamage(slot, SNAPSHOT_NAME, str(error))


def find_corrupt_rows(db: sqlite3.Connection) -> Iterator[ArchiveDamage]:
    for slot, columns in _iter_rows(db, (-1, ""), -1):
        if reason := _check_row(slot, columns):
            yield ArchiveDamage(slot, columns[0], reason)


def _iter_rows(db: sqlite3.Connection, after: tuple[int, str], limit: int) -> Iterator[tuple[int, tuple[Any, ...]]]:
    """Yield the slot of each row, and its columns as `columns_to_row` takes them, with the checksum at the end."""
    query = f"select slot, {ROW_COLUMNS} where (slot, batch) > (?, ?) order by slot, batch limit ?"
    for slot, *columns in db.execute(query, (*after, limit)):
        yield slot, tuple(columns)


def _check_row(slot: int, columns: tuple[Any, ...]) -> str:
    """Return why the row is damaged. Empty if it is intact."""
    try:
        row = columns_to_row(columns[:-1])
        if not is_encrypted(row.data):
            decompress_facts(row.data)
        verify_checksum(columns[-1], checksum_row(slot, row))
    except (CorruptData, TypeError) as error:
        return str(error)
    return ""


def _check_sqlite_pages(db: sqlite3.Connection) -> list[ArchiveDamage]:
    (result,) = db.execute("pragma quick_check(1)").fetchone()
    return [] if result == "ok" else [ArchiveDamage(-1, SNAPSHOT_NAME, str(result))]


PAUSE_EVERY = 1000
"""How many records `scrub_log_file` reads between two calls of its `pause` function."""


class DamagedRange(NamedTuple):
    """A range of bytes `[offset, end)` in a log file that holds no intact record."""

    path: Path
    offset: int
    end: int


def scrub_log_file(log: Log, number: int, pause: Callable[[], None]) -> tuple[int, list[DamagedRange]]:
    """Verify the checksums of a log file. Returns the number of bytes that were read, and the damaged ranges.

    A file that was deleted meanwhile counts as undamaged.
    """
    try:
        scan = log.scan_file(number)
    except FileNotFoundError:
        return 0, []
    ranges: list[DamagedRange] = []
    while True:
        for count, _ in enumerate(scan.iter_records(), 1):
            if count % PAUSE_EVERY == 0:
                pause()
        if scan.is_intact():
            return len(scan.data), ranges
        next_intact = scan.find_next_record(scan.end)
        ranges.append(DamagedRange(scan.path, scan.end, len(scan.data) if next_intact is None else next_intact))
        if next_intact is None:
            return len(scan.data), ranges
        scan.end = next_intact


def describe_damage(folder: Path, archive: Path) -> Iterator[str]:
    """List the damage in a stopped node's log and archive. Needs no key. Raises UnreadableStorage, OSError."""
    log = Log(folder)
    for number in find_missing_files(folder, HEADER_SIZE):
        yield f"file {number} of {folder} is missing"
    files = sorted(log.get_file_sizes())
    for number in files:
        size, ranges = scrub_log_file(log, number, lambda: None)
        for path, offset, end in ranges:
            # An interrupted write at the end of the last file is no damage: the next start cuts it off.
            if not (number == files[-1] and end == size and _is_torn_write(log, number, offset)):
                yield f"{path} is damaged from byte {offset} to {end}"
    for slot, submission, reason in audit_archive(archive, (-1, ""), -1).damaged:
        yield f"{archive} is damaged at slot {slot} {submission}: {reason}"


def has_stored_state(folder: Path, archive: Path) -> bool:
    """Check whether a stopped node's log or archive holds anything. Damage counts as state. Needs no key."""
    sizes = Log(folder).get_file_sizes().values()
    if any(size > EMPTY_FILE_BYTES for size in sizes) or find_missing_files(folder, HEADER_SIZE):
        return True
    if not path_exists(archive):
        return False
    try:
        with closing(sqlite3.connect(f"{archive.absolute().as_uri()}?mode=ro", uri=True)) as db:
            return db.execute("select 1 from base union all select 1 from archived").fetchone() is not None
    except sqlite3.DatabaseError:
        return True


def _is_torn_write(log: Log, number: int, offset: int) -> bool:
    scan = log.scan_file(number)
    scan.end = offset
    return scan.has_torn_tail()


def salvage_archive(path: Path) -> list[int] | None:
    """Remove the slots with damaged data from the archive and return their numbers.

    Other nodes send a slot only as a whole, so one damaged snapshot or submission removes the entire slot. Returns
    None if the file is no longer a readable archive; then a new one begins. The old file is kept as
    `NAME.damaged`. Raises OSError, with the file unchanged.
    """
    if not path_exists(path):
        return []
    backup_path = path.with_name(f"{path.name}.damaged")
    try:
        return _drop_corrupt_slots(path, backup_path)
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from None
    except (sqlite3.DatabaseError, UnicodeDecodeError):
        for suffix in ("", "-wal", "-shm"):
            part = path.with_name(path.name + suffix)
            if path_exists(part):
                part.rename(backup_path.with_name(backup_path.name + suffix))
        return None


def _drop_corrupt_slots(path: Path, backup_path: Path) -> list[int]:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.text_factory = decode_lossy_text
        if db.execute("pragma integrity_check(1)").fetchone() != ("ok",):
            raise sqlite3.DatabaseError("the database file is corrupt")
        if not db.execute("select 1 from sqlite_master where name = 'archived'").fetchone():  # no tables yet
            return []

        bad = {damage.slot for find in (find_corrupt_snapshots, find_corrupt_rows) for damage in find(db)}
        if bad:
            db.execute("pragma wal_checkpoint(truncate)")
            shutil.copyfile(path, backup_path)

        db.execute("begin immediate")
        drop_index(db)  # the index has no checksums, so it is built again
        for table in ("base", "archived"):
            db.executemany(f"delete from {table} where slot = ?", [(slot,) for slot in bad])  # noqa: S608 -- one of two names
        db.execute("commit")
        return sorted(bad)
