"""Opens a DuckDB file only while it is used, and confines the SQL that runs on it.

While one process has the file open for writing, no other process can open it. So all connections of a process share one
`SharedFile` and take turns: each for one statement, or for one transaction. The file is attached to an instance in
memory, which takes a few milliseconds. It is detached after `LINGER` seconds without use, and after a turn that ends
more than `MAX_HOLD` seconds after it was attached.

The instance can open this file and its log, and nothing else: no other file, no URL, no extension, no Python object.
"""

import contextlib
import os
import re
import tempfile
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from collect_node.platform.files import path_exists
from collect_node.platform.processes import is_suspended
from collect_node.plugin import Permanent

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

LINGER = 0.05
MAX_HOLD = 1.0
POLL_INTERVAL = 0.04
"""Seconds between two attempts to open a locked file. After `MAX_HOLD`, a process pauses for twice as long."""
STORAGE_VERSION = "v1.0.0"
"""The format of new files. It holds all our types, and older versions of DuckDB cannot open the default one."""
_LOG_SUFFIXES = (".wal", ".wal.checkpoint", ".wal.recovery")
_CONFIG: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "allow_community_extensions": False,
    "allow_persistent_secrets": False,
    "python_enable_replacements": False,
    "arrow_lossless_conversion": True,
}
_HOLDER = re.compile(r"Conflicting lock is held in (.*?\(PID (\d+)\))")


class FileLocked(Exception):
    """Somebody else has the file. The text says who."""


class FileInTurn(FileLocked):
    """Another job of collect-node has the file, and lets go of it by itself."""


