"""Asks `decide_start` about each table of a copy, joins the answers into one run, and words their reasons."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import msgspec

from collect_node.schema.tasks import TERMINAL
from node.commands.copy.call import CopyCall
from node.commands.copy.messages import CopyFailed
from node.commands.copy.reconcile import reconcile_streams
from node.commands.copy.report import describe_sink
from node.commands.copy.start_inputs import explain_generation_conflict, gather_bookmark_inputs, gather_folder_inputs
from node.commands.terminal.failures import UsageError
from node.core.starts.answers import StartAction, StartReason, TableStart
from node.core.starts.decide import decide_start
from node.core.starts.inputs import CursorState, KnownPast, LastRun, PlanInputs, SourceState
from node.execution.jobs.inspection import InspectedStream
from node.execution.pipeline.bookmarks import SavedState

GIVEN_START_WARNING = (
    "the sink has rows up to incremental.start, so only later ones are appended, and any without a cursor value; "
    "`collect diff` shows whether rows are missing or stored twice"
)
CLONE_WARNING = (
    "the copy continues a cursor that it has got at another address, because the server has the same id; if it is a "
    "clone with rows of its own, give this copy a name with --set name=NAME"
)


@dataclass(frozen=True, kw_only=True)
class CopyStart:
    """How the run of a call begins.

    Attributes:
        action: What the task as a whole does.
        restores: The state folder is first rebuilt from the `saved` state of the streams, each in its own generation.
        refreshed: The streams that start over, while the others continue.
        obstacle: Why a table without a cursor cannot keep its rows; "" if it can.
        warnings: What the user must know about this start.

    """

    action: StartAction
    restores: bool = False
    refreshed: Sequence[str] = ()
    obstacle: str = ""
    warnings: Sequence[str] = ()


def plan_copy_start(call: CopyCall) -> CopyStart:
    """Decide how the call begins, and note in its streams from where. Raises UsageError or CopyFailed if refused."""
    if call.has_cursors_in_sink and not call.options.full_refresh:
        return _plan_from_bookmarks(call)
    return _plan_from_folder(call, gather_folder_inputs(call))


def plan_after_source_change(call: CopyCall) -> CopyStart:
    """Decide again, after a resumed run has found that its checkpoints no longer fit the source."""
    # Only a plain copy gets here. Its run counts as outdated, as if the change had been seen before it was resumed.
    past = KnownPast(
        generation=0,
        is_published=False,
        cursor=CursorState.AT_START,
        source=SourceState.SAME,
        last_run=LastRun.OUTDATED,
    )
    inputs = {name: replace(known, past=past) for name, known in gather_folder_inputs(call).items()}
    return _plan_from_folder(call, inputs)


def _plan_from_bookmarks(call: CopyCall) -> CopyStart:
    """Plan an incremental copy whose sink stores its cursors. It keeps the state folder, or has it rebuilt."""
    # The state folder can also resume an interrupted run, so it stays as long as every table keeps its cursor.
    if reconcile_streams(call.node.find_task(), call.streams):
        starts = _decide_tables(call, gather_bookmark_inputs(call, uses_folder=True))
        if all(start.keeps_cursor for start in starts.values()):
            for sink in call.list_sinks():
                sink.has_cursor = True
            return CopyStart(action=_join_actions(starts.values()), warnings=_list_warnings(call, starts))

    # The folder is missing, as in a fresh container, or disagrees with the sink, or a table must be read from its
    # beginning. Decide again for a folder that is rebuilt from the `saved` state of the streams.
    starts = _decide_tables(call, gather_bookmark_inputs(call, uses_folder=False))
    if _join_actions(starts.values()) is StartAction.ROLL_BACK:
        # A refresh has failed. The caller withdraws it, and then asks for a new plan.
        return CopyStart(action=StartAction.ROLL_BACK)

    warnings = _list_warnings(call, starts)
    obstacle = ""
    for stream in call.streams:
        sink = stream.sinks[0]
        stream.saved = _build_restored_state(stream, starts[stream.name])
        sink.has_cursor = not stream.saved.is_lost
        # An unfinished `--full-refresh` has begun a new generation. Reading all rows would complete it, and so delete
        # the rows that the write mode keeps. In the message, "them" means those rows.
        if sink.has_pending_refresh and sink.keeps_rows and not sink.has_cursor:
            obstacle = "an earlier copy has begun to replace them, and has not finished"
    return CopyStart(action=StartAction.CONTINUE, restores=True, obstacle=obstacle, warnings=warnings)


def _plan_from_folder(call: CopyCall, inputs: dict[str, PlanInputs]) -> CopyStart:
    starts = _decide_tables(call, inputs)
    warnings = _list_warnings(call, starts)

    # One of several tables can start over by itself. The only table of a task has no name, and cannot.
    refreshed = [name for name, start in starts.items() if name and start.reason is StartReason.COPY_GONE]
    action = _join_actions(start for name, start in starts.items() if name not in refreshed)
    if action in (StartAction.RESUME, StartAction.CONTINUE):
        return CopyStart(action=action, refreshed=refreshed, warnings=warnings)

    for sink in call.list_sinks():
        sink.has_cursor = False
    return CopyStart(action=action, obstacle=explain_generation_conflict(call), warnings=warnings)


def _decide_tables(call: CopyCall, inputs: dict[str, PlanInputs]) -> dict[str, TableStart]:
    starts = {name: decide_start(known) for name, known in inputs.items()}
    for stream in call.streams:
        start = starts[stream.name]
        if start.action is StartAction.REFUSE:
            raise _build_refusal(call, stream, start.reason)
    return starts


def _join_actions(starts: Iterable[TableStart]) -> StartAction:
    """Return the action of tables that begin together. If one of them must keep its rows, none starts over."""
    actions = {start.action for start in starts}
    precedence = (StartAction.ROLL_BACK, StartAction.RELOAD, StartAction.START_OVER, StartAction.RESUME)
    return next((action for action in precedence if action in actions), StartAction.CONTINUE)


def _build_restored_state(stream: InspectedStream, start: TableStart) -> SavedState:
    """Return the state from which a new task begins as decided. `is_lost` marks rows that no cursor accounts for."""
    saved = stream.saved or SavedState()
    if start.reason is StartReason.GIVEN_START:  # as a cursor, the value excludes the rows that the table has
        saved = msgspec.structs.replace(saved, cursor=stream.highest, is_lost=False)
    if start.keeps_cursor:
        return msgspec.structs.replace(saved, generation=start.generation)
    if start.action is StartAction.RELOAD and start.generation == saved.generation:
        return saved.drop_cursor()

    is_lost = start.action is StartAction.RELOAD or stream.sinks[0].mode == "replace"
    return SavedState(names=saved.names, generation=start.generation, is_lost=is_lost)


def _build_refusal(call: CopyCall, stream: InspectedStream, reason: StartReason) -> Exception:
    place = describe_sink(stream.sinks[0].table)
    if reason is StartReason.WOULD_DOUBLE:
        appending = call.find_appending_sink() or stream.sinks[0]
        return UsageError(
            f"--reload: {describe_sink(appending.table)} has no key, so its rows would be doubled; "
            "use --full-refresh, which replaces all rows"
        )
    if reason is StartReason.HANDED_OVER:
        name = call.job.task.name
        return CopyFailed(
            f"the task {name} has taken over {place}; `collect run {name}` runs it. To use "
            "this command again, delete that task, and add --full-refresh, which loads all rows again",
            "handed-over",
        )
    return UsageError(f"{place}: {reason.value}")


def _list_warnings(call: CopyCall, starts: dict[str, TableStart]) -> list[str]:
    """Return the warnings about tables that do not start where the user may expect."""
    warnings = []
    for stream in call.streams:
        start = starts[stream.name]
        saved = stream.saved
        # A bookmark without a cursor only lists the files that were read. These may have had no rows, so that an
        # empty table is no loss. `saved` is None if the cursor was in the state folder.
        had_rows = saved is None or saved.cursor is not None
        # A queue gives nothing again, and the table into which it is drained is often emptied between two calls.
        if start.reason is StartReason.COPY_GONE and had_rows and call.is_replayable:
            place = describe_sink(stream.sinks[0].table)
            warnings.append(f"the earlier copy in {place} was gone, so all rows were copied again")
        if start.reason is StartReason.GIVEN_START:
            warnings.append(GIVEN_START_WARNING)
        if start.keeps_cursor and call.has_cursors_in_sink and _may_be_clone(stream):
            warnings.append(CLONE_WARNING)

    has_changed = any(start.reason is StartReason.SOURCE_CHANGED for start in starts.values())
    # Piped input counts as changed in every call. After a run that has failed, there was no interruption to mention.
    if has_changed and not call.job.is_piped and call.node.open_task().describe_task().state not in TERMINAL:
        warnings.append("the source has changed since the interruption, so the copy started over")
    return warnings


def _may_be_clone(stream: InspectedStream) -> bool:
    """Check whether both the address and the running server of the source differ from those of the last run."""
    if not (stream.saved and stream.saved.places and stream.draft):
        return False
    return set(stream.saved.places).isdisjoint(stream.draft.places)
