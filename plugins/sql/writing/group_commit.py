"""Stores and publishes small runs in one transaction, without staging: many tables of a task, or many tasks of a table.

The transaction reads the state and the catalogue once, lets `choose_write_kind` judge each run, and then writes. It
locks the state of published sink tables, and inserts that of new ones. So an older run cannot overwrite a newer one,
and of two executors of the same run only one stores its rows.

On a server, the reads that do not depend on each other share a round trip; see `Database.gather`. So a task that joins
a plain table in PostgreSQL takes six: BEGIN and the place of the state; the state; the locked table's description; its
rules and its other writers; the rows; and the new state with COMMIT.

A run that cannot be stored as it is leaves the group: it is *declined*. It then takes the steps of a large run, which
change columns, make dead letters and report errors. If the database refuses something, the group is cut in halves until
the run concerned is alone.

Tasks that join a table of other tasks share one load; see `table_runs`. If they need a new or wider column, the group
ends its transaction, changes the table, and begins again.

A replaced table is emptied, unless rows outside of the group refer to it, such as those of a large child table. It is
then updated in place, from a staging table that exists only within the transaction.

A group may also consist of scopes of one table. Each counts and replaces only its own rows.

MySQL cannot create tables in a transaction. There, the claims are stored first, and the tables are created empty.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
import enum
import functools
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from operator import attrgetter
from types import MappingProxyType
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.context import NO_SCOPE, Scope, replace_internal
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node._plugin.runs import Publication, decide_publication
from collect_node._plugin.tables import OnDelete, choose_on_delete
from collect_node.grouping import group_pairs
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Field,
    Permanent,
    RecordError,
    RecordsRefused,
    Retryable,
)
from plugins.catalog.capabilities import RunCommit
from plugins.shared.tables.row_marks import (
    PUBLISHED_MARKS,
    RowMark,
    RowState,
    confirm_marks,
    list_candidates,
    mark_newest_rows,
)
from plugins.sql.connection import name_target
from plugins.sql.database import Database, Row, SqlCondition, TableSchema, TableSequence, WriteRules
from plugins.sql.state_place import StatePlace, locate_state
from plugins.sql.writing.constraints import Deletion, delete_together, find_blocking_key
from plugins.sql.writing.fitting import TableFitter, may_need_spelling
from plugins.sql.writing.moves import RowMover, TableMove
from plugins.sql.writing.newest_rows import MarkedRows, look_up_marks
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import BeforeChange, SchemaManager, index_columns
from plugins.sql.writing.scopes import admit_scope, check_scope_batch, check_scope_key, count_scopes
from plugins.sql.writing.sequences import advance_sequences
from plugins.sql.writing.state import (
    StateTables,
    build_bookmarks_row,
    build_count_row,
    build_identity_row,
    build_marks_row,
    build_table_row,
)
from plugins.sql.writing.table_runs import (
    TableRun,
    describe_run,
    find_owners,
    is_empty_stream,
    merge_batches,
    plan_rounds,
    split_round,
)
from plugins.sql.writing.table_states import COMPACT_TASKS, CompactState, StateKey, StoredState, StoredStates
from plugins.sql.writing.transfer import RowTransfer
from plugins.sql.writing.verify import count_rows
from plugins.sql.writing.widening import TableClaims
from plugins.sql.writing.writer import (
    Destination,
    PendingRecords,
    ShardWriter,
    TableWrite,
    name_key_table,
    name_staging_table,
)

_Part = tuple[str, Scope]
"""The rows that a run counts and replaces: a table, or one scope of it."""
MIN_SHAPES_FOR_LOOKUP = 3
"""With fewer sets of fields among its runs, an upsert saves no statement by asking whether their keys are new."""


class WriteKind(enum.Enum):
    """What a group does with the rows of a run."""

    ADD = "append or upsert them"
    REPLACE = "delete the earlier rows first"
    JOIN = "append or upsert them into a table of other tasks, and leave a `CompactState`"


def choose_write_kind(commit: RunCommit, state: StoredState, columns: Collection[str], rows: int) -> WriteKind | None:
    """Decide what a group does with a run, or return None to decline it.

    `columns`, `rows`: the present columns and number of rows of its table.
    """
    run = commit.run
    _, name = _get_state_key(commit)
    publication = decide_publication(run, state.published)
    if not _may_store(commit, state, publication, rows):
        return None

    if _is_joining(commit, state):
        return WriteKind.JOIN if columns else None
    if state.has_other_writer and not rows:  # they may have lost their rows
        return None

    starts_over = state.published is not None and state.history.generation != run.generation
    # A run with a key is an upsert. It deletes the earlier rows only if the task starts over.
    if publication is Publication.APPEND or (run.key and not starts_over):
        return WriteKind.ADD

    may_delete_rows = _owns_content(commit, state, columns) or not rows
    return WriteKind.REPLACE if may_delete_rows and not state.is_shared(name) else None


def _may_store(commit: RunCommit, state: StoredState, publication: Publication, rows: int) -> bool:
    """Check the conditions that hold for every `WriteKind`."""
    run = commit.run
    # The run is neither late nor incomplete (`LATE`, `DEFER`), and has not been published before.
    is_next = publication in (Publication.APPEND, Publication.REPLACE) and state.history.run != run.run
    is_taken = state.has_other_writer and run.replaces and not run.key  # it would delete the other task's rows
    if not is_next or is_taken or not _continues_deletes(commit, state):
        return False
    if commit.plugin.options.replace_by:  # its partitions are found by a join with the staging table
        return False

    # An incremental upsert must remember that somebody has added rows, for a later run with `on_delete`.
    has_added_rows = state.min_rows is not None and rows > state.min_rows and not state.has_other_writer
    if has_added_rows and run.key and not run.replaces:
        return False

    has_lost_rows = rows < (state.min_rows or 0)
    return commit.accepts_history(state.history, has_lost_rows)


def _owns_content(commit: RunCommit, state: StoredState, columns: Collection[str]) -> bool:
    """Check that the task has published into the table, and writes all its columns except those of other scopes."""
    _, name = _get_state_key(commit)
    is_published = state.published is not None and (name, TableClaim.PUBLISHED) in state.claims
    shared = state.claims.get((name, TableClaim.CREATED), set()) if commit.plugin.scope else set()
    return is_published and set(columns) - shared <= state.claims.get((name, TableClaim.WROTE), set())


def _continues_deletes(commit: RunCommit, state: StoredState) -> bool:
    """Check that `on_delete` is as in the last run. A run that begins or ends it has more to do; see `SqlPublisher`."""
    _, name = _get_state_key(commit)
    swept = state.claims.get((name, TableClaim.SWEPT), set())
    on_delete = _get_on_delete(commit)
    if on_delete == "keep":
        return not swept and (name, TableClaim.ALWAYS_TRACKS) not in state.claims

    tracks_keys = not commit.run.key or bool(commit.plugin.scope) or (name, TableClaim.TRACKS) in state.claims
    is_continued = tracks_keys and state.published is not None and state.history.generation == commit.run.generation
    needs_no_sweep = not (swept or commit.run.replaces)
    return is_continued and not state.has_other_writer and (swept == {on_delete} or needs_no_sweep)


def _get_on_delete(commit: RunCommit) -> OnDelete:
    return choose_on_delete(commit.plugin.options.on_delete, changes=False)


def _is_joining(commit: RunCommit, state: StoredState) -> bool:
    """Check whether this is a task's first run, a full one without a cursor, into a table that other tasks fill."""
    is_new = not (state.history.identity or state.published or state.claims or commit.run.bookmark)
    reads_all = commit.run.replaces or (commit.is_full and commit.shard.mode == "append")
    return is_new and state.has_other_writer and reads_all and commit.to.max_cursor is None


