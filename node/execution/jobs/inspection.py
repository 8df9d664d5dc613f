"""Looks at both ends of a task before it runs: which streams the source has, and what their destinations hold."""

import contextlib
from collections.abc import Iterator
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import decode_bookmarks
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.data import SinkContent, list_batch_fields
from collect_node.plugin import (
    CollectContext,
    CollectError,
    Comparable,
    FollowsLog,
    Permanent,
    RoutesChanges,
    Sink,
    Source,
    TableError,
    Verifiable,
    blame_table,
)
from node.core.protocol.jobs import BookmarkDraft, JobKind, JobStep
from node.execution.checks.empty_input import refuse_empty_files
from node.execution.host.change_rules import build_change_context, locate_change_sink
from node.execution.host.endpoint_source import EndpointSource
from node.execution.host.job_calls import JobCall
from node.execution.host.job_info import JobInfo
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.host.secrets import mask_secrets
from node.execution.jobs.choices import adopt_open_bookmark
from node.execution.jobs.omissions import list_omission_notices
from node.execution.jobs.planning import (
    RunPlanner,
    StreamFailure,
    collects_several_streams,
    narrow_to_only_stream,
    narrow_to_stream,
)
from node.execution.jobs.saved_logs import SavedLog, read_saved_log
from node.execution.jobs.small_runs import find_group_sink
from node.execution.jobs.source_identity import can_keep_bookmarks, draft_bookmarks
from node.execution.pipeline.bookmarks import SavedState, find_bookmark_key, read_empty_fields, read_saved_state
from node.execution.pipeline.failed_refresh import has_failed_refresh
from node.execution.pipeline.highest_value import find_highest_value
from node.execution.pipeline.sink_check import get_fingerprint, has_added_rows, is_copy_edited
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity, hash_transforms
from node.execution.stages.mirror_counts import count_grown_mirrors
from node.spec.streams import fill_stream_name, has_placeholder
from node.spec.write_modes import hash_filter
from plugins.catalog.capabilities import ChecksFirstRequest, require_capability
from plugins.catalog.traits import get_traits, is_download
from plugins.files.stores.inputs import NoMatchingFile
from state.facts import StreamPlan


class InspectedSink(msgspec.Struct, kw_only=True):
    """What an inspection has found in one sink of a stream.

    Attributes:
        table: The options of the sink for this stream.
        content: What the sink reports about its rows and its earlier runs.
        identity: The identity of the task that wrote there last, if any.
        can_replace, can_upsert: Whether the sink plugin supports the write mode "replace" or "upsert".
        keeps_rows: Whether the sink keeps rows that the source has deleted; see `JobInfo.keeps_deleted_rows`.
        is_edited: Whether somebody else has changed the rows. They differ from their fingerprint, or a mirror has more
            rows than `InspectJob.mirrored_rows`.
        is_log: Whether the sink plugin writes to a log of messages.
        has_other_filter, has_other_transforms: Whether the last writer had another filter, or other transforms.
        has_cursor: Whether the job can continue there, from a bookmark or from its state folder. The command sets it.
        has_failed_refresh: Whether a command has begun a refresh there that was never published and can be rolled back.
        is_opaque: Whether the sink cannot tell what it holds, like a webhook or a queue. `content` is then empty.
        log: How far a command has followed the source's change log. It is set only with `InspectJob.bookmarks`, and
            only for the first stream.

    """

    table: dict[str, object]
    content: SinkContent
    identity: TaskIdentity | None
    can_replace: bool
    can_upsert: bool
    keeps_rows: bool
    is_edited: bool
    is_log: bool = False
    has_other_filter: bool = False
    has_other_transforms: bool = False
    has_cursor: bool = False
    has_failed_refresh: bool = False
    is_opaque: bool = False
    log: SavedLog | None = None

    @property
    def generation(self) -> int:
        return max(self.content.history.generation, self.identity.generation if self.identity else 0)

    @property
    def has_pending_refresh(self) -> bool:
        """Whether a run has begun to replace the published rows, and has not been published itself."""
        return bool(self.content.history.run) and self.content.history.generation < self.generation

    @property
    def upserts(self) -> bool:
        return self.table.get("mode") == "upsert"

    @property
    def mode(self) -> str:
        """The write mode that a run has in effect: "upsert", "append" or "replace".

        A sink with rows that is no log and cannot replace, such as Redis, overwrites by key, and so counts as "upsert".
        """
        if not self.is_log and (self.upserts or (self.content.has_records and not self.can_replace)):
            return "upsert"
        return "append" if self.keeps_rows or not self.can_replace else "replace"

    @property
    def is_always_replaced(self) -> bool:
        """Whether each run replaces the rows, as it does for a table that lacks the cursor column."""
        return not (self.upserts or self.keeps_rows)


