"""Encrypts the positions, cursors and plans that a sink stores, if the task masks or drops a field.

They come from before the transforms, so they may hold a hidden value, such as the primary key of the last row. Only the
source knows what they mean, so each is encrypted as a whole. Sinks compare positions for equality, which is why the
cipher is deterministic: AES-SIV (RFC 5297).

Invariant: sources and the mesh see only plain positions, and the sinks of such a task get only encrypted ones.
The exception is a position in the log of an SQL database while no table is loading or has failed. It holds no value of
a row, and a command without state has to read it.
"""

import base64
import contextlib
import functools
import hashlib
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from collect_node._plugin.remedies import Rerun
from collect_node._plugin.runs import encode_position
from collect_node.plugin import Batch, Checkpoint, Permanent, Position, Retryable

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

_FIELD = "_collect_encrypted"
_PADDING = 32
"""A position is padded to a multiple of this many bytes, so that its size does not tell the length of a value."""


class CheckpointCipher(msgspec.Struct, frozen=True, kw_only=True):
    """Encrypts and decrypts the checkpoints of a task that masks values.

    Attributes:
        key: The task's `Job.checkpoint_key`.
        encrypts: If False, checkpoints are only decrypted, as is needed after a mask was removed.
        spares_log: Whether a position in a database's log stays unencrypted while it holds no value of a row.
        refresh: The remedy to suggest if a checkpoint cannot be decrypted.

    """

    key: str = ""
    encrypts: bool = False
    spares_log: bool = False
    refresh: Rerun = Rerun()

    def encrypt(self, position: Position) -> Position:
        if position is None or not self.encrypts or (self.spares_log and _is_bare_log_position(position)):
            return position
        return {_FIELD: _encrypt_text(self.key, encode_position(position))}

    def decrypt(self, stored: Position) -> Position:
        """Decrypt a stored position. An unencrypted position is returned unchanged.

        Raises:
            Retryable: The job has no key.
            Permanent: The position is damaged, or was encrypted with another key.

        """
        if not (isinstance(stored, dict) and _FIELD in stored):
            return stored
        if not self.key:
            raise Retryable("its checkpoint is encrypted; upgrade collect-node on all nodes", code="checkpoint")
        from cryptography.exceptions import InvalidTag

        with contextlib.suppress(InvalidTag, TypeError, ValueError):
            return msgspec.json.decode(_build_aead(self.key).decrypt(base64.b64decode(stored[_FIELD]), None))
        raise Permanent(
            "its checkpoint is damaged, or was encrypted by another task with the same name",
            remedy=("to collect everything again, ", self.refresh),
            code="checkpoint",
        )

    def encrypt_batch(self, batch: Batch) -> Batch:
        """Encrypt the positions of a row batch and remove its cursor, because some sinks store them."""
        if not self.encrypts:
            return batch
        return replace(batch, start=self.encrypt(batch.start), end=self.encrypt(batch.end), max_cursor=None)

    def encrypt_checkpoint(self, plain: Checkpoint) -> Checkpoint:
        if not self.encrypts:
            return plain
        return Checkpoint(self.encrypt(plain.position), plain.committed_records, self.encrypt(plain.max_cursor))

    def decrypt_checkpoint(self, stored: Checkpoint) -> Checkpoint:
        if stored.position is None and stored.max_cursor is None:
            return stored
        return Checkpoint(self.decrypt(stored.position), stored.committed_records, self.decrypt(stored.max_cursor))


@functools.lru_cache(maxsize=16)  # most small tasks end at the same position
def _encrypt_text(key: str, text: str) -> str:
    data = text.encode()
    return base64.b64encode(_build_aead(key).encrypt(data + b" " * (-len(data) % _PADDING), None)).decode()


@functools.lru_cache(maxsize=64)  # the tasks of a bulk submit have one key
def _build_aead(key: str) -> "AESSIV":
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    return AESSIV(hashlib.blake2b(key.encode(), person=b"checkpoints").digest())


def _is_bare_log_position(position: Position) -> bool:
    if not (isinstance(position, dict) and "log" in position):
        return False
    return not any(table.get("ranges") or table.get("code") for table in position.get("tables", {}).values())


NO_CIPHER = CheckpointCipher()
