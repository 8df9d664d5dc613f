"""Checks that a sink and the mesh agree about the past of a task, and then marks the sink as the task's own.

The mesh keeps a task's cursor and the sink keeps its records, so either can go back in time without the other. Every
run therefore calls `verify_sink` twice: before it stores anything, and again before it is published. `sink_inputs`
gathers the inputs, `decide_start` judges them, and `sink_conflicts` words a refusal.

Because every run checks before it publishes, it is enough to compare the last published run. The cost does not grow
with the number of runs.

Before publishing, `require_shards` also compares the position of each finished shard with the one that it reported.
"""

from collections.abc import Mapping

import msgspec

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node._plugin.copies import CopyContext
from collect_node._plugin.data import SinkContent
from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.outcomes import STALE_ROWS
from collect_node.plugin import Comparable, Permanent, Retryable, Sink, SinkHistory, Verifiable, WritesFiles
from node.core.protocol.jobs import Job, JobCounts, JobKind, TaskPast, hash_position
from node.core.starts.answers import StartAction, TableStart
from node.core.starts.decide import decide_start
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import Provenance
from node.execution.pipeline.bookmarks import get_draft
from node.execution.pipeline.lost_rows import Reread, require_rewound
from node.execution.pipeline.mask_keys import (
    bind_run_keys,
    bind_table_keys,
    has_mask_keys,
    list_bindings,
    recover_bindings,
    warn_of_earlier_keys,
)
from node.execution.pipeline.other_writers import (
    accepts_mask_keys,
    find_obstacle,
    is_restart_in_shared_table,
    list_other_writers,
    may_take_over,
    require_same_mask_keys,
    settle_former_writers,
)
from node.execution.pipeline.provenance import (
    advance_provenance,
    can_read_copy,
    clear_settled_rewind,
    compare_highest_values,
    infer_provenance,
    needs_provenance,
    start_tracking_keys,
    suspect_added_rows,
)
from node.execution.pipeline.sink_conflicts import build_sink_conflict, explain_lost_commits
from node.execution.pipeline.sink_inputs import (
    SinkFindings,
    SinkState,
    compare_with_sink,
    deduplicates_rows,
    find_pending_reread,
    gather_sink_inputs,
    has_later_run,
)
from node.execution.pipeline.task_identity import (
    TaskIdentity,
    build_identity,
    decode_identity,
    encode_identity,
    hash_transforms,
)
from plugins.catalog.capabilities import require_capability
from plugins.catalog.traits import get_traits


class ShardsLost(Retryable):
    """The sink no longer has everything that these finished shards committed. They must run again."""

    code = "sink-lost"

    def __init__(self, shards: list[str]) -> None:
        super().__init__(
            f"it has lost rows that {len(shards):,} finished shards of this run committed, such as shard "
            f"{shards[0]}; they are collected again"
        )
        self.shards = shards


