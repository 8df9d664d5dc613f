"""Gathers the commits of small runs that have equal sinks, and stores each group with one `commit_many`."""

import asyncio
import time
from collections.abc import Collection, Sequence
from weakref import WeakValueDictionary

import msgspec

from collect_node.plugin import PluginContext, Sink
from node.execution.host.fallbacks import report_unexpected_error
from node.execution.host.job_info import JobInfo
from node.execution.jobs.gathering import MAX_GROUP_RECORDS, MAX_GROUP_TASKS, Gathering
from plugins.catalog.capabilities import CommitsGroups, RunCommit, require_capability

MAX_LINGER = 0.1
"""Seconds for which a group waits for more commits, while other jobs keep the event loop busy."""
POLL_INTERVAL = 0.02
MIN_EARLY_GROUP = 16
"""The number of commits from which a group does not wait for the sink's `commit_interval`, if no task is reading."""
IDLE_ROUND = 0.0003
"""Seconds below which a round of the event loop counts as idle, so that a group stops waiting for more commits."""


async def commit_group(sink: Sink, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
    """Store a group of commits with one `commit_many`, and return the commits that are known to be stored.

    Errors are not raised. The job of each other commit then writes by itself, and reports the error if it recurs.
    """
    try:
        return await require_capability(sink, CommitsGroups).commit_many(commits)
    except Exception as error:  # noqa: BLE001 -- one run's fault must not stop the others
        report_unexpected_error(error, sink.context.log)
        await sink.shutdown()  # the next group connects again
        return ()


async def queue_commit(info: JobInfo, commit: RunCommit) -> bool:
    """Commit together with the other tasks of this process that have an equal sink. Returns False if it is declined."""
    sink_class = info.registry.get_sink(str(info.spec.sink[0]["plugin"]))
    return await ensure_commit_queue(sink_class, commit.plugin).store_run(commit)


def ensure_commit_queue(sink_class: type[Sink], context: PluginContext) -> "CommitQueue":
    """Return the queue that all sinks of this process with the same class and options share.

    The options include the secrets, so a changed password or connection leads to another queue.
    """
    shared = {} if context.shared is None else context.shared
    queues: WeakValueDictionary[object, CommitQueue] = shared.setdefault(CommitQueue, WeakValueDictionary())
    key = sink_class, context.network, context.roots, context.scope.column, msgspec.json.encode(context.options)
    return queues.get(key) or queues.setdefault(key, CommitQueue(sink_class))


class CommitQueue:
    """The commits that wait for one destination.

    Those that arrive during a transaction, or while the process is busy, form the next group. So a single task waits
    for nothing, the groups grow with the load, and a locked table delays only its own tasks.

    Attributes:
        gathering: The tasks of batches that will add a commit.

    """

    def __init__(self, sink_class: type[Sink]) -> None:
        self.gathering = Gathering()
        self._sink_class = sink_class
        self._waiting: dict[RunCommit, asyncio.Future[bool]] = {}
        self._records = 0
        self._next_commit_at = 0.0
        self._task: asyncio.Task[None] | None = None

    def store_run(self, commit: RunCommit) -> "asyncio.Future[bool]":
        """Add a commit to the next group. The result is False if the sink declines it."""
        stored = self._waiting[commit] = asyncio.Future()
        self._records += commit.run.records
        self._task = self._task or asyncio.create_task(self._drain_queue())
        return stored

    async def _drain_queue(self) -> None:
        sink = self._sink_class()
        self._next_commit_at = 0.0
        try:
            await sink.initialize(next(iter(self._waiting)).plugin)
            while group := await self._form_group():
                self._next_commit_at = time.monotonic() + require_capability(sink, CommitsGroups).commit_interval
                stored = await commit_group(sink, group)
                if len(group) == len(self._waiting):  # a job that has ended must not leave a file open
                    await sink.shutdown()
                self._answer_commits(group, stored)
        finally:
            self._task = None
            self._answer_commits(list(self._waiting), ())
            await sink.shutdown()

    async def _wait_for_interval(self) -> None:
        """Wait for the sink's `commit_interval`."""
        while not self._is_full() and time.monotonic() < self._next_commit_at:
            # Tasks that have all ended may take every place of the node, so a wait would bring no others.
            if len(self._waiting) >= MIN_EARLY_GROUP and not self.gathering.readers:
                return
            await asyncio.sleep(POLL_INTERVAL)

    def _is_full(self) -> bool:
        return len(self._waiting) >= MAX_GROUP_TASKS or self._records >= MAX_GROUP_RECORDS

    async def _linger_while_busy(self) -> None:
        """Wait up to `MAX_LINGER` while other jobs keep the event loop busy, so that their commits join this group.

        That pays because a transaction costs as much CPU time as several small jobs.
        """
        deadline = time.monotonic() + MAX_LINGER
        while 0 < len(self._waiting) < MAX_GROUP_TASKS and (began := time.monotonic()) < deadline:
            await asyncio.sleep(0)
            if time.monotonic() - began < IDLE_ROUND:
                return

    async def _form_group(self) -> list[RunCommit]:
        await self._wait_for_interval()
        await self._linger_while_busy()
        group = list[RunCommit]()
        records = 0
        for commit, stored in self._waiting.items():
            if len(group) < MAX_GROUP_TASKS and records < MAX_GROUP_RECORDS and not stored.cancelled():
                group.append(commit)
                records += commit.run.records
        return group

    def _answer_commits(self, group: Sequence[RunCommit], stored: Collection[RunCommit]) -> None:
        for commit in group:
            result = self._waiting.pop(commit)
            self._records -= commit.run.records
            if not result.cancelled():
                result.set_result(commit in stored)
