"""What is known about one table before a run: `PlanInputs` when it is planned, and `SinkInputs` with its sink open.

No input has a default, so a caller cannot forget one.
"""

import enum
from dataclasses import dataclass
from typing import Literal


class Owner(enum.Enum):
    """Who has written the table's rows, relative to the task, target or `collect copy` command that is about to run."""

    NOBODY = "no job with this name has written there"
    THIS_JOB = "they are the job's own, or it may share the table"
    NAMESAKE = "another job with the same name, and so the same id"
    SUCCESSOR = "a task that has taken over the copy which this command has begun"
    OTHER_TASK = "a task that needs the table for itself, and exists, is unknown, or cannot be reached"
    DELETED_TASK = "all tasks that have written it were of this tenant, and are deleted"


# ---- when the run is planned


class Request(enum.Enum):
    """What the user has asked of this run. If several apply, the first one counts."""

    REFRESH = "a full refresh, or an edit that makes the earlier rows invalid"
    RELOAD = "a reload by key"
    ACCEPT_NEW = "copy the tables or columns that a mask has held back so far"
    NOTHING = "an ordinary run"


class Reading(enum.Enum):
    """What each run of a task or of a `collect copy` command reads from its source."""

    ONE_OFF = "all rows, for a new copy, as a plain `collect copy` does. It keeps its state only to finish that copy"
    COMPARED = "the same, but the source, such as a crawl, compares its rows with those of the last run"
    FULL = "all rows, as one of a series of runs"
    INCREMENTAL = "only what is new"
    LOG = "a change stream"


@dataclass(frozen=True, kw_only=True)
class Intent:
    """What the user has asked for, in the options of the task or command, or for this run alone.

    Attributes:
        appends: The rows are added without a key, so a row that is read again is stored twice.
        states_mode: The user has explicitly given a write mode or a key.
        accepts_sink: The user wants to continue at the cursor (`--accept-sink`), whatever has happened to the sink or
            to the address of the source.
        min_generation: The generation of the task. No table starts over below it.

    """

    request: Request
    reading: Reading
    appends: bool
    states_mode: bool
    accepts_sink: bool
    min_generation: int

    @property
    def is_one_off(self) -> bool:
        return self.reading in (Reading.ONE_OFF, Reading.COMPARED)


class CursorState(enum.Enum):
    """How far the earlier runs have read."""

    AT_START = "the next run reads all rows anyway"
    ADVANCED = "past some rows, which the next run would not read again"
    LOST = "unknown, for example because the cursor was encrypted with a key that is gone"


class SourceState(enum.Enum):
    """How the source compares with the one that the earlier runs have read."""

    SAME = "it has the same address, or the server's own id shows that it is the same database"
    MOVED = "it has another address or other options, and no edit of the job has told of that"
    ALTERED = "it no longer has the key or the cursor column with which they were published"


class LastRun(enum.Enum):
    """How the last run has ended."""

    FINISHED = "it has left nothing to do"
    INTERRUPTED = "it was interrupted, or has failed in a way that a retry repairs"
    OUTDATED = "it was interrupted, and the input is no longer the one to which its positions refer"


@dataclass(frozen=True, kw_only=True)
class KnownPast:
    """What the earlier runs have left for this one, in the ledger of the task or in a bookmark.

    Attributes:
        generation: The generation in which those runs have written.
        is_published: Whether one of them was published in that generation.

    """

    generation: int
    is_published: bool
    cursor: CursorState
    source: SourceState
    last_run: LastRun


@dataclass(frozen=True, kw_only=True)
class TableContent:
    """What `collect copy` has found by inspecting the sink table before its run.

    Attributes:
        published_generation: The generation of the last published run; None if there is none.
        has_rows: The table exists, and is not empty.
        is_replaced: Each run replaces its rows.
        is_expendable: Starting over would delete no row that the write mode must keep, for example because the table is
            empty.
        is_consumed: Another program removes the rows on purpose.
        ends_at_start: Its highest cursor value is the one that the user has given as `incremental.start`.
        has_failed_refresh: The newest generation was never published, and the sink can return to the one before.
        has_generation_conflict: The tables that start together with this one have no generation in common.

    """

    published_generation: int | None
    has_rows: bool
    is_replaced: bool
    is_expendable: bool
    is_consumed: bool
    ends_at_start: bool
    has_failed_refresh: bool
    has_generation_conflict: bool


