"""Orders tasks by their `after`, and finds cycles. A NAME in `after` also stands for all tasks NAME.SINK."""

import graphlib
from collections.abc import Mapping, Sequence

from collect_node.grouping import group_pairs


def sort_tasks(edges: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names with upstream tasks first. `edges` maps a name to its `after`. Raises graphlib.CycleError."""
    tasks = group_pairs((alias, name) for name in edges for alias in {name, name.partition(".")[0]})
    graph = {name: [task for other in after for task in tasks.get(other, ())] for name, after in edges.items()}
    return list(graphlib.TopologicalSorter(graph).static_order())


def describe_cycle(edges: Mapping[str, Sequence[str]], start: str = "") -> str:
    """Describe a cycle by its path, from `start` if that task is part of it. Returns "" if there is no cycle."""
    try:
        sort_tasks(edges)
    except graphlib.CycleError as error:
        path: list[str] = error.args[1][:0:-1]
        first = path.index(start) if start in path else 0
        return "the tasks would wait for each other in a cycle: " + " -> ".join(path[first:] + path[: first + 1])
    return ""
