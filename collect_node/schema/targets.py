"""The targets of a task, as the API returns them, and the words in which all views sum them up."""

from collections.abc import Mapping
from typing import Any, Literal, get_args

import msgspec

from collect_node._plugin.faults import Fault
from collect_node.schema.tasks import ResultPage

TargetState = Literal["failed", "gone", "missing", "pending", "succeeded"]
TARGET_STATES: tuple[str, ...] = get_args(TargetState)
"""In the order in which they need attention."""


class TargetItem(msgspec.Struct, kw_only=True):
    """One target of a task.

    - `state`: how its last run has ended; "pending" before the first one, and "missing" if it has left the list.
      With `targets.version`, it is "gone" if it is still listed, but its API has answered 404 or 410 in two runs.
    - `last_success`: the sink has its data as of this time.
    - `cursors`: the value after which the next run continues, by table. The name is "" if the task has only one.
    - `rows`: how many its last run has written.
    - `entry`: for a failed target, the fields of the list that the task uses. Those that the task hides are missing.
    """

    id: str
    state: TargetState
    last_success: str | None = None
    cursors: dict[str, Any] = {}
    rows: int = 0
    error: str | None = None
    fault: Fault | None = None
    entry: dict[str, Any] = {}


class TargetPage(ResultPage, kw_only=True):
    """A page of the targets of a task. `states`: the number in each state, among all that match the search."""

    items: list[TargetItem]
    states: dict[str, int] = {}


def rank_target(target: TargetItem) -> tuple[int, str]:
    """Return the sort key that puts problems first."""
    return TARGET_STATES.index(target.state), target.id


def format_states(states: Mapping[str, int]) -> str:
    """Format the numbers of targets as in "3 targets: 1 failed, 2 succeeded"."""
    counts = ", ".join(f"{states[state]:,} {state}" for state in TARGET_STATES if states.get(state))
    if not counts:
        return "no targets are counted: the first run has not ended, or the list is empty"
    total = sum(states.values())
    noun = "target" if total == 1 else "targets"
    return f"{total:,} {noun}: {counts}"


def format_cursors(target: TargetItem) -> str:
    """Format the first cursor of a target, and count those of its other tables."""
    texts = [f"{table} = {value}" if table else str(value) for table, value in target.cursors.items()]
    if not texts:
        return ""
    more = f" and {len(texts) - 1:,} more" if len(texts) > 1 else ""
    return f"{texts[0]:.60}{more}"
