"""The contract suite. Run it in the tests of your own plugin.

    await check_collector(MySource, options, roots=FolderRoots(tmp_path), expected=records)
    await check_failure(MySource, options_that_cannot_work)
    await check_sink(MySink, target)
    await check_transform(MyTransform, options, records)

They raise AssertionError with the rule that the plugin breaks. They use the plugin as a node does: a fresh instance
for each plan, shard and publish, options as an instance of `Options`, positions and plans encoded as JSON.

A plugin that reads or writes files needs `roots`. One that uses `context.http` needs `http`, a function that returns an
open aiohttp.ClientSession.
"""

import collections
import copy
import random
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectError,
    CollectRequest,
    Effect,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    Record,
    RunSummary,
    ShardPlan,
    Sink,
    SinkContext,
    Source,
    Transform,
)
from collect_node.plugin.base import find_fault
from collect_node.plugin.tree import Tree

TASK = "contract"
RUN, LATER = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"
_KEY = re.compile(r"[A-Za-z0-9._-]{1,64}")


class FolderRoots:
    """Roots for tests: every root is the folder `base`."""

    def __init__(self, base: Path) -> None:
        self._base = base.resolve()

    def resolve(self, path: str) -> Path:
        _, _, relative = path.rpartition(":")
        found = (self._base / relative).resolve()
        if not found.is_relative_to(self._base):
            raise Permanent(f"path {path!r} leads out of its root", code="path")
        return found

    def tree(self, path: str) -> tuple[Tree, str]:
        return Tree(self._base), path.rpartition(":")[2]


class FreeBudget:
    """A rate limit for tests that never waits. `taken`: the amount spent."""

    def __init__(self) -> None:
        self.taken = 0.0

    async def take(self, amount: float = 1) -> None:
        self.taken += amount


class Counters:
    """The counters of a plugin, kept in memory."""

    def __init__(self) -> None:
        self.counts: collections.Counter[str] = collections.Counter()

    def count(self, name: str, amount: int = 1) -> None:
        self.counts[name] += amount


class MemoryCache:
    """A cache for tests. Its `entries` never expire."""

    def __init__(self) -> None:
        self.entries: dict[tuple[str, str], bytes] = {}

    async def get(self, kind: str, keys: Sequence[str], **_: Any) -> dict[str, bytes]:
        return {key: self.entries[kind, key] for key in keys if (kind, key) in self.entries}

    async def put(self, kind: str, entries: Mapping[str, bytes], **_: Any) -> None:
        self.entries |= {(kind, key): value for key, value in entries.items()}


def plugin_context(
    options: Any, *, roots: Any = None, http: Callable[[], Any] | None = None
) -> PluginContext:
    """A context for one plugin instance, with no rate limit and no log."""
    return PluginContext(
        options=options,
        roots=roots,
        budget=FreeBudget(),
        metrics=Counters(),
        clock=time.time,
        log=lambda *_, **__: None,
        http=http,
        cache=MemoryCache(),
    )


def multiset(records: Sequence[Record]) -> Mapping[bytes, int]:
    """The records as a multiset, to compare them in any order."""
    return collections.Counter(msgspec.json.encode(record, order="deterministic") for record in records)


