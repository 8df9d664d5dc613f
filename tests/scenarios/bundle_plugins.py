"""A source and a sink as a stranger might write them: quick, and not inline."""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator
from pathlib import Path

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    PositionMoved,
    RecordError,
    Sink,
    SinkContext,
    Source,
)


class SmallSource(Source):
    """One record. `trouble`: "slow", "fails", "refused", or "endless"."""

    class Options(PluginOptions, kw_only=True):
        trouble: str = ""

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._trouble = context.options.trouble

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        if self._trouble in ("slow", "endless"):
            await asyncio.sleep(2 if self._trouble == "slow" else 86_400)
        if self._trouble == "fails":
            raise Permanent("as ordered")
        if context.resume is None:
            yield Batch("", [{"trouble": self._trouble}], None, 1)


class SmallSink(Sink):
    """A file for each task. A commit adds the number of its records, so the size of the file is the position."""

    class Options(PluginOptions, kw_only=True):
        folder: str

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._folder, self._records = Path(context.options.folder), 0

    async def open(self, context: SinkContext) -> Checkpoint:
        self._path = self._folder / context.task
        return Checkpoint(self._position())

    def _position(self) -> Position:
        return (self._path.exists() and self._path.stat().st_size) or None

    async def check_batch(self, batch: Batch) -> None:
        for record in batch.records:
            if record["trouble"] == "refused":
                raise RecordError(record, "as ordered")

    async def write(self, batch: Batch) -> None:
        await self.check_batch(batch)
        self._records += len(batch.records)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        with self._path.open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if self._position() != expected:
                raise PositionMoved(self._position())
            os.write(file.fileno(), b"%d" % self._records)


def install(folder: Path) -> Path:
    """Make a folder for PYTHONPATH, in which both plugins are named "small"."""
    (about := folder / "small-1.dist-info").mkdir(parents=True)
    (folder / "small.py").write_bytes(Path(__file__).read_bytes())
    (about / "METADATA").write_text("Name: small\nVersion: 1\n")
    (about / "entry_points.txt").write_text(
        "[collect_node.sources]\nsmall = small:SmallSource\n[collect_node.sinks]\nsmall = small:SmallSink\n"
    )
    return folder
