"""Measures how many records the tasks of this steward have not read yet, if their sources `ReadsOffsets`."""

import asyncio
import contextlib
from collections.abc import Callable

from collect_node.plugin import Source
from node.base.problems import Refused
from node.core.change_view import is_cancelled
from node.core.scheduling.task import LiveTask
from node.replication_slots import SourceReleases
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.spec.diff_tasks import is_diff_task
from plugins.catalog.capabilities import ReadsOffsets
from sharding.ids import TaskId

MEASURE_SECONDS = 10.0
"""The time between two questions to a source."""


class BacklogWatcher:
    """Measures the backlogs of this steward's tasks.

    `open_task`: returns a task that this node stewards, or None. It may raise Refused.
    """

    def __init__(self, host: ServiceHost, open_task: Callable[[TaskId], LiveTask | None]) -> None:
        self._host = host
        self._open_task = open_task
        self._sources = SourceReleases(host)
        self._backlogs = host.core.backlogs

    def watch_task(self, task: LiveTask) -> None:
        if self._has_backlog(task):
            self._backlogs.setdefault(task.id, None)

    def _has_backlog(self, task: LiveTask) -> bool:
        spec = task.effective.spec
        if spec.mode != "incremental" or not task.facts.runs or spec.sites is not None or is_diff_task(spec):
            return False
        reads_offsets = issubclass(self._host.registry.find_source(spec.source["plugin"]) or Source, ReadsOffsets)
        return reads_offsets and not (task.desired.deleted or is_cancelled(task))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(MEASURE_SECONDS)
            for task_id in list(self._backlogs):
                await self._measure_task(task_id)

    async def _measure_task(self, task_id: TaskId) -> None:
        """Measure the backlog of a task, or stop watching it. If its source does not answer, the backlog is unknown."""
        task = None
        backlog = None
        with contextlib.suppress(NoAnswer, Refused):
            task = self._open_task(task_id)
            if task is not None and self._has_backlog(task):
                backlog = await self._sources.measure_backlog(task)
        if task is not None and self._has_backlog(task):
            self._backlogs[task_id] = backlog
        else:
            del self._backlogs[task_id]
