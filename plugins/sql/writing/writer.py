"""Makes the records of a shard fit the tables, and writes them there.

An upsert that deletes or marks vanished rows also notes which run wrote each key last, in a table of its
own. So the publish of a full run finds the rows that the run did not see, and leaves rows from elsewhere alone. Another
task that overwrites such a row marks its key there, so that the row stays.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import hashlib
import operator
import random
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import to_json
from collect_node._data.types import INTEGER_RANGES, NULL, TEXT, Type
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import CHANGE, CHANGED_AT
from collect_node._plugin.data import EncodedRows, list_batch_fields
from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import Remedy
from collect_node._plugin.tables import (
    DELETED_AT,
    OnDelete,
    build_taken_error,
    report_kept_removals,
    report_unapplied_deletes,
)
from collect_node.grouping import chunk_by_count
from collect_node.plugin import (
    Batch,
    Columns,
    Field,
    Permanent,
    Record,
    RecordError,
    RecordsRefused,
    Retryable,
    Schema,
    SinkContext,
)
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sql.database import (
    Column,
    Database,
    ExtendedLines,
    ForeignKey,
    SqlCondition,
    TableSchema,
    WriteRules,
    build_assignments,
    match_keys,
)
from plugins.sql.writing.constraints import StagingCheck, delete_rows, plan_staging_check
from plugins.sql.writing.fitting import FittedBatch, TableFitter, TablePlan, build_scope_key_error, decode_batch
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import BATCH_COLUMN, ColumnValues, SchemaManager, SinkPart
from plugins.sql.writing.state import SHARD_COLUMN, build_table_row
from plugins.sql.writing.swap import plan_swap
from plugins.sql.writing.triggers import (
    explain_changed_column,
    explain_skipped_rows,
    warn_of_assignments,
    warn_of_skipped_rows,
)

if TYPE_CHECKING:
    import pyarrow as pa

_EXACT_KINDS = frozenset({"boolean", "date", "datetime", "decimal", "text", "timestamp", *INTEGER_RANGES})
"""The types whose stored values a lookup finds again in every database."""
RUN_COLUMN = "_collect_run"
"""The column of the table of keys that names the run."""
OVERWRITTEN = "(overwritten)"
"""Its value for a key that another task has written since."""
MAX_REFUSALS = 1000
"""Refused rows that one transaction searches for. It bounds how long the transaction holds its locks."""
ROWS_PER_STATEMENT = 500
"""Rows that one statement names."""
MIN_PLAIN_INSERT_ROWS = 5000
"""With fewer rows in a commit, an insert saves too little over an upsert to risk a second attempt."""


class PendingRecords(msgspec.Struct):
    """The batches for one table that wait for the commit. Consecutive lists of records with one schema are joined."""

    batches: list[Batch] = []

    def add_batch(self, batch: Batch) -> None:
        last = self.batches[-1] if self.batches else None
        if isinstance(batch.records, Columns | EncodedRows):
            self.batches.append(replace(batch))
        elif last is not None and isinstance(last.records, list) and _is_same_kind(last, batch):
            last.records += batch.records
        else:
            self.batches.append(replace(batch, records=list(batch.records)))


def _is_same_kind(first: Batch, second: Batch) -> bool:
    return first.schema == second.schema and first.removes == second.removes


class TableWrite(msgspec.Struct, frozen=True):
    """The rows for one statement, in one of three forms: `values`, `table` or `encoded_fields`.

    Attributes:
        name: The user's table.
        records: The records that the rows were made from.
        values: The converted values, by field.
        deleted: The records report deleted rows.
        tracks_keys: The keys also go into the key table.
        table: The converted values, as Arrow columns.
        columns: The columns that the values were converted for.
        removes: The rows are deleted even if the sink keeps those that the source deletes.
        encoded_fields: If not empty, the records are `EncodedRows` with these fields.
        expects_new_keys: The rows of an upsert are only inserted, so the database refuses a key that it has.
        kept: Fields that only other runs of a group write. An update leaves their columns alone.

    """

    name: str
    records: Sequence[Record]
    values: ColumnValues
    deleted: bool = False
    tracks_keys: bool = False
    table: "pa.Table | None" = None
    columns: Mapping[str, Column] = {}
    removes: bool = False
    encoded_fields: Sequence[str] = ()
    expects_new_keys: bool = False
    kept: frozenset[str] = frozenset()

    def select_rows(self, indexes: Sequence[int]) -> "TableWrite":
        """Return the same write with some of its rows."""
        values = {field: [column[index] for index in indexes] for field, column in self.values.items()}
        records = self.records if isinstance(self.records, list) else list(self.records)
        return replace(self, records=[records[index] for index in indexes], values=values)


class RefusedWrite(NamedTuple):
    """A write, and the database's reason to refuse it."""

    write: TableWrite
    error: Permanent


class Destination(msgspec.Struct):
    """The table that a run fills for a table of the user: a staging table, or that table itself.

    `references`: the foreign keys that refer to it. `prepared`: a staging table was created, and `check` was set.
    `standalone`: it is a staging table that will take the place of the user's table; see `plugins.sql.writing.swap`.
    """

    table: str
    prepared: bool = False
    standalone: bool = False
    check: StagingCheck | None = None
    references: Sequence[ForeignKey] = ()
    triggers_checked: bool = False
    assigned_fields: Collection[str] = ()
    """The fields whose columns a trigger appears to set."""


