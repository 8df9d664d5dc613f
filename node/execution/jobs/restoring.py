"""Gives a new task the state that its sink has kept in bookmarks.

The state becomes a `PrunedRunsSummary`, as if the task had made the earlier runs itself and had pruned them since. So
no other code must know where it came from. `collect copy` does that whenever its state folder and its sink disagree. A
task of a mesh does it once. It then stores its own identity in the sink, which refuses the command.
"""

import asyncio
import functools
from collections.abc import Sequence

import msgspec
from msgspec.structs import astuple, replace

from collect_node.plugin import Retryable, WritesFiles
from node.execution.host.binding import ONLY_STREAM
from node.execution.host.change_rules import FILE_COMMIT_SECONDS
from node.execution.host.plugin_calls import TakeOverCopy
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.inspection import InspectedStream, InspectJob, TaskInspector
from node.execution.jobs.saved_logs import SavedLog
from node.execution.pipeline.bookmarks import SavedState
from state.facts import BoundNames, CarriedState, Fields, PrunedRunsSummary, StreamState, merge_fields


def summarize_streams(streams: Sequence[InspectedStream]) -> PrunedRunsSummary:
    """Turn the state that the streams have `saved` in bookmarks into the summary with which a new task starts.

    The result has one entry in `collected`, and the caller must give the task the generation of that entry.
    """
    carried = CarriedState("", 0, 0)
    names = BoundNames()
    states = []
    for stream in streams:
        if (saved := stream.saved) is None:
            continue
        names = names.add(rename_saved_names(stream))
        known = merge_fields(carried.fields, _rename_fields(saved.known, stream.name) if stream.name else saved.known)
        if not (stream.plan and stream.name):
            carried = CarriedState(saved.run, saved.generation, 0, saved.cursor, saved.notes, published=saved.run)
        carried = replace(carried, fields=known)
        if stream.plan:
            states.append(_build_stream_state(stream, saved))
    return PrunedRunsSummary(collected=[carried], streams=states, names=names or None)


def summarize_log(saved: SavedLog) -> PrunedRunsSummary:
    """Turn the state that a command's change stream has saved in its sink into the summary with which a task starts."""
    position = msgspec.to_builtins(saved.position)
    carried = CarriedState(saved.published, saved.identity.generation, 0, position, published=saved.published)
    return PrunedRunsSummary(collected=[carried], names=saved.names)


def _build_stream_state(stream: InspectedStream, saved: SavedState) -> StreamState:
    assert stream.plan is not None
    used = saved.settings or stream.plan
    plan = replace(stream.plan, mode=used.mode, cursor_field=used.cursor_field, sinks=used.sinks)
    content = stream.sinks[0].content
    with_records = saved.run if content.has_records or content.records else ""  # a Redis list has only the count
    return StreamState(
        replace(plan, generation=saved.generation), "", saved.cursor, saved.notes, saved.run, with_records
    )


def rename_saved_names(stream: InspectedStream) -> BoundNames:
    """Return the saved field names of a stream, filed under the name that the stream has now.

    The name differs if a table was copied alone before and is copied with others now, or the other way round.
    """
    names = stream.saved.names if stream.saved else BoundNames()
    if stream.name:
        return BoundNames(*(_rename_fields(part, stream.name) for part in astuple(names)))
    return names.add(BoundNames(_rename_fields(names.columns, ONLY_STREAM), _rename_fields(names.bound, "")))


def _rename_fields(fields: Fields, stream: str) -> Fields:
    renamed = ({key if key.startswith("\0") else stream: names} for key, names in fields.items())
    return functools.reduce(merge_fields, renamed, {})


async def take_over_copy(plugins: JobPlugins) -> None:
    """If a command has left bookmarks for this source, have the node start the run again from them.

    It inspects the source and the sink, so call it only after the sink has turned out to be another task's.
    """
    job = plugins.info.job
    ask = plugins.process_host.ask
    is_new_task = not job.generation and job.past is not None and not job.past.last_run
    if ask is None or job.run_policy.keeps_state_in_sink or not is_new_task:
        return

    if plugins.info.follows_log:
        if request := await _plan_log_takeover(plugins):
            await ask(request)
        return

    for is_named in (True, False):  # the command may have had the name by default
        if streams := list(filter(_can_continue, await _inspect_streams(plugins, is_named=is_named))):
            sinks = [stream.sinks[0] for stream in streams]
            runs = [max(sink.content.history.run, sink.identity.run) for sink in sinks if sink.identity]
            await ask(TakeOverCopy(job.key, summarize_streams(streams), runs))
            return


async def _inspect_streams(plugins: JobPlugins, *, is_named: bool = True) -> list[InspectedStream]:
    job = plugins.info.job
    call = InspectJob(bookmarks=True, is_named=is_named)
    first = replace(job, key=replace(job.key, kind=call.kind), stream=None, stream_states={}, names=None)
    return (await TaskInspector(JobPlugins(first, plugins.process_host), call).inspect()).streams


async def _plan_log_takeover(plugins: JobPlugins) -> TakeOverCopy | None:
    """Build the request with which a new task takes over the change stream of a command; None if it cannot.

    The task continues at the command's position, or else loads all tables again if that loses no row. This waits for
    one commit interval, and raises Retryable if the command is still writing.
    """
    info = plugins.info

    async def read_log() -> SavedLog | None:
        return next((stream.sinks[0].log for stream in await _inspect_streams(plugins)), None)

    saved = await read_log()
    if saved is None or not (saved.has_same_options and saved.position):
        return None

    await asyncio.sleep(FILE_COMMIT_SECONDS + 1)
    if await read_log() != saved:
        raise Retryable("the `collect copy` that this task continues is still running; stop it", code="conflict")

    identity = saved.identity
    state = summarize_log(saved)
    if not saved.can_continue:
        if identity.keeps_rows and not info.get_sink_traits(0).has(WritesFiles):
            return None
        state = replace(state, collected=[CarriedState("", identity.generation + 1, 0)])
    return TakeOverCopy(info.job.key, state, [identity.run], identity.created_ms, saved.revision)


def _can_continue(stream: InspectedStream) -> bool:
    """Check whether a task can continue a command's copy of a stream. If its cursor is lost, only an upsert can."""
    sink = stream.sinks[0]
    is_from_command = sink.identity is not None and sink.identity.is_command
    return is_from_command and stream.saved is not None and (sink.upserts or not stream.saved.is_lost)