_get_state_key: Callable[[RunCommit], StateKey] = attrgetter("run.task", "plugin.options.table")


def _get_part(commit: RunCommit) -> _Part:
    return commit.plugin.options.table, commit.plugin.scope


class _KnownClaims(TableOwnership):
    """The claims that the group has read, and those that it will store."""

    reads_other_claims = False
    widening_claims: TableClaims = MappingProxyType({})

    async def read_widening_claims(self, tables: Collection[str]) -> TableClaims:  # noqa: ARG002 -- it has read them
        return self.widening_claims

    async def refresh_claims(self, only: str = "") -> None:
        """The transaction has read them."""

    async def _insert_claims(self, rows: Sequence[Row]) -> None:
        self._remember_claims(rows)

    async def _refresh_other_claims(self, name: str) -> None:
        """The transaction widens no column."""

    async def check_unread_guesses(self, name: str, columns: Sequence[Field]) -> None:
        """Raise Permanent if the batch has guessed one of the columns, so that `change_columns` widens it."""
        guesses = {field for (field,) in await self._select_other_claims(name, "field", TableClaim.GUESSED)}
        if not guesses.isdisjoint(map(self._describe_guess, columns)):
            raise Permanent(f"table {name}: would have to be changed", code="column")

    async def _refuse_case_twin(self, name: str) -> None:
        """`_create_tables` compares the names of all tables at once."""


class _TableMissing(Exception):
    """The writer would now create its table."""


class _TableUnfit(Exception):
    """Ends a transaction, because these runs of a load may need other columns."""

    def __init__(self, load: "_SharedLoad", runs: Sequence[TableRun]) -> None:
        self.load = load
        self.runs = runs


class _KnownTable(SchemaManager):
    """One table, which the group has described and locked. `columns`, `key`: what the writer would create."""

    table: TableSchema | None = None
    key_table: TableSchema | None = None
    """See `name_key_table`."""
    staging = ""
    """The name of a copy that receives the rows, if the table is updated in place."""
    is_plain = True
    sequences: Sequence[TableSequence] = ()
    columns: Sequence[Field] = ()
    key: Sequence[str] = ()
    before_change: BeforeChange | None = None

    async def describe_table(self, name: str) -> TableSchema | None:
        return self.table if name in (self.context.options.table, self.staging) else self.key_table

    track_table = describe_table

    def forget_table(self, name: str) -> None:
        """Keep the rules that were read, because the table is locked."""

    async def ensure_key_table(self, name: str, keyed_table: str, key: Sequence[str], extra: str) -> None:
        columns = await self.describe_columns(keyed_table)
        wanted = {field: columns[field].value_type for field in map(self._db.fold_case, key)}
        stored = await self.describe_columns(name)

        def fits(field: str) -> bool:
            return field in stored and (not self._db.typed or stored[field].value_type == wanted[field])

        if not stored.pop(extra, None) or not all(map(fits, wanted)):
            raise Permanent(f"table {name}: would have to be changed", code="column")

    async def create_work_table(self, name: str, definition: str) -> None:  # noqa: ARG002 -- it creates none
        raise Permanent(f"table {name}: would have to be created", code="column")

    async def read_write_rules(self, name: str) -> WriteRules:
        return WriteRules() if self.is_plain else await super().read_write_rules(name)

    async def change_table(
        self,
        name: str,
        table: TableSchema | None,
        columns: Sequence[Field],
        key: Sequence[str] = (),
        *,
        before_change: BeforeChange | None = None,
    ) -> bool:
        if table is not None:
            raise Permanent(f"table {name}: would have to be changed", code="column")
        self.columns = columns
        self.key = key
        self.before_change = before_change
        raise _TableMissing


