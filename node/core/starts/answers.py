"""The answers of `decide_start`. Each caller words the reasons itself, because the remedies differ."""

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
    REFUSE = "leave the table alone"


class StartReason(enum.Enum):
    """Why the run does that."""

    ORDINARY = "nothing special has happened"
    REQUESTED = "the user has asked for it"
    EDITED = "the job was edited or reset"
    NO_CURSOR = "no cursor is known for the rows of the table"
    COPY_GONE = "the table was dropped or emptied"
    FAILED_REFRESH = "a refresh or replacement has failed before it was published"
    OTHER_SERVER = "another server answers for the source"
    GIVEN_START = "the user has said where the rows of the table end"
    ROWS_ERASED = "the table has fewer rows, but still its newest ones"
    RESTORED = "the newest rows of the table are missing or older"
    SOURCE_CHANGED = "the input has changed since the last run was interrupted"
    WOULD_DOUBLE = "a reload without a key would store the rows twice"
    MOVED = "the cursor belongs to another address or other options"
    SINK_AHEAD = "a later version of the job has written the table"
    OTHER_COPY = "the rows belong to another job with the same name"
    TAKEN = "the table belongs to another task"
    ABANDONED = "the table belongs to a task that was deleted"
    HANDED_OVER = "a task has taken over the copy"
    KEY_OR_CURSOR_LOST = "the source has changed its key, or dropped its cursor column"


@dataclass(frozen=True)
class TableStart:
    """How a run begins in one table. `generation`: the one in which it writes; a refusal has none."""

    action: StartAction
    reason: StartReason
    generation: int = 0

    @property
    def keeps_cursor(self) -> bool:
        """Whether the run skips what earlier runs have read."""
        return self.action in (StartAction.RESUME, StartAction.CONTINUE)
