"""Series for single tasks. Each node reports the named tasks that it schedules, those with the oldest data first."""

from collections.abc import Iterator
from datetime import datetime

import msgspec

from collect_node.schema.tasks import Task
from node.service import Host, Metric

MOST = 1000
WITHIN = 10.0


class TaskMetrics:
    def __init__(self, host: Host) -> None:
        self._host = host

    async def metrics(self, tenant: str | None) -> list[Metric]:
        core = self._host.core
        wanted = {
            "slots": list(core.table.mine),
            "tenant": tenant,
            "name": "?*",
            "sort": "-lag",
            "limit": MOST,
        }
        answer = await self._host.rpc.call(core.me, "sorted", wanted, timeout=WITHIN)
        tasks = msgspec.convert(answer["tasks"], list[Task])
        more = answer["more"] or len(tasks) > MOST
        return [
            Metric(
                "collect_task_list_truncated", "gauge", "1 if the node has more tasks than it lists.", more
            ),
            *(metric for task in tasks[:MOST] for metric in _of_task(task)),
        ]


def _of_task(task: Task) -> Iterator[Metric]:
    labels, run = {"tenant": task.tenant, "task": task.name or task.id}, task.run
    yield Metric("collect_task_state", "gauge", "Always 1.", 1, {**labels, "state": task.state})
    values: dict[str, tuple[str, float | None]] = {
        "lag_seconds": ("Time since the last good run of a scheduled task began.", task.lag_s)
    }
    if run is not None:
        values |= {
            "run_failed": ("1 if the last run that ended has failed.", task.last_run == "failed"),
            "dead_letters": ("Dead letters of all runs that wait to be replayed.", task.dead_letters),
            "run_records": ("Records that the latest run has written.", run.records.written),
            "run_dead_letters": ("Records that the latest run has set aside.", run.records.dead),
        }
        if run.started_at:
            took = datetime.fromisoformat(run.finished_at or task.as_of) - datetime.fromisoformat(
                run.started_at
            )
            values["run_duration_seconds"] = "How long the latest run has taken.", took.total_seconds()
    for name, (about, value) in values.items():
        if value is not None:
            yield Metric(f"collect_task_{name}", "gauge", about, value, labels)
