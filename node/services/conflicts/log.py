"""The conflicts as records that all members share."""

import hashlib

import msgspec
from msgspec.structs import replace

from node.base.calls import ChangeAuthor
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

RETENTION_MS = 30 * 86_400_000
"""How long a conflict is listed. A change that is older when it loses is not recorded, so none is listed twice."""
MAX_VALUE_BYTES = 4096
"""A longer value is left out. The history of the settings, or the task itself, still has it."""
MAX_RECORD_BYTES = 40_000
MAX_TIME_MS = 1 << 47


class RecordedChange(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One side of a conflict.

    Attributes:
        action: What was done, as a phrase in the past tense. It contains no value.
        author: By whom, on which node and when. Parts that are unknown are empty.
        value: The new value as JSON, without credentials. It is empty if there is none to show.
        node_name: The name of the author's node.
        region: The region of that node.

    """

    action: str
    author: ChangeAuthor
    value: bytes = b""
    node_name: str = ""
    region: str = ""

    def merge(self, other: "RecordedChange") -> "RecordedChange":
        """Prefer the description that knows more, and then the one that was closer to the conflict."""

        def rank_change(change: RecordedChange) -> tuple[int, int, bytes]:
            known_parts = sum(map(bool, (change.author.who, change.author.node, change.region)))
            return known_parts, -change.author.at_ms, msgspec.msgpack.encode(change)

        return max(self, other, key=rank_change)


class ConflictRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A change that has lost. The fields without an entry here are those of `Conflict`.

    Attributes:
        is_private: Only admins may read the values.
        found_ms: When the first node found it, in Unix milliseconds.
        last_found_ms: When the last one did. All members keep the record equally long from then.

    """

    id: str
    kind: str
    name: str
    tenant: str | None
    kept: RecordedChange
    lost: RecordedChange
    remedy: str = ""
    is_private: bool = False
    found_ms: int = 0
    last_found_ms: int = 0
    dismissed: bool = False

    @property
    def key(self) -> bytes:
        return self.id.encode()

    @property
    def kept_until(self) -> float:
        return (self.last_found_ms + RETENTION_MS) / 1000

    def merge(self, other: "ConflictRecord") -> "ConflictRecord":
        return replace(
            max(self, other, key=lambda record: (record.kind, record.name, record.tenant or "", record.remedy)),
            kept=self.kept.merge(other.kept),
            lost=self.lost.merge(other.lost),
            is_private=self.is_private or other.is_private,
            found_ms=min(self.found_ms, other.found_ms),
            last_found_ms=max(self.last_found_ms, other.last_found_ms),
            dismissed=self.dismissed or other.dismissed,
        )

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        times = (self.found_ms, self.last_found_ms, self.kept.author.at_ms, self.lost.author.at_ms)
        if not all(0 <= time < MAX_TIME_MS for time in times) or len(msgspec.msgpack.encode(self)) > MAX_RECORD_BYTES:
            raise BadRoster("the record of a conflict has a value out of bounds")


class ConflictLog(SharedRecords[ConflictRecord]):
    name = "conflicts"
    label = "conflicts"
    file = "conflicts"
    record_type = ConflictRecord
    max_records = 1 << 20


def derive_conflict_id(*parts: object) -> str:
    """Return the id of a conflict. `parts` identify the change that has lost, and must be equal on all nodes."""
    return hashlib.blake2b(repr(parts).encode(), digest_size=6).hexdigest()


def encode_value(value: object) -> bytes:
    """Return a value for `RecordedChange`."""
    text = msgspec.json.encode(value, order="deterministic")
    return text if value is not None and len(text) <= MAX_VALUE_BYTES else b""