class InspectedStream(msgspec.Struct, kw_only=True):
    """What an inspection has found about one stream of the source.

    The fields from `draft` to `highest` are set only with `InspectJob.bookmarks`.

    Attributes:
        name: The name of the stream, or "" if the task has a single stream.
        sinks: What each sink holds of the stream.
        records: The source's estimate of the number of rows, if it has one.
        draft: The draft of the bookmark that a run would leave in the sink.
        saved: The state in the existing bookmark of the same source, if there is one.
        plan: The plan that a first run would have for the stream.
        columns: The columns of the destination, if the task hides fields and no bookmark lists the columns.
        highest: The highest cursor value in the destination of an append that has no saved cursor. None if it is
            unknown.
        owners: The targets whose rows a confirmation prompt concerns, such as "2 targets (acme, birch)".

    """

    name: str
    sinks: list[InspectedSink]
    records: int | None = None
    draft: BookmarkDraft | None = None
    saved: SavedState | None = None
    plan: StreamPlan | None = None
    columns: list[str] = []
    highest: Any = None
    owners: str = ""


class Inspection(msgspec.Struct):
    """The result of an `InspectJob`.

    Attributes:
        streams: What was found about each stream and its destinations.
        warnings: Warnings about data that the source leaves out, and about copies that cannot be read back.
        grown: The row count of each mirror that has more rows than `InspectJob.mirrored_rows`, by table.
        awaits_files: Whether there are no streams yet, because they are the sheets of files that have not arrived.

    """

    streams: list[InspectedStream]
    warnings: list[str] = []
    grown: dict[str, int] = {}
    awaits_files: bool = False


class InspectJob(JobCall[Inspection], kw_only=True):
    """A job that describes the streams of a source and their destinations. It changes nothing, unlike `SinkChange`.

    Attributes:
        estimate: Estimate the number of rows in each stream, if there are several.
        compare: Compare the rows with their stored fingerprints, to notice edits by others.
        count: Count the rows of the destinations.
        streams: Inspect only the destinations of these streams, and do not contact the source.
        copied_rows: For each of these streams, the rows of its last run.
        mirrored_rows: For tables of a change stream, the rows that the task has left in their copies.
        has_begun: The task has followed its log before, so a table that cannot be followed is no error.
        bookmarks: Read the bookmarks, if the sink keeps any. See `draft_bookmarks` for `is_named` and `is_piped`.
        request: The `TaskIdentity.request` by which the command recognises its own earlier calls.
        replaced: The streams whose copies the earlier runs have replaced.
        earlier_plans: The plans that the streams had in earlier runs, by name; see `EndpointSource.earlier_plans`.
        needs_rows: The streams for which an empty input is an error.
        first_request: Only send the first request of a run without a cursor; see `ChecksFirstRequest`.
            `streams` then saves planning them again, which may cost a request for each.

    """

    kind: ClassVar[str] = JobKind.INSPECT

    estimate: bool = False
    compare: bool = False
    count: bool = False
    streams: list[StreamPlan] = []
    copied_rows: dict[str, int | None] = {}
    mirrored_rows: dict[str, int] = {}
    has_begun: bool = False
    bookmarks: bool = False
    is_named: bool = False
    is_piped: bool = False
    request: str = ""
    replaced: list[str] = []
    earlier_plans: dict[str, StreamPlan] = {}
    needs_rows: list[str] = []
    first_request: bool = False


