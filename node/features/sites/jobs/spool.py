"""Keeps the rest of a large transaction until its commit has arrived.

A sink that takes a transaction in parts holds locks from the first part on. If it waited for a site meanwhile, a slow
link or a hostile site would stop the other sites.
"""

import secrets
import tempfile
from collections.abc import Iterator

import msgspec

from collect_node.plugin import Permanent
from node.execution.remote.deliveries import Write
from state.storage.cipher import Cipher

MAX_MEMORY_BYTES = 32 << 20
MAX_BYTES = 4 << 30
"""Compressed bytes that stay in memory, and that a transaction may have."""


class Spool:
    """A temporary file for the writes of one transaction. It has no name, and its encryption key is never stored."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115 -- see `close`
        self._cipher = Cipher([secrets.token_bytes(32)])

    def append_write(self, write: Write) -> None:
        """Add a write at the end. Raises Permanent if the spool is full."""
        data = self._cipher.encrypt(msgspec.msgpack.encode(write))
        if self._file.tell() + len(data) > MAX_BYTES:
            raise Permanent(
                f"a transaction of a site may have at most {MAX_BYTES:,} bytes after compression; "
                "run the task with --full-refresh for this site",
                code="too-large",
            )
        self._file.write(len(data).to_bytes(4) + data)

    def iter_writes(self) -> Iterator[Write]:
        self._file.seek(0)
        while length := int.from_bytes(self._file.read(4)):
            yield msgspec.msgpack.decode(self._cipher.decrypt(self._file.read(length)), type=Write)

    def close(self) -> None:
        self._file.close()
