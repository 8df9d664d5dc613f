"""Advises against many small tasks for one table whose sink commits each task by itself."""

from collections import Counter

import msgspec

from collect_node.plugin import Verifiable
from collect_node.schema.spec import TaskSpec
from plugins.catalog.capabilities import CommitsGroups
from plugins.catalog.registry import Registry

MANY_TASKS = 200
"""Tasks of one request for one table. Fewer commits do little harm."""


class UnsharedCommits:
    """Counts the tasks of one bulk submit by their tables."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._commits_singly: dict[str, bool] = {}
        self._tasks = Counter[tuple[str, bytes]]()

    def add_task(self, spec: TaskSpec) -> None:
        for table in spec.sink:
            name = table["plugin"]
            if name not in self._commits_singly:
                self._commits_singly[name] = self._lacks_shared_commits(name)
            # A task that recurs or has a cursor is no small task of a batch, so the advice would not suit it.
            if self._commits_singly[name] and spec.mode == "full" and not spec.is_recurring:
                self._tasks[name, msgspec.json.encode(table)] += 1

    def _lacks_shared_commits(self, name: str) -> bool:
        sink = self._registry.get_sink(name)
        stores_table = "replace" in sink.modes and issubclass(sink, Verifiable)  # unlike queues, webhooks and `discard`
        return stores_table and not issubclass(sink, CommitsGroups)

    def list_warnings(self) -> list[str]:
        return [
            f"the sink {name} commits each task separately, which is slow for many small tasks. Collect them with the "
            "sink sql, for example in PostgreSQL, and copy that table with one task that has after_batch"
            for (name, _), count in self._tasks.items()
            if count >= MANY_TASKS
        ]
