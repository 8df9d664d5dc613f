"""Warns of data that has appeared below the cursor of an incremental task, which no later run would read.

A new column may have values in the rows that were copied before. If the source `ListsColumns`, the plan compares them
with those of the last published run. If the source finds such a value, the warning lasts until a reload. If it cannot
tell, only that run warns. The fields of other sources vary from record to record, so there only the run warns in which
a sink adds the column.
"""

import textwrap
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node._plugin.notices import ADDED_COLUMN, as_warning
from collect_node._plugin.tables import DELETED_AT
from collect_node.plugin import ShardPlan
from node.core.protocol.jobs import hash_position
from node.core.protocol.run_notes import EMPTY
from node.execution.checks.rewinds import check_gaps, format_gap
from node.execution.checks.subjects import PlannedRun
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from plugins.catalog.capabilities import COLUMNS_KEY, ListsColumns
from plugins.catalog.traits import get_traits

ADDED_KEY = "\ncolumns added at"
"""The key in the source state for a hash of the cursor at which a plan last found new columns."""
MAX_NAMES_LENGTH = 80
"""The maximum characters of a list of columns in a warning. A longer list would push the remedy out of it."""


def check_planned_gaps(run: PlannedRun) -> None:
    source = run.source
    info = run.plugins.info
    if isinstance(source, ListsColumns):
        gaps = _compare_columns(run, source)
        run.state.update(check_gaps(info, gaps, run.notices.report, _suggest_filling(info)))


def _compare_columns(run: PlannedRun, source: ListsColumns) -> list[str]:
    """Compare the source's columns with those of the last run, and store them in the source state if they differ.

    Returns the text of a lasting warning if new columns have values in rows that were copied before; otherwise `[]`. If
    the source cannot tell that for a column, only this run warns, which is done here.
    """
    info = run.plugins.info
    job = info.job
    columns = list(source.planned_columns)
    known = job.notes.get(COLUMNS_KEY)
    if job.since is None or known == columns:
        return []
    run.state[COLUMNS_KEY] = columns
    if not known:
        return []

    new = [name for name in columns if name not in known]
    if new:
        run.state[ADDED_KEY] = hash_position(job.cursor)
    for gap in _describe_new_columns(run.plugins, [name for name in new if name not in source.backfilled_columns]):
        _warn_of_gap(info, run.notices, gap, _suggest_filling(info))
    return _describe_new_columns(run.plugins, [name for name in new if source.backfilled_columns.get(name)])


def mark_new_columns(run: PlannedRun) -> Sequence[ShardPlan]:
    """Return the planned shards, with `has_new_columns` set if a plan has found new columns at the current cursor.

    The mark lasts until the cursor moves, because a sink may add a column only when it gets a row.
    """
    job = run.plugins.info.job
    if (job.notes | run.state).get(ADDED_KEY) != hash_position(job.cursor):
        return run.shards
    return [replace(shard, has_new_columns=True) for shard in run.shards]


def warn_of_added_columns(plugins: JobPlugins) -> None:
    """Warn of the columns that the sinks have added since the last commit. A run shows an equal warning only once."""
    shard = plugins.info.job.plan
    if shard and shard.has_new_columns:
        return

    notices = plugins.notices.pending.notices or {}
    added = [notice.column for notice in notices.values() if notice.kind == ADDED_COLUMN]
    not_new = {DELETED_AT, *_list_empty_fields(plugins.info)}
    for gap in _describe_new_columns(plugins, [name for name in added if name not in not_new]):
        _warn_of_gap(plugins.info, plugins.notices, gap, _suggest_filling(plugins.info))


def _list_empty_fields(info: JobInfo) -> list[str]:
    """List the fields that earlier runs have read as null in every row, so that NULL is right for those rows."""
    names = list(info.job.known.get(info.stream_name + EMPTY, ()))
    if draft := (info.job.bookmarks or {}).get(info.stream_name):
        names += draft.empty_fields
    return names


def _warn_of_gap(info: JobInfo, notices: JobNotices, gap: str, remedy: str) -> None:
    if warning := format_gap(info, gap, remedy):
        notices.report(as_warning(warning))


def _describe_new_columns(plugins: JobPlugins, names: Sequence[str]) -> list[str]:
    if not names or plugins.info.job.cursor is None or not _copies_new_columns(plugins):
        return []
    place = f" of {plugins.info.stream_name}" if plugins.info.stream_name else ""
    listed = textwrap.shorten(", ".join(sorted(set(names))), MAX_NAMES_LENGTH, placeholder=" ...")
    return [f"new columns{place} are NULL in the earlier rows: {listed}"]


def _suggest_filling(info: JobInfo) -> str:
    return f"; to fill them, {info.suggest_reload()}"


def _copies_new_columns(plugins: JobPlugins) -> bool:
    """Check whether new columns of the source reach the sinks.

    They may not if the task hides a field or limits its fields. That is reported elsewhere, and needs no warning here.
    """
    has_policy = plugins.binder.hides or any(get_traits(step).limits_fields for step in plugins.info.spec.transform)
    return not has_policy or plugins.binder.describe_stream(plugins.info.stream_name).evolves
