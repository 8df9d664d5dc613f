"""Copies a source into a sink as a node does, and compares and repairs the copy."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node._data.values import to_json_value
from collect_node._plugin.base import read_source
from collect_node._plugin.copies import ALL_ROWS, CopyContext, RowSelection
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Record,
    RecordError,
    RecordsRefused,
    RunSummary,
    Sink,
    SinkContext,
    Source,
)
from collect_node.plugin.testing import TASK_ID, FolderRoots, make_context
from collect_node.schema.diff import DiffResult
from node.execution.row_comparison.comparison import compare_batches
from node.execution.row_comparison.repair import repair_rows
from node.execution.row_comparison.results import ComparisonResult, RowDifference
from plugins.delta.plugin import DeltaSink, DeltaSource
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink, JsonlSource
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.formats.parquet_source import ParquetSource
from plugins.iceberg.plugin import IcebergSink, IcebergSource
from plugins.mongodb.sink import MongoSink
from plugins.mongodb.source import MongoSource
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.sink import SqlSink
from tests.support.typed_tables import open_system

PLUGINS: dict[str, tuple[type[Source[Any]], type[Sink[Any]]]] = {
    "sql": (SqlSource, SqlSink),
    "mongodb": (MongoSource, MongoSink),
    "parquet": (ParquetSource, ParquetSink),
    "csv": (CsvSource, CsvSink),
    "jsonl": (JsonlSource, JsonlSink),
    "delta": (DeltaSource, DeltaSink),
    "iceberg": (IcebergSource, IcebergSink),
}
DATABASES = ("postgresql", "mysql", "sqlite", "mongodb")


class Route:
    """`source`, `sink`: as in a task file."""

    def __init__(
        self,
        root: Path,
        source: dict[str, Any],
        sink: dict[str, Any],
        key: Sequence[str] = ("id",),
        mode: str = "replace",
    ) -> None:
        self._root, self._source, self._sink, self._runs = root, source, sink, 0
        self.refused: list[Record] = []
        self.context = CopyContext(task=TASK_ID, key=key, mode=mode)

    def _build_plugin(self, table: dict[str, Any], side: int) -> tuple[Any, Any]:
        plugin = PLUGINS[table["plugin"]][side]
        options = msgspec.convert({at: value for at, value in table.items() if at != "plugin"}, plugin.Options)
        return plugin(), make_context(options, roots=FolderRoots(self._root))

    @contextlib.asynccontextmanager
    async def start_plugin(self, side: int = 1) -> AsyncIterator[Any]:
        plugin, context = self._build_plugin((self._source, self._sink)[side], side)
        await plugin.initialize(context)
        try:
            yield plugin
        finally:
            await plugin.shutdown()

    async def copy(self, *, publish: bool = True) -> None:
        self._runs += 1
        run, mode = f"{self._runs:04d}", self.context.mode
        key, replaces = self.context.key if mode == "upsert" else (), mode != "append"
        async with self.start_plugin(0) as source:
            request = CollectRequest(task=TASK_ID, run=run, hints={"shards": 3})
            plans = await source.plan(request)
            request = msgspec.structs.replace(request, schema=source.schema)
            for plan in plans:
                async with self.start_plugin() as sink:
                    await sink.open(
                        SinkContext(task=TASK_ID, run=run, shard=plan.key, key=key, mode=mode, replaces=replaces)
                    )
                    context = CollectContext(request=request, shard=plan, accepts_columns=sink.typed)
                    async for batch in source.collect(context):
                        assert not batch.rejected
                        if not sink.typed:
                            batch.records = to_json_value([*batch.records])
                        await self._store_batch(sink, batch)
        async with self.start_plugin() as sink:
            if publish:
                shards = [plan.key for plan in plans]
                await sink.publish(RunSummary(task=TASK_ID, run=run, shards=shards, replaces=replaces, key=key))

    async def _store_batch(self, sink: Sink[Any], batch: Batch) -> None:
        is_written = False
        while True:
            try:
                if not is_written:
                    await sink.write(batch)
                is_written = True
                await sink.commit(batch.start, Checkpoint(batch.end))
            except (RecordError, RecordsRefused) as refusal:
                errors = [refusal] if isinstance(refusal, RecordError) else refusal.errors
                self.refused += [error.record for error in errors]
                batch.records = [row for row in batch.records if all(row is not error.record for error in errors)]
            else:
                return

    def read_source(self, _: RowSelection = ALL_ROWS) -> AsyncIterator[Batch]:
        source, context = self._build_plugin(self._source, 0)
        return read_source(source, context, context.options)

    async def compare(self, selection: RowSelection = ALL_ROWS) -> ComparisonResult:
        async with self.start_plugin() as sink:
            copy, stored = await sink.describe_copy(self.context), sink.read_copy(self.context, selection)
            return await compare_batches(self.read_source(), stored, copy, self.context.key, selection=selection)

    async def repair(self, result: ComparisonResult) -> list[RowDifference]:
        async with self.start_plugin() as sink:
            return await repair_rows(sink, self.context, list_keys(result), self.read_source)


def list_keys(result: ComparisonResult) -> list[list[Any]]:
    """Keys pass through JSON, as they do between nodes."""
    keys = [[*row.key.values()] for row in result.differences]
    return msgspec.json.decode(msgspec.json.encode(keys), type=list[list[Any]])


def summarize(result: ComparisonResult) -> set[tuple[Any, ...]]:
    return {(row.kind, *row.key.values(), *row.columns) for row in result.differences}


def list_rows(result: DiffResult) -> set[tuple[Any, ...]]:
    return {(at.name, row.kind, *row.key.values(), *row.columns) for at in result.streams for row in at.differences}


def open_sink(request: pytest.FixtureRequest, system: str, path: Path) -> dict[str, Any]:
    if system in DATABASES:
        return open_system(request, system, path).plugin
    return {"plugin": system, "path": path.name, "partition": ["flag"]}
