"""A table sink. A commit stages rows together with the checkpoint, and `publish` moves them into the table.

Each step reads the state of its task, decides, and writes in one transaction. If another writer has come between the
read and the write, the server refuses, and the step begins again.
"""

# ruff: noqa: S608 -- all names are quoted

import contextlib
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Annotated, Literal

import msgspec

from collect_acme.client import (
    AcmeClient,
    Conflict,
    Statement,
    choose_field,
    declare_column,
    encode_value,
    parse_column,
    quote_name,
)
from collect_acme.system import SYSTEM
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    PositionMoved,
    Record,
    RecordError,
    RunSummary,
    Schema,
    SchemaEvolution,
    Secret,
    Sink,
    SinkContent,
    SinkContext,
    SinkHistory,
    Verifiable,
    about,
    check_added_values,
    check_url,
    explain_kept_rows,
    to_sort_key,
)

_SETUP: list[Statement] = [
    ("CREATE TABLE IF NOT EXISTS _collect_state (target, task, state, PRIMARY KEY (target, task))", ()),
    ("CREATE TABLE IF NOT EXISTS _collect_rows (target, task, shard, rows)", ()),
]


class AcmeOptions(PluginOptions, kw_only=True):
    url: Annotated[str, about("The server and the database.", "acme://warehouse.example.org/sales")]
    table: Annotated[str, about("The table. It is created if it is missing.", "orders", min_length=1)]
    password: Annotated[Secret | None, about("The password of the server.")] = None
    on_delete: Annotated[Literal["keep", "delete"], about("Whether a full upsert deletes absent rows.")] = "keep"

    def __post_init__(self) -> None:
        check_url("url", self.url, SYSTEM.ports, "acme://host:4711/database")


class TaskState(msgspec.Struct):
    """`published`, `had_rows`: the generation and id of the last published run, and whether it left any rows.

    `written`: the columns that the task has written, in lower case.
    `run`: the generation and id of the newest run. The fields after it are about that run.
    """

    has_foreign_rows: bool
    identity: str = ""
    published: tuple[int, str] | None = None
    had_rows: bool = False
    written: set[str] = set()
    run: tuple[int, str] = (0, "")
    mode: str = "append"
    is_published: bool = False
    checkpoints: dict[str, Checkpoint] = {}


