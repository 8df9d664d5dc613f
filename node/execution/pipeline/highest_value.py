"""Finds the highest cursor value among the rows that a job has stored in a sink."""

from typing import Any

from collect_node.plugin import Sink
from collect_node.plugin.copies import CopyContext
from node.execution.host.plugins import JobPlugins
from plugins.capabilities import TracksNewestRows


async def find_highest_value(plugins: JobPlugins, sink: Sink | TracksNewestRows) -> Any:
    """Return the highest value of the job's cursor field in the sink, in JSON form. It may scan the table.

    Times in the future are ignored. Returns None if there is no value, if a transform changes the field, or if the
    sink cannot tell. The rows of other writers count too, so the caller must check that the table is not shared.
    """
    facts = plugins.facts
    field = facts.trace_cursor_field()
    if not (field and isinstance(sink, TracksNewestRows)):
        return None
    copy = CopyContext(task=facts.job.key.task, stream=facts.stream)
    return await sink.find_highest_value(copy, field, plugins.process_host.clock())
