"""Names and encrypts the entries of the cache.

A sealed value is: the time at which it expires (8 bytes), a nonce (12 bytes), the value in AES-GCM. The tag also covers
the time, so the expiry cannot be extended. The cipher depends on the entry's key, which is stored nowhere. So even with
the mesh key, someone who steals a disk cannot read a token without knowing its credentials.
"""

import hashlib
import os
import struct
from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

VERSION = b"cache-1"
_TIME = struct.Struct(">d")
_BODY = _TIME.size + 12


class CacheLevel(Protocol):
    """Holds encrypted values by name. Never raises an error."""

    async def get(self, names: Sequence[str]) -> dict[str, bytes]: ...
    async def put(self, entries: Mapping[str, bytes]) -> object: ...


def read_expiry(sealed: bytes) -> float:
    """Return when the entry expires, in seconds since the epoch."""
    return float(_TIME.unpack_from(sealed)[0])


class CacheKey:
    """The name and the cipher for one key of a tenant."""

    def __init__(self, secret: bytes, tenant: str, kind: str, key: str) -> None:
        digest = hashlib.blake2b(msgspec.json.encode([tenant, kind, key]), key=secret, person=VERSION).digest()
        self.key = key
        self.name = f"{tenant}:{kind}:{digest[:16].hex()}"
        self._aes_key = digest[32:]

    def encrypt(self, value: bytes, until: float) -> bytes:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        time = _TIME.pack(until)
        nonce = os.urandom(_BODY - _TIME.size)
        return time + nonce + AESGCM(self._aes_key).encrypt(nonce, value, time)

    def decrypt(self, sealed: bytes, now: float) -> bytes | None:
        """Return the value, or None if it is expired, damaged or forged."""
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        time = sealed[: _TIME.size]
        nonce = sealed[_TIME.size : _BODY]
        try:
            value = AESGCM(self._aes_key).decrypt(nonce, sealed[_BODY:], time)
        except (InvalidTag, ValueError):
            return None
        return value if now < read_expiry(sealed) else None
