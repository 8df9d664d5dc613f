"""I17: the guarantees for a client that talks to one node."""

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from state import merge
from state.merge import DesiredState
from tests.sim.disk import RecordId
from tests.sim.node import SimNode
from tests.sim.workload import SubmittedTask, is_replica

if TYPE_CHECKING:
    from tests.sim.world import World

CLIENTS = 4
TASKS = 3
"""Tasks that a client turns to, so that it has several commands for each."""


@dataclass
class SessionCommand:
    """`by`: who the wish says that it is from, once in the world; `names`: the envelopes that hold it."""

    by: str
    revision: int
    names: list[RecordId]


@dataclass
class Session:
    """`commands`: by task and by how often the node's disk was replaced: what it has forgotten it can not put in order
    with what follows. `seen`: (task, life of the node) -> the newest revision that was read."""

    client: int
    node: SimNode
    tasks: list[SubmittedTask] = field(default_factory=list)
    commands: dict[tuple[str, int], list[SessionCommand]] = field(default_factory=dict)
    seen: dict[tuple[str, int], int] = field(default_factory=dict)


class Sessions:
    def __init__(self, world: "World", seed: int) -> None:
        self.world = world
        self.rng = random.Random(f"{seed}:sessions")
        self._all = [Session(number, self.rng.choice(world.members)) for number in range(CLIENTS)]
        self._given = 0

    def step(self) -> None:
        """Every other time some client reads a task, gives a command, and reads again."""
        session = self.rng.choice(self._all)
        task = self._pick_task(session) if self.rng.random() < 0.5 else None
        if not session.node.is_responsive or session.node not in self.world.members or task is None:
            return
        before = self._read_and_check(session, task)
        if before is None or before.deleted:
            return
        self._given += 1
        by, priority = f"{session.client}/{self._given}", self.rng.randint(0, 9)
        names = self.world.workload.send_command(session.node, task, "priority", by=by, priority=priority)
        after = self._read_and_check(session, task)
        assert after is not None
        assert (after.priority, after.revision > before.revision) == (priority, True), (
            f"I17: {session.node.name} answers {after.priority} at {after.revision} to {by}, which said {priority}"
        )
        where = (task.id, session.node.disk.replaced)
        session.commands.setdefault(where, []).append(SessionCommand(by, after.revision, names))
        self.world.hits["command in a session"] += 1

    def _pick_task(self, session: Session) -> SubmittedTask | None:
        """Pick one of the session's tasks of which its node is a replica."""
        if len(session.tasks) < TASKS:
            known = [t for t in self.world.tasks if t.acked and not t.excused and t not in session.tasks]
            session.tasks += self.rng.sample(known, min(1, len(known)))
        mine = [task for task in session.tasks if is_replica(session.node, task.slot)] if session.node.up else []
        return self.rng.choice(mine) if mine else None

    def _read_and_check(self, session: Session, task: SubmittedTask) -> DesiredState | None:
        """Check that reads never go back within a boot, and that they show the client's commands on the node's disk."""
        node, state = session.node, read_desired(session.node, task)
        if state is None:
            return None
        where = (task.id, node.life)
        before = session.seen.get(where, 0)
        assert state.revision >= before, (
            f"I17: {task.id} went from revision {before} to {state.revision} at {node.name}"
        )
        session.seen[where] = state.revision
        for command in session.commands.get((task.id, node.disk.replaced), ()):
            kept = all(name in node.disk.by_name for name in command.names)
            assert not kept or state.revision >= command.revision, (
                f"I17: {node.name} reads {task.id} at {state.revision} and holds {command.by} of {command.revision}"
            )
        return state

    def check_order(self, world: "World") -> None:
        """I17: the commands of a client that are left count in the order in which it gave them, everywhere."""
        tasks = {task.id: task for task in world.tasks}
        for session in self._all:
            for (name, _), commands in session.commands.items():
                given = [command.by for command in commands if all(map(world.count_copies, command.names))]
                for node in world.members:
                    if is_replica(node, tasks[name].slot) and not tasks[name].excused:
                        applied = _list_applied_commands(node, tasks[name], given)
                        assert applied == given, f"I17: {node.name} has {applied} of {name}, not {given}"
                world.hits["commands of a session in order"] += len(given) > 1


def read_desired(node: SimNode, task: SubmittedTask) -> DesiredState | None:
    """What is wished of the task, as this node would answer; None: it does not know it."""
    entry = node.find_entry(task.slot, task.submission)
    if entry is None or task.index not in entry.present:
        return None
    return merge.merge_commands(entry.list_commands(task.index))


def _list_applied_commands(node: SimNode, task: SubmittedTask, given: list[str]) -> list[str]:
    """Of these commands those that the node knows, as they count."""
    entry = node.find_entry(task.slot, task.submission)
    facts = entry.tasks.get(task.index) if entry is not None else None
    wishes = sorted(facts.commands, key=merge._command_sort_key) if facts is not None else []
    return list(dict.fromkeys(wish.by for wish in wishes if wish.by in given))
