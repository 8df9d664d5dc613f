"""Follows a log: it reads a window, looks at the catalogue, commits, and then alters copies and swaps in loads.

The batches of a window are followed by a checkpoint, so each commit of the sink is a state that the source has had. A
transaction that spans several windows has no checkpoints within if the sink can `flush`.
"""

import contextlib
import copy
import time
from collections.abc import AsyncGenerator, Iterator
from typing import Any, Self

import msgspec

from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import Batch, CollectContext
from plugins.changes.alterations import CopyAlterations
from plugins.changes.batches import WindowBatches
from plugins.changes.catalog import POLL_SECONDS, CatalogPoller, schedule_poll
from plugins.changes.log import LogSource
from plugins.changes.progress import CommitTimer, LagTracker
from plugins.changes.reader import LogReader
from plugins.changes.tables import FollowedTables
from plugins.shared.records.messages import to_idle_seconds

COPY_CHECK_SECONDS = 10.0
"""How often the mirrors are checked for having been emptied, unless that takes long; see `schedule_poll`."""


class LogFollower:
    """One attempt at following the log. `needs_commit`: the last batch was a checkpoint that should be committed."""

    def __init__(self, source: LogSource[Any], context: CollectContext, position: ChangePosition) -> None:
        self._source = source
        self._task = task = context.changes
        self._position = position
        self._check_copies_at = 0.0
        self.needs_commit = False

        self._window = window = WindowBatches(source, context, position)
        self._commits = commits = CommitTimer(task)
        self._lag = lag = LagTracker(source, task, position, commits)
        self._tables = tables = FollowedTables(source, context, position, window, commits)
        self._alterations = alterations = CopyAlterations(task, tables, window)
        self._catalog = CatalogPoller(
            source, task, tables, window=window, alterations=alterations, commits=commits, lag=lag
        )
        self._reader = LogReader(
            source, task, position, tables=tables, window=window, alterations=alterations, commits=commits, lag=lag
        )

    @classmethod
    async def open_log(cls, source: LogSource[Any], context: CollectContext) -> Self:
        """Open the log at the stored position, or anew. Raises what `LogSource.open_log` raises."""
        since = context.request.since
        stored = context.resume or (since.value if since else None)
        known = None
        if stored is not None:
            # A source changes its `origin` in place, but the next commit expects the sink to be at `stored`.
            known = msgspec.convert(copy.deepcopy(stored), ChangePosition)
            known.warnings = []
        position = await source.open_log(context, known)

        follower = cls(source, context, position)
        if position is not known:
            follower._tables.is_first_look = True
            follower._tables.has_earlier_copy = known is not None or context.changes.starts_over
        return follower

    async def read_batches(self) -> AsyncGenerator[Batch, None]:
        """Yield batches until the log is idle. Raises Permanent at the end if a table is stopped."""
        async with contextlib.aclosing(self._read_windows()) as windows:
            async for final in windows:
                for batch in self._flush_window(final=final):
                    yield batch
        self._catalog.report_stopped_tables()

    async def _read_windows(self) -> AsyncGenerator[bool, None]:
        """Yield after each window whether it must be committed at once."""
        tables = self._tables
        loads = tables.loads
        try:
            await self._take_first_look()
            yield True
            if await self._alterations.alter_copies():
                yield True
            await tables.count_new_copies()

            while True:
                if not self._reader.in_transaction and time.monotonic() >= self._check_copies_at:
                    await self._check_all_copies()
                await self._reader.read_window()
                if self._reader.in_transaction:
                    yield False
                    continue

                await tables.stop_dropped_tables()
                if self._is_idle():
                    await tables.check_written_copies()
                is_idle = self._is_idle()
                finished = await loads.list_finished_tables(self._position.log)

                # Read the catalogue ahead of time before the run ends or a load is swapped in, because a table may have
                # changed meanwhile. After a failed read, it tells a fault from a table that was dropped or redefined.
                needs_catalog = is_idle or finished or loads.failures
                if needs_catalog or self._catalog.is_due:
                    await self._catalog.poll_catalog()
                loads.start_reads(self._position.log)
                is_idle = is_idle and self._is_idle()  # the catalogue may have begun a load
                yield is_idle or bool(finished or self._alterations.pending)

                if await self._alterations.alter_copies():
                    is_idle = False
                    yield True
                    await tables.count_new_copies()

                await tables.stop_edited_tables(finished)
                if finished and tables.swap_tables(await loads.list_finished_tables(self._position.log), finished):
                    yield True
                    tables.stops.record_swaps()
                    await tables.count_new_copies(is_loaded=True)
                    await tables.check_written_copies()
                if is_idle:
                    return
        finally:
            await loads.close()

    async def _take_first_look(self) -> None:
        tables = self._tables
        # `is_reload`: the task starts over without a requested full refresh. Such a run always loads its tables.
        if tables.has_earlier_copy and not (self._source.options.initial_snapshot or self._task.is_reload):
            await self._source.context.alert(
                "the copy has started over at the end of the log, because initial_snapshot is false, so it lacks any "
                f"changes since its last position; to load a table, {self._source.context.refresh.narrow('TABLE')}"
            )

        if tables.is_first_look and self._task.earlier_tables:
            await tables.stop_unmasked_before_reload(self._task.earlier_tables)
        await self._catalog.poll_catalog()
        self._source.snapshot_tables &= set(tables.loads.by_table)
        tables.is_first_look = False
        tables.has_earlier_copy = False

    def _is_idle(self) -> bool:
        tables = self._tables
        quiet = time.monotonic() - self._window.changed_at >= to_idle_seconds(self._source.options.idle_timeout)
        has_work = tables.loads.by_table or tables.loads.failures or tables.dropped
        return quiet and self._lag.has_caught_up and not has_work

    async def _check_all_copies(self) -> None:
        began = time.monotonic()
        await self._tables.reload_emptied_copies(list(self._tables.states))
        self._check_copies_at = schedule_poll(began, COPY_CHECK_SECONDS)

    def _flush_window(self, *, final: bool) -> Iterator[Batch]:
        """Yield the batches of the window with their positions, and a checkpoint if one is possible and due."""
        self.needs_commit = False
        has_changes = bool(self._window.batches)
        yield from self._window.take_batches()

        # `whole_transactions`: the sink can `flush`, so the checkpoint waits for the end of the transaction.
        if self._reader.in_transaction and self._task.whole_transactions:
            return

        if final:
            self._commits.request_commit()
        self.needs_commit = self._commits.decide_commit(has_changes=has_changes)
        if has_changes or self.needs_commit:
            self._complete_position()
            yield self._window.build_checkpoint()

    def _complete_position(self) -> None:
        position = self._position
        self._reader.store_delivered_changes()
        if self._task.counter is not None:
            self._task.counter.update_counts(position.tables)
        self._lag.store_lag(is_quiet=time.monotonic() - self._window.changed_at >= POLL_SECONDS)
        position.names = self._task.list_names()
        position.step += 1
