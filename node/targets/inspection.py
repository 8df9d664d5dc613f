"""Tells `collect copy` what earlier calls have left in the tables of its targets. It contacts no target."""

import msgspec
from msgspec.structs import replace

from collect_node.grouping import group_pairs
from node.execution.host.job_calls import JobCall
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.inspection import InspectedStream, describe_sink_content
from node.execution.jobs.target_list import read_targets
from node.spec.streams import merge_stream_rules
from node.targets.planning import hash_list
from node.targets.scope import enter_scope
from node.targets.store import TargetStore
from state.facts import StreamPlan

MAX_SAMPLES = 10
"""The targets in which rows are looked for. If these have none, any others are assumed to have some."""


class TargetInspection(msgspec.Struct):
    """The tables of the targets. `has_new_list`: the list differs from the stored one."""

    streams: list[InspectedStream]
    has_new_list: bool


class InspectTargetsJob(JobCall[TargetInspection]):
    """The kind "inspect-targets"."""

    compares_list: bool = False


async def inspect_tables(plugins: JobPlugins) -> TargetInspection:
    """Describe each table by the target that has written there last. One call writes all targets in the same way."""
    stored = await TargetStore(plugins).read_targets()
    stored.sort(key=lambda entry: (entry[1].success_ms, entry[1].rows), reverse=True)
    writers = group_pairs((table, listed.target.id) for listed, status in stored for table in status.tables.items())
    previous = (listed.target for listed, _ in stored if not listed.is_missing)
    call = InspectTargetsJob.from_job(plugins.facts.job)
    return TargetInspection(
        [
            await _inspect_table(plugins, StreamPlan(name, label, mode=plugins.facts.spec.mode), targets)
            for (name, label), targets in writers.items()
            if not merge_stream_rules(plugins.facts.spec, name).skip
        ],
        has_new_list=call.compares_list and hash_list(await read_targets(plugins)) != hash_list(previous),
    )


async def _inspect_table(plugins: JobPlugins, plan: StreamPlan, targets: list[str]) -> InspectedStream:
    for target in targets[:MAX_SAMPLES]:
        scoped = enter_scope(plugins, target, stream=plan if plan.name else None)
        if (content := await scoped.read_sink_content(0)).has_records:
            break
    has_records = content.has_records or (len(targets) > MAX_SAMPLES and bool(content.history.run))
    content = replace(content, has_records=has_records, records=None, is_foreign=False)
    return InspectedStream(name=plan.name, sinks=[describe_sink_content(scoped.facts, 0, content, is_edited=False)])
