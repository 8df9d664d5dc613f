"""Runs the small tasks of a task batch: each reads its source alone, and all are written together.

    task: source ─┐
    task: source ─┼─> `shared_transforms` ─> `commit_queue`: one commit of rows and receipts
    task: source ─┘

A small task has its own source, limits, log and errors. Its rows wait in memory until the source has ended, however
long that takes. All else is worked out once for a lease, because its jobs differ only in plain options of their source.

`SmallTask` handles only the usual case, in which all rows are stored as they are. In any other, it hands its open
source and its rows to the pipeline of its job, which fetches nothing again. So dead letters, conflicts with the sink
and the errors of transforms have one implementation, and a task ends as it would alone. The pipeline takes over if

- the run outgrows `is_small_run`, or its source asks for a commit;
- the source fails, or the job must stop, after the first row batch;
- a row is rejected, or the run may not be published;
- a transform runs the user's code, whose calls cannot be repeated or traced. That pipeline still shares its commit;
- the sink declines the commit.

The rows of the tasks are merged only in the sink, and in the queries of expressions. A transform never sees a merged
row batch, because its fields and types could give a task another result than it has alone.

Invariant: a small task that is not published has written nothing.
"""

import asyncio
from collections.abc import Callable, Hashable

from msgspec.msgpack import encode
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, CollectContext, CollectError, Sink, SinkHistory
from node.core.protocol.jobs import Job, JobCounts, JobKind, JobReport
from node.execution.checks.checklist import check_finished_run
from node.execution.checks.subjects import FinishedRun
from node.execution.host.fallbacks import suppress_shortcut_error
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins, PluginAccess
from node.execution.jobs.commit_queue import GroupSink
from node.execution.jobs.small_runs import HistoryCheck, build_run_commit, is_small_run, may_read_before_sink
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.shared_transforms import SharedTransforms, can_share_transforms
from node.execution.pipeline.source import ReadAheadSource
from node.execution.pipeline.transforms import needs_transforms
from node.execution.stages.assembly import has_only_small_task_stages
from node.execution.stages.choices import report_choices
from node.execution.stages.error_documents import may_replace_by_document, reject_error_document
from node.spec.effective import can_queue_in_bulk
from node.spec.shape_keys import derive_shapes
from node.spec.streams import needs_source_key
from plugins.catalog.capabilities import HasTimeZone, RunCommit
from sharding.ids import parse_task_id
from state.facts import FIRST_RUN


def _may_be_small_task(plugins: JobPlugins) -> bool:
    """Check that a job is the only run of its task, and needs to know nothing of its sink before it reads."""
    info = plugins.info
    job = info.job
    is_only_run = job.mode == "full" and job.sink_run == FIRST_RUN and not (job.target or info.spec.is_recurring)
    compares_with_sink = job.run_policy.keeps_state_in_sink or info.source_class.compares_runs
    if compares_with_sink or not is_only_run:
        return False
    # The key and the time zone of the table would then depend on the source, which differs among the tasks.
    if needs_source_key(info.spec, info.registry) or issubclass(info.source_class, HasTimeZone):
        return False
    return may_read_before_sink(info) and has_only_small_task_stages(plugins)


class _SharedHistoryCheck(HistoryCheck):
    """A `HistoryCheck` that caches its answers for all tasks of a lease, which have the same past."""

    _last_history: tuple[SinkHistory, bool] | None = None
    _is_accepted = False
    _identity = ""

    def accepts_history(self, history: SinkHistory, has_lost_rows: bool) -> bool:  # noqa: FBT001 -- the parent's
        if (history, has_lost_rows) != self._last_history:
            if history.identity or history.run:  # one task has written before; its own job must check that
                return False
            self._is_accepted = super().accepts_history(history, has_lost_rows)
            self._last_history = history, has_lost_rows
            self._identity = ""
        return self._is_accepted

    def build_identity(self, fingerprint: str) -> str:
        self._identity = self._identity or super().build_identity(fingerprint)
        return self._identity


class LeaseSetup:
    """The source connection, the transforms and the sink that the tasks of one lease share.

    Attributes:
        plugins: The plugins of the lease's first job. They have read the connections and secrets that all tasks use.
        transforms: The shared transforms. None if they cannot be shared, or if the tasks need no transforms and bind no
            names.
        can_write_together: False if each task needs transforms of its own.
        sink: Takes the commits of the tasks.

    """

    def __init__(self, plugins: JobPlugins, source_access: PluginAccess, sink: Sink) -> None:
        info = plugins.info
        self.plugins = plugins
        self.source_access = source_access
        self._collect_context = plugins.build_collect_context(info.source_class, None)
        self.rejects_error_documents = may_replace_by_document(info)

        self.can_write_together = can_share_transforms(info)
        self.transforms = SharedTransforms(plugins) if needs_transforms(plugins) and self.can_write_together else None
        self.sink = GroupSink(type(sink), sink.context)
        self.history_check = _SharedHistoryCheck(plugins)

    def build_collect_context(self, task: str) -> CollectContext:
        context = self._collect_context
        return replace(context, request=replace(context.request, task=task))


