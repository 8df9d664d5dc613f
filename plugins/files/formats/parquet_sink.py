"""Parquet files as a sink.

The columns of the published files are the stored schema, and `SchemaEvolution` fits each batch to them. If they change
during a run, the earlier parts are rewritten before the run is published. `parquet_columns` chooses the types, and
`parquet_schema_files` shows them to the readers of earlier runs' files.

A batch of tasks, and one result of many targets, guess each type from the few rows that arrive first. If a later value
fits no wider type, such a column becomes text.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import IO, TYPE_CHECKING, Annotated, Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.copies import CopyContext, RowSelection, StoredCopy
from collect_node._plugin.data import OutputFiles
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import about
from collect_node._plugin.tables import check_type_names
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Erasure,
    Field,
    Permanent,
    RecordError,
    RecordsRefused,
    Schema,
    SinkContext,
    Type,
)
from plugins.files.formats import parquet_columns
from plugins.files.outputs import remove_work_folders
from plugins.files.stores.store import FileStore, NewFile
from plugins.files.writing.commits import PartFile
from plugins.files.writing.folder import OutputFolder
from plugins.files.writing.log import PublishedRun, PublishLog
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import FileSink, FileSinkOptions
from plugins.shared.tables.spelling import would_lose_spelling

if TYPE_CHECKING:
    import pyarrow as pa


class ParquetSinkOptions(FileSinkOptions, kw_only=True):
    types: Annotated[
        dict[str, str],
        about(
            "The types of columns, such as `text`, `integer`, `decimal(12,2)`, `date`, `timestamp` or `list<text>`. By "
            "default a column has the type that the source declares, or else the type of its values.",
            {"price": "decimal(12,2)", "sold": "date"},
        ),
    ] = {}
    native_types: Annotated[
        bool,
        about(
            "Store UUIDs, times of day, timestamps with nanoseconds and decimals with more than 38 digits in Parquet's "
            "own types. By default they are stored as text, because Spark refuses these types.",
        ),
    ] = False
    format = "parquet"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_type_names(self.types)


class ParquetPart(PartWriter):
    """A part that is a Parquet file."""

    def __init__(self, store: FileStore, visible: str, schema: "pa.Schema", *, is_portable: bool) -> None:
        from plugins.files.formats.parquet_tables import ROW_GROUP_BYTES, TableWriter

        super().__init__(store, visible)
        self.max_buffer_bytes = ROW_GROUP_BYTES
        self.writer = TableWriter(self.write, schema, is_portable=is_portable)

    def flush(self) -> None:
        self.writer.flush()
        self.buffered_bytes = 0

    def finish(self) -> PartFile:
        self.writer.close()
        return super().finish()

    def discard(self) -> None:
        self.writer.discard()
        super().discard()

    def _buffer_records(self, encoded: "pa.Table") -> None:
        self.writer.add(encoded)
        self.buffered_bytes = self.writer.buffered_bytes


class ParquetSink(FileSink[ParquetSinkOptions]):
    """A folder of Parquet files, or a single file."""

    defining_options = FileSink.defining_options | {"types", "native_types"}
    format = "parquet"
    typed = True

    def __init__(self) -> None:
        super().__init__()
        self._is_guessed: Callable[[str], bool] = lambda _: False
        self._widened: dict[str, Type] = {}
        """The earlier types of the columns that have become text."""
        self._folders: dict[str, int] = {}
        """Numbers the partition folders."""
        self._unpartitioned: list[tuple[pa.Table, pa.Array]] = []
        """Rows of many partitions, with the number of each row's folder. Small tables would need much memory."""
        self._unpartitioned_bytes = 0

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        output = super().locate_output(path)
        obstacle = (
            f"Parquet files cannot be joined byte by byte; read them at {path}, or let the sink write one file, with a "
            'path like "out/x.parquet"'
        )
        return OutputFiles(path, output.example, obstacle) if output.folder == path else output

    @staticmethod
    def choose_column(options: ParquetSinkOptions, field: Field) -> Field:
        named = options.types.get(field.name)
        exact = parquet_columns.choose_type(types.parse_type(named) if named else field.type)
        return Field(field.name, exact if options.native_types else parquet_columns.choose_portable_type(exact))

    async def open(self, context: SinkContext) -> Checkpoint:
        checkpoint = await super().open(context)
        if self.context.internal.joins_targets:
            self._is_guessed = self._is_guessed_by_targets
        self._start_schema(replaces=context.replaces)
        return checkpoint

    def start_group(self, first_batches: Sequence[Batch], is_guessed: Callable[[str], bool]) -> None:  # noqa: ARG002 -- a hook
        self._is_guessed = is_guessed
        self._start_schema(replaces=False)

    def list_typed_columns(self, columns: list[str]) -> list[str]:
        return [
            field.name for field in parquet_columns.parse_columns(columns).schema.fields if field.type != types.NULL
        ]

    # ---- the schema

    def _is_guessed_by_targets(self, name: str) -> bool:
        """Check whether this task has chosen the type of a column. In another task's folder, the earlier types stay."""
        is_kept = any(field.name == name and field.type != types.NULL for field in self._kept_fields)
        return self._guest is None or not is_kept

    def _start_schema(self, *, replaces: bool) -> None:
        stored, self._large_integers = parquet_columns.parse_columns(self.columns or self._read_published_columns())
        self._overrides = {name: types.parse_type(text) for name, text in self.options.types.items()}
        self._described: tuple[Schema, frozenset[str]] | None = None
        published = self._read_published_columns()
        self._kept_fields = () if replaces else parquet_columns.parse_columns(published).schema.fields
        """The columns of the published files that stay next to those of this run."""
        self._start_evolution(stored, self._read_replaced_fields() if self.context.internal.infers_times else ())

    def _read_replaced_fields(self) -> Sequence[Field]:
        """Return the columns of the earlier result. `collect copy` has moved a single file out of its work folder."""
        import pyarrow as pa
        import pyarrow.parquet as pq

        from collect_node._data import arrow

        target = remove_work_folders(self.options.path)
        if self._newest_columns or target == self.options.path:
            return parquet_columns.parse_columns(self._newest_columns).schema.fields
        try:
            columns = pq.read_schema(self.context.roots.resolve(target))
        except (OSError, pa.ArrowException):  # it does not exist, or is no Parquet file
            return ()
        return [Field(column.name, arrow.from_arrow_type(column.type)) for column in columns]

    def _start_evolution(self, stored: Schema, replaced: Sequence[Field] = ()) -> None:
        from plugins.files.formats.parquet_tables import check_special_value

        self._evolution = SchemaEvolution(
            self.context,
            stored,
            choose_field=lambda field: parquet_columns.choose_field(field, self._large_integers),
            on_special=check_special_value,
            overrides=self._overrides,
            replaced=replaced,
            is_guessed=self._is_guessed,
            needs_text=lambda column, field, values: would_lose_spelling(values, field, column.type),
        )

    def _update_columns(self) -> None:
        from collect_node._data import arrow

        if self._described is None:  # a column that `types` names exists even if no record has it
            known = self._evolution.schema.index_fields()
            missing = tuple(Field(name, kind) for name, kind in self._overrides.items() if name not in known)
            self._evolution.convert_batch(Batch("", [], None, None, schema=Schema(missing)))
        schema = self._evolution.schema
        if self._described != (schema, self._large_integers):
            self._described = schema, self._large_integers
            earlier = self.columns or self._read_published_columns()
            self.columns = parquet_columns.format_columns(schema.fields, self._large_integers, [earlier])
            self._widened = parquet_columns.find_widened_columns(self.columns)
            self._report_unified_columns([earlier], self.columns)
            self._schema = arrow.to_arrow_schema(schema)

    def _update_schema_files(
        self,
        folder: OutputFolder,
        log: PublishLog,
        run: PublishedRun,
        versions: list[list[str]],
        *,
        has_removed_parts: bool,
    ) -> None:
        has_one_schema = not log.archive and len({part.schema for part in log.list_visible_parts()}) <= 1
        if has_one_schema and not log.schema_files:
            log.widest_columns = ""
            return

        from plugins.files.formats.parquet_schema_files import SchemaFiles  # a copy starts faster without it

        try:
            SchemaFiles(folder, log).update_files(run, versions, has_removed_parts=has_removed_parts)
        except Permanent as error:
            # Tasks that began to append at the same time have each chosen their own types.
            if error.code != "schema-changed":
                raise
            self.context.report(
                as_warning(
                    f"a column has no common type in the files of {self.options.path}; let the reader combine the "
                    "schemas of all files, as DuckDB does with union_by_name = true"
                )
            )

    def _announce_stream(self, batch: Batch) -> None:
        if batch.schema.fields:
            self._build_table(replace(batch, records=[]))

    def _unify_columns(self, columns: Sequence[list[str]]) -> list[str]:
        return parquet_columns.unify_columns(columns, are_guessed=self.context.internal.joins_targets)

    def _report_unified_columns(self, versions: Sequence[list[str]], unified: list[str]) -> None:
        for name in parquet_columns.find_widened_columns(unified):
            # A column that was text in all versions has been reported when it changed.
            if any(parquet_columns.has_other_type(version, name, types.TEXT) for version in versions):
                self.context.report(
                    as_warning(
                        f"column {name} was widened to text, because its values have different types. Its numbers and "
                        "times have a standard spelling, which may differ from that of the source; to keep the "
                        'original, write new files with the type "text" in the sink\'s `types`'
                    )
                )

    # ---- records

    def _build_table(self, batch: Batch) -> "pa.Table":
        """Return the records of a batch with the columns of the files. Raises RecordsRefused or Permanent."""
        from plugins.files.formats.parquet_tables import convert_to_table, find_large_integers
        from plugins.files.formats.parquet_texts import drop_unused_nanoseconds, spell_numbers

        if not self.options.native_types:
            batch = drop_unused_nanoseconds(batch, self._evolution.schema)
        table = convert_to_table(batch, self._evolution, self._overrides)
        self._large_integers = self._large_integers.union(find_large_integers(table))
        self._update_columns()
        if batch.records and not self.columns:
            reason = "it has no fields, and a Parquet file needs a column"
            raise RecordsRefused([RecordError(record, reason, code="column") for record in batch.records])
        return spell_numbers(table, batch, self._has_standard_spelling)

    def _has_standard_spelling(self, name: str) -> bool:
        """Check whether a text column is, or may turn out to be, a guessed column that was widened."""
        return name in self._widened or (name not in self._overrides and self._is_guessed(name))

    def _encode_batch(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        table = self._build_table(batch)
        return {"": ((table, self._choose_folders(batch, table)) if self._partitions else table, table.num_rows)}

    def _choose_folders(self, batch: Batch, table: "pa.Table") -> "pa.Array":
        """Return the number of each row's folder. Raises RecordsRefused."""
        import pyarrow as pa

        from plugins.files.formats.parquet_tables import group_rows

        assert self._partitions is not None
        groups, examples = group_rows(table, self._partitions.fields)
        numbers = []
        reasons = {}
        for group, example in enumerate(examples):
            try:
                numbers.append(self._folders.setdefault(self._partitions.choose_folder(example), len(self._folders)))
            except RecordError as error:
                reasons[group] = error.reason
        if reasons:
            rows = zip(batch.records, groups.to_pylist(), strict=True)
            raise RecordsRefused(
                [RecordError(row, reasons[index], code="partition") for row, index in rows if index in reasons]
            )
        return pa.array(numbers, pa.int32()).take(groups)

    def _add_to_parts(self, encoded: Mapping[str, tuple[Any, int]]) -> None:
        from plugins.files.formats.parquet_tables import ROW_GROUP_BYTES
        from plugins.files.formats.parquet_texts import spell_widened_columns

        if self._partitions is None:
            for folder, (table, count) in encoded.items():
                super()._add_to_parts({folder: (spell_widened_columns(table, self._widened), count)})
            return
        for (table, folders), _ in encoded.values():
            self._unpartitioned.append((table, folders))
            self._unpartitioned_bytes += table.nbytes
        if self._unpartitioned_bytes > ROW_GROUP_BYTES:
            self._drain_buffers()

    def _drain_buffers(self) -> None:
        """Distribute the rows over their partitions."""
        from plugins.files.formats.parquet_tables import split_rows
        from plugins.files.formats.parquet_texts import spell_widened_columns

        mixed = [(spell_widened_columns(table, self._widened), numbers) for table, numbers in self._unpartitioned]
        self._unpartitioned = []
        self._unpartitioned_bytes = 0
        if not mixed:
            return

        folders = list(self._folders)
        for number, table in split_rows(mixed, self._schema):
            super()._add_to_parts({folders[number]: (table, table.num_rows)})

    def _discard_parts(self) -> None:
        self._unpartitioned = []
        self._unpartitioned_bytes = 0
        super()._discard_parts()

    def _ensure_part(self, folder: str) -> PartWriter:
        part = self._parts.get(folder)
        if isinstance(part, ParquetPart) and part.writer.schema != self._schema:
            self._finish_part(folder)
        return super()._ensure_part(folder)

    def _create_part_writer(self, visible: str) -> PartWriter:
        return ParquetPart(self._store, visible, self._schema, is_portable=not self.options.native_types)

    # ---- reading back

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        first = stored.schema.index_fields().get(copy.key[0]) if copy.key else None
        return replace(
            stored,
            seeks=bool(first and first.type.kind in types.INTEGER_RANGES),
            nulled_values=("zero date", "decimal"),
        )

    def _read_schema(self, file: IO[bytes]) -> Schema:
        from collect_node._data import arrow
        from plugins.files.formats.parquet_tables import open_part
        from plugins.files.formats.parquet_texts import restore_schema

        with open_part(file) as part:
            return arrow.from_arrow_schema(restore_schema(part.schema_arrow))

    def _read_file(self, file: IO[bytes], copy: CopyContext, selection: RowSelection) -> Iterator[Batch]:
        from plugins.files.formats.parquet_tables import open_part, read_selected_rows
        from plugins.files.formats.parquet_texts import restore_rows

        with open_part(file) as part:
            for table in read_selected_rows(part, copy.key[0] if copy.key else "", selection):
                yield Batch(copy.stream, Columns(restore_rows(table, self.options.path)), None, None)

    # ---- rewriting parts

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        import pyarrow.compute as pc

        from plugins.files.formats.parquet_tables import match_rows, open_part, read_groups, write_tables
        from plugins.files.formats.parquet_texts import restore_rows

        matched = 0
        with self._store.open_file(name) as stream, open_part(stream) as file, contextlib.ExitStack() as exit_stack:
            if erasure.field not in file.schema_arrow.names:
                return 0
            if remainder is not None:
                writer = exit_stack.enter_context(write_tables(remainder.write, file.schema_arrow))
            for table in read_groups(file, [erasure.field] if remainder is None else None):
                matches = match_rows(erasure, restore_rows(table.select([erasure.field]), name)[0])
                matched += matches.true_count
                if remainder is not None:
                    writer.add(table.filter(pc.invert(matches)))
                    remainder.records += matches.false_count
        return matched

    def _join_parts(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:
        from collect_node._data import arrow
        from plugins.files.formats.parquet_tables import open_part, read_groups, write_tables
        from plugins.files.formats.parquet_texts import restore_rows, spell_widened_columns

        schema = arrow.to_arrow_schema(parquet_columns.parse_columns(columns).schema)
        widened = parquet_columns.find_widened_columns(columns)
        with write_tables(file.write, schema, is_portable=not self.options.native_types) as writer:
            for name in parts:
                with self._store.open_file(name) as stream, open_part(stream) as part:
                    for table in read_groups(part):
                        writer.add(spell_widened_columns(restore_rows(table, name), widened))
