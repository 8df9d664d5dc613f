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

from state.snapshot import StoredFact
from state.storage.archive import decompress_facts

VERSION = 2
OUTDATED = (
    "was written by a version of collect-node before 3.0.0; restore it with that version, or submit the tasks again"
)
DAY = re.compile(r"\d{4}-\d\d-\d\d")
NAME = re.compile(rf"(?P<series>[^/]+/{DAY.pattern}/\d{{6}}-[^/]+)/(?P<number>\d{{6}})\.age")


class BackupEntry(msgspec.Struct, array_like=True):
    """Facts of one slot that the node knew at a time. The facts of an archived submission stay compressed."""

    at_ms: int
    slot: int
    content: list[StoredFact] | bytes

    def decode_facts(self) -> list[StoredFact]:
        return decompress_facts(self.content) if isinstance(self.content, bytes) else self.content

    def count_bytes(self) -> int:
        if isinstance(self.content, bytes):
            return len(self.content)
        return sum(len(fact.key) + len(fact.value) for fact in self.content)


class BackupObject(msgspec.Struct, kw_only=True):
    """What a node has learned since its last object, until `until_ms`.

    `uncopied`: how many of its slots still wait for their copy. `peers`: other nodes by name, with their last objects.
    `shared`: the kinds of shared records that have changed, with all their records.
    """

    version: int = VERSION
    name: str
    node: str
    until_ms: int
    entries: list[BackupEntry]
    uncopied: int = 0
    peers: dict[str, str | None] = {}
    shared: dict[str, bytes] = {}


class AgeKeyPair(NamedTuple):
    """A key pair for the encryption format age. `identity`: the private key. `recipient`: the public key."""

    identity: str
    recipient: str


class UnreadableObject(Exception):
    """An object cannot be used. The text says why."""


def generate_keys() -> AgeKeyPair:
    from pyrage import x25519

    identity = x25519.Identity.generate()
    return AgeKeyPair(str(identity), str(identity.to_public()))


def parse_identities(text: str) -> list[str]:
    """Return the private keys in an age key file. Raises ValueError if there is none, or if one is damaged."""
    from pyrage import IdentityError, x25519

    if not (lines := re.findall(r"^AGE-SECRET-KEY-1\w+", text, re.MULTILINE)):
        raise ValueError("no line begins with AGE-SECRET-KEY-1")
    try:
        return [str(x25519.Identity.from_str(line)) for line in lines]
    except IdentityError:
        raise ValueError("the key is damaged") from None


def format_day(ms: int) -> str:
    return format_series_time(ms).partition("/")[0]


def format_series_time(ms: int) -> str:
    """Format a time as in the name of a series. The results sort chronologically."""
    return f"{dt.datetime.fromtimestamp(ms / 1000, dt.UTC):%Y-%m-%d/%H%M%S}"


def make_series_name(mesh: str, node: str, now_ms: int) -> str:
    return f"{mesh}/{format_series_time(now_ms)}-{node}-{secrets.token_hex(4)}"


def make_object_name(series: str, number: int) -> str:
    return f"{series}/{number:06d}.age"


def encrypt_object(content: BackupObject, recipients: Sequence[str]) -> bytes:
    from pyrage import encrypt, x25519

    plain = gzip.compress(msgspec.msgpack.encode(content), 1)
    return bytes(encrypt(plain, [x25519.Recipient.from_str(key) for key in recipients]))


def decrypt_object(name: str, data: bytes, identities: Sequence[str]) -> BackupObject:
    """Decrypt an object, and check its version and its name. Raises UnreadableObject."""
    from pyrage import DecryptError, decrypt, x25519

    try:
        plain = decrypt(data, [x25519.Identity.from_str(key) for key in identities])
        content = msgspec.msgpack.decode(gzip.decompress(plain), type=BackupObject)
    except (DecryptError, OSError, EOFError, zlib.error, ValueError) as error:
        raise UnreadableObject("is encrypted to another key" if "matching" in str(error) else "is damaged") from None
    if content.version < VERSION:
        raise UnreadableObject(OUTDATED)
    if content.version > VERSION:
        raise UnreadableObject("was written by a later version of collect-node")
    if content.name != name:
        raise UnreadableObject(f"has the content of {content.name}")
    return content
