"""Encrypts single values for the disk: records of the log, snapshots, archived submissions, secrets.

Format: `MAGIC <id of the key, 4> <salt, 16> <counter, 8> <AES-256-GCM>`. No MessagePack, zlib or UTF-8 begins like
MAGIC, so encrypted and plain values can be stored side by side. Lengths and checksums cover the encrypted bytes.
Therefore damage is found, and a torn end is cut off, without the key.

Invariant: no key is used twice with one nonce. Each `Cipher` derives a key of its own from a random salt, and the
nonce counts its values. That also holds for a write that is repeated, and for a data directory that was copied.
"""

import hmac
import itertools
import os
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

MAGIC = b"\xc1\x01"
_ID = slice(2, 6)
_SALT = slice(6, 22)
_NONCE = slice(18, 30)
_HEAD = 30

SensitivityCheck = Callable[[bytes], bool]
"""Tells whether a value must always be encrypted. It raises ValueError if it cannot read the value."""


class Undecryptable(ValueError):
    """The key of a value is not known, or the value was changed."""


class Cipher:
    """Encrypts and decrypts single values with AES-256-GCM.

    Args:
        keys: Random keys of at least 32 bytes. Any of them can decrypt, and the last one encrypts.
        plain: Whether to write values unencrypted, although there are keys. Sensitive values are still encrypted.

    """

    def __init__(self, keys: Sequence[bytes] = (), *, plain: bool = False) -> None:
        self.keys = tuple(keys)
        self.plain = plain or not keys
        self._by_id = {_derive_key_id(key): key for key in keys}
        self._prefix = MAGIC + _derive_key_id(keys[-1]) + os.urandom(16) if keys else b""
        self._counter = itertools.count()

    def encrypt(self, data: bytes, is_sensitive: SensitivityCheck | None = None) -> bytes:
        """Return the value as it is to be stored. A `plain` cipher encrypts it only if `is_sensitive` says so."""
        if self.plain and not (self.keys and is_sensitive and _check_sensitivity(data, is_sensitive)):
            return data
        head = self._prefix + next(self._counter).to_bytes(8)
        return head + _derive_aead(self.keys[-1], head[_SALT]).encrypt(head[_NONCE], data, head)

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt a value; return a plain one as it is. Raises Undecryptable."""
        if not is_encrypted(data):
            return data
        from cryptography.exceptions import InvalidTag

        if (key := self._by_id.get(data[_ID])) is None:
            raise Undecryptable("it is encrypted with another key")
        try:
            return _derive_aead(key, data[_SALT]).decrypt(data[_NONCE], data[_HEAD:], data[:_HEAD])
        except (InvalidTag, ValueError):
            raise Undecryptable("it was changed after it was encrypted") from None

    def reencrypt(self, data: bytes, is_sensitive: SensitivityCheck | None = None) -> bytes:
        """Return the value as this cipher would write it. If it cannot be decrypted, it stays as it is."""
        try:
            return self.encrypt(self.decrypt(data), is_sensitive)
        except Undecryptable:
            return data


def _check_sensitivity(data: bytes, is_sensitive: SensitivityCheck) -> bool:
    try:
        return is_sensitive(data)
    except ValueError:  # it may hold anything, and must still be stored
        return True


def is_encrypted(data: bytes) -> bool:
    return data[: len(MAGIC)] == MAGIC


def _derive_key_id(key: bytes) -> bytes:
    return hmac.digest(key, b"id", "sha256")[:4]


@lru_cache(maxsize=64)
def _derive_aead(key: bytes, salt: bytes) -> "AESGCM":
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return AESGCM(HKDF(SHA256(), 32, salt, b"collect-node at rest").derive(key))


PLAIN = Cipher()
