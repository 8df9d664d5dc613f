"""Remembers where the rows of an upsert have come from, and decides whether `on_delete` may remove them.

A key that the source lacks proves a delete only if the row came from this very source, and the source has not lost it
in a restore. Whatever calls that into question is a *doubt*. While a table has one, `on_delete` removes nothing.

A doubt outlasts its cause: a restored source soon passes the cursor again, and the copy is then the only place that has
the lost rows. It ends when the user dismisses it, when a full refresh is published, or when no row is at stake.

The record is part of the identity in the sink, not of a bookmark, because a command with a cursor and its twin
without one have different bookmarks and must share it. Doubts count only once the job has had a cursor.
"""

import hashlib
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import Comparable, Sink, SinkHistory, Verifiable
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import Doubt, Provenance
from node.execution.pipeline.bookmarks import get_draft, hash_parts
from node.execution.pipeline.highest_value import find_highest_value
from node.spec.connections import CONNECTION_KEYS
from node.spec.effective import deletes_rows, drop_operational_options
from node.spec.kept_history import HISTORY_ID
from node.spec.streams import has_placeholder
from node.spec.write_modes import hash_filter
from plugins.catalog.capabilities import DeletesByKey, require_capability

ALL_REWINDS = "rewind"
"""The prefix of the id of each dismissible warning. Alone, it dismisses all warnings that the source went back."""
DELETED_KEY_DAYS = 35
"""How long `Provenance.deleted_keys` remembers a key."""


def needs_provenance(info: JobInfo, index: int) -> bool:
    """Check whether the job keeps a `Provenance`: it upserts, is not at a site, and its source reports no deletes."""
    if info.spec.sink[index].get("mode") != "upsert" or info.job.site:
        return False
    return not (info.source_class.captures_changes or info.source_class.compares_runs)


def sweeps_by_keys(info: JobInfo, index: int) -> bool:
    """Check whether the run has a cursor and `on_delete`, and so can find deletes only by listing keys."""
    is_incremental = info.job.mode == "incremental" and not info.job.replay
    return is_incremental and deletes_rows(info.spec.sink[index]) and needs_provenance(info, index)


def can_read_copy(info: JobInfo, index: int) -> bool:
    """Check whether the sink is one `Comparable` table, and runs within the job."""
    table = info.spec.sink[index]
    if info.writes_to_buffer or info.is_sink_remote(index) or has_placeholder(table):
        return False
    return issubclass(info.registry.get_sink(str(table["plugin"])), Comparable)


def find_readable_sink(info: JobInfo) -> int | None:
    """Return the index of the first sink for which `can_read_copy` holds, if there is one."""
    return next((index for index in range(len(info.spec.sink)) if can_read_copy(info, index)), None)


def can_delete_by_key(info: JobInfo, index: int) -> bool:
    """Check whether the sink is one table that runs within the job, can be read back, and can delete rows by key."""
    plugin = str(info.spec.sink[index]["plugin"])
    return can_read_copy(info, index) and issubclass(info.registry.get_sink(plugin), DeletesByKey)


