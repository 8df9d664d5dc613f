"""Checks that a sink and the mesh agree about the past of a task.

The mesh keeps a task's cursor and the sink keeps its records, so either can go back in time without the other. Every
run therefore compares them twice: before it stores anything, and again before it is published. `find_sink_conflict`
makes the decision. Sinks only report facts, and only if they are `Verifiable`.

    foreign   The sink was written by another task with the same id. Ids derive from names and the first run is always
              "0-submit", so the sink would take the other task's run for this one.
    taken     The task is new there, and another task or tenant needs the sink for itself; see `other_writers`.
    behind    The sink lacks published records, and the cursor is already past them. `lost_rows` may find a way on.
    ahead     The sink has runs that the mesh does not know, so the old cursor would collect their records again.

Because every run checks before it publishes, it is enough to compare the last published run. The cost does not grow
with the number of runs.

A run that continues a bookmark of `collect copy` has its past from the sink, so it is neither foreign nor ahead.

Before publishing, `require_shards` also compares the position of each finished shard with the one that it reported.
"""

import datetime as dt
from collections.abc import Mapping

import msgspec

from collect_node.plugin import Comparable, Permanent, Retryable, Sink, SinkHistory, Verifiable, WritesFiles
from collect_node.plugin.bookmarks import CURSOR_MOVED, decode_bookmarks
from collect_node.plugin.copies import CopyContext
from collect_node.plugin.data import SinkContent
from collect_node.plugin.faults import FULL_REFRESH, NO_FAULT, OTHER_WRITER, REPLACE_SINK, Fault
from collect_node.plugin.tables import MAX_LISTED_WRITERS
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, TaskPast, hash_position
from node.execution.host.change_rules import holds_mirror
from node.execution.host.facts import JobFacts, decode_job_spec
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import Doubt, Provenance
from node.execution.pipeline.bookmarks import get_draft
from node.execution.pipeline.lost_rows import Reread, TableReview, require_rewound
from node.execution.pipeline.mask_keys import (
    bind_run_keys,
    bind_table_keys,
    has_mask_keys,
    list_bindings,
    recover_bindings,
    warn_of_earlier_keys,
)
from node.execution.pipeline.other_writers import (
    OtherWriter,
    SinkTaken,
    find_obstacle,
    may_take_over,
    read_all_writers,
    settle_ownership,
)
from node.execution.pipeline.provenance import (
    advance_provenance,
    can_delete_by_key,
    clear_settled_rewind,
    compare_highest_values,
    infer_provenance,
    needs_provenance,
    start_tracking_keys,
    suspect_added_rows,
    will_track_keys,
)
from node.execution.pipeline.task_identity import (
    TaskIdentity,
    build_identity,
    decode_identity,
    encode_identity,
    hash_transforms,
)
from node.spec.effective import deletes_rows
from node.spec.streams import has_several_streams
from plugins.capabilities import TracksNewestRows, require_capability
from plugins.shared.tables.row_marks import RowCheck
from state.facts import FIRST_RUN

_TAKE_OVER = "take it over and replace its records"


class SinkFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a sink has reported.

    `missing`: describes published records that are gone. `has_leftovers`: the sink has no identity, but has commits
    under the id of a first run that has not begun. `deduplicates`: a repeated run stores nothing twice.
    `replayable`: the source can deliver the sink's records again. `rows`: set if the sink has checked its newest rows.
    `doubt`: see `_check_untracked_rows`.
    """

    history: SinkHistory
    identity: TaskIdentity | None = None
    missing: str = ""
    has_leftovers: bool = False
    deduplicates: bool = False
    replayable: bool = True
    rows: RowCheck | None = None
    doubt: Doubt | None = None


class ConflictReason(msgspec.Struct, frozen=True):
    """Why a run must stop.

    `acceptance`: what the user accepts by continuing; "" if the task cannot continue.
    `deletes_rows`: continuing deletes rows of the sink. `takes_over`: it replaces all of them, as a full refresh does.
    `repair`: how to get the missing rows without a full refresh, if there is a way.
    `is_overlap`: two commands have met. Repeating the loser is enough, as the `reason` says.
    """

    code: str
    reason: str
    acceptance: str = ""
    cause: str = ""
    deletes_rows: bool = False
    takes_over: bool = False
    repair: str = ""
    is_overlap: bool = False


class SinkConflict(Permanent):
    """The sink and the mesh disagree. `generation`: the newest in the sink, which a full refresh must exceed."""

    def __init__(self, message: str, *, code: str, generation: int, fault: Fault = NO_FAULT) -> None:
        super().__init__(message, code=code, fault=fault)
        self.generation = generation


class ShardsLost(Retryable):
    """The sink no longer has everything that these finished shards committed. They must run again."""

    code = "sink-lost"

    def __init__(self, shards: list[str]) -> None:
        super().__init__(
            f"it has lost rows that {len(shards):,} finished shards of this run committed, such as shard "
            f"{shards[0]}; they are collected again"
        )
        self.shards = shards


def find_sink_conflict(job: Job, spec: TaskSpec, past: TaskPast, sink: SinkFacts) -> ConflictReason | None:
    """Decide whether the run may write to the sink. Returns None if it may."""
    conflict = _compare_with_sink(job, spec, past, sink)
    if conflict is None:
        return None
    # The first run of a newer generation replaces what the sink has. Only a run that starts over may do that.
    replaces = sink.history.run and sink.history.generation < job.generation
    if replaces and past.last_run and job.mode != "full":
        # Accepting would delete rows that this run does not collect again. So require a full refresh, if one is
        # possible.
        if sink.replayable:
            return msgspec.structs.replace(conflict, acceptance="")
        conflict = msgspec.structs.replace(
            conflict, acceptance="accept the gap and delete its older records", deletes_rows=True
        )
    elif conflict.acceptance and (replaces or job.mode == "full"):
        conflict = msgspec.structs.replace(conflict, acceptance=_TAKE_OVER, deletes_rows=True, takes_over=True)
    return None if past.accept_sink and conflict.acceptance else conflict


def _list_other_writers(identities: Mapping[str, str]) -> list[OtherWriter]:
    writers = []
    for task, text in identities.items():
        writer = OtherWriter(task=task)
        if other := decode_identity(text):
            writer = OtherWriter(
                task=task,
                name=other.name,
                tenant=other.tenant,
                created_ms=other.created_ms,
                generation=other.generation,
                needs_own_table=other.needs_own_table,
            )
        writers.append(writer)
    return writers


async def _read_other_writers(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> list[OtherWriter]:
    """List the tasks that a new one meets in its sink.

    A run that has failed may have left an identity, to which the sink lists nobody. So a takeover asks for all writers.
    """
    identities = history.others
    has_only_tried = history.identity and not history.run
    if has_only_tried and may_take_over(plugins.facts) and (await sink.read_content(task)).is_foreign:
        identities = await read_all_writers(plugins, index)
        if len(identities) >= MAX_LISTED_WRITERS:  # some may be missing
            return []
    return [writer for writer in _list_other_writers(identities) if writer.task != task]


async def _meet_other_writers(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> bool:
    """Return whether the task has taken the sink over from deleted tasks. Raises SinkConflict if it must stay out."""
    writers = await _read_other_writers(plugins, index, sink, task, history)
    try:
        return bool(writers) and await settle_ownership(plugins, index, sink, task, writers)
    except SinkTaken as taken:
        # A folder keeps the runs of its earlier owner, so the refresh that takes it must exceed their generation.
        generation = max(plugins.facts.job.generation, *(writer.generation for writer in writers))
        raise SinkConflict(str(taken), code=taken.code, generation=generation, fault=taken.fault) from None


def _has_namesakes(history: SinkHistory) -> bool:
    """Check whether jobs with one name, and so one id, fill the table. A full run of the same rows does not count."""
    bookmarks = decode_bookmarks(history.bookmarks).values()
    sources = {(bookmark.rows or bookmark.source, bookmark.transforms) for bookmark in bookmarks}
    cursors = sum(bookmark.after is not None for bookmark in bookmarks)
    return len(sources) > 1 or cursors > 1


def _joins_mirror(history: SinkHistory) -> bool:
    """Check whether another task applies the deletes of a log to the table."""
    others = filter(None, map(decode_identity, history.others.values()))
    return any(other.is_exclusive and other.run and not other.keeps_rows for other in others)


def _compare_with_sink(job: Job, spec: TaskSpec, past: TaskPast, sink: SinkFacts) -> ConflictReason | None:
    """Return the first way in which the sink contradicts the task's past; None if there is none."""
    history = sink.history
    superseded = _find_newest_generation(sink) > job.generation
    if not superseded and _continues_bookmark(job, past, sink):
        return None if job.mode == "full" else _find_gap(job, spec, past, sink)
    if job.mode != "full" and _find_bookmarked_run(job, history) not in ("", past.last_run, job.sink_run):
        return ConflictReason(
            CURSOR_MOVED, "another call of this job has moved the cursor; run it again", is_overlap=True
        )

    identity = sink.identity
    unknown = _has_unknown_run(job, past, sink)
    if _is_foreign(job, spec, past, sink, has_unknown_run=unknown):
        return _explain_foreign_sink(job, identity, superseded=superseded)

    went_back = "the mesh was probably restored from an older backup, or has lost data"
    if superseded:
        is_stream = job.stream and job.stream.name
        undone = "perhaps a run was cancelled after it had copied this table with other settings; if not, "
        reason = f"it was written by a later version of this task; {undone if is_stream else ''}{went_back}"
        return ConflictReason("sink-ahead", reason, cause=OTHER_WRITER)
    if unknown and identity and _has_missed_edit(job, spec, past, identity):
        reason = f"it has rows with other transforms from run {history.run}, which ended before the mesh recorded them"
        return ConflictReason("sink-ahead", reason, "" if job.stream and job.stream.refreshes else "keep these rows")

    if job.mode == "full":  # it has no cursor that could be behind or ahead of the sink
        return None
    if unknown and not sink.deduplicates:
        reason = f"it has run {history.run}, which this mesh does not know, so rows would be stored twice"
        return ConflictReason("sink-ahead", f"{reason}; {went_back}", "accept duplicates")
    return _find_gap(job, spec, past, sink)


