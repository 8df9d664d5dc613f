"""Decides which targets are due in a task with `targets.version`.

The plan of a run gives a target a new *stamp* if its entry in the list or the *basis* of the task has changed. A shard
copies the stamp into the target's status after it has published the rows, so a crash only repeats requests. A stamp is
a time and not a digest, because a version may return to an earlier value while the sink has the rows of a later one.
"""

import heapq
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from collect_node.grouping import group_pairs
from collect_node.plugin import Verifiable, WritesFiles
from node.core.protocol.jobs import ACCEPT_NEW_HINT
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import hash_parts
from node.execution.pipeline.task_identity import hash_transforms
from node.features.targets.model import ListedTarget, StoredTarget, TargetStatus
from node.features.targets.scope import enter_scope
from node.spec.connections import strip_connection_url
from node.spec.effective import drop_operational_options
from node.spec.streams import merge_stream_rules
from plugins.catalog.capabilities import require_capability
from state.facts import StreamPlan

GONE_CODES = ("http-404", "http-410")
GONE_RETRY_MS = 85_000_000
"""A little less than a day, so that a daily schedule skips no day."""
PROBED_TARGETS = 3
REFILL_NOTE = "the sink has lost the rows of unchanged targets, so they are read again"


def is_due(listed: ListedTarget, status: TargetStatus, now_ms: int) -> bool:
    """Check whether a run reads the target. Without `targets.version` it always does."""
    if not listed.stamp or listed.stamp != status.stamp:
        return True
    return now_ms - status.attempt_ms >= GONE_RETRY_MS if status.is_gone else bool(status.error)


def is_not_found(status: TargetStatus) -> bool:
    return status.fault is not None and status.fault.code in GONE_CODES


async def stamp_entries(
    plugins: JobPlugins, entries: Iterable[ListedTarget], stored: Mapping[str, StoredTarget]
) -> list[ListedTarget]:
    """Return the entries of the present list with their stamps. `stored`: the previous list, by id."""
    job = plugins.info.job
    basis = _hash_basis(plugins.info)
    # Without lasting revisions, as in a command, a reload or a refresh cannot be a part of the basis.
    has_revisions = job.run_policy.tracks_edits
    starts_over = not has_revisions and bool(job.reload or job.stream_resets)
    reads_all = not job.targets and (starts_over or ACCEPT_NEW_HINT in job.hints)
    lost = await _find_lost_targets(plugins, [each for each in stored.values() if not each.listed.is_missing])
    if lost:
        plugins.notices.add_task_note(REFILL_NOTE)

    stamped = []
    for entry in entries:
        name = entry.target.id
        old = stored[name].listed if name in stored else ListedTarget(entry.target)
        revision = max(job.target_resets.get(name, 0), job.target_reloads.get(name, 0)) if has_revisions else 0
        own_basis = f"{basis}-{revision}" if revision else basis
        is_same = (old.target, old.basis) == (entry.target, own_basis) and not reads_all and name not in lost
        stamped.append(replace(entry, basis=own_basis, stamp=old.stamp if is_same else max(job.load_ms, old.stamp + 1)))
    return stamped


def _hash_basis(info: JobInfo) -> str:
    """Hash what decides the rows of every target. Neither the limits nor the address of the list belong to it."""
    job = info.job
    spec = info.undated.task_spec
    source = drop_operational_options(info.source_class, strip_connection_url(spec.source))
    revisions = (job.generation, job.reload, job.stream_resets) if job.run_policy.tracks_edits else ()
    return hash_parts(source, spec.mode, hash_transforms(spec), spec.streams, revisions)[:12]


async def _find_lost_targets(plugins: JobPlugins, stored: Sequence[StoredTarget]) -> set[str]:
    """Look for the rows of a few targets in each table. If none of them has any, all targets of the table are lost.

    The probes are the targets that were read longest ago, because later runs may have filled an emptied table in part.
    """
    spec = plugins.info.spec
    lost = set[str]()
    if spec.expect.consumed:
        return lost

    writers = group_pairs((table, each) for each in stored for table in each.status.filled_tables)
    for table, targets in writers.items():
        if merge_stream_rules(spec, table).skip:
            continue
        # A target that fails cannot fill its rows in, so it would be the oldest for ever.
        working = [each for each in targets if not is_due(*each, plugins.info.job.load_ms) and not each.status.error]
        probes = heapq.nsmallest(PROBED_TARGETS, working, key=lambda each: each.status.success_ms)
        empty = []  # the first probe that has rows shows that the table was not emptied
        for probe in probes:
            if await _has_rows(plugins, probe, table):
                break
            empty.append(probe)
        lost.update(each.listed.target.id for each in (working if len(empty) == len(probes) else empty))
    return lost


async def _has_rows(plugins: JobPlugins, stored: StoredTarget, table: str) -> bool:
    stream = StreamPlan(table, stored.status.tables[table], mode=plugins.info.spec.mode) if table else None
    scoped = enter_scope(plugins, stored.listed.target.id, stream=stream)
    task = scoped.info.job.key.task
    async with scoped.open_sink(0) as opened:
        sink = require_capability(opened, Verifiable)
        # A folder describes its content by its log, which outlives deleted files.
        if scoped.info.get_sink_traits(0).has(WritesFiles) and await sink.verify_published(task, accept=False):
            return False
        return (await sink.read_content(task)).has_records
