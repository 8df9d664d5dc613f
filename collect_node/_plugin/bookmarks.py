"""Keeps the cursors of a job in its sink, so that the job can continue on a host that has no state.

A sink that `keeps_bookmarks` stores one text for each task and destination, and returns it in its `SinkHistory`. In the
atomic step that publishes a run, it replaces that text by the result of `advance_bookmarks`. The text holds one
`Bookmark` for each source.

Invariant: of two runs that continue the same bookmark, only one is published.
"""

import msgspec

from collect_node._plugin.data import Bookmark, Erasure, RunSummary
from collect_node._plugin.errors import Permanent

CURSOR_MOVED = "cursor-moved"
LAST_RESULT_KEY = "last-result"
"""The entry of `Source.source_state` that describes the result of a full run. Its bookmark keeps no other entry."""
RESTORED_HINT = "restored"
"""Key in the hints that is set if a run has stopped at a restored source, and none has been published since."""
LAST_RESULTS_HINT = "last_results"
"""The hint with which `collect copy` describes the results that it replaces: stream -> (time, that entry or None)."""


def decode_bookmarks(text: str) -> dict[str, Bookmark]:
    """Return the bookmarks by their source. A damaged text has none."""
    try:
        return {bookmark.source: bookmark for bookmark in msgspec.json.decode(text or "[]", type=list[Bookmark])}
    except msgspec.DecodeError:
        return {}


def advance_bookmarks(text: str, run: RunSummary) -> str:
    """Return the text that a sink stores once the run is published. The bookmarks of replaced rows are left out.

    Raises:
        Permanent: With the code "cursor-moved", if another run has continued the bookmark. Publish nothing then.

    """
    replaces_all_rows = run.replaces and not run.key  # with a key, it upserts
    stored = {} if replaces_all_rows else decode_bookmarks(text)
    kept = {source: bookmark for source, bookmark in stored.items() if bookmark.generation >= run.generation}
    if run.bookmark is not None:
        kept = _add_bookmark(kept, run.bookmark)
    return msgspec.json.encode(list(kept.values())).decode() if kept else ""


def _add_bookmark(stored: dict[str, Bookmark], new: Bookmark) -> dict[str, Bookmark]:
    """Return the bookmarks by source, with the new one and without those that it voids. Raises Permanent."""
    if new.after is None:
        # A full run deletes the bookmarks of other full runs: a job with another query every day would let them grow
        # without end.
        stored = {
            source: old for source, old in stored.items() if old.after is not None and old.run not in new.lost_runs
        }
    elif new.source in stored and stored[new.source].run not in (new.after, new.run):
        # The stored bookmark must be the one that the run has continued, or its own if it is published again.
        raise Permanent("another call of this job has moved the cursor; run it again", code=CURSOR_MOVED)

    new = _sum_rejected_rows(stored.get(new.source), new)
    kept = {source: old for source, old in stored.items() if not _is_overwritten(old, new)}
    kept[new.source] = new
    return kept


def _sum_rejected_rows(old: Bookmark | None, new: Bookmark) -> Bookmark:
    if old is None or not old.rejected:
        count = new.rejected
    elif old.run == new.run:  # the run is published again
        count = old.rejected
    elif new.adds_rejected:
        count = old.rejected + (new.rejected or 0)
    else:
        count = new.rejected
    return msgspec.structs.replace(new, rejected=count, adds_rejected=False)


def _is_overwritten(old: Bookmark, new: Bookmark) -> bool:
    """Check whether the new run has upserted the same rows as the old one, but with other transforms."""
    return bool(new.rows) and old.rows == new.rows and old.transforms != new.transforms


def occurs_in_bookmarks(erasure: Erasure, text: str) -> bool:
    """Check whether a bookmark still contains an erased value, for `Erasable.find_remains`."""
    return any(erasure.occurs_in(bookmark.state, numbers=False) for bookmark in decode_bookmarks(text).values())
