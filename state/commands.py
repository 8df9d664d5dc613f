"""Defines the commands that change a task, such as pause, retry or replace.

A command is stored in a `CommandFact` as its kind, its run and a map of its other fields. The fact keeps that form, so
a replica passes on kinds and fields of later versions unchanged. Fields at their default are left out of the map.
"""

from collections.abc import Iterable
from typing import Any, ClassVar

import msgspec
from pyroaring import BitMap

from collect_node.plugin.faults import Fault
from state.entries import SubmissionFacts
from state.facts import AwaitedTaskBatch, CommandFact, Millis


class Command(msgspec.Struct, frozen=True):
    """A change to a task. `kind`: the name under which the command is stored."""

    kind: ClassVar[str]


class Pause(Command, frozen=True):
    """Pauses a task. `quarantine`: the reason, if the steward pauses the task because it keeps crashing its worker.
    `superseded_by`: the id of the task that keeps the name, if the steward pauses this one because they share it.
    """

    kind = "pause"
    quarantine: str = ""
    superseded_by: str = ""


class NoteDuplicate(Command, frozen=True):
    """Notes that another task had the same name.

    `task`: the id of a task in another region that was superseded by this one.
    """

    kind = "duplicate"
    task: str


class Resume(Command, frozen=True):
    kind = "resume"


class Cancel(Command, frozen=True):
    """Cancels a task. `whole_batch`: the request is for all tasks of its batch, so no task runs after that batch."""

    kind = "cancel"
    whole_batch: bool = False


class Delete(Command, frozen=True):
    """Deletes a task. `whole_batch`: as in `Cancel`. `moved`: another mesh continues its runs."""

    kind = "delete"
    whole_batch: bool = False
    moved: bool = False


class Undelete(Command, frozen=True):
    """Undoes a deletion.

    Without `cancelled_at`, a deleted task is created again under its name. With it, the task is restored or moved
    back, and both fields say how it was before the deletion.
    """

    kind = "undelete"
    cancelled_at: int | None = None
    paused: bool = False


class FailWaiting(Command, frozen=True):
    """Fails the first run of tasks that still wait for it. A steward writes it, and only as a bulk command."""

    kind = "fail"
    error: str
    fault: Fault | None = None


class Requeue(Command, frozen=True):
    """Undoes `FailWaiting`, so that the tasks wait for their first run again. It is only a bulk command too."""

    kind = "requeue"


class Edit(Command, frozen=True, kw_only=True):
    """A change of the task's definition. Its fields say what the author knew, so that concurrent edits can be merged.

    `base`: the spec before the edit. `base_generation`: the generation. `known_edits`: the number of earlier edits.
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

    `added_generations`: how much to add to the task's generation; above 0, the task starts over. `edited`: it does so
    because the spec changed. `rescheduled`: the schedule has changed. `cursor`: where the next run continues.
    `checkpoint_key`: set if the edit hides a field of a task that was submitted without a key; see `SubmitPart`.
    `stream_cursors`: stream -> its generation, and the cursor from which its next run continues.
    `adopted_ms`: the identity of the `collect copy --follow` that the task takes over, with its replication slot.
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
    """The folders that a task uses. `roots`: name -> fingerprint. `node`: has them, even if a fingerprint changes."""

    roots: dict[str, str]
    node: str


class SetHome(Command, frozen=True):
    """Replaces the `Home` that the task got at its submit."""

    kind = "home"
    roots: dict[str, str]
    node: str


class CommandSites(Command, frozen=True):
    """For a task with `sites`: what one site should do, or all of them if `site` is empty.

    `action`: pause, resume, run, accept, accept-new, refresh, refresh-streams, reload, retry or replay.
    """

    kind = "sites"
    action: str
    site: str = ""
    streams: tuple[str, ...] = ()


class RunCommand(Command, frozen=True):
    """A command about one run. A new run is named after the request's key, so a repeat starts no second run."""

    run: str


class StartRun(RunCommand, frozen=True):
    """Starts a run.

    `force`: collect covered ranges again. `accept_sink`: continue with the sinks as they are. `refreshes`: the
    generation that this full refresh begins. `streams`: names or patterns of the streams that start over.
    `accepted`: the tables and columns that are no longer held back, as in `BoundNames.held_back`.
    `may_take_over`: the user has confirmed this refresh, so it may replace the copy of a deleted task.
    `targets`: the run collects only those with these ids. `refreshes_targets`: they start over.
    `reloads_targets`: they read all rows again, and update them by key. `awaited`: as in `SubmitPart`.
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


class RetryRun(RunCommand, frozen=True):
    """Starts a run that retries an earlier one. `origin`: the run that it continues. `targets`: those of that run."""

    kind = "retry"
    origin: str = ""
    targets: tuple[str, ...] = ()


class ReplayLetters(RunCommand, frozen=True):
    """Starts a run that replays dead letters. `letters`: the `id` and the `record` of each dead letter."""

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
    """Who has given a command, and what the replica knew that stored it. It is only used to report conflicts.

    Attributes:
        who: The name of the user's token, or "" if the mesh has given the command itself.
        node: The id of the replica.
        known: A version vector: the highest revision that the replica had from each node. The node "" stands for the
            commands without an author.

    """

    who: str = ""
    node: str = ""
    known: dict[str, int] = {}


NO_AUTHOR = CommandAuthor()
_AUTHOR_ARGUMENT = "author"


def build_author(who: str, node: str, earlier: Iterable[CommandFact]) -> CommandAuthor:
    """Describe the author of a new command. `earlier`: the known commands for the same tasks."""
    known: dict[str, int] = {}
    for fact in earlier:
        other = decode_author(fact).node
        if other != node:  # a node knows its own
            known[other] = max(fact.revision, known.get(other, 0))
    return CommandAuthor(who, node, known)


def decode_author(fact: CommandFact) -> CommandAuthor:
    """Read the author of a command. Version 3.4.0 stores none."""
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
    if author is not NO_AUTHOR:
        arguments[_AUTHOR_ARGUMENT] = list(msgspec.structs.astuple(author))
    run = arguments.pop("run", "")
    return CommandFact(revision, command.kind, at_ms, indices, by, arguments, run)


def encode_bulk_command(
    command: Command, entry: SubmissionFacts, indices: BitMap, *, at_ms: int, who: str = "", node: str = ""
) -> CommandFact:
    """Build the fact of a bulk command. Its revision is above that of all known commands for these tasks."""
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
