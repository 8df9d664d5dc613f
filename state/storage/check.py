"""Finds damage in the log and the archive, and repairs a damaged archive.

`audit` reads the archive again row by row, and `scrub` reads a log file while the node writes to the log.
`rescue` runs before a start with `--salvage` and keeps the intact parts of the archive.
"""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from state import snapshot as bases
from state.storage.archive import (
    BASE_COLUMNS,
    ROW_COLUMNS,
    Rotten,
    base_sum,
    readable,
    row_of,
    row_sum,
    sound,
    unpacked,
)
from state.storage.cipher import is_encrypted
from state.storage.log import HEADER_SIZE, Log
from state.storage.log_files import missing_files

BASE = ""
"""Used in place of a batch name for the snapshot of a slot."""


class Damage(NamedTuple):
    """batch: its name, or BASE. slot: -1 if the file as a whole is damaged."""

    slot: int
    batch: str
    why: str


class Audit(NamedTuple):
    """next: where to continue; None at the end. rows: number of rows read. size: their bytes."""

    next: tuple[int, str] | None
    rows: int
    size: int
    damaged: list[Damage]


def audit(path: Path, after: tuple[int, str], limit: int) -> Audit:
    """Checks the next `limit` rows after a place. The first call also checks all snapshots and the structure of
    the file.
    """
    rows, size, damaged = 0, 0, list[Damage]()
    last = after
    try:
        db = sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)
        db.text_factory = readable
        try:
            if after < (0, ""):
                damaged += _pages(db)
                damaged += bad_bases(db)
            for slot, columns in _rows(db, after, limit):
                rows, last = rows + 1, (slot, columns[0])
                size += len(columns[6])
                if why := _bad_row(slot, columns):
                    damaged.append(Damage(slot, columns[0], why))
        finally:
            db.close()
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from None
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        return Audit(None, rows, size, [*damaged, Damage(-1, BASE, str(error))])
    return Audit(last if rows == limit else None, rows, size, damaged)


def bad_bases(db: sqlite3.Connection) -> Iterator[Damage]:
    for slot, data, sum_ in db.execute(f"select {BASE_COLUMNS}"):
        try:
            if not is_encrypted(data):
                bases.decode(data)
            sound(sum_, base_sum(slot, data))
        except (bases.BadBase, Rotten, TypeError) as error:
            yield Damage(slot, BASE, str(error))


def bad_rows(db: sqlite3.Connection) -> Iterator[Damage]:
    for slot, columns in _rows(db, (-1, ""), -1):
        if why := _bad_row(slot, columns):
            yield Damage(slot, columns[0], why)


def _rows(db: sqlite3.Connection, after: tuple[int, str], limit: int) -> Iterator[tuple[int, tuple[Any, ...]]]:
    """The slot of each row, and its columns as `row_of` takes them, with the checksum at the end."""
    query = f"select slot, {ROW_COLUMNS} where (slot, batch) > (?, ?) order by slot, batch limit ?"
    for slot, *columns in db.execute(query, (*after, limit)):
        yield slot, tuple(columns)


def _bad_row(slot: int, columns: tuple[Any, ...]) -> str:
    """Why the row is damaged. Empty if it is intact."""
    try:
        row = row_of(columns[:-1])
        if not is_encrypted(row.data):
            unpacked(row.data)
        sound(columns[-1], row_sum(slot, row))
    except (Rotten, TypeError) as error:
        return str(error)
    return ""


def _pages(db: sqlite3.Connection) -> list[Damage]:
    (result,) = db.execute("pragma quick_check(1)").fetchone()
    return [] if result == "ok" else [Damage(-1, BASE, str(result))]


PAUSE_EVERY = 1000
"""Records between two pauses."""


class DamagedRange(NamedTuple):
    """Bytes `[offset, end)` of a file are not an intact record."""

    path: Path
    offset: int
    end: int


def numbers(log: Log) -> list[int]:
    """The files of the log, oldest first."""
    return sorted(log.files())


def scrub(log: Log, number: int, pause: Callable[[], None]) -> tuple[int, list[DamagedRange]]:
    """Returns how many bytes of the file were read, and the damaged ranges. A file that was deleted meanwhile
    has none.
    """
    try:
        scan = log.scan(number)
    except FileNotFoundError:
        return 0, []
    ranges: list[DamagedRange] = []
    while True:
        for count, _ in enumerate(scan.records(), 1):
            if count % PAUSE_EVERY == 0:
                pause()
        if scan.complete():
            return len(scan.data), ranges
        next_intact = scan.resume(scan.end)
        ranges.append(DamagedRange(scan.path, scan.end, len(scan.data) if next_intact is None else next_intact))
        if next_intact is None:
            return len(scan.data), ranges
        scan.end = next_intact


def damage_in(folder: Path, archive: Path) -> Iterator[str]:
    """Lists the damage in the log and the archive of a stopped node. Needs no key. Raises Unreadable, OSError."""
    log = Log(folder)
    for number in missing_files(folder, HEADER_SIZE):
        yield f"file {number} of {folder} is missing"
    files = numbers(log)
    for number in files:
        size, ranges = scrub(log, number, lambda: None)
        for path, offset, end in ranges:
            if not (number == files[-1] and end == size and _torn(log, number, offset)):
                yield f"{path} is damaged from byte {offset} to {end}"
    for slot, batch, why in audit(archive, (-1, ""), -1).damaged:
        yield f"{archive} is damaged at slot {slot} {batch}: {why}"


def _torn(log: Log, number: int, offset: int) -> bool:
    scan = log.scan(number)
    scan.end = offset
    return scan.torn()


def rescue(path: Path) -> list[int] | None:
    """Removes the slots with damaged data from the archive and returns their numbers.

    Other nodes send a slot only as a whole, so one damaged snapshot or batch removes the entire slot. Returns
    None if the file is no longer a readable archive; then a new one begins. The old file is kept as
    `NAME.damaged`. Raises OSError, with the file unchanged.
    """
    if not path.exists():
        return []
    aside = path.with_name(f"{path.name}.damaged")
    try:
        return _dropped(path, aside)
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from None
    except (sqlite3.DatabaseError, UnicodeDecodeError):
        for suffix in ("", "-wal", "-shm"):
            part = path.with_name(path.name + suffix)
            if part.exists():
                part.rename(aside.with_name(aside.name + suffix))
        return None


def _dropped(path: Path, aside: Path) -> list[int]:
    db = sqlite3.connect(path, isolation_level=None)
    db.text_factory = readable
    try:
        if db.execute("pragma integrity_check(1)").fetchone() != ("ok",):
            raise sqlite3.DatabaseError("the database file is corrupt")
        if not db.execute("select 1 from sqlite_master where name = 'archived'").fetchone():
            return []
        bad = {damage.slot for find in (bad_bases, bad_rows) for damage in find(db)}
        if bad:
            db.execute("pragma wal_checkpoint(truncate)")
            shutil.copyfile(path, aside)
            db.execute("begin immediate")
            for table in ("base", "archived"):
                db.executemany(f"delete from {table} where slot = ?", [(slot,) for slot in bad])  # noqa: S608 -- one of two names
            db.execute("commit")
        return sorted(bad)
    finally:
        db.close()
