"""Defines the commands that change a task, such as pause, retry or replace.

A command is stored in a `CommandFact` as its kind, its run and a map of its other fields. The fact keeps that form, so
a replica passes on kinds and fields of later versions unchanged. Fields at their default are left out of the map.
"""

from collections.abc import Iterable
from typing import Any, ClassVar

import msgspec
from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from state.entries import SubmissionFacts
from state.facts import AwaitedTaskBatch, CommandFact, Millis


class Command(msgspec.Struct, frozen=True):
    """The base class of all changes to a task. `kind` is the name under which a subclass is stored."""

    kind: ClassVar[str]


class Pause(Command, frozen=True):
    """Pauses a task.

    Attributes:
        quarantine: The reason, if the steward pauses the task because it keeps crashing its worker.
        superseded_by: If the steward pauses the task because another one has the same name, the id of that other task,
            which keeps the name.
        is_equal: Whether that other task has the same definition, so that pausing this one discards no user's change.

    """

    kind = "pause"
    quarantine: str = ""
    superseded_by: str = ""
    is_equal: bool = False


class NoteDuplicate(Command, frozen=True):
    """Records that this task has superseded a task of the same name in another region.

    Attributes:
        task: The id of the superseded task.
        is_equal: Whether it has the same definition, so that superseding it discards no user's change.

    """

    kind = "duplicate"
    task: str
    is_equal: bool = False


class Resume(Command, frozen=True):
    kind = "resume"


class Cancel(Command, frozen=True):
    """Cancels a task.

    Attributes:
        whole_batch: Whether the user has cancelled the whole task batch. Tasks that wait for that batch then do not
            run.

    """

    kind = "cancel"
    whole_batch: bool = False


class Delete(Command, frozen=True):
    """Deletes a task.

    Attributes:
        whole_batch: Whether the user has deleted the whole task batch. Tasks that wait for that batch then do not run.
        moved: Whether the task was moved to another mesh, which continues its runs.
        with_tenant: Whether a node has deleted the task because it is older than the deletion of its tenant.

    """

    kind = "delete"
    whole_batch: bool = False
    moved: bool = False
    with_tenant: bool = False


class Undelete(Command, frozen=True):
    """Brings a deleted task back, because it is restored, moved back, or submitted again under its name.

    Attributes:
        cancelled_at: The revision of the task's last cancel before the deletion, which applies again. -1 if there was
            no cancel, and None if the task is submitted again.
        paused: Whether the restored task is paused. It is ignored if `cancelled_at` is None.

    """

    kind = "undelete"
    cancelled_at: int | None = None
    paused: bool = False


class FailWaiting(Command, frozen=True):
    """Marks tasks as failed whose first run has not started yet.

    Only a steward writes it, and only as a bulk command, which names its tasks in the bitmap `CommandFact.bits`.
    """

    kind = "fail"
    error: str
    fault: Fault | None = None


class Requeue(Command, frozen=True):
    """Lets tasks that `FailWaiting` has failed wait for their first run again. It exists only as a bulk command."""

    kind = "requeue"


class Edit(Command, frozen=True, kw_only=True):
    """The base class of changes to a task's definition.

    Its fields record what the author knew, so that concurrent edits can be detected and merged.

    Attributes:
        base: The spec before the edit.
        base_generation: The task's generation before the edit.
        known_edits: The number of earlier edits that the author had seen.

    """

    base: bytes = b""
    base_generation: int = 0
    known_edits: int = 0


class SetPriority(Edit, frozen=True):
    """Sets the priority of a task. None goes back to the priority of the spec."""

    kind = "priority"
    priority: int | None


class ChangeLimits(Edit, frozen=True):
    """Overrides the task's `limits`. Keys that are not named keep their values. None undoes all changes."""

    kind = "limits"
    limits: dict[str, Any] | None


class ChangeRetryPolicy(Edit, frozen=True):
    """Overrides the task's `retry`. Keys that are not named keep their values. None undoes all changes."""

    kind = "retry-policy"
    retry: dict[str, Any] | None


