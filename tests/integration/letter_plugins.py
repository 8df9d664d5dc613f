"""The plugins of the tests of dead letters. A worker process imports this module."""

import json
from pathlib import Path
from typing import Any

from collect_node.plugin import PluginContext, Retryable
from plugins.catalog.registry import Registry
from tests.node.execution.samples import CountSource, MemorySink

LAST_POSITION = 6


class DeterministicSource(CountSource):
    sharded = False


class NondeterministicSource(DeterministicSource):
    """Each reading has other batches, as with a crawl or a program."""

    deterministic = False

    def collect(self, context: Any) -> Any:
        self.options.size = 2 + len(self.opened) % 2
        return super().collect(context)


class ShardedSource(NondeterministicSource):
    sharded = True


class SinkFolder:
    """The files through which a test controls and observes an `ObservedSink`, which runs in another process."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def fail_once(self, step: str) -> None:
        """Make one attempt end at this step of its last commit, which is "commit" or "committed"."""
        (self.path / f"fail-{step}").touch()

    def take_failure(self, step: str) -> bool:
        request = self.path / f"fail-{step}"
        is_requested = request.exists()
        request.unlink(missing_ok=True)
        return is_requested

    def write_records(self, records: list[Any]) -> None:
        (self.path / "records.json").write_text(json.dumps(records))

    def read_records(self) -> list[Any] | None:
        """Return the committed records, or None if there has been no commit."""
        file = self.path / "records.json"
        return json.loads(file.read_text()) if file.exists() else None


class ObservedSink(MemorySink):
    """Its option `store` is the path of a `SinkFolder`. Its node must have a single worker, which holds the store."""

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self.store.before = self._observe_step

    def _observe_step(self, step: str, position: object) -> None:
        folder = SinkFolder(Path(self.options.store))
        if step == "committed":
            folder.write_records(self.store.all_records())
        if position == LAST_POSITION and folder.take_failure(step):
            raise Retryable("the attempt ends here")


def build_registry() -> Registry:
    registry = Registry()
    registry.add("source", "steady", DeterministicSource)
    registry.add("source", "unsteady", NondeterministicSource)
    registry.add("source", "sharded", ShardedSource)
    registry.add("sink", "memory", ObservedSink)
    return registry
