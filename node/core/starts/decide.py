"""The rules for the start of a run. The first one that applies gives the answer.

Invariants, which the tests check for every combination of facts:

- Rows are replaced only if the user has asked for that, or if none is lost that the write mode keeps. The exception is
  a change stream without a position, which its caller must have confirmed.
- A cursor is never continued past missing rows without a reason that the caller reports.
"""

from node.core.starts.answers import StartAction, StartReason, TableStart
from node.core.starts.facts import KnownPast, Owner, StartFacts


def decide_start(facts: StartFacts) -> TableStart:
    """Decide how the next run begins in one table."""
    intent = facts.intent
    past = facts.past

    if other_writer := _find_other_writer(facts):
        return TableStart(StartAction.REFUSE, other_writer)
    if facts.table.owner is not Owner.NONE:
        return _start_in_taken_table(facts)
    if intent.refreshes:
        return _start_over(facts, StartReason.REQUESTED)
    if intent.is_edited:
        return _start_over(facts, StartReason.EDITED)
    if refusal := _find_refusal(facts):
        return TableStart(StartAction.REFUSE, refusal)
    if _must_roll_back(facts):
        return TableStart(StartAction.ROLL_BACK, StartReason.FAILED_REFRESH)

    if past is None or past.is_cursor_lost:
        return _start_without_cursor(facts)
    if _is_copy_gone(facts, past):
        return _start_without_loss(facts, StartReason.COPY_GONE)
    if _is_superseded(facts, past):
        return _start_without_cursor(facts)

    if intent.reloads and intent.is_one_off:
        return _start_over(facts, StartReason.REQUESTED)
    if intent.reloads:
        return _keep_rows(facts, StartAction.RELOAD, StartReason.REQUESTED)
    return _start_at_cursor(facts, past)


def _start_at_cursor(facts: StartFacts, past: KnownPast) -> TableStart:
    """A cursor is known. Decide whether it still fits the source and the table."""
    if facts.intent.appends and past.has_progress and past.has_other_server:
        return _append_from_other_server(facts, past)
    if _has_lost_rows(facts, past):
        return _recover_lost_rows(facts)
    return _follow_last_run(facts, past)


def _find_other_writer(facts: StartFacts) -> StartReason | None:
    """Return why the rows are not this job's to replace, even by a refresh or an edit; None if they are."""
    if facts.table.is_ahead and not facts.intent.accepts_sink:
        return StartReason.SINK_AHEAD
    if facts.table.is_other_copy and not facts.intent.states_mode:
        return StartReason.OTHER_COPY
    return None


def _start_in_taken_table(facts: StartFacts) -> TableStart:
    """Only a refresh takes the table of a deleted task, because its rows may be a history."""
    if facts.table.owner is Owner.OTHER:
        return TableStart(StartAction.REFUSE, StartReason.TAKEN)
    if facts.intent.refreshes:
        return _start_over(facts, StartReason.ABANDONED)
    return TableStart(StartAction.REFUSE, StartReason.ABANDONED)


def _find_refusal(facts: StartFacts) -> StartReason | None:
    """Return why the run can neither keep the rows of the table nor replace them unasked; None if it can go on."""
    if facts.intent.reloads and facts.intent.appends:
        return StartReason.WOULD_DOUBLE
    if facts.table.is_handed_over:
        return StartReason.HANDED_OVER
    if facts.past and facts.past.has_lost_key_or_cursor:
        return StartReason.KEY_OR_CURSOR_LOST
    if facts.past and _may_be_other_database(facts, facts.past):
        return StartReason.MOVED
    return None


def _may_be_other_database(facts: StartFacts, past: KnownPast) -> bool:
    """A mistake in a list of targets would mix the rows of two customers, so not even an upsert goes on unasked."""
    return past.has_moved and not (past.is_same_database or facts.intent.reloads or facts.intent.accepts_sink)


def _must_roll_back(facts: StartFacts) -> bool:
    """The state from before a failed refresh still counts. A refresh that was only interrupted is finished instead."""
    if not facts.table.has_failed_refresh or facts.intent.is_one_off or facts.intent.follows_log:
        return False
    past = facts.past
    is_interrupted = past is not None and past.has_unfinished_run and past.generation >= facts.table.generation
    return facts.intent.reloads or not is_interrupted


def _is_copy_gone(facts: StartFacts, past: KnownPast) -> bool:
    return past.has_progress and not (facts.table.has_rows or facts.table.is_consumed)


def _has_lost_rows(facts: StartFacts, past: KnownPast) -> bool:
    table = facts.table
    return past.has_progress and not table.is_consumed and (table.has_fewer_rows or table.lacks_newest_rows)


