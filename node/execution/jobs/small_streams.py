"""Lets the job that plans a run copy its small tables at once, many of them in one transaction of the sink.

A stream usually takes a plan in the sink, a job for each shard and a job that publishes. For a table of a hundred rows,
these steps cost far more than the rows. So the source reads such tables whole, from the snapshot of the run, and the
sink stores and publishes them together. Both may leave out any stream, which is then planned as usual.

The plan of such a stream says that it is `copied`, and the steward leases none of its shards. The sink stores that plan
with the rows. If the job is repeated, or runs on both sides of a partition, it finds the plan there.
"""

import asyncio
import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, CollectError, ShardPlan, Source, Verifiable
from node.core.forecast.streams import MAX_STREAMS, SAMPLE_SIZE, is_storable_name, update_profile
from node.core.protocol.jobs import FixedPlan
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import list_first_records
from node.execution.pipeline.mask_keys import bind_run_keys
from node.execution.pipeline.sink_check import accepts_history, encode_published_identity
from node.execution.pipeline.transforms import ShardTransforms
from plugins.capabilities import (
    AcceptsEncodedRows,
    CommitsSmallRuns,
    ReadsSmallStreams,
    SmallRun,
    SmallStream,
    require_capability,
)
from plugins.reading.snapshots import explain_other_snapshot
from state.facts import BoundNames, StreamProfile, Totals

MIN_STREAMS = 5
"""With fewer streams, sharing statements saves less than it takes to start the job."""
GROUP_EVENT = "small tables copied so far"
"""Logged after each group, with the fields `tables` and `rows`. The mesh learns of them only when the plan is done."""


def find_group_sink(plugins: JobPlugins) -> type[CommitsSmallRuns] | None:
    """Return the class of the task's only sink, if it can handle many streams at once on this node."""
    if len(plugins.facts.spec.sink) != 1 or plugins.facts.job.sink_nodes or plugins.facts.writes_to_buffer:
        return None
    sink = plugins.facts.registry.get_sink(str(plugins.facts.spec.sink[0]["plugin"]))
    return sink if issubclass(sink, CommitsSmallRuns) else None


def is_copied(plan: FixedPlan) -> bool:
    return any(stream.copied is not None for stream in plan.streams)


def check_copied_stream(plugins: JobPlugins, agreed: FixedPlan, shards: Sequence[ShardPlan]) -> None:
    """Warn if another attempt has copied the stream, and the source may have changed since. `shards`: of this one."""
    if is_copied(agreed) and shards and (warning := explain_other_snapshot(agreed.shards[0], shards[0])):
        plugins.notices.warn(warning)


def _has_limits(plugins: JobPlugins) -> bool:
    """Check whether the task has a limit or an expectation that only its shards and its steward apply."""
    limits = plugins.facts.spec.limits
    is_limited = (
        plugins.facts.spec.limit or limits.rate or limits.rate_key or limits.timeout or plugins.facts.job.min_records
    )
    return bool(is_limited) or plugins.facts.byte_quota is not None


def _is_plain_stream(stream: JobPlugins) -> bool:
    """Check that the run replaces the stream's table, and runs no code of the user, which may be slow."""
    is_typed = all(
        stream.facts.registry.get_transform(str(table["plugin"])).typed for table in stream.facts.spec.transform
    )
    is_full = stream.facts.job.mode == "full" and stream.facts.job.past is not None
    return is_typed and is_full and stream.facts.build_sink_context(0).mode == "replace"


async def _transform_stream(plugins: JobPlugins, batch: Batch) -> Batch | None:
    """Bind the task's names, and apply its transforms. None: a shard must do that, because it has more to report.

    Raises Permanent for a name without a match, for a mask key that has changed, and for the first rejected record.
    """
    transforms = ShardTransforms(plugins)
    if not transforms.needed:
        return batch
    if any(field.inferred for field in batch.schema.fields):  # see `protect_verbatim_fields`
        return None
    await transforms.open()
    result = await transforms.transform_batch(
        batch, DeadLetters("", secrets=plugins.credentials.secret_values, keep=False)
    )
    bind_run_keys(plugins)
    transforms.bind_mask_keys(batch)
    await plugins.raise_held_alerts()
    return None if result.dropped or any(transforms.new_fields.values()) else result


async def _find_encoding(stream: JobPlugins) -> str:
    """Return the encoding of the `EncodedRows` that the sink takes, without connecting to it."""
    sink_class, context = stream.prepare_sink(0)
    sink = sink_class()
    await sink.initialize(context)
    try:
        return sink.accepted_encoding if isinstance(sink, AcceptsEncodedRows) else ""
    finally:
        await sink.shutdown()