def _is_foreign(job: Job, spec: TaskSpec, past: TaskPast, sink: SinkFacts, *, has_unknown_run: bool) -> bool:
    """Check whether the sink was written by another task with the same id."""
    identity = sink.identity
    if identity is None:
        # A sink may have no identity. The id of a task without a name is random, so such a sink is its own.
        return spec.name is not None and (has_unknown_run or sink.has_leftovers)
    if not identity.belongs_to_task(past):
        return True

    # A task that takes over a change stream adopts its identity.
    is_task = not (identity.is_command or identity.is_legacy)
    return is_task and job.run_policy.keeps_state_in_sink


def _explain_foreign_sink(job: Job, identity: TaskIdentity | None, *, superseded: bool) -> ConflictReason:
    submitted = f", submitted at {_format_time(identity.created_ms)}" if identity else ""
    reason = (
        f"it was written by another task with the same name{submitted}: `collect copy`, a task of another mesh, "
        "or one that was deleted. If that task is still in use, choose another sink"
    )
    # A command without a cursor accepts the rows that its inspection has found, so these have come later.
    is_overlap = (
        job.run_policy.inspects_sinks_first and job.mode == "full" and identity is not None and identity.is_command
    )
    if is_overlap:
        reason = "another copy with the same name has written there meanwhile; repeat the command when it has ended"

    acceptance = "keep its rows and add all rows of the source to them, which doubles rows that have no key"
    return ConflictReason("sink-foreign", reason, "" if superseded else acceptance, OTHER_WRITER, is_overlap=is_overlap)


def _find_gap(job: Job, spec: TaskSpec, past: TaskPast, sink: SinkFacts) -> ConflictReason | None:
    """Return the conflict of a sink that lacks published records; None if it has them all."""
    loss = _describe_sink_loss(job, spec, past, sink)
    return ConflictReason("sink-behind", loss, "accept the gap") if loss else None


def _continues_bookmark(job: Job, past: TaskPast, sink: SinkFacts) -> bool:
    """Check whether the run begins where the sink says. A command has decided what to do without a bookmark."""
    history = sink.history
    if history.bookmarks and not (sink.identity and sink.identity.is_command):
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


def _format_time(ms: int) -> str:
    return f"{dt.datetime.fromtimestamp(ms / 1000, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _find_newest_generation(sink: SinkFacts) -> int:
    return max(sink.history.generation, sink.identity.generation if sink.identity else 0)


def _has_later_run(job: Job, past: TaskPast, history: SinkHistory) -> bool:
    """Check whether the sink has published a run after the last one that the task knows.

    The runs of a command with the same name and another source do not count.
    """
    is_later = history.generation == job.generation and history.run > past.last_run
    return is_later and not (get_draft(job) and _find_bookmarked_run(job, history) == past.last_run)


def _has_unknown_run(job: Job, past: TaskPast, sink: SinkFacts) -> bool:
    history = sink.history
    identity = sink.identity
    if not _has_later_run(job, past, history) or history.run in past.later_runs:
        return False
    if history.run != job.sink_run:
        return True
    # An earlier attempt may have published this very run, and died before it could report that.
    if identity is None:
        return not _has_job_begun(job)
    return (identity.run, identity.after) != (job.sink_run, past.last_run)


def _has_missed_edit(job: Job, spec: TaskSpec, past: TaskPast, identity: TaskIdentity) -> bool:
    """Check whether a stream should have started over. It cannot, if the plan that has copied it was never recorded."""
    is_first = bool(job.stream and job.stream.name) and not (past.last_run or job.reload)
    has_own_rows = identity.keeps_rows and identity.created_ms in past.created_ms
    return is_first and has_own_rows and identity.transforms != hash_transforms(spec)


def _has_job_begun(job: Job) -> bool:
    return job.key.kind == "publish" or job.resume is not None


def _lacks_last_run(job: Job, past: TaskPast, history: SinkHistory) -> bool:
    expected = past.last_run_with_records
    return bool(expected) and (history.generation, history.run) < (job.generation, expected)


def _describe_sink_loss(job: Job, spec: TaskSpec, past: TaskPast, sink: SinkFacts) -> str:
    """Describe the published records that the sink lacks; "" if there are none."""
    history = sink.history
    expected = past.last_run_with_records
    if not _lacks_last_run(job, past, history):
        hint = "If another program removes them on purpose, set expect.consumed = true"
        return sink.missing and f"published rows are missing: {sink.missing}. {hint}"

    if history.run:
        return (
            f"its last run is {history.run}, but run {expected} was published later; it was probably restored from a "
            "backup, or failed over to a replica that was behind"
        )
    if spec.expect.consumed:
        return ""
    return (
        f"it has no trace of the earlier runs, up to run {expected}; it was probably removed or replaced. Remove any "
        "rows that are left there before you collect them again"
    )


