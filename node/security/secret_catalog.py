"""The catalog of secrets and connections: which version of each is the newest, and which nodes may store it.

Every member holds the whole catalog, which contains no values. The newest version wins. A deletion is a version too,
and is kept for ever, so a node that returns with an old value can never bring it back.
"""

import math
from pathlib import Path

import msgspec

from collect_node.schema.connections import ConnectionInfo
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

MAX_ENTRY_BYTES = 32 * 1024


class SecretVersion(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One change of a secret.

    `at_ms`: Unix milliseconds, but above those of the version that it replaces. `node`: the node that made it.
    `nodes`: the names of the only nodes that may store the value; empty for all. `connection`: set if it is one.
    `tenant_epoch`: the epoch of its tenant when the change was made.
    """

    name: str
    at_ms: int
    node: str
    deleted: bool = False
    nodes: tuple[str, ...] = ()
    connection: ConnectionInfo | None = None
    tenant_epoch: int = 0

    @property
    def key(self) -> bytes:
        return self.name.encode()

    @property
    def stamp(self) -> tuple[int, str]:
        return self.at_ms, self.node

    @property
    def kept_until(self) -> float:
        return math.inf

    def merge(self, other: "SecretVersion") -> "SecretVersion":
        return max(self, other, key=lambda version: (version.stamp, msgspec.msgpack.encode(version)))

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        is_file_name = self.name and "/" not in self.name and not self.name.startswith(".")
        if not is_file_name or not 0 <= self.at_ms < 1 << 47 or len(msgspec.msgpack.encode(self)) > MAX_ENTRY_BYTES:
            raise BadRoster("the record of a secret has a value out of bounds")

    def belongs_on(self, node_name: str) -> bool:
        return not self.deleted and (not self.nodes or node_name in self.nodes)


class SecretCatalog(SharedRecords[SecretVersion]):
    """The newest version of each secret that was stored or deleted through the API."""

    name = "secrets"
    label = "versions of secrets"
    file = "secret-catalog"
    record_type = SecretVersion
    max_records = 1 << 20

    def __init__(self, path: Path | None = None) -> None:
        super().__init__(path)
        self.applied: dict[str, SecretVersion] = {}
        """The versions that this node has stored. A value arrives a moment before its version is shared."""

    def list_versions(self) -> list[SecretVersion]:
        return list(self._records.values())

    def find_connection(self, name: str) -> ConnectionInfo | None:
        """Return the connection that the secret of this name holds, if any."""
        newest = self._records.get(name.encode())
        applied = self.applied.get(name)
        if applied is not None and (newest is None or applied.stamp >= newest.stamp):
            newest = applied
        return None if newest is None or newest.deleted else newest.connection

    def list_connections(self) -> dict[str, ConnectionInfo]:
        """Return the connections of all tenants, by the name of their secret."""
        names = dict.fromkeys([*(version.name for version in self._records.values()), *self.applied])
        return {name: connection for name in names if (connection := self.find_connection(name))}
