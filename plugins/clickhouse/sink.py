"""Writes records into tables of ClickHouse. `plugins.clickhouse.state` explains why each is stored exactly once.

`append` and `replace` keep their staging tables until the run is published. An upsert and the changes of a database
become visible with each commit. An upsert that must replace the stored rows waits for the end of its run too.
"""

import asyncio
import contextlib
import functools
import hashlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from collect_node._plugin.changes import ChangeStep
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy, digest_rows
from collect_node._plugin.data import SinkContent
from collect_node._plugin.errors import DestinationNames
from collect_node._plugin.journal import TableChange
from collect_node._plugin.options import OptionProblem, PluginUsage
from collect_node._plugin.outcomes import BYPASSED_VIEWS
from collect_node._plugin.outdated import may_have_removed_rows, refuse_outdated_records
from collect_node._plugin.tables import (
    STREAM_PLACEHOLDER,
    ColumnTypes,
    HardDeleteOption,
    TableName,
    check_table_options,
    find_unsupported_deletes,
    report_kept_removals,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Field,
    Permanent,
    PluginContext,
    Position,
    RecordsRefused,
    Repairable,
    Retryable,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
    parse_type,
)
from plugins.catalog.capabilities import ListsCopies, ReopensGenerations
from plugins.clickhouse.columns import choose_field, describe_tables, merge_columns
from plugins.clickhouse.connection import ClickHouseOptions, Connection, quote_name
from plugins.clickhouse.source import describe_rows, match_keys, read_table
from plugins.clickhouse.staging import TableStager
from plugins.clickhouse.state import COUNTS, VERSIONS, StagedRows, State, StateStore, Transfer
from plugins.clickhouse.tables import (
    StagedWrite,
    TablePreparer,
    count_lasting_rows,
    describe_loss,
    find_storage,
    refuse_user_table,
)
from plugins.shared.options.kinds import LOGIN
from plugins.shared.tables.names import INTERNAL_PREFIX

_REPAIR_ATTEMPTS = 5
"""Each commit of the running task makes a repair begin again."""
_SETTINGS = {
    "async_insert": 0,
    "insert_deduplicate": 0,
    "insert_null_as_default": 1,
    "input_format_arrow_allow_missing_columns": 1,
    "max_partitions_per_insert_block": 0,
    "max_query_size": 64 << 20,
    "max_table_size_to_drop": 0,
    "select_sequential_consistency": 1,
    "use_query_cache": 0,
}
"""The sink depends on these, whatever the profile of the user says."""


class ClickHouseSinkOptions(ClickHouseOptions, kw_only=True):
    table: TableName
    types: ColumnTypes = {}
    on_delete: HardDeleteOption = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_table_options(self.table, self.types, INTERNAL_PREFIX)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        return find_unsupported_deletes(self.on_delete, usage)


