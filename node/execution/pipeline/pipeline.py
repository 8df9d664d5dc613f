"""Runs one shard: reads row batches from the source, passes them through the stages, writes them and commits.

It knows no feature. Each feature is a `Stage`, and `stages.assembly` chooses the stages of a job.

Invariants:

- The checkpoint is never ahead of a sink: it is the position that the last sink committed. The source is
  acknowledged after all sinks.
- Dead letters are in the ledger before a sink commits their batch. A report may be lost, and not every source gives
  the same records again. For the same reason, a gap is stored before the commit that passes it.
- A commit that has begun is never interrupted. The sink may be working in a thread, and closing it would pull
  the files from under that thread.
- If a commit finds another position (PositionMoved), another executor has worked on the shard. The attempt
  then starts over: it creates all plugins again, asks the sinks for their positions and continues there. The
  shard does not fail. After WriterFenced the steward starts the next attempt, because a stale executor that went on
  by itself would shut out its successor.
- The attempt also starts over after an error from which a stage can `recover`.

A commit is due every 10 s or 64 MB (`Cadence`), when a sink or the source is full, at the end of the source, and
when the job drains or runs out of time. It is also due when the source fails or asks to be called later; otherwise
a source that allows a few requests a minute would read the same page for ever. While the job waits for a slow
source, `on_tick` commits in the background.
"""

import asyncio
import functools
from collections.abc import Awaitable, Sequence

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Permanent,
    Position,
    PositionMoved,
    Retryable,
    WriterFenced,
)
from node.core.protocol.jobs import NO_STEP, DeadLetter, JobStep
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugin_host import PluginHost
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.sinks import ShardSinks
from node.execution.pipeline.source import ShardSource
from node.execution.pipeline.stage import ReadRowBatch, Stage


