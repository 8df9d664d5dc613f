"""The rules for the start of a run. The first one that applies gives the answer.

Invariants, which the tests check for every combination of inputs:

- Rows are replaced only if the user has asked for that, or if none is lost that the write mode keeps. The exception is
  a change stream without a position, which its caller must have confirmed.
- A cursor is never continued past missing rows without a reason that the caller reports.
- A run writes among the rows of another job only if the user has accepted that, or if it continues their bookmark.
"""

from node.core.starts.answers import Acceptance, StartAction, StartReason, TableStart
from node.core.starts.inputs import (
    BookmarkState,
    CursorState,
    HistoryState,
    KnownPast,
    LastRun,
    NewestRows,
    Owner,
    PlanInputs,
    Reading,
    Request,
    RowLoss,
    SinkInputs,
    SourceState,
    TableContent,
)


def decide_start(inputs: PlanInputs | SinkInputs) -> TableStart:
    """Decide how a run begins in one table: whether it resumes, continues, reloads, starts over or is refused.

    It is called with `PlanInputs` when the run is planned, and with `SinkInputs` once the sink is open.
    """
    if isinstance(inputs, SinkInputs):
        return _decide_with_sink(inputs)
    return _decide_plan(inputs)


# ---- when the run is planned


def _decide_plan(inputs: PlanInputs) -> TableStart:
    """Decide where the run begins to read, and in which generation it writes.

    Only `collect copy` has inspected its sink by now, so `inputs.content` is None for a task or a target.
    """
    intent = inputs.intent
    past = inputs.past
    content = inputs.content

    if other_writer := _find_other_writer(inputs):
        return TableStart(StartAction.REFUSE, other_writer)
    # A refresh is the way out of the refusals below, such as a changed key, so it comes before them.
    if intent.request is Request.REFRESH:
        return _start_over(inputs, StartReason.REQUESTED)
    if refusal := _find_refusal(inputs):
        return TableStart(StartAction.REFUSE, refusal)
    if content and _must_roll_back(inputs, content):
        return TableStart(StartAction.ROLL_BACK, StartReason.FAILED_REFRESH)

    # This is the first run, or the state of the earlier ones is lost, as when their state folder was deleted.
    if past is None or past.cursor is CursorState.LOST:
        return _start_without_cursor(inputs)
    # Somebody has dropped or emptied the table. Continuing at the cursor would leave the earlier rows missing.
    if content and _is_copy_gone(past, content):
        return _start_without_loss(inputs, content, StartReason.COPY_GONE)
    if _is_superseded(inputs, past):
        return _start_without_cursor(inputs)

    # A plain `collect copy` makes a new copy each time, so it has no earlier rows for a reload to keep.
    if intent.request is Request.RELOAD and intent.is_one_off:
        return _start_over(inputs, StartReason.REQUESTED)
    if intent.request is Request.RELOAD:
        return _keep_rows(inputs, StartAction.RELOAD, StartReason.REQUESTED)
    return _follow_last_run(inputs, past)


def _find_other_writer(inputs: PlanInputs) -> StartReason | None:
    """Return the reason to refuse a run because another writer owns the table's rows, or None.

    That writer is a later version of the task or command, or another one with the same name. A full refresh does not
    lift the refusal: the user must accept the sink in the first case, and name a write mode in the second.
    """
    if inputs.is_ahead and not inputs.intent.accepts_sink:
        return StartReason.SINK_AHEAD
    if inputs.owner is Owner.NAMESAKE and not inputs.intent.states_mode:
        return StartReason.OTHER_COPY
    return None


