"""Plans a run: asks the source for its streams and their shards, checks the sinks, and agrees on the plan with them.

Each of several streams is planned like a task of its own, with its own cursor, source state and sinks. A stream whose
planning fails is marked as failed in the plan, and the others run.
"""

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node._plugin.context import replace_internal
from collect_node._plugin.faults import Fault
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import (
    Checkpoint,
    CollectError,
    Effect,
    Permanent,
    PositionMoved,
    Schema,
    ShardPlan,
    Since,
    Sink,
    Source,
    Stream,
    Verifiable,
)
from node.core.protocol.jobs import PUBLISHED_STREAMS_HINT, FixedPlan, JobStep
from node.core.protocol.streams import narrow_job
from node.execution.checks.checklist import BEFORE_RUN
from node.execution.checks.new_columns import NewColumns, can_fill_columns, find_new_columns
from node.execution.checks.plan_size import check_plan_size
from node.execution.checks.replaced_server import needs_server_id
from node.execution.checks.rewinds import may_append_rows_again
from node.execution.checks.shared_names import bind_sampled_names, bind_shared_names
from node.execution.checks.subjects import PlannedRun
from node.execution.host.binding import MAX_LISTED_NAMES, suggest_name
from node.execution.host.fallbacks import suppress_shortcut_error
from node.execution.host.job_info import JobInfo
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.batch_keys import needs_batch_key, plan_with_batch_key
from node.execution.jobs.full_sweeps import compare_with_twin_cursor
from node.execution.jobs.merged_tables import check_merged_tables
from node.execution.jobs.omissions import report_omitted_tables
from node.execution.jobs.shard_size import choose_shard_bytes
from node.execution.jobs.small_runs import is_small_source, publish_plan
from node.execution.jobs.small_streams import SmallStreamCopier, adopt_copied_stream
from node.execution.jobs.source_keys import identify_source_server
from node.execution.jobs.stream_order import order_by_references
from node.execution.jobs.stream_starts import continue_only_stream, plan_stream_start
from node.execution.pipeline.lost_rows import RewindNeeded, rewind_job
from node.execution.pipeline.mask_keys import bind_run_keys, bind_table_keys
from node.execution.pipeline.owner_names import insert_owner_name
from node.execution.pipeline.progress import FinalProgress
from node.execution.pipeline.sink_check import verify_sink
from node.execution.pipeline.sink_conflicts import SinkConflict
from node.spec import streams
from node.spec.effective import compute_lower_bound, has_keys_in_all_sinks
from node.spec.stream_patterns import is_stream_pattern
from node.spec.stream_sources import has_endpoints
from plugins.catalog.capabilities import (
    HasReferences,
    HasTimeZone,
    IdentifiesServer,
    ListsColumns,
    OpensAtPosition,
    ReadsOffsets,
    ReadsSmallStreams,
    References,
)
from plugins.files.stores.inputs import NoMatchingFile
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.tables.names import matches_name
from state.facts import StreamPlan, StreamProfile, StreamState, make_publish_key, make_shard_key

PATIENT_ATTEMPTS = 2
"""The number of attempts in which one stream's temporary error retries the whole plan. Later ones omit the stream."""
MAX_FAILURES_IN_A_ROW = 5
"""After temporary errors of this many streams in a row, the source or a sink counts as down: the plan is retried."""
MIXED_FOLDER_WARNING = (
    "each table now has its own files, but those of the earlier runs are still directly at {!r}; "
    "delete them once this run has succeeded"
)
GONE_REMEDY = "If it is gone for good, set skip = true for it"


class StreamFailure(NamedTuple):
    """Why a stream cannot be planned."""

    error: str
    fault: Fault | None = None
    retryable: bool = False


DescribeError = Callable[[BaseException, JobStep], StreamFailure]
"""A function that turns an exception, and the step that raised it, into a `StreamFailure`."""


class PlanInterrupted(BaseException):
    """Raised when a job is asked to stop while it plans a run."""


