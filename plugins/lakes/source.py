"""The base class of the sources for lake tables. A run reads one snapshot, whatever is committed meanwhile."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Any, ClassVar, TypeVar

from collect_node.plugin import Batch, CollectContext, CollectRequest, Columns, Permanent, ShardPlan, Source, Stream
from plugins.files.stores import address
from plugins.lakes.table import LakeOptions, LakeTable, Snapshot

SHARD_BYTES, MAX_SHARDS = 64 << 20, 64
OptionsT = TypeVar("OptionsT", bound=LakeOptions)


class LakeSource(Source[OptionsT]):
    """A subclass sets `table_class`. A position is the version, the index of a file, and the rows read of that file."""

    table_class: ClassVar[type[LakeTable[Any]]]
    columnar = counted_positions = True

    @staticmethod
    def list_paths(options: OptionsT) -> Sequence[str]:
        return address.list_paths(options)

    @staticmethod
    def list_hosts(options: OptionsT) -> Iterable[str]:
        return address.list_hosts(options)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            remedy = "if its snapshot has expired, start a new run"
            raise Permanent(f"{self.options.path}: a file cannot be read ({error}); {remedy}", code="source") from None

    async def _load_table(self, version: int | None = None) -> tuple[LakeTable[Any], Snapshot]:
        table = await self.table_class.open(self.context)
        with self._translate_errors():
            snapshot = await asyncio.to_thread(table.load, version)
        if snapshot is None:
            remedy = "name the folder of one table, not a folder of several"
            raise Permanent(f"{self.options.path}: there is no such table; {remedy}", code="source-missing")
        return table, snapshot

    async def check_connection(self) -> None:
        await self._load_table()

    async def describe_stream(self, name: str) -> Stream:
        _, snapshot = await self._load_table()
        return Stream(name=name, records=snapshot.rows, schema=snapshot.schema)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:  # noqa: ARG002 -- each run reads all rows
        _, snapshot = await self._load_table()
        files, version, self.schema = len(snapshot.files), snapshot.version, snapshot.schema
        count = max(1, min(files, MAX_SHARDS, sum(file.size for file in snapshot.files) // SHARD_BYTES))
        ends = [[version, files * number // count, 0] for number in range(count + 1)]
        return [ShardPlan(key=f"{number:04d}", start=ends[number], end=ends[number + 1]) for number in range(count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        from collect_node.plugin import arrow
        from plugins.lakes.merging import read_rows

        position = context.resume
        version, first, skipped = position or context.shard.start
        table, snapshot = await self._load_table(version)
        files, schema = sorted(snapshot.files, key=lambda file: file.name), snapshot.schema
        if position is None and not snapshot.rows:
            yield Batch("", [], None, None, schema=schema)
        for index in range(first, context.shard.end[1]):
            tables, done = read_rows(table, snapshot, files[index], arrow.to_arrow_schema(schema)), 0
            while True:
                with self._translate_errors():
                    if (rows := await asyncio.to_thread(next, tables, None)) is None:
                        break
                for start in range(max(0, skipped - done) if index == first else 0, len(rows), context.batch_records):
                    part = Columns(rows.slice(start, context.batch_records))
                    records = part if context.accepts_columns else part.to_json_records()
                    end = [version, index, done + start + len(part)]
                    yield Batch("", records, position, end, bytes=part.table.nbytes, schema=schema)
                    position = end
                done += len(rows)
