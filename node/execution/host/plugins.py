"""Creates and initializes the plugins that a task names, with their options and their context."""

import errno
import functools
import re
import shlex
import time
import uuid
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any
from urllib.parse import unquote

import msgspec

from collect_node.platform import find_isolation_problem
from collect_node.plugin import (
    CollectContext,
    CollectRequest,
    InvalidOption,
    Permanent,
    Plugin,
    PluginContext,
    Position,
    Retryable,
    RoutesChanges,
    RunSummary,
    Schema,
    ShardPlan,
    Since,
    Sink,
    SinkContext,
    SinkTraits,
    Source,
    Transform,
    Verifiable,
)
from collect_node.plugin.changes import ChangeContext, TableState
from collect_node.plugin.context import (
    MAX_DOWNLOAD,
    NO_CACHE,
    SITE,
    Budget,
    Metrics,
    Network,
    Program,
    SecretHosts,
    WriteReport,
)
from collect_node.plugin.data import SinkContent
from collect_node.plugin.duplicate_keys import DUPLICATE_KEY
from collect_node.plugin.tables import choose_on_delete, rename_site_in_key
from collect_node.schema.access import TenantPolicy
from collect_node.schema.spec import TaskSpec
from node.calls import Ask
from node.core.protocol.jobs import CONCURRENCY_HINT, DeadLetter, Job, JobCounts, JobKey
from node.execution.host.binding import NameBinder
from node.execution.host.change_rules import build_change_context, choose_change_modes, holds_mirror, locate_change_sink
from node.execution.host.checkpoints import NO_CIPHER, CheckpointCipher
from node.execution.host.dead_letters import ReplaySource
from node.execution.host.grants import Grant, Grants
from node.execution.host.letter_masks import list_cursor_texts, mask_message
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_calls import (
    AlertEnd,
    CheckRunReading,
    PluginSettings,
    RaiseAlert,
    ReplaceSecret,
    StoreDeadLetters,
    TenantCache,
)
from node.execution.host.plugin_context import RateLimiter, TaskLocks, Unlimited
from node.execution.host.records import protect_verbatim_fields
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import Sandboxes
from node.execution.host.secrets import Secrets, mask_record, mask_secrets, replace_surrogates
from node.execution.host.shared_rate import SharedRate, TenantResources, qualify_rate_key
from node.problems import Refused
from node.remote.buffer_sink import BufferFacts, BufferSink
from node.spec import connections
from node.spec.addresses import reads_all_schemas
from node.spec.effective import deletes_rows, get_program_name, has_keys_in_all_sinks
from node.spec.functions import get_function_name
from node.spec.masks import hides_cursor, hides_values
from node.spec.own_tables import OWN_TABLES, explain_own_tables, list_namesakes, would_read_copies, writes_into_source
from node.spec.streams import (
    bind_transform,
    fill_stream_name,
    has_placeholder,
    list_all_transforms,
    merge_stream_rules,
    narrow_spec,
    trace_cursor_field,
)
from node.spec.tenant_grants import UPSTREAM, explain_grant, may_run_program, may_use_connection, may_use_secret
from plugins.credentials.renewal import Renewable
from plugins.http.session import CONNECTIONS_PER_HOST, MAX_CONNECTIONS
from plugins.net import NetworkRules
from plugins.option_decoding import (
    HOST_REMEDY,
    OptionErrors,
    check_recipients,
    decode_options,
    list_recipients,
    resolve_options,
)
from plugins.registry import PluginRegistry
from plugins.site_buffer import BUFFER_SINK
from plugins.table_names import ALL_SCHEMAS
from state.facts import SinkWrites, merge_drop_counts, merge_schema_changes, split_shard_key

_Secret = tuple[str, tuple[str, ...] | None]
"""A value, and the hosts that it is bound to."""
_decode = msgspec.json.Decoder(TaskSpec).decode
UNENCODABLE = (ValueError, TypeError, OverflowError, RecursionError)
"""Errors that encoding a report can raise if a plugin put an unsupported value into it."""
_UNLIMITED = Unlimited()
_PLANNED = ("plan", "shard")
_NO_CHANGES = ChangeContext()
_SINGLE_SHARD = ShardPlan(key="0")
_RESERVED_KEYS = connections.CONNECTION_KEYS | {"plugin", "placement"}
_RESERVED_SINK_KEYS = _RESERVED_KEYS | {"key", "mode"}
_URL_USER = re.compile(r"[\w+]+://([^:/?@]+)@")
_MAX_BATCH_SECONDS = 0.5
"""Seconds of the rate limit that one batch may use. Small batches keep progress and pauses smooth."""
MAX_TENANT_BATCH_BYTES = 64 << 20
"""Caps `limits.batch_bytes` for isolated tenants, which share the memory of the node."""
COLUMNAR_BATCH = (32_768, 4 << 20)
"""Records and bytes of a batch of columns. Smaller ones cost more for each row, larger ones only memory."""
MAX_NOTICE_LENGTH = 300
"""Characters."""
_LEDGER_TIMEOUT = 600.0
"""Seconds for which a shard tries again if no replica stores its dead letters."""


def decode_job_spec(spec: bytes) -> TaskSpec:
    """Decode the canonical spec. Raises Permanent (code "spec") if it is damaged."""
    try:
        return _decode(spec)
    except msgspec.MsgspecError as error:
        raise Permanent(f"the stored task is damaged: {error}; submit it again", code="spec") from None


async def _check_run_reading(ask: Ask, job: JobKey) -> bool:
    try:
        return await ask(CheckRunReading(job.task, job.run))
    except Refused as refused:
        raise Retryable(str(refused)) from None


