"""The answers of `decide_start`. Each caller writes its own message for a reason, as the remedies differ."""

import enum
from dataclasses import dataclass


class StartAction(enum.Enum):
    """What the run does in one table."""

    RESUME = "finish the last run, from its checkpoints"
    CONTINUE = "begin a new run at the cursor"
    REWIND = "begin a new run at the highest cursor value of the table"
    RELOAD = "read all rows, and keep those that the table has"
    START_OVER = "read all rows, and replace those that the table has"
    ROLL_BACK = "withdraw a refresh that was never published, and then decide again"
    TAKE_OVER = "take the table from the deleted tasks that have written it, and then decide again"
    REFUSE = "leave the table alone"


class StartReason(enum.Enum):
    """The reason for a `StartAction`."""

    ORDINARY = "nothing special has happened"
    REQUESTED = "the user has asked for it, or has edited the job"
    ACCEPTED = "the user has accepted the sink as it is"

    # The cursor and the source
    NO_CURSOR = "no cursor is known for the rows of the table"
    GIVEN_START = "the user has said where the rows of the table end"
    WOULD_DOUBLE = "a reload without a key would store the rows twice"
    FAILED_REFRESH = "a refresh or replacement has failed before it was published"
    SOURCE_CHANGED = "the input has changed since the last run was interrupted"
    MOVED = "the cursor belongs to another address or other options"
    KEY_OR_CURSOR_LOST = "the source has changed its key, or dropped its cursor column"

    # The table has lost rows
    COPY_GONE = "the table was dropped or emptied"
    ROWS_ERASED = "the table has fewer rows, but still its newest ones"
    RESTORED = "the newest rows of the table are missing or older"
    OPEN_GAP = "an earlier run has found that, and has not closed the gap"
    ROWS_MISSING = "published rows are missing, and the run cannot tell which"
    SINK_BEHIND = "the sink lacks the last published run"
    NO_TRACE = "the sink has no trace of the earlier runs"

    # Somebody else has written it
    SINK_AHEAD = "a later version of the job has written the table"
    UNKNOWN_RUN = "the sink has a run that the job does not know"
    MISSED_EDIT = "the sink has such a run with other transforms"
    OVERTAKEN = "another call of the command has moved the cursor"
    OTHER_COPY = "the rows belong to another job with the same name"
    HANDED_OVER = "a task has taken over the copy"
    TAKEN = "the table belongs to another task"
    ABANDONED = "the table belongs to a task that was deleted"


class Acceptance(enum.Enum):
    """What a refused run would do to the rows of the sink if the user accepted it."""

    KEEPS_ROWS = "it adds to them"
    DELETES_OLDER_ROWS = "it deletes those of older generations, which the source cannot deliver again"
    REPLACES_ROWS = "it replaces them all, as a full refresh does"


@dataclass(frozen=True)
class TableStart:
    """How a run begins in one table.

    Attributes:
        generation: The generation in which the run writes. It is 0 for a refusal or a rollback, and in an answer to
            `SinkInputs`.
        acceptance: What `--accept-sink` would do to the rows, if the run is refused because the sink contradicts the
            earlier runs. None if that option would not help.

    """

    action: StartAction
    reason: StartReason
    generation: int = 0
    acceptance: Acceptance | None = None

    @property
    def keeps_cursor(self) -> bool:
        """Whether the run skips what earlier runs have read."""
        return self.action in (StartAction.RESUME, StartAction.CONTINUE)
