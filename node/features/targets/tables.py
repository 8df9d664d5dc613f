"""Plans the tables of one target: reads their state from the sink, and builds their jobs, as a steward would.

In the sink, the id of a run is the time at which it began, so that the calls of a command need no shared state. It ends
with a digest of what its positions depend on. An interrupted incremental run with the same digest is continued.
"""

import functools
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node._plugin.bookmarks import RESTORED_HINT, decode_bookmarks
from collect_node._plugin.data import Bookmark
from collect_node._plugin.final_state import read_final_state
from collect_node._plugin.notices import as_warning
from collect_node._plugin.runs import build_superseded_error
from collect_node.plugin import Checkpoint, SinkHistory, Source, WritesFiles
from node.core.protocol.jobs import (
    ACCEPT_NEW_HINT,
    CHANGED_HINT,
    RETRIED_RUN_HINT,
    FixedPlan,
    Job,
    JobKind,
)
from node.core.protocol.streams import narrow_job
from node.execution.checks.rewinds import may_be_restored
from node.execution.checks.shared_names import bind_sampled_names
from node.execution.host.job_info import JobInfo
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs import planning
from node.execution.jobs.failures import describe_stream_failure
from node.execution.jobs.source_identity import may_reveal_values
from node.execution.jobs.stream_starts import plan_stream_start
from node.execution.pipeline.bookmarks import (
    describe_rejected_rows,
    dismisses_rejected_rows,
    find_cursor,
    hash_parts,
    select_names,
)
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity
from node.features.targets.model import TargetStatus
from node.features.targets.origins import hash_reading, hash_source
from node.features.targets.starts import KnownTable, read_valid_history, refuse_full_sweep
from node.features.targets.states import TargetTableState, decode_table_state, encode_table_state
from node.spec.connections import strip_connection_url
from node.spec.effective import compute_lower_bound
from node.spec.schedule import format_run_instant
from node.spec.stream_sources import has_endpoints
from node.spec.streams import REPEATED_ROWS, hash_stream_rules, merge_stream_rules
from plugins.catalog.capabilities import IdentifiesServer, ServerIdentity
from state.facts import BoundNames, StreamPlan, StreamState


@dataclass(kw_only=True)
class PlannedTable:
    """A table that is ready to be read. `plan`: None if its source has no shards. `state`: before the run."""

    plugins: JobPlugins
    plan: FixedPlan | None
    state: TargetTableState
    is_hidden: bool
    rejected: int | None = None
    """The `Bookmark.rejected` of the earlier runs."""

    def advance_state(self, end: Checkpoint) -> TargetTableState:
        """Return the state after a run that has ended here."""
        job = self.plugins.info.job
        before = self.state.stream
        rows = end.committed_records or 0
        stream = replace(
            before,
            published=job.sink_run,
            published_with_records=job.sink_run if rows else before.published_with_records,
        )
        if job.mode != "full":
            cursor = find_cursor(job, end) if job.since or not self.plan else None
            notes = job.notes | (self.plan.notes if self.plan else {}) | read_final_state(end.position)
            stream = replace(stream, cursor=cursor, source_state=notes)
        names = (job.names or BoundNames()).add(self.plugins.binder.found)
        columns = names.columns if job.run_policy.keeps_state_in_sink else {}  # the ledger has them
        names = BoundNames(columns, names.bound)
        return replace(self.state, stream=stream, rows=rows, names=select_names(names, stream.plan.name) or None)

    def build_bookmark(self, end: Checkpoint) -> Bookmark:
        bookmark = encode_table_state(self.plugins, self.advance_state(end), is_hidden=self.is_hidden)
        return replace(bookmark, rejected=self.rejected)


