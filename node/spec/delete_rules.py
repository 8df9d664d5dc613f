"""Refuses `on_delete` in an incremental task that could never find a deleted row.

Such a task finds deletes by comparing the keys of both sides; see `node.execution.jobs.missing_rows`. If an obstacle
shows only in a run, or the task was stored without this check, each run ends with the gap "unapplied-deletes".
"""

from collect_node._plugin.outcomes import UNAPPLIED_DELETES, NoticeRules
from collect_node.plugin import Source
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.effective import FULL_RUN_REMEDY, UNLISTED_KEYS, deletes_rows
from node.spec.problems import SpecProblems
from plugins.catalog.capabilities import BUFFER_SINK, DeletesByKey, ListsKeys
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits


def check_incremental_deletes(
    spec: TaskSpec, source: type[Source], registry: Registry, problems: SpecProblems, *, single: bool
) -> None:
    """Add an error for each sink of a valid incremental task whose `on_delete` cannot be applied.

    `single` says that the user gave the sink as a table, not as a list.
    """
    rules = NoticeRules(spec.expect.dismissed)
    reports_deletes = source.captures_changes or source.compares_runs
    reads_some_in_full = any(rule.mode in ("full", "replace") for rule in spec.streams.values())
    if reports_deletes or reads_some_in_full or rules.accepts(UNAPPLIED_DELETES):
        return

    for index, table in enumerate(spec.sink):
        if not deletes_rows(table) or table["plugin"] == BUFFER_SINK:  # a site runs what the main mesh has accepted
            continue
        if obstacle := _explain_obstacle(spec, source, table, registry):
            problems.add(
                "/sink/on_delete" if single else f"/sink/{index}/on_delete",
                f"an incremental run finds no deleted rows, because {obstacle}",
                remedy=f"{FULL_RUN_REMEDY}. To accept this, {rules.suggest_dismissal(UNAPPLIED_DELETES.kind)}",
            )


def _explain_obstacle(spec: TaskSpec, source: type[Source], table: PluginTable, registry: Registry) -> str:
    """Say why the keys of the source and of this sink cannot be compared; "" if nothing in the task prevents it."""
    if spec.source.get("query") or not issubclass(source, ListsKeys):
        return UNLISTED_KEYS
    if spec.sites is not None:
        return "a site cannot read the sink"
    if spec.combine_streams:
        return "several tables are read as one"
    if not registry.get_sink_traits(table).has(DeletesByKey):
        return f"the sink {table['plugin']} cannot compare keys"
    if any(get_traits(step).runs_function and not step.get("stream") for step in spec.transform):
        return "a function may change the key"
    return ""