@dataclass(frozen=True, kw_only=True)
class PlanInputs:
    """The inputs that decide the generation of a run, and where it begins to read. They are known when it is planned.

    Attributes:
        past: What earlier runs have left. None if no run is known, or its state does not belong to these rows.
        generation: The newest generation in which a run is known to have begun to write.
        is_ahead: Whether a later version of the task or command has written to the table.
        content: What an inspection of the table has found. None for a task or a target, whose rows must then be kept,
            because no user is there to confirm a start.

    """

    intent: Intent
    past: KnownPast | None
    owner: Literal[Owner.NOBODY, Owner.THIS_JOB, Owner.NAMESAKE, Owner.SUCCESSOR]
    generation: int
    is_ahead: bool
    content: TableContent | None


# ---- with the sink open


@dataclass(frozen=True, kw_only=True)
class RunIntent:
    """The properties of a planned run that decide whether it may write to the sink as it finds it.

    Attributes:
        is_full: It reads all rows, so it has no cursor that could be behind or ahead of the sink.
        follows_run: It continues a run that was published in its generation.
        refreshes_table: The task has several tables, and the user has asked for a full refresh of this one.
        accepts_sink: The user has decided that it continues with the sink as it is.
        may_take_over: It begins a full refresh that the user has confirmed, so it may replace the rows of a deleted
            task.
        is_replayable: The source can deliver the sink's rows again.
        deduplicates: Repeating a run stores nothing twice.
        is_consumed: Another program removes the rows on purpose.

    """

    is_full: bool
    follows_run: bool
    refreshes_table: bool
    accepts_sink: bool
    may_take_over: bool
    is_replayable: bool
    deduplicates: bool
    is_consumed: bool


class HistoryState(enum.Enum):
    """How the runs that the sink has published compare with those that the task or command knows of."""

    AGREES = "the sink has the last run that has stored rows, and no unknown one"
    BEHIND = "its last run is an older one, as after a restore"
    GONE = "it has no trace of the earlier runs"
    AHEAD = "it has a later run, which the job does not know"
    MISSED_EDIT = "it has such a run with other transforms, so the table should have started over"
    LATER_VERSION = "a newer generation has begun to write there"


class BookmarkState(enum.Enum):
    """What the bookmarks of `collect copy` in the sink mean for the run."""

    NONE = "it has its past from elsewhere"
    CONTINUED = "it begins where its bookmark says"
    MOVED = "another call has moved its bookmark since it was planned"


class RowLoss(enum.Enum):
    """Which of the rows that earlier runs have published are missing from the sink table."""

    NONE = "nothing, as far as the sink can tell"
    ERASED = "it has fewer rows, but still its newest ones"
    RESTORED = "its newest rows are missing or older"
    EMPTIED = "it has no rows"
    REWINDING = "an earlier run has found a gap, and no published run has closed it yet"


@dataclass(frozen=True, kw_only=True)
class NewestRows:
    """What a sink has found by looking up a table's newest rows, and what the run could do if some are missing.

    Attributes:
        knows_highest_value: It is known up to which cursor value a table that was restored from a backup is complete,
            so that the run can continue there.
        appends: One of the sinks has no key, so a row that is read again is stored twice.
        has_cursor: The run skips what earlier runs have read.
        has_begun: The run may have stored its plan or its rows, so it can no longer begin at another cursor.
        accepts_restore: An append may go on although its table was restored.
        refills: The run copies an emptied table again. This is set only for a target of `collect copy`, whose table was
            not inspected when the run was planned.

    """

    loss: RowLoss
    knows_highest_value: bool
    appends: bool
    has_cursor: bool
    has_begun: bool
    accepts_restore: bool
    refills: bool


@dataclass(frozen=True, kw_only=True)
class SinkInputs:
    """What is known with the sink open, before the run writes and again before it is published.

    Attributes:
        has_older_generation: The published rows are of an older generation, so publishing the run replaces them.
        lacks_rows: The sink has fewer rows or files than it has published.
        rows: The result of looking up the newest rows. None unless the run continues published rows, and the sink has
            looked them up.

    """

    run: RunIntent
    owner: Literal[Owner.THIS_JOB, Owner.NAMESAKE, Owner.OTHER_TASK, Owner.DELETED_TASK]
    history: HistoryState
    bookmark: BookmarkState
    has_older_generation: bool
    lacks_rows: bool
    rows: NewestRows | None
