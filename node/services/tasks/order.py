"""Sorts tasks for a list."""

from collections.abc import Callable, Iterable
from typing import Any

Value = Callable[[dict[str, Any]], Any]


def _of_run(name: str) -> Value:
    return lambda task: (task["run"] or {}).get(name)


VALUES: dict[str, Value] = {
    "name": lambda task: task["name"] or task["id"],
    "state": lambda task: task["state"],
    "priority": lambda task: task["priority"],
    "created": lambda task: task["created_at"],
    "updated": lambda task: task["updated_at"],
    "next": lambda task: task["next_run_at"],
    "records": lambda task: task["run"] and task["run"]["records"]["written"],
    "lag": lambda task: task.get("lag_s"),
    "progress": _of_run("progress"),
    "rate": _of_run("rate"),
}
"""Sort key -> its value for a task given as plain data. A minus before the key reverses the order."""
ORDERS = tuple(sign + word for word in VALUES for sign in ("", "-"))


def ordered(tasks: Iterable[dict[str, Any]], by: str) -> list[dict[str, Any]]:
    """Tasks without the value come last."""
    value, every = VALUES[by.removeprefix("-")], list(tasks)
    known = [task for task in every if value(task) is not None]
    known.sort(key=lambda task: (value(task), task["id"]), reverse=by.startswith("-"))
    return known + [task for task in every if value(task) is None]
