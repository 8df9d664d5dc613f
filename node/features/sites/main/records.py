"""What all members know about sites: the sites, the certificate authority, and which tasks have `sites`.

Reports are not among them. A site changes its record only when it enrolls, and when its process starts.
"""

import hashlib
import math
from collections.abc import Mapping

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from node.security.keys import ClusterKey
from node.security.roster import BadRoster
from node.security.shared_records import R, SharedRecords

MAX_SITES = 20_000
MAX_RECORD_BYTES = 16 << 10
DELETED_SUFFIX = " (deleted)"
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class _LastingRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record that is never forgotten, so that no old copy can undo a revocation."""

    @property
    def kept_until(self) -> float:
        return math.inf

    def validate(self, _now: float) -> None:
        if len(_encode(self)) > MAX_RECORD_BYTES:
            raise BadRoster("a record about sites is too large")


class _LastingRecords(SharedRecords[R]):
    backed_up = True

    @property
    def by_key(self) -> Mapping[bytes, R]:
        """All records. Each change replaces the mapping, so its identity tells whether a cache is still valid."""
        return self._records


class SiteRecord(_LastingRecord, frozen=True, array_like=True, kw_only=True):
    """One site. Times are Unix seconds.

    `invitation`: counts its tokens. `token`, `credential`: their hashes; no credential until the site has enrolled.
    `urls`: to dial in place of those of the nodes. `labels_version`: counts the changes of `labels`.
    `instance`: the process that may act as the site, which is its `starts`th. `predecessor`: the one before.
    `taken_over`: when an instance last registered that did not know its predecessor.
    `tenant_epoch`: the epoch of its tenant when its token was issued. `computer`: where `instance` runs.
    """

    name: str
    tenant: str
    created: int
    invitation: int
    token: bytes
    expires: int
    urls: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    labels_version: int = 0
    credential: bytes = b""
    enrolled: float = 0
    revoked: bool = False
    starts: int = 0
    instance: str = ""
    predecessor: str = ""
    taken_over: int = 0
    tenant_epoch: int = 0
    computer: str = ""

    @property
    def key(self) -> bytes:
        return self.name.encode()

    @property
    def is_active(self) -> bool:
        return bool(self.credential) and not self.revoked

    def matches(self, labels: Mapping[str, str]) -> bool:
        return labels.items() <= self.labels.items()

    def detach_from_tenant(self) -> "SiteRecord":
        """Return the record after the deletion of its tenant: revoked, and of a tenant that nobody can create."""
        return msgspec.structs.replace(
            self, tenant=self.tenant + DELETED_SUFFIX, invitation=self.invitation + 1, revoked=True
        )

    def merge(self, other: "SiteRecord") -> "SiteRecord":
        """Merge with another copy. The latest token wins, then its first use, then the latest instance."""
        base = max(self, other, key=SiteRecord._rank)
        labelled = max(self, other, key=lambda copy: (copy.labels_version, sorted(copy.labels.items())))
        return msgspec.structs.replace(
            base,
            labels=dict(sorted(labelled.labels.items())),
            labels_version=labelled.labels_version,
            revoked=any(copy.revoked for copy in (self, other) if copy.invitation == base.invitation),
        )

    def _rank(self) -> tuple[int, bytes, bool, float, bytes, int, str, str, int, str]:
        enrollment = bool(self.credential), -self.enrolled, self.credential
        process = self.starts, self.instance, self.predecessor, self.taken_over, self.computer
        return self.invitation, self.token, *enrollment, *process


class SiteRecords(_LastingRecords[SiteRecord]):
    name = "sites"
    label = "sites"
    file = "sites"
    record_type = SiteRecord
    max_records = MAX_SITES

    def find_site(self, name: str) -> SiteRecord | None:
        return self.get(name.encode("utf-8", "replace"))


class Authority(_LastingRecord, frozen=True, array_like=True):
    """The private key that signs the certificates which sites trust. It outlasts a rotation of the mesh's key."""

    created: int
    seed: bytes

    @property
    def key(self) -> bytes:
        return b""

    @property
    def private_key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self.seed)

    def merge(self, other: "Authority") -> "Authority":
        return min(self, other, key=msgspec.structs.astuple)


def derive_authority(key: ClusterKey, now: float) -> Authority:
    """Derive the authority from the mesh's key, so that two nodes that each add a first site agree."""
    return Authority(int(now), hashlib.blake2b(key.secret, digest_size=32, person=b"site-authority").digest())


class Authorities(_LastingRecords[Authority]):
    name = "site-authority"
    label = "certificate authority for sites"
    file = "site-authority"
    record_type = Authority
    max_records = 1


class TaskNotice(_LastingRecord, frozen=True, array_like=True):
    """A steward's announcement that a task with `sites` exists, or has changed.

    `version`: counts the announcements. `revision`, `commands`: the task's revision and number of commands, which
    together identify its state. `ended`: the task was deleted.
    """

    task: str
    tenant: str
    version: int
    revision: int
    commands: int
    ended: bool

    @property
    def key(self) -> bytes:
        return self.task.encode()

    def merge(self, other: "TaskNotice") -> "TaskNotice":
        return max(self, other, key=msgspec.structs.astuple)


class TaskNotices(_LastingRecords[TaskNotice]):
    name = "site-tasks"
    label = "tasks of sites"
    file = "site-tasks"
    record_type = TaskNotice
    max_records = MAX_SITES
