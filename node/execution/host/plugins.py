"""Creates and initializes the plugins that a task names, with their options and their context."""

import functools
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeVar

import msgspec

from collect_node._plugin.bookmarks import LAST_RESULT_KEY, LAST_RESULTS_HINT
from collect_node._plugin.changes import ChangeContext, TableState
from collect_node._plugin.context import MAX_DOWNLOAD, NO_CACHE, NO_SCOPE, Budget, InternalContext, replace_internal
from collect_node._plugin.data import Bookmark, Checkpoint, SinkContent
from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import (
    CollectContext,
    CollectRequest,
    Permanent,
    Plugin,
    PluginContext,
    Position,
    Retryable,
    RoutesChanges,
    Schema,
    ShardPlan,
    Since,
    Sink,
    Source,
    Transform,
    Verifiable,
)
from collect_node.schema.access import TenantPolicy
from collect_node.schema.spec import TaskSpec
from node.base.calls import Ask
from node.base.problems import Refused
from node.core.protocol.jobs import (
    CHANGED_HINT,
    CONCURRENCY_HINT,
    CONNECTION_TEST,
    PAGE_END_HINT,
    Job,
    JobKey,
    JobKind,
    JobStep,
)
from node.core.protocol.run_notes import select_source_fields
from node.execution.host.binding import NameBinder, TaskNames
from node.execution.host.change_rules import build_change_context, locate_change_sink
from node.execution.host.column_uses import describe_column_uses
from node.execution.host.credentials import JobCredentials, UsedCredentials
from node.execution.host.dead_letters import ReplaySource
from node.execution.host.endpoint_source import EndpointSource
from node.execution.host.job_info import BufferStatus, JobInfo, parse_run_instant, read_job_info, replaces_rows
from node.execution.host.notices import JobNotices, TakesNotices
from node.execution.host.outside_errors import shut_down_outside_plugin
from node.execution.host.plugin_calls import CheckRunReading, FindSinkOwner, PluginSettings, SinkOwner, TenantCache
from node.execution.host.plugin_context import RateLimiter, TaskLocks, Unlimited
from node.execution.host.plugin_host import PluginHost
from node.execution.host.records import protect_verbatim_fields
from node.execution.host.rotation import JobRotation
from node.execution.host.row_origins import Provenance, SourceFindings
from node.execution.host.shared_rate import (
    BACKGROUND_PRIORITY,
    SharedRate,
    TenantResources,
    ensure_key_client,
    qualify_rate_key,
)
from node.execution.host.time_zones import JobTimeZones, SourceZone
from node.spec import connections
from node.spec.addresses import reads_all_schemas
from node.spec.effective import get_program_name, has_keys_in_all_sinks
from node.spec.functions import get_function_name
from node.spec.masks import hides_field, hides_values, list_mask_secrets
from node.spec.outside_plugins import RESERVED_KEYS
from node.spec.own_tables import OWN_TABLES, explain_own_tables, list_namesakes, would_read_copies, writes_into_source
from node.spec.stream_sources import has_endpoints
from node.spec.streams import (
    fill_stream_name,
    has_placeholder,
    list_all_transforms,
    merge_stream_rules,
    narrow_to_endpoint,
)
from node.spec.tenant_grants import UPSTREAM, explain_grant, may_run_program
from plugins.catalog.capabilities import DisposableState, DisposesState
from plugins.catalog.registry import is_built_in
from plugins.catalog.traits import TRAITS, get_proxy_name, get_traits, is_download
from plugins.http.session import CONNECTIONS_PER_HOST, MAX_CONNECTIONS
from plugins.shared.options.decoding import decode_options
from plugins.shared.tables.names import ALL_SCHEMAS
from state.facts import Fields

UNENCODABLE = (ValueError, TypeError, OverflowError, RecursionError)
"""Errors that encoding a report can raise if a plugin put an unsupported value into it."""
_EndT = TypeVar("_EndT", bound=Source | Sink)
_UNLIMITED = Unlimited()
_PLANNED = (JobKind.PLAN, JobKind.SHARD)
_NO_CHANGES = ChangeContext()
_SINGLE_SHARD = ShardPlan(key="0")
_RESERVED_KEYS = RESERVED_KEYS["source"]
_RESERVED_SINK_KEYS = RESERVED_KEYS["sink"]
_MAX_BATCH_SECONDS = 0.5
"""Seconds of the rate limit that one row batch may use. Small row batches keep progress and pauses smooth."""
MAX_TENANT_BATCH_BYTES = 64 << 20
"""Caps `limits.batch_bytes` for isolated tenants, which share the memory of the node."""
COLUMNAR_BATCH = (32_768, 4 << 20)
"""The default records and bytes of a columnar row batch. Smaller ones cost more per row, larger ones only memory."""


async def _check_run_reading(ask: Ask, job: JobKey) -> bool:
    try:
        return await ask(CheckRunReading(job.task, job.run))
    except Refused as refused:
        raise Retryable(str(refused)) from None


@dataclass
class _SinkStatus:
    """Caches what the streams of a job find out about their only sink.

    Attributes:
        is_other_place: Whether it is certain that no table of the sink is a source table; None until that is checked.

    """

    is_other_place: bool | None = None


