"""Small real plugins: a counting source, sinks with compare-and-set in memory and in a file, a transform."""

import asyncio
import contextlib
import fcntl
import json
import os
import re
import signal
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, ClassVar

import msgspec

from collect_node._plugin.options import Secret
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    PluginOptions,
    PositionMoved,
    RecordError,
    Rejected,
    Retryable,
    RunSummary,
    ShardPlan,
    Sink,
    SinkContext,
    Source,
    Transform,
)
from plugins.catalog.registry import Registry
from plugins.http.source import HttpSource
from plugins.transforms.fields import FieldsTransform


class CountSource(Source):
    """Records {"n": 1} to {"n": total}; a position is how many there were."""

    class Options(PluginOptions, kw_only=True):
        total: int = 10
        size: int | None = None
        pause: float = 0.0
        bad: list[int] = []
        fail_at: int | None = None
        error: str = "retryable"
        kill_at: int | None = None
        hang_at: int | None = None
        spin_at: int | None = None
        skip_to: int | None = None
        password: Secret = ""

    options: Options
    acknowledged: ClassVar[list[Any]] = []
    opened: ClassVar[list[Any]] = []

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        wanted = int(request.hints.get("shards", 2))
        return [ShardPlan(key=f"part-{index}") for index in range(wanted)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self.opened.append(context.resume)
        start = context.resume
        while (at := start or 0) < self.options.total:
            await self._trouble(at)
            size = self.options.size or context.batch_records
            end = min(at + size, self.options.total)
            numbers = range(at + 1, end + 1)
            records: list[dict[str, Any]] = [{"n": n} for n in numbers if n not in self.options.bad]
            bad = [n for n in numbers if n in self.options.bad]
            rejected = [Rejected(f"bad {n} {self.options.password}", "not good") for n in bad]
            yield Batch("numbers", records, start, end, 10 * len(numbers), rejected)
            start = end if self.options.skip_to is None else self.options.skip_to

    async def _trouble(self, at: int) -> None:
        options = self.options
        if options.pause:
            await asyncio.sleep(options.pause)
        if options.hang_at is not None and at >= options.hang_at:
            await asyncio.Event().wait()
        while options.spin_at is not None and at >= options.spin_at:
            pass
        if options.kill_at is not None and at >= options.kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        if options.fail_at is not None and at >= options.fail_at:
            raise {
                "retryable": Retryable("try later", after=7),
                "permanent": Permanent(f"no such thing {options.password}", code="gone"),
                "exit": SystemExit(3),
                "bug": KeyError(f"oops {options.password}"),
            }[options.error]

    async def acknowledge(self, position: Any) -> None:
        self.acknowledged.append(position)


class QueueSource(CountSource):
    """A queue of numbers. What was not acknowledged comes again, to another reader."""

    class Options(PluginOptions, kw_only=True):
        size: int = 2
        window: int = 1_000_000

    resumes_last_run: ClassVar[bool] = True
    sharded: ClassVar[bool] = False
    replayable: ClassVar[bool] = False
    waiting: ClassVar[list[int]] = []
    options: Any

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self.taken: dict[str, int] = {}
        position = context.resume
        while self.waiting:
            numbers, self.waiting[:] = self.waiting[: self.options.size], self.waiting[self.options.size :]
            end = uuid.uuid4().hex
            self.taken |= {f"{end} {number}": number for number in numbers}
            yield Batch("numbers", [{"n": n} for n in numbers], position, end, 10 * len(numbers))
            position = end

    @property
    def needs_commit(self) -> bool:
        return bool(len(self.taken) >= self.options.window)

    async def acknowledge(self, position: Any) -> None:
        last = max(index for index, name in enumerate(self.taken) if name.startswith(position))
        self.taken = dict(list(self.taken.items())[last + 1 :])

    async def shutdown(self) -> None:
        self.waiting[:0] = getattr(self, "taken", {}).values()
        self.taken = {}


class HeavySource(CountSource):
    """The same source under another name."""


class FaultySource(HeavySource):
    """Misbehaves before its first record. It writes the id of its process to `pid_file` first."""

    class Options(CountSource.Options, kw_only=True):
        fault: str = ""
        seconds: float = 0.0
        pid_file: str = "pid"

    options: Options

    async def _trouble(self, at: int) -> None:
        options = self.options
        if at:
            return await super()._trouble(at)
        self.context.roots.resolve(options.pid_file).write_text(str(os.getpid()))
        match options.fault:
            case "backtrack":
                re.fullmatch("(a+)+", "a" * 99 + "!")
            case "crash":
                await asyncio.sleep(options.seconds)
                os.kill(os.getpid(), signal.SIGKILL)
            case "block":
                time.sleep(options.seconds)  # noqa: ASYNC251 -- the fault
            case "compute":
                await asyncio.to_thread(_burn_cpu, options.seconds)
            case "ignore-cancel":
                while True:
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.Event().wait()
            case _:
                pass
        return await super()._trouble(at)


def _burn_cpu(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


class LatinSource(HeavySource):
    """One record that is no UTF-8 text, and, if `total` is odd, a position that cannot be sent."""

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        end = "K\udcf6ln" if self.options.total % 2 else "1"
        if context.resume is None:
            yield Batch("latin", [], None, end, 1, [Rejected("K\udcf6ln", "not utf-8 text")])


class LockedSource(CountSource):
    """The same, under a named lock."""

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        assert self.context.locks is not None
        async with self.context.locks.hold("count", ttl=5) as lock:
            assert lock.number > 0
            async for batch in super().collect(context):
                lock.require_held()
                yield batch


class LockedHeavySource(LockedSource):
    """The same source under another name."""


class MemoryStore:
    """The contents of a `MemorySink`: positions and records per shard, and the published runs."""

    def __init__(self) -> None:
        self.positions: dict[tuple[str, str], Any] = {}
        self.records: dict[tuple[str, str], list[Any]] = {}
        self.highs: dict[tuple[str, str], Any] = {}
        self.published: list[RunSummary] = []
        self.commits: list[tuple[Any, Any]] = []
        self.events: list[str] = []
        self.before: Callable[[str, Any], None] = lambda _step, _value: None
        """called with ("write" | "commit" | "committed", value); may raise"""

    def all_records(self) -> list[Any]:
        return [record for records in self.records.values() for record in records]


STORES: dict[str, MemoryStore] = {}


class MemorySink(Sink):
    """Compare-and-set in memory, with a hook for faults."""

    class Options(PluginOptions, kw_only=True):
        store: str
        refuse: list[int] = []
        room: int = 1_000_000

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self.store = STORES.setdefault(self.options.store, MemoryStore())
        self.pending: list[Any] = []

    @property
    def needs_commit(self) -> bool:
        return bool(len(self.pending) >= self.options.room)

    async def open(self, context: SinkContext) -> Checkpoint:
        self.key = (context.run, context.shard)
        records = len(self.store.records.get(self.key, []))
        return Checkpoint(self.store.positions.get(self.key), records, self.store.highs.get(self.key))

    async def write(self, batch: Batch) -> None:
        self.store.before("write", batch)
        await self.check_batch(batch)
        self.pending += [record["n"] for record in batch.records]

    async def check_batch(self, batch: Batch) -> None:
        for record in batch.records:
            if record["n"] in self.options.refuse:
                raise RecordError(record, f"{record['n']} is refused", code="refused")

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        self.store.before("commit", to.position)
        if self.store.positions.get(self.key) != expected:
            self.pending = []
            raise PositionMoved(self.store.positions.get(self.key))
        self.store.positions[self.key] = to.position
        self.store.highs[self.key] = to.max_cursor
        self.store.records.setdefault(self.key, []).extend(self.pending)
        self.store.commits.append((expected, to.position))
        self.pending = []
        self.store.before("committed", to.position)

    async def publish(self, run: RunSummary) -> None:
        self.store.published.append(run)

    async def shutdown(self) -> None:
        self.pending = []


class FileSink(MemorySink):
    """One file with position and records, replaced under a lock: shared by processes."""

    class Options(PluginOptions, kw_only=True):
        path: str

    async def initialize(self, context: PluginContext) -> None:
        self.options = MemorySink.Options(store="")
        self.path = context.roots.resolve(context.options.path)
        self.count = context.metrics.count
        self.pending = []

    async def open(self, context: SinkContext) -> Checkpoint:
        if context.shard == "plan":
            self.path = self.path.with_suffix(".plan")
        position, records = self._load()
        return Checkpoint(position, len(records))

    async def write(self, batch: Batch) -> None:
        self.pending += [record["n"] for record in batch.records]

    async def commit(self, expected: Any, to: Checkpoint) -> None:
        with self.path.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            position, records = self._load()
            if position != expected:
                self.pending = []
                raise PositionMoved(position)
            new = self.path.with_suffix(f".{os.getpid()}")
            new.write_text(json.dumps([to.position, records + self.pending]))
            new.rename(self.path)
        self.count("records", len(self.pending))
        self.pending = []

    async def publish(self, run: RunSummary) -> None:
        self.path.with_suffix(".published").write_text(str(run.records))

    def _load(self) -> tuple[Any, list[int]]:
        if not self.path.exists():
            return None, []
        position, records = json.loads(self.path.read_text())
        return position, records


class PickyTransform(Transform):
    """Drops multiples of `drop`, refuses those in `refuse`, adds "seen"."""

    class Options(PluginOptions, kw_only=True):
        drop: int = 0
        refuse: list[int] = []

    def apply(self, batch: Batch) -> Batch:
        for record in batch.records:
            if record["n"] in self.options.refuse:
                raise RecordError(record, "picky", code="picky")
        drop = self.options.drop
        records = [{**record, "seen": True} for record in batch.records if not drop or record["n"] % drop]
        return msgspec.structs.replace(batch, records=records)


def registry() -> Registry:
    plugins = Registry()
    plugins.add("source", "count", CountSource)
    plugins.add("source", "faulty", FaultySource)
    plugins.add("source", "heavy", HeavySource)
    plugins.add("source", "http", HttpSource)
    plugins.add("source", "latin", LatinSource)
    plugins.add("source", "locked", LockedSource)
    plugins.add("source", "queue", QueueSource)
    plugins.add("source", "locked-heavy", LockedHeavySource)
    plugins.add("sink", "memory", MemorySink)
    plugins.add("sink", "file", FileSink)
    plugins.add("transform", "picky", PickyTransform)
    plugins.add("transform", "fields", FieldsTransform)
    return plugins
