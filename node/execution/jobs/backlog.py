"""Asks a source that `ReadsOffsets` how many records the next run of its task would read."""

from typing import Any, Self

from node.core.scheduling.stream_state import collect_stream_states
from node.core.scheduling.task import LiveTask
from node.execution.host.job_calls import JobCall
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.planning import collects_several_streams
from node.spec.streams import merge_stream_rules
from plugins.capabilities import ReadsOffsets, require_capability
from state import merge


class BacklogJob(JobCall[dict[str, int]]):
    """The kind "backlog". Its result maps each stream that has unread records to their approximate number.

    `states`: the source state of each stream. The only stream of a task is "". `ignored`: streams that are held back.
    """

    states: dict[str, dict[str, Any]]
    ignored: list[str]

    @classmethod
    def from_task(cls, task: LiveTask) -> Self:
        """Build the call with the state that the published runs have left."""
        generation = task.effective.generation
        streams = collect_stream_states(task.facts)
        states = {
            name: state.source_state for name, state in streams.items() if state.plan.task_generation == generation
        }
        states[""] = merge.merge_source_state(task.facts, generation, task.desired.cursor_revision)
        return cls(states, [name for name, state in streams.items() if state.plan.status == "skipped"])


async def measure_backlog(plugins: JobPlugins, call: BacklogJob) -> dict[str, int]:
    """Raises the errors of the source."""
    source = await plugins.create_source()
    try:
        log = require_capability(source, ReadsOffsets)
        names = await source.list_streams() if collects_several_streams(plugins, source) else [""]
        counts = {
            name: await log.measure_backlog(name, call.states.get(name, {}))
            for name in names
            if not (name and (name in call.ignored or merge_stream_rules(plugins.spec, name).skip))
        }
    finally:
        await source.shutdown()
    return {name: count for name, count in counts.items() if count}