class _GroupWriter(ShardWriter):
    """A writer that leaves the state and the locks to the group."""

    schemas: _KnownTable
    runs: Sequence[TableRun] = ()
    """Set if it writes one batch that has the records of all these."""

    async def open_destination(self, name: str) -> Destination:
        return self._destinations.setdefault(name, Destination(name, triggers_checked=self.schemas.is_plain))

    async def _require_unchanged_tables(self, writes: Sequence[TableWrite]) -> None:
        """The transaction has described the table itself."""

    async def _arrange_rows(self, write: TableWrite) -> list[TableWrite]:
        if len(self.runs) <= 1:
            return await super()._arrange_rows(write)

        first, *later = plan_rounds(write, self.runs, self._key, self.db.fold_case)
        padded = await self._find_padded_fields(write)
        if not self._key:
            return split_round(write, first, padded)

        has_many_shapes = len({row.absent & padded for row in first}) >= MIN_SHAPES_FOR_LOOKUP
        if has_many_shapes and not await self._has_stored_key(write.name, write.values):
            # If another transaction stores one of the keys meanwhile, an INSERT fails, and so clears no column.
            writes = split_round(replace(write, expects_new_keys=True), first, padded)
        else:
            writes = split_round(write, first)
        return writes + [part for rows in later for part in split_round(write, rows)]

    async def _find_padded_fields(self, write: TableWrite) -> frozenset[str]:
        """Find the fields for which NULL in a new row is the same as no value."""
        rules = await self.schemas.read_write_rules(write.name)
        if rules.has_hidden_defaults:
            return frozenset()
        special = set(map(self.db.fold_case, rules.defaulted | rules.not_null))
        return frozenset(field for field in write.values if self.db.fold_case(field) not in special)


class _OtherWriters(NamedTuple):
    """What a run must know about the other tasks that fill its table.

    Attributes:
        have_lost_rows: The table is empty, although some of them have left rows there.
        track_keys: Some delete the rows that they have written last, so they must learn of an overwritten row.
        identities: See `SinkHistory.others`. They are only read for the first run of a task.

    """

    have_lost_rows: bool = False
    track_keys: bool = False
    identities: Mapping[str, str] = MappingProxyType({})


