"""The entries of the cache that this node holds for the mesh: a SQLite file of limited size."""

import contextlib
import shutil
import sqlite3
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.execution.plugin_calls import MAX_CACHE_BYTES

RESERVED_BYTES = 1 << 30
"""Bytes of disk space that ordinary entries leave free for the task log."""
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_USED = (
    "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
)


class DiskCache:
    """Holds up to `size` bytes. The oldest entries go first. `durable`: a write survives a loss of power.

    The file is made on the first write. The methods block, and raise OSError.
    """

    def __init__(self, path: Path, size: int, *, durable: bool) -> None:
        self._path, self._size, self._durable = path, size, durable
        self._lock = threading.RLock()
        self._db: sqlite3.Connection | None = None

    def read(self, names: Sequence[str]) -> dict[str, bytes]:
        """Return as many of the entries as fit into one message."""
        entries: dict[str, bytes] = {}
        if not self._path.exists():
            return entries
        with self._transaction() as db:
            size = 0
            for name in names:
                for (value,) in db.execute("SELECT value FROM entries WHERE name = ?", (name,)):
                    entries[name] = value
                    size += len(value)
                if size > MAX_CACHE_BYTES:
                    break
        return entries

    def write(self, entries: Mapping[str, bytes]) -> None:
        with self._transaction() as db:
            max_bytes = self._size
            if not self._durable:
                free = shutil.disk_usage(self._path).free - RESERVED_BYTES
                max_bytes = min(max_bytes, self._path.stat().st_size + free)
            db.executemany("REPLACE INTO entries VALUES (?, ?)", entries.items())
            oldest = "DELETE FROM entries WHERE rowid IN (SELECT rowid FROM entries ORDER BY rowid LIMIT 16)"
            while db.execute(_USED).fetchone()[0] > max_bytes and db.execute(oldest).rowcount:
                pass

    def close(self) -> None:
        with self._lock:
            if self._db is not None:
                self._db.close()
                self._db = None

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Open a transaction. A damaged file is removed, so the next write starts a new one."""
        with self._lock:
            try:
                with self._db or self._open() as db:
                    yield db
            except sqlite3.Error as error:
                self.close()
                if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGED:
                    self._path.unlink(missing_ok=True)
                raise OSError(f"{self._path}: {error}") from None

    def _open(self) -> sqlite3.Connection:
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        self._path.touch(mode=0o600)
        self._db = db = sqlite3.connect(self._path, check_same_thread=False)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute(f"PRAGMA synchronous = {'FULL' if self._durable else 'OFF'}")
        db.execute("CREATE TABLE IF NOT EXISTS entries (name TEXT UNIQUE, value BLOB)")
        return db
