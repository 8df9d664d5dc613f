"""Opens a shape once in a worker, so that its small tasks share the connections, the transforms and the sink.

`node.spec.shape_keys` defines a shape. Here it also includes the tenant, its policy, the priority and the attempt. It
does not include what differs between two leases: the token, the submission, the task batch and the time of the run.

Invariant: a lease gets an open shape only if each secret and connection that this has read is still the same.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
from cachetools import LRUCache
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, CollectContext, PluginContext, SinkHistory
from node.core.protocol.jobs import Job, JobKind
from node.execution.host.fallbacks import suppress_shortcut_error
from node.execution.host.job_info import replaces_rows
from node.execution.host.notices import JobNotices
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins, PluginAccess
from node.execution.jobs.commit_queue import CommitQueue, ensure_commit_queue
from node.execution.jobs.small_runs import HistoryCheck, build_run_commit, may_read_before_sink
from node.execution.jobs.source_templates import SourceTemplates, has_job_placeholders
from node.execution.pipeline.shared_transforms import SharedTransforms, can_share_transforms
from node.execution.pipeline.task_identity import decode_identity, encode_identity
from node.execution.pipeline.transforms import needs_transforms
from node.execution.stages.assembly import has_only_small_task_stages
from node.execution.stages.choices import report_choices
from node.execution.stages.error_documents import may_replace_by_document
from node.execution.stages.lone_messages import StoredFields, list_judged_sinks
from node.spec.shape_keys import derive_shapes
from node.spec.stream_sources import has_endpoints
from node.spec.streams import needs_source_key
from plugins.catalog.capabilities import AnnouncesEnd, ChoosesOptions, HasTimeZone, RunCommit
from plugins.catalog.registry import is_built_in
from plugins.catalog.traits import get_traits
from state.facts import Fields

MAX_SHAPES = 256
SHAPE_SECONDS = 30.0
"""A shape is opened again after this time, so that no secret and no stale knowledge of a table stays for long."""
MAX_NOTES = 1024

ColumnReport = tuple[tuple[str, ...], tuple[str, ...]]
"""The arguments of `JobNotices.report_columns`."""


def _may_be_small_task(plugins: JobPlugins) -> bool:
    """Check that a job is the only run of its task, and needs to know nothing of its sink before it reads."""
    info = plugins.info
    spec = info.spec
    source = info.source_class
    has_later_runs = spec.name or spec.is_recurring
    if has_later_runs or spec.targets or has_endpoints(spec) or source.compares_runs:
        return False
    # The key and the time zone of the table would then depend on the source, which differs among the tasks.
    if needs_source_key(spec, info.registry) or issubclass(source, HasTimeZone):
        return False
    # A lone task reports its progress, and commits while it waits. So it must know that no rows follow its first ones.
    if info.job.batch is None and not (issubclass(source, AnnouncesEnd) and can_share_transforms(info)):
        return False
    if list_judged_sinks(info) and replaces_rows(info, 0):  # a replacement is compared more strictly
        return False
    return may_read_before_sink(info) and has_only_small_task_stages(plugins)


class _SharedHistoryCheck(HistoryCheck):
    """A `HistoryCheck` that caches its answers for all tasks of a shape, none of which has run before."""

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


class OpenShape:
    """What the small tasks of one shape share. The attributes after `opened` exist only if it `is_usable`.

    Attributes:
        plugins: The plugins of the job that has opened it. They read the connections and secrets of all its tasks.
        is_usable: Whether it is open, and its jobs may run as small tasks.
        opened: Set once `is_usable` is final.
        source_context, sink_context: The contexts from which each task derives its own.
        transforms: The shared transforms. None if they cannot be shared, or if the tasks need no transforms and bind no
            names.
        can_write_together: False if each task needs transforms of its own.
        shares_source_context: False if each task must prepare its source by itself, as an outside plugin's.
        stored_fields: Set if a lone row must share a column with the table.
        publishable_sizes: The numbers of rows, above 0, with which a run has passed `check_finished_run`.

    """

    source_access: PluginAccess
    source_context: PluginContext
    collect_context: CollectContext
    sources: SourceTemplates
    sink_context: PluginContext
    commits: CommitQueue
    history_check: HistoryCheck
    transforms: SharedTransforms | None = None

    def __init__(self, job: Job, host: PluginHost) -> None:
        self.plugins = plugins = JobPlugins(job, host)
        self.is_usable = False
        self.opened = asyncio.Event()
        self._expires_at = host.monotonic() + SHAPE_SECONDS
        self._reads_clock = False
        self.publishable_sizes = set[int]()
        self._notes = LRUCache[Any, Fields](MAX_NOTES)
        if has_job_placeholders(job.spec) or not _may_be_small_task(plugins):
            self.opened.set()
            return

        info = plugins.info
        source = info.source_class
        self.can_write_together = can_share_transforms(info)
        self.shares_source_context = is_built_in(source) and not get_traits(info.spec.source).is_file
        self.chooses_options = issubclass(source, ChoosesOptions)
        self.rejects_error_documents = may_replace_by_document(info)
        self.stored_fields = StoredFields(plugins) if list_judged_sinks(info) else None
        self.sink_name = str(info.spec.sink[0]["plugin"])
        self.replaces_rows = replaces_rows(info, 0)
        self._reads_clock = any(names.run_fields or names.filters_by_time for names in plugins.binder.transforms)
        self._opening = asyncio.create_task(self._open())
        self._opening.add_done_callback(self._end_opening)

    async def _open(self) -> None:
        """Prepare the plugins. After an error each job runs by itself, and reports that error if it recurs."""
        plugins = self.plugins
        with suppress_shortcut_error(plugins.process_host.log):
            self.source_access = plugins.source_access = await plugins.build_source_access()
            _, self.source_context = plugins.prepare_source()
            self.collect_context = plugins.build_collect_context(plugins.info.source_class, None)
            self.sources = SourceTemplates(plugins)

            async with plugins.open_sink(0) as sink:  # invalid options must show before a source sends its request
                self.sink_context = sink.context
                self.commits = ensure_commit_queue(type(sink), sink.context)
            self.history_check = _SharedHistoryCheck(plugins)
            if needs_transforms(plugins) and self.can_write_together:
                self.transforms = SharedTransforms(plugins)
                await self.transforms.open()
            self.is_usable = True

    def _end_opening(self, _opening: asyncio.Task[None]) -> None:
        """Let the tasks go on, even if a plugin has raised `CancelledError`."""
        if not self.is_usable:
            self._expires_at = 0
        self.opened.set()

    def may_serve(self, job: Job) -> bool:
        """Check whether a further lease of this shape can use it."""
        plugins = self.plugins
        if self._reads_clock and job.load_ms != plugins.info.job.load_ms:
            return False
        return not self.has_expired and plugins.credentials.are_all_current()

    @property
    def has_expired(self) -> bool:
        return self.plugins.process_host.monotonic() >= self._expires_at

    def describe_notes(self, choices: str, columns: tuple[ColumnReport, ...], times: tuple[str, ...]) -> Fields:
        """Return the notes of a task whose source has chosen these options, and whose sink has made these reports."""
        try:
            return self._notes[choices, columns, times]
        except KeyError:
            pass

        plugins = self.plugins
        notices = JobNotices(plugins.info, plugins.process_host, plugins.credentials.secret_values)
        for missing, present in columns:
            notices.report_columns(missing, present)
        notices.report_times(times)
        report_choices(choices, notices)
        self._notes[choices, columns, times] = notices.pending.fields
        return notices.pending.fields


class ShapeLease:
    """The jobs that were leased together, such as a `JobBundle`. `job`: any of them.

    Attributes:
        info: The information about the job that has opened the shape, but with the fields of this lease.
        source_settings: The fields of the source's `InternalContext` that depend on the lease.

    """

    def __init__(self, shape: OpenShape, job: Job) -> None:
        self.shape = shape
        self.job = job
        self.info = info = replace(shape.plugins.info, job=job)
        self.source_settings = info.describe_run()
        self.task_batch = job.batch.name if job.batch else ""
        self._model: RunCommit | None = None
        self._identities: dict[str, str] = {}

    def build_collect_context(self, task: str) -> CollectContext:
        shared = self.shape.collect_context
        return replace(shared, request=replace(shared.request, task=task), token=self.job.token)

    def build_commit(
        self, task: str, stream: str, batches: Sequence[Batch], end: Checkpoint, sink: PluginContext
    ) -> RunCommit:
        """Build the commit of a task's whole run. `end` has the number of its records."""
        check = self.shape.history_check
        model = self._model = self._model or build_run_commit(self.info, [], Checkpoint(), sink=sink, check=check)
        cipher = self.info.checkpoints
        return RunCommit(
            plugin=sink,
            shard=replace(model.shard, task=task, stream=stream),
            batches=list(map(cipher.encrypt_batch, batches)),
            to=Checkpoint(cipher.encrypt(end.position)),
            run=replace(model.run, task=task, records=end.committed_records or 0),
            is_full=True,
            needs_fingerprint=False,
            accepts_history=model.accepts_history,
            build_identity=self._build_identity,
            model=model,
        )

    def _build_identity(self, fingerprint: str) -> str:
        """Return the identity of the shape's tasks, with the submit of this lease."""
        shared = self.shape.history_check.build_identity(fingerprint)
        if shared not in self._identities:
            identity = decode_identity(shared)
            past = self.job.past
            assert identity is not None
            assert past is not None
            own = replace(identity, created_ms=past.created_ms[0], request=past.request)
            self._identities[shared] = encode_identity(own)
        return self._identities[shared]


