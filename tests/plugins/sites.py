"""Generated histories of several sites, which drive one sink at the same time as the receiver does."""

import asyncio
import contextlib
import functools
import hashlib
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.changes import ChangeStep
from collect_node._plugin.context import Scope
from collect_node._plugin.copies import ALL_ROWS, CopyContext, RowSelection
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Comparable,
    Record,
    RoutesChanges,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import FolderRoots, make_context
from node.execution.row_comparison.comparison import compare_batches
from node.execution.row_comparison.repair import repair_rows
from node.features.sites.jobs.rules import select_site_rows
from node.spec.streams import fill_stream_name, has_placeholder

SITES = {"007": {}, "7": {"note": "text"}, "berlin": {"note": "text", "tip": "int32"}}
"""Each site -> the columns that it has besides the key and `value`."""
MODES = ("append", "replace", "upsert", "sweep", "mirror", "marks", "keyless", "history")
"""`sweep`: full runs that upsert and delete. `marks`: a mirror that keeps deleted rows. `keyless`: it has no key."""
_CHANGES = ("mirror", "marks", "keyless", "history")


@dataclass
class Destination:
    """`read`: returns the rows of the stream `t`, without our code. `id_field`: the name of the key."""

    plugin: type[Sink[Any]]
    options: Mapping[str, Any]
    read: Callable[[], Iterable[Record]]
    root: Path = Path()
    id_field: str = "id"


class Site:
    """One site of a task. `rows`: what the destination must have of it."""

    column = "_site"

    def __init__(self, destination: Destination, name: str, mode: str, task: str = "sales") -> None:
        self.destination, self.name, self.mode = destination, name, mode
        self.task = f"{task}-{hashlib.blake2b(name.encode(), digest_size=6).hexdigest()}"
        self.columns, self.stream = {destination.id_field: "int64", "value": "int64", **SITES.get(name, {})}, "t"
        self.key = (self.column, destination.id_field) if mode in ("upsert", "sweep", "mirror", "marks") else ()
        self.rows: list[Record] = []
        self.generation, self._runs = 0, 0
        self._position: Any = None
        self._random, self._numbers = random.Random(f"{name} {mode}"), itertools.count(1)

    @contextlib.asynccontextmanager
    async def open_sink(self) -> AsyncIterator[Any]:
        plugin, table = self.destination.plugin, dict(self.destination.options)
        table |= {"on_delete": "delete"} if self.mode == "sweep" else {}
        table |= {"on_delete": "keep"} if self.mode == "marks" else {}

        async def create_sink(stream: str | None) -> Sink[Any]:
            options = msgspec.convert(table if stream is None else fill_stream_name(table, stream), plugin.Options)
            context = make_context(options, roots=FolderRoots(self.destination.root))
            await (sink := plugin()).initialize(replace(context, scope=Scope(self.column, self.name)))
            return sink

        sink = None
        if issubclass(plugin, RoutesChanges) and self.mode in _CHANGES:
            sink = await plugin.create_change_sink(create_sink, is_shared=not has_placeholder(table))
        sink = sink or await create_sink(None if self.mode in _CHANGES else self.stream)
        try:
            yield sink
        finally:
            await sink.shutdown()

    async def deliver(self, *commits: Sequence[Batch], replaces: bool = False) -> None:
        """Deliver a run and publish it. A source of changes continues its only run."""
        changes = self.mode in _CHANGES
        self._runs, position = (1, self._position) if changes else (self._runs + 1, None)
        mode = {"history": "append", "append": "append", "replace": "replace"}.get(self.mode, "upsert")
        run: dict[str, Any] = {"task": self.task, "run": f"s{self._runs:012d}", "generation": self.generation}
        run |= {"key": () if changes else self.key, "replaces": replaces}
        context = SinkContext(shard="0", mode=mode, changes=changes, **run)
        async with self.open_sink() as sink:
            history = await sink.read_history(self.task)
            assert (await sink.verify_shards(context, ["0"], discard=False)).get("0") == position
            assert await sink.verify_published(self.task, accept=False) == ""
            if not history.identity:
                await sink.write_identity(self.task, self.name)
            assert (await sink.open(context)).position == position
            for batches in commits:
                end = {"n": next(self._numbers)}
                for batch in batches:
                    await sink.write(replace(batch, start=position, end=end))
                await sink.commit(position, Checkpoint(end))
                self._position = position = end
        for _ in range(0 if changes else 2):
            async with self.open_sink() as sink:
                records = sum(len(batch.records) for batches in commits for batch in batches)
                await sink.publish(RunSummary(shards=["0"], records=records, **run))
                assert (await sink.verify_shards(context, ["0"], discard=False)).get("0") == position

    def generate_rows(self, count: int) -> list[Record]:
        """All sites draw from the same few keys."""
        rows = []
        for number in self._random.sample(range(12), count):
            value = self._random.randrange(1 << 30)
            row = {self.destination.id_field: number, "value": value, "note": f"é'{value}", "tip": value}
            rows.append({name: row[name] for name in self.columns} | {self.column: self.name})
        return rows

    def build_batch(self, rows: Sequence[Record], change: str = "", load: str = "") -> Batch:
        columns = self.columns | ({"_change": "text"} if change else {}) | {self.column: "text(63)"}
        schema = Schema(build_schema(**columns).fields, self.key)
        records = [{**row, "_change": change} for row in rows] if change else [*map(dict, rows)]
        step = ChangeStep(load=load) if change else None
        return Batch(self.stream, records, None, None, schema=schema, change=step)

    def _build_action(self, action: Any, load: str = "") -> Batch:
        return Batch(self.stream, [], None, None, change=ChangeStep(action=action, load=load))

    def _add_rows(self, rows: Sequence[Record]) -> None:
        field = self.destination.id_field
        new = {row[field] for row in rows} if self.key else ()
        self.rows = [*(row for row in self.rows if row[field] not in new), *rows]

    async def run(self, count: int = 6, *, starts_over: bool = False) -> None:
        """Deliver a run, or load the table of a mirror."""
        rows = self.generate_rows(count)
        if self.mode == "history":
            await self.deliver([self.build_batch(rows, "insert")])
        elif self.mode in _CHANGES:
            load = f"load{self._numbers.__next__()}"
            begin, swap = self._build_action("begin", load), self._build_action("swap", load)
            await self.deliver([begin, self.build_batch(rows, "read", load)], [swap])
            self.rows = []
        else:
            self.generation += starts_over
            replaces = starts_over or self.mode in ("replace", "sweep")
            await self.deliver([self.build_batch(rows[:3])], [self.build_batch(rows[3:])], replaces=replaces)
            self.rows = [] if replaces else self.rows
        self._add_rows(rows)

    async def change(self, *, truncates: bool) -> None:
        """Deliver the changes of a mirror."""
        deleted, self.rows = (self.rows, []) if truncates else (self.rows[:2], self.rows[2:])
        first = self._build_action("truncate") if truncates else self.build_batch(deleted, "delete")
        await self.deliver([first], [self.build_batch(rows := self.generate_rows(3), "insert")])
        self._add_rows(rows)

    async def repair(self) -> None:
        """Let the source drift, and find exactly that with a comparison. Repair it if the sink can."""
        field = self.destination.id_field
        changes = self.mode in _CHANGES
        mode = "replace" if self.mode == "replace" else "upsert"
        context = CopyContext(task=self.task, stream=self.stream, key=(self.column, field), mode=mode, changes=changes)
        await self.run()
        rows = [self.rows[0] | {"value": -1}, self.rows[1] | {field: 99}, *self.rows[2:]]

        async def read_source(_: RowSelection) -> AsyncIterator[Batch]:
            yield self.build_batch(rows)

        async with self.open_sink() as sink:
            copy = await sink.describe_copy(context)
            stored = (select_site_rows(batch, self.name) async for batch in sink.read_copy(context, ALL_ROWS))
            result = await compare_batches(read_source(ALL_ROWS), stored, copy, context.key)
            keeps = self.mode == "upsert"
            assert (result.counts, result.kept) == (
                {"changed": 1, "missing": 1} | ({} if keeps else {"extra": 1}),
                keeps,
            )
            if not copy.repair_obstacle:
                keys = [[*difference.key.values()] for difference in result.differences]
                assert len(await repair_rows(sink, context, keys, read_source)) == len(keys)
                self.rows = rows + self.rows[1:2] * keeps


