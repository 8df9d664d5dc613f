"""Makes the records of a shard fit the tables, and writes them there.

An upsert that deletes or marks vanished rows also notes which run wrote each key last, in a table of its
own. So the publish of a full run finds the rows that the run did not see, and leaves rows from elsewhere alone.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import hashlib
import operator
import random
from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Permanent, Record, RecordError, SinkContext
from plugins.sql.columns import BATCH_COLUMN, ColumnValues, SinkPart, index_columns, to_columns
from plugins.sql.constraints import StagingCheck, delete_rows, plan_staging_check
from plugins.sql.database import Column, Database, ForeignKey, TableSchema, match_keys
from plugins.sql.ownership import TableClaim, TableOwnership
from plugins.sql.state import SHARD_COLUMN, TABLES
from plugins.sql.values import CHANGE, CHANGED_AT

OnDelete = Literal["keep", "delete", "soft_delete"]
RUN_COLUMN, DELETED_AT = "_collect_run", "_deleted_at"
"""Column names: the run, in the table of keys; the time of deletion, in the user's table."""
MAX_REFUSALS = 1000
"""Refused rows that one transaction searches for. It bounds how long the transaction holds its locks."""
ROWS_PER_STATEMENT = 500
"""Rows that one statement names."""


class PendingRecords(msgspec.Struct):
    """Records for one table that wait for the commit. `fields`: their types, as far as the source names them."""

    records: list[Record] = []
    fields: dict[str, str] = {}


class TableWrite(msgspec.Struct, frozen=True):
    """Rows for one statement. `values`: the `records` by field. `deleted`: they report deleted rows.

    `tracks_keys`: the keys also go into the key table.
    """

    name: str
    records: Sequence[Record]
    values: ColumnValues
    deleted: bool = False
    tracks_keys: bool = False

    def select_rows(self, indexes: Sequence[int]) -> "TableWrite":
        """Return the same write with some of its rows."""
        values = {field: [column[index] for index in indexes] for field, column in self.values.items()}
        return replace(self, records=[self.records[index] for index in indexes], values=values)


class RefusedWrite(NamedTuple):
    """A write, and the database's reason to refuse it."""

    write: TableWrite
    error: Permanent


class Destination(msgspec.Struct):
    """The table that a run fills for a table of the user: a staging table, or that table itself.

    `references`: the foreign keys that refer to it. `prepared`: a staging table was created, and `check` was set.
    """

    table: str
    prepared: bool = False
    check: StagingCheck | None = None
    references: Sequence[ForeignKey] = ()


