"""Lets the job that plans a run copy its small streams at once, many of them in one transaction of the sink.

For a table with a hundred new rows, the jobs that plan, read and publish it cost far more than the rows. So the source
reads such streams in groups, each becomes a `RunCommit` as `small_runs` describes, and the sink gets them all. Both
may leave out any stream, which is then planned as usual, and so are the streams that must follow it.

The plan of such a stream says that it is `copied`, and the steward leases none of its shards. The sink stores that plan
with the rows. If the job is repeated, or runs on both sides of a partition, it finds the plan there.

The rows of a stream that is left out are transformed again. So the user's code runs here only with a `DisposableState`:
a function that drops duplicates would otherwise drop all those rows.
"""

import asyncio
import contextlib
import dataclasses
import graphlib
import itertools
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.ordering import advance_cursor
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Batch, Checkpoint, CollectContext, Permanent, Position, ShardPlan, Sink, Source
from node.core.forecast.streams import merge_profiles
from node.core.protocol.jobs import FixedPlan
from node.execution.checks.new_columns import find_new_columns
from node.execution.checks.rewinds import may_be_restored
from node.execution.host.job_info import JobInfo
from node.execution.host.loop import JobControl
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.commit_queue import commit_group
from node.execution.jobs.small_runs import (
    commit_in_steps,
    derive_shard,
    fall_back_on_error,
    finish_steps,
    list_code_transforms,
    may_run_in_plan,
    run_planned_shard,
)
from node.execution.jobs.stream_order import order_by_references
from node.execution.pipeline.bookmarks import add_planned_notes, build_bookmark, get_draft, select_names
from node.execution.pipeline.progress import ShardProgress
from plugins.catalog.capabilities import (
    AcceptsEncodedRows,
    CommitsGroups,
    DisposableState,
    ListsColumns,
    ReadsSmallStreams,
    References,
    RunCommit,
    SmallStream,
)
from plugins.shared.reading.snapshots import explain_other_snapshot
from state.facts import StreamProfile, Totals

CONCURRENT_STREAMS = 8
"""The number of streams that `commit_in_steps` stores at once. Each waits for its disk or its bucket."""
GROUP_EVENT = "small tables copied so far"
"""Logged after each group, with the fields `tables` and `rows`. The mesh learns of them only when the plan is done."""
REPEAT_EVENT = "the transforms get the rows of this table again, because it cannot be copied with the small tables"
CODE_SECONDS = 1.0
CODE_SECONDS_PER_STREAM = 0.05
"""CPU seconds that user code may take while a run is planned. Each stream adds about what its own jobs would cost."""
WALL_TIME_WEIGHT = 0.05
"""The share of the wall time that counts as CPU time too, so that code which only waits also runs out of time."""
BUDGET_CHECK_INTERVAL = 0.05
"""Seconds between two checks of the budget while user code runs."""

FixPlan = Callable[[Source, JobPlugins, Sequence[ShardPlan]], FixedPlan]
"""Checks what a source has planned for a stream, and returns the plan."""


def _commits_plans(sink: Sink) -> bool:
    return isinstance(sink, CommitsGroups) and sink.commits_plans


async def adopt_copied_stream(
    notices: JobNotices, plugins: JobPlugins, sink: Sink, agreed: FixedPlan, shards: Sequence[ShardPlan]
) -> None:
    """If another attempt has copied the stream while planning, make sure that its run is published.

    `agreed` is the plan that the sink has stored. Warns if the new `shards` read another snapshot of the source.
    """
    for totals in (stream.copied for stream in agreed.streams if stream.copied is not None):
        if not _commits_plans(sink):
            copied = plugins.derive_plugins(
                replace(add_planned_notes(plugins.info.job, agreed), run_names=totals.names)
            )
            bookmark = build_bookmark(copied, Checkpoint(max_cursor=agreed.streams[0].cursor))
            run = plugins.info.build_summary(0, [agreed.shards[0].key], totals.written, bookmark)
            await finish_steps(plugins, sink, run)
        if shards and (warning := explain_other_snapshot(agreed.shards[0], shards[0])):
            notices.report(as_warning(warning))


