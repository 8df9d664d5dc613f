"""Parquet files as source and sink. Needs the extra `parquet`.

Source. `plugins.files.formats.parquet_values` converts the values. Positions count rows. The row groups say how many
rows
there are, because some writers leave the total in the footer at 0. Page checksums are verified if the file has them.

Sink. The first batch with a field decides the type of its column, unless the option `types` does. The source may say
which texts are times. Lists and objects become JSON text. A record with a value that does not fit is refused. If a
field first appears later, the next part has one more column.
"""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Dropped,
    Erasure,
    Permanent,
    Record,
    RecordError,
    SinkContext,
    ordering,
)
from collect_node.plugin.data import OutputFiles
from collect_node.plugin.exact_json import to_json
from collect_node.plugin.options import about, require_package
from plugins.files.reading.casts import Type
from plugins.files.reading.lines import cuts, targets
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import SAMPLE, Choose, Chunk, FileOptions, FileSource, Reader
from plugins.files.stores.inputs import CORRUPT, failure
from plugins.files.stores.store import NewFile, Store
from plugins.files.writing.commits import PartFile
from plugins.files.writing.parts import Part
from plugins.files.writing.sink import FileSink, FileSinkOptions

if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.parquet as pq

EXTRA = "parquet"
GROUP = 8 << 20
"""Bytes of a row group in memory. Larger groups are read faster and need more memory here and in each reader."""
ROWS = 2000
"""Rows that become records at a time."""
BUFFER = 1 << 20
"""Bytes of each column that are read at a time. Otherwise Arrow reads a whole group, which may be very large."""
MOST_COLUMNS = 5000


class ParquetOptions(FileOptions, kw_only=True):
    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "pyarrow", EXTRA)


