"""Writes records into tables of ClickHouse. `plugins.clickhouse.state` explains why each is stored exactly once.

`append` and `replace` keep their staging tables until the run is published. An upsert and the changes of a database
become visible with each commit. An upsert that must replace the stored rows waits for the end of its run too.
"""

import asyncio
import contextlib
import hashlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Field,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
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
from collect_node.plugin.changes import ChangeStep
from collect_node.plugin.copies import CopyContext, Repair, RowSelection, StoredCopy, digest_rows
from collect_node.plugin.data import SinkContent
from collect_node.plugin.options import OptionProblem, PluginUsage
from plugins.clickhouse.columns import choose_field, describe_tables, merge_fields
from plugins.clickhouse.connection import INTERNAL_PREFIX, ClickHouseOptions, Connection, quote_name
from plugins.clickhouse.source import describe_rows, match_keys, read_table
from plugins.clickhouse.staging import TableStager
from plugins.clickhouse.state import COUNTS, VERSIONS, Run, Shard, State, StateStore, Transfer
from plugins.clickhouse.tables import StagedWrite, TablePreparer, count_lasting_rows, describe_loss, find_storage
from plugins.option_kinds import LOGIN
from plugins.tables.options import ColumnTypes, OnDelete, TableName, check_table_options, find_ignored_deletes
from plugins.tables.positions import is_same_position
from plugins.tables.runs import Publication, decide_publication, rank_run

PLACEHOLDER = "{stream}"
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
    on_delete: OnDelete = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_table_options(self.table, self.types, INTERNAL_PREFIX)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        return find_ignored_deletes(self.on_delete, usage)


