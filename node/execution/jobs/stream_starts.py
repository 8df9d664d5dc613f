"""Describes one table of a task or of a target to `decide_start`, and puts the answer into its plan.

A table has its own generation. It starts over when the task does, when its `[streams]` settings change, or when the
user refreshes it. If the source changes its key or drops its cursor column instead, the table stops, because starting
over would delete the history in its sinks.
"""

from msgspec.structs import replace

from collect_node.plugin import Permanent
from node.core.protocol.jobs import Job
from node.core.starts.answers import StartAction
from node.core.starts.decide import decide_start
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
)
from node.execution.host.job_info import JobInfo
from state.facts import StreamPlan, StreamState


def plan_stream_start(info: JobInfo, stream: StreamPlan, state: StreamState | None) -> StreamPlan:
    """Give a stream its generation, its cursor, and the settings that earlier runs have fixed.

    Args:
        info: The description of the job that plans the run.
        stream: The settings that a first run would have now.
        state: What the earlier runs have left; None if there were none.

    Raises:
        Permanent: If the start is refused.

    """
    start = decide_start(_gather_stream_inputs(info.job, stream, state))
    if start.action is StartAction.REFUSE:
        assert state is not None
        raise _build_refusal(info, stream, state.plan)

    if state and _has_fixed_settings(state) and start.action is not StartAction.START_OVER:
        stream = _keep_settings(stream, state.plan)
    cursor = state.cursor if state and start.keeps_cursor else None
    refreshes = _asks_for_refresh(info.job, stream, state) or _is_refresh_pending(state)
    return replace(stream, generation=start.generation, cursor=cursor, refreshes=refreshes)


def continue_only_stream(info: JobInfo, stream: StreamPlan, before: StreamPlan) -> StreamPlan:
    """Give a task's only stream the mode, cursor field and key of its published plan, `before`.

    Raises Permanent if the source no longer has that key or cursor. The stream keeps its generation and its cursor,
    which were chosen before the source was asked for its key.
    """
    if _describe_lost_setting(stream, before):
        raise _build_refusal(info, stream, before)
    return _keep_settings(stream, before)


def _gather_stream_inputs(job: Job, stream: StreamPlan, state: StreamState | None) -> PlanInputs:
    """Describe a stream by its state alone. `verify_sink` compares that with the sinks before the run writes."""
    past = None
    if state:
        is_altered = _has_fixed_settings(state) and _describe_lost_setting(stream, state.plan)
        past = KnownPast(
            generation=state.plan.generation,
            is_published=bool(state.published),
            cursor=CursorState.AT_START if state.cursor is None else CursorState.ADVANCED,
            source=SourceState.ALTERED if is_altered else SourceState.SAME,
            last_run=LastRun.FINISHED,  # a retry takes over the plan of its run, so it does not ask
        )

    intent = Intent(
        request=_find_request(job, stream, state) if state else Request.NOTHING,
        reading=Reading.INCREMENTAL if stream.mode == "incremental" else Reading.FULL,
        appends=False,  # the API has refused a reload that would double rows, and a first run has none to double
        states_mode=False,
        accepts_sink=False,
        min_generation=job.generation,
    )
    return PlanInputs(
        intent=intent,
        past=past,
        owner=Owner.THIS_JOB if state else Owner.NOBODY,
        generation=find_known_generation(job, stream, state) if state else 0,
        is_ahead=False,
        content=None,
    )


def _find_request(job: Job, stream: StreamPlan, state: StreamState) -> Request:
    if is_refreshed(job, stream, state) or _is_edited(stream, state):
        return Request.REFRESH
    return Request.RELOAD if stream.reload > state.plan.reload else Request.NOTHING


def find_known_generation(job: Job, stream: StreamPlan, state: StreamState) -> int:
    """Return the generation that a stream must exceed if it starts over. It is normally that of its last plan.

    For a refresh, it is the generation that a sink has reported in a conflict. Only a refresh may exceed that one,
    because doing so replaces the sink's rows.
    """
    return state.plan.sink_generation if is_refreshed(job, stream, state) else state.plan.generation


def is_refreshed(job: Job, stream: StreamPlan, state: StreamState) -> bool:
    """Check whether a refresh begins now. One that was never published begins again after an edit."""
    return _asks_for_refresh(job, stream, state) or (_is_edited(stream, state) and _is_refresh_pending(state))


def _is_edited(stream: StreamPlan, state: StreamState) -> bool:
    before = state.plan
    has_other_rules = (before.task_generation, before.rules_hash) != (stream.task_generation, stream.rules_hash)
    return has_other_rules or not (_has_fixed_settings(state) or _has_same_settings(stream, before))


def _asks_for_refresh(job: Job, stream: StreamPlan, state: StreamState | None) -> bool:
    """Check whether the user has refreshed the stream, or its whole task, since it was last planned."""
    refreshes_task = job.replaces and job.mode != "full"  # a full run always `replaces`
    if state is None:
        return refreshes_task or bool(stream.reset)
    return stream.reset > state.plan.reset or (refreshes_task and state.plan.task_generation != job.generation)


def _is_refresh_pending(state: StreamState | None) -> bool:
    return state is not None and state.plan.refreshes and not state.published


def _has_fixed_settings(state: StreamState) -> bool:
    """Check whether the sinks hold a history, which the next run must continue with the same key and cursor."""
    plan = state.plan
    keeps_history = plan.mode != "full" or any(sink.mode in ("append", "upsert") for sink in plan.sinks)
    return bool(state.published) and keeps_history


def _has_same_settings(stream: StreamPlan, before: StreamPlan) -> bool:
    return (stream.mode, stream.cursor_field, stream.sinks) == (before.mode, before.cursor_field, before.sinks)


def _keep_settings(stream: StreamPlan, before: StreamPlan) -> StreamPlan:
    warnings = stream.warnings if stream.sinks == before.sinks else before.warnings
    return replace(stream, mode=before.mode, cursor_field=before.cursor_field, sinks=before.sinks, warnings=warnings)


def _describe_lost_setting(stream: StreamPlan, before: StreamPlan) -> str:
    """Say why the stream can no longer have its earlier key or cursor; "" if it can."""
    old_key, new_key = (next((sink.key for sink in plan.sinks if sink.key), []) for plan in (before, stream))
    if old_key and set(old_key) != set(new_key):
        return f"its key has changed from {', '.join(old_key)} to {', '.join(new_key) or 'none'}"
    if before.cursor_field and not stream.cursor_field:
        return f"it no longer has its cursor field {before.cursor_field!r}"
    if (before.mode, stream.mode) == ("incremental", "full"):
        return "it no longer has a cursor"
    return ""


def _build_refusal(info: JobInfo, stream: StreamPlan, before: StreamPlan) -> Permanent:
    remedy = ("undo that in the source, or ", info.suggest_rerun(stream=stream.name), " to collect it again")
    return Permanent(_describe_lost_setting(stream, before), code="schema", remedy=remedy)