class RunPlanner:
    """Plans the streams and shards of one run. `step` names the plugin that is running, for error messages."""

    def __init__(self, plugins: JobPlugins, control: JobControl, describe_error: DescribeError) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._control = control
        self._describe_error = describe_error
        self._source_step = self.step = plugins.info.source_step
        self._temporary: list[Exception] = []
        """The temporary errors of the streams since the last one that was planned."""
        self.published: FinalProgress | None = None
        """The progress of the only shard, if the run was small enough to be published at once."""
        self.profiles: dict[str, StreamProfile] = {}
        """The profiles of the small streams that this job has copied while planning, by stream name."""
        self._server_id: str | None = None
        self._warnings: list[str] = []
        self._hints = {**plugins.info.job.hints, "full_streams": 1}
        self._sharded_streams = 1
        self._references: dict[tuple[int, str], References] = {}
        """(index of a sink, stream) -> how its table is connected to others."""

    async def plan_run(self) -> FixedPlan:
        """Return the plan of the run. Raises PlanInterrupted, and the errors of plugins."""
        async with self._plugins.open_source() as source:
            if collects_several_streams(self._info, source):
                plan = await self._plan_streams(source)
            else:
                await self._control.wait_interruptibly(lambda: self._bind_combined_streams(source))
                await self._control.wait_interruptibly(lambda: check_merged_tables(self._plugins, source))
                plugins = await self._control.wait_interruptibly(lambda: narrow_to_only_stream(self._plugins, source))
                plan = await self._plan_shards(source, plugins or self._plugins)
            await self._control.wait_interruptibly(
                lambda: report_omitted_tables(self._info, self._plugins.notices, source)
            )
        check_plan_size(plan.shards)
        return plan

    async def _bind_combined_streams(self, source: Source) -> None:
        """For a run with one stream, check the task's field names against the source.

        If that stream combines several tables, also record their names for the shards.
        """
        binder = self._plugins.binder
        if source.captures_changes:  # its shard does that
            return
        names = await source.list_streams() if binder.has_several_streams else None
        await bind_shared_names(self._plugins, names)
        for name in names or ():
            binder.admit_table(name, is_first_look=True)

    async def _plan_streams(self, source: Source) -> FixedPlan:
        chosen = await self._control.wait_interruptibly(lambda: self.choose_streams(source))
        if chosen is None:
            raise PlanInterrupted

        chosen = [self._skip_appended_stream(stream) for stream in chosen]
        await self._report_mixed_folders()
        self._hints = {
            **self._hints,
            "full_streams": sum(choice.mode == "full" and not choice.status for choice in chosen),
            "incremental_streams": sum(choice.mode == "incremental" and not choice.status for choice in chosen),
        }
        copied = await self._copy_small_streams(source, [stream for stream in chosen if not stream.status])
        self._sharded_streams = sum(not stream.status for stream in chosen) - len(copied)

        shards = list[ShardPlan]()
        planned = list[StreamPlan]()
        for stream in chosen:
            # A stream has a status only if this run does not collect it: it is skipped, missing or has failed.
            if stream.status:
                plan = FixedPlan((), streams=(stream,))
            else:
                plan = copied.get(stream.name) or await self._plan_stream(source, stream)
            (agreed,) = plan.streams
            # The warnings about the whole task are attached once, to the first stream that runs.
            if not agreed.status:
                agreed = replace(agreed, warnings=[*agreed.warnings, *self._warnings])
                self._warnings = []
            planned.append(agreed)
            shards += [replace(shard, key=make_shard_key(stream.name, shard.key)) for shard in plan.shards]

        shards += [ShardPlan(key=make_publish_key(stream.name), weight=0) for stream in planned if not stream.status]
        # No stream can run, and some errors were temporary, so the whole plan is tried again.
        if self._temporary and not shards:
            raise self._temporary[0]
        return FixedPlan(tuple(shards), streams=tuple(order_by_references(planned, self._references)))

    def _skip_appended_stream(self, stream: StreamPlan) -> StreamPlan:
        """In a retry, mark a stream as succeeded if the retried run has appended all its rows, so they are not doubled.

        Any other stream is returned unchanged, and so is one that has started over since.
        """
        job = self._info.job
        is_published = job.hints.get(PUBLISHED_STREAMS_HINT, {}).get(stream.name) == stream.generation
        if is_published and not stream.status and appends_all_rows(self._info, stream):
            return replace(_recall_stream(stream.name, job.stream_states.get(stream.name)), status="succeeded")
        return stream

    async def _copy_small_streams(self, source: Source, chosen: Sequence[StreamPlan]) -> Mapping[str, FixedPlan]:
        """Copy the streams that need no shards, and return their plans. Raises PlanInterrupted."""
        if not isinstance(source, ReadsSmallStreams):
            return {}
        narrowed = [narrow_to_stream(self._plugins, stream) for stream in chosen]
        await self._identify_server(source, narrowed)
        copier = SmallStreamCopier(narrowed, self._hints, self._fix_plan)
        await self._control.wait_interruptibly(lambda: copier.copy_streams(source))
        if self._control.stop_reason is not None:
            raise PlanInterrupted
        self.profiles = copier.profiles
        self._references |= copier.references
        return copier.plans

    async def _describe_ahead(self, source: Source, names: Sequence[str]) -> None:
        if isinstance(source, ReadsSmallStreams):
            with suppress_shortcut_error(self._plugins.notices.log_event):
                spec = self._info.spec
                await source.describe_ahead([name for name in names if not streams.merge_stream_rules(spec, name).skip])

    async def choose_streams(
        self, source: Source, replaced: Collection[str] = (), *, has_bound_names: bool = False
    ) -> list[StreamPlan]:
        """Decide the settings of each stream. The result includes the skipped, missing and failed streams.

        The last two arguments are for a job that does not have the states of the earlier runs.

        Args:
            source: The open source.
            replaced: The streams whose copies the earlier runs have replaced.
            has_bound_names: Whether earlier runs have matched the task's field names, so that no sample is read.

        """
        job = self._info.job
        chosen = []
        try:
            names = await source.list_streams()
        except NoMatchingFile:
            if job.mode != "incremental" or job.replaces:
                raise
            return _plan_empty_inbox(job.stream_states)

        unmatched = find_unmatched_patterns(self._info, names)
        if not has_bound_names:
            await bind_shared_names(self._plugins, names)
        labels = assign_stream_labels(self._plugins, names)
        await self._describe_ahead(source, names)

        for name in names:
            state = job.stream_states.get(name)
            stream = replace(_recall_stream(name, state), label=labels[name], status="skipped")
            try:
                is_skipped = streams.merge_stream_rules(self._info.spec, name).skip
                if not is_skipped and self._plugins.binder.admit_table(name, is_first_look=True):
                    stream = await choose_stream(
                        self._plugins,
                        source,
                        name,
                        labels[name],
                        rules_hash=self._hash_rules(name),
                        was_replaced=name in replaced,
                    )
                    self._temporary.clear()
            except Exception as error:  # noqa: BLE001 -- the other streams continue
                stream = await self._mark_stream_failed(stream, error)
            chosen.append(stream)

        await check_cursor_field(self._info, source, chosen)
        await self._plugins.raise_held_alerts()
        return chosen + await self._plan_absent_streams(names, unmatched)

    def _hash_rules(self, name: str) -> str:
        return streams.hash_stream_rules(self._info.undated.spec, name, self._info.registry)

    async def _plan_absent_streams(self, names: Sequence[str], unmatched: Collection[str]) -> list[StreamPlan]:
        """Plan the streams that earlier runs or `[streams]` name, but that are not among the `names` of the source.

        `unmatched` lists the sections of `[streams]` that match no stream.
        """
        states = self._info.job.stream_states
        absent = []
        for name in sorted({*states, *unmatched} - {"", *names}):
            state = states.get(name)
            if name in unmatched and _is_required_stream(self._info, name):
                reason = (
                    f"the source no longer has it, but [streams] names it; {suggest_name(name, names)} {GONE_REMEDY}"
                )
                absent.append(replace(_recall_stream(name, state), status="failed", error=reason))
            else:
                absent += await self._report_missing_stream(name, state, configured=name in unmatched)
        return absent

    async def _report_missing_stream(
        self, name: str, state: StreamState | None, *, configured: bool
    ) -> list[StreamPlan]:
        """Alert once about a stream that the source no longer has, or a pattern in [streams] that matches none.

        Returns a list with its plan, whose status is "missing", or `[]` if there is nothing to report.
        """
        if state is not None and state.plan.sinks and state.plan.task_generation == self._info.job.generation:
            warning = "the source no longer has it; what was collected stays in the sinks"
        elif configured:
            warning = "no table matches this section of [streams]"
        else:
            return []

        # An API has the endpoints that the task names, so only an edit can remove one.
        is_left_out = has_endpoints(self._info.spec) or streams.merge_stream_rules(self._info.spec, name).skip
        if state and state.plan.sinks and is_left_out:
            return []
        if state is None or state.plan.status != "missing":
            await self._plugins.notices.raise_alert(f"table {name}: {warning}")
        return [replace(_recall_stream(name, state), status="missing", warnings=[warning])]

    async def _report_mixed_folders(self) -> None:
        """Alert about the files that the task wrote before it started over with a folder for each stream."""
        plugins = self._plugins
        if not plugins.info.job.generation or plugins.info.job.stream_states.keys() - {""}:
            return
        for index, table in enumerate(plugins.info.spec.sink):
            if plugins.info.registry.locate_output(table):
                with contextlib.suppress(CollectError):  # the streams report it
                    async with plugins.open_sink(index) as sink:
                        if isinstance(sink, Verifiable) and (await sink.read_history(plugins.info.job.key.task)).run:
                            self._warnings.append(MIXED_FOLDER_WARNING.format(table["path"]))
                            await plugins.notices.raise_alert(self._warnings[-1])

    async def _plan_stream(self, source: Source, stream: StreamPlan) -> FixedPlan:
        try:
            plan = await self._plan_shards(source, narrow_to_stream(self._plugins, stream))
        except Exception as error:  # noqa: BLE001 -- the other streams continue
            return FixedPlan((), streams=(await self._mark_stream_failed(stream, error),))
        self._temporary.clear()
        (agreed,) = plan.streams
        schema = "" if plan.schema is None else msgspec.json.encode(plan.schema).decode()
        return replace(plan, streams=(replace(agreed, source_state=plan.notes, schema=schema),))

    async def _mark_stream_failed(self, stream: StreamPlan, error: Exception) -> StreamPlan:
        """Return the plan of a stream that cannot run. Raises the error if the whole plan should be tried again."""
        await insert_owner_name(self._plugins, error)
        failure = self._describe_error(error, self.step)
        if failure.retryable:
            self._temporary.append(error)
            if self._info.job.attempt <= PATIENT_ATTEMPTS or len(self._temporary) >= MAX_FAILURES_IN_A_ROW:
                raise error
        generation = error.generation if isinstance(error, SinkConflict) else stream.sink_generation
        return replace(stream, status="failed", error=failure.error, fault=failure.fault, sink_generation=generation)

    async def _plan_shards(self, source: Source, plugins: JobPlugins) -> FixedPlan:
        """Plan the shards of one stream, check its sinks, and return the plan that `agree_on_plan` has chosen, if any.

        If a sink has lost its newest rows, plan again from a lower cursor. A small run may be published at once.
        """
        try:
            return await self._plan_with_sinks(source, plugins)
        except RewindNeeded as needed:
            return await self._plan_shards(source, rewind_job(plugins, needed))

    async def _plan_with_sinks(self, source: Source, plugins: JobPlugins) -> FixedPlan:
        info = plugins.info
        plan = await self._ask_source(source, plugins)
        if not source.declares_fields:
            await self._control.wait_interruptibly(lambda: bind_sampled_names(plugins, plan.shards, source.schema))

        self.step = JobStep("transform", "fields")
        bind_run_keys(plugins)

        if is_small_source(plugins.info, source):
            single = plugins.derive_plugins(replace(info.job, hints={**info.job.hints, "shards": 1}))
            whole = plan if len(plan.shards) == 1 else await self._ask_source(source, single)
            if len(whole.shards) == 1:
                published = await publish_plan(plugins, whole, self._control)
                if published:
                    self.published = published
                    return whole

        async with contextlib.AsyncExitStack() as stack:
            sinks = [
                await stack.enter_async_context(self._verify_sink(plugins, sink_index, source))
                for sink_index in range(len(info.spec.sink))
            ]
            bind_table_keys(plugins)  # only now, because a sink may know the keys of its rows
            await self._control.wait_interruptibly(lambda: self._review_earlier_rows(plugins, source, sinks))
            if self._control.stop_reason is not None:
                raise PlanInterrupted
            for index, sink in enumerate(sinks):
                if sink.effect is Effect.EXACTLY_ONCE:
                    self.step = info.name_sink_step(index)
                    agreed = await agree_on_plan(info, index, sink, plan)
                    await adopt_copied_stream(self._plugins.notices, plugins, sink, agreed, plan.shards)
                    return agreed
        return plan

    async def _review_earlier_rows(self, plugins: JobPlugins, source: Source, sinks: Sequence[Sink]) -> None:
        """Stop if the source was restored, and fill its new columns in the rows that the sinks have."""
        if plugins.info.job.cursor is None:
            return
        from node.execution.jobs.column_filling import fill_new_columns
        from node.execution.jobs.restored_source import refuse_restored_source

        self.step = self._source_step
        await refuse_restored_source(plugins, source)
        columns = find_new_columns(plugins, source) if isinstance(source, ListsColumns) else NewColumns()
        if columns.names and can_fill_columns(plugins.info):
            await fill_new_columns(plugins, source, sinks, columns)
            self._plugins.notices.adopt_messages(plugins.notices)

    async def _ask_source(self, source: Source, plugins: JobPlugins) -> FixedPlan:
        info = plugins.info
        self.step = self._source_step
        source.schema = Schema()
        source.source_state = {}
        source.highest_cursor = None
        if isinstance(source, HasTimeZone):  # one source plans all streams, and each has the zones of its own table
            source.context = replace_internal(source.context, time_zones=plugins.get_time_zones())
        hints = {**self._hints, **info.job.hints, "shard_bytes": choose_shard_bytes(info, self._sharded_streams)}
        request = replace(plugins.build_request(), hints=hints)
        if info.spec.limit:  # each shard counts only its own rows
            request = replace(request, hints={**request.hints, "shards": 1})
        shards = await self._control.wait_interruptibly(lambda: source.plan(request))
        if shards is None:
            raise PlanInterrupted
        await self._identify_server(source, [plugins])
        await identify_source_server(plugins, source)
        return self._fix_plan(source, plugins, shards)

    async def _identify_server(self, source: Source, planned: Sequence[JobPlugins]) -> None:
        """Ask the source for its id once, and only if one of these streams needs it."""
        is_needed = self._server_id is None and any(needs_server_id(stream.info) for stream in planned)
        if is_needed and isinstance(source, IdentifiesServer):
            self._server_id = (await source.identify_server()).database

    def _fix_plan(self, source: Source, plugins: JobPlugins, shards: Sequence[ShardPlan]) -> FixedPlan:
        """Run the `BEFORE_RUN` checks on the shards that the source has just planned, and build the plan."""
        info = plugins.info
        job = info.job
        if any(shard.restarts for shard in shards) and not info.can_discard_run:
            shards = [replace(shard, restarts=False) for shard in shards]
        run = PlannedRun(
            plugins=plugins,
            source=source,
            shards=shards,
            notices=self._plugins.notices,
            state={**source.source_state},
            server_id=self._server_id or "",
        )
        for check in BEFORE_RUN:
            check(run)
        if may_append_rows_again(run):
            shards = [replace(shard, may_repeat_rows=True) for shard in shards]
        schema = msgspec.to_builtins(source.schema) if source.schema.fields else None
        return FixedPlan(tuple(shards), job.since, run.state, schema, (job.stream,) if job.stream else ())

    @contextlib.asynccontextmanager
    async def _verify_sink(self, plugins: JobPlugins, index: int, source: Source) -> AsyncIterator[Sink]:
        """Yield a new sink, and close it afterwards. If it is `Verifiable`, first check it with `verify_sink`.

        That compares its past runs with the mesh's, and stores the task's identity in it. For one of several streams,
        the foreign keys and triggers of its table are noted too.
        """
        self.step = plugins.info.name_sink_step(index)
        sink = await plugins.create_sink(index)
        try:
            if isinstance(sink, Verifiable):
                await compare_with_twin_cursor(plugins, index, source, sink)
                await verify_sink(plugins, index, sink, may_rewind=True)
                self._plugins.notices.adopt_messages(plugins.notices)
            stream = plugins.info.stream_name
            if stream and isinstance(sink, HasReferences) and (index, stream) not in self._references:
                self._references[index, stream] = await sink.find_references(plugins.info.job.key.task)
            yield sink
        finally:
            with contextlib.suppress(Exception):  # the plan is stored whatever happens here
                await self._plugins.shut_down(sink, plugins.info.name_sink_step(index))


