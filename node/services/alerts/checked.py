"""Notes the tasks that a scan has found fresh or equal to their source, for the verdict on the data."""

from collections.abc import Callable

from collect_node.schema.alerts import AlertGroup
from node.base.calls import TaskScan
from node.core.scheduling.task import LiveTask
from node.spec.diff_tasks import is_diff_task_name, parse_diff_task_name, read_comparison
from sharding.ids import TaskId


class CheckedTasks:
    """The tasks that a scan has found fresh or equal to their source. `fresh`, `compared`: task -> its tenant."""

    def __init__(self) -> None:
        self.fresh: dict[TaskId, str] = {}
        self.compared: dict[TaskId, str] = {}

    def note_task(self, task: LiveTask, now_ms: int) -> None:
        """Note what a task or its diff task proves."""
        if (subject := parse_diff_task_name(task.submission.name)) is not None and _has_found_equal(task):
            self.compared[subject] = task.tenant
        elif not is_diff_task_name(task.submission.name) and _keeps_schedule(task, now_ms):
            self.fresh[task.id] = task.tenant

    def drop_deleted(self, open_task: Callable[[TaskId], LiveTask | None]) -> None:
        """Forget the comparisons of tasks that no longer exist."""
        for task_id in list(self.compared):
            task = open_task(task_id)
            if task is None or task.desired.deleted:
                del self.compared[task_id]

    def build_scan(self, problems: list[AlertGroup], tenant: str | None) -> TaskScan:
        """Count the tasks of a tenant, or of all."""
        return TaskScan(
            problems=problems,
            fresh=sum(tenant in (None, owner) for owner in self.fresh.values()),
            compared=sum(tenant in (None, owner) for owner in self.compared.values()),
        )


def _has_found_equal(diff_task: LiveTask) -> bool:
    """Check whether the last comparison has read all rows of all streams, and has found nothing."""
    if diff_task.desired.deleted or not diff_task.past_runs.recent:
        return False
    if not diff_task.recurring and diff_task.find_next_request():  # the options are those of the next comparison
        return False
    last = next(reversed(diff_task.past_runs.recent.values())).fact
    comparison = read_comparison(diff_task.effective.spec)
    is_partial = comparison.quick or comparison.streams or comparison.target
    return last.state == "succeeded" and not (last.totals.changed or is_partial)


def _keeps_schedule(task: LiveTask, now_ms: int) -> bool:
    """Check whether a scheduled task has had a good run, and the next is not due, or is known to be on time."""
    last = task.past_runs.last_good
    if not task.scheduled or task.desired.paused or last is None:
        return False
    if task.find_next_start_time(last.started_ms) > now_ms:
        return True
    is_due = task.run is not None or bool(task.due_times)
    return is_due and task.predict_allowed_seconds() is not None and task.measure_lateness(now_ms) is None
