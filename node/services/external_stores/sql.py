"""Tasks and runs as tables of MySQL, MariaDB or PostgreSQL."""
# ruff: noqa: S608 -- identifiers are our own, values are parameters

from collections.abc import Sequence
from typing import Any, cast

from collect_node.plugin import CollectError, Permanent
from node.config.stores import StoreConfig
from node.services.external_stores.rows import COLUMNS, RUNS, TASKS, MirrorRow, Values
from plugins.sql.database import PLACEHOLDER, TableSchema
from plugins.sql.url import ConnectionSettings, Tls, parse_database_url


class SqlStore:
    """A `MirrorStore` that writes to the tables of an SQL database."""

    tables: Sequence[str] = (TASKS, RUNS)

    def __init__(self, config: StoreConfig) -> None:
        self._db = ConnectionSettings(
            url=parse_database_url(config.url), password=config.read_password() or "", tls=cast("Tls", config.tls)
        ).create_database()
        self._schemas: dict[str, TableSchema] = {}

    async def open(self) -> None:
        db = await self._db.connect()
        for table in self.tables:
            while (schema := await db.catalog.describe_table(None, table)) is None:
                columns = ", ".join(f"{db.quote_name(name)} {db.types[kind]}" for name, kind in COLUMNS[table].items())
                keys = "PRIMARY KEY (id), UNIQUE (task, id)"
                await db.execute(f"CREATE TABLE IF NOT EXISTS {table} ({columns}, {keys}){db.table_options}")
            for column in COLUMNS[table]:
                if column not in schema.columns:
                    schema = await self._add_column(table, column)
            self._schemas[table] = schema

    async def _add_column(self, table: str, column: str) -> TableSchema:
        """Extend a table that an earlier version has created, and describe it again. Raises CollectError."""
        db = self._db
        statement = f"ALTER TABLE {table} ADD COLUMN {db.quote_name(column)} {db.types[COLUMNS[table][column]]}"
        problem = "the column is still missing"
        try:
            await db.execute(statement)
        except CollectError as error:  # another node may just have added it
            problem = str(error)

        schema = await db.catalog.describe_table(None, table)
        if schema is None or column not in schema.columns:
            raise Permanent(f"cannot add the column {column} to {table}: {problem}; have its owner run `{statement}`")
        return schema

    async def read(self, table: str, tasks: Sequence[str], columns: Sequence[str]) -> Sequence[Values]:
        listed = ", ".join(map(self._db.quote_name, columns))
        query = f"SELECT {listed} FROM {table} WHERE task IN ({_format_placeholders(tasks)})"
        return [dict(zip(columns, row, strict=True)) for row in await self._db.fetch_rows(query, *tasks)]

    async def write(self, table: str, rows: Sequence[MirrorRow]) -> None:
        """Upsert rows. A row is left out if its stored version is higher."""
        db = self._db
        wanted = {row.values["id"]: row.values for row in rows}
        async with db.transaction():
            query = f"SELECT id, version FROM {table} WHERE id IN ({_format_placeholders(rows)}) ORDER BY id"
            for name, version in await db.fetch_rows(query + db.for_update, *wanted):
                if (version or 0) > wanted[name]["version"]:
                    del wanted[name]

            columns = {
                name: db.writer.encode_column(column, [_replace_nul(values[name]) for values in wanted.values()])
                for name, column in self._schemas[table].columns.items()
                if name in COLUMNS[table]
            }
            await db.writer.insert_rows(None, table, columns, db.writer.build_upsert_clause(list(columns), ["id"]))

    async def delete(self, table: str, ids: Sequence[str]) -> None:
        await self._db.execute(f"DELETE FROM {table} WHERE id IN ({_format_placeholders(ids)})", *ids)

    async def close(self) -> None:
        await self._db.close()


def _format_placeholders(values: Sequence[object]) -> str:
    return ", ".join(PLACEHOLDER * len(values))


def _replace_nul(value: Any) -> Any:
    """Replace NUL characters, which an error may quote and PostgreSQL refuses."""
    return value.replace("\0", "\N{REPLACEMENT CHARACTER}") if isinstance(value, str) else value