async def agree_on_plan(info: JobInfo, index: int, sink: Sink, plan: FixedPlan) -> FixedPlan:
    """Return the plan of this run. The first plan stored in the sink wins.

    On both sides of a network partition a steward may plan the same run. The source, or the number of nodes, may look
    different there, so the plans may differ. Each side would then publish its own shards, duplicating rows. So the plan
    is stored in the sink as the position of a shard named "plan", which only one side can move from null.
    """
    context = info.build_sink_context(index, shard="plan")
    own = info.checkpoints.encrypt(msgspec.to_builtins(plan))
    if isinstance(sink, OpensAtPosition):
        stored = (await sink.open_at(context, own)).position
    else:
        stored = (await sink.open(context)).position

    if stored is None:
        try:
            await sink.commit(None, Checkpoint(own))
        except PositionMoved as moved:
            stored = moved.position
    return plan if stored in (None, own) else msgspec.convert(info.checkpoints.decrypt(stored), FixedPlan)


def collects_several_streams(info: JobInfo, source: Source) -> bool:
    """Check whether the run has a plan, a cursor and a destination for each stream."""
    combined = info.spec.combine_streams or info.spec.mode == "range"
    return not combined and source.has_streams(source.options)


def narrow_to_stream(plugins: JobPlugins, stream: StreamPlan) -> JobPlugins:
    """Return the plugins of the job, narrowed to one of its streams, with that stream's cursor and source state."""
    state = plugins.info.job.stream_states.get(stream.name)
    notes = state.source_state if state and continues_stream(stream, state) else {}
    return plugins.derive_plugins(replace(narrow_job(plugins.info.job, stream, state), notes=notes))


