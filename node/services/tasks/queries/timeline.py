"""What has happened to a task: what users changed, its runs, and which node took it over."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from collect_node.plurals import format_count
from collect_node.schema.tasks import ErrorEntry, LogEntry, LogLevel
from gossip.identity import NodeId
from node.core.scheduling.dependencies import find_creation_revision
from node.core.task_view import TaskReader, format_timestamp
from node.spec.edits import apply_spec_changes
from node.spec.problems import diff_specs
from state import merge
from state.commands import Command, CommandSites, SetHome, decode_command
from state.facts import FIRST_RUN

MAX_ENTRIES = 200
HIDDEN_SECTIONS = ("/source", "/sink", "/transform", "/streams", "/steps")
"""Values in these sections are not shown: an earlier spec may have held a password."""
RUN_LEVELS: dict[str, LogLevel] = {"failed": "error", "partial": "warning"}
COMMAND_TEXTS = {
    "pause": "paused",
    "resume": "resumed",
    "cancel": "cancelled",
    "abandon": "a run was cancelled",
    "delete": "deleted",
    "undelete": "submitted again",
    "run": "a run was requested",
    "retry": "a retry was requested",
    "requeue": "a retry was requested",
    "fail": "gave up waiting for its server",
    "letters": "dead letters were sent again",
    "normal": "a run was marked as normal",
    "unusual": "a run was marked as unusual again",
}


def build_timeline(reader: TaskReader, run: str | None = None) -> list[LogEntry]:
    """List the events of a task, or of one of its runs, newest first.

    A deleted task of the same name has left its facts under the same id. Its events are left out.
    """
    revision = find_creation_revision(reader.facts)
    resubmits = (fact.at_ms for fact in reader.facts.commands if fact.revision == revision)
    created = LogEntry(format_timestamp(min(resubmits, default=reader.submission.created_ms)), "submitted")
    entries = [created, *_list_changes(reader, revision), *_list_handovers(reader), *_list_run_events(reader, run)]
    entries += _list_takeovers(reader)

    earlier = _list_earlier_runs(reader)
    entries = [entry for entry in entries if entry.run not in earlier]
    if run:
        entries = [entry for entry in entries if entry.run == run]
    return sorted(entries, key=lambda entry: entry.at)[::-1][:MAX_ENTRIES]


def _list_earlier_runs(reader: TaskReader) -> set[str]:
    """List the runs of a deleted task with the same name."""
    revision = find_creation_revision(reader.facts)
    if not revision:
        return set()
    facts = {name: merge.pick_run_fact(run.facts) for name, run in reader.facts.runs.items()}
    return {FIRST_RUN, *(name for name, fact in facts.items() if fact and fact.revision < revision)}


def merge_logs(
    timeline: Sequence[LogEntry], lines: Sequence[LogEntry], errors: Sequence[ErrorEntry], warnings: Sequence[str]
) -> list[LogEntry]:
    """Merge the timeline with the nodes' log lines, the errors and the current warnings, newest first."""
    entries = list(lines)
    for error in errors:
        if error.step == "run":  # the end of the run in the timeline has it
            continue
        # An entry without an attempt is a group of dead letters.
        if not error.attempt:
            text = f"run {error.run}: {format_count(error.count, 'dead letter')} in {error.step}: {error.reason}"
            entries.append(LogEntry(error.at, text, "warning", run=error.run))
        elif not any(error.run in line.text and line.level == "error" for line in lines):  # its node is away
            text = f"run {error.run}: attempt {error.attempt} of {error.step} {error.shard}".rstrip()
            entries.append(LogEntry(error.at, f"{text} failed: {error.reason}", "error", run=error.run))

    ends = [entry for entry in reversed(timeline) if entry.kind == "end"]
    starts = [entry for entry in reversed(timeline) if entry.kind != "end"]
    ordered = sorted([*starts, *entries, *ends], key=lambda entry: entry.at)  # within one millisecond, in this order
    return [*(LogEntry("", text, "warning") for text in warnings), *reversed(ordered)]


