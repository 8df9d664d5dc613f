"""Converts the batches for one table, and inserts them into staging tables that no other writer uses.

Each row has its number within the shard, or that of its batch's first row, in `VERSION`. So rows after the last
commit are simply left out. When the columns change, a new staging table begins.
"""

import asyncio
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from collect_node._data import times, types
from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS
from collect_node._plugin.evolution import SchemaEvolution
from collect_node.plugin import Batch, Columns, Field, Permanent, RecordError, RecordsRefused, Schema
from plugins.clickhouse.columns import Table, choose_field, choose_shared_field, format_column, format_type, unwrap_type
from plugins.clickhouse.state import DELETED, DURABLE, VERSION, VERSIONS
from plugins.clickhouse.tables import StagedWrite, TablePreparer
from plugins.shared.tables.names import INTERNAL_PREFIX

if TYPE_CHECKING:
    import pyarrow as pa

_INSERT_BYTES = 16 << 20
"""Batches are gathered up to this size, because the server writes and syncs a part for each insert."""
_DATE_RANGES = {"Date": ("1970-01-01", "2149-06-06"), "DateTime": ("1970-01-01", "2106-02-06")}
_OLD_RANGE = ("1900-01-01", "2299-12-31")
_FULL_RANGE = ("0001-01-01", "9999-12-31")
"""The days that Date32 and DateTime64 hold in older and in newer servers. They would store others as wrong days."""
_FULL_RANGE_QUERY = (
    "SELECT toString(toDate32('0001-01-01')) = '0001-01-01' "
    "AND toString(toDateTime64('9999-12-31 00:00:00', 0, 'UTC')) = '9999-12-31 00:00:00'"
)
_FILLABLE = re.compile(r"Date|DateTime(\(.*)?|DateTime64\([0369].*|Enum(8|16)\(.*|IPv[46]")
"""The types that the sink never creates, but can fill exactly. The server refuses an invalid member or address."""


