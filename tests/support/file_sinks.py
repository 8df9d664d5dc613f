"""Opens a file sink, and writes and publishes runs with it as a node does."""

from pathlib import Path
from typing import Any

from collect_node.plugin import Batch, Checkpoint, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context, make_records
from plugins.files.formats.jsonl import JsonlSink

R1, R2, R3 = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"
ROWS = make_records(30)


async def make_sink(base: Path, kind: Any = JsonlSink, **options: Any) -> Any:
    sink = kind()
    chosen = kind.Options(**{"path": "out", **options})
    await sink.initialize(make_context(chosen, roots=FolderRoots(base)))
    return sink


async def open_sink(base: Path, run: str = R1, **context: Any) -> Any:
    sink = await make_sink(base)
    await sink.open(SinkContext(**{"task": "t", "run": run, "shard": "0", **context}))
    return sink


def make_batch(rows: list[dict[str, Any]], start: Any, end: Any) -> Batch:
    return Batch(stream="", records=rows, start=start, end=end)


async def write_run(
    base: Path, run: str, rows: list[dict[str, Any]], *, replaces: bool = False, **context: Any
) -> None:
    sink = await open_sink(base, run, mode="replace" if replaces else "append", **context)
    await sink.write(make_batch(rows, None, len(rows)))
    await sink.commit(None, Checkpoint(len(rows)))
    await sink.shutdown()
    await publish_run(base, run, replaces=replaces, generation=context.get("generation", 0))


async def publish_run(base: Path, run: str, **summary: Any) -> None:
    sink = await make_sink(base)
    await sink.publish(RunSummary(**{"task": "t", "run": run, "shards": ("0",), **summary}))
