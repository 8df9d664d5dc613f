"""A planned stream as the API shows it. Workers use this module, so it must not import the scheduler."""

from collect_node._data import ordering
from collect_node.schema.tasks import StreamStatus
from state.facts import StreamPlan


def describe_stream_plan(stream: StreamPlan) -> StreamStatus:
    """Describe a stream as it is before its run begins."""
    default_mode = "replace" if stream.mode == "full" else "append"
    write_modes = [sink.mode or default_mode for sink in stream.sinks]
    key = next((sink.key for sink in stream.sinks if sink.key), [])
    return StreamStatus(
        name=stream.name,
        state=stream.status or "pending",
        mode=stream.mode if stream.sinks else None,
        write_modes=write_modes,
        key=key,
        cursor_field=stream.cursor_field or None,
        cursor=ordering.unwrap_cursor(stream.cursor),
        error=stream.error or None,
        fault=stream.fault,
        warnings=list(stream.warnings),
        label=stream.label or None,
    )
