"""What the API says about backups, and about tasks that come from a backup or another mesh."""

import base64
from typing import Annotated, Any, Literal, Self

import msgspec

MAX_HISTORY = 7 << 20
"""Bytes of one compressed history. It travels between nodes in one message."""
MAX_HISTORIES = 50
"""In one request."""
HISTORY_FORMAT = 1
"""The encoding of `TaskHistory.facts`."""


class DrillResult(msgspec.Struct, kw_only=True):
    """The result of a restore test: a node read one `slot` from its backup and compared it with its own data.

    `facts` is the number of stored entries that were compared.
    """

    at: str
    slot: str | None
    facts: int
    problems: list[str]


class BackupStatus(msgspec.Struct, kw_only=True):
    """The backup of one node. Changes older than `lag_s` seconds are backed up. `last` names its newest object."""

    node: str
    url: str | None = None
    lag_s: float | None = None
    last: str | None = None
    error: str | None = None
    drill: DrillResult | None = None


class TaskHistory(msgspec.Struct, forbid_unknown_fields=True):
    """The whole state of a task, encoded in `facts`. `task` is its id, or the first id of a bulk submit."""

    task: str
    facts: str
    format: int = 0

    @classmethod
    def from_bytes(cls, task: str, compressed: bytes) -> Self:
        """Wrap the compressed history of the task with this id, so that it can be sent as JSON."""
        return cls(task, base64.b64encode(compressed).decode(), HISTORY_FORMAT)


class ImportRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A request to create tasks from their histories.

    With `plan`, nothing changes. With `check`, each task is validated as in a submit. Unfinished tasks arrive paused,
    unless you set `resume`. `spec` is a task file that takes the place of the definition in a single history. The task
    keeps its cursor, unless you set `start_over`.
    """

    histories: Annotated[list[TaskHistory], msgspec.Meta(max_length=MAX_HISTORIES)]
    plan: bool = False
    check: bool = False
    resume: bool = False
    spec: dict[str, Any] | None = None
    start_over: bool = False


class ImportResult(msgspec.Struct):
    """The outcome for one task. "exists": the mesh has all of this history. "differs": another task has its name."""

    task: str
    result: Literal["imported", "exists", "differs", "refused"]
    reason: str | None = None


class SettingsBackup(msgspec.Struct, forbid_unknown_fields=True):
    """The data that all nodes share, such as settings and access tokens. `records` has each kind, encoded."""

    records: dict[str, str] = {}
