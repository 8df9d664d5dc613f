"""Records which changes of a secret were concurrent, so that a deletion stays and a change that lost can be reported.

The catalog keeps the version with the later clock. Each secret also has a second record: a multi-value register with
the changes that no other has replaced (Shapiro et al., "A comprehensive study of convergent and commutative replicated
data types", 2011). Usually that is one. Each change carries a version vector, so no older history is needed, however
long a partition lasts.
"""

import math
from collections.abc import Iterable

import msgspec

from node.security.roster import BadRoster
from node.security.secret_catalog import MAX_ENTRY_BYTES, SecretVersion
from node.security.shared_records import SharedRecords

MAX_KNOWN_NODES = 32
"""The nodes in a version vector. Changes that are older than the last changes of so many nodes count as known."""
MAX_HEADS = 16


class SecretEdit(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One change of a secret. `at_ms`, `node` and `deleted` are those of its `SecretVersion`.

    Attributes:
        who: The name of the token, or the task whose connector has rotated the value.
        generation: How often the secret was deleted, up to and including this change.
        known: Pairs of a node and the time of its last change that the author knew.

    """

    at_ms: int
    node: str
    deleted: bool
    who: str
    generation: int
    known: tuple[tuple[str, int], ...]

    @property
    def stamp(self) -> tuple[int, str]:
        return self.at_ms, self.node

    def replaces(self, other: "SecretEdit") -> bool:
        known = dict(self.known)
        horizon = min(known.values()) if len(known) >= MAX_KNOWN_NODES else -1
        return other.at_ms < self.at_ms and other.at_ms <= known.get(other.node, horizon)


class SecretHeads(msgspec.Struct, frozen=True, array_like=True):
    """The changes of a secret that no other has replaced, the oldest first."""

    name: str
    edits: tuple[SecretEdit, ...] = ()

    @property
    def key(self) -> bytes:
        return self.name.encode()

    @property
    def kept_until(self) -> float:
        return math.inf

    def merge(self, other: "SecretHeads") -> "SecretHeads":
        edits = {*self.edits, *other.edits}
        heads = [edit for edit in edits if not any(later.replaces(edit) for later in edits)]
        heads.sort(key=lambda edit: (edit.stamp, msgspec.msgpack.encode(edit)))
        return SecretHeads(self.name, tuple(heads[-MAX_HEADS:]))

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        has_valid_times = all(0 <= edit.at_ms < 1 << 47 for edit in self.edits)
        if not has_valid_times or len(msgspec.msgpack.encode(self)) > MAX_ENTRY_BYTES:
            raise BadRoster("the history of a secret has a value out of bounds")

    def draft_edit(self, version: SecretVersion, replaced: SecretVersion | None, who: str) -> SecretEdit:
        """Describe a new version. `replaced`: the one in the catalog, which may have no recorded edit."""
        stamps: Iterable[tuple[str, int]] = [
            *(pair for edit in self.edits for pair in ((edit.node, edit.at_ms), *edit.known)),
            *([(replaced.node, replaced.at_ms)] if replaced else []),
        ]
        latest = dict(sorted(stamps))
        known = sorted(latest.items(), key=lambda pair: (pair[1], pair[0]))[-MAX_KNOWN_NODES:]

        generation = max((edit.generation for edit in self.edits), default=0)
        is_deleted_already = replaced is not None and replaced.deleted
        if version.deleted and not is_deleted_already:
            generation += 1
        return SecretEdit(
            at_ms=version.at_ms,
            node=version.node,
            deleted=version.deleted,
            who=who,
            generation=generation,
            known=tuple(known),
        )

    def find_edit(self, version: SecretVersion) -> SecretEdit | None:
        """Return the edit of a version. None if it has been replaced, or if nobody has recorded it."""
        return next((edit for edit in self.edits if edit.stamp == version.stamp), None)

    def find_standing_deletion(self) -> SecretEdit | None:
        """Return the last deletion, unless somebody who knew of as many deletions has created the secret again."""
        last = max(self.edits, key=lambda edit: (edit.generation, not edit.deleted, edit.stamp), default=None)
        return last if last is not None and last.deleted else None

    def is_overridden_by_deletion(self, version: SecretVersion) -> bool:
        """Check whether a version would bring back a secret whose deletion its author did not know."""
        return not version.deleted and self.find_edit(version) is not None and self.find_standing_deletion() is not None

    def find_winner(self, version: SecretVersion) -> SecretEdit | None:
        """Return the edit that the version in the catalog carries out. A repeated deletion has none of its own."""
        edit = self.find_edit(version)
        return self.find_standing_deletion() if edit is None and version.deleted else edit


class SecretHistory(SharedRecords[SecretHeads]):
    name = "secret-history"
    label = "history of secrets"
    file = "secret-history"
    record_type = SecretHeads
    max_records = 1 << 20
