"""Gathers the `SinkInputs` of one table, in the same way for commands, tasks and targets.

`gather_sink_inputs` reads the history, the identity, the bookmarks, the other writers and the newest rows of a sink,
and compares them with the past of the job. It decides nothing. Only a sink that is `Verifiable` can report these
inputs.
"""

from dataclasses import dataclass
from typing import Literal

import msgspec

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import LOST_ROWS
from collect_node._plugin.tables import choose_on_delete
from collect_node.plugin import Permanent, SinkHistory, Verifiable
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKind, TaskPast
from node.core.starts.inputs import BookmarkState, HistoryState, NewestRows, Owner, RunIntent, SinkInputs
from node.execution.host.change_rules import holds_mirror
from node.execution.host.job_info import JobInfo, decode_job_spec
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import Doubt, Provenance
from node.execution.pipeline.bookmarks import get_draft
from node.execution.pipeline.lost_rows import Reread, TableReview
from node.execution.pipeline.other_writers import OtherOwners, find_other_owners, may_take_over
from node.execution.pipeline.provenance import can_delete_by_key, needs_provenance, will_track_keys
from node.execution.pipeline.task_identity import IdentityAuthor, TaskIdentity, decode_identity, hash_transforms
from node.spec.effective import deletes_rows
from node.spec.streams import has_several_streams
from plugins.catalog.capabilities import TracksNewestRows, VerifiesFilledTables, require_capability
from plugins.shared.tables.row_marks import RowCheck
from state.facts import FIRST_RUN


@dataclass(frozen=True, kw_only=True)
class SinkState:
    """What a sink has reported.

    Attributes:
        has_leftovers: The sink has no identity, but has commits under the id of a first run that has not begun.
        missing: Describes published records that are gone; "" if there are none.
        doubt: Set if rows may have been inserted by hand, so that `on_delete` must not remove any.

    """

    history: SinkHistory
    identity: TaskIdentity | None
    has_leftovers: bool
    missing: str
    doubt: Doubt | None

    @property
    def newest_generation(self) -> int:
        return max(self.history.generation, self.identity.generation if self.identity else 0)


@dataclass(frozen=True, kw_only=True)
class SinkFindings:
    """The `inputs` for `decide_start`, and the details needed to explain its answer and to carry it out.

    Attributes:
        owners: Set if the table belongs to other tasks.
        review: Set if the sink has looked up its newest rows.

    """

    inputs: SinkInputs
    state: SinkState
    owners: OtherOwners | None
    review: TableReview | None


async def gather_sink_inputs(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, *, may_rewind: bool, has_taken_over: bool
) -> SinkFindings:
    """Read what `decide_start` must know about the sink `index`. The job must have a `past`.

    If missing rows are accepted, the sink notes its new count. The job adopts the time zones of the table.

    Args:
        task: The id under which the sink knows the job.
        may_rewind: The run is about to begin, and its caller can plan it again.
        has_taken_over: The job has just taken the place of the other writers, so they no longer count.

    Raises:
        Permanent: If the table would mix two time zones.

    """
    info = plugins.info
    job = info.job
    past = job.past
    assert past is not None
    history = await sink.read_history(task)
    identity = await _find_identity(job, past, sink, task, history)

    # Lost rows matter only to a run that adds to the published ones, because its cursor would skip them.
    continues = _continues_published_rows(job, past, history, identity)

    # Missing rows are no conflict if the user has accepted the sink, if another program removes them on purpose
    # (`consumed`), or if `collect copy` (which has `bookmarks`) continues no earlier run.
    accepts = past.accept_sink or info.spec.expect.consumed or bool(job.bookmarks and not past.last_run)
    check = await _check_newest_rows(info, index, sink, task, history) if continues and not accepts else None

    # This must come before the rows are accepted, which overwrites their recorded count.
    doubt = await _check_untracked_rows(info, index, sink, history, identity, check)
    missing = check.loss if check else ""
    if continues and check is None:  # the newest rows were not looked up, so use the sink's general check
        missing = await _find_missing_records(info, plugins.notices, sink, task, accept=accepts)

    has_leftovers = identity is None and await _has_leftovers(info, index, sink, past)
    state = SinkState(history=history, identity=identity, has_leftovers=has_leftovers, missing=missing, doubt=doubt)

    owners = None if has_taken_over else await find_other_owners(plugins, index, sink, task, history)
    review = None
    if owners is None:  # otherwise the run is refused, or takes the table over and gathers the inputs again
        await plugins.get_time_zones(index).adopt_history(history)  # the stored cursor values are in these zones
        if check:
            review = _begin_review(plugins, index, sink, state, check, may_rewind=may_rewind)

    rows = await review.describe_rows() if review else None
    compared = compare_with_sink(info, index, state, owners=owners, rows=rows)
    return SinkFindings(inputs=compared, state=state, owners=owners, review=review)


