"""Decides what a commit and a publication do, for a sink that keeps the state of a task in one document. No I/O.

The sink loads the `Journal`, calls one of its methods, and stores the changed journal together with the rows that the
method has made visible, in one atomic step. If a method raises an error, the sink stores nothing.

A run is *staged* if its rows stay hidden until it is published. That holds for `append` and `replace`, and for an
upsert that must replace the stored rows. Other upserts and change streams become visible with each commit.

Invariant: once a run has opened the destination, no older run changes a row by its key.
"""

from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import from_json, to_json
from collect_node._data.types import Field
from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.data import Checkpoint, Position, RunSummary, SinkContext, SinkHistory
from collect_node._plugin.errors import Permanent, Retryable
from collect_node._plugin.runs import (
    Publication,
    build_superseded_error,
    decide_publication,
    rank_run,
    require_current_run,
    require_position,
)
from collect_node._plugin.tables import STREAM_PLACEHOLDER, OnDelete, choose_on_delete, merge_fields

Staged = TypeVar("Staged")
"""How a sink finds hidden rows again, such as the name of a staging table. msgspec must be able to encode it."""


class ShardEntry(msgspec.Struct, Generic[Staged], omit_defaults=True):
    """What one shard has committed.

    `checkpoint`: the position and the highest cursor value, as JSON. `staged`: table -> its hidden rows.
    """

    checkpoint: str = "[null,null]"
    records: int = 0
    staged: dict[str, list[Staged]] = {}

    def to_checkpoint(self) -> Checkpoint:
        """Return the checkpoint from which the shard resumes."""
        position, max_cursor = from_json(self.checkpoint)
        return Checkpoint(position, self.records, max_cursor)


class RunEntry(msgspec.Struct, Generic[Staged], omit_defaults=True):
    """A run that has committed, or has opened the destination.

    Attributes:
        upserts: It changes rows by their key.
        is_staged: Its rows stay hidden until it is published.
        starts_over: It is of a newer generation than the published rows, so their columns need not be kept.
        columns, keys: Table -> the columns and the key of the hidden rows.

    """

    generation: int
    upserts: bool = False
    is_staged: bool = True
    starts_over: bool = False
    shards: dict[str, ShardEntry[Staged]] = {}
    columns: dict[str, list[Field]] = {}
    keys: dict[str, list[str]] = {}


class TableChange(msgspec.Struct, Generic[Staged], kw_only=True):
    """Staged rows for one table, which a sink passes to a `Journal`, and gets back when they must become visible.

    Attributes:
        table: The name of the table.
        rows: The sink's references to the staged rows, such as the names of staging tables, in the order of their
            writing. Of several rows with the same key, the last one must stay.
        columns: The columns of these rows.
        key: The names of the columns that identify a row.
        upserts: Whether the rows must be merged by `key`. Otherwise they are appended.
        replaces: Whether the stored rows must be deleted first. If somebody else has written some of them, raise
            `Permanent` with the code `"table-taken"` instead.
        starts_over: With `replaces`, whether the columns that the sink has created may be dropped too.
        may_merge: With `replaces`, whether the sink should merge the rows and warn, instead of raising that error.

    """

    table: str
    rows: list[Staged] = []
    columns: list[Field] = []
    key: list[str] = []
    upserts: bool = False
    replaces: bool = False
    starts_over: bool = False
    may_merge: bool = False