async def verify_sink(
    plugins: JobPlugins, index: int, sink: Verifiable, *, task: str = "", may_rewind: bool = False
) -> None:
    """Check the sink against the task's past, and store the task's identity there. Raises SinkConflict.

    `task`: the id of a member of a bundle. `may_rewind`: the run is about to begin, and the caller handles
    RewindNeeded.
    """
    facts = plugins.facts
    job = facts.job
    past = facts.job.past
    task = task or facts.job.key.task
    # Only a job that plans or publishes has `past`. A job for one shard of a larger run relies on their checks.
    if past is None:
        return

    state = await _read_sink_facts(facts, plugins.notices, index, sink, task, past)
    if await _meet_other_writers(plugins, index, sink, task, state.history):
        state = await _read_sink_facts(facts, plugins.notices, index, sink, task, past)
    await plugins.get_time_zones(index).adopt_history(state.history)
    reread = await _resolve_conflict(plugins, index, sink, state, may_rewind=may_rewind)

    if has_mask_keys(facts):
        await _bind_mask_keys(plugins, index, sink, state, past)
    if state.history.run and isinstance(sink, Sink):
        await compare_highest_values(plugins, index, sink)
        await clear_settled_rewind(plugins, index, sink, state.identity.provenance if state.identity else None)
    _trace_provenance(plugins, index, state)
    identity = msgspec.structs.replace(build_identity(plugins, index, past), reread=reread)
    if state.identity and facts.spec.sink[index].get("mode") != "upsert":  # the rows stay until the run is published
        known = state.identity
        identity = msgspec.structs.replace(identity, fingerprint=known.fingerprint, fingerprinted=known.fingerprinted)
    if job.replaces and job.mode == "incremental" and await _has_stale_rows(facts, sink, state):
        identity = msgspec.structs.replace(identity, has_stale_rows=True)
        plugins.notices.warn(describe_stale_rows(facts))
    if job.run_policy.keeps_state_in_sink and state.history.run and state.history.generation < job.generation:
        identity = msgspec.structs.replace(identity, before_refresh=await _recall_published_identity(sink, task, state))

    if identity != state.identity:
        await sink.write_identity(task, encode_identity(identity))
        await _alert_of_other_rows(plugins, index, past, state, identity)
    await start_tracking_keys(plugins, index, sink)
    if may_rewind:
        require_rewound(job, index, reread)
    elif state.rows and state.missing:  # the user has been told, and not every sink counts again when it publishes
        await sink.verify_published(task, accept=True)


async def _resolve_conflict(
    plugins: JobPlugins, index: int, sink: Verifiable, state: SinkFacts, *, may_rewind: bool
) -> Reread | None:
    """Raise SinkConflict unless the run may write to the sink. Returns the rows that must be read again."""
    facts = plugins.facts
    job = facts.job
    assert job.past is not None
    identity = state.identity
    pending = _find_pending_reread(job, state.history, identity)
    conflict = find_sink_conflict(job, facts.spec, job.past, state)

    recovery = None
    if state.rows and (conflict is None or conflict.code == "sink-behind"):
        begun_run = identity.run if identity else ""
        recovery = await TableReview(
            plugins=plugins,
            index=index,
            sink=require_capability(sink, TracksNewestRows),
            check=state.rows,
            pending=pending,
            went_back=_lacks_last_run(job, job.past, state.history),
            has_begun=not may_rewind or bool(job.replay) or begun_run == job.sink_run,
            keeps_marks=bool(identity and identity.keeps_marks),
            has_deleted=bool(identity and identity.provenance and identity.provenance.has_deleted),
            is_settled=begun_run == state.history.run,
        ).choose_recovery()

    if recovery and not recovery.refusal:
        return recovery.reread
    if recovery:
        conflict = ConflictReason("sink-behind", recovery.refusal, "accept the gap", repair=recovery.remedy)
    if conflict:
        raise _build_conflict_error(facts, conflict, _find_newest_generation(state))
    # This run has not looked at the rows, so it leaves them to one that does.
    return msgspec.structs.replace(pending, run="") if pending and not job.past.accept_sink else None


def _find_pending_reread(job: Job, history: SinkHistory, identity: TaskIdentity | None) -> Reread | None:
    reread = identity.reread if identity and history.generation == job.generation else None
    return reread if reread and reread.run != history.run else None


