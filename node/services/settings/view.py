"""What a caller sees of the settings and their history."""

import functools
from collections.abc import Mapping
from typing import Any

import msgspec

from collect_node.schema.cluster import SettingChange, SettingRevision, SettingValue
from gossip.identity import NodeId
from node.base.problems import build_refusal
from node.config.setting import Setting
from node.core.task_view import format_timestamp
from node.security.revisions import UNSET, Revision
from node.security.setting_history import MAX_HISTORY, SettingConflict
from node.service import ServiceHost
from node.spec.problems import MASK
from node.spec.units import format_duration

UNKNOWN = "This version does not know the key."


class SettingsView:
    """The settings as one caller may see them. `admin`: show private values too."""

    def __init__(self, host: ServiceHost, *, admin: bool) -> None:
        self._settings = host.settings
        self._roster = host.roster
        self._admin = admin
        host.settings.refresh()
        self._winners = {(conflict.key, conflict.lost.stamp): conflict.won for conflict in host.settings.conflicts}

    def list_values(self) -> list[SettingValue]:
        keys = {*self._settings.declared, *filter(self._find_revision, self._settings.current)}
        return [self._build_value(key) for key in sorted(keys)]

    def get_value(self, key: str) -> SettingValue:
        """Describe one setting. Raises Refused 404."""
        errors = self._settings.validate_changes({key: None}).items
        if errors and key not in self._settings.declared:
            raise build_refusal(404, "not-found", f"there is no setting {key[:200]!r}", errors=errors)
        return self._build_value(key)

    def _build_value(self, key: str) -> SettingValue:
        setting = self._settings.declared.get(key) or self._settings.find_setting(key)
        default = _expand_defaults(setting.default) if setting else None
        result = SettingValue(key=key, value=default, default=default, about=setting.about if setting else UNKNOWN)
        if setting:
            result.title = setting.title
            result.schema = _build_schema(setting)
        if revision := self._find_revision(key):
            result.value = self._decode_or_mask_value(key, revision.edits[key].value)
            result.revision = revision.number
            result.who = revision.who
            result.at = format_timestamp(revision.at_ms)
            result.until = _format_expiry(revision)
        return result

    def list_history(self, key: str | None) -> list[SettingRevision]:
        """List the revisions, newest first."""
        revisions = [revision for revision in self._settings.applied if key is None or key in revision.edits]
        return list(map(self.describe_revision, reversed(revisions[-MAX_HISTORY:])))

    def describe_revision(self, revision: Revision) -> SettingRevision:
        return SettingRevision(
            revision=revision.number if revision.edits else self._settings.revision,
            who=revision.who,
            node=self._get_node_name(revision),
            at=format_timestamp(revision.at_ms),
            until=_format_expiry(revision),
            changes=[self._describe_change(revision, key) for key in revision.edits],
        )

    def describe_for_audit(
        self, revision: Revision, replaced: Mapping[str, Revision]
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the values and time limits before and after a revision. `replaced`: key -> the revision before it.

        The audit log keeps only the fields that differ. So a masked or empty value gets a text, or its key is lost.
        """
        before: dict[str, Any] = {}
        after: dict[str, Any] = {}
        for change in self.describe_revision(revision).changes:
            key = change.key
            before[key] = "defaults" if change.before == {} else change.before
            after[key] = "defaults" if change.after == {} else change.after
            if change.before == change.after == MASK:
                after[key] = f"{MASK} (changed)"
            if key in replaced:
                before |= _describe_time_limit(key, replaced[key])
            after |= _describe_time_limit(key, revision)
        return before, after

    def describe_conflict(self, conflict: SettingConflict) -> dict[str, Any]:
        """Describe a conflict as the data of an event."""

        def describe_side(revision: Revision) -> dict[str, Any]:
            node = self._get_node_name(revision)
            value = self._describe_change(revision, conflict.key).after
            return {"revision": revision.number, "node": node, "who": revision.who, "value": value}

        return {"key": conflict.key, "won": describe_side(conflict.won), "lost": describe_side(conflict.lost)}

    def _describe_change(self, revision: Revision, key: str) -> SettingChange:
        edit = revision.edits[key]
        winner = self._winners.get((key, revision.stamp))
        before = edit.before
        if revision.is_merge:
            replaced = (earlier for earlier in self._settings.applied if earlier.stamp == edit.replaces)
            before = next((earlier.edits[key].value for earlier in replaced), UNSET)
        return SettingChange(
            key=key,
            before=self._decode_or_mask_value(key, before),
            after=self._decode_or_mask_value(key, edit.value),
            lost_to=f"revision {winner.number} of {self._get_node_name(winner)}" if winner else None,
        )

    def _find_revision(self, key: str) -> Revision | None:
        """Find the revision that set the key; None if it is not set."""
        revision = self._settings.current.get(key)
        return revision if revision and revision.edits[key].value != UNSET else None

    def _decode_or_mask_value(self, key: str, text: bytes) -> Any:
        setting = self._settings.find_setting(key)
        visible = self._admin or text == UNSET or (setting is not None and not setting.private)
        if not visible:
            return MASK
        value = msgspec.json.decode(text)
        return setting.secret.mask_value(value) if setting and setting.secret else value

    def _get_node_name(self, revision: Revision) -> str:
        if revision.is_merge:
            return "all nodes"
        entry = self._roster.get_entry(NodeId(revision.node))
        return entry.name if entry and entry.name else revision.node


@functools.cache
def _build_schema(setting: Setting[Any]) -> dict[str, Any]:
    return msgspec.json.schema(setting.shape)


def _format_expiry(revision: Revision) -> str | None:
    return format_timestamp(revision.until_ms) if revision.until_ms else None


def _describe_time_limit(key: str, revision: Revision) -> dict[str, Any]:
    if not revision.until_ms:
        return {}
    lasts = format_duration(round((revision.until_ms - revision.at_ms) / 1000))
    return {f"{key} lasts": lasts, f"{key} until": _format_expiry(revision)}


def _expand_defaults(default: Any) -> Any:
    """List all fields of a struct. Encoding it may leave out those that have their defaults."""
    if not isinstance(default, msgspec.Struct):
        return default
    return {field.encode_name: getattr(default, field.name) for field in msgspec.structs.fields(default)}
