"""Turns batches into Parquet files in the folder of a table. No reader sees them before a commit names them."""

import re
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from collect_node._data import arrow, types
from collect_node._data.exact_json import to_json
from collect_node._plugin.changes import CHANGE, CHANGED_AT
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.tables import (
    choose_on_delete,
)
from collect_node.plugin import Batch, Columns, Field, Permanent, RecordError, RecordsRefused, Schema
from plugins.files.formats import parquet_tables
from plugins.files.formats.parquet_columns import format_columns
from plugins.files.formats.parquet_tables import conform_table, group_rows, open_part, split_rows
from plugins.files.stores.store import FileStore
from plugins.files.writing.partitions import MAX_PARTITIONS, NULL_PARTITION, TIME_UNITS, split_time_unit
from plugins.lakes.exact_types import choose_exact_type, merge_exact_types
from plugins.lakes.state import StagedFile, StagedRows
from plugins.lakes.table import DataFile, LakeTable, PartPath, Snapshot

FIELD_ID = b"PARQUET:field_id"
_PARTITION_KINDS = (*types.INTEGER_RANGES, "boolean", "text", "date", "null")
_NEW_PARTITION_REMEDY = "the table is partitioned by it, so name another field in `partition`, or choose a new table"
_TIME_KINDS = ("datetime", "timestamp", "null")


def write_parquet(store: FileStore, partition: Mapping[str, Any], schema: pa.Schema, tables: Iterable[pa.Table]) -> str:
    """Write a file under a new name, and return that. Its folders are only for people, so they need not be exact."""
    folders = (
        f"{_simplify_name(name).lstrip('_')}={NULL_PARTITION if value is None else _simplify_name(value)}/"
        for name, value in partition.items()
    )
    name = f"{''.join(folders)}part-{uuid.uuid4().hex}.parquet"
    with store.create_file(name) as file, parquet_tables.write_tables(file.write, schema) as writer:
        for table in tables:
            writer.add(table)
    return name


def _simplify_name(value: object) -> str:
    return re.sub(r"[^A-Za-z0-9-]", "_", str(value))[:60]


def describe_file(store: FileStore, name: str, partition: Mapping[str, Any]) -> tuple[DataFile, pa.Schema]:
    """Read the footer of a file that `write_parquet` has written."""
    with store.open_file(name) as stream, open_part(stream) as file:
        footer = file.metadata
        schema = file.schema_arrow

        bounds = {}
        groups = [footer.row_group(number) for number in range(footer.num_row_groups)]
        ordered = {
            field.name for field in schema if pa.types.is_integer(field.type) or pa.types.is_temporal(field.type)
        }
        for index, column in enumerate(file.schema):
            # The path differs from the name for a field inside a nested column.
            if column.path == column.name and column.name in ordered:
                limits = [group.column(index).statistics for group in groups]
                if filled := [limit for limit in limits if limit.has_min_max]:
                    low = min(statistic.min_raw for statistic in filled)
                    high = max(statistic.max_raw for statistic in filled)
                    bounds[column.name] = low, high, sum(limit.null_count for limit in limits)
        return DataFile(name, footer.num_rows, stream.seek(0, 2), partition, bounds), schema


def encode_keys(table: pa.Table, key: Sequence[str]) -> pa.ChunkedArray:
    """Return one value for each row. Two are equal if the rows agree in all columns of the key."""
    columns = [
        column.cast(pa.binary(16)).cast(pa.binary()) if column.type == pa.uuid() else column
        for column in table.select(key)
    ]
    columns = [
        pc.add(column, pa.scalar(0, column.type)) if pa.types.is_floating(column.type) else column for column in columns
    ]  # -0 is 0
    if len(key) == 1 and not pa.types.is_nested(columns[0].type):
        return columns[0]

    parts = []
    for column in columns:
        if pa.types.is_nested(column.type):
            values = pa.chunked_array([map(to_json, arrow.list_json_values(column))], pa.large_binary())
        else:
            plain = column.cast(pa.int64()) if pa.types.is_timestamp(column.type) else column
            if plain.type != pa.binary():
                plain = plain.cast(pa.large_string())
            values = plain.cast(pa.large_binary())

        # Each value follows its length, so that ("a:b", "c") differs from ("a", "b:c").
        parts += [pc.binary_length(values).cast(pa.large_string()).cast(pa.large_binary()), values]
    return pc.binary_join_element_wise(*parts, pa.scalar(b":", pa.large_binary()), null_handling="replace")