def _may_copy_stream(info: JobInfo) -> bool:
    """Check whether the job that plans may copy this stream.

    It must have no limit for a whole run, because only the steward applies these.

    The mesh learns the new cursors when the plan is done. If the run ends before that, the next one must not store the
    same rows again. So a stream with a cursor must upsert, or leave that cursor in a bookmark.
    """
    job = info.job
    is_limited = info.spec.limit or job.min_records or info.byte_quota is not None
    draft = get_draft(job)
    stores_once = info.spec.sink[0].get("mode") == "upsert" or (draft is not None and not draft.is_hidden)
    is_repeatable = job.mode == "full" or stores_once
    return is_repeatable and not is_limited and may_run_in_plan(info)


def _read_code_clock() -> float:
    return time.process_time() + WALL_TIME_WEIGHT * time.monotonic()


class CodeBudget:
    """The time for which the user's code may run in the job that plans.

    No other table starts until the plan is done, and the code runs again for a stream that is not published. The budget
    bounds both costs. Once it is spent, the streams with code are left to shards, which spread over the nodes.

    It counts the CPU time of the worker process. In wall time, a busy host would spend it on the first stream.
    """

    def __init__(self) -> None:
        self._seconds = CODE_SECONDS
        self._deadline = 0.0
        self._timeout: asyncio.Timeout | None = None
        self._next_check: asyncio.TimerHandle | None = None

    @property
    def is_spent(self) -> bool:
        return self._seconds <= 0

    @contextlib.asynccontextmanager
    async def limit_stream(self) -> AsyncIterator[None]:
        """Leave the block when the budget is spent. The time counts from `start_clock`, so imports are free."""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    self._timeout = timeout
                    yield
        finally:
            self._timeout = None
            if self._next_check is not None:
                self._next_check.cancel()
                self._next_check = None
                self._seconds = self._deadline - _read_code_clock()

    def start_clock(self) -> None:
        if self._timeout is not None and self._next_check is None:
            self._deadline = _read_code_clock() + self._seconds + CODE_SECONDS_PER_STREAM
            self._check_deadline(self._timeout)

    def _check_deadline(self, timeout: asyncio.Timeout) -> None:
        loop = asyncio.get_running_loop()
        if _read_code_clock() < self._deadline:
            self._next_check = loop.call_later(BUDGET_CHECK_INTERVAL, self._check_deadline, timeout)
        else:
            timeout.reschedule(loop.time())


class _ReadStream(Source[Any], ListsColumns):
    """A source that stands for a stream which has been planned and read already."""

    def __init__(self, stream: SmallStream, on_read: Callable[[], None]) -> None:
        self._on_read = on_read
        self._batch = stream.batch
        self.source_state = {**stream.source_state}
        self.highest_cursor = stream.highest_cursor
        self.planned_columns = stream.planned_columns
        self.backfilled_columns = stream.backfilled_columns
        self.unique_keys = list(map(tuple, stream.unique_keys))

    async def restart(self) -> Source:
        """Clear `highest_cursor`, which only the plan needs, and return this object as the source of the shard."""
        self.highest_cursor = None
        return self

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        if context.request.schema.fields and context.request.schema != self._batch.schema:
            raise Permanent("a transform needs the values in another form; see `protect_verbatim_fields`")
        self._on_read()
        yield self._batch


@dataclasses.dataclass
class _CopiedStream:
    """A small stream that has been read and waits for its commit, with the plugins and the progress of its shard."""

    plugins: JobPlugins
    plan: FixedPlan
    read: SmallStream
    progress: ShardProgress

    def complete_plan(self) -> Position:
        """Add the totals and the new cursor to the plan, and return it as the sink stores it."""
        for (field, reason), count in self.read.changed.items():  # only now, because the sink may decode the rows
            self.plugins.notices.count_changed_values(field, reason, count)
        self.progress.mark_committed(None, moved=False, stored=True)
        (stream,) = self.plan.streams
        totals = Totals(*(getattr(self.progress.counts, field) for field in Totals.__struct_fields__))
        copied = replace(
            stream,
            copied=replace(totals, names=select_names(self.plugins.binder.found, stream.name) or None),
            cursor=advance_cursor(stream.cursor, [self.progress.max_cursor]),
            source_state=self.plan.notes,
        )
        self.plan = replace(self.plan, streams=(copied,))
        return self.plugins.info.checkpoints.encrypt(msgspec.to_builtins(self.plan))


