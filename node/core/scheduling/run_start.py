"""What a new run starts from: the cursor, the gaps, or the run that it retries. Also makes the jobs for its shards."""

import functools
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec import json, structs

from collect_node._data import ordering
from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.outcomes import DOUBT
from collect_node.plugin import Range, ShardPlan
from collect_node.schema.spec import Limits, RangeSpec
from node.core.forecast.past_runs import GOOD_STATES
from node.core.protocol.jobs import (
    ACCEPT_NEW_HINT,
    CONCURRENCY_HINT,
    FAILED_TARGETS,
    PUBLISHED_STREAMS_HINT,
    RETRIED_RUN_HINT,
    SOURCE_FAILED_HINT,
    Job,
    JobKind,
    Replay,
    ShardResults,
    StepsInput,
    hash_position,
)
from node.core.protocol.run_notes import EMPTY, FILLED, select_selectors
from node.core.protocol.streams import narrow_job
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.dead_letters import (
    count_passed_transforms,
    get_stored_letters,
    list_letter_runs,
    list_letter_types,
    list_replay_records,
    list_replayed_streams,
)
from node.core.scheduling.dependencies import is_triggered_run
from node.core.scheduling.due_times import find_due_ms, list_skipped_times
from node.core.scheduling.past import (
    build_initial_past,
    has_stopped_at_restore,
    is_refresh_pending,
    is_sink_accepted,
    is_starting_over,
    summarize_earlier_runs,
)
from node.core.scheduling.quarantine import get_inherited_crashes
from node.core.scheduling.restarts import get_requested_run
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard, ShardSet
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.stream_state import apply_given_cursors, collect_stream_states, has_separate_streams
from node.core.scheduling.streams import RunStreams
from node.core.scheduling.task import LiveTask, has_passed_on_doubted_rows
from node.spec.effective import EffectiveSpec, compute_lower_bound, find_ranges_to_collect
from sharding.ownership import Token
from state import merge
from state.coverage import find_gaps
from state.entries import RunFacts
from state.facts import (
    BoundNames,
    CarriedState,
    Fields,
    FinishedLoad,
    PlannedShard,
    RunFact,
    RunPlan,
    StreamPlan,
    StreamState,
    make_publish_key,
    make_shard_key,
    split_shard_key,
)
from state.merge import RunRequest
from state.summaries import is_run_pruned

OUTDATED_REPLAY = (
    "the task starts over, so a replay would replace all its rows with the dead letters alone; "
    "run it with `collect run TASK` first, and then replay the dead letters that remain"
)

SHARDS_PER_NODE = 4
"""The default of `limits.shards`, for each node."""


def find_run_definition(task: LiveTask, run: str) -> EffectiveSpec:
    """Return the spec and generation with which the run began, or the current ones if the ledger lacks the run."""
    facts = task.facts.runs.get(run)
    fact = merge.pick_run_fact(facts.facts) if facts is not None else None
    return task.effective if fact is None else task.effective.restore_for_run(fact)


def create_run(
    task: LiveTask, request: RunRequest, token: Token, now_ms: int, *, definition: EffectiveSpec, sharded: bool
) -> LiveRun:
    """Create a new run. `sharded` says whether the source splits its runs into shards.

    A run over a range gets a planning job even if the source does not, because the plan records which parts the run
    covers. A replay of dead letters gets its plan here, without a job.
    """
    spec = definition.spec
    replay = request.kind == "letters"
    solo = not (replay or spec.mode == "range" or sharded or spec.targets)
    # The load time must increase with each run, even if the clock of an earlier steward was ahead.
    load_ms = max(now_ms, task.facts.runs.last_load_ms + 1)
    min_records = 0 if replay else spec.expect.records or 0
    upstream = task.upstream.runs if task.upstream and is_triggered_run(request.run) else {}

    run = LiveRun(
        request=request,
        name=request.run,
        effective=definition,
        fingerprint=definition.compute_fingerprint(),
        generation=definition.generation,
        token=token,
        scheduled_ms=request.at_ms,
        started_ms=now_ms,
        load_ms=load_ms,
        solo=solo,
        min_records=min_records,
        phase="shards" if solo else "plan",
        shards=ShardSet([PlannedShard("0")] if solo else ()),
        step=LiveShard(PlannedShard("plan"), "plan"),
        crashes=get_inherited_crashes(task),
        host_failures=task.host_failures,
        upstream=upstream,
    )
    if definition.uses_due:
        run.due_ms = find_due_ms(task, request)
        if request.kind == "schedule" and task.effective.spec.is_periodic:
            run.skipped_ms = list_skipped_times(task, run.due_ms)
    if replay:
        shards, streams = _plan_replay(task, request, definition)
        run.adopt_plan(shards, streams=streams)
    return run


