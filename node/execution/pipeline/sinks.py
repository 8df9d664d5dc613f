"""Writes to the sinks of one shard and tracks the position of each.

Only the source knows how positions are ordered; the pipeline can only compare them for equality. Two rules
make that enough:

- Sinks commit in the order of the spec, each after the one before it. So no sink is ahead of an earlier one,
  and the last sink has the lowest position. The shard resumes there.
- A sink that is ahead of the reading joins at the first row batch that starts exactly at its position. Usually
  there is one, because batches are cut the same way each time. If there is none, the source is read again
  from that position for this sink alone. No row is lost or duplicated; at worst it is read twice.

If the source cannot be read again or follows a log, all sinks take part from the start, whatever their positions. After
a crash between the commits of two sinks, the first gets the same records once more.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from collect_node._plugin.notices import PLAIN_WARNING, NoticeText
from collect_node._plugin.outcomes import UNAPPLIED_DELETES
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Flushable,
    Position,
    RecordError,
    RecordsRefused,
    Sink,
    SinkContext,
    Verifiable,
    blame_table,
)
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.host.checkpoints import NO_CIPHER, CheckpointCipher
from node.execution.host.dead_letters import DeadLetters, RejectionTracker, build_foreign_record_error
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sink_check import verify_sink
from node.execution.pipeline.traced_transforms import select_fields
from node.execution.pipeline.versions import VersionFilter, create_version_filter, may_read_edits
from plugins.catalog.capabilities import AcceptsEncodedRows, BuffersRecords, require_capability
from plugins.shared.records.json_batches import to_json_batch


class _RefusedRemovals(DeadLetters):
    """Handles the deletes that a sink refuses. They never become dead letters, whose replay would store them as rows.

    A key that does not fit its column matches no row, so that refusal is ignored. Any other, as by a foreign key
    constraint, is a gap.
    """

    def __init__(self, report: Callable[[NoticeText], None]) -> None:
        super().__init__("", secrets=set())
        self._report = report

    def add(self, batch: Batch, place: tuple[JobStep, int, int], *, code: str, reason: str, record: Any) -> None:  # noqa: ARG002 -- the parent's
        if code not in ("key", "type", "value"):
            problem = f"the {place[0]} refuses to delete a row that the transforms now drop, as for a foreign key"
            remedy = 'find it with `collect diff`, or set on_delete = "soft_delete" in the sink'
            self._report(UNAPPLIED_DELETES.attach(problem, remedy))


@dataclass(slots=True, eq=False)
class ShardSink:
    """One sink of a shard, with its position and its uncommitted writes.

    Attributes:
        plugin: The sink plugin.
        step: Names the sink in error messages.
        ordinal: The number of the sink among the source, the transforms and the sinks, for dead letters.
        earlier_rejects: The records that the sink rejects in row batches that it has already committed. The node that
            committed them may have died before it reported them. They count once the sink joins exactly at its
            position. None if no more are collected.
        position: The position that the sink has committed.
        active: Whether the sink takes part in the current pass over the source.
        finished: Whether the source was read to its end for this sink.
        after_reject: Called after a record is rejected, before the rest of its row batch is written again.
        versions: Drops the records that are older than the row with their key, if the sink needs that.

    """

    plugin: Sink
    step: JobStep
    ordinal: int
    earlier_rejects: DeadLetters | None
    position: Position = None
    active: bool = False
    finished: bool = False
    after_reject: Callable[[], Awaitable[None]] | None = None
    _has_announcement: bool = False
    versions: VersionFilter | None = None
    _uncommitted: list[RejectionTracker] = field(default_factory=list)
    _removals: list[RejectionTracker] = field(default_factory=list)
    report: Callable[[NoticeText], None] = lambda _: None
    tables: set[str] = field(default_factory=set)
    """The tables of a change stream that have row batches in the next commit."""
    swaps: int = 0
    """The number of row batches in the next commit that make a table's load visible."""
    cipher: CheckpointCipher = NO_CIPHER
    _opened_at: Position = None
    """`position` as the sink has it, until the first commit. Its writer may have encrypted it or not."""

    async def open(self, context: SinkContext) -> Checkpoint:
        stored = await self.plugin.open(context)
        checkpoint = self.cipher.decrypt_checkpoint(stored)
        self._opened_at = stored.position
        self.position = checkpoint.position
        return checkpoint

    async def write(self, batch: Batch, letters: DeadLetters) -> int:
        """Write a row batch without the records that the sink rejects. Returns how many records it took."""
        if batch.removes:
            await self.remove_rows(batch)
            return 0
        if self.versions is not None:
            batch = await self.versions.drop_older_records(batch)

        table = batch.stream if batch.change else ""
        with blame_table(table):
            taken, rejects = await self._deliver_batch(self.plugin.write, batch, letters)

        if table and batch.change:
            self.tables.add(table)
            self.swaps += batch.change.action == "swap"
        # A schema without records announces a table that may stay empty; see `commit_empty_stream`.
        if batch.schema.fields and not (batch.records or batch.change):
            self._has_announcement = True
        # This sink reports bad records only when it commits, so keep the batch to make dead letters of them then.
        if self.plugin.refuses_at_commit:
            self._uncommitted.append(rejects or RejectionTracker(letters, batch, self.step, self.ordinal))
        return taken

    async def remove_rows(self, batch: Batch) -> None:
        """Delete the rows whose keys are in a row batch that has `removes` set."""
        if self.versions is not None:
            dropped = self.versions.dropped
            batch = await self.versions.drop_older_records(batch)
            self.versions.dropped = dropped  # they count as filtered already
            batch = msgspec.structs.replace(batch, records=select_fields(batch.records, batch.schema.key))
        letters = _RefusedRemovals(self.report)
        _, rejects = await self._deliver_batch(self.plugin.write, batch, letters)
        if self.plugin.refuses_at_commit:
            self._removals.append(rejects or RejectionTracker(letters, batch, self.step, self.ordinal))

    async def commit(self, to: Checkpoint | None) -> int:
        """Commit up to the checkpoint `to`, or only flush if it is None. Returns 0 on success.

        If the sink refuses records, nothing is committed. They become dead letters, their number is returned, and the
        caller must commit again.
        """
        expected = self.cipher.encrypt(self.position) if self._opened_at is None else self._opened_at
        try:
            # An error can be attributed to a table of a change stream only if the commit has no other table.
            with blame_table(min(self.tables) if len(self.tables) == 1 else ""):
                if to is None:
                    await require_capability(self.plugin, Flushable).flush(expected)
                elif not is_same_position(self.position, to.position):
                    await self.plugin.commit(expected, self.cipher.encrypt_checkpoint(to))
                    self._opened_at = None
                    self._has_announcement = False
        except RecordsRefused as refused:
            errors = {id(error.record): error for error in refused.errors}
            count = sum(batch.reject_failed_records(errors) for batch in self._uncommitted)
            removals = sum(batch.reject_failed_records(errors) for batch in self._removals)
            if count + removals != len(refused.errors):
                raise build_foreign_record_error(refused) from refused
            # Refused removals are no dead letters, so if there are only those, commit again at once.
            return count or await self.commit(to)

        self._uncommitted = []
        self._removals = []
        if to is not None:
            self.position = to.position
            self.tables = set()
            self.swaps = 0
        return 0

    async def commit_empty_stream(self) -> None:
        """Commit the schema of a stream that has no records, so that it gets its table. The position stays None."""
        if self._has_announcement and self.position is None:
            await self.plugin.commit(None, Checkpoint())
        self._has_announcement = False

    async def collect_earlier_rejects(self, batch: Batch) -> None:
        """Find out, without writing, which records the sink rejects in a row batch that it has already committed.

        The node that committed it may have died before it reported these dead letters.
        """
        if self.earlier_rejects is not None:
            await self._deliver_batch(self.plugin.check_batch, batch, self.earlier_rejects)

    def adopt_earlier_rejects(self, letters: DeadLetters) -> None:
        """Move the records found by `collect_earlier_rejects` into `letters`, and stop collecting them.

        Call it when the source is exactly at the sink's position. Only then do they match what the sink has committed.
        """
        if self.earlier_rejects is not None:
            letters.merge_letters(self.earlier_rejects)
            self.earlier_rejects = None

    async def _deliver_batch(
        self, deliver: Callable[[Batch], Awaitable[None]], batch: Batch, letters: DeadLetters
    ) -> tuple[int, RejectionTracker | None]:
        rejects: RejectionTracker | None = None
        while True:
            try:
                if batch.records or not batch.removes:
                    await deliver(self.cipher.encrypt_batch(batch))
            except RecordError as error:
                rejects = rejects or RejectionTracker(letters, batch, self.step, self.ordinal)
                batch = rejects.reject_record(error)
                if self.after_reject is not None:
                    await self.after_reject()
            except RecordsRefused as refused:
                rejects = rejects or RejectionTracker(letters, batch, self.step, self.ordinal)
                batch = rejects.reject_records(refused)
            else:
                return len(batch.records), rejects