async def _check_untracked_rows(facts: JobFacts, index: int, sink: Verifiable, state: SinkFacts) -> Doubt | None:
    """Return a doubt if rows may have been inserted by hand, which a first `on_delete` would take for its own."""
    identity = state.identity
    if not (identity and state.history.run and isinstance(sink, TracksNewestRows)):
        return None
    before = identity.provenance or Provenance()
    if before.tracks_keys or not (needs_provenance(facts, index) and can_delete_by_key(facts, index)):
        return None

    adopts_rows = before.has_untracked_rows and will_track_keys(before, facts, index)
    if facts.spec.expect.consumed:  # the count of such a table proves nothing
        return "uncounted" if adopts_rows else None

    # An unfinished run adds rows too. So its table is counted only if this is the last chance.
    is_between_runs = identity.run == state.history.run
    if facts.job.mode == "full":
        compares_count = is_between_runs and deletes_rows(facts.spec.sink[index])
    else:
        follows_full_run = before.has_untracked_rows and not identity.run
        compares_count = follows_full_run or (is_between_runs and bool(facts.choose_marked_field(index)))
    if not (compares_count or adopts_rows):
        return None

    rows = state.rows or await sink.check_rows(facts.job.key.task, facts.job.generation)
    if rows.has_other_writer:
        return None
    if rows.has_added_rows:
        return "added-rows"
    return "uncounted" if adopts_rows and rows.is_uncounted else None


def _trace_provenance(plugins: JobPlugins, index: int, sink: SinkFacts) -> Provenance | None:
    """Continue the provenance in a sink, and keep it for `build_identity`. None: the job needs none."""
    facts = plugins.facts
    history = sink.history
    identity = sink.identity
    before = identity.provenance if identity else None
    # A task can get a cursor only by an edit, which is checked for losses. A command can have one in any call.
    may_have_cursor = before or not facts.job.run_policy.tracks_edits or facts.spec.mode == "incremental"
    if not (may_have_cursor and needs_provenance(facts, index)):
        return None

    if before is None and identity and history.run:
        draft = get_draft(facts.job)
        copied = {bookmark.rows for bookmark in decode_bookmarks(history.bookmarks).values()}
        is_same = identity.transforms == hash_transforms(facts.spec) and (not draft or copied <= {"", draft.rows})
        before = infer_provenance(facts, index, history, had_cursor=bool(identity.run), is_same_source=is_same)

    if before and sink.doubt:
        before = suspect_added_rows(before, history, sink.doubt)

    plugins.provenances[index] = advance_provenance(before or Provenance(), plugins, index, history)
    return plugins.provenances[index]


async def _recall_published_identity(sink: Verifiable, task: str, state: SinkFacts) -> str | None:
    """Return the `before_refresh` of a run that begins a new generation."""
    known = state.identity
    if known is None:
        return None
    if known.generation > state.history.generation:  # it is that of an earlier attempt
        return known.before_refresh

    # Some sinks show the rows of a refresh at once. In an emptied table, those must not bring the old cursor back.
    if known.run and not (await sink.read_content(task)).has_records:
        return ""
    return encode_identity(msgspec.structs.replace(known, before_refresh=None))


async def _alert_of_other_rows(
    plugins: JobPlugins, index: int, past: TaskPast, state: SinkFacts, identity: TaskIdentity
) -> None:
    """Raise alerts if the sink has rows of other jobs or runs that may be deleted or stored twice."""
    facts = plugins.facts
    job = facts.job
    history = state.history
    is_mirror = facts.follows_log and not identity.keeps_rows
    if _joins_mirror(history) or (history.others and is_mirror):
        await plugins.notices.raise_alert(
            "a mirror shares this table with another job. A delete in the mirror's source removes the row with that "
            "key, whoever wrote it last; if their keys can be equal, give each job its own table"
        )

    # This run appends from its cursor, and is not the one that the sink has published last.
    repeats = job.mode != "full" and not state.deduplicates and history.run != job.sink_run
    if repeats and not job.run_policy.keeps_state_in_sink and _has_incremental_command(history):
        await plugins.notices.raise_alert(
            "the sink has rows from an incremental `collect copy` with another name or region, whose cursor this task "
            "does not continue; if both read the same source, these rows are stored twice"
        )
    if repeats and _has_later_run(job, past, history):
        await plugins.notices.raise_alert(
            f"sink {facts.spec.sink[index]['plugin']} has the rows of run {history.run}, which did not move the "
            f"task's cursor; run {job.key.run} may store them a second time"
        )


def _has_incremental_command(history: SinkHistory) -> bool:
    """Check whether an incremental `collect copy` is among the other writers of the sink."""
    others = map(decode_identity, history.others.values())
    return any(other and other.is_command and other.run for other in others)


def describe_stale_rows(facts: JobFacts) -> str:
    refresh = facts.suggest_rerun().narrow(facts.stream_name, at_site=bool(facts.job.site))
    return (
        "the sink has rows of a run that never finished, and this refresh may keep those that the source no longer "
        f"has; to remove them, {refresh} once more"
    )


async def _has_stale_rows(facts: JobFacts, sink: Verifiable, state: SinkFacts) -> bool:
    """Check whether this refresh upserts among the rows of a run that was never published.

    A refresh replaces only a published result, but the rows of an upsert are visible before they are published.
    """
    job = facts.job
    known = state.identity
    if known is None or state.history.run:
        return False
    if facts.captures_changes or not (state.deduplicates and state.replayable):
        return False

    if (known.generation, known.run) == (job.generation, job.sink_run):  # an earlier job of this run has looked
        return known.has_stale_rows
    return (await sink.read_content(job.key.task)).has_records