class ParquetReader(Reader):
    """Reads the rows of one segment as records."""

    at_once = ROWS

    def __init__(self, segment: Segment, choose: Choose | None) -> None:
        import pyarrow as pa

        super().__init__(segment.unit)
        self.position = segment.start or 0
        try:
            stream = pa.PythonFile(self._life.enter_context(segment.unit.open()), mode="r")
            with self._reporting_damage():
                self._open(stream)
            total = sum(group.num_rows for group in self.groups)
            if self._file.metadata.num_rows > total:
                raise self._damaged(f"its footer counts {self._file.metadata.num_rows} rows, but it has {total}")
            self._end = total if segment.end is None else segment.end
            if choose is not None:
                self.selection = choose(self._sample)
            self._batches = self._from(self.position)
            self._rest: pa.RecordBatch | None = None
        except BaseException:
            self.close()
            raise

    def _open(self, stream: "pa.PythonFile") -> None:
        import pyarrow.parquet as pq

        from plugins.files.formats.parquet_values import check_names

        open_file = functools.partial(
            pq.ParquetFile, stream, buffer_size=BUFFER, pre_buffer=False, page_checksum_verification=True
        )
        self._file = self._life.enter_context(open_file(coerce_int96_timestamp_unit="ms"))
        self.groups = [self._file.metadata.row_group(n) for n in range(self._file.num_row_groups)]
        self._names: list[str] = self._file.schema_arrow.names
        check_names(self._names)
        self._wrapped = open_file(metadata=self._file.metadata, coerce_int96_timestamp_unit="ns")
        pairs = zip(self._file.schema_arrow, self._wrapped.schema_arrow, strict=True)
        self._int96 = [field.name for field, wrapped in pairs if field.type != wrapped.type]
        """The columns that contain INT96 values. They are read a second time, from `_wrapped`."""

    def _read(self, count: int, chunk: Chunk) -> None:
        with self._reporting_damage():
            batch = self._rest or next(self._batches, None)
        if batch is None:
            return
        self._rest = batch.slice(count) if batch.num_rows > count else None
        batch = batch.slice(0, count)
        chunk.scanned += batch.num_rows
        chunk.size += batch.nbytes
        self.position += batch.num_rows
        self._keep(self._convert(batch, chunk), chunk)

    def _from(self, start: int) -> "Iterator[pa.RecordBatch]":
        """The rows from `start` on."""
        first = 0
        for number, group in enumerate(self.groups):
            at, first = first, first + group.num_rows
            if first <= start:
                continue
            for batch in self._read_group(number):
                if rest := batch.slice(max(start - at, 0)):
                    yield rest
                at += batch.num_rows
            if at != first:
                raise self._damaged(f"row group {number} does not have the {group.num_rows} rows that it declares")

    def _read_group(self, number: int) -> "Iterator[pa.RecordBatch]":
        """The rows of a row group. The second reading of the INT96 columns follows the columns of the file."""
        batches = self._file.iter_batches(batch_size=ROWS, row_groups=[number])
        if not self._int96:
            yield from batches
            return
        twins = self._wrapped.iter_batches(batch_size=ROWS, row_groups=[number], columns=self._int96)
        twin = None
        for batch in batches:
            rest = batch
            while rest:  # Arrow cuts a batch of very large values, so the two readings may differ in length
                twin = twin or next(twins)
                joined = rest.slice(0, twin.num_rows)
                for name in self._int96:
                    joined = joined.append_column(name, twin.column(name).slice(0, joined.num_rows))
                yield joined
                rest, twin = rest.slice(joined.num_rows), twin.slice(joined.num_rows)

    def _convert(self, batch: "pa.RecordBatch", chunk: Chunk) -> list[Record]:
        from plugins.files.formats.parquet_values import ColumnConverter

        wrapped = dict(zip(self._int96, batch.columns[len(self._names) :], strict=True))
        columns = []
        for name, column in zip(self._names, batch.columns, strict=False):
            converter = ColumnConverter()
            with self._reporting_damage(f"column {name!r}: "):
                columns.append(converter.convert(column, wrapped.get(name)))
            if converter.not_finite and self._reports:
                reason = "NaN or infinity was stored as null"
                chunk.dropped.append(Dropped(reason, converter.not_finite, name, expected=True))
        return [dict(zip(self._names, row, strict=True)) for row in zip(*columns, strict=True)]

    def _sample(self, field: str) -> list[Any]:
        """The first values of a field. Raises Permanent if there is no such field."""
        from plugins.selection import check_field

        check_field(field, self._names, self._name)
        with self._reporting_damage():
            first = next(self._from(0), None)
        records = [] if first is None else self._convert(first.slice(0, SAMPLE), Chunk())
        return [record[field] for record in records]

    @contextlib.contextmanager
    def _reporting_damage(self, where: str = "") -> Iterator[None]:
        import pyarrow as pa

        try:
            yield
        except (pa.ArrowException, ValueError, OverflowError, OSError, *CORRUPT) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise failure(self._name, error) from error
            raise self._damaged(f"{where}{error}") from None

    def _damaged(self, reason: str) -> Permanent:
        return Permanent(
            f"{self._name}: this is not a valid Parquet file, or pyarrow cannot read it ({reason}); write it again, "
            "or leave it out of path",
            code="source-damaged",
        )


class ParquetSource(FileSource):
    """Rows of Parquet files."""

    Options = ParquetOptions
    suffixes = (".parquet",)
    default_batch_records = ROWS
    counted = True
    typed = True

    def _reader(self, segment: Segment, choose: Choose | None) -> ParquetReader:
        return ParquetReader(segment, choose)

    def _cuts(self, segment: Segment, wanted: int) -> list[int]:
        """Cuts between row groups, because a group is read as a whole."""
        reader = ParquetReader(segment, None)
        reader.close()
        ends = list(itertools.accumulate(group.num_rows for group in reader.groups)) or [0]
        aims = targets(0, ends[-1], wanted)
        return cuts(0, (min(ends, key=lambda end: abs(end - aim)) for aim in aims), ends[-1])


# ---- sink


class ParquetSinkOptions(FileSinkOptions, kw_only=True):
    types: Annotated[
        dict[str, Type],
        about(
            "The types of columns: `text`, `integer`, `number`, `boolean`, `date`, `timestamp` or `json`. By "
            "default those of the first batch of a shard.",
            {"price": "number", "sold": "date"},
        ),
    ] = {}
    format = "parquet"

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "pyarrow", EXTRA)