def appends_all_rows(info: JobInfo, stream: StreamPlan) -> bool:
    """Check whether each run adds all rows of the stream to a sink again."""
    if stream.mode != "full":
        return False
    for table in streams.narrow_spec(info.spec, stream, info.registry).sink:
        traits = info.registry.get_sink_traits(table)
        default_mode = "replace" if "replace" in traits.modes else "append"
        if traits.is_log or (table.get("mode") or default_mode) == "append":
            return True
    return False


def continues_stream(stream: StreamPlan, state: StreamState) -> bool:
    """Check whether a stream is read from where its last run ended, and not from its beginning."""
    return state.plan.generation == stream.generation and state.plan.reload >= stream.reload


async def narrow_to_only_stream(plugins: JobPlugins, source: Source) -> JobPlugins:
    """Return the plugins of a task with a single stream. Its sinks get the source's key if they need one."""
    info = plugins.info
    job = info.job
    spec = info.spec
    # At a site, `_site` in a key may mean a column of the source. Only the description of the stream can tell.
    may_name_site_column = info.names_site_in_key() and not source.captures_changes
    has_batch_key = needs_batch_key(info, "")
    if not (streams.needs_source_key(spec, info.registry) or may_name_site_column or has_batch_key):
        return plugins

    state = job.stream_states.get("")
    earlier = state.plan if state and state.published and state.plan.generation == job.generation else None
    choose = functools.partial(streams.choose_stream_settings, spec, "", registry=info.registry, has_cursor=True)
    if has_batch_key:
        stream = await plan_with_batch_key(plugins, "", choose, earlier=earlier, has_rows=job.cursor is not None)
    else:
        stream = choose(await source.describe_stream(""))
        if earlier is not None:
            stream = continue_only_stream(info, stream, earlier)
    stream = replace(stream, generation=job.generation, task_generation=job.generation)
    narrowed = plugins.derive_plugins(replace(job, stream=stream))

    since = job.since
    if since is not None and narrowed.info.spec.incremental is not None:
        if narrowed.info.spec.incremental.lag and not (
            source.deduplicates_overlap or has_keys_in_all_sinks(narrowed.info.spec)
        ):
            raise Permanent(
                f"lag needs a key, and {stream.warnings[0]}",
                code="key",
                remedy=(Phrase("set-key", "set key in [sink]"), ", or remove lag"),
            )
        if not since.inclusive:  # the steward does not know the key
            since = Since(since.field, *compute_lower_bound(narrowed.info.spec, since.value))
    return plugins.derive_plugins(replace(narrowed.info.job, since=since))


