"""Tells `collect copy` what earlier calls have left in the tables of its targets. It contacts no target."""

import contextlib
from collections.abc import Sequence
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from collect_node._plugin.copies import CopyContext
from collect_node.grouping import group_pairs
from collect_node.plugin import CollectError, Comparable, Permanent
from collect_node.plurals import abbreviate_names, format_count
from node.core.protocol.jobs import JobKind
from node.execution.host.job_calls import JobCall
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.inspection import InspectedStream, describe_sink_content
from node.features.targets.lists import can_use_previous_list, find_target, read_run_targets, read_targets
from node.features.targets.planning import hash_list
from node.features.targets.scope import enter_scope
from node.features.targets.states import decode_stored_state
from node.features.targets.store import TargetStore
from node.spec.streams import merge_stream_rules
from node.spec.targets import Target
from state.facts import StreamPlan

MAX_SAMPLES = 10
"""The targets in which rows are looked for. If these have none, any others are assumed to have some."""


class TargetInspection(msgspec.Struct):
    """The tables of the targets.

    Attributes:
        has_new_list: The list differs from the stored one.
        leftovers: The targets that have left the list, but have rows.
        has_new_leftovers: The last run still had one of them in its list.

    """

    streams: list[InspectedStream]
    has_new_list: bool
    leftovers: list[str] = []
    has_new_leftovers: bool = False


class InspectTargetsJob(JobCall[TargetInspection]):
    """Describe the tables. `targets`: look only at these. `count`: say whose rows there are, and how many."""

    kind: ClassVar[str] = JobKind.INSPECT_TARGETS

    compares_list: bool = False
    lists_leftovers: bool = False
    targets: tuple[str, ...] = ()
    count: bool = False


async def inspect_tables(plugins: JobPlugins) -> TargetInspection:
    """Describe each table by the target that has written there last. Raises Permanent if a chosen one is not listed."""
    call = InspectTargetsJob.from_job(plugins.info.job)
    stored = await TargetStore(plugins).read_targets()
    previous = [listed.target for listed, _ in stored if not listed.is_missing]
    leftovers = (
        await _list_leftovers(plugins, {listed.target.id for listed, _ in stored}) if call.lists_leftovers else []
    )
    if call.targets or call.count:
        chosen = await _choose_targets(plugins, call.targets, previous)
        stored = [each for each in stored if each.listed.target.id in chosen]

    stored.sort(key=lambda entry: (entry[1].success_ms, entry[1].rows), reverse=True)
    writers = group_pairs((table, listed.target.id) for listed, status in stored for table in status.tables.items())
    spec = plugins.info.spec
    return TargetInspection(
        [
            await _inspect_table(plugins, StreamPlan(name, label, mode=spec.mode), targets, count=call.count)
            for (name, label), targets in writers.items()
            if not merge_stream_rules(spec, name).skip
        ],
        has_new_list=call.compares_list and hash_list(await read_targets(plugins)) != hash_list(previous),
        leftovers=leftovers,
        has_new_leftovers=any(target.id in leftovers for target in previous),
    )


async def _list_leftovers(plugins: JobPlugins, stored: set[str]) -> list[str]:
    """Return the `stored` targets that are no longer listed, but have rows. The task must have a single table."""
    missing = stored - {target.id for target in await read_targets(plugins)}
    return [name for name in sorted(missing) if (await enter_scope(plugins, name).read_sink_content(0)).has_records]


async def _choose_targets(plugins: JobPlugins, names: Sequence[str], previous: list[Target]) -> set[str]:
    """Return the ids of the targets that a run would read. They may be those of the `previous` list."""
    try:
        targets = await read_run_targets(plugins, previous)
    except CollectError:
        if not can_use_previous_list(plugins, previous):
            raise
        targets = previous
    return {find_target(targets, name).id for name in names} or {target.id for target in targets}


async def _inspect_table(plugins: JobPlugins, plan: StreamPlan, targets: list[str], *, count: bool) -> InspectedStream:
    samples = [enter_scope(plugins, target, stream=plan if plan.name else None) for target in targets[:MAX_SAMPLES]]
    for scoped in samples:
        if (content := await scoped.read_sink_content(0)).has_records:
            break
    is_complete = len(samples) == len(targets)
    has_records = content.has_records or (not is_complete and bool(content.history.run))
    records = await _count_rows(samples) if count and is_complete else None
    content = replace(content, has_records=has_records, records=records, is_foreign=False)

    # An incremental copy upserts if its source has a key, and only the state of its last run knows that.
    state = decode_stored_state(content.history)
    if state and state.stream.plan.mode == plan.mode == "incremental" and "mode" not in scoped.info.spec.sink[0]:
        scoped = scoped.derive_plugins(replace(scoped.info.job, stream=replace(plan, sinks=state.stream.plan.sinks)))
    sink = describe_sink_content(scoped.info, 0, content, is_edited=False)
    owners = abbreviate_names(sorted(targets), limit=MAX_SAMPLES)
    return InspectedStream(name=plan.name, sinks=[sink], owners=f"{format_count(len(targets), 'target')} ({owners})")


async def _count_rows(scopes: Sequence[JobPlugins]) -> int | None:
    """Count the rows of these targets; None if the sink cannot, or the user lacks the right to read."""
    total = 0
    for scoped in scopes:
        rows = None
        async with scoped.open_sink(0) as sink:
            if isinstance(sink, Comparable):
                with contextlib.suppress(Permanent):
                    rows = await sink.count_copy(CopyContext(task=scoped.info.job.key.task))
        if rows is None:
            return None
        total += rows
    return total
