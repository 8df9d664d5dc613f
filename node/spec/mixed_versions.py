"""Warns of a task that version 3.1.0 accepts too, but runs differently.

It cannot be refused, because the task files of that version must keep working during an upgrade.
"""

import re

from collect_node.schema.spec import TaskSpec
from node.spec.effective import deletes_rows
from node.spec.plugins import PluginChecker
from node.spec.problems import SpecProblems
from plugins.traits import get_traits

_PAGE_COUNTER = re.compile(r"\{(page|offset)\b")


def warn_of_older_nodes(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems) -> None:
    """Warn if the runs of a valid task may differ by the version of their node."""
    runs_once = spec.name is None and spec.schedule is None  # its check is cached, unless it depends on the mesh
    if runs_once or spec.has_only_steps:
        return

    for difference in _list_differences(spec, plugins):
        if names := ", ".join(sorted(plugins.context.outdated_nodes)):
            problems.hints.append(f"older nodes {difference}; upgrade {names}")


def _list_differences(spec: TaskSpec, plugins: PluginChecker) -> list[str]:
    differences = []
    source = spec.source
    if get_traits(source).is_api:
        states_paging = "next" in source or _PAGE_COUNTER.search(str(source))
        if not states_paging:
            differences.append("may read only the first page, unless the source has `next`, {page} or {offset}")

    if spec.mode == "incremental" and any(map(deletes_rows, spec.sink)):
        plugin = plugins.registry.get_source(source["plugin"])
        if not (plugin.captures_changes or plugin.compares_runs):
            differences.append("keep deleted rows despite `on_delete` in a run with a cursor")
    return differences
