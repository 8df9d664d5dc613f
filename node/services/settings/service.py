"""Applies the changes that other nodes make to the settings, and publishes them as events."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from structlog import get_logger

from node.calls import handles
from node.config.setting import Setting
from node.execution.plugin_calls import ReadPluginSetting
from node.security.revisions import Revision, find_conflicts
from node.service import Metric, Service, ServiceHost
from node.services.settings.routes import SettingRoutes
from node.services.settings.view import SettingsView

POLL_INTERVAL = 0.25
"""Seconds between two checks for revisions that have arrived or ended."""
PLUGINS: Setting[Any] = Setting(
    "plugins.*", Any, None, "`plugins.PLUGIN.NAME` is any value that a plugin of your own reads.", private=True
)

log = get_logger(__name__)


class SettingService(Service):
    settings = (PLUGINS,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self.parts = (SettingRoutes(host),)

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

    def _publish_changes(self, before: Sequence[Revision], after: Sequence[Revision]) -> None:
        """Publish the changes. Like a membership change, each is an event on every node."""
        known, events = {revision.stamp for revision in before}, self.host.events
        for revision in after:
            if revision.stamp not in known:
                events.publish(
                    "settings", {"revision": revision.number, "who": revision.who, "keys": list(revision.edits)}
                )
        for conflict in find_conflicts(after):
            if not known.issuperset((conflict.lost.stamp, conflict.won.stamp)):
                details = SettingsView(self.host, admin=False).describe_conflict(conflict)
                log.warning("two nodes changed a setting concurrently", **details)
                events.publish("settings-conflict", details)
