"""Reads tables and views of ClickHouse, each with one query, which sees one state of the table.

ClickHouse has no unique keys to resume from. So the rows are read in a fixed order, and a position holds their number
and a checksum. An interrupted shard reads them again without delivering them. If they have changed, the run restarts.
"""
# ruff: noqa: S608 -- names are quoted

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any

from collect_node._data import types
from collect_node._plugin.remedies import THE_URL
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Columns,
    Permanent,
    PluginContext,
    Schema,
    ShardPlan,
    Source,
    Stream,
    about,
)
from plugins.clickhouse.columns import (
    Table,
    describe_tables,
    format_type,
    parse_native_type,
    require_nanosecond_range,
    unwrap_type,
)
from plugins.clickhouse.connection import ClickHouseOptions, Connection, quote_name, quote_text
from plugins.clickhouse.state import VERSIONS
from plugins.clickhouse.tables import find_storage
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.options.kinds import LOGIN
from plugins.shared.reading.snapshots import hash_columns, require_planned_columns
from plugins.shared.tables.names import INTERNAL_PREFIX

if TYPE_CHECKING:
    import pyarrow as pa

_HASH = f"{INTERNAL_PREFIX}hash"
_MAX_MATCHED_KEYS = 10_000


class ClickHouseSourceOptions(ClickHouseOptions, kw_only=True):
    table: Annotated[
        str, about("The table or view. Without it, all those of the database are collected.", "orders")
    ] = ""


class ClickHouseSource(Source[ClickHouseSourceOptions]):
    """Tables and views of ClickHouse."""

    declares_fields = True
    operational_options = LOGIN | {"timeout"}
    defining_options = frozenset({"url", "table"})
    stream_options = ("table",)
    columnar = counted_positions = True
    deterministic = False
    reads_tables = True

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._db = Connection(context)

    @staticmethod
    def has_streams(options: ClickHouseSourceOptions) -> bool:
        return not options.table

    async def list_streams(self) -> list[str]:
        """Leave out queues, which a read would consume, and what the server or a sink keeps for itself."""
        query = (
            "SELECT name FROM system.tables WHERE database = currentDatabase() AND NOT startsWith(name, '.inner') "
            f"AND NOT startsWith(name, '{INTERNAL_PREFIX}') AND NOT match(engine, 'Kafka|RabbitMQ|NATS|Queue|FileLog')"
        )
        return sorted(name for (name,) in await self._db.fetch_rows(query))

    async def discover(self) -> list[Stream]:
        return [await self.describe_stream(name) for name in await self.list_streams()]

    async def describe_stream(self, name: str) -> Stream:
        table = await self._require_table(name or self.options.table)
        return Stream(name=table.name, records=table.rows, schema=table.schema)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        table = await self._require_table(request.stream or self.options.table)
        return [ShardPlan(key="0", restarts=True, columns=hash_columns(list(table.schema.index_fields())))]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        import pyarrow.compute as pc

        table = await self._require_table(context.request.stream or self.options.table)
        require_planned_columns(context.shard, table.name, list(table.schema.index_fields()))

        position = context.resume
        count = 0
        checksum = 0
        stored = position or [0, "0"]
        async with contextlib.aclosing(read_table(self._db, table, is_ordered=True)) as blocks:
            async for block in blocks:
                rest = block
                size = context.batch_bytes * len(block) // (block.nbytes or 1)
                batch_rows = max(min(context.batch_records, size), 1)
                while len(rest):
                    is_stored = count < stored[0]  # an earlier attempt has delivered these rows
                    rows = rest.slice(0, stored[0] - count if is_stored else batch_rows)
                    rest = rest.slice(len(rows))
                    count = count + len(rows)
                    checksum = (checksum + pc.sum(rows[_HASH]).as_py()) % 2**64
                    if count == stored[0] and str(checksum) != stored[1]:
                        raise _build_change_error(table)
                    if not is_stored:
                        columns = Columns(rows.drop_columns(_HASH))
                        start = position
                        position = [count, str(checksum)]
                        records = columns if context.accepts_columns else columns.to_json_records()
                        yield Batch(table.name, records, start, position, rows.nbytes, schema=table.schema)

        if count < stored[0]:
            raise _build_change_error(table)

        # An empty batch announces the columns, so that the sink creates or empties its table.
        if not count:
            yield Batch(table.name, [], position, position, schema=table.schema)

    async def shutdown(self) -> None:
        self._db.close()

    async def _require_table(self, name: str) -> Table:
        if (table := await describe_rows(self._db, name)) is None:
            known = await self.list_streams()
            if known:
                hint = suggest_nearest_name(name, known, f"check the name; it has: {', '.join(known)}")
            else:
                hint = f"it is empty; check the database in {THE_URL}"
            raise Permanent(f"the database has no table {name!r}; {hint}", code="source-missing")
        return table