async def choose_stream(
    plugins: JobPlugins, source: Source, name: str, label: str, *, rules_hash: str, was_replaced: bool
) -> StreamPlan:
    """Decide the settings and the generation of a stream, and where it starts reading."""
    info = plugins.info
    job = info.job
    spec = info.spec
    state = info.job.stream_states.get(name)
    described = await source.describe_stream(name)
    field = streams.choose_cursor_field(spec, streams.merge_stream_rules(spec, name))
    has_cursor = bool(field or source.resumes_last_run) and await source.has_field(described, field)
    # These sources need no cursor field: they compare each run with the last one, or continue at an offset.
    has_cursor |= source.compares_runs or isinstance(source, ReadsOffsets)

    reset = streams.find_last_reset(job.stream_resets, name)
    has_same_rules = state is not None and state.plan.rules_hash == rules_hash
    if state and has_same_rules and (not job.run_policy.tracks_edits or state.plan.task_generation == job.generation):
        was_replaced = streams.replaces_copy(state.plan)  # a command with other options has another state

    def choose(stream: Stream) -> StreamPlan:
        return streams.choose_stream_settings(
            spec, name, stream, info.registry, has_cursor=has_cursor, was_replaced=was_replaced
        )

    if needs_batch_key(info, name):
        starts_over = state is None or state.plan.task_generation != job.generation or reset > state.plan.reset
        kept = state if has_same_rules and not starts_over else None
        earlier = kept.plan if kept and kept.published else None
        has_rows = bool(kept and kept.published_with_records)
        stream = await plan_with_batch_key(plugins, name, choose, earlier=earlier, has_rows=has_rows)
    else:
        stream = choose(described)
    stream = replace(stream, label=label, task_generation=job.generation, rules_hash=rules_hash, reset=reset)
    stream = replace(stream, reload=max(job.reload, state.plan.reload if state else 0))
    stream = plan_stream_start(info, replace(stream, serial=source.resumes_last_run), state)
    is_skipped_in_retry = name in job.hints.get(PUBLISHED_STREAMS_HINT, {})
    if state and state.published_with_records and continues_stream(stream, state) and not is_skipped_in_retry:
        streams.refuse_repeated_rows(spec, stream)

    narrowed = streams.narrow_spec(spec, stream, info.registry)
    warnings = list(stream.warnings)
    if label:
        warnings.append(f"written as {label!r}, because another name differs only in case")
    if stream.mode != "incremental":
        return replace(stream, cursor=None, warnings=warnings)

    # Without a cursor field, the cursor is the position at which the last run ended.
    if narrowed.incremental is None:
        return replace(stream, since=(stream.cursor, False), warnings=warnings)
    if narrowed.incremental.lag and not (source.deduplicates_overlap or has_keys_in_all_sinks(narrowed)):
        warnings.append("lag does not apply, because it has no key")
    return replace(stream, since=compute_lower_bound(narrowed, stream.cursor), warnings=warnings)


