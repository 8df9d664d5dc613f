"""Starts a run: an ordinary one, a full refresh, a reload, a backfill or a retry. Also marks a run as normal."""

from collections.abc import Mapping
from typing import Any

import msgspec

from collect_node.plugin import Source
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import ONLY_REJECTED_ROWS, REPLAY_RUN_KIND, TERMINAL, Run
from node.base.error_summary import describe_dead_letters
from node.base.problems import Refused, build_refusal, require_confirmation
from node.core.change_view import find_change_position
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.due_times import keep_due_time
from node.core.scheduling.stream_state import collect_stream_states, has_separate_streams
from node.core.task_view import TaskReader
from node.services.tasks.control.due_runs import refuse_unsafe_retry, retry_earlier_times, retry_failed_times
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.losses import TaskLosses
from node.services.tasks.queries.backfill import choose_backfill_range
from node.services.tasks.queries.read import format_task_ref
from node.services.tasks.storage.store import name_run
from node.spec.connections import rebind_spec
from node.spec.effective import decode_spec
from node.spec.kept_history import dismiss_history
from node.spec.stream_sources import has_endpoints
from plugins.catalog.registry import Registry
from plugins.shared.tables.names import list_matching_patterns, matches_name
from state import merge
from state.commands import (
    AbandonRun,
    ChangeRetryPolicy,
    Command,
    MarkNormal,
    MarkUnusual,
    ReplaceSpec,
    ReplayLetters,
    RetryRun,
    StartRun,
)
from state.facts import TargetTotals, Totals


def start_run(
    reader: TaskReader,
    options: ControlOptions,
    run_key: str,
    registry: Registry,
    connections: Mapping[str, ConnectionInfo],
) -> list[Command]:
    """List the commands of `collect run`. Raises Refused if a run is open, and cannot be replaced or waited for."""
    # A full refresh of the whole task changes the spec under the earlier run.
    may_queue = options.queue and (options.targets or not options.full_refresh)
    # The open run of these tasks does not end by itself, so the new run takes its place.
    restarts_capture = (options.full_refresh or options.accept_new) and captures_changes(reader, registry)
    restarts_targets = bool(options.targets) and reader.effective.is_continuous
    restarts = restarts_capture or restarts_targets
    state = reader.get_state()[0]
    if state in ("running", "pending") and not (may_queue or restarts):
        raise build_refusal(
            409,
            "running",
            f"the task is {state}; run it again when this run has ended, or use --wait, which queues the new run",
        )

    run = name_run("run", reader, run_key)
    commands = list[Command]()
    if options.streams:
        start = StartRun(run, streams=_choose_refreshed_streams(reader, options))
    elif options.targets:
        targets = tuple(dict.fromkeys(options.targets))
        start = StartRun(run, accept_sink=options.accept_sink, targets=targets, refreshes_targets=options.full_refresh)
    elif options.full_refresh:
        refresh = _build_reset_command(reader, registry, connections)
        commands.append(refresh)
        start = StartRun(run, accept_sink=True, refreshes=reader.effective.generation + refresh.added_generations)
    else:
        start = StartRun(run, accept_sink=options.accept_sink)
    if options.full_refresh and options.confirmed:
        start = msgspec.structs.replace(start, may_take_over=True)
    if options.accept_new:
        start = msgspec.structs.replace(start, accepted=collect_bound_names(reader.live_task).held_back)

    restart = restart_open_run(reader, start) if restarts else []
    return commands + (restart or [start])


def reload_task(reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry) -> list[Command]:
    """Start a run that reads the source from its beginning. The generation stays, so the sinks replace nothing."""
    if options.full_refresh or options.streams or options.site:
        raise build_refusal(409, "no-reload", "a reload concerns the whole task, and cannot be a full refresh too")
    if options.accept_new:
        raise build_refusal(409, "no-reload", "run the task with --accept-new first, and then with --reload")

    spec = reader.effective.current
    require_reloadable(reader, spec, registry)
    start = StartRun(name_run("run", reader, run_key), accept_sink=options.accept_sink)
    if not (options.targets and options.queue):  # a reload of some targets changes nothing under the open run
        require_idle_task(reader)
    if options.targets:
        return [msgspec.structs.replace(start, targets=tuple(dict.fromkeys(options.targets)), reloads_targets=True)]
    if losses := TaskLosses(reader, registry).list_history_losses():
        require_confirmation(losses, confirmed=options.confirmed)
        spec = dismiss_history(spec)
    return [ReplaceSpec(msgspec.json.encode(spec, order="deterministic"), cursor=None), start]


