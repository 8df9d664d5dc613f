"""Carries out one job of any kind, and turns exceptions into error codes.

Kinds: "plan" splits a run into shards, "shard" runs one of them, "publish" publishes a finished run, and
"solo" runs the only shard of a task and publishes it. "steps" runs the task's `[[steps]]`. "try" reads the first
records, "erase" deletes records from a sink, "release" drops a replication slot, and "measure" reads its size.
"log-retention" asks how long a server keeps its log, "inspect" describes the destinations, and "omissions" finds what
they lack. "serve" runs a sink for a job on another node, and "backlog" counts the unread records of a log of messages.
"take-over", "roll-back" and "discard" change the destinations of a command; see `sink_changes`.
"discard-run" removes what a deleted or expired task has staged.
These belong to no run; see `job_calls`. A feature adds a kind as the extension `job:KIND`: a class that takes the
plugins and the control, names its `step` for errors, and whose `run` returns whether it has finished.
The extension `call:KIND` is a function that takes the plugins, asks the sink, and returns a result.
`classify_error` turns any exception into a code, a message without secrets, and whether to try again.
"""

import asyncio
import contextlib
import errno
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from collect_node.plugin import (
    Checkpoint,
    CollectError,
    Erasable,
    FollowsLog,
    Permanent,
    RecordError,
    Retryable,
    RunSummary,
    Sink,
    SinkContext,
    Verifiable,
)
from collect_node.plugin.changes import SlotSize
from collect_node.plugin.errors import NOT_ADMITTED
from collect_node.plugin.faults import NO_FAULT, Fault
from collect_node.plugin.local_faults import may_be_local
from collect_node.plugin.notices import merge_notices
from collect_node.plugin.remedies import KEEP_SLOT, Phrase
from node.core.protocol.jobs import (
    CONNECTION_TEST,
    HEALTH_CHECK,
    DoneReport,
    FailedReport,
    FixedPlan,
    Job,
    JobCounts,
    JobReport,
    PlannedReport,
    ShardResults,
    StepsInput,
    StoppedReport,
    hash_position,
)
from node.execution.checks.checklist import check_finished_run
from node.execution.checks.subjects import FinishedRun
from node.execution.host.fallbacks import locate_error
from node.execution.host.job_calls import (
    DiscardRunJob,
    EraseJob,
    EraseResult,
    LogRetentionJob,
    MeasureReplicationSlotJob,
    ReleaseReplicationSlotJob,
)
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import UNENCODABLE, JobPlugins
from node.execution.host.secrets import mask_secrets, replace_surrogates
from node.execution.jobs.commit_queue import queue_commit
from node.execution.jobs.inspection import InspectJob, TaskInspector
from node.execution.jobs.members import LeaseContext, Member
from node.execution.jobs.missing_rows import remove_missing_rows, review_unseen_rows, spares_unseen_rows
from node.execution.jobs.omissions import OmissionsJob, find_differences
from node.execution.jobs.planning import (
    PlanInterrupted,
    RunPlanner,
    StreamFailure,
    agree_on_plan,
    narrow_to_only_stream,
)
from node.execution.jobs.sink_changes import SINK_CHANGES
from node.execution.jobs.small_runs import DeferredSinks, may_read_before_sink
from node.execution.jobs.weekly_runs import warn_of_separate_twin
from node.execution.pipeline.bookmarks import build_bookmark
from node.execution.pipeline.lost_rows import RewindNeeded, rewind_job
from node.execution.pipeline.owner_names import insert_owner_name
from node.execution.pipeline.pipeline import Pipeline
from node.execution.pipeline.sink_check import (
    ShardsLost,
    needs_fingerprint,
    require_shards,
    store_fingerprint,
    verify_sink,
)
from node.execution.pipeline.sink_conflicts import SinkConflict
from node.execution.pipeline.task_identity import decode_identity
from node.execution.stages.assembly import build_pipeline
from node.extensions import list_extensions, load_extension
from node.problems import Refused
from node.spec.companions import is_companion
from node.spec.streams import needs_source_key
from plugins.capabilities import BUFFER_SINK, BuffersRecords, DiscardsRuns, HasReferences, require_capability
from plugins.http.buffering import BodyRoom
from plugins.registry import format_plugin_error
from plugins.shared.network.endpoint_errors import EndpointUnavailable
from state.facts import merge_schema_changes