class SmallStreamCopier:
    """`plans`: those of the streams that are published. `profiles`: see `JobReport.streams`."""

    def __init__(self, plugins: JobPlugins, hints: Mapping[str, Any]) -> None:
        self._plugins = plugins
        self._hints = hints
        self._streams: dict[str, JobPlugins] = {}
        self._rows = 0
        self.plans: dict[str, FixedPlan] = {}
        self.profiles: dict[str, StreamProfile] = {}

    def is_possible(self, source: Source) -> bool:
        plugins = self._plugins
        is_capable = isinstance(source, ReadsSmallStreams) and find_group_sink(plugins) is not None
        return is_capable and not _has_limits(plugins)

    async def copy_streams(self, source: Source, streams: Sequence[JobPlugins]) -> None:
        """Copy the small ones among these streams. The sink stores one group while the source reads the next."""
        self._streams = {stream.facts.stream_name: stream for stream in streams if _is_plain_stream(stream)}
        if len(self._streams) < MIN_STREAMS:
            return
        first = next(iter(self._streams.values()))
        encoding = ""
        with contextlib.suppress(CollectError):  # each stream meets it again
            encoding = await _find_encoding(first)
        contexts = {name: self._build_context(source, stream, encoding) for name, stream in self._streams.items()}
        groups = require_capability(source, ReadsSmallStreams).read_small_streams(contexts)
        commit = asyncio.create_task(self._prepare_sink(first))
        try:
            with self._leave_errors_to_shards():
                async with contextlib.aclosing(groups):
                    async for group in groups:
                        await asyncio.shield(commit)
                        commit = asyncio.create_task(self._commit_group(group))
        finally:
            with self._leave_errors_to_shards():
                await asyncio.shield(commit)  # a commit that has begun is never interrupted

    async def _prepare_sink(self, stream: JobPlugins) -> None:
        """Let the sink connect and create its state while the first group is read."""
        with contextlib.suppress(CollectError):  # it may concern only this stream
            sink = await stream.create_sink(0)
            try:
                await require_capability(sink, Verifiable).read_history(stream.facts.job.key.task)
            finally:
                await sink.shutdown()

    @contextlib.contextmanager
    def _leave_errors_to_shards(self) -> Iterator[None]:
        """The streams that are not copied are planned as usual. Those that meet the error again report it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 -- one table's fault must not stop the others
            cause = error.code if isinstance(error, CollectError) else type(error).__name__
            task = self._plugins.facts.job.key.task
            self._plugins.process_host.log("small tables are copied one by one", error=cause, task=task)

    def _build_context(self, source: Source, stream: JobPlugins, encoding: str) -> CollectContext:
        context = stream.build_collect_context(type(source), None)
        request = replace(context.request, hints={**self._hints})
        return replace(context, request=request, accepts_encoding="" if stream.facts.spec.transform else encoding)

    async def _commit_group(self, group: Mapping[str, SmallStream]) -> None:
        sink_class = find_group_sink(self._plugins)
        assert sink_class is not None
        async with contextlib.AsyncExitStack() as stack:
            runs: dict[SmallRun, str] = {}
            for name, stream in group.items():
                with contextlib.suppress(CollectError):
                    if (batch := await _transform_stream(self._streams[name], stream.batch)) is not None:
                        run = await self._prepare_run(self._streams[name], stream, batch)
                        stack.push_async_callback(run.sink.shutdown)
                        runs[run] = name
            for run, stored in (await sink_class.commit_small_runs([*runs])).items():
                name = runs[run]
                plan = msgspec.convert(self._streams[name].facts.checkpoints.decrypt(stored), FixedPlan | None)
                if plan is not None and is_copied(plan):
                    self.plans[name] = plan
                    self._rows += len(group[name].batch.records)
                    self._record_profile(name, group[name])
                    check_copied_stream(self._plugins, plan, [group[name].shard])
        task = self._plugins.facts.job.key.task
        self._plugins.process_host.log(GROUP_EVENT, tables=len(self.plans), rows=self._rows, task=task, verbose=True)

    async def _prepare_run(self, plugins: JobPlugins, stream: SmallStream, batch: Batch) -> SmallRun:
        """`batch`: the records of the stream after its transforms."""
        return SmallRun(
            sink=await plugins.create_sink(0),
            context=plugins.facts.build_sink_context(0, shard=stream.shard.key),
            summary=plugins.facts.build_summary(0, (stream.shard.key,), len(batch.records)),
            batch=plugins.facts.checkpoints.encrypt_batch(batch),
            needs_fingerprint=plugins.facts.job.fingerprints and not plugins.facts.spec.steps,
            accepts_history=functools.partial(accepts_history, plugins),
            build_identity=functools.partial(encode_published_identity, plugins, 0),
            build_plan=lambda: plugins.facts.checkpoints.encrypt(
                msgspec.to_builtins(_build_plan(plugins, stream, len(batch.records)))
            ),
        )

    def _record_profile(self, name: str, stream: SmallStream) -> None:
        spec = self._plugins.facts.spec
        has_room = len(self.profiles) < MAX_STREAMS and is_storable_name(name)
        if (spec.name or spec.schedule) and has_room and stream.batch.records:
            sample = list_first_records(stream.batch.records, SAMPLE_SIZE)
            self.profiles[name] = update_profile(None, sample, len(stream.batch.records) - len(sample))


def _build_plan(plugins: JobPlugins, stream: SmallStream, written: int) -> FixedPlan:
    assert plugins.facts.job.stream is not None
    read = len(stream.batch.records)
    while stream.changed:  # only now, because the sink may have decoded the rows
        (field, reason), count = stream.changed.popitem()
        plugins.notices.count_changed_values(field, reason, count)
    notices = plugins.notices.pending
    totals = Totals(
        read=read,
        written=written,
        skipped=max(0, read - written),
        bytes=stream.batch.bytes,
        changed=notices.changed,
        schema_changes=notices.schema_changes,
        warnings=notices.warnings,
        names=_select_names(plugins.binder.found, plugins.facts.stream_name) or None,
    )
    return FixedPlan((stream.shard,), streams=(replace(plugins.facts.job.stream, copied=totals),))


def _select_names(names: BoundNames, stream: str) -> BoundNames:
    """Return the names of one stream. They are stored with its rows, so that a lost report cannot unbind them."""
    parts = (names.columns, names.bound, names.held_back)
    return BoundNames(*({stream: part[stream]} if stream in part else {} for part in parts))
