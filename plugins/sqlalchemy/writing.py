"""Converts batches, commits them with their position, and publishes runs. All of it runs in the connection's thread.

`append` and `replace` stage their rows, and one transaction publishes them. An upsert and the changes of a database
become visible with each commit. An upsert that must replace the stored rows waits for the end of its run too.
"""

import contextlib
import functools
from collections.abc import Container, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa
from msgspec.structs import replace

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    Record,
    RecordError,
    RecordsRefused,
    Retryable,
    RunSummary,
    Schema,
    SinkContext,
    SinkHistory,
    Type,
    parse_type,
    types,
)
from collect_node.plugin.changes import CHANGE, CHANGE_FIELDS, ChangeStep
from collect_node.plugin.copies import BATCH_BYTES, BATCH_RECORDS, CopyContext, Repair, RowSelection, digest_rows
from collect_node.plugin.data import MAX_VERIFIED_ROWS, SinkContent
from collect_node.plugin.evolution import SchemaEvolution
from plugins.sqlalchemy import columns
from plugins.sqlalchemy.reading import split_records
from plugins.sqlalchemy.state import Chunk, Staged, StoredRun, StoredShard, TargetState, TargetStore, Task
from plugins.sqlalchemy.tables import DestinationTable, build_chunk, is_refusal, merge_fields
from plugins.tables.positions import is_same_position
from plugins.tables.runs import Publication, decide_publication, rank_run
from plugins.tables.sites import SITE_TYPES, build_lost_rows_error


class _Write(NamedTuple):
    """A batch that waits for the next commit. `fields`: the columns that its table needs."""

    table: str
    step: ChangeStep
    fields: Sequence[Field] = ()
    key: Sequence[str] = ()
    chunk: Chunk = Chunk([], [])
    records: Sequence[Record] = ()

    def drop_rows(self, dropped: Container[int]) -> "_Write":
        kept, deleted = [at for at in range(len(self.records)) if at not in dropped], {*self.chunk.deleted}
        rows, records = [self.chunk.rows[at] for at in kept], [self.records[at] for at in kept]
        chunk = Chunk(self.chunk.fields, rows, [new for new, old in enumerate(kept) if old in deleted])
        return self._replace(chunk=chunk, records=records)


