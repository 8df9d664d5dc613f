"""Notices the new columns of an incremental source, whose values in the rows below the cursor no run would read.

The plan compares the columns with those of the last published run. A new one that may have such values is filled in
the tables that upsert; see `jobs.column_filling`. Where that is not possible, the run has a gap. An append is a history
of what the source had, so it only gets a note. A column that a mask holds back waits until the user accepts it.

Only a source that `ListsColumns` is checked. In any other, a new field says nothing about the earlier rows.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import UNFILLED_COLUMNS
from collect_node.plugin import Repairable
from collect_node.plurals import abbreviate_names
from node.execution.checks.rewinds import check_gaps
from node.execution.checks.subjects import PlannedRun
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.provenance import can_read_copy
from node.spec import streams
from node.spec.masks import hides_field
from plugins.catalog.capabilities import COLUMNS_KEY, ListsColumns
from plugins.catalog.traits import get_traits

HELD_KEY = "\nheld columns"
"""The key in the source state for the new columns that are held back, each with its `backfilled_columns` entry."""


class NewColumns(NamedTuple):
    """The new columns that reach the sinks and may have values below the cursor.

    `proven`: the columns that are seen to.
    """

    names: Sequence[str] = ()
    proven: Sequence[str] = ()


def check_new_columns(run: PlannedRun) -> None:
    """Store the columns of the source. Report the new ones, unless the job that plans will fill them."""
    source = run.source
    info = run.plugins.info
    if not isinstance(source, ListsColumns) or info.job.since is None:
        return
    run.state.update(check_gaps(info, [], run.notices.report, f"; to fill them, {info.suggest_reload()}"))

    notes = info.job.notes
    if notes.get(COLUMNS_KEY) != list(source.planned_columns):
        run.state[COLUMNS_KEY] = list(source.planned_columns)
    held = {name: seen for name, seen in _list_unread_columns(info, source).items() if _is_held(run.plugins, name)}
    if held != notes.get(HELD_KEY, {}):
        run.state[HELD_KEY] = held

    columns = find_new_columns(run.plugins, source)
    upserts = [table.get("mode") == "upsert" for table in info.spec.sink]
    if any(upserts) and not can_fill_columns(info):
        report_unfilled_columns(info, run.notices, columns, "the sink cannot update single rows")
    if columns.proven and not all(upserts):
        run.notices.report(as_note(_describe_columns(columns.proven)))


def find_new_columns(plugins: JobPlugins, source: ListsColumns) -> NewColumns:
    """Return the columns to fill, after the source has planned a stream."""
    info = plugins.info
    unread = {
        name: seen
        for name, seen in _list_unread_columns(info, source).items()
        if seen is not False and not _is_held(plugins, name)
    }
    # A transform that limits the fields, or may drop this one, keeps it from the sinks.
    is_limited = any(get_traits(step).limits_fields for step in info.spec.transform)
    if is_limited and not plugins.binder.describe_stream(info.stream_name).evolves:
        return NewColumns(list(unread))
    proven = [name for name, seen in unread.items() if seen and not hides_field(info.task_spec, info.stream_name, name)]
    return NewColumns(list(unread), proven)


def can_fill_columns(info: JobInfo) -> bool:
    """Check whether the job that plans can update the rows of all sinks that upsert."""
    upserting = [index for index, table in enumerate(info.spec.sink) if table.get("mode") == "upsert"]
    is_one_table = not (info.job.target or info.spec.combine_streams)
    return is_one_table and all(
        can_read_copy(info, index) and info.get_sink_traits(index).has(Repairable) for index in upserting
    )


def report_unfilled_columns(info: JobInfo, notices: JobNotices, columns: NewColumns, reason: str) -> None:
    """Report a gap if a column is seen to have values. If the source could not tell, there is no evidence for one."""
    remedy = ("to fill them, ", info.suggest_reload())
    if columns.proven:
        problem = f"{_describe_columns(columns.proven)}, because {reason}"
        notices.report(replace(UNFILLED_COLUMNS, table=info.stream_name).attach(problem, remedy))
    elif columns.names:
        notices.report(as_note(f"{_describe_columns(columns.names)}; to fill them, {info.suggest_reload()}"))


def _list_unread_columns(info: JobInfo, source: ListsColumns) -> dict[str, bool | None]:
    """Map each new or held column to whether it has values below the cursor, or to None if that is unknown."""
    notes = info.job.notes
    known = notes.get(COLUMNS_KEY)
    if not known or info.job.cursor is None:
        return {}
    new = {name: source.backfilled_columns.get(name) for name in source.planned_columns if name not in known}
    # A held column that was empty at first may have got values in the rows that were copied since.
    held = {name: seen or None for name, seen in notes.get(HELD_KEY, {}).items() if name in source.planned_columns}
    return new | held


def _is_held(plugins: JobPlugins, name: str) -> bool:
    info = plugins.info
    stream = info.stream_name or info.stream_label
    renamed = streams.trace_key_field(stream, name, types.NULL, info.bind_transforms())
    return plugins.binder.holds_column(stream, renamed or name)


def _describe_columns(names: Sequence[str]) -> str:
    return f"new columns are NULL in the earlier rows: {abbreviate_names(sorted(names))}"
