"""Describes the tables of a copy to `decide_start`.

An incremental copy has the past of each table in a bookmark, if its sink can store one. Any other copy has only its
state folder, which is valid for all tables or for none.
"""

from dataclasses import replace
from typing import Literal

from collect_node._data import ordering
from collect_node.schema.tasks import TERMINAL, Task
from node.commands.copy.call import CopyCall
from node.commands.copy.destinations import is_expendable
from node.commands.copy.run_errors import have_steps_failed, is_repairable
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.stream_state import collect_stream_states
from node.core.starts.inputs import (
    CursorState,
    Intent,
    KnownPast,
    LastRun,
    Owner,
    PlanInputs,
    Reading,
    Request,
    SourceState,
    TableContent,
)
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader
from node.execution.jobs.inspection import InspectedSink, InspectedStream
from node.execution.pipeline.bookmarks import SavedState
from node.execution.pipeline.task_identity import IdentityAuthor


def gather_bookmark_inputs(call: CopyCall, *, uses_folder: bool) -> dict[str, PlanInputs]:
    """Describe each table by its `saved` state. `uses_folder`: the state folder agrees with it, and stays."""
    last_run = _describe_last_run(call) if uses_folder else LastRun.FINISHED
    request = _find_request(call)

    inputs = {}
    for stream in call.streams:
        past = None
        if saved := stream.saved:
            past = KnownPast(
                generation=saved.generation,
                is_published=bool(saved.run),
                cursor=CursorState.LOST if saved.is_lost and not uses_folder else _describe_cursor(call, saved),
                source=SourceState.SAME,  # each source has a bookmark of its own
                last_run=last_run,
            )

        content = _describe_content(call, stream, has_generation_conflict=False)  # each has its own generation
        # In a sink such as Redis, a new generation would keep the rows, but void the bookmarks of other jobs.
        if not stream.sinks[0].can_replace:
            content = replace(content, is_expendable=False)
        inputs[stream.name] = _describe_table(call, stream, request, past, content)
    return inputs


def gather_folder_inputs(call: CopyCall) -> dict[str, PlanInputs]:
    """Describe each table by the state folder."""
    last_run = _describe_last_run(call) if _is_folder_valid(call) else None
    request = _find_request(call)
    has_conflict = bool(explain_generation_conflict(call))
    # An unfinished run may have emptied a table itself, so it is left to that run to check its sinks.
    is_between_runs = last_run in (LastRun.FINISHED, LastRun.OUTDATED)
    advanced = _list_streams_with_cursor(call) if is_between_runs and call.is_incremental else set()

    inputs = {}
    for stream in call.streams:
        past = None
        if last_run:
            past = KnownPast(
                generation=_find_generation(stream),
                is_published=True,
                cursor=CursorState.ADVANCED if stream.name in advanced else CursorState.AT_START,
                source=SourceState.SAME,  # each source has a state folder of its own
                last_run=last_run,
            )

        content = _describe_content(call, stream, has_generation_conflict=has_conflict)
        inputs[stream.name] = _describe_table(call, stream, request, past, content)
    return inputs


def _describe_table(
    call: CopyCall, stream: InspectedStream, request: Request, past: KnownPast | None, content: TableContent
) -> PlanInputs:
    intent = Intent(
        request=request,
        reading=_describe_reading(call),
        appends=any(sink.keeps_rows and not sink.upserts for sink in stream.sinks),
        states_mode=call.job.states_mode,
        accepts_sink=False,  # a command has no such option
        min_generation=0,
    )
    return PlanInputs(
        intent=intent,
        past=past,
        owner=_find_owner(call, stream),
        generation=_find_generation(stream),
        is_ahead=False,  # a command continues in whatever generation it finds
        content=content,
    )


# ---- what the user has asked for


def _find_request(call: CopyCall) -> Request:
    if call.options.full_refresh:
        return Request.REFRESH
    if call.options.reload:
        return Request.RELOAD

    reader = call.node.find_task()
    if call.options.accept_new and reader and collect_bound_names(reader.live_task).held_back:
        return Request.ACCEPT_NEW
    return Request.NOTHING