@dataclasses.dataclass(eq=False)
class ShardWriter(SinkPart):
    """Writes the records of one shard.

    `staged`: into staging tables. `replaces`: their rows will replace the existing ones. `table_per_stream`: each
    stream has its own table. `starts_over`: the run is of a new generation, so the table gets new types.
    """

    ownership: TableOwnership
    context: SinkContext
    staged: bool
    replaces: bool
    table_per_stream: bool
    on_delete: OnDelete
    starts_over: bool = False

    def __post_init__(self) -> None:
        self._key = self.context.key if self.context.mode == "upsert" else ()
        self._destinations: dict[str, Destination] = {}
        self._fitter = TableFitter(self.db, self.state, self.schemas, self.ownership)
        self._changed_values = Counter[tuple[str, str]]()

    def validate_batch(self, batch: Batch) -> int:
        """Return the approximate size of the records. Raises RecordError if no table can hold one.

        Raises Permanent if a column of the source database has such a fault, because every record would be rejected.
        """
        for field in batch.schema.fields:
            if field.native and not is_column_name(field.name):
                remedy = "rename it in the source, or with `rename` of the transform `fields`"
                raise Permanent(f"{field.name!r} is not a valid column name; {remedy}", code="column")

        if isinstance(batch.records, EncodedRows) and self._has_valid_fields(batch.schema):
            return batch.bytes
        return self.validate_records(decode_batch(batch).records)

    def _has_valid_fields(self, schema: Schema) -> bool:
        fields = schema.index_fields()
        keys = [fields.get(name) for name in self.context.key]
        has_key = all(field and not field.nullable and field.type.kind not in ("list", "json") for field in keys)
        return has_key and all(map(is_column_name, fields))

    def validate_records(self, records: Sequence[Record]) -> int:
        """Do what `validate_batch` does, for a list or `Columns`."""
        if isinstance(records, Columns) and self._has_valid_columns(records.table):
            return int(records.table.nbytes)

        # Check all records at once. Only if that finds something are they checked one by one.
        try:
            text = to_json(list(records))
        except (TypeError, ValueError, OverflowError):
            text = b""
        names = set[str]().union(*records)
        key_types = {type(record.get(field)) for field in self.context.key for record in records}
        is_suspect = key_types & {list, dict, type(None)} or not all(map(is_column_name, names))
        if not text or is_suspect or self.db.writer.may_refuse_values(records, text):
            for record in records:
                self._validate_record(record)

        return len(text) or sum(len(str(record)) for record in records)

    def _has_valid_columns(self, table: "pa.Table") -> bool:
        names = table.column_names
        keyed = all(
            name in names and not table[name].null_count and not table[name].type.num_fields
            for name in self.context.key
        )
        return keyed and all(map(is_column_name, names))

    def _validate_record(self, record: Record) -> None:
        for field in self.context.key:
            if isinstance(record.get(field), list | dict | None):
                reason = f"the key field {field!r} is missing, null, a list or an object"
                raise RecordError(record, reason, code="key")

        for name, value in record.items():
            if not is_column_name(name):
                raise RecordError(record, f"{name!r} is not a valid column name", code="column")
            try:
                to_json(to_json_value(value))
                reason = self.db.writer.explain_refusal(value)
            except (TypeError, ValueError, OverflowError) as error:
                reason = f"cannot be stored: {error}"
            if reason:
                raise RecordError(record, f"the value in {name!r} {reason}", code="value")

    async def open_destination(self, name: str) -> Destination:
        """Return the table that this run fills for a table of the user. Raises Permanent if another task owns it."""
        if name in self._destinations:
            return self._destinations[name]

        context = self.context
        staging = name_staging_table(self.schemas, context.task, context.run, name) if self.staged else ""
        self.schemas.check_column_names(name, ())
        if self._key and not self.schemas.scope:
            await self.ownership.record_existing_rows(name)
        await self._warn_of_missing_rollback(name)
        if not self.schemas.scope and await self.state.find_other_writer(name):
            await self._join_shared_table(name)

        async with self.db.transaction():
            await self._claim_table(name)
            await self.state.upsert_row(build_table_row(context.run, name, staging))
        self._destinations[name] = Destination(staging or name)
        return self._destinations[name]

    async def _warn_of_missing_rollback(self, name: str) -> None:
        """Warn if the table cannot roll a transaction back. A plain upsert does not need that: it can be repeated."""
        if self._key and not self.context.changes:
            return
        if reason := await self.db.catalog.explain_missing_rollback(self.schemas.schema, name):
            risk = "leave a transaction half applied" if self._key else "store rows twice"
            self.schemas.context.report(as_warning(f"a crash can {risk}: {reason}"))

    async def _join_shared_table(self, name: str) -> None:
        """Raise Permanent if another task fills the table, unless this run is an upsert or a plain append."""
        await self._forget_lost_rows(name)
        is_plain_append = self.context.mode == "append" and not (self.context.changes or self.table_per_stream)
        if is_plain_append or self._key:
            return
        if other := await self.state.find_other_writer(name):
            raise build_taken_error(f"table {name!r} of {self.db.label}", other)

    async def _claim_table(self, name: str) -> None:
        """Record that the task writes into a table, and in which way. Needs a transaction."""
        if not self.context.changes:
            if self.schemas.scope:
                await self.ownership.add_claim(name, TableClaim.SCOPED)
            elif self._key and self.on_delete != "keep":
                await self.ownership.add_claim(name, TableClaim.TRACKS)
        await self.ownership.add_claim(name, TableClaim.OPENED)

    async def _forget_lost_rows(self, name: str) -> None:
        """If a shared table was dropped or emptied, forget its other tasks. New rows would hide the loss from them."""
        if self.context.consumed or self.table_per_stream or await self._has_rows(name):
            return
        idle = await self.state.list_idle_writers()
        if await self._has_rows(name):  # one of them has just published
            return

        async with self.db.transaction():
            await self.ownership.remove_claims(name, TableClaim.PUBLISHED, "")
            idle = await self.state.lock_idle_writers(idle)
            for task, _ in idle:
                await self.state.remove_writer(task)
        for task, _ in idle:
            await self.schemas.drop_table(self.schemas.name_sibling(name, _name_internal_table(task, name)))

    async def _has_rows(self, name: str) -> bool:
        return await self.schemas.describe_table(name) is not None and await self.schemas.has_own_rows(name)

    async def create_empty_table(self, name: str, schema: Schema) -> None:
        """Give an empty stream its table, or its new types. If types are missing, the first record must choose them."""
        await self.open_destination(name)
        names = [field.name for field in schema.fields]
        has_types = all(field.type != NULL or self.db.editor.choose_column(field).native for field in schema.fields)
        if has_types and set(self._key) <= set(names) and all(map(is_column_name, names)):
            await self._fit_batch(name, Batch("", [], None, None, schema=schema))

    def plan_shared_table(self, name: str) -> TablePlan:
        """Return the form that an existing table needs for rows that are written without staging."""
        return self._plan_table(name, tuple(self._key), ())

    async def prepare_writes(self, name: str, pending: PendingRecords, *, columnar: bool = True) -> list[TableWrite]:
        """Make the tables fit the records, and return the writes in their order. Call it outside of transactions.

        `columnar`: `Columns` and `EncodedRows` may be written as they are. Raises RecordsRefused for records that do
        not fit.
        """
        destination = await self.open_destination(name)
        before = self._changed_values
        while True:
            self._changed_values = before.copy()
            writes = await self._prepare_batches(name, pending.batches, columnar=columnar)

            # A later batch may have changed the type of a column. Then the earlier ones are converted again.
            now = await self.schemas.describe_columns(destination.table) if writes else {}
            if have_current_types(writes, now):
                return writes

    async def expect_new_keys(self, name: str, writes: list[TableWrite]) -> list[TableWrite]:
        """Turn the upserts into a table into inserts, if that is faster. If they are refused, upsert after all."""
        is_large = sum(len(write.records) for write in writes) >= MIN_PLAIN_INSERT_ROWS
        if is_large and await self.db.writer.prefers_plain_insert(self.schemas.schema, self._destinations[name].table):
            return [replace(write, expects_new_keys=True) for write in writes]
        return writes

    def report_changed_values(self) -> None:
        """Tell the user of the values in the prepared writes that are not stored exactly. Call it after the commit."""
        for (field, reason), count in self._changed_values.items():
            self.schemas.context.count_changed_values(field, reason, count)
        self.forget_changed_values()

    def forget_changed_values(self) -> None:
        self._changed_values = Counter()

    @property
    def has_changed_values(self) -> bool:
        return bool(self._changed_values)

    async def _prepare_batches(self, name: str, batches: Sequence[Batch], *, columnar: bool) -> list[TableWrite]:
        """Return the writes for the batches of one table.

        Whether `EncodedRows` can be written as they are depends only on their schema, so it is decided once for a
        series of them.
        """
        writes = list[TableWrite]()
        passing_schema = None
        for batch in batches:
            if isinstance(batch.records, EncodedRows) and batch.schema == passing_schema:
                writes.append(replace(writes[-1], records=batch.records))
            else:
                prepared = await self._prepare_batch(name, batch, columnar=columnar)
                passing_schema = batch.schema if prepared and prepared[-1].encoded_fields else None
                writes += prepared
        return writes

    async def _prepare_batch(self, name: str, batch: Batch, *, columnar: bool) -> list[TableWrite]:
        if batch.removes:
            return await self._prepare_removals(name, batch)
        if not self.context.reports_deletes:
            return await self._prepare_rows(name, batch, columnar=columnar)

        earlier, deleted, current = _sort_changes(batch.records, self._key)
        writes = list[TableWrite]()
        if self.on_delete != "delete":  # a deleted row stays, so it needs its last values
            writes += await self._prepare_rows(name, replace(batch, records=earlier))

        if deleted:
            may_hit_other_tasks = self.on_delete != "keep" and not (self.staged or self.schemas.scope)
            if may_hit_other_tasks and await self.state.find_other_writer(name):
                report_unapplied_deletes(self.schemas.context, f"table {name!r}")
            else:
                writes += await self._prepare_deletions(name, replace(batch, records=deleted))

        return writes + await self._prepare_rows(name, replace(batch, records=current), columnar=columnar)

    async def _prepare_removals(self, name: str, batch: Batch) -> list[TableWrite]:
        """Return the writes for a batch that `removes` rows. In a shared table the rows stay, which is a gap."""
        if not batch.records or await self.schemas.describe_table(self._destinations[name].table) is None:
            return []
        if not self.staged and await self.ownership.is_table_shared(name):
            is_stored = await self._has_any_key(name, batch)
            report_kept_removals(self.schemas.context, f"table {name!r}", batch, is_stored=is_stored)
            return []
        return await self._prepare_deletions(name, batch)

    async def _has_any_key(self, name: str, batch: Batch) -> bool:
        return await self._has_stored_key(name, (await self._fit_batch(name, batch, partial=True)).values)

    async def _has_stored_key(self, name: str, values: ColumnValues) -> bool:
        select = f"SELECT 1 FROM {self.schemas.quote_table(name)}"
        for where in await self._match_rows(name, values):
            if await self.db.fetch_rows(f"{select} WHERE {where.text} LIMIT 1", *where.values):
                return True
        return False

    async def _match_rows(self, name: str, values: ColumnValues) -> list[SqlCondition]:
        """Return one condition for each statement that selects the stored rows with the keys of these rows."""
        key = await self._find_columns(self._destinations[name].table, self._key)
        rows = list(zip(*(self._encode_column(column, values[field]) for field, column in key.items()), strict=True))
        return [
            self.db.writer.match_encoded_keys(list(key.values()), rows[start : start + ROWS_PER_STATEMENT])
            for start in range(0, len(rows), ROWS_PER_STATEMENT)
        ]

    def _choose_on_delete(self, *, removes: bool) -> OnDelete:
        return "delete" if removes and self.on_delete == "keep" else self.on_delete

    async def _prepare_deletions(self, name: str, batch: Batch) -> list[TableWrite]:
        destination = self._destinations[name]
        if self._choose_on_delete(removes=batch.removes) == "delete":
            if await self.schemas.describe_table(destination.table) is None:
                return []
            if not self.staged:
                destination.references = await self.schemas.find_foreign_keys(name, incoming=True)

        values = (await self._fit_batch(name, batch, partial=True)).values
        columns = await self.schemas.describe_columns(destination.table)
        return [TableWrite(name, batch.records, values, deleted=True, columns=columns, removes=batch.removes)]

    async def write(self, writes: Sequence[TableWrite], *, search: bool) -> list[RefusedWrite]:
        """Write all rows that the database accepts, and return the others. Needs a transaction.

        Without `search`, the first write that is refused is returned as a whole. Then roll the transaction back.

        A search cuts such a write in halves until the bad rows are alone, and stops at `MAX_REFUSALS`. A refused row
        may only have come too early, such as a child before its parent. So the refused rows are tried again for as long
        as one of them succeeds.
        """
        await self._require_unchanged_tables(writes)
        refusals: list[RefusedWrite] = []
        for write in writes:
            if search:
                await self._bisect_write(write, refusals)
            elif error := await self._try_write(write, undo=False):
                return [RefusedWrite(write, error)]

        while 0 < len(refusals) < MAX_REFUSALS:
            before = refusals
            refusals = []
            for refusal in reversed(before):
                await self._bisect_write(refusal.write, refusals)
            if len(refusals) == len(before):
                break
        return refusals

    async def mark_overwritten_keys(self, key_table: str, write: TableWrite) -> None:
        """Tell another task that it has not written these rows last. If its key is unknown, that holds for all."""
        db = self.db
        columns = dict(await self.schemas.describe_columns(key_table))
        if not columns.pop(RUN_COLUMN, None):
            return

        quoted = self.schemas.quote_table(key_table)
        update = f"UPDATE {quoted} SET {db.quote_name(RUN_COLUMN)} = '{OVERWRITTEN}'"
        if columns.keys() != set(map(db.fold_case, self._key)):
            await db.execute(update)
            return
        for where in await self._match_rows(write.name, write.values):
            await db.execute(f"{update} WHERE {where.text}", *where.values)

    async def _require_unchanged_tables(self, writes: Sequence[TableWrite]) -> None:
        """Raise Retryable if the values were converted for other types than the columns have now."""
        for table in {self._destinations[write.name].table for write in writes}:
            await self.db.editor.share_definition(self.schemas.quote_table(table))
            if not await self.schemas.is_table_current(table):
                raise Retryable(f"{self.db.label}: another shard has changed the table {table}", code="conflict")

    async def _prepare_rows(self, name: str, batch: Batch, *, columnar: bool = False) -> list[TableWrite]:
        """Return the writes that insert or update the records of a batch.

        A field that the task has written before and that a record lacks becomes NULL. If its column is NOT NULL and has
        a default, it gets the default; the statement must then leave the column out.
        """
        if not batch.records:
            return []

        table = self._destinations[name].table
        fitted = await self._fit_batch(name, batch, columnar=columnar)
        names = fitted.list_fields(batch.schema)
        tracks_keys = self._should_track_keys(name, names)
        if tracks_keys:
            key_table = name_key_table(self.ownership, name, self._key)
            await self.schemas.ensure_key_table(key_table, name if self.schemas.scope else table, self._key, RUN_COLUMN)

        # The statement sets all columns that the task has ever written, not only those of this batch.
        rules = await self.schemas.read_write_rules(name)
        columns = await self.schemas.describe_columns(table)
        fields = self._match_written_columns(name, columns, names)
        optional = [field for field, column in fields.items() if column.name in rules.not_null & rules.defaulted]
        write = TableWrite(name, batch.records, {}, tracks_keys=tracks_keys, columns=columns)
        await self.ownership.warn_of_utc_defaults(
            name, rules.local_clocks - {column.name for column in fields.values()}
        )

        if columnar and self._looks_up_rows(name, rules):  # that needs lists of values
            return await self._prepare_rows(name, decode_batch(batch))

        # Use the fastest form that can do so: encoded rows, then an Arrow table, then lists of values.
        if fitted.passes_through:
            # Encoded rows cannot be given further columns, and their keys cannot be read for the key table.
            if fields.keys() == set(names) and not tracks_keys:
                return [replace(write, encoded_fields=names)]
            return await self._prepare_rows(name, decode_batch(batch), columnar=True)

        if fitted.table is not None:
            needs_defaults = not set(optional) <= set(names)
            rows = None if needs_defaults else self._complete_table(fitted.table, fields)
            if rows is not None:
                return [replace(write, table=rows)]
            return await self._prepare_rows(name, batch)

        values = {field: fitted.values.get(field, [None] * len(batch.records)) for field in fields}
        parts = []
        for part in await self._arrange_rows(replace(write, values=values)):
            parts += _split_write_by_fields(part, [field for field in optional if None in part.values.get(field, ())])
        omitted = {fields[field].name for part in parts for field in fields.keys() - part.values.keys()}
        await self.ownership.warn_of_utc_defaults(name, rules.local_clocks & omitted)
        return parts

    async def _arrange_rows(self, write: TableWrite) -> list[TableWrite]:
        """Return the rows of a batch as writes in which no key occurs twice."""
        return [_keep_last_record_per_key(write, self._key) if self._key else write]

    def _should_track_keys(self, name: str, fields: Collection[str]) -> bool:
        """Whether only the key table can tell which rows have vanished, because the source does not report deletes."""
        reports_deletes = self.context.changes or (self.context.reports_deletes and CHANGE in fields)
        may_delete = self.on_delete != "keep" or self.ownership.has_claim(name, TableClaim.ALWAYS_TRACKS)
        return bool(self._key) and may_delete and not reports_deletes

    def _match_written_columns(
        self, name: str, columns: Mapping[str, Column], fields: Iterable[str]
    ) -> dict[str, Column]:
        """Return the columns that the task writes, by name. A name is spelled as in `fields` if it occurs there."""
        spellings = {self.db.fold_case(field): field for field in fields}
        written = self.ownership.get_claimed_columns(name, TableClaim.WROTE)
        return {spellings.get(folded, column.name): column for folded, column in columns.items() if folded in written}

    def _complete_table(self, table: "pa.Table", fields: Mapping[str, Column]) -> "pa.Table | None":
        """Return the Arrow columns for these fields, or None if the database does not take them as they are."""
        from collect_node._data.arrow import build_array

        for field in fields.keys() - table.column_names:
            table = table.append_column(field, build_array([None] * len(table), fields[field].value_type))
        table = table.select(list(fields))
        return table if self.db.writer.can_insert_table(list(fields.values()), table) else None

    async def _fit_batch(
        self, name: str, batch: Batch, *, columnar: bool = False, partial: bool = False
    ) -> FittedBatch:
        """Change the destination to hold a batch, and return its converted values."""
        destination = await self.open_destination(name)
        if self.staged:
            known = await self.schemas.describe_table(name)
        else:
            known = await self.schemas.track_table(name)
        if known is None:
            self.schemas.assume_missing(name)

        extra = [Field(DELETED_AT, Type("timestamp"))] if self.on_delete == "soft_delete" else []
        names = await self._claim_fields(name, batch, extra)
        # The publish of a staged replacement compares the rows afterwards instead; see `triggers`.
        is_compared_later = self.replaces and self.staged and not self.schemas.scope
        if known and not is_compared_later:
            await warn_of_skipped_rows(self.schemas, name)
            if any(field.native for field in batch.schema.fields):
                await self._check_triggers(name, names)

        key = self._choose_key(batch, names)
        # A table that scopes share never gets another key, even if one of them starts over.
        keeps_old_key = self.schemas.scope or not self.starts_over
        if self._is_constrained and known is not None and keeps_old_key:
            await self._require_same_key(name, known, key)

        if self.staged and not (destination.prepared or self.schemas.scope):
            await self._prepare_staging(name, known, key)
        plan = self._plan_table(name, key, extra)
        fit = self._fit_shared_table if self.staged and self.schemas.scope else self._fit_table
        fitted = await fit(plan, batch, columnar=columnar, partial=partial)
        if self.staged and not destination.prepared:
            await self._choose_staging_check(name)

        self._changed_values += fitted.changed
        return fitted

    @property
    def _is_constrained(self) -> bool:
        """Whether a new table gets the primary key and the NOT NULL of the source."""
        return self.context.mode != "append" and not self.context.mixes_streams

    async def _claim_fields(self, name: str, batch: Batch, extra: Sequence[Field]) -> set[str]:
        """Record that the task writes these fields, except for generated columns. Returns the names of all fields."""
        given = list_batch_fields(replace(batch, schema=Schema()))
        computed = set(map(self.db.fold_case, (await self.schemas.read_write_rules(name)).generated))
        names = {*given, *(field.name for field in (*batch.schema.fields, *extra) if is_column_name(field.name))}
        written = [field for field in names if self.db.fold_case(field) not in computed]
        appends = not (self._key or self.replaces)
        await self.ownership.claim_fields(name, written, appends=appends, is_mirror=self.context.changes)
        return names

    def _choose_key(self, batch: Batch, fields: set[str]) -> tuple[str, ...]:
        """Choose the primary key: that of the sink, or else that of the source. Empty if one of its fields is missing.

        Raises RecordsRefused for records that lack a value for the key of the source.
        """
        key = tuple(self.context.key or batch.schema.key) if self._is_constrained else tuple(self._key)
        if not set(key) <= fields:
            return ()
        is_source_key = key and not self.context.key
        if is_source_key and not isinstance(batch.records, Columns | EncodedRows):
            _refuse_null_keys(batch.records, key)
        return key

    def _plan_table(self, name: str, key: tuple[str, ...], extra: Sequence[Field]) -> TablePlan:
        destination = self._destinations[name]
        if self.staged:
            extra = [*extra, Field(SHARD_COLUMN, TEXT)]
        defers_key = self.staged and not self._key and (self.db.swaps_tables or not destination.standalone)
        gets_new_types = self.starts_over and destination.standalone
        plugin = self.schemas.context
        shares_with_task_batch = bool(plugin.internal.task_batch) and self.context.mode != "replace"
        has_many_sources = shares_with_task_batch or plugin.internal.joins_targets
        return TablePlan(
            name=name,
            table=destination.table,
            key=key,
            unique=bool(self._key),
            defers_key=defers_key,
            standalone=destination.standalone,
            constrained=self._is_constrained,
            inherits=self.staged and not gets_new_types,
            extra=tuple(extra),
            spares_views=not self.context.changes,
            revises_guesses=has_many_sources and not (self.context.changes or self.schemas.scope),
        )

    async def _check_triggers(self, name: str, fields: Collection[str]) -> None:
        """Warn once if triggers may change the rows of a source that is a database."""
        destination = self._destinations[name]
        if not destination.triggers_checked:
            destination.triggers_checked = True
            destination.assigned_fields = await warn_of_assignments(self.db, self.schemas, name, fields)

    async def _fit_table(self, plan: TablePlan, batch: Batch, *, columnar: bool, partial: bool) -> FittedBatch:
        try:
            return await self._fitter.fit_batch(plan, batch, columnar=columnar, partial=partial)
        except Permanent as error:
            if (self.context.changes or self.schemas.scope) and error.code == "schema-changed":
                raise self._explain_changed_type(plan.name, error) from error
            raise
        finally:
            self.schemas.forget_if_missing(plan.table)

    async def _fit_shared_table(self, plan: TablePlan, batch: Batch, *, columnar: bool, partial: bool) -> FittedBatch:
        """Fit the table that all scopes share, and then let the staging table of this scope follow it."""
        name = plan.name
        staging = plan.table
        extra = tuple(field for field in plan.extra if field.name != SHARD_COLUMN)
        plan = replace(plan, table=name, defers_key=False, inherits=False, extra=extra)
        fitted = await self._fit_table(plan, batch, columnar=columnar, partial=partial)

        table = None if self._destinations[name].prepared else await self.schemas.describe_table(name)
        if table:
            await self._copy_table(name, table)
            if not await self.schemas.is_table_current(name):  # the copy may have wider types
                fitted = await self._fit_table(plan, batch, columnar=columnar, partial=partial)

        written = self.ownership.get_claimed_columns(name, TableClaim.WROTE)
        await self.schemas.follow_table(name, staging, written, self._key)
        return fitted

    def _explain_changed_type(self, name: str, error: Permanent) -> Permanent:
        """Name the table. A history keeps its rows and its types even in a full refresh, so it needs another remedy."""
        remedy: Remedy = error.remedy_parts
        if self.schemas.scope:  # a full refresh does not change the types of a shared table
            remedy = error.remedy and (
                f"Other {self.schemas.scope.noun}s share that column; to change its type, alter the table by hand. "
                "To keep the old type, convert the field with `types` in the transform `fields`"
            )
        elif self.context.mode == "append":
            remedy = "Rename that column in the sink, so that it keeps the old values, and run the task again"
        return Permanent(f"table {name}: {error.message}", code=error.code, remedy=remedy)

    async def _require_same_key(self, name: str, table: TableSchema, key: Sequence[str]) -> None:
        """Raise Permanent if the key has changed, and the table is one that the task has created and does not share."""
        old = table.primary_key
        differs = old and key and set(map(self.db.fold_case, old)) != set(map(self.db.fold_case, key))
        if differs and await self.ownership.is_own_table(name) and not await self.ownership.is_table_shared(name):
            if self.schemas.scope:
                raise build_scope_key_error(name, key, self.schemas.scope.noun)
            raise Permanent(
                f"the primary key is now ({', '.join(key)}), but table {name!r} has the key ({', '.join(old)}).",
                remedy=(
                    "To replace the copy with the new key, ",
                    self.schemas.context.refresh,
                    f". To keep the old key, give the sink key = {msgspec.json.encode(old).decode()}",
                ),
                code="schema-changed",
            )

    async def _prepare_staging(self, name: str, table: TableSchema | None, key: Sequence[str]) -> None:
        """Decide whether the staging table will take the place of the user's table. Otherwise it begins as a copy."""
        destination = self._destinations[name]
        destination.standalone = await plan_swap(
            self.ownership, name, destination.table, key, replaces=self.replaces, starts_over=self.starts_over
        )
        if table is not None and not destination.standalone:
            await self._copy_table(name, table)

    def _find_unwritten_columns(self, table_name: str, table: TableSchema) -> set[str]:
        written = self.ownership.get_claimed_columns(table_name, TableClaim.WROTE)
        return {column for column in table.columns if self.db.fold_case(column) not in written}

    async def _copy_table(self, name: str, table: TableSchema) -> None:
        """Create the staging table as a copy of the user's table.

        The copy has no triggers. It must not refuse the rows that a trigger would complete or correct.
        """
        rules = await self.schemas.read_write_rules(name)
        unwritten = self._find_unwritten_columns(name, table)
        needs_trigger_values = rules.has_triggers and (unwritten & rules.not_null) - rules.defaulted - rules.generated
        if needs_trigger_values:
            return
        corrected = [column for column in set(table.columns) - unwritten if column.lower() in rules.assigned]
        await self.schemas.copy_table_definition(name, self._destinations[name].table, corrected)

    async def _choose_staging_check(self, table: str) -> None:
        """Choose the checks that the staging table cannot make itself."""
        destination = self._destinations[table]
        rules = await self.schemas.read_write_rules(table)
        staging = await self.schemas.describe_table(destination.table)
        if destination.standalone or staging is None or await self.schemas.describe_table(table) is None:
            destination.prepared = True
            return

        # Triggers and defaults give some columns other values than the staged ones, so these cannot be checked.
        final = {column for column in staging.columns if column.lower() not in rules.assigned}
        defaulted = self._find_unwritten_columns(table, staging) & (rules.defaulted - rules.generated)
        destination.check = await plan_staging_check(
            self.schemas,
            table,
            destination.table,
            columns=final - defaulted,
            appends=not (self.replaces or self.schemas.context.options.replace_by),
            is_filled=self._may_receive_rows,
        )
        if destination.check is not None:
            await self.schemas.add_batch_column(destination.table)
            await self.schemas.track_table(destination.table)
        destination.prepared = True

    async def _may_receive_rows(self, quoted_name: str) -> bool:
        """Tell whether the run may bring rows for this table too. They are not there before it is published."""
        if not self.table_per_stream:
            unpublished = await self.state.list_unpublished_tables(self.context.run)
            return quoted_name in map(self.schemas.quote_table, unpublished)
        if quoted_name in map(self.schemas.quote_table, await self.state.list_tables()):
            return True
        return not await self.db.fetch_rows(f"SELECT 1 FROM {quoted_name} LIMIT 1")

    async def _try_write(self, write: TableWrite, *, undo: bool = True) -> Permanent | None:
        """Apply a write, or return the reason why it is refused. Without `undo`, the caller must then roll back."""
        try:
            async with self.db.savepoint() if undo else contextlib.nullcontext():
                if write.deleted:
                    await self._apply_delete(write)
                else:
                    await self._apply_insert(write)
        except Permanent as error:
            if error.code not in ("value", "refused", "outdated"):
                raise
            return error
        return None

    async def _bisect_write(self, write: TableWrite, refusals: list[RefusedWrite]) -> None:
        """Apply a write, in halves if it is refused. Adds the single rows that are refused to `refusals`."""
        if len(refusals) >= MAX_REFUSALS:
            return
        error = await self._try_write(write)
        if error is None:
            return

        count = len(write.records)
        if count == 1:
            refusals.append(RefusedWrite(write, error))
        else:
            await self._bisect_write(write.select_rows(range(count // 2)), refusals)
            await self._bisect_write(write.select_rows(range(count // 2, count)), refusals)

    async def _require_latest_version(self, write: TableWrite) -> None:
        """Raise Permanent if a replayed dead letter would overwrite a row that a later run has stored."""
        db = self.db
        table = self._destinations[write.name].table
        version = self.context.version_field
        columns = await self._find_columns(table, [*self._key, version])
        encoded = [self._encode_column(columns[field], write.values[field]) for field in (*self._key, version)]
        for *key, value in (row for row in zip(*encoded, strict=True) if row[-1] is not None):
            where = match_keys(db, [columns[field] for field in self._key], [key], db.writer.bind_encoded)
            placeholder, bound = db.writer.bind_encoded(columns[version], value)
            condition = f"({where.text}) AND {columns[version].quoted} > {placeholder}"
            statement = f"SELECT 1 FROM {self.schemas.quote_table(table)} WHERE {condition}"
            if await db.fetch_rows(statement, *where.values, bound):
                raise Permanent(f"the table has a newer version of this row, by {version}", code="outdated")

    async def _apply_insert(self, write: TableWrite) -> None:
        destination = self._destinations[write.name]
        # `version_field` is only set while dead letters are replayed.
        if self._key and self.context.version_field in write.values:
            await self._require_latest_version(write)

        batch = random.getrandbits(63)
        constants = dict[str, Any]()
        if self.staged:
            constants[SHARD_COLUMN] = self.context.shard
        if destination.check is not None:
            constants[BATCH_COLUMN] = batch

        rules = await self.schemas.read_write_rules(write.name)
        written = self.ownership.get_claimed_columns(write.name, TableClaim.WROTE)
        written = written - set(map(self.db.fold_case, write.kept))
        reset = [column for column in rules.not_null & rules.defaulted if self.db.fold_case(column) in written]
        names = await self._insert_values(destination.table, write, constants, reset=reset, frozen=rules.frozen)

        if write.values and self._looks_up_rows(write.name, rules):
            await self._report_trigger_effects(write)
        if destination.check is not None:
            await destination.check.verify_batch(
                self.db, batch, await self._find_publishable_columns(write.name, names)
            )

        if write.tracks_keys:
            if write.table is None:
                keys = replace(write, values={field: write.values[field] for field in self._key})
            else:
                keys = replace(write, table=write.table.select(list(self._key)))
            await self._insert_values(
                name_key_table(self.ownership, write.name, self._key),
                replace(keys, expects_new_keys=False),  # the key table is always upserted
                {RUN_COLUMN: self.context.run},
            )

    def _looks_up_rows(self, name: str, rules: WriteRules) -> bool:
        """Whether rows with a key go straight into a table whose trigger may skip or change them."""
        has_suspect_trigger = rules.skips_rows or bool(self._destinations[name].assigned_fields)
        return has_suspect_trigger and bool(self._key) and not self.staged

    async def _report_trigger_effects(self, write: TableWrite) -> None:
        """Report a gap if the table lacks keys or values that were just written."""
        destination = self._destinations[write.name]
        if await self._lacks_values(write, self._key):
            self.schemas.context.report(explain_skipped_rows(write.name))
            return

        suspects = sorted(write.values.keys() & set(destination.assigned_fields) - set(self._key))
        for field, column in (await self._find_columns(destination.table, suspects)).items():
            if column.value_type.kind in _EXACT_KINDS and await self._lacks_values(write, [*self._key, field]):
                self.schemas.context.report(explain_changed_column(write.name, field))

    async def _lacks_values(self, write: TableWrite, fields: Sequence[str]) -> bool:
        """Look the written rows up by some fields, which include the key. Rows with a NULL in them are left out."""
        table = self._destinations[write.name].table
        columns = await self._find_columns(table, fields)
        encoded = [self._encode_column(column, write.values[field]) for field, column in columns.items()]
        rows = [row for row in zip(*encoded, strict=True) if None not in row]

        select = f"SELECT count(*) FROM {self.schemas.quote_table(table)}"
        for start in range(0, len(rows), ROWS_PER_STATEMENT):
            part = rows[start : start + ROWS_PER_STATEMENT]
            where = self.db.writer.match_encoded_keys(list(columns.values()), part)
            [[stored]] = await self.db.fetch_rows(f"{select} WHERE {where.text}", *where.values)
            if int(stored) < len(part):
                return True
        return False

    async def _find_publishable_columns(self, table: str, fields: Sequence[str]) -> list[str]:
        """Choose the staged columns that the user's table can take now. Only the publish adds and widens columns."""
        staged = await self._find_columns(self._destinations[table].table, fields)
        fixed = await self.ownership.find_fixed_columns(table)
        return [
            field
            for field, column in (await self._find_columns(table, fields)).items()
            if self.db.fold_case(field) in fixed or column.native == staged[field].native
        ]

    async def _insert_values(
        self,
        table: str,
        write: TableWrite,
        constants: Mapping[str, Any],
        *,
        reset: Sequence[str] = (),
        frozen: Container[str] = (),
    ) -> list[str]:
        """Insert or update rows, and return the names of the columns that got values. `constants`: equal in all rows.

        An update also sets the columns `reset`, to their defaults if they have no values. It never sets those `frozen`.
        """
        rows = write.table
        count = len(write.records)
        fields = (write.encoded_fields or write.values) if rows is None else rows.column_names
        columns = await self._find_columns(table, [*fields, *constants])
        names = [column.name for column in columns.values()]
        defaults = await self._find_columns(table, reset)
        updated = [name for name in dict.fromkeys([*names, *defaults]) if name not in frozen]

        schema = self.schemas.schema
        upserts = self._key and not write.expects_new_keys
        on_conflict = self.db.writer.build_changing_upsert_clause(schema, table, updated, self._key) if upserts else ""

        if write.encoded_fields:
            assert isinstance(write.records, EncodedRows)
            lines = ExtendedLines(write.records.rows, [value for field, value in constants.items() if field in columns])
            await self.db.writer.insert_lines(schema, table, names, lines, on_conflict)
            return names

        if rows is None:
            values = {**write.values, **{field: [value] * count for field, value in constants.items()}}
            encoded = {column.name: self._encode_column(column, values[field]) for field, column in columns.items()}
            await self.db.writer.insert_rows(self.schemas.schema, table, encoded, on_conflict)
            return names

        import pyarrow as pa

        for field, value in constants.items():
            rows = rows.append_column(field, pa.repeat(value, count))
        await self.db.writer.insert_table(
            self.schemas.schema, table, list(columns.values()), rows.select(list(columns)), on_conflict
        )
        return names

    async def _apply_delete(self, write: TableWrite) -> None:
        """Delete or mark rows. With `on_delete = "keep"`, set only the fields that the report of the deletion has."""
        db = self.db
        destination = self._destinations[write.name]
        quoted_name = self.schemas.quote_table(destination.table)
        only = await self.schemas.quote_only(destination.table)
        on_delete = self._choose_on_delete(removes=write.removes)

        # Rows that get the same values in the change fields share their statements.
        change_fields = [field for field in (CHANGE, CHANGED_AT) if field in write.values and on_delete == "keep"]
        columns = await self._find_columns(destination.table, [*self._key, *change_fields])
        encoded = {field: self._encode_column(column, write.values[field]) for field, column in columns.items()}
        groups: dict[tuple[Any, ...], list[list[Any]]] = {}
        for row in (dict(zip(encoded, values, strict=True)) for values in zip(*encoded.values(), strict=True)):
            changes = tuple((field, row[field]) for field in change_fields if row.get(field) is not None)
            groups.setdefault(changes, []).append([row[field] for field in self._key])

        for changes, keys in groups.items():
            for chunk in chunk_by_count(keys, ROWS_PER_STATEMENT):
                where = db.writer.match_encoded_keys([columns[field] for field in self._key], chunk)
                if on_delete == "delete":
                    await delete_rows(db, quoted_name, destination.references, where)
                    await self.state.record_deletions(destination.table, len(chunk))
                elif on_delete == "soft_delete":
                    await db.execute(*build_soft_delete(db, only, where.text), *where.values)
                else:
                    assigned = build_assignments(
                        db, [columns[field] for field, _ in changes], [value for _, value in changes]
                    )
                    await db.execute(
                        f"UPDATE {only} SET {assigned.text} WHERE {where.text}", *assigned.values, *where.values
                    )

    async def _find_columns(self, table: str, fields: Iterable[str]) -> dict[str, Column]:
        columns = await self.schemas.describe_columns(table)
        return {field: column for field in fields if (column := columns.get(self.db.fold_case(field)))}

    def _encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        """Raise Permanent (code "value") for values that the driver would fail on, or the database would round."""
        try:
            return self.db.writer.encode_column(column, values)
        except (TypeError, ValueError, OverflowError) as error:
            raise Permanent(
                f"the column {column.name!r} is {column.declaration or 'untyped'}: {error}", code="value"
            ) from None


def have_current_types(writes: Iterable[TableWrite], columns: Mapping[str, Column]) -> bool:
    """Check that the values of the writes were converted for the types that these columns have."""
    return all(column.native == columns[field].native for write in writes for field, column in write.columns.items())


def name_key_table(ownership: TableOwnership, table: str, key: Sequence[str] = ()) -> str:
    """Return the name of the table that records which run wrote each key last. Scopes with the same `key` share it."""
    name = _name_internal_table(ownership.owner, table, *(key if ownership.schemas.scope else ()))
    return ownership.schemas.name_sibling(table, name)


async def list_other_key_tables(ownership: TableOwnership, table: str) -> list[str]:
    """Return what `name_key_table` does for the other tasks. These tables may be missing."""
    tasks = await ownership.list_deleting_tasks(table)
    return [ownership.schemas.name_sibling(table, _name_internal_table(task, table)) for task in tasks]


def name_staging_table(schemas: SchemaManager, task: str, run: str, table: str) -> str:
    return schemas.name_sibling(table, _name_internal_table(task, run, table))


def _name_internal_table(*parts: str) -> str:
    return INTERNAL_PREFIX + hashlib.blake2b("\0".join(parts).encode(), digest_size=8).hexdigest()


def build_soft_delete(db: Database, quoted_name: str, where: str) -> tuple[str, Any]:
    """Build the UPDATE that marks rows as deleted, and its first parameter."""
    column = Column(name=DELETED_AT, quoted=db.quote_name(DELETED_AT), kind="timestamp", type="timestamptz")
    placeholder, now = db.reader.bind_value(column, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    return f"UPDATE {quoted_name} SET {column.quoted} = {placeholder} WHERE {column.quoted} IS NULL AND ({where})", now


def is_column_name(name: str) -> bool:
    return bool(name) and name.isprintable() and not name.lower().startswith(INTERNAL_PREFIX)


def _sort_changes(records: Sequence[Record], key: Sequence[str]) -> tuple[list[Record], list[Record], Sequence[Record]]:
    """Divide records into the last values of rows that were deleted afterwards, those deletions, and current rows.

    The current rows are written last, because the database may take the key of one for the key of a deleted row.
    """
    if isinstance(records, Columns) and CHANGE not in records.table.column_names:
        return [], [], records
    if not key or "delete" not in map(operator.methodcaller("get", CHANGE), records):
        return [], [], records

    rows: dict[Any, Record] = {}
    deleted: dict[Any, Record] = {}
    for record in records:
        row_key = tuple(record[field] for field in key)
        deleted.pop(row_key, None)
        if record.get(CHANGE) == "delete":
            deleted[row_key] = record
        else:
            rows[row_key] = record

    earlier = [rows.pop(row_key) for row_key in deleted if row_key in rows]
    return earlier, list(deleted.values()), list(rows.values())


def _split_write_by_fields(write: TableWrite, optional: Sequence[str]) -> list[TableWrite]:
    """Divide a write so that each part leaves out the optional fields that its records lack."""
    if not optional:
        return [write]

    groups: dict[tuple[str, ...], list[int]] = {}
    for index, record in enumerate(write.records):
        groups.setdefault(tuple(field for field in optional if field not in record), []).append(index)

    parts = []
    for missing, indexes in groups.items():
        values = {field: column for field, column in write.values.items() if field not in missing}
        parts.append(replace(write, values=values).select_rows(indexes))
    return parts


def _refuse_null_keys(records: Sequence[Record], key: Sequence[str]) -> None:
    """Raise RecordsRefused for records without the primary key of their source. SQLite would invent an integer."""
    if lacking := [record for record in records if None in map(record.get, key)]:
        reason = f"a field of the primary key ({', '.join(key)}) is missing or null"
        raise RecordsRefused([RecordError(record, reason, code="key") for record in lacking])


def _keep_last_record_per_key(write: TableWrite, key: Sequence[str]) -> TableWrite:
    row_keys = list_row_keys(write, key)
    with contextlib.suppress(TypeError, ArithmeticError):
        if all(map(operator.lt, row_keys, row_keys[1:])):  # as most sources give them
            return write
    return write.select_rows(find_last_rows(row_keys, range(len(row_keys))))


def list_row_keys(write: TableWrite, key: Sequence[str]) -> Sequence[Any]:
    if len(key) == 1:
        return write.values[key[0]]
    return list(zip(*(write.values[field] for field in key), strict=True))


def find_last_rows(row_keys: Sequence[Any], indexes: Iterable[int]) -> list[int]:
    """Return the last index of each key. They are sorted by key, so two shards lock rows in the same order."""
    last = {row_keys[index]: index for index in indexes}
    try:
        return [last[row_key] for row_key in sorted(last)]
    except (TypeError, ArithmeticError):  # values of different types, or NaN
        return [last[row_key] for row_key in sorted(last, key=repr)]
