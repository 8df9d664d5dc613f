"""Reads the list of targets for a run, stores what has changed, and cuts the list into shards."""

import asyncio
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import as_warning
from collect_node.plugin import ShardPlan
from node.core.protocol.jobs import NO_STEP, JobKind, PlannedReport
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.failures import build_failure_report
from node.execution.pipeline.bookmarks import hash_parts
from node.features.targets.lists import can_use_previous_list, find_target, read_run_targets
from node.features.targets.model import ListedTarget
from node.features.targets.moves import count_allowed_moves
from node.features.targets.replication_slots import require_free_replication_slots
from node.features.targets.scope import TARGETS_PER_NODE
from node.features.targets.store import TargetStore
from node.features.targets.versions import is_due, stamp_entries
from node.spec.targets import ROW_LABEL, Target, require_few_logs
from plugins.shared.tables.scopes import hash_scope

LIST_TIMEOUT = 900.0
"""Seconds."""
MAX_SHARDS = 64
MAX_LOG_SHARDS = 4
"""Shards that follow logs never end, so the last node of a mesh must be able to run them all, and other tasks too."""
TARGETS_PER_SHARD = 8
"""The targets that a shard runs at once by default. With fewer, a few slow ones would hold up the rest of it."""
_SAME_DIGEST = "its id has the same digest as that of another target; give it another id"


class RunList(NamedTuple):
    """The `targets` of a run, and those of them that are `due`. After an `error`, they are the previous ones."""

    targets: list[Target]
    due: list[Target]
    error: str = ""
    fault: Fault | None = None


async def refresh_list(plugins: JobPlugins) -> RunList:
    """Read the list, and store what has changed.

    Raises the error of the list if the run cannot use a previous list, or if the plan should be tried on another host.
    """
    store = TargetStore(plugins)
    stored = {each.listed.target.id: each for each in await store.read_targets()}
    targets = previous = [listed.target for listed, _ in stored.values() if not listed.is_missing]
    list_error, fault = "", None
    try:
        async with asyncio.timeout(LIST_TIMEOUT):
            targets = await read_run_targets(plugins, previous)
        if plugins.info.captures_changes:
            require_few_logs(targets)
    except Exception as error:
        if not can_use_previous_list(plugins, previous):
            raise
        failure = build_failure_report(error, NO_STEP, plugins)
        job = plugins.info.job
        may_be_local = failure.fault is not None and failure.fault.may_be_local
        if may_be_local and job.key.kind == JobKind.PLAN and job.attempt <= count_allowed_moves(plugins.info):
            raise
        targets, list_error, fault = previous, failure.error, failure.fault

    targets = list(_separate_digests(targets, stored))
    now_ms = int(plugins.process_host.clock() * 1000)
    present = [
        ListedTarget(target, stored[target.id].listed.listed_ms if target.id in stored else now_ms)
        for target in targets
    ]
    if plugins.info.spec.skips_targets:
        present = await stamp_entries(plugins, present, stored)
    entries = {listed.target.id: listed for listed in present}
    entries |= {name: replace(listed, is_missing=True) for name, (listed, _) in stored.items() if name not in entries}

    # A label such as "(row 7)" stands for an entry without a valid id. It never has rows, so once the entry is
    # corrected it is removed, and not kept as a missing target.
    corrected = [name for name, listed in entries.items() if listed.is_missing and ROW_LABEL.fullmatch(name)]
    await store.remove_target(*(entries.pop(name).target.id for name in corrected))
    if changed := [listed for name, listed in entries.items() if name not in stored or listed != stored[name].listed]:
        await store.write_list(changed)

    load_ms = plugins.info.job.load_ms
    due = [
        listed.target
        for listed in present
        if listed.target.id not in stored or is_due(listed, stored[listed.target.id].status, load_ms)
    ]
    return RunList(targets, due, list_error, fault)


def _separate_digests(targets: Sequence[Target], stored: Collection[str]) -> Iterator[Target]:
    """Two ids with one digest would share their state. The newer one fails, under an id with a digest of its own."""
    if all(target.id in stored for target in targets):
        yield from targets
        return
    owners = {hash_scope(name): name for name in stored}
    for target in targets:
        owners.setdefault(hash_scope(target.id), target.id)
    for target in targets:
        name = target.id
        while owners.setdefault(hash_scope(name), name) != name:
            name = f"({name})"
        yield target if name == target.id else Target(name, error=_SAME_DIGEST)


async def plan_targets(plugins: JobPlugins) -> PlannedReport:
    """Divide the targets into shards. The `snapshot` of a shard is the error of the list, if it has one."""
    job = plugins.info.job
    targets, due, list_error, fault = await refresh_list(plugins)
    if plugins.info.spec.source.get("idle_timeout") == "never":  # no other run would follow the other targets
        chosen = targets
        for name in sorted(set(job.targets) - {target.id for target in targets}):
            plugins.notices.report(as_warning(f"the list has no target {name!r}"))
    else:
        chosen = [find_target(targets, name) for name in job.targets] or due

    if plugins.info.captures_changes:
        await require_free_replication_slots(plugins, targets)

    shards = cut_shards(sorted({hash_scope(target.id) for target in chosen}), _count_shards(plugins.info))
    if not job.run_policy.shares_target_list:
        digest = hash_list(targets)
        shards = [replace(shard, columns=digest) for shard in shards]
    if list_error:
        plugins.notices.report(as_warning(f"the run uses the previous list of targets: {list_error}"))
        shards = [replace(shard, snapshot=list_error) for shard in shards]
    counts = plugins.notices.pending.select_messages()
    return PlannedReport(**job.report_header, plans=tuple(shards), counts=counts, error=list_error, fault=fault)


def hash_list(targets: Iterable[Target]) -> str:
    return hash_parts({target.id: target for target in targets})


def _count_shards(info: JobInfo) -> int:
    """Each shard gets an equal share of `limits.concurrency`, so choose a number that leaves little of it unused."""
    limits = info.spec.limits
    nodes = max(1, int(info.job.hints.get("nodes", 1)))
    if info.captures_changes:
        return min(limits.shards or nodes, limits.concurrency or MAX_LOG_SHARDS, MAX_LOG_SHARDS)
    most = min(limits.shards or nodes * TARGETS_PER_NODE // TARGETS_PER_SHARD, MAX_SHARDS)
    concurrency = limits.concurrency
    if limits.shards or not concurrency:
        return most
    most = min(most, math.ceil(2 * concurrency / TARGETS_PER_SHARD))
    return max(count for count in range(1, most + 1) if concurrency % count <= concurrency // 10)


def cut_shards(digests: Sequence[str], count: int) -> list[ShardPlan]:
    """Cut all possible digests into ranges that have equally many of these sorted ones. A key is "LOW-HIGH"."""
    if not digests:  # the shard only counts the targets that are unchanged or have left the list
        return [ShardPlan(key="0-g")]

    count = min(count, len(digests))
    offsets = [len(digests) * number // count for number in range(count + 1)]
    bounds = ["0", *digests[1:], "g"]
    return [
        ShardPlan(key=f"{bounds[start]}-{bounds[end]}", start=0, end=end - start, weight=end - start)
        for start, end in itertools.pairwise(offsets)
    ]