class SinkChange(JobCall[Inspection], kw_only=True):
    """A call that changes the destinations which its `inspection` finds. The result shows them before the change."""

    needs_each_sink: ClassVar[bool] = False
    """Whether every destination must be opened for the change, even if the sink could describe many at once."""

    inspection: InspectJob = msgspec.field(default_factory=InspectJob)

    async def apply(self, sink: Sink, inspected: InspectedSink, task: str) -> None:
        """Change one open destination, if it needs that."""
        raise NotImplementedError


class TaskInspector:
    """Runs an `InspectJob`, and applies `change` to each destination that it opens.

    `step` names the plugin that is being called, for error messages.
    """

    def __init__(self, plugins: JobPlugins, call: InspectJob, change: SinkChange | None = None) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._call = call
        self._change = change
        self._faults: list[TableError] = []
        self.step = plugins.info.source_step

    async def inspect(self) -> Inspection:
        if self._call.first_request:
            return await self._check_first_request()
        if self._call.streams:
            return await self._inspect_copies(self._call.streams)
        if self._info.captures_changes:
            return await self._inspect_changes()

        sizes = {}
        drafts = {}
        call = self._call
        async with self._plugins.open_source() as source:
            if await self._awaits_files(source):
                return Inspection([], awaits_files=True)
            streams = await self._list_streams(source)
            for stream in streams:
                if stream.info.stream_name in call.needs_rows:
                    await refuse_empty_files(stream, source)

            if call.bookmarks and can_keep_bookmarks(self._info.spec, self._info.registry):
                drafts = await draft_bookmarks(
                    self._plugins, source, streams, is_named=call.is_named, is_piped=call.is_piped
                )
            if len(streams) > 1 and self._call.estimate:
                sizes = {stream.name: stream.records for stream in await source.discover()}

        known = await self._inspect_together(streams)
        inspected = []
        for stream in streams:
            name = stream.info.stream_name
            with self._skip_faulty_table(name):
                sinks = known.get(name) or [
                    await self._inspect_sink(stream, index) for index in range(len(stream.info.spec.sink))
                ]
                described = InspectedStream(name=name, sinks=sinks, records=sizes.get(name))
                inspected.append(await _add_bookmark(stream, described, drafts[name], call) if drafts else described)

        if self._faults and not inspected:
            raise self._faults[0]
        return Inspection(inspected, list(self._plugins.notices.pending.warnings))

    async def _check_first_request(self) -> Inspection:
        """Send each stream's first request until one answers, and return that stream. Else raise the first error."""
        streams = [narrow_to_stream(self._plugins, plan) for plan in self._call.streams]
        if not streams:
            async with self._plugins.open_source() as source:
                streams = await self._list_streams(source)

        errors = []
        for stream in streams:
            try:
                await _send_first_request(stream)
            except CollectError as error:
                errors.append(error)
            else:
                return Inspection([InspectedStream(name=stream.info.stream_name, sinks=[])])
        raise errors[0]

    async def _awaits_files(self, source: Source) -> bool:
        """Check the connection. Returns True if the streams are the sheets of files that have not arrived yet."""
        if is_download(self._info.spec.source):  # the check would be a whole download
            return False
        if get_traits(self._info.spec.source).is_api:  # its request depends on the cursor; see `first_request`
            return False

        try:
            await source.check_connection()
        except NoMatchingFile:
            if self._info.spec.mode != "incremental":
                raise
            return collects_several_streams(self._info, source)
        return False

    @contextlib.contextmanager
    def _skip_faulty_table(self, name: str) -> Iterator[None]:
        """Suppress a `TableError` in the block, and remember it. The run meets the same error, and reports it.

        The inspection raises it only if no other table could be inspected.
        """
        try:
            with blame_table(name):
                yield
        except TableError as error:
            self._faults.append(error)

    async def _inspect_together(self, streams: list[JobPlugins]) -> dict[str, list[InspectedSink]]:
        """Let the only sink describe many destinations at once. Returns those that need no closer look, by stream."""
        sink_class = find_group_sink(self._plugins.info)
        needs_each_sink = self._call.count or (self._change is not None and self._change.needs_each_sink)
        if sink_class is None or needs_each_sink or not all(stream.info.stream_name for stream in streams):
            return {}

        self.step = self._info.name_sink_step(0)
        async with contextlib.AsyncExitStack() as stack:
            sinks = {}
            for stream in streams:
                with self._skip_faulty_table(stream.info.stream_name):
                    sinks[stream] = await stream.create_sink(0)
                    stack.push_async_callback(sinks[stream].shutdown)
            tables = await sink_class.inspect_sinks(
                self._info.job.key.task, list(sinks.values()), lambda content: bool(self._get_fingerprint(content))
            )

        inspected = {}
        for stream, table in zip(sinks, tables, strict=True):
            if table is not None:
                is_edited = table.fingerprint not in ("", self._get_fingerprint(table.content))
                inspected[stream.info.stream_name] = [
                    describe_sink_content(stream.info, 0, table.content, is_edited=is_edited)
                ]
        return inspected

    def _get_fingerprint(self, content: SinkContent) -> str:
        return get_fingerprint(content, decode_identity(content.history.identity)) if self._call.compare else ""

    async def _inspect_copies(self, plans: list[StreamPlan]) -> Inspection:
        if self._info.captures_changes:
            grown = await count_grown_mirrors(self._plugins, self._call.mirrored_rows)
            if not self._info.get_sink_traits(0).has(RoutesChanges):  # only a lake table knows its own rows
                return Inspection([], grown=grown)
            shared = await self._inspect_sink(self._plugins, 0)
            return Inspection([_narrow_to_table(shared, plan.name) for plan in plans], grown=grown)

        inspected = []
        for plan in plans:
            stream = narrow_to_stream(self._plugins, plan) if plan.name else self._plugins
            sinks = [await self._inspect_sink(stream, index) for index in range(len(stream.info.spec.sink))]
            inspected.append(InspectedStream(name=plan.name, sinks=sinks))
        return Inspection(inspected)

    async def _inspect_changes(self) -> Inspection:
        """Inspect the destinations of a change stream.

        The tables of a mirror, or the folders of a history, have their own rows, but share one identity.
        """
        plugins = self._plugins
        changes = build_change_context(plugins.info.job, plugins.info.spec, plugins.info.registry)
        shared = await self._inspect_sink(plugins, 0)
        if self._call.bookmarks:
            shared.log = await read_saved_log(plugins, shared.content.history, self._call.request)
        changes = replace(
            changes, refuses_tables=not (self._call.has_begun or (shared.log and shared.log.can_continue))
        )

        self.step = plugins.info.source_step
        async with plugins.open_source() as source:
            preview = await require_capability(source, FollowsLog).preview_changes(changes)
            omissions = await list_omission_notices(plugins.info, source)
        warnings = [*preview.warnings, *(str(text) for text in omissions if text.notice.effect == "warning")]
        grown = await count_grown_mirrors(plugins, self._call.mirrored_rows)

        table = locate_change_sink(plugins.info.spec, shared.table, plugins.info.registry)
        # The tables are written to files, each into its own folder.
        is_folder = not (changes.interleaves_tables or changes.publishes)
        has_place_for_each_table = is_folder or (changes.mirrors and has_placeholder(table))
        if not has_place_for_each_table:
            shared.is_edited |= bool(grown)
            return Inspection([InspectedStream(name="", sinks=[shared])], warnings)

        streams: list[InspectedStream] = []
        for name in preview.keys:
            if changes.get_rules(name).skip:
                continue
            spec = replace(plugins.info.spec, sink=[fill_stream_name(table, name)], combine_streams=is_folder)
            narrowed = plugins.derive_for_spec(spec)
            with self._skip_faulty_table(name):
                own = await self._inspect_sink(narrowed, 0, is_foreign=shared.content.is_foreign_by_stream.get(name))
                history = own.content.history if is_folder else shared.content.history
                history = replace(history, others=own.content.history.others)
                sink = replace(own, content=replace(own.content, history=history), identity=shared.identity)
                sink.is_edited |= name in grown
                sink.log = None if streams else shared.log
                streams.append(InspectedStream(name=name, sinks=[sink]))

        if self._faults and not streams:
            raise self._faults[0]
        return Inspection(streams, warnings)

    async def _list_streams(self, source: Source) -> list[JobPlugins]:
        plugins = self._plugins
        if not collects_several_streams(plugins.info, source):
            return [await narrow_to_only_stream(plugins, source)]

        if isinstance(source, EndpointSource):
            source.earlier_plans = self._call.earlier_plans
        planner = RunPlanner(
            plugins, JobControl(), lambda error, _: StreamFailure(str(error), getattr(error, "fault", None))
        )
        chosen = await planner.choose_streams(
            source, set(self._call.replaced), has_bound_names=bool(self._call.earlier_plans)
        )
        failed = next((stream for stream in chosen if stream.status == "failed"), None)
        if failed and all(stream.status for stream in chosen):
            raise Permanent(
                mask_secrets(f"{failed.name}: {failed.error}", plugins.credentials.secret_values), code="stream"
            )
        return [narrow_to_stream(plugins, stream) for stream in chosen if not stream.status]

    async def _inspect_sink(self, plugins: JobPlugins, index: int, *, is_foreign: bool | None = None) -> InspectedSink:
        """Describe what one sink holds, and then apply the change, if there is one.

        If another sink holds the state of this table, `is_foreign` gives that sink's verdict on whether the table has
        rows of other writers.
        """
        table = plugins.info.spec.sink[index]
        task = plugins.info.job.key.task
        self.step = JobStep("sink", table["plugin"])
        async with plugins.open_sink(index) as sink:
            content = await sink.read_content(task) if isinstance(sink, Verifiable) else SinkContent()
            if is_foreign is not None:
                content = replace(content, is_foreign=is_foreign)

            identity = decode_identity(content.history.identity)
            is_edited = self._call.compare and await is_copy_edited(
                self._info, self._plugins.notices, sink, content, identity
            )
            copied_rows = self._call.copied_rows.get(plugins.info.stream_name)
            if content.has_records and await has_added_rows(sink, task, copied_rows):
                content = replace(content, is_foreign=True)
            if self._call.count and content.has_records and content.records is None and isinstance(sink, Comparable):
                with contextlib.suppress(Permanent):  # the user may lack the right to read
                    content = replace(content, records=await sink.count_copy(CopyContext(task=task)))
            inspected = describe_sink_content(plugins.info, index, content, is_edited=is_edited)
            inspected.is_opaque = not isinstance(sink, Verifiable)
            if self._change is not None:
                await self._change.apply(sink, inspected, task)
        return inspected


