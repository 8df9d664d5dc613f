"""Describes the tables of a copy to `decide_start`.

An incremental copy has the past of each table in a bookmark, if its sink can store one. Any other copy has only its
state folder, which is valid for all tables or for none.
"""

from dataclasses import replace

from collect_node.plugin import ordering
from collect_node.schema.tasks import TERMINAL, Task
from node.copy.call import CopyCall
from node.copy.destinations import is_expendable
from node.copy.run_errors import have_steps_failed, is_repairable
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.stream_state import collect_stream_states
from node.core.starts.facts import FoundTable, Intent, KnownPast, StartFacts
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader
from node.execution.jobs.inspection import InspectedSink, InspectedStream


def gather_bookmark_facts(call: CopyCall, *, uses_folder: bool) -> dict[str, StartFacts]:
    """Describe each table by its `saved` state. `uses_folder`: the state folder agrees with it, and stays."""
    last_run = _describe_last_run(call) if uses_folder else KnownPast()
    intent = _describe_intent(call)

    facts = {}
    for stream in call.streams:
        past = None
        if saved := stream.saved:
            has_read_files = bool(saved.notes) and call.job.task.spec.incremental is None
            past = replace(
                last_run,
                generation=saved.generation,
                is_published=bool(saved.run),
                has_progress=saved.cursor is not None or has_read_files,
                is_cursor_lost=saved.is_lost and not uses_folder,
            )

        table = _describe_table(call, stream)
        if not stream.sinks[0].can_replace:  # a new generation would keep the rows, but void the other bookmarks
            table = replace(table, is_expendable=False)
        facts[stream.name] = StartFacts(intent=_narrow_intent(intent, stream), past=past, table=table)
    return facts


def gather_folder_facts(call: CopyCall) -> dict[str, StartFacts]:
    """Describe each table by the state folder."""
    last_run = _describe_last_run(call) if _is_folder_valid(call) else None
    intent = _describe_intent(call)
    has_conflict = bool(explain_generation_conflict(call))
    # An unfinished run may have emptied a table itself, so it is left to that run to check its sinks.
    is_between_runs = last_run is not None and (last_run.has_source_changed or not last_run.has_unfinished_run)
    advanced = _list_streams_with_cursor(call) if is_between_runs and call.is_incremental else set()

    facts = {}
    for stream in call.streams:
        table = replace(_describe_table(call, stream), has_generation_conflict=has_conflict)
        past = last_run and replace(last_run, generation=table.generation, has_progress=stream.name in advanced)
        facts[stream.name] = StartFacts(intent=_narrow_intent(intent, stream), past=past, table=table)
    return facts


# ---- what the user has asked for


def _describe_intent(call: CopyCall) -> Intent:
    reader = call.node.find_task()
    return Intent(
        refreshes=call.options.full_refresh,
        reloads=call.options.reload,
        accepts_new=bool(call.options.accept_new and reader and collect_bound_names(reader.live_task).held_back),
        is_incremental=call.is_incremental,
        follows_log=call.follows,
        states_mode=call.job.states_mode,
        is_one_off=not call.job.adds_records,
        compares_runs=call.compares_runs,
    )


def _narrow_intent(intent: Intent, stream: InspectedStream) -> Intent:
    return replace(
        intent,
        appends=any(sink.keeps_rows and not sink.upserts for sink in stream.sinks),
        replaces=all(sink.mode == "replace" for sink in stream.sinks),
    )


# ---- what the state folder remembers


def _is_folder_valid(call: CopyCall) -> bool:
    """Check whether the state folder describes the rows that the destinations have now."""
    if _was_overtaken(call):  # the other call may have left only its identity, which would stop each later run too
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


def _describe_last_run(call: CopyCall) -> KnownPast:
    reader = call.node.open_task()
    task = reader.describe_task()
    if task.state in TERMINAL:
        is_unfinished = _has_work_left(call, reader, task)
        return KnownPast(has_unfinished_run=is_unfinished, has_source_changed=call.has_source_changed())

    # New files are no obstacle to an incremental run: another run follows it, and reads them.
    has_changed = call.job.is_piped if call.is_incremental else call.has_source_changed()
    return KnownPast(has_unfinished_run=True, has_source_changed=has_changed)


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


def _describe_table(call: CopyCall, stream: InspectedStream) -> FoundTable:
    sinks = stream.sinks
    published = [sink.content.history.generation for sink in sinks if sink.content.history.run]
    return FoundTable(
        generation=max(sink.generation for sink in sinks),
        published_generation=max(published, default=None),
        has_rows=any(sink.content.has_records for sink in sinks),
        ends_at_start=_ends_at_start(call, stream),
        has_failed_refresh=any(sink.has_failed_refresh for sink in sinks),
        is_consumed=call.job.task.spec.expect.consumed or call.job.spool is not None,  # a spool is printed and deleted
        is_expendable=all(is_expendable(call.job, sink) for sink in sinks),
        knows_job=any(sink.identity for sink in sinks),
        is_handed_over=any(_is_handed_over(call, sink) for sink in sinks),
    )


def _ends_at_start(call: CopyCall, stream: InspectedStream) -> bool:
    section = call.job.task.spec.incremental
    if section is None or section.start is None or stream.highest is None:
        return False
    return ordering.to_sort_key(section.start) == ordering.to_sort_key(ordering.unwrap_cursor(stream.highest))


def _is_handed_over(call: CopyCall, sink: InspectedSink) -> bool:
    """Check whether a task of a mesh continues this copy. It leaves the bookmarks there, with its own identity."""
    identity = sink.identity
    if identity is None or identity.is_command or not sink.content.has_records:
        return False

    is_current = not identity.is_legacy
    may_join = call.has_cursors_in_sink and sink.content.is_foreign  # a folder shows its owner's identity
    has_own_cursor = call.is_incremental and identity.run and is_current and not may_join
    continues_bookmarks = sink.content.history.bookmarks and (is_current or not call.is_own(sink))
    return bool(continues_bookmarks or has_own_cursor)


def explain_generation_conflict(call: CopyCall) -> str:
    """Say why a start-over would replace rows even without a new generation; "" if it would not."""
    sinks = call.list_sinks()
    newest = max(sink.generation for sink in sinks)
    kept = [sink.content.history for sink in sinks if sink.content.has_records and not sink.is_always_replaced]
    if any(history.run and history.generation < newest for history in kept):
        return "an earlier copy has started over in only some of the tables; copy one --table at a time"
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
