"""Decides what is wrong with one task, and groups symptoms by tenant, rule and cause."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace
from pyroaring import BitMap

from collect_node._plugin.faults import Fault, name_host
from collect_node._plugin.notices import ROWS_NOT_COMPARED, ROWS_REPAIRED, Notice
from collect_node._plugin.outcomes import GAP
from collect_node.grouping import group_by
from collect_node.plurals import format_count
from collect_node.schema.alerts import AlertExample, AlertGroup, Severity, Silence
from node.base.error_summary import describe_dead_letters, normalize_error
from node.core.change_view import find_change_position
from node.core.forecast.past_runs import DEADLINE_MISSED
from node.core.scheduling.task import LiveTask
from node.runtime.missing_times import find_missing_times
from node.services.alerts.settings import AlertRule
from node.spec.diff_tasks import DIFFERENT, FINDINGS, NOT_COMPARED, is_diff_task_name, read_comparison
from node.spec.units import format_duration
from plugins.catalog.registry import Registry
from sharding.ids import TaskId
from state import merge
from state.entries import BulkFailure, SubmissionFacts
from state.facts import TargetTotals, Totals

FAILED_PAST_RUNS = "runs for past times have failed"
MAX_EXAMPLES = 10
MAX_TEXT_LENGTH = 400
"""Maximum characters in a cause."""
MAX_EXAMPLE_LENGTH = 1200
"""Maximum characters in an example. It holds a whole error, whose remedies come last."""
FAILED_SHARE_RUNS = 20
"""The number of recent runs that `failed_share` covers."""
_SLOW_RUN = "duration above normal"
"""The cause of that anomaly."""


class Symptom(NamedTuple):
    """One finding of a scan.

    `weight`: the worst examples of a group come first. `tasks`: how many tasks the example stands for.

    Without `alerts`, it only appears in the overview. `alias`: a second name that a silence can match.
    `is_one_of_many`: it is the failure of a one-off task, such as those that an application submits by the thousand.
    """

    tenant: str | None
    rule: str
    cause: str
    example: AlertExample
    severity: Severity = "warning"
    weight: float = 0.0
    tasks: int = 1
    alerts: bool = True
    alias: str = ""
    is_one_of_many: bool = False


@lru_cache(maxsize=1024)
def hash_to_id(*parts: str | None) -> str:
    return hashlib.blake2b(repr(parts).encode(), digest_size=6).hexdigest()


def _list_run_warnings(task: LiveTask) -> list[str]:
    """List the warnings of the last run, and the values that it has not stored exactly."""
    if (last := task.find_last_load()) is None:
        return []
    totals = last.totals
    changed = (
        f"{format_count(count, 'value')} not stored exactly: {why}" for why, (count, _, _) in totals.changed.items()
    )
    return [text for text in (*totals.warnings, *changed) if text != last.error]  # a gap is reported as a failure


def find_symptoms(
    task: LiveTask, rules: Mapping[str, AlertRule], *, now_ms: int, linger: float, settled_ms: int = 0
) -> Iterator[Symptom]:
    """Check one task. `linger`: seconds for which an unusual run counts although later runs were normal.

    `settled_ms`: a run that began before this time may be slow, because nodes have stopped or started.
    """
    # A diff task is the hidden task that compares another task's copy with its source.
    if is_diff_task_name(task.submission.name or str(task.id)):
        yield from _find_differences(task)
        return

    reason = task.desired.quarantine
    if reason and (task.recurring or task.find_next_request()):
        remedy = f"remove the cause, then run `collect task resume {task.id}`"
        cause = "quarantined after repeated hangs or crashes of its worker"
        shard = task.run.find_retried_shard() if task.run else None
        fault = Fault(host=shard.fault.host) if shard and shard.fault else None
        yield _build_symptom(task, "quarantined", cause, f"{reason}; {remedy}", severity="critical", fault=fault)
    if task.desired.deleted:
        return
    for text in _list_run_warnings(task):
        yield _build_symptom(task, "warning", normalize_error(text), text)._replace(alerts=False)

    is_cancelled = task.effective.starts_itself and not task.recurring
    if task.desired.paused or is_cancelled:
        return
    yield from _find_failures(task, since_ms=now_ms - linger * 1000)
    yield from _find_unusual_runs(task, now_ms=now_ms, linger=linger, settled_ms=settled_ms)
    yield from _apply_rules(task, rules, now_ms)


def find_failed_past_runs(task: LiveTask, registry: Registry) -> Iterator[Symptom]:
    """Report the past due times that have failed, once the alert of a failed last run no longer stands for them."""
    last = next(reversed(task.past_runs.recent.values()), None)
    if last is None or last.fact.error or task.desired.deleted:
        return
    outcomes = find_missing_times(task, registry).values()
    if failed := sum(outcome in ("failed", "partial") for outcome in outcomes):
        text = f"the rows of {format_count(failed, 'past run')} are missing; run these times again"
        yield _build_symptom(task, "warning", FAILED_PAST_RUNS, text)._replace(alerts=False)


def _build_symptom(
    task: LiveTask,
    rule: str,
    cause: str,
    text: str,
    weight: float = 0,
    severity: Severity = "warning",
    fault: Fault | None = None,
) -> Symptom:
    example = AlertExample(task.submission.name or str(task.id), text[:MAX_EXAMPLE_LENGTH], str(task.id), fault=fault)
    return Symptom(task.tenant, rule, cause[:MAX_TEXT_LENGTH], example, severity, weight)


def _find_failures(task: LiveTask, *, since_ms: float) -> Iterator[Symptom]:
    """Report the failed targets, and the error of the last run. A run that is streaming again ends that error.

    No later run mends a gap. So the gap of a run that has ended after `since_ms` counts, unless the last has an error.
    """
    runs = list(task.past_runs.recent.values())
    has_failed = bool(runs) and runs[-1].state == "failed"
    last = runs[-1].fact if has_failed else task.find_last_load()
    if last and not last.error:
        recent = (run.fact for run in reversed(runs) if run.fact.finished_ms > since_ms)
        last = next((fact for fact in recent if fact.error_code == GAP), last)

    targets = task.find_target_totals() if task.effective.spec.has_target_scopes else None
    if targets:
        yield from (_build_symptom(task, "targets", *problem) for problem in _list_target_problems(targets))
        # The last run is the one in which these targets failed, and its error is not that of a step after the load.
        if last and targets.failed and last.totals.targets == targets and not last.loaded:
            return  # its error changes with the targets that fail, and each change would be another alert
    if not last:
        return

    has_error = has_failed or (last.error and last.state in ("failed", "partial"))
    if has_error and not task.is_streaming:
        cause = normalize_error(last.error)
        failed = _build_symptom(task, "failed", cause, last.error, severity="critical", fault=last.fault)
        example = replace(failed.example, partial=last.state == "partial")
        is_one_off = task.effective.spec.mode == "full" and not task.effective.starts_itself
        is_anonymous = not task.submission.name or bool(task.submission.batch)
        yield failed._replace(example=example, is_one_of_many=is_one_off and is_anonymous)


def list_bulk_failures(submission: SubmissionFacts, since_ms: int) -> list[BulkFailure]:
    """List the tasks of a submission that have failed together after `since_ms`, unless a user has dealt with them."""
    if not submission.bulk_state.failures:
        return []
    resolved = BitMap(
        index for index, task in submission.tasks.items() if task.runs or merge.merge_commands(task.commands).deleted
    )
    failures = submission.list_failures(submission.present - submission.bulk_state.cancelled - resolved)
    return [failure for failure in failures if failure.at_ms > since_ms]


def build_bulk_symptom(slot: int, submission: str, tenant: str, failure: BulkFailure) -> Symptom:
    task = str(TaskId(slot, submission, failure.bits.min()))
    example = AlertExample(task, failure.error[:MAX_EXAMPLE_LENGTH], task, fault=failure.fault)
    cause = normalize_error(failure.error)[:MAX_TEXT_LENGTH]
    return Symptom(tenant, "failed", cause, example, "critical", tasks=len(failure.bits), is_one_of_many=True)


def _find_unusual_runs(task: LiveTask, *, now_ms: int, linger: float, settled_ms: int) -> Iterator[Symptom]:
    """Report a run that is late, and the anomalies of the recent runs. See `find_symptoms` for the arguments."""
    runs = list(task.past_runs.recent.values())
    with_anomalies = (run for run in runs if run.anomalies)
    fresh = [run for run in with_anomalies if run is runs[-1] or now_ms - run.fact.finished_ms < linger * 1000]
    unusual = {}
    for run in fresh:
        for anomaly in run.anomalies:
            if anomaly.cause != _SLOW_RUN or run.fact.started_ms >= settled_ms:
                unusual[anomaly.cause] = anomaly.text

    # If the task is late now, that is reported in place of a deadline that an earlier run has missed.
    if late := task.measure_lateness(now_ms):
        unusual.pop(DEADLINE_MISSED, None)
        cause = DEADLINE_MISSED if task.effective.spec.expect.deadline else "later than usual"
        yield _build_symptom(task, "late", cause, f"should have ended {format_duration(late)} ago", late)
    for cause, text in unusual.items():
        yield _build_symptom(task, "late" if cause == DEADLINE_MISSED else "anomaly", cause, text)


def _apply_rules(task: LiveTask, rules: Mapping[str, AlertRule], now_ms: int) -> Iterator[Symptom]:
    """Report each of the user's rules whose limit a recurring task exceeds."""
    name = task.submission.name or str(task.id)
    for title, rule in rules.items():
        applies = task.recurring and rule.tenant in (None, task.tenant) and matches_name(name, rule.tasks)
        value = _measure_metric(task, rule.metric, now_ms) if applies else None
        if value is None:
            continue
        excess = rule.compute_excess(value)
        if excess > 0:
            text = format_duration(value) if rule.metric in ("lag", "duration") else f"{round(value, 2):,}"
            yield _build_symptom(task, title, rule.condition, f"{rule.metric} is {text}", excess, rule.severity)