async def verify_sink(
    plugins: JobPlugins, index: int, sink: Verifiable, *, task: str = "", may_rewind: bool = False
) -> None:
    """Check the sink against the task's past, and store the task's identity there. Raises SinkConflict.

    Args:
        plugins: The plugins of the job.
        index: The position of the sink in the task's spec.
        sink: The open sink.
        task: The id under which the sink knows the task. By default, the id of the job's task.
        may_rewind: Whether the run is about to begin, and the caller handles `RewindNeeded`.

    """
    info = plugins.info
    job = info.job
    past = info.job.past
    task = task or info.job.key.task
    # Only a job that plans or publishes has `past`. A job for one shard of a larger run relies on their checks.
    if past is None:
        return

    findings, start = await _settle_start(plugins, index, sink, task, may_rewind=may_rewind)
    state = findings.state
    reread = await _choose_reread(job, findings, start)

    if await is_restart_in_shared_table(plugins, index, sink, task, state.history):
        await settle_former_writers(plugins, index, sink, task)
    if has_mask_keys(info):
        await require_same_mask_keys(plugins, index, sink, task, state.history)
        await _bind_mask_keys(plugins, index, sink, state, past)
    # `on_delete` must know whether the source was restored from a backup, and is now behind the published rows.
    if state.history.run and isinstance(sink, Sink):
        await compare_highest_values(plugins, index, sink)
        await clear_settled_rewind(plugins, index, sink, state.identity.provenance if state.identity else None)
    _trace_provenance(plugins, index, state)

    identity = msgspec.structs.replace(build_identity(plugins, index, past), reread=reread)
    # Except in an upsert, the earlier rows stay as they are until the run is published. So their fingerprint stays too:
    # if the run fails, the next copy can still notice that somebody has edited them.
    if state.identity and info.spec.sink[index].get("mode") != "upsert":
        known = state.identity
        identity = msgspec.structs.replace(identity, fingerprint=known.fingerprint, fingerprinted=known.fingerprinted)
    # A full run always `replaces`, so only in an incremental run does that flag mean a refresh.
    is_refresh = job.replaces and job.mode == "incremental"
    if is_refresh and await _has_stale_rows(info, index, sink, state):
        identity = msgspec.structs.replace(identity, has_stale_rows=True)
        plugins.stale_sinks.add(index)
    # A command is starting over. If that fails, its next call returns to the identity of the published rows.
    if job.run_policy.keeps_state_in_sink and state.history.run and state.history.generation < job.generation:
        identity = msgspec.structs.replace(identity, before_refresh=await _recall_published_identity(sink, task, state))

    if identity != state.identity:  # the second check of a run usually finds it stored, and does not alert again
        await sink.write_identity(task, encode_identity(identity))
        await _alert_of_other_rows(plugins, index, past, state, identity)
    await start_tracking_keys(plugins, index, sink)
    if may_rewind:  # if the table has lost its newest rows, the caller plans the run again from an earlier cursor
        require_rewound(job, index, reread)
    # Rows are missing, and the review has told the user and let the run go on. The sink notes its lower count now,
    # because not every sink counts again when it publishes, and the next run would report the same loss. A check with
    # `may_rewind` leaves that to the one before the publish. Until then, a run that fails or is planned again still
    # finds the loss.
    elif findings.review and state.missing:
        await sink.verify_published(task, accept=True)


async def _settle_start(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, *, may_rewind: bool
) -> tuple[SinkFindings, TableStart]:
    """Gather the findings about a sink, and return them with the answer of `decide_start`.

    If the answer is to take the sink over from deleted tasks, do that and ask again. Raises SinkConflict if the run
    must not write to the sink.
    """
    findings = await gather_sink_inputs(plugins, index, sink, task, may_rewind=may_rewind, has_taken_over=False)
    start = decide_start(findings.inputs)
    if start.action is StartAction.TAKE_OVER:
        await sink.take_over(task)
        findings = await gather_sink_inputs(plugins, index, sink, task, may_rewind=may_rewind, has_taken_over=True)
        start = decide_start(findings.inputs)

    if start.action is StartAction.REFUSE:
        raise build_sink_conflict(plugins.info, index, findings, start)
    return findings, start


async def _choose_reread(job: Job, findings: SinkFindings, start: TableStart) -> Reread | None:
    """Return the rows below the cursor that this run or a later one must read again."""
    if findings.review:
        return await findings.review.carry_out(start)

    # This run has not looked at the rows, so it leaves them to one that does.
    pending = find_pending_reread(job, findings.state.history, findings.state.identity)
    if pending is None or findings.inputs.run.accepts_sink:
        return None
    return msgspec.structs.replace(pending, run="")


def _trace_provenance(plugins: JobPlugins, index: int, sink: SinkState) -> Provenance | None:
    """Update the record of where an upsert's rows came from, by which `on_delete` decides whether it may remove them.

    The result is also kept in `plugins.provenances` for `build_identity`. Returns None if the job needs no record.
    """
    info = plugins.info
    history = sink.history
    identity = sink.identity
    before = identity.provenance if identity else None
    # A task can get a cursor only by an edit, which is checked for losses. A command can have one in any call. A task
    # that has had one keeps its record (`before`) up to date.
    may_have_cursor = before or not info.job.run_policy.tracks_edits or info.spec.mode == "incremental"
    if not (may_have_cursor and needs_provenance(info, index)):
        return None

    # The table has published rows but no record, as when a task without a cursor wrote them. The
    # transforms, and the bookmarks of a command, show whether they came from the same source.
    if before is None and identity and history.run:
        draft = get_draft(info.job)
        copied = {bookmark.rows for bookmark in decode_bookmarks(history.bookmarks).values()}
        # A task has no `draft`, and the bookmark of an append has "" for its `rows`.
        is_same = identity.transforms == hash_transforms(info.spec) and (not draft or copied <= {"", draft.rows})
        before = infer_provenance(info, index, history, had_cursor=bool(identity.run), is_same_source=is_same)

    if before and sink.doubt:  # somebody may have inserted rows by hand
        before = suspect_added_rows(before, history, sink.doubt)

    plugins.provenances[index] = advance_provenance(before or Provenance(), plugins, index, history)
    return plugins.provenances[index]


