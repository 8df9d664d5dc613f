"""Knows which of the tasks on this node name a local path, so that a submit need not search all tasks.

The index is derived from the ledgers and never stored, so a deleted or moved task leaves no claim behind.
"""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

import msgspec
from cachetools import TTLCache

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.core.task_view import TaskReader
from node.runtime.compaction import Compactor
from node.services.tasks.hosts.local_paths import PathKey, PathLocator
from node.spec.diff_tasks import is_diff_task_name
from sharding.ids import TaskId
from state.envelope import Writer
from state.ledger import Ledger
from state.storage.archive_index import RowSearch

MAX_INDEXED_TASKS = 64
"""Of unnamed tasks that are submitted together, only this many have their paths compared with other tasks."""
RESERVATION_TIME = 10.0
"""Seconds for which a path is reserved for a task that is not stored yet."""
REFRESH_INTERVAL = 10.0
_ARCHIVED = (-1, -1)


class PathUser(msgspec.Struct, frozen=True, kw_only=True):
    """A task that names a path. `label`: its name, or else its id."""

    label: str
    tenant: str
    host: NodeId
    is_writer: bool


class PathUsers(msgspec.Struct):
    """For each path of the call, some of its users on each host. `reserved`: see `FindPathUsers`."""

    users: list[list[PathUser]]
    reserved: NodeId | None = None


class FindPathUsers(Call[PathUsers], name="path-users"):
    """Any node -> all nodes: which tasks name these paths, or folders above them?

    `reserve`: paths that a new task is about to write, and their host. The answer has the host that was asked for
    first, so that simultaneous submits to different nodes agree.
    """

    keys: list[PathKey]
    reserve: list[tuple[PathKey, NodeId]] = []


class _IndexedSubmission(NamedTuple):
    """`version`: the numbers of its tasks and commands when it was read."""

    version: tuple[int, int]
    entries: list[tuple[PathKey, PathUser]]


class PathIndex:
    def __init__(self, locator: PathLocator, compactor: Compactor) -> None:
        self._locator = locator
        self._core = locator.core
        self._compactor = compactor
        self._users: dict[PathKey, dict[tuple[NodeId, bool], set[PathUser]]] = {}
        """By path, and then by host and whether they write. Thousands of tasks may write one file."""
        self._submissions: dict[int, dict[str, _IndexedSubmission]] = {}
        self._heads: dict[int, dict[Writer, int]] = {}
        self._archived: dict[int, tuple[dict[tuple[str, str], int], set[str]]] = {}
        self._layout: object = None
        self._reservations = TTLCache[PathKey, NodeId](math.inf, RESERVATION_TIME, timer=read_boottime)
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Keep the index nearly current, so that no submit waits for all tasks to be read."""
        while True:
            await asyncio.sleep(REFRESH_INTERVAL)
            if self._locator.has_separate_hosts():
                await self._refresh()

    @handles
    async def _find_users(self, call: FindPathUsers) -> PathUsers:
        reserved = [self._reservations.setdefault(key, host) for key, host in call.reserve]
        await self._refresh()
        return PathUsers([list(self._iter_users(key)) for key in call.keys], reserved[0] if reserved else None)

    def _iter_users(self, key: PathKey) -> Iterator[PathUser]:
        for path in (key.path, *map(str, PurePosixPath(key.path).parents[:-1])):
            for users in self._users.get(key._replace(path=path), {}).values():
                yield from itertools.islice(users, 2)  # one of them may be the task that is asked about

    async def _refresh(self) -> None:
        """Read the slots that have changed. All are read again if nodes have other folders or labels."""
        async with self._lock:
            layout = {node: (facts.roots, facts.labels) for node, facts in self._locator.nodes.items()}
            ledgers = self._core.replicator.ledgers
            if layout != self._layout or not self._heads.keys() <= ledgers.keys():
                self._layout = layout
                self._users, self._submissions, self._heads = {}, {}, {}

            changed = [ledger for slot, ledger in ledgers.items() if ledger.heads != self._heads.get(slot, {})]
            for ledger in changed:
                self._index_slot(ledger)
                await asyncio.sleep(0)

    def _index_slot(self, ledger: Ledger) -> None:
        slot = ledger.slot
        self._heads[slot] = dict(ledger.heads)
        indexed = self._submissions.setdefault(slot, {})

        archived = self._list_archived_submissions(slot) - ledger.submissions.keys()
        for submission_id in indexed.keys() - ledger.submissions.keys() - archived:
            self._remove_entries(indexed.pop(submission_id))
        for submission_id in archived:
            # The version of an archived submission is unknown without reading it, so it is read once more, and marked.
            if submission_id not in indexed or indexed[submission_id].version != _ARCHIVED:
                stored = self._compactor.read_archived(slot, submission_id)
                if stored is not None and submission_id in stored.submissions:
                    self._index_submission(stored, submission_id, _ARCHIVED)

        for submission_id, submission in ledger.submissions.items():
            may_have_paths = submission.roots or submission.command_names
            version = (len(submission.present), len(submission.command_names))
            if may_have_paths and (submission_id not in indexed or indexed[submission_id].version != version):
                self._index_submission(ledger, submission_id, version)

    def _list_archived_submissions(self, slot: int) -> set[str]:
        """List the archived tasks with a name, which may be run again. The disk is read only if their counts change."""
        counts = dict(self._compactor.submissions.archive.counts.get(slot, Counter()).items())
        known_counts, names = self._archived.get(slot, ({}, set()))
        if counts != known_counts:
            names = {row.submission for row in self._compactor.submissions.search_slot(slot, RowSearch(is_named=True))}
            self._archived[slot] = counts, names
        return names

    def _index_submission(self, ledger: Ledger, submission: str, version: tuple[int, int]) -> None:
        indexed = self._submissions[ledger.slot]
        if submission in indexed:
            self._remove_entries(indexed[submission])
        indexed[submission] = _IndexedSubmission(version, list(self._iter_entries(ledger, submission)))
        for key, user in indexed[submission].entries:
            self._users.setdefault(key, {}).setdefault((user.host, user.is_writer), set()).add(user)

    def _iter_entries(self, ledger: Ledger, submission_id: str) -> Iterator[tuple[PathKey, PathUser]]:
        submission = ledger.submissions[submission_id]
        if is_diff_task_name(submission.name):
            return
        for index in itertools.islice(submission.present, MAX_INDEXED_TASKS):
            reader = TaskReader(self._core, TaskId(ledger.slot, submission_id, index), read_wall_ms(), ledger)
            if reader.desired.deleted or not reader.home.roots:
                continue
            label = submission.name or str(reader.id)
            for path in self._locator.locate_paths(reader.effective.spec, reader.home):
                if path.host is not None:
                    yield (
                        path.key,
                        PathUser(label=label, tenant=submission.tenant, host=path.host, is_writer=path.is_written),
                    )

    def _remove_entries(self, submission: _IndexedSubmission) -> None:
        for key, user in submission.entries:
            by_host = self._users.get(key, {})
            by_host.get((user.host, user.is_writer), set()).discard(user)
            if not any(by_host.values()):
                self._users.pop(key, None)