def _list_target_problems(totals: TargetTotals) -> Iterator[tuple[str, str, float, Severity]]:
    """Yield the cause, the text, the weight and the severity of each. A cause never quotes a target."""
    if totals.failed:
        errors = "".join(f"; {target}: {name_host(error, fault)}" for target, error, fault in totals.errors)
        text = f"{totals.failed:,} of {format_count(totals.listed, 'target')} failed{errors}"
        yield "some targets have failed", text, totals.failed, "critical"
    if totals.list_error:
        yield "the list of targets is unusable, so the previous one is used", totals.list_error, 0, "warning"


def _find_differences(diff_task: LiveTask) -> Iterator[Symptom]:
    """Report the last comparison of a task, unless it found the copy equal. Keys are left out.

    Only a scheduled comparison raises alerts. A requested one is reported only if rows differ.
    """
    runs = [run.fact for run in diff_task.past_runs.recent.values() if run.state != "cancelled"]
    if not runs or diff_task.desired.deleted:
        return

    comparison = read_comparison(diff_task.effective.spec)
    last = runs[-1]
    findings: dict[str, list[str]] = (
        {NOT_COMPARED: [name_host(last.error, last.fault)]} if last.state == "failed" else {}
    )
    for notice, count in _list_findings(last.totals):
        if notice.kind == ROWS_NOT_COMPARED:
            text = notice.table or "the only table"
        else:
            text = f"{count:,} in {notice.table or 'the sink'}"
        findings.setdefault(FINDINGS[notice.kind], []).append(text)

    for cause, texts in findings.items():
        text = f"{', '.join(texts):.300}; see `collect diff {comparison.task} --last`"
        example = AlertExample(comparison.name or comparison.task, text, comparison.task)
        severity: Severity = "critical" if cause == DIFFERENT else "warning"
        if diff_task.recurring or cause == DIFFERENT:
            yield Symptom(diff_task.tenant, "diff", cause, example, severity, alerts=diff_task.recurring)