def _find_refusal(inputs: PlanInputs) -> StartReason | None:
    """Return the reason to refuse a run that is not a full refresh, or None if it can go on.

    Such a run could not safely add to the table's rows, for example because the source has changed its key, and it must
    not replace them unless the user asks for that.
    """
    intent = inputs.intent
    reloads = intent.request is Request.RELOAD
    source = inputs.past.source if inputs.past else SourceState.SAME

    if reloads and intent.appends:
        return StartReason.WOULD_DOUBLE
    if inputs.owner is Owner.SUCCESSOR:
        return StartReason.HANDED_OVER
    if source is SourceState.ALTERED:
        return StartReason.KEY_OR_CURSOR_LOST
    # A mistake in a list of targets would mix the rows of two customers, so not even an upsert goes on unasked.
    if source is SourceState.MOVED and not (reloads or intent.accepts_sink):
        return StartReason.MOVED
    return None


def _must_roll_back(inputs: PlanInputs, content: TableContent) -> bool:
    """Check whether a failed refresh must be withdrawn, so that the state from before it counts again.

    A refresh that was only interrupted is finished instead.
    """
    intent = inputs.intent
    if not content.has_failed_refresh or intent.is_one_off or intent.reading is Reading.LOG:
        return False
    past = inputs.past
    is_interrupted = past is not None and past.last_run is not LastRun.FINISHED and past.generation >= inputs.generation
    return intent.request is Request.RELOAD or not is_interrupted


def _is_copy_gone(past: KnownPast, content: TableContent) -> bool:
    return past.cursor is CursorState.ADVANCED and not (content.has_rows or content.is_consumed)


def _is_superseded(inputs: PlanInputs, past: KnownPast) -> bool:
    """Check whether the table has started over since the known runs, which voids their cursor."""
    return past.is_published and past.generation < inputs.generation


def _start_without_cursor(inputs: PlanInputs) -> TableStart:
    """Decide whether a run without a cursor, which reads all rows, replaces the rows of the table or adds to them."""
    intent = inputs.intent
    content = inputs.content
    reason = StartReason.NO_CURSOR

    # A plain `collect copy` replaces the rows in any case, and so does `--write-mode replace`. In that mode, an empty
    # table has nothing to replace, and starts by the rules below like any other empty table.
    if intent.is_one_off or (content and content.is_replaced and content.has_rows):
        return _start_over(inputs, reason)
    if intent.request is Request.RELOAD:
        return _keep_rows(inputs, StartAction.RELOAD, reason)

    # A change stream without a position needs a new generation. The exception is its first load with a stated write
    # mode, such as `--write-mode upsert`, which keeps the rows that others have put into the table.
    if intent.reading is Reading.LOG:
        joins_table = intent.states_mode and inputs.owner is Owner.NOBODY
        return _keep_rows(inputs, StartAction.RELOAD, reason) if joins_table else _start_over(inputs, reason)

    if content is None:  # a task or a target: no user is there to confirm that an append stores the rows twice
        if intent.appends:
            return TableStart(StartAction.REFUSE, reason)
        return _keep_rows(inputs, StartAction.RELOAD, reason)

    # Starting over loses nothing here, for example because the table is empty or holds a plain copy of this source.
    # A full append or upsert reads all rows each time, so it normally gains nothing from a new generation.
    if content.is_expendable and (intent.reading is Reading.INCREMENTAL or content.has_generation_conflict):
        return _start_without_loss(inputs, content, reason)
    # The user has set `incremental.start` to the table's highest cursor value, so that no row is appended twice.
    if intent.appends and content.ends_at_start:
        return _keep_rows(inputs, StartAction.CONTINUE, StartReason.GIVEN_START)
    return _keep_rows(inputs, StartAction.RELOAD, reason)


def _follow_last_run(inputs: PlanInputs, past: KnownPast) -> TableStart:
    """Decide whether to finish the last run or to begin the next, once the known runs agree with the table."""
    intent = inputs.intent
    accepts_new = intent.request is Request.ACCEPT_NEW

    # Only a new run can accept what was held back.
    if past.last_run is LastRun.INTERRUPTED and not accepts_new:
        return _keep_rows(inputs, StartAction.RESUME, StartReason.ORDINARY)

    if intent.is_one_off:
        if accepts_new:
            return _start_over(inputs, StartReason.REQUESTED)
        if past.last_run is LastRun.OUTDATED:
            return _start_over(inputs, StartReason.SOURCE_CHANGED)
        if intent.reading is not Reading.COMPARED:
            return _start_over(inputs, StartReason.ORDINARY)
    return _keep_rows(inputs, StartAction.CONTINUE, StartReason.ORDINARY)


