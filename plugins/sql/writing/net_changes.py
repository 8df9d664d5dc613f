"""Reduces the changes of a table to the last one for each key, and writes them.

A change may omit values that stayed as they were. They are taken from an earlier change of the same commit, or else
left as they are in the table. If the key has changed too, the stored row is copied to its new key first.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import operator
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from typing import Any

from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS, PREVIOUS_KEY, UNCHANGED
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Batch, Columns, Permanent, Record, RecordError, Schema
from plugins.sql.database import EVERY_ROW, Column, Row, SqlCondition, build_assignments, join_and
from plugins.sql.writing.constraints import delete_rows
from plugins.sql.writing.writer import ROWS_PER_STATEMENT, ShardWriter, TableWrite, build_soft_delete

MOVED_ROWS = "_collect_moved"
"""A temporary table with the stored rows whose keys change."""
MAX_SINGLE_UPDATES = 10
"""Partial updates that get a statement each. More go through a temporary table, which takes five statements."""
STAGED_VALUES = "_collect_values"
"""A temporary table with the values for one statement."""
_ORIGIN = "_collect_origin "
"""Precedes the name of a key field, for its value before the change."""


class NetChanges:
    """Consecutive changes of one table that have the same `schema`.

    `rows`: key -> its last version. `deleted`: key -> its delete. `gone`: key -> its last version before a delete.
    A table without a key has numbers instead of keys.
    """

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        self.rows: dict[Any, Record] = {}
        self.deleted: dict[Any, Record] = {}
        self.gone: dict[Any, Record] = {}
        self._count = 0

    def add_records(self, records: Sequence[Record]) -> None:
        """Apply changes in their order. Raises KeyError or TypeError, before it adds any, if one has no usable key."""
        rows = self.rows
        deleted = self.deleted
        key = self.schema.key
        keys = list(map(operator.itemgetter(*key), records)) if key else range(self._count, self._count + len(records))
        hash(tuple(keys))  # raises TypeError for a key that is a list or an object
        self._count += len(records)

        for row_key, record in zip(keys, records, strict=True):
            if record.get(CHANGE) == "delete":
                deleted[row_key] = record
                if row_key in rows:
                    self.gone[row_key] = rows.pop(row_key)
                continue
            if UNCHANGED in record:
                self._fill_values(row_key, record)
            if deleted:
                deleted.pop(row_key, None)
                self.gone.pop(row_key, None)
            rows[row_key] = record

    def _fill_values(self, row_key: Any, record: Record) -> None:
        """Take omitted values from the earlier version of the row, if this commit has one."""
        previous = record.get(PREVIOUS_KEY)
        if previous:  # the key has changed, which is reported as a delete of the old key first
            previous_key = operator.itemgetter(*self.schema.key)(previous)
            earlier = self.gone.get(previous_key)
        else:
            earlier = self.rows.get(row_key)
        if earlier is None:
            return

        omitted = record.pop(UNCHANGED)
        record.pop(PREVIOUS_KEY, None)
        record.update({name: earlier[name] for name in omitted if name in earlier})
        if omitted := [name for name in omitted if name not in earlier]:
            record[UNCHANGED] = omitted
            if origin := earlier.get(PREVIOUS_KEY) or previous:
                record[PREVIOUS_KEY] = origin

    def discard_records(self, refused: Collection[int]) -> None:
        """Remove the records with these ids."""
        for part in (self.rows, self.deleted, self.gone):
            for row_key in [row_key for row_key, record in part.items() if id(record) in refused]:
                del part[row_key]


class RowUpdate(TableWrite, frozen=True):
    """Sets some columns of existing rows. If `values` has the keys before the change, the rows are in `MOVED_ROWS`."""


class RowMove(TableWrite, frozen=True):
    """Keeps the rows with the keys in `values` in `MOVED_ROWS`, because the following writes may change them."""


class Truncation(TableWrite, frozen=True):
    """Deletes or marks all rows."""


@dataclasses.dataclass(eq=False)
class ChangeWriter(ShardWriter):
    """Writes the changes of one table, into that table or into its staging table.

    `stores_change_fields`: the table has the columns `_change` and `_changed_at`. `copies`: pairs of the records that
    the prepared writes have and those that the sink has got.
    """

    stores_change_fields: bool = True
    copies: list[tuple[Sequence[Record], Sequence[Record]]] = dataclasses.field(default_factory=list)

    def get_table(self, name: str) -> str:
        return self._destinations[name].table

    def validate_records(self, records: Sequence[Record]) -> int:
        """Also refuse a record with a name that is too long, so that it does not stop the log of all tables."""
        if not isinstance(records, Columns):
            for name in set[str]().union(*records):
                if problem := self.db.editor.explain_long_name(name):
                    reason = f"{problem}; rename it with the transform `fields`"
                    raise RecordError(next(record for record in records if name in record), reason, code="column")
        return super().validate_records(records)

    async def prepare_page(self, name: str, batch: Batch, *, columnar: bool) -> list[TableWrite]:
        """Return the writes for rows that were read from the table. Call it outside of transactions."""
        batch = self._copy_batch(batch.schema, batch.records)
        if not batch.records:
            await self.create_empty_table(name, batch.schema)
        return await self._prepare_rows(name, batch, columnar=columnar)

    async def prepare_fill(self, name: str, schema: Schema, values: Record) -> SqlCondition:
        """Return the statement that gives all rows these values. Call it outside of transactions."""
        stored = self._copy_batch(schema, []).schema
        fitted = await self._fit_batch(name, Batch("", [values], None, None, schema=stored), partial=True)
        columns, [row] = await self._encode_fields(TableWrite(name, [values], fitted.values), list(values))
        assigned = build_assignments(self.db, columns, row)
        table = await self.schemas.quote_only(name)
        return SqlCondition(f"UPDATE {table} SET {assigned.text}", assigned.values)

    async def prepare_changes(self, name: str, changes: NetChanges) -> list[TableWrite]:
        """Return the writes for changes, in their order. Call it outside of transactions."""
        schema = changes.schema
        rows = list(changes.rows.values())
        deleted = list(changes.deleted.values())
        if not self._key and self.on_delete != "delete":  # no row can be marked, so the deletes are kept as rows
            merged = changes.rows | changes.deleted
            return await self._prepare_rows(name, self._copy_batch(schema, [merged[index] for index in sorted(merged)]))

        # Deleted rows that stay in the table first get their last values.
        before = [] if self.on_delete == "delete" else await self._prepare_versions(name, schema, changes.gone.values())
        after = await self._prepare_versions(name, schema, rows)
        deletes = await self._prepare_deletions(name, self._copy_batch(schema, deleted)) if deleted else []
        if not self._key:
            return [*after, *deletes]

        # The rows whose keys change are saved before any other write.
        moves = [write for write in (*before, *after) if _ORIGIN + self._key[0] in write.values]
        origins = {field: [value for write in moves for value in write.values[_ORIGIN + field]] for field in self._key}
        move = [RowMove(name, [], origins, columns=moves[0].columns)] if moves else []
        return [*move, *before, *deletes, *after]  # the database may take the key of a row for that of a deleted one

    async def _prepare_versions(self, name: str, schema: Schema, records: Iterable[Record]) -> list[TableWrite]:
        """Return one insert for the complete records, and one update for each group that omits the same values."""
        groups: dict[tuple[Any, ...], list[Record]] = {(): []}
        complete = groups[()]
        for record in records:
            if UNCHANGED in record:
                groups.setdefault((PREVIOUS_KEY in record, *record[UNCHANGED]), []).append(record)
            else:
                complete.append(record)

        writes = await self._prepare_rows(name, self._copy_batch(schema, groups.pop(())))
        for (moved, *_), group in groups.items():
            batch = self._copy_batch(schema, group)
            values = {**(await self._fit_batch(name, batch, partial=True)).values}
            if moved:
                keys = Batch("", [record[PREVIOUS_KEY] for record in group], None, None, schema=batch.schema)
                self.copies.append((keys.records, group))
                origins = (await self._fit_batch(name, keys, partial=True)).values
                values |= {_ORIGIN + field: origins[field] for field in self._key}
            columns = await self.schemas.describe_columns(self.get_table(name))
            writes.append(RowUpdate(name, batch.records, values, columns=columns))
        return writes

    def _copy_batch(self, schema: Schema, records: Sequence[Record]) -> Batch:
        """Return the records without the fields that the table does not store. Raises RecordError."""
        dropped = (UNCHANGED, PREVIOUS_KEY) if self.stores_change_fields else CHANGE_FIELDS
        copies: Sequence[Record]
        if isinstance(records, Columns):
            copies = Columns(
                records.table.drop_columns([name for name in dropped if name in records.table.column_names])
            )
        else:
            copies = list(map(dict.copy, records))
            for name in dropped:
                for record in copies:
                    record.pop(name, None)

        self.copies.append((copies, records))
        self.validate_records(copies)
        fields = tuple(field for field in schema.fields if field.name not in dropped)
        return Batch("", copies, None, None, schema=Schema(fields, schema.key))

    # ---- in the transaction

    async def _try_write(self, write: TableWrite, *, undo: bool = True) -> Permanent | None:
        if isinstance(write, Truncation):
            await self.remove_rows(self.get_table(write.name), EVERY_ROW)
        elif isinstance(write, RowMove):
            await self._keep_moved_rows(write)
        else:
            return await super()._try_write(write, undo=undo)
        return None

    async def remove_rows(self, table: str, where: SqlCondition) -> None:
        """Delete or mark some rows of a table, as `on_delete` says."""
        db = self.db
        quoted = self.schemas.quote_table(table)
        columns = await self.schemas.describe_columns(table)
        if not columns:
            return
        only = await self.schemas.quote_only(table)
        where = join_and([self.schemas.own_rows, where])
        if self.on_delete == "delete":
            await delete_rows(db, quoted, await self.schemas.find_foreign_keys(table, incoming=True), where)
            await self.state.record_deletions(table, MAX_VERIFIED_ROWS)
        elif self.on_delete == "soft_delete":
            await db.execute(*build_soft_delete(db, only, where.text), *where.values)
        elif CHANGE in columns:
            await db.execute(f"UPDATE {only} SET {CHANGE} = 'delete' WHERE {where.text}", *where.values)

    async def _keep_moved_rows(self, write: RowMove) -> None:
        db = self.db
        table = self.schemas.quote_table(self.get_table(write.name))
        stored = await self.schemas.describe_columns(self.get_table(write.name))
        listed = ", ".join(column.quoted for column in stored.values())  # * would leave out invisible columns
        await self._create_scratch_table(MOVED_ROWS, f"{listed} FROM {table}")
        columns, keys = await self._encode_fields(write, self._key)
        keys = list(dict.fromkeys(keys))
        for chunk in chunk_by_count(keys, ROWS_PER_STATEMENT):
            where = db.writer.match_encoded_keys(columns, chunk)
            rows = f"SELECT {listed} FROM {table} WHERE {where.text}"
            await db.execute(f"INSERT INTO {MOVED_ROWS} ({listed}) {rows}", *where.values)

    async def _create_scratch_table(self, name: str, selected: str) -> None:
        await self.drop_scratch_table(name)
        temporary = "TEMPORARY " if self.db.typed else ""  # SQLite has one writer, and may not open a second database
        key = f" ({self.db.editor.row_key})" if self.db.editor.row_key else ""
        await self.db.execute(f"CREATE {temporary}TABLE {name}{key} AS SELECT {selected} LIMIT 0")

    async def drop_scratch_table(self, name: str) -> None:
        temporary = "" if self.db.transactional_ddl else "TEMPORARY "  # without the word, MySQL would commit
        await self.db.execute(f"DROP {temporary}TABLE IF EXISTS {name}")

    @contextlib.asynccontextmanager
    async def _stage_values(
        self, table: str, columns: Sequence[Column], rows: Iterable[Row]
    ) -> AsyncIterator[list[str]]:
        """Keep encoded rows in `STAGED_VALUES` during the block. Yields the quoted names of the columns there."""
        names = [f"_collect_{index}" for index in range(len(columns))]
        aliased = ", ".join(f"{column.quoted} AS {name}" for column, name in zip(columns, names, strict=True))
        await self._create_scratch_table(STAGED_VALUES, f"{aliased} FROM {table}")
        await self.db.writer.insert_rows(
            None, STAGED_VALUES, dict(zip(names, map(list, zip(*rows, strict=True)), strict=True))
        )
        yield [f"{STAGED_VALUES}.{name}" for name in names]
        await self.drop_scratch_table(STAGED_VALUES)

    async def _apply_insert(self, write: TableWrite) -> None:
        if not isinstance(write, RowUpdate):
            await super()._apply_insert(write)
            return

        db = self.db
        table = self.schemas.quote_table(self.get_table(write.name))
        key_columns, keys = await self._encode_fields(write, self._key)
        if _ORIGIN + self._key[0] in write.values:
            _, origins = await self._encode_fields(write, self._key, _ORIGIN)
            await self._restore_moved_rows(write.name, key_columns, map(operator.add, origins, keys))
        if not self.staged:  # during a load, a page will bring the missing row
            await self._require_rows(table, key_columns, keys)

        fields = [field for field in write.values if field not in self._key and not field.startswith(_ORIGIN)]
        columns, rows = await self._encode_fields(write, fields)
        only = await self.schemas.quote_only(self.get_table(write.name))
        if columns and len(rows) <= MAX_SINGLE_UPDATES:
            await db.writer.update_rows(only, key_columns, keys, columns, rows)
        elif columns:
            async with self._stage_values(table, [*key_columns, *columns], map(operator.add, keys, rows)) as staged:
                assigned = dict(zip((column.quoted for column in columns), staged[len(key_columns) :], strict=True))
                await db.execute(
                    db.writer.build_joined_update(
                        only, STAGED_VALUES, join_on_key(table, key_columns, staged), assigned
                    )
                )

    async def _restore_moved_rows(self, name: str, key: Sequence[Column], moves: Iterable[Row]) -> None:
        """Copy rows from `MOVED_ROWS` to their new keys. Each of the `moves` has the old key, and then the new one."""
        db = self.db
        table = self.schemas.quote_table(self.get_table(name))
        generated = (await self.schemas.read_write_rules(name)).generated
        key_names = [column.name for column in key]
        stored = (await self.schemas.describe_columns(self.get_table(name))).values()
        others = [column.name for column in stored if column.name not in generated and column.name not in key_names]
        names = [*key_names, *others]
        async with self._stage_values(table, [*key, *key], moves) as staged:
            selected = [*staged[len(key) :], *map(db.quote_name, others)]
            aliased = ", ".join(f"{value} AS _collect_moved_{n}" for n, value in enumerate(selected))
            # MariaDB builds an index for a subquery.
            indexed = f"(SELECT DISTINCT {', '.join(staged)} FROM {STAGED_VALUES}) AS {STAGED_VALUES}"
            joined = f"{MOVED_ROWS} JOIN {indexed} ON {join_on_key(MOVED_ROWS, key, staged)}"
            rows = f"SELECT * FROM (SELECT {aliased} FROM {joined}) AS moved WHERE 1 = 1"
            into = db.writer.build_insert_prefix(table, db.quote_columns(names))
            await db.execute(f"{into} {rows} {db.writer.build_upsert_clause(names, key_names)}")

    async def _require_rows(self, table: str, columns: Sequence[Column], keys: Sequence[Sequence[Any]]) -> None:
        for chunk in chunk_by_count(keys, ROWS_PER_STATEMENT):
            where = self.db.writer.match_encoded_keys(columns, chunk)
            [[count]] = await self.db.fetch_rows(f"SELECT count(*) FROM {table} WHERE {where.text}", *where.values)
            if count < len(chunk):
                raise Permanent(f"the change has only some values, and {table} lacks its row", code="refused")

    async def _apply_delete(self, write: TableWrite) -> None:
        if self._key:
            await super()._apply_delete(write)
            return
        table = self.get_table(write.name)
        columns, rows = await self._encode_fields(write, [name for name in write.values if name not in CHANGE_FIELDS])
        for row in rows:
            if not await self.db.writer.delete_one_row(
                self.schemas.quote_table(table), list(zip(columns, row, strict=True))
            ):
                raise Permanent(f"table {write.name} has no row with the values of this deleted one", code="refused")
        await self.state.record_deletions(table, len(rows))

    async def _encode_fields(
        self, write: TableWrite, fields: Sequence[str], prefix: str = ""
    ) -> tuple[list[Column], list[tuple[Any, ...]]]:
        """Return the columns of some fields, and the encoded values of each row."""
        columns = await self._find_columns(self.get_table(write.name), fields)
        encoded = [self._encode_column(column, write.values[prefix + field]) for field, column in columns.items()]
        return list(columns.values()), list(zip(*encoded, strict=True))


def join_on_key(table: str, key: Sequence[Column], staged: Sequence[str]) -> str:
    """Return the condition that the key equals the first of the `staged` columns."""
    return " AND ".join(f"{table}.{column.quoted} = {other}" for column, other in zip(key, staged, strict=False))