async def _recall_published_identity(sink: Verifiable, task: str, state: SinkState) -> str | None:
    """Return the encoded identity to restore if this refresh fails; see `TaskIdentity.before_refresh`."""
    known = state.identity
    if known is None:
        return None
    if known.generation > state.history.generation:  # an earlier attempt has stored it
        return known.before_refresh

    # Some sinks show the rows of a refresh at once. In an emptied table, those must not bring the old cursor back.
    if known.run and not (await sink.read_content(task)).has_records:
        return ""
    return encode_identity(msgspec.structs.replace(known, before_refresh=None))


async def _alert_of_other_rows(
    plugins: JobPlugins, index: int, past: TaskPast, state: SinkState, identity: TaskIdentity
) -> None:
    """Raise alerts if the sink has rows of other jobs or runs that may be deleted or stored twice."""
    info = plugins.info
    job = info.job
    history = state.history
    # A mirror applies the deletes of a log by key. Either the other job is one, or this job is.
    is_mirror = info.follows_log and not identity.keeps_rows
    if _joins_mirror(history) or (history.others and is_mirror):
        await plugins.notices.raise_alert(
            "a mirror shares this table with another job. A delete in the mirror's source removes the row with that "
            "key, whoever wrote it last; if their keys can be equal, give each job its own table"
        )

    # This run appends from its cursor, and is not the one that the sink has published last.
    repeats = job.mode != "full" and not deduplicates_rows(info, index) and history.run != job.sink_run
    # The user may have turned a command into a task. Under another name, the task does not find the command's cursor.
    if repeats and not job.run_policy.keeps_state_in_sink and _has_incremental_command(history):
        await plugins.notices.raise_alert(
            "the sink has rows from an incremental `collect copy` with another name or region, whose cursor this task "
            "does not continue; if both read the same source, these rows are stored twice"
        )
    # A run has failed after this sink had published it, or the user has accepted a run that the mesh does not know.
    if repeats and has_later_run(job, past, history):
        await plugins.notices.raise_alert(
            f"sink {info.spec.sink[index]['plugin']} has the rows of run {history.run}, which did not move the "
            f"task's cursor; run {job.key.run} may store them a second time"
        )


def _joins_mirror(history: SinkHistory) -> bool:
    """Check whether another task applies the deletes of a log to the table."""
    others = filter(None, map(decode_identity, history.others.values()))
    return any(other.is_exclusive and other.run and not other.keeps_rows for other in others)


def _has_incremental_command(history: SinkHistory) -> bool:
    """Check whether an incremental `collect copy` is among the other writers of the sink."""
    others = map(decode_identity, history.others.values())
    return any(other and other.is_command and other.run for other in others)


def keeps_rows_in_refresh(info: JobInfo, index: int) -> bool:
    """Check whether a sink stores one row for each key but cannot delete any, as with the hashes of Redis."""
    table = info.spec.sink[index]
    traits = info.get_sink_traits(index)
    if get_traits(table).has_hashes:
        return bool(table.get("hash"))
    return table.get("mode") == "upsert" and not (traits.removes_rows or traits.stages_runs or traits.is_log)


def describe_stale_rows(info: JobInfo, index: int) -> NoticeText:
    refresh = info.suggest_rerun().narrow(info.stream_name, at_site=bool(info.job.site))
    if keeps_rows_in_refresh(info, index):
        return STALE_ROWS.attach(
            f"the {info.name_sink_step(index)} cannot delete, so this refresh keeps any rows that the source no "
            "longer has. Only a refresh reports them",
            ("to remove them, delete the copy there, and ", refresh),
        )
    return STALE_ROWS.attach(
        "the sink has rows of a run that never finished, and this refresh may keep those that the source no longer "
        "has. Later runs do not report them again",
        ("to remove them, ", refresh, " once more"),
    )


