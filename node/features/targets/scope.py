"""Narrows a job to one target, so that it runs like the job of an ordinary task."""

from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.context import Budget
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import CHANGED_HINT, CONCURRENCY_HINT, PAGE_END_HINT
from node.execution.host.plugin_context import RateLimiter
from node.execution.host.plugins import JobPlugins
from node.features.targets.lists import render_spec
from node.spec.targets import PAGE_END_FIELD, Target
from plugins.shared.tables.scopes import make_scope_task_id

TARGETS_PER_NODE = 16
"""The targets that a node runs at once, unless the task has `limits.concurrency`."""


@dataclass
class _TargetBudget:
    """The rate limit of one target, within that of its shard."""

    own: Budget
    shared: Budget

    async def take(self, amount: float = 1) -> None:
        await self.own.take(amount)
        await self.shared.take(amount)


def enter_scope(plugins: JobPlugins, target: str, spec: TaskSpec | None = None, **changes: Any) -> JobPlugins:
    """Return plugins whose sinks see only the rows and the state of the target with this id. `changes`: to the job."""
    job = plugins.info.job
    section = plugins.info.spec.targets
    rate = section.rate if section else None
    narrowed = replace(
        job,
        key=replace(job.key, task=make_scope_task_id(job.key.task, target)),
        spec=job.spec if spec is None else msgspec.json.encode(spec),
        target=target,
        plan=None,
        hints={"shards": 1, CONCURRENCY_HINT: 1, **changes.pop("hints", {})},
        rate=min(filter(None, (job.rate, rate)), default=None),
        **changes,
    )
    scoped = JobPlugins(narrowed, plugins.process_host)
    scoped.notices.key = plugins.notices.key
    scoped.limiter = plugins.limiter
    scoped.budget = limit_target_rate(plugins)
    return scoped


def limit_target_rate(plugins: JobPlugins) -> Budget:
    """Return the budget of one target of this job."""
    section = plugins.info.spec.targets
    if section is None or not section.rate:
        return plugins.budget
    return _TargetBudget(RateLimiter(section.rate, plugins.process_host.monotonic), plugins.budget)


def enter_target(plugins: JobPlugins, target: Target, *, changed_ms: int = 0, **changes: Any) -> JobPlugins:
    """Return plugins that also read the source of the target. Raises CollectError if its entry cannot be used.

    `changed_ms`: see `CHANGED_HINT`.
    """
    spec = render_spec(plugins, target)
    limits = replace(spec.limits, concurrency=spec.limits.concurrency or TARGETS_PER_NODE)  # many may share a host
    hints = build_page_hints(target) | ({CHANGED_HINT: changed_ms} if changed_ms else {})
    return enter_scope(plugins, target.id, replace(spec, limits=limits), hints=hints, **changes)


def build_page_hints(target: Target) -> dict[str, Any]:
    """Return the `Job.hints` that end the pages of a target where the next one begins, if it is a page of an API."""
    return {PAGE_END_HINT: target.fields[PAGE_END_FIELD]} if PAGE_END_FIELD in target.fields else {}
