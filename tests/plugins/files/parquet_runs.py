"""Runs of the Parquet sink and source, with what the node does between them."""

import contextlib
import dataclasses
import functools
import itertools
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import duckdb
import msgspec

from collect_node.plugin import Batch, Checkpoint, CollectContext, RecordsRefused, RunSummary, Schema, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.formats.parquet_source import ParquetSource
from tests.plugins.sample_data import make_request
from tests.support.file_sinks import R1
from tests.support.plugin_contexts import change_context


def make_batch(records: Any, schema: Schema | None = None) -> Batch:
    return Batch("", records, None, None, schema=schema or Schema())


@functools.cache
def _open_duckdb() -> duckdb.DuckDBPyConnection:
    """Opening a database costs more than most queries. It must not cache files, because tests rewrite them."""
    database = duckdb.connect(config={"threads": 1})
    return database.execute("SET enable_external_file_cache = false")


def query_duckdb(query: str) -> list[Any]:
    """Run a query on files. All tests share the database, so create only temporary objects."""
    with _open_duckdb().cursor() as cursor:
        return cursor.execute(query).fetchall()


async def read_batches(file: Path, *, base: Path | None = None, columns: bool = True, **request: Any) -> list[Batch]:
    source, wanted = ParquetSource(), make_request(**request)
    base = base or file.parent
    context = make_context(ParquetSource.Options(path=str(file.relative_to(base))), roots=FolderRoots(base))
    await source.initialize(context)
    shards = [CollectContext(request=wanted, shard=plan, accepts_columns=columns) for plan in await source.plan(wanted)]
    return [batch for shard in shards async for batch in source.collect(shard)]


@dataclasses.dataclass
class ParquetTask:
    """A task that writes to `out` below `base`. It collects what the sink tells the user."""

    base: Path
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    refused: list[str] = dataclasses.field(default_factory=list)
    changes: list[str] = dataclasses.field(default_factory=list)
    changed_values: Counter[tuple[str, str]] = dataclasses.field(default_factory=Counter)
    _numbers: Any = dataclasses.field(default_factory=lambda: itertools.count(10))

    def list_files(self) -> list[Path]:
        return sorted(file for file in (self.base / "out").rglob("*.parquet") if file.is_file())

    def select(self, columns: str, rest: str = "") -> list[Any]:
        return query_duckdb(
            f"SELECT {columns} FROM read_parquet({list(map(str, self.list_files()))}, union_by_name=1) {rest}"
        )

    async def run(self, *shards: Sequence[Batch], generation: int = 0) -> None:
        """Write and publish a run with these batches in each shard."""
        run, keys = f"{R1[:-2]}{next(self._numbers)}", [str(number) for number in range(len(shards))]
        for key, batches in zip(keys, shards, strict=True):
            async with self.open_sink() as sink:
                await sink.open(SinkContext(task="t", run=run, shard=key, generation=generation))
                for batch in batches:
                    await self._write_batch(sink, batch)
                await sink.commit(None, Checkpoint(sum(len(batch.records) for batch in batches) or None))
        async with self.open_sink() as sink:
            await sink.publish(RunSummary(task="t", run=run, shards=keys, generation=generation))

    @contextlib.asynccontextmanager
    async def open_sink(self) -> Any:
        sink = ParquetSink()
        context = change_context(
            make_context(ParquetSink.Options(**{"path": "out", **self.options}), roots=FolderRoots(self.base)),
            report_schema_change=self.changes.append,
            count_changed_values=lambda name, reason, count: self.changed_values.update({(name, reason): count}),
        )
        await sink.initialize(context)
        try:
            yield sink
        finally:
            await sink.shutdown()

    async def _write_batch(self, sink: ParquetSink, batch: Batch) -> None:
        try:
            await sink.write(batch)
        except RecordsRefused as refusal:
            self.refused += [error.reason for error in refusal.errors]
            dead = {id(error.record) for error in refusal.errors}
            rest = [record for record in batch.records if id(record) not in dead]
            await self._write_batch(sink, msgspec.structs.replace(batch, records=rest))