def _is_required_stream(info: JobInfo, name: str) -> bool:
    """Check whether the run fails a table that `[streams]` names if the source lacks it.

    It does not if the table is skipped, or if `name` is a pattern.
    """
    return not (is_stream_pattern(name) or streams.merge_stream_rules(info.spec, name).skip)


def _plan_empty_inbox(states: Mapping[str, StreamState]) -> list[StreamPlan]:
    """Plan a run that has found no file, by marking the sheets of earlier files as skipped.

    The result always names a stream, because a plan without any would be taken for the plan of a single-stream task.
    """
    names = [name for name, state in states.items() if name and state.plan.sinks]
    return [replace(_recall_stream(name, states.get(name)), status="skipped") for name in names or ["*"]]


def _recall_stream(name: str, state: StreamState | None) -> StreamPlan:
    """Return the last plan of a stream, for a run that does not collect it. Without `state`, it has generation -1."""
    if state is None:
        return StreamPlan(name, generation=-1, task_generation=-1)
    return replace(
        state.plan, cursor=state.cursor, error="", fault=None, warnings=[], missing_field="", source_state={}, schema=""
    )


def assign_stream_labels(plugins: JobPlugins, names: Sequence[str]) -> dict[str, str]:
    """Map stream names to labels, the names under which case twins are written. Other streams map to "".

    Many databases and file systems ignore case, so streams whose names differ only in case would overwrite each other.
    The first of them needs no label, and a stream keeps its label in later runs.
    """
    labels = {name: state.plan.label for name, state in plugins.info.job.stream_states.items()}
    taken = {name.casefold() for name in labels}
    for name in sorted(set(names) - labels.keys(), reverse=True):  # the name in lower case comes first
        sinks = map(plugins.read_sink_options, range(len(plugins.info.spec.sink)))
        collides = name.casefold() in taken and not all(sink.is_case_sensitive(options) for sink, options in sinks)
        labels[name] = f"{name}_{streams.hash_stream_name(name)}" if collides else ""
        taken.add(name.casefold())
    return labels