class _Load:
    """The rows of one run for its table."""

    def __init__(self, group: "GroupCommit", commit: RunCommit, state: StoredState, kind: WriteKind) -> None:
        task, self.name = _get_state_key(commit)
        self.part = _get_part(commit)
        self.commits = [commit]
        self.state = state
        self.kind = kind
        self.claims = {claim: set(fields) for claim, fields in state.claims.items()}
        self.writes: list[TableWrite] = []
        self.has_unsafe_table = False
        """Whether its table cannot be written in a group; see `read_special_rules`."""
        self.other_writers = _OtherWriters()

        self.schemas = _KnownTable(group.db, commit.plugin, declarations=group.declarations)
        parts = (group.db, StateTables(group.db, group.place, task, self.name, scope=commit.plugin.scope), self.schemas)
        self.ownership = _KnownClaims(*parts, task, self.claims)
        self.writer = _GroupWriter(
            *parts,
            self.ownership,
            commit.shard,
            staged=False,
            replaces=commit.shard.replaces or kind is WriteKind.REPLACE,
            table_per_stream=False,
            on_delete=_get_on_delete(commit),
        )
        self.sweeps = self.writer.on_delete != "keep" and commit.run.replaces and commit.run.complete

    @property
    def changes_rows(self) -> bool:
        return bool(self.writes) or self.sweeps or self.kind is WriteKind.REPLACE

    @property
    def has_stale_claims(self) -> bool:
        """Whether its table is new, and a dropped table of that name has left claims of `widening`."""
        return bool(self.schemas.columns and self.ownership.widening_claims.get(self.name))

    @property
    def can_update_in_place(self) -> bool:
        """Whether it can have a staging table within the transaction. DuckDB cannot update a referenced row."""
        db = self.writer.db
        is_whole_table = not (self.commits[0].run.key or self.schemas.scope)
        return is_whole_table and db.transactional_ddl and not db.is_columnar

    async def prepare_creation(self) -> None:
        """Do what its writer would do just before it creates the missing table."""
        if self.schemas.before_change:
            await self.schemas.before_change()

    async def create_staging_table(self) -> None:
        """Direct the prepared writes to an empty table with the same columns."""
        run = self.commits[0].run
        schemas = self.schemas
        schemas.staging = name_staging_table(schemas, run.task, run.run, self.name)
        no_rows = f"SELECT * FROM {schemas.quote_table(self.name)} WHERE 1 = 0"
        await self.writer.db.execute(f"CREATE TABLE {schemas.quote_table(schemas.staging)} AS {no_rows}")
        destination = await self.writer.open_destination(self.name)
        destination.table = schemas.staging

    def build_move(self) -> TableMove:
        schemas = self.schemas
        assert schemas.table is not None
        return TableMove(
            name=self.name,
            staging=schemas.staging,
            staged=SqlCondition(f"FROM {schemas.quote_table(schemas.staging)} AS staged WHERE 1 = 1"),
            columns=schemas.table.columns,
            replaces=True,
        )

    def list_mark_candidates(self) -> list[RowMark]:
        commit = self.commits[0]
        written = mark_newest_rows(commit.shard, commit.batches)
        return list_candidates({PUBLISHED_MARKS: self.state.marks, commit.shard.shard: written}, commit.run.generation)

    def keeps_marks(self, candidates: list[RowMark]) -> bool:
        """Check that the run has only written its newest rows again, as it does for a table without changes."""
        may_delete_rows = self.sweeps or self.kind is not WriteKind.ADD or not self.schemas.is_plain
        removes_keys = any(batch.removes for batch in self.commits[0].batches)
        return candidates == list(self.state.marks) and not (may_delete_rows or removes_keys)

    async def read_special_rules(self) -> None:
        """Read what a writer must know about a table that is not plain."""
        db = self.writer.db
        missing_rollback, has_triggers, self.schemas.sequences, _ = await db.gather(
            db.catalog.explain_missing_rollback(self.schemas.schema, self.name),
            self._replaces_past_triggers(),
            db.catalog.read_sequences(self.schemas.schema, self.name),
            self.schemas.read_write_rules(self.name),  # it keeps them for the writer
        )
        self.has_unsafe_table = bool(missing_rollback) or has_triggers

    async def _replaces_past_triggers(self) -> bool:
        """Check whether the table would have to be compared with its rows afterwards; see `triggers`."""
        catalog = self.writer.db.catalog
        return self.kind is WriteKind.REPLACE and bool(await catalog.read_triggers(self.schemas.schema, self.name))

    async def read_other_writers(self) -> None:
        answers = await self.writer.db.gather(
            self._have_others_lost_rows(), self._do_others_track_keys(), self._read_other_identities()
        )
        self.other_writers = _OtherWriters(*answers)

    async def _have_others_lost_rows(self) -> bool:
        may_hide_loss = self.kind is WriteKind.JOIN and not self.commits[0].shard.consumed  # its table was not counted
        is_empty = may_hide_loss and not await self.schemas.has_own_rows(self.name)
        return is_empty and bool(await self.writer.state.list_idle_writers())

    async def _do_others_track_keys(self) -> bool:
        return bool(self.commits[0].run.key and await self.ownership.list_deleting_tasks(self.name))

    async def _read_other_identities(self) -> Mapping[str, str]:
        return {} if self.state.history.identity else await self.writer.state.list_other_writers()

    def may_share_table(self) -> bool:
        """Check that the other tasks of the table admit this one, and need not learn of lost or overwritten rows."""
        if self.other_writers.have_lost_rows or self.other_writers.track_keys:
            return False

        others = dict(self.other_writers.identities)
        history = replace(self.state.history, others=others)
        return not others or all(commit.accepts_history(history, False) for commit in self.commits)

    async def admit_first_scope(self) -> None:
        """Open the table to the scopes of the task, unless one has done so. Raises Permanent as `admit_scope` does."""
        schemas = self.schemas
        check_scope_key(schemas.scope, self.commits[0].shard.key)
        if not self.writer.ownership.has_claim(self.name, TableClaim.SCOPED):
            if schemas.table:
                schemas.require_scope_column(self.name, schemas.table)
            await admit_scope(self.writer.ownership, self.name)
            await self.writer.ownership.add_claim(self.name, TableClaim.SCOPED)

    async def prepare_writes(self) -> None:
        """Convert the rows, or find the columns of a missing table. Raises an error if a row does not fit."""
        self.schemas.check_column_names(self.name, ())
        pending = PendingRecords()
        for batch in self._list_batches():
            if self.schemas.scope:
                check_scope_batch(self.schemas.scope, batch)
            pending.add_batch(batch)
        for batch in pending.batches:
            self.writer.validate_batch(batch)

        with contextlib.suppress(_TableMissing):
            for batch in self.commits[0].batches:
                if is_empty_stream(batch):
                    await self.writer.create_empty_table(self.name, batch.schema)
            self.writes = await self.writer.prepare_writes(self.name, pending)

        if self.writer.has_changed_values and len(self.commits) > 1:
            raise Permanent("each task must count its own changed values", code="value")

    def _list_batches(self) -> Sequence[Batch]:
        return self.commits[0].batches

    def blame_runs(self, error: Permanent | RecordError | RecordsRefused) -> None:
        """Raise _TableUnfit if the error of `prepare_writes` concerns runs that share a load. Not for a single run."""


def _report_columns(runs: Sequence[TableRun], missing: Sequence[str], present: Sequence[str]) -> None:
    """Tell each run which of its own fields still lack a column.

    As a method of the load, it would make a reference cycle, which keeps all rows in memory until a garbage collection.
    """
    for run in runs:
        if run.batches:
            run.commit.plugin.internal.report_columns([name for name in missing if name in run.fields], present)