def _plan_replay(
    task: LiveTask, request: RunRequest, definition: EffectiveSpec
) -> tuple[list[PlannedShard], list[StreamPlan]]:
    """Plan a replay of dead letters: one shard for each stream that has some, with the settings of its last run."""
    names = list_replayed_streams(request, task.facts)
    states = collect_stream_states(task.facts, without=request.run)
    plans = {name: state.plan for name, state in states.items()}
    current = {}  # the plans that a replay can still use; "" is the name of a task's only stream
    for name, plan in plans.items():
        is_usable = states[name].published or not name
        if is_usable and plan.task_generation == definition.generation:
            current[name] = plan

    has_one_stream = "" in current or not plans.keys() - {""} or definition.spec.combine_streams
    if not names or has_one_stream:
        return [PlannedShard("letters")] if names else [], [current[""]] if "" in current else []

    outdated = "it was not published with its current settings; run the task, then replay the dead letters that remain"
    streams = []
    for name in sorted(names):
        if name in current:
            # Because of foreign keys, a stream waits for those in its `after`, but only if they are replayed too.
            parents = list(names & current.keys() & set(current[name].after))
            stream = structs.replace(
                current[name], status="", error="", fault=None, since=None, source_state={}, after=parents
            )
        else:
            last_plan = plans.get(name, StreamPlan(name or "?", generation=-1))
            stream = structs.replace(last_plan, status="failed", error=outdated)
        streams.append(stream)

    replayed = [stream.name for stream in streams if not stream.status]
    shards = [PlannedShard(make_shard_key(name, "letters")) for name in replayed]
    return [*shards, *(PlannedShard(make_publish_key(name), weight=0) for name in replayed)], streams


def is_replay_outdated(task: LiveTask, run: LiveRun) -> bool:
    """Tell whether the run replays dead letters, and a change since its request has made the task start over."""
    if run.request.kind != "letters" or run.stream_runs is not None:
        return False
    return run.request.revision < run.effective.revision and is_starting_over(task, run.generation)


def _is_first_run(task: LiveTask, run: LiveRun) -> bool:
    has_earlier_rows = task.facts.summaries or run.generation or is_sink_accepted(task, run)
    has_earlier_rows = has_earlier_rows or task.id.task_index in task.submission.done
    return task.facts.runs.keys() <= {run.name} and not has_earlier_rows  # its own fact may not be written yet


def _has_published_records(task: LiveTask) -> bool:
    bulk_outcome = task.submission.find_outcome(task.id.task_index)  # the outcome of a small first run
    published = bool(merge.find_last_run(task.facts, _has_records))
    published |= any(summary.totals.written for summary in task.facts.summaries)
    return published or (bulk_outcome is not None and bulk_outcome.group.written > 0)


def _has_records(_name: str, run: RunFacts) -> bool:
    fact = merge.pick_run_fact(run.facts)
    return fact is not None and fact.published and fact.totals.written != 0


def set_starting_point(scheduler: SchedulerState, task: LiveTask, run: LiveRun) -> None:
    """Set what a new run starts from: the cursor, the ranges that are not collected yet, or the run that it continues.

    A run with nothing to read moves on to its `[[steps]]` or to publishing. For a run that continues another, and for a
    replay of several streams, this also queues the fact of its plan.
    """
    spec = run.effective.spec
    if run.request.kind == "letters":
        if run.stream_runs is not None:  # later runs must know that the sinks of these streams have this run
            shards = [shard.plan for shard in run.shards.values()]
            scheduler.queue_plan(
                task, run.name, RunPlan(run.token, shards, streams=list(run.stream_runs.plans.values()))
            )
        run.advance_phase()
        return

    if loaded := _find_finished_load(task, run):
        run.begin_steps(loaded)
        return

    if spec.has_target_scopes:  # the sink has the targets' cursors. A retry skips targets that are already published
        before = task.facts.runs.get(run.request.origin)
        fact = merge.pick_run_fact(before.facts) if before else None
        if fact and fact.revision == run.effective.revision:
            run.origin = fact.origin or run.request.origin
        else:
            run.origin = ""
        return

    origin = _find_unfinished_run(scheduler, task, run)
    # An edit, a refresh or a reload is a command in the ledger, so the generation and the cursor reflect it already.
    cursor = find_cursor(task, run.generation)
    if origin:
        _resume_from_run(scheduler, task, run, origin)
    elif spec.incremental is not None:
        run.since = compute_lower_bound(spec, cursor)
    elif run.resumes_by_position:
        run.since = None if cursor is None else (cursor, False)
    elif spec.mode == "range":
        run.ranges = find_ranges_to_collect(
            spec, list_covered_range_parts(task, run.generation), force=run.request.force
        )
        if not run.ranges and not merge.merge_source_state(task.facts, run.generation):
            # The whole range is covered already, so the run has nothing to plan or read.
            run.adopt_plan([])
            run.advance_phase()


def _find_finished_load(task: LiveTask, run: LiveRun) -> FinishedLoad | None:
    """Return the `FinishedLoad` if the run has no rows to copy and can begin with the task's `[[steps]]`, or else None.

    A task that has only steps always can. A retry can if only the steps have failed, unless the task has started over
    since.
    """
    if run.effective.spec.steps and run.effective.spec.has_only_steps:
        return FinishedLoad(run.name, "succeeded", 0)

    before = task.facts.runs.get(run.request.origin)
    fact = merge.pick_run_fact(before.facts) if before is not None else None
    if fact is None or fact.generation != run.generation or fact.revision < task.desired.cursor_revision:
        return None
    return fact.loaded