class ReplaceSpec(Edit, frozen=True):
    """Replaces the spec of a task.

    Attributes:
        spec: The new spec, in its canonical form.
        added_generations: How much to add to the task's generation. Above 0, the task starts over.
        rescheduled: Whether the schedule has changed.
        edited: Whether this counts as an edit of the spec. Otherwise an added generation means that the user has asked
            the task to start over.
        cursor: The cursor from which the next run continues. None clears the cursor, so that all rows are read again.
            The default, `UNSET`, keeps the cursor unless the task starts over.
        checkpoint_key: The key that encrypts the task's checkpoints. It is set if the edit hides a field of a task that
            was submitted without such a key.
        stream_cursors: For each stream whose cursor is set: its generation, and the cursor for its next run.
        adopted_ms: If the task takes over a `collect copy --follow` with its replication slot, the creation time that
            identifies that copy.

    """

    kind = "replace"
    spec: bytes
    added_generations: int = msgspec.field(default=0, name="generation")
    rescheduled: bool = False
    edited: bool = False
    cursor: Any = msgspec.UNSET
    checkpoint_key: str = ""
    stream_cursors: dict[str, tuple[int, Any]] | None = None
    adopted_ms: Millis = 0


class Home(msgspec.Struct, frozen=True):
    """Says where the local files of a task are.

    Attributes:
        roots: The fingerprint of each root folder that the task uses, by the root's name.
        node: The node that has these folders. It still counts as having them if a fingerprint changes.

    """

    roots: dict[str, str]
    node: str


class SetHome(Command, frozen=True):
    """Moves a task to other root folders or another node, by replacing the `Home` that it got when it was submitted."""

    kind = "home"
    roots: dict[str, str]
    node: str


class CommandSites(Command, frozen=True):
    """Tells the sites of a task with `sites` to do something.

    Attributes:
        action: One of pause, resume, run, accept, accept-new, refresh, refresh-streams, reload, retry and replay.
        site: The site that is meant, or "" for all sites.

    """

    kind = "sites"
    action: str
    site: str = ""
    streams: tuple[str, ...] = ()


class RunCommand(Command, frozen=True):
    """The base class of commands about one run, whose id is `run`.

    The id of a new run is derived from the request's idempotency key, so a repeated request starts no second run.
    """

    run: str


class StartRun(RunCommand, frozen=True):
    """Starts a run.

    Attributes:
        force: Whether to collect ranges again that earlier runs have covered.
        accept_sink: Whether to continue with the sinks as they are, although they differ from what the task expects.
        refreshes: For a full refresh, the generation that it begins.
        streams: The names or patterns of the streams that start over.
        accepted: The new columns that were kept from the sinks so far and may now be copied, by table. An empty list
            stands for a whole table.
        targets: If not empty, the run collects only the targets with these ids.
        refreshes_targets: Whether these targets start over.
        reloads_targets: Whether these targets read all rows again, and update them by key.
        may_take_over: Whether the user has confirmed this refresh, so that it may replace the rows of a deleted task.
        awaited: For a task with `after_batch`, the task batch that the run waits for.
        due_times: If not empty, the command starts a run for each of these past times, in this order.

    """

    kind = "run"
    force: bool = False
    accept_sink: bool = False
    refreshes: int | None = None
    streams: tuple[str, ...] = ()
    accepted: dict[str, list[str]] = {}
    targets: tuple[str, ...] = ()
    refreshes_targets: bool = False
    reloads_targets: bool = False
    may_take_over: bool = False
    awaited: AwaitedTaskBatch | None = None
    due_times: tuple[Millis, ...] = ()


class RetryRun(RunCommand, frozen=True):
    """Starts a run that retries an earlier one.

    Attributes:
        origin: The id of the run that it continues.
        targets: The ids of the targets to which that run was limited, if any.

    """

    kind = "retry"
    origin: str = ""
    targets: tuple[str, ...] = ()


class ReplayLetters(RunCommand, frozen=True):
    """Starts a run that replays dead letters.

    Attributes:
        letters: The `id` and the `record` of each dead letter.

    """

    kind = "letters"
    letters: list[dict[str, Any]]


