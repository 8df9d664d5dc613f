"""Runs small tasks: each reads its source alone, and all are written together.

    task: source ─┐
    task: source ─┼─> `gathering` ─> `shared_transforms` ─> `commit_queue`: one commit of rows and receipts
    task: source ─┘

A small task has its own source, limits, log and errors. All else is worked out once for its shape; see `open_shapes`.
In a task batch, its rows wait in memory until the source has ended, however long that takes. It gets `JobPlugins` only
when it has something to tell, such as a warning.

`SmallTask` handles only the usual case, in which all rows are stored as they are. In any other it becomes a job, whose
pipeline takes over its open source and its rows, and fetches nothing again. So failures, dead letters, conflicts with
the sink and the errors of transforms have one implementation, and a task ends as it would alone. That happens if

- the run outgrows `is_small_run`, or its source asks for a commit;
- the task is in no batch, and more rows follow its first ones;
- the source fails, or the task must stop;
- a row is rejected, or the run may not be published;
- a transform runs the user's code, whose calls cannot be repeated or traced. That pipeline still shares its commit;
- the sink declines the commit.

The rows of the tasks are merged only in the sink, and in the queries of expressions. A transform never sees a merged
row batch, because its fields and types could give a task another result than it has alone.

Invariant: a small task that is not published has written nothing.
"""

import functools
import threading
from collections.abc import Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from collect_node._plugin.context import Rotation, WriteReport
from collect_node.plugin import Batch, Checkpoint, CollectError, PluginContext, Source
from node.core.protocol.jobs import DoneReport, JobCounts, JobKey, JobReport, explain_unusable_run
from node.execution.checks.checklist import check_finished_run
from node.execution.checks.subjects import FinishedRun
from node.execution.host.credentials import UsedCredentials
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.notices import current_notices
from node.execution.host.plugin_context import RateLimiter
from node.execution.host.plugins import JobPlugins, adopt_context
from node.execution.jobs.job import JobRun
from node.execution.jobs.open_shapes import ColumnReport, ShapeLease
from node.execution.jobs.shards import ShardRun, run_shard
from node.execution.jobs.small_runs import is_small_run
from node.execution.jobs.source_templates import SourceOptions
from node.execution.pipeline.progress import add_drops
from node.execution.pipeline.sinks import is_same_position
from node.execution.pipeline.source import BegunReading, ReadAheadSource
from node.execution.pipeline.transforms import check_batch_type
from node.execution.stages.error_documents import reject_error_document
from plugins.catalog.capabilities import RunCommit
from plugins.http.buffering import BodyRoom
from state.facts import merge_fields

_plugins_lock = threading.Lock()
"""The thread of a function may be the first to need the plugins of its task."""


class SmallTaskOwner(Protocol):
    """What a small task needs from its worker. It ends with exactly one of these calls."""

    def report_success(self, task: "SmallTask", counts: JobCounts) -> None:
        """Take the end of a task that is published."""

    def start_job_run(self, task: "SmallTask") -> JobRun:
        """Return the job that goes on in the place of the task. The caller runs it."""


