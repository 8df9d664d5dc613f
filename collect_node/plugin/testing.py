"""The contract suite. Run it in the tests of your own plugin.

    await check_source(MySource, options, roots=FolderRoots(tmp_path), expected=records)
    await check_failure(MySource, options_that_cannot_work)
    await check_sink(MySink, target)
    await check_transform(MyTransform, options, records)

They raise AssertionError with the rule that the plugin breaks. They use the plugin as a node does: a fresh instance
for each plan, shard and publish, options as an instance of `Options`, positions and plans encoded as JSON.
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

from collect_node._plugin.base import find_fault
from collect_node._plugin.capabilities import Verifiable
from collect_node._plugin.tree import Tree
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

__all__ = [
    "FolderRoots",
    "SinkTarget",
    "check_failure",
    "check_sink",
    "check_source",
    "check_transform",
    "make_context",
]

TASK_ID = "contract"
FIRST_RUN = "2026-01-01T00:00:00Z"
SECOND_RUN = "2026-01-02T00:00:00Z"
_SHARD_KEY = re.compile(r"[A-Za-z0-9._-]{1,64}")


class FolderRoots:
    """The `context.roots` of a test, in which every root is the same folder.

    Args:
        base: The folder, such as pytest's `tmp_path`.

    """

    def __init__(self, base: Path) -> None:
        self._base = base.resolve()

    def resolve(self, path: str) -> Path:
        """Turn a path from the options into an absolute path in the folder.

        Args:
            path: A path in the form `root:relative` or `relative`. The name of the root is ignored.

        Returns:
            The absolute path. The file need not exist.

        Raises:
            Permanent: With the code `"path"`, if the path leads out of the folder.

        """
        _, _, relative = path.rpartition(":")
        resolved = (self._base / relative).resolve()
        if not resolved.is_relative_to(self._base):
            raise Permanent(f"path {path!r} leads out of its root", code="path")
        return resolved

    def open_tree(self, path: str) -> tuple[Tree, str]:
        """Internal. Return the folder as a `Tree`, and the path within it."""
        return Tree(self._base), path.rpartition(":")[2]


class FreeBudget:
    """A rate limit for tests that never waits. `taken`: the amount spent."""

    def __init__(self) -> None:
        self.taken = 0.0

    async def take(self, amount: float = 1) -> None:
        """Add `amount` to `taken`, without waiting."""
        self.taken += amount


class MemoryMetrics:
    """The counters of a plugin, kept in memory."""

    def __init__(self) -> None:
        self.counts: collections.Counter[str] = collections.Counter()

    def count(self, name: str, amount: int = 1) -> None:
        """Add `amount` to `counts[name]`."""
        self.counts[name] += amount


class MemoryCache:
    """A cache for tests. Its `entries` never expire."""

    def __init__(self) -> None:
        self.entries: dict[tuple[str, str], bytes] = {}

    async def get(self, kind: str, keys: Sequence[str], **_: Any) -> dict[str, bytes]:
        """Return the stored entries of these keys."""
        return {key: self.entries[kind, key] for key in keys if (kind, key) in self.entries}

    async def put(self, kind: str, entries: Mapping[str, bytes], **_: Any) -> None:
        """Store the entries. They never expire."""
        self.entries |= {(kind, key): value for key, value in entries.items()}


def make_context(options: Any, *, roots: Any = None, http: Callable[[], Any] | None = None) -> PluginContext:
    """Build a context for a test that calls the methods of a plugin itself.

    Args:
        options: An instance of the plugin's options.
        roots: A `FolderRoots`, if the plugin uses files.
        http: A function that returns an open `aiohttp.ClientSession`, if the plugin uses `context.http`.

    Returns:
        The argument for `initialize`. It has no rate limit, discards log lines and warnings, and keeps its cache and
        its metrics in memory.

    """
    return PluginContext(
        options=options,
        roots=roots,
        budget=FreeBudget(),
        metrics=MemoryMetrics(),
        clock=time.time,
        log=lambda *_, **__: None,
        http=http,
        cache=MemoryCache(),
    )


def count_records(records: Sequence[Record]) -> Mapping[bytes, int]:
    """Count how often each record occurs, to compare lists of records in any order."""
    return collections.Counter(msgspec.json.encode(record, order="deterministic") for record in records)


async def check_source(
    make: Callable[[], Source],
    options: Any,
    *,
    roots: Any = None,
    http: Callable[[], Any] | None = None,
    request: CollectRequest | None = None,
    expected: Sequence[Record] | None = None,
    sizes: Sequence[int] = (1, 7, 1000),
) -> list[Record]:
    """Test that a source keeps the contract, by planning a run, reading each shard, and resuming after each batch.

    Like a node, it uses a new instance for each step, and passes plans and positions through JSON. A source that is not
    `replayable` is tested for its acknowledgements instead, which empties its queue.

    Args:
        make: The class of the source, or a function that creates an instance.
        options: An instance of the plugin's options.
        roots: A `FolderRoots`, if the plugin uses files.
        http: A function that returns an open `aiohttp.ClientSession`, if the plugin uses `context.http`.
        request: What to collect. By default it is a full run.
        expected: The rows that the source must give, in any order. By default they are not checked.
        sizes: The batch sizes to try, in rows. Small batches give many positions to resume from.

    Returns:
        The rows of all shards.

    Raises:
        AssertionError: The source breaks a rule, which the message names.

    """
    kind = type(make())
    assert (fault := find_fault(kind, Source)) is None, f"shape: {fault}"
    request = request or CollectRequest(task=TASK_ID, run=FIRST_RUN)
    assert request.mode in kind.modes, f"modes: {request.mode!r} is not among them"

    suite = _SourceSuite(make, make_context(options, roots=roots, http=http), request)
    plans = await suite.check_plan(sharded=kind.sharded)
    if not kind.replayable:
        return await suite.check_queue(plans[0], sizes[0], expected)

    all_records: list[Record] = []
    for plan in plans:
        whole = [await suite.check_shard(plan, size) for size in sizes]
        for size, records in zip(sizes, whole, strict=True):
            assert records == whole[0], (
                f"shard {plan.key}: batch size {size} gives other rows than batch size {sizes[0]}"
            )
        all_records += whole[0]

    if expected is not None:
        assert count_records(all_records) == count_records(expected), "the rows of all shards differ from `expected`"
    if kind.limits_own_rate and all_records:
        assert suite.budget.taken, "collect: with limits_own_rate = True it must await context.budget.take()"
    return all_records


async def check_failure(
    make: Callable[[], Source],
    options: Any,
    *,
    roots: Any = None,
    http: Callable[[], Any] | None = None,
    request: CollectRequest | None = None,
) -> CollectError:
    """Test that a source which cannot be read raises `Permanent` or `Retryable`.

    Any other exception propagates and fails the test, because a user would see it as a fault of the plugin.

    Args:
        make: The class of the source, or a function that creates an instance.
        options: Options with which the source cannot work, such as a wrong password.
        roots: A `FolderRoots`, if the plugin uses files.
        http: A function that returns an open `aiohttp.ClientSession`, if the plugin uses `context.http`.
        request: What to collect. By default it is a full run.

    Returns:
        The error, so that you can check its message and its code.

    Raises:
        AssertionError: The source has raised no error.

    """
    suite = _SourceSuite(
        make, make_context(options, roots=roots, http=http), request or CollectRequest(task=TASK_ID, run=FIRST_RUN)
    )
    try:
        for plan in await suite.check_plan(sharded=True):
            await suite.collect_batches(plan, None, 1000)
    except CollectError as error:
        return error
    raise AssertionError("the source cannot be read, but it raises nothing")


async def check_transform(make: Callable[[], Transform], options: Any, records: Sequence[Record]) -> list[Record]:
    """Test that a transform keeps the positions, gives the same result twice, and does not modify its input.

    Args:
        make: The class of the transform, or a function that creates an instance.
        options: An instance of the plugin's options.
        records: The rows to transform, as one batch.

    Returns:
        The transformed rows.

    Raises:
        AssertionError: The transform breaks a rule, which the message names.

    """
    kind = type(make())
    assert (fault := find_fault(kind, Transform)) is None, f"shape: {fault}"
    batch = Batch(stream="", records=copy.deepcopy(list(records)), start=None, end=len(records))
    results = []
    for _ in range(2):
        transform = make()
        await transform.initialize(make_context(options))
        results.append(transform.apply(batch))
        assert batch.records == list(records), "apply: it changes the rows that it gets; it must make new ones"
    assert (results[0].start, results[0].end) == (batch.start, batch.end), "apply: it must keep the positions"
    assert results[0] == results[1], "apply: it gives something else the second time"
    return list(results[0].records)


class _SourceSuite:
    def __init__(self, make: Callable[[], Source], context: PluginContext, request: CollectRequest) -> None:
        self._make = make
        self._context = context
        self._request = request
        self.budget = cast("FreeBudget", context.budget)

    async def check_plan(self, *, sharded: bool) -> list[ShardPlan]:
        plans = await self._make_plan()
        assert await self._make_plan() == plans, (
            "plan: the same request gives another plan the second time, so no other node could continue the run"
        )
        keys = [plan.key for plan in plans]
        assert len(set(keys)) == len(keys), f"plan: shard keys are not unique: {keys}"
        assert all(_SHARD_KEY.fullmatch(key) for key in keys), (
            f"plan: shard keys must match {_SHARD_KEY.pattern}: {keys}"
        )
        assert all(plan.weight > 0 for plan in plans), "plan: weights must be above 0"
        if not sharded and self._request.range is None:
            assert [(p.key, p.start, p.end) for p in plans] == [("0", None, None)], (
                "plan: with sharded = False the plan must be one shard with key 0, no start and no end"
            )
        return plans

    async def _create_source(self) -> Source:
        source = self._make()
        await source.initialize(self._context)
        return source

    async def _make_plan(self) -> list[ShardPlan]:
        source = await self._create_source()
        plans = [_round_trip(plan, ShardPlan) for plan in await source.plan(self._request)]
        await source.shutdown()
        await source.shutdown()
        return plans

    async def check_shard(self, plan: ShardPlan, size: int) -> list[Record]:
        """Return the records of one shard. Check that positions chain, and that the shard resumes after each batch."""
        await self._check_cancellation(plan, size)
        batches = await self.collect_batches(plan, None, size)
        records = rest = _list_records(batches)
        for batch in batches:
            rest = rest[len(batch.records) :]
            resumed = _list_records(await self.collect_batches(plan, _round_trip(batch.end, Any), size))
            assert resumed == rest, f"shard {plan.key}: resuming from {batch.end!r} does not give the remaining rows"
        return records

    async def _check_cancellation(self, plan: ShardPlan, size: int) -> None:
        """Check that the source can be cancelled after a batch, and then shuts down without an error."""
        source = await self._create_source()
        stream: Any = source.collect(CollectContext(request=self._request, shard=plan, batch_records=size))
        await anext(stream, None)
        await stream.aclose()
        await source.shutdown()

    async def check_queue(self, plan: ShardPlan, size: int, expected: Sequence[Record] | None) -> list[Record]:
        """Return the records of a queue. Check that only unacknowledged records are delivered again."""
        records = _list_records(await self.collect_batches(plan, None, size))
        assert expected is None or count_records(records) == count_records(expected), "the rows differ from `expected`"
        second = await self.collect_batches(plan, None, size, acknowledged=1)
        assert count_records(_list_records(second)) == count_records(records), (
            "what is not acknowledged must come again"
        )
        third = await self.collect_batches(plan, None, size, acknowledged=len(second))
        rest = count_records(_list_records(second[1:]))
        assert count_records(_list_records(third)) == rest, (
            "what is acknowledged must not come again, everything else must"
        )
        assert await self.collect_batches(plan, None, size) == [], "what is acknowledged must not come again"
        return records

    async def collect_batches(
        self, plan: ShardPlan, resume: Position, size: int, *, acknowledged: int = 0
    ) -> list[Batch]:
        """Collect a shard. `acknowledged`: how many batches the sinks have stored."""
        source = await self._create_source()
        position = resume
        batches = []
        context = CollectContext(request=self._request, shard=plan, resume=resume, batch_records=size)
        async for batch in source.collect(context):
            assert _is_same_position(batch.start, position), (
                f"shard {plan.key}: a batch starts at {batch.start!r}; it must start at {position!r}"
            )
            assert not (batch.records and _is_same_position(batch.end, batch.start)), (
                f"shard {plan.key}: a batch has rows but does not move the position {batch.end!r}"
            )
            assert all(isinstance(record, dict) for record in batch.records), "each row must be a dict"
            msgspec.json.encode(batch.records)
            position = batch.end
            batches.append(batch)

        if stored := batches[:acknowledged]:
            await source.acknowledge(stored[-1].end)
        await source.shutdown()
        await source.shutdown()  # a second call must be harmless
        return batches


def _list_records(batches: Sequence[Batch]) -> list[Record]:
    return [record for batch in batches for record in batch.records]


class SinkTarget(msgspec.Struct, kw_only=True):
    """An empty destination for one of the tests of `check_sink`. Its arguments are keywords.

    Attributes:
        options: An instance of the sink's options that points to the destination.
        stored: A function that reads the published rows from the destination, as a list of dicts. Pass `None` if they
            cannot be read back.
        roots: A `FolderRoots`, if the sink writes files.
        key: The names of the fields that identify a row. For the mode `"upsert"`, pass `["id"]`.
        mode: The write mode to test, which is `"append"`, `"upsert"` or `"replace"`.

    """

    options: Any
    stored: Callable[[], list[Record]] | None
    roots: Any = None
    key: Sequence[str] = ()
    mode: str = "append"


async def check_sink(make: Callable[[], Sink], target: Callable[[str], SinkTarget], *, seeds: int = 20) -> None:
    """Test that a sink keeps the contract through commits, crashes, repeated publications and later runs.

    A sink that promises exactly-once delivery is also tested with two writers of the same shard. The test rows have an
    integer `id`, a string `text` and a float `half`.

    Args:
        make: The class of the sink, or a function that creates an instance.
        target: A function that takes the name of a test, and returns a new, empty destination for it.
        seeds: The number of random interleavings of two writers to try. A failure names its seed.

    Raises:
        AssertionError: The sink breaks a rule, which the message names.

    """
    kind = type(make())
    assert (fault := find_fault(kind, Sink)) is None, f"shape: {fault}"
    first = target("chain")
    assert first.mode in kind.modes, f"modes: {first.mode!r} is not among them"
    await _SinkSuite(make, first).check_checkpoints()
    await _SinkSuite(make, target("crash")).check_crash()
    await _SinkSuite(make, target("empty")).check_empty_shards()
    await _SinkSuite(make, target("later")).check_second_run()
    if kind.effect is Effect.EXACTLY_ONCE:
        await _SinkSuite(make, target("compare-and-set")).check_compare_and_set()
        for seed in range(seeds):
            await _SinkSuite(make, target(f"race-{seed}")).check_race(random.Random(seed), f"seed {seed}")


def make_records(count: int) -> list[Record]:
    """Make synthetic records with a unique `id` and values of several types."""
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

    async def run_step(self) -> bool:
        """Perform one operation. Returns False when the shard is done."""
        records = self._suite.records
        if self._sink is None:
            self._sink, self._position = await self._suite.open_sink()
            self._written = self._position or 0
        elif self._written < len(records) and (self._written == (self._position or 0) or self._chance.random() < 0.5):
            end = min(self._written + self._chance.randint(1, 5), len(records))
            await self._sink.write(_make_batch(records, self._written, end))
            self._written = end
        elif self._written > (self._position or 0):
            await self._commit_records(self._sink)
        else:
            await self._sink.shutdown()
            return False
        return True

    async def _commit_records(self, sink: Sink) -> None:
        try:
            await sink.commit(self._position, Checkpoint(self._written))
            self._position = self._written
        except PositionMoved:
            await sink.shutdown()
            self._sink = None


class _SinkSuite:
    def __init__(self, make: Callable[[], Sink], target: SinkTarget) -> None:
        self._make = make
        self._target = target
        self.records = make_records(40)

    async def create_sink(self) -> Sink:
        sink = self._make()
        await sink.initialize(make_context(self._target.options, roots=self._target.roots))
        return sink

    async def open_sink(self, run: str = FIRST_RUN) -> tuple[Sink, Position]:
        sink = await self.create_sink()
        target = self._target
        self.checkpoint = await sink.open(
            SinkContext(task=TASK_ID, run=run, shard="0000", key=target.key, mode=target.mode)
        )
        return sink, self.checkpoint.position

    async def check_checkpoints(self) -> None:
        """Check that the checkpoint survives a new instance, and that publishing is idempotent on any instance."""
        sink, position = await self.open_sink()
        assert position is None, f"open: a new shard has the position {position!r}; it must be None"
        await sink.write(_make_batch(self.records, 0, 10))
        await sink.write(_make_batch(self.records, 10, 25))
        max_cursor = "2013-03-01T00:00:00Z"
        await sink.commit(None, Checkpoint(25, max_cursor=max_cursor))
        await sink.commit(25, Checkpoint(30, max_cursor=max_cursor))
        await sink.shutdown()

        sink, position = await self.open_sink()
        if self._make().effect is Effect.EXACTLY_ONCE:
            assert position == 30, f"open: the position is {position!r}; the last commit stored 30"
            count = self.checkpoint.committed_records
            cursor = self.checkpoint.max_cursor
            is_complete = None not in (count, cursor)
            assert is_complete or not isinstance(sink, Verifiable), "open: the checkpoint is incomplete"
            assert count in (None, 25), f"open: committed_records is {count}; the sink stored 25 rows"
            assert cursor in (None, max_cursor), f"open: max_cursor is {cursor!r}, not {max_cursor!r}"

        await sink.write(_make_batch(self.records, 30, 40))
        await sink.commit(position, Checkpoint(40))
        await sink.shutdown()
        await sink.shutdown()
        await self.check_published(self.records[:25] + self.records[30:], "chain")
        await self.check_published(self.records[:25] + self.records[30:], "published again")

    async def check_crash(self) -> None:
        """Check that records that were written but not committed leave no trace, with or without a shutdown."""
        sink, _ = await self.open_sink()
        await sink.write(_make_batch(self.records, 0, 20))
        await sink.shutdown()
        sink, position = await self.open_sink()
        assert position is None, f"open: nothing was committed, but the position is {position!r}"
        await sink.write(_make_batch(self.records, 0, 10))
        await sink.commit(None, Checkpoint(10))
        await sink.write(_make_batch(self.records, 10, 20))  # the process dies here
        rest, position = await self.open_sink()
        await rest.write(_make_batch(self.records, position or 0, 40))
        await rest.commit(position, Checkpoint(40))
        await rest.shutdown()
        await sink.shutdown()
        await self.check_published(self.records, "after a crash")

    async def check_empty_shards(self) -> None:
        """Check that publishing accepts a shard without records, and a shard that was never opened."""
        sink, _ = await self.open_sink()
        await sink.commit(None, Checkpoint(5))
        await sink.shutdown()
        await self.check_published([], "empty", shards=("0000", "0001"))

    async def check_second_run(self) -> None:
        """Check that a later run appends its records, replaces the previous run, or replaces those with its keys."""
        old = self.records[:20]
        new = [{**record, "text": "new"} for record in self.records[10:30]]
        kept = {"append": old, "replace": [], "upsert": old[:10]}[self._target.mode]
        for run, records, expected in ((FIRST_RUN, old, old), (SECOND_RUN, new, kept + new)):
            sink, _ = await self.open_sink(run)
            await sink.write(_make_batch(records, 0, 20))
            await sink.commit(None, Checkpoint(20))
            await sink.shutdown()
            await self.check_published(expected, f"run {run}", run=run)

    async def check_compare_and_set(self) -> None:
        """Check that a second commit from one position stores nothing, and raises PositionMoved with the new one."""
        first, _ = await self.open_sink()
        second, _ = await self.open_sink()
        await first.write(_make_batch(self.records, 0, 20))
        await second.write(_make_batch(self.records, 0, 15))
        await first.commit(None, Checkpoint(20))
        await _expect_position_moved(second, None, 15, to=20)
        await second.shutdown()
        late, position = await self.open_sink()
        assert position == 20, f"open: the position is {position!r}; the successful commit stored 20"
        await late.write(_make_batch(self.records, 20, 40))
        await _expect_position_moved(late, None, 40, to=20)
        await late.shutdown()
        await first.write(_make_batch(self.records, 20, 40))
        await first.commit(20, Checkpoint(40))
        await first.shutdown()
        await self.check_published(self.records, "compare-and-set")

    async def check_race(self, chance: random.Random, name: str) -> None:
        """Check that two executors of one shard, interleaved at random, store each record exactly once."""
        writers = [_Writer(self, chance), _Writer(self, chance)]
        while writers:
            writer = chance.choice(writers)
            if not await writer.run_step():
                writers.remove(writer)
        await self.check_published(self.records, name)

    async def check_published(
        self, expected: list[Record], name: str, shards: Sequence[str] = ("0000",), run: str = FIRST_RUN
    ) -> None:
        sink = await self.create_sink()
        summary = RunSummary(
            task=TASK_ID, run=run, shards=shards, records=len(expected), replaces=self._target.mode == "replace"
        )
        await sink.publish(summary)
        await sink.publish(summary)
        await sink.shutdown()
        if self._target.stored is None:
            return
        stored = count_records(self._target.stored())
        wanted = count_records(expected)
        if self._make().effect is Effect.EXACTLY_ONCE:
            assert stored == wanted, f"{name}: {sum(stored.values())} rows stored, {len(expected)} written"
        else:
            missing = [record for record in wanted if record not in stored]
            assert not missing, f"{name}: {len(missing)} rows are missing"


async def _expect_position_moved(sink: Sink, expected: Position, wanted: Position, *, to: Position) -> None:
    try:
        await sink.commit(expected, Checkpoint(wanted))
    except PositionMoved as moved:
        reported = moved.position
    else:
        raise AssertionError(f"commit: accepted from {expected!r}, but the position is {to!r}")
    assert reported == to, f"commit: PositionMoved names {reported!r}, but the position is {to!r}"


def _make_batch(records: list[Record], start: int, end: int) -> Batch:
    return Batch(stream="", records=[dict(record) for record in records[start:end]], start=start or None, end=end)


def _round_trip(value: Any, kind: Any) -> Any:
    """Return the value after the JSON encoding in which a node stores it."""
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)


def _is_same_position(first: Position, second: Position) -> bool:
    return bool(_round_trip(first, Any) == _round_trip(second, Any))
