"""Sources that raise alerts. A worker process imports this module."""

import asyncio
import json
from pathlib import Path

from collect_node.plugin import PluginContext
from plugins.bench import BenchSource
from plugins.catalog.registry import Registry


class AlertingSource(BenchSource):
    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        await context.alert(f"the key expires in {context.options.records} days", critical=True)


class TroubledSource(BenchSource):
    """Its `payload` is the path of a JSON file, which maps the text of each alert to its keyword arguments."""

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        troubles = json.loads(await asyncio.to_thread(Path(context.options.payload).read_text))
        for text, keywords in troubles.items():
            await context.alert(text, **keywords)


def build_registry() -> Registry:
    registry = Registry.from_entry_points()
    registry.add("source", "grumbler", AlertingSource)
    registry.add("source", "troubled", TroubledSource)
    return registry
