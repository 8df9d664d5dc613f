"""The jobs that list the targets in a sink, and erase one. They belong to no run."""

from collections.abc import Iterable

from collect_node.plugin import Permanent
from collect_node.schema.spec import PluginTable
from collect_node.schema.targets import TargetItem, TargetPage, TargetState
from node.core.task_view import format_timestamp
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.features.targets.calls import ErasedTarget, EraseTargetJob, ListTargetsJob
from node.features.targets.lists import find_target, read_targets
from node.features.targets.model import ListedTarget, TargetStatus
from node.features.targets.replication_slots import release_target
from node.features.targets.scope import enter_scope
from node.features.targets.store import TargetStore, open_scopes
from node.spec.masks import conceal_cursor, hides_values
from node.spec.streams import add_subfolder, fill_stream_name
from node.spec.targets import Target, build_list_entry
from plugins.shared.tables.names import JOURNAL_TABLE


async def list_targets(plugins: JobPlugins) -> TargetPage:
    """Return a page of the targets that the sink knows. Raises Permanent if a `required` one is not in the list."""
    call = ListTargetsJob.from_job(plugins.info.job)
    stored = await TargetStore(plugins).read_targets()
    targets = [_describe_target(plugins.info, listed, status) for listed, status in stored]

    if unknown := set(call.required) - {target.id for target in targets if target.state != "missing"}:
        current = await read_targets(plugins)  # they may be new
        for name in sorted(unknown):
            find_target(current, name)

    return call.build_page(targets)


def _describe_target(info: JobInfo, listed: ListedTarget, status: TargetStatus) -> TargetItem:
    outcome: TargetState = "succeeded" if status.success_ms else "pending"
    if status.error:
        outcome = "gone" if status.is_gone else "failed"
    if listed.is_missing:
        outcome = "missing"

    cursors = {table: conceal_cursor(info.task_spec, table, value) for table, value in status.cursors.items()}
    # The list may have a value that a mask hides in the rows.
    shown = Target(listed.target.id) if hides_values(info.task_spec) else listed.target
    return TargetItem(
        id=listed.target.id,
        state=outcome,
        last_success=format_timestamp(status.success_ms) if status.success_ms else None,
        cursors=cursors,
        rows=status.rows,
        error=status.error or None,
        fault=status.fault,
        entry=build_list_entry(info.task_spec, shown) if outcome == "failed" else {},
    )


async def erase_target(plugins: JobPlugins) -> ErasedTarget:
    """Erase the rows and the state of a target. Its entry goes last, so that an erasure that fails can be repeated."""
    call = EraseTargetJob.from_job(plugins.info.job)
    store = TargetStore(plugins)
    stored = await store.read_targets()
    listed = next((listed for listed, _ in stored if listed.target.id == call.target), None)
    if listed is None:
        raise Permanent(f"it has no target {call.target!r}; `collect show TASK --targets` lists them", code="target")

    problem = await release_target(plugins, listed) if plugins.info.follows_log and not call.plan else ""
    scoped = enter_scope(plugins, call.target)
    rows: dict[str, int] = {}
    for table in _list_sink_tables(plugins.info, (status for _, status in stored)):
        async with open_scopes(scoped, table) as sink:
            rows |= await sink.erase_scope(scoped.info.job.key.task, plan=call.plan)
    if not call.plan:
        await store.remove_target(call.target)
    return ErasedTarget(rows, is_listed=not listed.is_missing, problem=problem)


def _list_sink_tables(info: JobInfo, statuses: Iterable[TargetStatus]) -> list[PluginTable]:
    """List the options of the sinks that may hold rows. A database knows its tables, but each folder is a sink."""
    table = info.task_spec.sink[0]
    if info.registry.locate_output(table) is None:
        return [table]
    labels = {label or name for status in statuses for name, label in status.tables.items()} - {""}
    nested = add_subfolder(table, info.registry)
    return [info.spec.sink[0], *(fill_stream_name(nested, label) for label in (*sorted(labels), JOURNAL_TABLE))]