def compare_with_sink(
    info: JobInfo, index: int, state: SinkState, *, owners: OtherOwners | None, rows: NewestRows | None
) -> SinkInputs:
    """Compare the state of a sink with the job's past, and return the inputs for `decide_start`.

    It reads nothing, so a shared commit of small tables can call it with the state that it has read itself.
    """
    job = info.job
    past = job.past
    assert past is not None
    run = RunIntent(
        is_full=job.mode == "full",
        follows_run=bool(past.last_run),
        refreshes_table=bool(job.stream and job.stream.refreshes),
        accepts_sink=past.accept_sink,
        may_take_over=may_take_over(info),
        is_replayable=info.replayable,
        deduplicates=deduplicates_rows(info, index),
        is_consumed=info.spec.expect.consumed,
    )
    return SinkInputs(
        run=run,
        owner=_find_owner(info, past, state, owners),
        history=_compare_history(info, past, state),
        bookmark=_compare_bookmark(info, past, state),
        has_older_generation=bool(state.history.run) and state.history.generation < job.generation,
        lacks_rows=bool(state.missing),
        rows=rows,
    )


def deduplicates_rows(info: JobInfo, index: int) -> bool:
    """Check whether a repeated run stores nothing twice: the sink merges keys, or the source delivers rows once."""
    merges_keys = info.spec.sink[index].get("mode") == "upsert" and not info.get_sink_traits(index).is_log
    return merges_keys or not info.replayable


# ---- the owner


async def _find_identity(
    job: Job, past: TaskPast, sink: Verifiable, task: str, history: SinkHistory
) -> TaskIdentity | None:
    """Return the identity in the sink, unless it belongs to an earlier task that has left no rows."""
    identity = decode_identity(history.identity)
    is_unused = identity and _is_unused_identity(job, past, history, identity)
    if is_unused and not (await sink.read_content(task)).has_records:
        return None
    return identity


def _is_unused_identity(job: Job, past: TaskPast, history: SinkHistory, identity: TaskIdentity) -> bool:
    """Check whether an earlier task with this id has stored its identity, but has never published.

    A `collect copy` leaves that behind for a table that fails. The identity must also have a lower generation than the
    job. Otherwise the sink could take its commits for those of this task, or two tasks that begin at the same time
    could both go on.
    """
    is_earlier = identity.created_ms < past.created_ms[0] and identity.generation < job.generation
    return is_earlier and not history.run and not identity.belongs_to_task(past)


async def _has_leftovers(info: JobInfo, index: int, sink: Verifiable, past: TaskPast) -> bool:
    """Check whether an earlier task with the same name has left commits under the ids of this task's first run.

    The id of a named task derives from its name, so both tasks use the same ids.
    """
    job = info.job
    is_new = job.sink_run == FIRST_RUN and not (_has_job_begun(job) or past.later_runs)
    if not (info.spec.name and is_new):
        return False
    positions = await sink.verify_shards(info.build_sink_context(index), ("plan", "0"), discard=False)
    return any(position is not None for position in positions.values())