def restart_task(
    reader: TaskReader,
    options: ControlOptions,
    run_key: str,
    registry: Registry,
    connections: Mapping[str, ConnectionInfo],
) -> list[Command]:
    """End all open runs, and start over: with the `streams`, or else with the whole task, and its new `spec` if any."""
    task = reader.live_task
    run = name_run("run", reader, run_key)
    requests = (request for request in task.list_run_requests() if request.kind != "letters")
    ends = [
        AbandonRun(request.run)
        for request in requests
        if not (task.has_run_ended(request.run) or task.is_cancelled(request))
    ]
    if options.streams:
        refreshed = _choose_refreshed_streams(reader, msgspec.structs.replace(options, full_refresh=True))
        return [*ends, StartRun(run, streams=refreshed)]

    before = reader.effective.current
    spec = decode_spec(options.spec) if options.spec else rebind_spec(before, connections, registry)
    refresh = msgspec.structs.replace(
        _build_next_generation(reader, spec),
        rescheduled=(spec.schedule, spec.timezone) != (before.schedule, before.timezone),
        edited=bool(options.spec),
    )
    start = StartRun(run, accept_sink=True, refreshes=reader.effective.generation + refresh.added_generations)
    return [refresh, *ends, start]


def start_backfill(reader: TaskReader, options: ControlOptions, run_key: str) -> list[Command]:
    if (state := reader.get_state()[0]) in ("running", "pending"):
        raise build_refusal(409, "running", f"the task is {state}; backfill it when this run has ended")
    assert options.bounds is not None

    spec = msgspec.structs.replace(reader.effective.current, range=choose_backfill_range(reader, *options.bounds))
    replace = ReplaceSpec(msgspec.json.encode(spec, order="deterministic"))
    start = StartRun(name_run("run", reader, run_key))
    return [start] if spec == reader.effective.current else [replace, start]


def retry_run(reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry) -> list[Command]:
    """Change the retry policy if one is given, and continue the run that has left work undone."""
    policy = extract_retry_policy(options)
    commands: list[Command] = [ChangeRetryPolicy(policy)] if policy else []

    state = reader.get_state()[0]
    is_idle = state in TERMINAL or state == "scheduled"
    origin = _find_run_to_retry(reader) if is_idle else ""
    has_never_run = state == "cancelled" and reader.get_last_run_state() is None
    if not (origin or has_never_run):
        if is_idle:
            commands += retry_earlier_times(reader, run_key, registry)
        if is_idle and not commands:
            refuse_unsafe_retry(reader, registry)
        if not commands:
            raise _build_retry_refusal(reader, is_idle=is_idle)
        return commands

    for request in reader.desired.requests:
        is_replay = request.kind == "letters" and request.run == origin
        # A replay of dead letters is repeated with the same records, instead of reading the source.
        if is_replay and not _has_loaded(reader, origin):
            return [*commands, ReplayLetters(name_run(REPLAY_RUN_KIND, reader, run_key), request.letters)]
    targets = next((request.targets for request in reader.desired.requests if request.run == origin), ())
    retry = RetryRun(name_run("retry", reader, run_key), origin, targets)
    return [*commands, *retry_failed_times(reader, retry, run_key, registry)]


def _find_run_to_retry(reader: TaskReader) -> str:
    """Return the last run, or else the last run over the whole source, if it has left work undone. "": neither has.

    Rejected rows are no reason for a retry, and nor is a failure that a later run has made up for. The other rows are
    stored, so a sink that appends would get them twice.
    """
    target_runs = {request.run for request in reader.desired.requests if request.targets}
    runs = [run for run in reader.list_runs() if run.state in TERMINAL]
    for run in reversed(runs):
        fact = merge.find_run_fact(reader.facts, run.id)
        totals = fact.totals if fact else Totals()
        targets = totals.targets or TargetTotals()
        has_tolerated_failures = bool(targets.failed) and run.id not in target_runs
        is_unfinished = run.state in ("failed", "cancelled") or bool(
            run.error or targets.list_error or has_tolerated_failures
        )
        # A replay, or a run of some targets, does not make up for the failures of the run before it.
        is_limited = run.id in reader.live_task.replay_runs or (run.id in target_runs and targets.lacking > 0)
        if not is_limited:
            return run.id if is_unfinished else ""
        if is_unfinished and run is runs[-1]:
            return run.id
    return ""


def _build_retry_refusal(reader: TaskReader, *, is_idle: bool) -> Refused:
    task = reader.describe_task()
    ref = format_task_ref(task)
    if is_idle and task.dead_letters:
        letters = describe_dead_letters(
            task.dead_letters, ref, captures_changes=bool(task.changes), has_targets=bool(task.targets)
        )
        return build_refusal(409, ONLY_REJECTED_ROWS, f"there is no failed run to retry, only {letters}")

    remedy = f"; `collect run {ref}` starts a new run" if is_idle else ""
    situation = f"the task is {task.state}"
    if task.state == "cancelled":
        situation += ", but its last run had already ended"
    return build_refusal(409, "not-failed", f"{situation}; only failed or cancelled runs are retried{remedy}")


def is_unpublished(reader: TaskReader, run: Run) -> bool:
    """Check whether a run has failed or was cancelled before it had published its rows."""
    return run.state in ("failed", "cancelled") and not _has_loaded(reader, run.id)


def _has_loaded(reader: TaskReader, run: str) -> bool:
    """Check whether only the steps of a run are left to do."""
    return run in reader.facts.runs and any(fact.loaded for fact in reader.facts.runs[run].facts.values())


