"""Runs a source into a real sink, run after run, as a node does."""

import contextlib
import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node.plugin import (
    Checkpoint,
    CollectContext,
    CollectRequest,
    RunSummary,
    Schema,
    ShardPlan,
    Since,
    SinkContext,
)
from collect_node.plugin.testing import TASK_ID, FolderRoots, make_context
from plugins.files.formats.jsonl import JsonlSink
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sample_data import read_published_jsonl, read_sqlite_table


def json_round_trip(value: Any, kind: Any = Any) -> Any:
    """Plans, positions and notes are stored as JSON between the steps of a run."""
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)


class CopyRunner:
    """Copies records with the fields `n` and `v` into an SQLite table with the key `n`, or else into JSON Lines files.

    `chance` chooses the number of shards, their order, and where a shard is interrupted and resumed. `between` is
    called after the plan and after each batch.
    """

    def __init__(
        self,
        source: Callable[[], Any],
        options: Any,
        folder: Path,
        name: str,
        *,
        keyed: bool,
        chance: random.Random | None = None,
    ) -> None:
        self._source, self._options, self._folder, self._name = source, options, folder, name
        self._keyed, self._chance = keyed, chance or random.Random(0)
        self._runs = 0
        self._notes: dict[str, Any] = {}
        self.cursor: Any = None
        self.lag = 0.0
        self.accepts_columns = False
        self.batch_records = 3
        self.alerts: list[str] = []
        self.dead_letters: Counter[tuple[int, int]] = Counter()
        self.between: Callable[[], object] = lambda: None

    def read(self) -> Counter[tuple[int, int]]:
        """How often the sink has each `(n, v)`."""
        path = self._folder / self._name
        records = read_sqlite_table(path, "copy") if self._keyed else read_published_jsonl(path)
        return Counter((record["n"], record["v"]) for record in records)

    async def run(self, field: str | None = None) -> None:
        """Make a full run, or an incremental run by `field`."""
        self._runs += 1
        inclusive = self._keyed or self.cursor is None
        request = CollectRequest(
            task=TASK_ID,
            run=f"{self._runs:04d}",
            mode="incremental" if field else "full",
            since=Since(field, self.cursor, inclusive, self._keyed, self.lag, bool(self.lag)) if field else None,
            hints={"shards": self._chance.choice([1, 2, 4])},
            source_state=self._notes,
        )
        source = await self._start_plugin(self._source(), self._options)
        try:
            plans = json_round_trip(await source.plan(request), list[ShardPlan])
            request = msgspec.structs.replace(request, schema=source.schema)
            self.between()
            self._chance.shuffle(plans)
            highs = [await self._copy_shard(source, request, plan) for plan in plans]
        finally:
            await source.shutdown()
        sink = await self._start_sink()
        await sink.publish(RunSummary(task=TASK_ID, run=request.run, shards=[plan.key for plan in plans]))
        await sink.shutdown()
        self.cursor = json_round_trip(ordering.advance_cursor(self.cursor, highs))
        self._notes |= json_round_trip(dict(source.source_state))

    async def _copy_shard(self, source: Any, request: CollectRequest, plan: ShardPlan) -> Any:
        """Returns the highest value of the cursor field."""
        sink, high = await self._start_sink(), ordering.MaxValue()
        key, mode = (["n"], "upsert") if self._keyed else ([], "append")
        try:
            shard = SinkContext(task=TASK_ID, run=request.run, shard=plan.key, key=key, mode=mode)
            position = (await sink.open(shard)).position
            for _ in range(200):
                context = CollectContext(
                    request=request,
                    shard=plan,
                    resume=position,
                    batch_records=self.batch_records,
                    accepts_columns=self.accepts_columns,
                )
                batches = []
                async with contextlib.aclosing(source.collect(context)) as stream:
                    async for batch in stream:
                        batches.append(batch)
                        self.between()
                        assert len(batches) < 200, "the shard does not end"
                if not batches:
                    break
                for batch in batches[: self._chance.choice([1, 200, 200])]:  # the rest is lost, and read again
                    records = [{"n": record["n"], "v": record["v"]} for record in batch.records]
                    await sink.write(msgspec.structs.replace(batch, records=records, schema=Schema()))
                    self.dead_letters.update((letter.raw["n"], letter.raw["v"]) for letter in batch.rejected)
                    values = ordering.get_column(batch.records, request.since.field) if request.since else []
                    high = high.include_values(values if batch.max_cursor is None else [batch.max_cursor])
                    end = json_round_trip(batch.end)
                await sink.commit(position, Checkpoint(end))
                position = end
                if batch is batches[-1]:
                    break
        finally:
            await sink.shutdown()
        return high.to_cursor(text=ordering.is_text_cursor(self.cursor))

    async def _start_sink(self) -> Any:
        if self._keyed:
            return await self._start_plugin(SqlSink(), SqlSink.Options(path=self._name, table="copy"))
        return await self._start_plugin(JsonlSink(), JsonlSink.Options(path=self._name))

    async def _start_plugin(self, plugin: Any, options: Any) -> Any:
        context = make_context(options, roots=FolderRoots(self._folder))
        await plugin.initialize(msgspec.structs.replace(context, alert=self._record_alert, warn=self._record_gap))
        return plugin

    def _record_gap(self, text: Any) -> None:
        """The node alerts of a gap."""
        if text.notice.effect == "gap":
            self.alerts.append(text)

    async def _record_alert(self, text: str, **_: object) -> None:
        self.alerts.append(text)
