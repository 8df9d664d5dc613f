"""The arguments of the actions that change a task."""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from state.commands import Home


class ControlOptions(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The arguments of all actions. Only those that are set are sent.

    Each comment below first names the actions that use the fields after it.
    """

    # run: see `RunBody`
    full_refresh: bool = False
    accept_sink: bool = False
    accept_new: bool = False
    streams: list[str] = []
    queue: bool = False
    targets: list[str] = []
    due: str | None = None
    # run, replace: read all rows again and update them by key
    reload: bool = False
    # retry: see `RetryBody`
    strategy: str | None = None
    attempts: int | None = None
    delay: float | None = None
    max_delay: float | None = None
    letters: list[dict[str, Any]] | None = None
    codes: list[str] | None = None
    ids: list[str] | None = None
    dead_letters: bool = False
    # patch: see `PatchBody`
    priority: int | UnsetType | None = UNSET
    limits: dict[str, Any] | UnsetType | None = UNSET
    retry: dict[str, Any] | UnsetType | None = UNSET
    # replace: the canonical spec, and the home that a new task with it would get
    spec: bytes = b""
    home: Home | None = None
    # state: the cursor as JSON, or with `streams` an object with their cursors; without it the task starts over
    cursor: bytes | None = None
    # normal, unusual: see `NormalBody`; cancel-run: see `CancelRunBody`
    run: str | UnsetType | None = UNSET
    # backfill: from and to
    bounds: tuple[Any, Any] | None = None
    # discard: with `ids`, selects the dead letters
    cause: str | None = None
    # run, pause, resume, retry: limits the action to one site
    site: str | None = None
    # cancel, delete: see `Cancel`
    whole_batch: bool = False
    # delete: see `Delete`
    moved: bool = False
    # all: the sender accepts the losses
    confirmed: bool = False
    # all: change nothing, but refuse as the change would be refused
    only_checks: bool = False
    # all: the name of the sender's token
    who: str = ""
