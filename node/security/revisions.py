"""The settings of the mesh, as a set of revisions in the commons.

A revision is one request: it sets or unsets some keys, and never changes afterwards. So a node has all changes of a
request, or none. Its number is one above the highest that its node knew. For each key, the highest revision wins. A
temporary revision applies until it expires; then the previous one applies again, without any message.

Both sides of a network partition may change the same key. A revision names the one that it replaced, so every node can
detect that a concurrent change was overridden.

The newest `HISTORY` revisions are kept, and every older one that may still apply. New revisions never make an old one
apply again, so all members drop the same ones.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from node.security.roster import BadRoster
from node.security.shared_records import Commons

HISTORY = 100
MAX_BYTES = 40 * 1024
"""The largest size of a revision. It must fit into one message."""
MAX_NUMBER = 1 << 47
UNSET = b"null"

Stamp = tuple[int, str, int]
"""Number, node and time of a revision. The time only tells apart the revisions of a node that lost its disk."""
NO_STAMP: Stamp = (0, "", 0)


class Edit(msgspec.Struct, frozen=True, array_like=True):
    """`value`, `before`: JSON. `replaces`: the highest revision of this key that the node knew."""

    value: bytes
    before: bytes = UNSET
    replaces: Stamp = NO_STAMP


class Revision(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Times are milliseconds since 1970. `until_ms`: when it expires, or 0 for never."""

    number: int
    node: str
    at_ms: int
    who: str
    edits: dict[str, Edit]
    until_ms: int = 0

    @property
    def stamp(self) -> Stamp:
        return self.number, self.node, self.at_ms

    @property
    def key(self) -> bytes:
        return msgspec.msgpack.encode(self.stamp)

    @property
    def kept_until(self) -> float:
        return math.inf

    @property
    def ends(self) -> float:
        """Unix seconds."""
        return self.until_ms / 1000 if self.until_ms else math.inf

    def joined(self, other: "Revision") -> "Revision":
        return max(self, other, key=msgspec.msgpack.encode)

    def check(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not all(0 <= number < MAX_NUMBER for number in (self.number, self.at_ms, self.until_ms)):
            raise BadRoster("a revision of the settings has a number out of bounds")
        if len(msgspec.msgpack.encode(self)) > MAX_BYTES:
            raise BadRoster(f"old and new values together have more than {MAX_BYTES >> 10} KiB")
        try:
            for edit in self.edits.values():
                msgspec.json.decode(edit.value)
                msgspec.json.decode(edit.before)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise BadRoster("the value of a setting is not JSON") from None


class Conflict(NamedTuple):
    """Two revisions gave a key different values, and did not know of each other."""

    key: str
    lost: Revision
    won: Revision


class Revisions(Commons[Revision]):
    """`ordered`: all revisions, the oldest first. A change replaces the list."""

    name, about = "settings", "settings"
    file = "settings"
    kind = Revision
    backed_up = True
    most = MAX_NUMBER
    ordered: Sequence[Revision] = ()

    def join(self, records: Iterable[Revision], now: float) -> list[Revision]:
        changed = super().join(records, now)
        needed = list(_needed(sorted(self._held.values(), key=lambda each: each.stamp, reverse=True), now))
        self._held = {revision.key: revision for revision in needed}
        self.ordered = needed[::-1]
        return [revision for revision in changed if revision.key in self._held]

    def draft(
        self, values: Mapping[str, bytes], *, node: str, who: str, now: float, lasts: float | None = None
    ) -> Revision:
        """The next revision. It leaves out keys that already have their value permanently."""
        ordered, edits = self.ordered, {}
        current = counting(ordered, now)
        last = {key: revision.stamp for revision in ordered for key in revision.edits}
        for key, value in sorted(values.items()):
            known = current.get(key)
            before = known.edits[key].value if known else UNSET
            if value != before or (known and known.until_ms):
                edits[key] = Edit(value, before, last.get(key, NO_STAMP))
        return Revision(
            number=ordered[-1].number + 1 if ordered else 1,
            node=node,
            at_ms=int(now * 1000),
            who=who,
            edits=edits,
            until_ms=int((now + lasts) * 1000) if lasts else 0,
        )


def counting(ordered: Iterable[Revision], now: float) -> dict[str, Revision]:
    """Key -> the revision that sets or unsets it now."""
    return {key: revision for revision in ordered if now < revision.ends for key in revision.edits}


def conflicts(ordered: Iterable[Revision]) -> Iterator[Conflict]:
    last: dict[str, Revision] = {}
    for revision in ordered:
        for key, edit in revision.edits.items():
            before = last.get(key)
            if before and edit.replaces < before.stamp and edit.value != before.edits[key].value:
                yield Conflict(key, before, revision)
            last[key] = revision


def _needed(newest_first: Sequence[Revision], now: float) -> Iterator[Revision]:
    """The history, plus the older revisions that provide its initial values."""
    yield from newest_first[:HISTORY]
    settled: set[str] = set()
    for revision in newest_first[HISTORY:]:
        if now < revision.ends and not settled.issuperset(revision.edits):
            yield revision
        if not revision.until_ms:
            settled.update(revision.edits)
