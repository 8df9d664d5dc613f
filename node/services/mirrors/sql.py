"""Tasks and runs as tables of MySQL, MariaDB or PostgreSQL."""
# ruff: noqa: S608 -- identifiers are our own, values are parameters

from collections.abc import Sequence
from typing import Any, cast

from node.config.stores import StoreConfig
from node.services.mirrors.rows import COLUMNS, RUNS, TASKS, Row, Values
from plugins.sql.database import VALUE, Table
from plugins.sql.url import Access, Tls, parse


class SqlStore:
    """A `Store`."""

    tables: Sequence[str] = (TASKS, RUNS)

    def __init__(self, config: StoreConfig) -> None:
        self._db = Access(
            place=parse(config.url), password=config.password() or "", tls=cast("Tls", config.tls)
        ).create_database()
        self._described: dict[str, Table] = {}

    async def open(self) -> None:
        db = await self._db.connect()
        for table in self.tables:
            while (found := await db.table(None, table)) is None:
                columns = ", ".join(f"{db.quoted(name)} {db.type_of(kind)}" for name, kind in COLUMNS[table].items())
                keys = "PRIMARY KEY (id), UNIQUE (task, id)"
                await db.define(f"CREATE TABLE IF NOT EXISTS {table} ({columns}, {keys}){db.table_options}")
            self._described[table] = found

    async def read(self, table: str, tasks: Sequence[str], columns: Sequence[str]) -> Sequence[Values]:
        listed = ", ".join(map(self._db.quoted, columns))
        rows = await self._db.rows(f"SELECT {listed} FROM {table} WHERE task IN ({_marks(tasks)})", *tasks)
        return [dict(zip(columns, row, strict=True)) for row in rows]

    async def write(self, table: str, rows: Sequence[Row]) -> None:
        db, wanted = self._db, {row.values["id"]: row.values for row in rows}
        async with db.transaction():
            versions = f"SELECT id, version FROM {table} WHERE id IN ({_marks(rows)}) ORDER BY id{db.lock}"
            for name, version in await db.rows(versions, *wanted):
                if (version or 0) > wanted[name]["version"]:
                    del wanted[name]
            columns = {
                name: db.encode(column, [_storable(values[name]) for values in wanted.values()])
                for name, column in self._described[table].columns.items()
                if name in COLUMNS[table]
            }
            await db.insert(None, table, columns, db.on_conflict([*columns], ["id"]))

    async def delete(self, table: str, ids: Sequence[str]) -> None:
        await self._db.run(f"DELETE FROM {table} WHERE id IN ({_marks(ids)})", *ids)

    async def close(self) -> None:
        await self._db.close()


def _marks(values: Sequence[object]) -> str:
    return ", ".join(VALUE * len(values))


def _storable(value: Any) -> Any:
    """An error may quote a NUL character, which PostgreSQL refuses."""
    return value.replace("\0", "\N{REPLACEMENT CHARACTER}") if isinstance(value, str) else value
