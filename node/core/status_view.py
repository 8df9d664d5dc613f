"""Says in one word how a task or a stream is doing. The web page, `collect top` and the commands all use this word.

The state alone would mislead: a task is "scheduled" whether its runs succeed or fail, and a stream keeps the state of
its last run while its task is paused.
"""

from collect_node.schema.tasks import StreamDetail, Task
from node.core.scheduling.task import LiveTask

_STATUSES_OF_STALE_COPIES = ("paused", "blocked", "late", "cancelled")


def choose_task_status(task: Task, live_task: LiveTask) -> str:
    """Return `Task.status`. All other fields of the task must be filled."""
    if task.state not in ("scheduled", "pending", "running") or live_task.effective.spec.sites is not None:
        return task.state
    if task.reason_code == "no-node":
        return "blocked"
    if task.state == "scheduled" and live_task.explain_blocking_upstream():
        return "blocked"

    is_retrying = live_task.run is not None and live_task.run.find_retried_shard() is not None
    if live_task.is_streaming and not is_retrying:
        # `changes.tables` lists only the tables that are not simply streaming, such as loading or stopped ones.
        has_all_rows = not (_lacks_rows(task, live_task) or (task.changes and task.changes.tables))
        return "streaming" if has_all_rows and task.reason is None else task.state

    # The last run may be a replay of dead letters, whose success does not make up for a failed run over the source.
    load = live_task.find_last_load()
    if live_task.recurring and "failed" in (task.last_run, load and load.state):
        return "failing"
    if is_retrying:
        return "retrying"
    if task.late_s:
        return "late"
    if task.state != "scheduled" or load is None or load.state == "cancelled":
        return task.state
    return "partial" if load.error or _lacks_rows(task, live_task) or _has_stopped_tables(task) else "healthy"


def _lacks_rows(task: Task, live_task: LiveTask) -> bool:
    """Check whether the task has dead letters, or targets that could not be listed or collected."""
    targets = live_task.find_target_totals() if task.targets else None
    return bool(task.dead_letters or (targets and (targets.failed or targets.list_error)))


def _has_stopped_tables(task: Task) -> bool:
    return task.changes is not None and any(table.state == "stopped" for table in task.changes.tables)


def choose_stream_status(stream: StreamDetail, task: Task, max_lag: float) -> str:
    """Return `StreamDetail.status`. A table that is more than `max_lag` seconds behind the log is "late"."""
    if stream.state in ("pending", "running") and task.status in ("paused", "blocked"):
        return task.status
    if stream.state == "running" and stream.error:
        return "retrying"
    if stream.state not in ("succeeded", "partial", "streaming", "loading"):
        return stream.state

    # The stream itself is in order, so what is wrong with the task or the copy decides.
    is_planned = task.run is not None and bool(task.run.shards)
    # A retry concerns every stream if all share one shard, as in a change stream, or if the run has no plan yet.
    if task.status == "retrying" and (stream.mode == "changes" or not is_planned):
        return "retrying"
    if stream.dead_letters or stream.error or (task.targets and task.targets.errors):
        return "partial"
    if task.status in _STATUSES_OF_STALE_COPIES:
        return task.status
    if stream.state == "streaming" and (stream.lag_s or 0) > max_lag:
        return "late"
    return "succeeded" if stream.state == "partial" else stream.state  # its dead letters were replayed or discarded