MAX_MESSAGE_LENGTH = 1000
"""Characters of an error text that are kept, because every replica stores it."""
COMMIT_GRACE_SECONDS = 10.0
"""Seconds that a job past its time limit gets to commit before it is cancelled."""
WARMUP_TIMEOUT = 60.0
"""Seconds."""
_LOGIN_CODES = ("credentials", "access", "http-401")
"""The errors with which a database, a store or an API refuses a password."""
_REPLICATION_SLOT_LOST = "the temporary slot is lost, so the copy must load all tables again"
_ERRNO_CODES = {errno.ENOSPC: "disk-full", errno.EDQUOT: "disk-full", errno.EMFILE: "files", errno.ENFILE: "files"}


class JobRun:
    """One job from its start to its last report.

    `emit` receives the reports: exactly one last report with state done, planned, failed or stopped. `run`
    raises only if something other than `control` cancels its asyncio task. `lease`: that of the job's bundle.
    """

    def __init__(
        self,
        plugins: JobPlugins,
        host: PluginHost,
        emit: Callable[[JobReport], None],
        lease: LeaseContext | None = None,
    ) -> None:
        self.plugins = plugins
        self.job: Job = plugins.facts.job
        self.control = JobControl()
        self._host = host
        self._emit = emit
        self._lease = lease
        self._member: Member | None = None
        self._pipeline: Pipeline | None = None
        self._sinks: tuple[Sink, ...] = ()
        """The sinks that this job publishes. A pipeline has its own."""
        self._started = self._host.monotonic()
        timeout = (
            None if self.job.key.kind == "serve" or plugins.facts.spec.targets else plugins.facts.spec.limits.timeout
        )
        self.deadline = None if timeout is None else self._started + timeout
        self._step = ""

    async def run(self, task: "asyncio.Task[None] | None" = None) -> None:
        """Run the job to its last report. `task`: the asyncio task that this runs in, if the caller knows it."""
        self.control.attach_task(task)

        try:
            try:
                report = await self._dispatch_job()
            except SinkConflict as conflict:
                await self._take_over_copy([conflict.code])
                raise
            except Permanent as refusal:
                await insert_owner_name(self.plugins, refusal)
                raise
        except asyncio.CancelledError:
            if not self.control.absorb_cancellation():
                raise
            report = self._describe_early_stop()
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 -- a plugin may raise anything, even SystemExit
            report = self._describe_error(error)
        finally:
            self.control.close()
            await self._close_plugins()

        shard = self._pipeline or self._member
        progress: Mapping[str, object] = shard.progress.build_final_fields() if shard else {}
        report = msgspec.structs.replace(report, **progress, seconds=self._host.monotonic() - self._started)

        try:
            self._emit(report)
        except UNENCODABLE as error:  # without a last report the run would never end
            reason = format_plugin_error(error)
            fault = Permanent(f"faulty plugin: its result cannot be reported ({reason})", code="plugin")
            self._emit(build_refusal_report(self.job, fault, tuple(self.plugins.credentials.secret_values)))

    def on_tick(self, now: float) -> None:
        """Enforce the time limit and report progress. Call it a few times a second. `now`: monotonic seconds."""
        if self.deadline is not None and now > self.deadline:
            if self.control.stop_reason is None:
                self.control.request_stop(StopReason.TIMEOUT)
            elif now > self.deadline + COMMIT_GRACE_SECONDS:
                self.control.force_cancel()
        elif self._pipeline is not None:
            self._pipeline.on_tick(now)

    async def _dispatch_job(self) -> JobReport:
        """Do the work of the job's kind, and return its last report."""
        # A companion is the internal task that compares another task with its source (`collect diff`).
        if is_companion(self.plugins.facts.spec) and f"job:{self.job.key.kind}" not in list_extensions():
            return await self._compare_task()
        if self.plugins.facts.spec.has_one_result and self._has_nothing_to_do():
            return DoneReport(**self.job.report_header)
        if self.plugins.facts.spec.has_target_scopes and self.job.key.kind in ("plan", "shard", "publish", "warm"):
            report: JobReport = await load_extension("targets:job")(self.plugins, self.control, self._emit)
            return report

        self._member = await self._create_member()
        if self._member is not None:
            return await self._run_member(self._member)
        if self.job.key.kind in ("solo", "shard", "publish") and self.job.stream is None:
            await self._adopt_source_key()

        match self.job.key.kind:
            case "plan":
                return await self._plan_shards()
            case "shard" | "solo" as kind:
                return await self._run_shard(publish=kind == "solo")
            case "publish":
                assert self.job.results is not None
                await self._publish_run(self.job.results.shards, JobCounts(written=self.job.results.records))
                counts = self.plugins.notices.pending.select_warnings()
                counts.writes = self.plugins.notices.sum_writes()
                return DoneReport(**self.job.report_header, counts=counts)
            case "steps":
                assert self.job.steps is not None
                return await self._run_steps(self.job.steps)
            case "warm":
                await self.control.wait_interruptibly(self._warm_plugins)
                return DoneReport(**self.job.report_header)
            case _:
                return await self._dispatch_call()

    def _has_nothing_to_do(self) -> bool:
        """Targets are not warmed up, and an empty list of them leaves the earlier result as it is."""
        has_no_shards = self.job.results is not None and not self.job.results.shards
        return self.job.key.kind == "warm" or (self.job.key.kind == "publish" and has_no_shards)

    async def _try_task(self) -> JobReport:
        """Test a connection, check the health of a source, or read a sample. Few processes need these modules."""
        from node.execution.jobs import probe
        from node.execution.jobs.health_check import run_health_check
        from node.execution.jobs.trial import read_short_sample

        if self.job.key.shard in (CONNECTION_TEST, probe.LIST):
            table = probe.get_probed_table(self.plugins.facts.spec)
            self._step = f"connection {table.get('connection') or table.get('proxy') or 'test'}"
            return self._describe_result(await probe.probe_connection(self.plugins))

        self._step = f"source {self.plugins.facts.source}"
        if self.job.key.shard == HEALTH_CHECK:
            await run_health_check(self.plugins)
            return DoneReport(**self.job.report_header)
        return self._describe_result(await read_short_sample(self.plugins))

    async def _dispatch_call(self) -> JobReport:
        """Do the work of a job that belongs to no run, or whose kind a feature has added."""
        match self.job.key.kind:
            case "try":
                return await self._try_task()
            case InspectJob.kind:
                return await self._run_inspector(TaskInspector(self.plugins, InspectJob.from_job(self.job)))
            case kind if kind in SINK_CHANGES:
                change = SINK_CHANGES[kind].from_job(self.job)
                return await self._run_inspector(TaskInspector(self.plugins, change.inspection, change))
            case OmissionsJob.kind:
                return self._describe_result(await find_differences(self.plugins, OmissionsJob.from_job(self.job)))
            case "backlog":
                return await self._measure_backlog()
            case "serve":
                return await self._serve_sink()
            case EraseJob.kind:
                return self._describe_result(await self._erase_records(EraseJob.from_job(self.job)))
            case DiscardRunJob.kind:
                return await self._discard_run(DiscardRunJob.from_job(self.job))
            case ReleaseReplicationSlotJob.kind | MeasureReplicationSlotJob.kind | LogRetentionJob.kind:
                return self._describe_result(await self._handle_replication_slot())
            case kind if f"job:{kind}" in list_extensions():
                job = load_extension(f"job:{kind}")(self.plugins, self.control)
                self._step = job.step
                return self._describe_end(has_finished=await job.run())
            case kind if f"call:{kind}" in list_extensions():
                self._step = f"sink {self.plugins.facts.spec.sink[0]['plugin']}"
                return self._describe_result(await load_extension(f"call:{kind}")(self.plugins))
            case kind:
                raise Permanent(f"this node cannot run jobs of kind {kind!r}; upgrade collect-node on it", code="kind")

    async def _run_inspector(self, inspector: TaskInspector) -> DoneReport:
        try:
            return self._describe_result(await inspector.inspect())
        finally:
            self._step = inspector.step

    async def _take_over_copy(self, codes: Sequence[str]) -> None:
        """If a sink is foreign, try to continue the `collect copy` that has written it.

        `codes`: the errors of the job, which stand unless the node replaces its run.
        """
        if "sink-foreign" in codes:
            from node.execution.jobs.restoring import take_over_copy

            with contextlib.suppress(Permanent, Refused):
                await take_over_copy(self.plugins)

    async def _compare_task(self) -> JobReport:
        job = load_extension("diff:job")(
            self.plugins,
            self._emit,
            lambda error, step: self.plugins.notices.hide_values(
                classify_error(error, step, self.plugins.credentials.secret_values).message
            ),
        )
        try:
            return await self.control.wait_interruptibly(job.run) or self._describe_early_stop()
        finally:
            self._step = job.step

    async def _measure_backlog(self) -> JobReport:
        from node.execution.jobs.backlog import BacklogJob, measure_backlog

        self._step = f"source {self.plugins.facts.source}"
        return self._describe_result(await measure_backlog(self.plugins, BacklogJob.from_job(self.job)))

    async def _serve_sink(self) -> JobReport:
        from node.execution.jobs.sink_server import SinkServer

        describe_error = functools.partial(build_failure_report, step="", plugins=self.plugins)
        await SinkServer(self.plugins, self.control, describe_error).serve_requests()
        return self._describe_end(has_finished=not self.control.stop_reason)

    async def _run_steps(self, given: StepsInput) -> JobReport:
        from node.execution.jobs.steps import StepRunner  # few tasks have steps, and a copy starts faster without them

        steps = StepRunner(self.plugins, given, self._emit)
        try:
            finished = await self.control.wait_interruptibly(steps.run_steps)
        finally:
            self._step = steps.label
        return DoneReport(**self.job.report_header) if finished else self._describe_early_stop()

    async def _adopt_source_key(self) -> None:
        """Give the sinks the key of a source whose runs have no plan, if they need one."""
        if not needs_source_key(self.plugins.facts.spec, self.plugins.facts.registry):
            return
        self._step = f"source {self.plugins.facts.source}"
        source_class, context = self.plugins.prepare_source()
        source = source_class()
        await source.initialize(context)
        try:
            self._switch_plugins(await narrow_to_only_stream(self.plugins, source))
        finally:
            await source.shutdown()
        self._step = ""

    async def _warm_plugins(self) -> None:
        """Load the plugins for an upcoming run, and let the source prepare. The run reports any error."""
        with contextlib.suppress(CollectError, TimeoutError):
            for index in range(len(self.plugins.facts.spec.sink)):
                self.plugins.read_sink_options(index)
            if not self.plugins.prepare_source()[0].warms_up:
                return
            async with self.plugins.open_source() as source, asyncio.timeout(WARMUP_TIMEOUT):
                await source.warm_up()

    async def _handle_replication_slot(self) -> SlotSize | float | None:
        async with self.plugins.open_source() as source:
            log = require_capability(source, FollowsLog)
            if self.job.key.kind == LogRetentionJob.kind:
                return await log.measure_retention()
            if self.job.key.kind == MeasureReplicationSlotJob.kind:
                measure = MeasureReplicationSlotJob.from_job(self.job)
                return await log.measure_slot(measure.owner, measure.slot)
            release = ReleaseReplicationSlotJob.from_job(self.job)
            await log.release(release.owner, release.slot)
            return None

    async def _erase_records(self, call: EraseJob) -> EraseResult:
        self._step = f"sink {self.plugins.facts.spec.sink[call.sink]['plugin']}"
        async with self.plugins.open_sink(call.sink) as sink:
            erasable = require_capability(sink, Erasable)
            records = int(await erasable.erase_records(call.erasure))
            return EraseResult(records, await erasable.find_remains(call.erasure) if call.erasure.values else [])

    async def _discard_run(self, call: DiscardRunJob) -> JobReport:
        self._step = f"sink {self.plugins.facts.spec.sink[call.sink]['plugin']}"
        run = SinkContext(task=self.job.key.task, run=call.run, shard="", generation=call.generation)
        async with self.plugins.open_sink(call.sink) as sink:
            content = await require_capability(sink, Verifiable).read_content(run.task)
            identity = decode_identity(content.history.identity)
            # A later task of the same name, or one of another mesh, has the same ids for itself and its first run.
            if identity is not None and identity.created_ms in call.created_ms:
                await require_capability(sink, DiscardsRuns).discard_staged_run(run)
        return DoneReport(**self.job.report_header)

    async def _plan_shards(self) -> JobReport:
        describe_error = functools.partial(describe_stream_failure, plugins=self.plugins)
        planner = RunPlanner(self.plugins, self.control, describe_error)
        try:
            plan = await planner.plan_run()
        except PlanInterrupted:
            return self._describe_early_stop()
        finally:
            self._step = planner.step

        await self._take_over_copy([stream.fault.code for stream in plan.streams if stream.fault])
        counts = planner.published["counts"] if planner.published else JobCounts()
        pending = self.plugins.notices.pending.select_warnings()
        warnings = merge_schema_changes(pending.warnings, counts.warnings)
        notices = merge_notices(pending.notices, counts.notices, warnings, counts.schema_changes, counts.changed)
        counts = msgspec.structs.replace(
            counts, warnings=warnings, notices=notices, names=self.plugins.binder.found or None
        )

        report = PlannedReport(
            **self.job.report_header,
            plans=plan.shards,
            since=plan.since,
            notes=plan.notes,
            schema=plan.schema,
            stream_plans=plan.streams,
            streams=planner.profiles,
        )
        if planner.published:
            report = msgspec.structs.replace(report, **planner.published, published=True)
        return msgspec.structs.replace(report, counts=counts)

    async def _create_member(self) -> Member | None:
        if self.job.key.kind != "solo" or self.job.batch is None:
            return None
        lease = self._lease or LeaseContext(self.job, self._host)
        setup = await lease.admit_member(self.plugins)
        return None if setup is None else Member(self.plugins, setup, self.control, self._emit)

    async def _run_member(self, member: Member) -> JobReport:
        with BodyRoom():
            self._step = member.source.step
            if await member.run():
                return DoneReport(**self.job.report_header)
            self._step = ""
            return await self._run_shard(publish=True)

    async def _run_shard(self, *, publish: bool) -> JobReport:
        # This is an incremental solo job at a site, which writes to a buffer. A replay (`letters`) uses no cursor.
        if publish and self.job.since is not None and not self.job.replay and self.plugins.facts.writes_to_buffer:
            await self._agree_on_cursor()
        # A sink that runs on another node can ask this job to commit and stop.
        if self.job.sink_nodes:
            self.plugins.drain_job = lambda: self.control.request_stop(StopReason.DRAIN)

        sinks = self._defer_sinks() if publish else None
        self._pipeline = pipeline = self._build_pipeline(sinks)
        try:
            await pipeline.run()
        except RewindNeeded as needed:
            if self.job.plan is not None and self.job.target:  # its `TargetRun` must plan again
                raise
            await pipeline.close()
            pipeline.progress.roll_back()  # the same rows are read and counted again
            self._switch_plugins(rewind_job(self.plugins, needed))
            return await self._run_shard(publish=publish)
        if not pipeline.done:
            return self._describe_early_stop()

        # A small run may have been published together with its only commit.
        if publish and not pipeline.published:
            await pipeline.close()
            progress = pipeline.progress
            if self.control.stop_reason is StopReason.STOP:
                return self._describe_early_stop()
            self.control.shielded = True  # do not stop half-way through publishing
            await self._publish_run(("0",), msgspec.structs.replace(progress.counts, written=progress.records))
        return DoneReport(**self.job.report_header)

    def _build_pipeline(self, sinks: DeferredSinks | None) -> Pipeline:
        """Build the pipeline of the shard. The first one takes over what the job has read as a member."""
        member = self._member
        if member is None or self._pipeline is not None:
            return build_pipeline(self.plugins, self.control, self._emit, sinks)
        pipeline = build_pipeline(self.plugins, self.control, self._emit, sinks, member.source)
        pipeline.progress.adopt_stage_times(member.progress)
        return pipeline

    def _defer_sinks(self) -> DeferredSinks | None:
        """Return sinks that offer the run as a shared commit, unless it cannot be one or was declined already."""
        was_declined = self._member is not None and self._member.was_declined
        if was_declined or not may_read_before_sink(self.plugins.facts):
            return None
        return DeferredSinks(self.plugins, functools.partial(queue_commit, self.plugins.facts))

    async def _agree_on_cursor(self) -> None:
        """Store where a run without a plan starts. A restored site learns here where the run that it continues did."""
        plan = await agree_on_plan(
            self.plugins.facts, 0, await self.plugins.create_sink(0), FixedPlan((), self.job.since)
        )
        self._switch_plugins(self.plugins.derive_plugins(msgspec.structs.replace(self.job, since=plan.since)))

    def _switch_plugins(self, derived: JobPlugins) -> None:
        """Go on with derived plugins. The job keeps its notices, because the shared `NameBinder` warns there."""
        notices = self.plugins.notices
        notices.pending.add_notices(derived.notices.pending.select_warnings())
        derived.notices = notices
        self.plugins = derived
        self.job = derived.facts.job

    async def _publish_run(self, shards: Sequence[str], counts: JobCounts) -> None:
        """Check all sinks before any of them publishes. `counts`: all written records, and what this job left out."""
        results = self.job.results or ShardResults()
        counts = _add_shard_counts(results, counts)
        progress = self._pipeline.progress if self._pipeline else None
        await check_finished_run(FinishedRun(self.plugins, counts, progress))
        await self._create_verified_sinks()

        end = Checkpoint(progress.position, counts.written, progress.max_cursor) if progress else None
        is_related = results.related or (self.job.stream and self.job.stream.has_triggers)
        for index, sink in enumerate(self._sinks):
            self._step = f"sink {self.plugins.facts.spec.sink[index]['plugin']}"
            await remove_missing_rows(self.plugins, index, sink, counts)
            summary = _summarize_run(self.plugins, index, shards, counts, end)
            if is_related and isinstance(sink, HasReferences):
                related = await self._summarize_related_runs(results.related, index)
                await sink.publish_together({self.plugins.facts.spec.sink[index]["table"]: summary, **related})
            else:
                await sink.publish(summary)
            if needs_fingerprint(self.plugins.facts, index):
                await store_fingerprint(self.plugins, index, sink)
            await warn_of_separate_twin(self.plugins, index, sink, summary)

    async def _summarize_related_runs(self, jobs: Iterable[Job], index: int) -> dict[str, RunSummary]:
        """Check the related streams as their own jobs do. One that fails is left out, and its own job reports why."""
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
                    await require_shards(plugins.facts, plugins.notices, index, verifiable, reported)
                    await review_unseen_rows(plugins, index, sink, counts)
                self.plugins.notices.pending.add_notices(plugins.notices.pending.select_warnings())
                runs[plugins.facts.spec.sink[index]["table"]] = _summarize_run(plugins, index, results.shards, counts)
        return runs

    async def _create_verified_sinks(self) -> None:
        """Create the sinks, and compare them with what the mesh knows. They are shut down when the job ends."""
        for index, sink_spec in enumerate(self.plugins.facts.spec.sink):
            self._step = f"sink {sink_spec['plugin']}"
            sink = await self.plugins.create_sink(index)
            self._sinks += (sink,)
            if isinstance(sink, Verifiable):
                await verify_sink(self.plugins, index, sink)
                await require_shards(self.plugins.facts, self.plugins.notices, index, sink, self._digest_positions())
            elif isinstance(sink, BuffersRecords):
                if not (reported := self._digest_positions()):  # without shards, nothing has begun the run
                    await sink.open(self.plugins.facts.build_sink_context(index, shard="0"))
                elif lost := await sink.list_lost_shards(reported):
                    raise ShardsLost(lost)

    def _digest_positions(self) -> dict[str, int]:
        """Map each finished shard to the digest of its last position."""
        if self._pipeline is not None:
            return {"0": hash_position(self._pipeline.progress.position)}

        results = self.job.results
        assert results is not None  # without a pipeline, only the kind "publish" publishes
        return dict(zip(results.shards, results.positions, strict=False))  # an older steward sends none

    def _describe_result(self, result: object) -> DoneReport:
        """Return the last report of a job that belongs to no run."""
        return DoneReport(**self.job.report_header, result=msgspec.to_builtins(result))

    def _describe_end(self, *, has_finished: bool) -> DoneReport | StoppedReport:
        """Return the last report of a job that has served a session."""
        return DoneReport(**self.job.report_header) if has_finished else StoppedReport(**self.job.report_header)

    def _describe_early_stop(self) -> StoppedReport | FailedReport:
        """Return the last report of a job that was asked to stop early."""
        if self.control.stop_reason is not StopReason.TIMEOUT:
            return StoppedReport(**self.job.report_header)
        limit = self.plugins.facts.spec.limits.timeout
        message = f"took longer than limits.timeout ({limit:g} s); the next attempt continues from the last commit"
        # This limit may be shorter than the timeout of a connection whose packets are dropped.
        has_read = self._pipeline is not None and self._pipeline.progress.has_read_records
        side, plugin = _split_step(self._get_step())
        fault = Fault(code="timeout", side=side, plugin=plugin, may_be_local=not has_read)
        return FailedReport(**self.job.report_header, code="timeout", error=message, fault=fault)

    def _get_step(self) -> str:
        """Return what the job is doing, such as "source http"."""
        return self._step or (self._pipeline.step if self._pipeline is not None else "")

    def _describe_error(self, error: BaseException) -> FailedReport:
        report = build_failure_report(error, self._get_step(), self.plugins)
        if self._pipeline is None:
            return report

        progress = self._pipeline.progress
        # The job has rejected too many records. Report the uncommitted ones too, so that the user can see the reasons.
        if report.code == "dead-letters":
            progress.keep_uncommitted_letters()
        if report.code in ("credentials", NOT_ADMITTED) and self.plugins.facts.captures_changes:
            # A password is changed in the database first, and in the connection a moment later.
            retryable = report.retryable or progress.has_read_records or self.job.attempt > 1
            report = msgspec.structs.replace(report, retryable=retryable)
        has_position = progress.position is not None
        if has_position and report.retryable and self.plugins.facts.spec.source.get("temporary_slot"):
            report = msgspec.structs.replace(
                report, error=f"{report.error}; {_REPLICATION_SLOT_LOST}; to avoid that, {KEEP_SLOT}"
            )
        return report

    async def _close_plugins(self) -> None:
        writes = self.plugins.notices.sum_writes()
        if writes and writes.waits_since_ms:
            self.control.shielded = True  # the sink now commits what has waited

        closers = [sink.shutdown for sink in self._sinks]
        if self._pipeline is not None:
            closers.append(self._pipeline.close)
        elif self._member is not None:
            closers.append(self._member.source.close)
        for close in closers:
            try:
                await close()
            except Exception as error:  # noqa: BLE001 -- committed rows are safe whatever happens here
                self.plugins.notices.log_event("a plugin failed to close", error=type(error).__name__)


