"""Stores the first runs of small tasks that upsert into one table, many of them in one transaction.

While a transaction is under way, the tasks that arrive wait for the next one. So a single task waits for nothing, and
the groups grow with the load. The transaction holds the rows of each task and its receipt (see `receipts`).
A task of which the database has any trace is left out.

Nothing fails here. A task that cannot be stored as it is gets *declined*, and then runs like any other task, which
creates columns, makes dead letters and reports errors. If the database refuses a row, the group is cut in halves until
the task with that row is alone. If the outcome of a commit is unknown, the declined tasks find their receipts.

Only a table that another task has written already is used. A task that has a table to itself owns it, and may replace
its rows; see `plugins.sql.writing.ownership`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import contextlib
import itertools
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from collect_node.plugin import (
    Batch,
    CollectError,
    FirstRun,
    Permanent,
    PluginContext,
    Record,
    RecordError,
    Schema,
    SinkContext,
)
from collect_node.plugin.changes import CHANGE
from plugins.sql.connection import connect_database, name_target
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sql.state_place import locate_state
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.receipts import Receipt
from plugins.sql.writing.schema_manager import SchemaManager
from plugins.sql.writing.sequences import advance_sequences
from plugins.sql.writing.state import IDENTITIES, TABLES, TARGETS, StateTables
from plugins.sql.writing.writer import PendingRecords, ShardWriter

GROUP_TASK = "(several tasks)"
"""Stands for all tasks with a receipt in `_collect_tables`, so that no other task takes the table for its own."""
MAX_TASKS = 400
MAX_RECORDS = 20_000
"""The limits of one transaction."""
SETUP_DELAY = 0.1
MAX_SETUP_WAITS = 10
"""How many seconds, and how often, the other tasks wait while a declined one creates the table or a column."""
IDLE_TIMEOUT = 60.0
"""Seconds after which an unused group is forgotten."""


@dataclass(slots=True, eq=False)
class _Member:
    """`shape`: equal for the tasks whose records have the same fields and types. `stored`: the result for the task."""

    run: FirstRun
    records: list[Record]
    shape: tuple[tuple[str, ...], Schema]
    stored: "asyncio.Future[bool]" = field(default_factory=asyncio.Future)

    def set_result(self, *, stored: bool) -> None:
        if not self.stored.done():
            self.stored.set_result(stored)


class _UnstoredState(StateTables):
    """Keeps the writer from storing state of its own."""

    async def upsert_row(self, table: str, row: dict[str, Any], *key: str) -> None:
        pass


class _UnstoredClaims(TableOwnership):
    """The claims of a task that has just joined a table. Its receipt stores them."""

    async def record_existing_rows(self, name: str) -> None:
        pass

    async def refresh_claims(self, only: str = "") -> None:
        pass

    async def add_claim(self, name: str, claim: TableClaim, columns: Any = ("",)) -> None:
        self._claims[name, claim] = {*map(self.db.fold_case, columns)}

    async def claim_fields(self, name: str, fields: Collection[str], *, appends: bool) -> None:  # noqa: ARG002 -- as above
        await self.add_claim(name, TableClaim.WROTE, fields)


async def commit_in_group(context: PluginContext, run: FirstRun) -> bool:
    """Store the run together with others, as `CommitsFirstRun` describes. `context`: that of an SQL sink."""
    if context.shared is None:
        return False
    key = (CommitGroup, context.network, context.roots, msgspec.json.encode(context.options), *run.context.key)
    if key not in context.shared:
        context.shared[key] = CommitGroup(context, run.context.key, key)
    group: CommitGroup = context.shared[key]
    return await group.commit_run(run)


class CommitGroup:
    """The tasks of one worker process that have the same sink. `entry`: its key in `context.shared`."""

    def __init__(self, context: PluginContext, key: Sequence[str], entry: Hashable) -> None:
        self._context = context
        self._entry = entry
        self._options = context.options
        self._shard = SinkContext(task=GROUP_TASK, run="", shard="", mode="upsert", key=key)
        self._queue: list[_Member] = []
        self._task: asyncio.Task[None] | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._schemas: SchemaManager
        self._version: str | None = None
        """The version of the table that `_schemas` knows."""
        self._setup_waits = 0

    async def commit_run(self, run: FirstRun) -> bool:
        records = [record for batch in run.batches for record in batch.records]
        names = tuple(dict.fromkeys(name for record in records for name in record))
        if CHANGE in names or any(batch.schema.fields and not batch.records for batch in run.batches):
            return False
        if len(schemas := {batch.schema for batch in run.batches if batch.records}) > 1:
            return False
        self._queue.append(member := _Member(run, records, (names, next(iter(schemas), Schema()))))
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._drain_queue())
        return await member.stored

    async def close(self) -> None:
        """Wait for the transactions that are under way."""
        if self._task is not None:
            await self._task

    async def _drain_queue(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        while self._queue:
            try:
                await self._commit_queued_runs()
            except Exception as error:  # noqa: BLE001 -- each task meets the error again, and reports it
                self._version = None
                if not isinstance(error, CollectError):
                    self._context.log("a shared commit failed unexpectedly", error=type(error).__name__)
        self._task = None
        shared = self._context.shared or {}
        self._expiry = asyncio.get_running_loop().call_later(IDLE_TIMEOUT, shared.pop, self._entry, None)

    async def _commit_queued_runs(self) -> None:
        """Commit on one connection until the queue is empty. An error declines the tasks that it concerns."""
        members = self._take_members()
        try:
            target = name_target(self._options.schema, self._options.table)
            db = await connect_database(self._context, target=target)
            try:
                await db.writer.enforce_constraints()
                while members:
                    await self._wait_for_setup(await self._commit_members(db, members))
                    members = self._take_members()
            finally:
                await db.close()
        finally:
            for member in members:
                member.set_result(stored=False)

    def _take_members(self) -> list[_Member]:
        count = records = 0
        while count < min(len(self._queue), MAX_TASKS) and records < MAX_RECORDS:
            records = records + len(self._queue[count].records)
            count = count + 1
        members = self._queue[:count]
        self._queue = self._queue[count:]
        return members

    async def _wait_for_setup(self, unfit: list[_Member]) -> None:
        """Decline one of the tasks for which the table is not ready. It will probably make it ready for the others."""
        self._setup_waits = self._setup_waits + 1 if unfit else 0
        declined = 1 if self._setup_waits <= MAX_SETUP_WAITS else len(unfit)
        for member in unfit[:declined]:
            member.set_result(stored=False)
        if unfit[declined:]:
            self._queue[:0] = unfit[declined:]
            await asyncio.sleep(SETUP_DELAY)

    async def _commit_members(self, db: Database, members: list[_Member]) -> list[_Member]:
        """Store or decline the tasks, except those for which the table is not ready. Returns these."""
        members = [member for member in members if not member.stored.done()]  # a job may have been cancelled
        try:
            async with db.transaction():
                stored, unfit = await self._write_members(db, members)
        except CollectError as error:
            if error.code == "source-missing":
                self._version = None
                return members
            if error.code not in ("value", "refused", "conflict", "type"):
                raise
            stored = []
            unfit = []
            half = len(members) // 2
            for part in (members[:half], members[half:]) if half else ():
                unfit += await self._commit_members(db, part)
        for member in {*members}.difference(unfit):
            member.set_result(stored=member in stored)
        return unfit

    async def _write_members(self, db: Database, members: list[_Member]) -> tuple[Collection[_Member], list[_Member]]:
        """Write the tasks that are new and fit the table. Returns them, and those that do not fit. Raises a refusal."""
        state = StateTables(db, await locate_state(db, self._options.schema), GROUP_TASK, self._options.table)
        tasks = [member.run.context.task for member in members]
        known = await _find_known_tasks(db, state, self._options.table, tasks)
        if (writer := await self._create_writer(db, state, registered=GROUP_TASK in known)) is None:
            return (), members
        shapes: dict[Hashable, list[_Member]] = {}
        for member in members:
            with contextlib.suppress(RecordError):
                if member.run.context.task not in known and writer.validate_records(member.records):
                    shapes.setdefault(member.shape, []).append(member)
        receipts = dict[_Member, str]()
        unfit = list[_Member]()
        for alike in shapes.values():
            if (fields := await self._write_records(writer, alike)) is None:
                unfit += alike
            else:
                receipts |= {member: _build_receipt(member, fields).encode_row() for member in alike}
        if receipts:
            await _insert_receipts(db, state, self._options.table, receipts)
            await advance_sequences(db, writer.schemas, self._options.table)
        return receipts, unfit

    async def _create_writer(self, db: Database, state: StateTables, *, registered: bool) -> ShardWriter | None:
        """Create a writer that knows the table as it is now. None: it is missing, or no other task writes it."""
        options = self._options
        if not registered:
            if not await state.find_other_writer(options.table):
                return None
            await state.upsert_row(TABLES, {"run": "", "name": options.table, "staging": ""}, "run", "name")
        version = await db.catalog.read_table_version(options.schema, options.table)
        if version is None or version != self._version:
            self._schemas = SchemaManager(db, self._context, may_alter=False)
            self._version = version
        self._schemas.use_database(db)
        if await self._schemas.describe_table(options.table) is None:
            return None
        unstored = _UnstoredState(db, state.place, GROUP_TASK, options.table)
        ownership = _UnstoredClaims(db, unstored, self._schemas, GROUP_TASK)
        return ShardWriter(
            db,
            unstored,
            self._schemas,
            ownership,
            self._shard,
            staged=False,
            replaces=False,
            table_per_stream=False,
            on_delete="keep",
        )

    async def _write_records(self, writer: ShardWriter, members: list[_Member]) -> list[str] | None:
        """Upsert the records of tasks of one shape, and return their fields. None: the table would have to change."""
        name = self._options.table
        pending = PendingRecords()
        for member in members:
            pending.add_batch(Batch("", member.records, None, None, schema=member.shape[1]))
        try:
            writes = await writer.prepare_writes(name, pending)
        except Permanent as error:
            if error.code != "column":
                raise
            return None
        if writer.has_changed_values:
            raise Permanent("each task must count its own changed values", code="value")
        if refusals := await writer.write(writes, search=False):
            raise refusals[0].error
        return sorted(writer.ownership.get_claimed_columns(name, TableClaim.WROTE)) if writes else []


async def _find_known_tasks(db: Database, state: StateTables, target: str, tasks: Sequence[str]) -> set[str]:
    """Find the tasks that have state at this target. `GROUP_TASK` is among them if it is registered."""
    names = state.quoted_names
    values = (target, *tasks, GROUP_TASK)
    where = f"WHERE target = {PLACEHOLDER} AND task IN ({', '.join(PLACEHOLDER * (len(tasks) + 1))})"
    statement = (
        f"SELECT task FROM {names[IDENTITIES]} {where} UNION ALL "
        # Older state tables lack this column. The error declines the tasks, and each then explains it.
        f"SELECT task FROM {names[TARGETS]} {where} AND state_format IS NOT NULL UNION ALL "
        f"SELECT task FROM {names[TABLES]} WHERE target = {PLACEHOLDER} AND task = {PLACEHOLDER}"
    )
    return {task for (task,) in await db.fetch_rows(statement, *values, *values, target, GROUP_TASK)}


async def _insert_receipts(db: Database, state: StateTables, target: str, receipts: Mapping[_Member, str]) -> None:
    """Raise Permanent (code "refused") if another executor of one of these tasks has come first."""
    rows = sorted((member.run.context.task, target, receipt) for member, receipt in receipts.items())
    placeholders = ", ".join([f"({PLACEHOLDER}, {PLACEHOLDER}, {PLACEHOLDER})"] * len(rows))
    statement = f"INSERT INTO {state.quoted_names[IDENTITIES]} (task, target, identity) VALUES {placeholders}"
    await db.execute(statement, *itertools.chain.from_iterable(rows))


def _build_receipt(member: _Member, fields: list[str]) -> Receipt:
    run = member.run
    context = member.run.context
    shards = {context.shard: (run.position, len(member.records))} | ({"plan": (run.plan, 0)} if run.plan else {})
    return Receipt(run.identity, context.generation, context.run, shards, fields)
