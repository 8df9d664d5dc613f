"""The local files of a copy: its paths as the node names them, standard input and output, and single output files.

A sink that makes a single file keeps the parts of that file in a folder next to it. So the copy points the sink into
a hidden work folder, and moves the finished file to its place. A receipt in the state folder records which source the
file was copied from.
"""

import contextlib
import glob
import hashlib
import math
import os
import re
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from collect_node._plugin.tree import escape_name, is_pattern
from collect_node.platform.files import lock_file, replace_path, sync_file, sync_folder
from collect_node.platform.paths import require_valid_name, to_native_path, to_portable_path, to_sqlite_uri
from collect_node.schema.spec import TaskSpec
from node.commands.terminal.failures import CommandError, UsageError
from node.spec import addresses
from node.spec.write_modes import hash_filter, hash_target_list
from plugins.files.outputs import WORK_SUFFIX, remove_work_folders
from plugins.files.stores.compression import detect_codec_by_suffix
from plugins.files.stores.inputs import COMPRESSORS, StoredFile, list_members, list_read_errors
from plugins.shared.tables.names import INTERNAL_PREFIX
from state.storage.durable import replace_file

HOST_ROOT = "host"
"""The private node's root for the whole file system."""
_DELIVERED = "delivered"
_ROWS_MARK = ":rows="
_FILTER_MARK = " filter="
_LIST_MARK = "list="
_NO_ROWS = "no rows"
_MAGIC_BYTES = {b"PAR1": "parquet", b"Obj\x01": "avro", b"<?xml": "xml"}


def hash_value(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value, order="deterministic"), digest_size=10).hexdigest()


def locate_state_folder() -> Path:
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111 -- never raises
    return Path(os.path.realpath(home), "collect")


@contextlib.contextmanager
def hold_lock(name: str, problem: str) -> Iterator[None]:
    """Hold a lock of the state folder. Raises CommandError with `problem` if another process has it."""
    folder = locate_state_folder() / "locks"
    folder.mkdir(mode=0o700, exist_ok=True)
    with (folder / name).open("a+") as file:
        try:
            lock_file(file.fileno(), waits=False)
        except BlockingIOError:
            holder = (folder / name).read_text() or "unknown"
            raise CommandError(f"{problem} (process {holder}); wait for it, or stop it") from None
        file.truncate(0)
        file.write(str(os.getpid()))
        file.flush()
        yield


def to_node_path(path: str | Path) -> str:
    return f"{HOST_ROOT}:{to_portable_path(os.path.realpath(path))[1:]}"


def to_local_path(path: object) -> Path | None:
    """Return the file or folder that a `path` option names, or None if it is not on this host."""
    is_local = isinstance(path, str) and path.startswith(f"{HOST_ROOT}:")
    return Path(to_native_path("/" + str(path).removeprefix(f"{HOST_ROOT}:").lstrip("/"))) if is_local else None


def check_names(path: object) -> None:
    """Raise UsageError if this system cannot store a file or folder at the `path` of a sink."""
    if local := find_destination(path) or to_local_path(path):
        try:
            for name in local.parts[1:]:
                require_valid_name(name)
        except OSError as error:
            raise UsageError(f"sink {local}: {error.strerror}; choose another one") from None


def shorten_paths(text: str) -> str:
    """Spell the paths in a text as the user would: relative to the current folder, and without work folders."""
    text = remove_work_folders(text)
    text = text.replace(f"{to_node_path('.').rstrip('/')}/", "")
    absolute = rf"(?<![\w/@.-]){HOST_ROOT}:(?![0-9]+\b|port\b| )([A-Za-z]:/|UNC/|)"
    return re.sub(absolute, lambda match: to_native_path(f"/{match[1]}"), text)


def locate_work_file(destination: str | Path) -> Path:
    """Return where the sink builds a single file. Raises UsageError."""
    path = Path(os.path.realpath(destination))
    suffix, compression = addresses.split_suffix(str(destination))
    if compression and compression not in COMPRESSORS:
        raise UsageError(f"sink {destination}: {compression} cannot be written; use one of {', '.join(COMPRESSORS)}")
    if path.is_dir():
        raise UsageError(f"sink {destination}: it is a folder; end it with / to copy into it, or choose another name")
    return path.parent / f".{path.name}{WORK_SUFFIX}" / f"data{suffix}"


def find_destination(path: object) -> Path | None:
    """Return the single file that a sink with this `path` builds, or None."""
    local = to_local_path(path)
    text = local.as_posix() if local else ""
    destination = remove_work_folders(text)
    return None if destination == text else Path(destination)


def detect_lake_format(path: str) -> str:
    """Return the format of the lake table in a local folder; "" if it is none."""
    folder = glob.escape(os.path.expanduser(path))  # noqa: PTH111 -- never raises
    signs = {"delta": "_delta_log/", "iceberg": "metadata/*.metadata.json"}
    return next((name for name, sign in signs.items() if path and glob.glob(f"{folder}/{sign}")), "")  # noqa: PTH207