def _count_rows(rows: Iterable[Record], fields: Sequence[str]) -> Counter[tuple[str, ...]]:
    live = (row for row in rows if row.get("_change") != "delete")
    return Counter(tuple("" if row.get(at) is None else str(row[at]) for at in fields) for row in live)


async def check_sites(destination: Destination, mode: str) -> list[Site]:
    """In each step the sites do different things at once. Afterwards the destination has the rows of all."""
    sites = [Site(destination, name, mode) for name in SITES]
    steps: list[Callable[[Site], Any]] = [Site.run, functools.partial(Site.run, count=0)]
    if mode in ("mirror", "marks", "keyless"):
        steps += [functools.partial(Site.change, truncates=truncates) for truncates in (False, True)]
    elif mode != "upsert":
        steps.append(functools.partial(Site.run, starts_over=True))
    fields = (Site.column, destination.id_field, "value", "note", "tip")
    for turn in range(len(steps) + 1):
        work = (steps[turn and (turn + index) % len(steps)](site) for index, site in enumerate(sites))
        for result in await asyncio.gather(*work, return_exceptions=True):
            if result is not None:
                raise result
        expected = _count_rows((row for site in sites for row in site.rows), fields)
        assert _count_rows(destination.read(), fields) == expected
    if issubclass(destination.plugin, Comparable) and mode not in ("append", "keyless", "history"):
        for step in (Site.repair, Site.run):  # the next run does not take the repair for a loss
            await step(sites[1])
            expected = _count_rows((row for site in sites for row in site.rows), fields)
            assert _count_rows(destination.read(), fields) == expected
    return sites


def crash(*_: object) -> None:
    """Stands for a function before which the node dies."""
    raise InterruptedError