def _recover_lost_rows(facts: StartFacts) -> TableStart:
    """Old rows were erased on purpose, and must not come back. The newest ones are lost by a restore."""
    if not facts.table.lacks_newest_rows:
        return _keep_rows(facts, StartAction.CONTINUE, StartReason.ROWS_ERASED)
    if facts.intent.appends and not facts.intent.accepts_restore:
        return TableStart(StartAction.REFUSE, StartReason.RESTORED)
    if facts.table.knows_highest_value:
        return _keep_rows(facts, StartAction.REWIND, StartReason.RESTORED)
    action = StartAction.CONTINUE if facts.intent.appends else StartAction.RELOAD
    return _keep_rows(facts, action, StartReason.RESTORED)


def _is_superseded(facts: StartFacts, past: KnownPast) -> bool:
    """Check whether the table has started over since the known runs, which voids their cursor."""
    return past.is_published and past.generation < facts.table.generation


def _start_without_cursor(facts: StartFacts) -> TableStart:
    """All rows are read. Decide whether they replace those of the table, or join them."""
    intent = facts.intent
    table = facts.table
    reason = StartReason.NO_CURSOR

    if intent.is_one_off or (intent.replaces and table.has_rows):
        return _start_over(facts, reason)
    if intent.reloads:
        return _keep_rows(facts, StartAction.RELOAD, reason)

    # A new position in a log needs a new generation. Only the first load can join the rows of others.
    if intent.follows_log:
        joins_table = intent.states_mode and not table.knows_job
        return _keep_rows(facts, StartAction.RELOAD, reason) if joins_table else _start_over(facts, reason)

    # A full append or upsert reads all rows each time, so it normally gains nothing from a new generation.
    if table.is_expendable and (intent.is_incremental or table.has_generation_conflict):
        return _start_without_loss(facts, reason)
    if intent.appends and table.ends_at_start:
        return _keep_rows(facts, StartAction.CONTINUE, StartReason.GIVEN_START)
    if intent.appends and not intent.can_ask:
        return TableStart(StartAction.REFUSE, reason)
    return _keep_rows(facts, StartAction.RELOAD, reason)


def _append_from_other_server(facts: StartFacts, past: KnownPast) -> TableStart:
    """An upgraded server has the same rows. One that lies behind the cursor would get new rows below it."""
    if past.is_source_behind and not facts.intent.accepts_sink:
        return TableStart(StartAction.REFUSE, StartReason.OTHER_SERVER)
    return _keep_rows(facts, StartAction.CONTINUE, StartReason.OTHER_SERVER)


def _follow_last_run(facts: StartFacts, past: KnownPast) -> TableStart:
    """The past agrees with the table. Decide whether to finish its last run, or to begin the next one."""
    intent = facts.intent

    # Only a new run can accept what was held back.
    if past.has_unfinished_run and not (past.has_source_changed or intent.accepts_new):
        return _keep_rows(facts, StartAction.RESUME, StartReason.ORDINARY)

    if intent.is_one_off:
        if intent.accepts_new:
            return _start_over(facts, StartReason.REQUESTED)
        if past.has_unfinished_run:
            return _start_over(facts, StartReason.SOURCE_CHANGED)
        if not intent.compares_runs:
            return _start_over(facts, StartReason.ORDINARY)
    return _keep_rows(facts, StartAction.CONTINUE, StartReason.ORDINARY)


# ---- the generation of each answer


def _keep_rows(facts: StartFacts, action: StartAction, reason: StartReason) -> TableStart:
    """Stay in the newest generation."""
    return TableStart(action, reason, _find_newest_generation(facts))


def _start_over(facts: StartFacts, reason: StartReason) -> TableStart:
    """Begin a generation above all others. The sink then refuses every earlier run that is still writing."""
    generation = max(_find_newest_generation(facts) + 1, facts.intent.min_generation)
    return TableStart(StartAction.START_OVER, reason, generation)


def _start_without_loss(facts: StartFacts, reason: StartReason) -> TableStart:
    """Start over just above the published rows. Two calls that overlap thus share a generation, and one bookmark."""
    table = facts.table
    above_published = 0 if table.published_generation is None else table.published_generation + 1
    generation = max(above_published, table.generation, facts.intent.min_generation)
    return TableStart(StartAction.START_OVER, reason, generation)


def _find_newest_generation(facts: StartFacts) -> int:
    known = facts.past.generation if facts.past else facts.intent.min_generation
    return max(known, facts.table.generation)