async def _send_first_request(plugins: JobPlugins) -> None:
    request = plugins.build_request()
    async with plugins.open_source() as source:
        if shards := await source.plan(request):
            context = CollectContext(request=request, shard=shards[0])
            await require_capability(source, ChecksFirstRequest).check_first_request(context)


async def _add_bookmark(
    plugins: JobPlugins, stream: InspectedStream, draft: BookmarkDraft, call: InspectJob
) -> InspectedStream:
    info = plugins.info
    (sink,) = stream.sinks
    if call.is_named or not info.job.run_policy.keeps_state_in_sink:  # it may be a task that `--save` has written
        draft = await adopt_open_bookmark(plugins, draft, sink.content.history, is_named=call.is_named)
    if draft.aliases:
        draft = replace(draft, source=find_bookmark_key(sink.content.history, draft))
    saved = read_saved_state(plugins, sink.content.history, draft.source)
    if not (sink.content.has_records or info.spec.expect.consumed):  # new rows would hide the loss from other jobs
        bookmarks = decode_bookmarks(sink.content.history.bookmarks)
        draft = replace(draft, lost_runs=tuple(bookmark.run for bookmark in bookmarks.values()))
    else:
        last_result = saved.last_result if saved else None
        draft = replace(draft, empty_fields=read_empty_fields(sink.content.history), last_result=last_result)

    continues_rows = sink.content.has_records and (sink.identity or sink.keeps_rows)
    needs_columns = continues_rows and plugins.binder.hides and not (saved and saved.names.columns)
    columns = await _read_columns(plugins) if needs_columns else []

    highest = None
    lacks_cursor = info.spec.incremental is not None and (saved is None or saved.is_lost)
    if lacks_cursor and sink.mode == "append" and sink.content.has_records and not _is_shared(sink, call.request):
        with contextlib.suppress(Permanent):  # the table may lack the column, or the user the right to read
            async with plugins.open_sink(0) as opened:
                highest = await find_highest_value(plugins, 0, opened)
    return replace(stream, draft=draft, saved=saved, plan=info.job.stream, columns=columns, highest=highest)