class SmallStreamCopier:
    """Copies the small streams of a run while the run is being planned.

    Attributes:
        plans: The plans of the streams that it has published, by stream name.
        profiles: The profiles of these streams, for the job's report.

    """

    def __init__(self, streams: Sequence[JobPlugins], hints: Mapping[str, Any], fix_plan: FixPlan) -> None:
        self._streams = {stream.info.stream_name: stream for stream in streams}
        self._hints = hints
        self._fix_plan = fix_plan
        self._parents: dict[str, Sequence[str]] = {}
        self._rows = 0
        self._budget = CodeBudget()
        self._code_state = DisposableState()
        self.plans: dict[str, FixedPlan] = {}
        self.profiles: dict[str, StreamProfile] = {}
        self.references: dict[tuple[int, str], References] = {}
        """(index of a sink, stream) -> how its table is connected to others. It includes the larger streams."""

    async def copy_streams(self, source: ReadsSmallStreams) -> None:
        """Copy the small streams. The others are planned as usual, and those that meet an error again report it."""
        chosen = {name: stream for name, stream in self._streams.items() if _may_copy_stream(stream.info)}
        if not chosen:
            return

        first = next(iter(chosen.values()))
        log = first.notices.log_event
        with fall_back_on_error(first), self._code_state.cleanup:
            chosen = {name: stream for name, stream in chosen.items() if stream.can_discard_transforms()}
            if not chosen:
                return

            async with contextlib.AsyncExitStack() as stack:
                sink = await _create_any_sink(list(chosen.values()))
                stack.push_async_callback(sink.shutdown)
                names = await self._order_streams(sink)
                contexts = {name: self._build_context(chosen[name], sink) for name in names if name in chosen}
                groups = await stack.enter_async_context(contextlib.aclosing(source.read_small_streams(contexts)))

                commit = asyncio.create_task(self._commit_group(sink, {}, log))
                try:
                    async for group in groups:  # the sink stores one group while the source reads the next
                        await asyncio.shield(commit)
                        commit = asyncio.create_task(self._commit_group(sink, group, log))
                    await asyncio.shield(commit)
                finally:
                    await asyncio.wait([commit])  # a commit that has begun is never interrupted

    async def _order_streams(self, sink: Sink) -> list[str]:
        """List the streams so that each follows the tables that it refers to, and set `references`.

        It leaves out the streams that must be published together with others, and those whose triggers write other
        tables.
        """
        tables = {name: stream.info.spec.sink[0].get("table", "") for name, stream in self._streams.items()}
        known = await sink.list_references(list(tables.values())) if isinstance(sink, CommitsGroups) else {}
        references = {(0, name): known[table] for name, table in tables.items() if table in known}
        first, *others = ({**stream.info.spec.sink[0], "table": ""} for stream in self._streams.values())
        if all(options == first for options in others):  # otherwise, `sink` may have looked in the wrong schema
            self.references = references

        plans = [plan for stream in self._streams.values() if (plan := stream.info.job.stream)]
        self._parents = {plan.name: plan.after for plan in order_by_references(plans, references) if not plan.together}

        # These tables have triggers that write other tables.
        writing = {name for (_, name), table in references.items() if table.written}
        ordered = graphlib.TopologicalSorter(self._parents).static_order()
        return [name for name in ordered if name in self._parents and name not in writing]

    def _build_context(self, stream: JobPlugins, sink: Sink) -> CollectContext:
        info = stream.info
        context = stream.build_collect_context(info.registry.get_source(info.source), None)
        encoding = sink.accepted_encoding if isinstance(sink, AcceptsEncodedRows) and not info.spec.transform else ""
        return replace(context, request=replace(context.request, hints={**self._hints}), accepts_encoding=encoding)

    async def _commit_group(self, sink: Sink, group: Mapping[str, SmallStream], log: Callable[..., None]) -> None:
        """Store a group of streams, and record the published ones. A stream is left out if it lacks a parent table."""
        commits: dict[str, RunCommit] = {}
        streams: dict[RunCommit, _CopiedStream] = {}
        transformed = []
        for name, read in group.items():
            has_effect = read.batch.records or self._streams[name].info.job.cursor is None
            parents = [parent for parent in self._parents[name] if has_effect and parent not in self.plans]
            if not set(parents) <= commits.keys():  # a parent is neither published nor in this group
                continue
            if list_code_transforms(self._streams[name].info) and read.batch.records:
                if self._budget.is_spent:
                    continue
                transformed.append(name)
            if result := await self._run_stream(self._streams[name], read):
                commit, stream = result
                after = [commits[parent] for parent in parents]
                commits[name] = dataclasses.replace(commit, after=after, build_plan=stream.complete_plan)
                streams[commits[name]] = stream

        for commit in await _store_commits(sink, streams):
            stream = streams[commit]
            self.plans[stream.plugins.info.stream_name] = stream.plan
            self.profiles = merge_profiles(self.profiles, stream.progress.build_final_fields()["streams"])
            self._rows += stream.progress.counts.read
        for name in transformed:
            if name not in self.plans:
                log(REPEAT_EVENT, stream=name)
        log(GROUP_EVENT, tables=len(self.plans), rows=self._rows, verbose=True)

    async def _run_stream(self, plugins: JobPlugins, read: SmallStream) -> tuple[RunCommit, _CopiedStream] | None:
        """Send a stream through its pipeline, and return `(commit, stream)` without storing the commit.

        Returns None if the stream needs ordinary shards, as after an error or when its code runs out of time.
        """
        commits = []

        async def hold_commit(commit: RunCommit) -> bool:
            commits.append(commit)
            return True

        source = _ReadStream(read, self._budget.start_clock)
        # Only the ordinary plan looks at the rows that the sinks have.
        if may_be_restored(plugins.info, read.highest_cursor) or find_new_columns(plugins, source).names:
            return None
        plan = self._fix_plan(source, plugins, [read.shard])
        schema = msgspec.to_builtins(read.batch.schema) if plugins.info.spec.transform else None
        shard = derive_shard(plugins, replace(plan, schema=schema))
        shard.disposable_state = self._code_state
        changed = {**read.changed}
        progress = None
        async with self._budget.limit_stream() if list_code_transforms(plugins.info) else contextlib.nullcontext():
            progress = await run_planned_shard(shard, JobControl(), hold_commit, source.restart)
        read.changed.clear()  # the pipeline may have decoded a sample, but the sink gets the rows as they were
        read.changed.update(changed)
        return (commits[0], _CopiedStream(shard, plan, read, progress)) if progress else None


async def _store_commits(sink: Sink, streams: Mapping[RunCommit, _CopiedStream]) -> Collection[RunCommit]:
    """Store the commits, in one call if the sink can do that, and return the ones that are published."""
    if _commits_plans(sink):
        return await commit_group(sink, list(streams))
    turns = asyncio.Semaphore(CONCURRENT_STREAMS)

    async def store_commit(commit: RunCommit) -> bool:
        async with turns:
            return await commit_in_steps(streams[commit].plugins, commit)

    return list(itertools.compress(streams, await asyncio.gather(*map(store_commit, streams))))


async def _create_any_sink(streams: Sequence[JobPlugins]) -> Sink:
    """Create the sink of the first stream or, if that fails, the sink of the last stream.

    An error such as an invalid table name may concern only one stream.
    """
    try:
        return await streams[0].create_sink(0)
    except Permanent:
        return await streams[-1].create_sink(0)
