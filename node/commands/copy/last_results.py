"""Tells a source of files about the result that a full copy replaces, so that it notices a file that has become empty.

The source saves which files had rows. A table or a folder keeps that in its bookmark. A single file has no bookmark,
and several sinks have none either, so the state folder keeps it for them.
"""

import contextlib
from pathlib import Path

import msgspec

from collect_node._plugin.bookmarks import LAST_RESULT_KEY
from node.commands.copy import files
from node.commands.copy.call import CopyCall
from node.commands.copy.job import locate_endpoint
from node.execution.host.job_info import parse_run_instant
from node.execution.jobs.inspection import InspectedSink, InspectedStream
from plugins.catalog.traits import get_traits
from state import merge
from state.storage.durable import replace_file


def recall_last_results(call: CopyCall) -> None:
    """Pass the time and the files of each stream's last result to the runs. Call it after the inspection."""
    if not _replaces_copy_of_files(call):
        return
    results: dict[str, tuple[float, object]] = {}
    for stream in call.streams:
        times = list(filter(None, (_find_result_time(call, stream, sink) for sink in stream.sinks)))
        if times and not _needs_record(stream):
            results[stream.name] = (min(times), None)
        elif times and not stream.name:  # there is no record for each sheet of a workbook
            results[stream.name] = (min(times), _read_record(call))
    call.node.job_options.last_results = results


def record_last_result(call: CopyCall) -> None:
    """Store the files of a run whose result was delivered, unless its sink has them. Raises OSError."""
    stream = call.streams[0]
    if stream.name or not (_replaces_copy_of_files(call) and _needs_record(stream)):
        return
    reader = call.node.open_task()
    state = merge.merge_source_state(reader.facts, reader.desired.generation, reader.desired.cursor_revision)
    if LAST_RESULT_KEY in state:
        replace_file(_locate_record(call), msgspec.json.encode(state[LAST_RESULT_KEY]))


def _replaces_copy_of_files(call: CopyCall) -> bool:
    job = call.job
    spec = job.task.spec
    is_whole_copy = spec.mode == "full" and not (spec.limit or spec.targets or job.spool or job.is_piped)
    return is_whole_copy and get_traits(spec.source).is_file


def _needs_record(stream: InspectedStream) -> bool:
    return stream.draft is None or any(files.find_destination(sink.table.get("path")) for sink in stream.sinks)


def _find_result_time(call: CopyCall, stream: InspectedStream, sink: InspectedSink) -> float:
    """Return when this copy has last written the rows of a sink; 0 if it has none, or they may be from elsewhere."""
    job = call.job
    if destination := files.find_destination(sink.table.get("path")):
        is_own = files.has_rows(destination) and not files.is_foreign_file(destination, job.qualify_origin(job.origin))
        return destination.stat().st_mtime if is_own else 0.0

    identity = sink.identity
    if not (identity and sink.content.has_records and (stream.saved or identity.request == call.node.request)):
        return 0.0
    # The id of the run that a submit starts has no time.
    return parse_run_instant(sink.content.history.run) or identity.created_ms / 1000


def _locate_record(call: CopyCall) -> Path:
    job = call.job
    sinks = [locate_endpoint(sink) for sink in job.task.spec.sink]
    return files.locate_state_folder() / "files" / files.hash_value([job.qualify_origin(job.origin), sinks])


def _read_record(call: CopyCall) -> dict[str, object] | None:
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(_locate_record(call).read_bytes(), type=dict[str, object])
    return None