# ---- the generation of a plan


def _keep_rows(inputs: PlanInputs, action: StartAction, reason: StartReason) -> TableStart:
    """Return a start that keeps the rows of the table, by staying in the newest generation."""
    return TableStart(action, reason, _find_newest_generation(inputs))


def _start_over(inputs: PlanInputs, reason: StartReason) -> TableStart:
    """Begin a generation above all others. The sink then refuses every earlier run that is still writing."""
    generation = max(_find_newest_generation(inputs) + 1, inputs.intent.min_generation)
    return TableStart(StartAction.START_OVER, reason, generation)


def _start_without_loss(inputs: PlanInputs, content: TableContent, reason: StartReason) -> TableStart:
    """Return a start that begins a new generation, for a table that has no rows worth keeping.

    Unlike `_start_over`, it counts from the published generation, and joins a newer one that has begun. Two overlapping
    calls of `collect copy` thus share a generation, and one bookmark.
    """
    above_published = 0 if content.published_generation is None else content.published_generation + 1
    generation = max(above_published, inputs.generation, inputs.intent.min_generation)
    return TableStart(StartAction.START_OVER, reason, generation)


def _find_newest_generation(inputs: PlanInputs) -> int:
    known = inputs.past.generation if inputs.past else inputs.intent.min_generation
    return max(known, inputs.generation)


# ---- with the sink open


def _decide_with_sink(inputs: SinkInputs) -> TableStart:
    if inputs.owner is Owner.OTHER_TASK:
        return TableStart(StartAction.REFUSE, StartReason.TAKEN)
    if inputs.owner is Owner.DELETED_TASK:  # its rows may be a history, so only a confirmed refresh takes them
        action = StartAction.TAKE_OVER if inputs.run.may_take_over else StartAction.REFUSE
        return TableStart(action, StartReason.ABANDONED)
    if conflict := _find_unknown_writes(inputs):
        return _refuse_unless_accepted(inputs, conflict)

    if inputs.run.is_full:
        return TableStart(StartAction.CONTINUE, StartReason.ORDINARY)
    # The newest rows tell more than the history: they show whether a gap matters, and where it begins.
    if inputs.rows and (recovery := _recover_rows(inputs.rows)):
        return recovery
    if gap := _find_gap(inputs):
        return _refuse_unless_accepted(inputs, gap)
    return TableStart(StartAction.CONTINUE, StartReason.ORDINARY)


def _find_unknown_writes(inputs: SinkInputs) -> StartReason | None:
    """Return the conflict if the sink has writes that were unknown when the run was planned; None if there is none."""
    run = inputs.run
    # A run that continues a bookmark has read its cursor from the sink, so the cursor fits the rows there. It does not
    # matter who wrote them, such as an earlier `collect copy` in another container. But a newer generation that has
    # begun there voids the bookmark.
    if inputs.bookmark is BookmarkState.CONTINUED and inputs.history is not HistoryState.LATER_VERSION:
        return None

    # Two calls of one command have overlapped, and the other has published the rows after this run's cursor. A full run
    # has no cursor to be overtaken.
    if inputs.bookmark is BookmarkState.MOVED and not run.is_full:
        return StartReason.OVERTAKEN
    if inputs.owner is Owner.NAMESAKE:  # for example, the task was deleted and then submitted again
        return StartReason.OTHER_COPY
    if inputs.history is HistoryState.LATER_VERSION:
        return StartReason.SINK_AHEAD
    if inputs.history is HistoryState.MISSED_EDIT:
        return StartReason.MISSED_EDIT
    # The mesh has forgotten a run, as after a restore of the mesh. Repeating it does harm only if its rows would be
    # stored twice.
    if inputs.history is HistoryState.AHEAD and not (run.is_full or run.deduplicates):
        return StartReason.UNKNOWN_RUN
    return None