def extract_retry_policy(options: ControlOptions) -> dict[str, Any]:
    names = ("strategy", "attempts", "delay", "max_delay")
    return {name: value for name in names if (value := getattr(options, name)) is not None}


def mark_run_verdict(reader: TaskReader, verdict: str, run: str | None) -> Command:
    """Mark a run as normal, or as unusual again. By default the last eligible run."""
    unusual = [name for name, past in reader.live_task.past_runs.recent.items() if past.anomalies]
    runs = unusual if verdict == "normal" else sorted(reader.desired.normal)
    if runs and run in (None, *runs):
        return (MarkNormal if verdict == "normal" else MarkUnusual)(run or runs[-1])

    which = f"run {run[:64]!r} is not" if run else "no recent run is"
    state = "unusual" if verdict == "normal" else "marked as normal"
    raise build_refusal(409, "no-such-run", f"{which} {state}; `collect show TASK --runs` lists the runs")


def restart_open_run(reader: TaskReader, start: StartRun) -> list[Command]:
    """Replace the open run, if there is one. It keeps the spec with which it began, and may never end.

    That is so if the task captures changes, or if the run needs code that the nodes no longer have.
    """
    task = reader.live_task
    for request in task.list_run_requests():
        if request.kind != "letters" and not (task.has_run_ended(request.run) or task.is_cancelled(request)):
            accept_sink = start.accept_sink or (request.accept_sink and not start.targets)
            successor = keep_due_time(task, msgspec.structs.replace(start, accept_sink=accept_sink), request)
            return [AbandonRun(request.run), successor]
    return []


def _choose_refreshed_streams(reader: TaskReader, options: ControlOptions) -> tuple[str, ...]:
    """Return the names or patterns of a full refresh. Raises Refused unless each matches a stream of the task."""
    if not options.full_refresh:
        raise build_refusal(409, "no-stream", "tables can only be selected for a full refresh")

    names = collect_stream_states(reader.facts).keys() - {""} if has_separate_streams(reader.facts) else set()
    if position := find_change_position(reader.live_task):
        names = set(position.tables)
    spec = reader.effective.spec
    is_api = has_endpoints(spec)
    if is_api:
        names &= spec.streams.keys()

    for pattern in options.streams:
        if pattern in names or any(matches_name(pattern, name) for name in names):
            continue
        if not names:
            hint = "it has no separate tables or has not run yet, so leave out --stream"
        elif position:
            hint = f"its tables are {', '.join(sorted(names)):.500}"
        else:
            hint = "`collect show TASK` lists its tables"
        raise build_refusal(409, "no-stream", f"the task has no table {pattern!r}; {hint}")

    if is_api:  # a stored pattern would also restart an endpoint that a later edit brings back
        return tuple(name for name in sorted(names) if list_matching_patterns(options.streams, name))
    return tuple(options.streams)


def _build_reset_command(
    reader: TaskReader, registry: Registry, connections: Mapping[str, ConnectionInfo]
) -> ReplaceSpec:
    """Build the command that starts the task over, whatever its sinks hold. Raises Refused 409."""
    spec = rebind_spec(reader.effective.current, connections, registry)
    require_replayable_source(spec, registry)
    if not captures_changes(reader, registry):  # its open run is replaced
        require_idle_task(reader)
    return _build_next_generation(reader, spec)


def _build_next_generation(reader: TaskReader, spec: TaskSpec) -> ReplaceSpec:
    """Sinks refuse older generations, so the new one is above any that a stopped run has seen in a sink."""
    generation = reader.effective.generation
    seen = [fact.sink_generation or 0 for run in reader.facts.runs.values() for fact in run.facts.values()]
    step = max([generation, *seen]) + 1 - generation
    return ReplaceSpec(msgspec.json.encode(spec, order="deterministic"), added_generations=step)


def require_reloadable(reader: TaskReader, spec: TaskSpec, registry: Registry) -> None:
    if obstacle := TaskLosses(reader, registry).explain_reload_obstacle(spec):
        raise build_refusal(
            409,
            "no-reload",
            f"the task cannot be reloaded by key: {obstacle}; "
            "without --reload, an edit or --full-refresh replaces the copy",
        )


def require_replayable_source(spec: TaskSpec, registry: Registry) -> None:
    if not (registry.find_source(spec.source["plugin"]) or Source).replayable:
        raise build_refusal(
            409,
            "no-state",
            "the source gives each row only once, so the task cannot collect everything again; "
            "--accept-sink continues with the sink as it is",
        )


def require_idle_task(reader: TaskReader) -> None:
    open_runs = (run for run in reader.list_runs() if run.started_at and run.state not in TERMINAL)
    if reader.live_task.run is not None or any(open_runs):
        raise build_refusal(409, "running", "the task is in the middle of a run; wait until the run has ended")


def captures_changes(reader: TaskReader, registry: Registry) -> bool:
    return (registry.find_source(reader.effective.spec.source["plugin"]) or Source).captures_changes