class SharedFile:
    """Use `open_shared_file`. All methods block. `catalog`: the name that DuckDB gives the database of this file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.users = 0
        stem = path.name.lstrip(".").partition(".")[0]
        self.catalog = f"{stem}_db" if stem.lower() in ("", "main", "memory", "system", "temp") else stem
        self._quoted = '"' + self.catalog.replace('"', '""') + '"'
        self._temporary = f"{path}.{os.getpid()}.tmp"
        self._turn = threading.Lock()
        self._db: DuckDBPyConnection | None = None
        self._writable: bool | None = None
        """None while the file is detached."""
        self._attached_at = self._used_at = self._pause_until = 0.0

    def acquire(self, *, writes: bool) -> "DuckDBPyConnection":
        """Begin a turn, and return the connection. Raises FileLocked after about `POLL_INTERVAL`."""
        if not self._turn.acquire(timeout=10 * POLL_INTERVAL):
            raise FileInTurn(f"another task of this process (PID {os.getpid()})")
        try:
            if writes and self._writable is False:
                self._detach_file()
            self._db = self._db or self._create_instance()
            if self._writable is None:
                self._attach_file(self._db, writes=writes)
        except BaseException:
            self._turn.release()
            raise
        return self._db

    def release(self, *, reset: bool = False) -> None:
        """End a turn. `reset`: discard the instance, because it may be damaged or changed."""
        try:
            self._used_at = time.monotonic()
            if reset:
                self._close_instance()
            elif self._used_at - self._attached_at > MAX_HOLD:
                self._detach_file()
                self._pause_until = time.monotonic() + 2 * POLL_INTERVAL
        finally:
            self._turn.release()

    def close(self) -> None:
        with _registry_lock:
            self.users -= 1
        if not self.users:
            with self._turn:
                self._close_instance()

    def _create_instance(self) -> "DuckDBPyConnection":
        import duckdb

        db = duckdb.connect(config={**_CONFIG, "temp_directory": self._temporary})
        allowed = ", ".join(quote_text(f"{self.path}{suffix}") for suffix in ("", *_LOG_SUFFIXES))
        db.execute("SET GLOBAL http_proxy = ''")  # SQL can read it, and the default is HTTP_PROXY with its password
        db.execute(
            f"SET GLOBAL TimeZone = 'UTC'; SET GLOBAL Calendar = 'gregorian'; SET enable_progress_bar = false; "
            f"SET allowed_paths = [{allowed}]; SET enable_external_access = false; SET lock_configuration = true"
        )
        return db

    def _attach_file(self, db: "DuckDBPyConnection", *, writes: bool) -> None:
        import duckdb

        time.sleep(max(0.0, self._pause_until - time.monotonic()))
        for name in (str(self.path), self._temporary, *(f"{self.path}{suffix}" for suffix in _LOG_SUFFIXES)):
            if Path(name).resolve() != Path(name):  # DuckDB takes no descriptor, and follows links
                self._close_instance()
                raise Permanent(f"{Path(name).name} is a link, or lies behind one; use the file itself", code="path")

        options = "TYPE duckdb" if writes else "TYPE duckdb, READ_ONLY"
        if writes and not path_exists(self.path):
            self._create_file()
            if not path_exists(self.path):  # DuckDB creates it after all
                options += f", STORAGE_VERSION '{STORAGE_VERSION}'"

        try:
            db.execute(f"ATTACH {quote_text(str(self.path))} AS {self._quoted} ({options}); USE {self._quoted}")
        except duckdb.Error as error:
            if not re.search("Could not set lock|Unique file handle conflict", str(error)):
                raise
            time.sleep(POLL_INTERVAL)
            raise _build_lock_error(str(error)) from None

        self._writable = writes
        self._attached_at = time.monotonic()
        threading.Thread(target=self._detach_when_idle, args=[self._attached_at], daemon=True).start()

    def _create_file(self) -> None:
        """Let the file appear with its header. DuckDB refuses an empty one, which a crash or a race could leave."""
        import duckdb

        self.path.parent.mkdir(parents=True, exist_ok=True)
        # The log of a deleted file: DuckDB removes it if it creates the file.
        if not path_exists(Path(f"{self.path}.wal")):
            with tempfile.TemporaryDirectory(prefix=".collect-", dir=self.path.parent) as folder:
                new = Path(folder, "new.duckdb")
                duckdb.connect(new, config={**_CONFIG, "storage_compatibility_version": STORAGE_VERSION}).close()
                with contextlib.suppress(OSError):  # another process was faster, or there are no hard links here
                    os.link(new, self.path)

    def _detach_when_idle(self, attached_at: float) -> None:
        while self._writable is not None and self._attached_at == attached_at:
            time.sleep(LINGER / 2)
            with self._turn:
                if time.monotonic() - self._used_at > LINGER:
                    self._detach_file()

    def _detach_file(self) -> None:
        import duckdb

        try:
            if self._db is not None and self._writable is not None:
                self._db.execute(f"USE memory; DETACH {self._quoted}")
        except duckdb.Error:  # a checkpoint has failed; the commits are in the log, which the next turn replays
            self._close_instance()
        self._writable = None

    def _close_instance(self) -> None:
        db = self._db
        self._db = None
        self._writable = None
        if db is not None:
            db.close()


_registry_lock = threading.Lock()
_files: "weakref.WeakValueDictionary[Path, SharedFile]" = weakref.WeakValueDictionary()


def open_shared_file(path: Path) -> SharedFile:
    """Return this process's object for a file. Call its `close` afterwards."""
    with _registry_lock:
        file = _files.setdefault(path, SharedFile(path))
        file.users += 1
        return file


@contextlib.contextmanager
def lock_file(path: Path) -> Iterator["DuckDBPyConnection"]:
    """Open a file, and exclude all other processes meanwhile. Raises OSError, for example if one of them has it."""
    import duckdb

    try:
        with duckdb.connect(path, config=_CONFIG) as db:
            yield db
    except duckdb.Error as error:
        raise OSError(str(error)) from None


def quote_text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _is_worker(pid: int) -> bool:
    """Check whether a process is a worker of collect-node. False if the system does not tell."""
    import psutil

    try:
        process = psutil.Process(pid)
        command = process.cmdline()
        if "collect_node.launcher" in command:
            return True

        # A fork has the command line of its parent, so only those of this process and of its parent are known.
        parent = process.ppid()
        return parent in (os.getpid(), os.getppid()) and command == psutil.Process(parent).cmdline()
    except psutil.Error:
        return False


def _build_lock_error(message: str) -> FileLocked:
    match = _HOLDER.search(message)
    if match is None:
        return FileLocked("another program")

    pid = int(match[2])
    if is_suspended(pid):
        return FileLocked(f"the suspended process {match[1]}")
    if _is_worker(pid):
        return FileInTurn(f"another worker (PID {pid})")
    return FileLocked(match[1])