def detect_database_format(path: str) -> str:
    """Return "sqlite" or "duckdb" if a local file begins as such a database does, whatever its suffix; otherwise ""."""
    header = b""
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        if (file := Path(path).expanduser()).is_file():  # reading would consume a pipe
            with file.open("rb") as opened:
                header = opened.read(16)
    signs = {"sqlite": header == b"SQLite format 3\0", "duckdb": header[8:12] == b"DUCK" and header[13:] == bytes(3)}
    return next((name for name, matches in signs.items() if matches), "")


def describe_source_files(path: object) -> str:
    """Return a digest that changes when a local source file is added, removed or changed; "" for other sources."""
    if (local := to_local_path(path)) is None:
        return ""
    names = [str(local), f"{local}-wal", f"{local}.wal"]  # a database changes there first
    if is_pattern(str(local)):
        names += sorted(glob.glob(str(local), recursive=True))  # noqa: PTH207 -- the pattern is absolute
    return hash_value(
        [(escape_name(name), version) for name in names if (version := _read_version(name)) and version[0]]
    )


def _read_version(path: str | Path) -> tuple[int, int] | None:
    try:
        status = os.stat(path)  # noqa: PTH116 -- takes text
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns


def _locate_receipt(destination: Path) -> Path:
    return locate_state_folder() / "files" / hash_value(os.fsencode(destination))


def is_foreign_file(destination: Path, origin: str) -> bool:
    """Check whether the file has content, and is not as a copy of this source has left it."""
    if (version := _read_version(destination)) is None or not version[0]:
        return False
    with contextlib.suppress(OSError):
        return hash_value([origin, version]) not in _locate_receipt(destination).read_text().split()
    return True


def has_other_filter(destination: Path, row_filter: str) -> bool:
    """Check whether the receipt of a file has another `hash_filter` than `row_filter`. The file must not be foreign.

    A receipt that names no filter never differs.
    """
    return _locate_receipt(destination).read_text().split(_FILTER_MARK)[1:] not in ([], [row_filter])


def read_target_list(destination: Path) -> str:
    """Return the `hash_target_list` in the receipt of a file that is not foreign; "" if it names none."""
    entries = _locate_receipt(destination).read_text().split()
    return next((entry.removeprefix(_LIST_MARK) for entry in entries if entry.startswith(_LIST_MARK)), "")


def is_built_from(destination: Path, work: Path) -> bool:
    """Check whether the file is as its work folder has delivered it. That needs no state folder."""
    receipt = work.with_name(_DELIVERED)
    return receipt.exists() and hash_value(_read_version(destination)) in receipt.read_text().split()


def has_rows(destination: Path) -> bool:
    """Check whether the file has content, and is not a copy without rows, such as a header alone."""
    return is_foreign_file(destination, _NO_ROWS)


def count_delivered_rows(destination: Path) -> float:
    """Return the rows that the last run has written to the file; infinity if that is unknown."""
    if not has_rows(destination):
        return 0
    mark = f"{hash_value(_read_version(destination))}{_ROWS_MARK}"
    with contextlib.suppress(OSError):
        for entry in _locate_receipt(destination).read_text().split():
            if entry.startswith(mark):
                return int(entry.removeprefix(mark))
    return math.inf


def move_work_file(work: Path, destination: Path, origin: str, spec: TaskSpec, *, is_empty: bool, rows: int) -> None:
    """Put the finished file in its place, in one step. `spec`: the task that has built it. `rows`: of the last run.

    Raises OSError, and then leaves the destination as it was.
    """
    if compress := COMPRESSORS.get(addresses.split_suffix(destination.name)[1]):
        with work.open("rb") as plain, work.with_name("compressed").open("wb") as file:
            with compress(file) as packed:
                shutil.copyfileobj(plain, packed, 1 << 20)
            file.flush()
            sync_file(file.fileno())
        work.unlink()
        work = work.with_name("compressed")

    with contextlib.suppress(FileNotFoundError):
        shutil.copymode(destination, work)
    versions = [hash_value([origin, _read_version(path)]) for path in (destination, work)]  # a crash may leave either
    if is_empty:
        versions.append(hash_value([_NO_ROWS, _read_version(work)]))
    versions.append(f"{hash_value(_read_version(work))}{_ROWS_MARK}{rows}")
    receipt = f"{' '.join(versions)} {_LIST_MARK}{hash_target_list(spec)}{_FILTER_MARK}{hash_filter(spec)}"
    replace_file(_locate_receipt(destination), receipt.encode())
    replace_file(
        work.with_name(_DELIVERED), " ".join(hash_value(_read_version(path)) for path in (destination, work)).encode()
    )

    replace_path(work, destination)
    sync_folder(destination.parent)