async def report_stale_rows(plugins: JobPlugins, index: int, sink: Sink, counts: JobCounts) -> None:
    """After a refresh is published, report a gap if it has left earlier rows in place. This may shut the sink down.

    There is none if a count shows that the copy has only the rows of this run.
    """
    if index not in plugins.stale_sinks:
        return
    stored = await count_published_rows(plugins, index, sink)
    if stored is None or stored != counts.written:
        plugins.notices.report(describe_stale_rows(plugins.info, index))


async def count_published_rows(plugins: JobPlugins, index: int, sink: Sink) -> int | None:
    """Count the rows of a copy, to compare them with those that the run has written. This shuts the sink down.

    Returns None if the sink cannot be counted, or if the source may have delivered several versions of a row.
    """
    info = plugins.info
    if info.source_class.repeats_keys or not (isinstance(sink, Comparable) and can_read_copy(info, index)):
        return None
    await sink.shutdown()  # the pool may have no second connection
    try:
        return await sink.count_copy(info.build_copy_context(index))
    except Permanent:  # the run is published, and a user who may only write must not fail it
        return None


async def _has_stale_rows(info: JobInfo, index: int, sink: Verifiable, state: SinkState) -> bool:
    """Check whether this refresh writes among earlier rows that it will not remove.

    A refresh replaces only a published result, but the rows of an upsert are visible before they are published. And
    some sinks remove nothing at all.
    """
    job = info.job
    known = state.identity
    if known is None or info.captures_changes or not info.replayable:
        return False
    if (known.generation, known.run) == (job.generation, job.sink_run):  # an earlier job of this run has looked
        return known.has_stale_rows

    follows_unpublished_run = deduplicates_rows(info, index) and not state.history.run
    if not (follows_unpublished_run or keeps_rows_in_refresh(info, index)):
        return False
    return (await sink.read_content(job.key.task)).has_records


async def _bind_mask_keys(plugins: JobPlugins, index: int, sink: Verifiable, state: SinkState, past: TaskPast) -> None:
    """Adopt the mask keys that the sink has recorded, and record the job's own where there are none yet.

    The identity must have them before the first row is written.
    """
    info = plugins.info
    if identity := state.identity:
        recover_bindings(plugins, identity.mask_keys, state.history, is_own=identity.created_ms in past.created_ms)
        if info.captures_changes and info.get_sink_traits(index).has(WritesFiles):
            warn_of_earlier_keys(plugins, identity.mask_keys)
    bind_table_keys(plugins)
    if info.job.key.kind == JobKind.SOLO and index == 0 and not info.follows_log:  # no sink is ahead of the first
        positions = await sink.verify_shards(info.build_sink_context(index), ("0",), discard=False)
        if positions.get("0") is None:
            bind_run_keys(plugins)


async def read_hashed_history(plugins: JobPlugins, index: int) -> SinkHistory:
    """Read the history of a sink, whose published run tells which mask keys its rows were hashed with.

    The result is empty if the job hashes nothing, follows a log or runs at a site.
    """
    info = plugins.info
    if not has_mask_keys(info) or info.follows_log or info.job.site:
        return SinkHistory()
    return await read_sink_history(plugins, index)


async def read_sink_history(plugins: JobPlugins, index: int) -> SinkHistory:
    """Read the history through another instance of the sink. It is empty if the sink has none, or is out of reach."""
    info = plugins.info
    if info.writes_to_buffer or not info.get_sink_traits(index).has(Verifiable):
        return SinkHistory()
    async with plugins.open_sink(index) as sink:
        return await require_capability(sink, Verifiable).read_history(info.job.key.task)


def needs_fingerprint(info: JobInfo, index: int) -> bool:
    """Check whether the run stores a fingerprint of its rows, so that the next copy notices the changes of others.

    Only a full `collect copy` that replaces its rows by default does. A copy that keeps rows always asks the user
    before it starts over, and one with the write mode "replace" never asks. A copy with `[[steps]]` stores none either,
    because they may change the rows, and nor does a target.
    """
    is_replaced = (
        info.job.run_policy.inspects_sinks_first and info.spec.mode == "full" and not info.keeps_deleted_rows(index)
    )
    if not is_replaced or info.spec.sink[index].get("mode") == "replace":
        return False
    return info.job.past is not None and not (info.spec.steps or info.job.target)


