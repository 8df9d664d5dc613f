"""Turns staged files into a table commit: upserts, deletes, wider types and compaction.

A staged file that needs no change becomes a file of the table as it is. Any other file is rewritten while it is read.
Only keys are held in memory, about `MAX_KEYS` of the changes and as many of the table. If the table has columns that
the task does not write, their values for these keys are held too, and are copied into the new rows.
"""

import datetime as dt
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow, types
from collect_node._plugin.changes import CHANGE, CHANGED_AT
from collect_node._plugin.evolution import build_same_column_error
from collect_node._plugin.tables import DELETED_AT, check_added_values, explain_lost_values
from collect_node.grouping import group_by
from collect_node.plugin import Field, Permanent, Schema, Type
from plugins.files.formats.parquet_columns import build_conflict_error, format_columns, parse_columns, unify_columns
from plugins.files.formats.parquet_tables import conform_table
from plugins.files.writing.partitions import split_time_unit
from plugins.lakes.exact_types import merge_exact_types
from plugins.lakes.staging import FIELD_ID, describe_file, encode_keys, number_rows, split_partitions, write_parquet
from plugins.lakes.state import PendingCommit, StagedFile, StagedRows, TableRecord
from plugins.lakes.table import DataFile, LakeTable, Snapshot, TableCommit, format_own_columns, read_parquet

MAX_KEYS = 1_000_000
SMALL_FILE_BYTES = 4 << 20
TARGET_FILE_BYTES = 32 << 20
"""Compaction merges files below the first size up to the second. An update of one row rewrites its whole file."""
Item = TypeVar("Item")


def choose_schema(table: LakeTable[Any], snapshot: Snapshot | None, pending: PendingCommit) -> Schema:
    """Return the columns that a table has after a commit. Raises Permanent if they cannot hold all rows.

    A commit that replaces all rows also replaces the columns of the sink. The user's own columns never change.
    """
    staged = pending.staged

    # A scope (such as a site) replaces only its own rows in a shared table, so the columns stay for the others.
    starts_afresh = bool(pending.replaces and staged.columns and not table.context.scope)
    fixed = snapshot.list_fixed_columns() if snapshot else []
    stored = Schema(tuple(fixed)) if snapshot is None or starts_afresh else snapshot.schema

    # The partitioning can change only when all rows are replaced, and never in a table that the user has created.
    if snapshot and staged.columns and (snapshot.is_user_table() or not starts_afresh):
        _require_partition(table, snapshot, staged.partition)

    wanted = list(parse_columns(staged.columns).schema.fields)
    if pending.on_delete == "soft_delete" and (staged.columns or stored.fields):
        wanted.append(Field(DELETED_AT, Type("timestamp")))
    fixed_names = {field.name for field in fixed}
    versions = [format_columns(stored.fields, ())]
    versions += [format_columns([field], ()) for field in wanted if field.name not in fixed_names]
    fields = _choose_columns(table, snapshot, versions, stored, staged.partition)

    # A table with columns of the user keeps the order of its columns.
    order = [field.name.lower() for field in snapshot.schema.fields] if snapshot and fixed else []
    return Schema(tuple(fields[name] for name in dict.fromkeys([*order, *fields]) if name in fields))


def _choose_columns(
    table: LakeTable[Any],
    snapshot: Snapshot | None,
    versions: Sequence[Sequence[str]],
    stored: Schema,
    partition: Sequence[str],
) -> dict[str, Field]:
    """Unify several lists of columns, as `format_columns` spells them. The keys are the names in lower case."""
    known = stored.index_fields()
    partition_names = {split_time_unit(text)[0] for text in partition}
    fields: dict[str, Field] = {}
    for field in parse_columns(unify_columns(versions)).schema.fields:
        if field.type == types.NULL and field.name in partition_names:
            raise Permanent(f"partition: {field.name} has no value yet; name its type in `types`", code="partition")
        if field.name.lower() in fields:
            raise build_same_column_error(fields[field.name.lower()].name, field.name)
        if column := _choose_column(table, snapshot, field, known.get(field.name)):
            fields[field.name.lower()] = column
    return fields


def _require_partition(table: LakeTable[Any], snapshot: Snapshot, partition: Sequence[str]) -> None:
    if list(snapshot.partition) != list(partition):
        remedy = (
            ("choose a new table",) if snapshot.is_user_table() else (table.context.refresh, " to replace the table")
        )
        raise Permanent(
            f"the table is partitioned by {list(snapshot.partition)}, not by {list(partition)}",
            code="partition",
            remedy=("remove `partition`, or ", *remedy),
        )