class AcmeSink(Sink[AcmeOptions], Verifiable):
    """Tables of the toy warehouse Acme.

    It refuses runs of an older generation. So it must be `Verifiable`, or else a node that has lost its state could not
    learn the generation, and could never start over.
    """

    modes = frozenset({"append", "replace", "upsert"})
    typed = True
    stages_runs = True
    operational_options = frozenset({"password"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._client = AcmeClient(context)
        self._table = quote_name(self.options.table)
        self._rows: list[Record] = []
        await self._client.execute([])  # so that the test of a connection signs in

    async def open(self, context: SinkContext) -> Checkpoint:
        self._shard = context

        async def begin_run(state: TaskState) -> list[Statement]:
            if context.mode == "replace":
                self._require_own_rows(state)
            if not _is_newer_run((context.generation, context.run), state):
                return []
            state.run = (context.generation, context.run)
            state.mode = context.mode
            state.is_published = False
            state.checkpoints = {}
            return [("DELETE FROM _collect_rows WHERE target = ? AND task = ?", (self.options.table, context.task))]

        state = await self._update_state(context.task, begin_run)
        return state.checkpoints.get(context.shard, Checkpoint())

    async def write(self, batch: Batch) -> None:
        async def add_columns(state: TaskState) -> list[Statement]:
            stored = await self._read_columns()
            names = stored.index_fields()
            evolution = SchemaEvolution(
                self.context, stored, choose_field=choose_field, fixed=names, fold_case=str.lower
            )
            rows[:] = _convert_batch(evolution, batch, self._shard.key)
            written = {name.lower() for name in rows[0]} if rows else set()
            await self._protect_added_values(state, [name for name in names if name.lower() in written - state.written])
            state.written |= written
            added = [declare_column(field) for field in evolution.schema.fields if field.name not in names]
            if added and not names:
                return [(f"CREATE TABLE {self._table} ({', '.join(added)})", ())]
            return [(f"ALTER TABLE {self._table} ADD {column}", ()) for column in added]

        rows: list[Record] = []
        await self._update_state(self._shard.task, add_columns)
        if self._shard.version_field and self._shard.key:
            await self._refuse_outdated(batch, rows)
        self._rows += rows

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        shard = self._shard
        rows = self._rows
        self._rows = []

        async def stage_rows(state: TaskState) -> list[Statement]:
            _is_newer_run((shard.generation, shard.run), state)
            if (stored := state.checkpoints.get(shard.shard, Checkpoint()).position) != expected:
                raise PositionMoved(stored)
            state.checkpoints[shard.shard] = to
            if shard.changes:  # such a run never ends, so its history must be visible at once
                return list(self._store_rows(rows, ()))
            values = (self.options.table, shard.task, shard.shard, json.dumps(rows))
            return [("INSERT INTO _collect_rows VALUES (?, ?, ?, ?)", values)]

        await self._update_state(shard.task, stage_rows)

    async def publish(self, run: RunSummary) -> None:
        async def move_rows(state: TaskState) -> list[Statement]:
            _is_newer_run((run.generation, run.run), state)
            deletes = run.replaces and (state.mode != "upsert" or self.options.on_delete == "delete")
            starts_over = state.published is not None and state.published[0] != run.generation
            replaces = (deletes or starts_over) and not state.is_published
            if (replaces and not run.complete) or not (await self._read_columns()).fields:
                return []
            statements: list[Statement] = []
            if replaces and state.mode == "upsert" and state.has_foreign_rows:
                self.context.warn(explain_kept_rows(f"the table {self._table}"))
            elif replaces:
                state.had_rows = False
                self._require_own_rows(state)
                statements.append((f"DELETE FROM {self._table}", ()))
            for shard in run.shards:
                staged = "FROM _collect_rows WHERE target = ? AND task = ? AND shard = ?"
                values = (self.options.table, run.task, shard)
                (commits,) = await self._client.execute([(f"SELECT rows {staged} ORDER BY rowid", values)])
                for (rows,) in commits:
                    statements += self._store_rows(json.loads(rows), run.key if state.mode == "upsert" else ())
                    state.had_rows |= rows != "[]"
                statements.append((f"DELETE {staged}", values))
            state.is_published = True
            state.published = (run.generation, run.run)
            return statements

        await self._update_state(run.task, move_rows)

    async def read_history(self, task: str) -> SinkHistory:
        state = await self._read_state(task)
        generation, run = state.published or (0, "")
        return SinkHistory(identity=state.identity, generation=max(generation, 0), run=run)

    async def read_content(self, task: str) -> SinkContent:
        history = await self.read_history(task)
        is_foreign = (await self._read_state(task)).has_foreign_rows
        return SinkContent(history=history, has_records=await self._has_rows(), is_foreign=is_foreign)

    async def write_identity(self, task: str, identity: str) -> None:
        await self._set_fields(task, [], identity=identity)

    async def take_over(self, task: str) -> None:
        forget_others = ("DELETE FROM _collect_state WHERE target = ?", (self.options.table,))
        published = (await self._read_state(task)).published or (-1, "")  # the rows are older than any run
        await self._set_fields(task, [forget_others], has_foreign_rows=False, published=published)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        if not (await self._read_state(task)).had_rows or await self._has_rows():
            return ""
        if accept:
            await self._set_fields(task, [], had_rows=False)
        return "" if accept else f"the table {self._table} is missing or empty"

    async def verify_shards(
        self,
        context: SinkContext,
        shards: Sequence[str],
        *,
        discard: bool,  # noqa: ARG002 -- a checkpoint and its rows are in one database, so no shard is damaged
    ) -> Mapping[str, Position]:
        state = await self._read_state(context.task)
        checkpoints = state.checkpoints if state.run == (context.generation, context.run) else {}
        return {shard: checkpoints.get(shard, Checkpoint()).position for shard in shards}

    async def _set_fields(self, task: str, statements: list[Statement], **fields: object) -> None:
        async def set_fields(state: TaskState) -> list[Statement]:
            for name, value in fields.items():
                setattr(state, name, value)
            return statements

        await self._update_state(task, set_fields)

    async def _read_state(self, task: str) -> TaskState:
        return (await self._read_versioned_state(task))[0]

    async def _read_versioned_state(self, task: str) -> tuple[TaskState, int]:
        query = ("SELECT task, state FROM _collect_state WHERE target = ?", (self.options.table,))
        states = dict((await self._client.execute([*_SETUP, query]))[-1])
        version = self._client.version
        state = TaskState(has_foreign_rows=True)
        if task in states:
            state = msgspec.json.decode(states[task], type=TaskState)
        state.has_foreign_rows = (state.has_foreign_rows or bool(states.keys() - {task})) and await self._has_rows()
        return state, version

    async def _update_state(self, task: str, decide: Callable[[TaskState], Awaitable[list[Statement]]]) -> TaskState:
        """Let `decide` change the state, and store that atomically with the statements that it returns."""
        while True:
            state, version = await self._read_versioned_state(task)
            statements = await decide(state)
            values = (self.options.table, task, msgspec.json.encode(state).decode())
            store_state = ("REPLACE INTO _collect_state VALUES (?, ?, ?)", values)
            with contextlib.suppress(Conflict):
                await self._client.execute([*statements, store_state], version)
                return state

    async def _read_columns(self) -> Schema:
        query = ('SELECT name, type, "notnull" FROM pragma_table_info(?)', (self.options.table,))
        (columns,) = await self._client.execute([query])
        return Schema(fields=tuple(parse_column(name, word, not_null=flag) for name, word, flag in columns))

    async def _has_rows(self) -> bool:
        query = (f"SELECT 1 FROM {self._table} LIMIT 1", ())
        return bool((await self._read_columns()).fields and (await self._client.execute([query]))[0])

    async def _protect_added_values(self, state: TaskState, columns: Sequence[str]) -> None:
        """Stop or warn if somebody has filled one of these columns, which the task has not written before."""
        is_own = not state.has_foreign_rows
        if columns and state.written and (is_own or (state.mode == "upsert" and state.published)):
            queries = [f"SELECT 1 FROM {self._table} WHERE {quote_name(name)} IS NOT NULL LIMIT 1" for name in columns]
            results = await self._client.execute([(query, ()) for query in queries])
            filled = [name for name, rows in zip(columns, results, strict=True) if rows]
            check_added_values(f"the table {self._table}", filled, self.context.warn, is_own=is_own)

    def _require_own_rows(self, state: TaskState) -> None:
        if state.has_foreign_rows:
            problem = f"the table {self._table} has rows that this task has not written and would delete"
            raise Permanent(f"{problem}; choose another table, or empty this one", code="table-taken")

    async def _refuse_outdated(self, batch: Batch, rows: Sequence[Record]) -> None:
        """Refuse a replayed record if the table has a later version of it."""
        key = self._shard.key
        field = self._shard.version_field
        query = f"SELECT {quote_name(field)} FROM {self._table} WHERE {_match_key(key)}"
        results = await self._client.execute([(query, [row.get(name) for name in key]) for row in rows])
        for record, row, stored in zip(batch.records, rows, results, strict=True):
            versions = [to_sort_key(value) for (value,) in stored if value is not None]
            if versions and row.get(field) is not None and to_sort_key(row[field]) < max(versions):
                raise RecordError(record, "the table has a later version of this row", code="outdated")

    def _store_rows(self, rows: Sequence[Record], key: Sequence[str]) -> Iterator[Statement]:
        """Insert the rows. With a key, update those that exist, and keep the values of their other columns."""
        for row in rows:
            names = ", ".join(map(quote_name, row))
            marks = ", ".join("?" * len(row))
            if key:
                values = [*row.values(), *map(row.get, key)]
                yield f"UPDATE {self._table} SET ({names}) = ({marks}) WHERE {_match_key(key)}", values
            condition = "changes() = 0" if key else "true"
            yield f"INSERT INTO {self._table} ({names}) SELECT {marks} WHERE {condition}", [*row.values()]


def _match_key(key: Sequence[str]) -> str:
    return " AND ".join(f"{quote_name(name)} IS ?" for name in key)


def _is_newer_run(run: tuple[int, str], state: TaskState) -> bool:
    """Tell whether the run is newer than that of the state. Raises Permanent if it is older."""
    if state.run[1] and (run[0], to_sort_key(run[1])) < (state.run[0], to_sort_key(state.run[1])):
        raise Permanent(f"run {run[1]} was superseded by run {state.run[1]}; run the task again", code="superseded")
    return run != state.run


def _convert_batch(evolution: SchemaEvolution, batch: Batch, key: Sequence[str]) -> list[Record]:
    """Return the records with the values that the server stores. Raises RecordsRefused and RecordError."""
    columns = {
        name: [encode_value(evolution.get_column(name), value) for value in values]
        for name, values in evolution.convert_batch(batch).items()
    }
    rows = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
    for name in key:
        for record, row in zip(batch.records, rows, strict=True):
            if isinstance(record.get(name), str) and isinstance(row[name], int) and record[name] != str(row[name]):
                raise RecordError(record, f"the key {name} would change, and could become that of another row")
    return rows
