"""Opens, reads, syncs, locks and replaces files. All functions raise OSError."""

import contextlib
import errno
import os
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import sqlite3

if sys.platform == "win32":
    import mmap

    from collect_node.platform import windows
else:
    import fcntl

CAN_REPLACE_OPEN_FILES = sys.platform != "win32"
NO_FOLLOW: int = getattr(os, "O_NOFOLLOW", 0)
"""A flag for `open_descriptor`: fail if the file is a link. Windows has none."""
REPLACE_TIMEOUT = 5.0
"""Seconds for which Windows may refuse to replace a file, because a reader or a virus scanner has it open."""
_NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "ceph", "9p", "fuse", "virtiofs", "lustre", "gfs", "gpfs")


def path_exists(path: Path) -> bool:
    """Check whether a file or folder exists. Raises OSError if that is unknown, such as without permission.

    Since Python 3.14, `Path.exists` returns False after any error. Use this function if a missing file means that
    something starts anew, or if the caller reports the error.
    """
    try:
        path.stat()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    except ValueError:  # the path contains NUL
        return False
    return True


def open_descriptor(path: str | Path, flags: int, mode: int = 0o600) -> int:
    """Open a file as `os.open` does. Its bytes are not translated, and it can be renamed or deleted while open."""
    if sys.platform == "win32":
        return windows.open_file(os.fspath(path), flags)
    return os.open(path, flags, mode)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to `size` bytes, and leave the position of the file alone."""
    if sys.platform == "win32":
        if offset >= os.fstat(descriptor).st_size:
            return b""
        with mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ) as content:
            return content[offset : offset + size]
    return os.pread(descriptor, size, offset)


def write_at(descriptor: int, data: bytes, offset: int) -> int:
    """Write at an offset, and return the number of bytes written. The position of the file is undefined afterwards."""
    if sys.platform == "win32":
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)
    return os.pwrite(descriptor, data, offset)


def sync_file(descriptor: int) -> None:
    """Make a file durable. On macOS, `fsync` leaves the data in the cache of the drive."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):  # as on some network file systems
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the content and the size of a file durable, but perhaps not its times."""
    getattr(os, "fdatasync", sync_file)(descriptor)


def sync_folder(folder: Path) -> None:
    """Make new, renamed and deleted names in the folder durable. Windows has no call for that."""
    if sys.platform != "win32":
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def configure_sqlite(db: "sqlite3.Connection") -> None:
    """Let a connection sync as `sync_file` does. Raises sqlite3.Error."""
    if sys.platform == "darwin":
        db.execute("PRAGMA fullfsync = ON")


def replace_path(source: Path, target: Path) -> None:
    """Rename a file, and replace any file of the new name."""
    if sys.platform == "win32":
        deadline = time.monotonic() + REPLACE_TIMEOUT
        while time.monotonic() < deadline and not target.is_dir():
            with contextlib.suppress(PermissionError):
                source.replace(target)
                return
            time.sleep(0.01)
    source.replace(target)


def lock_file(descriptor: int, *, is_shared: bool = False, waits: bool = True) -> None:
    """Lock a file until the descriptor is closed. Raises BlockingIOError if it is locked and `waits` is false."""
    if sys.platform == "win32":
        windows.lock_file(descriptor, is_shared=is_shared, waits=waits)
    else:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | (0 if waits else fcntl.LOCK_NB))


def lock_for_children(folder: Path) -> int | None:
    """Lock a folder until this process and all children that inherit the descriptor have closed it.

    Returns the descriptor, or None if the folder is locked.
    """
    if sys.platform == "win32":
        try:
            return windows.open_file(f"{folder}.lock", os.O_RDWR | os.O_CREAT, is_shared=False)
        except OSError as error:
            if error.winerror == windows.ERROR_SHARING_VIOLATION:
                return None
            raise
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        lock_file(descriptor, waits=False)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return descriptor


def get_permissions(status: os.stat_result) -> int:
    """Return the permission bits of a file. Windows has access lists instead, so only the owner's bits are returned."""
    return stat.S_IMODE(status.st_mode) & (0o700 if sys.platform == "win32" else 0o7777)


def is_own_file(status: os.stat_result) -> bool:
    """Check whether the user of this process owns the file. On Windows this is not known, and counts as false."""
    if sys.platform == "win32":
        return False
    return status.st_uid == os.geteuid()


def can_detect_writers() -> bool:
    """Check whether this system can answer `is_open_for_writing` at all."""
    if sys.platform == "linux":
        return hasattr(fcntl, "F_SETLEASE")
    return False


def is_open_for_writing(descriptor: int) -> bool | None:
    """Check whether a process has the file open for writing. Returns None if the system does not tell.

    Linux refuses a read lease on such a file. It answers only the owner of the file, and root.
    """
    if sys.platform == "linux" and can_detect_writers():
        import signal

        try:
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # a new writer would send SIGIO, which is fatal
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except OSError as error:
            return True if error.errno == errno.EAGAIN and _is_on_local_disk(descriptor) else None
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False
    return None


if sys.platform == "linux":

    def _is_on_local_disk(descriptor: int) -> bool:
        """Network file systems refuse leases for other reasons too."""
        device = os.fstat(descriptor).st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        return not any(
            mount.split()[2] == number and mount.partition(" - ")[2].startswith(_NETWORK_FILE_SYSTEMS)
            for mount in mounts
        )


@contextlib.contextmanager
def open_as_file(text: str) -> Iterator[str]:
    """Yield a private path with this text, for libraries that only read files. On Linux it never reaches a disk."""
    if sys.platform == "linux" and hasattr(os, "memfd_create") and os.access("/proc/self/fd", os.R_OK):
        with os.fdopen(os.memfd_create("tls"), "w") as file:
            print(text, file=file, flush=True)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        import tempfile

        with tempfile.TemporaryDirectory(prefix="collect-") as folder:
            path = Path(folder, "text")
            path.write_bytes(f"{text}\n".encode())
            yield str(path)