class _SharedLoad(_Load):
    """The rows of the runs that join a table and have the same `TableRun.shape`."""

    def __init__(self, group: "GroupCommit", first: TableRun, state: StoredState) -> None:
        # Only `change_columns` chooses types, and it tells the run concerned.
        self.runs = [first]
        report_columns = functools.partial(_report_columns, self.runs)
        context = replace_internal(first.commit.plugin, report_columns=report_columns, report_times=lambda _: None)
        super().__init__(group, dataclasses.replace(first.commit, plugin=context), state, WriteKind.JOIN)
        self.commits = [first.commit]
        self._written_columns: dict[frozenset[str], list[str]] = {}
        if first.schema is not None:
            self.writer.runs = self.runs

    def add_run(self, run: TableRun) -> None:
        self.runs.append(run)
        self.commits.append(run.commit)

    def _list_batches(self) -> Sequence[Batch]:
        return merge_batches(self.runs)

    def list_written_columns(self, run: TableRun) -> list[str]:
        written = self.claims.get((self.name, TableClaim.WROTE), set())
        if run.schema is None:  # all runs have the same fields
            return sorted(written)
        if run.fields not in self._written_columns:
            self._written_columns[run.fields] = sorted(written.intersection(map(self.writer.db.fold_case, run.fields)))
        return self._written_columns[run.fields]

    def blame_runs(self, error: Permanent | RecordError | RecordsRefused) -> None:
        if isinstance(error, RecordsRefused):
            suspects = find_owners(self.runs, error.errors)
        elif isinstance(error, RecordError) or error.code == "column":  # it names at most the first of them
            suspects = self.runs
        else:
            return
        if suspects:
            raise _TableUnfit(self, suspects)

    def open_shared_claims(self, schemas: SchemaManager) -> TableOwnership:
        """Return the claims that the tasks with a `CompactState` hold together."""
        state = StateTables(self.writer.db, self.writer.state.place, COMPACT_TASKS, self.name)
        return TableOwnership(self.writer.db, state, schemas, COMPACT_TASKS)

    async def change_columns(self, runs: Sequence[TableRun]) -> set[RunCommit]:
        """Add and widen columns as each run would alone. Call it outside of transactions.

        Returns the runs whose records still do not fit.
        """
        db = self.writer.db
        name = self.name
        schemas = SchemaManager(db, self.schemas.context)
        schemas.zones = self.schemas.zones
        ownership = self.open_shared_claims(schemas)
        await ownership.state.insert_missing_row(build_table_row("", name))  # so other tasks see the claims
        await self.writer.open_destination(name)
        plan = self.writer.plan_shared_table(name)

        unfit = set()
        for run in runs:
            schemas.context = run.commit.plugin
            fitter = TableFitter(db, ownership.state, schemas, ownership)
            pending = PendingRecords()
            for batch in run.batches:
                pending.add_batch(batch)
            try:
                for batch in pending.batches:
                    self.writer.validate_batch(batch)
                    schemas.check_column_names(name, run.fields)
                    columns = index_columns(db, await schemas.track_table(name))
                    missing = set(map(db.fold_case, run.fields)) - columns.keys()
                    await ownership.store_claims(name, {TableClaim.CREATED: missing})
                    await fitter.fit_batch(plan, batch, columnar=False)
            except (Permanent, RecordError, RecordsRefused):
                unfit.add(run.commit)
        return unfit