def _choose_column(table: LakeTable[Any], snapshot: Snapshot | None, field: Field, old: Field | None) -> Field | None:
    """Return the column for a field; None if it has no type yet. Such a column appears with its first value."""
    if table.context.scope and not _has_plain_names(field):  # it could make the table unreadable for all scopes
        raise Permanent(
            f"the field {field.name!r} has an empty name, or one with a control character; "
            "rename it with the transform `fields`",
            code="column",
        )
    if old and old.type == field.type:
        return old
    is_shared = bool(snapshot and snapshot.other_files)

    # `is_shared`: other scopes (such as sites) have rows here. Their values must fit the new type too.
    if old and is_shared and types.widen_type(old.type, field.type) != field.type:
        noun = table.context.scope.noun
        raise Permanent(
            f"the field {field.name!r} needs the type {field.type}, but other {noun}s store {old.type}; "
            "convert it with the transform `fields`",
            code="schema-changed",
        )
    if table.choose_type(field.type) != field.type:
        raise build_conflict_error(field.name, f"it would need the type {field.type}")
    return None if field.type == types.NULL else Field(field.name, field.type)


def _has_plain_names(field: Field) -> bool:
    return bool(field.name) and min(field.name) >= " " and all(map(_has_plain_names, field.type.children))


def read_rows(table: LakeTable[Any], snapshot: Snapshot, file: DataFile, schema: pa.Schema) -> Iterator[pa.Table]:
    """Yield the rows of a file of the snapshot with exactly these columns."""
    return (conform_table(rows, schema) for rows in table.read_file(snapshot, file, schema.names))


def protect_added_values(table: LakeTable[Any], record: TableRecord, staged: StagedRows, *, is_own: bool) -> None:
    """Apply `check_added_values` to the columns that the task has not written before. `is_own`: as there."""
    new = set(staged.written) - {*record.written, DELETED_AT, CHANGE, CHANGED_AT}

    # Before the task's first write, `record.written` is empty. Overwriting values is then the purpose of an upsert.
    if not (new and record.written):
        return
    if not (is_own or staged.key):  # rows are only appended, so no stored value changes
        return
    if (snapshot := table.load_own()) is None:
        return

    # If the task has written all rows (`is_own`), only a column that the user has added can hold foreign values. In a
    # shared table, the column may also have been added by another scope.
    columns = snapshot.list_fixed_columns() if is_own and not table.context.scope else snapshot.schema.fields
    added = Schema(tuple(field for field in columns if field.name.lower() in new))
    filled = set[str]()
    for file in snapshot.files:
        if len(filled) == len(added.fields):
            break
        for rows in read_rows(table, snapshot, file, arrow.to_arrow_schema(added)):
            filled.update(name for name in rows.column_names if rows[name].null_count < len(rows))
    check_added_values(f"the table {table.options.path}", filled, table.context.report, is_own=is_own)


def _group_items(items: Iterable[Item], measure: Callable[[Item], int], limit: int) -> Iterator[list[Item]]:
    group = list[Item]()
    size = 0
    for item in items:
        group.append(item)
        size += measure(item)
        if size >= limit:
            yield group
            group = []
            size = 0
    if group:
        yield group


class _LastChanges:
    """The keys of some staged files, newest first, each with the number of its file and the time of its change."""

    def __init__(self, tables: Sequence[tuple[int, pa.Table]], key: Sequence[str]) -> None:
        rows = pa.concat_tables([table for _, table in reversed(tables)])
        self._keys = encode_keys(rows, key).combine_chunks()
        self._numbers = pa.concat_arrays([pa.repeat(number, len(table)) for number, table in reversed(tables)])
        self._times = rows[CHANGED_AT] if CHANGED_AT in rows.column_names else pa.nulls(len(rows))

    def find_later(self, keys: pa.ChunkedArray, numbers: pa.Array) -> tuple[pa.ChunkedArray, pa.ChunkedArray]:
        """Return for each key whether a file after its own has it, and the time of that change."""
        later = pc.index_in(keys, self._keys)
        return pc.greater(self._numbers.take(later), numbers).fill_null(False), self._times.take(later)


