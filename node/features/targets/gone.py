"""Tells a deleted item from an API that answers 404 to everything, as many do after a lost permission."""

import heapq
from collections.abc import Iterable, Sequence

from collect_node.grouping import group_by
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.execution.host.plugins import JobPlugins
from node.features.targets.lists import find_host
from node.features.targets.model import StoredTarget
from node.features.targets.readers import TargetReader
from node.features.targets.store import TargetStore
from node.spec.targets import Target

MAX_CHECKS = 3
"""Working targets that are requested for a host. The first ones may have been deleted too."""


async def select_gone_targets(plugins: JobPlugins, suspects: Iterable[Target]) -> list[Target]:
    """Return those of the targets whose host still answers for another one. They were not found in two runs."""
    source = plugins.info.spec.source
    by_host = group_by(suspects, lambda target: find_host(source, target))
    if not by_host:
        return []

    stored = await TargetStore(plugins).read_targets()  # the range of the shard may have no working target
    working = (each for each in stored if each.status.success_ms and not (each.status.error or each.listed.is_missing))
    references = group_by(working, lambda each: find_host(source, each.listed.target))
    gone = []
    for host, targets in by_host.items():
        if await _has_working_target(plugins, references.get(host, ())):
            gone += targets
    return gone


async def _has_working_target(plugins: JobPlugins, references: Sequence[StoredTarget]) -> bool:
    newest = heapq.nlargest(MAX_CHECKS, references, key=lambda each: each.status.success_ms)
    reader = TargetReader(plugins)
    for listed, status in newest:
        verdict = await reader.check_health(listed.target)
        # A request that cannot be repeated, such as a POST, counts if it has worked in this run.
        if verdict is CheckVerdict.UP or (
            verdict is CheckVerdict.UNKNOWN and status.success_ms == plugins.info.job.load_ms
        ):
            return True
    return False