@dataclasses.dataclass
class GroupCommit:
    """One call of `CommitsGroups.commit_many`. `schema`: the option of all its sinks. `stored`: its result.

    `locates_state`: the first transaction finds the `place`, and raises Permanent if the state cannot be read there.
    """

    db: Database
    place: StatePlace
    schema: str | None
    locates_state: bool = False
    stored: set[RunCommit] = dataclasses.field(default_factory=set)
    declarations: dict[str, str | None] = dataclasses.field(default_factory=dict)
    _created: set[str] = dataclasses.field(default_factory=set)
    _rows: Counter[_Part] = dataclasses.field(default_factory=Counter)
    """The rows of each part, as far as `count_rows` counts."""
    _fitted: set[RunCommit] = dataclasses.field(default_factory=set)
    """The runs for which `change_columns` was called."""

    async def store_runs(self, commits: Sequence[RunCommit]) -> None:
        """Store the runs that the database accepts. Raises Retryable."""
        while commits:
            is_reported = False
            try:
                async with self.db.transaction():
                    loads, later = await self._plan_loads(commits)
                    loads = await self._drop_restored(loads)
                    loads = self._drop_orphans([load for load in loads if await self._prepare_load(load)])
                    if not await self._create_tables(loads):
                        continue  # the tables exist now, so the next transaction can fill them
                    loads = await self._write_rows(loads)
                    stored = await self._fence_runs(loads)
                    is_reported = True  # another attempt would count the changed values twice
                    await self._write_state(stored, loads)
            except _TableUnfit as unfit:
                declined = await self._fit_runs(unfit.load, unfit.runs)
                commits = [commit for commit in commits if commit not in declined]
                continue
            except CollectError as error:
                if isinstance(error, Retryable) and error.code != "conflict":
                    raise
                if self.locates_state and isinstance(error, Permanent):
                    raise
                half = len(commits) // 2
                if half and not is_reported:
                    await self.store_runs(commits[:half])
                    await self.store_runs(commits[half:])
                return

            self.stored.update(*[load.commits for load in loads])
            commits = later

    async def _fit_runs(self, load: _SharedLoad, runs: Sequence[TableRun]) -> set[RunCommit]:
        """Change the table once for each run. Returns the runs to decline, because that has not helped."""
        untried = [run for run in runs if run.commit not in self._fitted and run.schema is not None]
        if not untried:
            return {run.commit for run in runs}
        self._fitted.update(run.commit for run in untried)
        return await load.change_columns(untried)

    async def _plan_loads(self, commits: Sequence[RunCommit]) -> tuple[list[_Load], list[RunCommit]]:
        """Read and decide. Also returns the runs that must wait, because another one is the first in their table."""
        by_key = {_get_state_key(commit): commit for commit in commits}
        has_scopes = bool(commits[0].plugin.scope)
        states, tables = await self._read_states(by_key, has_scopes=has_scopes)
        columns = {name: index_columns(self.db, table) for name, table in tables.items()}

        loads: list[_Load] = []
        shared: dict[Hashable, _SharedLoad] = {}
        later = []
        occupied = set()
        kinds: dict[Hashable, WriteKind | None] = {}
        for (task, name), state in states.items():
            commit = by_key[task, name]
            if name in occupied:
                later.append(commit)
                continue

            table = tables.get(name)
            case = commit.model or commit, id(state), commit.run.records > 0
            if case not in kinds:
                kinds[case] = choose_write_kind(commit, state, columns.get(name, ()), self._rows[_get_part(commit)])
            kind = kinds[case]
            has_staging_table = not tables.keys().isdisjoint(state.staging)
            belongs_to_extension = table and table.user_rows
            if not kind or has_staging_table or belongs_to_extension:
                continue

            if kind is WriteKind.JOIN:
                run = describe_run(commit, tables[name].columns)
                shape = run.shape
                if shape in shared:
                    shared[shape].add_run(run)
                else:
                    shared[shape] = _SharedLoad(self, run, state)
                    loads.append(shared[shape])
            else:
                loads.append(_Load(self, commit, state, kind))

            is_shared_already = table and (state.has_other_writer or has_scopes)
            if not is_shared_already:
                occupied.add(name)

        for load in loads:
            load.schemas.table = tables.get(load.name)
        await self.db.gather(
            self._describe_rules([load for load in loads if load.schemas.table]),
            self._read_widening_claims(loads),
            *(load.read_other_writers() for load in loads if load.state.has_other_writer),
        )
        return loads, later

    async def _read_widening_claims(self, loads: Sequence[_Load]) -> None:
        """Read them with one statement. The tables are described and locked by now, so the claims stay true."""
        concerned = [
            load
            for load in loads
            if not load.schemas.scope
            and any(may_need_spelling(batch) for commit in load.commits for batch in commit.batches)
        ]
        if concerned:
            claims = await concerned[0].ownership.widened.read_claims({load.name for load in concerned})
            for load in concerned:
                load.ownership.widening_claims = claims

    async def _drop_restored(self, loads: Sequence[_Load]) -> list[_Load]:
        """Decline the runs that add to a table whose newest row is gone or has changed."""
        marked = {load: load.state.marks[:1] for load in loads if load.commits[0].shard.cursor_field}
        states = await self._look_up_marks(marked, self._rows)
        return [load for load in loads if {"missing", "changed"}.isdisjoint(states.get(load, ()))]

    async def _look_up_marks(
        self, marked: Mapping[_Load, Sequence[RowMark]], rows: Mapping[_Part, int]
    ) -> dict[_Load, list[RowState]]:
        tables = [
            MarkedRows(load.schemas, load.name, marks, rows.get(load.part, 0) < MAX_VERIFIED_ROWS)
            for load, marks in marked.items()
        ]
        return dict(zip(marked, await look_up_marks(self.db, tables), strict=True))

    async def _read_states(
        self, by_key: Mapping[StateKey, RunCommit], *, has_scopes: bool
    ) -> tuple[dict[StateKey, StoredState], Mapping[str, TableSchema]]:
        """Lock and read the state of the sink tables, and describe their tables and staging tables.

        Also sets `_rows`.
        """
        db = self.db
        names = sorted({name for _, name in by_key})
        await db.writer.mark_targets([name_target(self.schema, name) for name in names])
        if self.locates_state:
            [self.place] = await db.gather(locate_state(db, self.schema))  # in the round trip of BEGIN
            if self.place.lacks_schema:
                raise Permanent("the schema is missing", code="source-missing")

        # The state comes first, because a publish also locks it before it locks the table.
        states, tables = await db.gather(
            self._read_stored_states(by_key, has_scopes=has_scopes), db.catalog.describe_tables(self.schema, names)
        )
        if staging := [table for state in states.values() for table in state.staging]:
            [staged] = await db.gather(db.catalog.describe_tables(self.schema, staging))
            tables = {**tables, **staged}

        cases = {(by_key[key].model or by_key[key], id(state)): (by_key[key], state) for key, state in states.items()}
        counted = {_get_part(commit) for commit, state in cases.values() if not _is_joining(commit, state)}
        self._rows = Counter(await self._count_parts([part for part in counted if part[0] in tables]))
        return states, tables

    async def _read_stored_states(self, keys: Collection[StateKey], *, has_scopes: bool) -> dict[StateKey, StoredState]:
        states = await StoredStates(self.db, self.place).read_states(keys, locks=True, has_scopes=has_scopes)
        self.locates_state = False
        return states

    async def _count_parts(self, parts: Collection[_Part]) -> dict[_Part, int]:
        names = sorted({name for name, _ in parts})
        if scopes := [scope for _, scope in parts if scope]:
            counts = await count_scopes(self.db, self.db.quote_table(self.schema, *names), scopes)
            return dict(zip(parts, counts, strict=True))
        return {(name, NO_SCOPE): rows for name, rows in (await count_rows(self.db, self.schema, names)).items()}

    async def _describe_rules(self, loads: Sequence[_Load]) -> None:
        """Find out which of these existing tables are plain, read the rules of the others, and describe key tables."""
        catalog = self.db.catalog
        unknown = sorted({load.name for load in loads} - self._created)
        replaces = any(load.kind is WriteKind.REPLACE for load in loads)
        special = set(unknown) - await catalog.find_plain_tables(self.schema, unknown, incoming=replaces)
        for load in loads:
            load.schemas.is_plain = load.name not in special
        await self.db.gather(*(load.read_special_rules() for load in loads if not load.schemas.is_plain))

        keyed = {
            load: name_key_table(load.writer.ownership, load.name, load.commits[0].run.key)
            for load in loads
            if load.writer.on_delete != "keep"
        }
        if keyed:
            tables = await catalog.describe_tables(self.schema, sorted(set(keyed.values())))
            for load, name in keyed.items():
                load.schemas.key_table = tables.get(name)

    async def _prepare_load(self, load: _Load) -> bool:
        """Return False if its rows or its table need the steps of a large run. Raises _TableUnfit."""
        name = load.name
        replaces = load.kind is WriteKind.REPLACE
        if load.has_unsafe_table or not load.may_share_table():
            return False

        load.schemas.adopt_zones(load.state.history)
        is_first_upsert = load.commits[0].run.key and (name, TableClaim.OPENED) not in load.claims
        # The table has rows from before the task, which a later full run must not delete.
        if is_first_upsert and self._rows[name, NO_SCOPE]:
            load.claims[name, TableClaim.JOINED] = {""}

        try:
            if load.schemas.scope:
                await load.admit_first_scope()
            # Ask this first, because fitting the rows to the old types may warn of them.
            elif replaces and await self._needs_new_types(load):
                return False
            await load.prepare_writes()
        except (Permanent, RecordError, RecordsRefused) as error:
            load.blame_runs(error)
            if len(load.commits) > 1:
                raise  # one of its runs may be at fault, which `store_runs` finds by cutting the group in halves
            return False
        return True

    async def _needs_new_types(self, load: _Load) -> bool:
        """Check whether the task has created the table, and would create it in another way now."""
        table = load.schemas.table
        if table is None or load.name in self._created or not await load.writer.ownership.is_own_table(load.name):
            return False

        fresh = _Load(self, load.commits[0], StoredState(), load.kind)
        await fresh.prepare_writes()
        wanted = fresh.schemas
        is_alike = len(table.columns) == len(wanted.columns) and table.primary_key == tuple(wanted.key)
        return not (is_alike and all(map(self.db.editor.is_declared_as, table.columns.values(), wanted.columns)))

    def _drop_orphans(self, loads: Iterable[_Load]) -> list[_Load]:
        """Leave out the runs that must follow a declined one."""
        kept: dict[RunCommit, _Load] = {}
        for load in loads:
            if all(parent in kept or parent in self.stored for parent in load.commits[0].after):
                kept[load.commits[0]] = load
        return list(kept.values())

    async def _create_tables(self, loads: Sequence[_Load]) -> bool:
        """Create the missing tables. Returns False if that has ended the transaction."""
        db = self.db
        missing = {load.name: load for load in loads if load.schemas.columns}
        if not missing:
            return True

        load_per_schema = {db.locate_table(self.schema, name)[0]: load for name, load in missing.items()}
        for load in load_per_schema.values():
            await load.schemas.ensure_schema(load.name)
        spellings = Counter(name.casefold() for name in {*await db.catalog.list_tables(self.schema), *missing})
        if any(spellings[name.casefold()] > 1 for name in missing):
            raise Permanent("the names of two tables differ only in case", code="options")

        for load in missing.values():
            await load.prepare_creation()
        # Where CREATE TABLE commits, the claims must be stored before it.
        if not db.transactional_ddl:
            stored = StoredStates(db, self.place)
            for load in missing.values():
                stored.add_claims(load.writer.ownership, load.claims, load.state.claims)
            await stored.flush_rows()

        async with db.queue.collect():
            for name, load in missing.items():
                wanted = load.schemas
                await db.execute(wanted.build_create_table(name, wanted.columns, wanted.key, if_missing=False))
                self._created.add(name)
        await self._prepare_keyless_tables({name: load for name, load in missing.items() if not load.schemas.key})

        if db.transactional_ddl:
            tables = await db.catalog.describe_tables(self.schema, list(missing))
            await self._read_widening_claims([load for load in missing.values() if load.has_stale_claims])
            for name, load in missing.items():
                load.schemas.table = tables[name]
                await load.prepare_writes()
        return db.transactional_ddl

    async def _prepare_keyless_tables(self, loads: Mapping[str, _Load]) -> None:
        """Give new tables without a key, by name, what is needed to delete their rows."""
        if loads:
            await self.db.editor.ensure_replica_identities(self.schema, list(loads))
        for name, load in loads.items():
            if load.schemas.scope:
                await SchemaManager(self.db, load.schemas.context).index_scopes(name)

    async def _write_rows(self, loads: list[_Load]) -> list[_Load]:
        """Return the loads that were written. Raises the error of the first row that the database refuses."""
        db = self.db
        loads = await self._empty_special_tables(loads)

        # The children of a table that is updated in place need its new rows.
        direct = [load for load in loads if not load.schemas.staging]
        independent = self._drop_orphans(direct)
        staged = [load for load in loads if load.schemas.staging]
        async with db.queue.collect():
            await db.writer.make_constraints_immediate()
            for load in independent + staged:
                await self._write_load(load)

        if staged:
            await self._update_in_place(staged)
            async with db.queue.collect():
                for load in direct:
                    if load not in independent:
                        await self._write_load(load)

        for load in reversed(loads):  # children before their parents
            if load.sweeps:
                transfer = RowTransfer(db, load.schemas, load.writer.ownership)
                await transfer.sweep_missing_rows([load.name], load.commits[0].run, load.writer.on_delete)

        special = {load.name: load for load in loads if not load.schemas.is_plain}
        for name, load in special.items():
            await advance_sequences(db, load.schemas, name, load.schemas.sequences)
        return loads

    def _replaces_rows(self, load: _Load) -> bool:
        return load.kind is WriteKind.REPLACE and self._rows[load.part] > 0

    async def _write_load(self, load: _Load) -> None:
        if load.schemas.is_plain and self._replaces_rows(load):
            own = load.schemas.own_rows
            where = f" WHERE {own.text}" if own.values else ""  # only a scope's condition has values
            await self.db.execute(f"DELETE FROM {load.schemas.quote_table(load.name)}{where}", *own.values)
        if refusals := await load.writer.write(load.writes, search=False):
            raise refusals[0].error

    async def _update_in_place(self, loads: Sequence[_Load]) -> None:
        """Move the staged rows into their tables, as the publish of a large run does."""
        schemas = SchemaManager(self.db, loads[0].schemas.context)
        await RowMover(self.db, schemas, keeps_rows=True).move_rows([load.build_move() for load in loads])

        # These staging tables have no unique index, so SQLite would merge two rows with the same key.
        counts = await count_rows(self.db, self.schema, [load.name for load in loads])
        if any(counts[load.name] != sum(len(write.records) for write in load.writes) for load in loads):
            raise Permanent("two rows have the same key", code="refused")

        async with self.db.queue.collect():
            for load in loads:
                await schemas.drop_table(load.schemas.staging)

    async def _empty_special_tables(self, loads: list[_Load]) -> list[_Load]:
        """Delete the replaced rows of the tables that are not plain. Returns the loads that stay in the group."""
        deletions = {
            load: Deletion(
                load.schemas.quote_table(load.name),
                await load.schemas.find_foreign_keys(load.name, incoming=True),
                load.schemas.own_rows,
            )
            for load in loads
            if self._replaces_rows(load) and not load.schemas.is_plain
        }

        # A table cannot be emptied while rows outside of the group refer to it.
        referenced = set[_Load]()
        while key := await find_blocking_key(self.db, list(deletions.values())):
            referenced.update(load for load, deletion in deletions.items() if deletion.table == key.parent)
            loads = self._drop_orphans(load for load in loads if load not in referenced or load.can_update_in_place)
            deletions = {load: deletions[load] for load in loads if load in deletions and load not in referenced}

        # `delete_together` takes one condition for each table, but scopes share theirs.
        for of_scope in group_pairs((load.schemas.scope, deletion) for load, deletion in deletions.items()).values():
            await delete_together(self.db, of_scope)
        async with self.db.queue.collect():
            for load in loads:
                if load in referenced:
                    await load.create_staging_table()
        return loads

    async def _fence_runs(self, loads: Sequence[_Load]) -> StoredStates:
        """Call it after the rows are written, because the other groups of a submission wait from now on."""
        stored = StoredStates(self.db, self.place)
        new = [commit for load in loads if not load.state.history.identity for commit in load.commits]
        await stored.fence_new_tasks(list(map(_get_state_key, new)))
        return stored

    async def _write_state(self, stored: StoredStates, loads: Sequence[_Load]) -> None:
        """Count and digest the written tables, and store the state that says that the runs are published."""
        own = [load for load in loads if load.kind is not WriteKind.JOIN and load.schemas.table]  # JOIN stores no count
        changed = {load.part for load in own if load.changes_rows}
        rows = {**self._rows, **await self._count_parts(changed)}

        candidates = {load: load.list_mark_candidates() for load in own if load.changes_rows}
        candidates = {load: marks for load, marks in candidates.items() if not load.keeps_marks(marks)}
        for load, states in (await self._look_up_marks(candidates, rows)).items():
            marks = confirm_marks(candidates[load], states)
            if marks != list(load.state.marks):
                stored.add_row(_get_state_key(load.commits[0]), build_marks_row(PUBLISHED_MARKS, marks))

        digested = {}
        for load in own:
            if load.commits[0].needs_fingerprint:
                columns = load.writer.ownership.list_written_columns(load.name, load.schemas.table)
                if columns:
                    digested[load.name] = columns
        digests = await self.db.reader.digest_tables(self.schema, digested)

        if published := [_get_state_key(load.commits[0]) for load in loads if load.state.published]:
            await stored.forget_runs(published)
        for load in loads:
            load.writer.report_changed_values()
            if isinstance(load, _SharedLoad):
                _add_compact_states(stored, load)
            else:
                _add_state(stored, load, digests.get(load.name, ""), rows.get(load.part, 0))
        with self.db.queue.collect_for_next_call():  # they are sent with the COMMIT
            await stored.flush_rows()