class TablePlanner(planning.RunPlanner):
    """The planner of one target. `may_continue`: its last error does not rule out the plan of an earlier run.

    Each table ends up in `tables`, in `finished` if the run has published it already, or in `failed`.
    """

    def __init__(self, task: JobInfo, plugins: JobPlugins, *, may_continue: bool) -> None:
        super().__init__(plugins, JobControl(), functools.partial(describe_stream_failure, plugins=plugins))
        assert task.job.past is not None
        self._past = task.job.past
        self._run = f"{task.job.sink_run} {self._past.created_ms[0]}"
        self._retried_run: str = task.job.hints.get(RETRIED_RUN_HINT, "")
        self._template = hash_source(task)
        self._address = hash_source(plugins.info, template=task)
        self._spec = task.undated.task_spec
        self._listing = hash_parts(self._spec.targets and strip_connection_url(self._spec.targets.source or {}))
        self._server = ServerIdentity()
        self._known: dict[str, str] = {}
        self._restored_tables: tuple[str, ...] = ()
        self._may_continue = may_continue
        self._accepts_new = ACCEPT_NEW_HINT in task.job.hints
        changed_ms = plugins.info.job.hints.get(CHANGED_HINT)
        self._oldest_valid_run = _format_run_start(changed_ms) if changed_ms else ""
        """The rows of earlier runs may be those of another version of the target."""
        self._stored: dict[str, tuple[SinkHistory, TaskIdentity | None, TargetTableState | None]] = {}
        self.tables: list[PlannedTable] = []
        self.finished: list[TargetTableState] = []
        self.failed: list[StreamPlan] = []

    async def plan_tables(self, status: TargetStatus) -> None:
        """Plan each table of the target. The user is told if a table of its earlier runs is gone."""
        known = self._known = status.tables
        self._restored_tables = status.restored_tables
        async with self._plugins.open_source() as source:
            if isinstance(source, IdentifiesServer) and self._spec.mode == "incremental":
                self._server = await source.identify_server()
                self._server_id = self._server.database

            if not planning.collects_several_streams(self._info, source):
                await self._read_states({"": ""})
                await self._bind_combined_streams(source)
                await self._plan_table(source, self._choose_only_stream(source))
                return

            labelled = {name: StreamState(StreamPlan(name, label)) for name, label in known.items() if name}
            earlier = self._plugins.derive_plugins(replace(self._info.job, stream_states=labelled))
            await self._read_states(planning.assign_stream_labels(earlier, await source.list_streams()))

            chosen = await self.choose_streams(source)
            self._hints["full_streams"] = sum(stream.mode == "full" and not stream.status for stream in chosen)
            self._hints["incremental_streams"] = sum(stream.mode == "incremental" for stream in chosen)
            self.failed += [stream for stream in chosen if stream.status == "failed"]
            # A table has a status only if this run does not collect it: it is skipped, missing or has failed.
            for stream in (stream for stream in chosen if not stream.status):
                try:
                    await self._plan_table(source, stream)
                except Exception as error:  # noqa: BLE001 -- the other tables continue
                    self.failed.append(await self._mark_stream_failed(stream, error))

    async def plan_again(self, table: PlannedTable) -> None:
        """Replace the plan of a table whose job now begins at another value."""
        async with self._plugins.open_source() as source:
            table.plan = await self._ask_source(source, table.plugins)

    async def _read_states(self, labels: dict[str, str]) -> None:
        """Give the job what the sink knows about these tables."""
        job = self._info.job
        refreshes = any(_apply_resets(job).stream_resets.values())
        states = {}
        self.step = self._info.name_sink_step(0)
        for name, label in labels.items():
            if merge_stream_rules(self._info.spec, name).skip:
                continue

            table = self._plugins.derive_plugins(replace(job, stream=StreamPlan(name, label) if name else None))
            history = await read_valid_history(table, refreshes=refreshes)
            identity = decode_identity(history.identity)
            state = decode_table_state(table, history)
            self._stored[name] = history, identity, state
            if state is not None:
                plan = replace(state.stream.plan, name=name)  # a table has no name while it is the only one
                if not refreshes:
                    refuse_full_sweep(self._info, plan)
                states[name] = self._restore_stream(replace(state.stream, plan=plan), identity)
                names = replace(state.names, columns={}) if state.names and self._accepts_new else state.names
                self._plugins.binder.add_earlier_names(names)
                job = replace(job, names=(job.names or BoundNames()).add(names))

        self.step = self._source_step
        planner = self._plugins.derive_plugins(replace(_apply_resets(job), stream_states=states))
        planner.notices = self._plugins.notices
        self._plugins = planner
        self._info = planner.info

    def _restore_stream(self, stream: StreamState, identity: TaskIdentity | None) -> StreamState:
        """A refresh reuses a generation that was begun but never published, and ends that of another task."""
        job = self._info.job
        if identity is None:
            return stream
        plan = replace(stream.plan, sink_generation=identity.generation - 1)
        is_foreign = not (identity.belongs_to_task(self._past) or job.run_policy.keeps_state_in_sink)
        if is_foreign and job.replaces and job.mode != "full":
            plan = replace(plan, task_generation=-1)
        return replace(stream, plan=plan)

    def _choose_only_stream(self, source: Source) -> StreamPlan:
        """Do what `choose_stream` does for one of several."""
        job = self._info.job
        spec = self._info.spec
        state = job.stream_states.get("")
        stream = replace(
            state.plan if state else StreamPlan(""),
            task_generation=job.generation,
            reset=job.stream_resets.get("*", 0),
            reload=job.reload,
            warnings=[],
        )
        stream = plan_stream_start(self._info, stream, state)
        cursor = stream.cursor
        stream = replace(stream, mode=spec.mode, cursor_field="")
        if spec.incremental is not None:
            return replace(stream, cursor_field=spec.incremental.field, since=compute_lower_bound(spec, cursor))
        return stream if cursor is None or source.sharded else replace(stream, since=(cursor, False))

    async def _plan_table(self, source: Source, stream: StreamPlan) -> None:
        """Add a table to `tables`, or to `finished` if an earlier attempt at this run has published it."""
        history, identity, state = self._stored[stream.name]
        has_same_version = history.run >= self._oldest_valid_run
        if state and state.stream.run == self._run and has_same_version:
            await self._repeat_publication(state.stream)
            self.finished.append(state)
            return

        now = self._describe_table(stream)
        if state:
            is_listed = stream.name in self._known
            known = KnownTable(plugins=self._plugins, before=state, now=now, identity=identity, is_listed=is_listed)
            stream = known.plan_start()
            if self._is_appended_already(stream, state.stream) and has_same_version:
                await self._repeat_publication(state.stream)
                self.finished.append(state)
                return

        job = self._narrow_job(stream, has_positions=not (source.sharded or stream.cursor_field))
        if stream.name in self._restored_tables and job.cursor is not None:
            job = replace(job, hints={**job.hints, RESTORED_HINT: True})
        plugins = self._plugins.derive_plugins(job)
        if not stream.name:
            plugins = await planning.narrow_to_only_stream(plugins, source)
            if keyed := plugins.info.job.stream:
                stream = replace(
                    stream,
                    sinks=keyed.sinks,
                    warnings=keyed.warnings,
                    batch_key=keyed.batch_key,
                    ignores_batch_key=keyed.ignores_batch_key,
                )

        plugins.notices.pending = self._plugins.notices.pending
        plan = await self._ask_source(source, plugins) if source.sharded else None
        if plan and may_be_restored(plugins.info, source.highest_cursor):
            from node.execution.jobs.restored_source import refuse_restored_source

            await refuse_restored_source(plugins, source)
        if plan and not source.declares_fields:
            await bind_sampled_names(plugins, plan.shards, source.schema)
        _warn_of_settings(plugins, stream, state if job.run_policy.keeps_state_in_sink else None)

        assert job.past is not None
        # The ids differ if the table continues an interrupted run, whose plan or cursor may not reach the newest rows.
        is_outdated = job.sink_run != job.key.run and (plan or stream.cursor_field)  # a run for newer rows follows
        reload = 0 if job.run_policy.keeps_state_in_sink else now.stream.plan.reload
        before = StreamState(
            replace(stream, cursor=None, since=None, reload=reload),
            run="" if is_outdated else self._run,
            published_with_records=job.past.last_run_with_records,
        )
        state = replace(now, stream=before)
        is_hidden = await may_reveal_values(plugins, source)
        rejected = self._report_rejected_rows(plugins, stream)
        self.tables.append(
            PlannedTable(plugins=plugins, plan=plan, state=state, is_hidden=is_hidden, rejected=rejected)
        )

    def _is_appended_already(self, stream: StreamPlan, before: StreamState) -> bool:
        """Check whether this is a retry, and the retried run or a later one has appended the table."""
        if not self._retried_run or stream.generation != before.plan.generation:
            return False
        run, _, created_ms = before.run.partition(" ")
        is_own_task = created_ms == str(self._past.created_ms[0])
        return is_own_task and run >= self._retried_run and planning.appends_all_rows(self._info, stream)

    def _hash_rules(self, name: str) -> str:
        """Leave out the values of the target. A change of the list is no edit of the task, and must drop no rows."""
        return hash_stream_rules(self._spec, name, self._info.registry)

    def _describe_table(self, stream: StreamPlan) -> TargetTableState:
        template = self._template
        address = self._address
        if has_endpoints(self._spec):  # a part of the address is in `[streams]`
            template = hash_parts(template, self._hash_rules(stream.name))
            address = hash_parts(address, hash_stream_rules(self._info.undated.spec, stream.name, self._info.registry))

        server = self._server
        return TargetTableState(
            stream=StreamState(stream),
            template=template,
            address=address,
            listing=self._listing,
            database=server.database and hash_parts(server.database),
            reading=server.database and hash_reading(self._info, stream.name, server),
        )

    def _report_rejected_rows(self, plugins: JobPlugins, stream: StreamPlan) -> int | None:
        """Warn of the rows that earlier calls of a command have rejected, and count them. A mesh keeps the rows."""
        if not plugins.info.job.run_policy.keeps_state_in_sink or stream.mode == "full":
            return None

        history, _, state = self._stored[stream.name]
        if not (state and planning.continues_stream(stream, state.stream)) or dismisses_rejected_rows(self._spec):
            return 0

        count = sum(bookmark.rejected or 0 for bookmark in decode_bookmarks(history.bookmarks).values())
        if count:
            rerun = plugins.info.suggest_rerun() if plugins.info.replayable else None
            plugins.notices.report(as_warning(describe_rejected_rows(count, stream.name, rerun)))
        return count

    async def _repeat_publication(self, stream: StreamState) -> None:
        """A folder shows the files of a run after the atomic step, and a node may have died in between."""
        if self._info.get_sink_traits(0).has(WritesFiles):
            job = replace(
                self._info.job, stream=stream.plan, generation=stream.plan.generation, origin=stream.published
            )
            plugins = self._plugins.derive_plugins(job)
            async with plugins.open_sink(0) as sink:
                await sink.publish(plugins.info.build_summary(0, (), 0))

    def _narrow_job(self, stream: StreamPlan, *, has_positions: bool) -> Job:
        """Build the job of a table. `has_positions`: each of its runs continues at the position of the last one."""
        history, identity, _ = self._stored[stream.name]
        whole = self._info.job
        state = whole.stream_states.get(stream.name)
        job = narrow_job(whole, stream, state)
        past = job.past
        assert past is not None

        digest = hash_parts(self._address, stream.generation, stream.reset, stream.reload)[:6]
        run = f"{_format_run_start(job.load_ms)}-{digest}"
        if history.run >= run:
            raise build_superseded_error(whole.key.run, history.run)

        # `identity.run` began last. It can be continued if it is unpublished, and its positions mean the same
        # (`digest`).
        begun = identity.run if identity and history.run < identity.run <= run and identity.run.endswith(digest) else ""
        if stream.mode == "full" and begun < self._oldest_valid_run:
            begun = ""
        # Each call of a command is a new task. Adopt the identity of the earlier call, so that the sink is not foreign.
        adopts_identity = job.run_policy.keeps_state_in_sink
        if adopts_identity and identity and identity.is_command and not identity.belongs_to_task(past):
            past = replace(past, created_ms=(*past.created_ms, identity.created_ms))
            if self._info.needs_encryption:  # the key of its positions is gone
                begun = ""
        # A reload brings back what its own table has lost.
        if state and stream.reload > state.plan.reload and identity and identity.belongs_to_task(past):
            past = replace(past, accept_sink=True)
        may_resume = begun == run or has_positions or self._may_continue

        notes = state.source_state if state and planning.continues_stream(stream, state) else {}
        return replace(
            job,
            key=replace(job.key, run=run, kind=JobKind.SOLO.value, shard="0"),
            origin=begun if may_resume else "",
            past=past,
            notes=notes,
            is_first_run=identity is None,
            stream=job.stream if stream.name else None,
            stream_states={} if stream.name else whole.stream_states,
        )


def _format_run_start(ms: int) -> str:
    return f"{format_run_instant(ms)}-{ms % 1000:03d}"


def _warn_of_settings(plugins: JobPlugins, stream: StreamPlan, earlier: TargetTableState | None) -> None:
    """Give the warnings of a table's plan, except those that the `earlier` call of a command has shown already."""
    shown = set(earlier.stream.plan.warnings) - {REPEATED_ROWS} if earlier else set()
    for warning in stream.warnings:
        if warning not in shown:
            plugins.notices.report(as_warning(f"{stream.name}: {warning}" if stream.name else warning))


def _apply_resets(job: Job) -> Job:
    """A refresh of a target is one of all its tables. A command has no lasting revisions, so it takes its time."""
    reset = max(job.target_resets.get(job.target, 0), job.stream_resets.get("*", 0))
    reload = max(job.target_reloads.get(job.target, 0), job.reload)
    if not job.run_policy.keeps_state_in_sink:
        return replace(job, reload=reload, stream_resets=job.stream_resets | {"*": reset})
    return replace(
        job, generation=0, reload=job.load_ms if reload else 0, stream_resets={"*": job.load_ms} if reset else {}
    )
