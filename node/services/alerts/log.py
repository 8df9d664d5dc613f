"""What all members know about alerts: which are open, what was sent, and what people have silenced.

The values are JSON that `store` reads. Of two copies of an entry the later one wins.
"""

import msgspec

from node.security.roster import BadRoster
from node.security.shared_records import Commons

MAX_VALUE = 40_000
"""Bytes. An entry must fit into one message between members."""
MAX_NUMBER = 1 << 53


class AlertEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """`revision`: Unix milliseconds, always larger than in the copy it replaces. `value`: empty if removed."""

    kind: str
    name: str
    revision: int
    kept_until: int
    value: bytes

    @property
    def key(self) -> bytes:
        return f"{self.kind} {self.name}".encode()

    def joined(self, other: "AlertEntry") -> "AlertEntry":
        later = max(self, other, key=lambda entry: (entry.revision, entry.value))
        return msgspec.structs.replace(later, kept_until=max(self.kept_until, other.kept_until))

    def check(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not (0 <= self.revision < MAX_NUMBER and len(self.key) <= 256 and len(self.value) <= MAX_VALUE):
            raise BadRoster("an entry about alerts has a value out of bounds")


class AlertLog(Commons[AlertEntry]):
    name, about = "alerts", "alerts"
    file = "alerts"
    kind = AlertEntry
    most = MAX_NUMBER