async def _bind_mask_keys(plugins: JobPlugins, index: int, sink: Verifiable, state: SinkFacts, past: TaskPast) -> None:
    """Complete the bindings that the identity must have before the first row is written."""
    facts = plugins.facts
    if identity := state.identity:
        recover_bindings(plugins, identity.mask_keys, state.history, is_own=identity.created_ms in past.created_ms)
        if facts.captures_changes and facts.get_sink_traits(index).has(WritesFiles):
            warn_of_earlier_keys(plugins, identity.mask_keys)
    bind_table_keys(plugins)
    if facts.job.key.kind == "solo" and index == 0 and not facts.follows_log:  # no sink is ahead of the first
        positions = await sink.verify_shards(facts.build_sink_context(index), ("0",), discard=False)
        if positions.get("0") is None:
            bind_run_keys(plugins)


async def _read_sink_facts(
    facts: JobFacts, notices: JobNotices, index: int, sink: Verifiable, task: str, past: TaskPast
) -> SinkFacts:
    job = facts.job
    spec = facts.spec
    history = await sink.read_history(task)
    identity = decode_identity(history.identity)
    if (
        identity
        and _is_unused_identity(job, past, history, identity)
        and not (await sink.read_content(task)).has_records
    ):
        identity = None

    state = SinkFacts(history=history, identity=identity)
    state = await _check_published_rows(facts, notices, index, sink, task, state)

    has_leftovers = False
    is_new = job.sink_run == FIRST_RUN and not (_has_job_begun(job) or past.later_runs)
    # The id of a named task derives from its name, so an earlier task may have left commits under the same ids.
    if identity is None and spec.name and is_new:
        positions = await sink.verify_shards(facts.build_sink_context(index), ("plan", "0"), discard=False)
        has_leftovers = any(position is not None for position in positions.values())

    merges_keys = spec.sink[index].get("mode") == "upsert" and not facts.get_sink_traits(index).is_log
    return msgspec.structs.replace(
        state,
        has_leftovers=has_leftovers,
        deduplicates=merges_keys or not facts.replayable,
        replayable=facts.replayable,
    )


async def _check_published_rows(
    facts: JobFacts, notices: JobNotices, index: int, sink: Verifiable, task: str, state: SinkFacts
) -> SinkFacts:
    """Add what the sink has lost or gained since the last run."""
    job = facts.job
    past = job.past
    assert past is not None
    continues = _continues_published_rows(job, past, state.history, state.identity)
    # Missing rows are no conflict if the user has accepted the sink, if another program removes them on purpose
    # (`consumed`), or if `collect copy` (which has `bookmarks`) continues no earlier run.
    accepts = past.accept_sink or facts.spec.expect.consumed or bool(job.bookmarks and not past.last_run)

    if continues and not accepts and isinstance(sink, TracksNewestRows) and facts.choose_marked_field(index):
        rows = await sink.check_rows(task, job.generation)
        if _has_namesakes(state.history):
            rows = msgspec.structs.replace(rows, is_shared=True)
        state = msgspec.structs.replace(state, rows=rows, missing=rows.loss)

    # This must come before the rows are accepted, which overwrites their recorded count.
    state = msgspec.structs.replace(state, doubt=await _check_untracked_rows(facts, index, sink, state))
    if continues and state.rows is None:
        missing = await _find_missing_records(facts, notices, sink, task, accept=accepts)
        state = msgspec.structs.replace(state, missing=missing)
    return state


def _continues_published_rows(job: Job, past: TaskPast, history: SinkHistory, identity: TaskIdentity | None) -> bool:
    """Check whether the run adds to rows that the sink has published, and that are the task's own or are adopted."""
    if job.mode == "full" or not history.run or history.generation != job.generation:
        return False
    if identity is None or identity.belongs_to_task(past):
        return True
    return bool(past.accept_sink or history.bookmarks or job.bookmarks)


def _is_unused_identity(job: Job, past: TaskPast, history: SinkHistory, identity: TaskIdentity) -> bool:
    """Check whether an earlier task with this id has stored its identity, but has never published.

    A `collect copy` leaves that behind for a table that fails. Its generation must be lower too: the sink then cannot
    take its commits for those of this task, and of two tasks that begin at the same time one is still stopped.
    """
    is_earlier = identity.created_ms < past.created_ms[0] and identity.generation < job.generation
    return is_earlier and not history.run and not identity.belongs_to_task(past)


async def _find_missing_records(
    facts: JobFacts, notices: JobNotices, sink: Verifiable, task: str, *, accept: bool
) -> str:
    """Describe what the sink has lost. The mirrors of several tables only get an alert, so that the others go on."""
    spec = facts.spec
    if not (facts.follows_log and holds_mirror(spec, facts.registry) and has_several_streams(spec, facts.source_class)):
        return await sink.verify_published(task, accept=accept)

    try:
        missing = await sink.verify_published(task, accept=accept)
    except Permanent as error:
        if error.code != "permission":  # that table stops with its next change
            raise
        return ""

    if missing:
        text = describe_missing_rows(facts, missing)
        notices.warn(text)
        if facts.job.key.kind != "publish":
            await notices.raise_alert(text, critical=True)
    return ""


