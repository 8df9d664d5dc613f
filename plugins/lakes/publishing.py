"""Decides on the commits of a task, and carries them out. All methods run in threads.

A commit has three steps, and any node can take the last two:

1. A compare-and-set of `TaskState` lists it as pending, together with the new position or the published shards.
2. One table commit adds the rows and stores the commit's marker, unless the table has that marker already. It fails if
   the table has changed since the marker was read, so a frozen node cannot repeat it.
3. `TaskState` forgets it.

Before the first step, changes may be listed as waiting, together with their position. Any node can make them pending.
"""

import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.outcomes import UNCOMMITTED_CHANGES
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.runs import (
    Publication,
    build_superseded_error,
    decide_publication,
    rank_run,
)
from collect_node._plugin.tables import (
    OnDelete,
    build_foreign_rows_error,
    choose_on_delete,
    report_unapplied_deletes,
)
from collect_node.plugin import CollectError, Permanent, Retryable, RunSummary, blame_table
from collect_node.plurals import format_count
from plugins.files.formats.parquet_columns import unify_columns
from plugins.files.writing.commits import OWNER_FILE
from plugins.lakes import pacing
from plugins.lakes.exact_types import merge_exact_types
from plugins.lakes.merging import TableEdit, choose_schema, protect_added_values
from plugins.lakes.state import STATE_FOLDER, PendingCommit, StagedFile, StagedRows, TableRecord, TaskFolder, TaskState
from plugins.lakes.table import LakeTable, Snapshot, TableCommit

MAX_COMMIT_ATTEMPTS = MAX_SCOPE_ATTEMPTS = 10
SCOPES_FILE = f"{STATE_FOLDER}/sites"
"""Names the task whose scopes share the table."""
EXPIRY_INTERVAL = 3600
"""The most seconds between two searches for expired snapshots, while a task commits."""
TRUNCATION = StagedRows(files=[StagedFile("", "truncation")])


def join_staged(parts: Iterable[StagedRows]) -> StagedRows:
    """Put files one after the other. Raises Permanent if their columns conflict."""
    listed = list(parts)
    last = next((part for part in reversed(listed) if part.columns), StagedRows())
    written = {name for part in listed for name in part.written}
    files = [file for part in listed for file in part.files]
    return replace(
        last,
        columns=unify_columns([part.columns for part in listed]),
        written=sorted(written),
        files=files,
        exact_types=merge_exact_types(part.exact_types for part in listed),
        deletes=sum(part.deletes for part in listed),
    )


def load_writable(table: LakeTable[Any]) -> Snapshot | None:
    snapshot = table.load_own()
    if table.context.scope:
        _claim_for_scopes(table, snapshot)
    if snapshot and snapshot.obstacle:
        raise Permanent(
            f"{table.options.path}: the table cannot be written, because {snapshot.obstacle}; choose a new table",
            code="sink-unwritable",
        )
    return snapshot


def _claim_for_scopes(table: LakeTable[Any], snapshot: Snapshot | None) -> None:
    """Reserve a new table for the scopes of a task. Raises Permanent if it is somebody else's."""
    store = table.store
    owner = table.owner.encode()
    if snapshot is None and not (store.has_file(SCOPES_FILE) or store.has_file(OWNER_FILE)):
        store.make_folder(STATE_FOLDER)
        store.create_exclusive(SCOPES_FILE, owner)

    if store.read_file(SCOPES_FILE) != owner or (snapshot and table.context.scope.column not in snapshot.partition):
        scope = table.context.scope
        raise Permanent(
            f"{table.options.path}: "
            f"it is not a table that the {scope.noun}s of this task have created, partitioned by {scope.column}; "
            "choose a new table",
            code="table-taken",
        )


