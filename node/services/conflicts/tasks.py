"""Finds the edits, commands and names of tasks that have lost. Every node does that for the slots that it holds."""

from collections.abc import Iterable, Iterator, Sequence

from node.base.calls import ChangeAuthor
from node.core.conflict_view import redact_urls
from node.core.lost_commands import LostCommand, find_lost_commands, has_concurrent_commands
from node.services.conflicts.log import ConflictRecord, RecordedChange, derive_conflict_id, encode_value
from node.spec.diff_tasks import is_diff_task_name
from node.spec.edits import apply_spec_changes
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.commands import Edit, NoteDuplicate, Pause, decode_author, decode_command
from state.entries import SubmissionFacts
from state.facts import CommandFact
from state.ledger import Ledger

_ACTIONS = {
    "pause": "paused it",
    "resume": "resumed it",
    "cancel": "cancelled it",
    "delete": "deleted it",
    "undelete": "created it again",
    "priority": "set its priority",
    "limits": "changed its limits",
    "retry-policy": "changed its retry policy",
    "replace": "edited it",
    "home": "moved it to other folders",
    "sites": "gave its sites a command",
    "run": "started a run",
    "retry": "retried a run",
    "requeue": "retried it",
    "letters": "replayed dead letters",
    "normal": "marked a run as normal",
    "unusual": "marked a run as unusual",
}
"""What a command has done to its task, by its kind."""
BATCH_REQUEST_MS = 60_000
"""The commands of one user for the tasks of a batch within such a span count as one request."""


def find_task_conflicts(ledger: Ledger, submission: str) -> Iterator[ConflictRecord]:
    """Yield the conflicts of the tasks of a submission."""
    entry = ledger.submissions[submission]
    if not entry.parts or is_diff_task_name(entry.name):
        return
    if entry.name:
        yield from _find_name_conflicts(TaskId(ledger.slot, submission, 0), entry)

    # Only the tasks with commands of their own need a look, unless two bulk commands are concurrent.
    indices: Iterable[int] = [index for index in entry.tasks if index in entry.present]
    if has_concurrent_commands([command.fact for command in entry.bulk_commands]):
        indices = entry.present

    examined = set()
    for index in indices:
        commands = entry.list_commands(index)
        # Most tasks of a bulk submit have the very same commands.
        identity = frozenset(map(id, commands))
        if identity in examined:
            continue
        examined.add(identity)

        if has_concurrent_commands(commands):
            task = TaskId(ledger.slot, submission, index)
            for lost in find_lost_commands(commands):
                yield _describe_lost_command(task, entry, lost)
            yield from _find_lost_edits(task, ledger, commands)


def _identify_author(fact: CommandFact) -> ChangeAuthor:
    author = decode_author(fact)
    return ChangeAuthor(author.who, author.node, fact.at_ms)


def _describe_command(fact: CommandFact) -> RecordedChange:
    return RecordedChange(
        action=_ACTIONS.get(fact.kind, f"gave the command {fact.kind}"), author=_identify_author(fact)
    )


def _describe_lost_command(task: TaskId, entry: SubmissionFacts, lost: LostCommand) -> ConflictRecord:
    author = _identify_author(lost.fact)
    if entry.batch and not entry.name:  # one request may have changed a million tasks
        name = f"tasks of the batch {entry.batch}"
        identity: object = (entry.tenant, entry.batch, author.who, author.at_ms // BATCH_REQUEST_MS)
    else:
        name = entry.name or str(task)
        identity = (str(task), author)
    return ConflictRecord(
        id=derive_conflict_id(identity, lost.fact.kind),
        kind="task" if isinstance(decode_command(lost.fact), Edit) else "command",
        name=name,
        tenant=entry.tenant,
        kept=_describe_command(lost.rival),
        lost=_describe_command(lost.fact),
    )


def _find_lost_edits(task: TaskId, ledger: Ledger, commands: Sequence[CommandFact]) -> Iterator[ConflictRecord]:
    desired = merge.merge_commands(commands)
    if desired.deleted or not desired.concurrent_edits:  # the edits of a deleted task have lost as a whole
        return

    entry = ledger.submissions[task.submission]
    edits = {fact.at_ms: fact for fact in commands if isinstance(decode_command(fact), Edit)}

    def describe_edit(at_ms: int, part: str, value: object) -> RecordedChange:
        author = _identify_author(edits[at_ms]) if at_ms in edits else ChangeAuthor(at_ms=at_ms)
        action = f"removed {part}" if value is None else f"set {part}"
        return RecordedChange(action=action, author=author, value=encode_value(redact_urls(value)))

    for lost in apply_spec_changes(ledger.get_spec(task.submission, task.task_index), desired).lost:
        yield ConflictRecord(
            id=derive_conflict_id(str(task), lost.at_ms, lost.part),
            kind="task",
            name=entry.name or str(task),
            tenant=entry.tenant,
            kept=describe_edit(lost.kept_ms, lost.part, lost.kept),
            lost=describe_edit(lost.at_ms, lost.part, lost.value),
        )


def _find_name_conflicts(task: TaskId, entry: SubmissionFacts) -> Iterable[ConflictRecord]:
    """Yield the submits that have lost the name of this task, or to which this task has lost it.

    The replicas of a task in another region know who has submitted that one. They add it to the same record.
    """

    def describe_submit(task_id: str, at_ms: int, node: str) -> RecordedChange:
        author = ChangeAuthor(dict(entry.submitters).get(at_ms, ""), node, at_ms)
        return RecordedChange(action=f"created the task {task_id}", author=author)

    def describe_other_task(task_id: str, at_ms: int) -> RecordedChange:
        other = parse_task_id(task_id)
        region = other.region if other else ""
        return RecordedChange(action=f"created the task {task_id}", author=ChangeAuthor(at_ms=at_ms), region=region)

    def build_record(identity: object, kept: RecordedChange, lost: RecordedChange, remedy: str = "") -> ConflictRecord:
        conflict_id = derive_conflict_id("name", identity)
        name = entry.name or ""
        return ConflictRecord(
            id=conflict_id, kind="name", name=name, tenant=entry.tenant, kept=kept, lost=lost, remedy=remedy
        )

    own = describe_submit(str(task), entry.created_ms, entry.origin)
    for at_ms, node in entry.losing_submits:
        yield build_record((str(task), at_ms, node), own, describe_submit(str(task), at_ms, node))

    for fact in entry.list_commands(0):
        match decode_command(fact):
            case Pause(superseded_by=winner, is_equal=False) if winner:
                yield build_record(str(task), describe_other_task(winner, fact.at_ms), own, f"collect show {task}")
            case NoteDuplicate(task=loser, is_equal=False):
                yield build_record(loser, own, describe_other_task(loser, fact.at_ms), f"collect show {loser}")
