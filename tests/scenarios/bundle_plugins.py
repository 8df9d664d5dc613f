"""A source and a sink as a stranger might write them: quick, and not inline."""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Effect,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    RecordError,
    RunSummary,
    ShardPlan,
    SinkContext,
)


class Source:
    """One record. `trouble`: "slow", "fails", "refused", or "endless"."""

    class Options(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
        trouble: str = ""

    sharded = False

    async def initialize(self, context: PluginContext) -> None:
        self._trouble = context.options.trouble

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        return [ShardPlan(key="0")]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        if self._trouble in ("slow", "endless"):
            await asyncio.sleep(2 if self._trouble == "slow" else 86_400)
        if self._trouble == "fails":
            raise Permanent("as ordered")
        if context.resume is None:
            yield Batch("", [{"trouble": self._trouble}], None, 1)

    async def shutdown(self) -> None:
        pass


class Sink:
    """A file for each task. A commit adds the number of its records, so the size of the file is the position."""

    class Options(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
        folder: str

    effect = Effect.EXACTLY_ONCE

    async def initialize(self, context: PluginContext) -> None:
        self._folder, self._records = Path(context.options.folder), 0

    async def open(self, context: SinkContext) -> Position:
        self._path = self._folder / context.task
        return self._position()

    def _position(self) -> Position:
        return (self._path.exists() and self._path.stat().st_size) or None

    async def check(self, batch: Batch) -> None:
        for record in batch.records:
            if record["trouble"] == "refused":
                raise RecordError(record, "as ordered")

    async def write(self, batch: Batch) -> None:
        await self.check(batch)
        self._records += len(batch.records)

    async def commit(self, expected: Position, to: Position) -> None:
        with self._path.open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if self._position() != expected:
                raise PositionMoved(self._position())
            os.write(file.fileno(), b"%d" % self._records)

    async def publish(self, run: RunSummary) -> None:
        pass

    async def shutdown(self) -> None:
        pass


def install(folder: Path) -> Path:
    """Make a folder for PYTHONPATH, in which both plugins are named "small"."""
    (about := folder / "small-1.dist-info").mkdir(parents=True)
    (folder / "small.py").write_bytes(Path(__file__).read_bytes())
    (about / "METADATA").write_text("Name: small\nVersion: 1\n")
    (about / "entry_points.txt").write_text(
        "[collect_node.collectors]\nsmall = small:Source\n[collect_node.sinks]\nsmall = small:Sink\n"
    )
    return folder