def _add_shard_counts(results: ShardResults, counts: JobCounts) -> JobCounts:
    """Add the records that the finished shards of a run have left out."""
    return msgspec.structs.replace(counts, skipped=counts.skipped + results.skipped, dead=counts.dead + results.dead)


def _summarize_run(
    plugins: JobPlugins, index: int, shards: Sequence[str], counts: JobCounts, end: Checkpoint | None = None
) -> RunSummary:
    facts = plugins.facts
    summary = facts.build_summary(index, shards, counts.written, build_bookmark(plugins, end, rejected=counts.dead))
    if (counts.dead and facts.sweeps_absent_rows(index)) or spares_unseen_rows(plugins, index):
        return msgspec.structs.replace(summary, replaces=False)
    return summary


def build_failure_report(error: BaseException, step: str, plugins: JobPlugins) -> FailedReport:
    """Return the last report of a job that raised `error`. Also log an unexpected error."""
    # The error names the side that is down. That may differ from `step`, as when a source asks a sink for a count.
    if isinstance(error, EndpointUnavailable) and not plugins.facts.spec.has_only_steps:
        endpoint = plugins.facts.spec.source if error.role == "source" else plugins.facts.spec.sink[0]
        step = f"{error.role} {endpoint['plugin']}"
    failure = classify_error(error, step, plugins.credentials.secret_values)
    message = plugins.notices.hide_values(failure.message)
    key = plugins.notices.key
    if not failure.expected:
        where = locate_error(error)
        plugins.notices.log_event("a job failed unexpectedly", shard=key.shard, error=message, where=where)

    # A password that a command has printed may have expired. The next attempt runs the command again.
    is_renewed = failure.code in _LOGIN_CODES and plugins.credentials.discard_command_passwords()
    # A plugin that connects again has the password from the start of its job. The next attempt has the new one.
    is_outdated = failure.code == "credentials" and plugins.credentials.has_outdated_credentials()
    code = "secret-command" if is_renewed else failure.code

    fault = error.to_fault() if isinstance(error, CollectError) else NO_FAULT
    remedy = plugins.notices.mask_text(getattr(error, "remedy", "")) if isinstance(error, CollectError) else ""
    side, plugin = _split_step(step)
    fault = msgspec.structs.replace(
        fault,
        may_be_local=may_be_local(error),
        code=code,
        side=side,
        plugin=plugin,
        table=fault.table or plugins.facts.stream_name,
        remedy_length=len(remedy),
    )

    retryable = failure.retryable or is_renewed or is_outdated
    return FailedReport(
        **plugins.facts.job.report_header,
        code=code,
        error=message,
        fault=fault.mask(plugins.notices.mask_text),
        retryable=retryable,
        after=failure.after,
        give_up_after=failure.give_up_after,
        lost_shards=tuple(error.shards) if isinstance(error, ShardsLost) else (),
        sink_generation=error.generation if isinstance(error, SinkConflict) else None,
    )


