"""Runs a task that uses `{due}` for past times."""

from collections.abc import Hashable

from msgspec.structs import replace

from collect_node.plurals import format_count
from node.base.problems import build_refusal, require_confirmation
from node.core.scheduling.due_times import DueOutcomes, find_run_due_ms, list_pending_times
from node.core.task_view import TaskReader
from node.runtime.missing_times import find_last_upserted_ms, find_missing_times
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.repeated_days import list_repeats
from node.services.tasks.storage.store import name_run
from node.spec.days import build_day_key, repeats_rows
from node.spec.due_rules import (
    MAX_DUE_RUNS,
    explain_undatable,
    format_due_argument,
    list_due_times,
)
from plugins.catalog.registry import Registry
from state.commands import Command, RetryRun, StartRun

_ONLY_WHOLE_RUNS = (
    "a past day runs as an ordinary run, so it cannot also refresh, reload, accept new columns, or choose a table or "
    "a site; ask for these separately"
)


def start_due_runs(reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry) -> list[Command]:
    """List the command of `collect run --due`. Its runs queue behind any other. Raises Refused."""
    spec = reader.effective.spec
    if options.full_refresh or options.reload or options.accept_new or options.streams or options.site:
        raise build_refusal(409, "due", _ONLY_WHOLE_RUNS)
    if obstacle := explain_undatable(spec, registry):
        raise build_refusal(409, "due", obstacle)

    times = [due_ms for due_ms in _parse_due(reader, options.due or "") if due_ms <= reader.wall_ms]
    if not times:
        raise build_refusal(422, "due", f"due: {options.due} has not come yet; only a past time can be run")
    pending = list_pending_times(reader.live_task)
    if len(pending) + len(times) > MAX_DUE_RUNS:
        problem = f"{format_count(len(pending), 'run')} of the task still wait, and at most {MAX_DUE_RUNS:,} may"
        raise build_refusal(409, "due", f"{problem}; ask for fewer, or wait until these have ended")

    if repeats_rows(spec):
        require_confirmation(list_repeats(reader, spec, times), confirmed=options.confirmed)
    targets = tuple(dict.fromkeys(options.targets))
    run = name_run("run", reader, run_key)
    return [StartRun(run, accept_sink=options.accept_sink, targets=targets, due_times=tuple(times))]


def retry_failed_times(reader: TaskReader, retry: RetryRun, run_key: str, registry: Registry) -> list[Command]:
    """List the commands of a retry that also runs the other due times that have failed, oldest first.

    Cancelled times are included only if `retry` itself continues a cancelled run.
    """
    spec = reader.effective.spec
    if not (missing := find_missing_times(reader.live_task, registry)):
        return [retry]

    retried_ms = find_run_due_ms(reader.live_task, retry.origin)
    days = _choose_retried_days(reader, missing, with_cancelled=missing.get(retried_ms) == "cancelled")
    days.pop(build_day_key(spec)(retried_ms), None)
    if not days:
        return [retry]

    others = sorted(days.values())[1 - MAX_DUE_RUNS :]
    start = StartRun(name_run("run", reader, run_key), targets=retry.targets, due_times=tuple(others))
    if not repeats_rows(spec):  # the later run wins a key, so all times run in their order
        return [replace(start, due_times=tuple(sorted([*others, retried_ms])))]
    # The sink may have a part of the last run, so that run is continued, before any later one begins.
    return [replace(retry, run=name_run("retry", reader, f"{run_key}|last")), start]


def retry_earlier_times(reader: TaskReader, run_key: str, registry: Registry) -> list[Command]:
    """List the command that runs the failed due times of a task whose last run has succeeded, if there are any."""
    days = _choose_retried_days(reader, find_missing_times(reader.live_task, registry))
    times = tuple(sorted(days.values())[-MAX_DUE_RUNS:])
    return [StartRun(name_run("run", reader, run_key), due_times=times)] if times else []


def _choose_retried_days(
    reader: TaskReader, missing: DueOutcomes, *, with_cancelled: bool = False
) -> dict[Hashable, int]:
    """Choose the missing due times that can run again without harm, one for each key of `build_day_key`.

    A time that has failed in part is left out if a sink appends, which would store its rows twice. A time before a
    successful one is left out if a sink upserts, because its older rows would replace newer ones with the same key.
    """
    spec = reader.effective.spec
    outcomes = {"failed"} if repeats_rows(spec) else {"failed", "partial"}
    if with_cancelled:
        outcomes.add("cancelled")

    last_upserted_ms = find_last_upserted_ms(reader.live_task) if missing else 0
    day_key = build_day_key(spec)
    chosen = (due_ms for due_ms, outcome in missing.items() if outcome in outcomes and due_ms > last_upserted_ms)
    return {day_key(due_ms): due_ms for due_ms in chosen}


def refuse_unsafe_retry(reader: TaskReader, registry: Registry) -> None:
    """Raise Refused if past times have failed. Call it if `retry_earlier_times` has chosen none of them."""
    if {"failed", "partial"}.intersection(find_missing_times(reader.live_task, registry).values()):
        problem = "a retry of the failed past times could replace newer rows, or store rows twice"
        remedy = "run them as past days; if the sink upserts, include all later days"
        raise build_refusal(409, "due", f"{problem}; {remedy}")


def list_future_warnings(reader: TaskReader, due: str) -> list[str]:
    """Warn if the end of a period was left out, because it has not come yet."""
    future = [due_ms for due_ms in _parse_due(reader, due) if due_ms > reader.wall_ms]
    if not future:
        return []
    first = format_due_argument(future[0], reader.effective.spec)
    return [f"left out: {format_count(len(future), 'run')} from {first} on, whose time has not come yet"]


def _parse_due(reader: TaskReader, due: str) -> list[int]:
    try:
        return list_due_times(due, reader.effective.spec)
    except ValueError as error:
        raise build_refusal(422, "due", f"due: {error}") from None
