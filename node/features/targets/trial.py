"""Chooses the target that `collect try` and a preview read."""

from collect_node.plugin import (
    CollectError,
)
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.trial import MAX_REASONS, Sample
from node.features.targets.lists import find_target, read_targets, render_spec, require_targets

MAX_CHECKED_TARGETS = 1000


async def narrow_to_target(result: Sample, plugins: JobPlugins, wanted: str) -> JobPlugins:
    """Read the list, warn of its invalid entries, and return the plugins of one target."""
    targets = await read_targets(plugins)
    require_targets(targets)
    errors = {}
    for target in targets[:MAX_CHECKED_TARGETS]:
        try:
            render_spec(plugins, target)
        except CollectError as error:
            errors[target.id] = f"the target {target.id} would fail: {error}"
    result.warnings += list(errors.values())[:MAX_REASONS]
    result.target = wanted or next((target for target in targets if target.id not in errors), targets[0]).id
    result.targets = len(targets)
    return plugins.derive_for_spec(render_spec(plugins, find_target(targets, result.target)))