def _list_findings(totals: Totals) -> list[tuple[Notice, int]]:
    """List the findings of a comparison, each with its number of rows."""
    findings = {text: notice for text, notice in (totals.notices or {}).items() if notice.kind in FINDINGS}
    return [(findings[text], count) for text, (count, _, _) in totals.changed.items() if text in findings]


def refutes_differences(later: LiveTask, earlier: LiveTask) -> bool:
    """Check whether one diff task has compared at least as much as the other since, and has left no differences."""
    if later.desired.deleted or later.find_next_request() or not (later.past_runs.recent and earlier.past_runs.recent):
        return False

    new, old = (next(reversed(diff_task.past_runs.recent.values())).fact for diff_task in (later, earlier))
    scope, needed = (read_comparison(diff_task.effective.spec) for diff_task in (later, earlier))
    is_equal = new.state == "succeeded" and all(
        notice.kind == ROWS_REPAIRED for notice, _ in _list_findings(new.totals)
    )
    # An empty `streams` or `site` means all of them. A `quick` comparison only counts rows.
    has_rows = scope.streams in ([], needed.streams) and scope.site in ("", needed.site)
    covers = has_rows and (needed.quick or not scope.quick)
    return is_equal and covers and new.started_ms > old.started_ms


def find_dead_letters(live_task: LiveTask) -> Iterator[Symptom]:
    """Report the dead letters of all runs, even if the task is paused or has ended: the sink still lacks the records.

    The reasons are left out. They may quote records, and alerts are sent to other systems.
    """
    if not live_task.desired.deleted and (count := len(merge.collect_letter_ids(live_task.facts))):
        name = live_task.submission.name
        task = str(live_task.id)
        ref = name if name and live_task.tenant == "default" else task
        text = describe_dead_letters(
            count,
            ref,
            captures_changes=find_change_position(live_task) is not None,
            has_targets=live_task.effective.spec.has_target_scopes,
        )
        example = AlertExample(name or task, text[:MAX_EXAMPLE_LENGTH], task)
        yield Symptom(live_task.tenant, "dead_letters", "rows were set aside as dead letters", example, weight=count)


