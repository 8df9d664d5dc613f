"""Writes and publishes runs of two shards with any file sink."""

from pathlib import Path
from typing import Any

from collect_node.plugin import Checkpoint, RunSummary, SinkContext
from tests.support.file_sinks import R1, R2, R3, make_batch, make_sink


async def write_runs(
    base: Path, kind: Any, *runs: list[dict[str, Any]], replaces: bool = False, **options: Any
) -> None:
    """Each run in two shards, published one after the other."""
    for name, rows in zip((R1, R2, R3), runs, strict=False):
        await commit_run(base, kind, name, rows, **options)
        await publish_run(base, kind, name, len(rows), replaces=replaces, **options)
        await publish_run(base, kind, name, len(rows), replaces=replaces, **options)


async def commit_run(base: Path, kind: Any, run: str, rows: list[dict[str, Any]], **options: Any) -> None:
    for shard, shard_rows in (("0", rows[::2]), ("1", rows[1::2])):
        sink = await make_sink(base, kind, **options)
        await sink.open(SinkContext(task="t", run=run, shard=shard))
        await sink.write(make_batch(shard_rows, None, len(rows) + 1))
        await sink.commit(None, Checkpoint(len(rows) + 1))
        await sink.shutdown()


async def publish_run(base: Path, kind: Any, run: str, records: int, *, replaces: bool = False, **options: Any) -> None:
    sink = await make_sink(base, kind, **options)
    try:
        await sink.publish(RunSummary(task="t", run=run, shards=("0", "1"), replaces=replaces, records=records))
    finally:
        await sink.shutdown()