def find_unmatched_patterns(info: JobInfo, names: Sequence[str]) -> list[str]:
    """Return the sections of `[streams]` that match no stream. Raises Permanent for a name that no run has seen.

    A misspelt name must stop the run, because its table may be meant to skip a stream or to mask its values. So
    must a pattern that selects streams with `skip = false`, as `collect copy --table` writes it.
    """
    unmatched = [pattern for pattern in info.spec.streams if not any(matches_name(pattern, name) for name in names)]
    for pattern in unmatched:
        is_needed = not is_stream_pattern(pattern) or info.spec.streams[pattern].skip is False
        # An unmatched pattern is itself recorded as a missing stream. That entry does not prove that it ever matched.
        known = [name for name in info.job.stream_states if name != pattern or not is_stream_pattern(name)]
        if is_needed and not any(matches_name(pattern, name) for name in known):
            hint = suggest_nearest_name(pattern, names, f"check the name; it has: {', '.join(names[:50])}")
            problem = Phrase("no-stream", f"has no table {pattern!r}, which [streams] names", {"name": pattern})
            raise Permanent(f"{problem}; {hint}", code="options")
    return unmatched


async def check_cursor_field(info: JobInfo, source: Source, chosen: Sequence[StreamPlan]) -> None:
    """Raise Permanent if no stream of a new task has a cursor. The field in [incremental] is probably misspelt."""
    spec = info.spec
    section = info.spec.incremental
    if section is None or any(state.published for state in info.job.stream_states.values()):
        return

    rules = [(stream, streams.merge_stream_rules(spec, stream.name)) for stream in chosen]
    wanting = [stream for stream, rule in rules if streams.choose_cursor_field(spec, rule) and not rule.skip]
    all_lack_field = all(
        stream.missing_field == section.field or (stream.fault and stream.fault.column == section.field)
        for stream in wanting
    )
    if wanting and all_lack_field:
        described = [await source.describe_stream(stream.name) for stream in wanting[:MAX_LISTED_NAMES]]
        fields = {field.name for stream in described for field in stream.schema.fields}
        hint = f"; {suggest_name(section.field, fields)}" if fields else ""
        problem = f"no table has the field {section.field!r}; correct it in [incremental]"
        raise Permanent(f"{Phrase('no-cursor', problem, {'name': section.field})}{hint}", code="field")
