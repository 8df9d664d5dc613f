"""Counts, measures and drops the replication slots of targets. All sources are asked at once, and any may be down."""

import asyncio
import contextlib
from collections.abc import Sequence

from collect_node.plugin import CollectError, FollowsLog, Permanent
from collect_node.plurals import format_count
from node.core.protocol.jobs import NO_STEP
from node.execution.host.change_rules import format_owner
from node.execution.host.job_calls import ReplicationSlotsJob, TargetReplicationSlot
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.failures import build_failure_report
from node.features.targets.logs import format_release, read_identity
from node.features.targets.model import ListedTarget, TargetStatus
from node.features.targets.scope import enter_scope, enter_target
from node.features.targets.store import TargetStore
from node.spec.targets import Target
from plugins.catalog.capabilities import CountsReplicationSlots, FreeReplicationSlots, require_capability
from plugins.shared.tables.scopes import make_scope_task_id

SYNC_INTERVAL = 2.0
"""Seconds between two times that a shard which follows logs reads the stored list, and saves its statuses."""
SOURCE_TIMEOUT = 8.0
"""Seconds in which a source must answer, so that the others are reported before a client gives up."""
FRESH_SECONDS = 60.0
"""A target that has caught up within this time is being followed."""


def _name_owner(task: JobPlugins, target: Target, created_ms: int) -> str:
    return format_owner(make_scope_task_id(task.info.job.key.task, target.id), created_ms, task.info.spec.sink)


def _is_fresh(task: JobPlugins, status: TargetStatus) -> bool:
    return task.process_host.clock() - status.success_ms / 1000 < FRESH_SECONDS


async def require_free_replication_slots(task: JobPlugins, targets: Sequence[Target]) -> None:
    """Before the first replication slot is created, raise Permanent if a server has too few.

    Later a new target fails alone.
    """
    if not issubclass(task.info.source_class, CountsReplicationSlots):
        return
    if any(status.run for _, status in await TargetStore(task).read_targets()):
        return

    servers: dict[str, list[tuple[str, FreeReplicationSlots]]] = {}
    answers = await asyncio.gather(*(_count_free_slots(task, target) for target in targets))
    for target, answer in zip(targets, answers, strict=True):
        if answer is not None:
            servers.setdefault(answer.server, []).append((target.id, answer))

    for (name, slots), *others in servers.values():
        lacking = len(others) + 1 - slots.count
        if lacking > 0:
            raise Permanent(
                f"the server of target {name} has {format_count(slots.count, 'free replication slot')}, "
                f"but its targets need {len(others) + 1}",
                remedy=f"raise {slots.settings} by {lacking} and restart it, or shorten the list",
                code="targets",
            )


async def _count_free_slots(task: JobPlugins, target: Target) -> FreeReplicationSlots | None:
    past = task.info.job.past
    assert past is not None
    with contextlib.suppress(CollectError, OSError, TimeoutError):  # its shard reports that
        async with asyncio.timeout(SOURCE_TIMEOUT), enter_target(task, target).open_source() as source:
            owner = _name_owner(task, target, past.created_ms[0])
            return await require_capability(source, CountsReplicationSlots).count_free_replication_slots(owner)
    return None


async def handle_slots(task: JobPlugins) -> list[TargetReplicationSlot]:
    """Carry out a `ReplicationSlotsJob`."""
    call = ReplicationSlotsJob.from_job(task.info.job)
    stored = await TargetStore(task).read_targets()
    stored = [each for each in stored if each.status.success_ms or not each.listed.target.error]
    if not call.drops:  # the replication slot of a target that is being followed needs no measuring
        stored = [each for each in stored if each.listed.is_missing or not _is_fresh(task, each.status)]
    return await asyncio.gather(*(_handle_slot(task, listed, call) for listed, _ in stored))


async def _handle_slot(task: JobPlugins, listed: ListedTarget, call: ReplicationSlotsJob) -> TargetReplicationSlot:
    owner = _name_owner(task, listed.target, call.created_ms)
    slot = TargetReplicationSlot(target=listed.target.id, is_missing=listed.is_missing)
    plugins = task
    try:
        plugins = enter_target(task, listed.target)
        async with asyncio.timeout(SOURCE_TIMEOUT), plugins.open_source() as source:
            log = require_capability(source, FollowsLog)
            if call.drops:
                await log.release(owner, "")
            else:
                slot.size = await log.measure_slot(owner, "")
    except (CollectError, OSError, TimeoutError) as error:
        reason = build_failure_report(error, NO_STEP, plugins).error
        statements = format_release(task.info, owner)
        slot.problem = (
            f"the target {slot.target} may still have a replication slot ({reason}), which can fill its disk; "
            f"to drop it, run `{statements}` there"
        )
    return slot


async def release_target(task: JobPlugins, listed: ListedTarget) -> str:
    """Drop the replication slot of a target that is about to be erased. Returns why it may still exist, or ""."""
    if listed.is_missing:  # its shard may not know yet, and would load it again
        await asyncio.sleep(2 * SYNC_INTERVAL)
    identity = await read_identity(enter_scope(task, listed.target.id))
    if identity is None or not format_release(task.info):
        return ""
    return (await _handle_slot(task, listed, ReplicationSlotsJob(identity.created_ms, drops=True))).problem
