"""Decides what is wrong with one task, and groups symptoms by tenant, rule and cause."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.schema.alerts import AlertExample, AlertGroup, Severity, Silence
from node.core.forecast.past_runs import MISSED
from node.core.scheduling.task import LiveTask
from node.error_summary import common_part, describe_dead_letters
from node.services.alerts.settings import Rule
from node.spec.units import duration_text
from state import merge

EXAMPLES = 10
LONGEST = 400
"""Maximum characters in a cause or an example."""
SHARE_OF = 20
"""The number of recent runs that `failed_share` covers."""


class Symptom(NamedTuple):
    """`weight`: the worst examples of a group come first. `tasks`: how many tasks the example stands for."""

    tenant: str | None
    rule: str
    cause: str
    example: AlertExample
    severity: Severity = "warning"
    weight: float = 0.0
    tasks: int = 1


@lru_cache(maxsize=1024)
def id_of(*parts: str | None) -> str:
    return hashlib.blake2b(repr(parts).encode(), digest_size=6).hexdigest()


def symptoms_of(work: LiveTask, rules: Mapping[str, Rule], *, now_ms: int, linger: float) -> Iterator[Symptom]:
    """`linger`: seconds for which an unusual run counts although later runs were normal."""
    name = work.entry.name or str(work.id)

    def symptom(rule: str, cause: str, text: str, weight: float = 0, severity: Severity = "warning") -> Symptom:
        example = AlertExample(name, text[:LONGEST], str(work.id))
        return Symptom(work.tenant, rule, cause[:LONGEST], example, severity, weight)

    if (reason := work.desired.quarantine) and (work.scheduled or work.next_request()):
        remedy = f"remove the cause, then run `collect resume {work.id}`"
        cause = "quarantined after repeated hangs or crashes of its worker"
        yield symptom("quarantined", cause, f"{reason}; {remedy}", severity="critical")
    if work.desired.deleted or work.desired.paused or (work.effective.spec.schedule and not work.scheduled):
        return
    runs = list(work.past.recent.values())
    if runs and (last := runs[-1].fact).state == "failed":
        yield symptom("failed", common_part(last.error), last.error, severity="critical")
    fresh = [run for run in runs if run is runs[-1] or now_ms - run.fact.finished_ms < linger * 1000]
    unusual = {anomaly.cause: anomaly.text for run in fresh for anomaly in run.anomalies}
    if late := work.late(now_ms):
        unusual.pop(MISSED, None)
        cause = MISSED if work.effective.spec.expect.deadline else "later than usual"
        yield symptom("late", cause, f"should have ended {duration_text(late)} ago", late)
    for cause, text in unusual.items():
        yield symptom("late" if cause == MISSED else "anomaly", cause, text)
    for title, rule in rules.items():
        applies = work.scheduled and rule.tenant in (None, work.tenant) and fnmatchcase(name, rule.tasks)
        value = _figure(work, rule.metric, now_ms) if applies else None
        if value is not None and (excess := rule.excess(value)) > 0:
            text = duration_text(value) if rule.metric in ("lag", "duration") else f"{round(value, 2):,}"
            yield symptom(title, rule.condition, f"{rule.metric} is {text}", excess, rule.severity)


def find_dead_letters(work: LiveTask) -> Iterator[Symptom]:
    """Report the dead letters of all runs, even if the task is paused or has ended: the sink still lacks the records.

    The reasons are left out. They may quote records, and alerts are sent to other systems.
    """
    if not work.desired.deleted and (count := len(merge.listed_letter_ids(work.facts))):
        name, task = work.entry.name, str(work.id)
        text = describe_dead_letters(count, name if name and work.tenant == "default" else task)
        example = AlertExample(name or task, text[:LONGEST], task)
        yield Symptom(work.tenant, "dead_letters", "records were set aside as dead letters", example, weight=count)


def _figure(work: LiveTask, metric: str, now_ms: int) -> float | None:
    if metric == "lag":
        return work.lag(now_ms)
    if metric == "failed_share":
        states = [run.fact.state for run in work.past.recent.values()][-SHARE_OF:]
        return states.count("failed") / len(states) if states else None
    return work.past.figures.get(metric)


def covers(silence: Silence, group: AlertGroup) -> bool:
    """Whether the silence is about this group, or about some of its tasks."""
    pairs = ((silence.alert, group.id), (silence.rule, group.rule), (silence.tenant, group.tenant))
    return all(wanted in (None, value) for wanted, value in pairs)


def grouped(symptoms: Iterable[Symptom], silences: Sequence[Silence]) -> list[AlertGroup]:
    by_cause: dict[str, list[Symptom]] = {}
    for symptom in symptoms:
        by_cause.setdefault(id_of(*symptom[:3]), []).append(symptom)
    return [_group(name, members, silences) for name, members in by_cause.items()]


def _group(name: str, members: list[Symptom], silences: Sequence[Silence]) -> AlertGroup:
    one = min(members, key=lambda each: each.severity != "critical")
    group = AlertGroup(id=name, tenant=one.tenant, rule=one.rule, cause=one.cause, severity=one.severity)
    patterns = [each.tasks for each in silences if each.tasks and one.example.task and covers(each, group)]
    loud = [each for each in members if not any(fnmatchcase(each.example.name, p) for p in patterns)]
    worst = sorted(loud or members, key=lambda each: (-each.weight, each.example.name))[:EXAMPLES]
    examples, count = [each.example for each in worst], sum(each.tasks for each in members)
    return replace(group, count=count, muted=count - sum(each.tasks for each in loud), examples=examples)


def merged(groups: Iterable[AlertGroup]) -> dict[str, AlertGroup]:
    """The groups of all nodes, by id. The nodes take turns in giving examples."""
    parts: dict[str, list[AlertGroup]] = {}
    for group in groups:
        parts.setdefault(group.id, []).append(group)
    return {name: _sum(same) for name, same in parts.items()}


def _sum(parts: list[AlertGroup]) -> AlertGroup:
    loud = [part for part in parts if part.muted < part.count] or parts
    examples = [example for at in range(EXAMPLES) for part in loud for example in part.examples[at : at + 1]]
    count, muted = sum(part.count for part in parts), sum(part.muted for part in parts)
    return replace(
        min(parts, key=lambda part: part.severity != "critical"),
        count=count,
        muted=muted,
        examples=examples[:EXAMPLES],
    )