_NAMED = {
    "text": "string",
    "json": "string",
    "integer": "int64",
    "number": "double",
    "boolean": "bool",
    "date": "date32",
    "timestamp": "timestamp",
}
_HOLDS: dict[str, set[type]] = {
    "string": {str},
    "int64": {int},
    "double": {int, float},
    "bool": {bool},
    "date32": set(),
    "timestamp": set(),
    "timestamp[us]": set(),
}
"""The Python types that Arrow stores in a column without loss."""
_KINDS = {
    "boolean": "bool",
    "integer": "int64",
    "number": "double",
    "date": "date32",
    "datetime": "timestamp[us]",
    "timestamp": "timestamp",
}
"""What sources say in `Batch.fields` -> type."""
_DIGITS = 38


def type_of(values: Sequence[Any], said: str = "") -> str:
    """The type of a column that holds these values. `said`: the type that the source reported."""
    kinds, named = set(map(type, values)) - {type(None)}, _KINDS.get(said)
    if named and (not kinds or (kinds == {str} and not _HOLDS[named] and _times(values, named) is not None)):
        return named
    if Decimal in kinds and kinds <= {int, float, Decimal}:
        scale = max(-int(value.as_tuple().exponent) for value in values if isinstance(value, Decimal))
        return f"decimal {min(max(scale, 9), 18)}"
    if kinds == {int} and not all(-(2**63) <= value < 2**63 for value in values if value is not None):
        return "decimal 0"
    return next((name for name, fits in _HOLDS.items() if kinds and kinds <= fits), "string")


def arrow_type(name: str) -> "pa.DataType":
    import pyarrow as pa

    kind, _, scale = name.partition(" ")
    if kind == "decimal":
        return pa.decimal128(_DIGITS, int(scale))
    return pa.timestamp("us", "UTC") if kind == "timestamp" else pa.type_for_alias(kind)


def _times(values: Sequence[str | None], kind: str) -> "pa.Array | None":
    """The times in these texts. None: Arrow does not understand them all."""
    import pyarrow as pa

    with contextlib.suppress(pa.ArrowInvalid):
        return pa.array(values, pa.string()).cast(arrow_type(kind))
    return None


def _fitted(value: Any, kind: str) -> Any:
    """The value as Arrow stores it in a column of this type. Raises ValueError."""
    if value is None or type(value) in _HOLDS.get(kind, ()):
        return value
    if kind == "string":
        return value if isinstance(value, str) else to_json(value).decode()
    if kind.startswith("decimal"):
        return Decimal(str(value))
    key = ordering.to_sort_key(value)
    if key is None or key[0] != (ordering.NUMBER if _HOLDS[kind] else ordering.INSTANT):
        raise ValueError
    if kind.startswith("timestamp"):
        time = datetime.fromisoformat(str(ordering.from_sort_key(key))[:26].rstrip("Z"))
        return time.replace(tzinfo=UTC) if kind == "timestamp" else time
    if kind == "date32":
        return date.fromisoformat(str(ordering.from_sort_key(key))[:10])
    number = key[1]
    if isinstance(value, Decimal) and value and not number:  # too small for a float
        raise ValueError
    if kind == "int64" and isinstance(number, float) and not number.is_integer():
        raise ValueError
    return int(number) if kind == "int64" else float(number)


class ParquetPart(Part):
    """A Parquet file. Rows are buffered until they fill a large row group."""

    enough = GROUP

    def __init__(self, store: Store, visible: str, schema: "pa.Schema") -> None:
        super().__init__(store, visible)
        self.schema = schema
        self._tables: list[pa.Table] = []
        self._writer: Any = None

    def flush(self) -> None:
        import pyarrow as pa
        import pyarrow.parquet as pq

        tables, self._tables, self.held = self._tables, [], 0
        if tables:
            self._writer = self._writer or pq.ParquetWriter(_Output(self), self.schema, compression="zstd")
            self._writer.write_table(pa.concat_tables(tables))

    def finish(self) -> PartFile:
        self.flush()
        self._writer.close()
        return super().finish()

    def _hold(self, encoded: "pa.Table") -> None:
        self._tables.append(_with_columns(encoded, self.schema))
        self.held += encoded.nbytes


