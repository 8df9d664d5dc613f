"""What is known about one table before a run. Each default describes the ordinary night of an incremental upsert."""

import enum
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Intent:
    """What the user has asked for, by the options of the job or for this run alone.

    Attributes:
        refreshes: A full refresh.
        reloads: A reload by key.
        accepts_new: The run is to copy tables or columns that a mask has held back so far.
        accepts_sink: The cursor is to apply, whatever has happened to the sink or to the address of the source.
        can_ask: The caller can have a start confirmed. A target starts in the middle of a run, so it cannot.
        accepts_restore: An append may go on although its table was restored.
        is_edited: The job was reset or edited since its last run, in a way that makes the earlier rows invalid.
        is_incremental: A run reads only what is new.
        follows_log: The source is a change stream.
        appends: The rows are added without a key, so a row that is read again is stored twice.
        replaces: Each run replaces the rows of the table.
        states_mode: The user has named the write mode, or a key.
        is_one_off: Each call makes a new copy, as a plain `collect copy` does. It keeps its state only to finish that.
        compares_runs: The source, such as a crawl, compares its rows with those of the last run.
        min_generation: The generation of the task. No table starts over below it.

    """

    refreshes: bool = False
    reloads: bool = False
    accepts_new: bool = False
    accepts_sink: bool = False
    can_ask: bool = True
    accepts_restore: bool = False
    is_edited: bool = False
    is_incremental: bool = True
    follows_log: bool = False
    appends: bool = False
    replaces: bool = False
    states_mode: bool = False
    is_one_off: bool = False
    compares_runs: bool = False
    min_generation: int = 0


@dataclass(frozen=True, kw_only=True)
class KnownPast:
    """What the earlier runs have left for this one, in the ledger of the task or in a bookmark.

    Attributes:
        generation: The one in which they have written.
        is_published: One of them was published in that generation.
        has_progress: They have moved a cursor past some rows, which the next run would not read again.
        is_cursor_lost: That cursor is unknown, for example because it was encrypted with a key that is gone.
        has_moved: They have read another address, or with other options, and no edit of the job has told of that.
        is_same_database: Only the address differs, and the server's own id shows that it leads to the same database.
        has_other_server: They have read from a server with another id.
        is_source_behind: The highest cursor value of the source is below their cursor.
        has_unfinished_run: The last one was interrupted, or has failed in a way that a retry repairs.
        has_source_changed: The input is no longer the one to which the positions of that run refer.
        has_lost_key_or_cursor: The source no longer has the key or the cursor column with which they were published.

    """

    generation: int = 0
    is_published: bool = True
    has_progress: bool = True
    is_cursor_lost: bool = False
    has_moved: bool = False
    is_same_database: bool = False
    has_other_server: bool = False
    is_source_behind: bool = False
    has_unfinished_run: bool = False
    has_source_changed: bool = False
    has_lost_key_or_cursor: bool = False


class Owner(enum.Enum):
    """Whether another task stands in the way of this job."""

    NONE = "the table is the job's own, or may be shared"
    OTHER = "it belongs to a task that exists, is unknown, or cannot be reached"
    DELETED = "all tasks that have written it were of this tenant, and are deleted"


@dataclass(frozen=True, kw_only=True)
class FoundTable:
    """What the sink says about the table. A caller that has not looked leaves the defaults: rows that must be kept.

    Attributes:
        generation: The newest one in which a run has begun to write.
        published_generation: That of the last published run; None if there is none.
        has_rows: The table exists, and is not empty.
        ends_at_start: Its highest cursor value is the one that the user has given as `incremental.start`.
        has_failed_refresh: The newest generation was never published, and the sink can return to the one before.
        has_fewer_rows: Somebody else has deleted rows since the last run.
        lacks_newest_rows: The newest rows that the job has published are missing or older.
        knows_highest_value: The highest cursor value of the job's own rows is known.
        is_consumed: Another program removes the rows on purpose.
        is_expendable: Replacing the rows would lose none that the write mode keeps.
        knows_job: A job with this name has written there.
        is_ahead: A later version of the job has written there.
        is_other_copy: The rows are those of another job with the same name, and the user was not asked about them.
        owner: See `Owner`.
        is_handed_over: A task has taken over the copy that this command has begun.
        has_generation_conflict: The tables that start together with this one have no generation in common.

    """

    generation: int = 0
    published_generation: int | None = None
    has_rows: bool = True
    ends_at_start: bool = False
    has_failed_refresh: bool = False
    has_fewer_rows: bool = False
    lacks_newest_rows: bool = False
    knows_highest_value: bool = False
    is_consumed: bool = False
    is_expendable: bool = False
    knows_job: bool = True
    is_ahead: bool = False
    is_other_copy: bool = False
    owner: Owner = Owner.NONE
    is_handed_over: bool = False
    has_generation_conflict: bool = False


@dataclass(frozen=True, kw_only=True)
class StartFacts:
    """The input of `decide_start`. `past`: None if no earlier run is known, or its state is not that of these rows."""

    intent: Intent
    past: KnownPast | None
    table: FoundTable = FoundTable()