class AbandonRun(RunCommand, frozen=True):
    """Cancels this run only, and leaves the schedule in force."""

    kind = "abandon"


class MarkNormal(RunCommand, frozen=True):
    kind = "normal"


class MarkUnusual(RunCommand, frozen=True):
    kind = "unusual"


COMMAND_TYPES = {
    command_type.kind: command_type
    for command_type in (*Command.__subclasses__(), *Edit.__subclasses__(), *RunCommand.__subclasses__())
    if command_type not in (Edit, RunCommand)
}


class CommandAuthor(msgspec.Struct, frozen=True, array_like=True):
    """Records who gave a command, and which other commands were known then. It is only used to report conflicts.

    Attributes:
        who: The name of the user's token, or "" if the mesh has given the command itself.
        node: The id of the replica that stored the command.
        known: A version vector: the highest revision that the replica had from each node. The node "" stands for the
            commands without an author.

    """

    who: str = ""
    node: str = ""
    known: dict[str, int] = {}


NO_AUTHOR = CommandAuthor()
_AUTHOR_ARGUMENT = "author"


def build_author(who: str, node: str, earlier: Iterable[CommandFact]) -> CommandAuthor:
    """Describe the author of a new command.

    Args:
        who: The name of the user's token, or "" for the mesh itself.
        node: The id of the replica that stores the command.
        earlier: The known commands for the same tasks.

    """
    known: dict[str, int] = {}
    for fact in earlier:
        other = decode_author(fact).node
        if other != node:  # a node knows its own
            known[other] = max(fact.revision, known.get(other, 0))
    return CommandAuthor(who, node, known)


def decode_author(fact: CommandFact) -> CommandAuthor:
    """Read the author of a command. Returns `NO_AUTHOR` if it has none."""
    try:
        return msgspec.convert(fact.arguments[_AUTHOR_ARGUMENT], CommandAuthor)
    except (KeyError, msgspec.ValidationError):
        return NO_AUTHOR


def encode_command(
    command: Command, *, revision: int, at_ms: int, indices: list[int], by: str = "", author: CommandAuthor = NO_AUTHOR
) -> CommandFact:
    """Build the fact that stores a command for the tasks with these indices."""
    arguments = {}
    for field in msgspec.structs.fields(command):
        value = getattr(command, field.name)
        is_default = value == field.default or (not value and field.default_factory is not msgspec.NODEFAULT)
        if not is_default:
            arguments[field.encode_name] = value

    # An undelete that creates a task again is recognised by having no arguments at all.
    creates_task_again = isinstance(command, Undelete) and not arguments
    if author is not NO_AUTHOR and not creates_task_again:
        arguments[_AUTHOR_ARGUMENT] = list(msgspec.structs.astuple(author))
    run = arguments.pop("run", "")
    return CommandFact(revision, command.kind, at_ms, indices, by, arguments, run)


def encode_bulk_command(
    command: Command, entry: SubmissionFacts, indices: BitMap, *, at_ms: int, who: str = "", node: str = ""
) -> CommandFact:
    """Build the fact that stores one command for many tasks of a submission, with their indices as a bitmap.

    Its revision is above that of all known commands for these tasks.
    """
    known = [earlier.fact for earlier in entry.bulk_commands]
    known += [fact for index, task in entry.tasks.items() if index in indices for fact in task.commands]
    revision = 1 + max((fact.revision for fact in known), default=0)
    fact = encode_command(command, revision=revision, at_ms=at_ms, indices=[], author=build_author(who, node, known))

    bits = BitMap(indices)
    bits.run_optimize()
    return msgspec.structs.replace(fact, bits=bits.serialize())


def decode_command(fact: CommandFact) -> Command | None:
    """Read the command of a fact. Return None if its kind is from a later version, or its fields are malformed."""
    try:
        return msgspec.convert({**fact.arguments, "run": fact.run}, COMMAND_TYPES[fact.kind], builtin_types=(bytes,))
    except (KeyError, msgspec.ValidationError):
        return None
