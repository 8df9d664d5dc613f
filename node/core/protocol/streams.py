"""Narrows a job to one stream, so that it runs like the job of a task with a single table."""

from typing import Any

from msgspec import json
from msgspec.structs import replace

from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.faults import Fault
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node.plugin import Since
from node.core.protocol.jobs import Job, TaskPast
from state.facts import StreamPlan, StreamState, make_publish_key, make_shard_key, split_shard_key


def narrow_job(job: Job, stream: StreamPlan, state: StreamState | None) -> Job:
    """Return the job with the mode, cursor, generation and earlier runs of one of its task's streams.

    `state` is the state of that stream before this run.
    """
    if state is None or state.plan.generation != stream.generation:
        state = StreamState(stream)

    schema = json.decode(stream.schema) if stream.schema else None
    since = None if stream.since is None else Since(stream.cursor_field, *stream.since)
    cursor = stream.cursor if stream.cursor_field else None
    is_restored = cursor is not None and is_restore_fault(state.plan.fault)
    return replace(
        job,
        hints={**job.hints, RESTORED_HINT: True} if is_restored else job.hints,
        stream=replace(stream, source_state={}, schema=""),
        schema=schema,
        stream_states={},
        mode=stream.mode,
        generation=stream.generation,
        since=since,
        cursor=cursor,
        replaces=stream.mode == "full" or stream.refreshes,
        replaced=_narrow_positions(job.replaced or {}, stream),
        past=job.past and _narrow_past(job.past, stream, state),
    )


def is_restore_fault(fault: Fault | None) -> bool:
    return fault is not None and fault.notice == RESTORED_SOURCE.kind


def _narrow_positions(positions: dict[str, Any], stream: StreamPlan) -> dict[str, Any] | None:
    """Return the final position of each shard in the stream's last published run, by its key within the stream.

    Returns None if the stream has no such run, or is being refreshed.
    """
    publish_key = make_publish_key(stream.name)
    if stream.refreshes or publish_key not in positions:
        return None

    # Splitting all keys for each of thousands of streams is slow, so filter them first. The filter alone is not enough,
    # because the keys of the stream "a/b" also contain the prefix of "a".
    prefix = make_shard_key(stream.name, "")
    candidates = [key for key in positions if prefix in key and key != publish_key]
    shards = ((*split_shard_key(key), positions[key]) for key in candidates)
    return {key: position for name, key, position in shards if name == stream.name}


def _narrow_past(past: TaskPast, stream: StreamPlan, state: StreamState) -> TaskPast:
    return replace(
        past,
        last_run=state.published,
        last_run_with_records=state.published_with_records,
        later_runs=tuple(run for run in state.attempted if run > state.published),
        accept_sink=past.accept_sink or stream.refreshes,
        may_take_over=past.may_take_over and (past.accept_sink or stream.refreshes),
    )


def list_proven_plans(states: dict[str, StreamState], generation: int) -> dict[str, StreamPlan]:
    """Return the plans of the streams that have published records in this generation of the task."""
    return {
        name: state.plan
        for name, state in states.items()
        if state.published_with_records and state.plan.task_generation == generation
    }
