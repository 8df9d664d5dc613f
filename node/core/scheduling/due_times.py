"""Says when a run was due, and remembers how each due time of a task with `{due}` has fared; see `node.spec.due`.

The fact of a run has its due time, and the times of the schedule that were skipped just before it. When old runs are
pruned, their summary takes over these outcomes. So a missing day stays known for as long as it is missing.
"""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from collect_node.schema.spec import TaskSpec
from node.core.forecast.past_runs import GOOD_STATES
from node.core.scheduling.dead_letters import list_letter_runs
from node.core.scheduling.restarts import get_requested_run
from node.core.scheduling.task import MAX_CATCH_UP, LiveTask
from node.spec.days import build_day_key
from state import merge
from state.commands import StartRun
from state.entries import RunFacts, TaskFacts
from state.facts import RunFact
from state.merge import RunRequest
from state.summaries import is_scheduled_run

SUCCEEDED = "succeeded"
STORED_OUTCOMES = ("partial", SUCCEEDED)
"""The outcomes after which the sinks have rows of that time."""
_OUTCOMES = ("skipped", "cancelled", "failed", *STORED_OUTCOMES)
"""What can become of a due time. If it has several runs, the outcome that comes last here counts."""
MAX_KEPT_OUTCOMES = 1000
"""How many successes a summary of pruned runs remembers, and how many other outcomes."""

DueOutcomes = dict[int, str]
"""Maps a due time in Unix milliseconds to its outcome."""


def find_due_ms(task: LiveTask, request: RunRequest) -> int:
    """Return when a run was due. A retry, a restart and a replay of dead letters keep the time of their first run."""
    if request.due_ms is not None:
        return request.due_ms

    earlier = request.origin
    if request.kind == "letters":
        earlier = next(iter(list_letter_runs(request, task.facts)), "")
    for name in (request.run, get_requested_run(request.run)):
        if (fact := merge.find_run_fact(task.facts, name)) and fact.due_ms:
            return fact.due_ms
    return (earlier and find_run_due_ms(task, earlier)) or request.at_ms


def find_run_due_ms(task: LiveTask, run: str) -> int:
    """Return when the run with this id was due, even if it is pruned or has never begun; 0 if that is unknown."""
    if fact := merge.find_run_fact(task.facts, run):
        return fact.due_ms or fact.scheduled_ms

    name = get_requested_run(run)
    requests = (merge.build_first_request(task.submission), *task.desired.requests)
    if request := next((request for request in requests if request.run == name), None):
        return find_due_ms(task, request)
    if is_scheduled_run(name):  # its id ends with its time
        return round(dt.datetime.fromisoformat(name.rpartition("-")[2]).timestamp() * 1000)
    return 0


def list_pending_times(task: LiveTask) -> list[int]:
    """List the due times of the runs that are in progress or wait for their turn."""
    requests = (request for request in task.list_run_requests() if request.kind != "letters")
    is_open = (request for request in requests if not (task.has_run_ended(request.run) or task.is_cancelled(request)))
    return [find_due_ms(task, request) for request in is_open]


def keep_due_time(task: LiveTask, start: StartRun, replaced: RunRequest) -> StartRun:
    """Give the run that takes the place of an open one the due time of that run, if the task uses `{due}`."""
    if not task.effective.uses_due:
        return start
    return replace(start, due_times=(find_due_ms(task, replaced),))


def list_skipped_times(task: LiveTask, due_ms: int) -> tuple[int, ...]:
    """List the times of the schedule between the last scheduled run and the one that is due now, at most 1,000."""
    since = [task.submission.created_ms - task.delay_ms, task.desired.rescheduled_ms]
    since += [summary.last_scheduled_ms or summary.due_ms for summary in task.facts.summaries]
    if fact := merge.find_run_fact(task.facts, next(filter(is_scheduled_run, reversed(task.facts.runs)), "")):
        since.append(fact.scheduled_ms)

    skipped: list[int] = []
    instant = max(since)
    while len(skipped) < MAX_CATCH_UP and (instant := task.find_next_scheduled_time(instant)) < due_ms:
        skipped.append(instant)
    return tuple(skipped)


def list_paused_times(task: LiveTask) -> list[int]:
    """List the times since the last scheduled run that are not made up, because the task was suspended.

    The next scheduled run records them as skipped. Until then, only the commands of the task show them.
    """
    suspensions = task.list_suspensions() if task.effective.spec.makes_up_periods and task.scheduled else []
    if not suspensions:
        return []
    times = list_skipped_times(task, suspensions[-1].end_ms + 1)
    return [ms for ms in times if any(suspension.covers(ms) for suspension in suspensions)]


def collect_due_outcomes(task: LiveTask, facts: TaskFacts) -> DueOutcomes:
    """Return the outcome of each due time that these facts of the task know, except for replays of dead letters."""
    pruned = (pair for summary in facts.summaries for pair in summary.due_outcomes)
    outcomes = merge.fold_runs(facts, _add_run_outcomes, _merge_outcomes({}, pruned), frozenset(task.replay_runs))

    # A run that was cancelled while it waited has no fact.
    cancelled = []
    for request in task.desired.requests:
        if request.due_ms is None or task.has_run_ended(request.run):
            continue
        if task.is_cancelled(request):
            cancelled.append((request.due_ms, "cancelled"))
    return _merge_outcomes(outcomes, cancelled)


def _add_run_outcomes(outcomes: DueOutcomes, name: str, run: RunFacts, replays: frozenset[str]) -> DueOutcomes:
    fact = merge.pick_run_fact(run.facts)
    if fact is None or not fact.due_ms or name in replays:
        return outcomes

    pairs = [(ms, "skipped") for ms in fact.skipped_ms]
    if fact.state in merge.TERMINAL:
        pairs.append((fact.due_ms, _judge_run(fact)))
    return _merge_outcomes(outcomes, pairs)


def _judge_run(fact: RunFact) -> str:
    if fact.state in GOOD_STATES and not fact.error:
        return SUCCEEDED
    return "partial" if fact.state in GOOD_STATES or fact.published else fact.state


def _merge_outcomes(outcomes: DueOutcomes, pairs: Iterable[tuple[int, str]]) -> DueOutcomes:
    merged = dict(outcomes)
    for due_ms, outcome in pairs:
        if outcome in _OUTCOMES:
            merged[due_ms] = max(outcome, merged.get(due_ms, outcome), key=_OUTCOMES.index)
    return merged


def select_missing(outcomes: DueOutcomes, spec: TaskSpec, *, pending: Iterable[int] = ()) -> DueOutcomes:
    """Return the due times whose rows no run has stored completely, oldest first, except those that are `pending`."""
    missing = {due_ms: outcome for due_ms, outcome in sorted(outcomes.items()) if outcome != SUCCEEDED}
    if not missing:
        return {}
    day_key = build_day_key(spec)
    covered = {day_key(due_ms) for due_ms in (*(outcomes.keys() - missing.keys()), *pending)}
    return {due_ms: outcome for due_ms, outcome in missing.items() if day_key(due_ms) not in covered}


def summarize_due_outcomes(task: LiveTask, old: TaskFacts) -> list[tuple[int, str]]:
    """Return the outcomes of these runs that their summary keeps: the newest successes, and what is still missing."""
    outcomes = collect_due_outcomes(task, old)
    successes = sorted(pair for pair in outcomes.items() if pair[1] == SUCCEEDED)
    missing = list(select_missing(outcomes, task.effective.spec).items())
    return [*successes[-MAX_KEPT_OUTCOMES:], *missing[-MAX_KEPT_OUTCOMES:]]
