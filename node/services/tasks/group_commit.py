"""Stores single submits that arrive together as one batch, so that they share its write, its lease and its outcome.

A group takes the submits of one turn of the event loop. So no submit waits for a timer, and groups grow with the load.

A submit with an Idempotency-Key cannot join: its id derives from that key. A member of a group is answered with a key
that names the group and its place there. If the client sends that key later, the task is found by it.
"""

import asyncio
import re
import uuid
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

import msgspec

from collect_node.schema.tasks import Task
from node.spec.check import Checked

MOST = 64
"""Maximum members of a group. Their answers must fit into one message."""
_MEMBER_KEY = re.compile(r"(group-[0-9a-f]{32})-([0-9]{1,2})")


class Terms(NamedTuple):
    """What all tasks of a submit share. `roots`: (name, fingerprint)."""

    tenant: str
    region: str
    roots: tuple[tuple[str, str], ...]
    durability: int | None
    force: bool


class StoredTasks(msgspec.Struct):
    """`created`: False if the tasks existed already. `level`: the number of disks that have them."""

    created: bool
    level: int
    tasks: list[Task]


class _Group(NamedTuple):
    key: str
    specs: list[bytes]
    written: asyncio.Task[StoredTasks]


def may_join(checked: Checked) -> bool:
    """A batch stays in memory until all its tasks have ended. So a task that runs forever gets its own batch."""
    return checked.name is None and checked.spec.schedule is None and checked.spec.mode == "full"


def member_of(key: str) -> tuple[str, int] | None:
    """The key of the group and the place in it. None for a key that a client has made."""
    found = _MEMBER_KEY.fullmatch(key)
    return None if found is None else (found[1], int(found[2]))


class GroupCommit:
    """`write(terms, key, specs)`: creates the batch, and returns all its tasks."""

    def __init__(self, write: Callable[[Terms, str, list[bytes]], Coroutine[Any, Any, StoredTasks]]) -> None:
        self._write = write
        self._open: dict[Terms, _Group] = {}

    async def join(self, terms: Terms, spec: bytes) -> tuple[str, StoredTasks]:
        """The key of this task and its part of the answer. A refusal of the batch is raised to all members."""
        group = self._open.get(terms)
        if group is None or len(group.specs) == MOST:
            key, specs = f"group-{uuid.uuid4().hex}", list[bytes]()
            group = self._open[terms] = _Group(key, specs, asyncio.create_task(self._close(terms, key, specs)))
        place = len(group.specs)
        group.specs.append(spec)
        answer = await asyncio.shield(group.written)
        return f"{group.key}-{place}", StoredTasks(answer.created, answer.level, [answer.tasks[place]])

    async def _close(self, terms: Terms, key: str, specs: list[bytes]) -> StoredTasks:
        self._open.pop(terms, None)
        return await self._write(terms, key, specs)