async def check_collector(
    make: Callable[[], Source],
    options: Any,
    *,
    roots: Any = None,
    http: Callable[[], Any] | None = None,
    request: CollectRequest | None = None,
    expected: Sequence[Record] | None = None,
    sizes: Sequence[int] = (1, 7, 1000),
) -> list[Record]:
    """Check a collector: plan the run, collect every shard, resume from every batch boundary. Returns all records.

    `expected`: the records that the request must give, in any order. `sizes`: batch sizes to try. Small batches
    have many boundaries to resume from.
    """
    kind = type(make())
    assert (fault := find_fault(kind, Source)) is None, f"shape: {fault}"
    request = request or CollectRequest(task=TASK, run=RUN)
    assert request.mode in kind.modes, f"modes: {request.mode!r} is not among them"
    suite = _CollectorSuite(make, plugin_context(options, roots=roots, http=http), request)
    plans = await suite.plan(sharded=kind.sharded)
    if not kind.replayable:
        return await suite.check_queue(plans[0], sizes[0], expected)
    found: list[Record] = []
    for plan in plans:
        whole = [await suite.check_shard(plan, size) for size in sizes]
        for size, records in zip(sizes, whole, strict=True):
            assert records == whole[0], (
                f"shard {plan.key}: batch size {size} gives other records than batch size {sizes[0]}"
            )
        found += whole[0]
    if expected is not None:
        assert multiset(found) == multiset(expected), "the records of all shards differ from `expected`"
    if kind.limits_own_rate and found:
        assert suite.budget.taken, "collect: with limits_own_rate = True it must await context.budget.take()"
    return found


async def check_failure(
    make: Callable[[], Source],
    options: Any,
    *,
    roots: Any = None,
    http: Callable[[], Any] | None = None,
    request: CollectRequest | None = None,
) -> CollectError:
    """Check that a collector whose source cannot be read raises Permanent or Retryable. Returns that error.

    Users read its text. Any other exception is shown to them as a fault of the plugin.
    """
    suite = _CollectorSuite(
        make, plugin_context(options, roots=roots, http=http), request or CollectRequest(task=TASK, run=RUN)
    )
    try:
        for plan in await suite.plan(sharded=True):
            await suite.collect(plan, None, 1000)
    except CollectError as error:
        return error
    raise AssertionError("the source cannot be read, but the collector raises nothing")


async def check_transform(
    make: Callable[[], Transform], options: Any, records: Sequence[Record]
) -> list[Record]:
    """Check a transform: it keeps the positions, is repeatable, and leaves its input alone. Returns the new
    records.
    """
    kind = type(make())
    assert (fault := find_fault(kind, Transform)) is None, f"shape: {fault}"
    batch = Batch(stream="", records=copy.deepcopy(list(records)), start=None, end=len(records))
    found = []
    for _ in range(2):
        transform = make()
        await transform.initialize(plugin_context(options))
        found.append(transform.apply(batch))
        assert batch.records == list(records), (
            "apply: it changes the records that it gets; it must make new ones"
        )
    assert (found[0].start, found[0].end) == (batch.start, batch.end), "apply: it must keep the positions"
    assert found[0] == found[1], "apply: it gives something else the second time"
    return found[0].records