class Journal(msgspec.Struct, Generic[Staged], omit_defaults=True):
    """The state of one task in one destination, with the rules for what each commit and each publication must do.

    It is for a table sink that can store one document for each task, and does no I/O itself. The sink loads the
    journal, calls one of its methods, and stores the changed journal together with the rows that have become visible,
    in one atomic step. If a method raises an error, the sink stores nothing. It is a `msgspec.Struct`, so
    `msgspec.json` can encode and decode it.

    The rows of a run are *staged* if they stay hidden until the run is published. That holds for the modes `"append"`
    and `"replace"`, and for an upsert that replaces the stored rows. The type parameter, as in `Journal[str]`, is the
    type of the sink's references to staged rows, such as the name of a staging table.

    Attributes:
        identity: The text of `Verifiable.write_identity`, which the sink assigns.
        opened: The generation and the id of the newest run that upserts or follows a log. Older runs are refused.
        min_rows: The least number of rows that each table must have, by its name. The sink keeps it up to date, and
            checks it in `Verifiable.verify_published`.

    """

    identity: str = ""
    opened: tuple[int, str] | None = None
    published: tuple[int, str] | None = None
    """Internal. The generation and the id of the newest run that was published."""
    runs: dict[str, RunEntry[Staged]] = {}
    """Internal. The runs that have committed, or have opened the destination, by id."""
    min_rows: dict[str, int] = {}
    bookmarks: str = ""
    """Internal. See the module of that name. The sink only has to set `keeps_bookmarks`."""

    @property
    def history(self) -> SinkHistory:
        """The identity of the task and its newest published run, which `Verifiable.read_history` can return."""
        generation, run = self.published or (0, "")
        return SinkHistory(identity=self.identity, generation=generation, run=run, bookmarks=self.bookmarks)

    def open_run(self, shard: SinkContext, on_delete: OnDelete | None) -> RunEntry[Staged]:
        """Register the run of a shard, in `Sink.open`. Store the journal afterwards if `opened` has changed.

        Args:
            shard: The argument of `Sink.open`.
            on_delete: What an upsert does with rows that the source no longer has, which is `"keep"`, `"delete"` or
                `"soft_delete"`. `None` keeps them, except in change data capture.

        Returns:
            The entry of the run. Its attribute `is_staged` tells whether the rows must stay hidden until they are
            published.

        Raises:
            Permanent: A newer run has superseded this one, or an upsert has no key.

        """
        upserts = shard.mode == "upsert"
        if upserts and not (shard.key or shard.changes):
            raise Permanent("mode upsert needs key, the fields that identify a row", code="options")

        # Visible rows must not be changed by a run that is older than the last one to open the destination.
        this = (shard.generation, shard.run)
        if upserts or shard.changes:  # `changes`: the run follows a change stream
            require_current_run(this, self.opened)
            self.opened = this

        if shard.run not in self.runs:
            require_current_run(this, self.published)
            if shard.changes:  # such a run may never be published, so its predecessors are removed now
                self.runs = {}
            starts_over = not shard.changes and self._is_new_generation(shard.generation)
            deletes = shard.replaces and choose_on_delete(on_delete, changes=False) == "delete"
            # An upsert that replaces the stored rows is hidden too, until it is complete.
            is_staged = not shard.changes and (not upserts or starts_over or deletes)
            self.runs[shard.run] = RunEntry(shard.generation, upserts, is_staged, starts_over)
        return self.runs[shard.run]

    def get_checkpoint(self, run: str, shard: str) -> Checkpoint:
        """Look up the last commit of a shard, which `Sink.open` returns.

        Args:
            run: The id of the run.
            shard: The key of the shard.

        Returns:
            The checkpoint. Its position is `None` if the shard has not committed yet.

        """
        return self.runs.get(run, RunEntry(0)).shards.get(shard, ShardEntry()).to_checkpoint()

    def commit_shard(
        self, shard: SinkContext, on_delete: OnDelete | None, expected: Position, to: Checkpoint
    ) -> RunEntry[Staged]:
        """Move a shard to a new checkpoint, in `Sink.commit`.

        Args:
            shard: The argument of `Sink.open`.
            on_delete: The same value as for `open_run`.
            expected: The position that the shard must have.
            to: The new checkpoint. Set its `committed_records` to the number of all rows that the shard has committed.

        Returns:
            The entry of the run. If its attribute `is_staged` is true, pass the new rows to `stage_rows`. Otherwise
            make them visible.

        Raises:
            PositionMoved: The shard is not at `expected`.
            Permanent: A newer run has superseded this one.

        """
        run = self.open_run(shard, on_delete)
        entry = run.shards.setdefault(shard.shard, ShardEntry())
        require_position(entry.to_checkpoint().position, expected)
        entry.checkpoint = to_json([to.position, to.max_cursor]).decode()
        entry.records = to.committed_records or 0
        return run

    def stage_rows(self, shard: SinkContext, change: TableChange[Staged]) -> None:
        """Record the hidden rows of a commit, after `commit_shard`.

        Args:
            shard: The argument of `Sink.open`.
            change: The table, the references to the rows, their columns and their key.

        Raises:
            Retryable: Another shard has staged a column with a conflicting type.

        """
        run = self.runs[shard.run]
        run.columns[change.table] = merge_fields(run.columns.get(change.table, ()), change.columns)
        run.keys[change.table] = run.keys.get(change.table) or change.key
        run.shards[shard.shard].staged.setdefault(change.table, []).extend(change.rows)

    def publish_run(self, run: RunSummary, on_delete: OnDelete | None, table: str) -> list[TableChange[Staged]] | None:
        """Mark a run as published, in `Sink.publish`, and work out what must change in the tables.

        Args:
            run: The argument of `Sink.publish`.
            on_delete: The same value as for `open_run`.
            table: The name of the table in the sink's options. Unless it contains `{stream}`, a run that replaces
                empties this table even if it has no rows for it.

        Returns:
            The changes to apply, one for each table. `None` means that the sink must store nothing, because the run is
            outdated, or must wait for its remaining shards.

        Raises:
            Permanent: The run appends, but a newer run has discarded its rows. Or another run has moved the cursor.
            Retryable: The journal lacks rows that the run has committed.

        """
        own = self.runs.get(run.run) or RunEntry(run.generation, upserts=bool(run.key))
        keeps_absent_rows = own.upserts and choose_on_delete(on_delete, changes=False) != "delete"
        publication = decide_publication(replace(run, replaces=run.replaces and not keeps_absent_rows), self.published)

        # A late upsert or replacement is simply outdated. But the rows of a late append are lost, which is an error.
        appends_hidden_rows = own.is_staged and not (run.replaces or own.upserts)
        if publication is Publication.LATE and appends_hidden_rows and run.records:
            raise build_superseded_error(run.run, self.history.run)
        # DEFER: the run would replace the published result, so it stays hidden until it is complete.
        if publication in (Publication.LATE, Publication.DEFER) or self._would_undo_newer_run(run, own):
            return None

        shards = _require_shards(own, run)
        self.bookmarks = advance_bookmarks(self.bookmarks, run)

        empties = publication is Publication.REPLACE and own.is_staged
        names_one_table = STREAM_PLACEHOLDER not in table
        changes = _take_staged_rows(own, shards, [table] if empties and names_one_table else [])
        for change in changes:
            change.replaces = empties
            change.starts_over = empties and self._is_new_generation(run.generation)
            change.may_merge = own.upserts

        self.published = (run.generation, run.run)
        if run.complete:
            self._forget_older_runs(run)
        return changes

    def _forget_older_runs(self, run: RunSummary) -> None:
        rank = rank_run(run.generation, run.run)
        self.runs = {name: entry for name, entry in self.runs.items() if rank_run(entry.generation, name) >= rank}

    def verify_shards(
        self, run: str, shards: Sequence[str], is_stored: Callable[[Staged], bool], *, discard: bool
    ) -> dict[str, Position]:
        """Check that the staged rows of some shards still exist, for `Verifiable.verify_shards`.

        Args:
            run: The id of the run.
            shards: The keys of the shards.
            is_stored: A function that tells whether the rows behind a reference still exist.
            discard: Whether to forget the shards that have lost rows.

        Returns:
            The committed position of each intact shard, by its key.

        """
        entries = self.runs.get(run, RunEntry(0)).shards
        positions = {}
        for key in filter(entries.__contains__, shards):
            if all(is_stored(staged) for rows in entries[key].staged.values() for staged in rows):
                positions[key] = entries[key].to_checkpoint().position
            elif discard:
                del entries[key]
        return positions

    def list_staged_rows(self) -> list[Staged]:
        """List the staged rows that are still needed, so that the sink can drop all others.

        Returns:
            The references that were passed to `stage_rows`, and are neither published nor discarded.

        """
        shards = [shard for run in self.runs.values() for shard in run.shards.values()]
        return [staged for shard in shards for rows in shard.staged.values() for staged in rows]

    def discard_unpublished(self) -> None:
        """Forget the runs that have staged rows, for `Verifiable.discard_unpublished`."""
        for name, run in list(self.runs.items()):
            if any(rows for shard in run.shards.values() for rows in shard.staged.values()):
                del self.runs[name]

    def reopen_generation(self) -> None:
        """Internal. Forget the runs of generations that were never published, so that the published one can go on."""
        self.runs = {name: run for name, run in self.runs.items() if not self._is_new_generation(run.generation)}
        if self.opened and self._is_new_generation(self.opened[0]):
            self.opened = self.published

    def take_over(self) -> None:
        """Treat the stored rows as those of a run that is older than any other, for `Verifiable.take_over`."""
        self.published = self.published or (0, "0")

    def _is_new_generation(self, generation: int) -> bool:
        return self.published is not None and self.published[0] < generation

    def _would_undo_newer_run(self, run: RunSummary, own: RunEntry[Staged]) -> bool:
        """Check whether hidden rows would overwrite those that a newer run has made visible without a publication."""
        rank = rank_run(run.generation, run.run)
        newer = [entry for name, entry in self.runs.items() if rank_run(entry.generation, name) > rank]
        overwrites = own.is_staged and (own.upserts or run.replaces)
        return overwrites and any(entry.shards and not entry.is_staged for entry in newer)


def _require_shards(own: RunEntry[Staged], run: RunSummary) -> list[ShardEntry[Staged]]:
    """Return the entries of the finished shards. Raises Retryable if one is missing, unless it had no records."""
    shards = [own.shards[key] for key in run.shards if key in own.shards]
    if len(shards) < len(run.shards) and sum(shard.records for shard in shards) < run.records:
        raise Retryable("rows that this run has committed are missing; run the task again", code="sink-lost")
    return shards


def _take_staged_rows(
    run: RunEntry[Staged], shards: Sequence[ShardEntry[Staged]], emptied: Sequence[str]
) -> list[TableChange[Staged]]:
    """Move the hidden rows of these shards into one change for each table. The `emptied` tables always get one."""
    return [
        TableChange(
            table=table,
            rows=[staged for shard in shards for staged in shard.staged.pop(table, ())],
            columns=run.columns.get(table, []),
            key=run.keys.get(table, []),
            upserts=run.upserts,
        )
        for table in dict.fromkeys([*emptied, *run.columns])
    ]