async def store_fingerprint(plugins: JobPlugins, index: int, sink: Sink) -> None:
    """After a publish, store a fingerprint of the rows in the sink, so that the next copy notices edits by others."""
    info = plugins.info
    if isinstance(sink, Verifiable) and (fingerprint := await read_fingerprint(info, plugins.notices, sink, "")):
        await sink.write_identity(info.job.key.task, encode_published_identity(plugins, index, fingerprint))


def encode_published_identity(plugins: JobPlugins, index: int, fingerprint: str) -> str:
    """Return the identity that a sink has after the job's run is published. `fingerprint` may be ""."""
    job = plugins.info.job
    assert job.past is not None
    published = (job.generation, job.sink_run) if fingerprint else None
    identity = build_identity(plugins, index, job.past)
    return encode_identity(msgspec.structs.replace(identity, fingerprint=fingerprint, fingerprinted=published))


def accepts_history(plugins: JobPlugins, history: SinkHistory, has_lost_rows: bool) -> bool:  # noqa: FBT001 -- a callback
    """Check whether a small run may skip `verify_sink`, because that would do nothing but store the identity.

    A sink calls this before it stores and publishes a whole run in one commit; see `node.execution.jobs.small_runs`.
    It has no trace of that run yet. False is no error: the run then takes the usual steps, including `verify_sink`.
    A small run has only one sink, whose index is 0. With `has_lost_rows`, it has fewer rows than its last run left.
    """
    info = plugins.info
    job = info.job
    assert job.past is not None

    # The mesh may never learn that a plan has refreshed a stream. The next run would then take the table for empty, and
    # leave the rows there that its transforms drop by now.
    is_refresh = job.mode != "full" and job.replaces and history.run
    if is_refresh and info.stream_name and info.spec.transform:
        return False
    # Other tasks write the table, and that may call for a takeover, a refusal or an alert.
    writers = list_other_writers(history.others)
    if writers and (may_take_over(info) or find_obstacle(info, 0, writers) or _joins_mirror(history)):
        return False
    if not accepts_mask_keys(plugins, 0, history):
        return False

    if not plugins.get_time_zones().accepts_history(history):  # the rows were read with other zones than the table has
        return False

    identity = decode_identity(history.identity)
    continues_rows = job.mode != "full" and history.generation == job.generation  # its cursor skips the sink's rows
    if continues_rows:
        # Rows were deleted from the table, or it has a run that did not move the cursor. The user may have to be told.
        is_loss = has_lost_rows and not info.spec.expect.consumed
        if is_loss or has_later_run(job, job.past, history):
            return False
        # The last run has not recorded its newest rows, so finding a restore may need a query of the table.
        if identity and not identity.keeps_marks and info.choose_marked_field(0):
            return False
    if find_pending_reread(job, history, identity):  # an earlier run has found a gap that is still open
        return False

    # The sink may know of a mask key that the job does not, if a node died before it could report the key. The keys of
    # another generation do not bind this one.
    stored = identity.mask_keys if identity and identity.generation == job.generation else ()
    knows_keys = not stored or set(stored) <= set(list_bindings(plugins, info.stream_name))
    state = SinkState(history=history, identity=identity, has_leftovers=False, missing="", doubt=None)
    provenance = _trace_provenance(plugins, 0, state)
    if provenance and provenance.tracks_keys:  # the sink must be told to record the run's keys, for `on_delete`
        return False
    start = decide_start(compare_with_sink(info, 0, state, owners=None, rows=None))
    return knows_keys and start.action is StartAction.CONTINUE


