"""Builds the bookmark that a run of `collect copy` leaves in its sink, and reads its state back.

Only a job with `Job.bookmarks` leaves one. See `collect_node._plugin.bookmarks` for the part of the sink.

Invariant: a cursor or a source state that may hold a hidden value is encrypted with the `mask_key`, or left out.
"""

import contextlib
import hashlib
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.ordering import advance_cursor
from collect_node._plugin.bookmarks import LAST_RESULT_KEY, decode_bookmarks
from collect_node._plugin.data import Bookmark
from collect_node._plugin.final_state import read_final_state
from collect_node._plugin.remedies import Rerun, SetOption
from collect_node.plugin import Checkpoint, CollectError, SinkHistory
from collect_node.plurals import format_count
from collect_node.schema.spec import DISMISS_REJECTED, TaskSpec
from node.core.protocol.jobs import BookmarkDraft, FixedPlan, Job, JobKind
from node.core.protocol.run_notes import EMPTY, select_source_fields
from node.execution.host.checkpoints import CheckpointCipher
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.spec.streams import merge_stream_rules, replaces_copy
from state.facts import BoundNames, Fields, StreamPlan, merge_fields


class SavedState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the runs of one stream pass on to the next. Its JSON is `Bookmark.state`.

    Attributes:
        run, generation: The id and the generation of the last published run.
        cursor, notes, names, known: The cursor, the source state, the bound names and the fields seen so far, as the
            next `Job` gets them.
        sealed: The cursor and the notes, encrypted.
        is_lost: The cursor and the notes are unknown, because they were left out or their key is gone.
        settings: The mode, the cursor field and the key that the run has used. They bind the next run as long as
            `rules`, a digest of what the user has said about them, stays the same. A run that replaces all rows by
            default binds nothing.
        places, aliases: Digests of the source's address and server, and other keys by which a job may find this
            bookmark; see `BookmarkDraft`.
        empty_fields: Fields that were null in every row of a run. They have a column, or the user has been told.
        last_result: The entry `LAST_RESULT_KEY` of the source state, which is all that a full run passes on.

    """

    run: str = ""
    generation: int = 0
    cursor: Any = None
    notes: dict[str, Any] = {}
    names: BoundNames = BoundNames()
    known: Fields = {}
    sealed: Any = None
    is_lost: bool = False
    settings: StreamPlan | None = None
    rules: str = ""
    places: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    empty_fields: tuple[str, ...] = ()
    last_result: Any = None

    def drop_cursor(self) -> "SavedState":
        return replace(self, cursor=None, notes={}, is_lost=True)


def hash_parts(*parts: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(parts, order="deterministic"), digest_size=12).hexdigest()


def get_draft(job: Job) -> BookmarkDraft | None:
    return (job.bookmarks or {}).get(job.stream.name if job.stream else "")


def add_planned_notes(job: Job, plan: FixedPlan) -> Job:
    """Return the planning job with the source state of `plan` in its bookmark draft, so that it can publish the run.

    A job without a draft is returned unchanged.
    """
    if (draft := get_draft(job)) is None:
        return job
    return replace(job, bookmarks={job.stream.name if job.stream else "": replace(draft, notes=job.notes | plan.notes)})


def build_bookmark(plugins: JobPlugins, end: Checkpoint | None, *, rejected: int = 0) -> Bookmark | None:
    """Build the bookmark of the job's run, or return None if the run leaves none.

    Args:
        plugins: The plugins of the job.
        end: The last checkpoint of the run's only shard, if this job has run that shard.
        rejected: The number of the run's dead letters.

    """
    info = plugins.info
    job = info.job
    # The job of a target gets its bookmark from the job that runs it. If `rejected` is None, it is not counted.
    if plugins.build_bookmark is not None:
        bookmark = plugins.build_bookmark(end or Checkpoint())
        if bookmark.rejected is None:
            return bookmark
        return replace(bookmark, rejected=bookmark.rejected + rejected)

    draft = get_draft(job)
    # Only `collect copy` has a draft, and only a job that plans or publishes has `past`. `complete`: no shard failed.
    if draft is None or job.past is None or job.has_failed_shards:
        return None

    names = (job.names or BoundNames()).add(job.run_names).add(plugins.binder.found)
    plan = job.stream or StreamPlan("", cursor_field=job.since.field if job.since else "")
    fields = merge_fields(job.known, plugins.new_fields)
    state = SavedState(
        names=select_names(names, info.stream_name),
        known=select_fields(select_source_fields(fields), info.stream_name),
        settings=StreamPlan("", mode=info.spec.mode, cursor_field=plan.cursor_field, sinks=plan.sinks),
        rules=_hash_rules(info),
        places=draft.places,
        aliases=draft.aliases,
        empty_fields=tuple(sorted({*draft.empty_fields, *fields.get(info.stream_name + EMPTY, ())})),
    )

    cursor = draft.cursor if end is None else find_cursor(job, end)
    if job.mode == "full":
        state = replace(state, last_result=draft.notes.get(LAST_RESULT_KEY))
    else:
        notes = job.notes if job.key.kind == JobKind.SOLO else draft.notes  # a solo job has no plan to fill its draft
        state = replace(state, cursor=cursor, notes=notes | read_final_state(end and end.position))
        cipher = create_mask_cipher(plugins)
        if cipher.encrypts:
            state = replace(state.drop_cursor(), sealed=cipher.encrypt([state.cursor, state.notes]))
        elif draft.is_hidden:
            state = state.drop_cursor()

    bookmark = Bookmark(
        source=draft.source,
        run=job.sink_run,
        generation=job.generation,
        after=None if job.mode == "full" else job.past.last_run,
        state=msgspec.json.encode(state).decode(),
        lost_runs=draft.lost_runs,
        rows=draft.rows,
        transforms=draft.transforms,
    )
    if job.mode == "full":  # the next run reads the rejected rows again
        return bookmark

    rejected = max(rejected, draft.run_letters)  # an attempt that was killed has not reported its count
    # `draft.rejected` counts the rows up to the run `rejected_until`. If this run continues another one, that number
    # does not apply, and the sink adds the number that it has stored.
    if job.past.last_run != draft.rejected_until:
        return replace(bookmark, rejected=rejected, adds_rejected=bool(job.past.last_run))

    # An upsert reads the rows at its cursor again, so each retry would count them once more.
    repeats_rows = job.since is not None and job.since.inclusive and job.cursor is not None and cursor == job.cursor
    return replace(bookmark, rejected=max(draft.rejected, rejected) if repeats_rows else draft.rejected + rejected)


def dismisses_rejected_rows(spec: TaskSpec) -> bool:
    return DISMISS_REJECTED in spec.expect.dismissed


def describe_rejected_rows(count: int, tables: str, rerun: Rerun | None) -> str:
    """Return the warning about rows that earlier calls have rejected. It suggests `rerun`, if given, as the remedy."""
    remedy = f"to copy them, remove the cause and {rerun}; " if rerun else ""
    place = f" of {tables}" if tables else ""
    return (
        f"earlier calls have rejected {format_count(count, 'row')}{place}, which the copy may lack; "
        f"{remedy}to dismiss this, {SetOption('expect.dismiss', DISMISS_REJECTED)} once"
    )


def find_cursor(job: Job, end: Checkpoint) -> Any:
    """Compute the cursor that follows a run whose only shard ends at `end`, as the steward will from its report."""
    if job.since and job.since.field:
        return advance_cursor(job.cursor, [end.max_cursor])
    if end.position is None:
        return job.since and job.since.value
    return end.position if job.since or job.key.kind == JobKind.SOLO else None


def find_bookmark_key(history: SinkHistory, draft: BookmarkDraft) -> str:
    """Return the key (`Bookmark.source`) of the bookmark that the job continues, or else the key of its `draft`.

    A bookmark is also found by its aliases, so that it keeps its key when the source's server is replaced.
    """
    bookmarks = decode_bookmarks(history.bookmarks)
    if draft.source in bookmarks:
        return draft.source
    for bookmark in sorted(bookmarks.values(), key=lambda bookmark: bookmark.run, reverse=True):
        with contextlib.suppress(msgspec.DecodeError):
            if set(draft.aliases) & set(msgspec.json.decode(bookmark.state, type=SavedState).aliases):
                return bookmark.source
    return draft.source


def read_saved_state(plugins: JobPlugins, history: SinkHistory, source: str) -> SavedState | None:
    """Return the state in the bookmark of a source; None if the published rows have none."""
    bookmark = decode_bookmarks(history.bookmarks).get(source)
    if bookmark is None or bookmark.generation != history.generation:
        return None

    state = _decode_state(plugins, bookmark)
    settings = state.settings
    if settings and (state.rules != _hash_rules(plugins.info) or replaces_copy(settings)):  # they no longer bind
        if settings.mode != plugins.info.spec.mode:
            state = state.drop_cursor()
        state = replace(state, settings=None)
    return replace(state, run=bookmark.run, generation=bookmark.generation)


def read_incremental_state(plugins: JobPlugins, history: SinkHistory) -> SavedState | None:
    """Return the saved state of the command's incremental twin, which upserts the same rows with a cursor.

    Returns None if the published generation has no such bookmark, or if the job leaves no bookmark itself.
    """
    draft = get_draft(plugins.info.job)
    if draft is None:
        return None
    for bookmark in sorted(decode_bookmarks(history.bookmarks).values(), key=lambda saved: saved.run, reverse=True):
        if bookmark.after is not None and (bookmark.rows, bookmark.generation) == (draft.rows, history.generation):
            return _decode_state(plugins, bookmark)
    return None


def _decode_state(plugins: JobPlugins, bookmark: Bookmark) -> SavedState:
    """Decode and decrypt the state in a bookmark. If either fails, the result has `is_lost` set and no cursor."""
    state = SavedState(is_lost=True)
    with contextlib.suppress(msgspec.DecodeError, CollectError):
        state = msgspec.json.decode(bookmark.state, type=SavedState)
        if state.sealed:
            cursor, notes = create_mask_cipher(plugins).decrypt(state.sealed)
            state = replace(state, cursor=cursor, notes=notes, sealed=None, is_lost=False)
    return state


def read_empty_fields(history: SinkHistory) -> tuple[str, ...]:
    """Return the fields that were null in every row of a run, from all bookmarks in a sink.

    The bookmarks of other sources count too, because a job may read another file or query in each run.
    """
    names = set[str]()
    for bookmark in decode_bookmarks(history.bookmarks).values():
        with contextlib.suppress(msgspec.DecodeError):
            names.update(msgspec.json.decode(bookmark.state, type=SavedState).empty_fields)
    return tuple(sorted(names))


def create_mask_cipher(plugins: JobPlugins) -> CheckpointCipher:
    key = plugins.read_mask_key()
    return CheckpointCipher(key=key, encrypts=bool(key))


def _hash_rules(info: JobInfo) -> str:
    rule = merge_stream_rules(info.task_spec, info.stream_name)
    sink = info.task_spec.sink[0]
    return hash_parts(info.stream_name, rule.mode, rule.key, sink.get("mode"), sink.get("key"))


def select_names(names: BoundNames, stream: str) -> BoundNames:
    return BoundNames(*(select_fields(part, stream) for part in msgspec.structs.astuple(names)))


def select_fields(fields: Fields, stream: str) -> Fields:
    """Return the entries of one stream, or all if `stream` is "". Task-wide keys, which begin with NUL, are kept."""
    return {key: names for key, names in fields.items() if stream in ("", key) or key.startswith("\0")}