def _find_unfinished_run(scheduler: SchedulerState, task: LiveTask, run: LiveRun) -> str:
    """Return the id of the earlier run whose positions this run can take over, or "" if there is none.

    Usually that is the run that the user retries. An incremental run also continues an unpublished last run if:

    - the source delivers each record only once, as a queue does: only a later run can publish what was committed;
    - the source `ReadsOffsets`: the committed records may have expired there;
    - a sink is a log, such as a topic or a Redis list: it would get the committed records a second time;
    - a doubt has stopped it, and a sink has passed its rows on. Otherwise each run would send them again.

    The other streams of a run wait while it is continued. So a failed run of several streams is continued only if a log
    has rows of a stream that is not published.
    """
    if run.request.origin and not _is_retry_obsolete(task, run):
        return run.request.origin

    spec = run.effective.spec
    reads_offsets = scheduler.reads_offsets(spec.source["plugin"])
    may_not_read_again = run.resumes_by_position or reads_offsets
    if spec.mode != "incremental":
        return ""

    last = next((name for name in task.iter_load_names() if name < run.name), "")
    fact = merge.find_run_fact(task.facts, last)
    if scheduler.writes_log(spec.sink) and has_interrupted_stream(task, last) and _has_same_streams(task, run, last):
        return last
    if fact is None or not _is_load_unfinished(task, fact, run.generation):
        return ""
    if not (may_not_read_again or scheduler.writes_log(spec.sink) or has_passed_on_doubted_rows(fact)):
        return ""
    if not (run.solo or _has_plan_for_one_stream(task.facts.runs[last]) or _can_continue_streams(task, run, last)):
        return ""
    if fact.error_code == "source-changed" and not may_not_read_again:
        return ""  # its positions mean nothing any more

    was_stopped_by_sink = fact.sink_generation is not None  # the sink contradicted the task's past
    if was_stopped_by_sink and not (fact.origin or fact.totals.written):
        return ""  # it stored nothing, and the sink may have the positions of another task's run under the same id
    return last


def _is_load_unfinished(task: LiveTask, fact: RunFact, generation: int) -> bool:
    """Check whether a run of this generation ended before it was published, and no user has set the cursor since."""
    if fact.published or fact.generation != generation:
        return False
    if fact.loaded is not None:  # only its steps were left
        return False
    return fact.state in ("failed", "cancelled") and fact.revision >= task.desired.cursor_revision


def _has_plan_for_one_stream(run: RunFacts) -> bool:
    """Check whether the run has planned shards of a single stream."""
    plan = merge.pick_plan(run)
    return plan is not None and bool(plan.shards) and not any(stream.name for stream in plan.streams)


def _can_continue_streams(task: LiveTask, run: LiveRun, last: str) -> bool:
    """Check whether `run` can continue `last`, a run of several streams, with its plan.

    The user must have cancelled that run alone, not the whole task, or a doubt must have stopped it after a sink had
    passed its rows on. All its streams must have been planned, the task must be unchanged, and `run` must refresh no
    stream.
    """
    facts = task.facts.runs[last]
    fact = merge.pick_run_fact(facts.facts)
    plan = merge.pick_plan(facts)
    if fact is None or plan is None or not plan.shards:
        return False
    if not (last in task.desired.abandoned or has_passed_on_doubted_rows(fact)):
        return False

    has_unplanned_stream = any(stream.status == "failed" for stream in plan.streams)
    return not has_unplanned_stream and _has_same_streams(task, run, last)


def _has_same_streams(task: LiveTask, run: LiveRun, last: str) -> bool:
    """Check that the task and its cursors are unchanged since the run `last`, and that `run` refreshes no stream."""
    fact = merge.find_run_fact(task.facts, last)
    if fact is None or run.request.streams or fact.revision < task.desired.cursor_revision:
        return False
    return (fact.revision, fact.fingerprint) == (run.effective.revision, run.fingerprint)


def has_interrupted_stream(task: LiveTask, name: str) -> bool:
    """Check whether one of the several streams of a run has failed after it had committed rows, and can continue."""
    fact = merge.find_run_fact(task.facts, name)
    if fact is None or fact.state not in ("failed", "partial"):
        return False

    runs = task.facts.runs
    ended = (runs[fact.origin].ended if fact.origin in runs else {}) | runs[name].ended
    written = {split_shard_key(key)[0] for key, shard in ended.items() if shard.totals.written}
    failed = {split_shard_key(key)[0] for key, shard in ended.items() if shard.state == "failed"}
    # With the same plan and positions, these would fail in every run.
    hopeless = {
        split_shard_key(key)[0] for key, shard in ended.items() if shard.code in ("source-changed", "nothing-usable")
    }
    return bool((written & failed) - hopeless - {""})