@dataclass(frozen=True, kw_only=True)
class Cadence:
    """How often a shard commits and reports.

    A commit is due when `commit_seconds`, `commit_bytes` or `commit_letters` is reached. Larger values write
    fewer and larger files, and repeat more work after a crash. `commit_letters` keeps a report below 1 MB.
    `report_seconds`: the shortest time between two reports, not counting those sent at a commit.
    `member_seconds`: if the members of a bundle take longer in a worker, they are spread over all workers.
    """

    commit_seconds: float = 10.0
    commit_bytes: int = 64_000_000
    commit_letters: int = 500
    report_seconds: float = 1.0
    member_seconds: float = 0.05


@dataclass(frozen=True, kw_only=True)
class PluginHost:
    """What one process provides for its jobs. `clock`: seconds since the epoch. `monotonic`: monotonic seconds."""

    registry: PluginRegistry
    roots: FolderRoots
    secrets: Secrets
    metrics: Callable[[str], Metrics]
    log: Callable[..., None]
    clock: Callable[[], float] = time.time
    monotonic: Callable[[], float] = time.monotonic
    turn: TimeSlice = field(default_factory=lambda: TimeSlice(time.monotonic))
    http: Callable[..., Any] | None = None
    network: Network | None = None
    ask: Ask | None = None
    programs: Mapping[str, Program] = field(default_factory=dict)
    functions: Mapping[str, str] = field(default_factory=dict)
    cadence: Cadence = field(default_factory=Cadence)
    sandboxes: Sandboxes | None = None
    grants: Grants = field(default_factory=lambda: Grants({}))
    shared: dict[Hashable, Any] | None = None
    """See `PluginContext`. Only a worker process has it, because it serves a single tenant."""

    def isolate_for(self, job: Job) -> "PluginHost":
        """Return a host limited to what the job's tenant may use. Raises Retryable if the tenant is unknown here."""
        if job.policy is None and job.tenant == UPSTREAM:
            raise Permanent("this node is no longer a site, so it does not run the tasks of a main mesh", code="tenant")
        if job.policy is None or self.sandboxes is None:
            remedy = f"if it was deleted, run `collect tenant create {job.tenant}`"
            raise Retryable(f"this node does not know the tenant {job.tenant}; {remedy}", code="tenant")
        if problem := find_isolation_problem():
            raise Permanent(problem, code="tenant")
        roots, network, web = self.sandboxes.ensure_sandbox(job.tenant, job.policy)
        return replace(self, programs={}, functions={}, roots=roots, network=network, http=web.get_session)

    def restrict_to(self, connection: connections.Connection) -> "PluginHost":
        """Return a host with the network rules and the HTTP sessions of a connection."""
        assert self.sandboxes is not None
        assert isinstance(self.network, NetworkRules)
        _, network, web = self.sandboxes.ensure_connection_sandbox(self.network, connection)
        return replace(self, network=network, http=web.get_session)


@dataclass
class _SinkFacts:
    """What the streams of a job find out once about their only sink. None: it has not been asked."""

    is_other_place: bool | None = None