def count_days(plugins: JobPlugins) -> int:
    """Count the days since the Unix epoch. The result is today's key in `Provenance.deleted_keys`."""
    return int(plugins.process_host.clock() // 86_400)


def will_track_keys(before: Provenance, info: JobInfo, index: int) -> bool:
    """Check whether the sink records the job's keys from this run on: the job has had a cursor and `on_delete`."""
    has_cursor = before.has_cursor or info.job.mode == "incremental"
    return has_cursor and (before.has_deleted or deletes_rows(info.spec.sink[index]))


async def start_tracking_keys(plugins: JobPlugins, index: int, sink: Verifiable) -> None:
    """Let the sink record which rows are the job's, once it has had both a cursor and `on_delete`."""
    provenance = plugins.provenances.get(index)
    if provenance and provenance.tracks_keys and can_delete_by_key(plugins.info, index):
        copy = plugins.info.build_copy_context(index)
        await require_capability(sink, DeletesByKey).track_keys(copy, has_untracked_rows=provenance.has_untracked_rows)


async def compare_highest_values(plugins: JobPlugins, index: int, sink: Sink) -> None:
    """Note in `SourceFindings` if the source's highest cursor value is below the sink's, as after a restore.

    This applies only to an incremental run with `on_delete` that has no stored cursor to compare, such as a reload. If
    a transform changes the cursor field, it notes that the two cannot be compared.
    """
    info = plugins.info
    findings = plugins.source_findings
    if not (sweeps_by_keys(info, index) and info.job.cursor is None and findings.highest is not None):
        return

    findings.lacks_cursor = not info.trace_cursor_field()
    stored = await find_highest_value(plugins, index, sink)
    if ordering.to_sort_key(stored) is not None and is_below(findings.highest, stored):
        findings.rewind = build_dismissal_id([info.stream_name, stored])


async def clear_settled_rewind(plugins: JobPlugins, index: int, sink: Sink, before: Provenance | None) -> None:
    """Clear the finding that the source went back in time, if rows that were deleted from both ends explain it.

    That is so if an earlier run had `on_delete`, and the task's only sink has no higher cursor value than the source. A
    run that compares keys keeps the finding.
    """
    info = plugins.info
    findings = plugins.source_findings
    # A run that compares keys sees for itself that no row is at stake. Several sinks share the findings.
    follows_sweep = before and before.has_deleted and not sweeps_by_keys(info, index) and len(info.spec.sink) == 1
    if follows_sweep and findings.rewind and findings.highest is not None:
        stored = await find_highest_value(plugins, index, sink)
        if ordering.to_sort_key(stored) is not None and not is_below(findings.highest, stored):
            findings.rewind = ""


def advance_provenance(before: Provenance, plugins: JobPlugins, index: int, history: SinkHistory) -> Provenance:
    """Return the provenance `before`, updated with the source, the new doubts and the dismissals of the job's run.

    It stores nothing, and each job of a run may call it again on the result.
    """
    info = plugins.info
    findings = plugins.source_findings
    job = info.job
    source = _describe_source(info)
    before = _apply_refresh(before, history)
    doubts = dict(before.doubts)

    has_other_rows = any(before.source.get(part, digest) != digest for part, digest in source.items())
    if has_other_rows or _is_other_server(before.server, findings.server):
        doubts["other-source"] = build_dismissal_id(job.load_ms or job.sink_run)
    if findings.rewind:
        doubts["went-back"] = findings.rewind
    if findings.lacks_cursor:
        doubts["no-cursor"] = build_dismissal_id("no-cursor")
    if _hides_added_rows(before, info, index, history):
        doubts.setdefault("uncounted", build_dismissal_id(history.run))

    dismissed = list_dismissed(info)
    if ALL_REWINDS in dismissed:
        doubts.pop("went-back", None)
        doubts.pop("no-cursor", None)

    first_day = count_days(plugins) - DELETED_KEY_DAYS
    deletes = deletes_rows(info.spec.sink[index])
    return Provenance(
        name="" if job.run_policy.tracks_edits else str(info.spec.name),
        generation=history.generation if history.run else job.generation,
        source=source,
        server=findings.server or before.server,
        has_cursor=before.has_cursor or job.mode == "incremental",
        has_untracked_rows=before.has_untracked_rows or not (deletes or will_track_keys(before, info, index)),
        has_deleted=before.has_deleted or deletes,
        first_sweep=before.first_sweep or (job.sink_run if sweeps_by_keys(info, index) else ""),
        doubts={doubt: name for doubt, name in doubts.items() if name not in dismissed},
        hold=before.hold,
        deleted_keys={day: digests for day, digests in before.deleted_keys.items() if day >= first_day},
    )


def _apply_refresh(before: Provenance, history: SinkHistory) -> Provenance:
    """Forget what concerns the earlier rows, if a full refresh has replaced them."""
    was_refreshed = history.generation > before.generation
    return replace(before, doubts={}, hold=None, deleted_keys={}) if was_refreshed else before


def _hides_added_rows(before: Provenance, info: JobInfo, index: int, history: SinkHistory) -> bool:
    """Check whether this run erases the only evidence that somebody has inserted rows by hand.

    If the sink does not record the job's keys, only a row count above that of the last run shows such rows. A later
    full run overwrites that count, and may not have compared it.
    """
    is_later_full_run = info.job.mode == "full" and history.run not in ("", info.job.sink_run)
    return is_later_full_run and before.has_untracked_rows and not will_track_keys(before, info, index)


def infer_provenance(
    info: JobInfo, index: int, history: SinkHistory, *, had_cursor: bool, is_same_source: bool
) -> Provenance:
    """Build a provenance for published rows that have none.

    It has a doubt if they came from another source, or if runs with a cursor have kept rows that `on_delete` would now
    remove.
    """
    provenance = Provenance(generation=history.generation, has_cursor=had_cursor)
    if not is_same_source:
        return replace(provenance, doubts={"other-source": build_dismissal_id("other-source")})
    if had_cursor and deletes_rows(info.spec.sink[index]):
        return replace(provenance, doubts={"history": HISTORY_ID})
    return provenance


def suspect_added_rows(before: Provenance, history: SinkHistory, doubt: Doubt) -> Provenance:
    """Return the provenance with `doubt`, which says that rows may have been inserted by hand.

    A full refresh that was just published is applied first, so that it does not clear the new doubt.
    """
    before = _apply_refresh(before, history)
    doubts = before.doubts | {doubt: build_dismissal_id(history.run)}
    return replace(before, generation=history.generation, doubts=doubts)


def _describe_source(info: JobInfo) -> dict[str, str]:
    """Return the digests for `Provenance.source`, by which a later run notices that it reads other rows.

    For a task they cover the source's options. For a command they cover its rows, filter and transforms, because a
    command with other transforms may be another job.
    """
    spec = info.undated.spec
    if info.job.run_policy.tracks_edits:
        options = drop_operational_options(info.source_class, spec.source)
        ignored = {"url", *CONNECTION_KEYS, *info.source_class.stream_filters}
        return {"table": hash_parts({name: value for name, value in options.items() if name not in ignored})}

    find = info.registry.get_transform
    steps = [drop_operational_options(find(step["plugin"]), step) for step in spec.transform]
    source = {"steps": hash_parts(steps, hash_filter(spec))}
    if draft := get_draft(info.job):
        source["rows"] = draft.rows
    return source


def _is_other_server(before: tuple[str, ...], now: tuple[str, ...]) -> bool:
    if not (before and now):
        return False
    (old_id, old_address, old_instance), (new_id, new_address, new_instance) = before, now
    # A clone has the id of its original. Only the running server itself proves that a new address leads to it, or
    # that a collection with a new id was merely recreated.
    if new_instance and new_instance == old_instance:
        return False
    has_other_id = bool(old_id and new_id) and old_id != new_id
    return has_other_id or old_address != new_address


def is_below(value: Any, limit: Any) -> bool:
    reaches_limit = ordering.build_cursor_filter(limit, inclusive=True)
    return ordering.to_sort_key(value) is not None and not reaches_limit(ordering.unwrap_cursor(value))


def build_dismissal_id(subject: object) -> str:
    return f"{ALL_REWINDS}-{hashlib.blake2b(msgspec.json.encode(subject), digest_size=3).hexdigest()}"


def list_dismissed(info: JobInfo) -> list[str]:
    return info.spec.expect.dismissed
