"""Controls when a pipeline commits, and imitates a commit that was never reported."""

from collections.abc import Callable
from typing import Any

from node.execution.host.plugin_host import Cadence
from tests.node.execution.samples import MemoryStore

StoreFactory = Callable[[], tuple[dict[str, Any], MemoryStore]]
COMMIT_EVERY_BATCH = Cadence(commit_bytes=1)
SHARD_KEY = ("run", "part-0")


def store_unreported_commit(stored: MemoryStore, position: int, *bad: int) -> None:
    """Leave the sink as an attempt would that committed at `position` and died before its report."""
    stored.positions[SHARD_KEY] = position
    stored.records[SHARD_KEY] = [n for n in range(1, position + 1) if n not in bad]
