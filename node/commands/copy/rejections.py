"""Tells an incremental copy of the rows that earlier calls have rejected, also if it has no state folder.

The cursor has moved past these rows, so no later call reads them again. Their number is in the bookmark of their table.
It stays there until a call reads the table from its beginning, or the user dismisses it.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node._plugin.remedies import Rerun
from collect_node.plurals import abbreviate_names
from node.commands.copy.job import CopyJob
from node.core.task_view import TaskReader
from node.execution.jobs.inspection import InspectedStream
from node.execution.pipeline.bookmarks import describe_rejected_rows, dismisses_rejected_rows
from state import merge
from state.facts import split_shard_key


def recount_rejected_rows(job: CopyJob, streams: Sequence[InspectedStream], reader: TaskReader) -> None:
    """Put the number of rows that earlier calls have rejected into the `draft` of each stream's next bookmark.

    The run adds its own rejections to that number. `stream.saved` must already say where the run starts.
    """
    local = Counter(split_shard_key(letter.shard)[0] for _, letter in merge.list_dead_letters(reader.facts))
    for stream in streams:
        saved = stream.saved
        # The stream gets no bookmark, or has no published run that could have rejected rows.
        if stream.draft is None or saved is None or not saved.run:
            continue

        history = stream.sinks[0].content.history
        bookmark = decode_bookmarks(history.bookmarks).get(stream.draft.source)
        # The run begins without a cursor, or has started over, or (`after` is None) reads all rows each time.
        reads_all = saved.is_lost or saved.generation != history.generation or (bookmark and bookmark.after is None)
        if reads_all or dismisses_rejected_rows(job.task.spec):
            count = 0
        elif bookmark is None or bookmark.rejected is None:  # only the state folder knows
            count = local[stream.name]
        else:
            count = bookmark.rejected
        stream.draft = replace(stream.draft, rejected=count, rejected_until=saved.run)


def describe_earlier_rejections(
    streams: Sequence[InspectedStream], letters_file: str, *, is_replayable: bool
) -> list[str]:
    """Return the warning, if any. `letters_file`: has the rejected rows that the state folder knows; "" for none."""
    counts = {stream.name: stream.draft.rejected for stream in streams if stream.draft and stream.draft.rejected}
    if not counts:
        return []

    can_reload = all(stream.sinks[0].upserts or stream.sinks[0].is_always_replaced for stream in streams)
    rerun = None  # a queue gives each row only once, so a refresh would lose all the others too
    if is_replayable:
        rerun = Rerun("reload") if can_reload else Rerun()
    warning = describe_rejected_rows(sum(counts.values()), abbreviate_names(list(counts)), rerun)
    return [f"{warning}; see {letters_file}" if letters_file else warning]
