"""Remembers the parents that incremental runs have read, so that a new one is read from the start of the task. Pure.

All parents share one cursor, but a project that becomes visible today may have rows of last year. Likewise, a parent
that was missing from the list for some runs is read from the cursor at which it left.

A parent is identified by the values that its request takes from it. These may also differ in each run, as a token or
the address of an export does, and reading from the start would then repeat all rows. So an unknown parent counts as new
only if something shows that the values last; see `KnownParents._has_lasting_values`.

If the only parent so far is replaced, only its rows can tell. A *trial* then reads the unknown parent from the start,
and passes nothing on. A row of the earlier parent ends it, and shows that the values are tokens. Without one, the
parent is new. Either way, the run then begins again.

Digests would confirm a guess at a key that the task hides without a secret. So the next run gets only the number of
such parents. Positions keep their digests, because they have the keys themselves anyway.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node.plugin import Record, Since
from plugins.http.known_rows import RowHasher
from plugins.http.options import HttpOptions
from plugins.http.row_samples import RowSample
from plugins.http.selection import TimeFilter

MAX_PARENTS = 20_000
"""Their digests take 160 kB."""
_DIGEST_BYTES = 6
_DIGEST_LENGTH = 8
"""The characters of a digest in Base64."""


class NotedParents(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parents of all runs so far.

    Attributes:
        digests: The concatenated digests of those that the last run has read, in Base64.
        absent: The digests of the others, each group with the cursor up to which its parents were read.
        is_whole: They have been noted since the first run.
        is_list: A single run has had several.
        have_recurred: A run has met a parent of an earlier one.
        is_full: They are too many, so no parent counts as new any more.
        sample: The digests of a `RowSample` of the only parent, until it has recurred.
        are_tokens: A trial has found the same rows under another parent.
        count: The number of parents in the last run, if their key is hidden. There are no digests then.

    """

    digests: str = ""
    is_whole: bool = False
    is_list: bool = False
    have_recurred: bool = False
    is_full: bool = False
    absent: list[tuple[Any, str]] = []
    sample: str = ""
    are_tokens: bool = False
    count: int = 0


class OwnStart(NamedTuple):
    """Where a parent is read from, if not from the cursor. None stands for no bound."""

    value: Any
    inclusive: bool


def list_parent_placeholders(options: HttpOptions) -> list[str]:
    """List the placeholders that identify a parent; `[]` if there is no list of parents.

    A POST with a single result orders a report instead.
    """
    *parents, own = options.endpoints
    if not parents or parents[0].method != "GET":
        return []
    return sorted(name for name in own.placeholders if name.startswith("parent"))