class PluginAccess(NamedTuple):
    """The folders, network, credentials and services that a plugin may use, independent of its other options.

    Attributes:
        context: A context that has no options and belongs to no job yet.
        connection: The named connection of the plugin, if it has one.

    """

    context: PluginContext
    connection: connections.Connection | None


class OwnTables(Permanent):
    """A sink would write into a table that the source reads."""


class JobPlugins:
    """Creates the source, the transforms and the sinks of one job, and holds the state that they share.

    Code that creates no plugin should take only the part that it needs: `info`, `credentials` or `notices`.

    **The job and its process**

    - `info`: The job, its spec, and the information that is derived from them.
    - `process_host`: The services of the process, without the restrictions of an isolated tenant.
    - `credentials`: The connections and secrets that the job reads.
    - `notices`: The warnings, alerts and log lines of the job.
    - `limiter`: The job's share of `limits.rate`, which the steward may change while the job runs.
    - `budget`: What the source waits for: the limiter, and in the job of a target also the rate of that target.

    **What the job learns about its source and its sinks**

    - `source_findings`: What the plan has seen of the source, such as its highest cursor value.
    - `source_server`: The time zone of the source's server.
    - `provenances`: The origin of the rows in each sink that upserts, by its index, once it has been checked.
    - `stale_sinks`: The indexes of the sinks in which this refresh may leave earlier rows, once they have been checked.
    - `buffer_status`: At a site, the status that the buffer has reported.
    - `new_fields`: The `JobCounts.fields` that the job's shard has collected so far.

    **Set from outside, for some jobs only**

    - `drain_job`: Makes the job commit and stop. It is set for a shard with a remote sink.
    - `is_run_reading`: Tells whether the run is still reading. It is set if another job runs this one, not a steward.
    - `build_bookmark`: Builds the bookmark for a checkpoint. It is set in the same case as `is_run_reading`.
    - `disposable_state`: Holds what user code keeps, so that it can be discarded together with the shard's results.
    - `source_access`: The `PluginAccess` of the source, if the tasks of a shape or the targets of a list share it.

    Args:
        job: The job.
        host: The services of the process.
        used: The credentials that another job has read, if this job shares them.

    """

    def __init__(self, job: Job, host: PluginHost, used: UsedCredentials | None = None) -> None:
        self.info = info = read_job_info(job, host.registry)
        self.process_host = host
        self._host = host.isolate_for(job) if info.spec.isolated else host
        self.credentials = JobCredentials(info, host, used or UsedCredentials())
        self.notices = JobNotices(info, host, self.credentials.secret_values)
        self.limiter = RateLimiter(job.rate, host.monotonic)
        self.budget: Budget = self.limiter
        self.buffer_status = BufferStatus()
        self.source_findings = SourceFindings()
        self.provenances: dict[int, Provenance] = {}
        self.stale_sinks: set[int] = set()
        self.source_server = SourceZone()
        self._time_zones: dict[int, JobTimeZones] = {}
        self._sink_status = _SinkStatus()
        self._binder: NameBinder | None = None
        self._names: tuple[TaskSpec, TaskNames] | None = None
        """The last result of `_get_names`, with its spec. Finding it in `prepared` means encoding that spec."""

    new_fields: Fields = {}
    drain_job: Callable[[], None] = staticmethod(lambda: None)
    is_run_reading: Callable[[], Awaitable[bool]] | None = None
    build_bookmark: Callable[[Checkpoint], Bookmark] | None = None
    disposable_state: DisposableState | None = None
    source_access: PluginAccess | None = None

    def derive_plugins(self, job: Job) -> "JobPlugins":
        """Return the plugins for a variant of this job, such as one stream or target. Both mask the same secrets."""
        plugins = JobPlugins(job, self.process_host, self.credentials.used)
        self.notices.hidden_cursors |= plugins.notices.hidden_cursors
        plugins.drain_job = self.drain_job
        is_same_target = job.target and job.target == self.info.job.target
        if is_same_target or (job.target, job.rate) == (self.info.job.target, self.info.job.rate):
            plugins.limiter = self.limiter
            plugins.budget = self.budget
        if is_same_target:
            plugins.notices.key = self.notices.key
            plugins.is_run_reading = self.is_run_reading
        if is_same_target or job.key.task == self.notices.key.task:  # a comparison derives plugins for another task
            plugins._binder = self.binder
            plugins._sink_status = self._sink_status
            plugins.source_server = self.source_server
            if plugins.info.stream_name == self.info.stream_name:
                plugins.buffer_status = self.buffer_status
                plugins.source_findings = self.source_findings
        return plugins

    def adopt_setup(self, first: "JobPlugins", source_access: PluginAccess) -> None:
        """Reuse the credentials, field names and source access of the first task of a shape, or target of a list."""
        self.source_access = source_access
        self._names = self.info.task_spec, first._get_names(first.info.task_spec)  # noqa: SLF001 -- its own class

        # Not `first_secrets`: a pipeline that takes over must bind the mask key that it reads itself.
        used = self.credentials.used
        used.secret_values.update(first.credentials.secret_values)
        used.first_connections.update(first.credentials.used.first_connections)
        used.command_passwords.update(first.credentials.used.command_passwords)

    def get_time_zones(self, index: int = 0) -> JobTimeZones:
        """Return the time zones of the table in a sink. The zones of the first sink also apply to the source."""
        if index not in self._time_zones:
            self._time_zones[index] = JobTimeZones(self, index)
        return self._time_zones[index]

    def drop_time_zones(self) -> None:
        """Drop the `JobTimeZones` when the job has ended, to break their reference cycle with this object."""
        self._time_zones.clear()

    async def find_sink_owner(self, task: str) -> SinkOwner | None:
        """Ask the mesh for another task of this tenant. None: the task is unknown, or its nodes do not answer."""
        if self._host.ask is None or self.info.job.run_policy.keeps_state_in_sink:  # no ledger has the other tasks
            return None
        try:
            return await self._host.ask(FindSinkOwner(self.info.job.tenant, task))
        except Refused:
            return None

    def derive_for_spec(self, spec: TaskSpec) -> "JobPlugins":
        return self.derive_plugins(msgspec.structs.replace(self.info.job, spec=msgspec.json.encode(spec)))

    @property
    def binder(self) -> NameBinder:
        """The `NameBinder` that matches the task's field names with the source. Derived `JobPlugins` share it."""
        if self._binder is None:
            self._binder = self.create_binder(self.notices.report)
        return self._binder

    def create_binder(self, report: Callable[[NoticeText], None]) -> NameBinder:
        spec = self.info.task_spec
        return NameBinder(self.info.job, spec, self._get_names(spec), report, self.info.suggest_rerun("accept-new"))

    def _get_names(self, spec: TaskSpec) -> TaskNames:
        if self._names is None or self._names[0] is not spec:
            self._names = spec, self._host.prepared.ensure_names(self.info.job.tenant, spec, self.info.registry)
        return self._names[1]

    async def raise_held_alerts(self) -> None:
        """Raise an alert for the new tables and columns that `binder` has kept from the sinks since the last call."""
        for text in self.binder.take_alerts():
            await self.notices.send_alert(text, "acceptance")

    def list_hidden_fields(self, stream: str, passed: int, record: Any) -> list[str] | None:
        """List the fields of a rejected record that must not be shown; see `NameBinder.list_hidden_fields`."""
        return self.binder.list_hidden_fields(self.info.stream_name or stream, passed, record)

    def open_source(self) -> AbstractAsyncContextManager[Source]:
        """Create the source for a block, and shut it down afterwards."""
        return self._open_plugin(self.create_source(), self.info.source_step)

    def open_sink(self, index: int) -> AbstractAsyncContextManager[Sink]:
        """Create a sink for a block, and shut it down afterwards."""
        return self._open_plugin(self.create_sink(index), self.info.name_sink_step(index))

    def open_sink_table(self, table: Mapping[str, Any]) -> AbstractAsyncContextManager[Sink]:
        """Create a local sink from its options for a block, and shut it down afterwards. The task need not name it."""
        return self._open_plugin(self.initialize_sink(table), JobStep("sink", table["plugin"]))

    @asynccontextmanager
    async def _open_plugin(self, creation: Awaitable[_EndT], step: JobStep) -> AsyncIterator[_EndT]:
        plugin = await creation
        try:
            yield plugin
        finally:
            await self.shut_down(plugin, step)

    async def shut_down(self, plugin: Source | Sink, step: JobStep) -> None:
        """Call `shutdown` of the source or the sink that `step` names. Raises only the errors of built-in plugins."""
        plugin_class = self.info.registry.find_plugin(step.role, step.name)
        if plugin_class is None or is_built_in(plugin_class):
            await plugin.shutdown()
        else:
            await shut_down_outside_plugin(plugin, step, plugin_class, self.notices)

    async def create_source(self) -> Source:
        if self.info.spec.has_one_result:
            assert self.process_host.create_targets_source is not None
            return self.process_host.create_targets_source(self)
        if replay := self.info.job.replay:
            return ReplaySource(replay.letters, replay.letter_types, self.info.stream, has_tables=self.info.follows_log)
        if has_endpoints(self.info.spec):
            return EndpointSource(self.info, self._create_endpoint)

        await self.credentials.prefetch_password(self.info.spec.source)
        plugin_class, context = self.prepare_source()
        source = plugin_class()
        await source.initialize(context)
        return source

    async def _create_endpoint(self, name: str) -> Source:
        has_share = self.info.job.key.kind in (JobKind.SHARD, JobKind.SOLO)
        if not (has_share or self.limiter.rate):  # a plan gets no share of the rate, but may read samples
            self.limiter.set_rate(self.info.spec.limits.rate)

        plugins = self.derive_for_spec(narrow_to_endpoint(self.info.spec, name))
        plugins.notices = self.notices
        return await plugins.create_source()

    async def build_source_access(self) -> PluginAccess:
        """Build the source's `PluginAccess` once for the tasks of a shape, or for the targets of a list."""
        await self.credentials.prefetch_password(self.info.spec.source)
        return self._build_access(self.info.spec.source)

    def prepare_source(self) -> tuple[type[Source], PluginContext]:
        """Return the class of the source, and the context to initialize it with."""
        plugin_class = self.info.source_class
        table = self.info.spec.source
        self._check_version("source", table)
        context = self._build_context(plugin_class, table, _RESERVED_KEYS, self.budget, self.source_access)
        if "function" in self.info.spec.source:
            context = replace_internal(context, hides_values=hides_values(self.info.task_spec))
        if TRAITS[self.info.source].is_api or is_download(self.info.spec.source):
            context = self._add_http_settings(context)
        if plugin_class.deduplicates_overlap or (TRAITS[self.info.source].is_api and self.info.job.since):
            is_hidden = functools.partial(hides_field, self.info.task_spec)
            context = replace_internal(context, hides_field=is_hidden, read_mask_key=self.read_mask_key)
        if plugin_class.compares_runs:
            replaces = any(replaces_rows(self.info, index) for index in range(len(self.info.spec.sink)))
            context = replace_internal(context, replaces_rows=replaces)

        limits = self.info.spec.limits
        if limits.concurrency or CONCURRENCY_HINT in self.info.job.hints:
            context = self._add_concurrency(context)

        if limits.rate_key and self._host.ask is not None:
            # The key protects the server. A wait for a connection would count as the latency of the server.
            get_session: Callable[..., Any] | None = context.http
            http = functools.partial(get_session, per_host=0) if get_session else None
            context = self.limit_rate(msgspec.structs.replace(context, http=http), self.budget)
        return plugin_class, context

    def limit_rate(self, context: PluginContext, budget: Budget) -> PluginContext:
        """Return the context of a source that is limited by this budget of its own, and by the task's rate key."""
        spec = self.info.spec
        ask = self._host.ask
        if not spec.limits.rate_key or ask is None:
            return msgspec.structs.replace(context, budget=budget)

        key = qualify_rate_key(self.info.job.tenant, spec.limits.rate_key)
        client = ensure_key_client(self._host.key_clients, ask, key)
        priority = BACKGROUND_PRIORITY if spec.source.get("idle_timeout") == "never" else spec.priority
        shared = SharedRate(client, budget, rate=spec.limits.rate, priority=priority)
        return msgspec.structs.replace(context, budget=shared, permit=shared.acquire_permit)

    def resolve_source_options(self, table: Mapping[str, Any]) -> tuple[Any, dict[str, Sequence[str] | None]]:
        """Decode the source of another task of this shape; see `JobCredentials.resolve_options`."""
        assert self.source_access is not None
        connection = self.source_access.connection
        return self.credentials.resolve_options(self.info.source_class, table, _RESERVED_KEYS, connection)

    def read_mask_key(self) -> str:
        """Return the secrets of the task's masks as one key; "" if they have none."""
        secrets = list_mask_secrets(list_all_transforms(self.info.task_spec))
        return "\0".join(sorted(map(self.credentials.read_first_secret, secrets)))

    def _add_http_settings(self, context: PluginContext) -> PluginContext:
        """Tell a source what it needs to know of the task to send requests and to understand the responses."""
        info = self.info
        if not info.counts_requests:
            context = msgspec.structs.replace(context, budget=_UNLIMITED)
        return replace_internal(
            context,
            task_key=self._get_names(info.spec).source_key,
            expects_one_record=info.spec.expect.records == 1,
            has_changed=CHANGED_HINT in info.job.hints,
            page_end=info.job.hints.get(PAGE_END_HINT, ""),
            discards_records=info.discards_records,
            **info.describe_run(),
        )

    def _add_concurrency(self, context: PluginContext) -> PluginContext:
        """Return the context with the job's share of `limits.concurrency`, and with enough HTTP connections.

        The share comes from `CONCURRENCY_HINT`. Without that hint, a solo job gets the whole limit, and any other job
        1.
        """
        limit = self.info.spec.limits.concurrency or 1
        share: int = self.info.job.hints.get(CONCURRENCY_HINT, limit if self.notices.key.kind == JobKind.SOLO else 1)
        per_host = min(max(limit, share), MAX_CONNECTIONS)
        http: Callable[..., Any] | None = context.http
        if http is not None and per_host > CONNECTIONS_PER_HOST:
            http = functools.partial(http, per_host=per_host)
        return msgspec.structs.replace(context, concurrency=share, http=http)

    async def create_sink(self, index: int) -> Sink:
        if self.info.job.sink_nodes and self.info.is_sink_remote(index):
            from node.execution.remote.remote_sink import connect_sink

            assert self._host.ask is not None
            return await connect_sink(
                self._host.ask,
                self.info.job,
                index,
                functools.partial(self.notices.add_notices, index),
                self.drain_job,
            )

        table = self.info.spec.sink[index]
        if self.info.writes_to_buffer:
            from node.execution.host.buffer_sink import BufferSink  # only a site needs it

            return BufferSink(self.info, self.buffer_status, self.process_host.ask)
        plugin_class = self.info.registry.get_sink(str(table["plugin"]))
        if not self.info.spec.has_one_result:  # `TargetReader` checks each target
            await self.refuse_own_tables(table, asks_databases=self.info.job.key.kind != JobKind.SHARD)

        if issubclass(plugin_class, RoutesChanges) and self.info.follows_log:
            table = locate_change_sink(self.info.spec, table, self.info.registry)
            sink: Sink | None = await plugin_class.create_change_sink(
                lambda name: self.initialize_sink(fill_stream_name(table, name)), is_shared=not has_placeholder(table)
            )
            if sink is not None:
                return sink
        return await self.initialize_sink(table)

    async def read_sink_content(self, index: int) -> SinkContent:
        """Describe what a destination holds, without changing it."""
        async with self.open_sink(index) as sink:
            return await sink.read_content(self.info.job.key.task) if isinstance(sink, Verifiable) else SinkContent()

    async def refuse_own_tables(self, sink: dict[str, Any], *, asks_databases: bool) -> None:
        """Raise OwnTables if the sink would write into a table that the source reads.

        The submit has checked this too, but a connection may have changed since.

        Args:
            sink: The options of the sink.
            asks_databases: Whether to ask the databases. If False, because the plan of the run has done so, only the
                addresses are compared.

        """
        may_share_database = TRAITS[sink["plugin"]].has_dialect and (
            TRAITS[self.info.source].has_dialect or self.info.captures_changes
        )
        if (
            not may_share_database
            or self.info.job.key.kind not in (JobKind.PLAN, JobKind.SOLO, JobKind.SHARD)
            or self.info.job.site
        ):
            return

        source = self.info.spec.source
        remedy = explain_own_tables(source)
        if not would_read_copies(source, sink):
            schema = {"schema": ALL_SCHEMAS} if reads_all_schemas(source) else {}
            source = {"table": self.info.stream_name} | schema | source

        if writes_into_source(
            source, sink, lambda name: used.info if (used := self.credentials.read_connection(name)) else None
        ):
            raise OwnTables(f"{OWN_TABLES} reads; {remedy}", code="options")
        if asks_databases and await self._reaches_source_table(source, sink):
            raise OwnTables(f"{OWN_TABLES} reads, in the same database; {remedy}", code="options")

    async def _reaches_source_table(self, source: dict[str, Any], sink: dict[str, Any]) -> bool:
        """Ask the databases whether the sink's table is a source table. One server can have several addresses."""
        from plugins.sql.connection import SqlOptions
        from plugins.sql.identity import is_other_place, is_same_table

        if self._sink_status.is_other_place:
            return False

        is_shared_by_streams = self.info.stream_name and len(self.info.spec.sink) == 1
        for schema, read, written in list_namesakes(source, sink):
            _, source_context = self.prepare_source()
            _, sink_context = self._prepare_sink_table(sink)
            if not isinstance(source_context.options, SqlOptions):
                continue
            if is_shared_by_streams and self._sink_status.is_other_place is None:
                self._sink_status.is_other_place = await is_other_place(source_context, sink_context)
            if await is_same_table(source_context, sink_context, (read, written), schema):
                return True
        return False

    async def initialize_sink(self, table: Mapping[str, Any]) -> Sink:
        await self.credentials.prefetch_password(table)
        plugin_class, context = self._prepare_sink_table(table)
        sink = plugin_class()
        await sink.initialize(context)
        return sink

    def prepare_sink(self, index: int) -> tuple[type[Sink], PluginContext]:
        return self._prepare_sink_table(self.info.spec.sink[index])

    def read_sink_options(self, index: int) -> tuple[type[Sink], Any]:
        """Return the class and the options of a sink. A remote sink's options lack secrets and connection settings."""
        if not self.info.is_sink_remote(index):
            plugin_class, context = self.prepare_sink(index)
            return plugin_class, context.options

        table = self.info.spec.sink[index]
        plugin_class = self.info.registry.get_sink(str(table["plugin"]))
        given = {key: value for key, value in table.items() if key not in _RESERVED_SINK_KEYS}
        return plugin_class, decode_options(plugin_class.Options, given)

    def _prepare_sink_table(self, table: Mapping[str, Any]) -> tuple[type[Sink], PluginContext]:
        plugin_class = self.info.registry.get_sink(str(table["plugin"]))
        self._check_version("sink", table)
        context = self._build_context(plugin_class, table, _RESERVED_SINK_KEYS, _UNLIMITED)
        sinks = self.info.spec.sink
        if table in sinks[1:]:  # the context has the zones of the first sink
            context = replace_internal(context, time_zones=self.get_time_zones(sinks.index(dict(table))))
        return plugin_class, context

    async def create_transform(self, index: int, stream: str = "", *, only: str = "") -> Transform:
        """Create the transform with this index.

        `stream`: the table of a change stream that it is for. `only`: leave out all options but this one.
        """
        table = self.info.spec.transform[index]
        if only:
            table = {"plugin": table["plugin"], only: table[only]}
        plugin_class = self.info.registry.get_transform(str(table["plugin"]))
        self._check_version("transform", table)
        transform = plugin_class()
        context = self._build_context(plugin_class, table, _RESERVED_KEYS, _UNLIMITED)

        job = self.info.job
        began = datetime.fromtimestamp(self.info.job.load_ms / 1000 or self._host.clock(), UTC)
        later = self._get_names(self.info.spec).transforms[index : len(self.info.spec.transform)]
        task_key, needs_source_key = _find_upsert_key(self.info, stream or self.info.stream_name)
        named = [step.get("function") for step in self.info.spec.transform]
        functions = {name: folder for name, folder in context.internal.functions.items() if name in named}
        if context.internal.sent_code:  # it needs no folder, but shares a thread with these functions
            functions = dict.fromkeys(filter(None, named), "")
        context = replace_internal(
            context,
            functions=functions,
            known_fields=select_source_fields(job.known),
            run=self.notices.key.run if job.target else job.sink_run,
            load_time=began,
            hides_values=any(names.hides for names in later),
            task_key=task_key,
            needs_source_key=needs_source_key,
        )
        if table.get("where") or table.get("compute"):
            context = replace_internal(context, time_zone=await self.get_time_zones().find_expression_zone())
        if self.disposable_state and isinstance(transform, DisposesState):
            transform.confine_state(self.disposable_state)
        await transform.initialize(context)
        return transform

    def _check_version(self, kind: str, table: Mapping[str, Any]) -> None:
        """Warn if this process has another version of an outside plugin than the one with which the run began.

        That happens if the first version has left the mesh, or if a package was upgraded under a running node.
        """
        name = table["plugin"]
        first = self.info.job.plugin_versions.get(f"{kind}:{name}")
        if first is None:
            return

        version = self.info.registry.get_version(kind, name)
        if version != first:
            self.notices.report(
                as_warning(
                    f"the run began with version {first} of the {kind} {name} and continued with version {version}; "
                    "restart each node on which you have upgraded it, and if the versions treat rows differently, "
                    f"{self.info.suggest_rerun(all_targets=True)}"
                )
            )

    def can_discard_transforms(self) -> bool:
        """Check whether the transforms can run in an attempt that is discarded, without affecting a later one.

        That is so if each is `typed`, or keeps all state of the user's code in a `DisposableState`.
        """
        for table in self.info.spec.transform:
            plugin_class = self.info.registry.get_transform(str(table["plugin"]))
            if plugin_class.typed:
                continue
            context = self._build_context(plugin_class, table, _RESERVED_KEYS, _UNLIMITED)
            if not (issubclass(plugin_class, DisposesState) and plugin_class.can_dispose_state(context)):
                return False
        return True

    async def initialize_plugin(self, plugin: Plugin, table: Mapping[str, Any]) -> None:
        """Initialize a plugin that is not in the registry."""
        await plugin.initialize(self._build_context(type(plugin), table, _RESERVED_KEYS, _UNLIMITED))

    def set_rate(self, rate: float) -> None:
        """Change the rate limit of a running job. 0 removes it."""
        self.limiter.set_rate(rate or None)

    def _find_last_result(self) -> tuple[float, Any]:
        """Return the time of the last result, and its entry in the source state unless the job's notes have that."""
        job = self.info.job
        made_at = 0.0
        if job.past and job.past.last_run:  # the id of the run that a submit starts has no time
            made_at = parse_run_instant(job.past.last_run) or job.past.created_ms[0] / 1000
        # A full `collect copy` has no earlier runs, so it tells what it has found out.
        made_at, entry = job.hints.get(LAST_RESULTS_HINT, {}).get(self.info.stream_name, (made_at, None))
        draft = (job.bookmarks or {}).get(self.info.stream_name)
        return made_at, draft.last_result if draft and draft.last_result is not None else entry

    def build_request(self) -> CollectRequest:
        job = self.info.job
        sinks = [self.info.registry.get_sink_traits(table) for table in self.info.spec.sink]
        upserts = [table.get("mode") == "upsert" for table in self.info.spec.sink]
        has_typed_sink = any(sink.typed for sink in sinks)
        needs_schema = not sinks or has_typed_sink or self.binder.needs_sample or self.info.runs_code

        replacing = [index for index, sink in enumerate(sinks) if "replace" in sink.modes]
        last_result_at, last_result = self._find_last_result()
        source_state = job.notes if last_result is None else job.notes | {LAST_RESULT_KEY: last_result}

        return CollectRequest(
            task=job.key.task,
            run=job.key.run,
            mode=job.mode,
            range=job.range,
            ranges=job.ranges,
            since=None if job.since is None else _complete_since(self.info, job.since),
            hints=job.hints,
            source_state=source_state,
            replaces_rows=job.mode == "full" and not all(map(self.info.keeps_deleted_rows, replacing)),
            last_result_at=last_result_at,
            replaced_positions=job.replaced,
            schema=Schema() if job.schema is None else msgspec.convert(job.schema, Schema),
            stream=self.info.stream_name,
            needs_schema=needs_schema,
            describe_uses=functools.partial(describe_column_uses, self.info, self.open_sink),
            generation=job.generation,
            needs_order=bool(self.info.spec.limit) or any(upserts),
            all_sinks_upsert=all(upserts),
            typed_keys=[
                table.get("key") or ()
                for table, sink in itertools.compress(zip(self.info.spec.sink, sinks, strict=True), upserts)
                if sink.typed and not sink.keeps_mixed_types
            ],
            keeps_mixed_types=all(sink.keeps_mixed_types for sink in sinks),
        )

    def build_collect_context(self, source: type[Source], resume: Position) -> CollectContext:
        """Build the argument of `Source.collect`."""
        # The JSON forms of a source with columns can be converted by its schema. Documents have no such schema.
        runs_code = self.info.runs_code
        typed = self.info.has_typed_sinks or (runs_code and not source.columnar)
        records, size = _choose_batch_size(self.info, source, columnar=typed and source.columnar and not runs_code)

        request = self.build_request()
        if request.schema.fields and self.info.spec.transform:
            steps = self.info.bind_transforms()
            request = msgspec.structs.replace(request, schema=protect_verbatim_fields(request.schema, steps))

        return CollectContext(
            request=request,
            shard=self.info.job.plan or _SINGLE_SHARD,
            resume=resume,
            token=self.info.job.token,
            batch_records=records,
            batch_bytes=size,
            accepts_columns=typed,
            changes=self._build_change_context() if self.info.captures_changes else _NO_CHANGES,
        )

    def _build_change_context(self) -> ChangeContext:
        changes = build_change_context(self.info.job, self.info.spec, self.info.registry)
        earlier = self.info.job.earlier_tables if self.buffer_status.is_reload else None
        return msgspec.structs.replace(
            changes,
            admit_table=self.binder.admit_table,
            explain_unmasking=self.binder.explain_unmasking,
            list_names=self.binder.list_saved_names,
            is_reload=self.buffer_status.is_reload,
            earlier_tables=msgspec.convert(earlier or {}, dict[str, TableState]),
        )

    def _apply_site_grants(
        self, host: PluginHost, table: Mapping[str, Any], connection: connections.Connection | None
    ) -> tuple[PluginHost, bool]:
        """Return the host with what the site's owner allows this plugin, and whether the plugin stays isolated.

        A program, a Python function and a third party's driver cannot be confined, so they are not isolated: the owner
        has chosen to allow them. Raises Retryable for a program or a function that the owner has not allowed.
        """
        policy = self.info.job.policy or TenantPolicy()
        program = get_program_name(dict(table))
        if program is not None:
            if not may_run_program(policy, program):
                remedy = explain_grant(UPSTREAM, "programs", program)
                raise Retryable(f"the site does not allow the program {program!r}; {remedy}", code="permission")
            return replace(host, programs=self.process_host.programs), False

        if (function := get_function_name(dict(table))) is not None:
            if not may_run_program(policy, function):
                remedy = explain_grant(UPSTREAM, "programs", function)
                raise Retryable(f"the site does not allow the function {function!r}; {remedy}", code="permission")
            return replace(host, functions=self.process_host.functions), False

        if connection is None:
            return host, True
        if connection.info.url.startswith(("duckdb:", "sqlite:")) and get_traits(table).has_dialect:
            return replace(host, roots=self.process_host.roots), True  # it has no other path
        return host, not (connection.info.plugin == table["plugin"] and get_traits(table).has_foreign_driver)

    def _build_context(
        self,
        plugin_class: type[Plugin],
        table: Mapping[str, Any],
        reserved_keys: frozenset[str],
        budget: Budget,
        access: PluginAccess | None = None,
    ) -> PluginContext:
        context, connection = access or self._build_access(table)
        options, secrets = self.credentials.resolve_options(plugin_class, table, reserved_keys, connection)
        if proxy_name := get_proxy_name(table):
            proxy = self.credentials.read_proxy(proxy_name, connection, secrets)
            sessions = self._host.ensure_proxy_sessions(context.network, proxy)
            context = msgspec.structs.replace(context, http=sessions.get_session)

        return adopt_context(
            msgspec.structs.replace(context, options=options, budget=budget),
            table["plugin"],
            self.notices,
            self.info.suggest_rerun(stream=self.info.stream_name),
            secrets=secrets,
            replace_secret=functools.partial(self.credentials.replace_secret, table, task=self.notices.key.task),
            open_rotation=functools.partial(self.open_rotation, secrets),
        )

    def _build_access(self, table: Mapping[str, Any]) -> PluginAccess:
        host = self._host
        plugin = str(table["plugin"])
        network = host.network
        http = host.http
        if (connection := self.credentials.read_connection(table)) is not None:
            _, network, web = host.ensure_connection_sandbox(connection)
            http = web.get_session
        grant = self.credentials.find_grant(connection)
        isolated = self.info.spec.isolated
        if self.info.job.tenant == UPSTREAM:
            host, isolated = self._apply_site_grants(host, table, connection)
        if connection is not None and grant.password is not None:
            connection = self.credentials.fill_password(connection, grant.password)

        job = self.info.job
        max_download: int = getattr(network, "max_download", MAX_DOWNLOAD)
        quota = self.info.byte_quota
        if quota is not None:
            max_download = min(max_download, quota)
        scope = self.info.scope if job.site or job.target else NO_SCOPE

        # These services call the node.
        ask = host.ask
        settings = None if ask is None else PluginSettings(ask, plugin)
        resources = None if ask is None else TenantResources(ask, job.tenant)
        cache = NO_CACHE if ask is None else TenantCache(ask, job.tenant, table.get("connection", ""))
        is_run_reading = None
        if ask is not None and self.notices.key.kind in _PLANNED:
            is_run_reading = self.is_run_reading or functools.partial(_check_run_reading, ask, self.notices.key)

        internal = InternalContext(
            connection_url="" if connection is None else connection.info.url,
            password=grant.password,
            aws_keys=grant.aws_keys,
            aws_catalogs=grant.aws_catalogs,
            read_only=self.info.job.tenant == UPSTREAM,
            has_sibling_streams=bool(self.info.stream_name) or self.info.captures_changes,
            named_streams=self.info.spec.streams,
            max_download=max_download,
            programs=host.programs,
            functions=host.functions,
            # Few plugins have code, so the others do not pay for a copy of their table.
            sent_code=host.code.read_task_code(dict(table), job.tenant) if "code" in table else b"",
            task_batch=job.batch.name if job.batch else "",
            joins_targets=self.info.spec.has_one_result,
            infers_times=TRAITS[self.info.source].is_api,
            is_run_reading=is_run_reading,
            time_zones=self.get_time_zones(),
            notice_rules=self.notices.rules,
        )
        context = PluginContext(
            options=None,
            roots=host.roots,
            budget=_UNLIMITED,
            metrics=host.metrics(plugin),
            clock=host.clock,
            log=host.log,
            http=http,
            network=network,
            isolated=isolated,
            settings=settings,
            resources=resources,
            locks=None if ask is None else TaskLocks(ask, job.tenant, self.notices.describe_holder),
            cache=cache,
            # A pooled connection would pass the test although a new firewall rule or password refuses the next one.
            shared=None if self.info.job.key.shard == CONNECTION_TEST else host.shared,
            scope=scope,
            internal=internal,
        )
        return PluginAccess(context, connection)

    def open_rotation(self, secrets: dict[str, Sequence[str] | None], stated: str, issuer: str) -> JobRotation:
        def protect(successor: str) -> None:
            self.credentials.secret_values.add(successor)
            secrets.setdefault(successor, secrets.get(stated))  # it is bound to the same hosts

        tenant = self.info.job.tenant
        return JobRotation(stated, issuer, host=self.process_host, notices=self.notices, tenant=tenant, protect=protect)


