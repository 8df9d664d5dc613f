"""The base class of the sinks for lake tables.

A shard writes its rows as data files that the table does not list yet, and commits their names with its position.
Publishing adds the files of all shards in one table commit; see `publishing`. A source of changes has no such end, so
each of its commits goes on to the tables at once. A load of a mirror stays staged until its swap.

`pacing` may make a table wait. Its changes are then committed when they are due, when the sink is opened or shut down,
and before the table is read back.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, Self, TypeVar

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.changes import CHANGE, CHANGED_AT, ChangeStep
from collect_node._plugin.context import WriteReport
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy
from collect_node._plugin.data import SinkContent
from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import UNCOMMITTED_CHANGES
from collect_node._plugin.outdated import may_have_removed_rows
from collect_node._plugin.runs import is_same_position, require_current_run
from collect_node._plugin.tables import (
    DELETED_AT,
    OnDelete,
    choose_on_delete,
    report_kept_removals,
)
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Columns,
    Field,
    Permanent,
    Position,
    PositionMoved,
    Repairable,
    RoutesChanges,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
    blame_table,
)
from plugins.files.formats.parquet_columns import parse_columns
from plugins.files.stores import address
from plugins.files.stores.store import FileStore, translate_disk_errors
from plugins.files.writing.partitions import split_time_unit
from plugins.lakes import pacing
from plugins.lakes.state import (
    STATE_FOLDER,
    PendingCommit,
    ShardState,
    StagedRows,
    TableRecord,
    TaskFolder,
    TaskState,
    name_writer,
)
from plugins.lakes.table import LakeSinkOptions, LakeTable, Snapshot
from plugins.shared.options.kinds import STORE_ACCESS
from plugins.shared.tables.names import JOURNAL_TABLE
from plugins.shared.tables.scopes import name_shared_owner

if TYPE_CHECKING:
    from plugins.lakes.publishing import TablePublisher
    from plugins.lakes.staging import RowBuffer

MAX_BUFFERED_BYTES = 64 << 20
"""Rows in memory, for all tables. More make larger files."""
GATHER_SECONDS = 3.0
GATHER_RECORDS = 200
GATHER_BYTES = 1 << 20
"""A commit below both sizes that adds to waiting changes takes this long, so an hour of them is not 20,000 files."""
OptionsT = TypeVar("OptionsT", bound=LakeSinkOptions)
Result = TypeVar("Result")


class LakeSink(Sink[OptionsT], Verifiable, Repairable, RoutesChanges):
    """A subclass sets `table_class`. The node replaces `{stream}` in all options."""

    table_class: ClassVar[type[LakeTable[Any]]]
    modes = frozenset({"append", "replace", "upsert"})
    typed = mirrors_changes = removes_rows = separates_sites = keeps_bookmarks = True
    operational_options = STORE_ACCESS | {"compact_files", "retention_days", "rewrite_gb_per_day"}

    def __init__(self) -> None:
        self._create_sink: Callable[[str], Awaitable[Any]] | None = None
        self._tables: dict[str, LakeTable[Any]] = {}
        self._task = ""
        self._buffers: dict[tuple[str, str], RowBuffer] = {}
        """By table and load."""
        self._actions: list[tuple[str, ChangeStep]] = []
        """The loads that begin or end with the next commit."""
        self._truncated: set[tuple[str, str]] = set()
        """The tables and loads that were truncated before they had a buffer."""
        self._records = 0
        self._is_committing = False
        self._state = TaskState()
        self._wait = ""

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Self | None:
        if is_shared:
            return None
        sink: Self = await create_sink(JOURNAL_TABLE)
        sink._create_sink = create_sink
        return sink

    @staticmethod
    def list_paths(options: OptionsT) -> Sequence[str]:
        return address.list_paths(options)

    @staticmethod
    def list_hosts(options: OptionsT) -> Iterable[str]:
        return address.list_hosts(options)

    @classmethod
    def choose_column(cls, options: OptionsT, field: Field) -> Field:
        named = options.types.get(field.name)
        return Field(field.name, cls.table_class.choose_type(types.parse_type(named) if named else field.type))

    async def _run(self, function: Callable[..., Result], *arguments: Any) -> Result:
        with translate_disk_errors(self.options.path):
            return await asyncio.to_thread(function, *arguments)

    async def _open_table(self, name: str) -> LakeTable[Any]:
        if name not in self._tables:
            context = (await self._create_sink(name)).context if name and self._create_sink else self.context
            table = await self.table_class.open(context, name_writer(self._task))
            table.owner = name_shared_owner(self._task)
            self._tables[name] = table
        return self._tables[name]

    async def _open_task(self, task: str) -> "TablePublisher":
        from plugins.lakes.publishing import TablePublisher

        if task != self._task:
            self._task = task
            self._tables = {}
        loop = asyncio.get_running_loop()

        def get_table(name: str) -> LakeTable[Any]:
            return self._tables.get(name) or asyncio.run_coroutine_threadsafe(self._open_table(name), loop).result()

        return TablePublisher(TaskFolder((await self._open_table("")).store, task), get_table)

    async def _read_state(self, task: str) -> TaskState:
        return await self._run((await self._open_task(task)).folder.state.read)

    async def _update_state(self, task: str, change: Callable[[TaskState], TaskState]) -> None:
        await self._run((await self._open_task(task)).folder.state.update, change)

    async def _update_record(self, task: str, name: str, **fields: Any) -> None:
        def change_record(state: TaskState) -> TaskState:
            changed = {name: replace(state.tables[name], **fields)} if name in state.tables else {}
            return replace(state, tables=state.tables | changed)

        await self._update_state(task, change_record)

    def _name_table(self, stream: str) -> str:
        return stream if self._create_sink else ""

    # ---- a shard

    async def open(self, context: SinkContext) -> Checkpoint:
        self._publisher = await self._open_task(context.task)
        self._shard = context
        self._is_mirror = context.changes and context.mode == "upsert"

        if context.changes:
            with contextlib.suppress(Permanent):  # a full refresh gets past a commit that fails
                await self._release_changes(context.task)
            await self._update_state(context.task, self._take_over_log)

        read_state = self._publisher.finish_commits if context.changes else self._publisher.folder.state.read
        self._state = await self._run(read_state)
        folder = self._publisher.folder
        self._file = folder.open_shard(folder.locate_run(context.generation, context.run), context.shard)
        self._stored = self._take_over_log(self._state).log if context.changes else await self._run(self._file.read)
        return Checkpoint(self._stored.position, self._stored.records, self._stored.max_cursor)

    def _take_over_log(self, state: TaskState) -> TaskState:
        """Give the checkpoint to this run, which shuts out older ones. It continues their loads."""
        log = state.log
        generation = self._shard.generation
        run = self._shard.run
        if (log.generation, log.run) == (generation, run):
            return state
        require_current_run((generation, run), (log.generation, log.run) if log.run else None)
        if log.generation != generation:  # a full refresh gets past a commit that fails
            state = replace(state, pending={}, waiting={})
        return replace(state, log=ShardState(generation=generation, run=run, tables=log.tables))

    async def _release_changes(self, task: str, name: str | None = None) -> None:
        """Commit the waiting changes of one table, or of all."""
        publisher = await self._open_task(task)
        waiting = (await self._read_state(task)).waiting
        if names := [other for other in waiting if name in (None, other)]:
            await self._run(publisher.release_changes, names)

    def _report_writes(self, state: TaskState, publisher: "TablePublisher") -> None:
        """Tell the user what the task has written in the last day, and why changes wait."""
        hourly = pacing.add_written_bytes(state.hourly_bytes, 0, self.context.clock())
        report = WriteReport(self.options.path, sum(hourly.values()))

        due = {name: publisher.compute_due_time(state, name) for name in state.waiting}
        if due:
            report = report._replace(waits_since=min(commit.waits_since for commit in state.waiting.values()))

        name = max(due, key=due.__getitem__, default="")
        if due and due[name] > self.context.clock():
            options = self._tables[name].options
            label = f"table {name}" if name else "the table"
            report = report._replace(wait=pacing.explain_wait(label, len(due) - 1, due[name], options))
            if report.wait != self._wait:
                self.context.log(report.wait)
            if pacing.compute_wait(state.tables[name], options) > pacing.MAX_WAIT_SECONDS:
                self.context.report(
                    as_warning(
                        f"{label} exceeds rewrite_gb_per_day even with one commit an hour; to keep fewer old files, "
                        "lower retention_days, or run the task on a schedule"
                    )
                )

        self._wait = report.wait
        self.context.internal.report_writes(report)

    async def _get_buffer(self, batch: Batch) -> "RowBuffer":
        name = self._name_table(batch.stream)
        load = batch.change.load if batch.change and self._is_mirror else ""
        if (name, load) not in self._buffers:
            self._buffers[name, load] = await self._create_buffer(batch, name, load)
        return self._buffers[name, load]

    async def _create_buffer(self, batch: Batch, name: str, load: str) -> "RowBuffer":
        """Create the buffer for a table, or for a load of it, with the columns and the partitioning to start from."""
        from plugins.lakes.publishing import load_writable
        from plugins.lakes.staging import RowBuffer

        shard = self._shard
        table = await self._open_table(name)
        snapshot = await self._run(load_writable, table)
        if snapshot is None:
            await self._refuse_case_twin(table)

        # If the rows are replaced, only the user's columns stay. A scope shares its columns with the other scopes.
        keeps_columns = self.context.scope or not (load or self._starts_afresh(name))
        stored = Schema()
        if snapshot:
            stored = snapshot.schema if keeps_columns else Schema(tuple(snapshot.list_fixed_columns()))

        # The partitioning may be chosen anew if the table is replaced, unless the user has created it.
        is_new = snapshot is None or not (keeps_columns or snapshot.is_user_table())
        partition = self._choose_partition(batch, snapshot, is_new=is_new)
        if self.context.scope:
            partition = list(dict.fromkeys([self.context.scope.column, *partition]))

        # A shard or a load that resumes goes on with the layout of the files that it has staged.
        staged = self._stored.tables.get(name)
        if staged and staged.columns and self._state.loads.get(name, "") == load:
            known = stored.index_fields()
            partition = staged.partition
            fields = parse_columns(staged.columns).schema.fields
            stored = Schema(tuple(replace(known.get(field.name, field), type=field.type) for field in fields))

        key = batch.schema.key if self._is_mirror else shard.key
        stored = Schema(stored.fields, tuple(key) if shard.mode == "upsert" else ())
        return RowBuffer(table, snapshot, stored, partition, is_mirror=self._is_mirror)

    async def _refuse_case_twin(self, table: LakeTable[Any]) -> None:
        """Raise Permanent if the user has a table beside this new one, whose name differs only in case."""
        parent, slash, name = table.options.path.rstrip("/").rpartition("/")
        if parent.endswith("/") or name.casefold() in map(str.casefold, self._state.tables):  # a bucket, or our own
            return
        twins: list[str] = []
        with contextlib.suppress(CollectError):  # the task may be allowed to use only its own folder
            store = await address.open_store(table.context, parent or slash or ".")
            with contextlib.closing(store):
                twins = await self._run(_list_case_twins, store, name, table.metadata_folder)
        if twins:
            raise Permanent(
                f"the table {name!r} would be created beside the existing table {twins[0]!r}. "
                f"To fill {twins[0]!r}, name it in `path` of the sink; otherwise rename one of them",
                code="case-twin",
            )

    def _choose_partition(self, batch: Batch, snapshot: Snapshot | None, *, is_new: bool) -> Sequence[str]:
        """For the changes of several tables, `partition` applies to the new tables that have its fields."""
        stored = snapshot.partition if snapshot else ()

        # `_create_sink` is set only for the changes of several tables.
        if not self._create_sink:
            return self.options.partition or stored
        if not is_new:
            return stored
        records = () if isinstance(batch.records, Columns) else batch.records
        names = {*batch.schema.index_fields(), *(name for record in records for name in record)}
        return [entry for entry in self.options.partition or stored if split_time_unit(entry)[0] in names]

    def _starts_afresh(self, name: str) -> bool:
        """Tell whether the rows of the table will be dropped, together with the columns of the sink."""
        shard = self._shard
        record = self._state.tables.get(name)
        if record is not None and record.is_owned and record.generation < shard.generation:
            return not self._is_mirror
        keeps_rows = (
            shard.mode == "upsert" and choose_on_delete(self.options.on_delete, changes=shard.changes) != "delete"
        )
        return shard.replaces and not (shard.changes or keeps_rows)

    async def check_batch(self, batch: Batch) -> None:
        if batch.records:
            (await self._get_buffer(batch)).convert_batch(batch)

    async def write(self, batch: Batch) -> None:
        step = batch.change or ChangeStep()
        name = self._name_table(batch.stream)
        if step.action and self._is_mirror:
            await self._apply_action(name, step)
            return
        if not (batch.records or batch.schema.fields):
            return

        # `removes`: the records are only the keys of rows that must be deleted.
        if batch.removes and not await self._may_remove_rows(name, batch):
            return

        buffer = await self._get_buffer(batch)
        buffer.source_key = self._shard.key or batch.schema.key
        rows, deletes = buffer.convert_batch(batch, is_delete=batch.removes)

        # `version_field` is set when dead letters are replayed. They must not overwrite newer versions of their rows.
        if self._shard.version_field and buffer.key:
            from plugins.lakes.copies import refuse_outdated_rows

            table = await self._open_table(name)
            *key, version_field = buffer.spell_names([*buffer.key, self._shard.version_field])
            await self._run(refuse_outdated_rows, table, batch, rows, key, version_field)
        buffer.add_rows(rows, deletes)
        if not batch.removes:
            self._records += len(batch.records)

        if sum(other.buffered_bytes for other in self._buffers.values()) > MAX_BUFFERED_BYTES:
            for full in self._buffers.values():
                await self._run(full.write_files)

    async def _may_remove_rows(self, name: str, batch: Batch) -> bool:
        """Check that the task has written rows into the table, and that nobody else has."""
        if (record := self._state.tables.get(name)) is None:
            return (name, "") in self._buffers or name in self._stored.tables
        if self.context.scope:
            return True
        if record.is_owned and not await self._run(self._publisher.folder.list_other_writers):
            return True
        is_stored = await may_have_removed_rows(batch, self._shard.task, self.read_copy)
        report_kept_removals(self.context, f"the table {self.options.path}", batch, is_stored=is_stored)
        return False

    async def _apply_action(self, name: str, step: ChangeStep) -> None:
        """Note that a load begins or is swapped in, or that a table is truncated.

        The batch of an action has neither the columns nor the key of its table, so it must not create a buffer.
        """
        await self._open_table(name)
        if step.action == "begin":
            # Drop what earlier loads of the table have buffered.
            for output in [output for output in self._buffers if output[0] == name and output[1]]:
                await self._run(self._buffers.pop(output).discard_files)
            self._truncated = {output for output in self._truncated if output[0] != name or not output[1]}
            self._state = replace(self._state, loads=self._state.loads | {name: "?"})

        if step.action != "truncate":
            self._actions.append((name, step))
        elif buffer := self._buffers.get((name, step.load)):
            await self._run(buffer.add_truncation)
        else:
            self._truncated.add((name, step.load))

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        changed = {name for (name, _), buffer in self._buffers.items() if buffer.buffered_bytes}
        size = sum(buffer.buffered_bytes for buffer in self._buffers.values())
        is_small = size < GATHER_BYTES and self._records < GATHER_RECORDS and not self._actions

        self._is_committing = True
        await self._run(self._commit_files, expected, to)
        self._is_committing = False

        if self._shard.changes:
            await self._run(self._report_writes, self._state, self._publisher)
        if is_small and changed & self._state.waiting.keys():
            await asyncio.sleep(GATHER_SECONDS)

    def _commit_files(self, expected: Position, to: Checkpoint) -> None:
        """Write the buffers, and store their files together with the position. Changes go on to the tables."""
        from plugins.lakes.publishing import TRUNCATION, join_staged

        shard = self._shard
        staged = {output: buffer.take_files() for output, buffer in self._buffers.items()}
        staged |= {output: join_staged([TRUNCATION, staged.get(output, StagedRows())]) for output in self._truncated}

        # A swap needs an entry even if its load has no further rows.
        staged = {(name, step.load): StagedRows() for name, step in self._actions if step.action == "swap"} | staged

        records = self._records
        actions = self._actions
        self._records = 0
        self._actions = []
        self._truncated = set()
        attempts: list[ShardState] = []

        def advance_shard(old: ShardState) -> ShardState:
            if not is_same_position(old.position, expected):
                if not attempts:  # otherwise an attempt may have been stored, and the state names these files
                    for (name, _), rows in staged.items():
                        self._tables[name].store.remove_files(file.name for file in rows.files)
                raise PositionMoved(old.position)
            attempts.append(old)
            moved = replace(old, position=to.position, records=old.records + records, max_cursor=to.max_cursor)
            return replace(moved, generation=shard.generation, run=shard.run)

        def add_files(old: ShardState) -> ShardState:
            new = {
                table: join_staged([old.tables.get(table, StagedRows()), rows]) for (table, _), rows in staged.items()
            }
            return replace(advance_shard(old), tables=old.tables | new)

        def add_changes(old: TaskState) -> TaskState:
            if old.pending and is_same_position(old.log.position, expected):  # a reader has released waiting changes
                return add_changes(self._publisher.finish_commits())
            return self._add_changes(replace(old, log=advance_shard(self._take_over_log(old).log)), staged, actions)

        if not shard.changes:
            self._stored = self._file.update(add_files)
            return
        self._publisher.folder.state.update(add_changes)
        self._finish_changes(actions)

    def _finish_changes(self, actions: Sequence[tuple[str, ChangeStep]]) -> None:
        """Commit to the tables, and forget the loads that were swapped in or have begun again."""
        self._state = self._publisher.finish_commits()
        if due := [name for name in self._state.waiting if self._publisher.is_due(self._state, name)]:
            self._state = self._publisher.release_changes(due)

        # A load that begins again abandons the files that its predecessor has staged.
        for name in {name for name, step in actions if step.action == "begin"} & set(self._stored.tables):
            self._tables[name].store.remove_files(file.name for file in self._stored.tables[name].files)
        self._stored = self._state.log
        swapped = {name for name, step in actions if step.action == "swap"}
        self._buffers = {output: buffer for output, buffer in self._buffers.items() if output[0] not in swapped}

    def _add_changes(
        self, state: TaskState, staged: Mapping[tuple[str, str], StagedRows], actions: Sequence[tuple[str, ChangeStep]]
    ) -> TaskState:
        """Add the files of loads to the state, and make those of the visible tables pending."""
        from plugins.lakes.publishing import join_staged

        loads = dict(state.loads)
        loaded = dict(state.log.tables)
        commits = dict[str, PendingCommit]()
        on_delete = choose_on_delete(self.options.on_delete, changes=True) if self._is_mirror else "delete"

        for name, step in actions:
            if step.action == "begin":
                loads[name] = step.load
                loaded[name] = StagedRows()

        for (name, load), rows in staged.items():
            if load and loads.get(name) == load:
                loaded[name] = join_staged([loaded[name], rows])
            elif load and (rows.files or (name, load) in {(table, step.load) for table, step in actions}):
                # The state does not know this load. That is harmless only if it has neither rows nor an action here.
                self._refuse_lost_load(name)
            elif not load and (rows.files or name not in state.tables or self._starts_afresh(name)):
                # Even without rows, a commit is needed to create the table, or to empty it when the task starts over.
                replaces = self._starts_afresh(name)
                commits[name] = PendingCommit(staged=rows, replaces=replaces, continues=True, on_delete=on_delete)

        for name, step in actions:
            if step.action == "swap":
                rows = loaded.pop(name)
                del loads[name]

                # `refreshes`: the user has asked for this load, so the old rows go whatever `on_delete` says.
                replaces = step.refreshes or name not in state.tables
                commits[name] = _plan_swap(rows, commits.get(name), on_delete, replaces=replaces)

        state = replace(state, loads=loads, log=replace(state.log, tables=loaded))
        return self._publisher.add_changes(state, commits, self._shard.generation)

    def _refuse_lost_load(self, name: str) -> NoReturn:
        """Raise Permanent for the rows or the swap of a load that the state does not know."""
        remedy = ("to start it again, ", self.context.refresh)
        with blame_table(name):
            raise Permanent(f"the load of {name or self.options.path} is lost", code="sink-behind", remedy=remedy)

    async def shutdown(self) -> None:
        """Remove the files that no commit names, and commit the waiting changes."""
        if self._is_committing:  # a cancelled commit goes on in its thread, and must find all its files
            return

        for buffer in list(self._buffers.values()):
            with contextlib.suppress(CollectError):
                await self._run(buffer.discard_files)

        if self._state.waiting and not self._is_committing:
            waiting = self._state.waiting
            self._state = replace(self._state, waiting={})
            try:
                state = await self._run(self._publisher.release_changes, waiting)
                await self._run(self._report_writes, state, self._publisher)
            except CollectError as error:
                self.context.report(
                    UNCOMMITTED_CHANGES.attach(
                        f"the last changes are not in the tables yet: {error}", "the next run commits them"
                    )
                )

        for table in self._tables.values():  # otherwise its folder would stay open until a garbage collection
            table.store.close()

    # ---- runs

    async def publish(self, run: RunSummary) -> None:
        publisher = await self._open_task(run.task)
        state = await self._run(publisher.publish_run, run)
        if (state.log.generation, state.log.run) != (run.generation, run.run):  # else its shard has reported
            await self._run(self._report_writes, state, publisher)

    async def discard_unpublished(self, task: str) -> None:
        await self._run((await self._open_task(task)).discard_runs, None)

    async def read_history(self, task: str) -> SinkHistory:
        state = await self._read_state(task)
        generation, run = state.published or (0, "")
        history = SinkHistory(identity=state.identity, generation=generation, run=run, bookmarks=state.bookmarks)
        if state.identity or self.context.scope:
            return history
        others = await self._run((await self._open_task(task)).folder.list_other_writers)
        exists = bool(others) and await self._run((await self._open_table("")).load) is not None
        return replace(history, others=others) if exists else history

    async def write_identity(self, task: str, identity: str) -> None:
        from plugins.lakes.publishing import load_writable

        if self.context.scope:  # leave nothing in the folder of a foreign table
            await self._open_task(task)
            await self._run(load_writable, await self._open_table(""))
        await self._update_state(task, lambda state: replace(state, identity=identity))

    async def read_content(self, task: str) -> SinkContent:
        state = await self._read_state(task)
        folder = (await self._open_task(task)).folder

        # Scopes (such as sites) share their table by design, so they do not count each other as foreign writers.
        is_shared = not self.context.scope and bool(state.tables and await self._run(folder.list_other_writers))

        has_records = False
        is_foreign: dict[str, bool] = {}
        for name in state.tables or [""]:
            snapshot = await self._run((await self._open_table(name)).load)
            record = state.tables.get(name)
            rows = snapshot.rows if snapshot else 0

            # More rows than the task has left are somebody else's, unless a commit of the task is under way.
            is_own = False
            if record is not None and record.is_owned and not (record.has_added_rows or is_shared):
                is_committing = name in state.pending or bool(snapshot and snapshot.marker > record.marker)
                is_own = rows <= record.rows or is_committing

            # The bookmarks already include a pending commit, so its rows count although the table may lack them yet.
            has_records = has_records or rows > 0 or bool(state.bookmarks and name in state.pending)
            is_foreign[name] = rows > 0 and not is_own

        return SinkContent(
            history=await self.read_history(task),
            has_records=has_records,
            is_foreign=any(is_foreign.values()),
            is_foreign_by_stream=is_foreign if self._create_sink else {},
        )

    async def compute_fingerprint(self, task: str, previous: str) -> str:
        from plugins.lakes.copies import compute_fingerprint

        return await self._run(compute_fingerprint, await self._open_copy(CopyContext(task=task)), previous)

    async def take_over(self, task: str) -> None:
        folder = (await self._open_task(task)).folder
        for other in await self._run(folder.list_other_writers):
            await self._run(folder.store.remove_folder, other)

        def own_tables(state: TaskState) -> TaskState:
            tables = state.tables or {"": TableRecord(is_owned=True, generation=-1)}
            return replace(state, tables={name: replace(record, is_owned=True) for name, record in tables.items()})

        await self._update_state(task, own_tables)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        from plugins.lakes.publishing import describe_loss

        state = await self._read_state(task)
        for name, record in state.tables.items():
            snapshot = await self._run((await self._open_table(name)).load_own)
            if name in state.pending:
                continue
            loss = describe_loss(snapshot, record, min_rows=record.rows)
            if not loss:
                continue
            if accept:
                await self._update_record(task, name, marker=snapshot.marker if snapshot else 0, rows=0)
            elif await self._read_state(task) == state:  # otherwise another node is committing
                return f"{name}: {loss}" if name else loss
        return ""

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        publisher = await self._open_task(context.task)
        state = await self._read_state(context.task)
        if (state.log.generation, state.log.run) == (context.generation, context.run):
            return dict.fromkeys(shards, state.log.position)

        folder = publisher.folder
        positions = {}
        run_folder = folder.locate_run(context.generation, context.run)

        def verify_shard(shard: str) -> None:
            file = folder.open_shard(run_folder, shard)
            stored = file.read()
            files = [
                (publisher.get_table(name), file.name) for name, rows in stored.tables.items() for file in rows.files
            ]
            if all(table.store.has_file(name) for table, name in files) or folder.is_published(run_folder, shard):
                positions[shard] = stored.position
            elif discard:
                file.update(lambda _: ShardState())

        for shard in shards:
            await self._run(verify_shard, shard)
        return positions

    # ---- reading back

    async def _open_copy(self, copy: CopyContext) -> LakeTable[Any]:
        name = self._name_table(copy.stream)
        await self._release_changes(copy.task, name)
        return await self._open_table(name)

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        snapshot = await self._run((await self._open_copy(copy)).load)
        record = (await self._read_state(copy.task)).tables.get(self._name_table(copy.stream))

        added = (DELETED_AT, CHANGE, CHANGED_AT) if copy.changes else (DELETED_AT,)
        columns = snapshot.schema.fields if snapshot else ()
        keeps_old_rows = stored.keeps_old_rows
        if keeps_old_rows and copy.mode != "append":
            keeps_old_rows = choose_on_delete(self.options.on_delete, changes=copy.changes) == "keep"
        return replace(
            stored,
            schema=Schema(tuple(field for field in columns if field.name not in added)),
            has_columns=snapshot is not None,
            ignores_case=True,
            keeps_old_rows=keeps_old_rows,
            is_shared=not (record and record.is_owned),
        )

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        from plugins.lakes.copies import read_live_rows

        table = await self._open_copy(copy)
        tables = read_live_rows(table, await self._run(table.load_own), copy, selection)
        while (rows := await self._run(next, tables, None)) is not None:
            yield Batch(copy.stream, Columns(rows), None, None)

    async def count_copy(self, copy: CopyContext) -> int:
        from plugins.lakes.copies import count_live_rows

        name = self._name_table(copy.stream)
        # The regular check for an emptied copy must not end a wait. It is enough that the waiting deletes leave rows.
        if copy.count_limit is not None:
            waiting = (await self._read_state(copy.task)).waiting.get(name)
            if waiting:
                deletes = waiting.staged.deletes
                table = await self._open_table(name)
                rows = await self._run(count_live_rows, table, replace(copy, count_limit=copy.count_limit + deletes))
                if rows - deletes >= copy.count_limit:
                    return rows - deletes
        return await self._run(count_live_rows, await self._open_copy(copy), copy)

    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        from plugins.lakes.copies import repair_rows

        table = await self._open_copy(copy)
        name = self._name_table(copy.stream)
        record = (await self._read_state(copy.task)).tables.get(name, TableRecord(is_owned=False))
        if (rows := await self._run(repair_rows, table, copy, repair, record)) is not None:
            await self._update_record(copy.task, name, rows=rows)
        return rows is not None


def _plan_swap(
    rows: StagedRows, earlier: PendingCommit | None, on_delete: OnDelete, *, replaces: bool
) -> PendingCommit:
    """Return the commit that makes a load visible. `earlier`: the changes of the table that precede it.

    If deleted rows are kept, a truncation marks all old rows as deleted, and the load is upserted over them.
    """
    from plugins.lakes.publishing import TRUNCATION, join_staged

    replaces = replaces or on_delete == "delete" or not rows.key
    if not replaces:
        before = [earlier.staged] if earlier else []
        rows = join_staged([*before, TRUNCATION, rows])
    return PendingCommit(staged=rows, replaces=replaces, continues=True, on_delete=on_delete)


def _list_case_twins(store: FileStore, name: str, metadata_folder: str) -> list[str]:
    """List the tables of a folder that no task writes, and whose names differ only in case from this one."""
    similar = [folder for folder in store.list_folders() if folder != name and folder.casefold() == name.casefold()]
    telling = {metadata_folder, STATE_FOLDER}
    return [folder for folder in similar if telling.intersection(store.list_folders(folder)) == {metadata_folder}]
