"""Refusals and warnings about a whole copy, which do not change where its tables start."""

from node.base.systems import find_table_option
from node.commands.copy import files
from node.commands.copy.call import CopyCall
from node.commands.copy.job import locate_endpoint
from node.commands.copy.messages import HAS_FULL_COPY, CopyFailed
from node.commands.copy.report import describe_sink
from node.commands.terminal.failures import UsageError
from node.spec.streams import bind_transform, list_all_transforms


def refuse_own_tables(call: CopyCall) -> None:
    """Raise UsageError if a table would be copied onto itself."""
    source = call.job.task.spec.source
    if not (option := find_table_option(source["plugin"])):
        return
    tables = {stream.name or source.get(option) for stream in call.streams} - {None}
    for sink in call.list_sinks():
        if sink.table.get(option) in tables and locate_endpoint(sink.table) == locate_endpoint(source):
            raise UsageError(f"sink: the source reads {describe_sink(sink.table)}; choose another table")


def refuse_other_default_mode(call: CopyCall) -> None:
    """Raise CopyFailed if a job is incremental only by default, and full runs have written its destination."""
    has_offsets = call.node.find_task() is not None or any(stream.saved for stream in call.streams)
    if not call.job.has_default_mode or has_offsets:
        return
    has_file = any(files.has_rows(destination) for _, destination in call.job.list_single_files())
    if has_file or any(sink.content.has_records and not sink.content.is_foreign for sink in call.list_sinks()):
        raise CopyFailed("the copy has begun in the mode full", HAS_FULL_COPY)


def refuse_unknown_columns(call: CopyCall) -> None:
    """Raise UsageError if a copy that hides fields cannot tell which columns and tables are new.

    Such a copy holds back new ones, because they may be sensitive too. This check is for a call without a state folder,
    as in a fresh container, which must learn the known names from a bookmark or from the columns of its sink.
    """
    if call.saved_log and call.saved_log.names:  # a change stream has stored the names in its sink
        return
    steps = (bind_transform(call.registry, table) for table in list_all_transforms(call.job.task.spec))
    evolves = any(plugin.describe_names(bound).accepts_new_fields for plugin, bound in steps)
    # `evolves`: a transform is set to let new columns through, so nothing would be held back anyway.
    if not call.hides_fields or evolves or call.options.accept_new:
        return

    # `saved` is the state in the bookmark of a stream, and `columns` are those of its destination.
    unknown = [stream for stream in call.streams if not (stream.saved or stream.columns)]
    for sink in (sink for stream in unknown for sink in stream.sinks):
        identity = sink.identity
        # `request` identifies the source. Only an earlier copy of it with transforms can have held something back.
        was_transformed_copy = identity and identity.transforms and identity.request == call.node.request
        if sink.content.has_records and was_transformed_copy:
            raise UsageError(
                f"{describe_sink(sink.table)} was copied with other options, or the state of that copy is lost. "
                "So new columns and tables cannot be held back, although the copy hides fields; check that all "
                "sensitive ones are masked, and add --accept-new"
            )
