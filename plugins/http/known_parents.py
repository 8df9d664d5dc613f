"""Remembers the parents that incremental runs have read, so that a new one is read from the start of the task. Pure.

All parents share one cursor, but a project that becomes visible today may have rows of last year.

A parent is identified by the values that its request takes from it. These may also differ in each run, as a token or
the address of an export does, and reading from the start would then repeat all rows. So an unknown parent counts as new
only if something shows that the values last; see `KnownParents._has_lasting_values`.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from collect_node.plugin import Since
from plugins.http.known_rows import RowHasher
from plugins.http.options import HttpOptions

MAX_PARENTS = 20_000
"""Their digests take 160 kB."""
_DIGEST_BYTES = 6
_DIGEST_LENGTH = 8
"""The characters of a digest in Base64."""


class NotedParents(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parents of all runs so far.

    Attributes:
        digests: Their concatenated digests, in Base64.
        is_whole: They have been noted since the first run.
        is_list: A single run has had several.
        have_recurred: A run has met a parent of an earlier one.
        is_full: They are too many, so no parent counts as new any more.

    """

    digests: str = ""
    is_whole: bool = False
    is_list: bool = False
    have_recurred: bool = False
    is_full: bool = False


def list_parent_placeholders(options: HttpOptions) -> list[str]:
    """List the placeholders that identify a parent; `[]` if there is no list of parents.

    A POST with a single result orders a report instead.
    """
    *parents, own = options.endpoints
    if not parents or parents[0].method != "GET":
        return []
    return sorted(name for name in own.placeholders if name.startswith("parent"))


class KnownParents:
    """The parents of one run. `noted`: those of the earlier runs; None if they have noted none."""

    def __init__(self, since: Since, options: HttpOptions, hasher: RowHasher, noted: NotedParents | None) -> None:
        self._since = since
        self._hasher = hasher
        self._names = list_parent_placeholders(options)
        self._lists_changes = any("since" in parent.placeholders for parent in options.endpoints[:-1])
        self._is_first_list = noted is None
        self._noted = noted or NotedParents(is_whole=since.value in (None, since.start))
        self._earlier = _split_digests(self._noted.digests)
        self._have_recurred = self._noted.have_recurred
        self._added_text = ""
        """The digests of the parents that this run has read for the first time."""
        self._added = set[str]()

    def encode_progress(self) -> Any:
        """Return what an attempt that resumes the run passes to `resume`."""
        return [self._added_text, self._have_recurred]

    def resume(self, added: str = "", have_recurred: bool = False) -> None:  # noqa: FBT001, FBT002 -- from JSON
        """Continue from the result of `encode_progress`, or without it from the beginning."""
        self._added_text = added
        self._added = _split_digests(added)
        self._have_recurred |= have_recurred

    def find_new_parents(self, parents: Sequence[Mapping[str, Any]]) -> list[bool]:
        """Tell for each parent of a page whether it must be read from the start of the task."""
        digests = list(map(self._hash_parent, parents))
        self._have_recurred |= not self._earlier.isdisjoint(digests)
        if self._is_first_list or self._noted.is_full or not self._has_lasting_values(len(parents)):
            return [False] * len(parents)
        return [digest not in self._earlier and digest not in self._added for digest in digests]

    def _has_lasting_values(self, count: int) -> bool:
        # A list of changed parents lacks the old ones. So it may bring one that was read before any was noted.
        if self._lists_changes:
            return self._noted.is_whole or self._since.upserts_tables
        if self._have_recurred or not self._earlier:
            return True
        is_list = count > 1 or self._noted.is_list
        return is_list and (self._since.upserts_tables or all(name.endswith(".id") for name in self._names))

    def note_parent(self, values: Mapping[str, Any]) -> None:
        """Note the parent of a page that goes to the sinks. A page that only moves the position has none."""
        if self._names[0] not in values or self.is_full:
            return
        digest = self._hash_parent(values)
        if digest not in self._earlier and digest not in self._added:
            self._added.add(digest)
            self._added_text += digest

    @property
    def is_full(self) -> bool:
        return self._noted.is_full or len(self._earlier) + len(self._added) > MAX_PARENTS

    def encode_notes(self) -> Any:
        """Return the `NotedParents` for the next run as JSON."""
        if self.is_full:
            return msgspec.to_builtins(NotedParents(is_full=True))
        digests = self._noted.digests + self._added_text
        is_list = self._noted.is_list or len(self._added) > 1
        return msgspec.to_builtins(NotedParents(digests, self._noted.is_whole, is_list, self._have_recurred))

    def _hash_parent(self, values: Mapping[str, Any]) -> str:
        key = [str(values[name]) for name in self._names]
        return base64.b64encode(self._hasher.hash_value(key, _DIGEST_BYTES)).decode()


def _split_digests(text: str) -> set[str]:
    return {text[start : start + _DIGEST_LENGTH] for start in range(0, len(text), _DIGEST_LENGTH)}
