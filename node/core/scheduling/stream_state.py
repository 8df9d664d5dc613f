"""Computes the state of each stream of a task from the plans and the shards of its runs.

A run of several streams has the shards of all of them, with keys such as `orders/0001`, and one more shard for each
stream that publishes it. A stream is published once that shard has succeeded, whatever becomes of the rest of the run.
Its end records the new cursor of the stream.

A task with a single stream keeps its cursor in the facts of its runs. Its plans name the stream "", only to record the
key and the mode that its sinks were given.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.final_state import read_final_state
from node.core.protocol.streams import is_restore_fault
from state import merge
from state.entries import RunFacts, TaskFacts
from state.facts import StreamState, make_publish_key, make_shard_key, split_shard_key


def collect_stream_states(task: TaskFacts, *, without: str = "") -> dict[str, StreamState]:
    """Return the state of each planned stream by name, ignoring the run `without` and its retries."""
    pruned = (state for summary in task.summaries for state in summary.streams)
    states: dict[str, StreamState] = merge.fold_run_states(
        task, pruned, _list_run_states, _add_states, {}, without=without
    )
    return dict(states)


def _add_states(earlier: dict[str, StreamState], newer: Sequence[StreamState]) -> dict[str, StreamState]:
    """Add the states of later runs. Of each stream, only the highest generation counts."""
    states = dict(earlier) if newer else earlier
    for state in newer:
        before = states.get(state.plan.name)
        if before is None or before.plan.generation < state.plan.generation:
            states[state.plan.name] = state
        elif before.plan.generation == state.plan.generation:
            states[state.plan.name] = _merge_states(before, state)
    return states


def apply_given_cursors(states: dict[str, StreamState], desired: merge.DesiredState) -> dict[str, StreamState]:
    """Put the cursors that the user has set into `states`, and return that same dict.

    Each counts as a reload from that cursor, until a run leaves a new one.
    """
    for name, (revision, generation, cursor) in (desired.stream_cursors or {}).items():
        if (state := states.get(name)) is None or state.plan.generation != generation:
            continue
        if state.plan.reload < revision or (state.plan.reload == revision and state.cursor is None):
            states[name] = replace(state, plan=replace(state.plan, reload=revision), cursor=cursor, source_state={})
    return states


def has_separate_streams(task: TaskFacts) -> bool:
    """Check whether the last run that was planned has collected several streams, each into its own place."""
    last = merge.pick_plan(task.runs[name]) if (name := merge.find_last_run(task, _has_plan)) else None
    streams = last.streams if last else [state.plan for summary in task.summaries for state in summary.streams]
    return any(stream.name for stream in streams)


def _has_plan(_name: str, run: RunFacts) -> bool:
    return bool(run.plans)


def _list_run_states(name: str, run: RunFacts) -> Iterator[StreamState]:
    """Yield what one run adds to the state of each stream."""
    plan = merge.pick_plan(run)
    fact = merge.pick_run_fact(run.facts)
    if plan is None or fact is None or not plan.streams:
        return

    sink_run = fact.origin or name
    filled = {split_shard_key(key)[0] for key, ended in run.ended.items() if ended.totals.written}
    for planned in plan.streams:
        stream = replace(planned, copied=None)  # later plans are made from this one
        ended = run.ended.get(make_publish_key(stream.name))
        only_shard = run.ended.get(make_shard_key(stream.name, "0"))
        if only_shard and is_restore_fault(only_shard.fault):  # an API shows its restore only when it is read
            stream = replace(stream, fault=only_shard.fault)

        # A stream with a status was skipped, missing or failed during planning, so the run has not written to its
        # sinks.
        state = StreamState(stream, name, attempted=[] if stream.status else [sink_run])
        # A task's only stream has no publishing shard. It is published with the run.
        is_published = ended.state == "succeeded" if ended else fact.published and not stream.name
        if is_published:
            with_records = sink_run if stream.name in filled else ""
            cursor = ended.max_cursor if ended else None
            notes = stream.source_state | read_final_state(only_shard and only_shard.position)
            state = StreamState(stream, name, cursor, notes, sink_run, with_records, [sink_run])
        yield state


def _merge_states(older: StreamState, newer: StreamState) -> StreamState:
    """Combine two states of one generation of a stream. A new reload discards the older cursor and source state."""
    if newer.plan.reload > older.plan.reload:
        older = replace(older, cursor=None, source_state={})
    elif is_restore_fault(older.plan.fault) and not newer.published:  # another failure does not end that stop
        newer = replace(newer, plan=replace(newer.plan, fault=older.plan.fault))
    cursors = older.cursor, newer.cursor
    last_position = older.cursor if newer.cursor is None else newer.cursor  # positions have no order
    published = max(older.published, newer.published)
    return replace(
        newer,
        cursor=ordering.pick_higher(*cursors) if newer.plan.cursor_field else last_position,
        source_state=older.source_state | newer.source_state,
        published=published,
        published_with_records=max(older.published_with_records, newer.published_with_records),
        attempted=sorted(run for run in {*older.attempted, *newer.attempted} if run >= published),
    )
