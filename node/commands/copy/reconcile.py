"""Finds the known past of each table of a copy, from its bookmark and from the state folder.

The sink is the truth. The state folder is kept while it agrees with the bookmarks there, because it can also continue
an interrupted run. Otherwise it is discarded, and restored from them.
"""

import functools
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node.schema.tasks import TERMINAL
from node.commands.copy.old_state import adopt_older_cursor
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.run_start import find_cursor
from node.core.scheduling.stream_state import collect_stream_states
from node.core.task_view import TaskReader
from node.execution.host.binding import ONLY_STREAM
from node.execution.jobs.inspection import InspectedStream
from node.execution.jobs.restoring import rename_saved_names
from node.execution.pipeline.bookmarks import SavedState, select_fields, select_names
from node.execution.pipeline.task_identity import IdentityAuthor
from state import merge
from state.facts import BoundNames, Fields


def reconcile_streams(reader: TaskReader | None, streams: Sequence[InspectedStream]) -> bool:
    """Complete the `saved` state of each stream. Returns whether there is a folder that agrees with all bookmarks."""
    if reader is None:
        return False
    folder = FolderState(reader)
    agreements = [folder.complete_stream(stream) for stream in streams]
    return all(agreements)


class FolderState:
    """The state folder of a copy, in the terms of its bookmarks."""

    def __init__(self, reader: TaskReader) -> None:
        self._reader = reader
        self._states = collect_stream_states(reader.facts)
        self._names = collect_bound_names(reader.live_task)
        self._known = reader.live_task.collect_seen_fields(reader.effective.generation)

    def recall_stream(self, name: str) -> SavedState:
        reader = self._reader
        saved = SavedState(names=select_names(self._names, name), known=select_fields(self._known, name))
        if not name:
            generation = reader.effective.generation
            run = merge.find_last_published_run(reader.facts, generation)
            notes = merge.merge_source_state(reader.facts, generation, reader.desired.cursor_revision)
            cursor = find_cursor(reader.live_task, generation)
            return replace(saved, run=run, generation=generation, cursor=cursor, notes=notes)

        if (state := self._states.get(name)) is None:
            return saved
        saved = replace(saved, cursor=state.cursor, notes=state.source_state, settings=state.plan)
        return replace(saved, run=state.published, generation=state.plan.generation)

    def complete_stream(self, stream: InspectedStream) -> bool:
        """Add to `stream.saved` what only the state folder knows, such as a cursor that a mask hides.

        On entry, `stream.saved` is the state in the bookmark, if the sink has one. Returns whether the folder agrees
        with the sink.
        """
        sink = stream.sinks[0]
        local = self.recall_stream(stream.name)
        # The task in this folder was the last to write there.
        is_own = sink.identity is not None and sink.identity.created_ms == self._reader.submission.created_ms

        stored = stream.saved
        # The bookmark applies, unless the folder has begun a newer generation and that refresh is still open. A refresh
        # that has failed without touching the sink leaves the bookmark in force.
        is_refresh_open = is_own and bool(self._open_runs or sink.has_pending_refresh)
        if stored and not (is_refresh_open and stored.generation < local.generation):
            # Both describe the same run. Only the bookmark records the address and the server of the source.
            if stored.run == local.run:
                stream.saved = replace(local, places=stored.places)
            has_unknown_author = sink.identity is not None and sink.identity.author is IdentityAuthor.UNKNOWN
            if has_unknown_author and sink.content.history.run > stored.run:
                # Later runs have left no bookmark, so its cursor is outdated, and would repeat their rows. The folder
                # has the right one only if its own task has published the last of them.
                is_current = is_own and sink.content.history.run == local.run
                stream.saved = replace(local, run=stored.run) if is_current else stored.drop_cursor()
                return False
            # The last call may have been interrupted after the sink published its run, before the folder recorded that.
            return stored.run in (local.run, *self._open_runs)

        # No bookmark applies. A sink without an identity agrees with the folder only if both are empty.
        if sink.identity is None:
            stream.saved = None if sink.content.has_records else local
            return not (local.run or sink.content.has_records)
        # The first run or a refresh has not been published yet, or the runs have left no bookmark.
        if is_own:
            stream.saved = adopt_older_cursor(stream, local) if local.run else local
        return stream.saved is not None

    @functools.cached_property
    def _open_runs(self) -> list[str]:
        """The ids under which the sink may have published an interrupted run."""
        facts = {name: merge.pick_run_fact(run.facts) for name, run in self._reader.facts.runs.items()}
        picked = [(name, fact) for name, fact in facts.items() if fact]
        return [fact.origin or name for name, fact in picked if fact.state not in TERMINAL]


def list_accepted_names(streams: Sequence[InspectedStream], *, accepts_all: bool) -> BoundNames:
    """Rebuild, for a new state folder, which tables and columns may be copied and which are held back.

    A copy that masks or drops a column holds back new tables and columns, because they may be sensitive too. The
    bookmarks record the accepted ones. `accepts_all`: the user has given `--accept-new`.
    """
    is_first_run = not any(stream.sinks[0].identity for stream in streams)
    names = BoundNames()
    for stream in streams:
        saved = rename_saved_names(stream)
        # No bookmark lists the columns, so those that the destination already has count as accepted.
        if stream.columns and not (saved.columns or accepts_all):
            saved = saved.add(BoundNames(columns={stream.name or ONLY_STREAM: stream.columns}))
        if stream.name:  # the only stream of a task has no name, and is never held back
            table: Fields = {stream.name: []}
            # A table that was never written, although others were, is new to this copy.
            is_accepted = is_first_run or stream.sinks[0].identity
            saved = saved.add(BoundNames(table) if is_accepted else BoundNames(held_back=table))
        names = names.add(saved)
    return names