def _commit_for_scope(table: LakeTable[Any], snapshot: Snapshot | None, change: TableCommit) -> bool:
    """Commit after the other scopes that were faster. The change stays valid while they only change their own rows."""
    base = snapshot
    for attempt in range(MAX_SCOPE_ATTEMPTS):
        if table.commit(base, change):
            return True
        if snapshot is None or snapshot.schema.fields != change.schema.fields[: len(snapshot.schema.fields)]:
            return False  # a wider type needs all files
        time.sleep(random.uniform(0, 0.05 * attempt))
        base = load_writable(table)
        if base is None or _describe_own(base) != _describe_own(snapshot):
            return False
    return False


def _describe_own(snapshot: Snapshot) -> object:
    names = {file.name for file in snapshot.files}
    return snapshot.marker, snapshot.schema, snapshot.own_columns, list(snapshot.partition), names


def commit_edit(table: LakeTable[Any], snapshot: Snapshot | None, edit: TableEdit, change: TableCommit) -> bool:
    """Commit, and remove the files of the edit that the table does not get. After an error, it may have got them."""
    is_done = _commit_for_scope(table, snapshot, change) if table.context.scope else table.commit(snapshot, change)
    table.store.remove_files(set(edit.written) - {file.name for file in change.added if is_done})
    return is_done