class _CollectorSuite:
    def __init__(self, make: Callable[[], Source], context: PluginContext, request: CollectRequest) -> None:
        self._make = make
        self._context = context
        self._request = request
        self.budget = cast("FreeBudget", context.budget)

    async def plan(self, *, sharded: bool) -> list[ShardPlan]:
        plans = await self._planned()
        assert await self._planned() == plans, (
            "plan: the same request gives another plan the second time, so no other node could continue the run"
        )
        keys = [plan.key for plan in plans]
        assert len(set(keys)) == len(keys), f"plan: shard keys are not unique: {keys}"
        assert all(_KEY.fullmatch(key) for key in keys), f"plan: shard keys must match {_KEY.pattern}: {keys}"
        assert all(plan.weight > 0 for plan in plans), "plan: weights must be above 0"
        if not sharded and self._request.range is None:
            assert [(p.key, p.start, p.end) for p in plans] == [("0", None, None)], (
                "plan: with sharded = False the plan must be one shard with key 0, no start and no end"
            )
        return plans

    async def _planned(self) -> list[ShardPlan]:
        collector = self._make()
        await collector.initialize(self._context)
        plans = [_stored(plan, ShardPlan) for plan in await collector.plan(self._request)]
        await collector.shutdown()
        await collector.shutdown()
        return plans

    async def check_shard(self, plan: ShardPlan, size: int) -> list[Record]:
        """The records of one shard. Checks that positions chain and that the shard resumes after each batch."""
        await self._cancel(plan, size)
        batches = await self.collect(plan, None, size)
        records = [record for batch in batches for record in batch.records]
        rest = list(records)
        for batch in batches:
            rest = rest[len(batch.records) :]
            again = await self.collect(plan, _stored(batch.end, Any), size)
            resumed = [record for one in again for record in one.records]
            assert resumed == rest, (
                f"shard {plan.key}: resuming from {batch.end!r} does not give the remaining records"
            )
        return records

    async def _cancel(self, plan: ShardPlan, size: int) -> None:
        """A task may be cancelled after any batch. The collector then releases what it holds, without an error."""
        collector = self._make()
        await collector.initialize(self._context)
        stream: Any = collector.collect(CollectContext(request=self._request, shard=plan, batch_records=size))
        await anext(stream, None)
        await stream.aclose()
        await collector.shutdown()

    async def check_queue(
        self, plan: ShardPlan, size: int, expected: Sequence[Record] | None
    ) -> list[Record]:
        """The records of a queue-like source. Checks that only unacknowledged records are delivered again."""
        first = await self.collect(plan, None, size)
        found = _records(first)
        assert expected is None or multiset(found) == multiset(expected), "the records differ from `expected`"
        second = await self.collect(plan, None, size, acknowledged=1)
        assert multiset(_records(second)) == multiset(found), "what is not acknowledged must come again"
        third = await self.collect(plan, None, size, acknowledged=len(second))
        rest = multiset(_records(second[1:]))
        assert multiset(_records(third)) == rest, (
            "what is acknowledged must not come again, everything else must"
        )
        assert await self.collect(plan, None, size) == [], "what is acknowledged must not come again"
        return found

    async def collect(
        self, plan: ShardPlan, resume: Position, size: int, *, acknowledged: int = 0
    ) -> list[Batch]:
        """`acknowledged`: how many batches the sinks have stored."""
        collector = self._make()
        await collector.initialize(self._context)
        position, batches = resume, []
        context = CollectContext(request=self._request, shard=plan, resume=resume, batch_records=size)
        async for batch in collector.collect(context):
            assert _same(batch.start, position), (
                f"shard {plan.key}: a batch starts at {batch.start!r}; it must start at {position!r}"
            )
            assert not (batch.records and _same(batch.end, batch.start)), (
                f"shard {plan.key}: a batch has records but does not move the position {batch.end!r}"
            )
            msgspec.json.encode(batch.records)
            position = batch.end
            batches.append(batch)
        if stored := batches[:acknowledged]:
            await collector.acknowledge(stored[-1].end)
        await collector.shutdown()
        await collector.shutdown()
        return batches


def _records(batches: Sequence[Batch]) -> list[Record]:
    return [record for batch in batches for record in batch.records]


class Target(msgspec.Struct, kw_only=True):
    """An empty target for a sink. `stored()`: the published records there. `stored` None: the sink keeps none."""

    options: Any
    stored: Callable[[], list[Record]] | None
    roots: Any = None
    key: Sequence[str] = ()
    mode: str = "append"


async def check_sink(make: Callable[[], Sink], target: Callable[[str], Target], *, seeds: int = 20) -> None:
    """Check a sink: commits, crashes, races, publishes. `target(name)` returns an empty target for each check.

    `seeds`: how many random interleavings of two writers to try. A failure names its seed.
    """
    kind = type(make())
    assert (fault := find_fault(kind, Sink)) is None, f"shape: {fault}"
    first = target("chain")
    assert first.mode in kind.modes, f"modes: {first.mode!r} is not among them"
    await _SinkSuite(make, first).chain()
    await _SinkSuite(make, target("crash")).crash()
    await _SinkSuite(make, target("empty")).empty()
    await _SinkSuite(make, target("later")).later()
    if kind.effect is Effect.EXACTLY_ONCE:
        await _SinkSuite(make, target("compare-and-set")).compare_and_set()
        for seed in range(seeds):
            await _SinkSuite(make, target(f"race-{seed}")).race(random.Random(seed), f"seed {seed}")