def _find_owner(
    info: JobInfo, past: TaskPast, state: SinkState, owners: OtherOwners | None
) -> Literal[Owner.THIS_JOB, Owner.NAMESAKE, Owner.OTHER_TASK, Owner.DELETED_TASK]:
    if owners:
        return Owner.DELETED_TASK if owners.are_deleted else Owner.OTHER_TASK
    return Owner.NAMESAKE if _is_foreign(info, past, state) else Owner.THIS_JOB


def _is_foreign(info: JobInfo, past: TaskPast, state: SinkState) -> bool:
    """Check whether the sink was written by another task with the same id.

    That can happen because ids derive from names. All first runs have the same id too, so without this check the sink
    would take that task's run for this one.
    """
    job = info.job
    identity = state.identity
    if identity is None:
        # A sink may have no identity. The id of a task without a name is random, so such a sink is its own.
        return info.spec.name is not None and (state.has_leftovers or _has_unknown_run(job, past, state))
    if not identity.belongs_to_task(past):
        return True

    # A task that takes over a change stream adopts its identity.
    return identity.author is IdentityAuthor.TASK and job.run_policy.keeps_state_in_sink


# ---- the history


def _compare_history(info: JobInfo, past: TaskPast, state: SinkState) -> HistoryState:
    job = info.job
    if state.newest_generation > job.generation:
        return HistoryState.LATER_VERSION
    if _has_unknown_run(job, past, state):
        has_missed_edit = state.identity and _has_missed_edit(job, info.spec, past, state.identity)
        return HistoryState.MISSED_EDIT if has_missed_edit else HistoryState.AHEAD
    if _lacks_last_run(job, past, state.history):
        return HistoryState.BEHIND if state.history.run else HistoryState.GONE
    return HistoryState.AGREES


def _has_unknown_run(job: Job, past: TaskPast, state: SinkState) -> bool:
    history = state.history
    identity = state.identity
    if not has_later_run(job, past, history) or history.run in past.later_runs:
        return False
    if history.run != job.sink_run:
        return True
    # An earlier attempt may have published this very run, and died before it could report that.
    if identity is None:
        return not _has_job_begun(job)
    return (identity.run, identity.after) != (job.sink_run, past.last_run)


def has_later_run(job: Job, past: TaskPast, history: SinkHistory) -> bool:
    """Check whether the sink has published a run after the last one that the task knows.

    The runs of a command with the same name and another source do not count.
    """
    is_later = history.generation == job.generation and history.run > past.last_run
    return is_later and not (get_draft(job) and _find_bookmarked_run(job, history) == past.last_run)


def _has_job_begun(job: Job) -> bool:
    return job.key.kind == JobKind.PUBLISH or job.resume is not None


def _has_missed_edit(job: Job, spec: TaskSpec, past: TaskPast, identity: TaskIdentity) -> bool:
    """Check whether the sink keeps rows of this stream that the task has written with other transforms.

    An edit of the transforms normally makes a stream start over. It does not if the mesh has no record of the run that
    copied the stream, so that this run takes itself for the first.
    """
    is_first = bool(job.stream and job.stream.name) and not (past.last_run or job.reload)
    has_own_rows = identity.keeps_rows and identity.created_ms in past.created_ms
    return is_first and has_own_rows and identity.transforms != hash_transforms(spec)


def _lacks_last_run(job: Job, past: TaskPast, history: SinkHistory) -> bool:
    expected = past.last_run_with_records
    return bool(expected) and (history.generation, history.run) < (job.generation, expected)


# ---- the bookmark


def _compare_bookmark(info: JobInfo, past: TaskPast, state: SinkState) -> BookmarkState:
    job = info.job
    if _continues_bookmark(job, past, state):
        return BookmarkState.CONTINUED
    if _find_bookmarked_run(job, state.history) not in ("", past.last_run, job.sink_run):
        return BookmarkState.MOVED
    return BookmarkState.NONE