def _is_shared(sink: InspectedSink, request: str) -> bool:
    """Check whether the destination is known to have rows of another job or source."""
    history = sink.content.history
    if sink.identity is None:
        return bool(history.others)
    has_other_source = sink.identity.request != request or len(decode_bookmarks(history.bookmarks)) > 1
    return has_other_source or sink.has_other_filter or sink.content.is_foreign


async def _read_columns(plugins: JobPlugins) -> list[str]:
    """Name the columns of the only sink, or else the fields of its first rows. Empty if it cannot be read."""
    copy = CopyContext(task=plugins.info.job.key.task)
    with contextlib.suppress(Permanent):
        async with plugins.open_sink(0) as sink:
            if isinstance(sink, Comparable):
                await sink.describe_copy(copy)
                async with contextlib.aclosing(sink.read_copy(copy, RowSelection())) as batches:
                    async for batch in batches:
                        return list(list_batch_fields(batch))
    return []


def describe_sink_content(info: JobInfo, index: int, content: SinkContent, *, is_edited: bool) -> InspectedSink:
    traits = info.get_sink_traits(index)
    identity = decode_identity(content.history.identity)
    has_other_transforms = identity is not None and identity.transforms != hash_transforms(info.undated.spec)
    has_other_filter = has_other_transforms and bool(hash_filter(info.undated.spec))
    if identity and identity.row_filter is not None:
        has_other_filter = identity.row_filter != hash_filter(info.undated.spec)
    return InspectedSink(
        table=info.spec.sink[index],
        content=content,
        identity=identity,
        has_other_filter=has_other_filter,
        has_other_transforms=has_other_transforms,
        can_replace="replace" in traits.modes,
        can_upsert="upsert" in traits.modes,
        keeps_rows=info.keeps_deleted_rows(index),
        is_edited=is_edited,
        has_failed_refresh=has_failed_refresh(info, index, content.history),
        is_log=traits.is_log,
    )


def _narrow_to_table(shared: InspectedSink, name: str) -> InspectedStream:
    """Describe one table of a sink that takes the changes of all. The name "" stands for all of them."""
    content = shared.content
    if name and content.is_foreign_by_stream:
        content = replace(content, is_foreign=content.is_foreign_by_stream.get(name, False))
    return InspectedStream(name=name, sinks=[replace(shared, content=content)])