def made_up(count: int) -> list[Record]:
    """Synthetic records with a unique `id` and values of several types."""
    return [{"id": number, "text": f'a "{number}",\nb', "half": number / 2} for number in range(1, count + 1)]


class _Writer:
    """One of several executors of a shard.

    It writes what follows its position and commits. After PositionMoved it opens the shard again.
    """

    def __init__(self, suite: "_SinkSuite", chance: random.Random) -> None:
        self._suite = suite
        self._chance = chance
        self._sink: Sink | None = None
        self._position: Position = None
        self._written = 0

    async def step(self) -> bool:
        """Perform one operation. Returns False when the shard is done."""
        records = self._suite.records
        if self._sink is None:
            self._sink, self._position = await self._suite.opened()
            self._written = self._position or 0
        elif self._written < len(records) and (
            self._written == (self._position or 0) or self._chance.random() < 0.5
        ):
            end = min(self._written + self._chance.randint(1, 5), len(records))
            await self._sink.write(_batch(records, self._written, end))
            self._written = end
        elif self._written > (self._position or 0):
            await self._commit(self._sink)
        else:
            await self._sink.shutdown()
            return False
        return True

    async def _commit(self, sink: Sink) -> None:
        try:
            await sink.commit(self._position, Checkpoint(self._written))
            self._position = self._written
        except PositionMoved:
            await sink.shutdown()
            self._sink = None