class _Output:
    """The minimal file interface that Arrow needs for writing."""

    closed = False

    def __init__(self, file: NewFile | Part) -> None:
        self._file, self._written = file, 0

    def write(self, data: Any) -> int:
        self._file.write(bytes(data))
        self._written += len(data)
        return len(data)

    def tell(self) -> int:
        return self._written

    def flush(self) -> None: ...
    def close(self) -> None: ...


class ParquetSink(FileSink):
    """A folder of Parquet files, or a single file."""

    Options = ParquetSinkOptions
    format = "parquet"

    def __init__(self) -> None:
        super().__init__()
        self._said: Mapping[str, str] = {}
        """`Batch.fields` of the batch."""
        self._mixed: list[tuple[pa.Table, list[str]]] = []
        """Rows of many partitions, with the folder of each row. Small tables would need much memory."""

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        output = super().locate_output(path)
        obstacle = (
            f"Parquet files cannot be joined byte by byte; read them at {path}, or let the sink write one file, with a "
            'path like "out/x.parquet"'
        )
        return OutputFiles(path, output.example, obstacle) if output.folder == path else output

    async def open(self, context: SinkContext) -> Checkpoint:
        checkpoint = await super().open(context)
        self._set_columns(self.columns)
        return checkpoint

    def _set_columns(self, columns: Sequence[str]) -> None:
        """`columns`: the type and the name of each, with a tab in between."""
        import pyarrow as pa

        self.columns = list(columns)
        self._types: dict[str, str] = {}
        for column in columns:
            kind, _, name = column.partition("\t")
            self._types[name] = kind
        self._schema = pa.schema([(name, arrow_type(kind)) for name, kind in self._types.items()])

    def _encode(self, records: Sequence[Record]) -> "pa.Table":
        import pyarrow as pa

        if new := self._new_columns(records):
            self._set_columns([*self.columns, *new])
        arrays = [self._column(name, kind, records) for name, kind in self._types.items()]
        return pa.Table.from_arrays(arrays, schema=self._schema)

    def _new_columns(self, records: Sequence[Record]) -> list[str]:
        names = dict.fromkeys(itertools.chain.from_iterable(records))
        given = {name: _NAMED[kind] for name, kind in self.options.types.items()}
        if not self.columns:
            names.update(dict.fromkeys(given))
        elif names.keys() <= self._types.keys():
            return []
        if len(names | self._types) > MOST_COLUMNS:
            reason = f"there are more than {MOST_COLUMNS} fields; collect those with changing names as a list"
            raise RecordError(max(records, key=len), reason, code="column")
        return [
            f"{given.get(name) or type_of([record.get(name) for record in records], self._said.get(name, ''))}\t{name}"
            for name in names
            if name not in self._types
        ]

    def _column(self, name: str, kind: str, records: Sequence[Record]) -> "pa.Array":
        import pyarrow as pa

        values = [record.get(name) for record in records]
        target = self._schema.field(name).type
        if set(map(type, values)) - {type(None)} <= _HOLDS.get(kind, set()):
            with contextlib.suppress(OverflowError, pa.ArrowInvalid):
                return pa.array(values, target)
        if not _HOLDS.get(kind, {str}) and (times := _times(values, kind)) is not None:
            return times
        fitted = []
        for record, value in zip(records, values, strict=True):
            try:
                fitted.append(_fitted(value, kind))
                pa.scalar(fitted[-1], target)
            except (ValueError, OverflowError, ArithmeticError, pa.ArrowException):
                shown = str(value)[:100]
                reason = f"{name}: {shown!r} does not fit into a column of type {kind}; set another in the option types"
                raise RecordError(record, reason, code="type") from None
        return pa.array(fitted, target)

    def _encoded(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        self._said, records = batch.fields, batch.records
        if self._partitions is None:
            return super()._encoded(batch)
        folders = [self._partitions.folder(record) for record in records]
        return {"": ((self._encode(records), folders), len(records))}

    def _add(self, encoded: Mapping[str, tuple[Any, int]]) -> None:
        if self._partitions is None:
            super()._add(encoded)
            return
        self._mixed += [mixed for mixed, _ in encoded.values()]
        if sum(table.nbytes for table, _ in self._mixed) > GROUP:
            self._settle()

    def _settle(self) -> None:
        """Distribute the rows over their partitions."""
        import pyarrow as pa

        mixed, self._mixed = self._mixed, []
        if mixed:
            rows: dict[str, list[int]] = {}
            for number, folder in enumerate(itertools.chain.from_iterable(folders for _, folders in mixed)):
                rows.setdefault(folder, []).append(number)
            whole = pa.concat_tables([_with_columns(table, self._schema) for table, _ in mixed]).combine_chunks()
            for folder, numbers in rows.items():
                super()._add({folder: (whole.take(pa.array(numbers)), len(numbers))})

    def _discard(self) -> None:
        self._mixed = []
        super()._discard()

    def _part(self, folder: str) -> Part:
        part = self._parts.get(folder)
        if isinstance(part, ParquetPart) and part.schema is not self._schema:
            self._finish(folder)
        return super()._part(folder)

    def _new_part(self, visible: str) -> Part:
        return ParquetPart(self._store, visible, self._schema)

    def _sift(self, erasure: Erasure, name: str, rest: Part | None) -> int:
        import pyarrow as pa
        import pyarrow.parquet as pq

        found = 0
        with contextlib.ExitStack() as life:
            file = pq.ParquetFile(life.enter_context(pa.PythonFile(self._store.open(name), "r")), pre_buffer=False)
            if erasure.field not in file.schema_arrow.names:
                return 0
            if rest is not None:
                writer = life.enter_context(pq.ParquetWriter(_Output(rest), file.schema_arrow, compression="zstd"))
            for number in range(file.num_row_groups):
                table = file.read_row_group(number, columns=[erasure.field] if rest is None else None)
                kept = [not erasure.matches_value(value) for value in table[erasure.field].to_pylist()]
                found += kept.count(False)
                if rest is not None and any(kept):
                    writer.write_table(table.filter(kept))
                    rest.records += sum(kept)
        return found

    def _join(self, parts: Sequence[str], file: NewFile) -> None:
        """The rows of all parts with the columns of all parts."""
        import pyarrow as pa
        import pyarrow.parquet as pq

        with contextlib.ExitStack() as life:
            opened = [
                life.enter_context(
                    pq.ParquetFile(
                        life.enter_context(pa.PythonFile(self._store.open(name), "r")),
                        buffer_size=BUFFER,
                        pre_buffer=False,
                    )
                )
                for name in parts
            ]
            schema = _joined(opened)
            with pq.ParquetWriter(_Output(file), schema, compression="zstd") as writer:
                for one in opened:
                    for number in range(one.num_row_groups):
                        writer.write_table(_with_columns(one.read_row_group(number), schema))


def _joined(files: "Sequence[pq.ParquetFile]") -> "pa.Schema":
    """The columns of all files."""
    import pyarrow as pa

    found: dict[str, list[tuple[pa.DataType, bool]]] = {}
    for file in files:
        groups = [file.metadata.row_group(number) for number in range(file.num_row_groups)]
        for index, field in enumerate(file.schema_arrow):
            filled = any(group.column(index).statistics.null_count < group.num_rows for group in groups)
            found.setdefault(field.name, []).append((field.type, filled))
    return pa.schema([(name, _common(types)) for name, types in found.items()])


def _common(types: "Sequence[tuple[pa.DataType, bool]]") -> "pa.DataType":
    """A type for all values, or text if no other fits. All-null columns are ignored unless every column is."""
    import pyarrow as pa

    kinds = {kind for kind, filled in types if filled} or {kind for kind, _ in types}
    try:
        schemas = [pa.schema([("", kind)]) for kind in kinds]
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    except pa.ArrowTypeError:
        return pa.string()


def _with_columns(table: "pa.Table", schema: "pa.Schema") -> "pa.Table":
    import pyarrow as pa

    if table.schema is schema:
        return table
    columns = [
        table[field.name].cast(field.type) if field.name in table.column_names else pa.nulls(table.num_rows, field.type)
        for field in schema
    ]
    return pa.Table.from_arrays(columns, schema=schema)