class SmallTask:
    """One small task, from its lease to its end, or until it has become a job.

    It also stands in for the `JobNotices` of its plugins. It keeps the reports that most tasks make, and passes the
    others on to notices of its own.
    """

    _own_plugins: JobPlugins | None = None
    _options: SourceOptions | None = None
    _was_declined = False
    _failure: BaseException | None = None
    _columns: tuple[ColumnReport, ...] = ()
    _times: tuple[str, ...] = ()
    _read_at = _transformed_at = 0.0

    def __init__(self, lease: ShapeLease, key: JobKey, spec: bytes, owner: SmallTaskOwner, started_at: float) -> None:
        self.key = key
        self.control = JobControl()
        self.started_at = started_at
        self.timeout = lease.info.spec.limits.timeout
        self._lease = lease
        self._shape = lease.shape
        self._spec = spec
        self._owner = owner
        self._reading = BegunReading()
        self._limiter = RateLimiter(lease.job.rate, self._shape.plugins.process_host.monotonic)

    @property
    def has_plugins(self) -> bool:
        return self._own_plugins is not None

    @property
    def plugins(self) -> JobPlugins:
        """What a whole job has. It is built on first use."""
        with _plugins_lock:
            if self._own_plugins is None:
                shape = self._shape
                plugins = JobPlugins(
                    replace(self._lease.job, key=self.key, spec=self._spec),
                    shape.plugins.process_host,
                    UsedCredentials(secret_values=shape.plugins.credentials.secret_values),  # a token may be renewed
                )
                if shape.is_usable:
                    plugins.adopt_setup(shape.plugins, shape.source_access)
                plugins.budget = plugins.limiter = self._limiter
                self._own_plugins = plugins
            return self._own_plugins

    def set_rate(self, rate: float) -> None:
        self._limiter.set_rate(rate or None)

    async def run(self) -> None:
        """Read, transform and commit, or else go on as a job. It raises only what `JobRun.run` does."""
        self.control.attach_task()
        with BodyRoom():
            try:
                commit = await self._prepare_commit()
                if commit is not None and await self._publish_run(*commit):
                    return
            except (KeyboardInterrupt, GeneratorExit):
                raise
            except BaseException as error:  # noqa: BLE001 -- its job raises it again
                self._failure = error
            await self._owner.start_job_run(self).run(self._go_on_as_job)

    # ---- reading

    async def _prepare_commit(self) -> tuple[RunCommit, JobCounts] | None:
        """Return the commit of the whole run with its counts, or None if the run needs a job."""
        shape = self._shape
        if not shape.is_usable:
            await shape.opened.wait()
        if not shape.is_usable or (source := await self._open_source()) is None:
            return None

        # The tasks of a batch wait for each other. A lone task waits for none, and none waits for it.
        is_in_batch = self._lease.job.batch is not None
        reading = self._reading
        gathering = shape.commits.gathering
        if is_in_batch:
            gathering.add_reader()
        try:
            reading.context = self._lease.build_collect_context(self.key.task)
            reading.stream = stream = source.collect(reading.context)
            while batch := await self.control.wait_interruptibly(stream.__anext__):
                check_batch_type(batch)
                reading.batches.append(batch)
                if not self._may_read_on(source, is_in_batch=is_in_batch):
                    return None
        except StopAsyncIteration:
            reading.has_ended = True
        finally:
            if is_in_batch:
                gathering.remove_reader()

        if not reading.has_ended:
            return None
        self._read_at = shape.plugins.process_host.monotonic()
        if is_in_batch:
            await gathering.join_group(sum([len(batch.records) for batch in reading.batches]))
        return await self._build_commit() if shape.can_write_together else None

    async def _open_source(self) -> Source | None:
        """Create the source. Returns None if its options need a job from the start."""
        shape = self._shape
        if (options := shape.sources.read_options(self._spec)) is None:
            return None
        self._options = options
        if not shape.shares_source_context:
            current_notices.set(self.plugins.notices)
            self._reading.plugin = await self.plugins.create_source()
            return self._reading.plugin

        plugins = shape.plugins
        context = self._adopt_context(
            replace(shape.source_context, options=options.options),
            plugins.info.source,
            secrets=options.secrets,
            request_plans=options.request_plans,
            replace_secret=functools.partial(plugins.credentials.replace_secret, options.table, task=self.key.task),
            open_rotation=self._open_rotation,
            **self._lease.source_settings,
        )
        source = plugins.info.source_class()
        await source.initialize(plugins.limit_rate(context, self._limiter))
        self._reading.plugin = source
        return source

    def _may_read_on(self, source: Any, *, is_in_batch: bool) -> bool:
        """Check that the last row batch follows the one before, and that the run still needs no pipeline."""
        *earlier, batch = self._reading.batches
        if earlier:
            position = earlier[-1].end
            follows = is_same_position(batch.start, position) and not is_same_position(batch.end, position)
        else:
            follows = batch.start is None and batch.end is not None
        is_whole = is_in_batch or source.is_at_end
        return follows and is_whole and not source.needs_commit and is_small_run(self._reading.batches)

    # ---- writing

    async def _build_commit(self) -> tuple[RunCommit, JobCounts] | None:
        shape = self._shape
        batches = self._reading.batches
        counts = JobCounts()
        for batch in batches:
            is_first = not counts.read
            counts.read += len(batch.records)
            counts.bytes += batch.bytes
            if batch.rejected or (shape.rejects_error_documents and self._is_error_document(batch, is_first=is_first)):
                return None

        results: Sequence[Batch] = batches
        if shape.transforms is not None:
            if (transformed := await shape.transforms.transform_run(batches)) is None:
                return None
            results, counts.names = transformed
        for index, result in enumerate(results):
            counts.written += len(result.records)
            if batches[index].dropped or result.dropped:
                self._count_drops(counts, batches[index], result)
        counts.skipped = counts.read - counts.written
        self._transformed_at = shape.plugins.process_host.monotonic()

        if shape.stored_fields is not None and counts.read:
            read, result = next(pair for pair in zip(batches, results, strict=True) if pair[0].records)
            if not await shape.stored_fields.admits_rows(read, result):
                return None
        if not await self._may_publish(counts):
            return None
        assert self._options is not None
        sink = self._adopt_context(shape.sink_context, shape.sink_name, task_batch=self._lease.task_batch)
        end = Checkpoint(batches[-1].end if batches else None, counts.written)
        stream = str(self._options.table.get("stream", ""))
        return self._lease.build_commit(self.key.task, stream, results, end, sink), counts

    def _is_error_document(self, batch: Batch, *, is_first: bool) -> bool:
        return bool(batch.records) and reject_error_document(self._lease.info, batch, is_first=is_first) is not batch

    def _count_drops(self, counts: JobCounts, read: Batch, result: Batch) -> None:
        dropped = read.dropped if result is read else [*read.dropped, *result.dropped]
        counts.drops = add_drops(counts.drops, self._shape.plugins.binder.hide_examples(dropped))

    async def _may_publish(self, counts: JobCounts) -> bool:
        if explain_unusable_run(counts.read, counts.written, counts.drops, min_records=self._lease.job.min_records):
            return False
        shape = self._shape
        if counts.written in shape.publishable_sizes:
            return True

        # Only a run that would replace rows by nothing asks the sink about its own task.
        plugins = self.plugins if shape.replaces_rows and not counts.written else shape.plugins
        try:
            await check_finished_run(FinishedRun(plugins, JobCounts(written=counts.written)))
        except CollectError:
            return False
        if counts.written:
            shape.publishable_sizes.add(counts.written)
        return True

    async def _publish_run(self, commit: RunCommit, counts: JobCounts) -> bool:
        """Store the run, and report its success. Returns False if it is declined, or if the task must stop."""
        if self.control.stop_reason is StopReason.STOP:
            return False
        changed = {} if self._own_plugins is None else self._own_plugins.notices.pending.changed
        self.control.shielded = True  # it stays set if the run is published, which must then be reported as done
        if not await self._shape.commits.store_run(commit):
            self.control.shielded = False
            self._was_declined = True
            if self._own_plugins is not None:
                self._own_plugins.notices.pending.changed = changed  # the sink counts them again
            return False

        source = self._reading.plugin
        assert source is not None
        if source.acknowledges:
            await source.acknowledge(self._get_position())
        self._add_notices(counts, source)
        await self._shut_down(source)
        self._owner.report_success(self, counts)
        del self._reading  # the source refers to this task, and a worker rarely collects garbage
        if self._own_plugins is not None:
            self._own_plugins.drop_time_zones()
        return True

    def _add_notices(self, counts: JobCounts, source: Any) -> None:
        shape = self._shape
        choices = source.describe_choices() if shape.chooses_options and self._reading.batches else ""
        if choices or self._columns or self._times:
            counts.fields = shape.describe_notes(choices, self._columns, self._times)

        # One task tells what concerns the whole shape, such as the time zone of the table.
        for plugins in (shape.plugins, self._own_plugins):
            if plugins is not None and (notices := plugins.notices.take_notices()):
                counts.add_notices(notices)
                counts.fields = merge_fields(counts.fields, notices.fields)
        if self._own_plugins is not None:
            counts.writes = self._own_plugins.notices.sum_writes()

    async def _shut_down(self, source: Source) -> None:
        self.control.close()
        try:
            if self._shape.shares_source_context:
                await source.shutdown()
            else:
                await self.plugins.shut_down(source, self._lease.info.source_step)
        except Exception as error:  # noqa: BLE001 -- committed rows are safe whatever happens here
            self.plugins.notices.log_event("a plugin failed to close", error=type(error).__name__)

    def _get_position(self) -> Any:
        return self._reading.batches[-1].end if self._reading.batches else None

    def describe_success(self, counts: JobCounts) -> DoneReport:
        """Return the last report of a task whose success is not reported together with others."""
        now = self._shape.plugins.process_host.monotonic()
        seconds = (self._read_at - self.started_at, 0, self._transformed_at - self._read_at, now - self._transformed_at)
        return DoneReport(
            **(self._lease.job.report_header | {"key": self.key}),
            seconds=now - self.started_at,
            position=self._get_position(),
            counts=counts,
            initial_records=0,
            spent=tuple([int(stage * 1000) for stage in seconds]),
        )

    # ---- becoming a job

    async def _go_on_as_job(self, run: JobRun) -> JobReport:
        """Handle the job that has taken the place of this task."""
        if self._reading.plugin is None and self._failure is None:
            return await run_shard(run)

        source = ReadAheadSource(run.plugins, self._reading)
        try:
            return await ShardRun(run).continue_small_task(source, self._failure, was_declined=self._was_declined)
        finally:
            del self._reading  # as after a success
            self._failure = None

    # ---- what its plugins report

    def _adopt_context(self, context: PluginContext, plugin: str, **changes: Any) -> PluginContext:
        return adopt_context(context, plugin, self, replace(context.refresh, task=self.key.task), **changes)

    def _open_rotation(self, stated: str, issuer: str) -> Rotation:
        assert self._options is not None
        return self.plugins.open_rotation(self._options.secrets, stated, issuer)

    def report_columns(self, missing: Sequence[str], present: Sequence[str]) -> None:
        self._columns += ((tuple(missing), tuple(present)),)

    def report_times(self, names: Sequence[str]) -> None:
        self._times += tuple(names)

    def describe_holder(self) -> str:
        return self.plugins.notices.describe_holder()

    def warn(self, text: str) -> None:
        self.plugins.notices.warn(text)

    def add_plugin_note(self, text: str) -> None:
        self.plugins.notices.add_plugin_note(text)

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        self.plugins.notices.count_changed_values(field, reason, count)

    def report_schema_change(self, text: str) -> None:
        self.plugins.notices.report_schema_change(text)

    def report_writes(self, report: WriteReport) -> None:
        self.plugins.notices.report_writes(report)

    def log_masked_event(self, plugin: str, event: str, **fields: Any) -> None:
        self.plugins.notices.log_masked_event(plugin, event, **fields)

    async def raise_alert(self, text: str, **options: Any) -> None:
        await self.plugins.notices.raise_alert(text, **options)