def _build_checkpoints(commit: RunCommit) -> dict[str, Checkpoint]:
    shards = {commit.shard.shard: Checkpoint(commit.to.position, commit.run.records, commit.to.max_cursor)}
    if (plan := commit.build_plan()) is not None:
        shards["plan"] = Checkpoint(plan, 0)
    return shards


def _add_compact_states(stored: StoredStates, load: _SharedLoad) -> None:
    for run in load.runs:
        commit = run.commit
        identity = commit.build_identity("")
        ends = {shard: (end.position, end.committed_records or 0) for shard, end in _build_checkpoints(commit).items()}
        state = CompactState(identity, commit.run.generation, commit.run.run, ends, load.list_written_columns(run))
        stored.add_compact_state(_get_state_key(commit), state, load.state.first_receipt)

    stored.add_row((COMPACT_TASKS, load.name), build_table_row("", load.name))
    warned = (load.name, TableClaim.UTC_DEFAULT)
    stored.add_claims(load.open_shared_claims(load.schemas), {warned: load.claims.get(warned, set())}, {})


def _add_state(stored: StoredStates, load: _Load, fingerprint: str, rows: int) -> None:
    """Add the state of a published run. `rows`: the rows that its table has afterwards."""
    [commit] = load.commits
    run = commit.run
    name = load.name
    state_key = _get_state_key(commit)
    identity = commit.build_identity(fingerprint)
    shards = _build_checkpoints(commit)

    stored.add_row(state_key, build_identity_row(identity), is_new=not load.state.history.identity)
    stored.add_run(state_key, (run.generation, run.run), shards, is_first=not load.state.published)
    if (bookmarks := advance_bookmarks(load.state.history.bookmarks, run)) != load.state.history.bookmarks:
        stored.add_row(state_key, build_bookmarks_row(bookmarks))
    stored.add_row(state_key, build_count_row(name, rows))
    load.claims |= {(name, claim): {""} for claim in (TableClaim.OPENED, TableClaim.PUBLISHED)}
    stored.add_claims(load.writer.ownership, load.claims, load.state.claims)
