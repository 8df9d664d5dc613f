"""Keeps a run from replacing rows by nothing, because its input is empty, is an error document, or was rejected.

A failed export looks like an empty one, so only a source that `reads_tables` is believed to be empty. For all other
sources, the user says so with `expect.records = 0`. A run that only appends or upserts destroys nothing, and goes on.

The check runs just before a run or one of its streams is published, and only if it has no records. It asks the sink
whether there are rows to lose, so it also holds for a task without a history, such as that of `collect copy`.
"""

import contextlib

from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent, Source, Verifiable
from collect_node.plurals import format_count
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import JobCounts
from node.execution.checks.shared_names import read_first_records
from node.execution.checks.subjects import FinishedRun
from node.execution.host.job_info import get_task_source, replaces_rows
from node.execution.host.plugins import JobPlugins
from node.spec.streams import has_placeholder
from plugins.catalog.registry import PluginRegistry
from plugins.files.stores.inputs import NoMatchingFile

EMPTY_INPUT = "empty-input"
"""The error code of a run that is refused because it would replace rows by nothing."""


def trusts_empty_input(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether an input without rows means that the source has none."""
    return spec.expect.records == 0 or get_task_source(spec, registry).reads_tables


def explain_empty_result(spec: TaskSpec, registry: PluginRegistry, counts: JobCounts) -> str:
    """Say why a result with these counts must not replace earlier rows; "" if it may."""
    if counts.written:
        return ""
    if counts.dead:
        return (
            f"no row is usable ({format_count(counts.dead, 'row')} rejected), so the earlier result stays; "
            "the dead letters give the reasons. Correct the input, and run it again"
        )
    if counts.skipped or trusts_empty_input(spec, registry):
        return ""
    return _explain_kept_result("is empty")


def _explain_kept_result(problem: str) -> str:
    return (
        f"the input {problem}, so the earlier result stays. Correct the input and run it again, or "
        f"{SetOption('expect.records', 0)} if it may be empty"
    )


async def refuse_empty_result(run: FinishedRun) -> None:
    """Raise Permanent if publishing the run would replace rows by nothing."""
    info = run.plugins.info
    if info.job.replay:
        return
    reason = explain_empty_result(info.spec, info.registry, run.counts)
    if not reason:
        return

    for index in range(len(info.spec.sink)):
        if await would_lose_rows(run.plugins, index):
            raise Permanent(reason, code=EMPTY_INPUT)


async def refuse_empty_files(plugins: JobPlugins, source: Source) -> None:
    """Raise Permanent if the files of a stream have no row, unless the task allows an empty input.

    `collect copy` checks this before it discards its cursors.
    """
    info = plugins.info
    with contextlib.suppress(NoMatchingFile):
        if trusts_empty_input(info.spec, info.registry):
            return
        if await read_first_records(plugins, source, info.stream_name):
            return
    raise Permanent(_explain_kept_result("is empty or has no usable row"), code=EMPTY_INPUT)


async def would_lose_rows(plugins: JobPlugins, index: int) -> bool:
    """Check whether a sink has rows that the publication of this run would remove."""
    info = plugins.info
    job = info.job
    table = info.spec.sink[index]
    sink = info.get_sink_traits(index)
    replaces = replaces_rows(info, index)
    # After a task has started over, its first published run replaces the earlier rows, even if it only appends.
    begins_generation = job.generation > 0 and job.past is not None and not job.past.last_run
    if "replace" not in sink.modes or info.captures_changes or not (replaces or begins_generation):
        return False

    if not sink.has(Verifiable) or has_placeholder(table):  # it cannot be asked, as at a site
        # A site that was installed again has no history, and is told to take over what the main mesh has.
        had_records = job.results is not None and job.results.had_records
        return had_records or bool(info.writes_to_buffer and job.past and job.past.accept_sink)
    content = await plugins.read_sink_content(index)
    return content.has_records and (replaces or content.history.generation < job.generation)
