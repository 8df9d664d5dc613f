"""Converts batches, commits them with their position, and publishes runs. All of it runs in the connection's thread.

`append` and `replace` stage their rows, and one transaction publishes them. An upsert and the changes of a database
become visible with each commit. An upsert that must replace the stored rows waits for the end of its run too.
"""

import contextlib
import functools
from collections.abc import Container, Generator, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

import sqlalchemy as sa
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS, ChangeStep
from collect_node._plugin.copies import BATCH_BYTES, BATCH_RECORDS, CopyContext, Repair, RowSelection, digest_rows
from collect_node._plugin.data import MAX_VERIFIED_ROWS, SinkContent
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, count_duplicate_keys, iter_json_texts
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.journal import RunEntry, TableChange
from collect_node._plugin.tables import (
    STREAM_PLACEHOLDER,
    build_foreign_rows_error,
    check_added_values,
    explain_lost_values,
    report_kept_removals,
    report_unapplied_deletes,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    Permanent,
    PluginContext,
    Position,
    Record,
    RecordError,
    RecordsRefused,
    RunSummary,
    Schema,
    SinkContext,
    SinkHistory,
    Type,
    parse_type,
)
from plugins.shared.tables.scopes import build_lost_rows_error, get_scope_type
from plugins.sqlalchemy import columns
from plugins.sqlalchemy.reading import split_records
from plugins.sqlalchemy.state import Chunk, CommitFirst, DestinationState, DestinationStore, Task
from plugins.sqlalchemy.tables import DestinationTable, build_chunk, is_refusal, merge_columns


class _Write(NamedTuple):
    """A batch that waits for the next commit. `fields`: the columns that its table needs."""

    table: str
    step: ChangeStep
    fields: Sequence[Field] = ()
    key: Sequence[str] = ()
    chunk: Chunk = Chunk([], [])
    records: Sequence[Record] = ()

    def drop_rows(self, dropped: Container[int]) -> "_Write":
        kept = [index for index in range(len(self.records)) if index not in dropped]
        deleted = set(self.chunk.deleted)
        rows = [self.chunk.rows[index] for index in kept]
        records = [self.records[index] for index in kept]
        chunk = Chunk(self.chunk.fields, rows, [new for new, old in enumerate(kept) if old in deleted])
        return self._replace(chunk=chunk, records=records)