@dataclasses.dataclass(eq=False)
class ShardWriter(SinkPart):
    """Writes the records of one shard.

    `staged`: into staging tables. `replaces`: their rows will replace the existing ones. `table_per_stream`: each
    stream has its own table.
    """

    ownership: TableOwnership
    context: SinkContext
    staged: bool
    replaces: bool
    table_per_stream: bool
    on_delete: OnDelete

    def __post_init__(self) -> None:
        self._key = self.context.key if self.context.mode == "upsert" else ()
        self._destinations: dict[str, Destination] = {}

    def bypass_staging(self) -> "ShardWriter":
        """Return a writer that fills the user's tables itself. It knows the destinations that are open."""
        writer = dataclasses.replace(self, staged=False)
        writer._destinations = {name: Destination(name) for name in self._destinations}  # noqa: SLF001 -- our copy
        return writer

    def validate_records(self, records: Sequence[Record]) -> int:
        """Return the size of the records as JSON. Raises RecordError if no table can hold one."""
        try:
            text = msgspec.json.encode(records)
        except (TypeError, ValueError, OverflowError):
            text = b""
        names = set[str]().union(*records)
        keys = {type(record.get(field)) for field in self.context.key for record in records}
        suspect = keys & {list, dict, type(None)} or not all(map(_is_column_name, names))
        if not text or suspect or self.db.may_refuse_values(records, text):
            for record in records:
                self._validate_record(record)
        return len(text)

    def _validate_record(self, record: Record) -> None:
        for field in self.context.key:
            if isinstance(record.get(field), list | dict | None):
                reason = f"the key field {field!r} is missing, null, a list or an object"
                raise RecordError(record, reason, code="key")
        for name, value in record.items():
            if not _is_column_name(name):
                raise RecordError(record, f"{name!r} is not a valid column name", code="column")
            try:
                reason = self.db.explain_refusal(value, msgspec.json.encode(value))
            except (TypeError, ValueError, OverflowError) as error:
                reason = f"cannot be stored: {error}"
            if reason:
                raise RecordError(record, f"the value in {name!r} {reason}", code="value")

    async def open_destination(self, name: str) -> Destination:
        """Return the table that this run fills for a table of the user. Raises Permanent if another task owns it."""
        if name not in self._destinations:
            task, run = self.context.task, self.context.run
            staging = _name_internal_table(task, run, name) if self.staged else ""
            self.schemas.check_column_names(name, ())
            if self._key:
                await self.ownership.record_existing_rows(name)
            async with self.db.transaction():
                if not self._key:
                    await self.state.claim_table(name)
                await self.ownership.add_claim(name, TableClaim.OPENED)
                row = {"run": run, "name": name, "staging": staging}
                await self.state.upsert_row(TABLES, row, "run", "name")
            self._destinations[name] = Destination(staging or name)
        return self._destinations[name]

    async def create_empty_table(self, table: str, fields: Mapping[str, str]) -> None:
        """Give an empty stream its table. Without the types of the fields, the first record must choose them."""
        await self.open_destination(table)
        known = {*self._key} <= {*fields} and (all(fields.values()) or not self.db.typed)
        if known and all(map(_is_column_name, fields)) and await self.schemas.describe_table(table) is None:
            await self._evolve_schema(table, {field: [] for field in fields}, fields)

    async def prepare_writes(self, name: str, pending: PendingRecords) -> list[TableWrite]:
        """Make the tables fit the records, and return the writes in their order. Call it outside of transactions."""
        destination = await self.open_destination(name)
        earlier, deleted, current = _sort_changes(pending.records, self._key)
        if self.on_delete == "delete":
            earlier = []
        writes = await self._prepare_rows(name, earlier, pending.fields)
        if deleted:
            values = to_columns(deleted)
            if self.on_delete == "keep":  # the row shows that it was deleted
                await self._evolve_schema(name, values, pending.fields)
            elif self.on_delete == "soft_delete":
                await self._evolve_schema(name, {field: values[field] for field in self._key}, pending.fields)
            elif not self.staged:
                destination.references = await self.schemas.find_foreign_keys(name, incoming=True)
            writes.append(TableWrite(name, deleted, values, deleted=True))
        return writes + await self._prepare_rows(name, current, pending.fields)

    async def write(self, writes: Sequence[TableWrite], *, search: bool) -> list[RefusedWrite]:
        """Write all rows that the database accepts, and return the others. Needs a transaction.

        Without `search`, the first write that is refused is returned as a whole. Then roll the transaction back.

        A search cuts such a write in halves until the bad rows are alone, and stops at `MAX_REFUSALS`. A refused row
        may only have come too early, such as a child before its parent. So the refused rows are tried again for as long
        as one of them succeeds.
        """
        refusals: list[RefusedWrite] = []
        for write in writes:
            if search:
                await self._bisect_write(write, refusals)
            elif error := await self._try_write(write, undo=False):
                return [RefusedWrite(write, error)]
        while 0 < len(refusals) < MAX_REFUSALS:
            before, refusals = refusals, []
            for refusal in reversed(before):
                await self._bisect_write(refusal.write, refusals)
            if len(refusals) == len(before):
                break
        return refusals

    async def widen_columns(self, refusals: Sequence[RefusedWrite]) -> bool:
        """Widen the sink's own columns for values that were refused. Returns whether another attempt may succeed."""
        changed = False
        for name, destination in self._destinations.items():
            refused = [write.records[0] for write, error in refusals if write.name == name and error.code == "value"]
            if refused:
                fixed = await self.ownership.find_fixed_columns(name)
                changed |= await self.schemas.widen_columns(destination.table, to_columns(refused), fixed)
        return changed

    async def _prepare_rows(self, name: str, records: Sequence[Record], hints: Mapping[str, str]) -> list[TableWrite]:
        """Return the writes that insert or update these records.

        A field that the task has written before and that a record lacks becomes NULL. If its column is NOT NULL and has
        a default, it gets the default; the statement must then leave the column out.
        """
        if not records:
            return []
        write = TableWrite(name, records, to_columns(records))
        if self._key:
            write = _keep_last_record_per_key(write, self._key)
        table = await self._evolve_schema(name, write.values, hints)
        if tracks_keys := bool(self._key) and self.on_delete != "keep" and CHANGE not in write.values:
            await self.schemas.ensure_key_table(
                name_key_table(self.context.task, name), self._destinations[name].table, self._key, RUN_COLUMN
            )
        rules, columns = await self.schemas.read_write_rules(name), index_columns(self.db, table)
        given = {self.db.fold_case(field): field for field in write.values}
        written = self.ownership.get_claimed_columns(name, TableClaim.WROTE)
        fields = {given.get(field, column.name): column for field, column in columns.items() if field in written}
        values = {field: write.values.get(field, [None] * len(write.records)) for field in fields}
        write = TableWrite(name, write.records, values, tracks_keys=tracks_keys)
        optional = [field for field, column in fields.items() if column.name in rules.not_null & rules.defaulted]
        return _split_write_by_fields(write, [field for field in optional if None in values[field]])

    async def _evolve_schema(self, name: str, values: ColumnValues, hints: Mapping[str, str]) -> TableSchema:
        """Change the destination to hold the values, and return it."""
        destination, known = await self.open_destination(name), await self.schemas.describe_table(name)
        computed = {*map(self.db.fold_case, (await self.schemas.read_write_rules(name)).generated)}
        values = {field: column for field, column in values.items() if self.db.fold_case(field) not in computed}
        hints = {**hints, DELETED_AT: "timestamp", SHARD_COLUMN: "text"}
        if self.on_delete == "soft_delete":
            values = {**values, DELETED_AT: []}
        await self.ownership.claim_fields(name, values)
        if self.staged:
            values = {**values, SHARD_COLUMN: []}
        copied = known if self.staged and not destination.prepared else None
        if self.staged and known is not None:
            hints |= {field: column.kind for field, column in known.columns.items()}
        if copied is not None:
            await self._copy_table(name, copied)
        fixed = await self.ownership.find_fixed_columns(name)
        table = await self.schemas.ensure_table(destination.table, values, hints, self._key, fixed=fixed)
        if copied is not None:
            await self._choose_staging_check(name, table)
        return table

    def _find_unwritten_columns(self, table_name: str, table: TableSchema) -> set[str]:
        written = self.ownership.get_claimed_columns(table_name, TableClaim.WROTE)
        return {column for column in table.columns if self.db.fold_case(column) not in written}

    async def _copy_table(self, name: str, table: TableSchema) -> None:
        """Create the staging table as a copy of the user's table.

        The copy has no triggers. It must not refuse the rows that a trigger would complete or correct.
        """
        rules, unwritten = await self.schemas.read_write_rules(name), self._find_unwritten_columns(name, table)
        if not (rules.has_triggers and (unwritten & rules.not_null) - rules.defaulted - rules.generated):
            corrected = [column for column in {*table.columns} - unwritten if column.lower() in rules.assigned]
            await self.schemas.copy_table_definition(name, self._destinations[name].table, corrected)

    async def _choose_staging_check(self, table: str, staging: TableSchema) -> None:
        """Choose the checks that the staging table cannot make itself."""
        destination, rules = self._destinations[table], await self.schemas.read_write_rules(table)
        final = {column for column in staging.columns if column.lower() not in rules.assigned}
        destination.check = await plan_staging_check(
            self.schemas,
            table,
            destination.table,
            columns=final - (self._find_unwritten_columns(table, staging) & rules.defaulted - rules.generated),
            appends=not self.replaces,
            is_filled=self._may_receive_rows,
        )
        if destination.check is not None:
            await self.schemas.add_batch_column(destination.table)
        destination.prepared = True

    async def _may_receive_rows(self, quoted_name: str) -> bool:
        """Tell whether the run may bring rows for this table too. They are not there before it is published."""
        if not self.table_per_stream:
            return False
        if quoted_name in map(self.schemas.quote_table, await self.state.list_tables()):
            return True
        return not await self.db.fetch_rows(f"SELECT 1 FROM {quoted_name} LIMIT 1")

    async def _try_write(self, write: TableWrite, *, undo: bool = True) -> Permanent | None:
        """Apply a write, or return the reason why it is refused. Without `undo`, the caller must then roll back."""
        try:
            async with self.db.savepoint() if undo else contextlib.nullcontext():
                await (self._apply_delete(write) if write.deleted else self._apply_insert(write))
        except Permanent as error:
            if error.code not in ("value", "refused"):
                raise
            return error
        return None

    async def _bisect_write(self, write: TableWrite, refusals: list[RefusedWrite]) -> None:
        if len(refusals) >= MAX_REFUSALS or (error := await self._try_write(write)) is None:
            return
        if (count := len(write.records)) == 1:
            refusals.append(RefusedWrite(write, error))
        else:
            await self._bisect_write(write.select_rows(range(count // 2)), refusals)
            await self._bisect_write(write.select_rows(range(count // 2, count)), refusals)

    async def _apply_insert(self, write: TableWrite) -> None:
        destination, count = self._destinations[write.name], len(write.records)
        values, batch = dict(write.values), random.getrandbits(63)
        if self.staged:
            values[SHARD_COLUMN] = [self.context.shard] * count
        if destination.check is not None:
            values[BATCH_COLUMN] = [batch] * count
        rules = await self.schemas.read_write_rules(write.name)
        written = self.ownership.get_claimed_columns(write.name, TableClaim.WROTE)
        reset = [column for column in rules.not_null & rules.defaulted if self.db.fold_case(column) in written]
        names = await self._insert_values(destination.table, values, reset=reset, frozen=rules.frozen)
        if destination.check is not None:
            await destination.check.verify_batch(
                self.db, batch, await self._find_publishable_columns(write.name, names)
            )
        if write.tracks_keys:
            keys = {field: values[field] for field in self._key} | {RUN_COLUMN: [self.context.run] * count}
            await self._insert_values(name_key_table(self.context.task, write.name), keys)

    async def _find_publishable_columns(self, table: str, fields: Sequence[str]) -> list[str]:
        """Choose the staged columns that the user's table can take now. Only the publish adds and widens columns."""
        staged = await self._find_columns(self._destinations[table].table, fields)
        fixed = await self.ownership.find_fixed_columns(table)
        return [
            field
            for field, column in (await self._find_columns(table, fields)).items()
            if self.db.fold_case(field) in fixed or column.kind == staged[field].kind
        ]

    async def _insert_values(
        self, table: str, values: ColumnValues, *, reset: Sequence[str] = (), frozen: Container[str] = ()
    ) -> list[str]:
        """Insert or update rows, and return the names of the columns that got values.

        An update also sets the columns `reset`, to their defaults if they have no values. It never sets those `frozen`.
        """
        columns = await self._find_columns(table, values)
        encoded = {column.name: self._encode_column(column, values[field]) for field, column in columns.items()}
        defaults = await self._find_columns(table, reset)
        updated = [name for name in dict.fromkeys([*encoded, *defaults]) if name not in frozen]
        on_conflict = self.db.build_upsert_clause(updated, self._key) if self._key else ""
        await self.db.insert_rows(self.schemas.schema, table, encoded, on_conflict)
        return [*encoded]

    async def _apply_delete(self, write: TableWrite) -> None:
        """Delete or mark rows. With `on_delete = "keep"`, set only the fields that the report of the deletion has."""
        db, destination = self.db, self._destinations[write.name]
        quoted_name = self.schemas.quote_table(destination.table)
        columns = await self._find_columns(destination.table, write.values)
        if not {*self._key} <= {*columns}:
            return  # the table does not exist yet
        groups: dict[tuple[Any, ...], list[list[Any]]] = {}
        for record in write.records:
            change_fields = [field for field in (CHANGE, CHANGED_AT) if field in columns and self.on_delete == "keep"]
            changes = tuple((field, record[field]) for field in change_fields if record.get(field) is not None)
            groups.setdefault(changes, []).append([record[field] for field in self._key])
        for changes, keys in groups.items():
            for start in range(0, len(keys), ROWS_PER_STATEMENT):
                chunk = keys[start : start + ROWS_PER_STATEMENT]
                where = match_keys(db, [columns[field] for field in self._key], chunk)
                if self.on_delete == "delete":
                    await delete_rows(db, quoted_name, destination.references, where)
                    await self.state.record_deletions(destination.table, len(chunk))
                elif self.on_delete == "soft_delete":
                    await db.execute(*build_soft_delete(db, quoted_name, where.text), *where.values)
                else:
                    bound = {columns[field].quoted: db.bind_value(columns[field], value) for field, value in changes}
                    listed = ", ".join(f"{column} = {placeholder}" for column, (placeholder, _) in bound.items())
                    values = [value for _, value in bound.values()]
                    await db.execute(f"UPDATE {quoted_name} SET {listed} WHERE {where.text}", *values, *where.values)

    async def _find_columns(self, table: str, fields: Iterable[str]) -> dict[str, Column]:
        columns = await self.schemas.describe_columns(table)
        return {field: column for field in fields if (column := columns.get(self.db.fold_case(field)))}

    def _encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        """Raise Permanent (code "value") for values that the driver would fail on, or the database would round."""
        try:
            if column.kind == "integer" and not {float, Decimal}.isdisjoint(map(type, values)):
                values = [*map(_to_integer, values)]
            return self.db.encode_column(column, values)
        except (TypeError, ValueError, OverflowError) as error:
            raise Permanent(f"the column {column.name!r} holds {column.kind} values: {error}", code="value") from None


def name_key_table(task: str, table: str) -> str:
    """Return the name of the table that records which run wrote each key last."""
    return _name_internal_table(task, table)


def _name_internal_table(*parts: str) -> str:
    return "_collect_" + hashlib.blake2b("\0".join(parts).encode(), digest_size=8).hexdigest()


def build_soft_delete(db: Database, quoted_name: str, where: str) -> tuple[str, Any]:
    """Build the UPDATE that marks rows as deleted, and its first parameter."""
    column = Column(name=DELETED_AT, quoted=db.quote_name(DELETED_AT), kind="timestamp", type="timestamptz")
    placeholder, now = db.bind_value(column, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    return f"UPDATE {quoted_name} SET {column.quoted} = {placeholder} WHERE {column.quoted} IS NULL AND ({where})", now


def _is_column_name(name: str) -> bool:
    return bool(name) and name.isprintable() and not name.lower().startswith("_collect_")


def _to_integer(value: Any) -> Any:
    if not isinstance(value, float | Decimal):
        return value
    if value != int(value):
        raise ValueError(f"{value} has a fraction")
    return int(value)


def _sort_changes(records: list[Record], key: Sequence[str]) -> tuple[list[Record], list[Record], list[Record]]:
    """Divide records into the last values of rows that were deleted afterwards, those deletions, and current rows.

    The current rows are written last, because the database may take the key of one for the key of a deleted row.
    """
    if not key or "delete" not in map(operator.methodcaller("get", CHANGE), records):
        return [], [], records
    rows: dict[Any, Record] = {}
    deleted: dict[Any, Record] = {}
    for record in records:
        identity = tuple(record[field] for field in key)
        deleted.pop(identity, None)
        (deleted if record.get(CHANGE) == "delete" else rows)[identity] = record
    earlier = [rows.pop(identity) for identity in deleted if identity in rows]
    return earlier, [*deleted.values()], [*rows.values()]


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


def _keep_last_record_per_key(write: TableWrite, key: Sequence[str]) -> TableWrite:
    """Keep the last record of each key. They are sorted, so two shards lock rows in the same order."""
    first = write.values[key[0]]
    with contextlib.suppress(TypeError):
        if all(map(operator.lt, first, first[1:])):  # as most sources give them
            return write
    identities = zip(*(write.values[field] for field in key), strict=True)
    last = {identity: index for index, identity in enumerate(identities)}
    try:
        return write.select_rows([last[identity] for identity in sorted(last)])
    except TypeError:  # values of different types
        return write.select_rows([last[identity] for identity in sorted(last, key=repr)])
