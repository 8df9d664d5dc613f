"""Takes records out of the parts of a sink. This is the only change that a commit record ever gets.

The record changes first, then the part. After a crash in between, the part still holds the records, so repeating the
erasure finishes the work. The positions stay, so no run collects the records again.
"""

from collections.abc import Callable

from msgspec.structs import replace

from collect_node.plugin import Erasure, Retryable
from plugins.files.stores.store import Store
from plugins.files.writing.commits import Chain, Commit, PartFile, chains_of, runs
from plugins.files.writing.parts import Part

Sift = Callable[[str, Part | None], int]
"""Counts the records of a file that are to be erased. If it gets a part, it writes all other records there."""


def erase_in(store: Store, chain: Chain, sift: Sift, *, plan: bool) -> int:
    """Returns the number of records."""
    total = 0
    for first in chain.read():
        commit = first
        for part in first.parts:
            # A publish may rename the part between two checks. The user may have removed it.
            name = next(filter(store.has, (part.file, part.temp, part.file)), "")
            found = sift(name, None) if name else 0
            total += found
            if found and not plan:
                commit = _rewritten(store, chain, commit, part, name, sift)
        if not plan and (empty := [part for part in commit.parts if not part.records]):
            store.remove([name for part in empty for name in (part.file, part.temp)])
            chain.change(replace(commit, parts=[part for part in commit.parts if part.records]))
    return total


def has_remains(store: Store, erasure: Erasure) -> bool:
    """Tell whether a commit record has one of the values as a position or a cursor. The manifest repeats positions."""
    store.look()
    commits = (
        commit for run in runs(store) for chain in chains_of(store, run.run) for commit in chain.read()
    )
    return any(
        erasure.occurs_in_checkpoint(commit.to, commit.high)
        for commit in commits
        if commit.task == erasure.task
    )


def _rewritten(store: Store, chain: Chain, commit: Commit, part: PartFile, name: str, sift: Sift) -> Commit:
    rest = Part(store, part.file)
    try:
        rest.write(b"")  # creates the file, even if nothing is left
        sift(name, rest)
        new = replace(rest.finish(), temp=part.temp)
        parts = [new if one is part else one for one in commit.parts]
        commit = replace(commit, parts=parts, erased=commit.erased + part.records - new.records)
        chain.change(commit)
        if not store.move(rest.temp, name):
            raise Retryable("a run was published meanwhile; repeat the erasure", code="conflict")
    except BaseException:
        rest.discard()
        raise
    if not chain.read():  # a newer run has replaced this one meanwhile
        store.remove([name])
    return commit
