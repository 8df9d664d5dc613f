"""Tells `collect copy` what earlier calls have left in the tables of its targets. It contacts no source."""

from msgspec.structs import replace

from node.execution.host.plugins import JobPlugins
from node.execution.jobs.inspection import InspectedStream, Inspection, describe_sink_content
from node.spec.streams import merge_stream_rules
from node.targets.scope import enter_scope
from node.targets.store import TargetStore
from state.facts import StreamPlan

MAX_SAMPLES = 10
"""The targets in which rows are looked for. If these have none, any others are assumed to have some."""


async def inspect_tables(plugins: JobPlugins) -> Inspection:
    """Describe each table by the target that has written there last. One call writes all targets in the same way."""
    stored = await TargetStore(plugins).read_targets()
    stored.sort(key=lambda entry: (entry[1].success_ms, entry[1].rows), reverse=True)
    writers: dict[tuple[str, str], list[str]] = {}
    for listed, status in stored:
        for table in status.tables.items():
            writers.setdefault(table, []).append(listed.target.id)
    return Inspection(
        [
            await _inspect_table(plugins, StreamPlan(name, label, mode=plugins.facts.spec.mode), targets)
            for (name, label), targets in writers.items()
            if not merge_stream_rules(plugins.facts.spec, name).skip
        ]
    )


async def _inspect_table(plugins: JobPlugins, plan: StreamPlan, targets: list[str]) -> InspectedStream:
    for target in targets[:MAX_SAMPLES]:
        scoped = enter_scope(plugins, target, stream=plan if plan.name else None)
        if (content := await scoped.read_sink_content(0)).has_records:
            break
    has_records = content.has_records or (len(targets) > MAX_SAMPLES and bool(content.history.run))
    content = replace(content, has_records=has_records, records=None, is_foreign=False)
    return InspectedStream(name=plan.name, sinks=[describe_sink_content(scoped.facts, 0, content, is_edited=False)])