async def recover_sink_bindings(plugins: JobPlugins) -> None:
    """Read from the sink which mask keys its rows were hashed with, so that the run notices a changed key.

    `verify_sink` normally does this. A small run masks its rows before its sink is checked, and so calls this first.
    It has only one sink, whose index is 0.
    """
    info = plugins.info
    past = info.job.past
    if past is None or not has_mask_keys(info):
        return
    # The sink is read only if the mesh may lack a binding. An earlier attempt at a run without a plan (`solo`) may have
    # died before it reported one. Or the table may keep rows from runs that the mesh does not know.
    if info.job.key.kind == JobKind.SOLO or (info.keeps_deleted_rows(0) and (past.accept_sink or not past.last_run)):
        history = await read_hashed_history(plugins, 0)
        if identity := decode_identity(history.identity):
            is_own = identity.created_ms in past.created_ms
            # The bindings of another task count if the user has accepted the sink, or if `collect copy` continues its
            # rows.
            if is_own or past.accept_sink or info.job.bookmarks:
                recover_bindings(plugins, identity.mask_keys, history, is_own=is_own)


async def has_added_rows(sink: Sink, task: str, copied_rows: int | None) -> bool:
    """Check whether a full copy has more rows than the `copied_rows` of its last run. False if either is unknown.

    It counts them anew, because `read_content` may stop counting early.
    """
    if copied_rows is None or not isinstance(sink, Comparable):
        return False
    return (await sink.count_copy(CopyContext(task=task)) or 0) > copied_rows


async def is_copy_edited(
    info: JobInfo, notices: JobNotices, sink: Sink, content: SinkContent, identity: TaskIdentity | None
) -> bool:
    """Check whether the rows differ from the fingerprint that `store_fingerprint` has stored. False without one."""
    stored = get_fingerprint(content, identity)
    return bool(stored) and await read_fingerprint(info, notices, sink, stored) not in ("", stored)


def get_fingerprint(content: SinkContent, identity: TaskIdentity | None) -> str:
    """Return the stored fingerprint of the rows that the sink has published last; "" if there is none."""
    published = (content.history.generation, content.history.run)
    return identity.fingerprint if identity and identity.fingerprinted == published and content.has_records else ""


async def read_fingerprint(info: JobInfo, notices: JobNotices, sink: Sink, previous: str) -> str:
    """Let the sink compute a fingerprint of the task's rows. `previous` is the stored one, or "".

    Returns "" if the sink is not `Comparable`. If its rows cannot be read, it warns and returns "" too.
    """
    if not isinstance(sink, Comparable):
        return ""
    try:
        return await sink.compute_fingerprint(info.job.key.task, previous)
    except Permanent as error:
        notices.report(
            as_warning(
                f"the copy cannot be read back, so changes that others make to it are replaced unnoticed: {error}"
            )
        )
        return ""


async def require_shards(
    info: JobInfo, notices: JobNotices, index: int, sink: Verifiable, reported: Mapping[str, int]
) -> None:
    """Check that the sink has every finished shard at the position that the shard reported.

    `reported` maps each shard to the `hash_position` of that position. Nothing is raised if a newer run has been
    published. If the source cannot be read again, only the last sink is checked, and not with `--accept-sink`.

    Raises:
        ShardsLost: If shards must run again. What is left of them is discarded, and an alert is sent.
        SinkConflict: If records are lost that the source, such as a queue, cannot deliver again.

    """
    job = info.job
    past = info.job.past
    if past is None or not reported:
        return
    # With a queue, only the last sink is certain to be at the reported position: after a crash, an earlier one may be
    # ahead. And with `--accept-sink`, the user has chosen to go on without the records that are lost.
    if not info.replayable and (past.accept_sink or index < len(info.spec.sink) - 1):
        return

    # Commits are lost if, for example, the sink was restored during the run. What is left of such a shard is discarded,
    # so that it can run again from its start.
    positions = await sink.verify_shards(info.build_sink_context(index), list(reported), discard=info.replayable)
    positions = {shard: info.checkpoints.decrypt(stored) for shard, stored in positions.items()}
    lost = [shard for shard, digest in reported.items() if hash_position(positions.get(shard)) != digest]
    if not lost:
        return

    history = await sink.read_history(job.key.task)
    if (history.generation, history.run) > (job.generation, job.sink_run):
        return  # a newer run has cleaned up after this one; `publish` decides what that means
    if not info.replayable:
        raise explain_lost_commits(info)
    error = ShardsLost(lost)
    await notices.raise_alert(f"sink {info.spec.sink[index]['plugin']}: {error}")
    raise error