class TableEdit:
    """A change of a table in the making. It tracks the files that the table will have, until `build_commit`.

    `written`: the names of the files that this edit has created.
    """

    def __init__(self, table: LakeTable[Any], snapshot: Snapshot | None, schema: Schema) -> None:
        self._table = table
        self._snapshot = snapshot
        self._schema = schema
        self._arrow = table.build_file_schema(snapshot, schema)
        self._stored = {file.name: file for file in (snapshot.files if snapshot else ())}
        self._files = dict(self._stored)
        self._partition = snapshot.partition if snapshot else ()
        self._exact_types = snapshot.read_exact_types() if snapshot else {}
        self._widened: list[DataFile] = []
        self.written: list[str] = []

    def build_commit(self, marker: int | None = None, *, is_compaction: bool = False) -> TableCommit:
        added = [file for name, file in self._files.items() if name not in self._stored]
        removed = [file for name, file in self._stored.items() if name not in self._files]
        return TableCommit(
            schema=self._schema,
            partition=self._partition,
            added=added + self._widened,
            removed=removed,
            marker=marker,
            own_columns=format_own_columns(self._snapshot, self._schema, self._exact_types),
            is_compaction=is_compaction,
        )

    def _read_rows(self, file: DataFile, columns: Sequence[str] | None = None) -> Iterator[pa.Table]:
        schema = self._arrow if columns is None else pa.schema(map(self._arrow.field, columns))
        if self._snapshot and file.name in self._stored:
            return read_rows(self._table, self._snapshot, file, schema)
        return (conform_table(rows, schema) for rows in read_parquet(self._table.store, file.name, columns))

    def _read_columns(self, file: DataFile, columns: Sequence[str]) -> pa.Table:
        return pa.concat_tables(
            [pa.Table.from_batches([], self._arrow).select(columns), *self._read_rows(file, columns)]
        )

    def _replace_files(self, files: Sequence[DataFile], rows: Iterable[pa.Table]) -> DataFile:
        partition = files[0].partition
        name = write_parquet(self._table.store, partition, self._arrow, rows)
        self.written.append(name)
        for file in files:
            self._files.pop(file.name, None)
        new, _ = describe_file(self._table.store, name, partition)
        if new.rows:
            self._files[name] = new
        return new

    def apply_commit(self, pending: PendingCommit, written: Collection[str]) -> None:
        """Add the staged files. `written`: the columns in which an upsert overwrites values, as in `TableRecord`."""
        staged = pending.staged
        old = self._snapshot.schema.fields if self._snapshot else ()

        # `removes`: the deletes come from batches that ask to remove rows, so "keep" does not apply to them.
        self._on_delete = "delete" if pending.removes and pending.on_delete == "keep" else pending.on_delete

        kept = self._list_kept_columns(pending, written)
        match_key = staged.key
        if pending.replaces:
            self._files = {}
            if not staged.key and self._list_filled_columns(staged, kept):
                match_key = self._choose_match_key(staged, kept)

            # The exact types of the replaced rows no longer count, unless the rows of other scopes stay in the table.
            if not self._table.context.scope:
                self._exact_types |= staged.exact_types
        self._exact_types = merge_exact_types([self._exact_types, staged.exact_types])
        if staged.columns:
            self._partition = staged.partition

        # Files may lack new columns at the end. After any other change of the columns, all are rewritten.
        if old != self._schema.fields[: len(old)]:
            for file in list(self._files.values()):
                self._replace_files([file], self._read_rows(file))
            self._widen_other_files()

        self._apply_staged_files(pending, match_key, kept)

    def _apply_staged_files(self, pending: PendingCommit, match_key: Sequence[str], kept: Sequence[str]) -> None:
        """Apply the files in order: those before a truncation in groups of about `MAX_KEYS` rows, then that."""
        staged = pending.staged
        files = list(staged.files)
        while files:
            end = next((index for index, file in enumerate(files) if file.kind == "truncation"), len(files))
            described = ((file.kind, self._describe_staged(file)) for file in files[:end])
            for group in _group_items(described, lambda item: item[1].rows, MAX_KEYS):
                earlier = list((self._stored if pending.replaces else self._files).values())
                self._apply_files(self._copy_kept_values(group, match_key, kept, earlier), staged.key)
            if end < len(files):
                self._truncate_table()
            files = files[end + 1 :]

    def report_lost_values(self, pending: PendingCommit, written: Collection[str]) -> None:
        """Raise Doubt if a commit that replaces all rows cannot keep the values in the user's columns."""
        staged = pending.staged
        kept = self._list_kept_columns(pending, [*written, *staged.written])
        filled = self._list_filled_columns(staged, kept)
        if filled and not self._choose_match_key(staged, kept):
            self._table.context.report(explain_lost_values(f"the table {self._table.options.path}", filled))

    def _list_kept_columns(self, pending: PendingCommit, written: Collection[str]) -> list[str]:
        """List the columns that the task does not write. There, a new row keeps the values of the row with its key."""
        old = self._snapshot.schema.fields if self._snapshot else ()
        marks = (DELETED_AT, CHANGE, CHANGED_AT) if pending.on_delete != "delete" else ()
        overwritten = {*written, *marks, *map(str.lower, pending.staged.key)}
        return [field.name for field in old if field.name.lower() not in overwritten and field in self._schema.fields]

    def _list_filled_columns(self, staged: StagedRows, kept: Sequence[str]) -> set[str]:
        """Return those of the columns `kept` that have values, if there are new rows that could take them."""
        filled: set[str] = set()
        if kept and staged.files:
            for file in self._stored.values():
                for rows in self._read_rows(file, kept):
                    filled.update(name for name in kept if rows[name].null_count < len(rows))
        return filled

    def _choose_match_key(self, staged: StagedRows, kept: Sequence[str]) -> Sequence[str]:
        """Return the primary key of the source, if the task writes its columns and it is unique in the table."""
        key = staged.source_key
        if key and set(key) <= set(self._arrow.names) - set(kept):
            keys = encode_keys(pa.concat_tables([self._read_columns(file, key) for file in self._stored.values()]), key)
            if pc.count_distinct(keys).as_py() == len(keys):
                return key
        return ()

    def _widen_other_files(self) -> None:
        """Give the files of the other scopes the new types. They stay out of `_files`, so nothing else touches them."""
        own = self._files
        self._files = {}
        other_files = self._snapshot.other_files if self._snapshot else ()
        for file in other_files:
            self._stored[file.name] = file
            try:
                self._replace_files([file], self._read_rows(file))
            except Permanent as error:  # its text may have a value
                noun = self._table.context.scope.noun
                raise Permanent(
                    f"a column needs a wider type, but the rows of another {noun} cannot be converted; "
                    "convert the field with the transform `fields`",
                    code=error.code,
                ) from None
        self._widened = list(self._files.values())
        self._files = own

    def _describe_staged(self, staged: StagedFile) -> DataFile:
        """Describe a staged file. It is rewritten first if its types or field ids are not those of the table."""
        file, schema = describe_file(self._table.store, staged.name, staged.partition)
        if staged.kind == "rows" and not all(_is_same_field(field, self._arrow.field(field.name)) for field in schema):
            file = self._replace_files([file], self._read_rows(file))
            del self._files[file.name]  # `_apply_files` adds it in its turn
        return file

    def _copy_kept_values(
        self, group: Sequence[tuple[str, DataFile]], key: Sequence[str], kept: Sequence[str], earlier: list[DataFile]
    ) -> Sequence[tuple[str, DataFile]]:
        """Return staged files whose rows have, in the columns `kept`, the values of the earlier rows with their key."""
        if not (key and kept and any(kind == "rows" for kind, _ in group)):
            return group

        keys = pa.concat_tables([self._read_columns(file, key) for kind, file in group if kind == "rows"])
        values = self._read_rows_by_key(earlier, keys, kept)
        if all(values[name].null_count == len(values) for name in kept):
            return group
        _require_unique_keys(self._table, values.select(key))

        positions = pc.index_in(encode_keys(keys, key), encode_keys(values, key).combine_chunks())
        result: list[tuple[str, DataFile]] = []
        for kind, file in group:
            own = positions.slice(0, file.rows if kind == "rows" else 0)
            positions = positions.slice(len(own))
            files = [file] if own.null_count == len(own) else self._set_columns(file, values.select(kept).take(own))
            result += [(kind, new) for new in files]
        return result

    def _read_rows_by_key(self, files: Sequence[DataFile], keys: pa.Table, columns: Sequence[str]) -> pa.Table:
        """Read the key and further columns of the rows that have one of these keys."""
        key = keys.column_names
        wanted = encode_keys(keys, key).combine_chunks()
        tables = [pa.Table.from_batches([], self._arrow).select([*key, *columns])]
        candidates = [file for file in files if _may_contain(file, key[0], keys[key[0]])]
        for group in _group_items(candidates, lambda file: file.rows, MAX_KEYS):
            parts = [self._read_columns(file, key) for file in group]
            matches = pc.is_in(encode_keys(pa.concat_tables(parts), key), wanted)
            for file, part in zip(group, parts, strict=True):
                own = matches.slice(0, len(part))
                matches = matches.slice(len(part))
                if pc.any(own).as_py():
                    for rows in self._read_rows(file, [*key, *columns]):
                        tables.append(rows.filter(own.slice(0, len(rows))))
                        own = own.slice(len(rows))
        return pa.concat_tables(tables).combine_chunks()

    def _set_columns(self, file: DataFile, values: pa.Table) -> list[DataFile]:
        """Write a staged file again with other values. They may move its rows to other partitions."""
        rows = self._read_columns(file, self._arrow.names)
        for name in values.column_names:
            rows = rows.set_column(self._arrow.get_field_index(name), self._arrow.field(name), values[name])
        files = []
        for partition, part in split_partitions(rows, self._partition):
            name = write_parquet(self._table.store, partition, self._arrow, [part])
            self.written.append(name)
            files.append(describe_file(self._table.store, name, partition)[0])
        return files

    def _apply_files(self, group: Sequence[tuple[str, DataFile]], key: Sequence[str]) -> None:
        """Add the files of rows, and remove or mark each row whose key a later file of the group updates or deletes."""
        added = {file.name: number for number, (kind, file) in enumerate(group) if kind == "rows"}
        self._files |= {file.name: file for kind, file in group if kind == "rows"}
        if not key:
            self._remove_equal_rows([file for kind, file in group if kind == "deletes"])
            return

        columns = list(dict.fromkeys([*key, *({CHANGED_AT} & set(self._arrow.names))]))
        tables = {file.name: self._read_columns(file, columns) for _, file in group}
        changes: dict[str, _LastChanges] = {}
        for kind in {kind for kind, _ in group}:
            numbered = [(number, tables[file.name]) for number, (own, file) in enumerate(group) if own == kind]
            changes[kind] = _LastChanges(numbered, key)
        self._supersede_rows(changes, added, tables, key)

    def _supersede_rows(
        self, changes: dict[str, _LastChanges], added: dict[str, int], tables: dict[str, pa.Table], key: Sequence[str]
    ) -> None:
        """Apply the changes of a group of staged files to all files that may have their keys.

        Args:
            changes: "rows" or "deletes" -> the keys in the staged files of that kind.
            added: The name of a staged file of rows -> its number in the group. Older files count as -1.
            tables: The name of a staged file -> its keys.

        """
        firsts = pa.chunked_array([chunk for table in tables.values() for chunk in table[key[0]].chunks])
        candidates = [file for file in self._files.values() if file.name in added or _may_contain(file, key[0], firsts)]
        for files in _group_items(candidates, lambda file: file.rows, MAX_KEYS):
            parts = [
                tables[file.name].select(key) if file.name in added else self._read_columns(file, key) for file in files
            ]
            numbers = [pa.repeat(added.get(file.name, -1), len(part)) for file, part in zip(files, parts, strict=True)]
            keys = encode_keys(pa.concat_tables(parts), key)

            later = {kind: last.find_later(keys, pa.concat_arrays(numbers)) for kind, last in changes.items()}
            nothing = pa.repeat(False, len(keys)), pa.nulls(len(keys))
            fates = pa.table([later.get("rows", nothing)[0], *later.get("deletes", nothing)], ["old", "gone", "at"])

            start = 0
            for file, part in zip(files, parts, strict=True):
                self._change_rows(file, fates.slice(start, len(part)))
                start += len(part)

    def _change_rows(self, file: DataFile, fates: pa.Table) -> None:
        """Rewrite a file without its outdated rows, and with its deleted rows removed or marked.

        `fates` has for each row: whether it has a newer version (old), whether it was deleted (gone), and when (at).
        """
        dropped = pc.or_(fates["old"], fates["gone"]) if self._on_delete == "delete" else fates["old"]

        def change_rows() -> Iterator[pa.Table]:
            start = 0
            for rows in self._read_rows(file):
                fate = fates.slice(start, len(rows))
                marked = rows if self._on_delete == "delete" else self._mark_rows(rows, fate["gone"], fate["at"])
                yield marked.filter(pc.invert(dropped.slice(start, len(rows))))
                start += len(rows)

        if pc.all(dropped).as_py():
            del self._files[file.name]
        elif pc.any(pc.or_(dropped, fates["gone"])).as_py():
            self._replace_files([file], change_rows())

    def _mark_rows(self, rows: pa.Table, deleted: pa.Array, changed_at: pa.Array | None = None) -> pa.Table:
        marks = {CHANGE: "delete", CHANGED_AT: changed_at}
        if self._on_delete == "soft_delete":
            now = dt.datetime.fromtimestamp(self._table.context.clock(), dt.UTC)
            marks[DELETED_AT] = rows[DELETED_AT].fill_null(now)
        for name, mark in marks.items():
            if name in rows.column_names and mark is not None:
                column = pc.coalesce(pc.if_else(deleted, mark, rows[name]), rows[name])
                rows = rows.set_column(rows.column_names.index(name), name, column)
        return rows

    def _truncate_table(self) -> None:
        if self._on_delete == "delete":
            self._files = {}
        for file in list(self._files.values()):
            self._replace_files(
                [file], (self._mark_rows(rows, pa.repeat(True, len(rows))) for rows in self._read_rows(file))
            )

    def _remove_equal_rows(self, deletes: Sequence[DataFile]) -> None:
        """In a table without a key, remove one row for each deleted one."""
        names = self._arrow.names
        tables = (rows for file in deletes for rows in self._read_rows(file))
        wanted = Counter(value for rows in tables for value in encode_keys(rows, names).to_pylist())

        if not wanted:
            return

        def take_row(value: Any) -> bool:
            if is_wanted := wanted[value] > 0:
                wanted[value] -= 1
            return is_wanted

        for file in list(self._files.values()):
            gone = [
                take_row(encoded) for rows in self._read_rows(file) for encoded in encode_keys(rows, names).to_pylist()
            ]
            flags = pa.array(gone, pa.bool_())
            self._change_rows(file, pa.table({"old": flags, "gone": flags}))

        if wanted.total():
            raise Permanent(
                "the table has no row with the values of a deleted one",
                code="sink-behind",
                remedy=("to load it again, ", self._table.context.refresh),
            )

    def compact_files(self, threshold: int) -> None:
        """Merge the small files of each partition that has at least `threshold` of them."""
        small_files = (file for file in self._files.values() if file.size < SMALL_FILE_BYTES)
        partitions = group_by(small_files, lambda file: tuple(map(file.partition.get, self._partition)))
        for small in (files for files in partitions.values() if len(files) >= threshold):
            for files in _group_items(small, lambda file: file.size, TARGET_FILE_BYTES):
                if len(files) > 1:
                    self._replace_files(files, (rows for file in files for rows in self._read_rows(file)))