class TablePublisher:
    """Publishes the staged files of a task to its lake tables.

    `get_table`: returns the table for a key of `TaskState.tables`.
    """

    def __init__(self, folder: TaskFolder, get_table: Callable[[str], LakeTable[Any]]) -> None:
        self.folder = folder
        self.get_table = get_table
        self._snapshots: dict[tuple[str, int], Snapshot] = {}
        """A table and a marker -> the snapshot with which `add_commits` has checked the successor of that commit."""

    def add_commits(self, state: TaskState, commits: Mapping[str, PendingCommit], generation: int) -> TaskState:
        """Return the state with further pending commits. Raises Permanent if a table would refuse one."""
        tables = dict(state.tables)
        pending = dict(state.pending)
        for name, wanted in commits.items():
            table = self.get_table(name)
            with blame_table(name):
                record, commit = self._admit_commit(table, tables.get(name), wanted)
                if commit.continues and not commit.replaces and name in tables and name not in pending:
                    self._check_continuation(name, record, commit)
            # The clock keeps markers rising even if the state was lost.
            last = max(record.marker, pending[name].marker if name in pending else 0)
            pending[name] = replace(commit, marker=max(last + 1, int(table.context.clock() * 1e6)))
            tables[name] = replace(
                record,
                generation=generation,
                written=sorted({*record.written, *commit.staged.written}),
            )
        return replace(state, tables=tables, pending=pending)

    def add_changes(self, state: TaskState, commits: Mapping[str, PendingCommit], generation: int) -> TaskState:
        """Like `add_commits`, but a commit takes along the waiting changes of its table, and may have to wait too."""
        joined = dict(commits)
        for name in commits.keys() & state.waiting.keys():
            # A commit that replaces all rows makes the waiting changes obsolete.
            if not commits[name].replaces:
                with blame_table(name):
                    staged = join_staged([state.waiting[name].staged, commits[name].staged])
                joined[name] = replace(commits[name], staged=staged, waits_since=state.waiting[name].waits_since)

        waiting = {name: commit for name, commit in state.waiting.items() if name not in commits}
        state = self.add_commits(state, joined, generation)
        for name, commit in joined.items():
            if not (_clears_table(commit) or self.is_due(state, name)):
                waiting[name] = replace(commit, waits_since=commit.waits_since or self.get_table(name).context.clock())
                self._snapshots.pop((name, state.tables[name].marker), None)

        return replace(
            state,
            pending={name: commit for name, commit in state.pending.items() if name not in waiting},
            waiting=waiting,
        )

    def compute_due_time(self, state: TaskState, name: str) -> float:
        """Return when a table takes its next changes. During a load, its key may change, so nothing waits."""
        if name in state.loads:
            return 0
        table = self.get_table(name)
        return pacing.compute_due_time(state.tables[name], table.options, table.context.clock())

    def is_due(self, state: TaskState, name: str) -> bool:
        return self.compute_due_time(state, name) <= self.get_table(name).context.clock()

    def release_changes(self, names: Collection[str], *, is_required: bool = False) -> TaskState:
        """Commit the waiting changes of these tables, and return the state.

        If a table refuses them, they go on waiting as a gap, so that the other tables continue and a new load can
        replace them. With `is_required`, it raises Permanent instead.
        """

        def make_pending(state: TaskState) -> TaskState:
            if state.pending:
                return make_pending(self.finish_commits())
            for name in state.waiting.keys() & names:
                rest = replace(state, waiting={other: state.waiting[other] for other in state.waiting.keys() - {name}})
                try:
                    state = self.add_commits(rest, {name: state.waiting[name]}, state.tables[name].generation)
                except Permanent as error:
                    if is_required:
                        raise
                    gap = replace(UNCOMMITTED_CHANGES, table=name)
                    self.get_table(name).context.report(gap.attach(f"the last changes cannot be committed: {error}"))
            return state

        self.folder.state.update(make_pending)
        return self.finish_commits()

    def _admit_commit(
        self, table: LakeTable[Any], record: TableRecord | None, commit: PendingCommit
    ) -> tuple[TableRecord, PendingCommit]:
        """Return what is now known of the table, and the commit that it can take. Raises Permanent if there is none."""
        clears = _clears_table(commit)

        # Further changes of a known table (`continues`) are checked by `_check_continuation` instead.
        if record is None or clears or not commit.continues:
            snapshot = load_writable(table)
            has_rows = bool(snapshot and snapshot.rows)
            is_empty = bool(table.context.scope) or not has_rows  # a scope sees no foreign rows
            if record is None:
                record = TableRecord(is_owned=is_empty or self._is_handed_over(table))
            else:
                record = replace(record, is_owned=record.is_owned or is_empty)
            if clears and not is_empty and not self._is_only_writer(record):
                commit = _spare_foreign_rows(table, commit)

            # Errors and doubts must come before the commit is pending, which moves the cursor.
            schema = choose_schema(table, snapshot, commit)
            if snapshot and record.marker and commit.replaces and not commit.staged.key:
                TableEdit(table, snapshot, schema).report_lost_values(commit, record.written)

        new_columns = set(commit.staged.written) - set(record.written)
        if record.written and new_columns:
            is_own = bool(table.context.scope) or self._is_only_writer(record)
            protect_added_values(table, record, commit.staged, is_own=is_own)
        return record, commit

    def _is_only_writer(self, record: TableRecord) -> bool:
        """Check that the task owns a table, and that no other task has committed to it."""
        return record.is_owned and not self.folder.list_other_writers()

    def _check_continuation(self, name: str, record: TableRecord, commit: PendingCommit) -> None:
        """Raise Permanent if a table cannot take further changes. Once they are pending, they hold back all tables."""
        table = self.get_table(name)
        snapshot = load_writable(table)
        if describe_loss(snapshot, record, min_rows=1):
            state = self.folder.state.read()
            if name in state.pending or state.tables[name].marker != record.marker:
                return  # another node has committed, so this one will not
        _require_earlier_commits(table, snapshot, commit, record)
        choose_schema(table, snapshot, commit)
        if snapshot:
            self._snapshots[name, record.marker] = snapshot

    def _is_handed_over(self, table: LakeTable[Any]) -> bool:
        """Check whether the user has handed the table over to this task.

        `take_over` notes that next to the table, whereas a mirror of several tables has its state elsewhere.
        """
        record = TaskFolder(table.store, self.folder.task).state.read().tables.get("")
        return record is not None and record.is_owned

    def finish_commits(self) -> TaskState:
        """Carry out the pending commits, and return a state without any."""
        while (state := self.folder.state.read()).pending:
            done = {name: self._finish_commit(name, state) for name in state.pending}

            def forget_commits(now: TaskState, old: TaskState = state, done: Any = done) -> TaskState:
                own = {name for name, commit in old.pending.items() if now.pending.get(name) == commit}
                pending = {name: commit for name, commit in now.pending.items() if name not in own}
                size = sum(done[name].added_bytes - now.tables[name].added_bytes for name in own)
                hourly = pacing.add_written_bytes(now.hourly_bytes, size, self.get_table("").context.clock())
                tables = now.tables | {name: done[name] for name in own}
                return replace(now, pending=pending, tables=tables, hourly_bytes=hourly) if own else now

            self.folder.state.update(forget_commits)
        return state

    def _finish_commit(self, name: str, state: TaskState) -> TableRecord:
        """Carry out the pending commit of one table, unless another node does, and return the table's new record.

        A successful commit does not end the loop: the next round finds its marker in the table.
        """
        table = self.get_table(name)
        commit = state.pending[name]
        record = state.tables[name]
        for attempt in range(MAX_COMMIT_ATTEMPTS):
            snapshot = self._snapshots.pop((name, record.marker), None) or load_writable(table)
            if snapshot and snapshot.marker == commit.marker:
                return self._maintain_table(table, snapshot, replace(record, marker=commit.marker, rows=snapshot.rows))
            if self.folder.state.read().pending.get(name) != commit:  # another node has finished or dropped it
                return record

            _require_earlier_commits(table, snapshot, commit, record)
            record = _note_added_rows(record, snapshot, commit)
            schema = choose_schema(table, snapshot, commit)

            # No field has a value or a type yet, so there is no table to create.
            if not schema.fields:
                return record

            edit = TableEdit(table, snapshot, schema)

            # The task's first commit (no marker yet) replaces the rows of a table without matching them by a key. All
            # columns then count as written, so no old values are carried over.
            is_handed_over = commit.replaces and not (record.marker or commit.staged.key)
            old_names = [field.name.lower() for field in schema.fields] if is_handed_over else []
            try:
                edit.apply_commit(commit, [*record.written, *old_names])
            except FileNotFoundError as error:  # another node has been faster, and has removed the staged files
                table.store.remove_files(edit.written)
                if _has_changed_since(table, snapshot):
                    continue
                raise Permanent(
                    f"{table.options.path}: {error}",
                    code="sink-lost",
                    remedy=("restore it, or ", table.context.refresh),
                ) from None

            change = edit.build_commit(commit.marker)
            if commit_edit(table, snapshot, edit, change):
                charged = replace(change, removed=()) if commit.replaces else change  # waiting would not save a load
                record = pacing.charge_commit(record, charged, table.options, table.context.clock())
                table.store.remove_files(
                    {file.name for file in commit.staged.files} - {file.name for file in change.added}
                )
            else:
                time.sleep(random.uniform(0, 0.05 * attempt))
        raise Retryable(f"{table.options.path}: other writers keep changing the table", code="conflict")

    def _maintain_table(self, table: LakeTable[Any], snapshot: Snapshot, record: TableRecord) -> TableRecord:
        """Compact and expire. The rows are committed, so a failure is only a warning, and the next commit retries."""
        options = table.options
        now = table.context.clock()
        try:
            edit = TableEdit(table, snapshot, snapshot.schema)
            if options.compact_files:
                edit.compact_files(options.compact_files)
            if edit.written:
                change = edit.build_commit(is_compaction=True)
                if commit_edit(table, snapshot, edit, change):
                    record = pacing.charge_commit(record, change, options, table.context.clock())

            if options.retention_days != "forever" and record.is_owned:
                seconds = options.retention_days * 86400
                if abs(now - record.expired_at) >= min(EXPIRY_INTERVAL, seconds):
                    table.expire(seconds)
                    return replace(record, expired_at=now)
        except (CollectError, OSError) as error:
            table.context.log("the table could not be compacted or expired", level="warning", error=str(error))
        return record

    # ---- runs

    def publish_run(self, run: RunSummary) -> TaskState:
        """Commit the staged files of the run's unpublished shards, and discard the earlier runs."""
        if waiting := self.folder.state.read().waiting:
            self.release_changes(waiting, is_required=True)
        run_folder = self.folder.locate_run(run.generation, run.run)
        was_rejected = False

        def note_rejection() -> None:
            nonlocal was_rejected
            was_rejected = True

        def add_run(state: TaskState) -> TaskState:
            publication = decide_publication(run, state.published)
            if publication is Publication.LATE and state.published:
                # The rejected attempt has marked its shards as published, so nobody else sees that they are lost.
                if was_rejected and run.records:
                    self.folder.mark_discarded(run.generation, run.run)
                self._check_superseded(run, state.published)

            earlier = state.shards if state.published == (run.generation, run.run) else None
            shards = [shard for shard in run.shards if shard not in (earlier or ())]
            is_published = earlier is not None and not shards
            # DEFER: the run would replace the published result, so it stays hidden until it is complete.
            if publication in (Publication.LATE, Publication.DEFER) or is_published:
                return state

            state = replace(state, bookmarks=advance_bookmarks(state.bookmarks, run))
            commits = self._plan_commits(state, run, shards, replaces=publication is Publication.REPLACE)
            # A table has one pending commit. Only one that replaces all rows may take the place of another.
            if any(name not in commits or not commits[name].replaces for name in state.pending):
                return add_run(self.finish_commits())

            state = self.add_commits(state, commits, run.generation)
            self.folder.mark_published(run_folder, shards)
            return replace(state, published=(run.generation, run.run), shards=[*(earlier or ()), *shards])

        self.folder.state.update(add_run, note_rejection)
        state = self.finish_commits()
        if state.published:
            self.discard_runs(before=state.published)
        return state

    def _plan_commits(
        self, state: TaskState, run: RunSummary, shards: Sequence[str], *, replaces: bool
    ) -> dict[str, PendingCommit]:
        """Return a commit for each table that these shards have staged rows for."""
        if (state.log.generation, state.log.run) == (run.generation, run.run):
            return {}  # changes are visible from their commit on

        run_folder = self.folder.locate_run(run.generation, run.run)
        states = [self.folder.open_shard(run_folder, shard).read() for shard in shards]
        is_first = state.published != (run.generation, run.run)

        # A shard state without `run` is empty: the shard never committed, or its state was lost. Only missing records
        # tell the two apart.
        has_all_states = all(shard_state.run for shard_state in states)
        if is_first and not has_all_states and sum(shard_state.records for shard_state in states) < run.records:
            raise Retryable(
                f"rows that this run committed are missing; restore the folder and retry, or {Phrase('resubmit')}",
                code="sink-lost",
            )

        names = {name for shard_state in states for name in shard_state.tables}
        if replaces and "" in state.tables:  # the old rows must go even if the run has none
            names.add("")
        starts_over = state.published is not None and state.published[0] != run.generation
        commits = {}
        for name in names:
            staged = join_staged(shard_state.tables[name] for shard_state in states if name in shard_state.tables)
            commits[name] = self._plan_commit(name, staged, run, replaces=replaces, starts_over=starts_over)
        return commits

    def _plan_commit(
        self, name: str, staged: StagedRows, run: RunSummary, *, replaces: bool, starts_over: bool
    ) -> PendingCommit:
        """Decide what becomes of a table's old rows. Unless the task starts over, that follows `on_delete`."""
        on_delete: OnDelete = "delete"
        if staged.key or run.key:
            on_delete = choose_on_delete(self.get_table(name).options.on_delete, changes=False)

        if replaces and on_delete == "soft_delete" and not starts_over:
            # The truncation marks all rows as deleted, and the staged rows then replace those that still exist.
            return PendingCommit(staged=join_staged([TRUNCATION, staged]), on_delete=on_delete)
        drops = replaces and (starts_over or on_delete == "delete")
        return PendingCommit(staged=staged, replaces=drops, on_delete=on_delete, removes=True)

    def _check_superseded(self, run: RunSummary, published: tuple[int, str]) -> None:
        """Raise Permanent if the table lacks the records of an appending run, because a newer one came first."""
        self.discard_runs(before=published)
        if not run.replaces and published[0] == run.generation and self.folder.is_discarded(run.generation, run.run):
            raise build_superseded_error(run.run, published[1])

    def discard_runs(self, before: tuple[int, str] | None) -> None:
        """Forget the runs before this one, or else all that have published nothing, and remove their staged files."""
        for run_folder in self.folder.list_runs():
            if before and run_folder == self.folder.locate_run(*before):
                continue

            # The marks are removed after the shards, so another node cannot make a published shard seem staged.
            published = self.folder.list_published(run_folder)
            shards = self.folder.read_shards(run_folder)
            ranks = [rank_run(shard.generation, shard.run) for shard in shards.values() if shard.run]
            if before is None:
                is_obsolete = not published
            elif ranks:
                is_obsolete = ranks[0] < rank_run(*before)
            else:
                is_obsolete = bool(published)  # only its marks are left
            if not is_obsolete:
                continue

            unpublished = [shard for name, shard in shards.items() if name not in published and shard.records]
            for shard in unpublished:
                # The mark lets `_check_superseded` tell a late run that its records were lost.
                if before:
                    self.folder.mark_discarded(shard.generation, shard.run)
                for name, staged in shard.tables.items():
                    self.get_table(name).store.remove_files(file.name for file in staged.files)
            self.folder.store.remove_folder(f"{run_folder}/shards")
            self.folder.store.remove_folder(run_folder)


