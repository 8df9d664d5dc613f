"""The settings as this node applies them: typed values, listeners, and changes for the whole mesh.

`node.security.setting_history` says how changes merge. A node keeps and passes on keys that it does not know.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from node.base.logs import get_logger
from node.base.problems import build_refusal
from node.config.config import KEYS
from node.config.setting import PAUSED_TENANTS, TENANT_EPOCHS, TENANTS, Setting
from node.runtime.sharing import run_enrollment
from node.security.revisions import UNSET, Revision, find_effective_revisions
from node.security.roster import BadRoster
from node.security.setting_history import MAX_HISTORY, Revisions, SettingConflict
from node.spec.problems import SpecProblems, escape_pointer
from node.spec.tenant_grants import DEFAULT

if TYPE_CHECKING:
    from node.mesh.membership.membership import Membership

T = TypeVar("T")

log = get_logger(__name__)
_encode = msgspec.json.Encoder(order="deterministic").encode


class MeshSettings:
    """Use it on the main loop.

    `applied`: the revisions behind the current values. `current`: key -> the revision that sets or unsets it.
    `rejected`: key -> why this node cannot use its value. It then keeps the value that it had.
    """

    def __init__(self, me: str, revisions: Revisions, membership: "Membership") -> None:
        self._me = me
        self._revisions = revisions
        self._membership = membership
        self.declared: dict[str, Setting[Any]] = {}
        self.applied: Sequence[Revision] = ()
        self.current: Mapping[str, Revision] = {}
        self.rejected: dict[str, str] = {}
        self._values: dict[str, Any] = {}
        self._listeners: list[tuple[str, Callable[[], object]]] = []
        self._valid_until = 0.0
        self._changing = asyncio.Lock()

    def declare_settings(self, settings: Iterable[Setting[Any]]) -> None:
        """Make these settings known. Raises ValueError for a key that exists already, here or in node.toml."""
        for setting in settings:
            if self.declared.get(setting.key, setting) is not setting or any(map(setting.matches_key, KEYS)):
                raise ValueError(f"the key {setting.key} exists twice")
            self.declared[setting.key] = setting
        self._valid_until = 0.0
        self.refresh()

    def find_setting(self, key: str) -> Setting[Any] | None:
        matches = (setting for setting in self.declared.values() if setting.matches_key(key))
        return max(matches, key=lambda setting: len(setting.prefix), default=None)

    @property
    def revision(self) -> int:
        return self.applied[-1].number if self.applied else 0

    @property
    def conflicts(self) -> Sequence[SettingConflict]:
        """The changes that have lost against concurrent ones. A new one replaces the list."""
        return self._revisions.conflicts

    def get(self, setting: Setting[T], name: str = "") -> T:
        """Return the value, or the default. `name`: the part that replaces the * in the key."""
        value: T = self._values.get(setting.prefix + name, setting.default)
        return value

    def get_all_values(self, setting: Setting[T | None]) -> dict[str, T]:
        """Return the values of all keys of this setting that are set, by name: the part that replaces the *."""
        return {
            key.removeprefix(setting.prefix): value
            for key, value in self._values.items()
            if key.startswith(setting.prefix) and self.find_setting(key) is setting
        }

    def get_tenant_epoch(self, tenant: str | None) -> int:
        """Return when a tenant of this name was last deleted, in Unix milliseconds, or 0 if none ever was."""
        return self.get(TENANT_EPOCHS, tenant or "")

    def add_listener(self, prefix: str, listener: Callable[[], object]) -> None:
        """Call the listener now, and whenever keys that begin with `prefix` have changed."""
        self._listeners.append((prefix, listener))
        listener()

    def refresh(self) -> None:
        """Apply the revisions that have arrived or ended."""
        ordered = self._revisions.ordered
        now = time.time()
        if ordered is self.applied and now < self._valid_until:
            return

        self.current = find_effective_revisions(ordered, now)
        self.applied = ordered
        self._valid_until = min((revision.expires_at for revision in self.current.values()), default=math.inf)

        before = self._values
        self._values = self._parse_values()
        changed = [key for key in before | self._values if before.get(key) != self._values.get(key)]
        for prefix, listener in self._listeners:
            if any(key.startswith(prefix) for key in changed):
                try:
                    listener()
                except Exception:
                    log.exception("a part of this node could not apply a setting", keys=changed)

    def _parse_values(self) -> dict[str, Any]:
        values = {}
        self.rejected = {}
        for key, revision in sorted(self.current.items()):
            setting = self.find_setting(key)
            text = revision.edits[key].value
            problems = SpecProblems()
            if setting is None or text == UNSET:
                continue
            value = setting.parse_value(key, msgspec.json.decode(text), problems)
            if problems.items:
                self.rejected[key] = problems.items[0].message
                value = self._values.get(key)
            if value is not None:
                values[key] = value
        return values

    def validate_changes(self, changes: Mapping[str, Any]) -> SpecProblems:
        """Return the errors in these JSON values. None unsets a key, even one that only another version knows."""
        problems = SpecProblems()
        for key, value in changes.items():
            setting = self.find_setting(key)
            pointer = f"/{escape_pointer(key[:200])}"
            if problems.full:
                break
            if key in KEYS:
                problems.add(pointer, "is a key of node.toml", remedy="change it there, and restart the node")
            elif setting is None and (value is not None or key not in self.current):
                problems.add_unknown_word(pointer, "setting", key, self.declared)
            elif setting is not None and value is not None:
                setting.parse_value(key, value, problems)
        return problems

    def plan_rollback(self, number: int) -> dict[str, Any]:
        """Return the changes that restore the permanent values of a revision. Raises Refused 404.

        They delete, pause or resume no tenant, and bring back nothing of a tenant that was deleted since.
        """
        self.refresh()
        oldest = self.applied[-MAX_HISTORY].number if len(self.applied) > MAX_HISTORY else 0
        if not oldest <= number <= self.revision:
            raise build_refusal(
                404, "not-found", f"there is no revision {number}; choose from {oldest} to {self.revision}"
            )

        then = find_effective_revisions(
            (candidate for candidate in self.applied if candidate.number <= number and not candidate.until_ms), 0
        )
        changes = {
            key: msgspec.json.decode(then[key].edits[key].value) if key in then else None
            for key, revision in self.current.items()
            if revision is not then.get(key)
        }

        deleted = [key.removeprefix(TENANT_EPOCHS.prefix) for key in changes if TENANT_EPOCHS.matches_key(key)]
        return {key: value for key, value in changes.items() if self._may_restore(key, value, deleted)}

    def _may_restore(self, key: str, value: Any, deleted: Sequence[str]) -> bool:
        """Check whether a rollback may set a key to this JSON value. `deleted`: the tenants deleted since."""
        setting = self.find_setting(key)
        if setting is None:
            return True

        name = key.removeprefix(setting.prefix)
        is_tenant = setting is TENANTS and name != DEFAULT
        deletes_or_revives_tenant = is_tenant and (value is None or name in deleted)
        if setting in (TENANT_EPOCHS, PAUSED_TENANTS) or deletes_or_revives_tenant:
            return False

        # A value of another setting may mention a tenant that was deleted since.
        if value is None or setting.drop_tenant is None:
            return True
        parsed = setting.parse_value(key, value, SpecProblems())
        return parsed is None or all(setting.drop_tenant(name, parsed, tenant) == parsed for tenant in deleted)

    def plan_update(
        self,
        changes: Mapping[str, Any],
        *,
        who: str,
        lasts: float | None = None,
        if_revision: int | None = None,
    ) -> Revision:
        """Return the revision that `update` would make. Raises Refused 412, 422."""
        self.refresh()
        if if_revision not in (None, self.revision):
            raise build_refusal(
                412,
                "revision",
                f"the settings are at revision {self.revision}, not at {if_revision}; "
                "read them again and repeat the change",
            )
        texts = {key: _encode(value) for key, value in changes.items()}
        problems = self.validate_changes({key: msgspec.json.decode(text) for key, text in texts.items()})
        revision = self._revisions.draft_revision(texts, node=self._me, who=who, now=time.time(), lasts=lasts)
        try:
            revision.validate(0)
        except BadRoster as error:
            problems.add("", str(error), remedy="change fewer keys at once, or use shorter values")
        problems.refuse_if_invalid("the change")
        return revision

    async def update(
        self,
        changes: Mapping[str, Any],
        *,
        who: str,
        lasts: float | None = None,
        if_revision: int | None = None,
    ) -> Revision:
        """Change all of these keys, or none. None unsets a key. `lasts`: seconds until the change is undone.

        If nothing changes, the revision has no edits and is not kept. Raises Refused 412, 422, 503.
        """
        async with self._changing:
            revision = self.plan_update(changes, who=who, lasts=lasts, if_revision=if_revision)
            if revision.edits:
                await run_enrollment(
                    self._membership, lambda enrollment: enrollment.share_records(self._revisions, revision)
                )
                self.refresh()
                log.info("settings were changed", revision=revision.number, keys=list(revision.edits), who=who)
            return revision
