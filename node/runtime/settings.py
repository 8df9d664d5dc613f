"""The settings as this node applies them: typed values, listeners, and changes for the whole mesh.

`node.security.revisions` says how changes merge. A node keeps and passes on keys that it does not know.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar, cast

import msgspec
from structlog import get_logger

from node.config.config import KEYS
from node.config.setting import Setting
from node.membership.membership import Membership
from node.problems import invalid, refuse
from node.runtime.sharing import keep
from node.security.revisions import HISTORY, UNSET, Revision, Revisions, counting
from node.security.roster import BadRoster
from node.spec.problems import Problems, escape

T = TypeVar("T")

log = get_logger(__name__)
_encode = msgspec.json.Encoder(order="deterministic").encode


class MeshSettings:
    """Use it on the main loop.

    `applied`: the revisions behind the current values. `current`: key -> the revision that sets or unsets it.
    `rejected`: key -> why this node cannot use its value. It then keeps the value that it had.
    """

    def __init__(self, me: str, revisions: Revisions, membership: Membership) -> None:
        self._me, self._revisions, self._membership = me, revisions, membership
        self.declared: dict[str, Setting[Any]] = {}
        self.applied: Sequence[Revision] = ()
        self.current: Mapping[str, Revision] = {}
        self.rejected: dict[str, str] = {}
        self._values: dict[str, Any] = {}
        self._listeners: list[tuple[str, Callable[[], object]]] = []
        self._valid_until = 0.0
        self._changing = asyncio.Lock()

    def declare(self, settings: Iterable[Setting[Any]]) -> None:
        """Raises ValueError for a key that exists already, here or in node.toml."""
        for setting in settings:
            if self.declared.get(setting.key, setting) is not setting or any(map(setting.covers, KEYS)):
                raise ValueError(f"the key {setting.key} exists twice")
            self.declared[setting.key] = setting
        self._valid_until = 0.0
        self.refresh()

    def setting_of(self, key: str) -> Setting[Any] | None:
        found = (setting for setting in self.declared.values() if setting.covers(key))
        return max(found, key=lambda setting: len(setting.prefix), default=None)

    @property
    def revision(self) -> int:
        return self.applied[-1].number if self.applied else 0

    def get(self, setting: Setting[T], name: str = "") -> T:
        """The value, or the default. `name`: the part that replaces the * in the key."""
        return cast("T", self._values.get(setting.prefix + name, setting.default))

    def all(self, setting: Setting[T | None]) -> dict[str, T]:
        """Name -> value for all keys of this setting that are set. The name is the part that replaces the *."""
        return {
            key.removeprefix(setting.prefix): value
            for key, value in self._values.items()
            if key.startswith(setting.prefix) and self.setting_of(key) is setting
        }

    def listen(self, prefix: str, listener: Callable[[], object]) -> None:
        """Call the listener now, and whenever keys that begin with `prefix` have changed."""
        self._listeners.append((prefix, listener))
        listener()

    def refresh(self) -> None:
        """Apply the revisions that have arrived or ended."""
        ordered, now = self._revisions.ordered, time.time()
        if ordered is self.applied and now < self._valid_until:
            return
        self.applied, self.current = ordered, counting(ordered, now)
        self._valid_until = min((revision.ends for revision in self.current.values()), default=math.inf)
        before, self._values = self._values, self._read()
        changed = [key for key in before | self._values if before.get(key) != self._values.get(key)]
        for prefix, listener in self._listeners:
            if any(key.startswith(prefix) for key in changed):
                try:
                    listener()
                except Exception:
                    log.exception("a part of this node could not apply a setting", keys=changed)

    def _read(self) -> dict[str, Any]:
        values, self.rejected = {}, {}
        for key, revision in sorted(self.current.items()):
            setting, text, problems = self.setting_of(key), revision.edits[key].value, Problems()
            if setting is None or text == UNSET:
                continue
            value = setting.read(key, msgspec.json.decode(text), problems)
            if problems.items:
                self.rejected[key], value = problems.items[0].message, self._values.get(key)
            if value is not None:
                values[key] = value
        return values

    def mistakes(self, changes: Mapping[str, Any]) -> Problems:
        """The errors in these JSON values. None unsets a key, even one that only another version knows."""
        problems = Problems()
        for key, value in changes.items():
            setting, pointer = self.setting_of(key), f"/{escape(key[:200])}"
            if problems.full:
                break
            if key in KEYS:
                problems.add(pointer, "is a key of node.toml", remedy="change it there, and restart the node")
            elif setting is None and (value is not None or key not in self.current):
                problems.unknown(pointer, "setting", key, self.declared)
            elif setting is not None and value is not None:
                setting.read(key, value, problems)
        return problems

    def back_to(self, number: int) -> dict[str, Any]:
        """The changes that restore the permanent values of a revision. Raises Refused 404."""
        self.refresh()
        oldest = self.applied[-HISTORY].number if len(self.applied) > HISTORY else 0
        if not oldest <= number <= self.revision:
            raise refuse(404, "not-found", f"there is no revision {number}; choose from {oldest} to {self.revision}")
        then = counting((each for each in self.applied if each.number <= number and not each.until_ms), 0)
        return {
            key: msgspec.json.decode(then[key].edits[key].value) if key in then else None
            for key, revision in self.current.items()
            if revision is not then.get(key)
        }

    def plan(
        self,
        changes: Mapping[str, Any],
        *,
        who: str,
        lasts: float | None = None,
        if_revision: int | None = None,
    ) -> Revision:
        """The revision that `update` would make. Raises Refused 412, 422."""
        self.refresh()
        if if_revision not in (None, self.revision):
            detail = f"the settings are at revision {self.revision}, not at {if_revision}"
            raise refuse(412, "revision", f"{detail}; read them again and repeat the change")
        texts = {key: _encode(value) for key, value in changes.items()}
        problems = self.mistakes({key: msgspec.json.decode(text) for key, text in texts.items()})
        revision = self._revisions.draft(texts, node=self._me, who=who, now=time.time(), lasts=lasts)
        try:
            revision.check(0)
        except BadRoster as error:
            problems.add("", str(error), remedy="change fewer keys at once, or use shorter values")
        if problems.items:
            raise invalid(problems.items, "the change")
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
            revision = self.plan(changes, who=who, lasts=lasts, if_revision=if_revision)
            if revision.edits:
                await keep(self._membership, lambda enrollment: enrollment.share(self._revisions, revision))
                self.refresh()
                log.info("settings were changed", revision=revision.number, keys=list(revision.edits), who=who)
            return revision