def _clears_table(commit: PendingCommit) -> bool:
    """Check whether a commit replaces or truncates all rows of its table."""
    return commit.replaces or TRUNCATION.files[0] in commit.staged.files


def _note_added_rows(record: TableRecord, snapshot: Snapshot | None, commit: PendingCommit) -> TableRecord:
    """Update `has_added_rows` for a commit on top of the snapshot."""
    has_grown = bool(snapshot and record.marker and snapshot.rows > record.rows)
    return replace(record, has_added_rows=(record.has_added_rows or has_grown) and not commit.replaces)


def _has_changed_since(table: LakeTable[Any], snapshot: Snapshot | None) -> bool:
    current = table.load()
    return current is not None and (snapshot is None or current.version != snapshot.version)


def _spare_foreign_rows(table: LakeTable[Any], commit: PendingCommit) -> PendingCommit:
    """Return a commit that only upserts. Raises Permanent for a mirror, and for rows without a key."""
    if commit.staged.key and not commit.continues:
        if commit.on_delete != "keep":
            report_unapplied_deletes(table.context, f"the table {table.options.path}")
        files = [file for file in commit.staged.files if file not in TRUNCATION.files]
        return replace(commit, replaces=False, staged=replace(commit.staged, files=files))
    raise build_foreign_rows_error(f"the table {table.options.path}")


def _require_earlier_commits(
    table: LakeTable[Any], snapshot: Snapshot | None, commit: PendingCommit, record: TableRecord
) -> None:
    """Raise Permanent if a commit builds on earlier ones that the table has lost."""
    if not commit.continues or commit.replaces:
        return
    if loss := describe_loss(snapshot, record, min_rows=1):
        raise Permanent(
            f"{table.options.path}: {loss}",
            code="sink-behind",
            remedy=("to load it again, ", table.context.refresh),
        )


def describe_loss(snapshot: Snapshot | None, record: TableRecord, *, min_rows: int) -> str:
    """Say how a table differs from what the task has left; "" if it does not. `min_rows`: fewer rows are a loss."""
    if not record.marker:
        return ""
    if snapshot is None:
        return "the table does not exist"
    if snapshot.marker != record.marker:
        return "the table was replaced or restored since the last commit of this task"
    if snapshot.rows < min(min_rows, record.rows):
        return f"the table has {format_count(snapshot.rows, 'row')}, but had {record.rows:,}"
    return ""