class OpenShapes:
    """The shapes that a worker has used most recently."""

    def __init__(self, host: PluginHost) -> None:
        self._host = host
        self._shapes = LRUCache[tuple[bytes, ...], OpenShape](MAX_SHAPES)

    def join_shape(self, job: Job) -> ShapeLease | None:
        """Return the lease of this job and of those that were leased with it. None: they are no small tasks."""
        if job.key.kind != JobKind.SOLO or job.past is None or job.resume is not None or job.replay:
            return None
        with suppress_shortcut_error(self._host.log):  # the job meets the same error, and reports it
            key = _encode_common_fields(job), *derive_shapes([job.spec])
            shape = self._shapes.get(key)
            if shape is None or not shape.may_serve(job):
                shape = self._shapes[key] = OpenShape(job, self._host)
            if shape.is_usable or not shape.opened.is_set():
                return ShapeLease(shape, job)
        return None

    def drop_expired(self) -> None:
        """Forget the shapes that no lease would get, and the secrets in them."""
        for key in [key for key, shape in self._shapes.items() if shape.has_expired]:
            del self._shapes[key]


def _encode_common_fields(job: Job) -> bytes:
    """Encode the fields of a job that all leases of a shape have in common, apart from the spec."""
    assert job.past is not None
    common = replace(
        job,
        key=replace(job.key, task=""),
        spec=b"",
        token=(0, "", 0),
        load_ms=0,
        base=None,
        past=replace(job.past, created_ms=(), request=""),
        checkpoint_key="",
        batch=None,
    )
    return msgspec.msgpack.encode((common, job.batch is None))