class ClickHouseSink(Sink[ClickHouseSinkOptions], Verifiable, ReopensGenerations, Repairable, ListsCopies):
    """Tables of ClickHouse."""

    modes = frozenset({"upsert", "append", "replace"})
    operational_options = LOGIN | {"timeout"}
    defining_options = frozenset({"url", "table", "types", "on_delete"})
    typed = stages_runs = mirrors_changes = removes_rows = separates_sites = keeps_bookmarks = True

    @staticmethod
    def choose_column(options: ClickHouseSinkOptions, field: Field) -> Field:
        named = options.types.get(field.name)
        return choose_field(replace(field, type=parse_type(named)) if named else field)

    @staticmethod
    def is_case_sensitive(options: ClickHouseSinkOptions) -> bool:  # noqa: ARG004 -- the contract's
        return True

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._db = Connection(context, **_SETTINGS)
        self._stagers: dict[str, TableStager] = {}
        self._names = DestinationNames()
        self._swaps: dict[str, StagedWrite] = {}
        self._loads: dict[str, str] = {}
        self._offered: set[str] = set()
        """The staging tables that a state may name."""

    def _open_store(self, task: str) -> StateStore:
        return StateStore(self._db, task, self.options.table)

    # ---- a shard

    async def open(self, context: SinkContext) -> Checkpoint:
        self._store = self._open_store(context.task)
        self._shard = context
        self._preparer = TablePreparer(self._db, self._store, self.context)
        self._stagers = {}
        self._swaps = {}
        self._loads = {}
        self._is_mirror = context.changes and context.mode == "upsert"

        # Refuse a table of the user early. A name with a placeholder is not known yet, and a table that scopes (such as
        # sites) share is checked when it is claimed.
        if context.mode == "upsert" and STREAM_PLACEHOLDER not in self.options.table and not self.context.scope:
            refuse_user_table(self.options.table, await find_storage(self._db, self.options.table))

        while True:
            state = await self._store.load_state()
            opened = state.opened
            self._run = state.open_run(context, self.options.on_delete)
            if context.changes:  # such a run may never be published, so the tables of its predecessors are dropped now
                await self._store.sweep_tables(state)

            # `opened` names the newest run that upserts or follows a log. Storing it fences the older runs.
            is_unchanged = state.opened == opened and not context.changes
            if is_unchanged or await self._store.commit_state(state):
                break

        checkpoint = state.get_checkpoint(context.run, context.shard)
        self._records = checkpoint.committed_records or 0
        self._sweeps = state.sweeps
        return checkpoint

    async def write(self, batch: Batch) -> None:
        step = (batch.change if self._is_mirror else None) or ChangeStep()
        is_checkpoint = batch.change is not None and not batch.change.continues and not batch.records
        if is_checkpoint:
            return

        write = self._plan_write(batch, step)
        if batch.change is not None:
            self._names.add_table(write.visible, batch.stream)

        if step.action == "swap":
            self._swaps[self._name_table(batch.stream)] = write
        elif step.action == "begin":
            self._loads[self._name_table(batch.stream)] = write.name
            await self._claim_mirror(self._name_table(batch.stream), write)
            if earlier := self._stagers.pop(write.name, None):
                await self._drop_staged(earlier)
        elif step.action == "truncate":
            await self._truncate_table(write)
        elif batch.removes and not self.context.scope and await self._has_foreign_rows(write.name):
            # `removes`: the records are the keys of rows to delete. Rows that others have written are never deleted.
            is_stored = await may_have_removed_rows(batch, self._shard.task, self.read_copy)
            report_kept_removals(self.context, f"table {write.name!r}", batch, is_stored=is_stored)
        else:
            stager = await self._get_stager(write)

            # `version_field` is set when dead letters are replayed. They must not overwrite newer versions of their
            # rows.
            if self._shard.version_field and write.layout == VERSIONS and not self._run.is_staged:
                await self._refuse_outdated_records(batch, write)
            await stager.stage_batch(batch, self._records)
            self._records += len(batch.records)

    async def _has_foreign_rows(self, name: str) -> bool:
        is_own = await StateStore(self._db, "", name).is_only_writer(self._shard.task)
        return not is_own and await find_storage(self._db, name) is not None

    async def _refuse_outdated_records(self, batch: Batch, write: StagedWrite) -> None:
        if (table := await describe_rows(self._db, write.name)) is not None:
            copy = CopyContext(task=self._shard.task, stream=batch.stream, key=write.key, mode="upsert")
            columns = Schema(table.schema.fields, tuple(write.key))
            await refuse_outdated_records(
                batch, columns, self._shard.version_field, functools.partial(self.read_copy, copy)
            )

    async def _truncate_table(self, write: StagedWrite) -> None:
        """Make the next commit replace the rows of a table, beginning with none."""
        if write.name not in self._stagers:
            stored = None if write.starts_over else await find_storage(self._db, write.name)
            if stored is None:
                return
            # An action has no schema, so the layout and the key are those of the stored table.
            write.layout = stored.name.removesuffix(write.name) or write.layout
            write.key = stored.schema.key

        stager = await self._get_stager(write)
        await self._drop_staged(stager)
        stager.write.staged = {}
        stager.write.replaces = True
        stager.end_table()
        await stager.stage_batch(Batch("", [], None, None), self._records)

    async def check_batch(self, batch: Batch) -> None:
        await (await self._get_stager(self._plan_write(batch, ChangeStep()))).convert_batch(batch)

    def _name_table(self, stream: str) -> str:
        name = self.options.table.replace(STREAM_PLACEHOLDER, stream)
        if self.context.scope and (name.startswith(INTERNAL_PREFIX) or not name.isprintable()):
            raise Permanent(f"{name!r} is not a valid name for a table; leave this source table out", code="options")
        return name

    def _plan_write(self, batch: Batch, step: ChangeStep) -> StagedWrite:
        """Decide into which table a batch goes, and how. A load has a hidden table."""
        context = self._shard
        name = self._name_table(batch.stream)
        key = batch.schema.key if self._is_mirror else context.key or batch.schema.key
        if step.load:
            name = self._store.prefix + hashlib.blake2b(f"{step.load} {name}".encode(), digest_size=8).hexdigest()

        layout = ""
        if context.mode == "upsert":
            layout = VERSIONS if key else COUNTS
        starts_over = name in self._loads.values() or self._run.starts_over
        return StagedWrite(
            name,
            layout=layout,
            key=key,
            replaces=starts_over or (self._run.is_staged and context.replaces),
            starts_over=starts_over,
            is_load=bool(step.load),
            may_merge=self._run.upserts and self._run.is_staged,
            visible=self._name_table(batch.stream),
        )

    async def _claim_mirror(self, name: str, load: StagedWrite) -> None:
        visible = StagedWrite(name, load.layout, load.key, replaces=True, starts_over=True)
        stored = await find_storage(self._db, name)
        if self.context.scope and stored is not None:  # an action has no key; the swap compares that of the load
            visible.layout = stored.name.removesuffix(name)
            visible.key = stored.schema.key
        await self._preparer.claim_table(visible, stored)

    async def _get_stager(self, write: StagedWrite) -> TableStager:
        """Return the stager of a table. The first call checks that the task may write there."""
        if write.name in self._stagers:
            return self._stagers[write.name]

        stored = await find_storage(self._db, write.name)
        await self._preparer.claim_table(write, stored, only_checks=True)
        if stored is not None and stored.feeds:
            problem = (
                f"the rows for table {write.name!r} do not reach the materialized view {stored.feeds[0]!r}, because "
                "they are moved and not inserted"
            )
            self.context.report(BYPASSED_VIEWS.attach(problem, "make that view refreshable"))
        stager = TableStager(self._preparer, write, is_mirror=self._is_mirror)
        self._stagers[write.name] = stager

        # Starting over discards the columns that the sink has made, but never those of a table that scopes share.
        is_remade = stored is not None and write.starts_over and (stored.is_made or write.layout)
        kept = None if is_remade else stored
        if self.context.scope:
            shared = await find_storage(self._db, write.visible) if write.is_load else stored
            kept = shared or kept
        stager.adopt_columns(kept, merge_columns((), self._run.columns.get(write.name, [])), replaced=stored)
        return stager

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        for stager in self._stagers.values():
            with self._names.blame(stager.write.visible):
                await stager.insert_pending()
        writes = [stager.write for stager in self._stagers.values() if stager.write.staged or stager.write.replaces]

        async def advance(state: State) -> Sequence[StagedWrite]:
            context = self._shard
            had_records = bool(state.get_checkpoint(context.run, context.shard).committed_records)
            checkpoint = replace(to, committed_records=self._records)
            run = state.commit_shard(context, self.options.on_delete, expected, checkpoint)
            if writes and state.sweeps != self._sweeps:
                raise Retryable("another writer of this task has removed the uncommitted rows", code="sink-lost")

            for write in writes:
                # Rows that add to earlier ones make the transfer check that none of those were lost. That does not
                # apply to `consumed` rows, which another program removes on purpose.
                write.continues = self._is_mirror or (had_records and not context.consumed)
            self._sweeps = state.sweeps
            self._offered |= {name for write in writes for name in write.staged}

            # `is_staged`: the rows stay hidden until the run is published, so nothing is transferred now.
            if run.is_staged:
                self._record_staged_rows(state)
                return []
            state.garbage = [name for write in writes for name in write.staged]
            await self._record_loads(state)
            return writes

        await self._commit_writes(self._preparer, advance)

        for name, stager in list(self._stagers.items()):
            write = stager.write
            write.staged = {}
            if not self._run.is_staged:
                stager.end_table()
                write.replaces = False
                write.starts_over = False

            # After a swap, the table has the columns of its load, so the stagers of both are outdated.
            if name in self._swaps or any(name == load.name for load in self._swaps.values()):
                del self._stagers[name]

        self._swaps = {}
        self._loads = {}
        if not self._run.is_staged:
            self._offered = set()

    def _record_staged_rows(self, state: State) -> None:
        if STREAM_PLACEHOLDER in self.options.table and self._stagers:
            raise Permanent(f"this source has no name for {STREAM_PLACEHOLDER}; name the table", code="options")
        staged = state.runs[self._shard.run].shards[self._shard.shard].staged
        for name, stager in self._stagers.items():
            write = stager.write
            staged[name] = [rows for rows in staged.get(name, []) if rows[0] not in write.staged]  # these have grown
            rows: list[StagedRows] = [(table, *counts) for table, counts in write.staged.items()]
            state.stage_rows(
                self._shard, TableChange(table=name, rows=rows, columns=stager.columns, key=list(write.key))
            )

    async def _record_loads(self, state: State) -> None:
        """Note in the state the loads that begin with this commit, and those that are swapped in."""
        for name, load in self._loads.items():
            abandoned = state.loads.get(name, load)
            if abandoned != load:
                state.garbage += [VERSIONS + abandoned, COUNTS + abandoned]
                state.min_rows.pop(abandoned, None)
            elif name in state.loads and load not in self._stagers:  # the same load begins again
                state.garbage += [VERSIONS + load, COUNTS + load]
                state.min_rows.pop(load, None)
            state.loads[name] = load

        for name, write in self._swaps.items():
            with self._names.blame(name):
                await self._record_swap(name, write, state)

    async def _record_swap(self, name: str, write: StagedWrite, state: State) -> None:
        """Add the transfer that replaces the table `name` by its load."""
        loaded = await find_storage(self._db, write.name)
        if loaded is None or describe_loss(write.name, loaded, state):
            raise Permanent(
                f"the rows that were loaded for {name!r} are gone",
                code="sink-behind",
                remedy=("to load it again, ", self.context.refresh),
            )
        await self._claim_mirror(name, write)

        # Without a key, this only reports the values that the user's columns would lose.
        replaced = StagedWrite(name, write.layout, (), replaces=True)
        await self._preparer.choose_kept_columns(replaced, await find_storage(self._db, name), [loaded], state)

        transfer = Transfer(loaded.name, name, loaded.name.removesuffix(write.name), replaces=True)
        if self.context.scope:  # only its partition is replaced
            visible = StagedWrite(name, transfer.layout, loaded.schema.key, replaces=True)
            prepared = await self._preparer.prepare_partition(visible, [loaded], state)
            assert prepared is not None
            transfer = prepared[0]
            state.garbage = [*state.garbage, loaded.name]

        state.transfers.append(transfer)
        state.min_rows[name] = state.min_rows.pop(write.name, 0)
        state.loads.pop(name, None)
        state.alterations += 1

    async def _commit_writes(
        self, preparer: TablePreparer, advance: Callable[[State], Awaitable[Sequence[StagedWrite] | None]]
    ) -> None:
        """Commit the state that `advance` has changed, with the writes that it returns; nothing if it returns None."""
        store = preparer.store
        prepared = list[tuple[Transfer, int]]()
        written: list[tuple[str, Sequence[str]]] = []
        valid_for = None
        preparer.turns.clear()

        while True:
            state = await store.load_state()
            number = state.number
            alterations = state.alterations
            if (writes := await advance(state)) is None:
                return

            # If another writer was faster, the prepared tables serve the next attempt too, unless a table was altered.
            if valid_for != alterations:
                for transfer, _ in prepared:
                    await store.drop_table(transfer.prepared)
                try:
                    prepared = []
                    await self._prepare_transfers(preparer, writes, state, prepared)
                except CollectError:
                    if (await store.read_state()).number == number:
                        raise
                    continue  # another writer may have finished the same work, and dropped its tables
                written = [(write.visible or write.name, write.columns) for write in writes]

            for transfer, rows in prepared:
                state.transfers.append(transfer)
                state.min_rows[transfer.name] = rows

                # `alterations` counts the commits that invalidate the tables which other writers have prepared.
                if transfer.replaces or transfer.added:
                    state.alterations += 1
            for name, columns in written:
                state.record_columns(name, columns)
            if await store.commit_state(state):
                return
            valid_for = alterations if state.alterations == alterations else None

    async def _prepare_transfers(
        self, preparer: TablePreparer, writes: Sequence[StagedWrite], state: State, prepared: list[tuple[Transfer, int]]
    ) -> None:
        """Add to `prepared` one by one, so that it has the tables to drop even after an error."""
        for write in writes:
            with self._names.blame(write.visible):
                if planned := await preparer.prepare_transfer(write, state):
                    prepared.append(planned)

    async def _drop_staged(self, stager: TableStager) -> None:
        for name in stager.write.staged.keys() - self._offered:
            await self._store.drop_table(name)

    async def shutdown(self) -> None:
        with contextlib.suppress(CollectError, TimeoutError):  # the next published run drops what remains
            async with asyncio.timeout(5):
                while self._stagers:
                    await self._drop_staged(self._stagers.popitem()[1])
        self._db.close()

    # ---- a run

    async def publish(self, run: RunSummary) -> None:
        store = self._open_store(run.task)

        async def advance(state: State) -> Sequence[StagedWrite] | None:
            changes = state.publish_run(run, self.options.on_delete, self.options.table)
            if changes is None:
                return None
            writes = [_plan_publication(change, run) for change in changes if change.rows or change.replaces]
            if run.complete:
                await store.sweep_tables(state)
            else:
                state.garbage = [name for write in writes for name in write.staged]
                state.alterations += 1
            return writes

        await self._commit_writes(TablePreparer(self._db, store, self.context), advance)

    # ---- what the destination holds

    async def read_history(self, task: str) -> SinkHistory:
        history = (await self._open_store(task).read_state()).history
        if history.identity or self.context.scope:
            return history
        other = (await self._open_store("").read_state()).identity
        if other in ("", task) or await find_storage(self._db, self.options.table) is None:
            return history
        return replace(history, others={other: (await self._open_store(other).read_state()).identity})

    async def write_identity(self, task: str, identity: str) -> None:
        store = self._open_store(task)
        while not await store.commit_state(replace(await store.load_state(), identity=identity)):
            pass

    async def verify_published(self, task: str, *, accept: bool) -> str:
        store = self._open_store(task)
        while True:
            state = await store.load_state()
            tables = {
                table: await find_storage(self._db, table)
                for table in state.min_rows
                # The hidden tables of loads are not published.
                if not table.startswith(store.prefix)
            }
            losses = {name: loss for name, table in tables.items() if (loss := describe_loss(name, table, state))}
            if not losses:
                return ""
            if not accept and (await store.read_state()).number == state.number:  # otherwise a commit came between
                return "; ".join(losses.values())

            for name in losses:
                del state.min_rows[name]
                if table := tables[name]:
                    state.min_rows[name] = count_lasting_rows(table)
            if accept and await store.commit_state(state):
                return ""

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        store = self._open_store(context.task)
        while True:
            state = await store.load_state()
            staged = state.list_staged_rows()
            tables = await describe_tables(self._db, [name for name, _, _ in staged])
            counts = {name: table.rows or 0 for name, table in tables.items()}
            intact = {(name, count, end) for name, count, end in staged if name in counts and counts[name] >= count}
            positions = state.verify_shards(context.run, shards, intact.__contains__, discard=True)
            if state.list_staged_rows() == staged:  # nothing is lost
                return positions

            # The loss is real only if no other writer has committed meanwhile, and dropped its staging tables.
            is_current = (await store.read_state()).number == state.number
            if is_current and (not discard or await store.commit_state(state)):
                return positions

    async def list_copies(self, task: str) -> Sequence[str]:
        return await self._open_store(task).list_destinations()

    async def read_content(self, task: str) -> SinkContent:
        state = await self._open_store(task).load_state()
        stored = await find_storage(self._db, self.options.table)
        is_own = await StateStore(self._db, "", self.options.table).is_only_writer(task)
        has_records = stored is not None and stored.rows != 0
        has_others = stored is not None and count_lasting_rows(stored) > state.min_rows.get(stored.name, math.inf)
        is_foreign = has_records and (has_others or not is_own)
        return SinkContent(history=await self.read_history(task), has_records=has_records, is_foreign=is_foreign)

    async def compute_fingerprint(self, task: str, previous: str) -> str:
        stored = await find_storage(self._db, self.options.table)
        if stored is None or stored.engine != "MergeTree":  # merges change the stored rows of other engines
            return await super().compute_fingerprint(task, previous)
        query = f"SELECT count(), sum(cityHash64(toString(tuple(*)))) FROM {quote_name(stored.name)}"  # noqa: S608 -- quoted
        [[count, total]] = await self._db.fetch_rows(query)
        return f"{count} {total}"

    async def reopen_generation(self, task: str) -> None:
        store = self._open_store(task)
        while (state := await store.load_state()).number:
            state.reopen_generation()
            if await store.commit_state(state):
                return

    async def take_over(self, task: str) -> None:
        owners = StateStore(self._db, "", self.options.table)
        store = self._open_store(task)
        while not await owners.commit_state(replace(await owners.load_state(), identity=task, is_shared=False)):
            pass
        for other, state in await store.list_other_writers():
            await other.forget_rows(state)
        while (state := await store.load_state()).published is None:
            state.take_over()
            await store.commit_state(state)

    async def discard_unpublished(self, task: str) -> None:
        store = self._open_store(task)
        while (state := await store.load_state()).number:
            state.discard_unpublished()
            await store.sweep_tables(state)
            if await store.commit_state(state):
                return

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        table = await describe_rows(self._db, self._name_table(copy.stream))
        remedy = f"only an upsert can change single rows; to replace the copy, {self.context.refresh}"
        has_key = table is not None and bool(table.schema.key)
        obstacle = stored.repair_obstacle or ("" if has_key else remedy)
        return replace(
            stored,
            repair_obstacle=obstacle,
            schema=table.schema if table else Schema(),
            has_columns=table is not None,
            keeps_old_rows=stored.keeps_old_rows and self.options.on_delete != "delete",
            nulled_values=("zero date",),
        )

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        if (table := await describe_rows(self._db, self._name_table(copy.stream))) is not None:
            where = match_keys(table, copy.key, selection.keys)
            if self.context.scope:
                where += f" AND {self._db.scope_condition}"
            async with contextlib.aclosing(read_table(self._db, table, where)) as blocks:
                async for block in blocks:
                    yield Batch(copy.stream, Columns(block), None, None, block.nbytes, schema=table.schema)

    async def count_copy(self, copy: CopyContext) -> int | None:
        name = self._name_table(copy.stream)
        stored = await find_storage(self._db, name)
        if stored is None:
            return 0
        is_exact = stored.name != name or stored.engine == "MergeTree"  # merges change the rows of other engines
        where = f" WHERE {self._db.scope_condition}" if self.context.scope else ""
        limit = f" LIMIT {copy.count_limit:d}" if copy.count_limit else ""
        rows = f"(SELECT 1 FROM {quote_name(name)}{where}{limit})"  # noqa: S608 -- quoted
        return await self._db.count_rows(rows) if is_exact else None

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Commit newer versions of the rows. The positions stay as they are."""
        self._store = self._open_store(copy.task)
        preparer = TablePreparer(self._db, self._store, self.context)
        name = self._name_table(copy.stream)
        stager = self._stagers[name] = TableStager(preparer, StagedWrite(name, VERSIONS, copy.key), is_mirror=True)
        sweeps = (await self._store.load_state()).sweeps
        stager.adopt_columns(await find_storage(self._db, name), [])

        try:
            await stager.stage_deletions(repair.deleted)
            await stager.stage_batch(repair.rows, len(repair.deleted))
        except RecordsRefused as error:
            raise Permanent(f"a row of the repair is refused: {error}", code="not-repairable") from None
        await stager.insert_pending()

        attempts = iter(range(_REPAIR_ATTEMPTS))
        is_repaired = False

        async def advance(state: State) -> Sequence[StagedWrite] | None:
            nonlocal is_repaired
            stored = [batch async for batch in self.read_copy(copy, repair.selection)]
            is_current = next(attempts, None) is not None and state.sweeps == sweeps
            is_repaired = is_current and digest_rows(stored) == repair.digest
            state.garbage = list(stager.write.staged)
            state.alterations = state.alterations + 1
            return [stager.write] if is_repaired else None

        await self._commit_writes(preparer, advance)
        await self._drop_staged(self._stagers.pop(name))
        return is_repaired


def _plan_publication(change: TableChange[StagedRows], run: RunSummary) -> StagedWrite:
    return StagedWrite(
        change.table,
        layout=VERSIONS if change.upserts else "",
        key=change.key or run.key,
        staged={name: (count, end) for name, count, end in change.rows},
        replaces=change.replaces,
        starts_over=change.starts_over,
        may_merge=change.may_merge,
    )