def adopt_context(
    context: PluginContext, plugin: str, notices: TakesNotices, refresh: Rerun, **internal: Any
) -> PluginContext:
    """Return a context in which all that a plugin logs, reports or locks belongs to one task.

    `internal`: further fields of its `InternalContext`.
    """
    locks = context.locks
    return msgspec.structs.replace(
        context,
        internal=msgspec.structs.replace(
            context.internal,
            note=notices.add_plugin_note,
            report_schema_change=notices.report_schema_change,
            report_columns=notices.report_columns,
            report_times=notices.report_times,
            report_writes=notices.report_writes,
            **internal,
        ),
        log=functools.partial(notices.log_masked_event, plugin),
        alert=notices.raise_alert,
        warn=notices.warn,
        count_changed_values=notices.count_changed_values,
        refresh=refresh,
        locks=TaskLocks(locks.ask, locks.tenant, notices.describe_holder) if type(locks) is TaskLocks else None,
    )


def _complete_since(info: JobInfo, since: Since) -> Since:
    """Return `since`, completed with the task's settings and whether the source may repeat records (`keyed`)."""
    section = info.spec.incremental
    if section is not None:
        since = msgspec.structs.replace(
            since, has_lag=section.lag is not None, start=section.start, upserts_tables=info.upserts_tables
        )
    if info.may_repeat_rows:
        return msgspec.structs.replace(since, keyed=True)

    lag = float(section.lag or 0) if section else 0
    cursor = info.job.cursor
    if cursor is None or not has_keys_in_all_sinks(info.spec):
        return msgspec.structs.replace(since, lag=lag)
    # The steward has seen the keys of the sinks, and so has moved the start to the cursor or below it.
    return msgspec.structs.replace(since, value=cursor if lag else since.value, inclusive=False, lag=lag)


