"""A database that tests write and read through the SQLAlchemy plugins."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import firebird.driver as firebird  # type: ignore[import-untyped]  # it has no marker

from collect_node.plugin import Batch, Checkpoint, Record, RecordsRefused, RunSummary, Schema, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sqlalchemy.sink import SqlAlchemySink

UNTYPED = Schema()
URL = "firebird+firebird://sysdba@/shop.fdb"


class Database:
    def __init__(self, folder: Path) -> None:
        self.roots, self.runs = FolderRoots(folder), 0
        self.connection = firebird.create_database(str(folder / "shop.fdb"), user="sysdba", charset="UTF8")

    def execute(self, statement: str, *values: Any) -> list[Record]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, values)
            names = [column[0].lower() for column in cursor.description or ()]
            rows = [dict(zip(names, row, strict=True)) for row in cursor] if names else []
        self.connection.commit()
        return rows

    def read_table(self, name: str = "t") -> list[Record]:
        exists = self.execute("SELECT 1 FROM rdb$relations WHERE rdb$relation_name = ?", name.upper())
        return self.execute(f"SELECT * FROM {name} ORDER BY 1") if exists else []

    async def create_sink(self, **options: Any) -> SqlAlchemySink:
        given = SqlAlchemySink.Options(**{"url": URL, "table": "t"} | options)
        await (sink := SqlAlchemySink()).initialize(make_context(given, roots=self.roots))
        return sink

    async def load(self, rows: Sequence[Record], schema: Schema = UNTYPED, **context: Any) -> list[Record]:
        """Write and publish a run. Returns the records that its commit has refused."""
        self.runs, refused = self.runs + 1, []
        sink = await self.create_sink(on_delete=context.pop("on_delete", None))
        shard = SinkContext(task="a", run=f"{self.runs:04d}", shard="0", **context)
        try:
            await sink.open(shard)
            await sink.write(Batch("", rows, None, 1, schema=schema))
            try:
                await sink.commit(None, Checkpoint(1))
            except RecordsRefused as error:
                refused = [at.record for at in error.errors]
                await sink.commit(None, Checkpoint(1))
            await sink.publish(
                RunSummary(task="a", run=shard.run, generation=shard.generation, shards=["0"], replaces=shard.replaces)
            )
        finally:
            await sink.shutdown()
        return refused