class LeaseContext:
    """What the jobs of a bundle have in common. A job that was leased by itself is a bundle of one."""

    def __init__(self, first: Job, host: PluginHost) -> None:
        self._first = first
        self._host = host
        self._opening: asyncio.Task[LeaseSetup | None] | None = None

    async def admit_small_task(self, small_task: JobPlugins) -> LeaseSetup | None:
        """Let a job use the shared setup of the lease, and return that setup.

        Returns None if the job needs a pipeline from the start. The pipeline also reports any error of the setup.
        """
        if self._opening is None:
            self._opening = asyncio.create_task(self._open_setup())
        setup = await asyncio.shield(self._opening)  # the other small tasks wait for it too

        # This is the one option of a source that the identity in a sink depends on.
        if setup is None or small_task.info.spec.source.get("filter") != setup.plugins.info.spec.source.get("filter"):
            return None
        small_task.join_lease(setup.plugins, setup.source_access)
        return setup

    async def _open_setup(self) -> LeaseSetup | None:
        with suppress_shortcut_error(self._host.log):
            plugins = JobPlugins(self._first, self._host)
            if not _may_be_small_task(plugins):
                return None

            source_access = await plugins.build_source_access()
            async with plugins.open_sink(0) as sink:  # invalid options must show before a source sends its request
                setup = LeaseSetup(plugins, source_access, sink)
            if setup.transforms is not None:
                await setup.transforms.open()
            return setup
        return None


class LateBundles:
    """Joins jobs that were leased one by one, such as retries, if they could have been one `JobBundle`.

    Use an instance only for jobs that start together. A context reads its connections once, and a later job must see
    their changes.
    """

    def __init__(self) -> None:
        self._leases: dict[Hashable, LeaseContext] = {}

    def ensure_lease(self, plugins: JobPlugins) -> LeaseContext | None:
        """Return the `LeaseContext` that the job shares with similar jobs, creating it if it is the first.

        Returns None if the job is of a kind that is never part of a bundle.
        """
        info = plugins.info
        job = info.job
        task = parse_task_id(job.key.task)
        if task is None or job.key.kind != JobKind.SOLO or job.batch is None or not can_queue_in_bulk(info.task_spec):
            return None

        other_fields = encode(replace(job, key=replace(job.key, task=""), spec=b""))
        key = task.slot, task.submission, *derive_shapes([job.spec]), other_fields
        if key not in self._leases:
            self._leases[key] = LeaseContext(job, plugins.process_host)
        return self._leases[key]


class SmallTask:
    """One small task. If `run` does not publish it, a pipeline goes on with its `source`."""

    def __init__(
        self, plugins: JobPlugins, setup: LeaseSetup, control: JobControl, emit: Callable[[JobReport], None]
    ) -> None:
        self._plugins = plugins
        self._setup = setup
        self._control = control
        self.source = ReadAheadSource(plugins)
        self.progress = ShardProgress(plugins, plugins.process_host.cadence, emit)
        self.was_declined = False

    async def run(self) -> bool:
        """Read, transform and commit. Returns whether the run is published. Raises only the errors of its source."""
        self.progress.on_sinks_opened(Checkpoint(committed_records=0))
        with self._setup.sink.announce_commit():
            context = self._setup.build_collect_context(self._plugins.info.job.key.task)
            try:
                await self.source.read_ahead(context, self._control, is_small_run)
            finally:
                self.progress.record_stage_time("source")
            commit = await self._prepare_commit() if self.source.has_ended and self._setup.can_write_together else None

        if commit is None or self._control.stop_reason is StopReason.STOP or not await self._store_run(commit):
            return False
        await self._finish_run()
        return True

    async def _prepare_commit(self) -> RunCommit | None:
        """Return the commit of the whole run, or None if the run needs a pipeline."""
        plugins = self._plugins
        batches = []
        for batch in self.source.batches:
            if (result := await self._transform_batch(batch)) is None:
                return None
            batches.append(result)
        self.progress.record_stage_time("transforms")

        if (records := self.progress.count_publishable_records()) is None:
            return None
        try:
            await check_finished_run(FinishedRun(plugins, JobCounts(written=records)))
        except CollectError:
            return None

        sink = plugins.adopt_context(self._setup.sink.context, plugins.info.spec.sink[0]["plugin"])
        end = Checkpoint(self.source.position, records)
        return build_run_commit(plugins, batches, end, sink=sink, check=self._setup.history_check)

    async def _transform_batch(self, batch: Batch) -> Batch | None:
        """Count and transform a row batch. Returns None if it is an error document, or if any record is rejected."""
        progress = self.progress
        if batch.rejected or self._is_error_document(batch):
            return None
        progress.count_read_records(batch, self.source.step)

        transforms = self._setup.transforms
        result = batch if transforms is None else await transforms.transform_batch(self._plugins, batch)
        if result is None:
            return None
        if transforms is not None:  # otherwise the source has dropped them, and they are counted already
            progress.count_dropped_records(result.dropped)
        progress.count_written_records(written=len(result.records), skipped=len(batch.records) - len(result.records))
        return result

    def _is_error_document(self, batch: Batch) -> bool:
        if not (self._setup.rejects_error_documents and batch.records):
            return False
        is_first = not self.progress.has_read_records
        return reject_error_document(self._plugins.info, batch, is_first=is_first) is not batch

    async def _store_run(self, commit: RunCommit) -> bool:
        notices = self._plugins.notices.pending
        changed = notices.changed
        self._control.shielded = True  # it stays set if the run is published, which must then be reported as done
        if await self._setup.sink.store_run(commit):
            return True

        self._control.shielded = False
        self.was_declined = True
        notices.changed = changed  # the sink counts them again
        return False

    async def _finish_run(self) -> None:
        plugins = self._plugins
        lease = self._setup.plugins
        source = self.source.plugin
        assert source is not None
        await source.acknowledge(self.source.position)

        if self.source.batches:
            report_choices(source, plugins.notices)
        await plugins.raise_held_alerts()
        plugins.binder.found = lease.binder.found.add(plugins.binder.found)
        if notices := lease.notices.take_notices():  # such as the time zone of the table; one task tells of it
            plugins.notices.add_notices(0, notices)
        self.progress.mark_committed(self.source.position, moved=True, stored=True)
        self.progress.record_stage_time("sinks")