def _measure_metric(task: LiveTask, metric: str, now_ms: int) -> float | None:
    if metric == "lag":
        return task.measure_lag(now_ms)
    if metric == "failed_share":
        states = [run.state for run in task.past_runs.recent.values()][-FAILED_SHARE_RUNS:]
        return states.count("failed") / len(states) if states else None
    return task.past_runs.metrics.get(metric)


def silence_matches(silence: Silence, group: AlertGroup) -> bool:
    """Check whether the silence applies to this group, or to some of its tasks."""
    pairs = ((silence.alert, group.id), (silence.rule, group.rule), (silence.tenant, group.tenant))
    return all(wanted in (None, value) for wanted, value in pairs)


def group_symptoms(symptoms: Iterable[Symptom], silences: Sequence[Silence]) -> list[AlertGroup]:
    by_cause = group_by(symptoms, lambda symptom: hash_to_id(*symptom[:3]))
    return [_build_symptom_group(name, members, silences) for name, members in by_cause.items()]


def _build_symptom_group(name: str, members: list[Symptom], silences: Sequence[Silence]) -> AlertGroup:
    leading = min(members, key=lambda symptom: symptom.severity != "critical")
    group = AlertGroup(
        id=name, tenant=leading.tenant, rule=leading.rule, cause=leading.cause, severity=leading.severity
    )

    is_named = leading.example.task or leading.example.site
    patterns = []
    if is_named:  # only then can a silence select some of the members
        patterns = [silence.tasks for silence in silences if silence.tasks and silence_matches(silence, group)]
    unmuted = [symptom for symptom in members if not _is_muted(symptom, patterns)]

    worst = sorted(unmuted or members, key=lambda symptom: (-symptom.weight, symptom.example.name))[:MAX_EXAMPLES]
    examples = [symptom.example for symptom in worst]
    count = sum(symptom.tasks for symptom in members)
    return replace(group, count=count, muted=count - sum(symptom.tasks for symptom in unmuted), examples=examples)


def _is_muted(symptom: Symptom, patterns: Sequence[str]) -> bool:
    return any(matches_name(name, pattern) for pattern in patterns for name in (symptom.example.name, symptom.alias))


def split_patterns(text: str) -> list[str]:
    """Split names and patterns that are separated by commas, such as "orders, shop-*"."""
    return list(filter(None, map(str.strip, text.split(","))))


def matches_name(name: str, patterns: str) -> bool:
    """Check whether the `tasks` of a silence or a rule select the task or site of this name."""
    return any(fnmatchcase(name, pattern) for pattern in split_patterns(patterns))


def merge_symptom_groups(groups: Iterable[AlertGroup]) -> dict[str, AlertGroup]:
    """Merge the groups of all nodes by id. The examples are taken from the nodes in turn."""
    parts = group_by(groups, lambda group: group.id)
    return {name: _sum_symptom_groups(same) for name, same in parts.items()}


def _sum_symptom_groups(groups: list[AlertGroup]) -> AlertGroup:
    unmuted = [part for part in groups if part.muted < part.count] or groups
    examples = [
        example for index in range(MAX_EXAMPLES) for part in unmuted for example in part.examples[index : index + 1]
    ]
    count = sum(part.count for part in groups)
    muted = sum(part.muted for part in groups)
    leading = min(groups, key=lambda part: part.severity != "critical")
    return replace(leading, count=count, muted=muted, examples=examples[:MAX_EXAMPLES])
