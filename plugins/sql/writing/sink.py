"""Writes records into tables. Each commit stores records and position in one transaction.

`upsert` writes into the user's table at once. `append` and `replace` write into a staging table, which records the
shard of each row. So do all runs of a new generation, until one of them is published. Publishing moves the rows of
finished shards into the user's table in one transaction. They are added to the rows there or replace them. A run that
was published with some of its shards may be published again with more of them.

Tables are created and changed before the transaction, because MySQL would end it. So two shards may do this at the
same moment; the slower one then checks the table again.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any

import msgspec

from collect_node._data.types import TYPE_WORDS, parse_type
from collect_node._plugin.bookmarks import occurs_in_bookmarks
from collect_node._plugin.changes import Alteration
from collect_node._plugin.context import TARGET
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy
from collect_node._plugin.data import EncodedRows, SinkContent
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about
from collect_node._plugin.runs import (
    Publication,
    decide_publication,
    is_same_position,
    require_position,
)
from collect_node._plugin.tables import (
    STREAM_PLACEHOLDER,
    OnDeleteOption,
    ReplaceBy,
    check_type_names,
    choose_on_delete,
    find_ignored_deletes,
)
from collect_node.platform.files import path_exists
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Erasable,
    Erasure,
    Field,
    Flushable,
    Permanent,
    Position,
    RecordError,
    RecordsRefused,
    Repairable,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
)
from plugins.catalog.capabilities import (
    AcceptsEncodedRows,
    AltersMirrors,
    CommitsGroups,
    DeletesByKey,
    DiscardsRuns,
    HasReferences,
    InspectedTable,
    KeepsScopes,
    KeptRows,
    ListsCopies,
    OpensAtPosition,
    ReadsDefinitions,
    References,
    ReopensGenerations,
    RowKeys,
    RunCommit,
    RunsSql,
    ScopePart,
    TracksNewestRows,
    VerifiesFilledTables,
)
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX
from plugins.shared.tables.row_marks import (
    RowCheck,
    RowMark,
    mark_newest_rows,
)
from plugins.sql.catalog import read_selected_definitions
from plugins.sql.connection import (
    OPERATIONAL_OPTIONS,
    SqlTableOptions,
    connect_database,
    connect_sink_reader,
    list_database_files,
    name_target,
)
from plugins.sql.database import MAX_GROUP_TABLES, MAX_NARROW_ROW_BYTES, Database
from plugins.sql.state_place import StatePlace, locate_state
from plugins.sql.url import Dialect
from plugins.sql.writing import contents, newest_rows
from plugins.sql.writing.group_commit import GroupCommit
from plugins.sql.writing.mirror import Mirror
from plugins.sql.writing.moves import RowMover, TableMove
from plugins.sql.writing.own_rows import OwnRows
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.publish import SqlPublisher, publish_runs
from plugins.sql.writing.read_back import TableCopy
from plugins.sql.writing.related import RelatedTables, find_references
from plugins.sql.writing.schema_manager import SchemaManager, add_server_zone
from plugins.sql.writing.scope_list import erase_scope_rows, read_scope_rows, write_scope_rows
from plugins.sql.writing.scopes import admit_scope, check_scope_batch, check_scope_key
from plugins.sql.writing.state import (
    CLAIMS_TABLE,
    NEW_CHECKPOINT,
    POSITIONS,
    PUBLISHED,
    STAGED,
    TABLES,
    TARGETS,
    StateTables,
    build_identity_row,
)
from plugins.sql.writing.table_states import COMPACT_TASKS, StoredStates, insert_first_identity, load_expanded_state
from plugins.sql.writing.transfer import ColumnWidened, RowTransfer, erase_rows
from plugins.sql.writing.triggers import move_and_compare
from plugins.sql.writing.verify import SqlVerifier
from plugins.sql.writing.writer import PendingRecords, RefusedWrite, ShardWriter, TableWrite, list_other_key_tables

MAX_ROWS_PER_COMMIT = 20_000
"""The sink asks for a commit at this many records: about 30 MB, and a transaction of less than a second."""
MAX_BYTES_PER_COMMIT = 8 << 20
"""The sink also asks for a commit at this many bytes of JSON."""
MAX_COMMIT_ATTEMPTS = 5
"""Attempts at a commit that conflicts with other transactions."""


class SqlSinkOptions(SqlTableOptions):
    table: Annotated[
        str,
        about(
            "The table. It is created if it is missing. `{stream}` stands for the name of the source table.",
            "orders",
            "shop_{stream}",
        ),
    ]
    schema: Annotated[
        str | None,
        about(
            "The schema of the table (in MySQL, a database). `*`: `table` includes the schema, as in `sales.notes`, "
            'which is created if it is missing. That is the default for `table = "{stream}"` if the source reads all '
            "schemas.",
            "public",
        ),
    ] = None
    types: Annotated[
        dict[str, str],
        about(
            f"The types of new columns: {TYPE_WORDS}. By default they follow the source and the values.",
            {"price": "decimal(10,2)", "paid_at": "timestamp"},
        ),
    ] = {}

    on_delete: OnDeleteOption = None
    replace_by: ReplaceBy = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if not is_table_name(self.table, self.dialect):
            allowed = f"a name without the prefix {' or '.join(_list_reserved_prefixes(self.dialect))}"
            raise InvalidOption("table", f"{self.table!r} is not a valid table name", allowed=allowed)
        if not (self.schema or "").isprintable():
            raise InvalidOption("schema", "contains a control character", remedy="remove it")
        self.check_schema(self.schema)
        check_type_names(self.types)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        yield from find_ignored_deletes(self.on_delete, usage)


class SqlSink(
    Sink[SqlSinkOptions],
    Verifiable,
    ReopensGenerations,
    Repairable,
    Erasable,
    Flushable,
    AltersMirrors,
    RunsSql,
    HasReferences,
    CommitsGroups,
    AcceptsEncodedRows,
    ReadsDefinitions,
    ListsCopies,
    OpensAtPosition,
    KeepsScopes,
    TracksNewestRows,
    DeletesByKey,
    DiscardsRuns,
    VerifiesFilledTables,
):
    """Tables of MySQL, MariaDB, PostgreSQL, SQLite and DuckDB."""

    operational_options = OPERATIONAL_OPTIONS | {"allow_hidden_rows"}
    defining_options = frozenset({"table", "schema", "types", "on_delete", "replace_by", "url", "path", "engine"})
    modes = frozenset({"upsert", "append", "replace"})
    stages_runs = keeps_bookmarks = separates_sites = True
    list_paths = staticmethod(list_database_files)
    refuses_at_commit = typed = mirrors_changes = removes_rows = True
    stream_options = ("table",)
    _writer: ShardWriter
    _history: SinkHistory

    def __init__(self) -> None:
        self._db: Database | None = None
        self._mirror: Mirror | None = None
        self._pending: dict[str, PendingRecords] = {}
        self._names = DestinationNames()
        self._candidates: list[RowMark] = []
        """The newest rows that this shard has committed."""
        self._admitted: set[str] = set()
        self._count = self._bulk_count = self._size = 0
        self._expects_new_keys = False
        """This is the first run of an upsert, and the table has not had any of the keys so far."""

    @staticmethod
    def choose_column(options: SqlSinkOptions, field: Field) -> Field | None:
        if field.name in options.types:
            field = Field(field.name, parse_type(options.types[field.name]), field.nullable)
        choose = options.dialect.choose_column
        return choose(field) if choose else None

    @property
    def accepted_encoding(self) -> str:
        return "" if self.context.scope else self.options.parsed_url.dialect.row_encoding

    @property
    def _sweeps_rows(self) -> bool:
        """Whether a full upsert deletes or marks the rows that it has not seen."""
        return choose_on_delete(self.options.on_delete, changes=False) != "keep"

    @property
    def _lacks_file(self) -> bool:
        return bool(path := self.options.parsed_url.path) and not path_exists(self.context.roots.resolve(path))

    @property
    def needs_commit(self) -> bool:
        if self._mirror is not None:
            return self._mirror.is_full
        return self._count - self._bulk_count >= MAX_ROWS_PER_COMMIT or self._size >= MAX_BYTES_PER_COMMIT

    async def open(self, context: SinkContext) -> Checkpoint:
        """Raise Permanent if a newer run of the task has already opened the table."""
        return await self.open_at(context, None)

    async def open_at(self, context: SinkContext, position: Position) -> Checkpoint:
        if context.mode == "upsert" and not (context.key or context.changes):
            raise Permanent("mode upsert needs key, the fields that identify a row", code="options")
        self._context = context
        db = await self._ensure_connected(context.task)
        self._schemas.adopt_zones(self._history)
        if self.context.scope:
            check_scope_key(self.context.scope, context.key)
            if STREAM_PLACEHOLDER not in self.options.table:
                await self._admit_scope(self.options.table)

        async with db.transaction():
            stored = await self._open_shard(db, context, position)
        if self._status != STAGED:
            await db.writer.enforce_constraints()
        return stored

    async def _admit_scope(self, name: str) -> None:
        if name not in self._admitted:
            await admit_scope(self._ownership, name)
            self._admitted.add(name)

    async def _open_shard(self, db: Database, context: SinkContext, start: Position) -> Checkpoint:
        """Claim the sink table, decide whether the run is staged, and create its writer.

        Returns the stored checkpoint.
        """
        await self._verifier.restart_emptied_upsert(context, deletes=self._sweeps_rows)
        published = await self._state.fence_older_runs(context)
        # Even an append replaces the rows if it is the first run of a new generation.
        as_append = RunSummary(task=context.task, run=context.run, generation=context.generation)
        starts_over = decide_publication(as_append, published) is Publication.REPLACE
        # Changes from a log must be visible at each commit, because their run may never end.
        staged = (context.mode != "upsert" or starts_over) and not context.changes
        self._status = STAGED if staged else PUBLISHED
        self._expects_new_keys = published is None and not (staged or context.changes or self.context.scope)

        stored = await self._state.read_checkpoint(context.run, context.shard)
        if stored is None:
            stored = Checkpoint(start, committed_records=0)
            await self._state.write_checkpoint(context.run, context.shard, stored, self._status)

        if context.changes and context.mode == "upsert":  # in another mode, the changes are kept as a history
            self._mirror = Mirror(
                db,
                self._state,
                self._schemas,
                self._ownership,
                context,
                choose_on_delete(self.options.on_delete, changes=True),
            )
            return stored

        self._writer = ShardWriter(
            db,
            self._state,
            self._schemas,
            self._ownership,
            context,
            staged=staged,
            replaces=context.replaces or starts_over,
            table_per_stream=STREAM_PLACEHOLDER in self.options.table,
            on_delete=choose_on_delete(self.options.on_delete, changes=False),
            starts_over=starts_over,
        )
        if STREAM_PLACEHOLDER not in self.options.table:
            await self._writer.open_destination(self.options.table)
        return stored

    async def write(self, batch: Batch) -> None:
        if batch.change is not None and not (batch.records or batch.schema.fields or batch.change.action):
            return  # a checkpoint

        name = self._name_table(batch)
        if self.context.scope:
            check_scope_batch(self.context.scope, batch)
            await self._admit_scope(name)
        if self._mirror is not None:
            await self._mirror.add_batch(name, batch)
            return

        if batch.change is not None:
            self._names.add_table(name, batch.stream)
        size = self._writer.validate_batch(batch)
        has_only_schema = batch.schema.fields and not batch.records
        if has_only_schema and (batch.start == batch.end or batch.change):  # the source table is empty
            await self._writer.create_empty_table(name, batch.schema)
        self._pending.setdefault(name, PendingRecords()).add_batch(batch)
        self._count_batch(batch, size)

    def _count_batch(self, batch: Batch, size: int) -> None:
        """Add a batch to the counts behind `needs_commit`. For bulk rows, the database may have a limit of its own."""
        if not batch.removes:
            self._count += len(batch.records)

        db = self._writer.db
        bulk_limit = db.column_commit_bytes if isinstance(batch.records, Columns | EncodedRows) else 0
        has_wide_rows = size > len(batch.records) * MAX_NARROW_ROW_BYTES
        if has_wide_rows and not db.is_columnar:  # a larger commit would mainly cost memory
            bulk_limit = min(bulk_limit, MAX_BYTES_PER_COMMIT)
        if bulk_limit:
            self._bulk_count += len(batch.records)
            self._size += size * MAX_BYTES_PER_COMMIT // bulk_limit
        else:
            self._size += size

    def _name_table(self, batch: Batch) -> str:
        if STREAM_PLACEHOLDER in self.options.table and not batch.stream:
            raise Permanent(
                "the source has no table name to put into {stream}; set `stream` in [source]", code="options"
            )
        name = self.options.table.replace(STREAM_PLACEHOLDER, batch.stream)
        if not is_table_name(name, self.options.dialect):
            raise Permanent(
                f"the source table {batch.stream!r} gives the invalid table name {name!r}; leave it out, or put a "
                "prefix before {stream} in `table`",
                code="options",
            )
        return name

    async def check_batch(self, batch: Batch) -> None:
        if self._mirror is None:
            self._writer.validate_batch(batch)

    async def flush(self, expected: Position) -> None:
        assert self._mirror is not None
        await self._mirror.store_changes(expected, None)

    async def alter_mirror(self, expected: Position, stream: str, alteration: Alteration) -> None:
        assert self._mirror is not None
        name, new_name = (
            self._name_table(Batch(label, [], None, None)) for label in (stream, alteration.new_name or stream)
        )
        await self._mirror.alter_table(expected, name, new_name, alteration)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Raise RecordsRefused if the database refuses rows. The next call then stores the other records."""
        if self._mirror is not None:
            await self._mirror.store_changes(expected, to)
            return
        if not (self._count or self._size) and is_same_position(to.position, expected):  # nothing to store
            return

        conflicts = 0
        search = False
        while True:
            try:
                await self._try_commit(expected, to, search=search)
            except _RolledBack as rolled_back:
                if search:  # each refusal is a single row now
                    errors = [
                        RecordError(write.records[0], self._writer.db.writer.describe_refusal(error), code=error.code)
                        for write, error in rolled_back.refusals
                    ]
                    raise self._discard_refused_records(errors) from None
                # Plain inserts may only have met an existing key, so they are repeated as upserts before any search.
                search = not any(write.expects_new_keys for write, _ in rolled_back.refusals)
                self._expects_new_keys = False
            except RecordsRefused as refused:
                raise self._discard_refused_records(await self._explain_outdated(refused.errors)) from None
            except CollectError as error:
                conflicts += 1
                if error.code != "conflict" or conflicts == MAX_COMMIT_ATTEMPTS:
                    self._clear_pending_records()
                    raise
                await asyncio.sleep(random.uniform(0, 0.1 * conflicts))
            else:
                self._clear_pending_records()
                self._writer.report_changed_values()
                return

    async def commit_many(self, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
        # Usually the state tables exist. A server then needs no transaction besides that of the group.
        schema = self.options.schema
        if self._db is None and not self.options.parsed_url.path:
            async with await self._open_database() as db:
                group = GroupCommit(db, StatePlace(schema), schema, locates_state=True)
                with contextlib.suppress(Permanent):
                    return await self._store_group(group, commits)

        db = await self._ensure_connected(COMPACT_TASKS)
        return await self._store_group(GroupCommit(db, self._state.place, schema), commits)

    async def _store_group(self, group: GroupCommit, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
        await group.db.writer.enforce_constraints()
        await group.store_runs([commit for commit in commits if commit.plugin.options.schema == group.schema])
        return group.stored

    async def list_references(self, tables: Sequence[str]) -> Mapping[str, References]:
        async with await connect_database(
            self.context, target=name_target(self.options.schema, self.options.table)
        ) as db:
            return await find_references(db, SchemaManager(db, self.context), tables)

    @classmethod
    async def inspect_sinks(
        cls, task: str, sinks: Sequence[Sink[Any]], needs_fingerprint: Callable[[SinkContent], bool]
    ) -> Sequence[InspectedTable | None]:
        inspected: dict[Sink[Any], InspectedTable | None] = {}
        for group in _group_sinks(sinks):
            names = [sink.options.table for sink in group]
            with contextlib.suppress(Permanent):  # the table concerned reports it
                tables = await contents.inspect_tables(group[0].context, task, names, needs_fingerprint)
                inspected |= zip(group, map(tables.get, names), strict=True)
        return list(map(inspected.get, sinks))

    async def publish(self, run: RunSummary) -> None:
        gaps: list[NoticeText] = []

        async def move_rows(moves: Sequence[TableMove]) -> None:
            gaps[:] = await move_and_compare(RowMover(publisher.db, self._schemas), moves)

        while True:
            publisher = await self._create_publisher(run)
            # A column becomes text only once, so this loop ends.
            with contextlib.suppress(ColumnWidened):
                await publish_runs([publisher], move_rows)
                break
        for gap in gaps:
            self.context.report(gap)

    async def publish_together(self, runs: Mapping[str, RunSummary]) -> None:
        db = await self._ensure_connected(next(iter(runs.values())).task)
        on_delete = choose_on_delete(self.options.on_delete, changes=False)
        await RelatedTables(db, self.context, self._state.place, on_delete).publish(runs)
        self._schemas.forget_table(self.options.table)

    @staticmethod
    def is_case_sensitive(options: SqlSinkOptions) -> bool:
        return options.dialect.case_sensitive

    async def find_references(self, task: str) -> References:
        name = self.options.table
        return (await find_references(await self._ensure_connected(task), self._schemas, [name]))[name]

    async def read_definitions(self) -> Definitions:
        table = None if STREAM_PLACEHOLDER in self.options.table else self.options.table
        async with await connect_sink_reader(self.context, allow_hidden_rows=True) as db:
            return await read_selected_definitions(db, self.options.schema, table)

    async def list_copies(self, task: str) -> Sequence[str]:
        async with await connect_sink_reader(self.context) as db, db.transaction(read_only=True):
            return await StoredStates(db, await locate_state(db, self.options.schema)).list_sink_tables(task)

    async def read_content(self, task: str) -> SinkContent:
        schema = self.options.schema
        name = self.options.table
        if self._lacks_file:
            return SinkContent()

        async with await connect_sink_reader(self.context, allow_hidden_rows=True) as db:
            has_rows = await self._has_user_rows(db)
            place = await locate_state(db, schema)
            if not await place.has_table(db, CLAIMS_TABLE):  # the state tables must not be created yet
                return SinkContent(
                    history=add_server_zone(db, SinkHistory()), has_records=has_rows, is_foreign=has_rows
                )

        history = await self.read_history(task)
        ownership = self._ownership
        is_as_published = (
            ownership.has_claim(name, TableClaim.PUBLISHED)
            and not await self._verifier.has_other_count(name)
            and not await ownership.has_added_values(name)
        )
        is_foreign = await ownership.is_table_shared(name) or (has_rows and not is_as_published)
        return SinkContent(history=history, has_records=has_rows, is_foreign=is_foreign)

    async def _has_user_rows(self, db: Database) -> bool:
        """Check whether the table has rows, other than those of an extension or of another scope."""
        schema = self.options.schema
        name = self.options.table
        table = await db.catalog.describe_table(schema, name)
        where = f"WHERE {table.user_rows}" if table and table.user_rows else ""
        values: Sequence[Any] = ()
        if table and self.context.scope.column in table.columns:
            own = SchemaManager(db, self.context).own_rows
            where = f"WHERE {own.text}"
            values = own.values

        first_row = f"SELECT 1 FROM {db.quote_table(schema, name)} {where} LIMIT 1"  # noqa: S608 -- quoted
        return table is not None and bool(await db.fetch_rows(first_row, *values))

    async def compute_fingerprint(self, task: str, previous: str) -> str:  # noqa: ARG002 -- the contract's
        """Leave out the columns that others have added: `read_content` notices their values."""
        db = await self._ensure_connected(task)
        name = self.options.table
        columns = self._ownership.list_written_columns(name, await self._schemas.describe_table(name))
        return await db.reader.digest_table(await self._schemas.quote_only(name), columns) if columns else ""

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        async with self._open_copy(copy) as table:
            if table is None:
                return msgspec.structs.replace(stored, repair_obstacle="its database does not exist; run the task")
            async with table.db.combine_statements():
                return await table.describe_copy(stored)

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        async with self._open_copy(copy) as table:
            if table is not None:
                async with contextlib.aclosing(table.read_rows(selection)) as batches:
                    async for batch in batches:
                        yield batch

    async def count_copy(self, copy: CopyContext) -> int:
        async with self._open_copy(copy) as table:
            return 0 if table is None else await table.count_rows()

    async def find_highest_value(self, copy: CopyContext, field: str, now: float) -> Any:
        if self._db is not None:  # the pool may have no second connection
            return await newest_rows.find_highest_value(self._verifier, field, now)
        async with self._open_copy(copy) as table:
            return None if table is None else await newest_rows.find_highest_value(table, field, now)

    async def was_erased(self, copy: CopyContext) -> bool:
        async with self._open_copy(copy) as table:
            return table is not None and await table.was_erased()

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        await self._ensure_connected(copy.task)  # the state of the task must be complete
        await self.shutdown()  # the pool may have no second connection
        async with self._open_copy(copy, writes=True) as table:
            assert table is not None
            await table.load_state()
            if self.context.scope:
                check_scope_batch(self.context.scope, repair.rows)
                await admit_scope(table.ownership, table.name)
            return await table.repair_rows(repair)

    @contextlib.asynccontextmanager
    async def _open_copy(self, copy: CopyContext, *, writes: bool = False) -> AsyncGenerator[TableCopy | None, None]:
        """Connect without creating anything. None: the file of the database is missing."""
        options = self.options
        name = self._name_table(Batch(copy.stream, [], None, None))
        if self._lacks_file:
            yield None
            return

        if writes:
            db = await connect_database(self.context, target=name_target(options.schema, options.table))
        else:
            db = await connect_sink_reader(self.context)
        async with db:
            state = StateTables(db, await locate_state(db, options.schema), copy.task, name, scope=self.context.scope)
            schemas = SchemaManager(db, self.context)
            ownership = TableOwnership(db, state, schemas, copy.task)
            yield TableCopy(
                db, state, schemas, ownership, copy, name, choose_on_delete(options.on_delete, changes=copy.changes)
            )

    async def reopen_generation(self, task: str) -> None:
        async with (await self._ensure_connected(task)).transaction():
            await self._state.lower_fence()

    async def track_keys(self, copy: CopyContext, *, has_untracked_rows: bool) -> None:
        await (await self._open_own_rows(copy)).track_keys(has_untracked_rows=has_untracked_rows)

    async def adopt_rows(self, copy: CopyContext) -> None:
        await (await self._open_own_rows(copy)).adopt_rows()

    async def read_keys(self, copy: CopyContext, among: RowKeys | None = None) -> AsyncGenerator[Batch, None]:
        rows = await self._open_own_rows(copy)
        async with contextlib.aclosing(rows.read_rows(RowSelection(keys=among), only_keys=True)) as batches:
            async for batch in batches:
                yield batch

    async def read_own_keys(self, copy: CopyContext, *, unseen_by: str = "") -> AsyncGenerator[Batch, None]:
        async with contextlib.aclosing((await self._open_own_rows(copy)).read_own_keys(unseen_by)) as batches:
            async for batch in batches:
                yield batch

    async def delete_keys(self, copy: CopyContext, run: SinkContext, keys: RowKeys) -> KeptRows:
        return await (await self._open_own_rows(copy)).delete_keys(run, keys)

    async def _open_own_rows(self, copy: CopyContext) -> OwnRows:
        db = await self._ensure_connected(copy.task)
        on_delete = choose_on_delete(self.options.on_delete, changes=False)
        return OwnRows(db, self._state, self._schemas, self._ownership, copy, self.options.table, on_delete)

    async def take_over(self, task: str) -> None:
        db = await self._ensure_connected(task)
        for table in await list_other_key_tables(self._ownership, self.options.table):
            await self._schemas.drop_table(table)
        async with db.transaction():
            await self._state.remove_other_writers()
            await self._ownership.take_over_table(self.options.table)

    async def discard_unpublished(self, task: str) -> None:
        if not (await self.read_content(task)).history.identity:
            return

        db = await self._ensure_connected(task)
        state = self._state
        for run, name, staging in await state.select_rows(TABLES, "run, name, staging"):
            if staging and not await state.select_rows(POSITIONS, "shard", run=run, published=PUBLISHED):
                await self._ownership.drop_staging_table(name, staging)
                async with db.transaction():
                    await self._forget_run(run)

    async def discard_staged_run(self, run: SinkContext) -> None:
        db = await self._ensure_connected(run.task)
        state = self._state
        async with db.transaction():
            await state.read_last_published_run()  # locks the sink table against a publish
            tables = await state.select_rows(TABLES, "name, staging", run=run.run)
            staged = {name: staging for name, staging in tables if staging}
            if not staged:
                return

            # A late publish fails without the positions. They go first, because MySQL commits before it drops a table.
            await state.modify_rows(POSITIONS, "DELETE FROM {table} WHERE records > 0", run=run.run, published=STAGED)
            for name, staging in staged.items():
                await self._ownership.drop_staging_table(name, staging)

            is_partly_published = bool(await state.select_rows(POSITIONS, "shard", run=run.run, published=PUBLISHED))
            if not is_partly_published:
                await self._forget_run(run.run)

    async def _forget_run(self, run: str) -> None:
        """Delete the state of a run without published shards, unless it counts as the last published run."""
        if run != self._history.run:
            for table in (POSITIONS, TABLES):
                await self._state.modify_rows(table, "DELETE FROM {table} WHERE 1 = 1", run=run)

    async def read_history(self, task: str) -> SinkHistory:
        if self._db is None:
            await self._ensure_connected(task)
        else:
            await self._load_state()

        others = {} if self._history.identity or self.context.scope else await self._state.list_other_writers()
        history = add_server_zone(self._ownership.db, self._history)
        if others and await self._schemas.describe_table(self.options.table):
            return msgspec.structs.replace(history, others=others)
        return history

    async def write_identity(self, task: str, identity: str) -> None:
        await self._ensure_connected(task)
        if not self._history.identity:
            # A group may have stored a `CompactState` since we looked, which must be expanded before it is overwritten.
            await insert_first_identity(self._ownership, self.options.table, identity)
            await self._load_state()
            if self._history.identity == identity:
                return
        await self._state.upsert_row(build_identity_row(identity))
        self._history = msgspec.structs.replace(self._history, identity=identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        return await (await self._get_verifier(task)).verify_published(accept=accept)

    async def verify_filled_tables(self, task: str) -> str:
        verifier = await self._get_verifier(task)
        await self._ownership.refresh_claims()
        return await verifier.verify_filled_tables(lambda name: self._ownership.has_claim(name, TableClaim.ERASED))

    async def check_rows(self, task: str, generation: int) -> RowCheck:
        name = self.options.table
        check = await (await self._get_verifier(task)).check_rows(generation)
        if not await self._ownership.is_table_shared(name):
            return check
        has_other_writer = bool(await self._state.find_other_writer(name))
        return msgspec.structs.replace(check, is_shared=True, has_other_writer=has_other_writer)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        verifier = await self._get_verifier(context.task)
        await verifier.restart_emptied_upsert(context, deletes=self._sweeps_rows)
        return await verifier.verify_shards(context, shards, discard=discard)

    async def erase_records(self, erasure: Erasure) -> int:
        await self._ensure_connected(erasure.task)
        return await erase_rows(self._ownership, erasure)

    async def find_remains(self, erasure: Erasure) -> list[str]:
        await self._ensure_connected(erasure.task)
        rows = await self._state.select_rows(POSITIONS, "run, position, high")
        checkpoints = (texts for run, *texts in rows if run)  # the row without a run has the bookmarks
        decoded = ([msgspec.json.decode(text or "null") for text in texts] for texts in checkpoints)
        occurs = any(erasure.occurs_in_checkpoint(*checkpoint) for checkpoint in decoded)
        return [f"the table {POSITIONS}"] if occurs or occurs_in_bookmarks(erasure, self._history.bookmarks) else []

    async def read_scopes(self, task: str, digests: range) -> Sequence[tuple[str, str]]:
        if self._lacks_file:
            return []
        async with await connect_sink_reader(self.context) as db, db.transaction(read_only=True):
            place = await locate_state(db, self.options.schema)
            return await read_scope_rows(db, place, task=task, sink_table=self.options.table, digests=digests)

    async def write_scopes(self, task: str, part: ScopePart, texts: Mapping[int, str]) -> None:
        await self._ensure_connected(task)
        await write_scope_rows(self._ownership, part, texts)

    async def erase_scope(self, task: str, *, plan: bool) -> Mapping[str, int]:
        await self._ensure_connected(task)
        return await erase_scope_rows(self._ownership, plan=plan)

    async def shutdown(self) -> None:
        self._clear_pending_records()
        if self._mirror is not None:
            await self._mirror.roll_back()
        if self._db is not None:
            await self._db.close()
            self._db = None

    async def _create_publisher(self, run: RunSummary) -> SqlPublisher:
        db = await self._ensure_connected(run.task)
        transfer = RowTransfer(db, self._schemas, self._ownership)
        return SqlPublisher(
            db,
            self._state,
            self._schemas,
            self._ownership,
            self._verifier,
            transfer,
            run,
            choose_on_delete(self.options.on_delete, changes=False),
        )

    async def _get_verifier(self, task: str) -> SqlVerifier:
        await self._ensure_connected(task)
        return self._verifier

    async def execute_sql(self, script: str, seconds: float, time_zone: str = "") -> None:
        context = msgspec.structs.replace(self.context, options=msgspec.structs.replace(self.options, timeout=seconds))
        async with await connect_database(context, target=self.options.table, pooled=False, runs_script=True) as db:
            await db.reader.use_time_zone(time_zone or db.server_zone)
            if not await db.execute_script(script):
                raise Permanent("it left a transaction open, which was rolled back; add COMMIT", code="query")

    async def _open_database(self) -> Database:
        options = self.options
        if self.context.scope.column not in ("", TARGET) and options.schema == ALL_SCHEMAS:
            raise Permanent(
                f"{self.context.scope.noun}s may not choose the schema of a table; name one in `schema`",
                code="options",
            )

        db = await connect_database(self.context, target=name_target(options.schema, options.table))
        db.hides_details = bool(self.context.scope)
        return db

    async def _ensure_connected(self, task: str) -> Database:
        """Connect at the first call, and load the state of the task. Creates the state tables if they are missing."""
        if self._db is not None:
            return self._db

        options = self.options
        self._db = await self._open_database()
        self._schemas = SchemaManager(self._db, self.context)
        place = await locate_state(self._db, options.schema)
        if place.lacks_schema and options.schema:
            await self._db.editor.ensure_schema(options.schema)
            place = await locate_state(self._db, options.schema)
        self._state = StateTables(self._db, place, task, options.table, scope=self.context.scope)
        self._ownership = TableOwnership(self._db, self._state, self._schemas, task)
        self._verifier = SqlVerifier(self._db, self._state, self._schemas)

        try:
            await self._load_state()
        except Permanent as error:
            await self._state.refuse_older_tables()
            if error.code != "source-missing":
                raise
            if options.schema:
                await self._db.editor.ensure_schema(options.schema)
            await self._state.ensure_tables()
            await self._ownership.ensure_claims_table()
            await self._load_state()
        return self._db

    async def _load_state(self) -> None:
        """Raise Permanent (code "source-missing") if the tables of the state do not exist yet."""
        self._history = await load_expanded_state(self._ownership, self.options.table)

    async def _try_commit(self, expected: Position, to: Checkpoint, *, search: bool) -> None:
        """Store records and position in one transaction. `search`: find each row that the database refuses.

        A search excludes the other shards. MySQL keeps the locks of statements that were undone, and these would make
        the shards wait for each other.
        """
        context = self._context
        state = self._state
        db = await self._ensure_connected(self._context.task)

        self._writer.forget_changed_values()
        writes: dict[str, list[TableWrite]] = {}  # a history has no foreign keys, so each table is written by itself
        overwritten = []  # pairs of another task's key table, and a write whose keys must be marked there
        for name, pending in self._pending.items():
            with self._names.blame(name):
                key_tables = await list_other_key_tables(self._ownership, name) if context.mode == "upsert" else []
                prepared = await self._writer.prepare_writes(name, pending, columnar=not (search or key_tables))
                overwritten += [(table, write) for table in key_tables for write in prepared]
                if self._expects_new_keys:
                    prepared = await self._writer.expect_new_keys(name, prepared)
            writes.setdefault(name if context.changes else "", []).extend(prepared)

        batches = [batch for pending in self._pending.values() for batch in pending.batches]
        candidates = mark_newest_rows(context, batches, self._candidates)

        async with db.transaction(), contextlib.AsyncExitStack() as stack:
            if search:
                await state.select_rows(TARGETS, "run", db.for_update)
            await state.check_fence(context)
            stored = await state.read_checkpoint(context.run, context.shard) or NEW_CHECKPOINT
            require_position(stored.position, expected)

            if any(batch.removes for batch in batches):
                await stack.enter_async_context(newest_rows.track_marked_rows(self._verifier, self.options.table))
            if writes:
                await db.writer.make_constraints_immediate()
            for name, part in writes.items():
                with self._names.blame(name):
                    refusals = await self._writer.write(part, search=search)
                if refusals:
                    raise _RolledBack(refusals)
            for table, write in overwritten:
                await self._writer.mark_overwritten_keys(table, write)

            stored = Checkpoint(to.position, (stored.committed_records or 0) + self._count, to.max_cursor)
            await state.write_checkpoint(context.run, context.shard, stored, self._status)
            if candidates != self._candidates:
                await newest_rows.write_marks(state, context.shard, candidates)
        self._candidates = candidates

    async def _explain_outdated(self, errors: Sequence[RecordError]) -> Sequence[RecordError]:
        """Tell the user not to correct a replayed row that does not fit its columns, if the table has a newer one."""
        shard = self._writer.context
        if not (shard.version_field and shard.mode == "upsert" and len(self._pending) == 1):
            return errors
        [name] = self._pending
        copy = CopyContext(task=shard.task, stream="", key=shard.key, mode="upsert")
        on_delete = choose_on_delete(self.options.on_delete, changes=False)
        table = TableCopy(self._writer.db, self._state, self._schemas, self._ownership, copy, name, on_delete)
        return await table.explain_outdated(errors, shard.version_field)

    def _discard_refused_records(self, refusals: Sequence[RecordError]) -> RecordsRefused:
        """Remove the refused records from those that wait for the commit."""
        reasons = {id(error.record): error for error in refusals}
        errors = []
        for batch in (batch for pending in self._pending.values() for batch in pending.batches):
            if refused := [reasons[id(record)] for record in batch.records if id(record) in reasons]:
                batch.records = [record for record in batch.records if id(record) not in reasons]
                errors += refused
                if not batch.removes:  # `_count_batch` has not counted removals
                    self._count -= len(refused)
        return RecordsRefused(errors)

    def _clear_pending_records(self) -> None:
        self._pending = {}
        self._count = 0
        self._bulk_count = 0
        self._size = 0


class _RolledBack(Exception):
    """Ends a transaction in which the database has refused rows."""

    def __init__(self, refusals: Sequence[RefusedWrite]) -> None:
        self.refusals = refusals


def _group_sinks(sinks: Sequence[Sink[Any]]) -> Iterator[list[SqlSink]]:
    """Yield groups of sinks that differ only in their table. Leaves out those that have no table for themselves."""
    alike: dict[bytes, list[SqlSink]] = {}
    for sink in sinks:
        if isinstance(sink, SqlSink) and not (sink.context.scope or STREAM_PLACEHOLDER in sink.options.table):
            alike.setdefault(msgspec.json.encode(msgspec.structs.asdict(sink.options) | {"table": ""}), []).append(sink)

    for members in alike.values():
        uses = Counter(sink.options.table for sink in members)
        single = [sink for sink in members if uses[sink.options.table] == 1]
        for start in range(0, len(single), MAX_GROUP_TABLES):
            yield single[start : start + MAX_GROUP_TABLES]


def is_table_name(name: str, dialect: Dialect) -> bool:
    return bool(name) and name.isprintable() and not name.lower().startswith(_list_reserved_prefixes(dialect))


def _list_reserved_prefixes(dialect: Dialect) -> tuple[str, ...]:
    return (*dialect.reserved_prefixes, INTERNAL_PREFIX)
