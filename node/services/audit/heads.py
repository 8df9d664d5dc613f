"""How far the audit log of each node reached on each day, known to all members.

This lets a node detect a change to its log even if somebody recomputed all later hashes.
"""

import msgspec

from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

DAY = 86_400
KEPT_DAYS = 8
MAX_NUMBER = 1 << 53


class AuditHead(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The last entry that a node had on a day. `day`: since 1970. `number`, `hash`: of the entry.

    `node`: the node's id, a slash, and a random name of its process. So the heads of a log that was replaced while the
    node was stopped do not displace those of the true log.
    """

    node: str
    day: int
    number: int
    hash: str

    @property
    def key(self) -> bytes:
        return f"{self.node} {self.day}".encode()

    @property
    def kept_until(self) -> float:
        return (self.day + KEPT_DAYS) * DAY

    def merge(self, other: "AuditHead") -> "AuditHead":
        return max(self, other, key=lambda head: (head.number, head.hash))

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not (0 <= self.number < MAX_NUMBER and len(self.node) <= 64 and len(self.hash) <= 64):
            raise BadRoster("the head of an audit log has a value out of bounds")


class AuditHeads(SharedRecords[AuditHead]):
    name = "audit"
    label = "heads of audit logs"
    file = "audit.heads"
    record_type = AuditHead
    max_records = MAX_NUMBER

    def get_hashes(self, node: str, now: float) -> dict[int, str]:
        """Map the numbers of the entries that members remember of this node to their hashes.

        If members remember two hashes for one number, no log can match both. The number then maps to "conflict",
        which matches no entry.
        """
        hashes: dict[int, str] = {}
        for head in self.list_records(now):
            if head.node.partition("/")[0] == node and hashes.setdefault(head.number, head.hash) != head.hash:
                hashes[head.number] = "conflict"
        return hashes
