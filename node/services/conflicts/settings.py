"""Describes the changes of settings and tenants that have lost."""

from typing import Any

import msgspec

from node.base.calls import ChangeAuthor
from node.config.setting import PAUSED_TENANTS, TENANT_EPOCHS, TENANTS, Setting
from node.security.revisions import UNSET, Revision
from node.security.setting_history import SettingConflict
from node.services.conflicts.log import ConflictRecord, RecordedChange, derive_conflict_id, encode_value
from node.spec.tenant_grants import DEFAULT


def describe_setting_conflict(conflict: SettingConflict, setting: Setting[Any] | None) -> ConflictRecord | None:
    """Return the record of a conflict, or None if both sides have asked for the same.

    Args:
        conflict: The two revisions.
        setting: The declaration of its key, or None if this version does not know it.

    """
    key = conflict.key
    is_set = [revision.edits[key].value != UNSET for revision in (conflict.won, conflict.lost)]
    # These values only say when a tenant was deleted, and who has paused it.
    if setting in (TENANT_EPOCHS, PAUSED_TENANTS) and all(is_set):
        return None

    kind, name, tenant = "setting", key, None
    if setting is TENANTS:
        kind, name = "tenant", key.removeprefix(TENANTS.prefix)
        # A tenant that is created again under the name must learn nothing of its predecessor.
        tenant = name if all(is_set) or name == DEFAULT else None
    elif setting is PAUSED_TENANTS:
        tenant = key.removeprefix(PAUSED_TENANTS.prefix)
        kind, name = "command", f"tenant {tenant}"

    return ConflictRecord(
        id=derive_conflict_id(key, conflict.lost.stamp),
        kind=kind,
        name=name,
        tenant=tenant,
        kept=_describe_change(conflict, conflict.won, setting),
        lost=_describe_change(conflict, conflict.lost, setting),
        is_private=setting is None or setting.private,
    )


def _describe_change(conflict: SettingConflict, revision: Revision, setting: Setting[Any] | None) -> RecordedChange:
    author = ChangeAuthor(revision.who, revision.node, revision.at_ms)
    value = msgspec.json.decode(revision.edits[conflict.key].value)
    if setting is PAUSED_TENANTS:
        return RecordedChange(action="resumed the tenant" if value is None else "paused the tenant", author=author)
    if value is None:
        return RecordedChange(action="deleted the tenant" if setting is TENANTS else "unset it", author=author)

    action = f"set {', '.join(conflict.fields)}" if conflict.fields else "set it"
    if setting is None or setting.has_credentials:
        return RecordedChange(action=action, author=author)

    if setting.secret is not None:
        value = setting.secret.mask_value(value)
    if conflict.fields and isinstance(value, dict):
        value = {field: value.get(field) for field in conflict.fields}
    return RecordedChange(action=action, author=author, value=encode_value(value))
