"""Remembers the tables and columns that a copy which hides fields has accepted, whatever its sink is called.

A job that writes `users-$(date +%F).csv` has a new task and an empty sink in each call, so neither knows which columns
are new. This record belongs to the source and the transforms, and a new task begins with it.

Other transforms have no record yet. They may be an edit that masks one more column, so they begin with the columns that
all records of the source have in common.
"""

from pathlib import Path

import msgspec

from node.commands.copy import files
from node.commands.copy.call import CopyCall
from node.commands.copy.job import locate_endpoint
from node.commands.terminal.failures import UsageError
from node.core.scheduling.bound_names import collect_bound_names
from node.spec.effective import drop_operational_options
from node.spec.streams import list_all_transforms
from state.facts import BoundNames, Fields, merge_fields
from state.storage.durable import replace_file


class _Record(msgspec.Struct):
    version: int
    columns: Fields


def recall_known_columns(call: CopyCall) -> BoundNames:
    """Return what earlier calls have accepted; nothing for a first run, or with `--accept-new`. Raises UsageError."""
    if not _needs_record(call) or call.options.accept_new:
        return BoundNames()
    path = _locate_record(call)
    try:
        return BoundNames(columns=_read_record(path) or _read_common_columns(path.parent))
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(
            f"cannot read the known columns in {path} ({error}), so new ones cannot be held back; "
            "check that all sensitive columns are masked, and add --accept-new"
        ) from None


def record_known_columns(call: CopyCall, *, has_failed: bool) -> None:
    """Add what the task of this call has accepted. With `--accept-new`, it replaces the record."""
    reader = call.node.find_task() if _needs_record(call) else None
    if reader is None:
        return
    run = reader.describe_task().run
    if has_failed and not (run and run.records.written):  # the next call is still the first run
        return

    path = _locate_record(call)
    try:
        known = {} if call.options.accept_new else _read_record(path)
        columns = merge_fields(known, collect_bound_names(reader.live_task).columns)
        if columns != known:
            path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(path, msgspec.json.encode(_Record(version=1, columns=columns)))
    except (OSError, msgspec.DecodeError) as error:  # a copy to standard output needs no state folder otherwise
        call.result.notes.append(
            f"the known columns cannot be saved in {path} ({error}), so a copy to another sink holds back no new ones"
        )


def _needs_record(call: CopyCall) -> bool:
    """Piped input has no address, so two calls may read unrelated data."""
    return call.hides_fields and not call.job.is_piped


def _read_record(path: Path) -> Fields:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Record).columns
    except (FileNotFoundError, NotADirectoryError):
        return {}


def _read_common_columns(folder: Path) -> Fields:
    first, *others = [_read_record(path) for path in folder.glob("*.json")] or [{}]
    return {
        table: [column for column in columns if all(column in other[table] for other in others)]
        for table, columns in first.items()
        if all(table in other for other in others)
    }


def _locate_record(call: CopyCall) -> Path:
    spec = call.job.task.spec
    options = drop_operational_options(call.registry.find_plugin("source", spec.source["plugin"]), spec.source)
    selection = {name: value for name, value in options.items() if name not in ("url", "connection", "connection_url")}

    # A daily job often names its day in a filter, which changes no column.
    steps = [{name: value for name, value in step.items() if name != "where"} for step in list_all_transforms(spec)]
    is_sample = spec.limit is not None  # it may lack the rare fields of the whole source
    source = files.hash_value([locate_endpoint(spec.source), selection, is_sample])
    return files.locate_state_folder() / "columns" / source / f"{files.hash_value(steps)}.json"
