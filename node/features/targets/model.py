"""What a sink stores about each target, besides its rows and its cursors."""

from typing import Any, NamedTuple

import msgspec

from collect_node._plugin.faults import Fault
from node.spec.targets import Target


class ListedTarget(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry of the stored list. `listed_ms`: when it first appeared. `is_missing`: it has left the list.

    Only a task with `targets.version` has a `stamp` and a `basis`; see `versions`.
    """

    target: Target
    listed_ms: int = 0
    is_missing: bool = False
    stamp: int = 0
    basis: str = ""


class TargetStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of the last run of a target. A single table has the name "".

    Attributes:
        run, attempt_ms: That run, and when it began.
        success_ms: When the last run began that has published all its tables.
        hung_ms: When it last hung for all its timeout; 0 if it has answered since.
        rows: The number of rows that the last run has written.
        cursors: By table. A cursor that the task hides is left out.
        tables: Each table that it may have written -> its `StreamPlan.label`.
        moves, moved_ms: How often it has made its shard move to another host in that run, and when it last has.
        has_given_up: That run has no attempt left for it.
        restored_tables: The tables that have stopped at a restored source, and have not been published since.

    Only with `targets.version`:
        stamp: The `ListedTarget.stamp` of its last attempt.
        is_gone: Two runs have not found it, although its API has answered for another target.
        filled_tables: The tables in which it is known to have rows.
        has_had_letters: One of its runs has rejected rows.

    """

    run: str = ""
    success_ms: int = 0
    attempt_ms: int = 0
    hung_ms: int = 0
    rows: int = 0
    cursors: dict[str, Any] = {}
    tables: dict[str, str] = {}
    error: str = ""
    fault: Fault | None = None
    moves: int = 0
    moved_ms: int = 0
    has_given_up: bool = False
    restored_tables: tuple[str, ...] = ()
    stamp: int = 0
    is_gone: bool = False
    filled_tables: tuple[str, ...] = ()
    has_had_letters: bool = False


class StoredTarget(NamedTuple):
    listed: ListedTarget
    status: TargetStatus
