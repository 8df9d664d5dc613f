"""What the user looks at, and the commands that the user can give."""

from typing import Literal, NamedTuple

import msgspec

Screen = Literal["cluster", "tasks", "batches", "nodes", "node", "task", "batch", "sites"]
Focus = Literal["work", "members", "problems", "causes", "streams", "shards", "sites"]
SORTS = ("state", "name", "rate", "progress", "priority")


class Page(NamedTuple):
    """A view that covers the screen: one of `tui.pages`, "events", "warnings" or "help".

    Attributes:
        ref: The task or the site that it is about.
        run: For the log of a task, the only run to show.

    """

    name: str
    ref: str = ""
    run: str | None = None


class TaskBatchRef(NamedTuple):
    tenant: str
    name: str


class Link(NamedTuple):
    """The place that Enter opens. `UiState` describes the fields."""

    screen: Screen = "cluster"
    ref: str = ""
    batch: TaskBatchRef | None = None
    cause: str | None = None
    page: Page | None = None


class ControlCommand(NamedTuple):
    """An action for some tasks.

    Attributes:
        action: One of `keys.ACTIONS`, "resume", "retry", "priority=N" or "rate=N".
        refs: The ids of the tasks.
        site: The only site at which it applies.
        losses: What it would destroy, according to the node. Confirming the command accepts that.

    """

    action: str
    refs: tuple[str, ...]
    site: str | None = None
    losses: str = ""


class BulkCommand(NamedTuple):
    """An action for all tasks of a batch, or for all that have failed for one cause.

    Attributes:
        action: "pause", "resume", "retry", "cancel" or "delete".
        batch: The batch, or None for the tasks of the whole mesh.
        tasks: The number of these tasks when the user asked.
        cause: If set, only the tasks that have failed for it.
        losses: As in `ControlCommand`.

    """

    action: str
    batch: TaskBatchRef | None
    tasks: int
    cause: str | None = None
    losses: str = ""


class RowCommand(NamedTuple):
    """An action for an alert, a conflict or a limit.

    Attributes:
        ref: The id of the alert or the conflict, or the setting of the limit.
        question: What the user is asked, without the question mark.
        value: The new limit, as the user has typed it.

    """

    action: Literal["acknowledge", "silence", "dismiss", "limit"]
    ref: str
    question: str
    value: str = ""
    losses: str = ""


Command = ControlCommand | BulkCommand | RowCommand


class UiState(msgspec.Struct, frozen=True, kw_only=True):
    """What the user looks at.

    Attributes:
        ref: The id of the open node or task.
        batch: The open batch.
        cause: If set, only the tasks that have failed for it are listed.
        page: The view that covers the screen.
        focus: The list in which the arrow keys move, unless a page is open.
        cursor: The selected row of that list or page. On a page of text, the first line that is shown.
        previous: The state to which Esc returns.
        typing: The filter while it is being typed, and otherwise None.
        command: The text after `:` while it is being typed, and otherwise None.
        unconfirmed: The command that waits for the user's yes.
        marks: The ids of the marked tasks.
        mesh: The index of the mesh on the screen, among all `meshes`.

    """

    screen: Screen = "cluster"
    ref: str = ""
    batch: TaskBatchRef | None = None
    cause: str | None = None
    page: Page | None = None
    focus: Focus = "work"
    cursor: int = 0
    previous: "UiState | None" = None

    filter: str = ""
    sort: str = "state"
    tenant: str | None = None
    marks: frozenset[str] = frozenset()

    typing: str | None = None
    command: str | None = None
    unconfirmed: Command | None = None
    message: str = ""

    readonly: bool = False
    mesh: int = 0
    meshes: int = 1

    @property
    def task_scope(self) -> tuple[TaskBatchRef | None, str | None]:
        """The batch and the cause whose tasks are listed. With neither, the list has the tasks outside of batches."""
        return self.batch, self.cause

    @property
    def lists_batched_tasks(self) -> bool:
        """Whether the tasks of batches get rows of their own, because a batch or a cause of failures is open."""
        return self.batch is not None or self.cause is not None

    def get_cursor(self, focus: Focus) -> int | None:
        """Return the selected row of a list, or None if another list has the focus."""
        return self.cursor if self.focus == focus else None
