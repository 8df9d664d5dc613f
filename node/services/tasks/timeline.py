"""What has happened to a task: what users changed, its runs, and which node took it over."""

from collections.abc import Iterator
from typing import Any

import msgspec

from collect_node.schema.tasks import LogEntry
from gossip.identity import NodeId
from node.core.task_view import TaskReader, instant
from node.spec.effective import effective
from node.spec.problems import differences
from state import merge

MOST = 200
PLUGINS = ("/source", "/sink", "/transform")
"""Values in these sections are not shown: an earlier spec may have held a password."""
COMMAND_TEXTS = {
    "pause": "paused",
    "resume": "resumed",
    "cancel": "cancelled",
    "delete": "deleted",
    "undelete": "submitted again",
    "run": "a run was requested",
    "retry": "a retry was requested",
    "letters": "dead letters were sent again",
    "normal": "a run was marked as normal",
    "unusual": "a run was marked as unusual again",
}


def timeline(reader: TaskReader) -> list[LogEntry]:
    """The newest first."""
    created = LogEntry(instant(reader.entry.created_ms), "submitted")
    entries = [created, *_changes(reader), *_handovers(reader), *_runs(reader)]
    return sorted(entries, key=lambda entry: entry.at)[::-1][:MOST]


def _changes(reader: TaskReader) -> Iterator[LogEntry]:
    commands = sorted(reader.facts.commands, key=lambda command: (command.revision, command.at_ms))

    def spec(count: int) -> Any:
        return msgspec.to_builtins(effective(reader.raw, merge.desired(commands[:count])).current)

    for at, command in list(enumerate(commands))[-MOST:]:
        text = COMMAND_TEXTS.get(command.kind) or _changed(spec(at), spec(at + 1)) or command.kind
        yield LogEntry(instant(command.at_ms), text)


def _changed(before: Any, after: Any) -> str:
    told = []
    for pointer, values in differences(before, after).items():
        old, new = ("the default" if value is None else value for value in values)
        how = "" if pointer.startswith(PLUGINS) else f" from {old} to {new}"
        told.append(f"{pointer[1:].replace('/', '.')} changed{how}")
    return "; ".join(told)


def _handovers(reader: TaskReader) -> Iterator[LogEntry]:
    """A handover shows in the first run that the new steward has worked on."""
    last, members = None, reader.core.ownership.members
    for name, run in sorted(reader.facts.runs.items()):
        for fact in sorted(run.facts.values(), key=lambda fact: fact.token):
            node = NodeId(fact.token[1])
            if last not in (None, node):
                who = members[node].meta.name if node in members else node
                yield LogEntry(instant(fact.started_ms), f"node {who} took the task over with run {name}")
            last = node


def _runs(reader: TaskReader) -> Iterator[LogEntry]:
    for run in map(reader.with_anomalies, reader.runs()[-MOST:]):
        if run.started_at:
            yield LogEntry(run.started_at, f"run {run.id} began")
        if run.finished_at:
            notes = [
                run.state,
                f"{run.records.written:,} records",
                run.error,
                *(one.text for one in run.anomalies),
            ]
            yield LogEntry(run.finished_at, f"run {run.id} ended: {', '.join(filter(None, notes))}")
