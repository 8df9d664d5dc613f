"""The values with which servers have replaced credentials, such as single-use OAuth refresh tokens.

The credential that the user has stated never changes, whether it is a secret, a variable or part of a connection. Its
newest successor is named by a hash of it, and encrypted with another. So only a holder of the stated credential can
read the successor, a rotation is no edit of a task or connection, and a newly stated credential has no successor.

All members of a mesh hold the records. Commands belong to no mesh, so they keep theirs in files: in the user's state
folder, and in the data directory from which they take secrets. Nodes read and update these files too, which lets a task
continue where a command has stopped, and the reverse.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from collect_node.client.tokens import get_token_folder
from collect_node.platform.files import lock_file, open_descriptor
from state.storage.durable import replace_file

KEY_BYTES = 16
MAX_SEALED_BYTES = 32 * 1024
"""A record must fit into one message of the control plane."""
RETENTION = 2 * 365 * 86400
"""Seconds after its last rotation at which a mesh forgets a credential. A yearly task stays well within it."""


class RotationRecord(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The encrypted successor of one credential. `at_ms`: Unix milliseconds, but above those of the one before."""

    key: bytes
    at_ms: int
    sealed: bytes
    tenant: str

    @property
    def kept_until(self) -> float:
        return self.at_ms / 1000 + RETENTION

    def merge(self, other: "RotationRecord") -> "RotationRecord":
        return max(self, other)

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        from node.security.roster import BadRoster  # it loads ZeroMQ, which would delay the start of each worker

        if len(self.key) != KEY_BYTES or not 0 <= self.at_ms < 1 << 47 or len(self.sealed) > MAX_SEALED_BYTES:
            raise BadRoster("the record of a rotated token has a value out of bounds")


def pick_newest(records: Iterable[RotationRecord | None]) -> RotationRecord | None:
    return max((record for record in records if record is not None), default=None)


class RotationFile:
    """The record of one credential, for the processes of this host."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> RotationRecord | None:
        try:
            return msgspec.msgpack.decode(self.path.read_bytes(), type=RotationRecord)
        except (OSError, msgspec.MsgspecError):
            return None

    def write(self, record: RotationRecord) -> None:
        """Store the record, unless the file is as new. Call it within `lock`. Raises OSError."""
        stored = self.read()
        if stored is None or stored < record:
            replace_file(self.path, msgspec.msgpack.encode(record))

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Keep other processes out. Raises BlockingIOError if one has the lock, or another OSError."""
        for folder in (self.path.parent.parent, self.path.parent):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = open_descriptor(self.path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT)
        try:
            lock_file(descriptor, waits=False)
            yield
        finally:
            os.close(descriptor)


def list_rotation_files(key: bytes, data_dir: Path | None) -> list[RotationFile]:
    """List the files for the record of a credential, in the order in which to lock them."""
    folders = []
    with contextlib.suppress(RuntimeError):  # the user of a container may have no home folder
        folders.append(get_token_folder())
    if data_dir is not None and os.access(data_dir, os.X_OK):
        folders.append(data_dir)
    # Both may be the same folder, and a second lock on one file would never be granted.
    return [
        RotationFile(Path(folder, "rotations", key.hex())) for folder in dict.fromkeys(map(os.path.realpath, folders))
    ]