def _build_change_error(table: Table) -> Permanent:
    return Permanent(f"table {table.name!r} has changed since its reading was interrupted", code="snapshot-lost")


async def describe_rows(db: Connection, name: str) -> Table | None:
    """Describe a table or a view as it is read. Only the view of an upsert has a key: a sorting key is not unique."""
    if (table := (await describe_tables(db, [name])).get(name)) is not None:
        stored = await find_storage(db, name) if table.is_made and table.engine == "View" else None
        key = stored.schema.key if stored and stored.name == VERSIONS + name else ()
        fields = stored.schema.index_fields() if stored else {}
        table.schema = Schema(tuple(fields.get(field.name, field) for field in table.schema.fields), key)
    return table


def match_keys(table: Table, key: Sequence[str], keys: Sequence[Sequence[Any]] | None) -> str:
    """Return a condition that at least the rows with these keys meet. It uses the fields with integers or texts."""
    if not keys or len(keys) > _MAX_MATCHED_KEYS:
        return "1"

    conditions = ["1"]
    fields = table.schema.index_fields()
    for index, name in enumerate(key):
        values = [row[index] for row in keys]
        kind = fields[name].type.kind if name in fields else ""
        if kind in types.INTEGER_RANGES and all(type(value) is int for value in values):
            conditions.append(f"{quote_name(name)} IN ({', '.join(map(str, values))})")
        elif kind == "text" and all(type(value) is str for value in values):
            conditions.append(f"toString({quote_name(name)}) IN ({', '.join(map(quote_text, values))})")
    return " AND ".join(conditions)


async def read_table(
    db: Connection, table: Table, where: str = "1", *, is_ordered: bool = False
) -> AsyncGenerator["pa.Table", None]:
    """Yield the rows in the Arrow types of `table.schema`. If they are ordered, the column `_HASH` has their hashes."""
    import pyarrow as pa

    for name, native in table.native.items():
        if unwrap_type(native).startswith(("DateTime64(7", "DateTime64(8")):
            await require_nanosecond_range(db, table, name, "read a view that converts it to DateTime64(6)")

    values = [_select_column(name, native) for name, native in table.native.items()]
    selected = ", ".join(f"{value} AS {INTERNAL_PREFIX}{index}" for index, value in enumerate(values))
    final = " FINAL" if table.engine.endswith("ingMergeTree") else ""  # Replacing, Collapsing, Summing and others
    order = ""
    if is_ordered:
        selected += f", cityHash64(toString(tuple({', '.join(values)}))) AS {_HASH}"
        order = f" ORDER BY {', '.join(filter(None, [table.sorted_by, _HASH]))}"
    query = f"SELECT {selected} FROM {quote_name(table.name)}{final} WHERE {where}{order}"

    async with contextlib.aclosing(db.stream_tables(query)) as blocks:
        async for block in blocks:
            columns = {
                field.name: _cast_column(block[index], table, field) for index, field in enumerate(table.schema.fields)
            }
            yield pa.table(columns | ({_HASH: block[_HASH]} if is_ordered else {}))


def _select_column(name: str, native: str) -> str:
    """Select a column in a type that every version of the server sends as the same Arrow type."""
    own = parse_native_type(native)
    column = quote_name(name)
    if native.startswith(("Variant", "Dynamic")):
        return f"if(isNull({column}), NULL, toString({column}))"
    if own is None or own in (types.DECIMAL, types.JSON):
        return f"toString({column})"
    if own.kind == "uuid":
        return f"unhex(replaceAll(toString({column}), '-', ''))"
    if own.kind == "timestamp":
        return f"CAST({column} AS Nullable({format_type(own)}))"
    return f"toDate32({column})" if own.kind == "date" else column


def _cast_column(values: "pa.ChunkedArray", table: Table, field: types.Field) -> "pa.ChunkedArray":
    import pyarrow as pa

    from collect_node._data import arrow

    wanted = arrow.to_arrow_type(field.type)
    try:
        if field.type.kind == "uuid":
            values = values.cast(pa.binary()).cast(wanted.storage_type)
        values = values.cast(wanted)
        values.validate(full=True)
    except pa.ArrowInvalid as error:
        raise Permanent(
            f"column {field.name!r} of {table.name!r} has a value that is not valid {field.type} ({error}); "
            f"read a view that converts it, for example with hex({quote_name(field.name)})",
            code="value",
        ) from None
    return values