def _choose_batch_size(info: JobInfo, source: type[Source], *, columnar: bool) -> tuple[int, int]:
    """Return the size of a row batch to aim for, as (records, bytes)."""
    limits = info.spec.limits
    default_records, default_size = COLUMNAR_BATCH if columnar else (source.default_batch_records, 1 << 20)
    records = limits.batch_records or default_records
    if info.needs_rate_limit:
        records = max(1, min(records, int((info.job.rate or 0) * _MAX_BATCH_SECONDS)))
    size = limits.batch_bytes or default_size
    return records, min(size, MAX_TENANT_BATCH_BYTES) if info.spec.isolated else size


def _find_upsert_key(info: JobInfo, stream: str) -> tuple[Sequence[str], bool]:
    """Return the upsert key that the task names, and whether any sink upserts by the source's own key instead."""
    whole = info.task_spec
    task_key: Sequence[str] = ()
    needs_source_key = False
    for table, unplanned in zip(info.spec.sink, whole.sink, strict=False):
        named = merge_stream_rules(whole, stream).key or unplanned.get("key")
        if table.get("mode") == "upsert" and named and (info.captures_changes or table.get("key") == named):
            task_key = named
        elif table.get("mode") == "upsert":
            needs_source_key = True
    return task_key, needs_source_key
