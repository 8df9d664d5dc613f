"""Names and encrypts the entries of the cache.

A sealed value is: the time at which it expires (8 bytes), a nonce (12 bytes), the value in AES-GCM. The tag also covers
the time and the name, so a value cannot be prolonged, or moved to another key or tenant.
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


class Level(Protocol):
    """Holds sealed values by name. Never raises an error."""

    async def get(self, names: Sequence[str]) -> dict[str, bytes]: ...
    async def put(self, entries: Mapping[str, bytes]) -> object: ...


def expiry(sealed: bytes) -> float:
    """Seconds since the epoch."""
    return float(_TIME.unpack_from(sealed)[0])


class Cipher:
    """For the entries of one tenant and kind."""

    def __init__(self, secret: bytes, tenant: str, kind: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        keys = hashlib.blake2b(msgspec.json.encode([tenant, kind]), key=secret, person=VERSION).digest()
        self._naming, self._aes = keys[:32], AESGCM(keys[32:])
        self._prefix = f"{tenant}:{kind}:"

    def name(self, key: str) -> str:
        return self._prefix + hashlib.blake2b(key.encode(), key=self._naming, digest_size=16).hexdigest()

    def seal(self, name: str, value: bytes, until: float) -> bytes:
        time, nonce = _TIME.pack(until), os.urandom(_BODY - _TIME.size)
        return time + nonce + self._aes.encrypt(nonce, value, time + name.encode())

    def open(self, name: str, sealed: bytes, now: float) -> bytes | None:
        """The value. None: it has expired, or it is damaged or forged."""
        from cryptography.exceptions import InvalidTag

        time, nonce = sealed[: _TIME.size], sealed[_TIME.size : _BODY]
        try:
            value = self._aes.decrypt(nonce, sealed[_BODY:], time + name.encode())
        except (InvalidTag, ValueError):
            return None
        return value if now < expiry(sealed) else None
