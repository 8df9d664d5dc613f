"""Finds the commands of a task that have no effect, because a concurrent command has won; see `state.merge`.

Edits that lose against each other are found by `node.spec.edits`, which merges them.
"""

from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from collect_node.grouping import group_pairs
from state import commands, merge
from state.commands import Command, decode_author, decode_command
from state.facts import CommandFact

_REQUESTS = (commands.StartRun, commands.RetryRun, commands.ReplayLetters)
_STOPS = (commands.Delete, commands.Cancel, commands.Pause, commands.AbandonRun)
"""The commands that stop a task. They never lose against a deletion, because it stops the task too."""


class LostCommand(NamedTuple):
    """A command (`fact`) that has no effect, because a concurrent one (`rival`) has won."""

    fact: CommandFact
    rival: CommandFact


def knows_command(later: CommandFact, earlier: CommandFact) -> bool:
    """Check whether the replica that stored `later` already had `earlier`, or stored both for one request.

    If neither command knows the other, they are concurrent.
    """
    author = decode_author(later)
    node = decode_author(earlier).node
    if not author.node:  # nothing proves that a lower revision was unknown
        return earlier.revision < later.revision
    if author.node == node:
        return earlier.revision <= later.revision
    return earlier.revision <= author.known.get(node, 0)


def are_concurrent(first: CommandFact, second: CommandFact) -> bool:
    return not (knows_command(first, second) or knows_command(second, first))


def has_concurrent_commands(facts: Sequence[CommandFact]) -> bool:
    """Check whether any two commands of a task are concurrent. This takes one pass, as a task may have thousands."""
    last_by_node: dict[str, CommandFact] = {}
    for fact in merge.sort_commands(facts):
        if not all(knows_command(fact, earlier) for earlier in last_by_node.values()):
            return True
        last_by_node[decode_author(fact).node] = fact
    return False


def find_lost_commands(facts: Sequence[CommandFact]) -> Iterator[LostCommand]:
    """Yield the users' commands of one task that have no effect, because a concurrent command has overridden them."""
    known = [(fact, command) for fact in merge.sort_commands(facts) if (command := decode_command(fact)) is not None]
    desired = merge.merge_commands(facts)
    if desired.deleted:
        conflicts = _find_lost_to_deletion(known)
    else:
        conflicts = [*_find_lost_switches(known), *_find_lost_with_cancel(known, desired)]
    return (lost for lost in conflicts if _is_from_user(lost.fact))


def _is_from_user(fact: CommandFact) -> bool:
    author = decode_author(fact)
    if author.node:
        return bool(author.who)

    # The author is unknown, so the kind of the command decides.
    command = decode_command(fact)
    if isinstance(command, commands.Pause):
        return not (command.quarantine or command.superseded_by)
    return not isinstance(command, commands.NoteDuplicate | commands.FailWaiting)


def _find_lost_to_deletion(known: Sequence[tuple[CommandFact, Command]]) -> list[LostCommand]:
    deletions = [fact for fact, command in known if isinstance(command, commands.Delete)]
    return [
        LostCommand(fact, deletions[-1])
        for fact, command in known
        if not isinstance(command, _STOPS)
        and are_concurrent(fact, deletions[-1])
        and not any(knows_command(deletion, fact) for deletion in deletions)
    ]


def _identify_switch(command: Command) -> tuple[Hashable, object] | None:
    """Return `(setting, new value)` for a command of which only the last one counts, such as pause and resume.

    Returns None for any other command.
    """
    match command:
        case commands.Pause() | commands.Resume():
            return "paused", command.kind
        case commands.MarkNormal() | commands.MarkUnusual():
            return ("mark", command.run), command.kind
        case commands.CommandSites(action="pause" | "resume"):
            return ("site", command.site), command.action
        case commands.SetHome():
            return "home", command.roots
        case commands.ReplaceSpec() if command.cursor is not msgspec.UNSET:
            return "cursor", command.cursor
    return None


def _find_lost_switches(known: Sequence[tuple[CommandFact, Command]]) -> Iterator[LostCommand]:
    switches = [(switch, fact) for fact, command in known if (switch := _identify_switch(command)) is not None]
    for settings in group_pairs((name, (value, fact)) for (name, value), fact in switches).values():
        result, last = settings[-1]
        overriding: list[CommandFact] = []
        for value, fact in reversed(settings):
            if any(knows_command(later, fact) for later in overriding):
                continue
            overriding.append(fact)
            if value != result:
                yield LostCommand(fact, last)


def _find_lost_with_cancel(
    known: Sequence[tuple[CommandFact, Command]], desired: merge.DesiredState
) -> Iterator[LostCommand]:
    """Yield the conflicts between the last cancel and concurrent requests for a run.

    A cancel ends the runs that were requested up to its revision. A request with a higher revision wins, and starts the
    task again.
    """
    cancels = [fact for fact, command in known if isinstance(command, commands.Cancel)]
    if not cancels:
        return

    cancel = cancels[-1]
    for fact, command in known:
        if not isinstance(command, _REQUESTS):
            continue
        is_in_order = knows_command(fact, cancel) or any(knows_command(each, fact) for each in cancels)
        if is_in_order:
            continue
        if fact.revision <= desired.cancelled_at:
            yield LostCommand(fact, cancel)
        else:
            yield LostCommand(cancel, fact)