def _continues_bookmark(job: Job, past: TaskPast, state: SinkState) -> bool:
    """Check whether the run continues from a bookmark that a command has left in the sink.

    It also counts if a command has found no bookmark, because the command has then decided how to start.
    """
    history = state.history
    if history.bookmarks and not (state.identity and state.identity.is_command):
        return False  # a task has taken them over
    if get_draft(job) is None:
        return any(bookmark.run == past.last_run for bookmark in decode_bookmarks(history.bookmarks).values())
    if job.mode == "full":
        return decode_job_spec(job.spec).mode == "incremental"
    return _find_bookmarked_run(job, history) in (past.last_run, job.sink_run)


def _find_bookmarked_run(job: Job, history: SinkHistory) -> str:
    draft = get_draft(job)
    bookmark = decode_bookmarks(history.bookmarks).get(draft.source) if draft else None
    return bookmark.run if bookmark and bookmark.generation == job.generation else ""


# ---- the rows


def _continues_published_rows(job: Job, past: TaskPast, history: SinkHistory, identity: TaskIdentity | None) -> bool:
    """Check whether the run adds to rows that the sink has published, and that are the task's own or are adopted."""
    if job.mode == "full" or not history.run or history.generation != job.generation:
        return False
    if identity is None or identity.belongs_to_task(past):
        return True
    return bool(past.accept_sink or history.bookmarks or job.bookmarks)