def _describe_reading(call: CopyCall) -> Reading:
    if not call.job.adds_records:
        return Reading.COMPARED if call.compares_runs else Reading.ONE_OFF
    if call.follows:
        return Reading.LOG
    return Reading.INCREMENTAL if call.is_incremental else Reading.FULL


# ---- what the state folder remembers


def _is_folder_valid(call: CopyCall) -> bool:
    """Check whether the state folder describes the rows that the destinations have now."""
    if _was_overtaken(call):  # the other call may have left only its identity, which would stop each later run too
        return False

    if _is_refresh_undone(call):
        return False

    has_foreign_rows = any(sink.content.is_foreign and sink.content.has_records for sink in call.list_sinks())
    return call.owns_destinations() and (call.job.adds_records or not has_foreign_rows)


def _was_overtaken(call: CopyCall) -> bool:
    """Check whether the last run of a copy without a cursor has failed, because another one had taken its sink."""
    reader = call.node.find_task()
    if reader is None or call.is_incremental:
        return False
    fault = reader.describe_task().last_fault
    return fault is not None and fault.code == "sink-foreign"


def _is_refresh_undone(call: CopyCall) -> bool:
    """Check whether a full append or upsert has started over, but its sink has the rows from before that.

    For example, the sink was restored from an older backup. The next run would be of the newer generation, and so
    delete those rows. An incremental run notices this by itself, because its last run is missing there.
    """
    reader = call.node.find_task()
    if reader is None or call.is_incremental or not call.job.adds_records:
        return False
    if reader.describe_task().state not in TERMINAL:  # a refresh that was only interrupted is finished
        return False

    states = collect_stream_states(reader.facts)
    for stream in call.streams:
        state = states.get(stream.name) if stream.name else None
        generation = state.plan.generation if state else reader.effective.generation
        kept = [sink for sink in stream.sinks if sink.keeps_rows and sink.can_replace and sink.content.has_records]
        if any(sink.content.history.run and sink.generation < generation for sink in kept):
            return True
    return False


def _describe_last_run(call: CopyCall) -> LastRun:
    reader = call.node.open_task()
    task = reader.describe_task()
    if task.state in TERMINAL and not _has_work_left(call, reader, task):
        return LastRun.FINISHED

    # New files are no obstacle to an incremental run: another run follows it, and reads them.
    has_changed = call.job.is_piped if call.is_incremental else call.has_source_changed()
    return LastRun.OUTDATED if has_changed else LastRun.INTERRUPTED


def _has_work_left(call: CopyCall, reader: TaskReader, task: Task) -> bool:
    """Check whether this call must complete the last run, although that has ended."""
    if call.is_incremental:  # the next run loads what is missing, and then repeats the steps
        return False

    if call.job.adds_records:
        # The last call was interrupted after its run had been published. A new run would append the rows again.
        is_unreported = task.state in ("succeeded", "partial") and call.job.call_mark.exists()
        return have_steps_failed(reader) or (is_unreported and call.find_appending_sink() is not None)

    if call.compares_runs or call.hides_fields:  # these keep their state after any error
        return is_repairable(reader)
    return bool(task.run and task.run.error)


def _list_streams_with_cursor(call: CopyCall) -> set[str]:
    reader = call.node.open_task()
    names = {stream.name for stream in describe_with_streams(reader).streams if stream.cursor is not None}
    if reader.compute_coverage().cursor is not None:
        names.add("")  # the only stream of a task has no name
    return names


# ---- what the sinks say


def _describe_cursor(call: CopyCall, saved: SavedState) -> CursorState:
    has_read_files = bool(saved.notes) and call.job.task.spec.incremental is None
    return CursorState.ADVANCED if saved.cursor is not None or has_read_files else CursorState.AT_START


def _find_generation(stream: InspectedStream) -> int:
    return max(sink.generation for sink in stream.sinks)


def _find_owner(call: CopyCall, stream: InspectedStream) -> Literal[Owner.NOBODY, Owner.THIS_JOB, Owner.SUCCESSOR]:
    """The rows of another command with this name count as its own here, because `confirmation` asks about them."""
    if any(_is_handed_over(call, sink) for sink in stream.sinks):
        return Owner.SUCCESSOR
    return Owner.THIS_JOB if any(sink.identity for sink in stream.sinks) else Owner.NOBODY