def _is_retry_obsolete(task: LiveTask, run: LiveRun) -> bool:
    """Check whether the retry of a failed run must start like a new run, so that no record is collected twice.

    That is the case if a later run has collected what the failed run was to collect, or if the task was replaced.
    """
    name = run.request.origin
    facts = {run_id: fact for run_id in task.facts.runs if (fact := merge.find_run_fact(task.facts, run_id))}
    if run.generation and task.find_bulk_failure(name):  # the task has started over since
        return True
    if (failed := facts.get(name)) is None:
        return is_run_pruned(task.facts.summaries, name)
    if failed.revision < task.desired.cursor_revision:  # the user has set the cursor since
        return True
    if failed.error_code == FAILED_TARGETS:  # its shards have ended, so continuing them would read nothing
        return True

    plan = merge.pick_plan(task.facts.runs[name])
    if plan and any(stream.name for stream in plan.streams):  # the failed run had several streams
        has_unplanned_stream = any(stream.status == "failed" for stream in plan.streams)
        was_edited = failed.revision != run.effective.revision or failed.fingerprint != run.fingerprint
        # A retry reuses the plan, in which a stream that failed during planning has no shards.
        return has_unplanned_stream or was_edited or any(name < other < run.name for other in facts)

    if failed.generation != run.generation:
        return True
    spec = run.effective.spec
    may_have_other_code = spec.source.get("code") and failed.fingerprint != run.fingerprint
    if spec.mode == "full" and may_have_other_code:  # one copy must not mix the rows of two versions
        return True

    later = _list_later_published_runs(task, facts, name)
    if not later:
        return False
    if spec.mode != "range":
        return True

    # Later runs over a range matter only if they cover a part of the failed run's ranges.
    covered = [part for run_id, part in merge.list_covered_ranges(task.facts, run.generation) if run_id in later]
    return find_gaps(failed.ranges, covered, ordering.to_sort_key) != find_gaps(failed.ranges, [], ordering.to_sort_key)


def _list_later_published_runs(task: LiveTask, facts: dict[str, RunFact], name: str) -> list[str]:
    """List the runs of the same generation that were published after the run `name`, except retries and replays."""
    failed = facts[name]
    replays = task.replay_runs
    later = []
    for run_id, fact in facts.items():
        if not fact.published or fact.generation != failed.generation:
            continue
        has_same_origin = (fact.origin or run_id) == (failed.origin or name)
        is_later = run_id > name or fact.finished_ms > failed.finished_ms
        if is_later and not has_same_origin and run_id not in replays:
            later.append(run_id)
    return later


def _resume_from_run(scheduler: SchedulerState, task: LiveTask, run: LiveRun, origin: str) -> None:
    """Take over the plan and the positions of the run `origin`. Its finished shards stay finished."""
    before = task.facts.runs.get(origin)
    fact = merge.pick_run_fact(before.facts) if before is not None else None
    # After several retries, the sinks still know the run by the id of the first one.
    run.origin = (fact.origin if fact is not None else "") or origin
    if before is None or fact is None:
        return

    run.since = fact.since
    run.ranges = list(fact.ranges)
    run.generation = fact.generation
    run.load_ms = fact.load_ms or fact.started_ms
    if fact.totals.written:  # otherwise no rows can be mixed, and a newer version may be what mends the failure
        run.plugin_versions = fact.plugin_versions

    plan = merge.pick_plan(before)
    if plan and not run.solo:
        scheduler.queue_plan(task, run.name, structs.replace(plan, token=run.token))
        run.adopt_stored_plan(plan)

    for shard in run.shards.values():
        ended = before.ended.get(shard.key)
        if ended is not None and ended.state == "succeeded" and not run.solo:
            shard.restore_outcome(ended)
            run.unrecorded_ends.append(ended)
        elif ended is not None and not run.is_stream_publish(shard):
            shard.resume_from_shard(ended)
    run.advance_phase()


def find_cursor(task: LiveTask, generation: int) -> object:
    """Return the highest cursor that a run of this generation has left, or the last if there is no cursor field.

    A cursor that the user has set counts too, and replaces those of the runs before it.
    """
    given = task.desired.cursor if generation == task.desired.generation else None
    step = _pick_last_cursor if task.effective.spec.incremental is None else _pick_highest_cursor
    cursor: object = merge.fold_carried_state(task.facts, step, None, generation, task.desired.cursor_revision)
    return task.pick_cursor([given, cursor])


def _pick_last_cursor(cursor: object, states: Sequence[CarriedState]) -> object:
    return next((state.cursor for state in reversed(states) if state.cursor is not None), cursor)


def _pick_highest_cursor(cursor: object, states: Sequence[CarriedState]) -> object:
    for state in states:
        if state.cursor is not None:
            cursor = state.cursor if cursor is None else ordering.pick_higher(cursor, state.cursor)
    return cursor


def list_covered_range_parts(task: LiveTask, generation: int) -> list[tuple[object, object]]:
    """Return the ranges that finished shards of this generation cover, without merging adjacent ones."""
    return [part for _, part in merge.list_covered_ranges(task.facts, generation)]


