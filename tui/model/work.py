"""Decides which batches and tasks a screen lists, and in which order. Pure."""

from typing import Any

from collect_node.region_status import list_unreachable_regions
from collect_node.schema.batches import BatchStatus
from collect_node.schema.tasks import TERMINAL, Task
from tui.model.rows import find_error_on_host, name_task
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState

Work = Task | BatchStatus
STATE_GROUPS = (("running",), ("failed", "partial"), ("pending", "paused", "scheduled"), ("succeeded", "cancelled"))
"""The states by which the nodes are asked for tasks, in the order of their urgency."""
URGENT_STATUSES = ("failing", "blocked", "retrying", "late")


def list_work(snapshot: Snapshot, ui: UiState) -> list[Work]:
    """List the batches and tasks of the screen that match the filter. A batch stands for all its tasks."""
    work: list[Work] = []
    if ui.screen in ("cluster", "batches"):
        work += snapshot.batches
    if ui.screen != "batches" and snapshot.tasks_of == ui.task_scope:
        work += [task for task in snapshot.tasks if ui.lists_batched_tasks or not task.batch]

    names = snapshot.node_names
    if ui.screen == "node":
        work = [task for task in work if isinstance(task, Task) and _concerns_node(task, ui.ref, names.get(ui.ref, ""))]
    for word in ui.filter.lower().split():
        work = [item for item in work if word in _build_searchable_text(item, names)]

    # Equal items stay in the order of the nodes, so rows keep their places when more arrive.
    return sorted(work, key=lambda item: _make_sort_key(item, ui.sort, snapshot))


def is_out_of_sight(task: Task, snapshot: Snapshot) -> bool:
    """Check whether a task is in an unreachable region that nobody has taken over, so that its state is unknown."""
    if snapshot.cluster is None or task.state in TERMINAL:
        return False
    unreachable = {region.name for region in list_unreachable_regions(snapshot.cluster)}
    if task.region not in unreachable:
        return False
    return not any(node.id == task.steward and node.region not in unreachable for node in snapshot.nodes)


def _concerns_node(task: Task, node: str, name: str) -> bool:
    return task.steward == node or name in task.hosts or find_error_on_host(task, name) is not None


def _build_searchable_text(item: Work, names: dict[str, str]) -> str:
    if isinstance(item, BatchStatus):
        states = [state for state, count in item.tasks.items() if count]
        return " ".join((item.name, item.tenant, item.state, *states, *item.hosts)).lower()

    steward = names.get(item.steward or "", item.steward or "")
    states = [item.state, item.status, _get_listed_state(item)]
    return " ".join((item.id, name_task(item), item.description, item.tenant, *states, steward, *item.hosts)).lower()


def _get_listed_state(task: Task) -> str:
    """Return the state under which the nodes list the task."""
    return "failed" if task.status == "failing" else task.state


def _make_sort_key(item: Work, sort: str, snapshot: Snapshot) -> Any:
    if sort == "state":
        return _rank_urgency(item, snapshot)
    if isinstance(item, BatchStatus):
        return (0, item.name if sort == "name" else "")

    rate, progress = (item.run.rate, item.run.progress) if item.run else (0, 0)
    keys = {
        "name": item.name or item.id,
        "rate": -(rate or 0),
        "progress": -(progress or 0),
        "priority": -item.priority,
    }
    return (1, keys[sort])


def _rank_urgency(item: Work, snapshot: Snapshot) -> tuple[int, bool]:
    """Rank unfinished batches first, then tasks in trouble, and then all others by `STATE_GROUPS`."""
    if isinstance(item, BatchStatus):
        if item.state != "finished":  # there are few, and each may stand for more work than all tasks together
            return -2, False
        state = "failed" if item.tasks.get("failed") else "succeeded"
    elif item.status in URGENT_STATUSES or is_out_of_sight(item, snapshot):
        return -1, True
    else:
        state = item.state
    group = next((rank for rank, states in enumerate(STATE_GROUPS) if state in states), len(STATE_GROUPS))
    return group, isinstance(item, Task)
