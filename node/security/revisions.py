"""Defines a revision of the mesh's settings.

A revision is one request: it sets or unsets some keys, and never changes afterwards. So a node has all changes of a
request, or none. Its number is one above the highest that its node knew. For each key, the highest revision wins. A
temporary revision applies until it expires; then the previous one applies again, without any message.

Both sides of a network partition may change the same key. A revision names the one that it replaced, so every node can
detect that; see `setting_history`.
"""

import math
from collections.abc import Iterable

import msgspec

from collect_node._data.nesting import check_json_depth
from node.security.roster import BadRoster

MAX_REVISION_BYTES = 40 * 1024
"""The largest size of a revision. It must fit into one message."""
MAX_NUMBER = 1 << 47
UNSET = b"null"
MERGE_AUTHOR = "(merge)"
"""The `who` of a revision that merges two others. No token can have this name."""

RevisionStamp = tuple[int, str, int]
"""Number, node and time of a revision. The time only tells apart the revisions of a node that lost its disk."""
NO_STAMP: RevisionStamp = (0, "", 0)


class SettingEdit(msgspec.Struct, frozen=True, array_like=True):
    """The change of one setting in a revision.

    `value`, `before`: JSON. `replaces`: the highest revision of this key that the node knew.
    """

    value: bytes
    before: bytes = UNSET
    replaces: RevisionStamp = NO_STAMP


class MergedRevision(msgspec.Struct, frozen=True):
    """Names the second revision that a merge replaces. It is stored as the `before` of the merge's only edit."""

    merged: RevisionStamp


class Revision(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Times are milliseconds since 1970. `until_ms`: when it expires, or 0 for never."""

    number: int
    node: str
    at_ms: int
    who: str
    edits: dict[str, SettingEdit]
    until_ms: int = 0

    @property
    def stamp(self) -> RevisionStamp:
        return self.number, self.node, self.at_ms

    @property
    def key(self) -> bytes:
        return msgspec.msgpack.encode(self.stamp)

    @property
    def kept_until(self) -> float:
        return math.inf

    @property
    def expires_at(self) -> float:
        """Unix seconds."""
        return self.until_ms / 1000 if self.until_ms else math.inf

    @property
    def is_merge(self) -> bool:
        """Whether the mesh has derived it from two concurrent revisions. Such a revision is nobody's change."""
        return self.who == MERGE_AUTHOR

    def list_parents(self, key: str) -> list[RevisionStamp]:
        """List the revisions of the key that this one replaces: none, one, or two if it is a merge."""
        edit = self.edits[key]
        parents = [] if edit.replaces == NO_STAMP else [edit.replaces]
        if self.is_merge:
            parents.append(msgspec.json.decode(edit.before, type=MergedRevision).merged)
        return parents

    def merge(self, other: "Revision") -> "Revision":
        return max(self, other, key=msgspec.msgpack.encode)

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not all(0 <= number < MAX_NUMBER for number in (self.number, self.at_ms, self.until_ms)):
            raise BadRoster("a revision of the settings has a number out of bounds")
        if len(msgspec.msgpack.encode(self)) > MAX_REVISION_BYTES:
            raise BadRoster(f"old and new values together have more than {MAX_REVISION_BYTES >> 10} KiB")
        try:
            for key, edit in self.edits.items():
                for text in (edit.value, edit.before):
                    check_json_depth(text)
                    msgspec.json.decode(text)
                self.list_parents(key)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise BadRoster("the value of a setting is not JSON") from None


def find_effective_revisions(ordered: Iterable[Revision], now: float) -> dict[str, Revision]:
    """Return, for each key, the revision that sets or unsets it now."""
    return {key: revision for revision in ordered if now < revision.expires_at for key in revision.edits}
