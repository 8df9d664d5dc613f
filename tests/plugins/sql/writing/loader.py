"""Loads typed rows with the SQL sink, and records what the user would be told."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from collect_node._data.arrow import build_array
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Record,
    RecordError,
    RecordsRefused,
    RunSummary,
    Schema,
    SinkContext,
)
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.writing.sink import SqlSink
from tests.plugins.sql.writing.warehouse import SERVERS, Warehouse, open_warehouse
from tests.support.plugin_contexts import change_context


class Loader:
    """Runs a task's sink. `told`: the schema changes, changed values and alerts that the user would see."""

    def __init__(self, warehouse: Warehouse) -> None:
        self.warehouse, self.server, self.run_sql = warehouse, warehouse.server, warehouse.execute_script
        self.told: list[str] = []
        self.generation, self.runs, self.table = 0, 0, "t"

    async def open_sink(self, shard: str = "0", **context: Any) -> SqlSink:
        async def alert(text: str, *, resolved: bool = False, **_: object) -> None:
            self.told.append(f"resolved: {text}" if resolved else text)

        sink, options = SqlSink(), SqlSink.Options(url=self.warehouse.url, table=self.table)
        await sink.initialize(
            change_context(
                make_context(options, roots=FolderRoots(self.warehouse.folder)),
                alert=alert,
                report_schema_change=self.told.append,
                count_changed_values=lambda *notice: self.told.append(str(notice)),
            )
        )
        run = f"2026-01-01T00:{self.runs // 60 % 60:02}:{self.runs % 60:02}Z"
        self.context = SinkContext(task="t", run=run, shard=shard, generation=self.generation, **context)
        await sink.open(self.context)
        return sink

    async def load(self, records: Sequence[Record], schema: Schema, mode: str = "replace") -> list[Record]:
        """Publish one run, and return its dead letters."""
        self.runs += 1
        key, letters = ("id",) if mode == "upsert" else (), list[Record]()
        sink = await self.open_sink(mode=mode, key=key, replaces=mode == "replace")
        try:
            while True:
                try:
                    await sink.write(Batch("s", records, None, 1 if records else None, schema=schema))
                    break
                except RecordError as error:
                    letters.append(error.record)
                    records = [record for record in records if record is not error.record]
            letters += await commit_sink(sink)
            await self.publish(sink, "0")
        finally:
            await sink.shutdown()
        return letters

    async def publish(self, sink: SqlSink, *shards: str) -> None:
        at = self.context
        await sink.publish(
            RunSummary(task="t", run=at.run, generation=at.generation, shards=shards, replaces=at.replaces, key=at.key)
        )

    def read_columns(self) -> dict[str, str]:
        """Return the declaration of each column, with "!" for NOT NULL and "*" for the primary key."""
        statement = {
            "postgresql": "SELECT attname::text, format_type(atttypid, atttypmod), attnotnull, attnum IN (SELECT "
            "unnest(conkey) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p') "
            "FROM pg_attribute WHERE attrelid = 't'::regclass AND attnum > 0 AND NOT attisdropped",
            "duckdb": "SELECT name, type, \"notnull\", pk FROM pragma_table_info('t')",
            "sqlite": "SELECT name, type, \"notnull\", pk FROM pragma_table_info('t')",
        }.get(
            self.server,
            "SELECT column_name, column_type, is_nullable = 'NO', column_key = 'PRI' FROM information_schema.columns "
            "WHERE table_schema = DATABASE() AND table_name = 't'",
        )
        rows = self.run_sql(statement)
        return {name: strip_width(kind) + "!" * bool(strict) + "*" * bool(key) for name, kind, strict, key in rows}


def strip_width(declaration: str) -> str:
    """Only MariaDB shows the display width of an integer."""
    name, _, rest = declaration.partition("(")
    return name + rest.partition(")")[2] if name.endswith("int") else declaration


async def commit_sink(sink: SqlSink) -> list[Record]:
    letters = []
    while True:
        try:
            await sink.commit(None, Checkpoint(1))
        except RecordsRefused as refused:
            letters += [error.record for error in refused.errors]
        else:
            return letters


def to_columns(records: Sequence[Record], schema: Schema) -> Columns:
    arrays = {field.name: build_array([row.get(field.name) for row in records], field.type) for field in schema.fields}
    return Columns(pa.table(arrays))


@pytest.fixture(params=SERVERS)
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Loader:
    return Loader(open_warehouse(request, tmp_path, request.param))


@pytest.fixture
def pg(postgresql: str, tmp_path: Path) -> Loader:
    return Loader(Warehouse(tmp_path, "postgresql", postgresql))