async def _check_newest_rows(
    info: JobInfo, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> RowCheck | None:
    """Let the sink count its rows and look up the newest ones of the last run, which shows a loss or a restore.

    Returns None if the sink does not record the newest rows of this kind of job.
    """
    if not (isinstance(sink, TracksNewestRows) and info.choose_marked_field(index)):
        return None
    check = await sink.check_rows(task, info.job.generation)
    return msgspec.structs.replace(check, is_shared=True) if _has_namesakes(history) else check


def _has_namesakes(history: SinkHistory) -> bool:
    """Check whether several commands with one name, and so one task id, fill the table. Twins count as one."""
    bookmarks = decode_bookmarks(history.bookmarks).values()
    sources = {(bookmark.rows or bookmark.source, bookmark.transforms) for bookmark in bookmarks}
    cursors = sum(bookmark.after is not None for bookmark in bookmarks)
    return len(sources) > 1 or cursors > 1


def _begin_review(
    plugins: JobPlugins, index: int, sink: Verifiable, state: SinkState, check: RowCheck, *, may_rewind: bool
) -> TableReview:
    job = plugins.info.job
    assert job.past is not None
    identity = state.identity
    begun_run = identity.run if identity else ""
    return TableReview(
        plugins=plugins,
        index=index,
        sink=require_capability(sink, TracksNewestRows),
        check=check,
        pending=find_pending_reread(job, state.history, identity),
        went_back=_lacks_last_run(job, job.past, state.history),
        has_begun=not may_rewind or bool(job.replay) or begun_run == job.sink_run,
        keeps_marks=bool(identity and identity.keeps_marks),
        has_deleted=bool(identity and identity.provenance and identity.provenance.has_deleted),
        is_settled=begun_run == state.history.run,
    )


def find_pending_reread(job: Job, history: SinkHistory, identity: TaskIdentity | None) -> Reread | None:
    reread = identity.reread if identity and history.generation == job.generation else None
    return reread if reread and reread.run != history.run else None


async def _find_missing_records(
    info: JobInfo, notices: JobNotices, sink: Verifiable, task: str, *, accept: bool
) -> str:
    """Describe the published records that the sink has lost; "" if there are none, or if `accept` accepts the loss.

    If a change stream mirrors several tables, a loss gives a gap and an alert, and the result is "", so that the
    other tables go on. A table that was emptied or dropped is no gap if this run loads it again.
    """
    spec = info.spec
    if not (info.follows_log and holds_mirror(spec, info.registry) and has_several_streams(spec, info.source_class)):
        return await sink.verify_published(task, accept=accept)

    try:
        missing = await sink.verify_published(task, accept=accept)
    except Permanent as error:
        if error.code != "permission":  # that table stops with its next change
            raise
        return ""

    if missing and _reloads_emptied_tables(info) and isinstance(sink, VerifiesFilledTables):
        emptied = missing
        missing = await sink.verify_filled_tables(task)
        if not missing:
            notices.report(as_note(f"{emptied}, so it is loaded again"))

    if missing:
        text = describe_missing_rows(info, missing)
        notices.report(LOST_ROWS.attach(text))
        if info.job.key.kind != JobKind.PUBLISH:
            await notices.raise_alert(text, critical=True)
    return ""


def _reloads_emptied_tables(info: JobInfo) -> bool:
    """Check whether a new load is still to come, and restores a mirror. It cannot bring back kept deleted rows."""
    sinks = info.spec.sink
    equals_source = len(sinks) == 1 and choose_on_delete(sinks[0].get("on_delete"), changes=True) == "delete"
    return equals_source and info.job.key.kind != JobKind.PUBLISH


def describe_missing_rows(info: JobInfo, missing: str) -> str:
    """Return the warning that a change stream which mirrors several tables has lost the rows described by `missing`."""
    refresh = info.suggest_rerun().narrow("TABLE", at_site=bool(info.job.site))
    return f"published rows are missing: {missing}; unless the task loads it again by itself, {refresh}"


async def _check_untracked_rows(
    info: JobInfo,
    index: int,
    sink: Verifiable,
    history: SinkHistory,
    identity: TaskIdentity | None,
    check: RowCheck | None,
) -> Doubt | None:
    """Check whether rows may have been inserted by hand, which a first `on_delete` would take for its own and delete.

    The sink records the keys of a job only once that has had both a cursor and `on_delete`. Until then, only a count
    above that of the last publish shows such rows, and each publish overwrites that count.

    Returns:
        "added-rows" if the count has grown, "uncounted" if no count can tell, and otherwise None. Either doubt keeps
        `on_delete` from removing rows; see `provenance`.

    """
    if not (identity and history.run and isinstance(sink, TracksNewestRows)):
        return None
    before = identity.provenance or Provenance()
    # The sink already knows which keys are the job's, or the job could never delete by comparing keys.
    if before.tracks_keys or not (needs_provenance(info, index) and can_delete_by_key(info, index)):
        return None

    # This run begins to record keys, and from then on the rows that are already there count as the job's own.
    adopts_rows = before.has_untracked_rows and will_track_keys(before, info, index)
    if info.spec.expect.consumed:  # the count of such a table proves nothing
        return "uncounted" if adopts_rows else None

    # An unfinished run adds rows too. So its table is counted only if this is the last chance (`adopts_rows`).
    # A full run leaves `identity.run` empty, so `is_between_runs` holds only after a published incremental run.
    is_between_runs = identity.run == history.run
    if info.job.mode == "full":
        # Without `on_delete`, a full run does not pay for a count; `provenance` records the doubt instead.
        compares_count = is_between_runs and deletes_rows(info.spec.sink[index])
    else:
        # This publish overwrites the count that a full run has left, so compare it first.
        follows_full_run = before.has_untracked_rows and not identity.run
        # With a marked field, `check` normally has the count already.
        compares_count = follows_full_run or (is_between_runs and bool(info.choose_marked_field(index)))
    if not (compares_count or adopts_rows):
        return None

    rows = check or await sink.check_rows(info.job.key.task, info.job.generation)
    if rows.has_other_writer:  # another task may have added the rows
        return None
    if rows.has_added_rows:
        return "added-rows"
    return "uncounted" if adopts_rows and rows.is_uncounted else None
