"""Access tokens: the text with which a client uses the API, and the record that members keep of it.

The text is `collect_` and 40 letters and digits: a secret of 32 and a checksum of 8. So scanners find tokens that were
published by mistake, and a node can tell a damaged token from a foreign one.

The record has the hash of the text, never the text.
"""

import hashlib
import re
import secrets
from pathlib import Path

import msgspec

from node.security.keys import to_base32
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

PREFIX = "collect_"
SECRET_LENGTH = 20
CHECKSUM_DIGITS = 8
VERIFIER_LENGTH = 32
MAX_TOKENS = 4096
EXPIRED_RETENTION = 7 * 86_400
"""Seconds for which an expired token is still listed."""
USE_RECORD_INTERVAL = 60
"""Minimum seconds between two recorded uses of a token. Each is sent to all members."""
MAX_TIME = 1 << 40
NAME_PATTERN = re.compile(r"[A-Za-z0-9._@-]{1,63}")


class AccessTokenRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What members know about an access token. Times are Unix seconds. `expires`: 0 for never.
    `used`: the last use, or 0.

    `role`: such as "operator", or "operator@sales" in one tenant. A role that a version does not know allows nothing.
    So a version without tenants refuses their tokens; it would ignore a new field.
    `tenant_epoch`: the epoch of the tenant when the token was made.
    """

    verifier: bytes
    name: str
    role: str
    created: int
    expires: int = 0
    used: int = 0
    withdrawn: bool = False
    tenant_epoch: int = 0

    @property
    def key(self) -> bytes:
        return self.verifier

    @property
    def plain_role(self) -> str:
        return self.role.partition("@")[0]

    @property
    def tenant(self) -> str | None:
        return self.role.partition("@")[2] or None

    @property
    def id(self) -> str:
        return self.verifier[:6].hex()

    @property
    def kept_until(self) -> float:
        return self.expires + EXPIRED_RETENTION if self.expires else float("inf")

    def merge(self, other: "AccessTokenRecord") -> "AccessTokenRecord":
        """Merge with another copy. Only use and withdrawal ever change."""
        base = max(self, other, key=lambda copy: (copy.created, copy.name, copy.role, copy.expires, copy.tenant_epoch))
        return msgspec.structs.replace(
            base, used=max(self.used, other.used), withdrawn=self.withdrawn or other.withdrawn
        )

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        times = (self.created, self.expires, self.used)
        in_bounds = len(self.verifier) == VERIFIER_LENGTH and all(0 <= time < MAX_TIME for time in times)
        if not in_bounds or not NAME_PATTERN.fullmatch(self.name):
            raise BadRoster("the record of an access token has a value out of bounds")

    def is_expired(self, now: float) -> bool:
        return 0 < self.expires <= now

    def is_valid(self, now: float) -> bool:
        return not (self.withdrawn or self.is_expired(now))


class AccessTokens(SharedRecords[AccessTokenRecord]):
    """All access tokens that this member knows. `uses`: token -> last use here, in Unix seconds."""

    name = "access"
    label = "access tokens"
    file = "access"
    record_type = AccessTokenRecord
    max_records = MAX_TOKENS
    backed_up = True

    def __init__(self, path: Path | None = None) -> None:
        super().__init__(path)
        self.uses: dict[bytes, int] = {}

    def list_named(self, name: str, now: float) -> list[AccessTokenRecord]:
        """Return the retained tokens of this name, of all tenants."""
        return [record for record in self._records.values() if record.name == name and now < record.kept_until]

    def list_unshared_uses(self) -> list[AccessTokenRecord]:
        """Return the records whose latest use here should be sent to the other members."""
        used_records = [
            (record, used_at) for key, used_at in self.uses.items() if (record := self.get(key)) is not None
        ]
        return [
            msgspec.structs.replace(record, used=used_at)
            for record, used_at in used_records
            if used_at >= record.used + USE_RECORD_INTERVAL
        ]


def generate_token() -> str:
    secret = to_base32(secrets.token_bytes(SECRET_LENGTH))
    return PREFIX + secret + _compute_checksum(secret)


def is_token_damaged(token: str) -> bool:
    """Check whether an access token was changed, for example by a typing error."""
    body = token.removeprefix(PREFIX)
    return _compute_checksum(body[:-CHECKSUM_DIGITS]) != body[-CHECKSUM_DIGITS:]


def hash_access_token(text: str) -> bytes:
    data = text.encode("utf-8", "surrogateescape")
    return hashlib.blake2b(data, digest_size=VERIFIER_LENGTH, person=b"access-token").digest()


def _compute_checksum(secret: str) -> str:
    data = secret.encode("utf-8", "surrogateescape")
    return to_base32(hashlib.blake2b(data, digest_size=5, person=b"access-check").digest())
