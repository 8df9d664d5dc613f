"""Decides which stages a job needs, and builds its pipeline."""

import math
import sys
from collections.abc import Callable

from node.core.protocol.jobs import JobReport
from node.execution.host.loop import JobControl
from node.execution.host.plugin_host import Cadence
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.merged_keys import can_compare_before_run, list_merged_keys
from node.execution.pipeline.pipeline import Pipeline
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.sinks import ShardSinks
from node.execution.pipeline.source import ShardSource
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.transforms import needs_transforms
from node.execution.stages.batch_keys import BatchKeyStage, uses_batch_key
from node.execution.stages.buffering import BufferStage
from node.execution.stages.change_streams import MirrorStage, SharedNamesStage, TableStopsStage
from node.execution.stages.choices import ChoicesStage
from node.execution.stages.cursors import CursorStage, FutureRowsStage, holds_future_rows
from node.execution.stages.error_documents import ErrorDocumentStage, may_replace_by_document
from node.execution.stages.keyless_appends import KeylessAppendStage, find_keyless_table
from node.execution.stages.limits import QuotaStage, RateLimitStage, SampleStage
from node.execution.stages.lone_messages import LoneMessageStage, list_judged_sinks
from node.execution.stages.merged_keys import MergedKeysStage
from node.execution.stages.repeated_rows import RepeatedRowsStage
from node.execution.stages.scoping import ScopeStage
from node.execution.stages.start_zone import StartZoneStage, reads_from_start
from node.execution.stages.transforming import TransformStage
from plugins.catalog.traits import TRAITS

_SINGLE_COMMIT = Cadence(commit_seconds=math.inf, commit_bytes=sys.maxsize, commit_letters=sys.maxsize)
"""The cadence of a replay of dead letters: one commit, and one report that lists every record rejected again."""
_SMALL_TASK_STAGES = frozenset(
    {ErrorDocumentStage, TransformStage, LoneMessageStage, ChoicesStage, QuotaStage, CursorStage}
)
"""The stages that a job may need and still run as a small task, without a pipeline.

A small task itself rejects error pages, applies transforms, compares a lone row with the table that it joins, and
reports the options that its source has chosen. The quota and cursor stages do nothing in a small run without a
cursor.
"""


def list_stages(plugins: JobPlugins) -> list[type[Stage]]:
    """List the stages of a job, in the order in which a row batch passes them. A plain copy of a table has none."""
    info = plugins.info
    job = info.job
    is_needed = {
        FutureRowsStage: holds_future_rows(info),
        RateLimitStage: info.needs_rate_limit,
        QuotaStage: job.policy is not None,
        ErrorDocumentStage: may_replace_by_document(info),
        StartZoneStage: reads_from_start(info),
        BatchKeyStage: uses_batch_key(info),
        TransformStage: needs_transforms(plugins),
        LoneMessageStage: bool(list_judged_sinks(info)),
        MergedKeysStage: bool(list_merged_keys(info)) and not can_compare_before_run(info),
        KeylessAppendStage: find_keyless_table(info) is not None,
        ChoicesStage: TRAITS[info.source].is_api,
        SampleStage: info.spec.limit is not None,
        ScopeStage: bool(job.target),
        RepeatedRowsStage: job.plan is not None and job.plan.may_repeat_rows,
        BufferStage: info.writes_to_buffer,
        SharedNamesStage: info.captures_changes,
        MirrorStage: info.captures_changes and not info.writes_to_buffer,
        TableStopsStage: info.source_class.captures_changes,
        CursorStage: job.cursor is not None or bool(job.notes),
    }
    return [stage for stage in is_needed if is_needed[stage]]


def has_only_small_task_stages(plugins: JobPlugins) -> bool:
    """Check whether the job needs no stage that a small task lacks, so that it may run without a pipeline."""
    return _SMALL_TASK_STAGES.issuperset(list_stages(plugins))


def build_pipeline(
    plugins: JobPlugins,
    control: JobControl,
    emit: Callable[[JobReport], None],
    sinks: ShardSinks | None = None,
    source: ShardSource | None = None,
) -> Pipeline:
    """Build the pipeline that moves the rows of a job's shard.

    Args:
        plugins: The plugins of the job.
        control: Interrupts the job when it must stop.
        emit: Receives the progress reports.
        sinks: If given, they replace the sinks that the task names.
        source: If given, it replaces the source that the task names.

    """
    host = plugins.process_host
    progress = ShardProgress(plugins, _SINGLE_COMMIT if plugins.info.job.replay else host.cadence, emit)
    source = source or ShardSource(plugins, plugins.create_source)
    sinks = sinks or ShardSinks(plugins)
    needed = list_stages(plugins)
    if plugins.info.counts_records and RateLimitStage not in needed:  # a user may set a limit while the job runs
        needed.insert(0, RateLimitStage)
    stages = [stage(plugins, source, sinks, progress, control) for stage in needed]
    return Pipeline(source, stages, sinks, progress=progress, control=control, host=host)