class TableStager:
    """Stages rows for one table.

    `write`: the rows that are not committed yet. `columns`: the columns that they need.
    """

    def __init__(self, preparer: TablePreparer, write: StagedWrite, *, is_mirror: bool) -> None:
        self._preparer = preparer
        self._db = preparer.db
        self.write = write
        self._is_mirror = is_mirror
        self._table = ""
        self._count = 0
        self._seen = set[str]()
        self._pending: list[pa.Table] = []
        self._pending_bytes = 0
        self._days: tuple[str, str] | None = None
        self.columns: list[Field] = []

    def adopt_columns(self, stored: Table | None, staged: list[Field], *, replaced: Table | None = None) -> None:
        """Start from the columns of the destination, and those that other shards have staged."""
        context = self._preparer.context

        # Only an upsert has a `layout`. Otherwise the key merely sorts the rows.
        key = self.write.key if self.write.layout else ()

        # The columns keep their types in a table that the user has created, or that scopes (such as sites) share.
        self._fixed = stored if stored and (context.scope or not stored.is_made) else None
        known = {field.name: field for field in (*(stored.schema.fields if stored else ()), *staged)}
        fields = tuple(replace(field, nullable=True) if field.name in key else field for field in known.values())
        self._evolution = SchemaEvolution(
            context,
            Schema(fields),
            choose_field=choose_shared_field if context.scope else choose_field,
            overrides={name: types.parse_type(word) for name, word in context.options.types.items()},
            fixed=self._fixed.native if self._fixed else (),
            key=key,
            replaced=replaced.schema.fields if replaced else (),
        )

    async def stage_batch(self, batch: Batch, first: int) -> None:
        """Add a batch whose first record has this number. Raises RecordsRefused before it adds any."""
        import pyarrow as pa

        table = await self.convert_batch(batch)
        self._seen |= {*table.column_names, *(field.name for field in batch.schema.fields)}
        columns = [
            field for field in self._evolution.schema.fields if field.name in self._seen and field.type != types.NULL
        ]
        if self._fixed:
            # `_fixed`: a table whose types cannot change. Its computed columns take no values.
            columns = [replace(field, nullable=True) for field in columns if field.name not in self._fixed.computed]
        if not columns:
            if batch.records:
                raise RecordsRefused(
                    [RecordError(record, "no field has a value", code="column") for record in batch.records]
                )
            return

        if columns != self.columns or not self._table:
            await self.insert_pending()
            self._table = self._preparer.store.name_table()
            self._count = 0
            self.columns = columns
            await self._db.execute(
                f"CREATE TABLE {self._table} ({', '.join(map(format_column, columns))}, {VERSION} UInt64, "
                f"{DELETED} UInt8) ENGINE = MergeTree ORDER BY () SETTINGS {DURABLE}"
            )

        end = first + len(batch.records)
        self._count += len(batch.records)
        self.write.staged[self._table] = (self._count, end)
        if batch.records:
            self._evolution.report_columns()
            # Only an upsert needs the order within a batch, and a constant is cheaper to compress
            numbers = pa.arange(first, end) if self.write.layout else pa.repeat(first, end - first)
            table = table.append_column(VERSION, numbers)
            if self._pending and self._pending[0].schema != table.schema:
                await self.insert_pending()
            self._pending.append(table)
            self._pending_bytes += table.nbytes
            if self._pending_bytes >= _INSERT_BYTES:
                await self.insert_pending()

    async def insert_pending(self) -> None:
        """Send the batches that were gathered. A commit must call this first."""
        import pyarrow as pa

        tables = self._pending
        self._pending = []
        self._pending_bytes = 0
        if tables:
            await self._db.insert_table(self._table, pa.concat_tables(tables))

    async def stage_deletions(self, keys: Sequence[Sequence[Any]]) -> None:
        """Stage the deletes of keys in JSON form, as the first rows."""
        schema = Schema(tuple(self._evolution.get_column(name) for name in self.write.key))
        records = [{**dict(zip(self.write.key, key, strict=True)), CHANGE: "delete"} for key in keys]
        await self.stage_batch(Batch("", records, None, None, schema=schema), 0)

    def end_table(self) -> None:
        """Begin a new staging table with the next batch, and forget the batches that were not sent."""
        self._table = ""
        self._pending = []
        self._pending_bytes = 0

    async def convert_batch(self, batch: Batch) -> "pa.Table":
        """Return the rows in the types of their columns. Raises RecordsRefused."""
        if self._days is None:
            self._days = _FULL_RANGE if (await self._db.fetch_rows(_FULL_RANGE_QUERY))[0][0] else _OLD_RANGE
        return await asyncio.to_thread(self._convert_batch, batch)

    def _convert_batch(self, batch: Batch) -> "pa.Table":
        """Convert a batch in a thread, and add the column that marks its deletes."""
        import pyarrow as pa

        from collect_node._data import arrow

        own = _drop_change_fields(batch) if self._is_mirror else batch
        try:
            if (table := self._evolution.cast_table(own)) is None:
                values = self._evolution.convert_batch(own)
                get_column = self._evolution.get_column
                table = pa.table({name: arrow.build_array(values[name], get_column(name).type) for name in values})
        except RecordsRefused as refused:
            originals = {id(copy): record for copy, record in zip(own.records, batch.records, strict=True)}
            errors = [
                RecordError(originals[id(error.record)], error.reason, code=error.code) for error in refused.errors
            ]
            raise RecordsRefused(errors) from None

        if misfits := self._find_misfits(table, len(batch.records)):
            raise RecordsRefused(
                [RecordError(batch.records[index], misfits[index], code="type") for index in sorted(misfits)]
            )

        table = table.select([field.name for field in table.schema if field.type != pa.null()])

        # `removes`: the records are only the keys of rows that must be deleted.
        if batch.removes and table.num_columns:
            table = table.append_column(DELETED, pa.repeat(True, len(table)))
        elif self._is_mirror and table.num_columns:
            table = table.append_column(
                DELETED, pa.array([change == "delete" for change in _list_changes(batch)], pa.bool_())
            )
        return table

    def _find_misfits(self, table: "pa.Table", count: int) -> dict[int, str]:
        """Return the reason for each row that the server would change silently."""
        import pyarrow.compute as pc

        misfits: dict[int, str] = {}
        key = self.write.key if self.write.layout == VERSIONS else ()
        for name in set(key) - set(table.column_names):
            misfits |= dict.fromkeys(range(count), f"the key field {name!r} is missing")

        for name, values in zip(table.column_names, table.columns, strict=True):
            column = self._evolution.get_column(name)
            native = self._require_fillable(column)
            if values.null_count and (name in key or not column.nullable):
                nulls = pc.indices_nonzero(values.is_null()).to_pylist()
                misfits |= dict.fromkeys(nulls, f"{name}: is null, but its column is not Nullable")
            if column.type.kind in ("date", "datetime", "timestamp"):
                first, last = _DATE_RANGES.get(native.partition("(")[0]) or self._days or _OLD_RANGE
                reason = f"{name}: this {native} holds {first} to {last}; name the type text in the sink's `types`"
                misfits |= dict.fromkeys(_find_outliers(values, column, first, last), reason)
        return misfits

    def _require_fillable(self, column: Field) -> str:
        """Return the type of a column as SQL. Raises Permanent if the sink cannot write it."""
        own = format_type(column.type)
        fixed = self._fixed
        native = unwrap_type(fixed.native.get(column.name, own)) if fixed else own
        if column.name.startswith(INTERNAL_PREFIX) or not column.name:
            reason = f"a column needs a name that does not begin with {INTERNAL_PREFIX}"
        elif fixed and column.name in fixed.computed:
            reason = "the table computes this column"
        elif native != own and not _FILLABLE.fullmatch(native):
            reason = f"the sink cannot fill a column of type {native}"
        else:
            return native
        raise Permanent(
            f"the field {column.name!r} cannot be stored: {reason}; "
            "drop or rename the field with the transform `fields`",
            code="column",
        )