def number_rows(count: int) -> pa.Array:
    """Return 0, 1, ... up to `count`."""
    return pc.cumulative_sum(pa.repeat(1, count), start=-1)


def _keep_last_rows(table: pa.Table, key: Sequence[str]) -> pa.Table:
    keys = encode_keys(table, key)
    if len(keys.unique()) == len(keys):
        return table
    numbered = pa.table({"key": keys, "row": number_rows(len(keys))})
    return table.take(numbered.group_by("key", use_threads=False).aggregate([("row", "max")])["row_max"].sort())


def split_partitions(rows: pa.Table, partition: Sequence[str]) -> Iterator[tuple[dict[str, Any], pa.Table]]:
    """Yield the rows of each partition, with its values as in `DataFile.partition`."""
    if not len(rows):
        return
    if not partition:
        yield {}, rows
        return
    fields = [split_time_unit(text) for text in partition]
    groups, examples = group_rows(rows, fields)
    numbers: dict[tuple[Any, ...], int] = {}
    values = (tuple(_cut_time(example.get(name), unit) for name, unit in fields) for example in examples)
    merged = pa.array([numbers.setdefault(value, len(numbers)) for value in values]).take(groups)
    partitions = list(numbers)
    for number, table in split_rows([(rows, merged)], rows.schema):
        yield dict(zip(partition, partitions[number], strict=True)), table


def choose_lake_column(table_class: type[LakeTable[Any]], field: Field) -> Field:
    return Field(field.name, table_class.choose_type(field.type), inferred=True)


