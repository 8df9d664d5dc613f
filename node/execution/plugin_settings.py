"""The settings of the mesh, as one plugin sees them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec

from node.execution.plugin_context import Ask

EVERY = 0.5
"""Seconds between two checks of a watched value."""


class PluginSettings:
    """See `collect_node.plugin.Settings`."""

    __slots__ = ("_ask", "_plugin")

    def __init__(self, ask: Ask, plugin: str) -> None:
        self._ask, self._plugin = ask, plugin

    async def get(self, name: str) -> Any:
        return msgspec.json.decode(await self._ask("settings-plugin", {"name": f"{self._plugin}.{name}"}))

    async def watch(self, name: str) -> AsyncIterator[Any]:
        known = object()
        while True:
            if (value := await self.get(name)) != known:
                yield (known := value)
            await asyncio.sleep(EVERY)
