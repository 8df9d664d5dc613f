"""Finds the highest cursor value among the rows that a job has stored in a sink."""

from typing import Any

from collect_node._data import ordering
from collect_node._data.text_times import INSTANT_KINDS, has_zone
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import CopyContext
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Sink
from node.execution.host.plugins import JobPlugins
from plugins.catalog.capabilities import TracksNewestRows


async def find_highest_value(plugins: JobPlugins, index: int, sink: Sink | TracksNewestRows) -> Any:
    """Return the highest value of the job's cursor field in the sink, in JSON form. It may scan the table.

    Times in the future are ignored. Returns None if there is no value, if a transform changes the field, or if the
    sink cannot tell. The rows of other writers count too, so the caller must check that the table is not shared.
    """
    info = plugins.info
    field = info.trace_cursor_field()
    if not (field and isinstance(sink, TracksNewestRows)):
        return None
    copy = CopyContext(task=info.job.key.task, stream=info.stream)
    stored = await sink.find_highest_value(copy, field, plugins.process_host.clock())
    name = info.spec.incremental.field if info.spec.incremental else field
    return await restore_cursor_value(plugins, index, name, stored)


async def restore_cursor_value(plugins: JobPlugins, index: int, name: str, stored: Any) -> Any:
    """Convert a cursor value from a sink back to the source's form, by undoing any conversion between time zones.

    `name` is the cursor field in the source. Returns None if it is unknown whether that field has a time zone.
    """
    if ordering.get_domain(stored) != ordering.INSTANT:
        return stored
    zones = await plugins.get_time_zones(index).find_zones()
    if zones.get_conversion_zone("timestamp" if has_zone(stored) else "datetime") == UTC:
        return stored

    info = plugins.info
    async with plugins.open_source() as source:
        fields = (await source.describe_stream(info.stream_name)).schema.index_fields()
    field = fields.get(name)
    if field is not None and field.type.kind in INSTANT_KINDS:
        was_instant = field.type.kind == "timestamp"
    elif info.job.cursor is not None:
        was_instant = has_zone(ordering.unwrap_cursor(info.job.cursor))
    else:
        return None
    return to_json_value(zones.restore_time(stored, was_instant=was_instant))
