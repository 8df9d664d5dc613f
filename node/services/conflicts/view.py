"""Decides which conflicts a caller may see and dismiss, and puts them into words."""

import contextlib
from typing import Any, cast, get_args

import msgspec

from collect_node.schema.access import ROLES
from collect_node.schema.cluster import Conflict, ConflictChange, ConflictKind
from node.core.task_view import format_timestamp
from node.services.conflicts.log import ConflictRecord, RecordedChange
from node.spec.tenant_grants import DEFAULT

TASK_KINDS = ("task", "command", "name")
MESH_KINDS = ("setting", "tenant")
"""Only a token for the whole mesh can change these."""


def may_see(record: ConflictRecord, role: str, tenant: str | None) -> bool:
    """Check whether a token of this role and tenant may know of a conflict. Only admins can list tokens."""
    is_known_kind = record.kind in get_args(ConflictKind)
    return is_known_kind and tenant in (None, record.tenant) and (record.kind != "token" or role == "admin")


def may_dismiss(record: ConflictRecord, role: str, tenant: str | None) -> bool:
    """Check whether a token that sees a conflict may change the object that it is about."""
    if record.kind in TASK_KINDS:
        return role in ROLES[ROLES.index("operator") :]
    return role == "admin" and (tenant is None or record.kind not in MESH_KINDS)


def describe_conflict(record: ConflictRecord, role: str, tenant: str | None) -> Conflict:
    """Describe a conflict for a token that may see it."""
    shows_values = role == "admin" or not record.is_private
    return Conflict(
        id=record.id,
        kind=cast("ConflictKind", record.kind),
        name=record.name,
        tenant=record.tenant,
        summary=summarize_conflict(record),
        kept=_describe_change(record.kept, shows_value=shows_values),
        lost=_describe_change(record.lost, shows_value=shows_values),
        remedy=record.remedy,
        found_at=format_timestamp(record.found_ms),
        may_dismiss=may_dismiss(record, role, tenant),
    )


def summarize_conflict(record: ConflictRecord) -> str:
    """Describe a conflict in one sentence, without values."""
    lost = _format_change(record.lost)
    kept = _format_change(record.kept)
    if record.kind == "token":
        return f"{lost}, although {kept}; the new token is still valid"

    subject = record.name
    if record.kind not in TASK_KINDS:
        subject = f"the {record.kind} {subject}"
    elif " " not in subject:  # otherwise it names a tenant or a batch
        subject = f"the task {subject}"
    if record.kind in (*TASK_KINDS, "connection") and record.tenant not in (None, DEFAULT):
        subject += f" (tenant {record.tenant})"
    return f"a change of {subject} has lost against a concurrent one: {lost}, but {kept}"


def _format_change(change: RecordedChange) -> str:
    words = [change.author.who or "somebody", change.action]
    if change.node_name:
        words.append(f"on {change.node_name}")
    if change.region:
        words.append(f"in region {change.region}")
    return " ".join(words)


def _describe_change(change: RecordedChange, *, shows_value: bool) -> ConflictChange:
    value: Any = None
    if shows_value and change.value:
        with contextlib.suppress(ValueError, RecursionError):  # the record of a faulty member must not hide the others
            value = msgspec.json.decode(change.value)
    return ConflictChange(
        action=change.action,
        value=value,
        who=change.author.who,
        node=change.node_name,
        region=change.region,
        at=format_timestamp(change.author.at_ms),
    )