class RowBuffer:
    """Fits batches to the columns of one table, and keeps them until they are written.

    Args:
        table: Its options are those of a sink.
        snapshot: Its current version.
        stored: The columns that the table keeps, and its key; none unless the sink upserts.
        partition: What to partition the files by.
        is_mirror: Records whose `_change` is "delete" remove rows.

    """

    def __init__(
        self,
        table: LakeTable[Any],
        snapshot: Snapshot | None,
        stored: Schema,
        partition: Sequence[str],
        *,
        is_mirror: bool,
    ) -> None:
        self._table = table
        self._snapshot = snapshot
        self._partition = partition
        self.key = stored.key
        self.source_key: Sequence[str] = ()
        self._drops_changes = is_mirror and choose_on_delete(table.options.on_delete, changes=True) == "delete"

        # A mirror without a key cannot mark a deleted row, so unless it drops such rows, it stores the delete as a row.
        self._has_deletes = self._drops_changes or (is_mirror and bool(stored.key))
        self._required = [field.name for field in stored.fields if not field.nullable]

        fixed = snapshot.list_fixed_columns() if snapshot else []
        self._evolution = SchemaEvolution(
            table.context,
            Schema(tuple(replace(field, nullable=True) for field in stored.fields)),
            choose_field=lambda field: choose_lake_column(type(table), field),
            overrides={name: types.parse_type(text) for name, text in table.options.types.items()},
            fixed={field.name for field in fixed},
            fold_case=str.lower,
            key=stored.key,
            replaced=snapshot.schema.fields if snapshot else (),
        )

        self._written: set[str] = set()
        self._exact_types: dict[str, str] = {}
        self._tables: list[tuple[pa.Table, pa.Array]] = []
        """Rows, and for each whether it is a delete."""
        self._files: list[StagedFile] = []
        self._deletes = 0
        self._partitions: set[tuple[Any, ...]] = set()
        self.buffered_bytes = 0

    def convert_batch(self, batch: Batch, *, is_delete: bool = False) -> tuple[pa.Table, pa.Array]:
        """Return the rows of a batch, and for each whether it is a delete. Raises RecordsRefused or Permanent."""
        records = batch.records
        evolution = self._evolution
        deletes = pa.repeat(is_delete, len(records))
        if self._has_deletes and not is_delete and records:
            if not isinstance(records, Columns):
                deletes = pa.array([record.get(CHANGE) == "delete" for record in records])
            elif CHANGE in records.table.column_names:
                deletes = pa.array([kind == "delete" for kind in records.list_values(CHANGE)])

        self._written.update(field.name.lower() for field in batch.schema.fields)

        # `cast_table` converts whole Arrow columns. If it cannot (None), the values are converted one by one.
        table = evolution.cast_table(batch) if records else None
        if table is None:
            columns = [
                (name, evolution.get_column(name), column_values)
                for name, column_values in evolution.convert_batch(batch).items()
            ]
            table = parquet_tables.build_table(
                records, [(replace(field, name=name), row) for name, field, row in columns]
            )
            if not columns:
                _refuse_rows(batch, pa.repeat(True, len(records)), "it has no fields, and a table needs a column")
                return pa.table({}), deletes

        self._record_exact_types(batch, table, is_delete=is_delete)
        names = [evolution.get_column(name).name for name in table.column_names]
        table = table.rename_columns(names)
        self._check_nulls(batch, table, deletes)
        if len(table):
            self._check_partition_values(batch, table, deletes)
        self._check_lengths(batch, table, deletes)
        if records and not is_delete:
            evolution.report_columns()
        return table, deletes

    def _record_exact_types(self, batch: Batch, table: pa.Table, *, is_delete: bool) -> None:
        """Note the types that the batch's fields have in the source. An undeclared field with a value has none."""
        if is_delete:
            return

        declared = {field.name: field.type for field in batch.schema.fields if not field.inferred}
        filled = [name for name in table.column_names if table[name].null_count < len(table)]
        exact_types = {}
        for name in {*declared, *filled}:
            column = self._evolution.get_column(name)
            exact = column.type
            own = declared.get(name, column.type)
            if self._table.choose_type(own) == column.type and name not in self._table.options.types:
                exact = choose_exact_type(own, column.type)
            exact_types[column.name] = "" if exact == column.type else str(exact)
        self._exact_types = merge_exact_types([self._exact_types, exact_types])

    def _check_lengths(self, batch: Batch, table: pa.Table, deletes: pa.Array) -> None:
        limits = self._snapshot.max_lengths if self._snapshot else {}
        for name in limits.keys() & set(table.column_names):
            is_long = pc.greater(pc.utf8_length(table[name].cast(pa.large_string())), limits[name]).fill_null(False)
            _refuse_rows(
                batch,
                pc.and_not(is_long, deletes),
                f"{name}: its column holds at most {limits[name]} characters; change the column",
            )

    def _check_nulls(self, batch: Batch, table: pa.Table, deletes: pa.Array) -> None:
        """Refuse the rows with a null in the key or in a NOT NULL column. A delete needs only its key."""
        key = self.spell_names(self.key)
        for name in (*key, *self._required):
            nulls = table[name].is_null() if name in table.column_names else pa.repeat(True, len(table))
            reason = "is part of the key" if name in key else "its column is NOT NULL"
            _refuse_rows(batch, nulls if name in key else pc.and_not(nulls, deletes), f"{name}: is null, but {reason}")

        required_parts = self._snapshot.required_parts if self._snapshot else ()
        for name, *path in required_parts:
            if name in table.column_names:
                nulls = pa.array(
                    [_has_null(value, (*path,)) for value in arrow.list_json_values(table[name])], pa.bool_()
                )
                _refuse_rows(batch, nulls, f"{name}: has a null inside, where its column is NOT NULL")

    def _check_partition_values(self, batch: Batch, table: pa.Table, deletes: pa.Array) -> None:
        """Raise Permanent if a field of `partition` is missing or of the wrong type, and refuse unusable values."""
        for name, unit in map(split_time_unit, self._partition):
            if (column := self._evolution.schema.index_fields().get(name)) is None:
                remedy = "check its name" if self._table.options.partition else _NEW_PARTITION_REMEDY
                raise Permanent(f"partition: the rows have no field {name!r}; {remedy}", code="partition")

            if column.type.kind not in _list_partition_kinds(unit):
                wanted = f"a time, so it has no {unit}" if unit else "an integer, a boolean, a text or a date"
                remedy = f'choose another field or a part of a time, such as "{name}:month", or set `types`'
                raise Permanent(f"partition: {name} is {column.type}, not {wanted}; {remedy}", code="partition")

            if column.type == types.TEXT and name in table.column_names and not self._table.partitions_empty_text:
                _refuse_rows(
                    batch,
                    pc.and_not(pc.equal(table[name], ""), deletes),
                    f"{name}: the format would read an empty partition value as null; replace it in a transform",
                )

    def spell_names(self, names: Iterable[str]) -> list[str]:
        """Spell names as their columns do."""
        columns = {field.name.lower(): field.name for field in self._evolution.schema.fields}
        return [columns.get(name.lower(), name) for name in names]

    def add_rows(self, table: pa.Table, deletes: pa.Array) -> None:
        if len(table):
            self._tables.append((table, deletes))
            self._written.update(map(str.lower, table.column_names))
            self.buffered_bytes += table.nbytes

    def add_truncation(self) -> None:
        self.write_files()
        self._files.append(StagedFile("", "truncation"))

    def _list_columns(self) -> list[Field]:
        dropped = (CHANGE, CHANGED_AT) if self._drops_changes else ()
        return [field for field in self._evolution.schema.fields if field.name not in dropped]

    def write_files(self) -> None:
        """Write the last version of each buffered row, and then the keys whose last change is a delete."""
        buffered = self._tables
        self._tables = []
        self.buffered_bytes = 0
        if not buffered:
            return

        if not (columns := tuple(field for field in self._list_columns() if field.type != types.NULL)):
            raise Permanent("no field has a value or a type; name the columns in the sink's `types`", code="column")
        schema = self._table.build_file_schema(self._snapshot, Schema(columns))
        rows = pa.concat_tables([conform_table(table, schema) for table, _ in buffered])
        deletes = pa.chunked_array([flags for _, flags in buffered])
        key = self.spell_names(self.key)

        deleted = rows.slice(0, 0)
        if pc.any(deletes).as_py():
            # The flags travel with the rows in a column named "".
            flagged = rows.append_column("", deletes)
            if key:
                flagged = _keep_last_rows(flagged, key)
            deleted = flagged.filter(flagged[""]).drop_columns("")
            rows = rows.filter(pc.invert(deletes))
        if key:
            rows = _keep_last_rows(rows, key)

        parts = list(split_partitions(rows, self._partition))
        for partition, _ in parts:
            self._count_partition(partition)
        for partition, table in parts:
            name = write_parquet(self._table.store, partition, schema, [table])
            self._files.append(StagedFile(name, "rows", partition))
        if len(deleted):
            self._files.append(StagedFile(write_parquet(self._table.store, {}, schema, [deleted]), "deletes"))
            self._deletes += len(deleted)

    def _count_partition(self, partition: Mapping[str, Any]) -> None:
        self._partitions.add(tuple(partition.values()))
        if len(self._partitions) > MAX_PARTITIONS:
            raise Permanent(
                f"partition makes more than {MAX_PARTITIONS:,} partitions; "
                "choose fields with fewer values, or a part of the time, such as :month",
                code="partition",
            )

    def take_files(self) -> StagedRows:
        """Write the buffered rows, and return the files since the last call."""
        self.write_files()
        files = self._files
        deletes = self._deletes
        self._files = []
        self._deletes = 0
        return StagedRows(
            columns=format_columns(self._list_columns(), ()),
            written=sorted(self._written),
            key=self.spell_names(self.key),
            source_key=self.spell_names(self.source_key),
            partition=self._partition,
            files=files,
            deletes=deletes,
            exact_types=self._exact_types,
        )

    def discard_files(self) -> None:
        files = self._files
        self._files = []
        self._tables = []
        self.buffered_bytes = 0
        self._table.store.remove_files(file.name for file in files)


def _list_partition_kinds(unit: str) -> tuple[str, ...]:
    """List the kinds of columns that a table can be partitioned by, with this part of a time or with none."""
    if not unit:
        return _PARTITION_KINDS
    return _TIME_KINDS if unit == "hour" else (*_TIME_KINDS, "date")


def _has_null(value: Any, path: PartPath) -> bool:
    """Check for a null at the end of a path of `Snapshot.required_parts`."""
    match value, path:
        case _, []:
            return value is None
        case dict(), [str(name), *_]:
            return _has_null(value.get(name), path[1:])
        case list() | tuple(), [None | int() as index, *_]:
            return any(_has_null(item, path[1:]) for item in (value if index is None else value[index:]))
    return False


def _cut_time(value: Any, unit: str) -> Any:
    return value[: TIME_UNITS[unit]].replace("T", "-") if unit and value else value


def _refuse_rows(batch: Batch, refused: pa.Array | pa.ChunkedArray, reason: str) -> None:
    if pc.any(refused).as_py():
        rows = zip(batch.records, refused.to_pylist(), strict=True)
        raise RecordsRefused([RecordError(record, reason, code="column") for record, is_refused in rows if is_refused])
