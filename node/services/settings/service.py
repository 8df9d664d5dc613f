"""/v1/config: shows and changes the settings. Applies the changes of other nodes, and publishes them as events."""

import asyncio
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.schema.cluster import NodeRevision, SettingList, SettingRevision, SettingValue
from gossip.member import MemberState
from node.api.context import Caller, record_change
from node.api.request import IfMatch
from node.api.response import Reply
from node.api.route import delete, get, patch, post, put
from node.api.signature import From, Param
from node.base.calls import Call, CheckRetentionRules, handles
from node.base.logs import get_logger
from node.config.setting import TENANT_EPOCHS, TENANTS, Setting
from node.execution.host.plugin_calls import ReadPluginSetting
from node.security.revisions import UNSET, Revision
from node.service import Metric, Service, ServiceHost
from node.services.settings.view import SettingsView
from node.spec.model import RequestBody
from node.spec.problems import SpecProblems, escape_pointer
from node.spec.tenant_grants import DEFAULT

T = TypeVar("T")

Expiry = Annotated[
    float,
    Meta(ge=1, le=365 * 86_400, description='Undo the change after this time: seconds, or text such as "10m".'),
]
POLL_INTERVAL = 0.25
"""Seconds between two checks for revisions that have arrived or ended."""
PLUGINS: Setting[Any] = Setting(
    "plugins.*",
    Any,
    None,
    "A setting for a plugin of your own, named `plugins.PLUGIN.NAME`.",
    private=True,
    title="Plugin setting",
)

log = get_logger(__name__)


class SettingBody(RequestBody):
    """The new value of one key."""

    value: Any
    expires: Expiry | None = None


class SettingsBody(RequestBody):
    """A request to change settings.

    `changes`: key -> new value. Null unsets a key.
    """

    changes: dict[str, Any]
    expires: Expiry | None = None


class RollbackBody(RequestBody):
    """The revision whose values to restore. 0 means the defaults."""

    revision: Annotated[int, Meta(ge=0)]


class ReadAppliedRevision(Call[tuple[int, str]], name="settings-revision"):
    """Any node -> all nodes: report the revision, and a digest of the values that the node applies."""


class CheckSettings(Call[list[tuple[str, str]]], name="settings-check"):
    """Any node -> the others: list pointer and message of each new value that the node cannot use."""

    json: bytes


class ChangeRequest(NamedTuple):
    """What all requests that change settings have in common."""

    request: web.Request
    caller: Caller
    if_revision: IfMatch
    plan: Annotated[bool, Param("Show what would change, and change nothing.")] = False


Change = Annotated[ChangeRequest, From(ChangeRequest)]


