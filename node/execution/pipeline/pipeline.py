"""Runs one shard: reads batches from the source, transforms them, writes them to the sinks and commits.

Invariants:

- The checkpoint is never ahead of a sink: it is the position that the last sink committed. The source is
  acknowledged after all sinks.
- Dead letters are in the ledger before a sink commits their batch. A report may be lost, and not every source gives
  the same records again.
- A commit that has begun is never interrupted. The sink may be working in a thread, and closing it would pull
  the files from under that thread.
- If a commit finds another position (PositionMoved), another executor has worked on the shard. The attempt
  then starts over: it creates all plugins again, asks the sinks for their positions and continues there. The
  shard does not fail. After WriterFenced the steward starts the next attempt, because a stale executor that went on
  by itself would shut out its successor.
- If one table of a change stream has a fault, the attempt starts over without it; see `plugins.changes.stops`.

A commit is due every 10 s or 64 MB (`Cadence`), when a sink or the source is full, at the end of the source, and
when the job drains or runs out of time. It is also due when the source fails or asks to be called later; otherwise
a source that allows a few requests a minute would read the same page for ever. While the job waits for a slow
source, `on_tick` commits in the background.
"""

import asyncio
import math
import sys
from collections.abc import AsyncIterator, Callable, Sequence

from msgspec.structs import replace

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Permanent,
    Position,
    PositionMoved,
    Retryable,
    Source,
    TableError,
    WriterFenced,
    blame_table,
)
from collect_node.plugin.errors import SHARED_CODES
from node.core.protocol.jobs import DeadLetter, JobReport
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugin_host import Cadence, PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream, slice_records
from node.execution.host.secrets import mask_secrets, replace_surrogates
from node.execution.pipeline.change_transforms import create_transforms
from node.execution.pipeline.cursor_gaps import warn_of_shared_cursor
from node.execution.pipeline.empty_input import reject_error_document
from node.execution.pipeline.filtered_rows import FilteredRows, follow_filtered_rows
from node.execution.pipeline.mask_keys import bind_solo_keys
from node.execution.pipeline.mirror_alterations import MirrorAlterations
from node.execution.pipeline.mirror_counts import MirrorCounts
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.reserved_names import free_site_field
from node.execution.pipeline.rewinds import check_rewind
from node.execution.pipeline.shared_names import bind_shared_names
from node.execution.pipeline.sink_check import explain_lost_commits, read_hashed_history
from node.execution.pipeline.sinks import ShardSinks, is_same_position
from node.execution.pipeline.transforms import check_batch_type
from node.spec.masks import conceal_position
from plugins.capabilities import ReadsParents
from plugins.changes.stops import StopsTables, TableStops

_SINGLE_COMMIT = Cadence(commit_seconds=math.inf, commit_bytes=sys.maxsize, commit_letters=sys.maxsize)
"""For a replay of dead letters: one commit and one report, which lists every record that was rejected again."""
_QUOTA_DELAY = 15.0
_QUOTA_TIMEOUT = 86_400.0
"""Seconds until the usage of a tenant includes what a shard has stored, and for which it may make no progress."""