class Writer:
    """The work of one sink."""

    def __init__(self, db: sa.Connection, context: PluginContext) -> None:
        self._context, self._options, self._system = context, context.options, columns.get_system(db.dialect)
        self._store = TargetStore(db, self._options.schema, self._options.table, context.site)
        self._evolutions: dict[tuple[str, str], tuple[SchemaEvolution, set[str]]] = {}
        self._writes: list[_Write] = []

    def open_table(self, state: TargetState | None = None, name: str = "") -> DestinationTable:
        state = state or self._store.read_state()
        return DestinationTable(self._store, self._context, state, name or self._options.table)

    def name_table(self, stream: str) -> str:
        return str(self._options.table.replace("{stream}", stream))

    # ---- a shard

    def open_shard(self, shard: SinkContext) -> Checkpoint:
        self._shard, self._is_mirror = shard, shard.changes and shard.mode == "upsert"
        self._writes, self._evolutions = [], {}
        task = self._store.read_state().get_task(shard.task)
        self._starts_over = not shard.changes and _is_new_generation(task, shard.generation)
        stored = self._get_run(task).shards.get(shard.shard, StoredShard())
        return Checkpoint(stored.position, stored.records, stored.max_cursor)

    def _get_run(self, task: Task) -> StoredRun:
        """Return the run of the shard, and add it if it is new. Raises Permanent if it has come too late."""
        shard = self._shard
        if shard.run not in task.runs:
            others = [(run.generation, name) for name, run in task.runs.items() if shard.changes]
            for other in [*others, *filter(None, [task.published])]:
                if rank_run(*other) > rank_run(shard.generation, shard.run):
                    raise _build_superseded_error(shard.run, other[1])
            waits = shard.mode != "upsert" or self._starts_over or bool(shard.replaces and self._options.on_delete)
            task.runs = {} if shard.changes else task.runs  # such a run may never be published
            task.runs[shard.run] = StoredRun(shard.generation, is_staged=waits and not shard.changes)
        return task.runs[shard.run]

    def add_batch(self, batch: Batch) -> None:
        step = (batch.change if self._is_mirror else None) or ChangeStep()
        if step.action:
            self._writes.append(_Write(self.name_table(batch.stream), step))
            for load in {step.load, ""}:
                self._evolutions.pop((self.name_table(batch.stream), load), None)
        elif batch.records or batch.schema.fields:
            self._writes.append(self.convert_batch(batch))

    def convert_batch(self, batch: Batch) -> _Write:
        step, name = (batch.change if self._is_mirror else None) or ChangeStep(), self.name_table(batch.stream)
        key = self._shard.key if self._shard.mode == "upsert" else ()
        key = batch.schema.key if self._is_mirror else key
        if self._is_mirror and not key:
            raise Permanent(f"table {batch.stream!r} has no primary key; add one, or skip the table", code="options")
        evolution, foreign = self._get_evolution(name, step.load)
        own = _strip_change_fields(batch) if self._is_mirror else batch
        if self._context.site:  # the declarations of one site must not bind the others
            fields = tuple(replace(field, nullable=True, native=None) for field in own.schema.fields)
            own = replace(own, schema=replace(own.schema, fields=fields))
        try:
            values = evolution.convert_batch(own)
        except RecordsRefused as refused:  # the node recognises a record by its identity
            given = {id(record): original for record, original in zip(own.records, batch.records, strict=True)}
            errors = [RecordError(given[id(at.record)], at.reason, code=at.code) for at in refused.errors]
            raise RecordsRefused(errors) from None
        self._check_names(name, [*values])
        if reasons := self._find_refusals(evolution, foreign, values, key, len(batch.records)):
            raise RecordsRefused([RecordError(batch.records[at], reasons[at], code="type") for at in sorted(reasons)])
        typed = {name: at for name in values if (at := evolution.get_column(name)).type != types.NULL}
        if batch.records and not typed:
            reason = "it has no value from which a column could be made"
            raise RecordsRefused([RecordError(record, reason, code="type") for record in batch.records])
        chunk = build_chunk([*typed.values()], [values[name] for name in typed])
        chunk.deleted = [n for n, row in enumerate(batch.records) if self._is_mirror and row.get(CHANGE) == "delete"]
        has_key = {at.lower() for at in key} <= {at.name.lower() for at in merge_fields((), evolution.schema.fields)}
        return _Write(name, step, evolution.schema.fields if has_key else (), key, chunk, batch.records)

    def _get_evolution(self, name: str, load: str) -> tuple[SchemaEvolution, set[str]]:
        if (name, load) not in self._evolutions:
            state = self._store.read_state()
            task, table = state.get_task(self._shard.task), self.open_table(state, name)
            run = self._get_run(task)
            if load or (run.is_staged and self._shard.replaces):
                self._require_ownership(table, self._shard.task)
            keeps_types = self._context.site or table.is_foreign(self._shard.task)
            starts_over = table.own.is_made and bool(load or self._starts_over) and not keeps_types
            loaded = task.loads.get(name, ("", Staged()))
            staged = loaded[1] if load and loaded[0] == load else run.staged.get(name, Staged())
            foreign = set() if starts_over else table.foreign
            overrides = {name: parse_type(word) for name, word in self._options.types.items()}
            evolution = SchemaEvolution(
                self._context,
                Schema(tuple(merge_fields(() if starts_over else table.schema.fields, staged.columns))),
                choose_field=functools.partial(columns.choose_field, system=self._system),
                on_special=self._keep_special_value,
                overrides=overrides | (SITE_TYPES if self._context.site else {}),
                fixed=foreign,
                fold_case=str.lower,
            )
            self._evolutions[name, load] = evolution, foreign
        return self._evolutions[name, load]

    def _keep_special_value(self, column: Field, target: Type, value: Any) -> Any:
        is_text = "CHAR" in columns.declare_column(column, (), self._store.db.dialect) and target.unit == "ns"
        if is_text or (target.kind in types.FLOAT_KINDS and self._system in ("firebird", "oracle")):
            return value
        raise ValueError("the database has no such value")

    def _check_names(self, table: str, fields: Sequence[str]) -> None:
        limit, remedy = self._store.db.dialect.max_identifier_length, "rename it with the transform `fields`"
        if len(table.encode()) > limit:
            raise Permanent(f"the name {table!r} has more than {limit} bytes; set a shorter `table`", code="options")
        for name in fields:
            if not 0 < len(name.encode()) <= limit or name != name.rstrip():
                problem = f"a column's name has 1 to {limit} bytes and no space at its end, unlike the field {name!r}"
                raise Permanent(f"{problem}; {remedy}", code="column")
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
        reasons = dict[int, str]()
        for name in key:
            limit = columns.MAX_KEY_LENGTH // len(key)
            for at, value in enumerate(values.get(name, [None] * count)):
                if value is None:
                    reasons[at] = f"{name}: the key has no value"
                    continue
                column = evolution.get_column(name)
                size = len((columns.dump_value(value, column.type) or "").encode("utf-16-le")) // 2
                if size > limit and column.name not in foreign:
                    reasons[at] = f"{name}: a field of the key may have at most {limit} characters"
        for name, converted in values.items():
            column = evolution.get_column(name)
            if column.name in foreign and column.type.kind in ("time", "datetime", "timestamp"):
                step = columns.find_resolution(column)
                finer = (at for at, value in enumerate(converted) if value and not columns.is_multiple(value, step))
                reasons |= dict.fromkeys(finer, f"{name}: its column holds only multiples of {step} microseconds")
            if column.name in foreign and not column.nullable:
                reasons |= {
                    at: f"{name}: its column is NOT NULL" for at, value in enumerate(converted) if value is None
                }
            if self._system == "oracle" and (empty := converted.count("") + converted.count(b"")):
                self._context.count_changed_values(name, "an empty value was stored as null", empty)
        return reasons

    def commit_shard(self, expected: Position, to: Checkpoint) -> None:
        writes, self._writes = self._writes, []
        commit = functools.partial(self._commit_writes, writes, expected, to)
        try:
            self._store.change_state(commit)
        except sa.exc.DBAPIError as error:
            if not is_refusal(error):
                raise
            self._store.change_state(functools.partial(commit, searches=True))

    def _refuse_records(self, state: TargetState, writes: list[_Write], run: StoredRun) -> None:
        """Write the rows on trial. If the database refuses some, keep the others and raise RecordsRefused.

        Staged rows are tried too, because it would be too late for dead letters when they are published.
        """
        tables = {name: self.open_table(state, name) for name in {write.table for write in writes}}
        hidden = {write.table for write in writes if run.is_staged or write.step.load}
        site = self._context.site
        unchecked = {name for name in hidden if not tables[name].has_foreign_rules or tables[name].own.step}
        unchecked |= {name for name in hidden if self._starts_over and tables[name].own.is_made and not site}
        if unchecked == tables.keys():
            return
        kept, errors, trial = list[_Write](), list[RecordError](), self._store.db.begin_nested()
        replaces = self._shard.replaces and (self._shard.mode != "upsert" or self._options.on_delete)
        for name in hidden - unchecked if replaces or self._is_mirror else ():
            tables[name].delete_all()
        for write in writes:
            table, is_checked = tables[write.table], write.table not in unchecked
            if is_checked and write.step.action == "truncate":
                table.delete_all()
            reasons = table.find_refusals(write.chunk, write.key) if is_checked else {}
            errors += [RecordError(write.records[at], reason, code="refused") for at, reason in reasons.items()]
            kept.append(write.drop_rows(reasons) if reasons else write)
        trial.rollback()
        if errors:
            self._writes = kept
            raise RecordsRefused(errors)

    def _commit_writes(
        self, writes: list[_Write], expected: Position, to: Checkpoint, state: TargetState, *, searches: bool = False
    ) -> None:
        task = state.get_task(self._shard.task)
        run = self._get_run(task)
        shard = run.shards.setdefault(self._shard.shard, StoredShard())
        if not is_same_position(shard.position, expected):
            raise PositionMoved(shard.position)
        tables = {} if run.is_staged and not self._context.site else self._prepare_tables(state, writes)
        if searches or run.is_staged or any(write.step.load for write in writes):
            self._refuse_records(state, writes, run)
        for write in writes:
            if write.step.action == "begin":
                task.loads[write.table] = write.step.load, Staged()
            elif write.step.action == "swap":
                self._swap_load(state, tables[write.table], write.step.load)
            elif write.step.action == "truncate" and not write.step.load:
                self._write_rows(state, self._shard.task, tables[write.table], None, ())
            elif write.step.action == "truncate":
                self._get_load(task, write.table, write.step.load).chunks = {}
            elif run.is_staged or write.step.load:
                load = write.step.load
                staged = (
                    self._get_load(task, write.table, load) if load else run.staged.setdefault(write.table, Staged())
                )
                staged.columns, staged.key = merge_fields(staged.columns, write.fields), [*write.key]
                if write.chunk.rows:
                    staged.chunks.setdefault(self._shard.shard, []).append(self._store.add_chunk(state, write.chunk))
            else:
                self._write_rows(state, self._shard.task, tables[write.table], [write.chunk], write.key)
            shard.records += len(write.chunk.rows)
        shard.store_checkpoint(to.position, to.max_cursor)
        if self._shard.consumed:
            task.min_rows = {}

    def _prepare_tables(self, state: TargetState, writes: list[_Write]) -> dict[str, DestinationTable]:
        """Do all DDL before any row is written, because each change ends the transaction.

        A site also prepares the table for its hidden rows, so that all sites agree on the types.
        """
        visible = [at for at in writes if at.step.action == "swap" or not at.step.load or self._context.site]
        tables = {name: self.open_table(state, name) for name in {write.table for write in visible}}
        for name, table in tables.items():
            own = [write for write in visible if write.table == name]
            if self._context.site:
                table.admit_site(self._shard.task)
            fields, key = list[Field](), next((write.key for write in own if write.key), ())
            if swap := next((write for write in own if write.step.action == "swap"), None):
                self._require_ownership(table, self._shard.task)
                staged = self._get_load(state.get_task(self._shard.task), name, swap.step.load)
                fields, key = staged.columns, staged.key
            fields = functools.reduce(merge_fields, (write.fields for write in own), fields)
            table.prepare_columns(fields, key, starts_over=swap is not None)
            is_change = self._is_mirror and not any(write.step.action or write.step.load for write in own)
            had_rows = self._context.site and state.get_task(self._shard.task).min_rows.get(name)
            if is_change and had_rows and not table.count_rows(1):
                raise build_lost_rows_error(name, self._context.refresh_command)
        return tables

    def _get_load(self, task: Task, table: str, load: str) -> Staged:
        if task.loads.get(table, ("",))[0] != load:
            remedy = f"to load it again, run `{self._context.refresh_command}`"
            raise Permanent(f"the rows that were loaded for {table!r} are gone; {remedy}", code="sink-behind")
        return task.loads[table][1]

    def _swap_load(self, state: TargetState, table: DestinationTable, load: str) -> None:
        task = state.get_task(self._shard.task)
        staged = self._get_load(task, table.name, load)
        self._write_rows(state, self._shard.task, table, None, ())
        chunks = self._store.read_chunks(staged.chunks.get(self._shard.shard, []))
        self._write_rows(state, self._shard.task, table, chunks, staged.key)
        del task.loads[table.name]

    def _write_rows(
        self, state: TargetState, task: str, table: DestinationTable, chunks: Iterable[Chunk] | None, key: Sequence[str]
    ) -> None:
        """Write chunks, and record whose rows the table has. None: delete all rows."""
        table.require_exact_site()
        min_rows = state.get_task(task).min_rows
        if chunks is None:
            self._require_ownership(table, task)
            table.delete_all()
            min_rows.pop(table.name, None)
        if not self._context.site:
            table.own.owner = "" if table.is_foreign(task) else task
        if table.table is not None:
            min_rows[table.name] = max(0, min_rows.get(table.name, 0) + table.write_chunks(chunks or (), key))

    def _require_ownership(self, table: DestinationTable, task: str) -> None:
        if table.is_foreign(task):
            problem = f"table {table.name!r} has rows that this task has not written, so it is not replaced"
            raise Permanent(f"{problem}; empty or drop it, or name another table", code="sink-foreign")

    # ---- a run

    def publish_run(self, run: RunSummary) -> None:
        self._store.change_state(functools.partial(self._publish_run, run))

    def _publish_run(self, run: RunSummary, state: TargetState) -> None:
        task = state.get_task(run.task)
        own = task.runs.get(run.run, StoredRun(run.generation))
        is_keyed = bool(run.key) or not own.is_staged or any(staged.key for staged in own.staged.values())
        replaces = run.replaces and (not is_keyed or bool(self._options.on_delete))
        publication = decide_publication(replace(run, replaces=replaces), task.published)
        if publication is Publication.LATE and not (run.replaces or is_keyed) and own.staged:
            raise _build_superseded_error(run.run, task.published[1] if task.published else "")
        if publication in (Publication.LATE, Publication.DEFER):
            return
        stored = [own.shards[key].records for key in run.shards if key in own.shards]
        if len(stored) < len(run.shards) and sum(stored) < run.records:
            raise Retryable("records that this run has committed are missing; run the task again", code="sink-lost")
        empty = {} if "{stream}" in self._options.table or not own.is_staged else {self._options.table: Staged()}
        tables = [(self.open_table(state, name), staged) for name, staged in (empty | own.staged).items()]
        emptied = {at.name for at, _ in tables if publication is Publication.REPLACE}
        emptied -= {at.name for at, _ in tables if is_keyed and not replaces and at.is_foreign(run.task)}
        for table, staged in tables:
            if self._context.site:
                table.admit_site(run.task)
            if table.name in emptied:
                self._require_ownership(table, run.task)
            starts_over = table.name in emptied and _is_new_generation(task, run.generation)
            table.prepare_columns(staged.columns, staged.key, starts_over=starts_over)
        for table, staged in tables:
            if table.name in emptied:
                self._write_rows(state, run.task, table, None, ())
            numbers = [number for shard in run.shards for number in staged.chunks.pop(shard, ())]
            self._write_rows(state, run.task, table, self._store.read_chunks(numbers), staged.key)
        task.published = (run.generation, run.run)
        if run.complete:
            rank = rank_run(run.generation, run.run)
            task.runs = {name: at for name, at in task.runs.items() if rank_run(at.generation, name) >= rank}

    # ---- what the destination holds

    def read_history(self, task: str) -> SinkHistory:
        own = self._store.read_state().get_task(task)
        generation, run = own.published or (0, "")
        return SinkHistory(identity=own.identity, generation=generation, run=run)

    def read_content(self, task: str) -> SinkContent:
        table, history = self.open_table(), self.read_history(task)
        return SinkContent(history=history, has_records=table.count_rows(1) > 0, is_foreign=table.is_foreign(task))

    def write_identity(self, task: str, identity: str) -> None:
        self._store.change_state(lambda state: setattr(state.get_task(task), "identity", identity))

    def take_over(self, task: str) -> None:
        """Let the stored rows count as a run that is older than any other."""

        def change_owner(state: TargetState) -> None:
            self.open_table(state).own.owner, own = task, state.get_task(task)
            own.published = own.published or (0, "0")

        self._store.change_state(change_owner)

    def discard_unpublished(self, task: str) -> None:
        def discard_runs(state: TargetState) -> None:
            own = state.get_task(task)
            own.runs = {name: run for name, run in own.runs.items() if not any(at.chunks for at in run.staged.values())}

        if task in self._store.read_state().tasks:
            self._store.change_state(discard_runs)

    def verify_published(self, task: str, *, accept: bool) -> str:
        def list_losses(state: TargetState) -> list[str]:
            losses, min_rows = [], state.get_task(task).min_rows
            for name, expected in min_rows.items():
                table = self.open_table(state, name)
                if not table.own.step and (rows := table.count_rows(MAX_VERIFIED_ROWS)) < min(
                    expected, MAX_VERIFIED_ROWS
                ):
                    loss = "does not exist" if table.table is None else f"has {rows} rows instead of {expected}"
                    losses.append(f"table {name!r} {loss}")
                    min_rows[name] = rows if accept else expected
            return losses

        losses = list_losses(self._store.read_state()) and self._store.change_state(list_losses)  # now without writers
        return "" if accept else "; ".join(losses)

    def verify_shards(self, context: SinkContext, shards: Sequence[str], *, discard: bool) -> Mapping[str, Position]:
        def list_positions(state: TargetState) -> Mapping[str, Position]:
            run, stored = (
                state.get_task(context.task).runs.get(context.run, StoredRun(0)),
                self._store.list_stored_chunks(),
            )
            lost = {key for at in run.staged.values() for key in shards if not stored >= {*at.chunks.get(key, ())}}
            for key in lost if discard else ():
                run.shards.pop(key, None)
                for staged in run.staged.values():
                    staged.chunks.pop(key, None)
            return {key: run.shards[key].position for key in shards if key in run.shards and key not in lost}

        return self._store.change_state(list_positions)

    def read_copy(self, copy: CopyContext, selection: RowSelection) -> Generator[Batch, None, None]:
        table = self.open_table(name=self.name_table(copy.stream))
        if table.table is None or table.own.step:
            return
        for where in [sa.true()] if selection.keys is None else table.select_keys(copy.key, selection.keys):
            query = sa.select(table.table).where(where)
            with contextlib.closing(columns.select_records(self._store.db, query, table.schema)) as records:
                for rows, size in split_records(records, BATCH_RECORDS, BATCH_BYTES):
                    yield Batch(copy.stream, rows, None, None, size, schema=table.schema)

    def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Without a primary key of the same fields, rows are deleted and inserted again."""
        name = self.name_table(copy.stream)
        last = self.read_history(copy.task)
        shard = SinkContext(task=copy.task, run=last.run, shard="", generation=last.generation, key=copy.key)
        self.open_shard(replace(shard, mode="upsert"))
        rows = replace(_strip_change_fields(repair.rows) if copy.changes else repair.rows, stream=copy.stream)
        try:
            write = self.convert_batch(rows) if rows.records else _Write(name, ChangeStep())
        except RecordsRefused as refused:
            raise Permanent(f"table {name!r} refuses a row of the repair: {refused}", code="not-repairable") from None

        def repair_rows(state: TargetState) -> bool:
            table, task = self.open_table(state, name), state.get_task(copy.task)
            table.prepare_columns(write.fields, copy.key)
            if digest_rows(self.read_copy(copy, repair.selection)) != repair.digest:
                return False
            is_unique = {*map(str.lower, table.stored.key)} == {*map(str.lower, copy.key)}
            written = [] if is_unique else [[row[field] for field in copy.key] for row in rows.records]
            deleted = table.delete_keys(copy.key, [*repair.deleted, *written])
            table.write_chunks([write.chunk], copy.key if is_unique else ())
            task.min_rows[name] = max(0, task.min_rows.get(name, 0) - deleted)
            return True

        return self._store.change_state(repair_rows)


def _strip_change_fields(batch: Batch) -> Batch:
    fields = tuple(field for field in batch.schema.fields if field.name not in CHANGE_FIELDS)
    records = [{name: value for name, value in row.items() if name not in CHANGE_FIELDS} for row in batch.records]
    return replace(batch, records=records, schema=replace(batch.schema, fields=fields))


def _is_new_generation(task: Task, generation: int) -> bool:
    return task.published is not None and task.published[0] < generation


def _build_superseded_error(run: str, newer: str) -> Permanent:
    return Permanent(f"run {run} was superseded by run {newer}, so its records were discarded", code="superseded")
