"""Runs the jobs that move and publish rows: one shard, the publication of a run, or both for a run with one shard."""

import contextlib
import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from collect_node._plugin.errors import NOT_ADMITTED
from collect_node._plugin.remedies import KEEP_SLOT
from collect_node.plugin import Checkpoint, Permanent, RunSummary, Sink, Verifiable
from node.core.protocol.jobs import (
    NO_STEP,
    DoneReport,
    FailedReport,
    FixedPlan,
    Job,
    JobCounts,
    JobKind,
    JobReport,
    JobStep,
    ShardResults,
    hash_position,
)
from node.execution.checks.checklist import check_finished_run
from node.execution.checks.subjects import FinishedRun
from node.execution.host.loop import StopReason
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.commit_queue import queue_commit
from node.execution.jobs.full_sweeps import report_separate_twin
from node.execution.jobs.job import JobRun
from node.execution.jobs.merged_tables import report_overwritten_rows
from node.execution.jobs.missing_rows import remove_missing_rows, review_unseen_rows, spares_unseen_rows
from node.execution.jobs.planning import agree_on_plan, narrow_to_only_stream
from node.execution.jobs.small_runs import DeferredSinks, may_read_before_sink
from node.execution.pipeline.bookmarks import build_bookmark
from node.execution.pipeline.lost_rows import RewindNeeded, rewind_job
from node.execution.pipeline.pipeline import Pipeline
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.sink_check import (
    ShardsLost,
    needs_fingerprint,
    report_stale_rows,
    require_shards,
    store_fingerprint,
    verify_sink,
)
from node.execution.pipeline.source import ReadAheadSource
from node.execution.stages.assembly import build_pipeline
from node.spec.streams import needs_source_key
from plugins.catalog.capabilities import BuffersRecords, HasReferences, require_capability

_REPLICATION_SLOT_LOST = "the temporary slot is lost, so the copy must load all tables again"


class _EndedSmallTask(NamedTuple):
    """What a job takes over from the small task that it was."""

    source: ReadAheadSource
    progress: ShardProgress
    was_declined: bool


async def run_shard(run: JobRun) -> JobReport:
    """Handle a job of the kind "shard", "solo" or "publish"."""
    return await ShardRun(run).run()


