"""Compares the index of a node with a scan that describes every task."""

from collections import Counter
from collections.abc import Coroutine
from typing import Any, TypeVar
from unittest.mock import patch

from collect_node.schema.tasks import Task
from node.base.calls import ListSortedTasks
from node.base.error_summary import normalize_error
from node.core.task_view import FAILING, TaskReader
from node.runtime.task_index import TaskIndex
from node.services.tasks.queries.listing import SORT_ORDERS, SlotSearch, SummarizeFailures, sort_tasks
from node.services.tasks.storage.replicas import ListTasks
from node.spec.diff_tasks import is_diff_task_name
from sharding.ids import TaskId

T = TypeVar("T")
PAGE_SIZE = 4


def _run_to_end(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a search without an event loop. It awaits nothing but `sleep(0)`."""
    try:
        while True:
            coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result


def _scan_tasks(index: TaskIndex, slots: list[int]) -> list[tuple[Task, str]]:
    """Describe each task, in the order of the ids, and give the state in which it is counted."""
    core = index.core
    tasks = []
    for slot in slots:
        in_memory = core.replicator.ledgers.get(slot)
        submissions = set(index.compactor.submissions.archive.list_submission_ids(slot))
        if in_memory:
            submissions.update(in_memory.submissions)
        for submission in sorted(submissions):
            ledger = index.compactor.read_archived(slot, submission) or in_memory
            assert ledger is not None
            facts = ledger.submissions[submission]
            for number in facts.present:
                reader = TaskReader(core, TaskId(slot, submission, number), core.scheduler.wall_ms, ledger)
                if not (reader.desired.deleted or is_diff_task_name(facts.name)):
                    tasks.append((reader.describe_task(), reader.get_counted_state()))
    return tasks


def compare_index(index: TaskIndex, slots: list[int]) -> Counter[tuple[str, str]]:
    """Check the filters, all sort orders and the failures. Returns the scan's counts by (tenant, state)."""
    scanned = _scan_tasks(index, slots)
    tasks = [task for task, _ in scanned]
    failed = [task for task, counted in scanned if counted in ("failed", FAILING)]
    filters: list[tuple[dict[str, Any], list[Task]]] = [
        ({"state": ("failed",)}, failed),
        ({"last_run": "succeeded"}, [task for task in tasks if task.last_run == "succeeded"]),
        ({"dead_letters": True}, [task for task in tasks if task.dead_letters]),
        ({"error": "o"}, [task for task in tasks if "o" in _get_error(task)]),
    ]
    for state in ("pending", "running", "scheduled", "paused", "succeeded", "partial", "cancelled"):
        filters.append(({"state": (state,)}, [task for task in tasks if task.state == state]))

    search = SlotSearch(index)
    with patch("node.services.tasks.queries.listing.read_wall_ms", lambda: index.core.scheduler.wall_ms):
        for selection, expected in filters:
            call = ListSortedTasks(slots=slots, limit=len(tasks), sort="state", keys_only=True, **selection)
            found = {task_id for _, task_id in _run_to_end(search.list_sorted(call)).keys}
            assert found == {task.id for task in expected}, f"the index differs for {selection}"

        listed = _run_to_end(search.list_by_id(ListTasks(slots=slots, limit=PAGE_SIZE)))
        assert [task.id for task in listed] == [task.id for task in tasks[: PAGE_SIZE + 1]]
        for order in SORT_ORDERS:
            first = _run_to_end(search.list_sorted(ListSortedTasks(slots=slots, limit=PAGE_SIZE, sort=order))).tasks
            expected_ids = [task.id for task in sort_tasks(tasks, order)[: PAGE_SIZE + 1]]
            assert [task.id for task in first] == expected_ids, f"the index differs when sorted by {order}"

    causes = _run_to_end(search.summarize_failures(SummarizeFailures(slots=slots, limit=0, state=("failed",))))
    assert {part.cause: part.count for part in causes} == Counter(normalize_error(_get_error(task)) for task in failed)
    return Counter((task.tenant, counted) for task, counted in scanned)


def _get_error(task: Task) -> str:
    return task.last_error or ("no reason is known" if task.last_run == "failed" else "")
