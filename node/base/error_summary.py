"""Summarizes the errors of a task: one line for each cause, however many shards or records it hit."""

import re
from collections.abc import Iterable

from collect_node._plugin.faults import REMEDY_SEPARATOR, name_hosts
from collect_node.grouping import group_by
from collect_node.plurals import format_count
from collect_node.schema.tasks import AvoidedHost, ErrorEntry, Task, explain_reload

VARIABLE_PARTS = re.compile(r"'[^']*'|\"[^\"]*\"|(?<![:/])/[^\s/][^\s:;,]*|\d+(?:[.,]\d+)*")
URL_PATH = re.compile(r"(?P<server>https?://[^\s/?]+)[/?]\S*[^\s:;,)]")
ELISION = "…"
OUTPUT_SEPARATOR = "; output: "
"""Precedes the output of a step in its error. The web page shows what follows as a block."""


def normalize_error(error: str) -> str:
    """Remove the parts that vary between errors with one cause: quoted names, paths, numbers, and the remedy.

    The result is only compared with other results, so errors are grouped in the same way however they are worded.
    """
    return VARIABLE_PARTS.sub(ELISION, error).partition(REMEDY_SEPARATOR)[0]


def matches_error(error: str | None, wanted: str) -> bool:
    """Apply the filter `error`. `wanted`: a cause as `normalize_error` gives it, or any part of an error's text."""
    return error is not None and (wanted in error or wanted == normalize_error(error))


def elide_url_paths(error: str) -> str:
    """Keep only the server of each URL in an error, so that the error of one task can be shown for other tasks."""
    return URL_PATH.sub(rf"\g<server>/{ELISION}", error)


def describe_similar_errors(errors: Iterable[str], preferred: str = "") -> str:
    """Describe errors with one cause by a real example, without its remedy. Their normalized form is unreadable.

    The example is the error `preferred`, or else the first by alphabet.
    """
    problems = {error.partition(REMEDY_SEPARATOR)[0] for error in errors}
    example = preferred.partition(REMEDY_SEPARATOR)[0] or min(problems)
    problems.add(example)
    return example if len(problems) == 1 else f"{example} (and similar)"


def describe_dead_letters(count: int, ref: str, *, captures_changes: bool = False, has_targets: bool = False) -> str:
    """Say how many dead letters a task has, and how to deal with them. `ref`: its name or id."""
    if captures_changes or has_targets:
        return f"{format_count(count, 'dead letter')}; {explain_reload(ref, has_targets=has_targets)}"
    return (
        f"{format_count(count, 'dead letter')}; `collect task retry {ref} --dead-letters` delivers "
        f"the rows that were set aside, and `collect task errors {ref} --discard` deletes them"
    )


def _describe_avoided_host(avoided: AvoidedHost) -> str:
    """Say where a task has failed and why, and where it has worked since."""
    elsewhere = f", but works on {', '.join(avoided.succeeded_on)}" if avoided.succeeded_on else ""
    return f"it failed on {avoided.host} at {avoided.failed_at}{elsewhere}: {avoided.error}"


def list_other_host_failures(task: Task) -> list[str]:
    """Describe the failures on the hosts that a task avoids, except for the one that its reason gives."""
    named = task.reason_fault.host if task.reason_fault else None
    return [_describe_avoided_host(avoided) for avoided in task.avoided_hosts if avoided.host != named]


def summarize_errors(errors: Iterable[ErrorEntry]) -> list[str]:
    # A dead letter is grouped by its code, because its reason names its place.
    groups = group_by(
        errors, lambda entry: (entry.step, entry.reason if entry.attempt else entry.code, entry.attempt > 0)
    )
    return list(map(_describe_errors, groups.values()))


def _describe_errors(group: list[ErrorEntry]) -> str:
    reason, separator, output = group[0].reason.partition(OUTPUT_SEPARATOR)
    text = f"{_describe_error_location(group)}: {reason}{_describe_attempts(group)}{separator}{output}"
    return name_hosts(text, (entry.fault.host for entry in group if entry.fault))


def _describe_error_location(group: list[ErrorEntry]) -> str:
    first = group[0]
    if first.attempt:
        return f"{len(group)} shards" if len(group) > 1 else f"{first.step} {first.shard}".rstrip()
    if first.step == "run":
        return "the run"
    count = sum(entry.count for entry in group)
    example = ", for example" if len(group) > 1 else ""
    return f"{format_count(count, 'row')} set aside by {first.step}{example}"


def _describe_attempts(group: list[ErrorEntry]) -> str:
    """Say how often the shards were tried, and when the first of them is tried again."""
    attempt = max(entry.attempt for entry in group)
    next_retry = min((entry.retry_at for entry in group if entry.retry_at), default=None)
    retry = f"; the next attempt is at {next_retry}" if next_retry else ""
    return f" (attempt {attempt}){retry}" if attempt else retry
