"""A command has lost only if a concurrent one has undone it."""

import pytest

from node.core.lost_commands import find_lost_commands, has_concurrent_commands
from state.commands import (
    NO_AUTHOR,
    Cancel,
    Command,
    Delete,
    Pause,
    Resume,
    SetPriority,
    StartRun,
    Undelete,
    build_author,
    encode_command,
)
from state.facts import CommandFact

RUN = StartRun("20270101T000000Z-000001-run-a")
PRIORITY = SetPriority(priority=9)


def give_commands(known: list[CommandFact], node: str, commands: list[Command]) -> list[CommandFact]:
    """Return the known facts and the new ones. The node "b" has the later clock, and "" runs version 3.4.0."""
    facts = list(known)
    for command in commands:
        revision = 1 + max((fact.revision for fact in facts), default=0)
        author = build_author(f"user of {node}", node, facts) if node else NO_AUTHOR
        at_ms = 100 * revision + (node == "b")
        facts.append(encode_command(command, revision=revision, at_ms=at_ms, indices=[0], author=author))
    return facts


def list_lost(facts: list[CommandFact]) -> list[tuple[str, str]]:
    return [(lost.fact.kind, lost.rival.kind) for lost in find_lost_commands(facts)]


@pytest.mark.parametrize(
    ("first", "second", "lost"),
    [
        ([Pause()], [Resume()], [("pause", "resume")]),
        ([Pause()], [PRIORITY, Pause(), Resume()], [("pause", "resume")]),
        ([Pause()], [Pause()], []),
        ([Pause(), Resume()], [PRIORITY, PRIORITY, Resume()], []),
        ([Pause()], [RUN, PRIORITY], []),
        ([Pause(quarantine="it crashes")], [Pause()], []),
        ([Delete()], [RUN, PRIORITY], [("run", "delete"), ("priority", "delete")]),
        ([Delete()], [Pause(), Delete()], []),
        ([Delete()], [Delete(), Undelete()], []),
        ([Cancel()], [RUN], [("run", "cancel")]),
        ([Cancel()], [PRIORITY, RUN], [("cancel", "run")]),
    ],
)
def test_concurrent_commands(first: list[Command], second: list[Command], lost: list[tuple[str, str]]) -> None:
    earlier = give_commands([], "c", [Pause(), Resume()])
    facts = [*give_commands(earlier, "a", first), *give_commands(earlier, "b", second)]
    assert has_concurrent_commands(facts)
    assert list_lost(facts) == lost


@pytest.mark.parametrize("nodes", [("a", "b"), ("a", "a"), ("", "a"), ("a", ""), ("", "")])
def test_commands_one_after_another_are_no_conflict(nodes: tuple[str, str]) -> None:
    facts: list[CommandFact] = []
    for number, command in enumerate([Pause(), Resume(), RUN, Cancel(), RUN, PRIORITY, Pause(), Delete()]):
        facts = give_commands(facts, nodes[number % 2], [command])
        assert not has_concurrent_commands(facts)
        assert list_lost(facts) == []


def test_a_command_of_the_previous_version_can_lose() -> None:
    facts = [*give_commands([], "", [Pause()]), *give_commands([], "b", [PRIORITY, Resume()])]
    assert list_lost(facts) == [("pause", "resume")]
