"""What the API says about backups, and about tasks that come from a backup or another mesh."""

import base64
from typing import Annotated, Literal, Self

import msgspec

MAX_HISTORY = 7 << 20
"""Bytes of one compressed history. It travels between nodes in one message."""
MAX_HISTORIES = 50
"""In one request."""


class DrillResult(msgspec.Struct, kw_only=True):
    """The result of a drill: a node read one slot back from the backup and compared `facts` facts with its own."""

    at: str
    slot: str | None
    facts: int
    problems: list[str]


class BackupStatus(msgspec.Struct, kw_only=True):
    """The backup of one node. `lag_s`: every change older than this is backed up. `last`: the newest object."""

    node: str
    url: str | None = None
    lag_s: float | None = None
    last: str | None = None
    error: str | None = None
    drill: DrillResult | None = None


class TaskHistory(msgspec.Struct, forbid_unknown_fields=True):
    """`task`: its id; for a bulk submit, the id of the first task. `facts`: opaque."""

    task: str
    facts: str

    @classmethod
    def from_bytes(cls, task: str, packed: bytes) -> Self:
        return cls(task, base64.b64encode(packed).decode())


class ImportRequest(msgspec.Struct, forbid_unknown_fields=True):
    """`plan`: change nothing. `check`: refuse a task as a submit would. `resume`: do not pause the tasks."""

    histories: Annotated[list[TaskHistory], msgspec.Meta(max_length=MAX_HISTORIES)]
    plan: bool = False
    check: bool = False
    resume: bool = False


class ImportResult(msgspec.Struct):
    """`exists`: the mesh has the task with all of this history. `differs`: it has another task of this name."""

    task: str
    result: Literal["imported", "exists", "differs", "refused"]
    reason: str | None = None


class SettingsBackup(msgspec.Struct, forbid_unknown_fields=True):
    """What all nodes of a mesh share, such as settings and access tokens: kind -> its records, opaque."""

    records: dict[str, str] = {}