def detect_member_format(address: str) -> str:
    """Return the format of the members of a local archive whose name has none; otherwise "". Raises UsageError."""
    suffix, compression = addresses.split_suffix(address)
    if suffix in addresses.SUFFIXES or compression not in addresses.ARCHIVE_SUFFIXES or addresses.get_scheme(address):
        return ""

    path = Path(next(iter(sorted(glob.glob(address, recursive=True))), address))  # noqa: PTH207 -- may be absolute
    try:
        file = StoredFile(name=str(path), label="", size=path.stat().st_size, open=lambda: path.open("rb"))
        members, _ = list_members(file, detect_codec_by_suffix(path.name) or "tar")
    except list_read_errors() as error:
        raise UsageError(
            f"source {address}: the archive cannot be read ({getattr(error, 'strerror', '') or error})"
        ) from None

    formats = {addresses.SUFFIXES.get(addresses.split_suffix(member.name)[0], "") for member in members}
    formats -= {"", *addresses.DATABASE_FILES}
    if len(formats) > 1:
        raise UsageError(
            f"source {address}: it has files in {', '.join(sorted(formats))}; choose one with --source-format"
        )
    return next(iter(formats), "")


def spool_input(address: str, file: Path) -> str:
    """Save standard input or a pipe, which can be read only once. Returns the format that its first bytes suggest."""
    with contextlib.ExitStack() as stack:
        pipe = sys.stdin.buffer if address == addresses.STANDARD_STREAM else stack.enter_context(open(address, "rb"))  # noqa: PTH123
        spool = stack.enter_context(file.open("wb"))
        start = pipe.read(4096)
        spool.write(start)
        shutil.copyfileobj(pipe, spool, 1 << 20)

    text = start.removeprefix(b"\xef\xbb\xbf").lstrip()
    if known := next((name for magic, name in _MAGIC_BYTES.items() if text.startswith(magic)), ""):
        return known
    if text.startswith(b"{"):
        return "jsonl" if text.partition(b"\n")[0].strip() != b"{" else "json"
    return {b"[": "json", b"": "jsonl"}.get(text[:1], "csv")


def print_files(files: list[Path]) -> None:
    """Write the files to standard output, and delete each once it is written. Raises BrokenPipeError."""
    for path in files:
        # Not sys.stdout.buffer: with PYTHONUNBUFFERED, a write to it may be incomplete.
        with path.open("rb") as file, open(sys.stdout.fileno(), "wb", closefd=False) as output:
            shutil.copyfileobj(file, output, 1 << 20)
        path.unlink()


def remove_unused_database(path: Path, tables: set[str]) -> None:
    """Remove the SQLite or DuckDB file that a failed copy has created, unless it is in use or has a user's table.

    `tables`: the destinations of the failed copy.
    """
    with contextlib.suppress(OSError, sqlite3.Error), _lock_database(path) as db:
        names = {name for (name,) in db.execute("SELECT tbl_name FROM sqlite_master").fetchall()}
        # Another copy may have begun to write into the same file. It has recorded its destination, even if that table
        # does not exist yet.
        queries = [f"SELECT target FROM {table}" for table in _list_identity_tables(db, names)]  # noqa: S608 -- quoted
        destinations = [row for query in queries for row in db.execute(query).fetchall()]
        if all(name.startswith(INTERNAL_PREFIX) for name in names) and all(
            destination in tables for (destination,) in destinations
        ):
            for suffix in ("", "-wal", "-shm", "-journal", ".wal"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)


def _list_identity_tables(db: Any, names: set[str]) -> list[str]:
    """Return the quoted names of the sink's tables of identities. DuckDB has one for each schema of the user."""
    if isinstance(db, sqlite3.Connection):
        return list(names & {"_collect_identities"})
    tables = db.execute(
        "SELECT database_name, schema_name, table_name FROM duckdb_tables() "
        "WHERE starts_with(table_name, '_collect_identities')"
    )
    return [".".join('"' + part.replace('"', '""') + '"' for part in parts) for parts in tables.fetchall()]


@contextlib.contextmanager
def _lock_database(path: Path) -> Iterator[Any]:
    """Open a file of SQLite or DuckDB. That, or its first statement, fails if the file is in use."""
    with path.open("rb") as file:
        is_duckdb = file.read(12).endswith(b"DUCK")
    if is_duckdb:
        from plugins.duckdb.file import lock_file as lock_duckdb

        with lock_duckdb(path) as db:
            yield db
    else:
        with contextlib.closing(sqlite3.connect(f"{to_sqlite_uri(path)}?mode=rw", uri=True)) as lite:
            lite.execute("PRAGMA locking_mode = EXCLUSIVE")  # needs no room for shared memory
            yield lite


def remove_empty_folders(folder: Path, keep: Path) -> None:
    """Remove the folder and its parents below `keep`, as far as they are empty."""
    for path in (folder, *folder.parents):
        if path == keep or not path.is_relative_to(keep):
            break
        with contextlib.suppress(OSError):
            path.rmdir()
