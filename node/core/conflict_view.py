"""Describes what the mesh has decided about concurrent edits of a task, and about tasks that share its name."""

from typing import Any

import msgspec

from collect_node.schema.spec import PluginTable
from collect_node.schema.tasks import LostEdit
from node.spec.masks import has_unknown_masks, may_copy_values
from node.spec.problems import redact_value
from state.merge import DesiredState

MAX_VALUE_LENGTH = 300
"""The most characters that a warning shows of a value which a concurrent edit has overridden.

`Task.lost_edits` has the whole value.
"""
DISMISS = "`collect task apply FILE` removes this warning, even if the file changes nothing"


def redact_urls(value: Any) -> Any:
    """Mask the user and password of every URL in a value that a concurrent edit has overridden.

    The value is still shown in `Task.lost_edits`, where the user cannot edit the credentials away.
    """
    if isinstance(value, dict):
        return {key: redact_urls(item) for key, item in value.items()}
    if isinstance(value, list):
        return [redact_urls(item) for item in value]
    return redact_value(value) if isinstance(value, str) and "://" in value else value


def explain_superseded_task(task_id: str, winner: str) -> str:
    return (
        f"superseded by {winner}, which another region accepted under the same name; this task is paused and keeps its "
        f"data; remove it with `collect task delete {task_id}`, or delete the other one and resume this one"
    )


def list_conflict_warnings(
    task_id: str, desired: DesiredState, lost_edits: list[LostEdit], transforms: list[PluginTable]
) -> list[str]:
    """List the warnings about a task's conflicts. `transforms` are all transforms that it has after the merge."""
    warnings = [_describe_lost_edit(edit, transforms) for edit in lost_edits]
    if desired.superseded_by:
        return [*warnings, explain_superseded_task(task_id, desired.superseded_by)]
    for duplicate in sorted(desired.duplicates):
        warnings.append(
            f"another region accepted the task {duplicate} under the same name, and it was paused in favour of this "
            f"one; if both have appended to one sink, rows may be there twice; `collect show {duplicate}` shows it; "
            f"{DISMISS}"
        )
    return warnings


def _describe_lost_edit(edit: LostEdit, transforms: list[PluginTable]) -> str:
    value = msgspec.json.encode(edit.value).decode()[:MAX_VALUE_LENGTH]
    change = f"removed {edit.part}" if edit.value is None else f"set {edit.part} = {value}"
    outcome = f"lost against a concurrent edit, because {edit.reason}{_describe_kept_masks(edit, transforms)}"
    return f"the edit of {edit.at} that {change} {outcome}; {DISMISS}"


def _describe_kept_masks(edit: LostEdit, transforms: list[PluginTable]) -> str:
    if not edit.part.endswith("transform"):
        return ""
    kept = "; its masks and dropped fields still apply"
    if may_copy_values(transforms, edit.value or []):
        kept += " (after a function of the other edit: check that it does not copy their values)"
    if has_unknown_masks(edit.value or []):
        return f"{kept}, but its compute, set and where do not: add them again if they hide values"
    return kept