class ShardSinks:
    """All sinks of one shard. `step` names the sink that is running, for error messages."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._sinks: list[ShardSink] = []
        self.step = NO_STEP
        self.opened_at = Checkpoint()
        """What the last sink had committed when it was opened."""
        self.resume: Position = None
        """Where a sink that stores no position continues, if that is later than the start of the job."""
        self.published = False
        """Whether the sinks have published the run together with their last commit."""

    async def open(self) -> None:
        for index in range(len(self._info.spec.sink)):
            await self._create_sink(index)
            await self._open_sink(index)

    async def _create_sink(self, index: int) -> None:
        self.step = self._info.name_sink_step(index)
        plugin = await self._plugins.create_sink(index)
        earlier_rejects = DeadLetters(
            self._info.job.key.shard,
            allowed=self._info.job.dead_budget,
            secrets=self._plugins.credentials.secret_values,
            list_hidden=self._plugins.list_hidden_fields,
        )

        ordinal = 1 + len(self._info.spec.transform) + index
        self._sinks.append(
            ShardSink(
                plugin,
                self.step,
                ordinal,
                earlier_rejects,
                versions=create_version_filter(self._plugins, index),
                report=self._plugins.notices.report,
                cipher=self._info.checkpoints,
            )
        )

    async def _open_sink(self, index: int) -> None:
        sink = self._sinks[index]
        self.step = sink.step
        if isinstance(sink.plugin, Verifiable):
            await verify_sink(self._plugins, index, sink.plugin, may_rewind=True)
        context = self._info.build_sink_context(index)
        if self.resume is not None:
            context = msgspec.structs.replace(context, resume=sink.cipher.encrypt(self.resume))
        self.opened_at = await sink.open(context)

    async def finish_run(self, to: Checkpoint, records: int | None) -> None:
        """Called at the end of the source, so that a subclass can publish the run together with the commit up to `to`.

        `records` is the run's record count, or None if the run must not be published yet. This class does nothing.
        """

    @property
    def has_position(self) -> bool:
        """Whether any sink has committed rows of this shard, so that the job resumes."""
        return any(sink.position is not None for sink in self._sinks)

    @property
    def positions(self) -> list[Position]:
        return [sink.position for sink in self._sinks]

    @property
    def plugins(self) -> list[Sink]:
        return [sink.plugin for sink in self._sinks]

    @property
    def lowest_position(self) -> Position:
        """The position of the last sink that is not finished."""
        return next(sink.position for sink in reversed(self._sinks) if not sink.finished)

    def activate_at_position(self, start: Position, letters: DeadLetters) -> None:
        """Start writing to the sinks whose position is `start`, and add the records they rejected before to `letters`.

        If the source cannot be read again or captures changes, all sinks start, whatever their positions.
        """
        for sink in self._sinks:
            if sink.active or sink.finished:
                continue
            if not self._info.replayable or self._info.captures_changes or is_same_position(sink.position, start):
                sink.active = True
                sink.adopt_earlier_rejects(letters)

    def on_source_end(self, position: Position, letters: DeadLetters) -> None:
        """Add to `letters` the records rejected by the inactive sinks that had committed the source up to its end.

        `position` is that end. No row batch starts there, so `activate_at_position` has not done it.
        """
        for sink in self._sinks:
            if not sink.active and not sink.finished and is_same_position(sink.position, position):
                sink.adopt_earlier_rejects(letters)

    def finish_pass(self) -> bool:
        """End this pass over the source. Returns whether a sink still needs a pass of its own."""
        for sink in self._sinks:
            sink.finished = sink.finished or sink.active
            sink.active = False
            sink.earlier_rejects = None
        return not all(sink.finished for sink in self._sinks)

    def pop_older_count(self) -> int:
        """Return how many older versions of rows the last sink has left out since the last call."""
        versions = self._sinks[-1].versions
        if versions is None:
            return 0
        count = versions.dropped
        versions.dropped = 0
        return count

    def list_stopped_tables(self) -> list[str]:
        """List the tables whose changes the main mesh leaves out, as of the last commit of a site."""
        return [
            name
            for sink in self._sinks
            if isinstance(sink.plugin, BuffersRecords)
            for name in sink.plugin.stopped_tables
        ]

    @property
    def swaps_several_tables(self) -> bool:
        """Whether the next commit, or the one that has failed, makes several tables of a change stream visible.

        Such a table is loaded under a hidden name, and then swapped in.
        """
        return any(sink.swaps > 1 for sink in self._sinks)

    @property
    def last_sink_active(self) -> bool:
        return self._sinks[-1].active

    @property
    def needs_commit(self) -> bool:
        """Whether any active sink cannot hold more records without a commit."""
        return any(sink.active and sink.plugin.needs_commit for sink in self._sinks)

    @property
    def accepted_encoding(self) -> str:
        """The encoding of the `EncodedRows` that all sinks take; "" if there is none."""
        encodings = {
            sink.plugin.accepted_encoding if isinstance(sink.plugin, AcceptsEncodedRows) and not sink.versions else ""
            for sink in self._sinks
        }
        return encodings.pop() if len(encodings) == 1 else ""

    @property
    def all_aligned(self) -> bool:
        """Whether no sink waits for a pass of its own, so that the last commit is the lowest position of all sinks."""
        return all(sink.active or sink.finished for sink in self._sinks)

    async def write(self, batch: Batch, letters: DeadLetters) -> int:
        """Write a row batch to all active sinks. Returns how many records the last sink took; 0 if it is inactive."""
        taken = 0
        plain = None
        for sink in self._sinks:
            taken = 0
            self.step = sink.step
            if not (sink.plugin.typed or plain):
                plain = to_json_batch(batch, self._plugins.notices.count_changed_values)
            given = batch if sink.plugin.typed or plain is None else plain
            if sink.active:
                taken = await sink.write(given, letters)
            elif not sink.finished:
                await sink.collect_earlier_rejects(given)
        return taken

    async def remove_rows(self, indexes: Sequence[int], removal: Batch | None) -> None:
        """Delete the rows with the keys in `removal` from the sinks with these indexes. Report if one cannot delete."""
        for index in indexes:
            sink = self._sinks[index]
            if removal is None or not sink.active:
                continue
            self.step = sink.step
            if self._info.get_sink_traits(index).removes_rows:  # the plugin may stand in for a sink elsewhere
                await sink.remove_rows(removal if sink.plugin.typed else to_json_batch(removal, None))
            elif may_read_edits(self._info):
                # A log has each version of a row by design, so nothing in it is out of date.
                notice = PLAIN_WARNING if self._info.get_sink_traits(index).is_log else UNAPPLIED_DELETES
                problem = (
                    f"the {sink.step} cannot delete, so a row that the transforms now drop keeps its earlier version "
                    "there"
                )
                sink.report(notice.attach(problem, 'remove the filter, or set mode = "append" in the sink'))

    async def commit(self, to: Checkpoint | None, on_refused: Callable[[int], Awaitable[None]]) -> None:
        """Commit in the order of the spec; without a checkpoint, flush. Raises PositionMoved.

        `on_refused` is called when a sink has refused records, before its commit is repeated without them. It gets the
        number of records that no longer count as written.
        """
        for sink in self._sinks:
            if sink.active:
                self.step = sink.step
                while refused := await sink.commit(to):
                    await on_refused(refused if sink is self._sinks[-1] else 0)

    async def commit_empty_stream(self) -> None:
        """Commit the schema of a stream that has ended without records, so that it gets an empty table in each sink."""
        for sink in self._sinks:
            self.step = sink.step
            await sink.commit_empty_stream()

    async def close(self) -> None:
        """Shut down all sinks. Their errors are only logged, because nothing committed depends on them."""
        for sink in self._sinks:
            try:
                await self._plugins.shut_down(sink.plugin, sink.step)
            except Exception as error:  # noqa: BLE001 -- a sink that cannot close must not keep the others open
                self._plugins.notices.log_event("a sink failed to close", error=type(error).__name__)
        self._sinks = []


def is_same_position(first: Any, second: Any) -> bool:
    """Check whether two positions are the same JSON value. A tuple equals a list."""
    if first is None or second is None:
        return first is second
    return bool(first == second) or msgspec.to_builtins(first) == msgspec.to_builtins(second)