def _require_unique_keys(table: LakeTable[Any], keys: pa.Table) -> None:
    """Raise Permanent if an upsert would have to choose between the values of two stored rows."""
    encoded = encode_keys(keys, keys.column_names).combine_chunks()
    repeats = pc.not_equal(pc.index_in(encoded, encoded), number_rows(len(encoded)))
    if pc.any(repeats).as_py():
        example = keys.filter(repeats).slice(0, 1)
        shown = ", ".join(f"{name} = {arrow.list_json_values(example[name])[0]!r:.100}" for name in keys.column_names)
        raise Permanent(
            f"{table.options.path}: the table has several rows with {shown}, and an upsert would keep only one; "
            "delete the others, and run the task again",
            code="key",
        )


def _is_same_field(stored: pa.Field, wanted: pa.Field) -> bool:
    return stored.type == wanted.type and list(_list_field_ids(stored)) == list(_list_field_ids(wanted))


def _list_field_ids(field: pa.Field) -> Iterator[bytes | None]:
    yield (field.metadata or {}).get(FIELD_ID)
    for index in range(field.type.num_fields):
        yield from _list_field_ids(field.type.field(index))


def _may_contain(file: DataFile, column: str, values: pa.ChunkedArray) -> bool:
    if column not in file.bounds or not pa.types.is_integer(values.type):
        return True
    low, high, _ = file.bounds[column]
    return bool(pc.any(pc.and_(pc.greater_equal(values, low), pc.less_equal(values, high))).as_py())