def _find_outliers(values: "pa.ChunkedArray", column: Field, first: str, last: str) -> list[int]:
    import pyarrow as pa
    import pyarrow.compute as pc

    is_date = column.type.kind == "date"
    step = times.DAY if is_date else types.NANOSECONDS[column.type.unit]
    low = times.parse_instant(first) // step
    high = (times.parse_instant(last) + times.DAY) // step - 1
    ticks = values.cast(pa.int32() if is_date else pa.int64())
    low = max(low, 2 - 2**63)
    high = min(high, 2**63 - 2)
    if all(tick is None or low <= tick <= high for tick in pc.min_max(ticks).as_py().values()):
        return []
    return list(pc.indices_nonzero(pc.or_(pc.less(ticks, low), pc.greater(ticks, high))).to_pylist())


def _list_changes(batch: Batch) -> list[object]:
    if isinstance(batch.records, Columns) and CHANGE in batch.records.table.column_names:
        return batch.records.list_values(CHANGE)
    return [record.get(CHANGE) for record in batch.records]


def _drop_change_fields(batch: Batch) -> Batch:
    schema = Schema(tuple(field for field in batch.schema.fields if field.name not in CHANGE_FIELDS), batch.schema.key)
    if isinstance(batch.records, Columns):
        table = batch.records.table
        kept = [name for name in table.column_names if name not in CHANGE_FIELDS]
        return replace(batch, schema=schema, records=Columns(table.select(kept)))
    records = [{name: value for name, value in record.items() if name not in CHANGE_FIELDS} for record in batch.records]
    return replace(batch, schema=schema, records=records)
