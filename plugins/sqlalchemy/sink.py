"""Writes records into tables of any database that SQLAlchemy has a dialect for. `writing` does the work."""

import contextlib
import functools
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy
from collect_node._plugin.data import SinkContent, list_batch_fields
from collect_node._plugin.options import OptionProblem, PluginUsage
from collect_node._plugin.outdated import refuse_outdated_records
from collect_node._plugin.tables import (
    ColumnTypes,
    HardDeleteOption,
    TableName,
    check_table_options,
    find_unsupported_deletes,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Permanent,
    PluginContext,
    Position,
    Repairable,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
)
from plugins.catalog.capabilities import ListsCopies, ReopensGenerations, TracksNewestRows
from plugins.shared.reading.future import is_ahead
from plugins.shared.tables.buffer import MAX_BUFFERED_BYTES, MAX_BUFFERED_RECORDS
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.row_marks import RowCheck
from plugins.sqlalchemy.connection import DriverConnection, SqlAlchemyOptions, list_hosts, list_paths

if TYPE_CHECKING:
    import sqlalchemy as sa

    from plugins.sqlalchemy.writing import Writer

T = TypeVar("T")


class SqlAlchemySinkOptions(SqlAlchemyOptions, kw_only=True):
    table: TableName
    types: ColumnTypes = {}
    on_delete: HardDeleteOption = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_table_options(self.table, self.types, INTERNAL_PREFIX)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        return find_unsupported_deletes(self.on_delete, usage)


class SqlAlchemySink(
    Sink[SqlAlchemySinkOptions], Verifiable, ReopensGenerations, Repairable, ListsCopies, TracksNewestRows
):
    """Tables of other SQL databases, through SQLAlchemy."""

    modes = frozenset({"upsert", "append", "replace"})
    operational_options = frozenset({"allow_hidden_rows", "password", "timeout", "url.user"})
    defining_options = frozenset({"url", "schema", "table", "types", "on_delete"})
    typed = refuses_at_commit = stages_runs = mirrors_changes = removes_rows = separates_sites = keeps_bookmarks = True
    list_hosts = staticmethod(list_hosts)
    list_paths = staticmethod(list_paths)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._db = DriverConnection(context)
        self._writer: Writer | None = None
        self._records = self._bytes = 0

    def _get_writer(self, db: "sa.Connection") -> "Writer":
        from plugins.sqlalchemy.writing import Writer

        self._writer = self._writer or Writer(db, self.context)
        return self._writer

    async def _run(self, function: "Callable[[Writer], T]") -> T:
        return await self._db.run(lambda db: function(self._get_writer(db)))

    async def open(self, context: SinkContext) -> Checkpoint:
        self._shard = context
        return await self._run(lambda writer: writer.open_shard(context))

    async def write(self, batch: Batch) -> None:
        if self._shard.version_field and self._shard.mode == "upsert":
            await self._refuse_outdated_records(batch)
        await self._run(lambda writer: writer.add_batch(batch))
        self._records += len(batch.records)
        self._bytes += batch.bytes

    async def _refuse_outdated_records(self, batch: Batch) -> None:
        copy = CopyContext(task=self._shard.task, stream=batch.stream, key=self._shard.key, mode="upsert")
        fields = await self._run(lambda writer: writer.list_kept_columns(batch.stream))
        columns = Schema(fields, tuple(copy.key))
        await refuse_outdated_records(
            batch, columns, self._shard.version_field, functools.partial(self.read_copy, copy)
        )

    async def check_batch(self, batch: Batch) -> None:
        await self._run(lambda writer: writer.convert_batch(batch))

    @property
    def needs_commit(self) -> bool:
        return self._records >= MAX_BUFFERED_RECORDS or self._bytes >= MAX_BUFFERED_BYTES

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        self._records = self._bytes = 0
        try:
            await self._run(lambda writer: writer.commit_shard(expected, to))
        except Permanent:
            with self._writer.blame_commit() if self._writer else contextlib.nullcontext():
                raise

    async def publish(self, run: RunSummary) -> None:
        await self._run(lambda writer: writer.publish_run(run))

    async def read_history(self, task: str) -> SinkHistory:
        return await self._run(lambda writer: writer.read_history(task))

    async def write_identity(self, task: str, identity: str) -> None:
        await self._run(lambda writer: writer.write_identity(task, identity))

    async def verify_published(self, task: str, *, accept: bool) -> str:
        return await self._run(lambda writer: writer.verify_published(task, accept=accept))

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        return await self._run(lambda writer: writer.verify_shards(context, shards, discard=discard))

    async def list_copies(self, task: str) -> Sequence[str]:
        return await self._run(lambda writer: writer.list_copies(task))

    async def read_content(self, task: str) -> SinkContent:
        return await self._run(lambda writer: writer.read_content(task))

    async def reopen_generation(self, task: str) -> None:
        await self._run(lambda writer: writer.reopen_generation(task))

    async def take_over(self, task: str) -> None:
        await self._run(lambda writer: writer.take_over(task))

    async def discard_unpublished(self, task: str) -> None:
        await self._run(lambda writer: writer.discard_unpublished(task))

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        table = await self._run(lambda writer: writer.open_table(name=writer.name_table(copy.stream)))
        obstacle = f"table {table.name!r} does not exist; {self.context.refresh}"
        is_shared = table.table is not None and table.own.owner != copy.task and not self.context.scope
        return replace(
            stored,
            schema=table.schema,
            has_columns=bool(table.schema.fields),
            is_shared=is_shared,
            repair_obstacle=stored.repair_obstacle if table.schema.fields else obstacle,
            ignores_case=True,
            keeps_old_rows=stored.keeps_old_rows and self.options.on_delete != "delete",
            nulled_values=("zero date",),
        )

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        writer = await self._run(lambda writer: writer)
        async with contextlib.aclosing(self._db.iterate(lambda _: writer.read_copy(copy, selection))) as batches:
            async for batch in batches:
                yield batch

    async def count_copy(self, copy: CopyContext) -> int:
        limit = copy.count_limit
        return await self._run(lambda writer: writer.open_table(name=writer.name_table(copy.stream)).count_rows(limit))

    async def check_rows(self, task: str, generation: int) -> RowCheck:  # noqa: ARG002 -- the contract's
        """This sink keeps no marks, so it notices a restore only by the number of rows."""
        copy = CopyContext(task=task, count_limit=1)
        loss = await self.verify_published(task, accept=False)
        has_rows = not loss or await self.count_copy(copy) > 0
        return RowCheck(loss=loss, has_rows=has_rows, is_shared=(await self.describe_copy(copy)).is_shared)

    async def find_highest_value(self, copy: CopyContext, field: str, now: float) -> Any:
        highest = ordering.MaxValue()
        async with contextlib.aclosing(self.read_copy(copy, RowSelection())) as batches:
            async for batch in batches:
                name = next((name for name in list_batch_fields(batch) if name.casefold() == field.casefold()), field)
                values = ordering.get_column(batch.records, name)
                highest = highest.include_values(value for value in values if not is_ahead(value, now))
        return highest.to_cursor(text=False)

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        return await self._run(lambda writer: writer.repair_copy(copy, repair))

    async def shutdown(self) -> None:
        self._writer = None
        await self._db.close()