def describe_stream_failure(error: BaseException, step: str, plugins: JobPlugins) -> StreamFailure:
    """Describe the error of one stream as that of a whole job would be."""
    report = build_failure_report(error, step, plugins)
    return StreamFailure(report.error, report.fault, report.retryable)


def build_unstarted_report(job: Job) -> StoppedReport:
    """Build the final report of a job that was stopped before it began."""
    return StoppedReport(**job.report_header, position=job.resume)


def build_refusal_report(job: Job, error: BaseException, secrets: Sequence[str] = ()) -> FailedReport:
    """Build the final report of a job that could not start."""
    failure = classify_error(error, "", secrets)
    fault = Fault(code=failure.code, may_be_local=may_be_local(error))
    return FailedReport(
        **job.report_header,
        position=job.resume,
        error=failure.message,
        code=failure.code,
        retryable=failure.retryable,
        fault=fault,
    )


class JobFailure(msgspec.Struct, frozen=True):
    """What went wrong in a job.

    `after`, `give_up_after`: the two times of a `Retryable`. `expected`: the plugin raised the error on purpose.
    """

    code: str
    message: str
    retryable: bool
    after: float | None = None
    give_up_after: float | None = None
    expected: bool = True


def _split_step(step: str) -> tuple[str, str]:
    """Return the side and the plugin of a step such as "source http". Both are "" unless it is a source or a sink."""
    side, _, plugin = step.partition(" ")
    return (side, plugin) if side in ("source", "sink") and plugin != BUFFER_SINK else ("", "")


def classify_error(error: BaseException, step: str, secrets: Iterable[str]) -> JobFailure:
    """Describe `error`. `step`: what the job was doing, such as "source http".

    An exception that is not a CollectError may be temporary, so it is retryable.
    """
    reason = str(error) if isinstance(error, CollectError) else format_plugin_error(error)
    if step.startswith(f"sink {BUFFER_SINK}"):
        step = "buffer"
    if side := _split_step(step)[0]:
        step = str(Phrase("step", step, {"side": side}))
    text = f"{step}: {reason}" if step else reason
    message = replace_surrogates(mask_secrets(text, secrets))[:MAX_MESSAGE_LENGTH]

    match error:
        case Retryable(after=after, give_up_after=give_up_after):
            return JobFailure(error.code, message, retryable=True, after=after, give_up_after=give_up_after)
        case CollectError():
            return JobFailure(error.code, message, retryable=not isinstance(error, Permanent | RecordError))
        case OSError():
            return JobFailure(_ERRNO_CODES.get(error.errno or 0, "io"), message, retryable=True, expected=False)
        case _:
            return JobFailure("error", message, retryable=True, expected=False)
