"""What a caller sees of the settings and their history."""

from typing import Any

import msgspec

from collect_node.schema.cluster import SettingChange, SettingRevision, SettingValue
from gossip.identity import NodeId
from node.core.task_view import instant
from node.problems import refuse
from node.security.revisions import HISTORY, UNSET, Conflict, Revision, conflicts
from node.service import Host
from node.spec.problems import MASK

UNKNOWN = "This version does not know the key."


class SettingsView:
    """`admin`: show private values too."""

    def __init__(self, host: Host, *, admin: bool) -> None:
        self._settings, self._roster, self._admin = host.settings, host.roster, admin
        host.settings.refresh()
        self._winners = {(each.key, each.lost.stamp): each.won for each in conflicts(host.settings.applied)}

    def values(self) -> list[SettingValue]:
        keys = {*self._settings.declared, *filter(self._revision_of, self._settings.current)}
        return [self._value(key) for key in sorted(keys)]

    def value(self, key: str) -> SettingValue:
        """Raises Refused 404."""
        errors = self._settings.mistakes({key: None}).items
        if errors and key not in self._settings.declared:
            raise refuse(404, "not-found", f"there is no setting {key[:200]!r}", errors=errors)
        return self._value(key)

    def _value(self, key: str) -> SettingValue:
        setting = self._settings.declared.get(key) or self._settings.setting_of(key)
        default = _in_full(setting.default) if setting else None
        shown = SettingValue(key=key, value=default, default=default, about=setting.about if setting else UNKNOWN)
        if revision := self._revision_of(key):
            shown.value, shown.revision = self._shown(key, revision.edits[key].value), revision.number
            shown.who, shown.at, shown.until = revision.who, instant(revision.at_ms), _until(revision)
        return shown

    def history(self, key: str | None) -> list[SettingRevision]:
        """The newest first."""
        found = [each for each in self._settings.applied if key is None or key in each.edits]
        return [self.revision(each) for each in reversed(found[-HISTORY:])]

    def revision(self, revision: Revision) -> SettingRevision:
        return SettingRevision(
            revision=revision.number if revision.edits else self._settings.revision,
            who=revision.who,
            node=self._node(revision),
            at=instant(revision.at_ms),
            until=_until(revision),
            changes=[self._change(revision, key) for key in revision.edits],
        )

    def conflict(self, conflict: Conflict) -> dict[str, Any]:
        """As an event."""

        def side(revision: Revision) -> dict[str, Any]:
            value = self._change(revision, conflict.key).after
            return {
                "revision": revision.number,
                "node": self._node(revision),
                "who": revision.who,
                "value": value,
            }

        return {"key": conflict.key, "won": side(conflict.won), "lost": side(conflict.lost)}

    def _change(self, revision: Revision, key: str) -> SettingChange:
        edit, winner = revision.edits[key], self._winners.get((key, revision.stamp))
        return SettingChange(
            key=key,
            before=self._shown(key, edit.before),
            after=self._shown(key, edit.value),
            lost_to=f"revision {winner.number} of {self._node(winner)}" if winner else None,
        )

    def _revision_of(self, key: str) -> Revision | None:
        """None if the key is not set."""
        revision = self._settings.current.get(key)
        return revision if revision and revision.edits[key].value != UNSET else None

    def _shown(self, key: str, text: bytes) -> Any:
        setting = self._settings.setting_of(key)
        visible = self._admin or text == UNSET or (setting is not None and not setting.private)
        return msgspec.json.decode(text) if visible else MASK

    def _node(self, revision: Revision) -> str:
        entry = self._roster.entry(NodeId(revision.node))
        return entry.name if entry and entry.name else revision.node


def _until(revision: Revision) -> str | None:
    return instant(revision.until_ms) if revision.until_ms else None


def _in_full(default: Any) -> Any:
    """A struct may leave out the fields that have their defaults."""
    if not isinstance(default, msgspec.Struct):
        return default
    return {field.encode_name: getattr(default, field.name) for field in msgspec.structs.fields(default)}