class KnownParents:
    """The parents of one run.

    `noted`: those of the earlier runs; None if they have noted none. `is_hidden`: they may only be counted.
    `is_on_trial`: the pages must not go to the sinks until `end_trial` says so.
    """

    def __init__(
        self, since: Since, options: HttpOptions, hasher: RowHasher, noted: NotedParents | None, *, is_hidden: bool
    ) -> None:
        self._since = since
        self._hasher = hasher
        self._names = list_parent_placeholders(options)
        self._lists_changes = any("since" in parent.placeholders for parent in options.endpoints[:-1])
        self._is_hidden = is_hidden
        self._is_first_list = noted is None or is_hidden or bool(noted.count)
        self._noted = noted or NotedParents(is_whole=since.value in (None, since.start))
        self._absent = {digest: cursor for cursor, text in self._noted.absent for digest in _split_digests(text)}
        self._earlier = _split_digests(self._noted.digests) | self._absent.keys()
        self._have_recurred = self._noted.have_recurred
        self._read_text = ""
        """The digests of the parents that this run has read."""
        self._read = set[str]()
        self._count = len(self._earlier)

        self.is_on_trial = False
        self._has_met_parents = False
        self._is_replaced = False if self._noted.are_tokens else None
        """The result of a trial; None if there was none."""
        self._sample = RowSample(hasher, since.field, options.add_fields)
        self._resumed_sample = ""
        # A sample that has missed the older rows may lead to a wrong verdict, which only a table forgives.
        is_safe = self._noted.is_whole or since.upserts_tables
        can_read_again = all(endpoint.method == "GET" for endpoint in options.endpoints)
        self._may_have_trial = is_safe and can_read_again and not (is_hidden or self._lists_changes)

    def encode_progress(self) -> Any:
        """Return what an attempt that resumes the run passes to `resume`."""
        return [self._read_text, self._have_recurred, self._is_replaced, self._encode_sample()]

    def resume(self, progress: Sequence[Any] = ()) -> None:
        """Continue from the result of `encode_progress`, or without it from the beginning."""
        read, have_recurred, self._is_replaced, self._resumed_sample = progress or ("", False, self._is_replaced, "")
        self._sample.clear()
        self._has_met_parents = bool(read)
        self._read_text = read
        self._read = _split_digests(read)
        self._count = len(self._earlier | self._read)
        self._have_recurred |= have_recurred

    def find_own_starts(self, parents: Sequence[Mapping[str, Any]]) -> list[OwnStart | None]:
        """Tell for each parent of a page where it is read from; None stands for the cursor."""
        digests = list(map(self._hash_parent, parents))
        self._have_recurred |= not self._earlier.isdisjoint(digests)
        are_first = bool(parents) and not self._has_met_parents
        self._has_met_parents |= bool(parents)
        if self._is_first_list or self._noted.is_full:
            return [None] * len(parents)

        if not self._has_lasting_values(len(parents)):
            self.is_on_trial |= are_first and self._needs_sample and bool(self._noted.sample)
            if not self.is_on_trial:
                return [None] * len(parents)
        return list(map(self._find_own_start, digests))

    def end_trial(self, rows: Sequence[Record], *, is_last: bool) -> bool:
        """Take the next page of a trial. Returns whether that has ended, so that the run must begin again."""
        has_known_row = not _split_digests(self._noted.sample).isdisjoint(map(self._sample.hash_row, rows))
        if has_known_row or is_last:
            self._is_replaced = not has_known_row
            self.is_on_trial = False
        return not self.is_on_trial

    @property
    def _needs_sample(self) -> bool:
        """Whether the next parent could be the first to take the place of an only one."""
        are_tokens = self._is_replaced is False
        is_single = len(self._read) <= 1 and not self._noted.is_list
        return self._may_have_trial and is_single and not (self._have_recurred or are_tokens)

    def _encode_sample(self) -> str:
        if not self._needs_sample:
            return ""
        return _join_digests(_split_digests(self._resumed_sample).union(self._sample.list_digests()))

    def _find_own_start(self, digest: str) -> OwnStart | None:
        if digest in self._read:
            return None
        if self._absent.get(digest, self._since.value) != self._since.value:
            return OwnStart(self._absent[digest], self._since.upserts_tables)
        return None if digest in self._earlier else OwnStart(self._since.start, inclusive=True)

    def _has_lasting_values(self, count: int) -> bool:
        # A list of changed parents lacks the old ones. So it may bring one that was read before any was noted.
        if self._lists_changes:
            return self._noted.is_whole or self._since.upserts_tables
        if self._have_recurred or self._is_replaced or not self._earlier:
            return True
        is_list = count > 1 or self._noted.is_list
        return is_list and (self._since.upserts_tables or all(name.endswith(".id") for name in self._names))

    def note_parent(self, values: Mapping[str, Any], rows: Sequence[Record], selection: TimeFilter) -> None:
        """Note the parent of a page that goes to the sinks. A page that only moves the position has none."""
        if self._names[0] not in values or self.is_full:
            return
        digest = self._hash_parent(values)
        if digest not in self._read:
            self._read.add(digest)
            self._read_text += digest
            self._count += digest not in self._earlier
        if self._needs_sample:
            self._sample.add_rows(rows, selection)

    def count_unread_parents(self) -> int:
        """Count the parents that a list has gained while they were only counted. Call it after the last page."""
        if not self._noted.count or self._since.value in (None, self._since.start):
            return 0
        return max(0, len(self._read) - self._noted.count)

    @property
    def is_full(self) -> bool:
        return self._noted.is_full or self._count > MAX_PARENTS

    def encode_notes(self) -> Any:
        """Return the `NotedParents` for the next run as JSON."""
        if self.is_full:
            return msgspec.to_builtins(NotedParents(is_full=True))
        noted = self._noted
        if self._is_hidden:
            count = len(self._read) or noted.count  # a run may have had no time left to ask for
            return msgspec.to_builtins(NotedParents(count=count)) if count and not self._lists_changes else None

        present = self._read
        absent = []
        if self._lists_changes:  # a parent that is missing from such a list has no new rows
            present = self._read | self._earlier
        else:
            groups = [*noted.absent, (self._since.value, noted.digests)]
            rests = ((cursor, _split_digests(text) - present) for cursor, text in groups)
            absent = [(cursor, _join_digests(rest)) for cursor, rest in rests if rest]

        is_list = noted.is_list or len(self._read - self._earlier) > 1
        sample = self._encode_sample() or (noted.sample if self._needs_sample else "")
        notes = NotedParents(
            _join_digests(present),
            noted.is_whole,
            is_list,
            self._have_recurred,
            absent=absent,
            sample=sample,
            are_tokens=self._is_replaced is False,
        )
        return msgspec.to_builtins(notes)

    def _hash_parent(self, values: Mapping[str, Any]) -> str:
        key = [str(values[name]) for name in self._names]
        return base64.b64encode(self._hasher.hash_value(key, _DIGEST_BYTES)).decode()


def _join_digests(digests: set[str]) -> str:
    return "".join(sorted(digests))


def _split_digests(text: str) -> set[str]:
    return {text[start : start + _DIGEST_LENGTH] for start in range(0, len(text), _DIGEST_LENGTH)}