def _list_changes(reader: TaskReader, created: int) -> Iterator[LogEntry]:
    """List the commands of users after the revision at which the task was `created`."""
    shown = (command for command in reader.facts.commands if command.kind != SetHome.kind)  # it is part of an edit
    commands = sorted(shown, key=lambda command: (command.revision, command.at_ms))

    def get_spec_after(count: int) -> Any:
        return msgspec.to_builtins(apply_spec_changes(reader.raw_spec, merge.merge_commands(commands[:count])).current)

    for index, command in list(enumerate(commands))[-MAX_ENTRIES:]:
        if command.revision <= created:
            continue
        text = COMMAND_TEXTS.get(command.kind) or _describe_site_command(decode_command(command))
        edit = "" if text else _describe_change(get_spec_after(index), get_spec_after(index + 1))
        yield LogEntry(format_timestamp(command.at_ms), text or edit or command.kind, kind="edit" if edit else "")


def _describe_site_command(command: Command | None) -> str:
    if not isinstance(command, CommandSites):
        return ""
    what = " ".join([command.action, *command.streams])
    return f"{what} requested at {f'the site {command.site}' if command.site else 'all sites'}"


def _describe_change(before: Any, after: Any) -> str:
    lines = []
    for pointer, values in diff_specs(before, after).items():
        old, new = ("the default" if value is None else value for value in values)
        how = "" if pointer.startswith(HIDDEN_SECTIONS) else f" from {old} to {new}"
        lines.append(f"{pointer[1:].replace('/', '.')} changed{how}")
    return "; ".join(lines)


def _list_takeovers(reader: TaskReader) -> Iterator[LogEntry]:
    """List the takeovers that the stewards have recorded during runs."""
    for name, run in reader.facts.runs.items():
        # A steward repeats the takeovers that it has found in the facts of the one before.
        for takeover in dict.fromkeys(takeover for fact in run.facts.values() for takeover in fact.takeovers):
            what = "scheduling" if takeover.is_steward else "work"
            text = f"node {takeover.node} took over the {what} of node {takeover.former} in run {name}"
            yield LogEntry(format_timestamp(takeover.at_ms), text, run=name)


def _list_handovers(reader: TaskReader) -> Iterator[LogEntry]:
    """List the changes of the steward that no run has recorded, such as those between two runs.

    Each shows at the start of the first run that the new steward has worked on.
    """
    last = None
    members = reader.core.ownership.members
    for name, run in sorted(reader.facts.runs.items()):
        for index, fact in enumerate(sorted(run.facts.values(), key=lambda fact: fact.token)):
            node = NodeId(fact.token[1])
            is_recorded = index > 0 and any(takeover.is_steward for takeover in fact.takeovers)
            if last not in (None, node) and not is_recorded:
                who = members[node].meta.name if node in members else node
                text = f"node {who} took the task over with run {name}"
                yield LogEntry(format_timestamp(fact.started_ms), text, run=name)
            last = node


def _list_run_events(reader: TaskReader, only: str | None) -> Iterator[LogEntry]:
    runs = [run for run in reader.list_runs() if only in (None, run.id)]
    for run in map(reader.attach_anomalies, runs[-MAX_ENTRIES:]):
        if run.started_at:
            yield LogEntry(run.started_at, f"run {run.id} began", run=run.id)
        if run.finished_at:
            anomalies = [anomaly.text for anomaly in run.anomalies]
            changed = [f"{count:,} in {reason}" for reason, count in run.records.changed_values.items()]
            dropped = [f"left out: {count:,} {reason}" for reason, count in run.records.dropped.items()]
            has_rows = run.records.written or not reader.effective.spec.has_only_steps
            records = format_count(run.records.written, "row") if has_rows else ""
            details = filter(None, (run.state, records, run.error, *changed, *dropped, *anomalies))
            for change in (*run.schema_changes, *run.warnings):
                yield LogEntry(run.finished_at, f"run {run.id}: {change}", "warning", run=run.id)
            level = RUN_LEVELS.get(run.state, "warning" if changed or anomalies else "info")
            yield LogEntry(run.finished_at, f"run {run.id} ended: {', '.join(details)}", level, kind="end", run=run.id)