def build_job(task: LiveTask, run: LiveRun, shard: LiveShard, *, nodes: int, mesh_id: str, is_command: bool) -> Job:
    """Build the job for a shard that is leased now.

    `nodes` is the number of live nodes, or of eligible nodes for a task with targets.
    """
    # The run is published, and only the task's steps remain.
    if run.loaded is not None:
        return _build_steps_job(task, run, run.loaded)

    job = _build_task_job(task, run, shard, nodes=nodes, mesh_id=mesh_id, is_command=is_command)
    if limit := task.effective.limits.concurrency:
        share = max(1, limit // max(1, run.shards.open_count))  # the count only falls, so a share stays valid
        job = structs.replace(job, hints={**job.hints, CONCURRENCY_HINT: share})

    if run.stream_runs is not None:
        narrow = functools.partial(_build_stream_job, task, run, run.stream_runs, mesh_id=mesh_id)
        # Streams that foreign keys tie together are published by one job, which carries the jobs of the others.
        if not (related := run.stream_runs.list_related_shards(shard)):
            return narrow(job)
        jobs = (structs.replace(job, key=run.make_job_key(str(task.id), other)) for other in related)
        return narrow(job).with_related(map(narrow, jobs))

    # Each call of `collect copy` is meant to append its rows, even if it takes the place of a failed one.
    if run.request.kind == "retry" and not job.run_policy.keeps_state_in_sink:
        job = structs.replace(job, hints={**job.hints, **_build_retry_hints(task, run)})
    if run.request.accepted and run.effective.spec.skips_targets:
        job = structs.replace(job, hints={**job.hints, ACCEPT_NEW_HINT: True})
    if run.effective.spec.has_target_scopes:
        return _build_targets_job(task, run, job, nodes=nodes, mesh_id=mesh_id)
    if run.effective.spec.has_one_result:  # the job retries its targets itself
        job = structs.replace(job, spec=_encode_live_spec(task, run))
    if job.key.kind == JobKind.PLAN:
        states = apply_given_cursors(collect_stream_states(task.facts, without=job.sink_run), task.desired)
        reload = _find_last_reload(task, run)
        return structs.replace(job, stream_states=states, stream_resets=collect_stream_resets(task), reload=reload)
    # A change stream has no plan, so its only job must learn which tables the user has refreshed.
    if run.resumes_by_position and (resets := collect_stream_resets(task)):
        job = structs.replace(job, stream_resets=resets)
    return job if run.only_stream is None else structs.replace(job, stream=run.only_stream)


def _build_retry_hints(task: LiveTask, run: LiveRun) -> dict[str, Any]:
    """Return the `Job.hints` that tell a retry what the failed runs have published, so that it can skip that.

    It needs them if it cannot continue the failed run, for example after an edit.
    """
    retried = _list_retried_runs(task, run.name)
    if retried and run.effective.spec.has_target_scopes:
        return {RETRIED_RUN_HINT: retried[0]}

    published = {}
    for name in retried:
        facts = task.facts.runs.get(name)
        plan = merge.pick_plan(facts) if facts else None
        if facts is None or plan is None:
            continue
        for stream in plan.streams:
            ended = facts.ended.get(make_publish_key(stream.name))
            # The job that plans also publishes small streams.
            if stream.status == "succeeded" or stream.copied is not None or (ended and ended.state == "succeeded"):
                published[stream.name] = stream.generation
    return {PUBLISHED_STREAMS_HINT: published} if published else {}


def _list_retried_runs(task: LiveTask, name: str) -> list[str]:
    """List the failed run and its earlier retries that have led to the retry `name`, oldest first."""
    origins = {request.run: request.origin for request in task.desired.requests}
    retried = []
    while name := origins.pop(get_requested_run(name), ""):
        retried.append(name)
    return retried[::-1]


def _find_last_reload(task: LiveTask, run: LiveRun) -> int:
    return task.desired.cursor_revision if run.effective.revision >= task.desired.cursor_revision else 0


def _build_targets_job(task: LiveTask, run: LiveRun, job: Job, *, nodes: int, mesh_id: str) -> Job:
    """Return the job with the fields for a task with targets, such as the targets to collect, refresh or reload.

    Every shard gets them, because each plans and publishes its own targets.
    """
    requests = [request for request in task.desired.requests if request.run <= run.name]
    refreshes = [request for request in requests if request.refreshes_targets]
    reloads = [request for request in requests if request.reloads_targets]
    return structs.replace(
        job,
        spec=_encode_live_spec(task, run),
        hints={**job.hints, "nodes": nodes},
        past=structs.replace(build_initial_past(task.submission, mesh_id), accept_sink=is_sink_accepted(task, run)),
        min_records=run.min_records,
        reload=_find_last_reload(task, run),
        stream_resets=collect_stream_resets(task),
        targets=run.request.targets,
        target_resets={target: request.revision for request in refreshes for target in request.targets},
        target_reloads={target: request.revision for request in reloads for target in request.targets},
    )


def _encode_live_spec(task: LiveTask, run: LiveRun) -> bytes:
    """Return the spec of the run, with the limits and the retry policy that its task has now."""
    return json.encode(structs.replace(run.effective.spec, limits=task.effective.limits, retry=task.effective.retry))


def collect_stream_resets(task: LiveTask) -> dict[str, int]:
    """Map each stream name or pattern that the user has refreshed to the task's revision at its last refresh."""
    return {pattern: request.revision for request in task.desired.requests for pattern in request.streams}


def _build_steps_job(task: LiveTask, run: LiveRun, loaded: FinishedLoad) -> Job:
    """Build the job that runs the task's `[[steps]]`.

    Its position is the number of steps that are done. The limits of the task apply only to its load.
    """
    return Job(
        key=run.make_job_key(str(task.id), run.step),
        tenant=task.tenant,
        spec=json.encode(structs.replace(run.effective.spec, limits=Limits())),
        token=run.token,
        attempt=run.step.attempt,
        resume=run.step.position,
        origin=loaded.run,
        steps=StepsInput(records=loaded.records),
        due_ms=run.due_ms,
        pause=task.needs_quorum,
    )


def _build_stream_job(task: LiveTask, run: LiveRun, stream_runs: RunStreams, job: Job, mesh_id: str) -> Job:
    """Narrow a job to the stream of its shard."""
    name, key = split_shard_key(job.key.shard)
    if job.key.kind == JobKind.PUBLISH:
        if stream_runs.states is None:
            stream_runs.states = collect_stream_states(task.facts, without=job.sink_run)
        shards = stream_runs.list_reading_shards(name)
        totals = stream_runs.sum_totals(name)
        results = ShardResults(
            shards=tuple(split_shard_key(shard.key)[1] for shard in shards),
            positions=tuple(hash_position(shard.position) for shard in shards),
            records=totals.written,
            dead=totals.dead,
            skipped=totals.skipped,
            had_records=_may_have_records(stream_runs.states.get(name)),
        )
        past = structs.replace(build_initial_past(task.submission, mesh_id), accept_sink=is_sink_accepted(task, run))
        job = structs.replace(job, plan=None, replay=None, results=results, past=past)
    else:
        replay = job.replay and structs.replace(job.replay, letters=list_replay_records(run.request, task.facts, name))
        job = structs.replace(job, plan=job.plan and structs.replace(job.plan, key=key), replay=replay)

    job = narrow_job(job, stream_runs.plans[name], (stream_runs.states or {}).get(name))
    known = _select_stream(job.known, name)
    names = job.names and BoundNames(_select_stream(job.names.columns, name), _select_stream(job.names.bound, name))
    return structs.replace(job, known=known, names=names, replaces=job.replaces and run.request.kind != "letters")


def _select_stream(fields: Fields, name: str) -> Fields:
    return {key: fields[key] for key in (name, name + EMPTY, name + FILLED) if key in fields}


def _may_have_records(state: StreamState | None) -> bool:
    """Check whether the sinks may hold records of a stream from earlier runs.

    A stream that is starting over counts as having some, because its state does not say what its earlier generations
    have published.
    """
    if state is None:
        return False
    return bool(state.published_with_records) or (not state.published and state.plan.generation > 0)


def _build_task_job(
    task: LiveTask, run: LiveRun, shard: LiveShard, *, nodes: int, mesh_id: str, is_command: bool
) -> Job:
    """Build a job that plans, reads or publishes, before it is narrowed to a stream or extended for targets.

    Only a job that publishes gets data about all shards. It would be too much to send with each of thousands.
    """
    spec = run.effective.spec
    limits = task.effective.limits
    # `run.step` is the job that plans or publishes. A solo run has none of these: its only shard does everything.
    is_step = shard is run.step
    covers_whole_run = is_step or run.solo
    publishes = run.solo or (is_step and run.phase == "publish")
    plans = is_step and run.phase == "plan"

    if run.known_fields is None:
        run.known_fields = task.collect_seen_fields(run.generation)
    names = _find_bound_names(task, run)
    run_names = _find_run_names(task, names) if run.solo and (spec.transform or spec.streams) else None

    job = Job(
        key=run.make_job_key(str(task.id), shard),
        tenant=task.tenant,
        spec=_encode_spec_with_rate(run.effective, limits.rate_key, limits.rate, task.priority),
        token=run.token,
        attempt=shard.attempt,
        generation=run.generation,
        mode=spec.mode,
        range=_to_range(spec.range) if spec.range is not None else None,
        ranges=tuple((a, b) for a, b in run.ranges),
        since=run.lower_bound,
        cursor=None if spec.incremental is None else find_cursor(task, run.generation),
        hints={"shards": limits.shards or SHARDS_PER_NODE * max(1, nodes)},
        plan=None if covers_whole_run else ShardPlan(**structs.asdict(shard.plan)),
        resume=shard.position,
        base=shard.base.select_counts(),
        rate=shard.rate,
        dead_budget=max(0, spec.errors.max - _count_committed_letters(run)) if spec.errors.dead_letters else 0,
        past=summarize_earlier_runs(task, run, mesh_id) if covers_whole_run else None,
        is_command=is_command,
        replaces=_is_replacing_run(task, run),
        is_first_run=_is_first_run(task, run),
        origin=run.origin,
        known=run.known_fields,
        names=names,
        run_names=run_names,
        pause=task.needs_quorum,
        max_cursor=shard.max_cursor,
        min_records=run.min_records if run.solo or plans else 0,
        schema=run.schema,
        load_ms=run.load_ms,
        due_ms=run.due_ms,
        earlier_tables=_find_earlier_tables(task) if run.generation and shard.position is None else None,
    )

    if run.solo and shard.fault and shard.fault.side == "source":
        job = structs.replace(job, hints={**job.hints, SOURCE_FAILED_HINT: True})
    if plans:
        job = _add_source_state(job, task, run)
    elif run.solo and spec.incremental is not None:  # see `collect_node._plugin.final_state`
        notes = merge.merge_source_state(task.facts, run.generation, task.desired.cursor_revision)
        job = _add_restored_hint(structs.replace(job, notes=notes), task, run)
    if publishes:
        job = structs.replace(job, results=_sum_shard_results(task, run))
    if run.request.kind == "letters" and run.request.letters:
        job = structs.replace(job, replay=_build_replay(task, run))
    return job


def _is_replacing_run(task: LiveTask, run: LiveRun) -> bool:
    """Check whether the run replaces the rows of earlier runs. A replay of dead letters only adds to them."""
    if run.request.kind == "letters":
        return False
    # A new generation replaces the runs that a sink knows. A full refresh must not add to other rows either.
    mode = run.effective.spec.mode
    return mode == "full" or (mode == "incremental" and is_refresh_pending(task, run.generation))


def _add_source_state(job: Job, task: LiveTask, run: LiveRun) -> Job:
    """Give a job that plans the state that the source has saved, or else the last run's final positions."""
    source_state = merge.merge_source_state(task.facts, run.generation, task.desired.cursor_revision)
    replaced = None if source_state else _find_replaced_positions(task, run)
    return _add_restored_hint(structs.replace(job, notes=source_state, replaced=replaced), task, run)


def _add_restored_hint(job: Job, task: LiveTask, run: LiveRun) -> Job:
    if job.cursor is not None and has_stopped_at_restore(task, run.generation):
        return structs.replace(job, hints={**job.hints, RESTORED_HINT: True})
    return job


def _sum_shard_results(task: LiveTask, run: LiveRun) -> ShardResults:
    finished = run.list_publishable_shards()
    totals = run.shards.sum_totals()
    return ShardResults(
        shards=finished,
        positions=tuple(hash_position(run.shards[key].position) for key in finished),
        complete=not run.list_failed_shards(),
        records=totals.written,
        dead=totals.dead,
        skipped=totals.skipped,
        had_records=not totals.written and _has_published_records(task),
        selectors=select_selectors(totals.fields),
        doubt=_find_target_doubt(task, run) if run.effective.spec.has_one_result else "",
    )


def _find_target_doubt(task: LiveTask, run: LiveRun) -> str:
    """Return the error of the first target that a doubt has stopped, or "". Its dead letter has it."""
    letters = (letter for name in (run.name, run.origin) for letter in get_stored_letters(task.facts, name))
    return next((letter.reason for letter in letters if letter.code == DOUBT), "")


def _build_replay(task: LiveTask, run: LiveRun) -> Replay:
    return Replay(
        letters=list_replay_records(run.request, task.facts),
        passed=count_passed_transforms(run.request, task.facts),
        letter_types=list_letter_types(run.request, task.facts),
        letter_runs=list_letter_runs(run.request, task.facts),
    )


def iter_positions(task: LiveTask) -> Iterator[tuple[str, Any]]:
    """Yield the ids and positions of the runs of a task that has a single shard, the newest first.

    The last pair is "" and the task's cursor, unless a run turns out to have a plan, which ends the iteration.
    """
    if task.run is not None and "0" in task.run.shards:
        yield task.run.name, task.run.shards["0"].position
    for name in task.iter_load_names():
        run = task.facts.runs[name]
        if run.plans:  # the source has several shards
            return
        if shard := run.ended.get("0") or merge.merge_live_shards(run).get("0"):
            yield name, shard.position
    yield "", find_cursor(task, task.effective.generation)


def _find_earlier_tables(task: LiveTask) -> Any:
    """Return the tables in the newest position of a change stream. None for other sources."""
    spec = task.effective.spec
    if spec.mode != "incremental" or spec.incremental is not None:
        return None
    position = next((position for _, position in iter_positions(task) if position is not None), None)
    return position.get("tables") if isinstance(position, dict) and "log" in position else None


def _find_bound_names(task: LiveTask, run: LiveRun) -> BoundNames | None:
    """Return the tables and columns that runs have found. None if there are none, or the task does not need them."""
    spec = run.effective.spec
    partitions_by_field = any("partition" in sink for sink in spec.sink)
    names_columns = spec.transform or spec.streams or "exclude" in spec.source or partitions_by_field
    if not (names_columns or spec.mode == "incremental"):
        return None

    if run.resumes_by_position or (spec.targets and run.effective.is_continuous):
        # A run that follows a log may never end, so its later attempts need what its earlier ones have found.
        names = collect_bound_names(task)
    else:
        names = run.bound_names or collect_bound_names(task, without=run.origin or run.name)
        run.bound_names = None if run.phase == "plan" else names  # the plan adds to them
    return structs.replace(names, held_back={}) or None


def _find_run_names(task: LiveTask, earlier: BoundNames | None) -> BoundNames | None:
    return BoundNames(bound=collect_bound_names(task).bound).subtract(earlier) or None


def _find_replaced_positions(task: LiveTask, run: LiveRun) -> dict[str, Any] | None:
    """Return the final position of each shard in the last published run, for `CollectRequest.replaced_positions`.

    Returns `{}` if that run was pruned, and None if there is no such run or the task does not need the positions.
    """
    mode = run.effective.spec.mode
    has_streams = has_separate_streams(task.facts)
    was_edited = bool(task.desired.spec_revision)
    if mode == "range":
        return None
    # An incremental task, or one with several streams, needs them only after an edit.
    if not was_edited and (has_streams or mode != "full"):
        return None
    if has_streams:
        return _find_stream_positions(task) or None

    runs = task.facts.runs
    # The last generation that the user has begun by starting the task over. Runs before it do not count.
    reset = task.desired.reset_generation
    name = merge.find_last_run(task.facts, _is_published_load, frozenset(task.replay_runs))
    if (fact := merge.find_run_fact(task.facts, name)) is not None:
        if fact.generation < reset:
            return None
        # A retry completes the shards of its `origin`.
        ended = (runs[fact.origin].ended if fact.origin in runs else {}) | runs[name].ended
        return {key: shard.position for key, shard in ended.items()}

    # A run that was published and then pruned has left no positions.
    has_pruned_run = any(summary.states.get(state) for summary in task.facts.summaries for state in GOOD_STATES)
    follows_reset = reset > 0 and reset == run.generation
    return {} if has_pruned_run and not follows_reset else None


def _is_published_load(name: str, run: RunFacts, replays: frozenset[str]) -> bool:
    fact = merge.pick_run_fact(run.facts)
    return fact is not None and fact.published and name not in replays


def _add_publishers(
    publishers: dict[str, str], name: str, run: RunFacts, reset: int, replays: frozenset[str]
) -> dict[str, str]:
    """Extend the map from the key of each publishing shard to the last run in which that shard has succeeded."""
    fact = merge.pick_run_fact(run.facts)
    if fact is None or fact.generation < reset or name in replays:
        return publishers
    succeeded = (key for key, shard in run.ended.items() if shard.state == "succeeded")
    return publishers | {key: name for key in succeeded if key == make_publish_key(split_shard_key(key)[0])}


def _find_stream_positions(task: LiveTask) -> dict[str, Any]:
    """Return shard key -> final position, from the last run that has published each stream since the task's reset.

    If that run was pruned, the stream has only the key of its publishing shard.
    """
    runs = task.facts.runs
    reset = task.desired.reset_generation
    positions: dict[str, Any] = {}
    publishers: dict[str, str] = merge.fold_runs(task.facts, _add_publishers, {}, reset, frozenset(task.replay_runs))
    for name in sorted(set(publishers.values()), reverse=True):
        fact = merge.pick_run_fact(runs[name].facts)
        assert fact is not None
        ended = (runs[fact.origin].ended if fact.origin in runs else {}) | runs[name].ended
        published = {key for key, shard in ended.items() if shard.state == "succeeded" and key not in positions}
        for key, shard in ended.items():
            if make_publish_key(split_shard_key(key)[0]) in published:
                positions[key] = shard.position

    pruned = (state for summary in task.facts.summaries for state in summary.streams if state.published)
    return {
        make_publish_key(state.plan.name): None for state in pruned if state.plan.task_generation >= reset
    } | positions


def _count_committed_letters(run: LiveRun) -> int:
    """Count the run's dead letters whose rows lie before the checkpoints of its shards.

    The ledger may have more, but the next attempt reads their rows again and counts them itself.
    """
    return run.letter_count and min(run.letter_count, run.shards.sum_totals().dead)


def _encode_spec_with_rate(effective: EffectiveSpec, key: str | None, rate: float | None, priority: int) -> bytes:
    """Encode the spec of a run with the task's current rate key, rate and priority, which a user may have changed."""
    spec = effective.spec
    if key == spec.limits.rate_key and (key is None or (rate, priority) == (spec.limits.rate, spec.priority)):
        return effective.raw
    limits = structs.replace(spec.limits, rate_key=key, rate=rate)
    return json.encode(structs.replace(spec, limits=limits, priority=priority))


def _to_range(section: RangeSpec) -> Range:
    return Range(field=section.field, from_=section.from_, to=section.to, step=section.step)