class ClickHouseSink(Sink[ClickHouseSinkOptions], Verifiable, Repairable):
    """Tables of ClickHouse. Tested against its engine (chdb), not against a server."""

    modes = frozenset({"upsert", "append", "replace"})
    operational_options = LOGIN | {"timeout"}
    defining_options = frozenset({"url", "table", "types", "on_delete"})
    typed = stages_runs = mirrors_changes = separates_sites = True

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
        self._swaps: dict[str, StagedWrite] = {}
        self._loads: dict[str, str] = {}
        self._offered: set[str] = set()
        """The staging tables that a state may name."""

    def _open_store(self, task: str) -> StateStore:
        return StateStore(self._db, task, self.options.table)

    # ---- a shard

    async def open(self, context: SinkContext) -> Checkpoint:
        if context.mode == "upsert" and not (context.key or context.changes):
            raise Permanent("mode upsert needs key, the fields that identify a record", code="options")
        self._shard, self._store = context, self._open_store(context.task)
        self._preparer = TablePreparer(self._db, self._store, self.context)
        self._stagers, self._swaps, self._loads = {}, {}, {}
        self._is_mirror = context.changes and context.mode == "upsert"
        state = await self._store.load_state()
        self._starts_over = not context.changes and _is_new_generation(state, context.generation)
        self._run = self._get_run(state)
        while context.changes:  # such a run may never be published, so its predecessors are removed now
            state.runs = {context.run: self._get_run(state)}
            await self._store.sweep_tables(state)
            if await self._store.commit_state(state):
                self._run = state.runs[context.run]
                break
            state = await self._store.load_state()
        shard = self._run.shards.get(context.shard, Shard())
        self._records, self._sweeps = shard.records, state.sweeps
        self._checkpoint = Checkpoint(shard.position, shard.records, shard.max_cursor)
        return self._checkpoint

    def _get_run(self, state: State) -> Run:
        """Return the run of the shard, and add it if it is new. Raises Permanent if it has come too late."""
        context = self._shard
        if context.run not in state.runs:
            newer = [(run.generation, name) for name, run in state.runs.items() if context.changes]
            for other in [*newer, *filter(None, [state.published])]:
                if rank_run(*other) > rank_run(context.generation, context.run):
                    raise _build_superseded_error(context.run, other[1])
            upserts = context.mode == "upsert"
            waits = not upserts or self._starts_over or bool(context.replaces and self.options.on_delete)
            key = [*context.key] if upserts else []
            state.runs[context.run] = Run(context.generation, key, is_staged=waits and not context.changes)
        return state.runs[context.run]

    async def write(self, batch: Batch) -> None:
        step = (batch.change if self._is_mirror else None) or ChangeStep()
        if batch.change is not None and not batch.change.continues and not batch.records:
            return
        write = self._plan_write(batch, step)
        if step.action == "swap":
            self._swaps[self._name_table(batch.stream)] = write
        elif step.action == "begin":
            self._loads[self._name_table(batch.stream)] = write.name
            await self._claim_mirror(self._name_table(batch.stream), write)
            if earlier := self._stagers.pop(write.name, None):
                await self._drop_staged(earlier)
        elif step.action == "truncate":
            await self._truncate_table(write)
        else:
            await (await self._get_stager(write)).stage_batch(batch, self._records)
            self._records += len(batch.records)
            stored = self._checkpoint
            is_announcement = batch.schema.fields and not batch.change and is_same_position(batch.start, batch.end)
            if is_announcement and self._records == stored.committed_records and batch.end == stored.position:
                await self.commit(stored.position, stored)  # the node will not, because the position has not moved

    async def _truncate_table(self, write: StagedWrite) -> None:
        """An action has no schema, so the key is that of the stored table."""
        if write.name not in self._stagers:
            if write.starts_over or (stored := await find_storage(self._db, write.name)) is None:
                return
            write.layout, write.key = stored.name.removesuffix(write.name) or write.layout, stored.schema.key
        stager = await self._get_stager(write)
        await self._drop_staged(stager)
        stager.write.staged, stager.write.replaces = {}, True
        stager.end_table()
        await stager.stage_batch(Batch("", [], None, None), self._records)

    async def check_batch(self, batch: Batch) -> None:
        await (await self._get_stager(self._plan_write(batch, ChangeStep()))).convert_batch(batch)

    def _name_table(self, stream: str) -> str:
        name = self.options.table.replace(PLACEHOLDER, stream)
        if self.context.site and (name.startswith(INTERNAL_PREFIX) or not name.isprintable()):
            raise Permanent(f"{name!r} is not a valid name for a table; leave this stream out", code="options")
        return name

    def _plan_write(self, batch: Batch, step: ChangeStep) -> StagedWrite:
        context, name = self._shard, self._name_table(batch.stream)
        key = batch.schema.key if self._is_mirror else context.key or batch.schema.key
        if step.load:
            name = self._store.prefix + hashlib.blake2b(f"{step.load} {name}".encode(), digest_size=8).hexdigest()
        layout = VERSIONS if key else COUNTS
        starts_over = name in self._loads.values() or (self._starts_over and self._run.is_staged)
        return StagedWrite(
            name,
            layout=layout if context.mode == "upsert" else "",
            key=key,
            replaces=starts_over or (self._run.is_staged and context.replaces),
            starts_over=starts_over,
            is_load=bool(step.load),
            version_field=context.version_field,
            visible=self._name_table(batch.stream),
        )

    async def _claim_mirror(self, name: str, load: StagedWrite) -> None:
        visible = StagedWrite(name, load.layout, load.key, replaces=True, starts_over=True)
        stored = await find_storage(self._db, name)
        if self.context.site and stored is not None:  # an action has no key; the swap compares that of the load
            visible.layout, visible.key = stored.name.removesuffix(name), stored.schema.key
        await self._preparer.claim_table(visible, stored)

    async def _get_stager(self, write: StagedWrite) -> TableStager:
        if write.name not in self._stagers:
            stored = await find_storage(self._db, write.name)
            await self._preparer.claim_table(write, stored)
            if stored is not None and stored.feeds:
                problem = f"the rows for table {write.name!r} do not reach the materialized view {stored.feeds[0]!r}"
                self.context.warn(f"{problem}, because they are moved and not inserted; make that view refreshable")
            stager = self._stagers[write.name] = TableStager(self._preparer, write, is_mirror=self._is_mirror)
            is_kept = stored is not None and not (write.starts_over and (stored.is_made or write.layout))
            if self.context.site and (
                shared := await find_storage(self._db, write.visible) if write.is_load else stored
            ):
                stored, is_kept = shared, True
            stager.adopt_columns(stored if is_kept else None, self._run.columns)
        return self._stagers[write.name]

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        for stager in self._stagers.values():
            await stager.insert_pending()
        writes = [at.write for at in self._stagers.values() if at.write.staged or at.write.replaces]

        async def advance(state: State) -> Sequence[StagedWrite]:
            run = self._get_run(state)
            shard = run.shards.setdefault(self._shard.shard, Shard())
            if not is_same_position(shard.position, expected):
                raise PositionMoved(shard.position)
            if writes and state.sweeps != self._sweeps:
                raise Retryable("another writer of this task has removed the uncommitted rows", code="sink-lost")
            for write in writes:
                write.continues = self._is_mirror or (shard.records > 0 and not self._shard.consumed)
            shard.position, shard.records, shard.max_cursor = to.position, self._records, to.max_cursor
            self._sweeps = state.sweeps
            self._offered |= {name for write in writes for name in write.staged}
            if run.is_staged:
                self._record_staged_rows(run, shard)
                return []
            state.garbage = [name for write in writes for name in write.staged]
            await self._record_loads(state)
            return writes

        await self._commit_writes(self._preparer, advance)
        self._checkpoint = replace(to, committed_records=self._records)
        for name, stager in [*self._stagers.items()]:
            write = stager.write
            write.staged = {}
            if not self._run.is_staged:
                stager.end_table()
                write.replaces = write.starts_over = False
            if name in self._swaps or any(name == load.name for load in self._swaps.values()):
                del self._stagers[name]
        self._swaps, self._loads, self._offered = {}, {}, self._offered if self._run.is_staged else set()

    def _record_staged_rows(self, run: Run, shard: Shard) -> None:
        if PLACEHOLDER in self.options.table and self._stagers:
            raise Permanent(f"this source has no name for {PLACEHOLDER}; name the table", code="options")
        for stager in self._stagers.values():
            shard.staged |= stager.write.staged
            run.order = run.order or [*stager.write.key]
            try:
                run.columns = merge_fields(run.columns, stager.columns)
            except ValueError as error:  # the next attempt starts from the columns of the other shard
                raise Retryable(f"{error} in two shards", code="schema-changed") from None

    async def _record_loads(self, state: State) -> None:
        for name, load in self._loads.items():
            if (abandoned := state.loads.get(name, load)) != load:
                state.garbage += [VERSIONS + abandoned, COUNTS + abandoned]
                state.min_rows.pop(abandoned, None)
            elif name in state.loads and load not in self._stagers:  # the same load begins again
                state.garbage += [VERSIONS + load, COUNTS + load]
                state.min_rows.pop(load, None)
            state.loads[name] = load
        for name, write in self._swaps.items():
            loaded = await find_storage(self._db, write.name)
            if loaded is None or describe_loss(write.name, loaded, state):
                remedy = f"to load it again, run `{self.context.refresh_command}`"
                raise Permanent(f"the rows that were loaded for {name!r} are gone; {remedy}", code="sink-behind")
            await self._claim_mirror(name, write)
            transfer = Transfer(loaded.name, name, loaded.name.removesuffix(write.name), replaces=True)
            if self.context.site:
                visible = StagedWrite(name, transfer.layout, loaded.schema.key, replaces=True)
                prepared = await self._preparer.prepare_partition(visible, [loaded], state)
                assert prepared is not None
                transfer, state.garbage = prepared[0], [*state.garbage, loaded.name]
            state.transfers.append(transfer)
            state.min_rows[name] = state.min_rows.pop(write.name, 0)
            state.loads.pop(name, None)
            state.alterations += 1

    async def _commit_writes(
        self, preparer: TablePreparer, advance: Callable[[State], Awaitable[Sequence[StagedWrite] | None]]
    ) -> None:
        """Commit the state that `advance` has changed, with the writes that it returns; nothing if it returns None."""
        store, prepared, valid_for = preparer.store, list[tuple[Transfer, int]](), None
        while True:
            state = await store.load_state()
            number, alterations = state.number, state.alterations
            if (writes := await advance(state)) is None:
                return
            if valid_for != alterations:
                for transfer, _ in prepared:
                    await store.drop_table(transfer.prepared)
                try:
                    prepared = [made for at in writes if (made := await preparer.prepare_transfer(at, state))]
                except CollectError:
                    if (await store.read_state()).number == number:
                        raise
                    continue  # another writer may have finished the same work, and dropped its tables
            for transfer, rows in prepared:
                state.transfers.append(transfer)
                state.min_rows[transfer.name] = rows
                state.alterations += bool(transfer.replaces or transfer.added)
            if await store.commit_state(state):
                return
            valid_for = alterations if state.alterations == alterations else None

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
            own = state.runs.setdefault(run.run, Run(run.generation, [*run.key], is_staged=True))
            replaces = run.replaces and (not own.key or bool(self.options.on_delete))
            publication = decide_publication(replace(run, replaces=replaces), state.published)
            if publication is Publication.LATE and not run.replaces and own.is_staged and not own.key and run.records:
                raise _build_superseded_error(run.run, state.published[1] if state.published else "")
            if publication in (Publication.LATE, Publication.DEFER):
                return None
            write = self._take_staged_rows(state, run, replaces=publication is Publication.REPLACE)
            state.published = (run.generation, run.run)
            if run.complete:
                rank = rank_run(run.generation, run.run)
                state.runs = {name: at for name, at in state.runs.items() if rank_run(at.generation, name) >= rank}
                await store.sweep_tables(state)
            else:
                state.garbage = [*write.staged]
                state.alterations += 1
            is_needed = write.staged or (write.replaces and own.is_staged and PLACEHOLDER not in write.name)
            return [write] if is_needed else []

        await self._commit_writes(TablePreparer(self._db, store, self.context), advance)

    def _take_staged_rows(self, state: State, run: RunSummary, *, replaces: bool) -> StagedWrite:
        own, starts_over = state.runs[run.run], _is_new_generation(state, run.generation)
        layout = VERSIONS if own.key else ""
        write = StagedWrite(
            self.options.table, layout, own.key or own.order, replaces=replaces, starts_over=starts_over
        )
        shards = [own.shards[key] for key in run.shards if key in own.shards]
        if len(shards) < len(run.shards) and sum(shard.records for shard in shards) < run.records:
            raise Retryable("records that this run has committed are missing; run the task again", code="sink-lost")
        for shard in shards:
            write.staged |= shard.staged
            shard.staged = {}
        return write

    # ---- what the destination holds

    async def read_history(self, task: str) -> SinkHistory:
        state = await self._open_store(task).read_state()
        generation, run = state.published or (0, "")
        return SinkHistory(identity=state.identity, generation=generation, run=run)

    async def write_identity(self, task: str, identity: str) -> None:
        store = self._open_store(task)
        while not await store.commit_state(replace(await store.load_state(), identity=identity)):
            pass

    async def verify_published(self, task: str, *, accept: bool) -> str:
        store = self._open_store(task)
        while True:
            state = await store.load_state()
            tables = {at: await find_storage(self._db, at) for at in state.min_rows if not at.startswith(store.prefix)}
            losses = {name: loss for name, table in tables.items() if (loss := describe_loss(name, table, state))}
            if not losses or (not accept and (await store.read_state()).number == state.number):
                return "; ".join(losses.values())
            for name in losses:
                del state.min_rows[name]
                state.min_rows |= {name: count_lasting_rows(table)} if (table := tables[name]) else {}
            if accept and await store.commit_state(state):
                return ""

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        store = self._open_store(context.task)
        while True:
            state = await store.load_state()
            stored = state.runs.get(context.run, Run(0)).shards
            tables = await describe_tables(self._db, [name for shard in stored.values() for name in shard.staged])
            rows = {name: table.rows or 0 for name, table in tables.items()}
            known = [key for key in shards if key in stored]
            lost = [key for key in known if any(rows.get(at, -1) < n for at, (n, _) in stored[key].staged.items())]
            for key in lost:
                del stored[key]
            is_current = not lost or (await store.read_state()).number == state.number
            if is_current and not (lost and discard and not await store.commit_state(state)):
                return {key: stored[key].position for key in known if key in stored}

    async def read_content(self, task: str) -> SinkContent:
        state = await self._open_store(task).load_state()
        stored = await find_storage(self._db, self.options.table)
        owner = (await StateStore(self._db, "", self.options.table).read_state()).identity
        has_records = stored is not None and stored.rows != 0
        has_others = stored is not None and count_lasting_rows(stored) > state.min_rows.get(stored.name, math.inf)
        is_foreign = has_records and (owner != task or has_others)
        return SinkContent(history=await self.read_history(task), has_records=has_records, is_foreign=is_foreign)

    async def compute_fingerprint(self, task: str, previous: str) -> str:
        stored = await find_storage(self._db, self.options.table)
        if stored is None or stored.engine != "MergeTree":  # merges change the stored rows of other engines
            return await super().compute_fingerprint(task, previous)
        query = f"SELECT count(), sum(cityHash64(toString(tuple(*)))) FROM {quote_name(stored.name)}"  # noqa: S608 -- quoted
        [[count, total]] = await self._db.fetch_rows(query)
        return f"{count} {total}"

    async def take_over(self, task: str) -> None:
        """Let the stored rows count as a run that is older than any other."""
        owners, store = StateStore(self._db, "", self.options.table), self._open_store(task)
        while not await owners.commit_state(replace(await owners.load_state(), identity=task)):
            pass
        while (state := await store.load_state()).published is None:
            await store.commit_state(replace(state, published=(0, "0")))

    async def discard_unpublished(self, task: str) -> None:
        store = self._open_store(task)
        while (state := await store.load_state()).number:
            state.runs = {
                name: run for name, run in state.runs.items() if not any(at.staged for at in run.shards.values())
            }
            await store.sweep_tables(state)
            if await store.commit_state(state):
                return

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored, table = await super().describe_copy(copy), await describe_rows(self._db, self._name_table(copy.stream))
        remedy = f"only an upsert can change single rows; to replace the copy, run `{self.context.refresh_command}`"
        return replace(
            stored,
            repair_obstacle=stored.repair_obstacle or ("" if table and table.schema.key else remedy),
            schema=table.schema if table else Schema(),
            has_columns=table is not None,
            keeps_old_rows=stored.keeps_old_rows and not self.options.on_delete,
            nulled_values=("zero date",),
        )

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        if (table := await describe_rows(self._db, self._name_table(copy.stream))) is not None:
            async with contextlib.aclosing(
                read_table(self._db, table, match_keys(table, copy.key, selection.keys))
            ) as blocks:
                async for block in blocks:
                    yield Batch(copy.stream, Columns(block), None, None, block.nbytes, schema=table.schema)

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Commit newer versions of the rows. The positions stay as they are."""
        self._store = self._open_store(copy.task)
        preparer, name = TablePreparer(self._db, self._store, self.context), self._name_table(copy.stream)
        stager = self._stagers[name] = TableStager(preparer, StagedWrite(name, VERSIONS, copy.key), is_mirror=True)
        sweeps = (await self._store.load_state()).sweeps
        stager.adopt_columns(await find_storage(self._db, name), [])
        try:
            await stager.stage_deletions(repair.deleted)
            await stager.stage_batch(repair.rows, len(repair.deleted))
        except RecordsRefused as error:
            raise Permanent(f"a row of the repair is refused: {error}", code="not-repairable") from None
        await stager.insert_pending()
        is_repaired, attempts = False, iter(range(_REPAIR_ATTEMPTS))

        async def advance(state: State) -> Sequence[StagedWrite] | None:
            nonlocal is_repaired
            stored = [batch async for batch in self.read_copy(copy, repair.selection)]
            is_current = next(attempts, None) is not None and state.sweeps == sweeps
            is_repaired = is_current and digest_rows(stored) == repair.digest
            state.garbage, state.alterations = [*stager.write.staged], state.alterations + 1
            return [stager.write] if is_repaired else None

        await self._commit_writes(preparer, advance)
        await self._drop_staged(self._stagers.pop(name))
        return is_repaired


def _is_new_generation(state: State, generation: int) -> bool:
    return state.published is not None and state.published[0] < generation


def _build_superseded_error(run: str, newer: str) -> Permanent:
    return Permanent(f"run {run} was superseded by run {newer}, so its records were discarded", code="superseded")