def _find_gap(inputs: SinkInputs) -> StartReason | None:
    """Return why the cursor is past rows that the sink lacks; None if it has them all."""
    if inputs.history is HistoryState.BEHIND:
        return StartReason.SINK_BEHIND
    if inputs.history is HistoryState.GONE:
        return None if inputs.run.is_consumed else StartReason.NO_TRACE
    return StartReason.ROWS_MISSING if inputs.lacks_rows else None


def _recover_rows(rows: NewestRows) -> TableStart | None:
    """Decide how a run continues, from what a lookup of the table's newest rows has shown to be missing.

    Returns None if the table was emptied and this run cannot copy it again. The caller then checks for a gap as usual.
    """
    if rows.loss is RowLoss.REWINDING:
        return TableStart(StartAction.REWIND, StartReason.OPEN_GAP)
    if rows.loss is RowLoss.EMPTIED:
        can_refill = rows.refills and not rows.has_begun
        return TableStart(StartAction.RELOAD, StartReason.COPY_GONE) if can_refill else None
    if not (rows.has_cursor or rows.appends):  # the upsert brings back whatever is missing
        return TableStart(StartAction.RELOAD, StartReason.NO_CURSOR)

    if rows.loss is RowLoss.RESTORED:
        return _recover_restored_table(rows)
    if rows.loss is RowLoss.ERASED:  # old rows were erased on purpose, and must not come back
        return TableStart(StartAction.CONTINUE, StartReason.ROWS_ERASED)
    return TableStart(StartAction.CONTINUE, StartReason.ORDINARY)


def _recover_restored_table(rows: NewestRows) -> TableStart:
    """Decide how a run continues in a table that was restored from a backup, and so lacks its newest rows.

    An upsert reads the lost rows again. An append could store rows twice, so the user must agree.
    """
    # A run that has begun would append rows which the next one, going back, would append again.
    is_too_late = rows.has_begun and rows.knows_highest_value
    if rows.appends and (is_too_late or not rows.accepts_restore):
        return TableStart(StartAction.REFUSE, StartReason.RESTORED, acceptance=Acceptance.KEEPS_ROWS)

    if rows.knows_highest_value:
        return TableStart(StartAction.REWIND, StartReason.RESTORED)
    action = StartAction.CONTINUE if rows.appends else StartAction.RELOAD
    return TableStart(action, StartReason.RESTORED)


def _refuse_unless_accepted(inputs: SinkInputs, reason: StartReason) -> TableStart:
    acceptance = _choose_acceptance(inputs, reason)
    if acceptance and inputs.run.accepts_sink:
        return TableStart(StartAction.CONTINUE, StartReason.ACCEPTED)
    return TableStart(StartAction.REFUSE, reason, acceptance=acceptance)


def _choose_acceptance(inputs: SinkInputs, reason: StartReason) -> Acceptance | None:
    """Return what accepting the sink would do to its rows; None if the user cannot accept it."""
    run = inputs.run
    # The sink lacks the runs since the task started over, as after a restore from an earlier backup. This run would
    # replace the older rows without collecting them again. So require a full refresh, if the source allows one.
    if inputs.has_older_generation and run.follows_run and not run.is_full:
        return None if run.is_replayable else Acceptance.DELETES_OLDER_ROWS

    # The sink itself would refuse a run of an older generation, or one whose bookmark has moved.
    if inputs.history is HistoryState.LATER_VERSION or reason is StartReason.OVERTAKEN:
        return None
    # The mesh never recorded the run with the other transforms, so the refresh has got the same generation, and would
    # keep that run's rows. A refresh counts as accepting the sink, so it must be stopped here.
    if reason is StartReason.MISSED_EDIT and run.refreshes_table:
        return None

    # Publishing deletes the rows of an older generation, and a full run is taken to replace the earlier result.
    if inputs.has_older_generation or run.is_full:
        return Acceptance.REPLACES_ROWS
    return Acceptance.KEEPS_ROWS
