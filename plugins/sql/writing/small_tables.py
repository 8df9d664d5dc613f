"""Stores the full runs of many small tables in one transaction, without staging. Also inspects many tables at once.

The transaction creates or empties the tables, inserts their rows, and leaves the state that opening, committing and
publishing each run would have left. It locks the rows of settled targets, and inserts those of new ones. So an older
run cannot overwrite a newer one, and of two executors of the same run only one stores its rows.

This is only for the ordinary case: the target is new or settled (see `table_states`), and its table is missing or is
exactly what the task would create now. Every other run is *declined*, and so is a run with a row that does not fit.
It then takes the usual steps, which change columns, make dead letters and report errors. If the database refuses
something, the group is cut in halves until the table concerned is alone.

MySQL cannot create tables in a transaction. There, the claims are stored first, and the tables are created empty.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from collect_node.plugin import CollectError, Field, Permanent, PluginContext, Position, Retryable
from collect_node.plugin.data import MAX_VERIFIED_ROWS, SinkContent
from collect_node.plugin.runs import Publication, decide_publication, encode_position
from plugins.capabilities import InspectedTable, SmallRun
from plugins.sql.connection import connect_sink_reader, name_target
from plugins.sql.database import Column, Database, TableSchema, WriteRules
from plugins.sql.state_place import StatePlace, locate_state
from plugins.sql.writing.ownership import Claims, TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SchemaManager, index_columns
from plugins.sql.writing.state import (
    CLAIMS_TABLE,
    COUNTS,
    IDENTITIES,
    POSITIONS,
    PUBLISHED,
    TABLES,
    TARGETS,
    StateTables,
)
from plugins.sql.writing.table_states import StoredTarget, StoredTargets
from plugins.sql.writing.writer import PendingRecords, ShardWriter, TableWrite

_LASTING_CLAIMS = (TableClaim.CREATED, TableClaim.WROTE, TableClaim.DECLARED)


class _UnstoredState(StateTables):
    """The state of a target that is new or settled. `_store_state` writes it."""

    async def upsert_row(self, table: str, row: dict[str, Any], *key: str) -> None:
        pass

    async def find_other_writer(self, name: str) -> str:  # noqa: ARG002 -- the parent's
        return ""


class _UnstoredClaims(TableOwnership):
    """Collects the claims of a task that creates its table."""

    @property
    def claims(self) -> Claims:
        return self._claims

    async def refresh_claims(self, only: str = "") -> None:
        pass

    async def add_claim(self, name: str, claim: TableClaim, columns: Iterable[str] = ("",)) -> None:
        self._claims.setdefault((name, claim), set()).update(map(self.db.fold_case, columns))

    async def _refuse_twin_table(self, name: str) -> None:
        """`_choose_tables` looks for the twins of all tables at once."""


class _Planned(Exception):
    """The writer is about to create its table."""


class _KnownTable(SchemaManager):
    """One table, which the transaction has described and locked. `columns`, `key`: what the writer would create."""

    table: TableSchema | None = None
    columns: Sequence[Field] = ()
    key: Sequence[str] = ()

    async def describe_table(self, name: str) -> TableSchema | None:  # noqa: ARG002 -- the parent's
        return self.table

    async def track_table(self, name: str) -> TableSchema | None:  # noqa: ARG002 -- the parent's
        return self.table

    async def read_write_rules(self, name: str) -> WriteRules:  # noqa: ARG002 -- the parent's
        return WriteRules()

    async def change_table(
        self, name: str, table: TableSchema | None, columns: Sequence[Field], key: Sequence[str] = ()
    ) -> bool:
        if table is not None:
            raise Permanent(f"table {name}: would have to be changed", code="column")
        self.check_column_names(name, [column.name for column in columns])
        self.columns = columns
        self.key = key
        raise _Planned


class _LockedWriter(ShardWriter):
    async def _require_unchanged_tables(self, writes: Sequence[TableWrite]) -> None:
        """The transaction has described the table itself."""

    async def _check_triggers(self, name: str, fields: Collection[str]) -> None:
        """A table with a trigger is declined."""


class _SmallTable:
    """A run and its table. `is_created`: this group has created the table before its transaction."""

    def __init__(self, db: Database, place: StatePlace, run: SmallRun, declarations: dict[str, str | None]) -> None:
        self.db = db
        self.run = run
        self.name: str = run.sink.options.table
        self.is_created = False
        self.schemas = _KnownTable(db, run.sink.context, declarations=declarations)
        state = _UnstoredState(db, place, run.context.task, self.name)
        self.ownership = _UnstoredClaims(db, state, self.schemas, run.context.task)
        self.writer = _LockedWriter(
            db,
            state,
            self.schemas,
            self.ownership,
            run.context,
            staged=False,
            replaces=True,
            table_per_stream=False,
            on_delete="keep",
        )
        self._pending = PendingRecords()
        self._pending.add_batch(run.batch)

    async def plan_table(self) -> bool:
        """Find the columns of a new table for these records. Returns False if a record or a name does not fit."""
        try:
            self.writer.validate_batch(self.run.batch)
            if not self.run.batch.records:
                await self.writer.create_empty_table(self.name, self.run.batch.schema)
            await self.writer.prepare_writes(self.name, self._pending)
        except _Planned:
            await self.ownership.add_claim(self.name, TableClaim.PUBLISHED)
            return True
        except Retryable:
            raise
        except CollectError:
            return False
        return False

    def is_next_run(self, state: StoredTarget) -> bool:
        summary = self.run.summary
        is_next = decide_publication(summary, state.published) is Publication.REPLACE
        return is_next and state.history.run != summary.run

    def is_same_table(self, table: TableSchema, state: StoredTarget) -> bool:
        """Check that the task has created this table, and would create it in the same way now."""
        planned = self.schemas.columns
        is_same = len(table.columns) == len(planned) and all(
            map(self.db.editor.is_declared_as, table.columns.values(), planned)
        )
        is_claimed = all(
            self.ownership.get_claimed_columns(self.name, claim) <= state.claims.get((self.name, claim), set())
            for claim in _LASTING_CLAIMS
        )
        return is_same and table.primary_key == tuple(self.schemas.key) and is_claimed and state.published is not None

    def build_create_table(self) -> str:
        return self.schemas.build_create_table(self.name, self.schemas.columns, self.schemas.key, if_missing=False)

    async def insert_rows(self, table: TableSchema) -> None:
        """Raise the error of the first row that does not fit."""
        self.schemas.table = table
        self.writer.forget_changed_values()
        writes = await self.writer.prepare_writes(self.name, self._pending)
        if refusals := await self.writer.write(writes, search=False):
            raise refusals[0].error

    def list_digested_columns(self) -> list[Column]:
        return self.ownership.list_written_columns(self.name, self.schemas.table)


@dataclasses.dataclass
class _Group:
    """Runs of one task whose sinks have the same option `schema`."""

    db: Database
    states: StoredTargets
    schema: str | None
    agreed: dict[SmallRun, Position] = dataclasses.field(default_factory=dict)
    """The plans of the runs that are stored."""

    async def commit_runs(self, runs: Sequence[SmallRun]) -> dict[SmallRun, Position]:
        declarations: dict[str, str | None] = {}
        tables = [_SmallTable(self.db, self.states.place, run, declarations) for run in runs]
        async with self.db.transaction():
            tables = [table for table in tables if await table.plan_table()]
        if tables and not self.db.transactional_ddl:
            await self._create_tables_early(tables)
        if tables:
            await self._commit_tables(tables)
        return self.agreed

    async def _create_tables_early(self, tables: Sequence[_SmallTable]) -> None:
        async with self.db.transaction():
            chosen, existing = await self._choose_tables(tables)
            missing = {table: state for table, state in chosen.items() if table.name not in existing}
            await self._store_claims(missing, _LASTING_CLAIMS)
        for table in missing:
            with contextlib.suppress(Permanent):  # it stays missing, and is declined
                await self.db.execute(table.build_create_table())
                table.is_created = True

    async def _commit_tables(self, tables: Sequence[_SmallTable]) -> None:
        """Store the tables that the database accepts."""
        is_written = False
        try:
            async with self.db.transaction():
                stored = await self._write_tables(tables)
                is_written = True  # changed values were counted, so a failed commit must not be repeated
                async with self.db.queue_statements():
                    await self._store_state(stored)
        except CollectError as error:
            if is_written or isinstance(error, Retryable):
                raise
            if half := len(tables) // 2:
                await self._commit_tables(tables[:half])
                await self._commit_tables(tables[half:])
        else:
            self.agreed |= {table.run: table.run.build_plan() for table in stored}

    async def _choose_tables(
        self, tables: Sequence[_SmallTable]
    ) -> tuple[dict[_SmallTable, StoredTarget], Mapping[str, TableSchema]]:
        """Return the ordinary cases with their states, and the descriptions of the tables that exist."""
        db = self.db
        await db.writer.mark_targets([name_target(self.schema, table.name) for table in tables])
        states = await self.states.read_targets([table.name for table in tables], locks=True)
        allowed = []
        for table in tables:
            state = states.get(table.name)
            if state is None or not table.run.accepts_history(state.history):
                continue
            if state.published == (table.run.summary.generation, table.run.summary.run):
                self.agreed[table.run] = state.plan
            elif table.is_next_run(state):
                allowed.append(table)
        if not allowed:
            return {}, {}
        names = [table.name for table in allowed]
        existing = await db.catalog.describe_tables(
            self.schema, [*names, *filter(None, (states[n].staging for n in names))]
        )
        plain = await db.catalog.find_plain_tables(self.schema, [name for name in names if name in existing])
        spellings = Counter(name.casefold() for name in {*await db.catalog.list_tables(self.schema), *names})
        chosen = {}
        for table in allowed:
            state = states[table.name]
            if table.name in existing and not table.is_created:
                is_ordinary = table.name in plain and table.is_same_table(existing[table.name], state)
            else:
                is_ordinary = spellings[table.name.casefold()] == 1
            if is_ordinary and state.staging not in existing:
                chosen[table] = state
        return chosen, existing

    async def _write_tables(self, tables: Sequence[_SmallTable]) -> dict[_SmallTable, StoredTarget]:
        db = self.db
        chosen, existing = await self._choose_tables(tables)
        if not db.transactional_ddl:
            chosen = {table: state for table, state in chosen.items() if table.name in existing}
        missing = [table for table in chosen if table.name not in existing]
        filled = [table for table in chosen if table.name in existing and not table.is_created]
        for table in {db.locate_table(self.schema, table.name)[0]: table for table in missing}.values():
            await table.schemas.ensure_schema(table.name)
        async with db.queue_statements():
            for table in missing:
                await db.execute(table.build_create_table())
            for table in filled:
                await db.execute(f"DELETE FROM {db.quote_table(self.schema, table.name)}")
            described = {**existing, **await db.catalog.describe_tables(self.schema, [table.name for table in missing])}
            for table in chosen:
                await table.insert_rows(described[table.name])
        for table in chosen:
            table.writer.report_changed_values()
        return chosen

    async def _store_state(self, tables: Mapping[_SmallTable, StoredTarget]) -> None:
        """Write what opening, committing and publishing each run would have written."""
        states = self.states
        await states.insert_rows(
            TARGETS, [_describe_target(table) for table, old in tables.items() if not old.published]
        )
        settled = [table for table, old in tables.items() if old.published]
        await states.insert_rows(TARGETS, [*map(_describe_target, settled)], key=["target"])
        await states.forget_runs([table.name for table in settled])
        await states.insert_rows(POSITIONS, [row for table in tables for row in _describe_positions(table)])
        await states.insert_rows(
            TABLES,
            [
                {"target": table.name, "run": table.run.context.run, "name": table.name, "staging": ""}
                for table in tables
            ],
        )
        counts = [{"target": table.name, "name": table.name, "min_rows": table.run.summary.records} for table in tables]
        await states.insert_rows(COUNTS, counts, key=["target", "name"])
        await self._store_claims(tables, [*TableClaim])
        digested = {table.name: table.list_digested_columns() for table in tables if table.run.needs_fingerprint}
        digests = await self.db.reader.digest_tables(self.schema, digested)
        identities = [
            {"target": table.name, "identity": table.run.build_identity(digests.get(table.name, ""))}
            for table in tables
        ]
        await states.insert_rows(IDENTITIES, identities, key=["target"])

    async def _store_claims(self, tables: Mapping[_SmallTable, StoredTarget], kinds: Collection[TableClaim]) -> None:
        rows = [
            {"name": name, "claim": str(claim), "field": field}
            for table, state in tables.items()
            for (name, claim), fields in table.ownership.claims.items()
            if claim in kinds
            for field in sorted(fields - state.claims.get((name, claim), set()))
        ]
        await self.states.insert_rows(CLAIMS_TABLE, rows)


def _describe_target(table: _SmallTable) -> dict[str, Any]:
    context = table.run.context
    run = {"generation": context.generation, "run": context.run}
    return {"target": table.name, **run, "published_generation": context.generation, "published": context.run}


def _describe_positions(table: _SmallTable) -> list[dict[str, Any]]:
    run = table.run
    shards = [(run.context.shard, run.batch.end, run.summary.records), ("plan", run.build_plan(), 0)]
    return [
        {
            "target": table.name,
            "run": run.context.run,
            "shard": shard,
            "position": encode_position(position),
            "records": records,
            "high": encode_position(None),
            "published": PUBLISHED,
        }
        for shard, position, records in shards
    ]


async def commit_small_runs(db: Database, place: StatePlace, runs: Sequence[SmallRun]) -> dict[SmallRun, Position]:
    """See `CommitsSmallRuns`. The sinks of the runs differ only in their table."""
    first = runs[0]
    return await _Group(db, StoredTargets(db, place, first.context.task), first.sink.options.schema).commit_runs(runs)


async def inspect_tables(
    context: PluginContext, task: str, names: Sequence[str], needs_fingerprint: Callable[[SinkContent], bool]
) -> dict[str, InspectedTable]:
    """Do what `SqlSink.read_content` does, for the tables that are missing or are as the task has left them."""
    schema = context.options.schema
    if (path := context.options.parsed_url.path) and not context.roots.resolve(path).exists():
        return dict.fromkeys(names, InspectedTable(SinkContent()))
    db = await connect_sink_reader(context, allow_hidden_rows=True)
    try:
        async with db.transaction(read_only=True):
            place = await locate_state(db, schema)
            if await place.has_table(db, CLAIMS_TABLE):
                states = await StoredTargets(db, place, task).read_targets(names, locks=False)
            else:
                states = {name: StoredTarget() for name in names}
            existing = await db.catalog.describe_tables(schema, [*states])
            contents = {name: SinkContent(history=states[name].history) for name in states.keys() - existing.keys()}
            owned = {name: columns for name in existing if (columns := _list_own_columns(db, name, existing, states))}
            for name, rows in (await _count_rows(db, schema, [*owned])).items():
                if rows == states[name].min_rows and rows < MAX_VERIFIED_ROWS:
                    contents[name] = SinkContent(history=states[name].history, has_records=rows > 0)
            wanted = {name: owned[name] for name, content in contents.items() if needs_fingerprint(content)}
            digests = await db.reader.digest_tables(schema, wanted)
    finally:
        await db.close()
    return {name: InspectedTable(content, digests.get(name, "")) for name, content in contents.items()}


def _list_own_columns(
    db: Database, name: str, tables: Mapping[str, TableSchema], states: Mapping[str, StoredTarget]
) -> list[Column]:
    """Return the columns of a settled table. Empty unless the task writes all of them."""
    columns = index_columns(db, tables[name])
    written = states[name].claims.get((name, TableClaim.WROTE), set())
    is_own = states[name].published is not None and columns.keys() <= written
    return [*columns.values()] if is_own else []


async def _count_rows(db: Database, schema: str | None, names: Sequence[str]) -> dict[str, int]:
    """Count up to `MAX_VERIFIED_ROWS` rows of each table, in one statement."""
    counts = [
        f"SELECT {index}, COUNT(*) FROM (SELECT 1 AS one FROM {db.quote_table(schema, name)} "
        f"LIMIT {MAX_VERIFIED_ROWS}) AS first_rows"
        for index, name in enumerate(names)
    ]
    rows = await db.fetch_rows(" UNION ALL ".join(counts)) if counts else ()
    return {names[index]: int(count) for index, count in rows}
