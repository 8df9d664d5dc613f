"""Decides whether a source went back: it has rows, and its highest cursor value is below the task's cursor.

That happens when its newest row is deleted, and when it is restored from a backup. A database then goes on from its
highest value, unless `jobs.restored_source` stops it. `on_delete` waits. It gets a warning only at a site, which cannot
compare it with the copy.

Any other source would miss its new rows below the cursor, so it gets a warning that the user can dismiss. The warning
ends when the source reaches the cursor again, unless a run has seen it rise below the cursor, and has missed rows.

The text has no values of records, so a site may pass on its `Notice.summary`.

The warnings of `lost_messages` last and are dismissed in the same way.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.notices import REWIND, Notice, NoticeText, as_warning
from collect_node._plugin.remedies import SetOption
from node.execution.checks.subjects import PlannedRun
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.bookmarks import SavedState
from node.execution.pipeline.provenance import ALL_REWINDS, build_dismissal_id, is_below, list_dismissed
from plugins.shared.reading.overlap import is_counter

STATE_KEY = "\nrewind"
"""The key in the source state for the stored `Rewind`."""
EMPTY_KEY = "\nempty"
"""The key for the value of a counter at which the last run has found no rows at all."""
BEHIND_KEY = "\nbehind"
"""The key for the cursor of an append, from when its source falls behind that value until the cursor moves on."""
GAPS_KEY = "\ngaps"
MAX_GAPS = 5
"""The number of warnings about missed data that are kept. A task behind its source's retention adds one in each run."""


class Rewind(msgspec.Struct, frozen=True):
    """Records that the highest cursor value of a source was below the task's cursor.

    Attributes:
        cursor: The task's cursor.
        highest: The highest value that the last run has seen in the source.
        has_missed: Whether the source has since got new rows below `cursor`, which the task does not read.
        dismissed: The id of the warning that the user has dismissed, if any.
        is_mended: Whether the runs read the new rows below `cursor`.

    """

    cursor: Any
    highest: Any
    has_missed: bool = False
    dismissed: str = ""
    is_mended: bool = False


def check_planned_rewind(run: PlannedRun) -> None:
    run.state.update(check_rewind(run.plugins.info, run.source.highest_cursor, run.notices.report))

    info = run.plugins.info
    run.state.update(_note_empty_source(info, run.source.highest_cursor))
    run.state.update(_note_source_behind(info, run.source.highest_cursor))
    run.plugins.source_findings.highest = run.source.highest_cursor
    rewind = msgspec.convert((info.job.notes | run.state).get(STATE_KEY), Rewind | None)
    if rewind is not None:
        name = _name_warning(rewind, info.stream_name)
        run.plugins.source_findings.rewind = "" if name == rewind.dismissed else name


def _note_empty_source(info: JobInfo, highest: Any) -> dict[str, Any]:
    is_empty = highest is None and info.source_class.deduplicates_overlap and is_counter(info.job.cursor)
    cursor = info.job.cursor if is_empty else None
    return {} if cursor == info.job.notes.get(EMPTY_KEY) else {EMPTY_KEY: cursor}


def _note_source_behind(info: JobInfo, highest: Any) -> dict[str, Any]:
    """Note it until the cursor moves, because a replica that has reached the cursor may lack rows with that value."""
    noted = info.job.notes.get(BEHIND_KEY)
    is_behind = is_below(highest, info.job.cursor) and info.source_class.deduplicates_overlap
    cursor = info.job.cursor if (is_behind and not info.may_repeat_rows) or noted == info.job.cursor else None
    return {} if cursor == noted else {BEHIND_KEY: cursor}


def may_append_rows_again(run: PlannedRun) -> bool:
    """Check whether the shards of a run that has passed its checks need `stages.repeated_rows`."""
    return run.state.get(BEHIND_KEY, run.plugins.info.job.notes.get(BEHIND_KEY)) is not None


def is_refilled(info: JobInfo, highest: Any) -> bool:
    """Check whether a source with a counter has rows again, after the last run has found none."""
    cursor = info.job.cursor
    return highest is not None and cursor is not None and info.job.notes.get(EMPTY_KEY) == cursor


def may_be_restored(info: JobInfo, highest: Any) -> bool:
    """Check whether `jobs.restored_source` must look at the source, whose highest cursor value is `highest`."""
    has_moved = _has_newly_gone_back(info, highest) or find_start_of_rise(info, highest) is not None
    return has_moved or is_refilled(info, highest) or RESTORED_HINT in info.job.hints


def find_start_of_rise(info: JobInfo, highest: Any) -> Any:
    """Return the value below the cursor from which a counter has risen to `highest` since the last run; else None."""
    last = msgspec.convert(info.job.notes.get(STATE_KEY), Rewind | None)
    if last is None or not last.is_mended or last.cursor != info.job.cursor:
        return None
    return last.highest if is_counter(last.cursor) and is_below(last.highest, highest) else None


