"""Decides whether the data is complete and fresh. The API, the commands, the TUI and the page show this one verdict.

Both words are said only of what was checked, and only if that holds for every task. A task is *complete* if its last
comparison of all rows found the copy equal to the source. It is *fresh* if it keeps to its schedule, or follows a log
within the allowed lag. The scan for alerts counts such tasks; see `node.services.alerts.scan`.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.plurals import format_count
from collect_node.schema.alerts import AlertGroup
from collect_node.schema.cluster import DataCheck, DataVerdict, VerdictTone
from node.base.calls import TaskScan
from node.core.counts import MIN_TASKS_FOR_SHARE


class _Check(NamedTuple):
    """One check of the verdict on the data.

    `rules`: the rules of the problems that it counts. `singular`, `plural`: what it says of the tasks.
    """

    title: str
    tone: VerdictTone
    rules: tuple[str, ...]
    singular: str
    plural: str


_CHECKS = {
    "failing": _Check("Failing", "failed", ("failed", "site_failed", "targets"), "is failing", "are failing"),
    "stopped": _Check(
        "Stopped",
        "failed",
        ("stopped", "quarantined", "blocked", "stalled", "outage", "site_buffer", "site_delivery"),
        "has stopped, or has stopped tables",
        "have stopped, or have stopped tables",
    ),
    "different": _Check(
        "Differ from source", "failed", ("diff",), "differs from its source", "differ from their sources"
    ),
    "late": _Check(
        "Late or lagging",
        "warning",
        ("late", "change_lag", "replication_slot", "site_offline"),
        "is behind",
        "are behind",
    ),
    "letters": _Check(
        "Dead letters", "warning", ("dead_letters", "site_dead_letters"), "has dead letters", "have dead letters"
    ),
    "warnings": _Check("Warnings", "warning", (), "has warnings", "have warnings"),
}
"""The most serious first. The last takes all other problems."""
_MILD_UNLESS_CRITICAL = ("diff", "outage", "site_buffer", "site_delivery", "targets")
"""A difference was repaired or not compared, some hosts of many are dead, a buffer has room, a delivery is tried again,
or an older list is used.
"""
_NOT_SCANNED = "Not all nodes have reported."
_NO_OTHER_PROBLEM = "No other problem is known."
_WITHOUT_FINDINGS = ("good", "idle")


def merge_scans(scans: Iterable[TaskScan]) -> TaskScan:
    """Add up the scans of several nodes. Problems with the same cause become one, and the most frequent come first."""
    total = TaskScan()
    by_id: dict[str, AlertGroup] = {}
    for scan in scans:
        total.fresh += scan.fresh
        total.compared += scan.compared
        for problem in scan.problems:
            by_id[problem.id] = _merge_problems(by_id[problem.id], problem) if problem.id in by_id else problem
    total.problems = sorted(by_id.values(), key=lambda problem: (-problem.count, problem.id))
    return total


def _merge_problems(first: AlertGroup, second: AlertGroup) -> AlertGroup:
    return replace(
        first if first.severity == "critical" else second,
        count=first.count + second.count,
        muted=first.muted + second.muted,
        examples=[*first.examples, *second.examples],
    )


def judge_data(tasks: Mapping[str, int], scan: TaskScan, *, is_scanned: bool) -> DataVerdict:
    """Judge the data. `tasks`: state -> count. `is_scanned`: the scan covers all tasks."""
    checks = [_run_check(name, tasks, scan.problems) for name in _CHECKS]
    if _has_only_rare_failures(tasks, scan):
        checks = [replace(check, tone="warning") if check.id == "failing" else check for check in checks]

    findings = sorted((check for check in checks if check.tasks), key=lambda check: check.tone != "failed")
    if findings:
        verdict = _judge_findings(findings, is_scanned=is_scanned)
    else:
        verdict = _judge_states(tasks, is_scanned=is_scanned) or _judge_healthy_tasks(tasks, scan)
    return replace(verdict, checks=checks, fresh_tasks=scan.fresh, compared_tasks=scan.compared)


def mention_regions(verdict: DataVerdict, unreachable: Sequence[str]) -> DataVerdict:
    """Add the regions that cannot be reached. Nothing is known of what their tasks do meanwhile."""
    subject = f"Region {unreachable[0]}" if len(unreachable) == 1 else f"Regions {', '.join(unreachable)}"
    sentence = f"{subject} cannot be reached"
    if verdict.tone in _WITHOUT_FINDINGS:
        detail = "What runs there is not known here. No problem is known on this side."
        return replace(verdict, tone="warning", label="Region unreachable", headline=sentence, detail=detail)
    return _add_sentence(verdict, sentence)


def mention_conflicts(verdict: DataVerdict, count: int, *, is_new: bool) -> DataVerdict:
    """Add the number of changes that have lost. While they are new, they come before a verdict without findings."""
    sentence = f"{format_count(count, 'change has', 'changes have')} lost against a concurrent change"
    if is_new and verdict.tone in _WITHOUT_FINDINGS:
        detail = f"All nodes agree on the result. {verdict.detail}"
        return replace(verdict, tone="warning", label=format_count(count, "conflict"), headline=sentence, detail=detail)
    return _add_sentence(verdict, sentence)


def _add_sentence(verdict: DataVerdict, sentence: str) -> DataVerdict:
    detail = verdict.detail.replace(_NO_OTHER_PROBLEM, "").strip()
    return replace(verdict, detail=f"{detail} {sentence}.".strip())


def _has_only_rare_failures(tasks: Mapping[str, int], scan: TaskScan) -> bool:
    """Check whether some tasks have failed, but only long ago, or so few of many that the scan tolerates them."""
    failures = (problem for problem in scan.problems if _choose_check(problem) == "failing")
    is_critical = any(problem.severity == "critical" for problem in failures)
    return bool(tasks.get("failed")) and sum(tasks.values()) >= MIN_TASKS_FOR_SHARE and not is_critical


def _choose_check(problem: AlertGroup) -> str:
    if problem.rule in _MILD_UNLESS_CRITICAL and problem.severity != "critical":
        return "warnings"
    return next((name for name, check in _CHECKS.items() if problem.rule in check.rules), "warnings")


def _run_check(name: str, tasks: Mapping[str, int], all_problems: Sequence[AlertGroup]) -> DataCheck:
    problems = [problem for problem in all_problems if _choose_check(problem) == name]
    named = {example.task for problem in problems for example in problem.examples}
    count = len(named) + sum(problem.count - len(problem.examples) for problem in problems)
    if name == "failing":  # the counts by state are exact at any size, and include tasks that ended long ago
        count = max(count, tasks.get("failed", 0))
    check = _CHECKS[name]
    return DataCheck(id=name, title=check.title, tone=check.tone, tasks=count, problems=[each.id for each in problems])


def _describe_check(check: DataCheck) -> str:
    words = _CHECKS[check.id]
    if check.id == "failing" and check.tone != words.tone:
        return format_count(check.tasks, "task has failed", "tasks have failed")
    return format_count(check.tasks, f"task {words.singular}", f"tasks {words.plural}")


def _judge_findings(findings: Sequence[DataCheck], *, is_scanned: bool) -> DataVerdict:
    worst, *others = findings
    detail = f"Also, {'; '.join(map(_describe_check, others))}." if others else _NO_OTHER_PROBLEM
    label = "Check your data"
    if worst.id == "failing":
        label = f"{format_count(worst.tasks, 'task')} {'failing' if worst.tone == 'failed' else 'failed'}"
    return DataVerdict(
        tone=worst.tone,
        label=label,
        headline=_describe_check(worst),
        detail=detail if is_scanned else f"{detail} {_NOT_SCANNED}",
    )


def _judge_states(tasks: Mapping[str, int], *, is_scanned: bool) -> DataVerdict | None:
    """Judge tasks without findings by their states. None: these give no reason for doubt."""
    if partial := tasks.get("partial"):
        headline = f"{format_count(partial, 'task')} ended with an incomplete copy"
        return DataVerdict("warning", "Incomplete", headline, "Some rows or tables were not copied.")
    if not is_scanned:
        return DataVerdict("idle", "Checking", "Checking your tasks", _NOT_SCANNED)
    if paused := tasks.get("paused"):
        headline = f"{format_count(paused, 'task is', 'tasks are')} paused"
        return DataVerdict(
            "paused",
            f"{format_count(paused, 'task')} paused",
            headline,
            f"Paused tasks collect nothing, so their data grows older. {_NO_OTHER_PROBLEM}",
        )
    if not any(map(tasks.get, ("running", "pending", "scheduled", "succeeded"))):
        return DataVerdict("idle", "No data yet", "Nothing is being collected", "No task is active.")
    return None


def _judge_healthy_tasks(tasks: Mapping[str, int], scan: TaskScan) -> DataVerdict:
    """Word the verdict for tasks without problems. It claims "complete" or "fresh" only if all were checked for it."""
    total = sum(tasks.values())
    is_complete = scan.compared == total
    is_fresh = scan.fresh == total
    if is_complete:
        headline = "Your data is complete and fresh" if is_fresh else "Your data was complete when it was compared"
    elif is_fresh:
        headline = "Your data is fresh"
    elif tasks.get("running") or tasks.get("pending"):
        headline = "Your data is being collected"
    else:
        headline = "No problem is known"

    sentences = ["Nothing has failed, is late, or was set aside."]
    if is_complete:
        sentences.append("Each copy equalled its source in its last comparison.")
    # The scan and the counts by state are taken at different times, so the scan may have counted more tasks.
    elif scan.compared < total:
        count = format_count(total - scan.compared, "task")
        sentences.append(f"Completeness was not checked for {count}; `collect diff` does that.")
    if scan.fresh < total:
        count = format_count(total - scan.fresh, "task")
        sentences.append(f"Freshness was not checked for {count}; that needs a schedule and a run, or a change log.")
    return DataVerdict("good", "All good" if is_complete and is_fresh else "No problems", headline, " ".join(sentences))
