"""Stores single submits that arrive together as one submission, so that they share its write, its lease and its
outcome.

A group takes the submits of one turn of the event loop. So no submit waits for a timer, and groups grow with the load.

A submit with an Idempotency-Key cannot join: its id derives from that key. A submit in a group is answered with a key
that names the group and its place there. If the client sends that key later, the task is found by it.
"""

import asyncio
import re
import uuid
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

import msgspec

from collect_node.schema.tasks import Task
from node.spec.check import CheckedSpec
from state.facts import AwaitedTaskBatch

MAX_GROUP_SIZE = 64
"""The most submits in a group. Their answers must fit into one message."""
_GROUPED_KEY = re.compile(r"(group-[0-9a-f]{32})-([0-9]{1,2})")


class SubmitTerms(NamedTuple):
    """What all tasks of a submit share. `roots`: (name, fingerprint), on the node `origin`."""

    tenant: str
    region: str
    roots: tuple[tuple[str, str], ...]
    origin: str
    durability: int | None
    force: bool
    confirmed: bool = False
    batch: str = ""
    message_id: str = ""
    awaited: AwaitedTaskBatch | None = None
    who: str = ""
    delay_ms: int | None = None


class StoredTasks(msgspec.Struct):
    """The result of storing a submission of tasks.

    Attributes:
        created: False if the tasks existed already.
        level: The number of disks that have the tasks.
        batch: The task batch that the tasks belong to. An existing task may be in another task batch than the one that
            was generated for the request.
        deleted: The ids of the tasks that an earlier request with the same key has created, and that were deleted
            since.

    """

    created: bool
    level: int
    tasks: list[Task]
    batch: str = ""
    deleted: list[str] = []


class _Group(NamedTuple):
    key: str
    specs: list[bytes]
    written: asyncio.Task[StoredTasks]


def can_join_group(checked: CheckedSpec) -> bool:
    """Keep out tasks that wait or run for long, because a submission stays in memory until all its tasks have ended."""
    spec = checked.spec
    return checked.name is None and spec.schedule is None and spec.after_batch is None and spec.mode == "full"


def parse_grouped_key(key: str) -> tuple[str, int] | None:
    """Return the key of the group and the index in it, or None for a key that a client has made."""
    match = _GROUPED_KEY.fullmatch(key)
    return None if match is None else (match[1], int(match[2]))


class GroupCommitter:
    """Stores concurrent submits as one submission.

    `write(terms, key, specs)`: creates the submission, and returns all its tasks.
    """

    def __init__(self, write: Callable[[SubmitTerms, str, list[bytes]], Coroutine[Any, Any, StoredTasks]]) -> None:
        self._write = write
        self._open: dict[SubmitTerms, _Group] = {}

    async def join_group(self, terms: SubmitTerms, spec: bytes) -> tuple[str, StoredTasks]:
        """Return the key of this task and its part of the response.

        A refusal of the submission is raised to all submits of the group.
        """
        group = self._open.get(terms)
        if group is None or len(group.specs) == MAX_GROUP_SIZE:
            key = f"group-{uuid.uuid4().hex}"
            specs = list[bytes]()
            group = self._open[terms] = _Group(key, specs, asyncio.create_task(self._write_group(terms, key, specs)))
        index = len(group.specs)
        group.specs.append(spec)
        answer = await asyncio.shield(group.written)
        return f"{group.key}-{index}", StoredTasks(answer.created, answer.level, [answer.tasks[index]], answer.batch)

    async def _write_group(self, terms: SubmitTerms, key: str, specs: list[bytes]) -> StoredTasks:
        self._open.pop(terms, None)
        return await self._write(terms, key, specs)