def describe_missing_rows(facts: JobFacts, missing: str) -> str:
    """Word the warning for a mirror of several tables."""
    refresh = facts.suggest_rerun().narrow("TABLE", at_site=bool(facts.job.site))
    return f"published rows are missing: {missing}; unless the task loads it again by itself, {refresh}"


async def read_hashed_history(plugins: JobPlugins, index: int) -> SinkHistory:
    """Read the history of a sink if its published run decides which mask keys it has. Otherwise it is empty."""
    facts = plugins.facts
    if not has_mask_keys(facts) or facts.follows_log or facts.job.site:
        return SinkHistory()
    return await read_sink_history(plugins, index)


async def read_sink_history(plugins: JobPlugins, index: int) -> SinkHistory:
    """Read the history through another instance of the sink. It is empty if the sink has none, or is out of reach."""
    facts = plugins.facts
    if facts.writes_to_buffer or not facts.get_sink_traits(index).has(Verifiable):
        return SinkHistory()
    async with plugins.open_sink(index) as sink:
        return await require_capability(sink, Verifiable).read_history(facts.job.key.task)


def needs_fingerprint(facts: JobFacts, index: int) -> bool:
    """Check whether the run stores a fingerprint of its rows, so that the next copy notices the changes of others.

    A copy that keeps rows needs none, because starting it over is always confirmed. Neither does a stated
    replacement, which is never confirmed. Steps may change the rows.
    """
    is_replaced = (
        facts.job.run_policy.inspects_sinks_first and facts.spec.mode == "full" and not facts.keeps_deleted_rows(index)
    )
    if not is_replaced or facts.spec.sink[index].get("mode") == "replace":
        return False
    return facts.job.past is not None and not (facts.spec.steps or facts.job.target)


async def store_fingerprint(plugins: JobPlugins, index: int, sink: Sink) -> None:
    """After a publish, note what the destination holds, so that the next copy notices the changes of others."""
    facts = plugins.facts
    if isinstance(sink, Verifiable) and (fingerprint := await read_fingerprint(facts, plugins.notices, sink, "")):
        await sink.write_identity(facts.job.key.task, encode_published_identity(plugins, index, fingerprint))


def encode_published_identity(plugins: JobPlugins, index: int, fingerprint: str) -> str:
    """Return the identity that a sink has after the job's run is published. `fingerprint`: "" if there is none."""
    job = plugins.facts.job
    assert job.past is not None
    published = (job.generation, job.sink_run) if fingerprint else None
    identity = build_identity(plugins, index, job.past)
    return encode_identity(msgspec.structs.replace(identity, fingerprint=fingerprint, fingerprinted=published))


def accepts_history(plugins: JobPlugins, history: SinkHistory, has_lost_rows: bool) -> bool:  # noqa: FBT001 -- a callback
    """Check that `verify_sink` would only store the identity, for a run of which the sink has no trace.

    The mesh may never learn that a plan has refreshed a stream. The next run would then take the table for empty, and
    leave the rows there that its transforms drop by now. So such a refresh is declined.
    """
    facts = plugins.facts
    job = facts.job
    assert job.past is not None

    is_refresh = job.mode != "full" and job.replaces and history.run
    if is_refresh and facts.stream_name and facts.spec.transform:
        return False
    writers = _list_other_writers(history.others)
    if writers and (may_take_over(facts) or find_obstacle(facts, 0, writers) or _joins_mirror(history)):
        return False

    if not plugins.get_time_zones().accepts_history(history):
        return False

    identity = decode_identity(history.identity)
    if job.mode != "full" and history.generation == job.generation:
        is_loss = has_lost_rows and not facts.spec.expect.consumed
        if is_loss or _has_later_run(job, job.past, history):
            return False
        if identity and not identity.keeps_marks and facts.choose_marked_field(0):
            return False
    if _find_pending_reread(job, history, identity):
        return False

    stored = identity.mask_keys if identity and identity.generation == job.generation else ()
    knows_keys = not stored or set(stored) <= set(list_bindings(plugins, facts.stream_name))
    state = SinkFacts(history=history, identity=identity)
    provenance = _trace_provenance(plugins, 0, state)
    if provenance and provenance.tracks_keys:
        return False
    return knows_keys and find_sink_conflict(job, facts.spec, job.past, state) is None


async def recover_sink_bindings(plugins: JobPlugins) -> None:
    """Before a run binds its mask keys, take those that only its unchecked sink may know."""
    facts = plugins.facts
    past = facts.job.past
    if past is None or not has_mask_keys(facts):
        return
    if facts.job.key.kind == "solo" or (facts.keeps_deleted_rows(0) and (past.accept_sink or not past.last_run)):
        history = await read_hashed_history(plugins, 0)
        if identity := decode_identity(history.identity):
            is_own = identity.created_ms in past.created_ms
            # The bindings of another task count if the user has accepted the sink, or if `collect copy` continues its
            # rows.
            if is_own or past.accept_sink or facts.job.bookmarks:
                recover_bindings(plugins, identity.mask_keys, history, is_own=is_own)


