"""Checks a *full sweep*, a command with `on_delete` that reads all rows, against its incremental twin.

The twin upserts the same rows with a cursor. See `node.commands.copy.twins` for how the two become one writer, and
`provenance` for what keeps them from deleting. A target has no twin; see
`node.features.targets.starts.refuse_full_sweep`.
"""

import contextlib
from typing import Any

from collect_node._data import ordering, types
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import RowSelection
from collect_node._plugin.outcomes import UNAPPLIED_DELETES
from collect_node.plugin import Comparable, RunSummary, Sink, Source, Verifiable
from collect_node.plurals import format_count
from node.execution.checks.rewinds import name_rewind
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.missing_rows import describe_table
from node.execution.pipeline.bookmarks import read_incremental_state
from node.execution.pipeline.highest_value import restore_cursor_value
from node.execution.pipeline.other_writers import read_all_writers
from node.execution.pipeline.provenance import build_dismissal_id, can_read_copy, is_below, list_dismissed
from node.execution.pipeline.task_identity import decode_identity
from node.execution.pipeline.traced_transforms import narrow_batch
from node.execution.pipeline.versions import spell_names
from node.spec.streams import trace_key_field
from plugins.catalog.capabilities import ListsKeys, RunsSql, TracksNewestRows, require_capability


def _may_have_incremental_twin(info: JobInfo, index: int) -> bool:
    # Runs with and without a cursor can alternate only if no edit lies between them.
    may_alternate = not (info.job.run_policy.tracks_edits or info.job.target)
    return may_alternate and info.sweeps_absent_rows(index) and can_read_copy(info, index)


async def compare_with_twin_cursor(plugins: JobPlugins, index: int, source: Source, sink: Sink) -> None:
    """In a full run with `on_delete`, note in `SourceFindings` if the source is behind its incremental twin's cursor.

    It also notes if that cursor is lost and cannot be compared. Call this before `verify_sink`, which stores the
    finding in the sink.
    """
    info = plugins.info
    if not (_may_have_incremental_twin(info, index) and isinstance(source, ListsKeys)):
        return
    history = await require_capability(sink, Verifiable).read_history(info.job.key.task)
    twin = read_incremental_state(plugins, history)
    if twin is None or (twin.cursor is None and not twin.is_lost):
        return
    if twin.settings is None:  # the bookmark is damaged
        plugins.source_findings.lacks_cursor = True
        return

    field = twin.settings.cursor_field
    highest = await source.find_highest_cursor(info.stream_name, field)
    if highest is None:  # an empty source is left to `delete_holds`
        return

    column = trace_key_field(info.stream, field, types.INT64, info.bind_transforms())  # a cast keeps the order
    if twin.is_lost and not column:
        plugins.source_findings.lacks_cursor = True
        return

    rewind = name_rewind(twin, highest, info.stream_name)
    if twin.is_lost:  # only the copy's rows can tell
        rewind = build_dismissal_id([info.stream_name, highest])
    # The cursor stays ahead of the source after a confirmed run has deleted the newest rows.
    if rewind and await _may_have_rows_above(plugins, index, sink, (field, column), highest):
        plugins.source_findings.rewind = rewind


async def _may_have_rows_above(plugins: JobPlugins, index: int, sink: Sink, pair: tuple[str, str], value: Any) -> bool:
    """Check whether the copy has a cursor value above `value`. True also if that cannot be ruled out.

    `pair` has the cursor field in the source and its column in the copy. The column is "" if a transform hides or
    changes the field.
    """
    info = plugins.info
    field, column = pair
    if not column:
        return True
    copy = info.build_copy_context(index)
    if isinstance(sink, TracksNewestRows):
        stored = await sink.find_highest_value(copy, column, plugins.process_host.clock())
        stored = await restore_cursor_value(plugins, index, field, stored)
        return ordering.to_sort_key(stored) is None or is_below(value, stored)

    async with contextlib.aclosing(require_capability(sink, Comparable).read_copy(copy, RowSelection())) as batches:
        async for batch in batches:
            names = spell_names(batch, [column])
            cursors = (to_json_value(record.get(names[0])) for record in narrow_batch(batch, names).records)
            if any(cursor is not None and is_below(value, cursor) for cursor in cursors):
                return True
    return False


async def report_separate_twin(plugins: JobPlugins, index: int, sink: Sink, run: RunSummary) -> None:
    """After a full run with `on_delete`, report rows that stay because its incremental twin counts as another writer.

    That is so if both commands had run before identities had a `provenance`. This may shut the sink down.
    """
    info = plugins.info
    has_swept = _may_have_incremental_twin(info, index) and run.replaces and run.complete
    if not (has_swept and isinstance(sink, TracksNewestRows)):  # other sinks warn of any other writer themselves
        return

    if build_dismissal_id("separate twin") in list_dismissed(info):  # task files may have this id
        return
    if not (await sink.check_rows(run.task, run.generation)).has_other_writer:
        return

    await sink.shutdown()  # the pool may have no second connection
    if not await _has_separate_twin(plugins, index):
        return
    stored = await require_capability(sink, Comparable).count_copy(info.build_copy_context(index)) or 0
    if stored <= run.records:
        return

    remedy = "point both to a new collection"
    if info.get_sink_traits(index).has(RunsSql):  # only an SQL table forgets its writers when it is emptied
        remedy = "empty the table and run this again, if you need none of these rows"
    problem = (
        f"despite on_delete, {describe_table(info, index)} keeps {format_count(stored - run.records, 'row')} that "
        "this run did not read: the same copy with a cursor counts as another writer"
    )
    remedy = f"to join the two, give them the same name or none, then {remedy}"
    plugins.notices.report(UNAPPLIED_DELETES.attach(problem, remedy))


async def _has_separate_twin(plugins: JobPlugins, index: int) -> bool:
    info = plugins.info
    task = info.job.key.task
    assert info.job.past is not None
    writers = await read_all_writers(plugins, index)
    others = [decode_identity(identity) for writer, identity in writers.items() if writer != task]
    request = info.job.past.request
    return any(other and other.run and other.copies_same_rows(request, info.spec) for other in others)
