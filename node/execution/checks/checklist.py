"""Lists the checks in the order in which they run. A check raises Permanent to refuse a run, or adds a warning."""

from collections.abc import Awaitable, Callable, Sequence

from node.execution.checks import (
    empty_input,
    lost_messages,
    missing_cursor,
    new_columns,
    partial_partitions,
    plan_size,
    replaced_server,
    rewinds,
    sample_parts,
    shard_keys,
    unusable_run,
)
from node.execution.checks.subjects import FinishedRun, PlannedRun


async def _check_one_result(run: FinishedRun) -> None:
    if run.plugins.info.spec.has_one_result:
        from node.execution.checks import failed_targets, selectors  # other copies start faster without them

        await failed_targets.refuse_doubted_targets(run)
        await failed_targets.refuse_many_failed_targets(run)
        selectors.check_selectors(run)


BEFORE_RUN: Sequence[Callable[[PlannedRun], None]] = (
    sample_parts.check_sample_parts,
    shard_keys.check_shard_keys,
    lambda run: plan_size.check_plan_size(run.shards),
    replaced_server.check_planned_server,
    rewinds.check_planned_rewind,
    lost_messages.check_lost_messages,
    new_columns.check_new_columns,
)
BEFORE_PUBLICATION: Sequence[Callable[[FinishedRun], Awaitable[None]]] = (
    unusable_run.refuse_unusable_run,
    missing_cursor.refuse_missing_cursor,
    _check_one_result,  # before the next, because a retry reads the targets again only after this error
    empty_input.refuse_empty_result,
    partial_partitions.refuse_partial_partitions,
)


async def check_finished_run(run: FinishedRun) -> None:
    for check in BEFORE_PUBLICATION:
        await check(run)
