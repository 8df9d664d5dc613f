"""The settings of the mesh, as a set of revisions in the shared records.

A revision is one request: it sets or unsets some keys, and never changes afterwards. So a node has all changes of a
request, or none. Its number is one above the highest that its node knew. For each key, the highest revision wins. A
temporary revision applies until it expires; then the previous one applies again, without any message.

Both sides of a network partition may change the same key. A revision names the one that it replaced, so every node can
detect that a concurrent change was overridden.

The newest `MAX_HISTORY` revisions are kept, and every older one that may still apply. New revisions never make an old
one apply again, so all members drop the same ones.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from collect_node.plugin.nesting import check_json_depth
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

MAX_HISTORY = 100
MAX_REVISION_BYTES = 40 * 1024
"""The largest size of a revision. It must fit into one message."""
MAX_NUMBER = 1 << 47
UNSET = b"null"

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

    def merge(self, other: "Revision") -> "Revision":
        return max(self, other, key=msgspec.msgpack.encode)

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not all(0 <= number < MAX_NUMBER for number in (self.number, self.at_ms, self.until_ms)):
            raise BadRoster("a revision of the settings has a number out of bounds")
        if len(msgspec.msgpack.encode(self)) > MAX_REVISION_BYTES:
            raise BadRoster(f"old and new values together have more than {MAX_REVISION_BYTES >> 10} KiB")
        try:
            for edit in self.edits.values():
                for text in (edit.value, edit.before):
                    check_json_depth(text)
                    msgspec.json.decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise BadRoster("the value of a setting is not JSON") from None


class SettingConflict(NamedTuple):
    """Two revisions gave a key different values, and did not know of each other."""

    key: str
    lost: Revision
    won: Revision


class Revisions(SharedRecords[Revision]):
    """The history of the mesh's settings. `ordered`: all revisions, the oldest first. A change replaces the list."""

    name = "settings"
    label = "settings"
    file = "settings"
    record_type = Revision
    backed_up = True
    max_records = MAX_NUMBER
    ordered: Sequence[Revision] = ()

    def merge_records(self, records: Iterable[Revision], now: float) -> list[Revision]:
        changed = super().merge_records(records, now)
        newest_first = sorted(self._records.values(), key=lambda revision: revision.stamp, reverse=True)
        needed = list(_select_retained_revisions(newest_first, now))
        self._records = {revision.key: revision for revision in needed}
        self.ordered = needed[::-1]
        return [revision for revision in changed if revision.key in self._records]

    def draft_revision(
        self, values: Mapping[str, bytes], *, node: str, who: str, now: float, lasts: float | None = None
    ) -> Revision:
        """Build the next revision. It leaves out keys that already have their value permanently."""
        ordered = self.ordered
        edits = {}
        current = find_effective_revisions(ordered, now)
        last = {key: revision.stamp for revision in ordered for key in revision.edits}
        for key, value in sorted(values.items()):
            known = current.get(key)
            before = known.edits[key].value if known else UNSET
            if value != before or (known and known.until_ms):
                edits[key] = SettingEdit(value, before, last.get(key, NO_STAMP))

        return Revision(
            number=ordered[-1].number + 1 if ordered else 1,
            node=node,
            at_ms=int(now * 1000),
            who=who,
            edits=edits,
            until_ms=int((now + lasts) * 1000) if lasts else 0,
        )


def find_effective_revisions(ordered: Iterable[Revision], now: float) -> dict[str, Revision]:
    """Return, for each key, the revision that sets or unsets it now."""
    return {key: revision for revision in ordered if now < revision.expires_at for key in revision.edits}


def find_revision_conflicts(revisions: Iterable[Revision]) -> Iterator[SettingConflict]:
    last: dict[str, Revision] = {}
    for revision in revisions:
        for key, edit in revision.edits.items():
            before = last.get(key)
            if before and edit.replaces < before.stamp and edit.value != before.edits[key].value:
                yield SettingConflict(key, before, revision)
            last[key] = revision


def _select_retained_revisions(newest_first: Sequence[Revision], now: float) -> Iterator[Revision]:
    """Yield the history, plus the older revisions that provide its initial values."""
    yield from newest_first[:MAX_HISTORY]
    settled: set[str] = set()
    for revision in newest_first[MAX_HISTORY:]:
        if now < revision.expires_at and not settled.issuperset(revision.edits):
            yield revision
        if not revision.until_ms:
            settled.update(revision.edits)
