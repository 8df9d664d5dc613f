"""The objects of a backup: `<mesh>/<day>/<time>-<node>-<random>/<number>.age`. Each folder is one series.

An object is MessagePack, compressed with gzip and encrypted in the age format (age-encryption.org/v1).
"""

import datetime as dt
import gzip
import re
import secrets
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from state.snapshot import Kept
from state.storage.archive import unpacked

VERSION = 1
DAY = re.compile(r"\d{4}-\d\d-\d\d")
NAME = re.compile(rf"(?P<series>[^/]+/{DAY.pattern}/\d{{6}}-[^/]+)/(?P<number>\d{{6}})\.age")


class Entry(msgspec.Struct, array_like=True):
    """Facts of one slot that the node knew at a time. The facts of an archived batch stay packed."""

    at_ms: int
    slot: int
    content: list[Kept] | bytes

    def facts(self) -> list[Kept]:
        return unpacked(self.content) if isinstance(self.content, bytes) else self.content

    def size(self) -> int:
        if isinstance(self.content, bytes):
            return len(self.content)
        return sum(len(fact.key) + len(fact.value) for fact in self.content)


class Object(msgspec.Struct, kw_only=True):
    """What a node has learned since its last object, until `until_ms`.

    `uncopied`: how many of its slots still wait for their copy. `peers`: other nodes by name, with their last objects.
    `shared`: the kinds of shared records that have changed, with all their records.
    """

    version: int = VERSION
    name: str
    node: str
    until_ms: int
    entries: list[Entry]
    uncopied: int = 0
    peers: dict[str, str | None] = {}
    shared: dict[str, bytes] = {}


class KeyPair(NamedTuple):
    """`identity`: the private key. `recipient`: the public key."""

    identity: str
    recipient: str


class Unreadable(Exception):
    """An object cannot be used. The text says why."""


def new_keys() -> KeyPair:
    from pyrage import x25519

    identity = x25519.Identity.generate()
    return KeyPair(str(identity), str(identity.to_public()))


def identities_in(text: str) -> list[str]:
    """The private keys in an age key file. Raises ValueError if there is none, or if one is damaged."""
    from pyrage import IdentityError, x25519

    if not (found := re.findall(r"^AGE-SECRET-KEY-1\w+", text, re.MULTILINE)):
        raise ValueError("no line begins with AGE-SECRET-KEY-1")
    try:
        return [str(x25519.Identity.from_str(line)) for line in found]
    except IdentityError:
        raise ValueError("the key is damaged") from None


def day_of(ms: int) -> str:
    return time_of(ms).partition("/")[0]


def time_of(ms: int) -> str:
    """Format a time as in the name of a series. The results sort chronologically."""
    return f"{dt.datetime.fromtimestamp(ms / 1000, dt.UTC):%Y-%m-%d/%H%M%S}"


def series_name(mesh: str, node: str, now_ms: int) -> str:
    return f"{mesh}/{time_of(now_ms)}-{node}-{secrets.token_hex(4)}"


def object_name(series: str, number: int) -> str:
    return f"{series}/{number:06d}.age"


def encrypted(content: Object, recipients: Sequence[str]) -> bytes:
    from pyrage import encrypt, x25519

    plain = gzip.compress(msgspec.msgpack.encode(content), 1)
    return bytes(encrypt(plain, [x25519.Recipient.from_str(key) for key in recipients]))


def decrypted(name: str, data: bytes, identities: Sequence[str]) -> Object:
    """Raises Unreadable."""
    from pyrage import DecryptError, decrypt, x25519

    try:
        plain = decrypt(data, [x25519.Identity.from_str(key) for key in identities])
        content = msgspec.msgpack.decode(gzip.decompress(plain), type=Object)
    except (DecryptError, OSError, EOFError, zlib.error, ValueError) as error:
        raise Unreadable("is encrypted to another key" if "matching" in str(error) else "is damaged") from None
    if content.version != VERSION:
        raise Unreadable("was written by a later version of collect-node")
    if content.name != name:
        raise Unreadable(f"has the content of {content.name}")
    return content
