"""Why tasks failed, over the whole mesh: one group for each cause."""

from collect_node.schema.tasks import FailureGroup, FailureSummary, Task
from node.error_summary import common_part
from node.services.tasks.router import Query, TaskRouter

MOST = 1000
"""How many of the most recently changed tasks are examined."""


class FailureReport:
    """Covers failed tasks, and scheduled tasks whose last run failed."""

    def __init__(self, tasks: TaskRouter) -> None:
        self._tasks = tasks

    async def failures(self, tenant: str | None) -> FailureSummary:
        page = await self._tasks.query(Query(state=("failed",), tenant=tenant, sort="-updated", limit=MOST))
        groups: dict[str, list[Task]] = {}
        for task in page.items:
            groups.setdefault(common_part(_cause(task)), []).append(task)
        ranked = sorted(groups.items(), key=lambda group: len(group[1]), reverse=True)
        return FailureSummary(
            groups=[_group(*each) for each in ranked], more=bool(page.next or page.unsorted)
        )


def _cause(task: Task) -> str:
    return task.last_error or task.reason or "no reason is known"


def _group(common: str, tasks: list[Task]) -> FailureGroup:
    times = sorted(task.updated_at for task in tasks)
    return FailureGroup(
        cause=common if len({_cause(task) for task in tasks}) > 1 else _cause(tasks[0]),
        first_at=times[0],
        last_at=times[-1],
        tasks={task.id: task.name or task.id for task in tasks},
    )