class Pipeline:
    """One attempt at one shard. `emit` receives the progress reports; the caller sends the last report.

    `done`: the source was read to its end and all sinks have committed.
    """

    def __init__(
        self,
        plugins: JobPlugins,
        host: PluginHost,
        control: JobControl,
        emit: Callable[[JobReport], None],
        sinks: ShardSinks | None = None,
    ) -> None:
        self._plugins = plugins
        self._facts = plugins.facts
        self._host = host
        self._control = control
        self._now = host.monotonic
        self._committed_at = now = self._now()
        self._cadence = _SINGLE_COMMIT if plugins.facts.job.letters else host.cadence
        self.progress = ShardProgress(plugins, self._cadence, emit, now)
        self.done = False
        self._rate_limited = plugins.facts.needs_rate_limit
        self._source_step = f"source {plugins.facts.source}"
        self._step = ""
        self._sinks = sinks or ShardSinks(plugins)
        self._source: Source | None = None
        self._transforms = create_transforms(plugins)
        self._filtered_rows: list[FilteredRows] = []
        self._mirror_counts: MirrorCounts | None = None
        self._stops: TableStops | None = None
        self._published_run: str | None = None
        """Only for a replay; see `bind_mask_keys`."""
        self._background_commit: asyncio.Task[None] | None = None
        self._read_to: Position = None
        self._bytes = 0
        self._new_bytes = 0
        self._dirty = False
        self._may_flush = self._continues = False
        """The last batch forbids a commit; see `ChangeStep`."""
        self._at_first_batch = True
        self._first_pass = True
        self._exhausted = False

    @property
    def step(self) -> str:
        """The plugin that is running, for error messages."""
        return self._step or self._transforms.step or self._sinks.step

    @property
    def published(self) -> bool:
        """Whether the sinks have published the run together with their last commit."""
        return self._sinks.published

    async def run(self) -> None:
        """Run until the source ends or the job must stop. Raises the errors of plugins."""
        if self._facts.job.letters:
            self._published_run = (await read_hashed_history(self._plugins, 0)).run
        stuck: list[Position] | None = None
        while True:
            try:
                return await self._run_attempt()
            except WriterFenced:
                raise Retryable("another node has written this shard meanwhile", code="conflict") from None
            except PositionMoved:
                before = self._sinks.positions
                await self._roll_back()
                if before == stuck:
                    raise Retryable("a sink reports that its position has moved, but it is unchanged") from None
                stuck = before
            except Permanent as error:
                if not self._isolate_fault(error):
                    raise
                await self._roll_back()
                self._sinks.resume = self.progress.position

    async def _roll_back(self) -> None:
        """Discard what is not committed, before another attempt."""
        await self.close()
        self.progress.roll_back()
        self._dirty = False
        self._continues = False
        self._bytes = 0
        self._committed_at = self._now()  # otherwise every batch would get its own commit

    def _isolate_fault(self, error: Permanent) -> bool:
        """Stop the table that has caused an error, or prepare to find it. Returns False if the job must fail."""
        stops = self._stops
        source = self._facts.spec.source
        if stops is None or (source.get("temporary_slot") and source.get("initial_snapshot") is False):
            return False  # a new temporary slot begins after the changes that were rolled back
        if not isinstance(error, TableError):
            if stops.swaps_singly or error.code in SHARED_CODES or not self._sinks.swaps_several_tables:
                return False
            stops.swaps_singly = True
            return True
        if not stops.may_stop(error.table):
            return False
        text = replace_surrogates(mask_secrets(str(error), self._plugins.credentials.secret_values))
        stops.add_fault(TableError(error.table, text, code=error.code))
        return True

    def _create_stops(self, *, mirrors: bool) -> TableStops:
        """Each failed load would repeat rows in a history, and all loads with a temporary slot."""
        retries = mirrors and not self._facts.spec.source.get("temporary_slot")
        return TableStops(retries=retries, refresh_command=self._facts.format_run_command("--full-refresh"))

    async def close(self) -> None:
        """Close all plugins. Uncommitted rows are discarded."""
        if self._background_commit is not None:
            await asyncio.gather(self._background_commit, return_exceptions=True)
            self._background_commit = None
        try:
            await self._close_source()
        finally:
            for error in await self._sinks.close():
                task = self._facts.job.key.task
                self._host.log("a sink failed to close", error=type(error).__name__, task=task)

    def on_tick(self, now: float) -> None:
        """While the job waits for a slow source, commit in the background and report progress when due."""
        if not self._control.waiting:
            return
        is_due = self._dirty and not self._continues and now - self._committed_at >= self._cadence.commit_seconds
        if is_due and self._background_commit is None:
            self._background_commit = asyncio.get_running_loop().create_task(self._write_checkpoint(last=False))
            self._background_commit.add_done_callback(self._on_background_commit)
        elif self.progress.is_report_due(now):
            self.progress.send_report(now)

    async def _run_attempt(self) -> None:
        self._step = ""
        self._first_pass = True
        await self._sinks.open()
        self._record_stage_time("sinks")
        stored = self._sinks.opened_at
        went_back = stored.committed_records is not None and self._has_lost_commits(stored.committed_records)
        self.progress.on_sinks_opened(stored.committed_records, stored.max_cursor)
        if went_back and not self._facts.replayable:
            raise explain_lost_commits(self._facts)
        if self._facts.job.key.kind == "shard":  # not solo jobs: they may be tiny and many
            self.progress.send_report(self._now())
        await self._transforms.open()
        if self._transforms.needed:
            await self._prepare_masks_and_filters()
        if self._facts.captures_changes:  # other runs have a plan, which does that
            self._step = self._source_step
            await bind_shared_names(self._plugins)
        while True:
            await self._read_source(self._find_start_position())
            if not self._exhausted:
                return
            if not self._sinks.finish_pass():
                self.progress.position = self._sinks.positions[-1]
                self.done = True
                return
            self._first_pass = False

    async def _prepare_masks_and_filters(self) -> None:
        if self._facts.job.key.kind == "solo":  # other runs have a plan
            bind_solo_keys(self._plugins, is_resumed=self._sinks.has_position)
        self._filtered_rows = follow_filtered_rows(self._plugins, is_resumed=self._sinks.has_position)
        for filtered in self._filtered_rows:
            await filtered.open()

    def _has_lost_commits(self, sink_records: int) -> bool:
        """Tell whether the last sink, which holds this many records, is behind what the shard has reported."""
        committed = max(self._facts.job.records, self.progress.records)
        return sink_records < committed and not is_same_position(self._sinks.lowest_position, self.progress.position)

    def _find_start_position(self) -> Position:
        """Return the position to read from.

        The first reading starts at the checkpoint that the steward knows, even if the sinks have committed
        more. If a node died between a commit and its report, that commit's counts were lost; reading again recovers
        them. The highest value of the incremental field then comes from the last sink, if that sink stored it. The
        source may have changed since, and a cursor above the rows in the sink would skip rows.
        """
        lowest = self._sinks.lowest_position
        unreported = self._first_pass and lowest is not None and not self._facts.job.letters
        return self.progress.position if unreported and self._facts.deterministic else lowest

    async def _read_source(self, resume: Position) -> None:
        """Read the source from `resume` until it ends or the job must stop, and commit what was written."""
        self._read_to = resume
        self._at_first_batch = True
        self._exhausted = False
        self.progress.start = resume
        self._sinks.activate_at_position(resume, self.progress.letters)
        if self._first_pass:
            self.progress.position = resume
        self._step = self._source_step
        self._source = source = await self._plugins.create_source()
        context = self._plugins.build_collect_context(type(source), resume, structs=self._sinks.accepts_structs)
        if not self._facts.spec.transform:
            context = replace(context, accepts_encoding=self._sinks.accepted_encoding)
        if self._sinks.has_position:
            context = replace(context, interrupted=True)
        if context.changes.mirrors and not (self._facts.job.letters or self._facts.writes_to_buffer):
            self._mirror_counts = MirrorCounts(self._plugins, lambda: self.progress.letters.count, self._now)
            editor = MirrorAlterations(self._plugins, self._sinks, self._control)
            context = replace(context, changes=replace(context.changes, counter=self._mirror_counts, editor=editor))
        if isinstance(source, StopsTables):
            self._stops = self._stops or self._create_stops(mirrors=context.changes.mirrors)
            source.stops = self._stops
        self._may_flush = context.changes.whole_transactions
        stream = source.collect(context)
        try:
            while (batch := await self._fetch_batch(stream)) is not None:
                await self._process_batch(batch)
                del batch  # free it before the next one is read
        finally:
            await close_stream(stream)
        if self._exhausted:
            self._check_cursor(source)
            self._sinks.on_source_end(self._read_to, self.progress.letters)
            await self._finish_run()
        await self._commit_last_writes()
        if self._exhausted and self._read_to is None:
            await self._commit_empty_stream()
        self._record_stage_time("sinks")
        await self._close_source()

    def _check_cursor(self, source: Source) -> None:
        if source.highest_cursor is not None:
            check_rewind(self._facts, source.highest_cursor, self._plugins.notices.warn)
        if isinstance(source, ReadsParents) and source.shares_cursor:
            warn_of_shared_cursor(self._facts, self._plugins.notices)

    async def _finish_run(self) -> None:
        """Let the sinks publish the run with their last commit, if they can."""
        if self._control.stop_reason is not StopReason.STOP:
            await self._await_background_commit()
            self._step = ""
            self._control.shielded = True
            try:
                to = Checkpoint(self._read_to, max_cursor=self.progress.pending_cursor)
                await self._sinks.finish_run(to, self.progress.count_publishable_records())
            finally:
                self._control.shielded = self.published  # a run that is published must be reported as done

    async def _fetch_batch(self, stream: AsyncIterator[Batch]) -> Batch | None:
        """Fetch the next batch within the rate limit. Returns None if the source ended, the job must stop, or a
        background commit failed.
        """
        self._step = self._source_step
        if self._count_allowed_records() <= 0:
            self._exhausted = True
            return None
        try:
            self._check_quota()
            batch = await self._control.wait_interruptibly(stream.__anext__)
        except StopAsyncIteration:
            self._exhausted = True
            return None
        except CollectError:  # even a permanent one: `retry` then continues from here
            await self._commit_last_writes()
            raise
        finally:
            self._record_stage_time("source")
        if batch is not None:
            check_batch_type(batch)
        if batch is not None and self._rate_limited:
            amount = len(batch.records) + len(batch.rejected)
            await self._control.wait_interruptibly(lambda: self._plugins.budget.take(amount))
            self._record_stage_time("rate limit")
        if self._control.stop_reason is not None or self._background_commit_failed():
            return None
        return batch

    def _count_allowed_records(self) -> int:
        """Count the records that a sample may still write. Its source counts as read when there are none."""
        limit = self._facts.spec.limit
        return sys.maxsize if limit is None else limit - self.progress.written_records

    def _check_quota(self) -> None:
        """End an attempt that has read more than a whole quota of its tenant.

        Quotas only keep shards from starting. Without this, one endless or highly compressed file could fill the disk.
        """
        if self._new_bytes > self._cadence.commit_bytes:
            quota = self._facts.byte_quota
            if quota is not None and self._new_bytes > quota:
                raise Retryable(
                    f"the shard has read more than the tenant's quota of {quota:,} bytes; it continues when the "
                    "quotas storage and bytes_per_day allow it",
                    after=_QUOTA_DELAY,
                    give_up_after=_QUOTA_TIMEOUT,
                    code="quota",
                )

    async def _process_batch(self, batch: Batch) -> None:
        """Send one batch through the transforms and sinks, then commit or report if that is due."""
        await self._await_background_commit()
        self._check_batch_continuity(batch)
        is_first = self._read_to is None or not (self.progress.has_read_records or self._facts.job.resume)
        batch = reject_error_document(self._facts, batch, is_first=is_first)
        self._sinks.activate_at_position(batch.start, self.progress.letters)
        if self._first_pass:
            self.progress.count_read_records(batch, self._step)
        if self._sinks.last_sink_active or (self._first_pass and self._sinks.opened_at.max_cursor is None):
            self.progress.advance_cursor(batch)
        self._continues = batch.change is not None and batch.change.continues
        self._step = ""
        transformed = batch
        skipped = 0
        if self._transforms.needed:
            with blame_table(batch.stream if batch.change else ""):
                transformed, skipped = await self._apply_transforms(batch)
            await self._plugins.raise_held_alerts()
        if self._sinks.last_sink_active and (allowed := self._count_allowed_records()) < len(transformed.records):
            transformed = replace(transformed, records=slice_records(transformed.records, allowed))
        if self._facts.writes_to_buffer:
            transformed = free_site_field(transformed, self._plugins)
        if self._mirror_counts is not None:
            self._mirror_counts.record_batch(transformed)
        written = await self._sinks.write(transformed, self.progress.letters)
        skipped += self._sinks.pop_older_count()
        self.progress.count_written_records(written=written, skipped=skipped if self._first_pass else 0)
        self._dirty = self._dirty or not is_same_position(batch.end, self._read_to)
        self._read_to = batch.end
        self._at_first_batch = False
        self._bytes += batch.bytes
        self._new_bytes += batch.bytes if self._sinks.last_sink_active else 0
        await self._commit_if_due()

    async def _commit_if_due(self) -> None:
        now = self._now()
        cadence = self._cadence
        if self._continues:
            if self._may_flush and self._sinks.needs_commit:
                await self._commit_shielded(last=False, flush=True)
                if self._mirror_counts is not None:
                    self._mirror_counts.record_flush()
            elif self.progress.is_report_due(now):
                self.progress.send_report(now)
        elif (
            now - self._committed_at >= cadence.commit_seconds
            or self._bytes >= cadence.commit_bytes
            or len(self.progress.letters.uncommitted) >= cadence.commit_letters
            or self._sinks.needs_commit
            or (self._source is not None and self._source.needs_commit)
        ):
            await self._commit_shielded(last=False)
        elif self.progress.is_report_due(now):
            self.progress.send_report(now)
        self._record_stage_time("sinks")
        if self._host.turn.is_over():
            await self._host.turn.yield_turn()

    def _record_stage_time(self, stage: str) -> None:
        self.progress.record_stage_time(stage, self._now())

    def _quote_position(self, position: Position) -> str:
        return repr(conceal_position(self._facts.spec, position))

    def _check_batch_continuity(self, batch: Batch) -> None:
        if self._at_first_batch and batch.records and batch.start is None and self._read_to is not None:
            raise Permanent(
                f"faulty plugin: it starts over instead of continuing after {self._quote_position(self._read_to)}, "
                "so records would be stored twice; use context.resume, or subclass RecordSource",
                code="plugin",
            )
        if not self._at_first_batch and not is_same_position(batch.start, self._read_to):
            raise Permanent(
                f"faulty plugin: a batch starts at {self._quote_position(batch.start)}, "
                f"but the batch before it ended at {self._quote_position(self._read_to)}",
                code="plugin",
            )
        if (batch.records or batch.rejected) and is_same_position(batch.end, self._read_to):
            raise Permanent(
                f"faulty plugin: a batch with records ends where it starts, at {self._quote_position(batch.end)}",
                code="plugin",
            )

    async def _apply_transforms(self, batch: Batch) -> tuple[Batch, int]:
        """Return the transformed batch, and how many records the transforms dropped, not counting rejected ones."""
        # A second reading finds the same dead letters as the first; do not report them twice.
        letters = self.progress.letters if self._first_pass else DeadLetters("", secrets=set())
        self._step = ""
        rejected_before = letters.count
        transformed = await self._transforms.transform_batch(batch, letters)
        if batch.records:
            self._transforms.bind_mask_keys(batch, self._published_run)
        rejected = letters.count - rejected_before
        for filtered in self._filtered_rows:
            unique_keys = self._source.unique_keys if self._source else ()
            transformed, removal = await filtered.find_removals(batch, transformed, rejected, unique_keys)
            if removal is not None and self._facts.writes_to_buffer:
                removal = free_site_field(removal, self._plugins)
            await self._sinks.remove_rows(filtered.indexes, removal)
        self._record_stage_time("transforms")
        if self._first_pass:
            self.progress.count_dropped_records(transformed.dropped)
            self.progress.add_new_fields(self._transforms.new_fields)
        return transformed, max(0, len(batch.records) - rejected - len(transformed.records))

    async def _commit_last_writes(self) -> None:
        """Commit what was written, unless the job must stop at once."""
        if self._control.stop_reason is not StopReason.STOP or self.published:
            await self._await_background_commit()
            await self._commit_shielded(last=True)
        self._step = self._source_step

    async def _commit_empty_stream(self) -> None:
        if self._control.stop_reason is not StopReason.STOP and not self.published:
            self._step = ""
            self._control.shielded = True
            try:
                await self._sinks.commit_empty_stream()
            finally:
                self._control.shielded = False
            self._step = self._source_step

    async def _commit_shielded(self, *, last: bool, flush: bool = False) -> None:
        if (self._dirty or self.progress.letters.uncommitted) and (flush or not self._continues):
            self._control.shielded = True
            try:
                await (self._sinks.commit(None, self._count_refusals) if flush else self._write_checkpoint(last=last))
            finally:
                self._control.shielded = self.published

    async def _count_refusals(self, unwritten: int) -> None:
        self.progress.count_written_records(written=-unwritten, skipped=0)

    async def _write_checkpoint(self, *, last: bool) -> None:
        """Commit everything written so far. `last`: the job's last report follows, so send no progress report."""
        position = self._read_to
        self._dirty = False
        self._bytes = 0
        stored = True
        stored_count = 0

        async def store_new_letters(unwritten: int) -> None:
            nonlocal stored, stored_count
            self.progress.count_written_records(written=-unwritten, skipped=0)
            if letters := self.progress.list_uncommitted_letters()[stored_count:]:
                stored = stored and await self._store_letters(letters)
                stored_count += len(letters)
            self._step = ""

        await store_new_letters(0)
        await self._sinks.commit(Checkpoint(position, max_cursor=self.progress.pending_cursor), store_new_letters)
        if self._source is not None:
            self._step = self._source_step
            await self._source.acknowledge(position)
        if self._stops is not None:
            self._stops.add_delivery_faults(self._sinks.list_stopped_tables())
        self._committed_at = now = self._now()
        self.progress.mark_committed(position, moved=self._sinks.all_aligned, stored=stored)
        if not last and (stored_count or not self._facts.captures_changes or self.progress.is_report_due(now)):
            self.progress.send_report(now)

    async def _store_letters(self, letters: Sequence[DeadLetter]) -> bool:
        self._step = "dead letters"
        stored = await self._plugins.store_letters(letters)
        if self._control.stop_reason is StopReason.STOP:  # the lease may have ended during the wait
            raise asyncio.CancelledError
        return stored

    async def _close_source(self) -> None:
        source = self._source
        self._source = None
        if source is not None:
            await source.shutdown()

    async def _await_background_commit(self) -> None:
        """Wait for the background commit and raise its error. An interrupt ends the wait, not the commit."""
        if self._background_commit is not None:
            await asyncio.shield(self._background_commit)
            self._background_commit = None

    def _background_commit_failed(self) -> bool:
        commit = self._background_commit
        return commit is not None and commit.done() and commit.exception() is not None

    def _on_background_commit(self, commit: asyncio.Task[None]) -> None:
        if not commit.cancelled() and commit.exception() is not None:
            self._control.interrupt_wait()