class JobPlugins:
    """The plugins of one job. `secret_values`: the secrets in their options, to be masked in texts."""

    def __init__(self, job: Job, host: PluginHost) -> None:
        self.job = job
        self.key = job.key
        """Named in logs and locks. The members of a bundle share this object, so the key changes with each."""
        self.secret_values: set[str] = set()
        self._first_connections: dict[str, connections.Connection] = {}
        self._sink_facts = _SinkFacts()
        self._first_secrets: dict[str, str] = {}
        self._command_passwords: set[Renewable[str]] = set()
        self.spec = self._task_spec = decode_job_spec(job.spec)
        self._binder: NameBinder | None = None
        if job.stream is not None or b"{stream}" in job.spec:
            self.spec = narrow_spec(self.spec, job.stream, host.registry)
        self.registry = host.registry
        self.process_host = host
        self._host = host.isolate_for(job) if self.spec.isolated else host
        self.budget: Budget = RateLimiter(job.rate, host.monotonic) if job.rate else _UNLIMITED
        self.source = str(self.spec.source["plugin"])
        self.writes_to_buffer = BUFFER_SINK in [table["plugin"] for table in self.spec.sink]
        """Whether the main mesh has assigned the task to this site."""
        self.captures_changes = (
            job.mode == "incremental" and not job.letters and host.registry.get_source(self.source).captures_changes
        )
        if self.captures_changes:
            self.spec = choose_change_modes(self.spec, host.registry)
        self.buffer_facts = BufferFacts()
        self.notices = JobCounts()
        """The `changed` values and the `schema_changes` that the plugins have reported since `take_notices`."""
        self.has_duplicate_keys = False
        """A plugin has kept only the last value of a key that a JSON object repeats."""
        self._writes: dict[object, SinkWrites] = {}
        self.stream_name = job.stream.name if job.stream else ""
        """The one of several streams to which the job is narrowed."""
        self.stream = self.stream_name or str(self.spec.source.get("stream", ""))
        self._hidden_cursors: set[str] = set()
        if job.since and job.since.field and hides_cursor(self._task_spec, self.stream_name):
            self._hidden_cursors.update(list_cursor_texts([job.since.value, job.cursor, job.max_cursor]))

    drain_job: Callable[[], None] = staticmethod(lambda: None)
    """Makes the job commit and stop. Set only for a shard with a remote sink."""

    def derive_plugins(self, job: Job) -> "JobPlugins":
        """Return the plugins of this job after it was narrowed. Both mask the same secrets."""
        plugins = JobPlugins(job, self.process_host)
        plugins.secret_values = self.secret_values
        self._hidden_cursors |= plugins._hidden_cursors
        plugins.drain_job = self.drain_job
        plugins._first_connections = self._first_connections
        plugins._first_secrets = self._first_secrets
        plugins._command_passwords = self._command_passwords
        if plugins.key.task == self.key.task:  # a comparison derives the plugins of another task
            plugins._binder = self.binder
            plugins._sink_facts = self._sink_facts
            if plugins.stream_name == self.stream_name:
                plugins.buffer_facts = self.buffer_facts
        return plugins

    @property
    def binder(self) -> NameBinder:
        """Binds the names of the task. A job shares it with the plugins that are derived from it."""
        if self._binder is None:
            command = self.format_run_command("--accept-new")
            self._binder = NameBinder(self.job, self._task_spec, self.registry, self.warn, command)
        return self._binder

    @property
    def needs_encryption(self) -> bool:
        """The buffer of a site takes plain positions. It encrypts them itself before they leave the site."""
        return hides_values(self._task_spec) and not self.writes_to_buffer

    @property
    def checkpoints(self) -> CheckpointCipher:
        if not (key := self.job.checkpoint_key):
            return NO_CIPHER
        return CheckpointCipher(
            key=key,
            encrypts=self.needs_encryption,
            refresh_command=self.format_run_command("--full-refresh", self.stream_name),
        )

    def hide_values(self, text: str) -> str:
        """Remove from a message what a source may quote of the fields that the task hides."""
        if not hides_values(self._task_spec):
            return text
        return mask_message(text, frozenset(self._hidden_cursors), str(self.spec.source))

    async def raise_held_alerts(self) -> None:
        """Alert about the tables and columns that were held back since the last call."""
        for text in self.binder.take_alerts():
            await self._send_alert(text, "acceptance")

    def list_hidden_fields(self, stream: str, passed: int, record: Any) -> list[str] | None:
        """See `NameBinder.list_hidden_fields`."""
        return self.binder.list_hidden_fields(self.stream_name or stream, passed, record)

    def has_outdated_credentials(self) -> bool:
        """Check whether a connection or a secret has changed since this job first read it."""
        secrets = self._host.secrets
        tenant = self.job.tenant
        try:
            return any(secrets.get(name) != old for name, old in self._first_secrets.items()) or any(
                secrets.read_connection(tenant, name).spec != old.spec for name, old in self._first_connections.items()
            )
        except Retryable:  # it is being replaced, or was deleted
            return True

    def discard_command_passwords(self) -> bool:
        """Let the next attempt run the commands of this job's connections again. Returns whether there are any."""
        for password in self._command_passwords:
            password.discard()
        return bool(self._command_passwords)

    async def _prefetch_password(self, table: Mapping[str, Any]) -> None:
        """Run the command of the table's connection, if it has one, so that `_build_context` need not block."""
        if "connection" in table and (password := self._find_grant(self.read_connection(table)).password):
            await password.fetch()

    def _find_grant(self, connection: connections.Connection | None) -> Grant:
        """At a site, its owner must allow the connection before any command runs for it."""
        if connection is not None and self.job.tenant == UPSTREAM:
            self._require_site_connection(connection.info.name)
        grant = self._host.grants.find_grant(connection)
        if renewed := grant.password or grant.aws_keys:
            renewed.add_to_mask(self.secret_values)
        return grant

    def _require_site_connection(self, name: str) -> None:
        if not may_use_connection(self.job.policy or TenantPolicy(), name):
            remedy = explain_grant(UPSTREAM, "connections", name)
            raise Retryable(f"the site does not allow the connection {name!r}; {remedy}", code="permission")

    def format_run_command(self, option: str, stream: str = "") -> str:
        """Return the command that runs the task with an option, for error messages."""
        spec = self.spec
        tenant = f" --tenant {spec.tenant}" if spec.name and spec.tenant != "default" else ""
        only = f" --stream {shlex.quote(stream)}" if stream else ""
        return f"collect run {spec.name or self.job.key.task}{tenant} {option}{only}"

    async def create_source(self) -> Source:
        if self.job.letters:
            return ReplaySource(self.job.letters, self.job.letter_types, self.stream, has_tables=self.follows_log)
        await self._prefetch_password(self.spec.source)
        plugin_class, context = self.prepare_source()
        source = plugin_class()
        await source.initialize(context)
        return source

    def prepare_source(self) -> tuple[type[Source], PluginContext]:
        """Return the class of the source, and the context to initialize it with."""
        plugin_class = self._host.registry.get_source(self.source)
        context = self._build_context(plugin_class, self.spec.source, _RESERVED_KEYS, self.budget)
        limits = self.spec.limits
        if limits.concurrency or CONCURRENCY_HINT in self.job.hints:
            context = self._add_concurrency(context)
        ask = self._host.ask
        if limits.rate_key and ask is not None:
            shared = SharedRate(ask, qualify_rate_key(self.job.tenant, limits.rate_key), self.budget, limits.rate)
            # The key protects the target. A wait for a connection would count as the latency of the target.
            get_session: Callable[..., Any] | None = context.http
            http = functools.partial(get_session, per_host=0) if get_session else None
            context = msgspec.structs.replace(context, budget=shared, permit=shared.acquire_permit, http=http)
        return plugin_class, context

    def _add_concurrency(self, context: PluginContext) -> PluginContext:
        """Give a source its share of `limits.concurrency`, and enough connections. A bulk task has no hint."""
        limit = self.spec.limits.concurrency or 1
        share: int = self.job.hints.get(CONCURRENCY_HINT, limit if self.key.kind == "solo" else 1)
        per_host = min(max(limit, share), MAX_CONNECTIONS)
        http: Callable[..., Any] | None = context.http
        if http is not None and per_host > CONNECTIONS_PER_HOST:
            http = functools.partial(http, per_host=per_host)
        return msgspec.structs.replace(context, concurrency=share, http=http)

    def get_sink_traits(self, index: int) -> SinkTraits:
        return self.registry.get_sink_traits(self.spec.sink[index])

    def is_sink_remote(self, index: int) -> bool:
        return any(self.job.sink_nodes[index : index + 1])

    async def create_sink(self, index: int) -> Sink:
        if self.job.sink_nodes and self.is_sink_remote(index):
            from node.remote.remote_sink import connect_sink

            assert self._host.ask is not None
            return await connect_sink(
                self._host.ask, self.job, index, functools.partial(self._add_notices, index), self.drain_job
            )
        table = self.spec.sink[index]
        if self.writes_to_buffer:
            keeps_rows = self.keeps_deleted_rows(index)
            return BufferSink(self.job, self._host.ask, table, facts=self.buffer_facts, keeps_rows=keeps_rows)
        plugin_class = self.registry.get_sink(str(table["plugin"]))
        if table["plugin"] == "sql" and (self.source == "sql" or self.captures_changes):
            await self._refuse_own_tables(table)
        if issubclass(plugin_class, RoutesChanges) and self.follows_log:
            table = locate_change_sink(self.spec, table, self.registry)
            sink: Sink | None = await plugin_class.create_change_sink(
                lambda name: self._initialize_sink(fill_stream_name(table, name)), is_shared=not has_placeholder(table)
            )
            if sink is not None:
                return sink
        return await self._initialize_sink(table)

    async def read_sink_content(self, index: int) -> SinkContent:
        """Describe what a destination holds, without changing it."""
        sink = await self.create_sink(index)
        try:
            return await sink.read_content(self.job.key.task) if isinstance(sink, Verifiable) else SinkContent()
        finally:
            await sink.shutdown()

    async def _refuse_own_tables(self, sink: dict[str, Any]) -> None:
        """A connection may have changed since the task was checked."""
        if self.job.key.kind not in ("plan", "solo", "shard") or self.job.site:
            return
        source = self.spec.source
        remedy = explain_own_tables(source)
        if not would_read_copies(source, sink):
            schema = {"schema": ALL_SCHEMAS} if reads_all_schemas(source) else {}
            source = {"table": self.stream_name} | schema | source
        if writes_into_source(source, sink, lambda name: used.info if (used := self.read_connection(name)) else None):
            raise Permanent(f"{OWN_TABLES} reads; {remedy}", code="options")
        if self.job.key.kind != "shard" and await self._reaches_source_table(source, sink):
            raise Permanent(f"{OWN_TABLES} reads, in the same database; {remedy}", code="options")

    async def _reaches_source_table(self, source: dict[str, Any], sink: dict[str, Any]) -> bool:
        """Ask the databases, because one server or file can have several addresses."""
        from plugins.sql.connection import SqlOptions
        from plugins.sql.identity import is_other_place, is_same_table

        if self._sink_facts.is_other_place:
            return False
        for schema, read, written in list_namesakes(source, sink):
            _, source_context = self.prepare_source()
            _, sink_context = self._prepare_sink_table(sink)
            is_sql = isinstance(source_context.options, SqlOptions)
            if is_sql and self.stream_name and len(self.spec.sink) == 1 and self._sink_facts.is_other_place is None:
                self._sink_facts.is_other_place = await is_other_place(source_context, sink_context)
            if is_sql and await is_same_table(source_context, sink_context, (read, written), schema):
                return True
        return False

    def names_site_in_key(self, stream: str = "") -> bool:
        """Check whether the task file of a site has `_site` in a key, and the plan has not bound it to a column."""
        if self.job.stream and any(SITE in sink.key and len(sink.key) > 1 for sink in self.job.stream.sinks):
            return False
        whole = self._task_spec
        keys = [merge_stream_rules(whole, self.stream_name or stream).key, *(table.get("key") for table in whole.sink)]
        return self.writes_to_buffer and any(SITE in (key or ()) for key in keys)

    def drop_site_field(self, key: Sequence[str], stream: str = "") -> list[str]:
        """Return a key as this job's records have it. At a site, the main mesh adds `_site` to both."""
        return [] if [*key] == [SITE] and self.names_site_in_key(stream) else [*key]

    def name_site_key(self, key: Sequence[str]) -> tuple[str, ...]:
        """Return a key as a site sends it, which is with another name for a column `_site` of the source."""
        if not self.writes_to_buffer or self.names_site_in_key():
            return tuple(key)
        return rename_site_in_key(key)

    @property
    def follows_log(self) -> bool:
        """Unlike `captures_changes`, it also holds for the jobs that erase records or replay dead letters."""
        return self.spec.mode == "incremental" and self.registry.get_source(self.source).captures_changes

    async def _initialize_sink(self, table: Mapping[str, Any]) -> Sink:
        await self._prefetch_password(table)
        plugin_class, context = self._prepare_sink_table(table)
        sink = plugin_class()
        await sink.initialize(context)
        return sink

    def prepare_sink(self, index: int) -> tuple[type[Sink], PluginContext]:
        return self._prepare_sink_table(self.spec.sink[index])

    def read_sink_options(self, index: int) -> tuple[type[Sink], Any]:
        """Return the class and the options of a sink. Those of a remote one lack secrets and connection settings."""
        if not self.is_sink_remote(index):
            plugin_class, context = self.prepare_sink(index)
            return plugin_class, context.options
        plugin_class = self.registry.get_sink(str((table := self.spec.sink[index])["plugin"]))
        given = {key: value for key, value in table.items() if key not in _RESERVED_SINK_KEYS}
        return plugin_class, decode_options(plugin_class.Options, given)

    def _prepare_sink_table(self, table: Mapping[str, Any]) -> tuple[type[Sink], PluginContext]:
        plugin_class = self._host.registry.get_sink(str(table["plugin"]))
        return plugin_class, self._build_context(plugin_class, table, _RESERVED_SINK_KEYS, _UNLIMITED)

    async def create_transform(self, index: int, stream: str = "") -> Transform:
        """`stream`: the table of a change stream that the transform is for."""
        table = self.spec.transform[index]
        plugin_class = self._host.registry.get_transform(str(table["plugin"]))
        transform = plugin_class()
        context = self._build_context(plugin_class, table, _RESERVED_KEYS, _UNLIMITED)
        job = self.job
        began = datetime.fromtimestamp(self.job.load_ms / 1000 or self._host.clock(), UTC)
        later = [bind_transform(self.registry, step) for step in self.spec.transform[index:]]
        task_key, needs_source_key = self._find_upsert_key(stream or self.stream_name)
        named = [step.get("function") for step in self.spec.transform]
        context = msgspec.structs.replace(
            context,
            functions={name: folder for name, folder in context.functions.items() if name in named},
            known_fields=job.known,
            run=job.sink_run,
            load_time=began,
            hides_values=any(plugin.describe_names(options).hides for plugin, options in later),
            task_key=task_key,
            needs_source_key=needs_source_key,
        )
        await transform.initialize(context)
        return transform

    def _find_upsert_key(self, stream: str) -> tuple[Sequence[str], bool]:
        """Return the key that the task names for an upsert, and whether a sink upserts by that of the source."""
        whole = self.binder.spec
        task_key: Sequence[str] = ()
        needs_source_key = False
        for table, unplanned in zip(self.spec.sink, whole.sink, strict=False):
            named = merge_stream_rules(whole, stream).key or unplanned.get("key")
            if table.get("mode") == "upsert" and named and (self.captures_changes or table.get("key") == named):
                task_key = named
            elif table.get("mode") == "upsert":
                needs_source_key = True
        return task_key, needs_source_key

    async def initialize_plugin(self, plugin: Plugin, table: Mapping[str, Any]) -> None:
        """Initialize a plugin that is not in the registry."""
        await plugin.initialize(self._build_context(type(plugin), table, _RESERVED_KEYS, _UNLIMITED))

    def set_rate(self, rate: float) -> None:
        """Change the rate limit of a running job. A job that started without a limit stays unlimited."""
        if isinstance(self.budget, RateLimiter):
            self.budget.set_rate(rate)

    @property
    def names(self) -> tuple[str, ...]:
        """The plugin names of the source and the sinks."""
        return (self.source, *[str(sink["plugin"]) for sink in self.spec.sink])

    @property
    def needs_rate_limit(self) -> bool:
        """Whether the pipeline applies the rate limit per record, because the source does not apply it itself."""
        if not self.job.rate or self.job.letters:
            return False
        return not self._host.registry.get_source(self.source).limits_own_rate

    @property
    def replayable(self) -> bool:
        """Whether the source can be read again from an earlier position."""
        return bool(self.job.letters) or self._host.registry.get_source(self.source).replayable

    @property
    def can_discard_run(self) -> bool:
        """Whether a new run can take the place of an unpublished one without storing a record twice."""
        sinks = [(table, self.registry.get_sink_traits(table)) for table in self.spec.sink]
        return all((table.get("mode") == "upsert" and not sink.is_log) or sink.stages_runs for table, sink in sinks)

    @property
    def deterministic(self) -> bool:
        """Whether the source yields the same batches when it is read again."""
        return self._host.registry.get_source(self.source).deterministic

    async def store_letters(self, letters: Sequence[DeadLetter]) -> bool:
        """Write dead letters to the task's ledger. False: the reports must carry them instead. Raises Retryable."""
        job = self.job
        ask = self._host.ask
        if ask is None or job.letters:
            return False
        try:
            await ask(StoreDeadLetters(job.key, job.token, job.sink_run, job.attempt, letters))
        except UNENCODABLE as error:
            raise Permanent(f"faulty plugin: they cannot be reported ({error})", code="plugin") from None
        except Refused as refused:
            if refused.problem.status == 501:  # the worker of a runner without a ledger
                return False
            raise Retryable(f"cannot be stored: {refused}", give_up_after=_LEDGER_TIMEOUT, code="ledger") from None
        return True

    def build_request(self) -> CollectRequest:
        job = self.job
        sinks = [self.registry.get_sink_traits(table) for table in self.spec.sink]
        upserts = [table.get("mode") == "upsert" for table in self.spec.sink]
        return CollectRequest(
            task=job.key.task,
            run=job.key.run,
            mode=job.mode,
            range=job.range,
            ranges=job.ranges,
            since=None if job.since is None else self._complete_since(job.since, sinks),
            hints=job.hints,
            source_state=job.notes,
            replaced_positions=job.replaced,
            schema=Schema() if job.schema is None else msgspec.convert(job.schema, Schema),
            stream=self.stream_name,
            needs_schema=not sinks or any(sink.typed for sink in sinks) or self.binder.needs_sample or self._runs_code,
            generation=job.generation,
            needs_order=bool(self.spec.limit) or any(upserts),
            all_sinks_upsert=all(upserts),
        )

    def _complete_since(self, since: Since, sinks: Sequence[SinkTraits]) -> Since:
        """Tell the source whether it may collect records again. A log would repeat them, even with a key."""
        section = self.spec.incremental
        lag = float(section.lag or 0) if section else 0
        if not has_keys_in_all_sinks(self.spec):
            return msgspec.structs.replace(since, keyed=False, lag=lag)
        if lag or not any(sink.is_log for sink in sinks):
            return msgspec.structs.replace(since, keyed=True, lag=0)
        return Since(since.field, since.value, inclusive=since.inclusive and self.job.cursor is None)

    def build_collect_context(self, source: type[Source], resume: Position, *, structs: bool = False) -> CollectContext:
        """Build the argument of `Source.collect`. `structs`: all sinks accept structs in place of dicts."""
        # The JSON forms of a source with columns can be converted by its schema. Those of documents cannot.
        runs_code = self._runs_code
        typed = self.has_typed_sinks or (runs_code and not source.columnar)
        records, size = self._choose_batch_size(source, columnar=typed and source.columnar and not runs_code)
        request = self.build_request()
        if request.schema.fields and self.spec.transform:
            steps = [bind_transform(self._host.registry, table) for table in self.spec.transform]
            request = msgspec.structs.replace(request, schema=protect_verbatim_fields(request.schema, steps))
        return CollectContext(
            request=request,
            shard=self.job.plan or _SINGLE_SHARD,
            resume=resume,
            token=self.job.token,
            batch_records=records,
            batch_bytes=size,
            accepts_structs=structs
            and not (self.spec.transform or self.captures_changes or self.binder.is_needed)
            and self.job.since is None,
            accepts_columns=typed,
            changes=self._build_change_context() if self.captures_changes else _NO_CHANGES,
        )

    def _build_change_context(self) -> ChangeContext:
        changes = build_change_context(self.job, self.spec, self.registry)
        earlier = self.job.earlier_tables if self.buffer_facts.is_reload else None
        return msgspec.structs.replace(
            changes,
            admit_table=self.binder.admit_table,
            explain_unmasking=self.binder.explain_unmasking,
            is_reload=self.buffer_facts.is_reload,
            earlier_tables=msgspec.convert(earlier or {}, dict[str, TableState]),
        )

    @property
    def has_typed_sinks(self) -> bool:
        """Whether all sinks take columns and typed values."""
        return all(self.registry.get_sink_traits(table).typed for table in self.spec.sink)

    @property
    def _runs_code(self) -> bool:
        """Whether a transform is not `typed`, and so needs exact values."""
        tables = list_all_transforms(self.spec)
        return bool(tables) and not all(self.registry.get_transform(str(table["plugin"])).typed for table in tables)

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        self.has_duplicate_keys |= reason == DUPLICATE_KEY
        field = f"{self.stream_name}.{field}" if self.stream_name else field
        changed = {self._mask_notice(f"{field}: {reason}"): (count, "", False)}
        self.notices.changed = merge_drop_counts(self.notices.changed, changed)

    def report_schema_change(self, text: str) -> None:
        text = f"{self.stream_name}: {text}" if self.stream_name else text
        self.notices.schema_changes = merge_schema_changes(self.notices.schema_changes, (self._mask_notice(text),))

    def warn(self, text: str) -> None:
        self.notices.warnings = merge_schema_changes(self.notices.warnings, (self._mask_notice(text),))

    def _report_writes(self, report: WriteReport) -> None:
        since_ms = int(report.waits_since * 1000)
        self._writes[report.place] = SinkWrites(report.day_bytes, self._mask_notice(report.wait), since_ms)

    def sum_writes(self) -> SinkWrites | None:
        """Return what the sinks have last reported of their writes; None if none has."""
        return functools.reduce(SinkWrites.add, [*self._writes.values()]) if self._writes else None

    def _add_notices(self, index: int, remote: JobCounts) -> None:
        if remote.writes:
            self._writes[index] = remote.writes
        notices = self.notices
        notices.changed = merge_drop_counts(notices.changed, remote.changed)
        notices.schema_changes = merge_schema_changes(notices.schema_changes, remote.schema_changes)
        notices.warnings = merge_schema_changes(notices.warnings, remote.warnings)

    def take_notices(self) -> JobCounts | None:
        """Return the notices since the last call, if there are any."""
        if not (self.notices.changed or self.notices.schema_changes or self.notices.warnings):
            return None
        notices = self.notices
        self.notices = JobCounts()
        return notices

    def _mask_notice(self, text: str) -> str:
        return replace_surrogates(mask_secrets(self.hide_values(text), self.secret_values))[:MAX_NOTICE_LENGTH]

    def build_summary(self, index: int, shards: Sequence[str], records: int) -> RunSummary:
        """Build the summary of the run that this sink is to publish."""
        job = self.job
        table = self.spec.sink[index]
        return RunSummary(
            task=job.key.task,
            run=job.sink_run,
            generation=job.generation,
            shards=shards,
            records=records,
            complete=job.complete,
            replaces=self._should_replace(index),
            token=job.token,
            key=table.get("key", ()) if table.get("mode") == "upsert" else (),
        )

    def sweeps_absent_rows(self, index: int) -> bool:
        """Check whether the run is a full upsert that deletes or marks the rows that it has not seen.

        It must not do that if it has dead letters, whose rows would seem absent.
        """
        table = self.spec.sink[index]
        is_full = self.job.mode == "full" and self.job.replaces and not self.captures_changes
        return is_full and table.get("mode") == "upsert" and deletes_rows(table)

    def keeps_deleted_rows(self, index: int) -> bool:
        """Check whether the sink holds rows that the source may no longer have, which starting over would lose."""
        table = self.spec.sink[index]
        reads_all = self.spec.mode == "full"
        if table.get("mode") == "upsert" or (self.captures_changes and table.get("mode") != "append"):
            if self.writes_to_buffer:  # a site does not know the options of the real sink
                return True
            on_delete = choose_on_delete(table.get("on_delete"), changes=self.captures_changes)
            return not (on_delete == "delete" and (reads_all or self.captures_changes))
        return table.get("mode") == "append" or not reads_all

    def _should_replace(self, index: int) -> bool:
        """A sink that appends keeps the earlier runs of a full task, but not the rows from before a full refresh."""
        if self.captures_changes and holds_mirror(self.spec, self.registry):  # it replaces each table by itself
            return False
        return self.job.replaces and (self.job.mode != "full" or self.spec.sink[index].get("mode") != "append")

    def _choose_default_mode(self, index: int) -> str:
        """A full refresh of an incremental task replaces too, but later runs will append to its rows."""
        modes = self.get_sink_traits(index).modes
        return "replace" if self.job.mode == "full" and self.job.replaces and "replace" in modes else "append"

    def trace_cursor_field(self) -> str:
        """Return the name under which the sinks get the cursor; "" if they do not."""
        return trace_cursor_field(self.spec, self.stream, self.registry)

    def build_sink_context(self, index: int, *, shard: str | None = None) -> SinkContext:
        job = self.job
        table = self.spec.sink[index]
        return SinkContext(
            task=job.key.task,
            run=job.sink_run,
            shard=split_shard_key(job.key.shard)[1] if shard is None else shard,
            token=job.token,
            stream=self.stream,
            generation=job.generation,
            key=self.name_site_key(key) if (key := table.get("key", ())) and self.writes_to_buffer else key,
            mode=table.get("mode") or self._choose_default_mode(index),
            resume=self.checkpoints.encrypt(job.resume),
            replaces=self._should_replace(index),
            consumed=self.spec.expect.consumed,
            reports_deletes=self.registry.get_source(self.source).compares_runs,
            mixes_streams=self.spec.combine_streams and not has_placeholder(table),
            version_field=self.trace_cursor_field() if job.letters else "",
            changes=self.captures_changes,
        )

    def _choose_batch_size(self, source: type[Source], *, columnar: bool) -> tuple[int, int]:
        """Return the batch size to aim for, as (records, bytes)."""
        limits = self.spec.limits
        default_records, default_size = COLUMNAR_BATCH if columnar else (source.default_batch_records, 1 << 20)
        records = limits.batch_records or default_records
        if self.needs_rate_limit:
            records = max(1, min(records, int((self.job.rate or 0) * _MAX_BATCH_SECONDS)))
        size = limits.batch_bytes or default_size
        return records, min(size, MAX_TENANT_BATCH_BYTES) if self.spec.isolated else size

    def read_connection(self, table: Mapping[str, Any]) -> connections.Connection | None:
        """Return the connection that a source or a sink names, if any. Raises Retryable if this node lacks it."""
        if "connection" not in table:
            return None
        connection = self._host.secrets.read_connection(self.job.tenant, table["connection"])
        key = connections.make_connection_key(self.job.tenant, connection.info.name)
        is_trusted = connection.info.granted or self._host.secrets.find_env_variable(key)  # as in `collect copy`
        if not (is_trusted or self.spec.isolated):  # it could lead beyond the tenant's files and networks
            raise Permanent(
                f"the admin of a tenant has added the connection {connection.info.name!r}, so only isolated tasks may "
                f"use it; apply the task again while the tenant {self.job.tenant} exists, or add the connection with a "
                "token for the whole mesh",
                code="permission",
            )
        self.secret_values.update(connections.iter_tunnel_secrets(connection.spec))
        self._first_connections.setdefault(table["connection"], connection)
        return connection

    def _apply_connection(
        self, plugin_class: type[Plugin], table: Mapping[str, Any], connection: connections.Connection
    ) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the table with the connection's address and options, and the values of the secrets that it gained."""
        info = connection.info
        credentials = dict[str, str]()

        def name_secret(value: str) -> str:
            credentials[name := uuid.uuid4().hex] = value  # no task can guess this name
            return name

        if connections.has_moved(dict(table), info) and self._keeps_state:
            raise Permanent(
                f"the connection {info.name!r} now leads to {info.url}, but the task has its position from "
                f"{table['connection_url'].partition('#')[0]}; change the connection back, or run "
                f"`{self.format_run_command('--full-refresh')}` to collect everything again",
                code="connection",
            )
        if 0 < self.job.load_ms < info.moved_ms and not self._keeps_state:
            remedy = f"start a new run with `{self.format_run_command('').strip()}`"
            raise Permanent(f"the connection {info.name!r} was changed during this run; {remedy}", code="connection")
        try:
            bound = connections.bind_table(dict(table), info, plugin_class)
            return connections.add_credentials(bound, connection, name_secret), credentials
        except InvalidOption as error:
            raise Permanent(f"{error}; {error.remedy}", code="options") from None

    @property
    def _keeps_state(self) -> bool:
        """Whether a run depends on what earlier runs have collected."""
        spec = decode_job_spec(self.job.spec)  # not that of one stream
        source = self._host.registry.get_source(self.source)
        return spec.mode != "full" or source.compares_runs

    def _resolve_options(
        self,
        plugin_class: type[Plugin],
        table: Mapping[str, Any],
        reserved_keys: frozenset[str],
        connection: connections.Connection | None,
    ) -> tuple[Any, SecretHosts]:
        """Return the options of a plugin, and the secrets in them."""
        credentials: dict[str, str] = {}
        secrets: dict[str, Sequence[str] | None] = {}
        if connection is not None:
            table, credentials = self._apply_connection(plugin_class, table, connection)
            own_hosts = [host for host, _ in connections.list_endpoints(connection.spec)]
            for value in credentials.values():
                secrets |= dict.fromkeys(connections.iter_credential_forms(value), own_hosts)
            self.secret_values.update(secrets)
        given = {key: value for key, value in table.items() if key not in reserved_keys}
        used: dict[str, _Secret] = {}
        try:
            options = resolve_options(
                plugin_class.Options, given, lambda name: credentials.get(name) or self._read_secret(used, name)
            )
        except OptionErrors as error:
            raise Permanent(
                f"{error}; run `collect plugins show {table['plugin']}` to see its options", code="options"
            ) from None
        for name, (value, hosts) in used.items():
            if hosts is not None and (reason := check_recipients(name, hosts, list_recipients(plugin_class, options))):
                raise Permanent(f"{reason}; {HOST_REMEDY}", code="secret")
            secrets[value] = secrets.get(value) or hosts
        if "url" in table and (user := _URL_USER.match(str(table["url"]))):
            # The user name is shown anyway; masking it would reveal the password.
            self.secret_values.discard(unquote(user[1]))
        return options, secrets

    def read_first_secret(self, name: str) -> str:
        """Return the value that a secret had when this job first read it."""
        return self._first_secrets.get(name) or self._read_secret({}, name)

    def _read_secret(self, used: dict[str, _Secret], name: str) -> str:
        """Return the value of a secret, and add it to `used` with its hosts."""
        tenant = self.job.tenant
        policy = self.job.policy
        if self.spec.isolated and not (policy and may_use_secret(tenant, policy, name)):
            remedy = explain_grant(tenant, "secrets", name)
            raise Permanent(f"the tenant {tenant} may not use the secret {name!r}; {remedy}", code="secret")
        value, _ = used[name] = used.get(name) or self._host.secrets.get_with_hosts(name)
        self.secret_values.add(value)
        self._first_secrets.setdefault(name, value)
        return value

    async def _replace_secret(self, table: Mapping[str, Any], path: Sequence[str | int], value: str) -> bool:
        """See `PluginContext.replace_secret`."""
        reference: Any = table
        for key in path:
            reference = reference[key]
        if self.spec.isolated or not isinstance(reference, dict):
            return False
        self.secret_values.add(value)
        if self._host.ask is not None:
            try:
                await self._host.ask(ReplaceSecret(reference["secret"], value, self.key.task))
            except Refused as refused:
                if refused.problem.status == 403:
                    raise PermissionError(errno.EPERM, refused.problem.detail) from None
            else:
                return True
        self._host.secrets.replace_value(reference["secret"], value)
        return True

    def _apply_site_grants(
        self, host: PluginHost, table: Mapping[str, Any], connection: connections.Connection | None
    ) -> tuple[PluginHost, bool]:
        """Add what the owner of a site allows a task of the main mesh. Also returns whether the plugin stays isolated.

        A program and a third party's driver cannot be confined, but the owner has chosen them.
        """
        policy = self.job.policy or TenantPolicy()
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
        if connection.info.url.startswith(("duckdb:", "sqlite:")) and table["plugin"] == "sql":  # it has no other path
            return replace(host, roots=self.process_host.roots), True
        return host, not (connection.info.plugin == table["plugin"] == "sqlalchemy")

    def _build_context(
        self, plugin_class: type[Plugin], table: Mapping[str, Any], reserved_keys: frozenset[str], budget: Budget
    ) -> PluginContext:
        host = self._host
        plugin = str(table["plugin"])
        if (connection := self.read_connection(table)) is not None:
            host = host.restrict_to(connection)
        grant = self._find_grant(connection)
        isolated = self.spec.isolated
        if self.job.tenant == UPSTREAM:
            host, isolated = self._apply_site_grants(host, table, connection)
        if connection is not None and grant.password is not None:
            self._command_passwords.add(grant.password)
            connection = connections.fill_password(connection, grant.password.read())
        options, secrets = self._resolve_options(plugin_class, table, reserved_keys, connection)
        max_download: int = getattr(host.network, "max_download", MAX_DOWNLOAD)
        return PluginContext(
            options=options,
            roots=host.roots,
            budget=budget,
            metrics=host.metrics(plugin),
            clock=host.clock,
            log=functools.partial(self._log_masked_event, plugin),
            alert=self.raise_alert,
            http=host.http,
            network=host.network,
            locks=None if host.ask is None else TaskLocks(host.ask, self.job.tenant, self._describe_holder),
            isolated=isolated,
            connection_url="" if connection is None else connection.info.url,
            password=grant.password,
            aws_keys=grant.aws_keys,
            aws_catalogs=grant.aws_catalogs,
            read_only=self.job.tenant == UPSTREAM,
            has_sibling_streams=bool(self.stream_name) or self.captures_changes,
            secrets=secrets,
            max_download=max_download if self.byte_quota is None else min(max_download, self.byte_quota),
            settings=None if host.ask is None else PluginSettings(host.ask, plugin),
            resources=None if host.ask is None else TenantResources(host.ask, self.job.tenant),
            cache=NO_CACHE if host.ask is None else TenantCache(host.ask, self.job.tenant, table.get("connection", "")),
            programs=host.programs,
            functions=host.functions,
            shared=host.shared,
            site=self.job.site,
            count_changed_values=self.count_changed_values,
            report_schema_change=self.report_schema_change,
            refresh_command=self.format_run_command("--full-refresh", self.stream_name),
            warn=self.warn,
            report_writes=self._report_writes,
            replace_secret=functools.partial(self._replace_secret, table),
            is_run_reading=functools.partial(_check_run_reading, host.ask, self.key)
            if host.ask is not None and self.key.kind in _PLANNED
            else None,
        )

    @property
    def byte_quota(self) -> int | None:
        """The lowest quota of the tenant that counts bytes; None: it has none."""
        if (policy := self.job.policy) is None:
            return None
        quotas = (policy.storage, policy.bytes_per_day)
        return min((quota for quota in quotas if quota is not None), default=None)

    async def raise_alert(
        self, text: str, *, critical: bool = False, recurring: bool = False, resolved: bool = False
    ) -> None:
        """See `PluginContext.alert`."""
        end: AlertEnd = "next-run" if recurring else "timeout"
        await self._send_alert(text, "now" if resolved else end, critical=critical)

    async def _send_alert(self, text: str, end: AlertEnd, *, critical: bool = False) -> None:
        if self._host.ask is not None:
            masked = replace_surrogates(mask_secrets(self.hide_values(text), self.secret_values))
            if end != "now":
                self._host.log(masked, task=self.key.task, level="error" if critical else "warning")
            await self._host.ask(RaiseAlert(self.job.tenant, self.key.task, self.spec.name, masked, critical, end))

    def _describe_holder(self) -> str:
        return f"task {self.key.task}" + (f" shard {self.key.shard}" if self.key.shard else "")

    def _log_masked_event(self, plugin: str, event: str, **fields: Any) -> None:
        if secrets := frozenset(self.secret_values):  # a thread may add a renewed one
            # A program's output is logged line by line, so each line of a secret such as a PEM key is masked too.
            values = {part for value in secrets for part in (value, *value.splitlines()) if part}
            event = mask_record(event, values)
            fields = mask_record(fields, values)
        fields = {name: self.hide_values(value) if isinstance(value, str) else value for name, value in fields.items()}
        self._host.log(self.hide_values(event), plugin=plugin, task=self.key.task, **fields)