class Pipeline:
    """Moves the rows of one shard from its source through the stages into its sinks, and commits them.

    Attributes:
        progress: Counts the records and sends the progress reports. The caller sends the last report.
        done: Whether the source was read to its end and all sinks have committed.

    """

    def __init__(
        self,
        source: ShardSource,
        stages: Sequence[Stage],
        sinks: ShardSinks,
        *,
        progress: ShardProgress,
        control: JobControl,
        host: PluginHost,
    ) -> None:
        self._source = source
        self._stages = stages
        self._sinks = sinks
        self.progress = progress
        self._control = control
        self._host = host
        self.done = False
        self._step = NO_STEP
        self._background_commit: asyncio.Task[None] | None = None
        self._bytes = 0
        self._dirty = False
        self._may_flush = self._continues = False
        """`_continues` is set while the last row batch forbids a commit; see `ChangeStep`."""
        self._exhausted = False

    @property
    def step(self) -> JobStep:
        """The plugin that is running, for error messages."""
        return self._step or next((step for stage in self._stages if (step := stage.name_step())), self._sinks.step)

    @property
    def published(self) -> bool:
        """Whether the sinks have published the run together with their last commit."""
        return self._sinks.published

    async def run(self) -> None:
        """Run until the source ends or the job must stop. Raises the errors of plugins."""
        self._host.turn.pipelines += 1
        try:
            await self._run_attempts()
        finally:
            self._host.turn.pipelines -= 1

    async def _run_attempts(self) -> None:
        for stage in self._stages:
            await stage.start()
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
                if not any([await stage.recover(error) for stage in self._stages]):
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

    async def close(self) -> None:
        """Close all plugins. Uncommitted rows are discarded."""
        if self._background_commit is not None:
            await asyncio.gather(self._background_commit, return_exceptions=True)
            self._background_commit = None
        try:
            await self._source.close()
        finally:
            await self._sinks.close()

    def on_tick(self, now: float) -> None:
        """While the job waits for a slow source, commit in the background and report progress when due."""
        if not self._control.waiting:
            return
        is_due = now - self.progress.committed_at >= self.progress.cadence.commit_seconds
        if is_due and self._dirty and not self._continues and self._background_commit is None:
            self._background_commit = asyncio.get_running_loop().create_task(self._write_checkpoint(last=False))
            self._background_commit.add_done_callback(self._on_background_commit)
        else:
            self.progress.report_if_due(now)

    async def _run_attempt(self) -> None:
        self._step = NO_STEP
        self.progress.is_first_pass = True
        await self._sinks.open()
        self.progress.record_stage_time("sinks")
        self.progress.on_sinks_opened(self._sinks.opened_at)
        for stage in self._stages:
            await stage.open()
        await self._host.turn.keep_in_step()
        while True:
            await self._read_source(self._find_start_position())
            if not self._exhausted:
                return
            if not self._sinks.finish_pass():
                self.progress.position = self._sinks.positions[-1]
                self.done = True
                return
            self.progress.is_first_pass = False

    def _find_start_position(self) -> Position:
        """Return the position at which this pass over the source begins. It is normally the lowest of the sinks.

        If the source repeats its row batches exactly, the first pass starts at the checkpoint that the steward knows,
        even if the sinks have committed more. If a node died between a commit and its report, that commit's counts were
        lost; reading again recovers them. The highest value of the incremental field then comes from the last sink, if
        that sink stored it. The source may have changed since, and a cursor above the rows in the sink would skip rows.
        """
        lowest = self._sinks.lowest_position
        unreported = self.progress.is_first_pass and lowest is not None
        return self.progress.position if unreported and self._source.repeats_batches else lowest

    async def _read_source(self, resume: Position) -> None:
        """Read the source from `resume` until it ends or the job must stop, and commit what was written."""
        self._exhausted = False
        self.progress.start = resume
        self._sinks.activate_at_position(resume, self.progress.letters)
        if self.progress.is_first_pass:
            self.progress.position = resume

        self._step = self._source.step
        context = await self._source.open(resume, self._sinks)
        if self._sinks.has_position:  # the steward may not know of it, because the report of a commit can be lost
            self._source.check_continuation()
        for stage in self._stages:
            context = stage.prepare_source(context)
        self._may_flush = context.changes.whole_transactions
        await self._host.turn.keep_in_step()
        self._source.start_reading(context)
        read_next: ReadRowBatch = self._source.read_batch
        for stage in self._stages:
            read_next = functools.partial(stage.read, read_next)

        is_first = True
        try:
            while (batch := await self._fetch_batch(read_next)) is not None:
                if is_first:
                    await self._host.turn.keep_in_step()
                await self._process_batch(batch)
                del batch  # free it before the next one is read
                await self._share_loop(is_first_batch=is_first)
                is_first = False
        finally:
            await self._source.stop_reading()

        if self._exhausted:
            for stage in self._stages:
                stage.on_source_end()
            self._sinks.on_source_end(self._source.position, self.progress.letters)
            await self._finish_run()
        await self._commit_last_writes()
        if self._exhausted and self._source.position is None:
            await self._commit_empty_stream()
        self.progress.record_stage_time("sinks")
        await self._source.close()

    async def _finish_run(self) -> None:
        """Let the sinks publish the run with their last commit, if they can and the job need not stop at once."""
        if self._control.stop_reason is not StopReason.STOP:
            await self._await_background_commit()
            await self.progress.announce_gaps()
            to = Checkpoint(self._source.position, max_cursor=self.progress.pending_cursor)
            await self._shield_commit(self._sinks.finish_run(to, self.progress.count_publishable_records()))

    async def _fetch_batch(self, read_next: ReadRowBatch) -> Batch | None:
        """Fetch the next row batch, or None if the source ended, the job must stop, or a background commit failed."""
        self._step = self._source.step
        # A job that drains or has run out of time still commits the batches that it has in memory.
        is_in_memory = self._source.has_read_ahead and self._control.stop_reason is not StopReason.STOP
        try:
            batch = await (read_next() if is_in_memory else self._control.wait_interruptibly(read_next))
        except StopAsyncIteration:
            self._exhausted = True
            return None
        except CollectError:  # even a permanent one: `retry` then continues from here
            await self._commit_last_writes()
            raise
        finally:
            self.progress.record_stage_time("source")
        must_stop = self._control.stop_reason is not None and not is_in_memory
        if must_stop or self._background_commit_failed():
            return None
        return batch

    async def _process_batch(self, batch: Batch) -> None:
        """Send one row batch through the stages and sinks, then commit or report if that is due."""
        await self._await_background_commit()
        self._dirty |= self._source.advance(batch)
        self._bytes += batch.bytes
        self._sinks.activate_at_position(batch.start, self.progress.letters)

        if self.progress.is_first_pass:
            self.progress.count_read_records(batch, self._step)
        if self._sinks.last_sink_active or (self.progress.is_first_pass and self._sinks.opened_at.max_cursor is None):
            self.progress.advance_cursor(batch)

        self._continues = batch.change is not None and batch.change.continues
        self._step = NO_STEP
        for stage in self._stages:
            batch = await stage.apply(batch)
        written = await self._sinks.write(batch, self.progress.letters)
        skipped = self._sinks.pop_older_count()
        self.progress.count_written_records(written=written, skipped=skipped if self.progress.is_first_pass else 0)
        await self._commit_if_due()

    async def _commit_if_due(self) -> None:
        now = self._host.monotonic()
        if self._continues and self._may_flush and self._sinks.needs_commit:
            # A sink is full in the middle of a transaction, where no checkpoint is allowed.
            await self._commit_writes(last=False, flush=True)
            for stage in self._stages:
                stage.on_commit(None)
        elif not self._continues and self._is_commit_due(now):
            await self._commit_writes(last=False)
        else:
            self.progress.report_if_due(now)

        self.progress.record_stage_time("sinks")

    async def _share_loop(self, *, is_first_batch: bool) -> None:
        turn = self._host.turn
        if is_first_batch and turn.is_crowded:  # the job may be small, and others have used up the turn
            await turn.keep_in_step()
        elif turn.is_over():
            await turn.yield_turn()

    def _is_commit_due(self, now: float) -> bool:
        cadence = self.progress.cadence
        has_reached_limit = (
            now - self.progress.committed_at >= cadence.commit_seconds
            or self._bytes >= cadence.commit_bytes
            or len(self.progress.letters.uncommitted) >= cadence.commit_letters
        )
        if has_reached_limit or self._sinks.needs_commit:
            return True
        return self._source.plugin is not None and self._source.plugin.needs_commit

    async def _commit_last_writes(self) -> None:
        """Commit what was written, unless the job must stop at once."""
        if self._control.stop_reason is not StopReason.STOP or self.published:
            await self._await_background_commit()
            await self._commit_writes(last=True)
        self._step = self._source.step

    async def _commit_empty_stream(self) -> None:
        if self._control.stop_reason is not StopReason.STOP and not self.published:
            await self._shield_commit(self._sinks.commit_empty_stream())
            self._step = self._source.step

    async def _commit_writes(self, *, last: bool, flush: bool = False) -> None:
        if not (self._dirty or self.progress.letters.uncommitted):
            return
        if flush:
            await self._shield_commit(self._sinks.commit(None, self._count_refusals))
        elif not self._continues:
            await self._shield_commit(self._write_checkpoint(last=last))

    async def _shield_commit(self, commit: Awaitable[None]) -> None:
        self._step = NO_STEP
        self._control.shielded = True
        try:
            await commit
        finally:
            self._control.shielded = self._sinks.published  # a run that is published must be reported as done

    async def _count_refusals(self, unwritten: int) -> None:
        self.progress.count_written_records(written=-unwritten)

    async def _write_checkpoint(self, *, last: bool) -> None:
        """Commit everything written so far. With `last`, send no progress report, because the last report follows."""
        to = Checkpoint(self._source.position, max_cursor=self.progress.pending_cursor)
        self._dirty = False
        self._bytes = 0
        stored = True
        stored_count = 0

        async def store_new_letters(unwritten: int) -> None:
            nonlocal stored, stored_count
            self.progress.count_written_records(written=-unwritten)
            if letters := self.progress.list_uncommitted_letters()[stored_count:]:
                stored = stored and await self._store_letters(letters)
                stored_count += len(letters)
            self._step = NO_STEP

        await store_new_letters(0)
        await self.progress.announce_gaps()
        await self._sinks.commit(to, store_new_letters)
        if self._source.plugin is not None:
            self._step = self._source.step
            await self._source.plugin.acknowledge(to.position)

        for stage in self._stages:
            stage.on_commit(to)
        self.progress.mark_committed(to.position, moved=self._sinks.all_aligned, stored=stored)
        if not last:
            self.progress.report_commit(has_letters=bool(stored_count))

    async def _store_letters(self, letters: Sequence[DeadLetter]) -> bool:
        self._step = JobStep("dead letters")
        stored = await self.progress.store_letters(letters)
        if self._control.stop_reason is StopReason.STOP:  # the lease may have ended during the wait
            raise asyncio.CancelledError
        return stored

    async def _await_background_commit(self) -> None:
        """Wait for the background commit and raise its error. An interrupt ends the wait, not the commit."""
        if self._background_commit is not None:
            await asyncio.shield(self._background_commit)
            self._background_commit = None

    def _background_commit_failed(self) -> bool:
        commit = self._background_commit
        return commit is not None and commit.done() and (commit.cancelled() or commit.exception() is not None)

    def _on_background_commit(self, commit: asyncio.Task[None]) -> None:
        if commit.cancelled() or commit.exception() is not None:
            self._control.interrupt_wait()