class SettingService(Service):
    """Every answer has the current revision as its ETag."""

    tag = "settings"
    settings = (PLUGINS,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._settings = host.settings
        self._published_conflicts = host.settings.conflicts

    @handles
    async def _read_plugin_setting(self, call: ReadPluginSetting) -> bytes:
        return msgspec.json.encode(self.host.settings.get(PLUGINS, call.name))

    async def collect_metrics(self) -> Iterable[Metric]:
        about = "The revision of the settings that this node applies."
        return (Metric("collect_settings_revision", "gauge", about, self.host.settings.revision),)

    def list_warnings(self) -> Iterable[str]:
        for key in self.host.settings.rejected:
            yield f"this node cannot use the value of the setting {key}; change it with `collect config set`"

    async def run(self) -> None:
        settings = self.host.settings
        while True:
            before = settings.applied
            await asyncio.sleep(POLL_INTERVAL)
            settings.refresh()
            if settings.applied is not before:
                self._publish_changes(before, settings.applied)
            if settings.conflicts is not self._published_conflicts:
                self._publish_conflicts()

    def _publish_changes(self, before: Sequence[Revision], after: Sequence[Revision]) -> None:
        """Publish the changes. Like a membership change, each is an event on every node."""
        known = {revision.stamp for revision in before}
        events = self.host.events
        for revision in after:
            if revision.stamp not in known:
                events.publish(
                    "settings", {"revision": revision.number, "who": revision.who, "keys": list(revision.edits)}
                )

    def _publish_conflicts(self) -> None:
        published = self._published_conflicts
        self._published_conflicts = self._settings.conflicts
        for conflict in self._published_conflicts:
            if conflict not in published:
                details = SettingsView(self.host, admin=False).describe_conflict(conflict)
                log.warning("two nodes changed a setting concurrently", **details)
                self.host.events.publish("settings-conflict", details)

    # ---- routes

    @get("/v1/config", role="viewer")
    async def list_settings(self, caller: Caller) -> Reply[SettingList]:
        """List all settings, and the revision that each node applies."""
        nodes = await self._list_node_revisions()
        values = self._open_view(caller).list_values()
        return self._add_etag(SettingList(revision=self._settings.revision, settings=values, nodes=nodes))

    @get("/v1/config/history", role="viewer")
    async def list_setting_revisions(self, caller: Caller, key: str | None = None) -> Reply[list[SettingRevision]]:
        """List the last 100 revisions of the settings, the newest first.

        Args:
            key: List only the revisions that changed this key.

        """
        return self._add_etag(self._open_view(caller).list_history(key))

    @get("/v1/config/{key}", role="viewer", problems=(404,))
    async def read_setting(self, key: str, caller: Caller) -> Reply[SettingValue]:
        """Get one setting."""
        return self._add_etag(self._open_view(caller).get_value(key))

    @put("/v1/config/{key}", role="admin", problems=(404, 412, 503), destroys=False)
    async def set_setting(self, key: str, body: SettingBody, change: Change) -> Reply[SettingRevision]:
        """Change a setting on all nodes."""
        setting = self._open_view(change.caller).get_value(key)
        return await self._apply_change(change, {setting.key: body.value}, body.expires)

    @delete("/v1/config/{key}", role="admin", problems=(404, 412, 422, 503), destroys=False)
    async def unset_setting(self, key: str, change: Change) -> Reply[SettingRevision]:
        """Reset a setting to its default."""
        return await self._apply_change(change, {self._open_view(change.caller).get_value(key).key: None})

    @patch("/v1/config", role="admin", problems=(412, 503), destroys=False)
    async def change_settings(self, body: SettingsBody, change: Change) -> Reply[SettingRevision]:
        """Change several settings: all of them, or none."""
        return await self._apply_change(change, body.changes, body.expires)

    @post("/v1/config/rollback", role="admin", problems=(404, 412, 503), destroys=False)
    async def roll_back_settings(self, body: RollbackBody, change: Change) -> Reply[SettingRevision]:
        """Go back to the values of an earlier revision.

        A rollback is a new revision. It does not restore temporary changes, and neither deletes nor restores a tenant.
        """
        return await self._apply_change(change, self._settings.plan_rollback(body.revision))

    def _open_view(self, caller: Caller) -> SettingsView:
        return SettingsView(self.host, admin=caller.role == "admin")

    def _add_etag(self, value: T) -> Reply[T]:
        return Reply(value, {"ETag": f'"{self._settings.revision}"'})

    async def _apply_change(
        self, change: ChangeRequest, values: Mapping[str, Any], lasts: float | None = None
    ) -> Reply[SettingRevision]:
        who = change.caller.name
        expected = change.if_revision
        values = {key: self._restore_secret(key, value) for key, value in values.items()}
        revision = self._settings.plan_update(values, who=who, lasts=lasts, if_revision=expected)
        _refuse_tenant_deletion(revision)
        await self._check_values_on_peers(values)
        if rules := {key: value for key, value in values.items() if key.startswith("retention.")}:
            await self.host.rpc.call_local(CheckRetentionRules(rules))
        if not change.plan:
            replaced = self._settings.current
            revision = await self._settings.update(values, who=who, lasts=lasts, if_revision=expected)
            record_change(change.request, *SettingsView(self.host, admin=False).describe_for_audit(revision, replaced))

        reply = self._add_etag(self._open_view(change.caller).describe_revision(revision))
        if revision.edits and not change.plan:
            reply.value.warnings = await self.host.list_change_warnings()
        return reply

    def _restore_secret(self, key: str, value: Any) -> Any:
        """Let a client send a value back as it was shown, with a mask in place of its secret."""
        setting = self._settings.find_setting(key)
        if setting is None or setting.secret is None:
            return value
        self._settings.refresh()
        return setting.secret.restore_value(value, self._settings.get(setting, key.removeprefix(setting.prefix)))

    async def _list_node_revisions(self) -> list[NodeRevision]:
        answers = await self.host.ask_live_nodes(ReadAppliedRevision())
        _, own_digest = await self._report_revision(ReadAppliedRevision())
        nodes = []
        for member in self.host.core.ownership.members.values():
            if member.state is not MemberState.LEFT:
                revision, digest = answers.get(member.id) or (None, None)
                nodes.append(NodeRevision(name=member.meta.name, revision=revision, in_step=digest == own_digest))
        return sorted(nodes, key=lambda node: node.name)

    @handles
    async def _report_revision(self, _: ReadAppliedRevision) -> tuple[int, str]:
        settings = self._settings
        settings.refresh()
        stamps = sorted((key, last.stamp) for key, last in settings.current.items() if key not in settings.rejected)
        return settings.revision, hashlib.blake2b(msgspec.msgpack.encode(stamps), digest_size=8).hexdigest()

    async def _check_values_on_peers(self, changes: Mapping[str, Any]) -> None:
        """Raise Refused 422 if another live node cannot use a value. It may have another version, or other plugins."""
        core = self.host.core
        problems = SpecProblems()
        names = {node: core.ownership.members[node].meta.name for node in core.ownership.get_live_nodes() - {core.me}}
        answers = await self.host.rpc.call_all(names, CheckSettings(msgspec.json.encode(changes)))
        for node, mistakes in answers.items():
            for pointer, message in mistakes or ():
                problems.add(pointer, f"node {names[node]} says: {message}")
        problems.refuse_if_invalid("the change")

    @handles
    async def _check_values(self, call: CheckSettings) -> list[tuple[str, str]]:
        settings = self._settings
        changes = msgspec.json.decode(call.json)
        known = {key: value for key, value in changes.items() if settings.find_setting(key)}
        return [(item.pointer, item.message) for item in settings.validate_changes(known).items]


def _refuse_tenant_deletion(revision: Revision) -> None:
    """Refuse to delete a tenant, or to undo its deletion: what it owns would pass to the next tenant of its name."""
    problems = SpecProblems()
    for key, edit in revision.edits.items():
        name = key.partition(".")[2]
        pointer = f"/{escape_pointer(key)}"
        is_temporary = revision.until_ms and edit.before == UNSET
        if TENANT_EPOCHS.matches_key(key):
            problems.add(
                pointer, f"records that the tenant {name} was deleted, which cannot be changed", remedy="leave it out"
            )
        elif TENANTS.matches_key(key) and name != DEFAULT and (edit.value == UNSET or is_temporary):
            problems.add(
                pointer,
                f"would delete the tenant {name}",
                remedy=f"use `collect tenant delete {name}`, which also removes what it owns",
            )
    problems.refuse_if_invalid("the change")