def _has_newly_gone_back(info: JobInfo, highest: Any) -> bool:
    """Check whether the source's highest cursor value is below that from which the last run has gone on."""
    cursor = info.job.cursor
    if ordering.to_sort_key(cursor) is None or not is_below(highest, cursor):
        return False
    last = msgspec.convert(info.job.notes.get(STATE_KEY), Rewind | None)
    return last is None or not last.is_mended or last.cursor != cursor or is_below(highest, last.highest)


def name_rewind(saved: SavedState, highest: Any, stream: str) -> str:
    """Return the id of the warning that the source's `highest` cursor value is below the cursor in `saved`.

    It is "" if a run from that state would give no such warning, or if the user has dismissed it.
    """
    last = msgspec.convert(saved.notes.get(STATE_KEY), Rewind | None)
    rewind = _find_rewind(saved.cursor, highest, last, stream)
    if rewind is None:
        return ""
    name = _name_warning(rewind, stream)
    return "" if name == rewind.dismissed else name


def check_rewind(info: JobInfo, highest: Any, report: Callable[[NoticeText], None]) -> dict[str, Any]:
    """Warn if the source's highest cursor value is below the task's cursor, as after a restore from a backup.

    Returns the entries to add to the source state; `{}` if nothing has changed.

    Args:
        info: The job's information, narrowed to the stream.
        highest: The highest cursor value in the source.
        report: Adds a notice to the run.

    """
    last = msgspec.convert(info.job.notes.get(STATE_KEY), Rewind | None)
    rewind = _find_rewind(info.job.cursor, highest, last, info.stream_name)
    if rewind is not None:
        rewind = replace(rewind, is_mended=info.source_class.deduplicates_overlap)
        name = _name_warning(rewind, info.stream_name)
        if {ALL_REWINDS, name} & {rewind.dismissed, *list_dismissed(info)}:
            rewind = replace(rewind, dismissed=name)
        elif rewind.has_missed or not rewind.is_mended or info.writes_to_buffer:
            report(_format_warning(info, rewind, name))
    return {} if rewind == last else {STATE_KEY: msgspec.to_builtins(rewind)}


def check_gaps(
    info: JobInfo, new_gaps: Sequence[str], report: Callable[[NoticeText], None], remedy: str = ""
) -> dict[str, Any]:
    """Warn of new and earlier gaps, and return the entries to add to the source state; `{}` if nothing has changed.

    A gap is the text of a warning about data that the task has missed. It is repeated in each run until the user
    dismisses it. The `remedy` is not stored, because a task that takes over a copy words it differently.
    """
    last = info.job.notes.get(GAPS_KEY) or []
    gaps = []
    for gap in list(dict.fromkeys([*last, *new_gaps]))[-MAX_GAPS:]:
        warning = "" if ALL_REWINDS in list_dismissed(info) else format_gap(info, gap, remedy)
        if warning:
            gaps.append(gap)
            report(as_warning(warning))
        elif gap not in last:  # nobody has seen it yet
            report(as_warning(gap + remedy))
    return {} if gaps == last else {GAPS_KEY: gaps}


def format_gap(info: JobInfo, gap: str, remedy: str = "") -> str:
    """Return the warning about missed data (`gap`), with the id that dismisses it; "" if the user has done that.

    The id does not depend on the `remedy`, so it stays when a `collect copy` becomes a task.
    """
    name = build_dismissal_id(gap)
    warning = f"{gap}{remedy}; to dismiss this, {SetOption('expect.dismiss', name)}"
    return "" if name in list_dismissed(info) else warning


def _find_rewind(cursor: Any, highest: Any, last: Rewind | None, stream: str) -> Rewind | None:
    """Return a `Rewind` if `highest` is below the cursor, or if rows were missed that way before; otherwise None.

    `last` is what the previous run has found.
    """
    if last is not None and last.has_missed and last.dismissed != _name_warning(last, stream):
        return last  # the missed rows stay missing, whatever the source does now
    if ordering.to_sort_key(cursor) is None or not is_below(highest, cursor):
        return None
    if last is None or last.cursor != cursor:
        return Rewind(cursor, highest)
    has_missed = last.has_missed or (is_below(last.highest, highest) and not last.is_mended)
    return replace(last, highest=highest, has_missed=has_missed)


def _name_warning(rewind: Rewind, stream: str) -> str:
    return build_dismissal_id([stream, rewind.cursor, rewind.has_missed])


def _format_warning(info: JobInfo, rewind: Rewind, name: str) -> NoticeText:
    place = f" in {info.stream_name}" if info.stream_name else ""
    finding = "its highest value is below the cursor, so it was restored, or its newest row was deleted"
    if rewind.has_missed:
        finding = "it has got new rows below the cursor, which the copy may lack"
    summary = f"the source went back{place}: {finding}; to dismiss this, {SetOption('expect.dismiss', name)}"
    rerun = info.suggest_reload()
    text = f"{summary}; to copy all rows again, {rerun}"
    return Notice(REWIND, table=info.stream_name, summary=summary, remedy=rerun.name).attach(text)
