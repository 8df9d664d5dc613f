"""Finds the days that a request would append a second time, so that the user is asked first."""

from collections.abc import Sequence

from collect_node.plurals import abbreviate_names
from collect_node.schema.losses import Loss
from collect_node.schema.spec import TaskSpec
from node.core.scheduling.due_times import STORED_OUTCOMES, collect_due_outcomes, list_pending_times
from node.core.task_view import TaskReader
from node.spec.days import build_day_key, loads_days, repeats_rows
from node.spec.due import format_due_time
from node.spec.due_rules import find_next_due, format_due_argument
from node.spec.effective import decode_spec
from node.spec.schedule import find_start_ms
from plugins.catalog.registry import Registry
from state.commands import AbandonRun, Command, ReplaceSpec, StartRun


def list_repeated_days(reader: TaskReader, commands: Sequence[Command], registry: Registry) -> list[Loss]:
    """Describe the day that these commands would append again, if they start a run without naming its date."""
    abandoned = {command.run for command in commands if isinstance(command, AbandonRun)}
    starts = (command for command in commands if isinstance(command, StartRun) and command.run not in abandoned)
    edits = [command for command in commands if isinstance(command, ReplaceSpec)]
    # A task that starts over replaces its rows, and `TaskLosses` asks about that.
    if all(start.due_times for start in starts) or any(edit.added_generations for edit in edits):
        return []

    spec = decode_spec(edits[-1].spec) if edits else reader.effective.spec
    if not (repeats_rows(spec) and loads_days(spec, registry)):
        return []
    return list_repeats(reader, spec, [max(reader.wall_ms, find_start_ms(spec))])


def list_repeats(reader: TaskReader, spec: TaskSpec, times: Sequence[int]) -> list[Loss]:
    """Describe the due times whose rows an appending sink already has, or is about to get, if there are any."""
    task = reader.live_task
    outcomes = collect_due_outcomes(task, reader.facts)
    stored = [due_ms for due_ms, outcome in outcomes.items() if outcome in STORED_OUTCOMES]
    day_key = build_day_key(spec)
    known = set(map(day_key, [*stored, *list_pending_times(task)]))
    if repeated := [format_due_argument(due_ms, spec) for due_ms in times if day_key(due_ms) in known]:
        return [describe_repeated_days(repeated)]

    # A run by hand at one o'clock, for example, reads the same day as the scheduled run at half past two.
    if spec.is_periodic:
        next_ms = find_next_due(spec, reader.wall_ms - task.delay_ms)
        if day_key(next_ms) in map(day_key, times):
            reason = f"its scheduled run at {format_due_time(next_ms, spec.timezone)} would add the same rows again"
            return [_build_loss(reason, "wait for that run")]
    return []


def describe_repeated_days(days: Sequence[str]) -> Loss:
    """Describe the effect of appending these days again. They are written as for `--due`."""
    reason = f"already has a run for {abbreviate_names(days)}, whose rows would be there twice"
    return _build_loss(reason, "leave these out")


def _build_loss(reason: str, alternative: str) -> Loss:
    effect = f"the task appends, and {reason}"
    return Loss(effect=effect, rows=0, alternative=f"{alternative}, or set replace_by in the sink")
