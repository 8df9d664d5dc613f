"""Refusals and warnings about a whole copy, which do not change where its tables start."""

from collect_node.plugin import Verifiable
from node.copy.call import CopyCall
from node.copy.job import find_outdated_state, locate_endpoint
from node.copy.report import describe_sink
from node.spec.streams import bind_transform, list_all_transforms
from node.systems import find_table_option
from node.terminal.failures import UsageError

PLAIN_CHECKPOINTS_WARNING = (
    "the checkpoints that version 3.0.0 has left in the sink are not encrypted, and may show a key or cursor that this "
    "copy masks or drops; to remove them, replace all rows with --full-refresh, or copy to a new sink and "
    "delete this one. This warning is shown only once"
)


def refuse_own_tables(call: CopyCall) -> None:
    """Raise UsageError if a table would be copied onto itself."""
    source = call.job.task.spec.source
    if not (option := find_table_option(source["plugin"])):
        return
    tables = {stream.name or source.get(option) for stream in call.streams} - {None}
    for sink in call.list_sinks():
        if sink.table.get(option) in tables and locate_endpoint(sink.table) == locate_endpoint(source):
            raise UsageError(f"sink: the source reads {describe_sink(sink.table)}; choose another table")


def refuse_unknown_columns(call: CopyCall) -> None:
    """Raise UsageError if a copy that hides fields cannot tell which columns and tables are new.

    For that it needs its state, a bookmark or the columns of its sink.
    """
    if call.saved_log and call.saved_log.names:
        return
    steps = (bind_transform(call.registry, table) for table in list_all_transforms(call.job.task.spec))
    evolves = any(plugin.describe_names(bound).accepts_new_fields for plugin, bound in steps)
    if not call.hides_fields or evolves or call.options.accept_new:
        return

    # `saved` is the state in the bookmark of a stream, and `columns` are those of its destination.
    unknown = [stream for stream in call.streams if not (stream.saved or stream.columns)]
    for sink in (sink for stream in unknown for sink in stream.sinks):
        identity = sink.identity
        was_transformed_copy = identity and identity.transforms and identity.request == call.node.request
        if sink.content.has_records and was_transformed_copy:
            raise UsageError(
                f"{describe_sink(sink.table)} was copied with other options, or the state of that copy is lost. "
                "So new columns and tables cannot be held back, although the copy hides fields; check that all "
                "sensitive ones are masked, and add --accept-new"
            )


def warn_of_outdated_cursor(call: CopyCall) -> None:
    """Warn if rows may be sent twice, because the cursors of an older version cannot be continued.

    A sink that stores no identity cannot refuse to get those rows again.
    """
    sinks = [call.registry.get_sink(sink["plugin"]) for sink in call.job.task.spec.sink]
    can_refuse = call.job.spool is None and all(issubclass(sink, Verifiable) for sink in sinks)
    if can_refuse or not call.is_incremental:
        return
    if state := find_outdated_state(call.job):
        call.result.warnings.append(
            f"this copy began at the first row, because the cursors that version {state.version} has left in "
            f"{call.job.folder.parent} cannot be continued; if that version ran this copy too, remove the rows "
            "that were sent twice"
        )


async def protect_checkpoints(call: CopyCall) -> None:
    """Give a task of version 3.0.0 a key, and warn if its checkpoints in the sinks may show hidden values."""
    had_no_key = await call.node.add_checkpoint_key()
    has_rows = any(sink.content.has_records for sink in call.list_sinks())
    keeps_result = call.job.adds_records and has_rows and not call.options.full_refresh
    if had_no_key and keeps_result and call.hides_fields and call.job.spool is None:
        call.result.warnings.append(PLAIN_CHECKPOINTS_WARNING)
