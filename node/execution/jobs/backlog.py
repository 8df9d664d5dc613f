"""Asks a source that `ReadsOffsets` how many records the next run of its task would read."""

import asyncio
from typing import Any, ClassVar, Self

from collect_node.plugin import Permanent
from node.core.protocol.jobs import JobKind
from node.core.scheduling.stream_state import collect_stream_states
from node.core.scheduling.task import LiveTask
from node.execution.host.job_calls import JobCall
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.planning import collects_several_streams
from node.spec.streams import merge_stream_rules
from plugins.catalog.capabilities import ReadsOffsets, require_capability
from state import merge


class BacklogJob(JobCall[dict[str, int]]):
    """A job that counts unread records. Its result maps each stream that has any to their approximate number.

    Attributes:
        states: The source state of each stream, by name. The only stream of a task has the name "".
        ignored: The names of the skipped streams, which are not counted.

    """

    kind: ClassVar[str] = JobKind.BACKLOG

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
    """Count the unread records of each stream. Raises the errors of the source.

    If one of several streams has a permanent error, it counts as 1, so that a run starts and reports the error.
    """
    async with plugins.open_source() as source:
        log = require_capability(source, ReadsOffsets)
        names = [""]
        if collects_several_streams(plugins.info, source):
            admitted = (name for name in await source.list_streams() if name not in call.ignored)
            names = [name for name in admitted if not merge_stream_rules(plugins.info.spec, name).skip]
        questions = (log.measure_backlog(name, call.states.get(name, {})) for name in names)
        answers = await asyncio.gather(*questions, return_exceptions=True)

    counts = {}
    for name, answer in zip(names, answers, strict=True):
        if name and isinstance(answer, Permanent):
            counts[name] = 1
        elif isinstance(answer, BaseException):
            raise answer
        elif answer:
            counts[name] = answer
    return counts