class Writer:
    """The work of one sink."""

    def __init__(self, db: sa.Connection, context: PluginContext) -> None:
        self._context = context
        self._options = context.options
        self._system = columns.get_system(db.dialect)
        self._store = DestinationStore(db, self._options.schema, self._options.table, context.scope.value)
        self._evolutions: dict[tuple[str, str], tuple[SchemaEvolution, set[str]]] = {}
        self._writes: list[_Write] = []
        self._names = DestinationNames()
        self._failed_table = ""
        self._checked_fields: dict[str, set[str]] = {}
        """Table -> the fields that have passed `_protect_added_values`, in lower case."""

    def open_table(self, state: DestinationState | None = None, name: str = "") -> DestinationTable:
        state = state or self._store.read_state()
        return DestinationTable(self._store, self._context, state, name or self._options.table)

    def name_table(self, stream: str) -> str:
        return str(self._options.table.replace(STREAM_PLACEHOLDER, stream))

    # ---- a shard

    def open_shard(self, shard: SinkContext) -> Checkpoint:
        """Shut out older runs. Raises Permanent if a newer one has opened the table."""
        self._shard = shard
        self._is_mirror = shard.changes and shard.mode == "upsert"
        self._writes = []
        self._evolutions = {}
        task = self._store.read_state().get_task(shard.task)
        opened = task.opened
        self._run = task.open_run(shard, self._options.on_delete)
        if task.opened != opened:
            self._store.change_state(lambda state: state.get_task(shard.task).open_run(shard, self._options.on_delete))
        return task.get_checkpoint(shard.run, shard.shard)

    def list_kept_columns(self, stream: str) -> tuple[Field, ...]:
        """List the columns of a table; none if the run will replace its rows."""
        return () if self._run.is_staged else self.open_table(name=self.name_table(stream)).schema.fields

    def add_batch(self, batch: Batch) -> None:
        """Keep an action or the converted rows of a batch for the next commit."""
        step = self._get_step(batch)
        name = self.name_table(batch.stream)
        if batch.change is not None and batch.stream:
            self._names.add_table(name, batch.stream)

        if step.action:
            self._writes.append(_Write(name, step))  # "begin", "swap" or "truncate" of a mirror
            for load in {step.load, ""}:
                self._evolutions.pop((name, load), None)
        elif batch.removes and self._is_shared(name):
            # Rows of a shared table stay.
            report_kept_removals(self._context, f"table {name!r}", batch, is_stored=self._may_have_keys(batch))
        elif batch.records or batch.schema.fields:
            self._writes.append(self.convert_batch(batch))

    def _get_step(self, batch: Batch) -> ChangeStep:
        return batch.change if self._is_mirror and batch.change is not None else ChangeStep()

    def _may_have_keys(self, batch: Batch) -> bool:
        write = self.convert_batch(batch)
        names = [field.name.lower() for field in write.chunk.fields]
        keys = [[row[names.index(name.lower())] for name in write.key] for row in write.chunk.rows]
        conditions = self.open_table(name=write.table).select_keys(write.key, keys)
        counts = (self._store.db.scalar(sa.select(sa.func.count()).where(where)) for where in conditions)
        return not conditions or any(counts)

    def _is_shared(self, name: str) -> bool:
        if self._context.scope or self._run.is_staged:
            return False
        return self.open_table(name=name).is_foreign(self._shard.task)

    def convert_batch(self, batch: Batch) -> _Write:
        """Convert a batch for its table. Raises RecordsRefused for the records that do not fit."""
        step = self._get_step(batch)
        name = self.name_table(batch.stream)
        key = self._choose_key(batch)
        evolution, foreign = self._get_evolution(name, step.load, key)

        values = self._convert_values(name, batch, evolution, upserts=bool(key))
        self._check_names(name, list(values))
        if reasons := self._find_refusals(evolution, foreign, values, key, len(batch.records)):
            raise RecordsRefused(
                [RecordError(batch.records[index], reasons[index], code="type") for index in sorted(reasons)]
            )

        chunk = self._build_chunk(batch, evolution, values)
        names = {field.name.lower() for field in merge_columns((), evolution.schema.fields)}
        has_key = {field.lower() for field in key} <= names
        return _Write(name, step, evolution.schema.fields if has_key else (), key, chunk, batch.records)

    def _choose_key(self, batch: Batch) -> Sequence[str]:
        """Return the key by which rows are upserted: that of the source for a mirror, or else that of the sink."""
        if not self._is_mirror:
            return self._shard.key if self._shard.mode == "upsert" else ()
        if not batch.schema.key:
            raise Permanent(f"table {batch.stream!r} has no primary key; add one, or skip the table", code="options")
        return batch.schema.key

    def _convert_values(
        self, name: str, batch: Batch, evolution: SchemaEvolution, *, upserts: bool
    ) -> Mapping[str, list[Any]]:
        """Return the values that the table stores, by field. Raises RecordsRefused with records of the `batch`."""
        own = _strip_change_fields(batch) if self._is_mirror else batch
        self._protect_added_values(name, own, upserts=upserts)
        if self._context.scope:  # the declarations of one scope must not bind the others
            fields = tuple(replace(field, nullable=True, native=None) for field in own.schema.fields)
            own = replace(own, schema=replace(own.schema, fields=fields))

        try:
            return evolution.convert_batch(own)
        except RecordsRefused as refused:  # the node recognises a record by its identity
            given = {id(record): original for record, original in zip(own.records, batch.records, strict=True)}
            errors = [RecordError(given[id(error.record)], error.reason, code=error.code) for error in refused.errors]
            raise RecordsRefused(errors) from None

    def _build_chunk(self, batch: Batch, evolution: SchemaEvolution, values: Mapping[str, list[Any]]) -> Chunk:
        """Build the chunk for the converted values of a batch, without the fields that have no type yet."""
        typed = {name: column for name in values if (column := evolution.get_column(name)).type != types.NULL}
        if batch.records and not typed:
            reason = "it has no value from which a column could be made"
            raise RecordsRefused([RecordError(record, reason, code="type") for record in batch.records])
        if batch.records:
            evolution.report_columns()

        for field, column in typed.items():
            if columns.drops_duplicate_keys(column):
                count = count_duplicate_keys(iter_json_texts(values[field]))
                if count:
                    self._context.count_changed_values(field, DUPLICATE_KEY, count)

        chunk = build_chunk(list(typed.values()), [values[name] for name in typed])
        if batch.removes:
            chunk.deleted = list(range(len(batch.records)))
        elif self._is_mirror:
            chunk.deleted = [number for number, row in enumerate(batch.records) if row.get(CHANGE) == "delete"]
        return chunk

    def _protect_added_values(self, name: str, batch: Batch, *, upserts: bool) -> None:
        """Apply `check_added_values` to the fields that are new for a table.

        It is not part of the commit: its DDL would wait for ever if the same transaction had read the table.
        """
        checked = self._checked_fields.setdefault(name, set())
        new = set(map(str.lower, {field.name for field in batch.schema.fields}.union(*batch.records))) - checked
        task = self._shard.task
        upserts = upserts and bool(batch.records)  # without rows, the fields stay new

        if new and self.open_table(name=name).list_endangered_columns(task, new, upserts=upserts):
            table = self.open_table(name=name)  # another shard may have been first
            filled = table.list_endangered_columns(task, new, upserts=upserts)
            check_added_values(
                f"table {name!r}",
                filled,
                self._context.report,
                is_own=table.is_owned_by(task),
                defaulted=table.list_defaulted_columns(),
            )
        if batch.records:
            checked |= new

    def _get_evolution(self, name: str, load: str, key: Sequence[str]) -> tuple[SchemaEvolution, set[str]]:
        """Return the evolution of a table or of its load, and the names of the columns that the user has made."""
        if (name, load) not in self._evolutions:
            self._evolutions[name, load] = self._create_evolution(name, load, key)
        return self._evolutions[name, load]

    def _create_evolution(self, name: str, load: str, key: Sequence[str]) -> tuple[SchemaEvolution, set[str]]:
        state = self._store.read_state()
        task = state.get_task(self._shard.task)
        table = self.open_table(state, name)
        run = task.runs.get(self._shard.run, self._run)
        will_replace_rows = load or (run.is_staged and self._shard.replaces and not run.upserts)
        if will_replace_rows:
            self._require_ownership(table, self._shard.task)

        # It begins with the stored columns, unless the table will be made anew, and with those that are staged.
        # The rows of other scopes, or from elsewhere, stay in the table, and so do their types.
        keeps_types = self._context.scope or table.is_foreign(self._shard.task)
        starts_over = table.own.is_made and bool(load or self._run.starts_over) and not keeps_types
        load_id, loaded = task.loads.get(name, ("", TableChange[int](table=name)))
        staged = loaded.columns if load and load_id == load else run.columns.get(name, [])
        foreign = set() if starts_over else table.foreign

        overrides = {field: parse_type(word) for field, word in self._options.types.items()}
        if self._context.scope:
            overrides[self._context.scope.column] = get_scope_type(self._context.scope)
        evolution = SchemaEvolution(
            self._context,
            Schema(tuple(merge_columns(() if starts_over else table.schema.fields, staged))),
            choose_field=functools.partial(columns.choose_field, system=self._system),
            on_special=self._keep_special_value,
            overrides=overrides,
            fixed=foreign,
            key=key,
            fold_case=str.lower,
            replaced=table.schema.fields if starts_over else (),
        )
        return evolution, foreign

    def _keep_special_value(self, column: Field, target: Type, value: Any) -> Any:
        is_text = "CHAR" in columns.declare_column(column, (), self._store.db.dialect) and target.unit == "ns"
        if is_text or (target.kind in types.FLOAT_KINDS and self._system in ("firebird", "oracle")):
            return value
        raise ValueError("the database has no such value")

    def _check_names(self, table: str, fields: Sequence[str]) -> None:
        limit = self._store.db.dialect.max_identifier_length
        remedy = "rename it with the transform `fields`"
        counts_characters = self._system in ("mariadb", "mssql", "mysql")
        unit = "characters" if counts_characters else "bytes"

        def measure_name(name: str) -> int:
            return len(name) if counts_characters else len(name.encode())

        if measure_name(table) > limit:
            raise Permanent(f"the name {table!r} has more than {limit} {unit}; set a shorter `table`", code="options")
        for name in fields:
            if not 0 < measure_name(name) <= limit or name != name.rstrip():
                raise Permanent(
                    f"a column's name has 1 to {limit} {unit} and no space at its end, unlike the field {name!r}; "
                    f"{remedy}",
                    code="column",
                )
            if sum(other.lower() == name.lower() for other in fields) > 1:
                raise Permanent(f"the field {name!r} differs from another only in case; {remedy}", code="column")

    def _find_refusals(
        self,
        evolution: SchemaEvolution,
        foreign: set[str],
        values: Mapping[str, list[Any]],
        key: Sequence[str],
        count: int,
    ) -> dict[int, str]:
        """Return why the database would refuse or change some rows, by their index."""
        reasons = _find_invalid_keys(evolution, foreign, values, key, count)
        for name, converted in values.items():
            column = evolution.get_column(name)
            is_foreign = column.name in foreign
            if is_foreign and column.type.kind in ("time", "datetime", "timestamp"):
                step = columns.find_resolution(column)
                finer = (
                    index for index, value in enumerate(converted) if value and not columns.is_multiple(value, step)
                )
                reasons |= dict.fromkeys(finer, f"{name}: its column holds only multiples of {step} microseconds")
            reasons |= columns.find_rounded_documents(column, converted)
            if is_foreign and not column.nullable:
                nulls = (index for index, value in enumerate(converted) if value is None)
                reasons |= dict.fromkeys(nulls, f"{name}: its column is NOT NULL")

            empty = converted.count("") + converted.count(b"") if self._system == "oracle" else 0
            if empty:
                self._context.count_changed_values(name, "an empty value was stored as null", empty)
        return reasons

    def blame_commit(self) -> contextlib.AbstractContextManager[None]:
        """Return `blame_table` for the table at which the last commit has failed."""
        return self._names.blame(self._failed_table)

    def commit_shard(self, expected: Position, to: Checkpoint) -> None:
        writes = self._writes
        self._writes = []
        commit = functools.partial(self._commit_writes, writes, expected, to)
        try:
            self._store.change_state(commit)
        except sa.exc.DBAPIError as error:
            if not is_refusal(error):
                raise
            self._store.change_state(functools.partial(commit, searches=True))

    def _refuse_records(self, state: DestinationState, writes: list[_Write], run: RunEntry[int]) -> None:
        """Write the rows on trial. If the database refuses some, keep the others and raise RecordsRefused.

        Staged rows are tried too, because it would be too late for dead letters when they are published.
        """
        tables = {name: self.open_table(state, name) for name in {write.table for write in writes}}
        hidden = {write.table for write in writes if run.is_staged or write.step.load}
        unchecked = {name for name in hidden if not self._needs_trial(tables[name])}
        if unchecked == tables.keys():
            return

        trial = self._store.db.begin_nested()
        # A full upsert replaces the stored rows only if it deletes those that it has not seen.
        replaces = self._shard.replaces and (self._shard.mode != "upsert" or self._options.on_delete == "delete")
        if replaces or self._is_mirror:  # the hidden rows will take the place of the stored ones
            for name in hidden - unchecked:
                with self._blame_table(name):
                    tables[name].delete_all()

        kept = list[_Write]()
        errors = list[RecordError]()
        for write in writes:
            with self._blame_table(write.table):
                reasons = {} if write.table in unchecked else _try_write(tables[write.table], write)
            errors += [RecordError(write.records[index], reason, code="refused") for index, reason in reasons.items()]
            kept.append(write.drop_rows(reasons) if reasons else write)
        trial.rollback()

        if errors:
            self._writes = kept
            raise RecordsRefused(errors)

    def _needs_trial(self, table: DestinationTable) -> bool:
        """Check whether a table has rules of the user that will still apply when its hidden rows are published."""
        will_be_remade = self._run.starts_over and table.own.is_made and not self._context.scope
        return table.has_foreign_rules and not table.own.step and not will_be_remade

    def _commit_writes(
        self,
        writes: list[_Write],
        expected: Position,
        to: Checkpoint,
        state: DestinationState,
        *,
        searches: bool = False,
    ) -> None:
        """Store the writes and the position. `searches`: the database has refused a row, so find each such row."""
        shard = self._shard
        self._failed_table = ""
        task = state.get_task(shard.task)
        trial = deepcopy(task)  # CommitFirst stores the state, which must not have moved by then
        run = trial.commit_shard(shard, self._options.on_delete, expected, to)
        tables = {} if run.is_staged and not self._context.scope else self._prepare_tables(state, writes)
        if searches or run.is_staged or any(write.step.load for write in writes):
            self._refuse_records(state, writes, run)

        records = task.get_checkpoint(shard.run, shard.shard).committed_records or 0
        records += sum(len(write.chunk.rows) for write in writes)
        if not self._is_mirror:  # outside of a mirror, deleted rows are removals, which are no records of the source
            records -= sum(len(write.chunk.deleted) for write in writes)
        task.commit_shard(shard, self._options.on_delete, expected, replace(to, committed_records=records))

        for write in writes:
            with self._blame_table(write.table):
                if write.step.action:
                    self._apply_action(state, write, tables)
                elif write.step.load:
                    load = self._get_load(task, write.table, write.step.load)
                    load.columns = merge_columns(load.columns, write.fields)
                    load.key = list(write.key)
                    load.rows += self._stage_chunk(state, write.chunk)
                elif run.is_staged:
                    change = TableChange(
                        table=write.table,
                        rows=self._stage_chunk(state, write.chunk),
                        columns=list(write.fields),
                        key=list(write.key),
                    )
                    task.stage_rows(shard, change)
                else:
                    table = tables[write.table]
                    self._write_rows(state, shard.task, table, [write.chunk], write.key, in_order=searches)

        if shard.consumed:  # another program removes the rows, so a lower count is no loss
            task.min_rows = {}

    @contextlib.contextmanager
    def _blame_table(self, name: str) -> Iterator[None]:
        """Also note the table for `blame_commit`, because an error of the driver is translated only later."""
        self._failed_table = name
        with self._names.blame(name):
            yield
        self._failed_table = ""

    def _stage_chunk(self, state: DestinationState, chunk: Chunk) -> list[int]:
        return [self._store.add_chunk(state, chunk)] if chunk.rows else []

    def _apply_action(self, state: DestinationState, write: _Write, tables: Mapping[str, DestinationTable]) -> None:
        task = state.get_task(self._shard.task)
        if write.step.action == "begin":
            task.loads[write.table] = (write.step.load, TableChange(table=write.table))
        elif write.step.action == "swap":
            self._swap_load(state, tables[write.table], write.step.load)
        elif write.step.load:  # a "truncate" during a load
            self._get_load(task, write.table, write.step.load).rows = []
        else:  # a "truncate" of the visible table
            self._write_rows(state, self._shard.task, tables[write.table], None, ())

    def _prepare_tables(self, state: DestinationState, writes: list[_Write]) -> dict[str, DestinationTable]:
        """Do all DDL before any row is written, because each change ends the transaction.

        A scope also prepares the table for its hidden rows, so that all scopes agree on the types.
        """
        visible = [
            write for write in writes if write.step.action == "swap" or not write.step.load or self._context.scope
        ]
        tables = {name: self.open_table(state, name) for name in {write.table for write in visible}}
        for name, table in tables.items():
            own = [write for write in visible if write.table == name]
            if self._context.scope:
                table.admit_scope(self._shard.task)
            self._prepare_table(state, table, own)

            has_only_changes = self._is_mirror and not any(write.step.action or write.step.load for write in own)
            had_rows = self._context.scope and state.get_task(self._shard.task).min_rows.get(name)
            if has_only_changes and had_rows and not table.count_rows(1):
                with self._names.blame(name):
                    raise build_lost_rows_error(name, self._context.scope.noun, self._context.refresh)
        return tables

    def _prepare_table(self, state: DestinationState, table: DestinationTable, writes: Sequence[_Write]) -> None:
        """Give a table the columns for its writes. If one of them swaps in a load, it starts over with that load."""
        fields = list[Field]()
        key = next((write.key for write in writes if write.key), ())
        check: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        swap = next((write for write in writes if write.step.action == "swap"), None)
        if swap is not None:
            self._require_ownership(table, self._shard.task)
            staged = self._get_load(state.get_task(self._shard.task), table.name, swap.step.load)
            fields = staged.columns
            key = staged.key
            check = self._report_lost_values(table, self._shard.task, staged, starts_over=True)

        with self._blame_table(table.name), check:
            fields = functools.reduce(merge_columns, (write.fields for write in writes), fields)
            table.prepare_columns(fields, key, starts_over=swap is not None)

    def _get_load(self, task: Task, table: str, load: str) -> TableChange[int]:
        if task.loads.get(table, ("",))[0] != load:
            raise Permanent(
                f"the rows that were loaded for {table!r} are gone",
                code="sink-behind",
                remedy=("to load it again, ", self._context.refresh),
            )
        return task.loads[table][1]

    def _swap_load(self, state: DestinationState, table: DestinationTable, load: str) -> None:
        task = state.get_task(self._shard.task)
        staged = self._get_load(task, table.name, load)
        self._delete_replaced_rows(state, self._shard.task, table, staged)
        self._write_replacing_rows(state, self._shard.task, table, staged)
        del task.loads[table.name]

    def _write_replacing_rows(
        self, state: DestinationState, task: str, table: DestinationTable, change: TableChange[int]
    ) -> None:
        """Write the rows after `_delete_replaced_rows`. Those that have stayed may exchange their unique values."""
        if change.key and table.foreign:
            try:
                with self._store.db.begin_nested():
                    self._write_rows(state, task, table, self._store.read_chunks(change.rows), change.key)
            except sa.exc.DBAPIError as error:
                if not is_refusal(error):
                    raise
                table.clear_unique_columns(
                    {field.name.lower() for field in change.columns} - set(map(str.lower, change.key))
                )
            else:
                return
        self._write_rows(state, task, table, self._store.read_chunks(change.rows), change.key)

    def _choose_merge_key(self, table: DestinationTable, task: str, change: TableChange[int]) -> list[str]:
        """Return the key by which replaced rows are updated in place, which keeps the values of the user's columns."""
        if change.key or not (table.stored.key and table.list_user_values(task, self._store.read_chunks(change.rows))):
            return change.key
        key = set(map(str.lower, table.stored.key))
        chunks = self._store.read_chunks(change.rows)
        is_written = all(key <= {field.name.lower() for field in chunk.fields} for chunk in chunks)
        return list(table.stored.key) if is_written else []

    @contextlib.contextmanager
    def _report_lost_values(
        self, table: DestinationTable, task: str, change: TableChange[int], *, starts_over: bool
    ) -> Iterator[None]:
        """Call `_check_lost_values` after `prepare_columns`, if the table is ready or is about to be dropped.

        DDL runs on another connection, and would wait for ever if this transaction had read the table before.
        """
        was_creating = bool(table.own.step)
        try:
            yield
        except CommitFirst:
            if table.own.step and not was_creating:
                self._check_lost_values(table, task, change, starts_over=starts_over)
            raise
        self._check_lost_values(table, task, change, starts_over=starts_over)

    def _check_lost_values(
        self, table: DestinationTable, task: str, change: TableChange[int], *, starts_over: bool
    ) -> None:
        """Raise Doubt if a replacement would empty columns of the user. Rows that are updated in place keep them.

        A table that the sink has made loses the user's columns when it starts over.
        """
        if not (change.rows and table.foreign):
            return
        is_remade = starts_over and table.own.is_made and not self._context.scope
        if not is_remade and self._choose_merge_key(table, task, change):
            return
        if filled := table.list_user_values(task, self._store.read_chunks(change.rows)):
            self._context.report(explain_lost_values(f"table {table.name!r}", filled))

    def _delete_replaced_rows(
        self, state: DestinationState, task: str, table: DestinationTable, change: TableChange[int]
    ) -> None:
        """Make room for the rows of a change. In a table with columns of the user, the rows with its keys stay."""
        if not (change.key and change.rows and table.foreign):
            self._write_rows(state, task, table, None, ())
            return
        table.require_exact_scope()
        self._require_ownership(table, task)
        chunks = self._store.read_chunks(change.rows)
        state.get_task(task).min_rows[table.name] = table.delete_absent_rows(chunks, change.key)

    def _write_rows(
        self,
        state: DestinationState,
        task: str,
        table: DestinationTable,
        chunks: Iterable[Chunk] | None,
        key: Sequence[str],
        *,
        in_order: bool = False,
    ) -> None:
        """Write chunks, and record whose rows the table has. None: delete all rows. See also `write_in_order`."""
        table.require_exact_scope()
        min_rows = state.get_task(task).min_rows
        if chunks is None:
            self._require_ownership(table, task)
            table.delete_all()
            min_rows.pop(table.name, None)

        if not self._context.scope:
            table.own.owner = "" if table.is_foreign(task) else task
            if table.own.owner:  # so any rows of other tasks are gone, and the new ones must not hide that
                lost = {name for name, other in state.tasks.items() if name != task and other.min_rows.get(table.name)}
                state.tasks = {name: other for name, other in state.tasks.items() if name not in lost}

        if table.table is not None:
            if in_order:
                grown = sum(table.write_in_order(chunk, key, task) for chunk in chunks or ())
            else:
                grown = table.write_chunks(chunks or (), key, task)
            min_rows[table.name] = max(0, min_rows.get(table.name, 0) + grown)

    def _require_ownership(self, table: DestinationTable, task: str) -> None:
        if table.is_foreign(task):
            raise build_foreign_rows_error(f"table {table.name!r}")

    # ---- a run

    def publish_run(self, run: RunSummary) -> None:
        self._store.change_state(functools.partial(self._publish_run, run))

    def _publish_run(self, run: RunSummary, state: DestinationState) -> None:
        task = deepcopy(state.get_task(run.task))  # CommitFirst stores the state, which must not have moved by then
        changes = task.publish_run(run, self._options.on_delete, self._options.table)
        if changes is None:
            return

        # Each change of a definition ends the transaction, so all tables are prepared before any row is written.
        tables = [(self.open_table(state, change.table), change) for change in changes]
        for table, change in tables:
            if self._context.scope:
                table.admit_scope(run.task)
            # `may_merge`: the run is an upsert, so it can update its own rows and leave those from elsewhere.
            if change.may_merge and change.replaces and table.is_foreign(run.task):
                change.replaces = False
                if self._options.on_delete == "delete":
                    report_unapplied_deletes(self._context, f"table {table.name!r}")
            if change.replaces:
                self._require_ownership(table, run.task)
                with self._report_lost_values(table, run.task, change, starts_over=change.starts_over):
                    table.prepare_columns(change.columns, change.key, starts_over=change.starts_over)
            else:
                table.prepare_columns(change.columns, change.key)

        if any(change.replaces for change in changes):
            for other in state.tasks.values():
                other.bookmarks = ""
        state.tasks[run.task] = task

        for table, change in tables:
            if change.replaces:
                change.key = self._choose_merge_key(table, run.task, change)
                self._delete_replaced_rows(state, run.task, table, change)
                self._write_replacing_rows(state, run.task, table, change)
            else:
                self._write_rows(state, run.task, table, self._store.read_chunks(change.rows), change.key)

    # ---- what the destination holds

    def read_history(self, task: str) -> SinkHistory:
        state = self._store.read_state()
        history = state.get_task(task).history
        others = {name: other.identity for name, other in state.tasks.items() if other.min_rows and name != task}
        if history.identity or not others or self.open_table(state).table is None:
            return history
        return replace(history, others=others)

    def list_copies(self, task: str) -> list[str]:
        return [name for state in self._store.read_all_states() for name in state.get_task(task).min_rows]

    def read_content(self, task: str) -> SinkContent:
        table = self.open_table()
        return SinkContent(
            history=self.read_history(task),
            has_records=table.count_rows(1) > 0,
            is_foreign=table.is_foreign(task),
        )

    def write_identity(self, task: str, identity: str) -> None:
        self._store.change_state(lambda state: setattr(state.get_task(task), "identity", identity))

    def reopen_generation(self, task: str) -> None:
        self._store.change_state(lambda state: state.get_task(task).reopen_generation())

    def take_over(self, task: str) -> None:
        def change_owner(state: DestinationState) -> None:
            self.open_table(state).own.owner = task
            state.get_task(task).take_over()
            state.tasks = {task: state.tasks[task]}

        self._store.change_state(change_owner)

    def discard_unpublished(self, task: str) -> None:
        if task in self._store.read_state().tasks:
            self._store.change_state(lambda state: state.get_task(task).discard_unpublished())

    def verify_published(self, task: str, *, accept: bool) -> str:
        def list_losses(state: DestinationState) -> list[str]:
            losses = []
            min_rows = state.get_task(task).min_rows
            for name, expected in min_rows.items():
                table = self.open_table(state, name)
                if table.own.step:  # it is being created again
                    continue
                rows = table.count_rows(MAX_VERIFIED_ROWS)
                if rows < min(expected, MAX_VERIFIED_ROWS):
                    loss = "does not exist" if table.table is None else f"has {rows} rows instead of {expected}"
                    losses.append(f"table {name!r} {loss}")
                    min_rows[name] = rows if accept else expected
            return losses

        losses = list_losses(self._store.read_state()) and self._store.change_state(list_losses)  # now without writers
        return "" if accept else "; ".join(losses)

    def verify_shards(self, context: SinkContext, shards: Sequence[str], *, discard: bool) -> Mapping[str, Position]:
        def list_positions(state: DestinationState) -> Mapping[str, Position]:
            stored = self._store.list_stored_chunks()
            return state.get_task(context.task).verify_shards(context.run, shards, stored.__contains__, discard=discard)

        return self._store.change_state(list_positions)

    def read_copy(self, copy: CopyContext, selection: RowSelection) -> Generator[Batch, None, None]:
        table = self.open_table(name=self.name_table(copy.stream))
        if table.table is None or table.own.step:
            return
        for where in [sa.true()] if selection.keys is None else table.select_keys(copy.key, selection.keys):
            query = sa.select(table.table).where(where, *table.own_rows)
            with contextlib.closing(columns.select_records(self._store.db, query, table.schema)) as records:
                for rows, size in split_records(records, BATCH_RECORDS, BATCH_BYTES):
                    yield Batch(copy.stream, rows, None, None, size, schema=table.schema)

    def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Repair rows. Without a primary key of the same fields, they are deleted and inserted again."""
        name = self.name_table(copy.stream)
        self._shard = SinkContext(task=copy.task, run="", shard="", key=copy.key, mode="upsert")  # it fences no run
        self._run = RunEntry(0, upserts=True, is_staged=False)
        self._is_mirror = False
        self._evolutions = {}

        rows = replace(_strip_change_fields(repair.rows) if copy.changes else repair.rows, stream=copy.stream)
        try:
            write = self.convert_batch(rows) if rows.records else _Write(name, ChangeStep())
        except RecordsRefused as refused:
            raise Permanent(f"table {name!r} refuses a row of the repair: {refused}", code="not-repairable") from None

        def repair_rows(state: DestinationState) -> bool:
            table = self.open_table(state, name)
            task = state.get_task(copy.task)
            if self._context.scope:
                table.admit_scope(copy.task)
            table.prepare_columns(write.fields, copy.key)
            if digest_rows(self.read_copy(copy, repair.selection)) != repair.digest:
                return False

            is_unique = set(map(str.lower, table.stored.key)) == set(map(str.lower, copy.key))
            written = [] if is_unique else [[row[field] for field in copy.key] for row in rows.records]
            deleted = table.delete_keys(copy.key, [*repair.deleted, *written])
            table.write_chunks([write.chunk], copy.key if is_unique else (), copy.task)
            task.min_rows[name] = max(0, task.min_rows.get(name, 0) - deleted)
            return True

        return self._store.change_state(repair_rows)


def _find_invalid_keys(
    evolution: SchemaEvolution, foreign: set[str], values: Mapping[str, list[Any]], key: Sequence[str], count: int
) -> dict[int, str]:
    """Return the index and the reason of each of `count` rows whose key is missing, or too long for its column."""
    reasons = dict[int, str]()
    for name in key:
        limit = columns.MAX_KEY_LENGTH // len(key)
        for index, value in enumerate(values.get(name, [None] * count)):
            if value is None:
                reasons[index] = f"{name}: the key has no value"
                continue
            column = evolution.get_column(name)
            size = len((columns.dump_value(value, column.type) or "").encode("utf-16-le")) // 2
            if size > limit and column.name not in foreign:
                reasons[index] = f"{name}: a field of the key may have at most {limit} characters"
    return reasons


def _try_write(table: DestinationTable, write: _Write) -> dict[int, str]:
    """Apply a write within a trial. Returns why the database refuses some of its rows, by their index."""
    if write.step.action == "truncate":
        table.delete_all()
    return table.find_refusals(write.chunk, write.key)


def _strip_change_fields(batch: Batch) -> Batch:
    fields = tuple(field for field in batch.schema.fields if field.name not in CHANGE_FIELDS)
    records = [{name: value for name, value in row.items() if name not in CHANGE_FIELDS} for row in batch.records]
    return replace(batch, records=records, schema=replace(batch.schema, fields=fields))