def _describe_content(call: CopyCall, stream: InspectedStream, *, has_generation_conflict: bool) -> TableContent:
    sinks = stream.sinks
    published = [sink.content.history.generation for sink in sinks if sink.content.history.run]
    # A webhook or a queue always looks empty, which does not mean that it has lost the rows. A spool is printed and
    # then deleted.
    passes_rows_on = all(sink.is_opaque for sink in sinks) or call.job.spool is not None
    return TableContent(
        published_generation=max(published, default=None),
        has_rows=any(sink.content.has_records for sink in sinks),
        is_replaced=all(sink.mode == "replace" for sink in sinks),
        is_expendable=all(is_expendable(call.job, sink) for sink in sinks),
        is_consumed=call.job.task.spec.expect.consumed or passes_rows_on,
        ends_at_start=_ends_at_start(call, stream),
        has_failed_refresh=any(sink.has_failed_refresh for sink in sinks),
        has_generation_conflict=has_generation_conflict,
    )


def _ends_at_start(call: CopyCall, stream: InspectedStream) -> bool:
    section = call.job.task.spec.incremental
    if section is None or section.start is None or stream.highest is None:
        return False
    return ordering.to_sort_key(section.start) == ordering.to_sort_key(ordering.unwrap_cursor(stream.highest))


def _is_handed_over(call: CopyCall, sink: InspectedSink) -> bool:
    """Check whether a task of a mesh has taken over this destination, as after `--save` and `collect submit`.

    Such a task leaves the bookmarks of the command in the sink, but stores its own identity there.
    """
    identity = sink.identity
    # No task has written there last, or the table is empty, so that the command would disturb no rows of one.
    if identity is None or identity.is_command or not sink.content.has_records:
        return False

    is_task = identity.author is IdentityAuthor.TASK
    # A command may append to the output folder of an unrelated task. The folder then shows that task's identity.
    may_join = call.has_cursors_in_sink and sink.content.is_foreign
    # Even without bookmarks, `identity.run` shows that a task runs incrementally there.
    has_own_cursor = call.is_incremental and identity.run and is_task and not may_join
    # If the author is unknown, an identity from this state folder is that of the command itself.
    continues_bookmarks = sink.content.history.bookmarks and (is_task or not call.is_own(sink))
    return bool(continues_bookmarks or has_own_cursor)


def explain_generation_conflict(call: CopyCall) -> str:
    """Say why reading all rows again would replace rows that an append or upsert must keep; "" if it would not.

    Such a run writes all tables in one generation, the newest that a sink or the state folder has. Publishing it
    deletes the rows of older generations.
    """
    sinks = call.list_sinks()
    newest = max(sink.generation for sink in sinks)
    # `history.run` is "" if this job has published nothing there. No generation of its own can then be deleted.
    kept = [sink.content.history for sink in sinks if sink.content.has_records and not sink.is_always_replaced]
    # For example, `--table items --full-refresh` has moved only one of the tables to a new generation.
    if any(history.run and history.generation < newest for history in kept):
        return "an earlier copy has started over in only some of the tables; copy one --table at a time"
    # For example, the sink was restored from a backup that is older than the last `--full-refresh`.
    if any(history.run for history in kept) and _is_state_ahead(call, newest):
        return f"the saved state belongs to rows that were replaced; delete {call.job.folder}"
    return ""


def _is_state_ahead(call: CopyCall, generation: int) -> bool:
    """Check whether the next run of the saved task would be of a newer generation than the sinks have."""
    if (reader := call.node.find_task()) is None:
        return False

    current = reader.effective.generation
    step = int(current < generation)  # each stream starts over when the task catches up
    states = collect_stream_states(reader.facts)
    filled = [
        stream.name
        for stream in call.streams
        if any(sink.keeps_rows and sink.content.has_records for sink in stream.sinks)
    ]
    plans = [states[name].plan for name in filled if name and name in states]
    return current > generation or any(plan.generation + step > generation for plan in plans)