async def has_added_rows(sink: Sink, task: str, copied_rows: int | None) -> bool:
    """Check whether a full copy has more rows than its last run wrote. `read_content` may stop counting early."""
    if copied_rows is None or not isinstance(sink, Comparable):
        return False
    return (await sink.count_copy(CopyContext(task=task)) or 0) > copied_rows


async def is_copy_edited(
    facts: JobFacts, notices: JobNotices, sink: Sink, content: SinkContent, identity: TaskIdentity | None
) -> bool:
    """Check whether the rows differ from the fingerprint that `store_fingerprint` has stored. False without one."""
    stored = get_fingerprint(content, identity)
    return bool(stored) and await read_fingerprint(facts, notices, sink, stored) not in ("", stored)


def get_fingerprint(content: SinkContent, identity: TaskIdentity | None) -> str:
    """Return the stored fingerprint of the rows that the sink has published last; "" if there is none."""
    published = (content.history.generation, content.history.run)
    return identity.fingerprint if identity and identity.fingerprinted == published and content.has_records else ""


async def read_fingerprint(facts: JobFacts, notices: JobNotices, sink: Sink, previous: str) -> str:
    """Call `compute_fingerprint`. If the destination cannot be read, warn and return ""."""
    if not isinstance(sink, Comparable):
        return ""
    try:
        return await sink.compute_fingerprint(facts.job.key.task, previous)
    except Permanent as error:
        notices.warn(f"the copy cannot be read back, so changes that others make to it are replaced unnoticed: {error}")
        return ""


async def require_shards(
    facts: JobFacts, notices: JobNotices, index: int, sink: Verifiable, reported: Mapping[str, int]
) -> None:
    """Raise ShardsLost unless the sink has every shard at the position that the shard reported.

    `reported`: shard -> `hash_position`. A queue cannot deliver lost records again, so it raises SinkConflict.
    """
    job = facts.job
    past = facts.job.past
    if past is None or not reported:
        return
    if not facts.replayable and (past.accept_sink or index < len(facts.spec.sink) - 1):
        return  # with a queue, only the last sink is certain to be at the reported position

    positions = await sink.verify_shards(facts.build_sink_context(index), list(reported), discard=facts.replayable)
    positions = {shard: facts.checkpoints.decrypt(stored) for shard, stored in positions.items()}
    lost = [shard for shard, digest in reported.items() if hash_position(positions.get(shard)) != digest]
    if not lost:
        return

    history = await sink.read_history(job.key.task)
    if (history.generation, history.run) > (job.generation, job.sink_run):
        return  # a newer run has cleaned up after this one; `publish` decides what that means
    if not facts.replayable:
        raise explain_lost_commits(facts)
    error = ShardsLost(lost)
    await notices.raise_alert(f"sink {facts.spec.sink[index]['plugin']}: {error}")
    raise error


def explain_lost_commits(facts: JobFacts) -> SinkConflict:
    """Build the error for a sink that has lost commits of a source that delivers each record only once."""
    reason = "it has lost rows that this run committed, and the source cannot deliver them again"
    conflict = ConflictReason("sink-behind", reason, "accept the gap")
    return _build_conflict_error(facts, conflict, facts.job.generation)


def _build_conflict_error(facts: JobFacts, conflict: ConflictReason, generation: int) -> SinkConflict:
    if conflict.is_overlap:
        fault = Fault(cause=conflict.cause)
        return SinkConflict(conflict.reason, code=conflict.code, generation=generation, fault=fault)

    spec = facts.spec
    remedies = []
    if facts.replayable and not conflict.repair:
        remedies.append(FULL_REFRESH)
    if conflict.acceptance:
        remedies.append("accept-sink")
    if conflict.deletes_rows:
        remedies.append(REPLACE_SINK)

    sentences = [conflict.reason]
    # For a full task, accepting the sink and a full refresh both replace all rows, so only one is suggested.
    is_same_remedy = conflict.takes_over and facts.replayable and spec.mode == "full" and not spec.sites
    if conflict.repair:
        sentences.append(f"To append the rows after that, {conflict.repair}")
    elif facts.replayable:
        refresh = _TAKE_OVER if is_same_remedy else "delete its rows and collect everything again"
        if spec.mode == "range":
            refresh = "collect the task's current range again and delete the rows of all other ranges"
        sentences.append(f"To {refresh}, {facts.suggest_rerun(stream=facts.stream_name)}")
        if facts.job.past and facts.job.past.accept_sink and generation > facts.job.generation:
            sentences.append("If this run was a full refresh, repeat it: the task now knows the sink's version")
    if conflict.acceptance and not is_same_remedy:
        accept = str(facts.suggest_rerun("accept-sink"))
        if accept:
            sentences.append(f"To {conflict.acceptance}, {accept}")

    return SinkConflict(
        ". ".join(sentences),
        code=conflict.code,
        generation=generation,
        fault=Fault(cause=conflict.cause, remedies=tuple(remedies)),
    )