class ShardRun:
    """The part of a job that moves or publishes rows. It attaches itself to its `JobRun`, which closes it.

    A subclass may override `defer_sinks` and `publish_run`, as the subclass for a target's table does.
    """

    def __init__(self, run: JobRun) -> None:
        self._run = run
        self._small_task: _EndedSmallTask | None = None
        self._pipeline: Pipeline | None = None
        self._sinks: tuple[Sink, ...] = ()
        """The sinks that this job publishes. A pipeline has its own."""
        run.shard = self

    @property
    def plugins(self) -> JobPlugins:
        return self._run.plugins

    @property
    def job(self) -> Job:
        return self._run.plugins.info.job

    @property
    def progress(self) -> ShardProgress | None:
        """The progress of the job's pipeline, or None if it has none."""
        return None if self._pipeline is None else self._pipeline.progress

    async def run(self) -> JobReport:
        """Do the work of the job's kind, and return its last report."""
        if self.job.stream is None:
            await self._adopt_source_key()
        if self.job.key.kind != JobKind.PUBLISH:
            return await self.copy_rows(publish=self.job.key.kind == JobKind.SOLO)

        assert self.job.results is not None
        await self.publish_run(self.job.results.shards, JobCounts(written=self.job.results.records))
        counts = self.plugins.notices.pending.select_messages()
        counts.writes = self.plugins.notices.sum_writes()
        return DoneReport(**self.job.report_header, counts=counts)

    async def _adopt_source_key(self) -> None:
        """Give the sinks the source's primary key if they need one, unless a planning job has done that."""
        if not needs_source_key(self.plugins.info.spec, self.plugins.info.registry):
            return
        self._run.step = self.plugins.info.source_step
        source_class, context = self.plugins.prepare_source()
        source = source_class()
        await source.initialize(context)
        try:
            self._switch_plugins(await narrow_to_only_stream(self.plugins, source))
        finally:
            await self.plugins.shut_down(source, self.plugins.info.source_step)
        self._run.step = NO_STEP

    async def continue_small_task(
        self, source: ReadAheadSource, failure: BaseException | None, *, was_declined: bool
    ) -> JobReport:
        """Go on with what a small task has read, and return the last report.

        Args:
            source: Its open source, with its row batches.
            failure: The error or the cancellation that has ended it, if any.
            was_declined: Whether the sink has already declined its commit.

        """
        host = self.plugins.process_host
        progress = ShardProgress(self.plugins, host.cadence, self._run.emit)
        progress.on_sinks_opened(Checkpoint(committed_records=0))
        progress.add_stage_time("source", host.monotonic() - self._run.started_at)
        self._small_task = _EndedSmallTask(source, progress, was_declined)

        if failure is not None and not source.postpone_error(failure):
            self._run.step = source.step
            raise failure
        return await self.copy_rows(publish=True)

    async def copy_rows(self, *, publish: bool) -> JobReport:
        """Move the rows of the shard through a pipeline. With `publish`, it is the only shard, and is published too."""
        # This is an incremental solo job at a site, which writes to a buffer. A replay of dead letters uses no cursor.
        if publish and self.job.since is not None and not self.job.replay and self.plugins.info.writes_to_buffer:
            await self._agree_on_cursor()
        # A sink that runs on another node can ask this job to commit and stop.
        if self.job.sink_nodes:
            self.plugins.drain_job = functools.partial(self._run.control.request_stop, StopReason.DRAIN)

        sinks = self.defer_sinks() if publish else None
        self._pipeline = pipeline = self._build_pipeline(sinks)
        try:
            await pipeline.run()
        except RewindNeeded as needed:
            if self.job.plan is not None and self.job.target:  # its `TargetRun` must plan again
                raise
            await pipeline.close()
            pipeline.progress.roll_back()  # the same rows are read and counted again
            self._switch_plugins(rewind_job(self.plugins, needed))
            return await self.copy_rows(publish=publish)
        if not pipeline.done:
            return self._run.describe_early_stop()

        # A small run may have been published together with its only commit.
        if publish and not pipeline.published:
            await pipeline.close()
            progress = pipeline.progress
            if self._run.control.stop_reason is StopReason.STOP:
                return self._run.describe_early_stop()
            self._run.control.shielded = True  # do not stop half-way through publishing
            await self.publish_run(("0",), msgspec.structs.replace(progress.counts, written=progress.records))
        return self._run.describe_success()

    def _build_pipeline(self, sinks: DeferredSinks | None) -> Pipeline:
        """Build the pipeline of the shard. The first one takes over what the job has read as a small task."""
        small_task = self._small_task
        if small_task is None or self._pipeline is not None:
            return build_pipeline(self.plugins, self._run.control, self._run.emit, sinks)
        pipeline = build_pipeline(self.plugins, self._run.control, self._run.emit, sinks, small_task.source)
        pipeline.progress.adopt_stage_times(small_task.progress)
        return pipeline

    def defer_sinks(self) -> DeferredSinks | None:
        """Return sinks that hold the rows back, and then offer the whole run to a group commit.

        Returns None if the job does not qualify for that, or if the sink has already declined this run.
        """
        was_declined = self._small_task is not None and self._small_task.was_declined
        if was_declined or not may_read_before_sink(self.plugins.info):
            return None
        return DeferredSinks(self.plugins, functools.partial(queue_commit, self.plugins.info))

    async def _agree_on_cursor(self) -> None:
        """Store the starting cursor of a run without a plan in the sink, or adopt the cursor that is stored there.

        A site that was restored from a backup learns in this way where the run that it continues has started.
        """
        plan = await agree_on_plan(
            self.plugins.info, 0, await self.plugins.create_sink(0), FixedPlan((), self.job.since)
        )
        self._switch_plugins(self.plugins.derive_plugins(msgspec.structs.replace(self.job, since=plan.since)))

    def _switch_plugins(self, derived: JobPlugins) -> None:
        """Go on with derived plugins. The job keeps its notices, because the shared `NameBinder` warns there."""
        notices = self.plugins.notices
        notices.adopt_messages(derived.notices)
        derived.notices = notices
        self._run.plugins = derived

    async def publish_run(self, shards: Sequence[str], counts: JobCounts) -> None:
        """Check all sinks, and then let each publish the run.

        Args:
            shards: The keys of all shards of the run.
            counts: The records that the whole run has written, and those that this job has left out.

        """
        results = self.job.results or ShardResults()
        counts = _add_shard_counts(results, counts)
        progress = self.progress
        await check_finished_run(FinishedRun(self.plugins, counts, progress))
        await self._create_verified_sinks()

        end = Checkpoint(progress.position, counts.written, progress.max_cursor) if progress else None
        is_related = results.related or (self.job.stream and self.job.stream.has_triggers)
        for index, sink in enumerate(self._sinks):
            self._run.step = self.plugins.info.name_sink_step(index)
            await remove_missing_rows(self.plugins, index, sink, counts)
            summary = _summarize_run(self.plugins, index, shards, counts, end)
            if is_related and isinstance(sink, HasReferences):
                related = await self._summarize_related_runs(results.related, index)
                await sink.publish_together({self.plugins.info.spec.sink[index]["table"]: summary, **related})
            else:
                await sink.publish(summary)
            if needs_fingerprint(self.plugins.info, index):
                await store_fingerprint(self.plugins, index, sink)
            await report_separate_twin(self.plugins, index, sink, summary)
            await report_stale_rows(self.plugins, index, sink, counts)
            await report_overwritten_rows(self.plugins, index, sink, counts)

    async def _summarize_related_runs(self, jobs: Iterable[Job], index: int) -> dict[str, RunSummary]:
        """Check the runs of the streams that are published together with this one, and return their summaries by table.

        Each is checked as its own job would check it. One that fails is left out, and its own job reports why.
        """
        runs = {}
        for job in jobs:
            routed = msgspec.structs.replace(
                job, policy=self.job.policy, sink_nodes=self.job.sink_nodes, checkpoint_key=self.job.checkpoint_key
            )
            plugins = self.plugins.derive_plugins(routed)

            results = job.results
            assert results is not None
            counts = _add_shard_counts(results, JobCounts(written=results.records))
            with contextlib.suppress(Permanent, ShardsLost):
                await check_finished_run(FinishedRun(plugins, counts))
                async with plugins.open_sink(index) as sink:
                    verifiable = require_capability(sink, Verifiable)
                    await verify_sink(plugins, index, verifiable)
                    reported = dict(zip(results.shards, results.positions, strict=True))
                    await require_shards(plugins.info, plugins.notices, index, verifiable, reported)
                    await review_unseen_rows(plugins, index, sink, counts)
                self.plugins.notices.adopt_messages(plugins.notices)
                runs[plugins.info.spec.sink[index]["table"]] = _summarize_run(plugins, index, results.shards, counts)
        return runs

    async def _create_verified_sinks(self) -> None:
        """Create the sinks, and compare them with what the mesh knows. They are shut down when the job ends."""
        for index in range(len(self.plugins.info.spec.sink)):
            self._run.step = self.plugins.info.name_sink_step(index)
            sink = await self.plugins.create_sink(index)
            self._sinks += (sink,)
            if isinstance(sink, Verifiable):
                await verify_sink(self.plugins, index, sink)
                await require_shards(self.plugins.info, self.plugins.notices, index, sink, self._digest_positions())
            elif isinstance(sink, BuffersRecords):
                if not (reported := self._digest_positions()):  # without shards, nothing has begun the run
                    await sink.open(self.plugins.info.build_sink_context(index, shard="0"))
                elif lost := await sink.list_lost_shards(reported):
                    raise ShardsLost(lost)

    def _digest_positions(self) -> dict[str, int]:
        """Map each finished shard to the digest of its last position."""
        if self._pipeline is not None:
            return {"0": hash_position(self._pipeline.progress.position)}

        results = self.job.results
        assert results is not None  # without a pipeline, only the kind "publish" publishes
        return dict(zip(results.shards, results.positions, strict=False))

    # ---- what the `JobRun` asks; see `RunningShard`

    @property
    def step(self) -> JobStep:
        return NO_STEP if self._pipeline is None else self._pipeline.step

    @property
    def has_read_records(self) -> bool:
        return self._pipeline is not None and self._pipeline.progress.has_read_records

    def on_tick(self, now: float) -> None:
        if self._pipeline is not None:
            self._pipeline.on_tick(now)

    def amend_failure(self, report: FailedReport) -> FailedReport:
        if self._pipeline is None:
            return report

        progress = self._pipeline.progress
        # The job has rejected too many records. Report the uncommitted ones too, so that the user can see the reasons.
        if report.code == "dead-letters":
            progress.keep_uncommitted_letters()
        if report.code in ("credentials", NOT_ADMITTED) and self.plugins.info.captures_changes:
            # A password is changed in the database first, and in the connection a moment later.
            retryable = report.retryable or progress.has_read_records or self.job.attempt > 1
            report = msgspec.structs.replace(report, retryable=retryable)
        has_position = progress.position is not None
        if has_position and report.retryable and self.plugins.info.spec.source.get("temporary_slot"):
            report = msgspec.structs.replace(
                report, error=f"{report.error}; {_REPLICATION_SLOT_LOST}; to avoid that, {KEEP_SLOT}"
            )
        return report

    def build_final_fields(self) -> Mapping[str, object]:
        reader = self._pipeline or self._small_task
        return reader.progress.build_final_fields() if reader else {}

    async def close(self) -> None:
        closers: list[Callable[[], Awaitable[None]]] = [
            functools.partial(self.plugins.shut_down, sink, self.plugins.info.name_sink_step(index))
            for index, sink in enumerate(self._sinks)
        ]
        if self._pipeline is not None:
            closers.append(self._pipeline.close)
        elif self._small_task is not None:
            closers.append(self._small_task.source.close)
        for close in closers:
            try:
                await close()
            except Exception as error:  # noqa: BLE001 -- committed rows are safe whatever happens here
                self.plugins.notices.log_event("a plugin failed to close", error=type(error).__name__)


def _add_shard_counts(results: ShardResults, counts: JobCounts) -> JobCounts:
    """Return `counts` plus the skipped records and the dead letters of the run's finished shards."""
    return msgspec.structs.replace(counts, skipped=counts.skipped + results.skipped, dead=counts.dead + results.dead)


def _summarize_run(
    plugins: JobPlugins, index: int, shards: Sequence[str], counts: JobCounts, end: Checkpoint | None = None
) -> RunSummary:
    info = plugins.info
    summary = info.build_summary(index, shards, counts.written, build_bookmark(plugins, end, rejected=counts.dead))
    if (counts.dead and info.sweeps_absent_rows(index)) or spares_unseen_rows(plugins, index):
        return msgspec.structs.replace(summary, replaces=False)
    return summary