class _SinkSuite:
    def __init__(self, make: Callable[[], Sink], target: Target) -> None:
        self._make = make
        self._target = target
        self.records = made_up(40)

    async def made(self) -> Sink:
        sink = self._make()
        await sink.initialize(plugin_context(self._target.options, roots=self._target.roots))
        return sink

    async def opened(self, run: str = RUN) -> tuple[Sink, Position]:
        sink = await self.made()
        target = self._target
        self.checkpoint = await sink.open(
            SinkContext(task=TASK, run=run, shard="0000", key=target.key, mode=target.mode)
        )
        return sink, self.checkpoint.position

    async def chain(self) -> None:
        """The checkpoint survives a new instance. Publishing is idempotent, on any instance."""
        sink, position = await self.opened()
        assert position is None, f"open: a new shard has the position {position!r}; it must be None"
        await sink.write(_batch(self.records, 0, 10))
        await sink.write(_batch(self.records, 10, 25))
        max_cursor = "2013-03-01T00:00:00Z"
        await sink.commit(None, Checkpoint(25, max_cursor=max_cursor))
        await sink.commit(25, Checkpoint(30, max_cursor=max_cursor))
        await sink.shutdown()
        sink, position = await self.opened()
        if self._make().effect is Effect.EXACTLY_ONCE:
            assert position == 30, f"open: the position is {position!r}; the last commit stored 30"
            count, cursor = self.checkpoint.committed_records, self.checkpoint.max_cursor
            assert not sink.verifiable or None not in (count, cursor), "open: the checkpoint is incomplete"
            assert count in (None, 25), f"open: committed_records is {count}; the sink stored 25 records"
            assert cursor in (None, max_cursor), f"open: max_cursor is {cursor!r}, not {max_cursor!r}"
        await sink.write(_batch(self.records, 30, 40))
        await sink.commit(position, Checkpoint(40))
        await sink.shutdown()
        await sink.shutdown()
        await self.published(self.records[:25] + self.records[30:], "chain")
        await self.published(self.records[:25] + self.records[30:], "published again")

    async def crash(self) -> None:
        """Records that were written but not committed leave no trace, with or without a shutdown."""
        sink, _ = await self.opened()
        await sink.write(_batch(self.records, 0, 20))
        await sink.shutdown()
        sink, position = await self.opened()
        assert position is None, f"open: nothing was committed, but the position is {position!r}"
        await sink.write(_batch(self.records, 0, 10))
        await sink.commit(None, Checkpoint(10))
        await sink.write(_batch(self.records, 10, 20))  # the process dies here
        rest, position = await self.opened()
        await rest.write(_batch(self.records, position or 0, 40))
        await rest.commit(position, Checkpoint(40))
        await rest.shutdown()
        await sink.shutdown()
        await self.published(self.records, "after a crash")

    async def empty(self) -> None:
        """Publishing accepts a shard without records, and a shard that was never opened."""
        sink, _ = await self.opened()
        await sink.commit(None, Checkpoint(5))
        await sink.shutdown()
        await self.published([], "empty", shards=("0000", "0001"))

    async def later(self) -> None:
        """A later run appends its records, replaces the previous run, or replaces the records with the same key."""
        old, new = self.records[:20], [{**record, "text": "new"} for record in self.records[10:30]]
        kept = {"append": old, "replace": [], "upsert": old[:10]}[self._target.mode]
        for run, records, expected in ((RUN, old, old), (LATER, new, kept + new)):
            sink, _ = await self.opened(run)
            await sink.write(_batch(records, 0, 20))
            await sink.commit(None, Checkpoint(20))
            await sink.shutdown()
            await self.published(expected, f"run {run}", run=run)

    async def compare_and_set(self) -> None:
        """A second commit from one position stores nothing and raises PositionMoved with the new position."""
        first, _ = await self.opened()
        second, _ = await self.opened()
        await first.write(_batch(self.records, 0, 20))
        await second.write(_batch(self.records, 0, 15))
        await first.commit(None, Checkpoint(20))
        await _moved(second, None, 15, to=20)
        await second.shutdown()
        late, position = await self.opened()
        assert position == 20, f"open: the position is {position!r}; the successful commit stored 20"
        await late.write(_batch(self.records, 20, 40))
        await _moved(late, None, 40, to=20)
        await late.shutdown()
        await first.write(_batch(self.records, 20, 40))
        await first.commit(20, Checkpoint(40))
        await first.shutdown()
        await self.published(self.records, "compare-and-set")

    async def race(self, chance: random.Random, name: str) -> None:
        """Two executors of one shard, interleaved at random, store each record exactly once."""
        writers = [_Writer(self, chance), _Writer(self, chance)]
        while writers:
            writer = chance.choice(writers)
            if not await writer.step():
                writers.remove(writer)
        await self.published(self.records, name)

    async def published(
        self, expected: list[Record], name: str, shards: Sequence[str] = ("0000",), run: str = RUN
    ) -> None:
        sink = await self.made()
        summary = RunSummary(
            task=TASK,
            run=run,
            shards=shards,
            records=len(expected),
            replaces=self._target.mode == "replace",
        )
        await sink.publish(summary)
        await sink.publish(summary)
        await sink.shutdown()
        if self._target.stored is None:
            return
        found = multiset(self._target.stored())
        wanted = multiset(expected)
        if self._make().effect is Effect.EXACTLY_ONCE:
            assert found == wanted, f"{name}: {sum(found.values())} records stored, {len(expected)} written"
        else:
            missing = [record for record in wanted if record not in found]
            assert not missing, f"{name}: {len(missing)} records are missing"


async def _moved(sink: Sink, expected: Position, wanted: Position, *, to: Position) -> None:
    try:
        await sink.commit(expected, Checkpoint(wanted))
    except PositionMoved as moved:
        found = moved.position
    else:
        raise AssertionError(f"commit: accepted from {expected!r}, but the position is {to!r}")
    assert found == to, f"commit: PositionMoved names {found!r}, but the position is {to!r}"


def _batch(records: list[Record], start: int, end: int) -> Batch:
    return Batch(
        stream="", records=[dict(record) for record in records[start:end]], start=start or None, end=end
    )


def _stored(value: Any, kind: Any) -> Any:
    """The value after the JSON encoding in which a node stores it."""
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)


def _same(one: Position, other: Position) -> bool:
    return bool(_stored(one, Any) == _stored(other, Any))
