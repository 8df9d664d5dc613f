"""Holds the revisions of the mesh's settings, and merges those that were made without knowledge of each other.

The revisions of one key form a graph, as the commits of a version control system do: each names the one that it has
replaced. A revision that no other replaces is a *head*. After a network partition, a key may have several heads.

For most keys the highest head wins, and the others are conflicts. That would bring back a right which the losing side
has withdrawn, so the keys in `MERGE_RULES` are merged part by part:

- A *part* is a field of the value, or one item in a list of rights. The last change of each part decides.
- A deletion begins a new *generation* of the key, and voids all changes of earlier generations. This is the causal
  length of Yu and Rostad, "A low-cost set CRDT based on causal lengths" (2020).

Invariant: a merged value has a right only if the last revision that granted or withdrew it has granted it.

The result is stored as a revision that replaces both heads. All nodes derive the same one.
Unlike a revision that merely follows the winner, it names both heads. So a node that knows only a part
of the history never merges them a second time, with another result.

The newest `MAX_HISTORY` revisions are kept, and every older one that may still apply. New revisions never make an old
one apply again, so all members drop the same ones.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node.grouping import group_by, group_pairs
from collect_node.schema.access import GRANTS
from node.security.revisions import (
    MAX_NUMBER,
    MAX_REVISION_BYTES,
    MERGE_AUTHOR,
    NO_STAMP,
    UNSET,
    MergedRevision,
    Revision,
    RevisionStamp,
    SettingEdit,
    find_effective_revisions,
)
from node.security.shared_records import SharedRecords

MAX_HISTORY = 100
MAX_MERGED_HISTORY = 200
"""Revisions that are kept of each key with a `MergeRule`. Both sides of a partition together may make so many."""
CONFLICT_MEMORY = 30 * 86_400
"""Seconds for which a conflict is remembered although the revision that lost is no longer kept."""

_encode = msgspec.json.Encoder(order="deterministic").encode


class Part(NamedTuple):
    """A field of a value. In a list of rights, each item is a part of its own, and `right` is that item as JSON."""

    field: str
    right: bytes = b""


Parts = dict[Part, Any]


class MergeRule(NamedTuple):
    """How two values of a key are merged.

    Attributes:
        rights: The fields that are lists of rights.
        only_withdrawals: The fields depend on each other, so one side's value is kept. It only loses the rights that
            the other side has withdrawn, and is unset if none is left.

    """

    rights: tuple[str, ...]
    only_withdrawals: bool = False


MERGE_RULES = {"tenants.": MergeRule(GRANTS), "access.oidc": MergeRule(("rules",), only_withdrawals=True)}
"""By the beginning of the key. The history is loaded before any setting is declared, so the rules cannot be there."""


class SettingConflict(NamedTuple):
    """A change of a key that has lost against a concurrent one. `fields`: empty if its whole value has lost."""

    key: str
    lost: Revision
    won: Revision
    fields: tuple[str, ...] = ()


def find_merge_rule(key: str) -> MergeRule | None:
    return next((rule for start, rule in MERGE_RULES.items() if key.startswith(start)), None)


class Revisions(SharedRecords[Revision]):
    """The history of the mesh's settings. A change replaces both of the following lists.

    Attributes:
        ordered: All revisions, the oldest first.
        conflicts: The changes that have lost, each as this node first found it.

    """

    name = "settings"
    label = "settings"
    file = "settings"
    record_type = Revision
    backed_up = True
    max_records = MAX_NUMBER
    ordered: Sequence[Revision] = ()
    conflicts: Sequence[SettingConflict] = ()

    def merge_records(self, records: Iterable[Revision], now: float) -> list[Revision]:
        known_keys = {key for revision in self.ordered for key in revision.edits}
        changed = super().merge_records(records, now)

        # Merge before old revisions are dropped, because the one that has lost may be among them.
        revisions = dict(self._records)
        by_key = group_pairs((key, revision) for revision in revisions.values() for key in revision.edits)
        conflicts: list[SettingConflict] = []
        for key in sorted({key for revision in changed for key in revision.edits}):
            history = KeyHistory(key, by_key[key])
            merges = history.merge_heads(is_decided=key not in known_keys)
            revisions |= {merge.key: merge for merge in merges}
            conflicts += history.find_conflicts(now)

        newest_first = sorted(revisions.values(), key=lambda revision: revision.stamp, reverse=True)
        needed = list(_select_retained_revisions(newest_first, now))
        self._records = {revision.key: revision for revision in needed}
        self._remember_conflicts(conflicts, now)
        self.ordered = needed[::-1]
        return [revision for revision in changed if revision.key in self._records]

    def _remember_conflicts(self, conflicts: Iterable[SettingConflict], now: float) -> None:
        known = {(conflict.key, conflict.lost.stamp) for conflict in self.conflicts}
        new = {(conflict.key, conflict.lost.stamp): conflict for conflict in conflicts}
        if new.keys() <= known:
            return
        earlier = [
            conflict
            for conflict in self.conflicts
            if conflict.lost.key in self._records or now < conflict.lost.at_ms / 1000 + CONFLICT_MEMORY
        ]
        self.conflicts = [*earlier, *(conflict for name, conflict in new.items() if name not in known)]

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


def _select_retained_revisions(newest_first: Sequence[Revision], now: float) -> Iterator[Revision]:
    """Yield the history, the older revisions that provide its initial values, and those that a merge may need."""
    settled: set[str] = set()
    counts = Counter[str]()
    for position, revision in enumerate(newest_first):
        merged_keys = list(filter(find_merge_rule, revision.edits))
        counts.update(merged_keys)
        if position < MAX_HISTORY:
            yield revision
            continue

        may_apply = now < revision.expires_at and not settled.issuperset(revision.edits)
        if may_apply or any(counts[key] <= MAX_MERGED_HISTORY for key in merged_keys):
            yield revision
        if not revision.until_ms:
            settled.update(revision.edits)


class KeyHistory:
    """The graph of the revisions of one key. A revision that is named in it may be missing: dropped, or on its way."""

    def __init__(self, key: str, revisions: Iterable[Revision]) -> None:
        self._key = key
        self._rule = find_merge_rule(key)
        self._revisions: dict[RevisionStamp, Revision] = {}
        """The oldest first, so each revision follows those that it replaces."""
        self._generations: dict[RevisionStamp, int] = {}
        for revision in sorted(revisions, key=lambda revision: revision.stamp):
            self._add_revision(revision)

    def _add_revision(self, revision: Revision) -> None:
        inherited = max((self._generations.get(parent, 0) for parent in self._list_parents(revision)), default=0)
        self._generations[revision.stamp] = inherited + 1 if self._is_deletion(revision) else inherited
        self._revisions[revision.stamp] = revision

    # ---- the graph

    def _list_parents(self, revision: Revision) -> list[RevisionStamp]:
        return [parent for parent in revision.list_parents(self._key) if parent < revision.stamp]

    def _list_heads(self) -> list[Revision]:
        """List the revisions that no other replaces, the highest first."""
        replaced = {parent for revision in self._revisions.values() for parent in self._list_parents(revision)}
        return [revision for stamp, revision in reversed(self._revisions.items()) if stamp not in replaced]

    def _collect_ancestors(self, head: Revision) -> set[RevisionStamp]:
        """Return the stamps of a revision and of all that it replaces, directly or not."""
        stamps = {head.stamp}
        for stamp, revision in reversed(self._revisions.items()):
            if stamp in stamps:
                stamps.update(self._list_parents(revision))
        return stamps

    def _split_sides(self, first: Revision, second: Revision) -> tuple[list[Revision], list[Revision]] | None:
        """List for each head the users' revisions that the other lacks, the oldest first. None if some are missing."""
        own = self._collect_ancestors(first)
        others = self._collect_ancestors(second)
        if not (own ^ others) <= self._revisions.keys():
            return None
        return self._list_changes(own - others), self._list_changes(others - own)

    def _list_changes(self, stamps: set[RevisionStamp]) -> list[Revision]:
        return [revision for stamp, revision in self._revisions.items() if stamp in stamps and not revision.is_merge]

    # ---- values

    def _is_deletion(self, revision: Revision) -> bool:
        return revision.edits[self._key].value == UNSET and not (revision.is_merge or revision.until_ms)

    def _find_permanent_value(self, revision: Revision) -> bytes:
        """Return the value of a revision, or the one that applies again when it expires."""
        return self._find_previous_value(revision) if revision.until_ms else revision.edits[self._key].value

    def _find_previous_value(self, revision: Revision) -> bytes:
        """Return the permanent value that a user's revision has replaced."""
        while True:
            edit = revision.edits[self._key]
            parent = self._revisions.get(edit.replaces) if edit.replaces < revision.stamp else None
            if parent is None:
                return edit.before
            if not parent.until_ms:
                return parent.edits[self._key].value
            revision = parent

    def _split_value(self, text: bytes) -> Parts:
        assert self._rule is not None
        value = msgspec.json.decode(text)
        if not isinstance(value, dict):
            return {}

        parts: Parts = {}
        for field, content in _drop_nulls(value).items():
            if field in self._rule.rights and isinstance(content, list):
                parts |= {Part(field, _encode(right)): right for right in map(_drop_nulls, content)}
            else:
                parts[Part(field)] = content
        return parts

    def _find_last_changes(self, revisions: Iterable[Revision]) -> dict[Part, tuple[Revision, Any]]:
        """Return for each part the last of these revisions that changes it, and its new value or None."""
        changes: dict[Part, tuple[Revision, Any]] = {}
        for revision in sorted(revisions, key=lambda revision: revision.stamp):
            if revision.until_ms or self._is_deletion(revision):
                continue
            before = self._split_value(self._find_previous_value(revision))
            after = self._split_value(revision.edits[self._key].value)
            for part in before | after:
                if before.get(part) != after.get(part):
                    changes[part] = revision, after.get(part)
        return changes

    # ---- merging

    def merge_heads(self, *, is_decided: bool) -> list[Revision]:
        """Merge the heads of a key that has a rule, as far as their histories are complete. Returns the new revisions.

        Args:
            is_decided: The whole history has arrived at once, as from the disk. Its heads were then stored
                unmerged, and the highest has been in force, perhaps for months. The value stays as it is, because a
                restart must not carry out an old grant or deletion.

        """
        if self._rule is None:
            return []

        top, *others = self._list_heads()
        merges = []
        for head in others:
            sides = self._split_sides(top, head)
            if sides is None or not sides[1]:
                continue
            if is_decided:
                merge = self._build_confirmation(top, head)
            else:
                merge = self._build_merge(top, head, self._merge_values(top, head, *sides))
            if len(msgspec.msgpack.encode(merge)) <= MAX_REVISION_BYTES:
                self._add_revision(merge)
                merges.append(merge)
                top = merge
        return merges

    def _build_merge(self, top: Revision, other: Revision, value: bytes) -> Revision:
        """Build the revision that replaces two heads. Nodes that merge other heads give theirs another stamp."""
        edit = SettingEdit(value, _encode(MergedRevision(other.stamp)), top.stamp)
        digest = hashlib.blake2b(msgspec.msgpack.encode((self._key, edit)), digest_size=6).hexdigest()
        at_ms = max(top.at_ms, other.at_ms)
        return Revision(
            number=top.number + 1, node=f"merge-{digest}", at_ms=at_ms, who=MERGE_AUTHOR, edits={self._key: edit}
        )

    def _build_confirmation(self, top: Revision, other: Revision) -> Revision:
        """Build a merge that keeps the value. It is barely above `top`, so that a real merge of both heads beats it."""
        merge = self._build_merge(top, other, self._find_permanent_value(top))
        return msgspec.structs.replace(merge, number=top.number, node=f"{top.node} {merge.node}")

    def _merge_values(self, top: Revision, other: Revision, own: list[Revision], others: list[Revision]) -> bytes:
        """Return the value of two heads together. `own`, `others`: the result of `_split_sides`."""
        assert self._rule is not None
        generation = max(self._generations[top.stamp], self._generations[other.stamp])
        current = [head for head in (top, other) if self._generations[head.stamp] == generation]
        if len(current) == 1:
            return self._find_permanent_value(current[0])

        # The head with the last change is the starting point. A deletion has no parts that could be kept.
        valid = [revision for revision in (*own, *others) if self._generations[revision.stamp] == generation]
        edits = [revision for revision in valid if not (revision.until_ms or self._is_deletion(revision))]
        last = max(edits, key=lambda revision: revision.stamp, default=None)
        winner, loser = (other, top) if last in others else (top, other)
        if self._find_permanent_value(winner) == UNSET:
            return UNSET

        parts = self._split_value(self._find_permanent_value(winner))
        rival = self._split_value(self._find_permanent_value(loser))
        for part, (_, value) in self._find_last_changes(valid).items():
            is_withdrawal = bool(part.right) and value is None
            if parts.get(part) != rival.get(part) and (is_withdrawal or not self._rule.only_withdrawals):
                parts[part] = value

        merged = _join_parts(parts)
        if self._rule.only_withdrawals and merged.keys().isdisjoint(self._rule.rights):
            return UNSET
        return _encode(merged)

    # ---- conflicts

    def find_conflicts(self, now: float) -> Iterator[SettingConflict]:
        """Yield the changes that have lost. Changes that were made one after another, or are equal, have not."""
        if self._rule is None:
            top, *others = self._list_heads()
            for head in others:
                yield from self._compare_heads(top, head, now)
            return

        for merge in self._revisions.values():
            parents = [self._revisions[stamp] for stamp in self._list_parents(merge) if stamp in self._revisions]
            sides = self._split_sides(*parents) if len(parents) == 2 else None
            if sides is not None and all(sides):
                first, second = sides
                yield from self._find_lost_parts(merge, first, second, now)
                yield from self._find_lost_parts(merge, second, first, now)

    def _compare_heads(self, top: Revision, head: Revision, now: float) -> Iterator[SettingConflict]:
        winners = self._collect_ancestors(top)
        losers = self._collect_ancestors(head)
        # A revision that is missing may have replaced `head`, unless it is older.
        if any(stamp > head.stamp for stamp in winners - self._revisions.keys()):
            return

        won = [revision for revision in self._list_changes(winners - losers) if now < revision.expires_at]
        lost = [revision for revision in self._list_changes(losers - winners) if now < revision.expires_at]
        if not (won and lost) or won[-1].stamp < lost[-1].stamp:  # the higher revision was temporary, and has expired
            return
        if all(revision.edits[self._key].value != lost[-1].edits[self._key].value for revision in won):
            yield SettingConflict(self._key, lost[-1], won[-1])

    def _find_lost_parts(
        self, merge: Revision, own: list[Revision], others: list[Revision], now: float
    ) -> Iterator[SettingConflict]:
        """Yield the changes of the side `own` that a merge lacks."""
        if own[-1].until_ms and now < own[-1].expires_at:  # a merge is permanent, so it ends a temporary value
            yield SettingConflict(self._key, own[-1], others[-1])

        # What a side has changed before its own deletion, it has given up itself.
        last_deletion = max((revision.stamp for revision in own if self._is_deletion(revision)), default=NO_STAMP)
        changes = self._find_last_changes(revision for revision in own if revision.stamp > last_deletion)
        result = self._split_value(merge.edits[self._key].value)
        lost = [part for part, (_, value) in changes.items() if value != result.get(part)]

        rivals = self._find_last_changes(others)
        deletions = list(filter(self._is_deletion, others))
        for stamp, parts in group_by(lost, lambda part: changes[part][0].stamp).items():
            if deletions and self._generations[stamp] < self._generations[merge.stamp]:
                won = deletions[-1]
            else:
                won = next((rivals[part][0] for part in parts if part in rivals), others[-1])
            yield SettingConflict(self._key, self._revisions[stamp], won, tuple(sorted({part.field for part in parts})))


def _drop_nulls(value: Any) -> Any:
    """Remove the fields that are null. They mean the same as absent ones, and only some writers store them."""
    return {name: inner for name, inner in value.items() if inner is not None} if isinstance(value, dict) else value


def _join_parts(parts: Parts) -> dict[str, Any]:
    value: dict[str, Any] = {}
    for (field, right), content in parts.items():
        if content is not None and right:
            value.setdefault(field, []).append(content)
        elif content is not None:
            value[field] = content
    return value
